import Cluster
import Keyspace
import Machine
import Options
import Pools
import Replication
import Safety
import Storage

/// Trims logs by their retention, and deletes the parts of logs that have ended. Both are decided
/// from what the head says, so in a cluster they run like any write that reads first.
extension Shard {
    private static var droppedPerTurnMax: Int { 256 }
    private static var sweepNsMax: UInt64 { 250_000 }

    @inline(never)
    mutating func sweepLogs() {
        store.rescheduleLogSweep(atMs: turn.wallMs + LogSweep.roundPauseMs)
        guard !peers.logCleanup.isWaiting, !acceptsNoMoreRequests else { return }
        let nodes = clusterNodes
        if peers.logCleanup.remaining.isEmpty {
            let tasks = store.findLogCleanupTasks(living: nodes.filter(\.isAlive).map(\.origin))
            peers.logCleanup.didFind(tasks, atMs: turn.nowMs)
        }
        guard !peers.logCleanup.remaining.isEmpty else { return }
        guard store.isInCluster else { return runLogCleanupTasks { _ in true } }
        // One of two members may write alone. Its trim must not replace the other's appends, and it
        // must keep the pages of an expired log, which the other may have renewed.
        let confirmsDeletions = nodes.count > 2 && !nodeState.options.current.minorityWrites
        if 2 * nodes.count(where: \.isAlive) <= nodes.count {
            dropCleanupTasks { _, task in
                task.needsMajority || (confirmsDeletions && task.mayReturn)
            }
        }
        if let served = store.mapView?.served {
            dropCleanupTasks { shard, task in
                shard.leaseGroup(of: task.head).map(served.has) == false
            }
        }
        guard let first = peers.logCleanup.remaining.first else { return }
        if confirmsDeletions, peers.logCleanup.hasUnconfirmedDeletions { return confirmDeletions() }
        let authority = sweepAuthority(for: first)
        let step = { (shard: inout Shard, mayRun: Bool) in
            shard.peers.logCleanup.approvalDidEnd()
            if mayRun { return shard.runLogCleanupTasks { $0 == authority } }
            shard.dropCleanupTasks { shard, task in shard.sweepAuthority(for: task) == authority }
        }
        peers.logCleanup.awaitApproval()
        if authority.usesStrongLog {
            if !afterReadBarrier(awaitsLockedKeys: false, step) { step(&self, false) }
            return
        }
        switch requestLease(authority.group) {
        case .granted: step(&self, true)
        case .refused: step(&self, false)
        case .waits: whenWriteLeader(of: authority.group) { step(&$0, $1 == nil) }
        }
    }

    /// The pages of a deleted eventual log stay until a majority has the deletion. Otherwise another
    /// node's head may win, and name those pages. This drops the tasks that no majority confirms, and
    /// a later round finds them again.
    ///
    /// Where a minority may write, its head can win in any case, so the sweep does not ask.
    private mutating func confirmDeletions() {
        let tasks = peers.logCleanup.remaining.filter(\.mayReturn)
        let groups = Set(tasks.map { leaseGroup(of: $0.head) })
        let formerOvertakenCount = overtakenCount
        peers.logCleanup.awaitReplicas(ofGroupCount: groups.count)
        for group in groups {
            afterMajorityAcks(of: group) { shard, isMajority in
                if !isMajority || shard.overtakenCount != formerOvertakenCount {
                    shard.dropCleanupTasks { shard, task in
                        task.mayReturn && shard.leaseGroup(of: task.head) == group
                    }
                }
                let nowMs = shard.turn.nowMs
                guard shard.peers.logCleanup.replicasDidAnswer(atMs: nowMs) else { return }
                shard.store.rescheduleLogSweep(atMs: shard.turn.wallMs)
            }
        }
    }

    private mutating func dropCleanupTasks(where isDropped: (inout Shard, LogCleanupTask) -> Bool) {
        let tasks = peers.logCleanup.remaining
        let kept = tasks.filter { !isDropped(&self, $0) }
        peers.logCleanup.keepOnly(kept)
    }

    /// Who must approve a cleanup task: the strong log, or the leader of a group, or the common
    /// one.
    private struct SweepAuthority: Equatable {
        var usesStrongLog: Bool
        var group: Int?
    }

    private mutating func sweepAuthority(for task: LogCleanupTask) -> SweepAuthority {
        SweepAuthority(
            usesStrongLog: store.logsNeedMajority(in: task.head.table),
            group: leaseGroup(of: task.head))
    }

    private mutating func runLogCleanupTasks(_ mayRun: (SweepAuthority) -> Bool) {
        let step = makeStepBudget(ns: Self.sweepNsMax)
        var budget = Self.droppedPerTurnMax
        let tasks = peers.logCleanup.remaining
        let waitsForLocks = peers.logCleanup.mayWaitForLocks(atMs: turn.nowMs)
        var lockedCount = 0
        let unfinished = tasks.filter { task in
            let authority = sweepAuthority(for: task)
            guard mayRun(authority), budget > 0, !hasUsedUp(step) else { return true }
            // The strong records of a group that has moved away are out of date.
            guard authority.group.map({ hasAllRecords(ofGroup: $0) }) ?? true else { return false }
            if peers.missingHeads.contains(task.head) { return false }
            let key = task.head.key
            let hash = store.keyspace.hasher.hash(task.head.table, key.bytes)
            if hasLocks, mustWaitForLock(hash) {
                if waitsForLocks { lockedCount += 1 }
                return waitsForLocks
            }
            var isDone = true
            if task.trims, authority.usesStrongLog {
                let request = StrongRequest(
                    [task.head], writes: true,
                    run: { shard in
                        _ = shard.store.trimLog(for: task)
                        return { _ in }
                    }, fail: { _, _ in })
                proposeStrongRequest(
                    request, bytes: task.head.key.count, for: .backend, on: shardIndex)
            } else if task.trims {
                isDone = store.trimLog(for: task)
            }
            return !(store.dropLogParts(for: task, budget: &budget) && isDone)
        }
        peers.logCleanup.keepOnly(unfinished)
        if hasUsedUpBytes(of: step) {
            pauseSweepAfterRewrite()
        } else if lockedCount > 0, lockedCount == unfinished.count {
            store.rescheduleLogSweep(atMs: turn.wallMs + 1)
        } else if !unfinished.isEmpty || store.keyspace.hasEndedLogs {
            store.rescheduleLogSweep(atMs: turn.wallMs)
        } else if store.isSweeping {
            store.rescheduleLogSweep(atMs: turn.wallMs + LogSweep.workingPauseMs)
        }
    }

    /// A trim may rewrite an inbox. A request needs several turns, and must not meet a rewrite in
    /// each. So the sweep pauses for twice as long as it has worked, like a tenant's cooldown.
    private mutating func pauseSweepAfterRewrite() {
        let workedMs = Int64(Clock.monotonicMs() - turn.nowMs)
        let pauseMs = min(2 * workedMs, LogSweep.roundPauseMs)
        store.rescheduleLogSweep(atMs: turn.wallMs + workedMs + pauseMs)
    }
}
