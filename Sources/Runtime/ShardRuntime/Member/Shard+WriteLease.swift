public import Cluster
import Keyspace
import Machine
package import Replication
import Safety
import Storage
import Synchronization

/// One shard's work that waits for the lease, for barriers or for acknowledgements. Each waiting
/// step has a pending-reply slot or a slot in the account service, which bounds their number.
package struct LeaseWaiters {
    enum Condition {
        /// The transactions of this round have ended. `isCommon`: so have the common lease's users.
        case closed(round: UInt32, isCommon: Bool)
        /// The messages of other shards that waited for their turn, up to this number, have run.
        /// The barrier goes on with its `groups` if it has any, and else with the locks.
        case mailRun(upTo: UInt64, groups: GroupSet?)
        /// The writes that waited for locks, up to this number, have run or lost the lease.
        case unlocked(Int)
        /// The long writes that began until this time have ended.
        case finished(sinceMs: UInt64)
        case idle(GroupSet)
        /// The thread has the changes that were flushed.
        case sent(Peers.Flush)
        case synced(CommitPosition, untilMs: UInt64)
    }

    package enum Status { case granted, waits, refused(WriteBlock) }

    var isOpen = false
    package internal(set) var block: WriteBlock?
    var hasRequested = false
    var openedTurn: UInt32 = 0
    /// How many changes of a table's consistency are running.
    var pinCount = 0
    var steps: [Callback<(inout Shard, _ hasMajority: Bool) -> Void>] = []
    /// The tickets of blocked clients that were woken while the lease was refused.
    package var woken: [UInt64] = []
    var barriers: [(number: UInt64, condition: Condition)] = []
    var receiptSteps = AwaitedAnswers<Callback<(inout Shard, Receipts) -> Void>>()
    var querySteps = AwaitedAnswers<Callback<(inout Shard, Int?) -> Void>>()
    /// The replies to a query, until its step runs.
    var connectionRows: [UInt64: [Origin: ConnectionRows]] = [:]
    package var lastWait: UInt64 = 0

    /// Why writes that read first are refused.
    var refusal: WriteBlock? { block == .slow ? nil : block }
}

/// A read-modify-write runs only while this node is the cluster's write leader. See `WriteLease`.
extension Shard {
    package var receiptWaitCount: Int { mutating get { peers.leaseWaiters.receiptSteps.count } }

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
        -> LeaseWaiters.Status
    {
        guard store.isInCluster else { return .granted }
        if let group { return requestLease(ofGroup: group, isBlindWrite: isBlindWrite) }
        if let block = peers.leaseWaiters.refusal {
            return isBlindWrite && !block.refusesAll ? .granted : .refused(block)
        }
        let isOpen = peers.leaseWaiters.isOpen
        if isOpen, turn.nowMs < peers.exchange.leaseUntilMs.load(ordering: .acquiring) {
            return .granted
        }
        if !peers.leaseWaiters.hasRequested {
            peers.exchange.sendToThread(.wantLease(anew: isOpen))
        }
        peers.leaseWaiters.hasRequested = true
        return isBlindWrite && peers.leaseWaiters.block == .slow ? .granted : .waits
    }

    @inline(never)
    mutating func requestLease(for work: TableWork) -> LeaseWaiters.Status {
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
    public var overtakenCount: Int { peers.overtakenCount }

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
        peers.leaseWaiters.steps.append(Callback(resume))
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
        peers.leaseWaiters.steps.append(Callback(step))
        peers.exchange.sendToThread(.wantLease(anew: true))
    }

    /// This node stays the write leader from `pinLease` until `unpinLease`.
    package mutating func pinLease() { peers.leaseWaiters.pinCount += 1 }
    package mutating func unpinLease() { peers.leaseWaiters.pinCount -= 1 }

