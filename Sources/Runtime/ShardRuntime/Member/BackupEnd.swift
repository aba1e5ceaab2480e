import Cluster

/// A shard's wait for the cut at which a backup's snapshot ends, and the deletions that it holds back
/// meanwhile. See `Shard+BackupCut.swift`.
struct BackupEnd {
    enum Action {
        /// Call `didPassReadBarrier` after a read barrier.
        case awaitReadBarrier
        case wait
        case abandonCut
    }

    /// The snapshot that this shard has last tried to end.
    private var snapshot: UInt64?
    /// When the shard gives up; nil: it has not asked for the cut yet. The shard keeps this time itself,
    /// because the cluster thread's messages wait on a full disk, and the snapshot must end even then.
    private var deadlineMs: UInt64?
    private var heldDeletions: [Entry] = []

    @inline(always)
    var holdsDeletions: Bool { !heldDeletions.isEmpty }

    /// Call in each turn in which this snapshot waits for its cut.
    mutating func advance(snapshot: UInt64, atMs nowMs: UInt64) -> Action {
        guard self.snapshot == snapshot else {
            self.snapshot = snapshot
            deadlineMs = nil
            return .awaitReadBarrier
        }
        guard let deadlineMs, nowMs >= deadlineMs else { return .wait }
        return .abandonCut
    }

    /// True: the shard must ask the cluster thread for the cut. False: a later snapshot has begun to end.
    mutating func didPassReadBarrier(snapshot: UInt64, atMs nowMs: UInt64) -> Bool {
        guard self.snapshot == snapshot else { return false }
        deadlineMs = nowMs + UInt64(BackupCut.timeoutMs)
        return true
    }

    mutating func hold(_ deletion: Entry) { heldDeletions.append(deletion) }

    mutating func takeHeldDeletions() -> [Entry] { exchange(&heldDeletions, with: []) }
}
