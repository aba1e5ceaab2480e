public import Keyspace

/// Long texts that a shard has made of its records a moment ago. The next client that reads the same
/// record gets the same bytes. A text that no reply refers to any more is dropped at the next check.
public struct SharedTexts {
    /// What the text contains.
    public enum Form: UInt8 {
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
        /// The event of a log's entry.
        case entry
        /// The entries of a read of the Durable Streams protocol.
        case batch
    }

    public struct Name: Equatable {
        public let form: Form
        public let table: TableNumber
        public let hash: UInt64
        /// Changes whenever the record changes.
        public let stamp: UInt64

        public init(form: Form, table: TableNumber, hash: UInt64, stamp: UInt64) {
            self.form = form
            self.table = table
            self.hash = hash
            self.stamp = stamp
        }
    }

    /// The most texts in the cache. Further texts are rendered, but not shared.
    private static let countMax = 256
    /// The time between two checks for texts that are not used any more.
    @inlinable public static var keptMs: UInt64 { 50 }

    @usableFromInline var texts: [(name: Name, bytes: SharedBytes)] = []
    /// The lengths of recent texts, also of those that were only measured.
    private var lengths = [(name: Name, count: Int)?](repeating: nil, count: 64)
    public private(set) var dueMs: UInt64 = 0

    @inlinable
    public var isEmpty: Bool { texts.isEmpty }

    public func find(_ name: Name) -> SharedBytes? { texts.first { $0.name == name }?.bytes }

    public func length(of name: Name) -> Int? {
        guard let known = lengths[lengthSlot(of: name)], known.name == name else { return nil }
        return known.count
    }

    public mutating func record(length: Int, of name: Name) {
        lengths[lengthSlot(of: name)] = (name, length)
    }

    private func lengthSlot(of name: Name) -> Int {
        Int((name.hash &+ UInt64(name.form.rawValue)) % UInt64(lengths.count))
    }

    public mutating func add(_ name: Name, _ bytes: SharedBytes, nowMs: UInt64) {
        // Many long writes in a moment must not fill the memory for clients with their replies.
        if !texts.isEmpty { dropUnused(nowMs: nowMs) }
        guard texts.count < Self.countMax else { return }
        if texts.isEmpty { dueMs = nowMs + Self.keptMs }
        texts.append((name, bytes))
    }

    public mutating func dropUnused(nowMs: UInt64) {
        dueMs = nowMs + Self.keptMs
        texts = texts.indices.compactMap { index in
            isKnownUniquelyReferenced(&texts[index].bytes) ? nil : texts[index]
        }
    }
}
