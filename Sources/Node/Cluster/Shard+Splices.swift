import Cluster
import Journal
import Keyspace

/// Spliced records that the members are asked about.
struct Confirmation {
    var number: UInt64
    var names: [RecordName]
    var step: Step

    enum Step {
        /// The question must follow the splices, so it waits until this many changes are sent.
        case ask([Entry], sentCount: UInt64)
        case awaitAnswer
        /// It is done when this many changes are sent, which includes any whole records.
        case end(sentCount: UInt64)
    }
}

/// A member ignores a splice if it lacks the base. So a shard asks all members whether they have the
/// results, and otherwise sends the whole records. See docs/decisions/0030.
extension Shard {
    /// The question costs each member a sync. Sending this many bytes is cheaper.
    private static var unaskedBytesMax: Int { 64 << 10 }

    // MARK: Asking

    mutating func confirmSplices() {
        guard !store.peers.spliced.isEmpty else { return }
        let names = Array(store.peers.spliced.values)
        store.peers.spliced = [:]
        let bytes = names.reduce(0) { $0 + (lastVersion(of: $1)?.valueCount ?? 0) }
        guard bytes > Self.unaskedBytesMax, !acceptsNoMoreRequests else { return queueWhole(names) }
        let versions = names.compactMap { entry(of: $0, withValue: false) }
        store.peers.lastConfirmation += 1
        let confirmation = Confirmation(
            number: store.peers.lastConfirmation, names: names,
            step: .ask(versions, sentCount: store.peers.notedCount))
        store.peers.confirmations.append(confirmation)
    }

    mutating func tendConfirmations() {
        let sent = store.peers.sentCount
        for (place, confirmation) in store.peers.confirmations.enumerated() {
            guard case .ask(let versions, ...sent) = confirmation.step else { continue }
            store.peers.confirmations[place].step = .awaitAnswer
            inquire(.versions(versions)) { $0.finish(confirmation.number, isConfirmed: $1 != nil) }
        }
        store.peers.confirmations.removeAll {
            if case .end(...sent) = $0.step { true } else { false }
        }
    }

    private mutating func finish(_ number: UInt64, isConfirmed: Bool) {
        guard let place = store.peers.confirmations.firstIndex(where: { $0.number == number })
        else { return }
        if !isConfirmed {
            let names = Set(store.peers.confirmations[place].names)
            queueWhole(names)
            // The whole records cover later splices too, so no other confirmation sends them again.
            for other in store.peers.confirmations.indices.dropFirst(place + 1) {
                store.peers.confirmations[other].names.removeAll(where: names.contains)
            }
            sendSafeChanges()
        }
        store.peers.confirmations[place].step = .end(sentCount: store.peers.notedCount)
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
