import Cluster
import Safety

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

    /// The cluster thread has granted these leases, and no barrier has closed them since.
    private(set) var open: GroupSet = []
    private var requested: GroupSet = []
    /// Blind writes go on without these leases.
    private var slow: GroupSet = []
    /// The replicas of these groups have no majority.
    private(set) var refused: GroupSet = []
    private var steps: [Step] = []

    /// Counts the barriers that have closed a lease. Other leases stay open meanwhile, so a barrier
    /// waits only for the transactions of earlier rounds.
    private(set) var round: UInt32 = 1
    private var transactions: [UInt64: Transaction] = [:]

    var stepCount: Int { steps.count }

    /// Decides on a write that nothing refuses. With `mustAsk`, the shard has to ask the cluster thread
    /// for the lease.
    mutating func request(_ group: Int, isBlindWrite: Bool, hasExpired: Bool)
        -> (LeaseStatus, mustAsk: Bool)
    {
        invariant(!refused.has(group), "a write asks for a lease that is refused")
        if open.has(group), !hasExpired { return (.granted, false) }
        let mustAsk = !requested.has(group)
        requested.insert(group: group)
        return (isBlindWrite && slow.has(group) ? .granted : .waits, mustAsk)
    }

    mutating func didOpen(_ groups: GroupSet) { open.formUnion(groups) }
    mutating func close(_ groups: GroupSet) { open.subtract(groups) }

    mutating func blocksDidChange(slow: GroupSet, refused: GroupSet) {
        self.slow = slow
        self.refused = refused
    }

    mutating func add(_ step: Step) { steps.append(step) }

    func hasSteps(of groups: GroupSet) -> Bool { steps.contains { groups.has($0.group) } }

    /// Call when the leases of these groups have come, or are refused. The next write that lacks one
    /// asks again.
    mutating func takeSteps(of groups: GroupSet) -> [Step] {
        requested.subtract(groups)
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
