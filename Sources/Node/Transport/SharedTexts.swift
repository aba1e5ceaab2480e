import Keyspace

/// Long texts that a shard has made of its records a moment ago. The next client that reads the same
/// record gets the same bytes. A text that no reply refers to any more is dropped at the next check.
@safe struct SharedTexts {
    /// What the text contains.
    enum Form: UInt8 {
        /// The record's JSON, as HTTP shows it.
        case record
        /// The record's value alone.
        case value
        /// The record's value as a RESP reply.
        case bulk
        /// An event with the record, as a stream sends it: see `LongEvent`.
        case event
        case initialEvent
        /// An event that a client missed. `stamp` is the number of the change.
        case change
    }

    struct Name: Equatable {
        let form: Form
        let table: TableNumber
        let hash: UInt64
        /// Changes whenever the record changes.
        let stamp: UInt64
    }

    /// The most texts in the cache. Further texts are rendered, but not shared.
    private static let countMax = 256
    /// The time between two checks for texts that are not used any more.
    static let keptMs: UInt64 = 50

    private var texts: [(name: Name, bytes: SharedBytes)] = []
    /// The lengths of recent texts, also of those that were only measured.
    private var lengths = [(name: Name, count: Int)?](repeating: nil, count: 64)
    private(set) var dueMs: UInt64 = 0

    var isEmpty: Bool { texts.isEmpty }

    func find(_ name: Name) -> SharedBytes? { texts.first { $0.name == name }?.bytes }

    func length(of name: Name) -> Int? {
        guard let known = lengths[place(of: name)], known.name == name else { return nil }
        return known.count
    }

    mutating func note(length: Int, of name: Name) { lengths[place(of: name)] = (name, length) }

    private func place(of name: Name) -> Int {
        Int((name.hash &+ UInt64(name.form.rawValue)) % UInt64(lengths.count))
    }

    mutating func add(_ name: Name, _ bytes: SharedBytes, nowMs: UInt64) {
        // Many long writes in a moment must not fill the memory for clients with their replies.
        if !texts.isEmpty { dropUnused(nowMs: nowMs) }
        guard texts.count < Self.countMax else { return }
        if texts.isEmpty { dueMs = nowMs + Self.keptMs }
        texts.append((name, bytes))
    }

    mutating func dropUnused(nowMs: UInt64) {
        dueMs = nowMs + Self.keptMs
        texts = texts.indices.compactMap { place in
            isKnownUniquelyReferenced(&texts[place].bytes) ? nil : texts[place]
        }
    }
}
