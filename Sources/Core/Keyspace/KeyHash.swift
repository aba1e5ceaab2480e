public import Safety
/// The hash of a table and a key, keyed by a secret seed.
///
/// Without the seed, an attacker can't choose keys that collide. Each step multiplies two words,
/// both mixed with secret material, to 128 bits and folds the halves together, so every bit of the
/// key reaches every bit of the hash. A short key costs about 30 instructions; SipHash-1-3 about
/// four times as many, which would be half of a GET.
public struct KeyHash: Sendable, BitwiseCopyable {
    @usableFromInline let secret0: UInt64
    @usableFromInline let secret1: UInt64
    @usableFromInline let secret2: UInt64

    /// All shards of a node must use the same seed, because one shard hashes a key and another
    /// looks it up.
    public init(seed: UInt64) {
        var state = seed
        func nextRandom() -> UInt64 {
            state &+= 0x9E37_79B9_7F4A_7C15
            var mixed = (state ^ state >> 30) &* 0xBF58_476D_1CE4_E5B9
            mixed = (mixed ^ mixed >> 27) &* 0x94D0_49BB_1331_11EB
            return mixed ^ mixed >> 31
        }
        secret0 = nextRandom() | 1
        secret1 = nextRandom() | 1
        secret2 = nextRandom() | 1
    }

    @inlinable @inline(__always)
    static func foldedMultiply(_ one: UInt64, _ other: UInt64) -> UInt64 {
        let product = one.multipliedFullWidth(by: other)
        return product.high ^ product.low
    }

    @inlinable @inline(__always)
    public func hash(_ table: TableNumber, _ key: RawSpan) -> UInt64 {
        let count = key.count
        var state = KeyHash.foldedMultiply(
            secret0 ^ UInt64(table), secret2 ^ UInt64(truncatingIfNeeded: count))
        let first: UInt64
        let last: UInt64
        if count >= 8 {
            var offset = 0
            while count - offset > 16 {
                state = KeyHash.foldedMultiply(
                    key.integer(at: offset) ^ secret1, key.integer(at: offset + 8) ^ state)
                offset += 16
            }
            // The last sixteen bytes or fewer; they may overlap bytes already hashed.
            first = key.integer(at: count >= 16 ? count - 16 : 0)
            last = key.integer(at: count - 8)
        } else if count >= 4 {
            first = UInt64(key.integer(at: 0, as: UInt32.self))
            last = UInt64(key.integer(at: count - 4, as: UInt32.self))
        } else if count > 0 {
            first = UInt64(key[0])
            last = UInt64(key[count >> 1]) << 8 | UInt64(key[count - 1])
        } else {
            first = 0
            last = 0
        }
        state = KeyHash.foldedMultiply(first ^ secret1, last ^ state)
        return KeyHash.foldedMultiply(state ^ secret2, secret0)
    }
}
