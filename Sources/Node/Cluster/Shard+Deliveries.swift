import Cluster
import Journal
import Keyspace

/// A set of long records that must reach every member.
struct Delivery {
    var number: UInt64
    var names: Set<RecordName>
    var step: Step

    enum Step: Equatable {
        /// Ask the members whether they have these versions, once `sentCount` changes have been
        /// sent.
        case ask([Entry], sentCount: UInt64)
        case awaitAnswer
        case sendWhole
        /// The delivery ends once `sentCount` changes have been sent.
        case end(sentCount: UInt64)
    }
}

/// Sends long records whole, a few in each turn. A member ignores a splice (a partial update) if it
/// lacks the previous version. So spliced records are also sent whole, unless all members confirm
/// that they have them. See docs/decisions/0030.
extension Shard {
    /// Up to this size, records are sent without asking first. Asking costs each member a sync.
    private static var unaskedBytesMax: Int { 64 << 10 }

    // MARK: Delivering

    /// Starts to deliver all long records that were delayed or sent as splices.
    mutating func flushChanges() -> Peers.Flush {
        if !store.peers.late.isEmpty { deliverLate() }
        if !store.peers.spliced.isEmpty { deliverSpliced() }
        return Peers.Flush(changeCount: store.peers.notedCount, delivery: store.peers.lastDelivery)
    }

    mutating func deliverLate() {
        beginDelivery(of: Set(store.peers.late.values), with: .sendWhole)
        store.peers.late.removeAll(keepingCapacity: true)
        store.peers.lateDueMs = turn.nowMs + Peers.lateMs
    }

    private mutating func deliverSpliced() {
        let names = Set(store.peers.spliced.values)
        store.peers.spliced = [:]
        let bytes = names.reduce(0) { $0 + (lastVersion(of: $1)?.valueCount ?? 0) }
        guard bytes > Self.unaskedBytesMax, !acceptsNoMoreRequests else {
            return beginDelivery(of: names, with: .sendWhole)
        }
        let versions = names.compactMap { entry(of: $0, withValue: false) }
        beginDelivery(of: names, with: .ask(versions, sentCount: store.peers.notedCount))
    }

    private mutating func beginDelivery(of names: Set<RecordName>, with step: Delivery.Step) {
        store.peers.lastDelivery += 1
        let delivery = Delivery(number: store.peers.lastDelivery, names: names, step: step)
        store.peers.deliveries.append(delivery)
    }

    mutating func tendDeliveries() {
        var room = acceptsNoMoreRequests ? Int.max : Peers.sliceBytes
        for place in store.peers.deliveries.indices {
            switch store.peers.deliveries[place].step {
            case .ask(let versions, ...store.peers.sentCount): ask(about: versions, at: place)
            case .sendWhole: sendWhole(at: place, room: &room)
            case .ask, .awaitAnswer, .end: break
            }
        }
        sendSafeChanges()
        let sent = store.peers.sentCount
        store.peers.deliveries.removeAll { if case .end(...sent) = $0.step { true } else { false } }
    }

    private mutating func ask(about versions: [Entry], at place: Int) {
        let number = store.peers.deliveries[place].number
        store.peers.deliveries[place].step = .awaitAnswer
        inquire(.versions(versions)) { shard, result in
            guard
                let place = shard.store.peers.deliveries.firstIndex(where: { $0.number == number })
            else { return }
            shard.store.peers.deliveries[place].step =
                result == nil ? .sendWhole : .end(sentCount: 0)
        }
    }

    private mutating func sendWhole(at place: Int, room: inout Int) {
        while let name = store.peers.deliveries[place].names.first {
            guard room > 0 else { return }
            // The record is sent in its current state, so later deliveries need not send it again.
            for other in place..<store.peers.deliveries.count {
                store.peers.deliveries[other].names.remove(name)
            }
            guard let entry = entry(of: name) else { continue }
            room -= entry.value.count
            store.peers.changes.append(entry)
        }
        store.peers.deliveries[place].step = .end(sentCount: store.peers.notedCount)
    }

    // MARK: Answering

    /// Whether this shard lacks a version of one of its keys, and has no newer one.
    mutating func lacks(_ version: Entry) -> Bool {
        unsafe version.value.withUnsafeBytes { bytes in
            guard let record = unsafe LogRecord(travelled: bytes),
                let table = unsafe self.table(record.space, record.table)
            else { return true }
            guard unsafe shard(of: record.key, in: table) == number else { return false }
            let key = unsafe Key(table, record.key, store.keyspace.hashing)
            guard let stamp = store.keyspace.lastVersion(of: key)?.stamp else { return true }
            // A crash would undo the write of a transaction that still holds the key.
            return stamp < record.stamp || stamp > record.stamp && hasLocks && mustWait(key.hash)
        }
    }
}
