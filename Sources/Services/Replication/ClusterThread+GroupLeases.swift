import Cluster
import Keyspace
import Machine
import Safety

/// The cluster thread's part in moving the leases of groups. See `GroupLeases`.
extension ClusterThread {
    /// Call before anything that depends on the map's number.
    private func adoptMapForLeases() {
        guard let replica, let map = replica.map, map.number != groupLeases.mapNumber else {
            return
        }
        invariant(map.number > groupLeases.mapNumber, "the leases got an older map")
        let former = groupLeases.map
        groupLeases.adoptMap(map, marks: replica.marks(of: nil), stamp: presentStamp, at: nowMs)
        updateLeaseDeadlines(of: .all)
        let leaving =
            former?.groups(servedBy: replica.origin).subtracting(
                map.groups(servedBy: replica.origin)) ?? []
        if !leaving.isEmpty {
            // The next map drops this node once it reports this one, and its requests would fail.
            leavingCount += 1
            awaitShardBarrier(.closed([])) {
                $0.awaitShardBarrier(.idle(leaving)) { $0.leavingCount -= 1 }
            }
        }
        guard former?.exceptions != map.exceptions else { return }
        // Writes of a table that is spread now may have been admitted by the common lease.
        drainingCount += 1
        awaitShardBarrier(.closed([])) { $0.awaitShardBarrier(.drained) { $0.drainingCount -= 1 } }
    }

    private var presentStamp: Stamp { Stamp(milliseconds: stampMs, counter: 0, origin: 0) }

    /// `cluster` has the conditions of the common lease.
    func advanceGroupLeases(cluster: WriteLease.Conditions, replica: Replica) {
        adoptMapForLeases()
        guard groupLeases.mapNumber > 0 else { return }
        if !replica.isRelaying { groupLeases.received.endRelay() }
        invariant(min(drainingCount, leavingCount) >= 0, "a barrier was passed twice")
        var cluster = cluster
        if drainingCount > 0 { cluster.hasUnchainedWrites = true }
        let blocks = (groupLeases.slow, groupLeases.refused)
        let outputs = groupLeases.tick(at: nowMs, cluster: cluster, horizon: replica.horizon) {
            replica.marks(of: $0)
        }
        updateLeaseDeadlines(of: outputs.ticked)
        if !outputs.overtaken.isEmpty { exchange.sendToAllShards(.overtaken(outputs.overtaken)) }
        for origin in outputs.fetch { send(.requestRelay, to: origin) }
        for origin in outputs.skipped { warnOfSkippedMember(origin) }
        for (origin, messages) in outputs.messages {
            send(.groups(map: groupLeases.mapNumber, messages), to: origin)
        }
        let kept = cut?.deferLeaseRelease(of: outputs.release) ?? []
        releaseLeases(of: outputs.release.subtracting(kept))
        if !outputs.acquire.isEmpty {
            let stamp = floorStamp(afterMs: outputs.afterMs)
            awaitShardBarrier(.merged) { $0.activateLeases(of: outputs.acquire, after: stamp) }
        }
        if blocks != (groupLeases.slow, groupLeases.refused) {
            exchange.sendToAllShards(
                .groupBlocks(slow: groupLeases.slow, refused: groupLeases.refused))
        }
    }

    func releaseLeases(of groups: GroupSet) {
        guard !groups.isEmpty else { return }
        awaitShardBarrier(.closed(groups)) {
            $0.awaitShardBarrier(.drained) { $0.groupLeases.didRelease(groups) }
        }
    }

    private func activateLeases(of groups: GroupSet, after stamp: Stamp) {
        let here = groupLeases.didAcquire(groups)
        guard !here.isEmpty else { return }
        arrivalCount += UInt64(here.count)
        replica?.advanceClock(to: stamp)
        updateLeaseDeadlines(of: here)
        exchange.sendToAllShards(.groupLeases(here, after: stamp))
    }

    /// Sets the time until which the shards may act as the write leaders of these groups.
    func updateLeaseDeadlines(of groups: GroupSet) {
        for group in groups where groupLeases.mapNumber > 0 {
            exchange.setLeaseDeadline(
                of: group, untilMs: groupLeases.leaseEndMs(of: group).map(shardLeaseDeadlineMs) ?? 0
            )
        }
    }

    func receive(_ messages: [GroupMessage], under map: UInt64, from sender: Origin) {
        guard let replica else { return }
        if replica.isNew {
            let replies = GroupLeases.repliesOfNewNode(to: messages)
            if !replies.isEmpty { send(.groups(map: map, replies), to: sender) }
            return
        }
        adoptMapForLeases()
        let checked = groupLeases.receive(
            messages.filter { !isFarInFuture($0.message) }, under: map, from: sender, at: nowMs
        ) { replica.marks(of: $0)[sender] }
        guard !checked.isEmpty else { return }
        awaitShardBarrier(.merged) {
            $0.groupLeases.sendReceipts(upTo: checked, to: sender, at: $0.nowMs)
        }
    }

    // MARK: What a grant names

    /// Records which leases the changes belong to that `body` receives from a member's chain.
    func trackingChanges(from origin: Origin, _ body: () -> Void) {
        journal.newestMerged.removeAll(keepingCapacity: true)
        body()
        guard !journal.newestMerged.isEmpty, let mark = replica?.marks[origin] else { return }
        for (group, stamp) in journal.newestMerged {
            groupLeases.received.record(mark, of: origin, for: group, stamp: stamp)
        }
    }

    /// Call after a copy that has moved the cursors.
    func didReceiveCopy() {
        guard let replica, replica.map != nil else { return }
        groupLeases.received.recordForAllLeases(replica.marks(of: nil), at: presentStamp)
    }

    func relaySilentMembersChanges() {
        guard replica?.map != nil, groupLeases.received.beginRelay() else { return }
        log.info("a silent member's last changes are relayed")
        replica?.scheduleRelay(&journal)
    }
}
