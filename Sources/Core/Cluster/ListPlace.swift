/// How far one shard has listed a prefix of a spread table for a subscriber. The shard lists the
/// groups of one source after those of another, each in the order of their keys.
public struct ListPlace: Equatable, Sendable, BitwiseCopyable {
    // Messages between shards are aligned to eight bytes, and a `GroupSet` needs sixteen.
    private var leftLow, leftHigh, currentLow, currentHigh: UInt64

    public init(left: GroupSet, current: GroupSet = []) {
        (leftLow, leftHigh) = Self.halves(left)
        (currentLow, currentHigh) = Self.halves(current)
    }

    /// The groups that are not listed to their end.
    public var left: GroupSet { Self.whole(leftLow, leftHigh) }
    /// Those of them that are listed up to some key.
    public var current: GroupSet { Self.whole(currentLow, currentHigh) }

    /// The place after the last page of the current groups.
    public var finishingCurrent: ListPlace { ListPlace(left: left.subtracting(current)) }

    /// Whether the subscriber has got a key's state, and so needs its changes.
    public func hasListed(_ key: some Sequence<UInt8>, in group: Int, after: [UInt8]) -> Bool {
        !left.has(group) || current.has(group) && !after.lexicographicallyPrecedes(key)
    }

    /// Whether the subscriber may have got anything of these groups.
    public func hasBegun(_ groups: GroupSet) -> Bool {
        !groups.isSubset(of: left.subtracting(current))
    }

    private static func halves(_ groups: GroupSet) -> (UInt64, UInt64) {
        (UInt64(truncatingIfNeeded: groups.rawValue), UInt64(groups.rawValue >> 64))
    }

    private static func whole(_ low: UInt64, _ high: UInt64) -> GroupSet {
        GroupSet(rawValue: UInt128(high) << 64 | UInt128(low))
    }
}
