import Machine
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
struct KnownHead: ~Copyable {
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
    private var kept: [UInt8] = []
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
    mutating func next(_ bytes: RawSpan, known: inout KnownHead) -> ReplyStep {
        if phase == .head, kept.isEmpty, known.count > 0,
            bytes.count >= known.count + known.bodyCount,
            bytes.begins(with: known.text.bytes.extracting(first: known.count))
        {
            status = known.status
            return ReplyStep(
                kind: .reply, consumed: known.count + known.bodyCount, bodyStart: known.count,
                bodyCount: known.bodyCount)
        }
        return slowly(bytes, known: &known)
    }

    @inline(never)
    private mutating func slowly(_ bytes: RawSpan, known: inout KnownHead) -> ReplyStep {
        var used = 0
        while used < bytes.count {
            let rest = bytes.extracting(droppingFirst: used)
            let left = bytes.count - used
            switch phase {
            case .head:
                let taken = takeHead(rest, known: &known)
                guard taken > 0 else { return ReplyStep(kind: .violation, consumed: used) }
                used += taken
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
                let (taken, verdict) = takeLine(rest)
                used += taken
                switch verdict {
                case .goesOn: break
                case .ended: return ReplyStep(kind: .reply, consumed: used, bodyStart: used)
                case .wrong: return ReplyStep(kind: .violation, consumed: used)
                }
            }
        }
        return ReplyStep(kind: .needMore, consumed: bytes.count)
    }

    // MARK: Heads

    /// Consumes the bytes of the head and returns their count; 0 if the head is invalid.
    private mutating func takeHead(_ bytes: RawSpan, known: inout KnownHead) -> Int {
        let before = kept.count
        let added = bytes.extracting(first: Self.headBytesMax - before)
        if before == 0, let end = Self.headEnd(added) {
            return understand(added.extracting(first: end), known: &known) ? end : 0
        }
        // The blank line may straddle two reads, so the search is over the joined bytes.
        kept.append(bytes: added)
        let joined = kept
        guard let end = Self.headEnd(joined.bytes) else {
            return kept.count < Self.headBytesMax ? added.count : 0
        }
        kept = []
        return understand(joined.bytes.extracting(first: end), known: &known) ? end - before : 0
    }

    /// Where the head ends: after its first empty line.
    private static func headEnd(_ bytes: RawSpan) -> Int? {
        var line = 0
        while let end = bytes.search(for: 0x0A, from: line) {
            if end == line { return end + 1 }
            if end == line + 1, bytes[line] == 0x0D { return end + 1 }
            line = end + 1
        }
        return nil
    }

    private mutating func understand(_ head: RawSpan, known: inout KnownHead) -> Bool {
        guard head.count >= 14, head.begins(with: "HTTP/1."),
            head[8] == 0x20,
            let code = Self.number(head.extracting(9..<12), radix: 10)
        else { return false }
        status = UInt16(code)
        isChunked = false
        var length: Int? = nil
        var line = 0
        while let end = head.search(for: 0x0A, from: line) {
            if Self.isField(head.extracting(line..<end), "content-length:") {
                var start = line + 15
                var stop = end
                while start < stop, Self.isSpace(head[start]) { start += 1 }
                while start < stop, Self.isSpace(head[stop - 1]) { stop -= 1 }
                guard let value = Self.number(head.extracting(start..<stop), radix: 10)
                else { return false }
                length = value
            } else if Self.isField(head.extracting(line..<end), "transfer-encoding:") {
                isChunked = true
            } else if Self.isField(head.extracting(line..<end), "connection: close") {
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
            var room = known.text.mutableSpan
            room.write(head, at: 0)
            known.count = head.count
            known.bodyCount = remaining
            known.status = status
        }
        return true
    }

    // MARK: Chunks

    private enum LineVerdict { case goesOn, ended, wrong }

    private mutating func takeLine(_ bytes: RawSpan) -> (taken: Int, verdict: LineVerdict) {
        let allowed = bytes.extracting(first: Self.chunkLineBytesMax - kept.count)
        guard let end = allowed.search(for: 0x0A) else {
            kept.append(bytes: allowed)
            return (allowed.count, kept.count < Self.chunkLineBytesMax ? .goesOn : .wrong)
        }
        if kept.isEmpty { return (end + 1, endOfLine(bytes.extracting(first: end))) }
        kept.append(bytes: bytes.extracting(first: end))
        let joined = kept
        kept = []
        return (end + 1, endOfLine(joined.bytes))
    }

    private mutating func endOfLine(_ line: RawSpan) -> LineVerdict {
        let count = line.last == 0x0D ? line.count - 1 : line.count
        switch phase {
        case .chunkEnd:
            phase = .chunkLine
            return count == 0 ? .goesOn : .wrong
        case .trailers:
            guard count == 0 else { return .goesOn }
            phase = .head
            return .ended
        default:
            var digits = 0
            while digits < count, line[digits] != 0x3B, !Self.isSpace(line[digits]) {
                digits += 1
            }
            guard let size = Self.number(line.extracting(first: digits), radix: 16) else {
                return .wrong
            }
            remaining = size
            phase = size == 0 ? .trailers : .chunkBody
            return .goesOn
        }
    }

    // MARK: Text

    /// Does the line begin with this text, given in lower case?
    private static func isField(_ line: RawSpan, _ name: StaticString) -> Bool {
        line.extracting(first: name.utf8CodeUnitCount).equalsIgnoringCase(name)
    }

    private static func isSpace(_ byte: UInt8) -> Bool {
        byte == 0x20 || byte == 0x09 || byte == 0x0D
    }

    /// Refuses more than 15 digits in either radix: no real length has that many.
    private static func number(_ text: RawSpan, radix: Int) -> Int? {
        guard text.count > 0, text.count <= 15 else { return nil }
        var value = 0
        for place in 0..<text.count {
            let byte = text[place]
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
