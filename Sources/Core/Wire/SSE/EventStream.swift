import Safety

/// The pieces of a Server-Sent Events stream (WHATWG HTML 9.2), as bytes.
///
/// A message is a few lines followed by an empty line. Our data is always one line. JSON allows raw
/// line breaks only between tokens, so `replaceLineBreaks` can replace them with spaces.
public enum EventStream {
    public static let contentType: StaticString = "text/event-stream"

    /// A comment line keeps proxies from closing a quiet stream. No empty line follows, because
    /// some clients would deliver a message even without data.
    public static let heartbeat: StaticString = ":\n"

    /// The length of "data: " and the message's terminator.
    public static let dataOverhead = 6 + 2
    /// The length of `id: ` and its line end.
    public static let idOverhead = 4 + 1

    @inlinable
    public static func writeData(_ text: RawSpan, into writer: inout ByteWriter) {
        writer.write("data: ")
        writer.write(text)
        writer.write("\n\n")
    }

    /// Writes a control event. Browsers deliver it under its own name, and only if it has data.
    public static func writeControlEvent(
        _ name: StaticString, data: StaticString, into writer: inout ByteWriter
    ) {
        writer.write("event: ")
        writer.write(name)
        writer.write("\ndata: ")
        writer.write(data)
        writer.write("\n\n")
    }

    /// Writes the event "lagged", with how many events were left out.
    public static func writeLagged(skipped: UInt64, into writer: inout ByteWriter) {
        writer.write("event: lagged\ndata: {\"skipped\":")
        writer.write(decimal: skipped)
        writer.write("}\n\n")
    }

    /// The most bytes `writeLagged` writes.
    public static let laggedBytesMax = 64

    /// Writes the client's reconnection delay. The field is part of the next message.
    public static func writeRetry(ms milliseconds: UInt64, into writer: inout ByteWriter) {
        writer.write("retry: ")
        writer.write(decimal: milliseconds)
        writer.write("\n")
    }

    /// Replaces line breaks with spaces, in the JSON that was written from `start` on. A raw line
    /// break can only occur between tokens.
    public static func replaceLineBreaks(in writer: inout ByteWriter, from start: Int) {
        let bytes = writer.bytes(from: start)
        guard bytes.contains(0x0A) || bytes.contains(0x0D) else { return }
        let text = unsafe UnsafeMutableRawBufferPointer(mutating: bytes.unsafeBuffer)
        var at = 0
        while true {
            at = ByteScan.firstIndex(of: 0x0A, or: 0x0D, in: bytes, from: at, to: bytes.count)
            if at == bytes.count { return }
            // A search for each break would be slow in a text that has millions.
            let end = min(at + 16, bytes.count)
            for index in at..<end {
                let byte = bytes.byte(index)
                unsafe text[index] = byte == 0x0A || byte == 0x0D ? 0x20 : byte
            }
            at = end
        }
    }
}
