import Safety
import Storage

/// The cleanup tasks that a shard's sweep of logs has found, and what they wait for.
struct LogCleanupTasks {
    private enum Wait: Equatable {
        /// For a lease or a read barrier.
        case approval
        /// For the replicas of this many groups, which confirm deletions.
        case replicas(groupCount: Int)
    }

    /// A DEL across shards still holds its lock when the sweep comes, so a task waits for a lock.
    /// After this time it gives way to the other logs, and the next round finds it again.
    private static var lockTimeoutMs: UInt64 { 250 }

    private(set) var remaining: [LogCleanupTask] = []
    /// When `remaining` was found or confirmed, on the monotonic clock.
    private var foundMs: UInt64 = 0
    private var wait: Wait?
    /// Replicas are asked once for all of `remaining`.
    private var hasAskedReplicas = false

    var isWaiting: Bool { wait != nil }

    /// Whether some deletion may still be undone by another node, and the replicas were not asked yet.
    var hasUnconfirmedDeletions: Bool {
        !hasAskedReplicas && remaining.contains(where: \.mayReturn)
    }

    func mayWaitForLocks(atMs nowMs: UInt64) -> Bool { nowMs < foundMs + Self.lockTimeoutMs }

    mutating func didFind(_ tasks: [LogCleanupTask], atMs nowMs: UInt64) {
        invariant(remaining.isEmpty && !isWaiting, "new cleanup tasks replace unfinished ones")
        remaining = tasks
        foundMs = nowMs
        hasAskedReplicas = false
    }

    /// The others are done, or are given up until a later round finds them again.
    mutating func keepOnly(_ tasks: [LogCleanupTask]) {
        invariant(tasks.count <= remaining.count, "a cleanup task has skipped its checks")
        remaining = tasks
    }

    mutating func awaitApproval() {
        invariant(!isWaiting, "the sweep of logs waits twice")
        wait = .approval
    }

    mutating func approvalDidEnd() {
        invariant(wait == .approval, "the sweep of logs gets an answer that it did not ask for")
        wait = nil
    }

    mutating func awaitReplicas(ofGroupCount count: Int) {
        invariant(!isWaiting && count > 0, "the sweep of logs would wait for ever")
        hasAskedReplicas = true
        wait = .replicas(groupCount: count)
    }

    /// Returns whether that group was the last, so that the sweep may go on.
    mutating func replicasDidAnswer(atMs nowMs: UInt64) -> Bool {
        guard case .replicas(let count) = wait else {
            invariantBroken("the sweep of logs gets receipts that it did not ask for")
        }
        guard count == 1 else {
            wait = .replicas(groupCount: count - 1)
            return false
        }
        wait = nil
        foundMs = nowMs
        return true
    }
}
