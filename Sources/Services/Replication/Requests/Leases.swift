import Cluster
import Keyspace
import Machine
import Safety
import Synchronization

/// Moves the common write lease (see `WriteLease`) and the leases of groups (see `GroupLeases`). It
/// exchanges messages with other members, and sets barriers and deadlines for the shards.
final class Leases: ClusterPart {
    private static let relayWaitMs: Int64 = 5000

    let core: MemberCore
    private let health: OwnHealth
    private let syncs: Syncs
    private var common = WriteLease(0, silenceMs: 0, firstTicket: 0, at: 0)
    private(set) var groups = GroupLeases(0, silenceMs: 0, firstTicket: 0)
    /// The barriers that wait for writes of tables that have begun to be spread, and for requests of
    /// groups that this node leaves.
    private var drainingCount = 0
    private var leavingCount = 0
    private var relayingSinceMs: Int64?
    /// The members whose last changes this node has not seen since its start.
    private var unread: Set<Origin> = []
    private(set) var arrivalCount: UInt64 = 0
    /// When this turn began, by the monotonic clock.
    private var turnMs = Clock.monotonicMs()
    /// Why writes are held up, as the shards were last told.
    private(set) var block: WriteBlock? = .starting
    private var cut: BackupCut?

    init(_ core: MemberCore, health: OwnHealth, syncs: Syncs) {
        self.core = core
        self.health = health
        self.syncs = syncs
    }

    /// The members that are worth waiting for.
    var responsive: Set<Origin> { roster.healthy.subtracting(common.skipped.keys) }
    var isLeavingGroups: Bool { leavingCount > 0 }

    var isGrantOverdue: Bool {
        common.isGrantOverdue(at: nowMs) || groups.isGrantOverdue(at: nowMs)
    }

    func beginMembership() {
        let ticket = UInt64(max(0, wallMs)) << 10
        common = WriteLease(me, silenceMs: settings.silenceMaxMs, firstTicket: ticket, at: nowMs)
        groups = GroupLeases(me, silenceMs: settings.silenceMaxMs, firstTicket: ticket)
    }

    func awaitAllChains() { unread = Set(others) }
    func didReadChain(of origin: Origin) { unread.remove(origin) }
    func request(anew: Bool) { common.request(anew: anew, at: nowMs) }

    func request(group: Int, anew: Bool) {
        groups.requestLease(ofGroup: group, anew: anew, at: nowMs)
    }

    // MARK: Doubt and deadlines

    /// This node could not receive. Its shards stop acting as write leaders, and silent members
    /// count as alive for a while.
    func beginGracePeriod() {
        roster.beginDoubt()
        exchange.leaseUntilMs.store(0, ordering: .releasing)
        markInDoubt()
        updateDeadlines(of: .all)
    }

    /// The requests for leases start again, with the whole timeout.
    func markInDoubt() {
        common.markInDoubt(at: nowMs)
        groups.markInDoubt(at: nowMs)
    }

    /// Called at the beginning of a turn. True: the last one was so long ago that the other members
    /// may have taken this node for dead.
    func detectStall() -> Bool {
        let before = turnMs
        turnMs = UInt64(nowMs)
        guard turnMs >= before + leaseMs else { return false }
        beginGracePeriod()
        return Int64(turnMs - before) + settings.heartbeatMs > settings.silenceMaxMs
    }

    /// The shards may act as the write leader for this long after the thread's last turn. The lease
    /// stops a process that was frozen from continuing as the write leader.
    private var leaseMs: UInt64 { UInt64(max(250, settings.silenceMaxMs / 2)) }

    private func deadlineMs(leaseEndMs: Int64) -> UInt64 {
        min(turnMs + leaseMs, UInt64(max(0, leaseEndMs)))
    }

    private func updateCommonDeadline() {
        guard common.isHere else { return }
        exchange.leaseUntilMs.store(deadlineMs(leaseEndMs: common.leaseEndMs), ordering: .releasing)
    }

