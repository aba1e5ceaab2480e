import Keyspace

/// A set of the 128 groups into which the keys are divided (see `Placement`), with one bit for
/// each.
public struct GroupSet: Hashable, Sendable, Sequence, ExpressibleByArrayLiteral {
    public var rawValue: UInt128

    public init(rawValue: UInt128) { self.rawValue = rawValue }

    public init(arrayLiteral groups: Int...) {
        rawValue = 0
        for group in groups { insert(group: group) }
    }

    public init(group: Int) { rawValue = 1 << UInt128(group) }

    public init(where isMember: (Int) -> Bool) {
        rawValue = 0
        for group in 0..<Slot.groups where isMember(group) { insert(group: group) }
    }

    public static var all: GroupSet { GroupSet(rawValue: .max) }

    public var count: Int { rawValue.nonzeroBitCount }

    public var isEmpty: Bool { rawValue == 0 }

    public func union(_ other: Self) -> Self { Self(rawValue: rawValue | other.rawValue) }
    public func intersection(_ other: Self) -> Self { Self(rawValue: rawValue & other.rawValue) }
    public func subtracting(_ other: Self) -> Self { Self(rawValue: rawValue & ~other.rawValue) }
    public func isSubset(of other: Self) -> Bool { subtracting(other).isEmpty }

    public mutating func formUnion(_ other: Self) { self = union(other) }
    public mutating func subtract(_ other: Self) { self = subtracting(other) }

    public func has(_ group: Int) -> Bool { rawValue >> UInt128(group) & 1 == 1 }
    public func has(slot: UInt16) -> Bool { has(Slot.group(of: slot)) }

    public mutating func insert(group: Int) { formUnion(GroupSet(group: group)) }
    public mutating func remove(group: Int) { subtract(GroupSet(group: group)) }

    /// Yields the groups in ascending order.
    public struct Iterator: IteratorProtocol {
        var left: UInt128

        public mutating func next() -> Int? {
            guard left != 0 else { return nil }
            defer { left &= left - 1 }
            return left.trailingZeroBitCount
        }
    }

    public func makeIterator() -> Iterator { Iterator(left: rawValue) }
}
