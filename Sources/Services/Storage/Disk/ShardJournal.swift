import Glibc
public import Journal
public import Keyspace
import Machine
public import Options
import Safety

/// One shard's journal and its file work: writes at the end of each turn, syncs as `--fsync` demands,
/// new segments before they are needed, and retries when the disk refuses.
///
/// The shard itself writes: a buffered write into allocated space takes microseconds. Workers do
/// everything that waits for the disk, and wake the shard when they have finished.
public struct ShardJournal: ~Copyable {
    public private(set) var writer: JournalWriter
    private let disk: any Disk
    private let runFiles: RunFiles?
    @usableFromInline let policy: FsyncPolicy
    private let workers: WorkerPool
    private let inbox: JobInbox<DiskJob>
    private var jobsInFlight = 0
    public internal(set) var isSyncing = false
    private var isMakingSegment = false
    /// When the policy demands the next sync, if anything was written since the last one.
    private var nextSyncMs: UInt64 = 0
    /// While the disk refuses writes: when to try again.
    private var retryMs: UInt64 = 0
    /// Whether this turn retries after the disk has refused a write.
    public private(set) var isRetrying = false
    /// Syncs that have ended.
    public private(set) var syncs: UInt64 = 0

    /// Journal space that is reserved for the end records of transactions in progress.
    private var reservedBytes = 0

    /// `requestSync` asked for a sync of the journal up to this position, and of all segments
    /// before this one.
    private var requestedPosition: CommitPosition = 0
    private var requestedSegment: UInt32 = 0

    private static let syncEveryMs: UInt64 = 1_000
    private static let retryEveryMs: UInt64 = 1_000

    init(
        _ writer: consuming JournalWriter, _ runFiles: RunFiles?, disk: any Disk,
        policy: FsyncPolicy, workers: WorkerPool,
        waker: Waker
    ) {
        self.writer = writer
        self.disk = disk
        self.runFiles = runFiles
        self.policy = policy
        self.workers = workers
        inbox = JobInbox(waking: waker)
    }

    // MARK: Capacity

    /// Whether the journal has space for `bytes` more. Checked before a write is executed, so that
    /// a full disk refuses the write instead of losing it.
    @inline(__always)
    mutating func hasCapacity(for bytes: Int) -> Bool {
        let bytes = bytes + reservedBytes
        if writer.checkSpace(for: bytes) == .ready { return true }
        return growToFit(bytes)
    }

    /// Reserves journal space. False: there is no space.
    public mutating func reserveSpace(_ bytes: Int) -> Bool {
        guard hasCapacity(for: bytes) else { return false }
        reservedBytes += bytes
        return true
    }

    mutating func releaseReservedSpace(_ bytes: Int) {
        reservedBytes -= bytes
        invariant(reservedBytes >= 0, "more journal space was released than reserved")
    }

    @inline(never)
    private mutating func growToFit(_ bytes: Int) -> Bool {
        guard case .afterGrowing(let growth) = writer.checkSpace(for: bytes) else { return false }
        grow(growth)
        return writer.checkSpace(for: bytes) == .ready
    }

    private mutating func grow(_ growth: JournalWriter.Growth) {
        do throws(DiskFailure) {
            try disk.allocate(growth.file, bytes: growth.bytes)
            writer.didGrow(growth)
        } catch {
            writer.didFail(error, during: .growth)
        }
    }

    /// See `JournalWriter.tryRotateSegment`.
    mutating func rotate() -> Bool { writer.tryRotateSegment() }

    /// Requests a sync soon, whatever the policy says: up to a position, and of all segments before
    /// `segment`.
    public mutating func requestSync(upTo position: CommitPosition, from segment: UInt32) {
        requestedPosition = max(requestedPosition, position)
        requestedSegment = max(requestedSegment, segment)
    }

    @unsafe public mutating func append(_ record: borrowing JournalRecord) {
        unsafe writer.append(record)
    }

    public mutating func append(_ end: TransactionEnd) -> CommitPosition { writer.append(end) }

    /// Why writes are refused; nil if they are accepted.
    public var diskProblem: DiskProblem? {
        mutating get {
            switch writer.state {
            case .healthy: nil
            case .lowOnSpace, .writeOutOfSpace, .unopened:
                writer.failure?.isOutOfSpace == true ? .full : .stuck
            case .failed: .failed
            }
        }
    }

