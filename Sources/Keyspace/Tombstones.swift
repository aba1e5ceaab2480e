import Invariant

/// The deleted keys whose versions are still remembered, oldest first.
///
/// A tombstone preserves a key's version after a delete, and keeps a late old write from bringing
/// the key back. Tombstones are limited by age and by count, so endless creating and deleting costs
/// a fixed amount of memory. At the count limit the oldest is dropped, and its key restarts at
/// version 1.
@safe
struct Tombstones: ~Copyable {
    struct Entry {
        var hash: UInt64
        var stamp: Stamp
        /// When the key was deleted or expired.
        var sinceMs: Int64
    }

    var entriesMax: Int
    private var entries: UnsafeMutablePointer<Entry>
    private var capacity = 64
    private var first = 0
    private(set) var count = 0

    init(entriesMax: Int) {
        self.entriesMax = max(1, entriesMax)
        unsafe entries = .allocate(capacity: capacity)
    }

    deinit { unsafe entries.deallocate() }

    var bytes: Int { capacity * MemoryLayout<Entry>.stride }

    var isFull: Bool { count >= entriesMax }

    var oldest: Entry? {
        count == 0 ? nil : unsafe entries[first]
    }

    mutating func append(_ entry: Entry) {
        invariant(count < entriesMax, "a tombstone was added to a full list")
        if count == capacity { grow() }
        unsafe entries[(first + count) & (capacity - 1)] = entry
        count += 1
    }

    mutating func dropOldest() {
        first = (first + 1) & (capacity - 1)
        count -= 1
    }

    private mutating func grow() {
        let larger = UnsafeMutablePointer<Entry>.allocate(capacity: capacity * 2)
        for place in 0..<count {
            unsafe larger[place] = unsafe entries[(first + place) & (capacity - 1)]
        }
        unsafe entries.deallocate()
        unsafe entries = unsafe larger
        capacity *= 2
        first = 0
    }
}
