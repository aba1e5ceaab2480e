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
        count = unsafe span.withUnsafeMutableBufferPointer { buffer in
            var writer = unsafe ByteWriter(
                buffer.baseAddress.unsafelyUnwrapped, capacity: buffer.count)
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
    public mutating func prepareHead(contentLength: Int) -> Int {
        if contentLength != length { setContentLength(contentLength) }
        return countWithLength
    }

    /// Copies the head that `prepareHead` made. Mutating, so that the template is not copied first.
    @inlinable @unsafe @inline(__always)
    public mutating func copyPreparedHead(to destination: UnsafeMutableRawPointer) {
        let count = countWithLength
        unsafe withUnsafePointer(to: &text) {
            unsafe destination.copyMemory(from: $0, byteCount: count)
        }
    }

    @inline(never)
    @usableFromInline mutating func setContentLength(_ contentLength: Int) {
        length = contentLength
        var span = text.mutableSpan
        countWithLength = unsafe span.withUnsafeMutableBufferPointer { buffer in
            var writer = unsafe ByteWriter(
                buffer.baseAddress.unsafelyUnwrapped, capacity: buffer.count, count: count)
            writer.write(decimal: UInt64(truncatingIfNeeded: contentLength))
            return writer.count
        }
    }

    @inlinable @inline(__always)
    public mutating func write(contentLength: Int, into writer: inout ByteWriter) {
        let headCount = prepareHead(contentLength: contentLength)
        unsafe copyPreparedHead(to: writer.appendUninitialized(headCount))
    }
}
