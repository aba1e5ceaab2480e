import Replication
import Storage
import Cluster
import Journal
import Keyspace

/// A set of long records that must reach every member.
struct Transfer {
    var number: UInt64
    /// The records that are still to be sent. `order` also has those that another transfer has sent.
    var names: Set<RecordName>
    var order: [RecordName]
    var step: Step

    enum Step: Equatable {
        /// Ask the members whether they have these versions, once `sentCount` changes have been
        /// sent.
        case queryVersions([Entry], sentCount: UInt64)
        case awaitReply
        case sendWhole
        /// The transfer ends once `sentCount` changes have been sent.
        case end(sentCount: UInt64)
    }
}

/// Sends long records whole, a few in each turn. A member ignores a splice (a partial update) if it
/// lacks the previous version. So spliced records are also sent whole, unless all members confirm
/// that they have them. See docs/internals/decisions/0030.
extension Shard {
    /// Up to this size, records are sent without asking first. Asking costs each member a sync.
    private static var unqueriedBytesMax: Int { 64 << 10 }

    /// What finding a record counts for in a slice, so that many short ones do not make a long turn.
    private static var lookupBytes: Int { 512 }

    // MARK: Sending

    /// Starts to send all long records that were delayed or sent as splices.
    mutating func flushLongRecordChanges() -> Peers.Flush {
        if !store.pendingChanges.deferred.isEmpty { transferDelayedRecords() }
        if !store.pendingChanges.spliced.isEmpty { transferSplicedRecords() }
        return Peers.Flush(changeCount: recordedChangeCount, transfer: peers.lastTransfer)
    }

    mutating func transferDelayedRecords() {
        beginRecordTransfer(
            of: store.pendingChanges.takeDeferred(nowMs: turn.nowMs), with: .sendWhole)
    }

    private mutating func transferSplicedRecords() {
        let names = store.pendingChanges.takeSpliced()
        let bytes = names.reduce(0) { unsafe $0 + (store.lastVersion(of: $1)?.valueCount ?? 0) }
        guard bytes > Self.unqueriedBytesMax, !acceptsNoMoreRequests else {
            return beginRecordTransfer(of: names, with: .sendWhole)
        }
        let versions = names.compactMap { store.replicationEntry(of: $0, withValue: false) }
        beginRecordTransfer(
            of: names, with: .queryVersions(versions, sentCount: recordedChangeCount))
    }

    private mutating func beginRecordTransfer(of names: Set<RecordName>, with step: Transfer.Step) {
        peers.lastTransfer += 1
        let transfer = Transfer(
            number: peers.lastTransfer, names: names, order: Array(names), step: step)
        peers.transfers.append(transfer)
    }

    mutating func continueRecordTransfers() {
        var budgetBytes = store.pendingChanges.isBacklogged ? 0 : Peers.sliceBytes
        if acceptsNoMoreRequests { budgetBytes = .max }
        for index in peers.transfers.indices {
            switch peers.transfers[index].step {
            case .queryVersions(let versions, ...peers.sentCount):
                queryPeerVersions(versions, forTransferAt: index)
            case .sendWhole: sendWholeRecords(ofTransferAt: index, budgetBytes: &budgetBytes)
            case .queryVersions, .awaitReply, .end: break
            }
        }
        queueCommittedChanges()
        let sent = peers.sentCount
        peers.transfers.removeAll { if case .end(...sent) = $0.step { true } else { false } }
    }

    private mutating func queryPeerVersions(_ versions: [Entry], forTransferAt index: Int) {
        let number = peers.transfers[index].number
        peers.transfers[index].step = .awaitReply
        queryPeers(.versions(versions)) { shard, result in
            guard
                let index = shard.peers.transfers.firstIndex(where: { $0.number == number })
            else { return }
            shard.peers.transfers[index].step =
                result == nil ? .sendWhole : .end(sentCount: 0)
        }
    }

    private mutating func sendWholeRecords(ofTransferAt index: Int, budgetBytes: inout Int) {
        while let name = peers.transfers[index].order.last {
            guard budgetBytes > 0 else { return }
            budgetBytes -= Self.lookupBytes
            peers.transfers[index].order.removeLast()
            guard peers.transfers[index].names.contains(name) else { continue }
            // The record is sent in its current state, so later transfers need not send it again.
            for other in index..<peers.transfers.count {
                peers.transfers[other].names.remove(name)
            }
            guard let entry = store.replicationEntry(of: name) else { continue }
            budgetBytes -= entry.value.count
            store.pendingChanges.append(entry)
        }
        peers.transfers[index].step = .end(sentCount: recordedChangeCount)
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
