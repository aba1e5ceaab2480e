import Cluster
import Keyspace
import Machine
import Safety

/// The cluster thread's part in moving the leases of groups. See `GroupLeases`.
extension ClusterThread {
    /// Call before anything that depends on the map's number.
    private func adoptMapForLeases() {
        guard let replica, let map = replica.map, map.number != groupLeases.number else { return }
        invariant(map.number > groupLeases.number, "the leases got an older map")
        let former = groupLeases.map
        groupLeases.adopt(map, marks: replica.marks(of: nil), stamp: presentStamp, at: nowMs)
        lendLeases(of: .all)
        let leaving =
            former?.served(by: replica.origin).subtracting(map.served(by: replica.origin)) ?? []
        if !leaving.isEmpty {
            // The next map drops this node once it reports this one, and its requests would fail.
            leavingCount += 1
            setBarrier(.closed([])) { $0.setBarrier(.idle(leaving)) { $0.leavingCount -= 1 } }
        }
        guard former?.exceptions != map.exceptions else { return }
        // Writes of a table that is spread now may have been admitted by the common lease.
        drainingCount += 1
        setBarrier(.closed([])) { $0.setBarrier(.drained) { $0.drainingCount -= 1 } }
    }

    private var presentStamp: Stamp { Stamp(milliseconds: stampMs, counter: 0, origin: 0) }

    /// `cluster` is the outlook of the common lease.
    func advanceGroupLeases(_ cluster: WriteLease.Outlook, _ replica: Replica) {
        adoptMapForLeases()
        guard groupLeases.number > 0 else { return }
        if !replica.isRelaying { groupLeases.taken.relayed() }
        invariant(min(drainingCount, leavingCount) >= 0, "a barrier was passed twice")
        var cluster = cluster
        if drainingCount > 0 { cluster.hasUnchainedWrites = true }
        let blocks = (groupLeases.slow, groupLeases.refused)
        let outputs = groupLeases.tick(at: nowMs, cluster, horizon: replica.horizon) {
            replica.marks(of: $0)
        }
        lendLeases(of: outputs.ticked)
        if !outputs.overtaken.isEmpty { exchange.sendAll(.overtaken(outputs.overtaken)) }
        for origin in outputs.fetch { send(.askRelay, to: origin) }
        for origin in outputs.passedOver { warnOfPassing(origin) }
        for (origin, notes) in outputs.notes {
            send(.groups(map: groupLeases.number, notes), to: origin)
        }
        let kept = cut?.keepLeases(of: outputs.leave) ?? []
        giveUpLeases(of: outputs.leave.subtracting(kept))
        if !outputs.arrive.isEmpty {
            let stamp = floor(afterMs: outputs.afterMs)
            setBarrier(.merged) { $0.openLeases(of: outputs.arrive, after: stamp) }
        }
        if blocks != (groupLeases.slow, groupLeases.refused) {
            exchange.sendAll(.groupBlocks(slow: groupLeases.slow, refused: groupLeases.refused))
        }
    }

    func giveUpLeases(of groups: GroupSet) {
        guard !groups.isEmpty else { return }
        setBarrier(.closed(groups)) { $0.setBarrier(.drained) { $0.groupLeases.left(groups) } }
    }

    private func openLeases(of groups: GroupSet, after stamp: Stamp) {
        let here = groupLeases.arrived(groups)
        guard !here.isEmpty else { return }
        arrivalCount += UInt64(here.count)
        replica?.observe(stamp)
        lendLeases(of: here)
        exchange.sendAll(.groupLeases(here, after: stamp))
    }

    /// Sets the time until which the shards may act as the write leaders of these groups.
    func lendLeases(of groups: GroupSet) {
        for group in groups where groupLeases.number > 0 {
            exchange.lendLease(
                of: group, untilMs: groupLeases.leaseEndMs(of: group).map(lentUntilMs) ?? 0)
        }
    }

    func receive(_ notes: [GroupNote], under map: UInt64, from sender: Origin) {
        guard let replica else { return }
        if replica.isNew {
            let answers = GroupLeases.answersOfNewNode(to: notes)
            if !answers.isEmpty { send(.groups(map: map, answers), to: sender) }
            return
        }
        adoptMapForLeases()
        let checked = groupLeases.receive(
            notes.filter { !comesFromFuture($0.note) }, under: map, from: sender, at: nowMs
        ) { replica.marks(of: $0)[sender] }
        guard !checked.isEmpty else { return }
        setBarrier(.merged) { $0.groupLeases.confirm(checked, for: sender, at: $0.nowMs) }
    }

    // MARK: What a grant names

    /// Notes which leases the changes belong to that `body` takes from a member's chain.
    func taking(from origin: Origin, _ body: () -> Void) {
        // A batch that is left out shows as a gap, and is read again.
        guard let route = relayRoute(from: origin) else { return }
        journal.newestMerged.removeAll(keepingCapacity: true)
        journal.laterRoute = route
        body()
        journal.laterRoute = .chain
        guard !journal.newestMerged.isEmpty, let mark = replica?.marks[origin] else { return }
        for (group, stamp) in journal.newestMerged {
            groupLeases.taken.take(mark, of: origin, for: group, stamp: stamp)
        }
    }

    /// Call after a copy that has moved the cursors.
    func tookCopy() {
        guard let replica, replica.map != nil else { return }
        groupLeases.taken.assume(replica.marks(of: nil), at: presentStamp)
    }

    func relayForLease() {
        guard replica?.map != nil, groupLeases.taken.beginRelay() else { return }
        log.info("a silent member's last changes are relayed")
        replica?.oweRelay(&journal)
    }
}
