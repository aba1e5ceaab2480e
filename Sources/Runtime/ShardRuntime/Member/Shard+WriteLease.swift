public import Cluster
import Keyspace
import Machine
package import Replication
import Safety
import Storage
import Synchronization

/// A read-modify-write runs only while this node is the cluster's write leader. See `WriteLease`.
extension Shard {
    package var receiptWaitCount: Int { mutating get { peers.questions.receiptWaitCount } }

    /// How long a write waits for a live member to acknowledge it, unless its client says otherwise.
    private static var receiptWaitMs: Int64 { 10_000 }
    /// After this time, changes count as unconfirmed, and the caller tries again.
    private static var majorityWaitMs: Int64 { 2000 }

    /// A write that has waited longer for its keys no longer keeps the lease from another node.
    /// Otherwise the line for one key would hold up the writes of all keys.
    private static var lockWaitMs: UInt64 { 1000 }
    /// The error for such a write, when its turn comes.
    package static var lostLease: StaticString {
        "Another node became the write leader while the key was locked, so nothing was changed: try again"
    }
    /// The same in RESP.
    package static var lostLeaseInRESP: StaticString {
        "TRYAGAIN Another node became the write leader while a key was locked, so nothing was changed"
    }

    /// What `Outcome.Body.moved` is in RESP.
    package static var notHereReply: String { "-TRYAGAIN \(WriteBlock.moved.message)\r\n" }
    /// The error for work that needs a majority of the nodes, and has none.
    public static var noMajority: StaticString { WriteBlock.noMajority.message }
    /// The error for a write that no majority has confirmed.
    public static var unconfirmed: StaticString {
        "No majority of the nodes confirmed the change: it may still take effect"
    }

    /// The same two errors if the cause lies in this node.
    package static var stalled: StaticString {
        "This node can't apply the cluster's changes now, so nothing was changed: try another node"
    }
    package static var unapplied: StaticString {
        "This node can't apply the cluster's changes now: the change may still take effect"
    }

    /// Call when a write is refused. The other reasons are on the list of problems while they last.
    @inline(never)
    package static func reportWriteRefusal(_ block: WriteBlock?) {
        guard block == .noMajority || block == .noMajorityOfGroup else { return }
        problems.raise(
            .noMajority, "Writes were refused for lack of a majority in the last minute.",
            forMs: Problem.recentMs)
    }

    // MARK: Waiting for the lease

    /// Whether this node is the write leader, and so may run a write. If not, it asks to become the
    /// write leader. A blind write, which does not read first, goes on without a lease that is slow
    /// or out of reach. `group` comes from `leaseGroup`.
    @inline(never)
    package mutating func requestLease(_ group: Int? = nil, isBlindWrite: Bool = false)
        -> LeaseStatus
    {
        guard store.isInCluster else { return .granted }
        if let group { return requestLease(ofGroup: group, isBlindWrite: isBlindWrite) }
        let hasExpired = turn.nowMs >= peers.exchange.leaseUntilMs.load(ordering: .acquiring)
        let (status, mustAsk) = peers.leaseWaiters.request(
            isBlindWrite: isBlindWrite, hasExpired: hasExpired)
        if mustAsk { peers.exchange.sendToThread(.wantLease(anew: peers.leaseWaiters.isOpen)) }
        return status
    }

    @inline(never)
    mutating func requestLease(for work: TableWork) -> LeaseStatus {
        requestLease(unsafe leaseGroup(of: work.key.bytes, in: work.table))
    }

    /// Why this node takes no writes of clients at all, if that is so.
    public var writeBlock: WriteBlock? {
        guard let block = peers.leaseWaiters.block, block.refusesAll else { return nil }
        return block
    }

    /// The reply to a client's write then.
    package var writeRefusal: Outcome? { writeBlock.map { .refused($0) } }

    /// Calls `then` once this node has the write lease, perhaps at once. Otherwise `then` learns why
    /// it can't have it.
    public mutating func withLease(
        of group: Int? = nil, _ then: @escaping (inout Shard, WriteBlock?) -> Void
    ) {
        switch requestLease(group) {
        case .granted: then(&self, nil)
        case .refused(let block):
            Self.reportWriteRefusal(block)
            then(&self, block)
        case .waits: whenWriteLeader(of: group, then)
        }
    }

