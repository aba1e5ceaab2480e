public import Safety

/// Writes the head of a reply: the status line, `Date`, `Connection` and the content fields.
///
/// `write` writes the whole head of a common reply. For more fields, call
/// `writeStatusAndCommonFields`, `writeField` and `writeEnd`. A reply to HEAD is the same head
/// without the body. The caller must reserve `bytesMax` plus space for its own fields.
public enum HTTPReplyHead {
    /// The most bytes `write` needs, without the content type's value: the longest status line
    /// (50), Connection (24), Date (37), Content-Type's name (16), Content-Length (38), the end
    /// (2).
    public static let bytesMax = 192

    /// A whole head of a reply whose length is known.
    ///
    /// `minorVersion` is the request's. An HTTP/1.0 client needs an explicit keep-alive field.
    @inlinable @inline(__always)
    public static func write(
        _ status: HTTPStatus, contentType: StaticString, contentLength: Int, keepAlive: Bool,
        minorVersion: UInt8 = 1, date: HTTPDate, into writer: inout ByteWriter
    ) {
        writeStatusAndCommonFields(
            status, keepAlive: keepAlive, minorVersion: minorVersion, date: date, into: &writer)
        writer.write("\r\nContent-Type: ")
        writer.write(contentType)
        writer.write("\r\nContent-Length: ")
        writer.write(decimal: UInt64(truncatingIfNeeded: contentLength))
        writer.write("\r\n\r\n")
    }

    /// Writes the status line, `Connection` if needed, and `Date`. The last line has no CRLF yet:
    /// `writeField` and `writeEnd` each begin by ending the previous line.
    @inlinable @inline(__always)
    public static func writeStatusAndCommonFields(
        _ status: HTTPStatus, keepAlive: Bool, minorVersion: UInt8 = 1, date: HTTPDate,
        into writer: inout ByteWriter
    ) {
        if status == .ok {
            writer.write("HTTP/1.1 200 OK\r\n")
        } else {
            writer.write(status.line)
        }
        if !keepAlive {
            writer.write("Connection: close\r\n")
        } else if minorVersion == 0 {
            writer.write("Connection: keep-alive\r\n")
        }
        writer.write("Date: ")
        writer.write(date)
    }

    /// Writes the field that frames the body. Do not call it if the status allows no body, or if
    /// the body ends with the connection, as a stream to an HTTP/1.0 client does.
    @inlinable
    public static func writeFramingField(_ body: HTTPBodyFraming, into writer: inout ByteWriter) {
        switch body {
        case .none: break
        case .length(let count):
            writer.write("\r\nContent-Length: ")
            writer.write(decimal: count)
        case .chunked: writer.write("\r\nTransfer-Encoding: chunked")
        }
    }

    @inlinable @inline(__always)
    public static func writeField(
        _ name: StaticString, _ value: StaticString, into writer: inout ByteWriter
    ) {
        writeFieldName(name, into: &writer)
        writer.write(value)
    }

    /// Writes a field. `value` must contain no control characters, or a peer that controls it could
    /// inject fields.
    @inlinable
    public static func writeField(
        _ name: StaticString, _ value: RawSpan, into writer: inout ByteWriter
    ) {
        invariant(isValidFieldValue(value), "a control character in a reply's field")
        writeFieldName(name, into: &writer)
        writer.write(value)
    }

    @inlinable @inline(__always)
    public static func writeField(
        _ name: StaticString, decimal value: UInt64, into writer: inout ByteWriter
    ) {
        writeFieldName(name, into: &writer)
        writer.write(decimal: value)
    }

    /// Writes only the field's name and colon. The caller writes the value.
    @inlinable @inline(__always)
    public static func writeFieldName(_ name: StaticString, into writer: inout ByteWriter) {
        writer.write("\r\n")
        writer.write(name)
        writer.write(": ")
    }

    /// The empty line that ends a head.
    @inlinable @inline(__always)
    public static func writeEnd(into writer: inout ByteWriter) {
        writer.write("\r\n\r\n")
    }

    /// The interim reply that asks a waiting client to send its body (RFC 9110 10.1.1).
    public static let continueLine: StaticString = "HTTP/1.1 100 Continue\r\n\r\n"

    /// Whether these bytes are allowed in a field value.
    public static func isValidFieldValue(_ value: RawSpan) -> Bool {
        ByteScan.fieldValueEnd(value, from: 0, to: value.byteCount) == value.byteCount
    }
}

/// Frames a streamed reply in chunks: `writeChunkHead`, the bytes, `writeChunkEnd`, again and
/// again, then `writeLastChunk`.
public enum HTTPChunkWriter {
    /// A chunk's head and tail take at most this much.
    public static let overheadMax = 16 + 2 + 2

    /// Begins a chunk of `count` bytes. `count` must not be 0: an empty chunk ends the body.
    @inlinable
    public static func writeChunkHead(_ count: Int, into writer: inout ByteWriter) {
        invariant(count > 0, "an empty chunk ends a body")
        writer.write(hex: UInt64(truncatingIfNeeded: count))
        writer.writeLineEnd()
    }

    @inlinable
    public static func writeChunkEnd(into writer: inout ByteWriter) {
        writer.writeLineEnd()
    }

    /// Ends the body, without trailers.
    @inlinable
    public static func writeLastChunk(into writer: inout ByteWriter) {
        writer.write("0\r\n\r\n")
    }
}
