/// How far one shard has listed a prefix of a spread table for a subscriber. The shard lists the
/// groups of one source after those of another, each in the order of their keys.
public struct ListPosition: Equatable, Sendable, BitwiseCopyable {
    // Messages between shards are aligned to eight bytes, and a `GroupSet` needs sixteen.
    private var leftLow, leftHigh, currentLow, currentHigh: UInt64

    public init(left: GroupSet, current: GroupSet = []) {
        (leftLow, leftHigh) = Self.split(left)
        (currentLow, currentHigh) = Self.split(current)
    }

    /// The groups that are not listed to their end.
    public var left: GroupSet { Self.join(low: leftLow, high: leftHigh) }
    /// Those of them that are listed up to some key.
    public var current: GroupSet { Self.join(low: currentLow, high: currentHigh) }

    /// The position after the last page of the current groups.
    public var finishingCurrent: ListPosition { ListPosition(left: left.subtracting(current)) }

    /// Whether the subscriber has got a key's state, and so needs its changes.
    public func hasListed(_ key: some Sequence<UInt8>, in group: Int, after: [UInt8]) -> Bool {
        !left.has(group) || current.has(group) && !after.lexicographicallyPrecedes(key)
    }

    /// Whether the subscriber may have got anything of these groups.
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