    /// How often the other members went on without this node's writes. No receipt confirms those.
    public var overtakenCount: Int { peers.status.overtakenCount }

    /// Call after `requestLease` has failed. Calls `then` once this node is the write leader, or
    /// with the reason why it cannot be.
    package mutating func whenWriteLeader(
        of group: Int? = nil, _ then: @escaping (inout Shard, WriteBlock?) -> Void
    ) {
        let step = { (shard: inout Shard, block: WriteBlock?) in
            Self.reportWriteRefusal(block)
            then(&shard, block)
        }
        if let group { return peers.groupWaiters.add(.init(group: group, run: step)) }
        let resume = { (shard: inout Shard, _: Bool) in
            let refusal = shard.peers.leaseWaiters.refusal
            step(&shard, refusal)
        }
        peers.leaseWaiters.add(Callback(resume))
    }

    /// Asks all members to make this node the write leader. Calls `then` with whether a majority
    /// has answered.
    mutating func acquireLeaseFromMajority(
        _ then: @escaping (inout Shard, _ hasMajority: Bool) -> Void
    ) {
        guard store.isInCluster else { return then(&self, true) }
        let step = { (shard: inout Shard, hasMajority: Bool) in
            if !hasMajority {
                Self.reportWriteRefusal(shard.peers.leaseWaiters.refusal ?? .noMajority)
            }
            then(&shard, hasMajority)
        }
        guard peers.leaseWaiters.refusal == nil else { return step(&self, false) }
        peers.leaseWaiters.add(Callback(step))
        peers.exchange.sendToThread(.wantLease(anew: true))
    }

    /// This node stays the write leader from `pinLease` until `unpinLease`.
    package mutating func pinLease() { peers.leaseWaiters.pin() }
    package mutating func unpinLease() { peers.leaseWaiters.unpin() }

    mutating func didBecomeWriteLeader(hasMajority: Bool) {
        peers.leaseWaiters.didOpen(inTurn: turn.number)
        applyNewGuards()
        commandServer?.serveBlockedClients(on: &self)
        runLeaseWaiters(hasMajority: hasMajority)
        wakeConnectionsAwaitingLease()
    }

    mutating func setWriteBlock(_ block: WriteBlock?) {
        peers.leaseWaiters.blockDidChange(to: block)
        if peers.leaseWaiters.refusal != nil {
            runLeaseWaiters(hasMajority: false)
        } else {
            wakeRefusedBlockedClients()
        }
        wakeConnectionsAwaitingLease()
        if store.mapView != nil { recheckGroupLeaseWaiters() }
    }

    mutating func wakeRefusedBlockedClients() {
        let tickets = peers.leaseWaiters.takeRefusedTickets()
        commandServer?.handle(.leasesChanged(tickets: tickets), on: &self)
    }

    private mutating func runLeaseWaiters(hasMajority: Bool) {
        for step in peers.leaseWaiters.takeSteps() { step.invoke(&self, hasMajority) }
    }

    /// Lets the connections that wait for the lease try again.
    private mutating func wakeConnectionsAwaitingLease() {
        for (number, wait) in peers.connectionWaits.byConnection where wait == .lease(group: nil) {
            // The request of another protocol is a step, which its successors must not overtake.
            if peers.leaseWaiters.stepCount > 0, !transport.connection(number).sendsCommands {
                continue
            }
            endClusterWait(ofConnection: number, wait: wait)
        }
    }

    // MARK: Receipts

    /// Calls `step` once all living members, or `count` members, have applied the changes that this
    /// node has made so far, or when the time is over. With `groups`, only their replicas count.
    package mutating func afterReplicaAcks(
        count: Int? = nil, of groups: GroupSet = [], timeoutMs: Int64? = nil,
        _ step: @escaping (inout Shard, Receipts) -> Void
    ) {
        guard store.isInCluster else { return step(&self, Receipts(count: 0, others: 0)) }
        let timeoutMs = timeoutMs ?? Self.receiptWaitMs
        let dueMs = turn.nowMs + UInt64(clamping: timeoutMs)
        let number = peers.questions.beginReceiptWait(Callback(step), dueMs: dueMs)
        let wait = ReceiptWait(
            shard: shardIndex, number: number, count: count, groups: groups, timeoutMs: timeoutMs)
        peers.exchange.sendToThread(.wantReceipts(wait))
    }

