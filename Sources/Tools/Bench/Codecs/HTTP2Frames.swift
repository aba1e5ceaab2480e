import Safety

/// Writes the frames that a subscribing HTTP/2 client sends (RFC 9113).
///
/// Header fields are literals that never refer to HPACK's dynamic table, so the client keeps none.
enum HTTP2Frames {
    static let headerBytes = 9
    /// The default of SETTINGS_MAX_FRAME_SIZE, which this client never raises.
    static let payloadBytesMax = 16_384
    /// The flow-control window of the connection and of each stream. It never holds a server back.
    static let windowBytes: UInt32 = 1 << 30
    static let streamMax: UInt32 = 0x7FFF_FFFF

    /// The preface, settings that turn push off and widen the streams' window, and the
    /// connection's window. Like Chromium, the client announces a header table of 64 KiB.
    static let opening: [UInt8] =
        Array("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".utf8)
        + frame(type: 4, [0, 1, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 4] + bigEndianBytes(windowBytes))
        + windowUpdate(stream: 0, increment: windowBytes - 65_535)

    static let settingsAcknowledgement = frame(type: 4, flags: 1, [])

    static func pong(_ payload: [UInt8]) -> [UInt8] { frame(type: 6, flags: 1, payload) }

    static func windowUpdate(stream: UInt32, increment count: UInt32) -> [UInt8] {
        frame(type: 8, stream: stream, bigEndianBytes(count))
    }

    /// Sets HPACK's dynamic table to size 0, which fits any size that a server has asked for.
    static let emptyTable: UInt8 = 0x20

    /// The header block of a GET. `headers` are lines such as `Accept: text/plain`. A browser asks
    /// for https, and makes the server keep the fields in its dynamic table.
    static func headerBlockForGET(
        path: String, host: String, headers: [String], isBrowser: Bool = false
    )
        -> [UInt8]
    {
        let indexing: UInt8 = isBrowser ? 0x40 : 0
        // Entries 2, 7 or 6, 4 and 1 of the static table: GET, the scheme, :path and :authority.
        var block: [UInt8] = [0x82, isBrowser ? 0x87 : 0x86, 0x04] + hpackString(Array(path.utf8))
        block += [indexing | 0x01] + hpackString(Array(host.utf8))
        for line in headers {
            let name = line.prefix { $0 != ":" }
            let value = line.dropFirst(name.count + 1).drop { $0 == " " }
            block +=
                [indexing]
                + literalField(name: name.lowercased(), value: Array(value.utf8)).dropFirst()
        }
        return block
    }

    static func literalField(name: String, value: [UInt8]) -> [UInt8] {
        [0] + hpackString(Array(name.utf8)) + hpackString(value)
    }

    /// A HEADERS frame that holds a whole request without a body.
    static func headersFrame(stream: UInt32, block: [UInt8]) -> [UInt8] {
        // END_STREAM and END_HEADERS.
        frame(type: 1, flags: 0x05, stream: stream, block)
    }

    static func frame(
        type: UInt8, flags: UInt8 = 0, stream: UInt32 = 0, _ payload: [UInt8]
    ) -> [UInt8] {
        bigEndianBytes(UInt32(payload.count) << 8 | UInt32(type)) + [flags] + bigEndianBytes(stream)
            + payload
    }

    private static func bigEndianBytes(_ number: UInt32) -> [UInt8] {
        [24, 16, 8, 0].map { (shift: UInt32) in UInt8(truncatingIfNeeded: number >> shift) }
    }

    /// A string without Huffman coding, after its length (RFC 7541, 5.1 and 5.2).
    private static func hpackString(_ text: [UInt8]) -> [UInt8] {
        guard text.count >= 127 else { return [UInt8(text.count)] + text }
        var length: [UInt8] = [127]
        var rest = text.count - 127
        while rest >= 128 {
            length.append(UInt8(rest & 127) | 128)
            rest >>= 7
        }
        return length + [UInt8(rest)] + text
    }
}

