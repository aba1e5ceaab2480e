public import Cluster
import Journal
import Keyspace
import Machine
import Safety
public import Synchronization

/// Takes the node's snapshots: decides when, and owns the file that all shards write to.
///
/// One snapshot runs at a time, in steps that block no shard:
///
/// 1. Each shard begins a new segment of its journal and reports where it begins (`shardDidBegin`). When all
///    have, a worker creates the file.
/// 2. Each shard walks its records and hands them over in rows, which the worker packs and writes
///    (`shardDidFinishWalk`). A backup in a cluster then waits until all shards have stopped merging at one cut
///    (`mustPauseMerges`), which divides no transaction of another node.
/// 3. No shard begins a long transaction until none is in progress anywhere (`shardDidDrainLongWriters`), and then
///    the same for short ones (`shardDidDrainWriters`). Then each reports how far its journal goes (`shardDidEndJournal`). So
///    every transaction that a walk has seen is complete, and nobody has to look up its outcome in
///    journals that are deleted by then.
/// 4. Once every journal is synced up to there (`shardDidSync`), the worker finishes the file, replaces
///    the previous snapshot, writes the manifest, and removes files that are no longer needed.
public final class Snapshotter: @unchecked Sendable {
    /// Results of the snapshots so far.
    public struct Metrics: Sendable {
        public var taken: UInt64 = 0
        public var failed: UInt64 = 0
        public var bytes = 0
        public var records: UInt64 = 0
        public var durationMs: UInt64 = 0
        public var lastFailed = false

        public init() {}
    }

    private struct Run {
        var starts: [CommitPosition]
        var segments: [UInt32]
        var ends: [CommitPosition]
        /// Shards that have not finished the current stage.
        var pendingShardCount: Int
        var file: SnapshotFile?
        var failure: DiskFailure?
        var beganMs: UInt64
        var journalBytesAtStart: UInt64
        var backup: LiveBackup?
        /// The shards that have reached the backup's cut.
        var atCut: Set<Int> = []
    }

    private struct State {
        var run: Run?
        var manifest: Manifest
        var metrics = Metrics()
        /// After a failure, the next snapshot must not begin before this time.
        var retryMs: UInt64 = 0
        /// Where the journal of each shard ends, once the shard has stopped.
        var journalEnds: [JournalEnd?]
        /// The one backup in progress, and whether it waits for the next snapshot to begin.
        var backup: LiveBackup?
        var isBackupWaiting = false
    }

    /// The pause after a failed snapshot.
    private static let retryAfterMs: UInt64 = 60_000
    /// The bytes that each user has journaled while the journal was far beyond its bound, during
    /// this snapshot.
    let lateBytes = Guarded<[Principal: Int]>([:])
    private let disk: any Disk
    private let epoch: Epoch
    private let state: Guarded<State>
    private let worker: WorkerPool
    private let wakers: [Waker]
    private let log: Logger
    private let signals: Immortal<SnapshotSignals>

    init(
        _ disk: any Disk, _ manifest: Manifest, epoch: Epoch,
        signals: Immortal<SnapshotSignals>, worker: WorkerPool, wakers: [Waker], log: Logger
    ) {
        self.disk = disk
        self.epoch = epoch
        self.wakers = wakers
        self.log = log
        self.signals = signals
        signals.value.number.store(manifest.snapshot, ordering: .relaxed)
        state = Guarded(
            State(manifest: manifest, journalEnds: Array(repeating: nil, count: epoch.shards)))
        self.worker = worker
    }

    public var metrics: Metrics { state.withLock { $0.metrics } }

    /// Starts a snapshot. False: one is running, or one failed a moment ago.
    @discardableResult
    public func requestSnapshot(at nowMs: UInt64) -> Bool {
        let isStarted = state.withLock { state in
            guard state.run == nil, nowMs >= state.retryMs else { return false }
            let none = [CommitPosition](repeating: 0, count: epoch.shards)
            state.run = Run(
                starts: none, segments: Array(repeating: 0, count: epoch.shards), ends: none,
                pendingShardCount: epoch.shards, beganMs: nowMs,
                journalBytesAtStart: signals.value.journalBytes.load(ordering: .relaxed),
                backup: state.isBackupWaiting ? state.backup : nil)
            state.isBackupWaiting = false
            signals.value.number.add(1, ordering: .relaxed)
            signals.value.stage.store(.beginning, ordering: .releasing)
            recordProgress(state)
            return true
        }
        if isStarted { wakeShards() }
        return isStarted
    }

