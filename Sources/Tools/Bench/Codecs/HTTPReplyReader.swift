import Safety

/// The result of one call to a reply reader.
struct ReplyStep {
    enum Kind {
        /// All bytes are consumed, and the reply is incomplete.
        case needMore
        /// The step carries body bytes, and the reply continues.
        case piece
        /// The reply is complete. This step carries its last body bytes.
        case reply
        /// The server violated the protocol.
        case violation
    }

    var kind: Kind
    var consumed: Int
    var bodyStart = 0
    var bodyCount = 0

    var body: Range<Int> { bodyStart..<bodyStart + bodyCount }
}

/// Caches the last reply head and its parsed values.
///
/// A server's replies mostly have the same head, so a head that equals the last one byte for byte
/// needs no parsing. All connections of a thread share one cache.
struct ReplyHeadCache: ~Copyable {
    fileprivate var text = PagedArray<UInt8>.zeroes(HTTPReplyReader.headBytesMax)
    fileprivate var count = 0
    fileprivate var bodyCount = 0
    fileprivate var status: UInt16 = 0

    init() {}
}

/// Parses the HTTP/1.1 replies of one connection (RFC 9112), however the bytes are split.
///
/// It limits the size of heads and checks lengths. It ignores fields that do not frame the body.
struct HTTPReplyReader {
    /// Servers refuse heads of this size. A longer reply head is a violation.
    static let headBytesMax = 16 * 1024
    /// A chunk's size and its extensions, or a trailer line.
    private static let chunkLineBytesMax = 4096

    private enum Phase: UInt8 {
        case head, body, untilEnd, chunkLine, chunkBody, chunkEnd, trailers
    }

    private var phase = Phase.head
    /// The start of a split head or line.
    private var buffered: [UInt8] = []
    private var remaining = 0
    /// The status of the current reply, or of the one that just ended.
    private(set) var status: UInt16 = 0
    private(set) var isChunked = false
    /// The server has said `Connection: close`, and reads no further request.
    private(set) var isLast = false

    /// The head is read and the reply has not ended.
    var isInBody: Bool { phase != .head }

    /// Whether the reply ends when the peer closes the connection, as a reply without a length
    /// does.
    var endsWithConnection: Bool { phase == .untilEnd }

    /// Continues parsing.
    @inline(__always)
    mutating func parse(_ bytes: RawSpan, cache: inout ReplyHeadCache) -> ReplyStep {
        if phase == .head, buffered.isEmpty, cache.count > 0,
            bytes.count >= cache.count + cache.bodyCount,
            bytes.begins(with: cache.text.bytes.extracting(first: cache.count))
        {
            status = cache.status
            return ReplyStep(
                kind: .reply, consumed: cache.count + cache.bodyCount, bodyStart: cache.count,
                bodyCount: cache.bodyCount)
        }
        return parseUncached(bytes, cache: &cache)
    }

    @inline(never)
    private mutating func parseUncached(_ bytes: RawSpan, cache: inout ReplyHeadCache) -> ReplyStep
    {
        var used = 0
        while used < bytes.count {
            let rest = bytes.extracting(droppingFirst: used)
            let left = bytes.count - used
            switch phase {
            case .head:
                let consumed = consumeHead(rest, cache: &cache)
                guard consumed > 0 else { return ReplyStep(kind: .violation, consumed: used) }
                used += consumed
                if phase == .body, remaining == 0 {
                    phase = .head
                    if status >= 200 {
                        return ReplyStep(kind: .reply, consumed: used, bodyStart: used)
                    }
                }
            case .body:
                let piece = min(left, remaining)
                remaining -= piece
                if remaining == 0 { phase = .head }
                return ReplyStep(
                    kind: remaining == 0 ? .reply : .piece, consumed: used + piece,
                    bodyStart: used, bodyCount: piece)
            case .untilEnd:
                return ReplyStep(
                    kind: .piece, consumed: bytes.count, bodyStart: used, bodyCount: left)
            case .chunkBody:
                let piece = min(left, remaining)
                remaining -= piece
                if remaining == 0 { phase = .chunkEnd }
                return ReplyStep(
                    kind: .piece, consumed: used + piece, bodyStart: used, bodyCount: piece)
            case .chunkLine, .chunkEnd, .trailers:
                let (consumed, verdict) = consumeLine(rest)
                used += consumed
                switch verdict {
                case .incomplete: break
                case .ended: return ReplyStep(kind: .reply, consumed: used, bodyStart: used)
                case .invalid: return ReplyStep(kind: .violation, consumed: used)
                }
            }
        }
        return ReplyStep(kind: .needMore, consumed: bytes.count)
    }

    // MARK: Heads

