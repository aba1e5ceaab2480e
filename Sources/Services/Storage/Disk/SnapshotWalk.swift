import Identity
import Journal
import Keyspace
import Machine
import Safety
import Synchronization

/// One shard's progress through the running snapshot, which scans ("walks") all its records.
@usableFromInline struct SnapshotWalk {
    enum Stage: UInt8 {
        case none
        /// The journal must begin a new segment first.
        case rotating
        /// Waits until all shards have begun a segment and the file exists.
        case waiting
        case walking
        /// All rows were handed to the worker. Waits until all shards have come this far.
        case walked
        /// No long writer begins here. Waits for the last one in progress to end.
        case drainingLongWriters
        /// No long writer is in progress here. Waits until this is true of all shards.
        case longWritersDrained
        /// No transaction begins here. Waits for the last one in progress to end.
        case drainingWriters
        /// No transaction is in progress here. Waits until this is true of all shards.
        case writersDrained
        /// The shard has reported where its journal ends. Waits until all shards have; then
        /// transactions may begin again.
        case ended
        /// Waits until the journal is synced up to `end`.
        case syncing
    }

    var stage = Stage.none
    /// The last snapshot this shard took part in.
    var number: UInt64 = 0
    var cursor: UInt64 = 0
    var isAtEnd = false
    /// A single node's snapshot leaves out the tombstones up to this time.
    var tombstoneCutoffMs = Int64.min
    /// The shard's latest stamp when its journal began the new segment.
    var startStamp = Stamp(rawValue: .max)
    var end: CommitPosition = 0
    /// The first segment of the journal that the snapshot does not replace.
    var segment: UInt32 = 0
    /// Row buffers that are free, and how many are with the worker.
    var free: [RowsJob] = []
    var buffersInFlight = 0
    /// The size of the journal when its growth was last counted.
    var countedJournalBytes: UInt64 = 0
    /// When the next periodic snapshot is due.
    var nextMs = UInt64.max
    @usableFromInline fileprivate(set) var isJournalBehind = false

    /// Whether there is a free row buffer, and either records to copy or rows to hand over.
    var canContinue: Bool {
        guard let next = free.first else { return false }
        return !isAtEnd || !next.rows.isEmpty
    }

    /// Two row buffers keep both the shard and the worker busy.
    static let rowsPerShard = 2
    /// One page of the index may have hundreds of long values, and the rows are a copy of them.
    static let stepBytesMax = 1 << 20
    /// The time per turn for scanning records. That is enough for some hundreds of records; then
    /// requests are served again.
    static let sliceNsMax: UInt64 = 100_000
    /// If the journal is smaller than this, no periodic snapshot and no shutdown snapshot is taken.
    static let journalBytesMin: UInt64 = 64 << 10
}

extension Store {
    /// Does this turn's part of the running snapshot. Called at a moment when nothing else uses the
    /// keyspace, with the numbers of transactions that write on this shard. Returns when the scan of
    /// records began; nil: there was none. Hooks need the tombstones after `hooksCutoffMs`.
    public mutating func continueSnapshot(
        longWriters: Int, activeWriters: Int, hooksCutoffMs: Int64
    )
        -> UInt64?
    {
        if shard == 0, nowMs >= snapshot.nextMs { requestPeriodicSnapshot() }
        if snapshot.stage == .none {
            let latest = durability.signals.number.load(ordering: .relaxed)
            guard snapshot.number != latest, durability.signals.isRunning else {
                return nil
            }
            snapshot.number = latest
            snapshot.stage = .rotating
        }
        guard let snapshotter = durability.snapshotter, let journal else { return nil }
        reclaimSnapshotBuffers()
        // A failed journal gets no new segment. The snapshot then fails in its last stage, as after
        // any other failure.
        if snapshot.stage == .rotating,
            unsafe journal.unsafeValue.journalFailure != nil || journal.unsafeValue.rotate()
        {
            snapshot.segment = unsafe journal.unsafeValue.openSequence
            snapshot.startStamp = keyspace.clock.last
            snapshotter.shardDidBegin(
                shard, start: journal.value.writer.appended, segment: snapshot.segment)
            snapshot.stage = .waiting
        }
        if snapshot.stage == .rotating, unsafe journal.unsafeValue.diskProblem != nil {
            snapshotter.failBackup(
                because:
                    "the disk has no room for a snapshot; free space, or stop the node and back up its directory"
            )
        }
        if snapshot.stage == .waiting,
            durability.signals.stage.load(ordering: .acquiring) == .walking
        {
            beginSnapshotWalk(snapshotter, hooksCutoffMs: hooksCutoffMs)
        }
        let startNs = snapshot.stage == .walking ? Clock.monotonicNs() : nil
        if let startNs { continueSnapshotWalk(snapshotter, since: startNs) }
        if snapshot.stage.rawValue >= SnapshotWalk.Stage.walked.rawValue {
            continueFinalSnapshotStages(
                snapshotter, longWriters: longWriters, activeWriters: activeWriters)
        }
        if snapshot.stage == .syncing,
            unsafe journal.unsafeValue.isSynced(upTo: snapshot.end, from: snapshot.segment)
                || journal.value.writer.state == .failed
        {
            snapshot.stage = .none
            unsafe snapshotter.shardDidSync(journalFailure: journal.unsafeValue.journalFailure)
        }
        return startNs
    }