/// Parses the frames of one HTTP/2 connection, however its bytes are split.
///
/// Of a reply's head it reads only whether the status is 200. That is the first field, and entry 8
/// of HPACK's static table, so no decoder is needed.
struct HTTP2Reader {

    struct Step {
        enum Kind: Equatable {
            /// A part of a frame, a piece of DATA, or a frame that a subscriber ignores.
            case other
            case head(isOK: Bool)
            case settings
            /// Its eight bytes are in `pingPayload`.
            case ping
            case goAway(lastStream: UInt32)
            case violation
        }

        var kind = Kind.other
        var consumed: Int
        var stream: UInt32 = 0
        var dataStart = 0
        var dataCount = 0
        /// The bytes that count against the flow-control windows: data and padding.
        var flowCount = 0
        /// The server has ended or reset the stream.
        var endsStream = false
    }

    /// The bytes of the current frame that were read, its header included.
    private var frameOffset = 0
    /// The frame's header and the start of its payload.
    private var frameStart = InlineArray<64, UInt8>(repeating: 0)

    var pingPayload: [UInt8] { (0..<8).map { frameStart[HTTP2Frames.headerBytes + $0] } }

    /// Reads up to the end of one frame.
    mutating func parse(_ bytes: RawSpan) -> Step {
        let header = HTTP2Frames.headerBytes
        // This may copy bytes of the next frame too, which nothing reads.
        if frameOffset < frameStart.count {
            let part = bytes.extracting(first: frameStart.count - frameOffset)
            var buffer = frameStart.mutableSpan
            buffer.write(part, at: frameOffset)
        }
        guard frameOffset + bytes.count >= header else {
            frameOffset += bytes.count
            return Step(consumed: bytes.count)
        }
        let length = Int(uint32(at: 0) >> 8)
        guard length <= HTTP2Frames.payloadBytesMax else {
            return Step(kind: .violation, consumed: 0)
        }
        let type = frameStart[3]
        let flags = frameStart[4]
        let from = frameOffset
        let end = header + length
        var step = Step(consumed: min(bytes.count, end - from))
        step.stream = uint32(at: 5) & HTTP2Frames.streamMax
        frameOffset += step.consumed
        if type == 0, frameOffset > header {
            let isPadded = flags & 0x08 != 0
            let first = max(from, isPadded ? header + 1 : header)
            let padding = isPadded ? Int(frameStart[header]) : 0
            if isPadded, padding >= length { return Step(kind: .violation, consumed: 0) }
            step.dataStart = first - from
            step.dataCount = max(min(frameOffset, end - padding) - first, 0)
            step.flowCount = frameOffset - max(from, header)
        }
        guard frameOffset == end else { return step }
        frameOffset = 0
        step.endsStream = type == 3 || (type <= 1 && flags & 0x01 != 0)
        switch type {
        case 1: step.kind = .head(isOK: hasStatusOK(count: min(end, frameStart.count)))
        case 4 where flags & 0x01 == 0: step.kind = .settings
        case 6 where flags & 0x01 == 0: step.kind = length == 8 ? .ping : .violation
        case 7 where length >= 8:
            let last = uint32(at: header) & HTTP2Frames.streamMax
            step.kind = .goAway(lastStream: last)
        default: break
        }
        return step
    }

    private func hasStatusOK(count: Int) -> Bool {
        let flags = frameStart[4]
        // The length of the padding and a priority may come first, then sizes of the dynamic table.
        var offset =
            HTTP2Frames.headerBytes + (flags & 0x08 != 0 ? 1 : 0) + (flags & 0x20 != 0 ? 5 : 0)
        while offset < count, frameStart[offset] & 0xE0 == 0x20 {
            var continues = frameStart[offset] == 0x3F
            offset += 1
            while continues, offset < count {
                continues = frameStart[offset] & 0x80 != 0
                offset += 1
            }
        }
        return offset < count && frameStart[offset] == 0x88
    }

    private func uint32(at offset: Int) -> UInt32 {
        (0..<4).reduce(0) { $0 << 8 | UInt32(frameStart[offset + $1]) }
    }
}
