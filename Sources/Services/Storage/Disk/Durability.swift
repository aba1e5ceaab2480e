public import Journal
public import Machine
public import Options
public import Safety
import Synchronization

/// The parts of the node's durability that all shards share.
public struct Durability: @unchecked Sendable {
    public let disk: any Disk
    public let policy: FsyncPolicy
    /// A snapshot is due when the journal has grown by this many bytes.
    let snapshotAfterBytes: UInt64
    let workers: DiskWorkers
    @usableFromInline let sharedSignals: Immortal<SnapshotSignals>
    /// Where the worker returns each shard's rows.
    let rowsInboxes: [JobInbox<RowsJob>]
    let dumpInboxes: [JobInbox<DumpRowsJob>]
    /// Where SAVE writes.
    public let dumpPath: String
    public let dumpDialect: RDBDialect
    public let lastBackup: LastBackup
    private let handover: Immortal<Handover>

    /// What exists once the files of earlier runs are read.
    private struct Handover: ~Copyable {
        let isComplete = Atomic<Bool>(false)
        /// Shards that have taken over their data.
        let readyShardCount = Atomic<Int>(0)
        /// Written before `isComplete` is set, and read after it.
        var snapshotter: Snapshotter? = nil
        var dumper: Dumper? = nil
        var runFiles: RunFiles? = nil
    }

    /// A shorter journal costs a start too little to be worth a snapshot.
    private static let journalBytesPerSnapshot = 64 << 20
    /// A journal that grows slowly gets a snapshot each hour, so that it stays short all the same.
    static let snapshotEveryMs: UInt64 = 3_600_000

    public static func make(
        _ disk: any Disk, in directory: String, workers: DiskWorkers, configuration: Configuration,
        wakers: [Waker]
    ) -> Durability {
        Durability(
            disk: disk, policy: configuration.fsync,
            snapshotAfterBytes: UInt64(
                configuration.testLimits[.snapshotAfter] ?? journalBytesPerSnapshot),
            workers: workers,
            sharedSignals: Immortal(SnapshotSignals()), rowsInboxes: wakers.map(JobInbox.init),
            dumpInboxes: wakers.map(JobInbox.init),
            dumpPath: "\(directory)/\(configuration.dumpName)",
            dumpDialect: configuration.dumpDialect, lastBackup: LastBackup(directory: directory),
            handover: Immortal(Handover()))
    }

    @inlinable
    public var signals: SnapshotSignals {
        @_transparent _read { yield sharedSignals.value }
    }

    /// Whether the records of every shard are loaded. Once one shard has seen this, every shard
    /// that receives a message from it sees it, too.
    public var isLoaded: Bool { handover.value.isComplete.load(ordering: .acquiring) }

    /// Tells all shards that the files of earlier runs are read.
    public func publishLoadedFiles(
        _ loaded: Loading.Loaded, startedS: Int64, wakers: [Waker], log: Logger
    ) {
        signals.journalBytes.store(loaded.journalBytes, ordering: .relaxed)
        signals.bytes.store(loaded.snapshotBytes, ordering: .relaxed)
        let worker = workers.snapshots
        unsafe handover.unsafeValue.snapshotter = Snapshotter(
            disk, loaded.files.manifest, epoch: loaded.files.epoch, signals: sharedSignals,
            worker: worker,
            wakers: wakers, log: log)
        unsafe handover.unsafeValue.dumper = Dumper(
            to: dumpPath, dumpDialect, startedS: startedS, signals: sharedSignals, worker: worker,
            wakers: wakers,
            log: log)
        unsafe handover.unsafeValue.runFiles = loaded.files
        handover.value.isComplete.store(true, ordering: .releasing)
    }

    /// Call when a client has got a whole backup.
    public func recordBackup(log: Logger) {
        snapshotter?.runOnWorker { [lastBackup] in lastBackup.recordBackup(log: log) }
    }

    /// Counts a shard that has taken over its data.
    public func markShardReady() { handover.value.readyShardCount.add(1, ordering: .relaxed) }

    /// Whether all shards have taken over their data. Only then can one shard answer for the whole
    /// node.
    public var isReady: Bool {
        handover.value.readyShardCount.load(ordering: .relaxed) == rowsInboxes.count
    }

    /// nil until everything is loaded.
    public var snapshotter: Snapshotter? {
        isLoaded ? handover.value.snapshotter : nil
    }

    /// nil until everything is loaded.
    public var dumper: Dumper? { isLoaded ? handover.value.dumper : nil }

    /// nil until everything is loaded.
    public var runFiles: RunFiles? { isLoaded ? handover.value.runFiles : nil }

    /// How much the journal must grow before a snapshot is due. This is the largest of three sizes: the
    /// configured one, twice the size of the last snapshot, and the memory of the records, because
    /// a snapshot has to read and pack all of them. So a node with many writes does not spend its
    /// time on snapshots.
    func snapshotThresholdBytes(recordBytes: Int) -> UInt64 {
        max(snapshotAfterBytes, 2 * signals.bytes.load(ordering: .relaxed), UInt64(recordBytes))
    }
}
