package import Cluster
import Keyspace
import Replication
import Safety
public import Storage

/// One shard's view of the groups' leases, and its work that waits for them.
package struct GroupWaiters {
    struct Step {
        let group: Int
        let run: (inout Shard, WriteBlock?) -> Void
    }

    /// A writing transaction that keeps the leases on this node.
    private struct Transaction {
        let round: UInt32
        /// nil: it has its locks, and runs.
        var waitingSinceMs: UInt64?

        func waits(since timeMs: UInt64) -> Bool { waitingSinceMs.map { $0 < timeMs } ?? false }
    }

    var open: GroupSet = []
    var requested: GroupSet = []
    var slow: GroupSet = []
    var refused: GroupSet = []
    private var steps: [Step] = []

    /// Counts the barriers that have closed a lease. Other leases stay open meanwhile, so a barrier
    /// waits only for the transactions of earlier rounds.
    private(set) var round: UInt32 = 1
    private var transactions: [UInt64: Transaction] = [:]

    var stepCount: Int { steps.count }

    mutating func add(_ step: Step) { steps.append(step) }

    func hasSteps(of groups: GroupSet) -> Bool { steps.contains { groups.has($0.group) } }

    /// Removes the steps of these groups. The others wait on.
    mutating func takeSteps(of groups: GroupSet) -> [Step] {
        defer { steps.removeAll { groups.has($0.group) } }
        return steps.filter { groups.has($0.group) }
    }

    package mutating func beginTransaction(_ id: UInt64, at nowMs: UInt64) {
        transactions[id] = Transaction(round: round, waitingSinceMs: nowMs)
    }

    /// nil: the transaction runs, so it keeps the lease until it ends or waits again.
    package mutating func setWait(ofTransaction id: UInt64, sinceMs: UInt64?) {
        invariant(hasTransaction(id), "a transaction goes on without the lease")
        transactions[id]?.waitingSinceMs = sinceMs
    }

    package mutating func endTransaction(_ id: UInt64) { transactions[id] = nil }

    /// False: it has lost the lease.
    package func hasTransaction(_ id: UInt64) -> Bool { transactions[id] != nil }

    mutating func takeLeaseFromWaitingTransactions(before timeMs: UInt64) {
        guard transactions.values.contains(where: { $0.waits(since: timeMs) }) else { return }
        transactions = transactions.filter { !$0.value.waits(since: timeMs) }
    }

    /// Returns the round that has ended.
    mutating func endRound() -> UInt32 {
        defer { round = max(1, round &+ 1) }
        return round
    }

    func hasOpenTransactions(upToRound end: UInt32) -> Bool {
        transactions.values.contains { Int32(bitPattern: end &- $0.round) >= 0 }
    }
}

/// The leases that a command of RESP needs.
package struct NeededLeases {
    package var groups: GroupSet = []
    /// The lease of the tables that are not spread.
    package var needsCommon = true

    package init(groups: GroupSet = [], needsCommon: Bool = true) {
        self.groups = groups
        self.needsCommon = needsCommon
    }
}

/// Each group of the spread tables has a lease of its own. See `GroupLeases`.
extension Shard {
    /// The group whose write leader runs the writes of a key; nil: the key's table is not spread.
    @inline(never)
    mutating func leaseGroup(of key: RawSpan, in table: TableNumber) -> Int? {
        store.isSpread(table) ? store.group(of: key, in: table) : nil
    }

    /// The group whose lease covers a record; nil if its table is not spread.
    public mutating func leaseGroup(of name: RecordName) -> Int? {
        let key = name.key
        return leaseGroup(of: key.bytes, in: name.table)
    }

    /// Whether this node has every record of a group, and so may run its writes.
    func hasAllRecords(ofGroup group: Int) -> Bool {
        store.mapView.map { $0.map.hasAllRecords(of: group, on: $0.me) } ?? true
    }