    /// Whether a snapshot or a dump is running or due. One cheap question for most turns.
    public var hasSnapshotOrDumpWork: Bool {
        if snapshot.stage != .none || dump.isWalking { return true }
        return (shard == 0 && nowMs >= snapshot.nextMs)
            || snapshot.number != durability.signals.number.load(ordering: .relaxed)
            || dump.number != durability.signals.dump.load(ordering: .relaxed)
    }

    /// Whether the snapshot needs the node to begin no long writer, or no writer at all.
    public var snapshotBlocks: (longWriters: Bool, allWriters: Bool) {
        switch snapshot.stage {
        case .drainingLongWriters, .longWritersDrained: (true, false)
        case .drainingWriters, .writersDrained, .ended: (true, true)
        case .none, .rotating, .waiting, .walking, .walked, .syncing: (false, false)
        }
    }

    /// The stages after the scan of the records. They find a moment when no transaction is in
    /// progress on any shard. The part of the journal that belongs to the snapshot ends there.
    private mutating func continueFinalSnapshotStages(
        _ snapshotter: Snapshotter, longWriters: Int, activeWriters: Int
    ) {
        let stage = durability.signals.stage.load(ordering: .acquiring)
        if snapshot.stage == .walked, stage == .drainingLongWriters {
            snapshot.stage = .drainingLongWriters
        }
        if snapshot.stage == .drainingLongWriters, longWriters == 0 {
            snapshot.stage = .longWritersDrained
            snapshotter.shardDidDrainLongWriters()
        }
        if snapshot.stage == .longWritersDrained,
            durability.signals.stage.load(ordering: .acquiring) == .drainingWriters
        {
            snapshot.stage = .drainingWriters
        }
        if snapshot.stage == .drainingWriters, activeWriters == 0 {
            snapshot.stage = .writersDrained
            snapshotter.shardDidDrainWriters()
        }
        if snapshot.stage == .writersDrained,
            durability.signals.stage.load(ordering: .acquiring) == .ending,
            let journal
        {
            snapshot.stage = .ended
            snapshot.end = journal.value.writer.appended
            unsafe journal.unsafeValue.requestSync(upTo: snapshot.end, from: snapshot.segment)
            snapshotter.shardDidEndJournal(shard, at: snapshot.end)
        }
        if snapshot.stage == .ended,
            durability.signals.stage.load(ordering: .acquiring) == .syncing
        {
            snapshot.stage = .syncing
        }
    }

    /// Whether the next turn should begin without sleeping.
    public func canContinueSnapshot(longWriters: Int, activeWriters: Int) -> Bool {
        if snapshot.stage == .drainingLongWriters { return longWriters == 0 }
        if snapshot.stage == .drainingWriters { return activeWriters == 0 }
        // After the last record, the scan only waits for the worker to write its rows. The
        // worker wakes the shard when it returns them.
        return snapshot.stage == .walking && snapshot.canContinue
    }

    private mutating func beginSnapshotWalk(_ snapshotter: Snapshotter, hooksCutoffMs: Int64) {
        snapshot.stage = .walking
        snapshot.tombstoneCutoffMs = min(wallMs - keyspace.tombstoneLifeMs, hooksCutoffMs)
        snapshot.cursor = 0
        snapshot.isAtEnd = false
        for _ in 0..<SnapshotWalk.rowsPerShard {
            snapshot.free.append(RowsJob(shard: shard, for: snapshotter))
        }
    }

    private mutating func continueSnapshotWalk(_ snapshotter: Snapshotter, since start: UInt64) {
        while snapshot.canContinue {
            let job = snapshot.free[0]
            if !job.rows.isFull, !snapshot.isAtEnd {
                snapshot.isAtEnd = !copyNextRecords(into: job.rows)
            }
            // If the worker's queue is full, the rows are handed over in a later turn.
            if job.rows.isFull || snapshot.isAtEnd, !submitRows(job, to: snapshotter) {
                break
            }
            if Clock.monotonicNs() &- start >= SnapshotWalk.sliceNsMax { break }
        }
        guard snapshot.isAtEnd, !snapshot.canContinue,
            snapshot.buffersInFlight == 0
        else { return }
        snapshot.free.removeAll()
        snapshot.stage = .walked
        snapshotter.shardDidFinishWalk()
    }

