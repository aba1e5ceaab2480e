/// How far one shard has come in sending a subscriber the present records under a prefix of a
/// spread table. The groups come from several sources (see `FeedRouter`). The shard lists one
/// source's groups at a time, in the order of their keys.
public struct ListPosition: Equatable, Sendable, BitwiseCopyable {
    // Each `GroupSet` is stored as two halves. It would need an alignment of sixteen bytes, and
    // messages between shards are aligned to only eight.
    private var leftLow, leftHigh, currentLow, currentHigh: UInt64

    public init(left: GroupSet, current: GroupSet = []) {
        (leftLow, leftHigh) = Self.split(left)
        (currentLow, currentHigh) = Self.split(current)
    }

    /// The groups that are not completely listed yet.
    public var left: GroupSet { Self.join(low: leftLow, high: leftHigh) }
    /// The groups of `left` that are being listed now, and so are done up to some key.
    public var current: GroupSet { Self.join(low: currentLow, high: currentHigh) }

    /// The position after the last page of the current groups.
    public var finishingCurrent: ListPosition { ListPosition(left: left.subtracting(current)) }

    /// Whether the listing has passed a key, so that the subscriber needs its changes from now on.
    /// `after` is the last key that was listed in the current groups.
    public func hasListed(_ key: some Sequence<UInt8>, in group: Int, after: [UInt8]) -> Bool {
        !left.has(group) || current.has(group) && !after.lexicographicallyPrecedes(key)
    }

    /// Whether the subscriber may already have received a record of these groups.
    public func hasBegunListing(_ groups: GroupSet) -> Bool {
        !groups.isSubset(of: left.subtracting(current))
    }

    private static func split(_ groups: GroupSet) -> (UInt64, UInt64) {
        (UInt64(truncatingIfNeeded: groups.rawValue), UInt64(groups.rawValue >> 64))
    }

    private static func join(low: UInt64, high: UInt64) -> GroupSet {
        GroupSet(rawValue: UInt128(high) << 64 | UInt128(low))
    }
}
