import Safety

/// Writes the frames that a listening HTTP/2 client sends (RFC 9113).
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
        + frame(type: 4, [0, 1, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 4] + bytes(windowBytes))
        + windowUpdate(stream: 0, windowBytes - 65_535)

    static let settingsAcknowledgement = frame(type: 4, flags: 1, [])

    static func pong(_ payload: [UInt8]) -> [UInt8] { frame(type: 6, flags: 1, payload) }

    static func windowUpdate(stream: UInt32, _ count: UInt32) -> [UInt8] {
        frame(type: 8, stream: stream, bytes(count))
    }

    /// Sets HPACK's dynamic table to size 0, which fits any size that a server has asked for.
    static let emptyTable: UInt8 = 0x20

    /// The header block of a GET. `headers` are lines such as `Accept: text/plain`. A browser asks
    /// for https, and makes the server keep the fields in its dynamic table.
    static func get(path: String, host: String, headers: [String], isBrowser: Bool = false)
        -> [UInt8]
    {
        let indexing: UInt8 = isBrowser ? 0x40 : 0
        // Entries 2, 7 or 6, 4 and 1 of the static table: GET, the scheme, :path and :authority.
        var block: [UInt8] = [0x82, isBrowser ? 0x87 : 0x86, 0x04] + string(Array(path.utf8))
        block += [indexing | 0x01] + string(Array(host.utf8))
        for line in headers {
            let name = line.prefix { $0 != ":" }
            let value = line.dropFirst(name.count + 1).drop { $0 == " " }
            block += [indexing] + field(name.lowercased(), Array(value.utf8)).dropFirst()
        }
        return block
    }

    static func field(_ name: String, _ value: [UInt8]) -> [UInt8] {
        [0] + string(Array(name.utf8)) + string(value)
    }

    /// A HEADERS frame that holds a whole request without a body.
    static func request(stream: UInt32, _ block: [UInt8]) -> [UInt8] {
        // END_STREAM and END_HEADERS.
        frame(type: 1, flags: 0x05, stream: stream, block)
    }

    static func frame(
        type: UInt8, flags: UInt8 = 0, stream: UInt32 = 0, _ payload: [UInt8]
    ) -> [UInt8] {
        bytes(UInt32(payload.count) << 8 | UInt32(type)) + [flags] + bytes(stream) + payload
    }

    private static func bytes(_ number: UInt32) -> [UInt8] {
        [24, 16, 8, 0].map { (shift: UInt32) in UInt8(truncatingIfNeeded: number >> shift) }
    }

    /// A string without Huffman coding, after its length (RFC 7541, 5.1 and 5.2).
    private static func string(_ text: [UInt8]) -> [UInt8] {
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
            /// A part of a frame, a piece of DATA, or a frame that a listener ignores.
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
    private var place = 0
    /// The frame's header and the start of its payload.
    private var carry = InlineArray<64, UInt8>(repeating: 0)

    var pingPayload: [UInt8] { (0..<8).map { carry[HTTP2Frames.headerBytes + $0] } }

    /// Reads up to the end of one frame.
    mutating func next(_ bytes: RawSpan) -> Step {
        let header = HTTP2Frames.headerBytes
        // This may copy bytes of the next frame too, which nothing reads.
        if place < carry.count {
            let part = bytes.extracting(first: carry.count - place)
            var room = carry.mutableSpan
            room.write(part, at: place)
        }
        guard place + bytes.count >= header else {
            place += bytes.count
            return Step(consumed: bytes.count)
        }
        let length = Int(number(at: 0) >> 8)
        guard length <= HTTP2Frames.payloadBytesMax else {
            return Step(kind: .violation, consumed: 0)
        }
        let type = carry[3]
        let flags = carry[4]
        let from = place
        let end = header + length
        var step = Step(consumed: min(bytes.count, end - from))
        step.stream = number(at: 5) & HTTP2Frames.streamMax
        place += step.consumed
        if type == 0, place > header {
            let isPadded = flags & 0x08 != 0
            let first = max(from, isPadded ? header + 1 : header)
            let padding = isPadded ? Int(carry[header]) : 0
            if isPadded, padding >= length { return Step(kind: .violation, consumed: 0) }
            step.dataStart = first - from
            step.dataCount = max(min(place, end - padding) - first, 0)
            step.flowCount = place - max(from, header)
        }
        guard place == end else { return step }
        place = 0
        step.endsStream = type == 3 || (type <= 1 && flags & 0x01 != 0)
        switch type {
        case 1: step.kind = .head(isOK: isOK(count: min(end, carry.count)))
        case 4 where flags & 0x01 == 0: step.kind = .settings
        case 6 where flags & 0x01 == 0: step.kind = length == 8 ? .ping : .violation
        case 7 where length >= 8:
            let last = number(at: header) & HTTP2Frames.streamMax
            step.kind = .goAway(lastStream: last)
        default: break
        }
        return step
    }

    private func isOK(count: Int) -> Bool {
        let flags = carry[4]
        // The length of the padding and a priority may come first, then sizes of the dynamic table.
        var place =
            HTTP2Frames.headerBytes + (flags & 0x08 != 0 ? 1 : 0) + (flags & 0x20 != 0 ? 5 : 0)
        while place < count, carry[place] & 0xE0 == 0x20 {
            var goesOn = carry[place] == 0x3F
            place += 1
            while goesOn, place < count {
                goesOn = carry[place] & 0x80 != 0
                place += 1
            }
        }
        return place < count && carry[place] == 0x88
    }

    private func number(at place: Int) -> UInt32 {
        (0..<4).reduce(0) { $0 << 8 | UInt32(carry[place + $1]) }
    }
}
