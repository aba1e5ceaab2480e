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
    private static let parts = 256

    private var heap: [Entry] = []
    private var places: [[UInt64: Int]] = []
    private var rotation = 0

    var count: Int { heap.count }
    var first: Entry? { heap.first }

    func dueMs(of hash: UInt64) -> Int64? { place(of: hash).map { heap[$0].dueMs } }

    mutating func set(_ hash: UInt64, dueMs: Int64) {
        if places.isEmpty { places = Array(repeating: [:], count: Self.parts) }
        let entry = Entry(dueMs: dueMs, hash: hash)
        if let known = place(of: hash) { return settle(entry, from: known) }
        heap.append(entry)
        settle(entry, from: heap.count - 1)
    }

    mutating func remove(_ hash: UInt64) {
        guard let place = place(of: hash) else { return }
        places[Self.part(hash)][hash] = nil
        let last = heap.removeLast()
        if place < heap.count { settle(last, from: place) }
        if heap.isEmpty, heap.capacity > Self.parts { self = FieldSchedule() }
    }

    /// Returns the entries round-robin, so that the caller can find stale ones.
    mutating func nextInRotation() -> Entry? {
        guard !heap.isEmpty else { return nil }
        rotation = (rotation + 1) % heap.count
        return heap[rotation]
    }

    private static func part(_ hash: UInt64) -> Int { Int(hash % UInt64(parts)) }

    private func place(of hash: UInt64) -> Int? {
        places.isEmpty ? nil : places[Self.part(hash)][hash]
    }

    private mutating func settle(_ entry: Entry, from start: Int) {
        var place = start
        while place > 0, heap[(place - 1) / 2].dueMs > entry.dueMs {
            put(heap[(place - 1) / 2], at: place)
            place = (place - 1) / 2
        }
        while 2 * place + 1 < heap.count {
            var child = 2 * place + 1
            if child + 1 < heap.count, heap[child + 1].dueMs < heap[child].dueMs { child += 1 }
            guard heap[child].dueMs < entry.dueMs else { break }
            put(heap[child], at: place)
            place = child
        }
        put(entry, at: place)
    }

    private mutating func put(_ entry: Entry, at place: Int) {
        heap[place] = entry
        places[Self.part(entry.hash)][entry.hash] = place
    }
}
