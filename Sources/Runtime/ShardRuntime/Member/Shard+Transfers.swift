import Replication
import Storage
import Cluster
import Journal
import Keyspace

/// Sends long records whole, a few in each turn. A member ignores a splice (a partial update) if it
/// lacks the previous version. So spliced records are also sent whole, unless all members confirm
/// that they have them. See docs/internals/decisions/0030.
extension Shard {
    /// Up to this size, records are sent without asking first. Asking costs each member a sync.
    private static var unqueriedBytesMax: Int { 64 << 10 }

    // MARK: Sending

    /// Starts to send all long records that were delayed or sent as splices.
    mutating func flushLongRecordChanges() -> Transfers.Flush {
        if !store.pendingChanges.deferred.isEmpty { transferDelayedRecords() }
        if !store.pendingChanges.spliced.isEmpty { transferSplicedRecords() }
        return peers.transfers.makeFlush(unsentCount: store.pendingChanges.count)
    }

    mutating func transferDelayedRecords() {
        let names = store.pendingChanges.takeDeferred(nowMs: turn.nowMs)
        peers.transfers.beginSendingWhole(names)
    }

    private mutating func transferSplicedRecords() {
        let names = store.pendingChanges.takeSpliced()
        let bytes = names.reduce(0) { unsafe $0 + (store.lastVersion(of: $1)?.valueCount ?? 0) }
        guard bytes > Self.unqueriedBytesMax, !acceptsNoMoreRequests else {
            return peers.transfers.beginSendingWhole(names)
        }
        let versions = names.compactMap { store.replicationEntry(of: $0, withValue: false) }
        let unsentCount = store.pendingChanges.count
        peers.transfers.beginQuerying(names, versions: versions, unsentCount: unsentCount)
    }

    mutating func continueRecordTransfers() {
        var budgetBytes = store.pendingChanges.isBacklogged ? 0 : Peers.sliceBytes
        if acceptsNoMoreRequests { budgetBytes = .max }
        for index in peers.transfers.indices {
            switch peers.transfers.advance(transferAt: index) {
            case .query(let versions, let number):
                queryPeers(.versions(versions)) { shard, result in
                    shard.peers.transfers.queryDidEnd(
                        ofTransfer: number, isConfirmed: result != nil)
                }
            case .sendWhole: sendWholeRecords(ofTransferAt: index, budgetBytes: &budgetBytes)
            case .wait: break
            }
        }
        queueCommittedChanges()
        peers.transfers.removeEnded()
    }

    private mutating func sendWholeRecords(ofTransferAt index: Int, budgetBytes budget: inout Int) {
        while let name = peers.transfers.takeNextRecord(ofTransferAt: index, budgetBytes: &budget) {
            guard let entry = store.replicationEntry(of: name) else { continue }
            budget -= entry.value.count
            store.pendingChanges.append(entry)
        }
        guard !peers.transfers.hasRecordsLeft(inTransferAt: index) else { return }
        let unsentCount = store.pendingChanges.count
        peers.transfers.didQueueAllRecords(ofTransferAt: index, unsentCount: unsentCount)
    }

    // MARK: Queries from other members

    /// Whether this shard lacks a version of one of its keys, and has no newer one.
    mutating func isMissingVersion(_ version: Entry) -> Bool {
        unsafe version.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe self.store.findOrAddTable(
                    in: record.space, named: record.table.bytes)
            else { return true }
            guard unsafe store.shard(of: record.key.bytes, in: table) == shardIndex else {
                return false
            }
            if let group = unsafe leaseGroup(of: record.key.bytes, in: table),
                store.mapView?.kept.has(group) == false
            {
                return false
            }
            let key = unsafe Key(table, record.key, hasher: store.keyspace.hasher)
            guard let stamp = unsafe store.keyspace.recordOrTombstone(for: key)?.stamp else {
                return true
            }
            // A crash would undo the write of a transaction that still locks the key.
            let isUncommitted = stamp > record.stamp && hasLocks && mustWaitForLock(key.hash)
            return stamp < record.stamp || isUncommitted
        }
    }
}