    /// Consumes the bytes of the head and returns their count; 0 if the head is invalid.
    private mutating func consumeHead(_ bytes: RawSpan, cache: inout ReplyHeadCache) -> Int {
        let before = buffered.count
        let added = bytes.extracting(first: Self.headBytesMax - before)
        if before == 0, let end = Self.findHeadEnd(in: added) {
            return parseHead(added.extracting(first: end), cache: &cache) ? end : 0
        }
        // The blank line may straddle two reads, so the search is over the joined bytes.
        buffered.append(bytes: added)
        let joined = buffered
        guard let end = Self.findHeadEnd(in: joined.bytes) else {
            return buffered.count < Self.headBytesMax ? added.count : 0
        }
        buffered = []
        return parseHead(joined.bytes.extracting(first: end), cache: &cache) ? end - before : 0
    }

    /// Where the head ends: after its first empty line.
    private static func findHeadEnd(in bytes: RawSpan) -> Int? {
        var line = 0
        while let end = bytes.search(for: 0x0A, from: line) {
            if end == line { return end + 1 }
            if end == line + 1, bytes[line] == 0x0D { return end + 1 }
            line = end + 1
        }
        return nil
    }

    private mutating func parseHead(_ head: RawSpan, cache: inout ReplyHeadCache) -> Bool {
        guard head.count >= 14, head.begins(with: "HTTP/1."),
            head[8] == 0x20,
            let code = Self.parseNumber(head.extracting(9..<12), radix: 10)
        else { return false }
        status = UInt16(code)
        isChunked = false
        var length: Int? = nil
        var line = 0
        while let end = head.search(for: 0x0A, from: line) {
            if Self.hasField(head.extracting(line..<end), named: "content-length:") {
                var start = line + 15
                var stop = end
                while start < stop, Self.isSpace(head[start]) { start += 1 }
                while start < stop, Self.isSpace(head[stop - 1]) { stop -= 1 }
                guard let value = Self.parseNumber(head.extracting(start..<stop), radix: 10)
                else { return false }
                length = value
            } else if Self.hasField(head.extracting(line..<end), named: "transfer-encoding:") {
                isChunked = true
            } else if Self.hasField(head.extracting(line..<end), named: "connection: close") {
                isLast = true
            }
            line = end + 1
        }
        let isBodiless = status < 200 || status == 204 || status == 304
        if isBodiless { length = 0 }
        remaining = length ?? 0
        if isChunked, !isBodiless {
            phase = .chunkLine
        } else {
            phase = length == nil ? .untilEnd : .body
        }
        // After a protocol switch, all further bytes belong to the new protocol.
        if status == 101 { phase = .untilEnd }
        if phase == .body, status >= 200, !isLast {
            var buffer = cache.text.mutableSpan
            buffer.write(head, at: 0)
            cache.count = head.count
            cache.bodyCount = remaining
            cache.status = status
        }
        return true
    }

    // MARK: Chunks

    private enum LineVerdict { case incomplete, ended, invalid }

    private mutating func consumeLine(_ bytes: RawSpan) -> (consumed: Int, verdict: LineVerdict) {
        let allowed = bytes.extracting(first: Self.chunkLineBytesMax - buffered.count)
        guard let end = allowed.search(for: 0x0A) else {
            buffered.append(bytes: allowed)
            return (allowed.count, buffered.count < Self.chunkLineBytesMax ? .incomplete : .invalid)
        }
        if buffered.isEmpty { return (end + 1, parseChunkLine(bytes.extracting(first: end))) }
        buffered.append(bytes: bytes.extracting(first: end))
        let joined = buffered
        buffered = []
        return (end + 1, parseChunkLine(joined.bytes))
    }

    private mutating func parseChunkLine(_ line: RawSpan) -> LineVerdict {
        let count = line.last == 0x0D ? line.count - 1 : line.count
        switch phase {
        case .chunkEnd:
            phase = .chunkLine
            return count == 0 ? .incomplete : .invalid
        case .trailers:
            guard count == 0 else { return .incomplete }
            phase = .head
            return .ended
        default:
            var digits = 0
            while digits < count, line[digits] != 0x3B, !Self.isSpace(line[digits]) {
                digits += 1
            }
            guard let size = Self.parseNumber(line.extracting(first: digits), radix: 16) else {
                return .invalid
            }
            remaining = size
            phase = size == 0 ? .trailers : .chunkBody
            return .incomplete
        }
    }

    // MARK: Text

    /// Does the line begin with this text, given in lower case?
    private static func hasField(_ line: RawSpan, named name: StaticString) -> Bool {
        line.extracting(first: name.utf8CodeUnitCount).equalsIgnoringCase(name)
    }

    private static func isSpace(_ byte: UInt8) -> Bool {
        byte == 0x20 || byte == 0x09 || byte == 0x0D
    }

    /// Refuses more than 15 digits in either radix: no real length has that many.
    private static func parseNumber(_ text: RawSpan, radix: Int) -> Int? {
        guard text.count > 0, text.count <= 15 else { return nil }
        var value = 0
        for index in 0..<text.count {
            let byte = text[index]
            let digit: Int
            switch byte {
            case 0x30...0x39: digit = Int(byte) - 0x30
            case 0x41...0x46: digit = Int(byte) - 0x37
            case 0x61...0x66: digit = Int(byte) - 0x57
            default: return nil
            }
            guard digit < radix else { return nil }
            value = value * radix + digit
        }
        return value
    }
}