    private func wakeShards() { for waker in wakers { waker.wake() } }

    /// Call under the lock, so that a late call can't follow the end of the snapshot.
    private func recordProgress(_ state: State) {
        guard state.run != nil else { return }
        problems.raise(
            .snapshotStalled, "The snapshot has made no progress for 30 s, so the journal grows.",
            afterMs: Problem.stallMs)
        if state.isBackupWaiting || state.run?.backup != nil, state.backup != nil {
            Self.recordBackupProgress()
        }
    }

    // MARK: Backups

    private static func recordBackupProgress() {
        problems.raise(
            .backupStalled, "A backup has made no progress for 30 s.", afterMs: Problem.stallMs)
    }

    func recordProgress(of backup: LiveBackup) {
        state.withLock { if $0.backup === backup { Self.recordBackupProgress() } }
    }

    /// False: another backup is in progress.
    func admit(_ backup: LiveBackup) -> Bool {
        state.withLock { state in
            if state.backup == nil { state.backup = backup }
            return state.backup === backup
        }
    }

    func isAdmitted(_ backup: LiveBackup) -> Bool { state.withLock { $0.backup === backup } }

    func removeBackup(_ backup: LiveBackup) {
        state.withLock {
            guard $0.backup === backup else { return }
            $0.backup = nil
            $0.isBackupWaiting = false
            problems.clear(.backupStalled)
        }
    }

    /// Starts a snapshot for a backup: now, or when the running one has ended.
    func requestSnapshot(for backup: LiveBackup, at nowMs: UInt64) {
        state.withLock { if $0.backup === backup { $0.isBackupWaiting = true } }
        startWaitingBackup(at: nowMs)
    }

    private func startWaitingBackup(at nowMs: UInt64) {
        let (backup, retryMs) = state.withLock {
            ($0.isBackupWaiting ? $0.backup : nil, $0.retryMs)
        }
        guard let backup else { return }
        if nowMs < retryMs { return backup.fail("a snapshot failed less than a minute ago") }
        requestSnapshot(at: nowMs)
    }

    /// A journal gets no new segment. The snapshot waits for space, but a backup's client must not.
    func failBackup(because reason: String) {
        let backup = state.withLock { state in
            defer { state.isBackupWaiting = false }
            return state.isBackupWaiting ? state.backup : state.run?.backup.take()
        }
        backup?.fail(reason)
    }

    // MARK: A backup's cut

    /// The snapshot of a backup, from the end of its walks until its journals' ends are fixed.
    public var endingBackup: (snapshot: UInt64, groups: GroupSet)? {
        state.withLock { backupAwaitingJournalEnds($0) }
    }

    private func backupAwaitingJournalEnds(_ state: State) -> (snapshot: UInt64, groups: GroupSet)?
    {
        guard let backup = state.run?.backup else { return nil }
        switch signals.value.stage.load(ordering: .acquiring) {
        case .cutting, .drainingLongWriters, .drainingWriters, .ending:
            return (signals.value.number.load(ordering: .relaxed), backup.groups)
        case .idle, .beginning, .walking, .syncing, .finishing: return nil
        }
    }

    /// A shard has merged all that lies before the cut. True: it must merge no more yet.
    public func mustPauseMerges(of shard: Int, forSnapshot number: UInt64) -> Bool {
        state.withLock { state in
            guard backupAwaitingJournalEnds(state)?.snapshot == number else { return false }
            state.run?.atCut.insert(shard)
            if state.run?.atCut.count == epoch.shards { endCutting() }
            return true
        }
    }

    /// Lets the snapshot go on, if it waits for a cut.
    public func endCutting() {
        let result = signals.value.stage.compareExchange(
            expected: .cutting, desired: .drainingLongWriters, ordering: .acquiringAndReleasing)
        if result.exchanged { wakeShards() }
    }

    /// Fails the backup. Its snapshot ends as any other does.
    public func abandonCut(because reason: String) {
        state.withLock { $0.run?.backup.take() }?.fail(reason)
        endCutting()
    }

    func runOnWorker(_ body: @escaping @Sendable () -> Void) { WorkerStep.submit(to: worker, body) }

    // MARK: What shards say

