import Safety

/// The target of a subscription: one key, or all keys of a table that begin with a prefix. The
/// empty prefix is the whole table.
public struct Topic: Sendable {
    public let table: TableNumber
    public let isKey: Bool
    /// `KeyHash` of a key, `PrefixHash` of a prefix.
    public let hash: UInt64
    /// The key, or the prefix.
    public let key: [UInt8]

    public init(_ table: TableNumber, isKey: Bool, hash: UInt64, _ key: [UInt8]) {
        self.table = table
        self.isKey = isKey
        self.hash = hash
        self.key = key
    }

    public init(_ table: TableNumber, isKey: Bool, _ key: [UInt8], hasher: KeyHash) {
        let hash =
            isKey
            ? hasher.hash(table, key.bytes)
            : PrefixHash(hasher, table: table, prefix: key.bytes).value
        self.init(table, isKey: isKey, hash: hash, key)
    }

    /// Whether the topic matches this key.
    public func matches(table: TableNumber, hash: UInt64, key other: RawSpan) -> Bool {
        guard table == self.table else { return false }
        guard isKey else { return other.begins(with: key.bytes) }
        return hash == self.hash && other.equals(key.bytes)
    }

    /// Marks a single-key topic. It is stored in place of the prefix length.
    static let keyMark: UInt16 = 0xFFFF

    var mark: UInt16 { isKey ? Topic.keyMark : UInt16(key.count) }
}

/// A set of shards. Its capacity is the number of placement groups.
public struct ShardSet: Equatable, Sendable, BitwiseCopyable {
    public static let shardsMax = 128

    private var low: UInt64 = 0
    private var high: UInt64 = 0

    public init() {}

    public var isEmpty: Bool { low | high == 0 }
    public var count: Int { low.nonzeroBitCount + high.nonzeroBitCount }

    public func contains(_ shard: Int) -> Bool {
        (shard < 64 ? low >> UInt64(shard) : high >> UInt64(shard - 64)) & 1 != 0
    }

    public mutating func insert(_ shard: Int) {
        if shard < 64 { low |= 1 << UInt64(shard) } else { high |= 1 << UInt64(shard - 64) }
    }

    public mutating func remove(_ shard: Int) {
        if shard < 64 { low &= ~(1 << UInt64(shard)) } else { high &= ~(1 << UInt64(shard - 64)) }
    }

    public mutating func formUnion(_ other: ShardSet) {
        low |= other.low
        high |= other.high
    }

    /// Takes the lowest shard out; nil when none is left.
    public mutating func popFirst() -> Int? {
        if low != 0 {
            let shard = low.trailingZeroBitCount
            low &= low - 1
            return shard
        }
        guard high != 0 else { return nil }
        let shard = high.trailingZeroBitCount
        high &= high - 1
        return shard + 64
    }
}
