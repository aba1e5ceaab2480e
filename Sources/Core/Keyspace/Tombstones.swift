import Safety

/// The deleted keys whose versions are still remembered, oldest first.
///
/// A tombstone preserves a key's version after a delete, and keeps a late old write from bringing
/// the key back. Tombstones are limited by age, count and bytes, so endless creating and
/// deleting costs a fixed amount of memory. At a limit the oldest is dropped, and its key restarts
/// at version 1.
///
/// It is safe because it owns its entries, and masks each index.
@safe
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

    private static let capacityMin = 64

    var entriesMax: Int
    private var bytesLeft: Int
    private var entries: UnsafeMutablePointer<Entry>
    private var capacity = capacityMin
    private var first = 0
    private(set) var count = 0
    /// The time of the newest one that was dropped.
    private(set) var droppedMs = Int64.min

    init(entriesMax: Int, bytesMax: Int) {
        bytesLeft = max(1, bytesMax)
        self.entriesMax = max(1, entriesMax)
        unsafe entries = .allocate(capacity: capacity)
    }

    deinit { unsafe entries.deallocate() }

    var bytes: Int { capacity * MemoryLayout<Entry>.stride }

    var isFull: Bool { count >= entriesMax || bytesLeft <= 0 }

    var oldest: Entry? {
        count == 0 ? nil : unsafe entries[first]
    }

    mutating func append(_ entry: Entry) {
        invariant(count < entriesMax, "a tombstone was added to a full list")
        if count == capacity { resize(to: capacity * 2) }
        unsafe entries[(first + count) & (capacity - 1)] = entry
        count += 1
        bytesLeft -= entry.bytes
    }

    mutating func dropOldest() {
        invariant(count > 0, "a tombstone was dropped from an empty list")
        droppedMs = unsafe entries[first].sinceMs
        bytesLeft += unsafe entries[first].bytes
        first = (first + 1) & (capacity - 1)
        count -= 1
        if count < capacity / 4, capacity > Self.capacityMin { resize(to: capacity / 2) }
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