    /// A shard has begun a new segment of its journal. All changes up to `start` are in earlier
    /// segments.
    func shardDidBegin(_ shard: Int, start: CommitPosition, segment: UInt32) {
        let isLast = state.withLock { state in
            state.run?.starts[shard] = start
            state.run?.segments[shard] = segment
            return countDownShards(&state)
        }
        if isLast { WorkerStep.submit(to: worker) { [self] in makeFile() } }
    }

    /// Called when a shard has scanned all its records.
    func shardDidFinishWalk() {
        let isForBackup = state.withLock { $0.run?.backup != nil }
        completeStage(thenBegin: isForBackup ? .cutting : .drainingLongWriters)
    }

    /// Called when a shard has no long writer in progress and blocks new ones.
    func shardDidDrainLongWriters() { completeStage(thenBegin: .drainingWriters) }

    /// Called when a shard has no transaction in progress and blocks new ones.
    func shardDidDrainWriters() { completeStage(thenBegin: .ending) }

    /// Called with the journal position `end` that covers every change that the shard's scan has seen.
    func shardDidEndJournal(_ shard: Int, at end: CommitPosition) {
        state.withLock { $0.run?.ends[shard] = end }
        completeStage(thenBegin: .syncing)
    }

    /// Called when a shard's journal is synced up to the end that it has reported. With
    /// `journalFailure` the journal's content is unknown, so the snapshot fails.
    func shardDidSync(journalFailure: DiskFailure?) {
        let isLast = state.withLock { state in
            if let journalFailure { state.run?.failure = journalFailure }
            return countDownShards(&state)
        }
        guard isLast else { return }
        signals.value.stage.store(.finishing, ordering: .releasing)
        WorkerStep.submit(to: worker) { [self] in finishSnapshot() }
    }

    /// One more shard has finished a stage. The last one begins the next stage.
    private func completeStage(thenBegin next: SnapshotSignals.Stage) {
        let isLast = state.withLock { state in
            guard countDownShards(&state) else { return false }
            state.run?.pendingShardCount = epoch.shards
            return true
        }
        guard isLast else { return }
        signals.value.stage.store(next, ordering: .releasing)
        wakeShards()
    }

    private func countDownShards(_ state: inout State) -> Bool {
        guard state.run != nil else { return false }
        recordProgress(state)
        state.run!.pendingShardCount -= 1
        return state.run!.pendingShardCount == 0
    }

    /// Gives rows to the worker, which packs and writes them and returns them to the shard's inbox.
    func submit(_ job: RowsJob, returningTo inbox: JobInbox<RowsJob>) -> Bool {
        inbox.submit(job, to: worker)
    }

    // MARK: The end

    /// A shard's journal is synced, and nothing more will be written to it.
    func shardDidCloseJournal(_ shard: Int, at end: JournalEnd) {
        state.withLock { $0.journalEnds[shard] = end }
    }

    /// The last step of a shutdown. First the manifest records where each journal ends, then the
    /// files are cut to that length. So the next start can tell a file that lost its end from one
    /// that was cut on purpose. If any step fails, the files keep their length and the next start
    /// finds their ends.
    public func closeJournals() {
        state.withLock { state in
            let ends = state.journalEnds.compactMap(\.self)
            guard state.run == nil, ends.count == epoch.shards,
                (try? state.manifest.afterCleanShutdown(endingAt: ends.map(\.position)).write(
                    to: disk)) != nil
            else { return }
            for end in ends {
                end.open.truncateAndClose(on: disk)
                if let spare = end.spare { try? disk.remove(spare) }
            }
        }
    }

    // MARK: The worker's side

    fileprivate func write(_ rows: SnapshotRows) {
        let file = state.withLock { state in
            recordProgress(state)
            return state.run?.failure == nil ? state.run?.file : nil
        }
        guard let file else { return rows.clear() }
        let isFirst = file.footer.records == 0
        // The code that begins a snapshot has run by now and is not needed again soon, so its
        // memory pages are released. This happens only once per snapshot.
        defer { if isFirst { StartupPages.release() } }
        do throws(DiskFailure) {
            try file.writeBlock(rows)
        } catch {
            state.withLock { $0.run?.failure = error }
        }
    }

    private func makeFile() {
        let header = state.withLock { state in
            SnapshotHeader(
                epoch: epoch, number: signals.value.number.load(ordering: .relaxed),
                starts: state.run?.starts ?? [])
        }
        do throws(DiskFailure) {
            let file = try SnapshotFile(disk, header)
            state.withLock { $0.run?.file = file }
        } catch {
            state.withLock { $0.run?.failure = error }
        }
        // Shards scan their records even if the file could not be created. So every snapshot, good
        // or failed, passes through the same stages.
        state.withLock { $0.run?.pendingShardCount = epoch.shards }
        signals.value.stage.store(.walking, ordering: .releasing)
        wakeShards()
    }

