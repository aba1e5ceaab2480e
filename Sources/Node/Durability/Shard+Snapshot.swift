import Storage
import Identity
import Journal
import Keyspace
import Machine
import Synchronization
import Wire

/// One shard's progress through the running snapshot, which scans ("walks") all its records.
@safe struct SnapshotWalk {
    enum Stage: UInt8 {
        case none
        /// The log must begin a new segment first.
        case rotating
        /// Waits until all shards have begun a segment and the file exists.
        case waiting
        case walking
        /// All rows were handed to the worker. Waits until all shards have come this far.
        case walked
        /// No long writer begins here. Waits for the last one in progress to end.
        case calming
        /// No long writer is in progress here. Waits until this is true of all shards.
        case calm
        /// No transaction begins here. Waits for the last one in progress to end.
        case settling
        /// No transaction is in progress here. Waits until this is true of all shards.
        case settled
        /// The shard has reported where its log ends. Waits until all shards have; then
        /// transactions may begin again.
        case ended
        /// Waits until the log is synced up to `end`.
        case syncing
    }

    var stage = Stage.none
    /// The last snapshot this shard took part in.
    var number: UInt64 = 0
    var cursor: UInt64 = 0
    var isAtEnd = false
    var end: CommitPosition = 0
    /// The first segment of the log that the snapshot does not replace.
    var segment: UInt32 = 0
    /// Row buffers that are free, and how many are with the worker.
    var free: [RowsJob.Place] = unsafe []
    var rowsOut = 0

    /// Whether there is a free row buffer, and either records to copy or rows to hand over.
    var canContinue: Bool {
        guard let next = unsafe free.first else { return false }
        return unsafe !isAtEnd || !next.pointee.rows.isEmpty
    }

    /// Two row buffers keep both the shard and the worker busy.
    static let rowsPerShard = 2
    /// The time per turn for scanning records. That is enough for some hundreds of records; then
    /// requests are served again.
    static let sliceNsMax: UInt64 = 100_000
    /// If the log is smaller than this, no periodic snapshot and no shutdown snapshot is taken.
    static let logBytesMin: UInt64 = 64 << 10
    /// If the records take more memory than this, no snapshot is taken at shutdown. This much takes
    /// about two seconds.
    static let drainBytesMax: UInt64 = 256 << 20
}

extension Shard {
    /// Does this turn's part of the running snapshot. Called at a moment when nothing else uses the
    /// keyspace.
    mutating func continueSnapshot() {
        let signals = unsafe store.durability.signals
        if number == 0, turn.nowMs >= snapshots.nextMs { snapshotByTime() }
        if snapshots.walk.stage == .none {
            let latest = unsafe signals.pointee.number.load(ordering: .relaxed)
            guard snapshots.walk.number != latest, unsafe signals.pointee.isRunning else {
                return
            }
            snapshots.walk.number = latest
            snapshots.walk.stage = .rotating
        }
        guard let snapshotter = store.durability.snapshotter, let journal = unsafe store.journal
        else { return }
        readRows()
        // A failed log gets no new segment. The snapshot then fails in its last stage, as after any
        // other failure.
        if snapshots.walk.stage == .rotating,
            unsafe journal.pointee.logFailure != nil || journal.pointee.rotate()
        {
            unsafe snapshots.walk.segment = journal.pointee.openSequence
            unsafe snapshotter.begin(
                number, start: journal.pointee.writer.appended, segment: snapshots.walk.segment)
            snapshots.walk.stage = .waiting
        }
        if snapshots.walk.stage == .waiting,
            unsafe signals.pointee.stage.load(ordering: .acquiring) == .walking
        {
            beginWalk()
        }
        if snapshots.walk.stage == .walking { continueWalk(snapshotter) }
        if snapshots.walk.stage.rawValue >= SnapshotWalk.Stage.walked.rawValue {
            continueEnding(snapshotter)
        }
        if snapshots.walk.stage == .syncing,
            unsafe journal.pointee.covers(snapshots.walk.end, from: snapshots.walk.segment)
                || journal.pointee.writer.state == .failed
        {
            snapshots.walk.stage = .none
            snapshotter.synced(logFailure: unsafe journal.pointee.logFailure)
        }
    }

