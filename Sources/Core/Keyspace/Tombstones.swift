import Safety

/// The deleted keys whose versions are still remembered, oldest first.
///
/// A tombstone preserves a key's version after a delete, and keeps a late old write from bringing
/// the key back. Tombstones are limited by age, count and bytes, so endless creating and
/// deleting costs a fixed amount of memory. At a limit the oldest is dropped, and its key restarts
/// at version 1.
struct Tombstones: ~Copyable {
    struct Entry {
        var hash: UInt64
        var stamp: Stamp
        /// The time, above 11 bits for the length of the key.
        private let packed: Int64

        init(hash: UInt64, stamp: Stamp, sinceMs: Int64, keyBytes: Int) {
            self.hash = hash
            self.stamp = stamp
            packed = sinceMs << 11 | Int64(min(keyBytes, 2047))
        }

        /// When the key was deleted or expired.
        var sinceMs: Int64 { packed >> 11 }

        /// The key, and about 80 bytes for the record's header, the index and this entry.
        var bytes: Int { Int(packed & 2047) + 80 }
    }

    /// The parts of logs may keep only an eighth of a full list. Each trim frees pages, and their
    /// tombstones would otherwise push out all deletions that users have made. A page that comes
    /// back does no harm: the sweep deletes it again.
    private static let entriesPerPart = 8

    var entriesMax: Int
    private var bytesLeft: Int
    private var ofRecords = TombstoneQueue()
    private var ofParts = TombstoneQueue()
    /// The time of the newest one that was dropped, apart from those of parts.
    private(set) var droppedMs = Int64.min

    init(entriesMax: Int, bytesMax: Int) {
        bytesLeft = max(1, bytesMax)
        self.entriesMax = max(1, entriesMax)
    }

    var count: Int { ofRecords.count + ofParts.count }
    var bytes: Int { ofRecords.bytes + ofParts.bytes }
    var isFull: Bool { count >= entriesMax || bytesLeft <= 0 }

    mutating func append(_ entry: Entry, isOfPart: Bool) {
        invariant(count < entriesMax, "a tombstone was added to a full list")
        if isOfPart { ofParts.append(entry) } else { ofRecords.append(entry) }
        bytesLeft -= entry.bytes
    }

    /// Removes the entry that has to make room for a new one.
    mutating func removeForSpace() -> Entry {
        removeOldest(isOfPart: ofParts.count * Self.entriesPerPart > count)
    }

    /// Removes the oldest entry of records or of parts, if it is due.
    @inline(always)
    mutating func removeOldest(if isDue: (Entry) -> Bool) -> Entry? {
        if let oldest = ofRecords.oldest, isDue(oldest) { return removeOldest(isOfPart: false) }
        if let oldest = ofParts.oldest, isDue(oldest) { return removeOldest(isOfPart: true) }
        return nil
    }

    private mutating func removeOldest(isOfPart: Bool) -> Entry {
        let entry = isOfPart ? ofParts.removeOldest() : ofRecords.removeOldest()
        if !isOfPart { droppedMs = entry.sinceMs }
        bytesLeft += entry.bytes
        return entry
    }
}

/// A ring of entries that grows and shrinks.
///
/// It is safe because it owns its entries, and masks each index.
@safe
private struct TombstoneQueue: ~Copyable {
    typealias Entry = Tombstones.Entry

    private static let capacityMin = 64

    private var entries: UnsafeMutablePointer<Entry>
    private var capacity = capacityMin
    private var first = 0
    private(set) var count = 0

    init() { unsafe entries = .allocate(capacity: capacity) }

    deinit { unsafe entries.deallocate() }

    var bytes: Int { capacity * MemoryLayout<Entry>.stride }

    var oldest: Entry? {
        count == 0 ? nil : unsafe entries[first]
    }

    mutating func append(_ entry: Entry) {
        if count == capacity { resize(to: capacity * 2) }
        unsafe entries[(first + count) & (capacity - 1)] = entry
        count += 1
    }

    mutating func removeOldest() -> Entry {
        invariant(count > 0, "a tombstone was dropped from an empty list")
        let entry = unsafe entries[first]
        first = (first + 1) & (capacity - 1)
        count -= 1
        if count < capacity / 4, capacity > Self.capacityMin { resize(to: capacity / 2) }
        return entry
    }

    private mutating func resize(to newCapacity: Int) {
        let moved = UnsafeMutablePointer<Entry>.allocate(capacity: newCapacity)
        for index in 0..<count {
            unsafe moved[index] = entries[(first + index) & (capacity - 1)]
        }
        unsafe entries.deallocate()
        unsafe entries = moved
        capacity = newCapacity
        first = 0
    }
}

extension Keyspace {
    /// From now on, mostly their memory limits the tombstones.
    public mutating func raiseTombstoneLimit() {
        tombstones.entriesMax = max(tombstones.entriesMax, Keyspace.clusterTombstonesMax)
    }

    public func hasAllTombstones(sinceMs: Int64) -> Bool { tombstones.droppedMs < sinceMs }
}
