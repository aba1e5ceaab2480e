public import Keyspace
import Safety

/// Long values that have changed, and whose events are not written yet.
///
/// A push or a SETBIT costs little however long the value is, but its event contains the whole
/// value. So several changes are conflated into one event. The pause between such events is longer
/// than the time spent writing them.
public struct DeferredEvents {
    public struct Event {
        public let table: TableNumber
        public let hash: UInt64
        public let key: [UInt8]
        /// The journal position of the last change.
        public var position: CommitPosition
        /// How many changes there were before the last one.
        public var skipped: UInt32 = 0
    }

    /// Events of shorter lists are written at each change. Those of shorter collections have the
    /// value beside the changes.
    static let collectionBytesMin = 4 * 1024
    /// Events of other values are written at each change below this size.
    static let valueBytesMin = 64 * 1024
    /// If more of a collection changes at once, its event has the value instead of the changes.
    static let editsBytesMax = 256 * 1024
    /// While a shard holds more text of events than this, every update counts as long. So a
    /// transaction of many short changes can't fill the memory.
    static let backlogBytesMax = RecentChanges.bytesDefault + (2 << 20)
    /// The pause after an event, as a multiple of the time that writing it took. So events of long
    /// values take at most a fifth of the shard's time.
    private static let pausePerWork: UInt64 = 4
    private static let pauseNsMax: UInt64 = 200_000_000
    /// The queue may have as many empty entries as it has events, plus this many.
    private static let emptySlotsMax = 64

    /// The pending events, in the order of their first change. An entry is nil if its event was
    /// written early.
    public private(set) var queue: [Event?] = []
    private var first = 0
    /// Indexes into `queue`, by the hash of table and key.
    @usableFromInline var indexByHash: [UInt64: Int] = [:]
    /// No event is written before this time.
    public private(set) var dueNs: UInt64 = 0

    @inlinable
    public var isEmpty: Bool { indexByHash.isEmpty }

    public func contains(_ hash: UInt64) -> Bool { !isEmpty && indexByHash[hash] != nil }

    /// Adds a change. False: another key has the same hash.
    public mutating func addChange(
        in table: TableNumber, hash: UInt64, key: RawSpan, position: CommitPosition
    ) -> Bool {
        guard let index = indexByHash[hash], var event = queue[index] else {
            indexByHash[hash] = queue.count
            queue.append(Event(table: table, hash: hash, key: Array(key), position: position))
            return true
        }
        guard event.table == table, key.equals(event.key.bytes) else { return false }
        event.position = position
        event.skipped &+= 1
        queue[index] = event
        return true
    }

    /// Removes and returns the pending changes of a key, because its event is written now.
    public mutating func remove(hash: UInt64, key: RawSpan) -> Event? {
        guard let index = indexByHash[hash], let event = queue[index],
            key.equals(event.key.bytes)
        else { return nil }
        return remove(hash: hash)
    }

    public mutating func remove(hash: UInt64) -> Event? {
        guard let index = indexByHash.removeValue(forKey: hash) else { return nil }
        let event = queue[index]
        queue[index] = nil
        if indexByHash.isEmpty {
            clear()
        } else if queue.count > 2 * indexByHash.count + Self.emptySlotsMax {
            removeEmptySlots()
        }
        return event
    }

    /// If values change all the time, the queue never becomes empty, so it has to shrink in between.
    private mutating func removeEmptySlots() {
        queue.removeAll { $0 == nil }
        first = 0
        for (index, event) in queue.enumerated() {
            if let event { indexByHash[event.hash] = index }
        }
    }

    mutating func popFirst() -> Event? {
        while first < queue.count, queue[first] == nil { first += 1 }
        guard first < queue.count, let hash = queue[first]?.hash else { return nil }
        return remove(hash: hash)
    }

    /// The hashes of the events that a topic covers.
    public func hashes(coveredBy topic: Topic) -> [UInt64] {
        if topic.isKey { return indexByHash[topic.hash] == nil ? [] : [topic.hash] }
        return queue[first...].compactMap { event in
            guard let event else { return nil }
            let isCovered = topic.matches(
                table: event.table, hash: event.hash, key: event.key.bytes)
            return isCovered ? event.hash : nil
        }
    }

    /// Begins the pause after events that took `workNs` to write.
    public mutating func beginPause(from nowNs: UInt64, after workNs: UInt64) {
        dueNs = nowNs + min(workNs * Self.pausePerWork, Self.pauseNsMax)
    }

    public mutating func clear() {
        queue.removeAll(keepingCapacity: queue.count < 64)
        indexByHash.removeAll(keepingCapacity: queue.count < 64)
        first = 0
    }
}
