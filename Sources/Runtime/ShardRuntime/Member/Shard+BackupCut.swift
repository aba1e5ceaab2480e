import Cluster
import Replication
import Storage

/// Ends a backup's snapshot between the transactions of other nodes. See `BackupCut`.
extension Shard {
    /// Asks for the cut once the walks are done. The deadline is kept here, because the cluster
    /// thread's messages wait on a full disk, and the snapshot must end even then.
    mutating func advanceBackupCut() {
        guard let snapshotter = store.durability.snapshotter,
            let (snapshot, groups) = snapshotter.endingBackup
        else { return }
        guard store.isInCluster else { return snapshotter.endCutting() }
        guard let cut = peers.cut, cut.snapshot == snapshot else {
            peers.cut = (snapshot, turn.nowMs + UInt64(BackupCut.timeoutMs))
            return peers.exchange.sendToThread(.wantCut(snapshot: snapshot, groups))
        }
        guard turn.nowMs >= cut.endMs else { return }
        snapshotter.abandonCut(
            because: "a transaction has not ended, or a majority has not answered: try again")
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
