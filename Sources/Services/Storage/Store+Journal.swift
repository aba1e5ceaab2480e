public import Journal
public import Keyspace
package import Machine
import Options
public import Safety
import Synchronization

/// The store's side of the journal: from loading to the last sync.
extension Store {
    /// False while the files of earlier runs are read, and after the last sync.
    @inlinable public var hasJournal: Bool { journal != nil }

    /// Why the journal refuses writes; nil if it takes them, or is not loaded yet.
    @inlinable public var diskProblem: DiskProblem? { unsafe journal?.unsafeValue.diskProblem }

    /// The last error of the journal's disk.
    package var diskFailure: DiskFailure? { journal?.value.writer.failure }

    /// The journal's metrics.
    @inlinable public var journalCounts: (bytes: UInt64, syncs: UInt64, isSyncing: Bool) {
        guard let journal else { return (0, 0, false) }
        return (journal.value.writer.bytesWritten, journal.value.syncs, journal.value.isSyncing)
    }

    /// What the turn has written so far. Every change passes the journal, so this counts them all,
    /// whatever has caused them. A draft has no journal, but holds a copy of all that it writes.
    package var writtenBytesInTurn: Int {
        mutating get {
            if isDrafting { return keyspace.liveBytes }
            return journal?.value.bufferedBytes ?? 0
        }
    }

    /// Asks for a sync of the journal up to a position, whatever `--fsync` says.
    public mutating func requestSync(upTo position: CommitPosition) {
        unsafe journal?.unsafeValue.requestSync(upTo: position, from: 0)
    }

    /// Whether the disk has confirmed the journal up to a position.
    public func isSynced(upTo position: CommitPosition) -> Bool {
        unsafe journal?.unsafeValue.isSynced(upTo: position, from: 0) == true
    }

    /// Takes over the records and the journal that loading has made for this shard.
    package mutating func takeOverLoadedData(
        _ loaded: consuming Keyspace, _ writer: consuming JournalWriter, waker: Waker, evicts: Bool
    ) {
        invariant(journal == nil, "a store was opened twice")
        keyspace = loaded
        if durability.policy == .always { commitPoint.holdRepliesUntilSynced(upTo: .max) }
        // Everything that was read is durable: it was synced before this run began.
        commitPoint.didSync(upTo: 0, stamp: keyspace.clock.last)
        journal = Immortal(
            ShardJournal(
                writer, durability.runFiles, disk: durability.disk, policy: durability.policy,
                workers: durability.workers.journals, waker: waker))
        catalog.refresh()
        updateStrongTables(evicts: evicts)
        scheduleRetentionScan()
        for table in ReservedTable.count..<TableNumber(tables.count) {
            catalog.countRecords(keyspace.recordCount(of: table), in: table)
        }
        if keyspace.recordCount(of: ReservedTable.logs) > 0 { scheduleLogSweep() }
        snapshot.nextMs = nowMs + Durability.snapshotEveryMs
        // This number belongs to an earlier run's snapshot. The shard must not take part in it.
        snapshot.number = durability.signals.number.load(ordering: .relaxed)
    }

    /// Writes this turn's records. False: the disk refused, and no reply may reveal them.
    public mutating func writeJournal() -> Bool {
        guard let journal else { return true }
        guard unsafe journal.unsafeValue.writePending(at: nowMs) else { return false }
        commitPoint.didWrite(upTo: journal.value.writer.written, stamp: keyspace.clock.last)
        return true
    }

    /// Starts the sync and the other disk jobs that are due. True: `commitPoint.isSyncing` has changed.
    @inlinable public mutating func startDiskJobs() -> Bool {
        guard let journal else { return false }
        unsafe journal.unsafeValue.startDiskJobs(
            at: nowMs, isSyncWanted: commitPoint.heldCount > 0, stamp: keyspace.clock.last)
        guard journal.value.isAwaited != commitPoint.isSyncing else { return false }
        commitPoint.syncDidBeginOrEnd()
        return true
    }

    /// Collects the work that the disk's workers have finished.
    public mutating func collectDiskJobs() {
        guard let journal, journal.value.hasFinishedWork else {
            return
        }
        if let (position, stamp) = unsafe journal.unsafeValue.collectFinishedJobs() {
            commitPoint.didSync(upTo: position, stamp: stamp)
        }
    }

    /// Called between two parts of a turn: starts the next sync as soon as the last one has ended.
    /// With many clients a turn takes as long as a sync.
    @inlinable @inline(__always)
    public mutating func startNextSyncIfNeeded() {
        if commitPoint.isSyncing { startNextSync() }
    }

    @inline(never)
    @usableFromInline mutating func startNextSync() {
        guard let journal, journal.value.hasFinishedWork else {
            return
        }
        collectDiskJobs()
        unsafe journal.unsafeValue.startNextSync(at: nowMs, stamp: commitPoint.writtenStamp)
    }

    /// Writes and closes the journal. This is the last step before the shard's thread ends.
    package mutating func finishJournal() {
        guard let journal else { return }
        if let end = unsafe journal.unsafeValue.finish(at: nowMs) {
            durability.snapshotter?.shardDidCloseJournal(shard, at: end)
        }
        self.journal = nil
    }

    // MARK: While snapshots fall behind

    /// The journal has grown far beyond its bound while a snapshot runs. See `isThrottled`.
    @inlinable public var isJournalBehind: Bool { @_transparent get { snapshot.isJournalBehind } }

    /// What each user may still journal once the journal is this far beyond twice its bound.
    static var lateBytesMax: Int { 32 << 20 }

    public static var throttledError: StaticString {
        "TRYAGAIN writes arrive faster than snapshots can compact the journal: try again after this snapshot"
    }

    @unsafe @inline(never)
    mutating func countWriteWhileJournalIsBehind(_ command: borrowing Command) {
        let user = command.principal
        guard user.rawValue >= Principal.firstNamed, !user.isHidden else { return }
        let bytes =
            unsafe JournalRecord.overheadBytesMax + command.key.bytes.count
            + command.value.bytes.count
            + command.splice.inserted.count
        durability.snapshotter?.lateBytes.withLock { $0[user, default: 0] += bytes }
    }

    /// Whether a user's writes are refused until the running snapshot has ended. A transaction that
    /// `isMidway` may go on for as much as its effort allowed it to journal.
    @inlinable @inline(__always)
    public mutating func isThrottled(_ caller: Caller, isMidway: Bool = false) -> Bool {
        isJournalBehind && caller.isOrdinaryUser && !caller.isBackend
            && hasWrittenTooMuch(caller, isMidway: isMidway)
    }

    @inline(never)
    @usableFromInline mutating func hasWrittenTooMuch(_ caller: Caller, isMidway: Bool) -> Bool {
        let bytes = durability.snapshotter?.lateBytes.withLock { $0[caller.principal] }
        return bytes ?? 0 > Self.lateBytesMax + (isMidway ? 256 * StoreLimits.effortUsMax : 0)
    }

    public mutating func requestSnapshot() {
        guard !durability.signals.isRunning else { return }
        durability.snapshotter?.requestSnapshot(at: nowMs)
    }
}