    /// See `JournalWriter.bufferedBytes`.
    var bufferedBytes: Int { writer.bufferedBytes }

    /// See `JournalWriter.openSequence`.
    var openSequence: UInt32 { mutating get { writer.openSequence } }

    /// See `JournalWriter.isReadyForSnapshot`.
    public mutating func isSynced(upTo end: CommitPosition, from segment: UInt32) -> Bool {
        writer.isReadyForSnapshot(endingAt: end, from: segment)
    }

    /// The failure of a journal that takes no more writes.
    public var journalFailure: DiskFailure? {
        mutating get { writer.state == .failed ? writer.failure : nil }
    }

    // MARK: A turn

    /// Writes the records that the turn has appended. False: the disk refused, and no reply may
    /// reveal the turn's writes.
    public mutating func writePending(at nowMs: UInt64) -> Bool {
        isRetrying = writer.state != .healthy && nowMs >= retryMs
        if isRetrying { retryMs = nowMs + Self.retryEveryMs }
        let mayGrow = writer.state == .healthy || isRetrying
        // Records that were accepted while space is short already have their space in the file, and
        // are written as usual. But the file grows, and a refused write is repeated, only when it
        // is time to try again.
        if writer.state == .writeOutOfSpace, !isRetrying {
            return writer.written == writer.appended
        }
        if mayGrow, let growth = writer.wantsGrowth { grow(growth) }
        while let write = writer.pendingWrite() {
            do throws(DiskFailure) {
                unsafe try disk.write(write.file, at: write.offset, write.bytes)
                writer.didWrite()
            } catch {
                writer.didFail(error, during: .write)
                retryMs = nowMs + Self.retryEveryMs
                return false
            }
        }
        return writer.written == writer.appended
    }

    /// Starts the work that waits for the disk: a sync if one is due or `isSyncWanted`, the next
    /// segment, and the cutting of full segments. `stamp` is the latest stamp.
    public mutating func startDiskJobs(at nowMs: UInt64, isSyncWanted: Bool, stamp: Stamp) {
        let isWanted =
            isSyncWanted
            || !writer.isReadyForSnapshot(endingAt: requestedPosition, from: requestedSegment)
        if writer.wantsSync, !isSyncing, isWanted || isSyncDue(at: nowMs) {
            startSync(at: nowMs, stamp: stamp)
        } else if writer.wantsWatermark, nowMs >= nextSyncMs {
            // When no more writes come, a last record in the journal says how far it is synced.
            writer.appendWatermark()
            _ = writePending(at: nowMs)
            startSync(at: nowMs, stamp: stamp)
        }
        if !isMakingSegment, writer.state == .healthy || isRetrying,
            let request = writer.requestSpareSegment()
        {
            isMakingSegment = submit(.segment(request, zeroed: policy.zeroesSegments))
        }
        if isRetrying { requestFirstSegment() }
        while let trim = writer.takeSegmentToTrim() {
            if !submit(.trim(trim)) { disk.close(trim.file) }
        }
    }

    @inline(never)
    private mutating func requestFirstSegment() {
        guard writer.state == .unopened, !isMakingSegment, let runFiles else { return }
        isMakingSegment = submit(.firstSegment(runFiles, shard: writer.shard))
    }

    /// Starts the next sync in the middle of a turn: with `always`, clients wait for it. `stamp` is
    /// the latest stamp that is written.
    mutating func startNextSync(at nowMs: UInt64, stamp: Stamp) {
        if policy == .always, writer.wantsSync, !isSyncing { startSync(at: nowMs, stamp: stamp) }
    }

    /// Whether a sync is in flight that all writers wait for.
    @inlinable
    public var isAwaited: Bool { isSyncing && policy == .always }

    private mutating func isSyncDue(at nowMs: UInt64) -> Bool {
        switch policy {
        case .always: true
        case .everysec: nowMs >= nextSyncMs
        case .no: false
        }
    }

    private mutating func startSync(at nowMs: UInt64, stamp: Stamp) {
        guard let sync = writer.beginSync() else { return }
        var files: [DiskFile] = []
        for number in 0..<sync.files { files.append(writer.fileToSync(at: number)) }
        // The queue has capacity for all jobs that can exist at a time.
        let isSubmitted = submit(.sync(DiskJob.Sync(sync: sync, files: files, stamp: stamp)))
        invariant(isSubmitted, "no room for a sync among the disk's jobs")
        isSyncing = true
        nextSyncMs = nowMs + Self.syncEveryMs
    }

