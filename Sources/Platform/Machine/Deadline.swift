/// The earlier of two times. nil means never.
@inlinable @inline(__always)
public func earlier(_ one: UInt64?, _ other: UInt64?) -> UInt64? {
    guard let other else { return one }
    return min(one ?? other, other)
}