    /// Tells `step` whether most replicas of a group, or most members, have applied those changes.
    public mutating func afterMajorityAcks(
        of group: Int?, _ step: @escaping (inout Shard, Bool) -> Void
    ) {
        let copies = group.flatMap { store.mapView?.map.groups[$0].roles.count }
        afterReplicaAcks(
            count: (copies ?? clusterNodes.count) / 2, of: GroupSet { $0 == group },
            timeoutMs: Self.majorityWaitMs
        ) { step(&$0, $1.isMajority) }
    }

    // MARK: Barriers

    /// Returns false if the barrier must wait for a later turn.
    mutating func beginBarrier(_ barrier: Barrier, number: UInt64) -> Bool {
        let condition: PendingBarriers.Condition
        switch barrier {
        case .received, .merged: condition = .sent(.empty)
        case .sent: condition = .sent(flushLongRecordChanges())
        case .stored(let versions):
            guard !versions.contains(where: { isMissingVersion($0) }) else {
                peers.exchange.sendToThread(.barrierFailed(number: number))
                return true
            }
            let position = store.keyspace.position
            store.requestSync(upTo: position)
            condition = .synced(position, untilMs: turn.nowMs + UInt64(PeerQuery.versionsTimeoutMs))
        case .closed(let groups):
            guard peers.leaseWaiters.mayCloseLeases(inTurn: turn.number) else { return false }
            if let groups {
                peers.groupWaiters.close(groups)
            } else {
                peers.leaseWaiters.close()
            }
            condition = .closed(round: peers.groupWaiters.endRound(), isCommon: groups == nil)
        case .idle(let groups):
            readMailboxes()
            condition = .mailRun(upTo: scheduling.mail.nextNumber, groups: groups)
        case .drained:
            readMailboxes()
            condition = .mailRun(upTo: scheduling.mail.nextNumber, groups: nil)
        }
        peers.barriers.add(number, until: condition)
        return true
    }

    /// Reports the barriers that the shard has reached. Called after the commit point.
    mutating func reportReachedBarriers() {
        for (number, var condition) in peers.barriers.takeAll() {
            if isBarrierReached(&condition) {
                peers.exchange.sendToThread(.barrierPassed(number: number))
            } else if case .synced(_, let untilMs) = condition, turn.nowMs >= untilMs {
                peers.exchange.sendToThread(.barrierFailed(number: number))
            } else {
                peers.barriers.add(number, until: condition)
            }
        }
    }

    private mutating func isBarrierReached(_ condition: inout PendingBarriers.Condition) -> Bool {
        let overdueMs = turn.nowMs - min(turn.nowMs, Self.lockWaitMs)
        switch condition {
        case .closed(let round, let isCommon):
            publishMailboxes()
            peers.groupWaiters.takeLeaseFromWaitingTransactions(before: overdueMs)
            if isCommon, peers.leaseWaiters.isPinned { return false }
            let end = store.mapView == nil ? peers.groupWaiters.round : round
            return !peers.groupWaiters.hasOpenTransactions(upToRound: end) && !hasMailBacklog()
        case .mailRun(let end, let groups):
            guard scheduling.mail.hasRunAllMessages(below: end) else { return false }
            let waitingEnd = transactions.locks.waitingNumbers.upperBound
            condition = groups.map { .idle($0) } ?? .unlocked(waitingEnd)
            return isBarrierReached(&condition)
        case .unlocked(let end):
            // A transaction that writes was awaited by its coordinator, at the barrier `closed`.
            transactions.locks.takeLeaseFromWrites(before: overdueMs)
            guard !transactions.locks.hasLeasedWrite(below: end) else { return false }
            // Under a map the leases that stay open admit more long writes.
            condition = .finished(sinceMs: store.mapView == nil ? .max : turn.nowMs)
            return isBarrierReached(&condition)
        case .finished(let sinceMs):
            guard commandServer?.hasLongWrite(since: sinceMs, in: states) != true else {
                return false
            }
            condition = .sent(flushLongRecordChanges())
            queueCommittedChanges()
            continueRecordTransfers()
            return isBarrierReached(&condition)
        case .idle(let groups): return !hasPendingRequests(inUnserved: groups)
        case .sent(let flush): return peers.transfers.isComplete(flush)
        case .synced(let position, _):
            return store.isSynced(upTo: position)
        }
    }
}