    /// Whether appended records wait to be written at the end of a turn. While the disk refuses,
    /// they wait for the next try instead.
    @inlinable
    public var hasUnwritten: Bool {
        mutating get { writer.state == .healthy && writer.written < writer.appended }
    }

    /// When the shard has to wake up for the journal if nothing else happens.
    public var nextDueMs: UInt64? {
        mutating get {
            if writer.state == .failed { return nil }
            if writer.state != .healthy { return retryMs }
            if isSyncing { return nil }
            if writer.wantsSync { return policy == .everysec ? nextSyncMs : nil }
            return writer.wantsWatermark ? nextSyncMs : nil
        }
    }

    private mutating func submit(_ work: DiskJob.Work) -> Bool {
        guard inbox.submit(DiskJob(work, disk), to: workers) else { return false }
        jobsInFlight += 1
        return true
    }

    /// Whether `collectFinishedJobs` has something to do.
    var hasFinishedWork: Bool { !inbox.isEmpty }

    /// Collects the jobs that workers have finished. Returns the position and the stamp up to which
    /// the journal is now durable, if they changed.
    mutating func collectFinishedJobs() -> (CommitPosition, Stamp)? {
        var safe: (CommitPosition, Stamp)?
        for job in inbox.takeCompletedJobs() {
            jobsInFlight -= 1
            switch job.work {
            case .sync(let work):
                isSyncing = false
                syncs += 1
                if let failure = job.failure {
                    writer.didFail(failure, during: .sync)
                } else {
                    writer.didSync(work.sync)
                    safe = (writer.synced, work.stamp)
                }
            case .segment, .firstSegment:
                isMakingSegment = false
                if let segment = job.segment {
                    if writer.state == .unopened {
                        writer.didCreateFirstSegment(segment)
                    } else {
                        writer.didCreateSpareSegment(segment)
                    }
                } else if let failure = job.failure {
                    writer.didFail(failure, during: .segment)
                }
            // A segment that could not be cut has zeros at its end, which do no harm.
            case .trim: break
            }
        }
        return safe
    }

    // MARK: The end

    /// Writes and syncs the rest of the journal. The shard does this last, on its own thread, because
    /// nobody waits for it any more. nil: the disk refused.
    public mutating func finish(at nowMs: UInt64) -> JournalEnd? {
        while jobsInFlight > 0 {
            if inbox.isEmpty {
                usleep(100)
            } else {
                _ = collectFinishedJobs()
            }
        }
        _ = writePending(at: nowMs)
        // Also on a full disk: what was written was acknowledged.
        syncBlocking()
        guard writer.state == .healthy, writer.synced == writer.appended else { return nil }
        while let trim = writer.takeSegmentToTrim() { trim.truncateAndClose(on: disk) }
        let spare = writer.takeSpareSegment().map {
            disk.close($0.file)
            return FileNames.segmentPath(
                epoch: writer.epoch.number, shard: writer.shard, sequence: $0.sequence)
        }
        return JournalEnd(position: writer.appended, open: writer.lastTrim, spare: spare)
    }

    private mutating func syncBlocking() {
        guard let sync = writer.beginSync() else { return }
        do throws(DiskFailure) {
            for number in 0..<sync.files { try disk.sync(writer.fileToSync(at: number)) }
            writer.didSync(sync)
        } catch {
            writer.didFail(error, during: .sync)
        }
    }
}

/// The end of a journal that is synced and takes no more writes.
public struct JournalEnd {
    public let position: CommitPosition
    /// How to cut the last segment, once a manifest says where the journal ends.
    public let open: JournalWriter.Trim
    /// A segment that was never used.
    let spare: String?
}

extension JournalWriter.Trim {
    /// A segment that can't be cut has zeros at its end, which do no harm.
    func truncateAndClose(on disk: any Disk) {
        try? disk.truncate(file, bytes: bytes)
        disk.close(file)
    }
}

extension FsyncPolicy {
    /// Whether new segments are filled with zeros first. That writes each segment twice, but makes
    /// syncs faster, which pays when every write is synced.
    public var zeroesSegments: Bool { self == .always }
}
