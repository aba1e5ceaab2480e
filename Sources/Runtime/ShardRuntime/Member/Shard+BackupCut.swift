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
    /// Asks for the cut once the walks are done. The deadline is kept here, because the cluster
    /// thread's messages wait on a full disk, and the snapshot must end even then.
    mutating func advanceBackupCut() {
        guard let snapshotter = store.durability.snapshotter,
            let (snapshot, groups) = snapshotter.endingBackup
        else { return }
        guard store.isInCluster else { return snapshotter.endCutting() }
        guard let cut = peers.cut, cut.snapshot == snapshot else {
            peers.cut = (snapshot, .max)
            // A backup is most wanted when the strong log is broken, so it goes on without the
            // barrier. The restore names any log that is not whole.
            let requestCut = { (shard: inout Shard, _: Bool) in
                guard shard.peers.cut?.snapshot == snapshot else { return }
                shard.peers.cut = (snapshot, shard.turn.nowMs + UInt64(BackupCut.timeoutMs))
                shard.peers.exchange.sendToThread(.wantCut(snapshot: snapshot, groups))
            }
            if !afterReadBarrier(requestCut) { requestCut(&self, false) }
            return
        }
        guard turn.nowMs >= cut.endMs else { return }
        snapshotter.abandonCut(
            because: "a transaction has not ended, or a majority has not answered: try again")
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
        let entries = exchange(&peers.heldPartDeletions, with: [])
        let bytes = entries.reduce(0) { $0 + $1.value.count }
        peers.exchange.backlog.mergingBytes.add(bytes, ordering: .relaxed)
        peers.inbox.append(.merge(entries))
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
