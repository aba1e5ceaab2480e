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
        case ask([Entry], sentCount: UInt64)
        case awaitAnswer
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
    private static var unaskedBytesMax: Int { 64 << 10 }

    /// What finding a record counts for in a slice, so that many short ones do not make a long turn.
    private static var lookupBytes: Int { 512 }

    // MARK: Sending

    /// Starts to send all long records that were delayed or sent as splices.
    mutating func flushChanges() -> Peers.Flush {
        if !store.pendingChanges.deferred.isEmpty { transferLate() }
        if !store.pendingChanges.spliced.isEmpty { transferSpliced() }
        return Peers.Flush(changeCount: notedChangeCount, transfer: peers.lastTransfer)
    }

    mutating func transferLate() {
        beginTransfer(of: Set(store.pendingChanges.deferred.values), with: .sendWhole)
        store.pendingChanges.deferred = [:]
        store.pendingChanges.deferredDueMs = turn.nowMs + PendingChanges.deferredIntervalMs
    }

    private mutating func transferSpliced() {
        let names = Set(store.pendingChanges.spliced.values)
        store.pendingChanges.spliced = [:]
        let bytes = names.reduce(0) { unsafe $0 + (store.lastVersion(of: $1)?.valueCount ?? 0) }
        guard bytes > Self.unaskedBytesMax, !acceptsNoMoreRequests else {
            return beginTransfer(of: names, with: .sendWhole)
        }
        let versions = names.compactMap { store.replicationEntry(of: $0, withValue: false) }
        beginTransfer(of: names, with: .ask(versions, sentCount: notedChangeCount))
    }

    private mutating func beginTransfer(of names: Set<RecordName>, with step: Transfer.Step) {
        peers.lastTransfer += 1
        let transfer = Transfer(
            number: peers.lastTransfer, names: names, order: Array(names), step: step)
        peers.transfers.append(transfer)
    }

    mutating func continueTransfers() {
        var room = store.pendingChanges.isBacklogged ? 0 : Peers.sliceBytes
        if acceptsNoMoreRequests { room = .max }
        for place in peers.transfers.indices {
            switch peers.transfers[place].step {
            case .ask(let versions, ...peers.sentCount): ask(about: versions, at: place)
            case .sendWhole: sendWhole(at: place, room: &room)
            case .ask, .awaitAnswer, .end: break
            }
        }
        sendSafeChanges()
        let sent = peers.sentCount
        peers.transfers.removeAll { if case .end(...sent) = $0.step { true } else { false } }
    }

    private mutating func ask(about versions: [Entry], at place: Int) {
        let number = peers.transfers[place].number
        peers.transfers[place].step = .awaitAnswer
        askPeers(.versions(versions)) { shard, result in
            guard
                let place = shard.peers.transfers.firstIndex(where: { $0.number == number })
            else { return }
            shard.peers.transfers[place].step =
                result == nil ? .sendWhole : .end(sentCount: 0)
        }
    }

    private mutating func sendWhole(at place: Int, room: inout Int) {
        while let name = peers.transfers[place].order.last {
            guard room > 0 else { return }
            room -= Self.lookupBytes
            peers.transfers[place].order.removeLast()
            guard peers.transfers[place].names.contains(name) else { continue }
            // The record is sent in its current state, so later transfers need not send it again.
            for other in place..<peers.transfers.count {
                peers.transfers[other].names.remove(name)
            }
            guard let entry = store.replicationEntry(of: name) else { continue }
            room -= entry.value.count
            store.pendingChanges.changes.append(entry)
        }
        peers.transfers[place].step = .end(sentCount: notedChangeCount)
    }

    // MARK: Answering

    /// Whether this shard lacks a version of one of its keys, and has no newer one.
    mutating func lacks(_ version: Entry) -> Bool {
        unsafe version.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe self.store.findOrAddTable(
                    in: record.space, named: record.table.bytes)
            else { return true }
            guard unsafe store.shard(of: record.key.bytes, in: table) == number else {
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
            let isUncommitted = stamp > record.stamp && hasLocks && mustWait(key.hash)
            return stamp < record.stamp || isUncommitted
        }
    }
}
