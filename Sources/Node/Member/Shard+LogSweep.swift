import Keyspace
import Machine
import Replication
import Storage

/// The chores that a shard has begun.
struct LogChores {
    var left: [LogChore] = []
    /// When `left` was found, on the monotonic clock.
    var foundMs: UInt64 = 0
    var isWaiting = false
}

/// Trims logs by age, and deletes the parts of logs that have ended. Both are decided from what the
/// head says, so in a cluster they run like any write that reads first.
extension Shard {
    private static var droppedPerTurnMax: Int { 256 }
    private static var sweepNsMax: UInt64 { 500_000 }
    /// A DEL across shards still holds its lock when the sweep comes, so a chore waits for a lock.
    /// After this time it gives way to the other logs, and the next round finds it again.
    private static var lockPatienceMs: UInt64 { 250 }

    @inline(never)
    mutating func sweepLogs() {
        store.keyspace.sweepDueMs = turn.wallMs + LogSweep.roundPauseMs
        guard !peers.chores.isWaiting, !acceptsNoMoreRequests else { return }
        if peers.chores.left.isEmpty {
            (peers.chores.left, peers.chores.foundMs) = (store.findLogChores(), turn.nowMs)
        }
        guard !peers.chores.left.isEmpty else { return }
        guard store.isInCluster else { return runLogChores { _ in true } }
        // One of two members may write alone. Its trim must not replace the other's appends, and it
        // must keep the pages of an expired log, which the other may have renewed.
        let nodes = clusterNodes
        if 2 * nodes.count(where: \.isAlive) <= nodes.count {
            peers.chores.left.removeAll(where: \.needsMajority)
        }
        guard let first = peers.chores.left.first else { return }
        let isStrong = store.isStrong(first.head.table)
        let step = { (shard: inout Shard, mayRun: Bool) in
            shard.peers.chores.isWaiting = false
            guard mayRun else { return shard.peers.chores.left = [] }
            shard.runLogChores { $0 == isStrong }
        }
        peers.chores.isWaiting = true
        if isStrong {
            if !afterAgreement(step) { step(&self, false) }
            return
        }
        switch claimHome() {
        case .here: step(&self, true)
        case .refused: step(&self, false)
        case .waits: atHome { step(&$0, $1 == nil) }
        }
    }

    /// Runs the chores that `mayRun`, which is given whether the table is strong.
    private mutating func runLogChores(_ mayRun: (Bool) -> Bool) {
        let endNs = Clock.monotonicNs() + Self.sweepNsMax
        var budget = Self.droppedPerTurnMax
        let chores = peers.chores.left
        let waitsForLocks = turn.nowMs < peers.chores.foundMs + Self.lockPatienceMs
        var lockedCount = 0
        peers.chores.left = chores.filter { chore in
            let isStrong = store.isStrong(chore.head.table)
            guard mayRun(isStrong), budget > 0, Clock.monotonicNs() < endNs else { return true }
            let hash = unsafe chore.head.key.withUnsafeBytes {
                unsafe store.keyspace.hashing.hash(chore.head.table, $0)
            }
            if hasLocks, mustWait(hash) {
                if waitsForLocks { lockedCount += 1 }
                return waitsForLocks
            }
            var isDone = true
            if chore.trims, isStrong {
                let request = StrongRequest(
                    [chore.head], writes: true,
                    run: { shard in
                        _ = shard.store.trim(for: chore)
                        return { _ in }
                    }, fail: { _, _ in })
                propose(request, bytes: chore.head.key.count, on: number)
            } else if chore.trims {
                isDone = store.trim(for: chore)
            }
            return !(store.dropParts(for: chore, budget: &budget) && isDone)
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