    private func updateDeadlines(of some: GroupSet) {
        for group in some where groups.mapNumber > 0 {
            let untilMs = groups.leaseEndMs(of: group).map(deadlineMs) ?? 0
            exchange.setLeaseDeadline(of: group, untilMs: untilMs)
        }
    }

    // MARK: Messages

    /// The stamps of a node with a wrong clock would become those of the next write leader.
    func isFarInFuture(_ message: PeerMessage) -> Bool {
        switch message {
        case .requestLease(let request), .renew(let request):
            local.isFarInFuture(ms: request.stampMs)
        default: false
        }
    }

    /// Gets every message of another member, and picks those about leases.
    func receive(_ message: PeerMessage, from sender: Origin) {
        if let reply = common.receive(message, from: sender, at: nowMs) {
            chain.send(reply, to: sender)
        }
        switch message {
        case .groups(let map, let messages): receive(messages, under: map, from: sender)
        case .farewell: groups.receiveFarewell(from: sender, at: nowMs)
        case .requestRelay:
            guard local.map != nil, groups.received.beginRelay() else { return }
            log.info("a silent node's last changes are relayed")
            local.scheduleRelay()
        case .check(let wanted):
            guard let mark = local.replica?.marks(of: nil)[sender], mark >= wanted else { return }
            shards.after(.merged) { [self] in
                chain.send(common.makeReceipt(upTo: mark, for: sender, at: nowMs), to: sender)
            }
        default: break
        }
    }

    private func receive(_ messages: [GroupMessage], under map: UInt64, from sender: Origin) {
        guard let replica = local.replica else { return }
        if replica.isNew {
            let replies = GroupLeases.repliesOfNewNode(to: messages)
            if !replies.isEmpty { chain.send(.groups(map: map, replies), to: sender) }
            return
        }
        adoptMap()
        let checked = groups.receive(
            messages.filter { !isFarInFuture($0.message) }, under: map, from: sender, at: nowMs
        ) { replica.marks(of: $0)[sender] }
        guard !checked.isEmpty else { return }
        shards.after(.merged) { [self] in groups.sendReceipts(upTo: checked, to: sender, at: nowMs)
        }
    }

    /// Records which leases the changes belong to that were just merged from a member's chain.
    func recordChanges(_ newest: [Int?: Stamp], from origin: Origin) {
        guard !newest.isEmpty, let mark = local.replica?.marks[origin] else { return }
        for (group, stamp) in newest {
            groups.received.record(mark, of: origin, for: group, stamp: stamp)
        }
    }

    /// Call after a copy that has moved the cursors.
    func didReceiveCopy() {
        guard local.map != nil else { return }
        groups.received.recordForAllLeases(local.ownReplica.marks(of: nil), at: presentStamp)
    }

    // MARK: A turn

    /// `membershipBlock`: why this node may not act as a member.
    func advance(membershipBlock: WriteBlock?) {
        // This comes first, because a lease is handed over in the turn of its arrival.
        advanceBackupCut()
        let ownBlock: WriteBlock? =
            membershipBlock ?? (clock.isFar ? .clock : health.cannotWrite ? .diskFull : nil)
        if let replica = local.replica {
            var conditions = conditions(of: replica, isUnhealthy: ownBlock != nil)
            advanceGroups(cluster: conditions, replica: replica)
            if replica.map != nil {
                conditions.grantMarks = groups.received.marksForGrant(
                    of: nil, me: me, marks: conditions.marks, horizon: replica.horizon)
            }
            for output in common.tick(at: nowMs, conditions: conditions) { execute(output) }
            updateCommonDeadline()
        }
        guard ownBlock ?? common.block != block else { return }
        block = ownBlock ?? common.block
        exchange.sendToAllShards(.block(block))
        clock.hurry(.view)
    }

