import Cluster
import Keyspace
import Machine
import Pools
import Replication
import Safety
import Storage

/// The chores that a shard has begun.
struct LogChores {
    var left: [LogCleanupTask] = []
    /// When `left` was found, on the monotonic clock.
    var foundMs: UInt64 = 0
    var isWaiting = false
}

/// Trims logs by their retention, and deletes the parts of logs that have ended. Both are decided
/// from what the head says, so in a cluster they run like any write that reads first.
extension Shard {
    private static var droppedPerTurnMax: Int { 256 }
    private static var sweepNsMax: UInt64 { 500_000 }
    /// A DEL across shards still holds its lock when the sweep comes, so a chore waits for a lock.
    /// After this time it gives way to the other logs, and the next round finds it again.
    private static var lockPatienceMs: UInt64 { 250 }

    @inline(never)
    mutating func sweepLogs() {
        store.keyspace.sweepDueMs = turn.wallMs + LogSweep.roundPauseMs
        guard !peers.chores.isWaiting, !acceptsNoMoreRequests, peers.logRules.waiting == nil else {
            return
        }
        if peers.chores.left.isEmpty {
            peers.chores.left = store.findLogCleanupTasks()
            peers.chores.foundMs = turn.nowMs
        }
        guard !peers.chores.left.isEmpty else { return }
        guard store.isInCluster else { return runLogChores { _ in true } }
        // One of two members may write alone. Its trim must not replace the other's appends, and it
        // must keep the pages of an expired log, which the other may have renewed.
        let nodes = clusterNodes
        if 2 * nodes.count(where: \.isAlive) <= nodes.count {
            peers.chores.left.removeAll(where: \.needsMajority)
        }
        if let mapView = store.mapView {
            let left = peers.chores.left
            peers.chores.left = left.filter {
                leaseGroup(of: $0.head).map(mapView.served.has) ?? true
            }
        }
        guard let first = peers.chores.left.first else { return }
        let decider = decider(of: first)
        let step = { (shard: inout Shard, mayRun: Bool) in
            shard.peers.chores.isWaiting = false
            if mayRun { return shard.runLogChores { $0 == decider } }
            let left = shard.peers.chores.left
            shard.peers.chores.left = left.filter { shard.decider(of: $0) != decider }
        }
        peers.chores.isWaiting = true
        if decider.isStrong {
            if !afterAgreement(step) { step(&self, false) }
            return
        }
        switch requestLease(decider.group) {
        case .here: step(&self, true)
        case .refused: step(&self, false)
        case .waits: asLeader(decider.group) { step(&$0, $1 == nil) }
        }
    }

    /// Who must agree to a chore: the strong log, or the leader of a group, or the common one.
    private struct Decider: Equatable {
        var isStrong: Bool
        var group: Int?
    }

    private mutating func decider(of chore: LogCleanupTask) -> Decider {
        let table = chore.head.table
        return Decider(
            isStrong: store.isStrong(table) || store.hasStrongLogs(table),
            group: leaseGroup(of: chore.head))
    }

    private mutating func runLogChores(_ mayRun: (Decider) -> Bool) {
        let endNs = Clock.monotonicNs() + Self.sweepNsMax
        var budget = Self.droppedPerTurnMax
        let chores = peers.chores.left
        let waitsForLocks = turn.nowMs < peers.chores.foundMs + Self.lockPatienceMs
        var lockedCount = 0
        peers.chores.left = chores.filter { chore in
            let decider = decider(of: chore)
            guard mayRun(decider), budget > 0, Clock.monotonicNs() < endNs else { return true }
            // The strong records of a group that has moved away are out of date.
            guard decider.group.map({ hasAll(of: $0) }) ?? true else { return false }
            if lacksHead(chore.head) { return false }
            let key = chore.head.key
            let hash = store.keyspace.hasher.hash(chore.head.table, key.bytes)
            if hasLocks, mustWait(hash) {
                if waitsForLocks { lockedCount += 1 }
                return waitsForLocks
            }
            var isDone = true
            if chore.trims, decider.isStrong {
                let request = StrongRequest(
                    [chore.head], writes: true,
                    run: { shard in
                        _ = shard.store.trimLog(for: chore)
                        return { _ in }
                    }, fail: { _, _ in })
                if store.hasStrongLogs(chore.head.table) { request.role = .logWrite }
                propose(request, bytes: chore.head.key.count, for: .backend, on: number)
            } else if chore.trims {
                isDone = store.trimLog(for: chore)
            }
            return !(store.dropLogParts(for: chore, budget: &budget) && isDone)
        }
        if lockedCount > 0, lockedCount == peers.chores.left.count {
            store.keyspace.sweepDueMs = turn.wallMs + 1
        } else if !peers.chores.left.isEmpty || store.keyspace.hasEndedLogs {
            store.keyspace.sweepDueMs = turn.wallMs
        } else if store.isSweeping {
            store.keyspace.sweepDueMs = turn.wallMs + LogSweep.slicePauseMs
        }
    }
}