    /// Whether a request waits for a lease or a draft, in one of these groups that this node no
    /// longer serves.
    mutating func hasPendingRequests(inUnserved groups: GroupSet) -> Bool {
        let groups = groups.subtracting(store.mapView?.served ?? .all)
        let requests = peers.requests
        return peers.groupWaiters.hasSteps(of: groups)
            || requests.contains {
                $0.names.first.flatMap { leaseGroup(of: $0) }.map(groups.has) == true
            }
    }

    // MARK: Claiming

    mutating func requestLease(ofGroup group: Int, isBlindWrite: Bool) -> LeaseWaiters.Status {
        if let block = leaseRefusal(ofGroup: group) {
            return isBlindWrite && !block.refusesAll ? .granted : .refused(block)
        }
        let isOpen = peers.groupWaiters.open.has(group)
        if isOpen, turn.nowMs < peers.exchange.leaseDeadlineMs(of: group) { return .granted }
        if !peers.groupWaiters.requested.has(group) {
            peers.groupWaiters.requested.insert(group: group)
            peers.exchange.sendToThread(.wantGroupLease(group, anew: isOpen))
        }
        return isBlindWrite && peers.groupWaiters.slow.has(group) ? .granted : .waits
    }

    private mutating func leaseRefusal(ofGroup group: Int) -> WriteBlock? {
        guard hasAllRecords(ofGroup: group) else { return .moved }
        if let refusal = peers.leaseWaiters.refusal { return refusal }
        guard peers.groupWaiters.refused.has(group) else { return nil }
        let nodes = clusterNodes
        return 2 * nodes.count(where: \.isAlive) > nodes.count ? .noMajorityOfGroup : .noMajority
    }

    /// Requests all leases at once. Returns the worst status, and the lease that gave it.
    package mutating func requestLeases(_ leases: NeededLeases, isBlindWrite: Bool) -> (
        LeaseWaiters.Status, group: Int?
    ) {
        var worst: (LeaseWaiters.Status, group: Int?) =
            (leases.needsCommon ? requestLease(isBlindWrite: isBlindWrite) : .granted, nil)
        for group in leases.groups {
            if case .refused = worst.0 { break }
            let status = requestLease(ofGroup: group, isBlindWrite: isBlindWrite)
            if case .granted = status { continue }
            worst = (status, group)
        }
        return worst
    }

    // MARK: Resuming

    mutating func didAcquireLeases(of groups: GroupSet) {
        peers.groupWaiters.open.formUnion(groups)
        peers.leaseWaiters.openedTurn = turn.number
        applyNewGuards()
        commandServer?.serveBlockedClients(on: &self)
        resumeLeaseWaiters(of: groups)
    }

    mutating func setGroupWriteBlocks(slow: GroupSet, refused: GroupSet) {
        peers.groupWaiters.slow = slow
        peers.groupWaiters.refused = refused
        recheckGroupLeaseWaiters()
    }

    /// Call when the map or a reason to refuse writes has changed.
    mutating func recheckGroupLeaseWaiters() {
        resumeLeaseWaiters(of: GroupSet { leaseRefusal(ofGroup: $0) != nil })
        // A blind write goes on without a slow lease, and a command may belong to another node now.
        wakeConnectionsAwaitingGroupLease { connection, _ in connection.sendsCommands }
        commandServer?.handle(.leasesChanged(tickets: peers.leaseWaiters.woken), on: &self)
        peers.leaseWaiters.woken = []
    }

    /// Each of these groups has its lease here, or a refusal.
    private mutating func resumeLeaseWaiters(of groups: GroupSet) {
        peers.groupWaiters.requested.subtract(groups)
        for step in peers.groupWaiters.takeSteps(of: groups) {
            let refusal = leaseRefusal(ofGroup: step.group)
            step.run(&self, refusal)
        }
        wakeConnectionsAwaitingGroupLease { _, group in groups.has(group) }
    }

    private mutating func wakeConnectionsAwaitingGroupLease(
        where mayResume: (Connection, _ group: Int) -> Bool
    ) {
        for (number, wait) in peers.waits {
            guard case .lease(let group?) = wait, mayResume(transport.connection(number), group)
            else {
                continue
            }
            endClusterWait(ofConnection: number, wait: wait)
        }
    }
}
