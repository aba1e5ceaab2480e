import Monitoring
import Replication
import Safety
import Storage
import Cluster
import Keyspace

/// Passes the committed changes in the store's outbox to the cluster thread.
extension Shard {
    /// Sends the changes that are now committed. Called after the commit point.
    mutating func sendChanges() {
        if acceptsNoMoreRequests {
            _ = flushChanges()
        } else if !store.pendingChanges.deferred.isEmpty,
            turn.nowMs >= store.pendingChanges.deferredDueMs,
            !peers.isSendingWhole
        {
            transferLate()
        }
        sendSafeChanges()
        if !peers.transfers.isEmpty { continueTransfers() }
        answerSyncs()
        if peers.isDiskFull != (metrics.counters.diskTrouble != 0) {
            peers.isDiskFull.toggle()
            peers.exchange.sendToThread(.disk(shard: number, isFull: peers.isDiskFull))
        }
        if !peers.leaseWaiters.barriers.isEmpty { passBarriers() }
    }

    mutating func sendSafeChanges() {
        let limit = store.deliverable
        if !store.pendingChanges.changes.isEmpty {
            let bytes = store.pendingChanges.changes.reduce(0) { $0 + $1.value.count }
            peers.unsafeChanges.append(
                (store.keyspace.position, store.pendingChanges.changes, bytes))
            store.pendingChanges.unsafeBytes += bytes
            store.pendingChanges.changes = []
        }
        while let first = peers.unsafeChanges.first, first.position <= limit {
            peers.exchange.enqueueForThread(.changed(first.entries))
            peers.hasQueued = true
            peers.sentCount += UInt64(first.entries.count)
            store.pendingChanges.unsafeBytes -= first.bytes
            peers.unsafeChanges.removeFirst()
        }
    }

    /// Called after the turn's replies are sent, because the woken thread may preempt this shard.
    @inline(never)
    mutating func wakeClusterThread() {
        peers.hasQueued = false
        flushFlows()
        peers.exchange.wakeThread()
    }

    // MARK: Syncs

    mutating func beginSync(_ number: UInt64) {
        let flush = flushChanges()
        let stamp = store.keyspace.stampBeforeFutureChanges(at: turn.wallMs)
        let position = store.keyspace.position
        peers.syncs.append(
            Peers.Sync(number: number, stamp: stamp, position: position, flush: flush))
        if let journal = store.journal {
            unsafe journal.unsafeValue.requestSync(upTo: position, from: 0)
        }
    }

    private mutating func answerSyncs() {
        while let first = peers.syncs.first, let journal = store.journal,
            unsafe journal.unsafeValue.isSynced(upTo: first.position, from: 0),
            peers.isDone(first.flush), !peers.holdsSyncs
        {
            peers.exchange.sendToThread(
                .synced(number: first.number, first.stamp, shard: number, position: first.position))
            peers.syncs.removeFirst()
        }
    }
}

extension Shard {
    /// The number of changes sent to the cluster thread, and of those that are still to be sent.
    var notedChangeCount: UInt64 {
        let count = peers.unsafeChanges.reduce(store.pendingChanges.changes.count) {
            $0 + $1.entries.count
        }
        return peers.sentCount + UInt64(count)
    }
}
