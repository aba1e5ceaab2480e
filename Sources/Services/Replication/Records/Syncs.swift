import Cluster
import Journal
import Keyspace
import Machine
import Safety

/// Keeps the cluster file up to date without waiting for the disk, and begins this node's epochs.
final class Syncs: ClusterPart {
    /// The end of an epoch that began because too many changes waited for the engine.
    enum EpochChange { case began, notSaved }

    /// A sync that is in progress: first of all shards, then of the cluster file.
    private struct Sync {
        let number: UInt64
        var point: Replica.SyncPoint
        /// The journal's file, and the end of the chain, when the sync began.
        let file: ClusterFile
        let last: Mark
        var ends: JournalEnds
        var shardsLeft: Int
        var clock = Stamp(rawValue: .max)
        /// The first copy was complete when this sync began.
        let opens: Bool
    }

    private enum Save { case sync(number: UInt64), epoch }

    private static let everyMs: Int64 = 1000
    /// The size limit for changes that wait for the engine.
    private static let unstoredBytesMax = 64 << 20
    /// The waiting evictions must fit into that limit all at once.
    private static let evictionBytesMax = unstoredBytesMax / 2

    let core: MemberCore
    private var active: Sync?
    private var lastNumber: UInt64 = 0
    /// What follows the write of a version of the file.
    private var pendingSaves: [(version: UInt64, save: Save)] = []
    /// All local changes up to `stamp` are in the chain at or before `position`.
    private var covered: (position: UInt64, stamp: Stamp)?
    /// The next epoch is on its way to the disk. A sync would overwrite it with the present one.
    /// New changes already stay out of the queue of unstored changes, because that epoch will read them again.
    private var isSavingEpoch = false
    /// Local changes from before this epoch must be read from the shards and sent again.
    private var isRepeatDue = false
    /// New changes do not enter the queue of unstored changes. They will be read from the shards later.
    private var isHoldingBack = false
    /// The queue of unstored changes was dropped, and the scan that reads those changes again has not ended.
    private var hasDroppedUnstored = false
    /// The evictions that wait until the chain takes changes.
    private var evictions: [Entry] = []
    private var evictionBytes = 0

    init(_ core: MemberCore) { self.core = core }

    // MARK: Epochs

    private var acceptsChanges: Bool { local.isMember && !isHoldingBack && !isSavingEpoch }

    /// Puts the shards' changes into the chain. While it takes none, the next epoch will read them
    /// from the shards again. But an eviction leaves nothing to read, so it waits here.
    func append(newChanges entries: [Entry]) {
        if acceptsChanges { return chain.append(newChanges: entries) }
        for entry in entries where entry.isEviction && evictionBytes <= Self.evictionBytesMax {
            evictions.append(entry)
            evictionBytes += entry.value.count
            guard evictionBytes > Self.evictionBytesMax else { continue }
            let hint = "further evicted keys may stay on the other nodes"
            log.warn("too many evictions wait for the cluster", ("hint", hint))
        }
    }

    /// Once a turn.
    func appendWaitingEvictions() {
        guard !evictions.isEmpty, acceptsChanges else { return }
        chain.append(newChanges: evictions)
        (evictions, evictionBytes) = ([], 0)
    }

    /// Whether this node has acknowledged writes that its chain may lack. After a restart, only a
    /// majority lets it add them. A minority must keep working, so it does not wait for that.
    var hasUnchainedWrites: Bool {
        hasDroppedUnstored || isSavingEpoch
            || (local.replica?.isRepeating == true && roster.hasMajority)
    }

    /// False: the disk has refused it.
    func saveAndBeginEpoch() -> Bool {
        guard saveAndWait(local.journal.withNextEpoch) else { return false }
        beginEpoch()
        return true
    }

    private func beginEpoch() {
        isRepeatDue = local.beginEpoch()
        covered = nil
        active = nil
        incomingCopy.cancel()
    }

    func enforceUnstoredLimit() {
        guard local.replica?.unstoredBytes ?? 0 > Self.unstoredBytesMax, !isSavingEpoch else {
            return
        }
        isSavingEpoch = true
        active = nil
        pendingSaves.append((local.beginSaving(local.journal.withNextEpoch), .epoch))
    }

    /// Drops the queue of unstored changes when the engine accepts no appends, for example without a majority. The
    /// changes are on the shards' disks, and a new epoch rereads them once the engine is back.
    private func dropUnstoredChanges() {
        walks.endAllButCopies()
        local.journal.recordChainEnd(local.ownReplica.end)
        beginEpoch()
        isHoldingBack = true
        hasDroppedUnstored = true
        log.warn(
            "changes wait for NATS", ("hint", "other nodes get them once a majority is up"))
    }

    func repeatEarlierChangesIfDue() {
        guard isRepeatDue, local.ownReplica.isFenced else { return }
        isRepeatDue = false
        isHoldingBack = false
        walks.start(.repeating, after: local.file.stored.stamp, origin: me)
    }

    func didRepeatEarlierChanges() {
        local.didRewriteLocalChanges()
        hasDroppedUnstored = false
    }