    /// The stages after the scan of the records. They find a moment when no transaction is in
    /// progress on any shard. The part of the log that belongs to the snapshot ends there.
    private mutating func continueEnding(_ snapshotter: Snapshotter) {
        let stage = unsafe store.durability.signals.pointee.stage.load(ordering: .acquiring)
        if snapshots.walk.stage == .walked, stage == .calming {
            transactions.blocksLongWriters = true
            snapshots.walk.stage = .calming
        }
        if snapshots.walk.stage == .calming, transactions.longWriters == 0 {
            snapshots.walk.stage = .calm
            snapshotter.calmed()
        }
        if snapshots.walk.stage == .calm,
            unsafe store.durability.signals.pointee.stage.load(ordering: .acquiring) == .settling
        {
            transactions.blocksAllWriters = true
            snapshots.walk.stage = .settling
        }
        if snapshots.walk.stage == .settling, transactions.activeWriters == 0 {
            snapshots.walk.stage = .settled
            snapshotter.settled()
        }
        if snapshots.walk.stage == .settled,
            unsafe store.durability.signals.pointee.stage.load(ordering: .acquiring) == .ending,
            let journal = unsafe store.journal
        {
            snapshots.walk.stage = .ended
            unsafe snapshots.walk.end = journal.pointee.writer.appended
            unsafe journal.pointee.wantSync(
                upTo: snapshots.walk.end, from: snapshots.walk.segment)
            snapshotter.ended(number, end: snapshots.walk.end)
        }
        if snapshots.walk.stage == .ended,
            unsafe store.durability.signals.pointee.stage.load(ordering: .acquiring) == .syncing
        {
            snapshots.walk.stage = .syncing
            unblockWriters()
        }
    }

    /// Whether the next turn should begin without sleeping.
    var snapshotContinues: Bool {
        mutating get {
            if snapshots.walk.stage == .calming { return transactions.longWriters == 0 }
            if snapshots.walk.stage == .settling { return transactions.activeWriters == 0 }
            // After the last record, the scan only waits for the worker to write its rows. The
            // worker wakes the shard when it returns them.
            return snapshots.walk.stage == .walking && snapshots.walk.canContinue
        }
    }

    private mutating func beginWalk() {
        snapshots.walk.stage = .walking
        snapshots.walk.cursor = 0
        snapshots.walk.isAtEnd = false
        for _ in 0..<SnapshotWalk.rowsPerShard {
            unsafe snapshots.walk.free.append(
                RowsJob.make(shard: number, store.durability.rowsInboxes[number]))
        }
    }

    private mutating func continueWalk(_ snapshotter: Snapshotter) {
        let start = Clock.monotonicNs()
        while snapshots.walk.canContinue {
            let rows = unsafe snapshots.walk.free[0]
            if unsafe !rows.pointee.rows.isFull, !snapshots.walk.isAtEnd {
                snapshots.walk.isAtEnd = unsafe !step(rows.pointee.rows)
            }
            // If the worker's queue is full, the rows are handed over in a later turn.
            if unsafe rows.pointee.rows.isFull || snapshots.walk.isAtEnd,
                unsafe !handOver(rows, snapshotter)
            {
                break
            }
            if Clock.monotonicNs() &- start >= SnapshotWalk.sliceNsMax { break }
        }
        countSlice(since: start)
        guard snapshots.walk.isAtEnd, !snapshots.walk.canContinue,
            snapshots.walk.rowsOut == 0
        else { return }
        for place in unsafe snapshots.walk.free.indices {
            unsafe RowsJob.free(snapshots.walk.free[place])
        }
        unsafe snapshots.walk.free.removeAll()
        snapshots.walk.stage = .walked
        snapshotter.walked()
    }

    /// Copies the next records; false when they were the last.
    private mutating func step(_ rows: SnapshotRows) -> Bool {
        var cursor = snapshots.walk.cursor
        let owners = store.owners
        let types = store.contentTypes
        let nobody = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        // After a restart, other nodes must learn which keys an unfinished clearing has deleted.
        let withCleared = store.isInCluster
        let isMore = store.keyspace.walk(&cursor, withCleared: withCleared) { record in
            // As `store.learn` does, which cannot be called while the keyspace is borrowed.
            if Int(record.table) >= store.tables.count { store.registry.update(&store.tables) }
            let info = store.tables[record.table]
            let owner = owners.identifier(of: record.owner.rawValue)
            unsafe rows.add(
                LogRecord(
                    walked: record, slot: Slot.of(record.key, offset: info.slotOffset),
                    owner: OwnerID(high: owner.high, low: owner.low), space: info.space,
                    table: store.tables.name(record.table) ?? nobody,
                    contentType: types.stored(record)))
        }
        snapshots.walk.cursor = cursor
        return isMore
    }