    private func conditions(of replica: Replica, isUnhealthy: Bool) -> WriteLease.Conditions {
        let healthy = roster.healthy
        var conditions = WriteLease.Conditions(
            living: healthy, marks: replica.marks(of: nil),
            isCaughtUp: replica.isCaughtUp(with: healthy))
        conditions.hasUnchainedWrites = syncs.hasUnchainedWrites
        conditions.isUnhealthy = isUnhealthy
        conditions.stampMs = local.stampMs
        guard roster.needsMajority else { return conditions }
        conditions.needsMajority = true
        conditions.isCaughtUp = conditions.isCaughtUp && unread.isEmpty
        // A relay brings back the writes that this node confirmed, and their origin lost in a crash.
        // A long one follows a long absence, during which a write leader has fetched them.
        relayingSinceMs = replica.isRelaying ? relayingSinceMs ?? nowMs : nil
        if nowMs - (relayingSinceMs ?? .min / 2) < Self.relayWaitMs {
            conditions.hasUnchainedWrites = true
        }
        conditions.membersWithLostChanges = replica.membersWithLostChanges
        return conditions
    }

    private var presentStamp: Stamp { Stamp(milliseconds: local.stampMs, counter: 0, origin: 0) }

    /// The stamp after which a new write leader writes.
    private func floorStamp(afterMs: Int64) -> Stamp {
        Stamp(milliseconds: local.isFarInFuture(ms: afterMs) ? 0 : afterMs, counter: 0, origin: 0)
    }

    /// Closes the shards for some leases, and calls `next` once they have also passed `barrier`.
    private func close(_ closed: GroupSet?, until barrier: Barrier, _ next: @escaping () -> Void) {
        shards.after(.closed(closed)) { self.shards.after(barrier, next) }
    }

    private func warnOfSkippedMember(_ origin: Origin) {
        let hint = "it does not hand over its changes: those that WAIT did not confirm may be lost"
        log.warn("node passed over", ("addr", local.address(of: origin)), ("hint", hint))
    }

    // MARK: The common lease

    private func execute(_ output: WriteLease.Output) {
        switch output {
        case .send(let message, let origin): chain.send(message, to: origin)
        case .acquire(let hasMajority, let afterMs):
            unread = []
            let stamp = floorStamp(afterMs: afterMs)
            shards.after(.merged) { self.activateCommon(hasMajority: hasMajority, after: stamp) }
        case .release: if cut?.deferCommonLeaseRelease() != true { releaseCommon() }
        case .fetch(let origin) where local.map == nil: incomingCopy.request(from: origin)
        case .fetch(let origin): chain.send(.requestRelay, to: origin)
        case .overtaken: exchange.sendToAllShards(.overtaken(nil))
        case .skipped(let origin): warnOfSkippedMember(origin)
        }
    }

    private func activateCommon(hasMajority: Bool, after stamp: Stamp) {
        guard common.didAcquire() else { return }
        arrivalCount += 1
        local.advanceClock(to: stamp)
        updateCommonDeadline()
        exchange.sendToAllShards(.lease(hasMajority: hasMajority, after: stamp))
    }

    private func releaseCommon() { close(nil, until: .drained) { self.common.didRelease() } }

    // MARK: The leases of groups

    /// Call before anything that depends on the map's number.
    private func adoptMap() {
        guard let map = local.map, map.number != groups.mapNumber else { return }
        invariant(map.number > groups.mapNumber, "the leases got an older map")
        let former = groups.map
        groups.adoptMap(map, marks: local.ownReplica.marks(of: nil), stamp: presentStamp, at: nowMs)
        updateDeadlines(of: .all)
        let leaving = former?.groups(servedBy: me).subtracting(map.groups(servedBy: me)) ?? []
        if !leaving.isEmpty {
            // The next map drops this node once it reports this one, and its requests would fail.
            leavingCount += 1
            close([], until: .idle(leaving)) { self.leavingCount -= 1 }
        }
        guard former?.exceptions != map.exceptions else { return }
        // Writes of a table that is spread now may have been admitted by the common lease.
        drainingCount += 1
        close([], until: .drained) { self.drainingCount -= 1 }
    }

