import Journal
import Machine
import Safety
import Synchronization

/// Writes dumps for Redis, for SAVE and BGSAVE. One dump runs at a time, while the node continues
/// to serve.
///
/// Each shard scans its databases in the order of their keys, a slice each turn. It hands rows to
/// one worker, which writes a temporary file, syncs it, and replaces the previous dump. So each key
/// is written once, with the value that it has when the scan reaches it. A key that changes during
/// the dump is saved either with its old or with its new value. Nothing is copied on write, and
/// nobody waits.
public final class Dumper: @unchecked Sendable {
    /// Metrics about dumps that clients can ask for.
    public struct Metrics: Sendable {
        /// Successful dumps.
        public var saves: UInt64 = 0
        /// When the last successful dump ended, in seconds since 1970. Before the first one, this
        /// is the start of the node.
        public var lastSaveS: Int64
        public var lastFailed = false
        /// How long the last dump took, whether it succeeded or not.
        public var lastTookMs: UInt64?
        /// When the running dump began; nil if none is running.
        public var beganMs: UInt64?
        /// How many changes since the start of the node, on all shards, the last successful dump
        /// contains.
        public var changesSaved: UInt64 = 0

        public init(lastSaveS: Int64) { self.lastSaveS = lastSaveS }
    }

    private struct Run {
        /// Shards that have not finished.
        var pendingShardCount: Int
        var beganMs: UInt64
        /// How many changes the shards had made when they began.
        var changes: UInt64 = 0
        var leftOut = 0
        /// How many records each database has, on the shards that have begun.
        var counts: [UInt64: Int] = [:]
    }

    private struct State {
        var run: Run?
        var metrics: Metrics
    }

    public let path: String
    private let dialect: RDBDialect
    private let shards: Int
    private let worker: WorkerPool
    private let signals: Immortal<SnapshotSignals>
    private let wakers: [Waker]
    private let log: Logger
    private let state: Guarded<State>
    /// Used only by the worker.
    private var file: DumpExport?
    private var failure: SystemError?

    init(
        to path: String, _ dialect: RDBDialect, startedS: Int64, signals: Immortal<SnapshotSignals>,
        worker: WorkerPool, wakers: [Waker], log: Logger
    ) {
        self.path = path
        self.dialect = dialect
        shards = wakers.count
        self.worker = worker
        self.signals = signals
        self.wakers = wakers
        self.log = log
        state = Guarded(State(metrics: Metrics(lastSaveS: startedS)))
    }

    public var metrics: Metrics { state.withLock { $0.metrics } }

    /// Begins a dump and returns its number; nil if one is running.
    public func requestDump(at nowMs: UInt64, libraries: [[UInt8]]) -> UInt64? {
        let isStarted = state.withLock { state in
            guard state.run == nil else { return false }
            state.run = Run(pendingShardCount: shards, beganMs: nowMs)
            state.metrics.beganMs = nowMs
            return true
        }
        guard isStarted else { return nil }
        // The file must be open before a shard hands over rows.
        WorkerStep.submit(to: worker) { [self] in openFile(libraries: libraries) }
        let number = signals.value.dump.add(1, ordering: .releasing).newValue
        wakeShards()
        return number
    }

    private func wakeShards() { for waker in wakers { waker.wake() } }

    // MARK: Called by shards

    /// A shard begins. `counts` has its records in each database, and `leftOut` those in tables
    /// that are not databases.
    func shardDidBegin(counts: [(database: UInt64, records: Int)], leftOut: Int, changes: UInt64) {
        state.withLock { state in
            for (database, records) in counts {
                state.run?.counts[database, default: 0] += records
            }
            state.run?.leftOut += leftOut
            state.run?.changes &+= changes
        }
    }

    /// Gives rows to the worker, which writes them and returns them to the shard's inbox. False:
    /// the worker's queue is full.
    func submit(_ job: DumpRowsJob, returningTo inbox: JobInbox<DumpRowsJob>) -> Bool {
        inbox.submit(job, to: worker)
    }

    /// A shard has finished, and all its rows have been returned.
    func shardDidFinishWalk() {
        let isLast = state.withLock { state in
            guard let pendingShardCount = state.run?.pendingShardCount else { return false }
            state.run?.pendingShardCount = pendingShardCount - 1
            return pendingShardCount == 1
        }
        if isLast { WorkerStep.submit(to: worker) { [self] in finishDump() } }
    }

    // MARK: The worker's side

    private func openFile(libraries: [[UInt8]]) {
        failure = nil
        do throws(SystemError) { file = try DumpExport(path, dialect, libraries: libraries) } catch
        { failure = error }
    }

    func write(_ rows: DumpRows) {
        defer { rows.clear() }
        guard failure == nil, let file else { return }
        if file.database != rows.database {
            let records = state.withLock { $0.run?.counts[rows.database] }
            file.selectDatabase(rows.database, records: records ?? 0)
        }
        do throws(SystemError) {
            try rows.forEachRow { (row) throws(SystemError) in try file.add(row) }
        } catch {
            failure = error
        }
    }

    private func finishDump() {
        var written = 0
        if failure == nil, let file {
            do throws(SystemError) {
                try file.finish()
                written = file.written
            } catch {
                failure = error
            }
        }
        if failure != nil { file?.abandon() }
        file = nil
        guard let run = state.withLock({ $0.run }) else { return }
        let tookMs = Clock.monotonicMs() &- run.beganMs
        if let failure {
            log.error("save failed", ("file", path), ("error", "\(failure)"))
        } else {
            log.info("saved", ("file", path), ("records", written), ("ms", tookMs))
            if run.leftOut > 0 {
                log.warn(
                    "not saved", ("records", run.leftOut), ("why", DumpNames.leftOut))
            }
        }
        let isGood = failure == nil
        state.withLock { state in
            if isGood {
                state.metrics.saves += 1
                state.metrics.lastSaveS = Int64(Clock.wallMs()) / 1000
                state.metrics.changesSaved = run.changes
            }
            state.metrics.lastFailed = !isGood
            state.metrics.lastTookMs = tookMs
            state.metrics.beganMs = nil
            state.run = nil
        }
        signals.value.dumpsEnded.add(1, ordering: .releasing)
        wakeShards()
    }
}
