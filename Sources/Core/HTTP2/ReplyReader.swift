import Safety
/// Reads the HTTP/1.1 reply that the node writes for a stream, so that it can be sent as HTTP/2.
///
/// The head is buffered until it is complete, and the body's framing is removed. The node wrote the
/// reply itself, so a malformed reply is not repaired: it ends the stream.
struct ReplyReader {
    enum Body: Equatable {
        case none
        case length(UInt64)
        case chunks
        /// The body lasts until the connection or the upgraded protocol ends.
        case untilClose
    }

    private enum Phase: UInt8 {
        case chunkHead, chunk, chunkEnd, length, untilClose, done
        /// At the start of a trailer's line, and within one.
        case trailer, trailerField
    }

    /// The bytes left in this phase. In a chunk's head, the size that was read so far.
    private var left: UInt64 = 0
    private var phase = Phase.done

    var isDone: Bool { phase == .done }

    /// Whether the body ends only when the sender closes.
    var endsAtClose: Bool { phase == .untilClose }

    mutating func beginBody(_ body: Body) {
        switch body {
        case .none, .length(0): phase = .done
        case .length(let count):
            phase = .length
            left = count
        case .chunks:
            phase = .chunkHead
            left = 0
        case .untilClose: phase = .untilClose
        }
    }

    mutating func endBody() { phase = .done }

    /// Advances `start` past any framing and returns the number of payload bytes there. Returns 0
    /// if the input is used up or the body is complete.
    mutating func skipToPayload(in bytes: RawSpan, from start: inout Int) -> Int {
        let end = bytes.count
        while start < end {
            switch phase {
            case .untilClose: return end - start
            case .length, .chunk: return Int(min(left, UInt64(end - start)))
            case .done: start = end
            case .chunkEnd:
                start += 1
                left -= 1
                if left == 0 { phase = .chunkHead }
            case .chunkHead:
                let byte = bytes[start]
                start += 1
                if let digit = Self.hexValue(byte) {
                    left = left << 4 | UInt64(digit)
                } else if byte == 0x0A {
                    phase = left == 0 ? .trailer : .chunk
                }
            case .trailer, .trailerField:
                let byte = bytes[start]
                start += 1
                if byte == 0x0A {
                    phase = phase == .trailer ? .done : .trailer
                } else if byte != 0x0D {
                    phase = .trailerField
                }
            }
        }
        return 0
    }

    /// Consumes `count` bytes of the payload.
    mutating func consumePayload(_ count: Int) {
        guard phase == .length || phase == .chunk else { return }
        left -= UInt64(count)
        guard left == 0 else { return }
        if phase == .length {
            phase = .done
        } else {
            phase = .chunkEnd
            left = 2
        }
    }

    static func hexValue(_ byte: UInt8) -> UInt8? {
        switch byte {
        case 0x30...0x39: byte - 0x30
        case 0x41...0x46: byte - 0x37
        case 0x61...0x66: byte - 0x57
        default: nil
        }
    }
}

/// The fields of a reply's head, as ranges of its bytes, whose names become lower-case in place.
struct ReplyHead {
    struct Field {
        var name: Range<Int>
        var value: Range<Int>
    }

    private(set) var status = 0
    private(set) var body = ReplyReader.Body.untilClose
    private(set) var fields: [Field] = []

    /// Returns false if the bytes are not a valid reply head.
    mutating func parse(_ bytes: inout MutableSpan<UInt8>, isHeadRequest: Bool) -> Bool {
        fields.removeAll(keepingCapacity: true)
        body = .untilClose
        // HTTP/1.1 200 OK
        guard bytes.count >= 13, bytes[8] == 0x20 else { return false }
        status = 0
        for offset in 9..<12 {
            guard (0x30...0x39).contains(bytes[offset]) else { return false }
            status = status * 10 + Int(bytes[offset] - 0x30)
        }
        var offset = 12
        while offset < bytes.count, bytes[offset] != 0x0A { offset += 1 }
        offset += 1
        while offset < bytes.count, bytes[offset] != 0x0D {
            let start = offset
            while offset < bytes.count, bytes[offset] != 0x3A {
                if (0x41...0x5A).contains(bytes[offset]) { bytes[offset] |= 0x20 }
                offset += 1
            }
            let name = start..<offset
            offset += 1
            while offset < bytes.count, bytes[offset] == 0x20 { offset += 1 }
            let valueStart = offset
            while offset < bytes.count, bytes[offset] != 0x0D { offset += 1 }
            guard offset + 1 < bytes.count else { return false }
            unsafe addField(Field(name: name, value: valueStart..<offset), in: bytes.span.bytes)
            offset += 2
        }
        if isHeadRequest || status == 204 || status == 304 { body = .none }
        return true
    }

    private mutating func addField(_ field: Field, in bytes: RawSpan) {
        let name = bytes.extracting(field.name)
        switch name.count {
        // HTTP/2 forbids connection-specific fields (RFC 9113, 8.2.2).
        case 10 where name.equals("connection") || name.equals("keep-alive"): return
        case 7 where name.equals("upgrade"): return
        case 20 where name.equals("sec-websocket-accept"): return
        case 17 where name.equals("transfer-encoding"):
            body = .chunks
            return
        case 14 where name.equals("content-length"):
            body = .length(field.value.reduce(0) { $0 &* 10 &+ UInt64(bytes[$1] &- 0x30) })
        default: break
        }
        fields.append(field)
    }
}
