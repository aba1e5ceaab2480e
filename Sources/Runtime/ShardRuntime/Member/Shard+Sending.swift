import Monitoring
import Replication
import Storage
import Keyspace
import Synchronization

/// Passes the committed changes in the store's outbox to the cluster thread.
extension Shard {
    /// Sends the changes that are now committed. Called after the commit point.
    mutating func replicateChanges() {
        if acceptsNoMoreRequests {
            _ = flushLongRecordChanges()
        } else if !store.pendingChanges.deferred.isEmpty,
            turn.nowMs >= store.pendingChanges.deferredDueMs,
            !peers.transfers.isSendingWhole
        {
            transferDelayedRecords()
        }
        queueCommittedChanges()
        if !peers.transfers.isEmpty { continueRecordTransfers() }
        reportCompletedSyncs()
        // Either stops the merge, so the other nodes must not wait for this one.
        let isDiskFull =
            metrics.counters.diskTrouble != 0
            || peers.exchange.backlog.hasTooManyTables.load(ordering: .relaxed)
        if peers.transfers.didCheckDisk(isFull: isDiskFull) {
            peers.exchange.sendToThread(.disk(shard: shardIndex, isFull: isDiskFull))
        }
        if !peers.barriers.isEmpty { reportReachedBarriers() }
    }

    mutating func queueCommittedChanges() {
        let limit = store.deliverable
        if !store.pendingChanges.changes.isEmpty {
            store.pendingChanges.closeGroup(at: store.keyspace.position)
        }
        while let entries = store.pendingChanges.nextCommitted(through: limit) {
            peers.exchange.enqueueForThread(.changed(entries))
            peers.transfers.didSend(changeCount: entries.count)
        }
    }

    /// Called after the turn's replies are sent, because the woken thread may preempt this shard.
    @inline(never)
    mutating func wakeClusterThread() {
        peers.transfers.willWakeThread()
        flushFlows()
        peers.exchange.wakeThread()
    }

    // MARK: Syncs

    mutating func beginJournalSyncForCluster(number: UInt64, atMs timeMs: Int64) {
        let flush = flushLongRecordChanges()
        let stamp = store.stampBeforeFutureChanges(at: timeMs)
        let position = store.keyspace.position
        peers.transfers.beginSync(
            Transfers.Sync(number: number, stamp: stamp, position: position, flush: flush))
        store.requestSync(upTo: position)
    }

    /// A restart forgets which heads are missing, so it has to read their edits again.
    private mutating func reportCompletedSyncs() {
        while let first = peers.transfers.flushedSync, store.isSynced(upTo: first.position),
            peers.missingHeads.isEmpty
        {
            peers.exchange.sendToThread(
                .synced(
                    number: first.number, first.stamp, shard: shardIndex, position: first.position))
            peers.transfers.didReportSync()
        }
    }
}