    private mutating func handOver(_ rows: RowsJob.Place, _ snapshotter: Snapshotter) -> Bool {
        if unsafe rows.pointee.rows.isEmpty { return true }
        guard unsafe snapshotter.add(rows) else { return false }
        unsafe snapshots.walk.free.removeFirst()
        snapshots.walk.rowsOut += 1
        return true
    }

    private mutating func readRows() {
        let inbox = store.durability.rowsInboxes[number]
        guard !inbox.isEmpty else { return }
        var next = unsafe inbox.drain()
        while let job = unsafe next {
            unsafe next = unsafe job.pointee.next
            unsafe snapshots.walk.free.append(RowsJob.of(job))
            snapshots.walk.rowsOut -= 1
        }
    }

    // MARK: When

    /// Counts the growth of the log, and requests a snapshot when it has grown enough since the
    /// last one.
    mutating func noteLogGrowth() {
        guard let journal = unsafe store.journal else { return }
        let written = unsafe journal.pointee.writer.bytesWritten
        // During a snapshot the growth of other shards' logs matters, too.
        let isWatching = store.isJournalBehind || snapshots.walk.stage != .none
        guard written != snapshots.countedLogBytes || isWatching else { return }
        let total = unsafe store.durability.signals.pointee.logBytes
            .add(written &- snapshots.countedLogBytes, ordering: .relaxed).newValue
        snapshots.countedLogBytes = written
        // Keys are spread evenly, so each of the other shards has about as many bytes.
        let recordBytes = unsafe store.keyspace.liveBytes * state.pointee.shardCount
        let dueBytes = store.durability.snapshotDueBytes(recordBytes: recordBytes)
        if total >= dueBytes { store.requestSnapshot() }
        store.isJournalBehind =
            unsafe total >= 2 * dueBytes + UInt64(Store.lateBytesMax)
            && store.durability.signals.pointee.isRunning
    }

    private mutating func snapshotByTime() {
        snapshots.nextMs = turn.nowMs + store.durability.snapshotEveryMs
        if hasSnapshotWork { store.requestSnapshot() }
    }

    /// Whether the log is large enough for a snapshot to be useful.
    var hasSnapshotWork: Bool {
        mutating get {
            unsafe store.durability.signals.pointee.logBytes.load(ordering: .relaxed)
                >= SnapshotWalk.logBytesMin
        }
    }

    /// When the next periodic snapshot is due. Only shard 0 checks this time.
    var nextTimedSnapshotMs: UInt64? {
        mutating get { number == 0 && !isLoading && hasSnapshotWork ? snapshots.nextMs : nil }
    }

    /// Takes a snapshot at shutdown, so that the next start is fast, unless the snapshot would take
    /// too long.
    mutating func snapshotBeforeEnd() {
        guard number == 0, hasSnapshotWork else { return }
        var bytes: UInt64 = 0
        for shard in unsafe 0..<state.pointee.shardCount {
            unsafe bytes += state.pointee.figures[shard].tally.keyspaceBytes
        }
        if bytes <= SnapshotWalk.drainBytesMax { store.requestSnapshot() }
    }

    // MARK: By hand

    /// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended.
    mutating func takeSnapshot(_ line: Line, _ shape: ReplyShape) {
        guard let snapshotter = store.durability.snapshotter else {
            return replyLoading(line, shape)
        }
        guard snapshotter.request(at: turn.nowMs) else {
            return replyError(
                line, shape, .conflict, "A snapshot is being taken, or failed a moment ago")
        }
        snapshots.waiters.append(awaitAnswer(line, shape))
        unsafe snapshots.ended = store.durability.signals.pointee.ended.load(
            ordering: .relaxed)
    }

    /// Replies to the requests that wait for a snapshot, once it has ended.
    mutating func answerSnapshotWaiters() {
        guard !snapshots.waiters.isEmpty,
            unsafe store.durability.signals.pointee.ended.load(ordering: .acquiring)
                != snapshots.ended,
            let snapshotter = store.durability.snapshotter
        else { return }
        let figures = snapshotter.figures
        let waiters = snapshots.waiters
        snapshots.waiters.removeAll()
        let text =
            "{\"status\":\"done\",\"records\":\(figures.records),\"bytes\":\(figures.bytes),"
            + "\"ms\":\(figures.durationMs)}"
        let body = Array(text.utf8)
        for ticket in waiters {
            deliver(ticket) { shard, line, shape in
                if figures.lastFailed {
                    return shard.replyError(
                        line, shape, .serviceUnavailable,
                        "The snapshot failed: the node's log says why")
                }
                unsafe body.withUnsafeBytes { bytes in
                    unsafe shard.reply(
                        line, shape, .ok, contentType: "application/json", bytes)
                }
            }
        }
    }
}
