import Safety

/// Hashes all prefixes of a key incrementally.
///
/// A change looks up one topic for each prefix length that has subscribers in its table. Hashing
/// each prefix from its start would cost the square of the key's length; this hash goes on from one
/// byte to the next, a multiplication each. It is seeded as `KeyHash` is, so nobody can choose
/// prefixes that collide.
public struct PrefixHash: Sendable, BitwiseCopyable {
    private var state: UInt64
    private let secret0: UInt64
    private let secret1: UInt64

    /// The hash of the empty prefix: of the table as a whole.
    public init(_ hashing: KeyHash, _ table: TableNumber) {
        secret0 = hashing.secret2
        secret1 = hashing.secret1
        state = KeyHash.fold(hashing.secret0 ^ UInt64(table), hashing.secret1)
    }

    public init(_ hashing: KeyHash, _ table: TableNumber, _ prefix: RawSpan) {
        self.init(hashing, table)
        for place in 0..<prefix.count { add(prefix[place]) }
    }

    /// Extends the hashed prefix by one byte.
    @inline(__always)
    public mutating func add(_ byte: UInt8) {
        state = KeyHash.fold(state ^ UInt64(byte) ^ secret0, secret1)
    }

    public var value: UInt64 { state }
}

/// The prefix lengths that have subscribers in each table, and the number of topics of each length.
///
/// Only tables with such topics take memory. One load shows that a table has none.
struct PrefixLengths {
    private static let lengths = Key.bytesMax + 1
    private static let words = (lengths + 63) / 64

    private struct Table {
        /// One bit for each length that a topic has.
        var bits = [UInt64](repeating: 0, count: PrefixLengths.words)
        /// How many topics of each length there are.
        var counts: [Int: Int] = [:]
    }

    /// For each table number: its index in `used` plus one, or 0 if it has no prefix subscriptions.
    private var places: [UInt32] = []
    private var used: [Table] = []
    private var free: [Int] = []

    @inline(__always)
    func has(_ table: TableNumber) -> Bool {
        Int(table) < places.count && places[Int(table)] != 0
    }

    mutating func add(_ table: TableNumber, length: Int) {
        while places.count <= table { places.append(0) }
        if places[Int(table)] == 0 {
            let place: Int
            if let last = free.popLast() {
                place = last
            } else {
                place = used.count
                used.append(Table())
            }
            places[Int(table)] = UInt32(place + 1)
        }
        let place = Int(places[Int(table)]) - 1
        used[place].counts[length, default: 0] += 1
        used[place].bits[length >> 6] |= 1 << UInt64(length & 63)
    }

    mutating func remove(_ table: TableNumber, length: Int) {
        invariant(has(table), "a prefix nobody listens to is given up")
        let place = Int(places[Int(table)]) - 1
        let left = used[place].counts[length, default: 0] - 1
        used[place].counts[length] = left > 0 ? left : nil
        if left == 0 { used[place].bits[length >> 6] &= ~(1 << UInt64(length & 63)) }
        if used[place].counts.isEmpty {
            used[place].counts = [:]
            places[Int(table)] = 0
            free.append(place)
        }
    }

    /// The shortest subscribed prefix length in `length...most`.
    @inline(__always)
    func next(_ table: TableNumber, from length: Int, to most: Int) -> Int? {
        let bitmap = used[Int(places[Int(table)]) - 1].bits
        var word = length >> 6
        guard word < Self.words else { return nil }
        var bits = bitmap[word] & (UInt64.max << UInt64(length & 63))
        while bits == 0 {
            word += 1
            guard word < Self.words, word << 6 <= most else { return nil }
            bits = bitmap[word]
        }
        let found = word << 6 + bits.trailingZeroBitCount
        return found <= most ? found : nil
    }

}
