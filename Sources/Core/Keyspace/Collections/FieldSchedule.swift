/// The next field expiry of each hash record: a heap with one entry per record, identified by the
/// hash of its key.
///
/// An entry may be too early, and its hash may be gone. It is never too late.
struct FieldSchedule {
    struct Entry {
        var dueMs: Int64
        var hash: UInt64
    }

    /// The bytes that one entry takes in the heap and in a dictionary, including spare capacity.
    static let entryBytes = 64
    /// The number of dictionaries. A single large one would stall the shard while it doubles.
    private static let partitionCount = 256

    private var heap: [Entry] = []
    private var indices: [[UInt64: Int]] = []
    private var rotation = 0

    var count: Int { heap.count }
    var first: Entry? { heap.first }

    func dueMs(of hash: UInt64) -> Int64? { index(of: hash).map { heap[$0].dueMs } }

    mutating func set(_ hash: UInt64, dueMs: Int64) {
        if indices.isEmpty { indices = Array(repeating: [:], count: Self.partitionCount) }
        let entry = Entry(dueMs: dueMs, hash: hash)
        if let known = index(of: hash) { return sift(entry, from: known) }
        heap.append(entry)
        sift(entry, from: heap.count - 1)
    }

    mutating func remove(_ hash: UInt64) {
        guard let index = index(of: hash) else { return }
        indices[Self.partition(of: hash)][hash] = nil
        let last = heap.removeLast()
        if index < heap.count { sift(last, from: index) }
        if heap.isEmpty, heap.capacity > Self.partitionCount { self = FieldSchedule() }
    }

    /// Returns the entries round-robin, so that the caller can find stale ones.
    mutating func nextInRotation() -> Entry? {
        guard !heap.isEmpty else { return nil }
        rotation = (rotation + 1) % heap.count
        return heap[rotation]
    }

    private static func partition(of hash: UInt64) -> Int { Int(hash % UInt64(partitionCount)) }

    private func index(of hash: UInt64) -> Int? {
        indices.isEmpty ? nil : indices[Self.partition(of: hash)][hash]
    }

    private mutating func sift(_ entry: Entry, from start: Int) {
        var index = start
        while index > 0, heap[(index - 1) / 2].dueMs > entry.dueMs {
            put(heap[(index - 1) / 2], at: index)
            index = (index - 1) / 2
        }
        while 2 * index + 1 < heap.count {
            var child = 2 * index + 1
            if child + 1 < heap.count, heap[child + 1].dueMs < heap[child].dueMs { child += 1 }
            guard heap[child].dueMs < entry.dueMs else { break }
            put(heap[child], at: index)
            index = child
        }
        put(entry, at: index)
    }

    private mutating func put(_ entry: Entry, at index: Int) {
        heap[index] = entry
        indices[Self.partition(of: entry.hash)][entry.hash] = index
    }
}
