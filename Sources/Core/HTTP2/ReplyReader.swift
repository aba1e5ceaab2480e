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
        case rest
    }

    private enum Place: UInt8 {
        case chunkHead, chunk, chunkEnd, length, rest, done
        /// At the start of a trailer's line, and within one.
        case trailer, trailerField
    }

    /// The bytes left in this place. In a chunk's head, the size that was read so far.
    private var left: UInt64 = 0
    private var place = Place.done

    var isDone: Bool { place == .done }

    /// Whether the body ends only when the sender closes.
    var goesToTheEnd: Bool { place == .rest }

    mutating func begin(_ body: Body) {
        switch body {
        case .none, .length(0): place = .done
        case .length(let count):
            place = .length
            left = count
        case .chunks:
            place = .chunkHead
            left = 0
        case .rest: place = .rest
        }
    }

    mutating func end() { place = .done }

    /// Advances `start` past any framing and returns the number of payload bytes there. Returns 0
    /// if the input is used up or the body is complete.
    mutating func payload(_ bytes: RawSpan, _ start: inout Int) -> Int {
        let end = bytes.count
        while start < end {
            switch place {
            case .rest: return end - start
            case .length, .chunk: return Int(min(left, UInt64(end - start)))
            case .done: start = end
            case .chunkEnd:
                start += 1
                left -= 1
                if left == 0 { place = .chunkHead }
            case .chunkHead:
                let byte = bytes[start]
                start += 1
                if let digit = Self.digit(byte) {
                    left = left << 4 | UInt64(digit)
                } else if byte == 0x0A {
                    place = left == 0 ? .trailer : .chunk
                }
            case .trailer, .trailerField:
                let byte = bytes[start]
                start += 1
                if byte == 0x0A {
                    place = place == .trailer ? .done : .trailer
                } else if byte != 0x0D {
                    place = .trailerField
                }
            }
        }
        return 0
    }

    /// Consumes `count` bytes of the payload.
    mutating func took(_ count: Int) {
        guard place == .length || place == .chunk else { return }
        left -= UInt64(count)
        guard left == 0 else { return }
        if place == .length {
            place = .done
        } else {
            place = .chunkEnd
            left = 2
        }
    }

    static func digit(_ byte: UInt8) -> UInt8? {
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
    private(set) var body = ReplyReader.Body.rest
    private(set) var fields: [Field] = []

    /// Returns false if the bytes are not a valid reply head.
    mutating func read(_ bytes: inout MutableSpan<UInt8>, isToHead: Bool) -> Bool {
        fields.removeAll(keepingCapacity: true)
        body = .rest
        // HTTP/1.1 200 OK
        guard bytes.count >= 13, bytes[8] == 0x20 else { return false }
        status = 0
        for place in 9..<12 {
            guard (0x30...0x39).contains(bytes[place]) else { return false }
            status = status * 10 + Int(bytes[place] - 0x30)
        }
        var place = 12
        while place < bytes.count, bytes[place] != 0x0A { place += 1 }
        place += 1
        while place < bytes.count, bytes[place] != 0x0D {
            let start = place
            while place < bytes.count, bytes[place] != 0x3A {
                if (0x41...0x5A).contains(bytes[place]) { bytes[place] |= 0x20 }
                place += 1
            }
            let name = start..<place
            place += 1
            while place < bytes.count, bytes[place] == 0x20 { place += 1 }
            let valueStart = place
            while place < bytes.count, bytes[place] != 0x0D { place += 1 }
            guard place + 1 < bytes.count else { return false }
            unsafe take(Field(name: name, value: valueStart..<place), bytes.span.bytes)
            place += 2
        }
        if isToHead || status == 204 || status == 304 { body = .none }
        return true
    }

    private mutating func take(_ field: Field, _ bytes: RawSpan) {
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
