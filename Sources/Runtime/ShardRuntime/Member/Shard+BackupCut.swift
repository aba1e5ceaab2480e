import Cluster
import Journal
import Keyspace
import Replication
import Storage
import Synchronization

/// Ends a backup's snapshot between the transactions of other nodes. See `BackupCut`.
///
/// The backup must also have whole logs. But the deletion of a page is a plain write, and may arrive
/// before the agreed head that has freed the page. So the shards first hold such deletions back, and
/// a read barrier then brings the heads of those that are merged already.
extension Shard {
    /// Asks for the cut once the walks are done, and gives it up if it does not come in time.
    mutating func advanceBackupCut() {
        guard let snapshotter = store.durability.snapshotter,
            let (snapshot, groups) = snapshotter.endingBackup
        else { return }
        guard store.isInCluster else { return snapshotter.endCutting() }
        switch peers.backupEnd.advance(snapshot: snapshot, atMs: turn.nowMs) {
        case .wait: break
        case .awaitReadBarrier:
            // A backup is most wanted when the strong log is broken, so it goes on without the
            // barrier. The restore names any log that is not whole.
            let requestCut = { (shard: inout Shard, _: Bool) in
                let nowMs = shard.turn.nowMs
                guard shard.peers.backupEnd.didPassReadBarrier(snapshot: snapshot, atMs: nowMs)
                else { return }
                shard.peers.exchange.sendToThread(.wantCut(snapshot: snapshot, groups))
            }
            if !afterReadBarrier(requestCut) { requestCut(&self, false) }
        case .abandonCut:
            snapshotter.abandonCut(
                because: "a transaction has not ended, or a majority has not answered: try again")
        }
    }

    /// Whether another node's deletion is that of a page or an anchor, and a backup is about to end.
    @unsafe mutating func holdsUntilBackupEnds(_ deletion: borrowing JournalRecord) -> Bool {
        guard store.durability.signals.isRunning, deletion.space == .shared,
            unsafe deletion.table.elementsEqual(ReservedTable.name(of: ReservedTable.logs)),
            let kind = unsafe deletion.key.first.flatMap(LogParts.Kind.init(rawValue:)),
            kind == .page || kind == .anchor
        else { return false }
        return store.durability.snapshotter?.endingBackup != nil
    }

    mutating func releasePartDeletionsIfBackupHasEnded() {
        guard store.durability.snapshotter?.endingBackup == nil else { return }
        let entries = peers.backupEnd.takeHeldDeletions()
        let bytes = entries.reduce(0) { $0 + $1.value.count }
        peers.exchange.backlog.mergingBytes.add(bytes, ordering: .relaxed)
        peers.merging.receive(.merge(entries))
    }

    /// False: later messages must wait, because the backup's snapshot has not ended.
    mutating func mayMergePastBackupCut(ofSnapshot snapshot: UInt64) -> Bool {
        guard
            store.durability.snapshotter?.mustPauseMerges(of: shardIndex, forSnapshot: snapshot)
                == true
        else { return true }
        retryClusterMessagesLater()
        return false
    }
}