    private func finishSnapshot() {
        defer { StartupPages.release() }
        let nowMs = Clock.monotonicMs()
        guard let run = state.withLock({ $0.run }) else { return }
        var failure = run.failure
        if failure == nil, let file = run.file {
            do throws(DiskFailure) {
                try file.finish(ends: run.ends)
                try file.publish()
                let manifest = state.withLock { $0.manifest }
                    .afterSnapshot(file.header, firstSegments: run.segments)
                try manifest.write(to: disk)
                state.withLock { $0.manifest = manifest }
                signals.value.journalBytes.subtract(run.journalBytesAtStart, ordering: .relaxed)
                signals.value.bytes.store(UInt64(file.bytes), ordering: .relaxed)
                // A file that can't be removed now is removed at the next start.
                for path in (try? manifest.obsoleteFiles(on: disk)) ?? [] { try? disk.remove(path) }
            } catch {
                failure = error
            }
        }
        let durationMs = nowMs &- run.beganMs
        if let failure {
            run.file?.abandon()
            run.backup?.fail("\(failure)")
            log.error(
                "snapshot failed", ("error", "\(failure)"),
                (
                    "hint",
                    "the journal is kept, so nothing is lost; the next try waits at least a minute"
                ))
        } else if let file = run.file {
            log.info(
                "snapshot", ("records", file.footer.records), ("bytes", file.bytes),
                ("ms", durationMs))
            run.backup?.openFiles(disk, endingAt: run.ends)
        }
        lateBytes.withLock { $0 = [:] }
        state.withLock { state in
            if failure == nil, let file = run.file {
                state.metrics.taken += 1
                state.metrics.lastFailed = false
                state.metrics.bytes = file.bytes
                state.metrics.records = file.footer.records
                state.metrics.durationMs = durationMs
            } else {
                state.metrics.failed += 1
                state.metrics.lastFailed = true
                state.retryMs = nowMs + Self.retryAfterMs
            }
            state.run = nil
            problems.clear(.snapshotStalled)
            problems.raiseOrClear(
                .snapshotFailed,
                state.metrics.lastFailed ? "The last snapshot was not written." : nil)
            // Under the lock, so that this cannot overwrite the stage of the next snapshot.
            signals.value.stage.store(.idle, ordering: .releasing)
            signals.value.ended.add(1, ordering: .releasing)
        }
        startWaitingBackup(at: nowMs)
        wakeShards()
    }
}

/// Shared values that each shard reads every turn, without a lock, to see whether a snapshot or a
/// dump has work for it.
public struct SnapshotSignals: ~Copyable {
    /// The stage of the running snapshot.
    public enum Stage: UInt8, AtomicRepresentable {
        case idle, beginning, walking, cutting, drainingLongWriters, drainingWriters, ending,
            syncing, finishing
    }

    /// The number of the running or last snapshot. Shards compare it with the last one that they
    /// took part in.
    public let number = Atomic<UInt64>(0)
    public let stage = Atomic<Stage>(.idle)
    /// Snapshots that have ended, successfully or not.
    public let ended = Atomic<UInt64>(0)
    /// Bytes of journal that the last snapshot does not cover.
    public let journalBytes = Atomic<UInt64>(0)
    /// The size of the last snapshot.
    public let bytes = Atomic<UInt64>(0)

    /// The number of the running or last dump, and of the last dump that has ended.
    public let dump = Atomic<UInt64>(0)
    public let dumpsEnded = Atomic<UInt64>(0)

    public var isRunning: Bool { stage.load(ordering: .acquiring) != .idle }
    public var isDumping: Bool {
        dumpsEnded.load(ordering: .acquiring) != dump.load(ordering: .relaxed)
    }
}

/// Rows of a shard on their way to the worker and back.
final class RowsJob: BackgroundJob {
    let rows: SnapshotRows
    private let snapshotter: Snapshotter

    init(shard: Int, for snapshotter: Snapshotter) {
        rows = SnapshotRows(shard: shard)
        self.snapshotter = snapshotter
    }

    func run() { snapshotter.write(rows) }
}
