import Safety

/// Writes a server's frames (RFC 6455 5.1): whole, and never masked.
public enum WebSocketFrame {
    public enum Kind: UInt8, Sendable, BitwiseCopyable {
        case text = 1
        case bytes = 2
        case close = 8
        case ping = 9
        case pong = 10
    }

    /// Two bytes, and a length of up to eight.
    public static let headBytesMax = 10
    /// The longest reason in a Close frame.
    public static let reasonBytesMax = WebSocketReader.controlBytesMax - 2
    /// The longest control frame.
    public static let controlFrameBytesMax = 2 + WebSocketReader.controlBytesMax

    /// The frame header of an unfragmented message. `count` bytes of payload follow.
    public static func writeHead(
        _ kind: Kind, payloadCount count: Int, into writer: inout ByteWriter
    ) {
        writer.write(byte: 0x80 | kind.rawValue)
        if count < 126 {
            writer.write(byte: UInt8(count))
        } else if count < 65536 {
            writer.write(byte: 126)
            writer.write(byte: UInt8(truncatingIfNeeded: count >> 8))
            writer.write(byte: UInt8(truncatingIfNeeded: count))
        } else {
            writer.write(byte: 127)
            for shift in stride(from: 56, through: 0, by: -8) {
                writer.write(byte: UInt8(truncatingIfNeeded: count >> shift))
            }
        }
    }

    /// A control frame that echoes the payload of a received one.
    public static func writeControl(_ kind: Kind, payload: RawSpan, into writer: inout ByteWriter) {
        invariant(payload.count <= WebSocketReader.controlBytesMax, "a control frame too long")
        writeHead(kind, payloadCount: payload.count, into: &writer)
        writer.write(payload)
    }

    /// A Close frame. Without a code it is empty, as the reply to an empty Close must be.
    public static func writeClose(
        _ code: WebSocketCode?, reason: StaticString = "", into writer: inout ByteWriter
    ) {
        guard let code else { return writeHead(.close, payloadCount: 0, into: &writer) }
        let count = reason.utf8CodeUnitCount
        invariant(count <= reasonBytesMax, "a reason too long for a close frame")
        writeHead(.close, payloadCount: 2 + count, into: &writer)
        writer.write(byte: UInt8(truncatingIfNeeded: code.rawValue >> 8))
        writer.write(byte: UInt8(truncatingIfNeeded: code.rawValue))
        writer.write(reason)
    }
}
