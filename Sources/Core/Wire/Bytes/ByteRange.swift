public import Safety

/// The offset and length of some bytes in the buffer they were parsed from.
///
/// A parser returns ranges instead of copies or spans. A range is plain data, so a parsed head can
/// be kept in a connection slot, and the buffer may move before the range is used.
public struct ByteRange: Equatable, Sendable, BitwiseCopyable {
    public var start: UInt32
    public var count: UInt32

    @inlinable @inline(__always)
    public init(start: UInt32, count: UInt32) {
        self.start = start
        self.count = count
    }

    @inlinable @inline(__always)
    init(_ start: Int, upTo end: Int) {
        self.start = UInt32(truncatingIfNeeded: start)
        self.count = UInt32(truncatingIfNeeded: end &- start)
    }

    @inlinable public var end: UInt32 { start &+ count }
}

extension RawSpan {
    /// The bytes of `range`. A range outside this buffer is a bug in our code.
    @inlinable @inline(__always)
    @_lifetime(copy self)
    public func slice(_ range: ByteRange) -> RawSpan {
        invariant(
            Int(range.start) + Int(range.count) <= byteCount, "a byte range outside of its buffer")
        let bounds = unsafe Range(uncheckedBounds: (Int(range.start), Int(range.end)))
        return unsafe extracting(unchecked: bounds)
    }
}