    // MARK: The file

    /// Only for a node that enters or leaves its cluster, because it sends no heartbeats meanwhile.
    @discardableResult
    func saveAndWait(_ file: ClusterFile) -> Bool {
        abandonSaves()
        _ = local.beginSaving(file)
        return waitForSaves()
    }

    /// Waits for the writes in progress, and drops what was to follow them: a sync or a new epoch.
    func abandonSaves() {
        forgetPendingSaves()
        active = nil
        isSavingEpoch = false
        _ = waitForSaves()
    }

    func forgetPendingSaves() { pendingSaves = [] }

    /// Once a turn.
    func handleFinishedSaves() -> EpochChange? {
        var change: EpochChange?
        for outcome in exchange.fileWriter.takeOutcomes() {
            let isSaved = record(outcome)
            while let first = pendingSaves.first, first.version <= outcome.number {
                pendingSaves.removeFirst()
                switch first.save {
                case .sync(let number): finishSync(number, isSaved: isSaved)
                case .epoch:
                    isSavingEpoch = false
                    if isSaved { dropUnstoredChanges() } else { forgetPendingSaves() }
                    change = isSaved ? .began : .notSaved
                }
            }
        }
        return change
    }

    /// Returns whether the last version is on the disk.
    private func waitForSaves() -> Bool {
        exchange.fileWriter.waitUntilIdle()
        return exchange.fileWriter.takeOutcomes().map(record).last == true
    }

    private func record(_ outcome: ClusterFileWriter.Outcome) -> Bool {
        if let failure = outcome.failure { log.error("cluster file", ("error", "\(failure)")) }
        local.journal.didEndWrite(outcome, isLast: outcome.number == exchange.fileWriter.lastNumber)
        return outcome.failure == nil
    }

    // MARK: Syncs

    /// Has the next sync begin soon, and returns its number.
    func hurry() -> UInt64 {
        clock.hurry(.sync)
        return lastNumber + 1
    }

    func hasEnded(sync number: UInt64) -> Bool { active?.number ?? lastNumber + 1 > number }

    /// Asks the shards to sync, so that the cluster file can record their progress.
    func beginIfDue() {
        guard active == nil, !isSavingEpoch, clock.isDue(.sync) else { return }
        let stored = local.ownReplica.stored
        if let covered, stored.position >= covered.position, stored.epoch == local.ownReplica.epoch
        {
            local.journal.recordStoredChanges(upTo: covered.stamp)
            self.covered = nil
        }
        clock.schedule(.sync, inMs: Self.everyMs)
        lastNumber += 1
        let ends = JournalEnds(
            epoch: settings.journalEpoch() ?? 0,
            positions: Array(repeating: 0, count: exchange.shardCount))
        // A clock that nobody has confirmed may be hours ahead. Only writes may take stamps from it.
        let timeMs = clock.timeOfDay.isConfirmed ? wallMs : local.writtenStampMs
        let last = local.ownReplica.end
        active = Sync(
            number: lastNumber, point: local.beginSync(at: timeMs), file: local.file, last: last,
            ends: ends, shardsLeft: exchange.shardCount,
            opens: shards.isClosed && !local.ownReplica.isNew)
        exchange.sendToAllShards(.sync(number: lastNumber, atMs: timeMs))
    }

    func shardDidSync(number: UInt64, upTo stamp: Stamp, shard: Int, position: CommitPosition) {
        guard local.isMember, var sync = active, sync.number == number else { return }
        defer { active = sync }
        sync.clock = min(sync.clock, stamp)
        // A shard whose stamps are far ahead must not draft, even if it has replicated none of them.
        local.advanceClock(to: stamp)
        sync.ends.positions[shard] = position
        sync.shardsLeft -= 1
        guard sync.shardsLeft == 0 else { return }
        invariant(sync.file.epoch == local.ownReplica.epoch, "a sync would store an earlier epoch")
        // The tombstones of strong tables stay until every member has read the log up to them.
        sync.point.limitCoverage(to: sync.file.committedStamp)
        sync.point.advanceClaim(to: sync.clock)
        if covered == nil, !local.ownReplica.isRepeating {
            covered = (local.ownReplica.end.position, sync.clock)
        }
        let file = local.journal.didSyncShards(
            since: sync.file, point: sync.point, last: sync.last, ends: sync.ends)
        pendingSaves.append((local.beginSaving(file), .sync(number: number)))
    }

    private func finishSync(_ number: UInt64, isSaved: Bool) {
        guard let sync = active, sync.number == number else { return }
        active = nil
        if isSaved { local.didSync(sync.point) }
        guard sync.opens, shards.isClosed else { return }
        shards.open(after: local.ownReplica.newestClaim)
        clock.hurry(.view)
        log.info("cluster joined", ("ms", Int(clock.runningMs)))
    }
}

extension Entry {
    fileprivate var isEviction: Bool {
        unsafe value.withUnsafeBytes { unsafe JournalRecord(encoded: $0)?.kind == .evicted }
    }
}
