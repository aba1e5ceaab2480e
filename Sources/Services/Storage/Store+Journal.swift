public import Journal
public import Keyspace
public import Machine
import Options
import Safety
import Synchronization

/// The store's side of the journal: from loading to the last sync.
extension Store {
    /// Takes over the records and the journal that loading has made for this shard.
    public mutating func open(
        _ loaded: consuming Keyspace, _ writer: consuming JournalWriter, waker: Waker, evicts: Bool
    ) {
        invariant(journal == nil, "a store was opened twice")
        keyspace = loaded
        if durability.policy == .always { commitPoint.waitForDisk(until: .max) }
        // Everything that was read is durable: it was synced before this run began.
        commitPoint.synced(0, keyspace.clock.last)
        journal = Immortal(
            ShardJournal(
                writer, durability.runFiles, disk: durability.disk, policy: durability.policy,
                workers: durability.workers, waker: waker))
        registry.update(&tables)
        noteStrongTables(evicts: evicts)
        reviewRetention()
        for table in ReservedTable.count..<TableNumber(tables.count)
        where tables[table].space != .shared {
            ownSpaceKeys += keyspace.count(of: table)
        }
        if keyspace.count(of: ReservedTable.logs) > 0 { scheduleSweep() }
        snapshot.nextMs = nowMs + durability.snapshotEveryMs
        // This number belongs to an earlier run's snapshot. The shard must not take part in it.
        snapshot.number = durability.signals.number.load(ordering: .relaxed)
    }

    /// Writes this turn's records. False: the disk refused, and no reply may reveal them.
    public mutating func writeJournal() -> Bool {
        guard let journal else { return true }
        guard unsafe journal.unsafeValue.write(at: nowMs) else { return false }
        commitPoint.wrote(journal.value.writer.written, keyspace.clock.last)
        return true
    }

    /// Collects the work that the disk's workers have finished.
    public mutating func readDiskWork() {
        guard let journal, journal.value.hasFinishedWork else {
            return
        }
        if let (position, stamp) = unsafe journal.unsafeValue.takeFinished() {
            commitPoint.synced(position, stamp)
        }
    }

    /// Called between two parts of a turn: starts the next sync as soon as the last one has ended.
    /// With many clients a turn takes as long as a sync.
    @inlinable @inline(__always)
    public mutating func continueSync() {
        if isSyncing { startNextSync() }
    }

    @inline(never)
    @usableFromInline mutating func startNextSync() {
        guard let journal, journal.value.hasFinishedWork else {
            return
        }
        readDiskWork()
        unsafe journal.unsafeValue.syncNext(at: nowMs, stamp: commitPoint.writtenStamp)
    }

    /// Writes and closes the journal. This is the last step before the shard's thread ends.
    public mutating func finishJournal() {
        guard let journal else { return }
        if let end = unsafe journal.unsafeValue.finish(at: nowMs) {
            durability.snapshotter?.finished(shard, end)
        }
        self.journal = nil
    }

    // MARK: While snapshots fall behind

    /// What each user may still journal once the journal is this far beyond twice its bound.
    static var lateBytesMax: Int { 32 << 20 }

    public static var heldBack: StaticString {
        "TRYAGAIN writes arrive faster than snapshots can compact the journal: try again after this snapshot"
    }

    @unsafe @inline(never)
    mutating func countLateWrite(_ command: borrowing Command) {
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
    public mutating func isHeldBack(_ caller: Caller, isMidway: Bool = false) -> Bool {
        isJournalBehind && caller.isOrdinaryUser && !caller.isBackend
            && hasWrittenTooMuch(caller, isMidway)
    }

    @inline(never)
    @usableFromInline mutating func hasWrittenTooMuch(_ caller: Caller, _ isMidway: Bool) -> Bool {
        let bytes = durability.snapshotter?.lateBytes.withLock { $0[caller.principal] }
        return bytes ?? 0 > Self.lateBytesMax + (isMidway ? 256 * StoreLimits.effortUsMax : 0)
    }

    public mutating func requestSnapshot() {
        guard !durability.signals.isRunning else { return }
        durability.snapshotter?.request(at: nowMs)
    }
}
