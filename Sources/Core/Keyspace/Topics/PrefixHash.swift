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
    public init(_ hasher: KeyHash, _ table: TableNumber) {
        secret0 = hasher.secret2
        secret1 = hasher.secret1
        state = KeyHash.foldedMultiply(hasher.secret0 ^ UInt64(table), hasher.secret1)
    }

    public init(_ hasher: KeyHash, table: TableNumber, prefix: RawSpan) {
        self.init(hasher, table)
        for index in 0..<prefix.count { add(prefix[index]) }
    }

    /// Extends the hashed prefix by one byte.
    @inline(__always)
    public mutating func add(_ byte: UInt8) {
        state = KeyHash.foldedMultiply(state ^ UInt64(byte) ^ secret0, secret1)
    }

    public var value: UInt64 { state }
}

/// The prefix lengths that have subscribers in each table, and the number of topics of each length.
///
/// Only tables with such topics take memory. One load shows that a table has none.
struct PrefixLengths {
    private static let lengths = Key.bytesMax + 1
    private static let wordCount = (lengths + 63) / 64

    private struct Table {
        /// One bit for each length that a topic has.
        var bits = [UInt64](repeating: 0, count: PrefixLengths.wordCount)
        /// How many topics of each length there are.
        var counts: [Int: Int] = [:]
    }

    /// For each table number: its index in `used` plus one, or 0 if it has no prefix subscriptions.
    private var indices: [UInt32] = []
    private var used: [Table] = []
    private var free: [Int] = []

    @inline(__always)
    func hasPrefixes(in table: TableNumber) -> Bool {
        Int(table) < indices.count && indices[Int(table)] != 0
    }

    mutating func add(_ table: TableNumber, length: Int) {
        while indices.count <= table { indices.append(0) }
        if indices[Int(table)] == 0 {
            let index: Int
            if let last = free.popLast() {
                index = last
            } else {
                index = used.count
                used.append(Table())
            }
            indices[Int(table)] = UInt32(index + 1)
        }
        let index = Int(indices[Int(table)]) - 1
        used[index].counts[length, default: 0] += 1
        used[index].bits[length >> 6] |= 1 << UInt64(length & 63)
    }

    mutating func remove(_ table: TableNumber, length: Int) {
        invariant(hasPrefixes(in: table), "a prefix nobody listens to is given up")
        let index = Int(indices[Int(table)]) - 1
        let left = used[index].counts[length, default: 0] - 1
        used[index].counts[length] = left > 0 ? left : nil
        if left == 0 { used[index].bits[length >> 6] &= ~(1 << UInt64(length & 63)) }
        if used[index].counts.isEmpty {
            used[index].counts = [:]
            indices[Int(table)] = 0
            free.append(index)
        }
    }

    /// The shortest subscribed prefix length in `length...limit`.
    @inline(__always)
    func nextLength(in table: TableNumber, from length: Int, through limit: Int) -> Int? {
        let bitmap = used[Int(indices[Int(table)]) - 1].bits
        var word = length >> 6
        guard word < Self.wordCount else { return nil }
        var bits = bitmap[word] & (UInt64.max << UInt64(length & 63))
        while bits == 0 {
            word += 1
            guard word < Self.wordCount, word << 6 <= limit else { return nil }
            bits = bitmap[word]
        }
        let found = word << 6 + bits.trailingZeroBitCount
        return found <= limit ? found : nil
    }

}
