import Cluster
import Journal
import Keyspace
import Machine
import Safety

/// Keeps the cluster file up to date, without waiting for the disk.
extension ClusterThread {
    /// What follows the write of a version of the file.
    struct PendingSave {
        var number: UInt64
        var then: (ClusterThread, _ isSaved: Bool) -> Void
    }

    /// Begins to replace the file, and returns the number of the new version.
    @discardableResult
    func beginSaving(
        _ file: ClusterFile, then: @escaping (ClusterThread, _ isSaved: Bool) -> Void = { _, _ in }
    ) -> UInt64 {
        var file = file
        for (origin, cursor) in file.cursors {
            file.cursors[origin]?.begun = Mark(cursor.reached.epoch, .max)
        }
        journal.latest = file
        let writer = exchange.fileWriter
        writer.beginWriting(file, in: settings.directory) { [exchange] in exchange.wakeThread() }
        pendingSaves.append(PendingSave(number: writer.lastNumber, then: then))
        return writer.lastNumber
    }

    /// Only for a node that enters or leaves its cluster, because it sends no heartbeats meanwhile.
    @discardableResult
    func saveAndWait(_ file: ClusterFile) -> Bool {
        abandonSaves()
        var isSaved = false
        beginSaving(file) { isSaved = $1 }
        exchange.fileWriter.waitUntilIdle()
        handleFinishedSaves()
        return isSaved
    }

    /// Waits for the writes in progress, and drops what was to follow them: a sync or a new epoch.
    func abandonSaves() {
        pendingSaves = []
        syncing = nil
        isSavingEpoch = false
        exchange.fileWriter.waitUntilIdle()
        handleFinishedSaves()
    }

    /// Once a turn.
    func handleFinishedSaves() {
        for outcome in exchange.fileWriter.takeOutcomes() {
            if let failure = outcome.failure {
                log.error("cluster file", ("error", "\(failure)"))
            } else {
                journal.written = outcome.file
            }
            if outcome.number == exchange.fileWriter.lastNumber { journal.latest = journal.written }
            while let first = pendingSaves.first, first.number <= outcome.number {
                pendingSaves.removeFirst()
                first.then(self, outcome.failure == nil)
            }
        }
    }

    // MARK: Syncs

    /// Asks the shards to sync, so that the cluster file can record their progress.
    func requestShardSync() {
        invariant(syncing == nil, "a sync began during another one")
        guard var replica else { return }
        defer { self.replica = replica }
        if let covered, replica.stored.position >= covered.position,
            replica.stored.epoch == replica.epoch
        {
            journal.next.storedStamp = covered.stamp
            self.covered = nil
        }
        nextSyncMs = nowMs + Self.syncEveryMs
        lastSync += 1
        var file = journal.next
        file.last = replica.end
        file.journalEnds = JournalEnds(
            epoch: settings.journalEpoch() ?? 0,
            positions: Array(repeating: 0, count: exchange.shardCount))
        // A clock that nobody has confirmed may be hours ahead. Only writes may take stamps from it.
        let timeMs = clock.isConfirmed ? wallMs : writtenStampMs
        syncing = ActiveSync(
            number: lastSync, point: replica.beginSync(at: timeMs), file: file,
            left: exchange.shardCount, opens: isClosed && !replica.isNew)
        exchange.sendToAllShards(.sync(number: lastSync, atMs: timeMs))
    }

    func shardDidSync(number: UInt64, upTo stamp: Stamp, shard: Int, position: CommitPosition) {
        guard var sync = syncing, sync.number == number else { return }
        sync.clock = min(sync.clock, stamp)
        // A shard whose stamps are far ahead must not draft, even if it has replicated none of them.
        ownReplica.advanceClock(to: stamp)
        sync.file.journalEnds.positions[shard] = position
        sync.left -= 1
        syncing = sync
        guard sync.left == 0 else { return }
        invariant(sync.file.epoch == ownReplica.epoch, "a sync would store an earlier epoch")
        // The tombstones of strong tables stay until every member has read the log up to them.
        sync.point.limitCoverage(to: sync.file.committedStamp)
        sync.point.advanceClaim(to: sync.clock)
        if covered == nil, !ownReplica.isRepeating {
            covered = (ownReplica.end.position, sync.clock)
        }
        sync.file.claim = sync.point.claim
        sync.file.complete = sync.point.complete
        sync.file.reserved = sync.point.reserved
        journal.next.claim = sync.point.claim
        journal.next.complete = sync.point.complete
        journal.next.reserved = sync.point.reserved
        journal.next.last = sync.file.last
        journal.next.journalEnds = sync.file.journalEnds
        beginSaving(journal.addingNewEpochs(to: sync.file)) { [sync] in
            $0.finishShardSync(sync, isSaved: $1)
        }
    }

    private func finishShardSync(_ sync: ActiveSync, isSaved: Bool) {
        guard syncing?.number == sync.number else { return }
        syncing = nil
        if isSaved { ownReplica.didSync(sync.point) }
        if sync.opens, isClosed {
            isClosed = false
            exchange.sendToAllShards(.open(after: ownReplica.newestClaim))
            viewDueMs = 0
            log.info("cluster joined", ("ms", Int(nowMs - startedMs)))
        }
    }
}