    /// Copies the next records; false when they were the last.
    private mutating func copyNextRecords(into rows: SnapshotRows) -> Bool {
        var cursor = snapshot.cursor
        let owners = owners
        let types = contentTypes
        // After a restart, other nodes must learn which keys an unfinished clearing has deleted.
        let withCleared = isInCluster
        let cutoffMs = isInCluster ? nil : snapshot.tombstoneCutoffMs
        let startStamp = snapshot.startStamp
        let isMore = unsafe ownKeyspace.scanRecords(
            &cursor, withCleared: withCleared, bytesMax: SnapshotWalk.stepBytesMax
        ) { record in
            // The journal has all changes of such a record. A start would hold this copy beside the
            // records that were evicted or deleted to make room for it, which can double its memory.
            if unsafe record.wasCreated(after: startStamp) { return }
            let (table, deletion) =
                unsafe (record.table, record.isTombstone ? record.expiry ?? record.stamp : nil)
            // A tombstone may name an erased user, and each start would begin its life again. Those
            // of the node's own tables are only for other nodes: no client sees their versions.
            if let deletion, let cutoffMs {
                if table < ReservedTable.count || deletion.milliseconds <= cutoffMs { return }
            }
            // As `ensureTableIsKnown` does, which cannot be called while the keyspace is borrowed.
            if Int(table) >= tables.count { catalog.refresh() }
            unsafe rows.add(
                JournalRecord(walked: record, tables: tables, owners: owners, types: types))
        }
        snapshot.cursor = cursor
        return isMore
    }

    private mutating func submitRows(_ job: RowsJob, to snapshotter: Snapshotter) -> Bool {
        if job.rows.isEmpty { return true }
        guard snapshotter.submit(job, returningTo: durability.rowsInboxes[shard]) else {
            return false
        }
        snapshot.free.removeFirst()
        snapshot.buffersInFlight += 1
        return true
    }

    private mutating func reclaimSnapshotBuffers() {
        for job in durability.rowsInboxes[shard].takeCompletedJobs() {
            snapshot.free.append(job)
            snapshot.buffersInFlight -= 1
        }
    }

    // MARK: When

    /// Counts the growth of the journal, and requests a snapshot when it has grown enough since the
    /// last one.
    public mutating func recordJournalGrowth() {
        guard let journal else { return }
        let written = journal.value.writer.bytesWritten
        // During a snapshot the growth of other shards' journals matters, too.
        let isWatching = isJournalBehind || snapshot.stage != .none
        guard written != snapshot.countedJournalBytes || isWatching else { return }
        let total = durability.signals.journalBytes
            .add(written &- snapshot.countedJournalBytes, ordering: .relaxed).newValue
        snapshot.countedJournalBytes = written
        // Keys are spread evenly, so each of the other shards has about as many bytes.
        let recordBytes = keyspace.liveBytes * shardCount
        let dueBytes = durability.snapshotThresholdBytes(recordBytes: recordBytes)
        if total >= dueBytes { requestSnapshot() }
        snapshot.isJournalBehind =
            total >= 2 * dueBytes + UInt64(Store.lateBytesMax)
            && durability.signals.isRunning
    }

    private mutating func requestPeriodicSnapshot() {
        snapshot.nextMs = nowMs + Durability.snapshotEveryMs
        if hasSnapshotWork { requestSnapshot() }
    }

    /// Whether the journal is large enough for a snapshot to be useful.
    public var hasSnapshotWork: Bool {
        durability.signals.journalBytes.load(ordering: .relaxed) >= SnapshotWalk.journalBytesMin
    }

    /// When the next periodic snapshot is due. Only shard 0 checks this time.
    var nextTimedSnapshotMs: UInt64? { shard == 0 && hasSnapshotWork ? snapshot.nextMs : nil }

    /// The journal's own files may have filled the disk. A snapshot replaces them with a smaller file.
    public mutating func requestSnapshotIfDiskIsFull() {
        guard let journal, journal.value.isRetrying,
            unsafe journal.unsafeValue.diskProblem == .full,
            journal.value.writer.state != .unopened,
            hasSnapshotWork
        else { return }
        requestSnapshot()
    }
}

extension Record {
    /// False if `created` can't tell. A tombstone keeps its expiry there, a log's page renews it with
    /// each change, and a log may have brought it from an import.
    @unsafe fileprivate func wasCreated(after stamp: Stamp) -> Bool {
        unsafe created > stamp && !isTombstone && kind != .log && table != ReservedTable.logs
    }
}

extension JournalRecord {
    /// Replaces the keyspace's numbers with names.
    @unsafe @inline(always)
    init(walked record: Record, tables: borrowing Tables, owners: OwnerNumbers, types: ContentTypes)
    {
        let info = unsafe tables[record.table]
        let owner = unsafe owners.identifier(of: record.owner.rawValue)
        unsafe self.init(
            walked: record, slot: Slot.forKey(record.key.bytes, offset: info.slotOffset),
            owner: OwnerID(high: owner.high, low: owner.low), space: info.space,
            table: tables.name(of: record.table) ?? UnsafeRawBufferPointer(start: nil, count: 0),
            contentType: types.storedText(of: record))
    }
}
