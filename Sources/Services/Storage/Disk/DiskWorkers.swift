public import Machine

/// The threads for all work that waits for the disk.
public struct DiskWorkers: Sendable {
    /// Each shard has a sync, a new segment, and a few segments to cut.
    private static let journalJobsMax = 64 * 1024
    /// A snapshot and a dump have two row buffers for each shard, and the steps at their beginning
    /// and their end.
    private static let snapshotJobsMax = 1024

    /// They sync the journals, and make their segments.
    public let journals: WorkerPool
    /// It writes snapshots, backups and dumps, one step after the other.
    public let snapshots: WorkerPool

    public static func start(shardCount: Int) throws(SystemError) -> DiskWorkers {
        // One shard's slow sync must not delay another shard's sync, nor the making of a segment. A
        // sync consists of steps that take a few microseconds, with waits for the disk between
        // them. If a step has to wait for a shard's turn on a single processor, the disk is idle.
        // So these threads run promptly.
        let journals = try WorkerPool.start(
            name: "disk", threads: shardCount + 1, queuedJobsMax: journalJobsMax, policy: .urgent)
        let snapshots = try WorkerPool.start(
            name: "snapshot", threads: 1, queuedJobsMax: snapshotJobsMax, policy: .background)
        return DiskWorkers(journals: journals, snapshots: snapshots)
    }

    /// For a test, which runs each job itself.
    public static func withoutThreads() -> DiskWorkers {
        DiskWorkers(
            journals: .withoutThreads(queuedJobsMax: journalJobsMax),
            snapshots: .withoutThreads(queuedJobsMax: snapshotJobsMax))
    }
}