    mutating func didBecomeWriteLeader(hasMajority: Bool) {
        peers.leaseWaiters.isOpen = true
        peers.leaseWaiters.openedTurn = turn.number
        applyNewGuards()
        commandServer?.serveBlockedClients(on: &self)
        runLeaseWaiters(hasMajority: hasMajority)
        wakeConnectionsAwaitingLease()
    }

    mutating func setWriteBlock(_ block: WriteBlock?) {
        peers.leaseWaiters.block = block
        if peers.leaseWaiters.refusal != nil {
            runLeaseWaiters(hasMajority: false)
        } else {
            commandServer?.handle(.leasesChanged(tickets: peers.leaseWaiters.woken), on: &self)
            peers.leaseWaiters.woken = []
        }
        wakeConnectionsAwaitingLease()
        if store.mapView != nil { recheckGroupLeaseWaiters() }
    }

    private mutating func runLeaseWaiters(hasMajority: Bool) {
        let steps = peers.leaseWaiters.steps
        peers.leaseWaiters.steps = []
        peers.leaseWaiters.hasRequested = false
        for step in steps { step.invoke(&self, hasMajority) }
    }

    /// Lets the connections that wait for the lease try again.
    private mutating func wakeConnectionsAwaitingLease() {
        for (number, wait) in peers.waits where wait == .lease(group: nil) {
            // The request of another protocol is a step, which its successors must not overtake.
            if !peers.leaseWaiters.steps.isEmpty, !transport.connection(number).sendsCommands {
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
        peers.leaseWaiters.lastWait += 1
        let timeoutMs = timeoutMs ?? Self.receiptWaitMs
        let wait = ReceiptWait(
            shard: shardIndex, number: peers.leaseWaiters.lastWait, count: count, groups: groups,
            timeoutMs: timeoutMs)
        peers.leaseWaiters.receiptSteps.add(
            Callback(step), number: wait.number, dueMs: turn.nowMs + UInt64(clamping: timeoutMs))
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
        let condition: LeaseWaiters.Condition
        switch barrier {
        case .received, .merged: condition = .sent(Peers.Flush())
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
            // Connections that waited for the lease get one turn before it is given up again.
            if peers.leaseWaiters.openedTurn == turn.number { return false }
            if let groups {
                peers.groupWaiters.open.subtract(groups)
            } else {
                peers.leaseWaiters.isOpen = false
            }
            condition = .closed(round: peers.groupWaiters.endRound(), isCommon: groups == nil)
        case .idle(let groups):
            readMailboxes()
            condition = .mailRun(upTo: scheduling.mail.nextNumber, groups: groups)
        case .drained:
            readMailboxes()
            condition = .mailRun(upTo: scheduling.mail.nextNumber, groups: nil)
        }
        peers.leaseWaiters.barriers.append((number, condition))
        return true
    }

    /// Reports the barriers that the shard has reached. Called after the commit point.
    mutating func reportReachedBarriers() {
        let barriers = peers.leaseWaiters.barriers
        peers.leaseWaiters.barriers = []
        for (number, var condition) in barriers {
            if isBarrierReached(&condition) {
                peers.exchange.sendToThread(.barrierPassed(number: number))
            } else if case .synced(_, let untilMs) = condition, turn.nowMs >= untilMs {
                peers.exchange.sendToThread(.barrierFailed(number: number))
            } else {
                peers.leaseWaiters.barriers.append((number, condition))
            }
        }
    }

    private mutating func isBarrierReached(_ condition: inout LeaseWaiters.Condition) -> Bool {
        let overdueMs = turn.nowMs - min(turn.nowMs, Self.lockWaitMs)
        switch condition {
        case .closed(let round, let isCommon):
            publishMailboxes()
            peers.groupWaiters.takeLeaseFromWaitingTransactions(before: overdueMs)
            if isCommon, peers.leaseWaiters.pinCount > 0 { return false }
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
        case .sent(let flush): return peers.isFlushComplete(flush)
        case .synced(let position, _):
            return store.isSynced(upTo: position)
        }
    }
}
