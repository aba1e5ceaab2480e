import Safety

/// Walks the items of a query, `name=value` between ampersands, without copying them.
///
/// Names may repeat, and order is kept. An item without `=` is marked and has an empty value. Empty
/// items, as in `a&&b`, are skipped. Nothing is decoded here: an encoded `&` or `=` is part of its
/// item.
public struct QueryItems: Sendable, BitwiseCopyable {
    /// Ranges count from the same byte as the query's range does.
    public struct Item: Equatable, Sendable, BitwiseCopyable {
        public var name: ByteRange
        public var value: ByteRange
        public var hasValue: Bool
    }

    @usableFromInline var next: Int
    @usableFromInline let end: Int

    @inlinable
    public init(_ query: ByteRange) {
        next = Int(query.start)
        end = Int(query.end)
    }

    /// Whether no bytes are left.
    @inlinable public var isEmpty: Bool { next >= end }

    public mutating func next(in bytes: RawSpan) -> Item? {
        invariant(end <= bytes.byteCount, "a query outside of its buffer")
        while next < end, bytes.byte(next) == 0x26 { next &+= 1 }
        guard next < end else { return nil }
        let start = next
        let stop = ByteScan.firstIndex(of: 0x26, or: 0x3D, in: bytes, from: start, to: end)
        guard stop < end, bytes.byte(stop) == 0x3D else {
            next = stop &+ 1
            return Item(
                name: ByteRange(start, upTo: stop), value: ByteRange(stop, upTo: stop),
                hasValue: false)
        }
        let valueEnd = ByteScan.firstIndex(of: 0x26, or: 0x26, in: bytes, from: stop &+ 1, to: end)
        next = valueEnd &+ 1
        return Item(
            name: ByteRange(start, upTo: stop), value: ByteRange(stop &+ 1, upTo: valueEnd),
            hasValue: true)
    }
}
