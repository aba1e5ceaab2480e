public import Keyspace
public import Wire

/// Runs a `ManyKeysParser` to its end, one item at a time, and finds the keys that the body
/// repeats.
///
/// If members have the same name, the last one counts, as in nearly every JSON parser (RFC 8259
/// section 4 leaves it open). A caller that skips the overridden items writes each key once.
public struct ManyKeysValidator {
    public enum Step: Equatable {
        case item, end
        case refused(ManyKeysParser.Refusal)
    }

    private typealias Item = (hash: UInt64, key: Range<Int>)

    public private(set) var parser: ManyKeysParser
    /// For each item so far, whether a later one has the same key.
    public private(set) var isOverridden: [Bool] = []
    private var items: [Item] = []
    /// A slot is zero, or the position of a key's latest item plus one. At least half stay zero.
    private var slots = [UInt32](repeating: 0, count: 16)

    public init(_ parser: ManyKeysParser) { self.parser = parser }

    /// The memory that the check holds between two steps.
    public var memoryBytes: Int {
        slots.count * MemoryLayout<UInt32>.stride + items.capacity * MemoryLayout<Item>.stride
            + isOverridden.capacity
    }

    /// Each call must get the same body.
    public mutating func next(in body: RawSpan, hashing: KeyHash, scratch: ByteWriter) -> Step {
        switch parser.next(in: body, scratch: scratch) {
        case .end: return .end
        case .refused(let refusal): return .refused(refusal)
        case .item(let key, _):
            recordKey(key, in: body, hash: hashing.hash(0, key))
            return .item
        }
    }

    private mutating func recordKey(_ key: RawSpan, in body: RawSpan, hash: UInt64) {
        if 2 * items.count >= slots.count { growSlots() }
        let slotMask = slots.count - 1
        var slot = Int(truncatingIfNeeded: hash) & slotMask
        while slots[slot] != 0 {
            let position = Int(slots[slot]) - 1
            let item = items[position]
            if item.hash == hash, JSONString.decodes(body.extracting(item.key), to: key) {
                isOverridden[position] = true
                break
            }
            slot = (slot + 1) & slotMask
        }
        items.append((hash, parser.keyRange))
        isOverridden.append(false)
        slots[slot] = UInt32(items.count)
    }

    private mutating func growSlots() {
        slots = [UInt32](repeating: 0, count: 2 * slots.count)
        let slotMask = slots.count - 1
        for position in items.indices where !isOverridden[position] {
            var slot = Int(truncatingIfNeeded: items[position].hash) & slotMask
            while slots[slot] != 0 { slot = (slot + 1) & slotMask }
            slots[slot] = UInt32(position + 1)
        }
    }
}
