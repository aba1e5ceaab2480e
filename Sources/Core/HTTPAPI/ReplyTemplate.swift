public import Wire

/// The head of a successful reply with JSON on a connection that stays open, up to the value of
/// Content-Length.
public struct ReplyTemplate {
    @usableFromInline var text: InlineArray<128, UInt8>
    private var count: Int
    /// The Content-Length of the previous reply, which `text` still contains.
    @usableFromInline var length = -1
    @usableFromInline var countWithLength = 0

    public init(_ status: HTTPStatus, date: HTTPDate) {
        text = InlineArray(repeating: 0)
        count = 0
        var span = text.mutableSpan
        count = unsafe span.withUnsafeMutableBufferPointer { place in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            HTTPReplyHead.writeStatusAndCommonFields(
                status, keepAlive: true, date: date, into: &writer)
            HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
            HTTPReplyHead.writeFieldName("Content-Length", into: &writer)
            return writer.count
        }
    }

    /// Prepares the head for a body of this length and returns the size of the head. As with
    /// `HTTPReplyHead`, the line with the length has no line end yet.
    ///
    /// Successive replies often have the same length, so the text keeps the last one.
    @inlinable @inline(__always)
    public mutating func prepare(contentLength: Int) -> Int {
        if contentLength != length { keep(contentLength) }
        return countWithLength
    }

    /// Copies the head that `prepare` made. Mutating, so that the template is not copied first.
    @inlinable @unsafe @inline(__always)
    public mutating func copyPrepared(to place: UnsafeMutableRawPointer) {
        let count = countWithLength
        unsafe withUnsafePointer(to: &text) { unsafe place.copyMemory(from: $0, byteCount: count) }
    }

    @inline(never)
    @usableFromInline mutating func keep(_ contentLength: Int) {
        length = contentLength
        var span = text.mutableSpan
        countWithLength = unsafe span.withUnsafeMutableBufferPointer { place in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count, count: count)
            writer.write(decimal: UInt64(truncatingIfNeeded: contentLength))
            return writer.count
        }
    }

    @inlinable @inline(__always)
    public mutating func write(contentLength: Int, into writer: inout ByteWriter) {
        let headCount = prepare(contentLength: contentLength)
        unsafe copyPrepared(to: writer.appendUninitialized(headCount))
    }
}
