public import Keyspace
import Safety

/// Long values that have changed, and whose events are not written yet.
///
/// A push or a SETBIT costs little however long the value is, but its event contains the whole
/// value. So several changes are conflated into one event. The pause between such events is longer
/// than the time spent writing them.
public struct LateEvents {
    public struct Late {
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
    private static let emptyPlacesMax = 64

    /// The pending events, in the order of their first change. An entry is nil if its event was
    /// written early.
    public private(set) var queue: [Late?] = []
    private var first = 0
    /// Indexes into `queue`, by the hash of table and key.
    @usableFromInline var places: [UInt64: Int] = [:]
    /// No event is written before this time.
    public private(set) var dueNs: UInt64 = 0

    @inlinable
    public var isEmpty: Bool { places.isEmpty }

    public func contains(_ hash: UInt64) -> Bool { !isEmpty && places[hash] != nil }

    /// Adds a change. False: another key has the same hash.
    public mutating func add(
        _ table: TableNumber, _ hash: UInt64, _ key: RawSpan, _ position: CommitPosition
    ) -> Bool {
        guard let place = places[hash], var late = queue[place] else {
            places[hash] = queue.count
            queue.append(Late(table: table, hash: hash, key: Array(key), position: position))
            return true
        }
        guard late.table == table, key.equals(late.key.bytes) else { return false }
        late.position = position
        late.skipped &+= 1
        queue[place] = late
        return true
    }

    /// Removes and returns the pending changes of a key, because its event is written now.
    public mutating func take(_ hash: UInt64, _ key: RawSpan) -> Late? {
        guard let place = places[hash], let late = queue[place],
            key.equals(late.key.bytes)
        else { return nil }
        return take(hash)
    }

    public mutating func take(_ hash: UInt64) -> Late? {
        guard let place = places.removeValue(forKey: hash) else { return nil }
        let late = queue[place]
        queue[place] = nil
        if places.isEmpty {
            clear()
        } else if queue.count > 2 * places.count + Self.emptyPlacesMax {
            removeEmptyPlaces()
        }
        return late
    }

    /// If values change all the time, the queue never becomes empty, so it has to shrink in between.
    private mutating func removeEmptyPlaces() {
        queue.removeAll { $0 == nil }
        first = 0
        for (place, late) in queue.enumerated() {
            if let late { places[late.hash] = place }
        }
    }

    mutating func takeFirst() -> Late? {
        while first < queue.count, queue[first] == nil { first += 1 }
        guard first < queue.count, let hash = queue[first]?.hash else { return nil }
        return take(hash)
    }

    /// The hashes of the events that a topic covers.
    public func covered(by topic: Topic) -> [UInt64] {
        if topic.isKey { return places[topic.hash] == nil ? [] : [topic.hash] }
        return queue[first...].compactMap { late in
            guard let late else { return nil }
            let isCovered = topic.covers(late.table, late.hash, late.key.bytes)
            return isCovered ? late.hash : nil
        }
    }

    /// Begins the pause after events that took `workNs` to write.
    public mutating func pause(from nowNs: UInt64, after workNs: UInt64) {
        dueNs = nowNs + min(workNs * Self.pausePerWork, Self.pauseNsMax)
    }

    public mutating func clear() {
        queue.removeAll(keepingCapacity: queue.count < 64)
        places.removeAll(keepingCapacity: queue.count < 64)
        first = 0
    }
}