    /// `cluster` has the conditions of the common lease.
    private func advanceGroups(cluster: WriteLease.Conditions, replica: Replica) {
        adoptMap()
        guard groups.mapNumber > 0 else { return }
        if !replica.isRelaying { groups.received.endRelay() }
        invariant(min(drainingCount, leavingCount) >= 0, "a barrier was passed twice")
        var cluster = cluster
        if drainingCount > 0 { cluster.hasUnchainedWrites = true }
        let blocks = (groups.slow, groups.refused)
        let outputs = groups.tick(at: nowMs, cluster: cluster, horizon: replica.horizon) {
            replica.marks(of: $0)
        }
        updateDeadlines(of: outputs.ticked)
        if !outputs.overtaken.isEmpty { exchange.sendToAllShards(.overtaken(outputs.overtaken)) }
        for origin in outputs.fetch { chain.send(.requestRelay, to: origin) }
        for origin in outputs.skipped { warnOfSkippedMember(origin) }
        for (origin, messages) in outputs.messages {
            chain.send(.groups(map: groups.mapNumber, messages), to: origin)
        }
        let kept = cut?.deferLeaseRelease(of: outputs.release) ?? []
        release(outputs.release.subtracting(kept))
        if !outputs.acquire.isEmpty {
            let stamp = floorStamp(afterMs: outputs.afterMs)
            shards.after(.merged) { self.activate(outputs.acquire, after: stamp) }
        }
        if blocks != (groups.slow, groups.refused) {
            exchange.sendToAllShards(.groupBlocks(slow: groups.slow, refused: groups.refused))
        }
    }

    private func activate(_ acquired: GroupSet, after stamp: Stamp) {
        let here = groups.didAcquire(acquired)
        guard !here.isEmpty else { return }
        arrivalCount += UInt64(here.count)
        local.advanceClock(to: stamp)
        updateDeadlines(of: here)
        exchange.sendToAllShards(.groupLeases(here, after: stamp))
    }

    private func release(_ leaving: GroupSet) {
        guard !leaving.isEmpty else { return }
        close(leaving, until: .drained) { self.groups.didRelease(leaving) }
    }

    // MARK: Backups

    /// Finds the position among the shards' messages at which a backup ends. See `BackupCut`.
    func beginBackupCut(ofSnapshot snapshot: UInt64, groups: GroupSet) {
        endBackupCutAttempt()
        cut = BackupCut(snapshot: snapshot, groups: groups, at: nowMs)
    }

    private func advanceBackupCut() {
        guard var cut, local.isMember else { return }
        let served = groups.map?.groups(servedBy: me) ?? []
        let here = BackupCut.Leases(
            hasCommon: common.isHere,
            groups: GroupSet { served.has($0) && groups.leaseEndMs(of: $0) != nil })
        // No transaction runs in a group that has lost most of its replicas.
        let missing = cut.findMissingLeases(
            held: here, writable: served.subtracting(groups.refused))
        self.cut = cut
        if missing.isEmpty {
            // A strong proposal is applied in one step, so it too lies on one side of the cut.
            shards.flush()
            exchange.sendToAllShards(.cut(snapshot: cut.snapshot))
        }
        if missing.isEmpty || nowMs >= cut.endMs {
            endBackupCutAttempt()
            self.cut = nil
            return
        }
        if nowMs >= cut.attemptEndMs { endBackupCutAttempt() }
        if missing.hasCommon { request(anew: false) }
        for group in missing.groups { request(group: group, anew: false) }
    }

    private func endBackupCutAttempt() {
        guard let leaving = cut?.endAttempt(at: nowMs) else { return }
        if leaving.hasCommon { releaseCommon() }
        release(leaving.groups)
    }
}
