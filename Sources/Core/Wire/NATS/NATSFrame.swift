/// One frame from a NATS server, as ranges of the received bytes.
///
/// A frame is a line of tokens. MSG and HMSG lines give the length of a payload that follows.
/// Parsing restarts at the first unread byte whenever more bytes arrive, so only a short line is
/// read twice.
@frozen
public enum NATSFrame: Equatable, Sendable {
    /// The server's identity and capabilities, as JSON. The server resends it after each change.
    case info(Range<Int>)
    case ping
    case pong
    case ok
    /// The server's reason, without its quotes. It often closes the connection after it.
    case refusal(Range<Int>)
    case message(NATSMessage)

    @frozen
    public enum Parsed: Equatable, Sendable {
        /// The frame is incomplete. Its full length is at least this many bytes.
        case needMore(Int)
        case frame(NATSFrame, byteCount: Int)
        /// The peer is not a NATS server, or it violates the protocol.
        case violation(NATSViolation)
    }

    /// INFO names all servers of a cluster; ours are a few kilobytes.
    public static let lineBytesMax = 65_536
    /// A message with its headers. The server's own limit is 64 MB.
    public static let messageBytesMax = 64 << 20

    public static func parse(_ bytes: RawSpan) -> Parsed {
        let end = min(bytes.byteCount, lineBytesMax)
        let lineEnd = ByteScan.firstIndex(of: 0x0A, or: 0x0A, in: bytes, from: 0, to: end)
        guard lineEnd < end else {
            return end == lineBytesMax ? .violation(.lineTooLong) : .needMore(end + 1)
        }
        let next = lineEnd + 1
        // The carriage return is optional, as in the server's own parser.
        let line = 0..<(lineEnd > 0 && bytes.byte(lineEnd - 1) == 0x0D ? lineEnd - 1 : lineEnd)
        var tokens = NATSTokenizer(bytes, line)
        guard let verb = tokens.next() else { return .violation(.unknownVerb) }
        if bytes.matches("MSG", at: verb) {
            return parseMessage(&tokens, after: next, hasHeaders: false)
        }
        if bytes.matches("HMSG", at: verb) {
            return parseMessage(&tokens, after: next, hasHeaders: true)
        }
        if bytes.matches("PING", at: verb) { return .frame(.ping, byteCount: next) }
        if bytes.matches("PONG", at: verb) { return .frame(.pong, byteCount: next) }
        if bytes.matches("+OK", at: verb) { return .frame(.ok, byteCount: next) }
        if bytes.matches("INFO", at: verb) { return .frame(.info(tokens.rest), byteCount: next) }
        if bytes.matches("-ERR", at: verb) {
            var reason = tokens.rest
            if reason.count >= 2, bytes.byte(reason.lowerBound) == 0x27,
                bytes.byte(reason.upperBound - 1) == 0x27
            {
                reason = reason.lowerBound + 1..<reason.upperBound - 1
            }
            return .frame(.refusal(reason), byteCount: next)
        }
        return .violation(.unknownVerb)
    }

    /// Parses `MSG subject sid [reply-to] bytes`. `HMSG` has the header length before the total.
    private static func parseMessage(
        _ tokens: inout NATSTokenizer, after line: Int, hasHeaders: Bool
    ) -> Parsed {
        guard let subject = tokens.next(), let subscription = tokens.nextNumber(max: .max),
            var last = tokens.next()
        else { return .violation(.badMessage) }
        var further: [Range<Int>] = []
        while let token = tokens.next(), further.count < 3 { further.append(token) }
        let counts = hasHeaders ? 2 : 1
        var replyTo: Range<Int>?
        if further.count == counts { (replyTo, last) = (last, further.removeFirst()) }
        guard further.count == counts - 1,
            let first = tokens.parseNumber(last, max: messageBytesMax)
        else { return .violation(.badMessage) }
        var total = first
        if hasHeaders {
            guard let both = tokens.parseNumber(further[0], max: messageBytesMax), both >= first
            else {
                return .violation(.badMessage)
            }
            total = both
        }
        let bytes = tokens.bytes
        let end = line + total
        guard bytes.byteCount >= end + 2 else { return .needMore(end + 2) }
        guard bytes.byte(end) == 0x0D, bytes.byte(end + 1) == 0x0A else {
            return .violation(.badMessage)
        }
        let headers = line..<(hasHeaders ? line + first : line)
        return .frame(
            .message(
                NATSMessage(
                    subject: subject, subscription: subscription, replyTo: replyTo,
                    headers: headers, payload: headers.upperBound..<end)),
            byteCount: end + 2)
    }
}

@frozen
public enum NATSViolation: Equatable, Sendable {
    case lineTooLong
    case unknownVerb
    case badMessage
}

@frozen
public struct NATSMessage: Equatable, Sendable {
    public var subject: Range<Int>
    /// The number that the client gave to its subscription.
    public var subscription: Int
    public var replyTo: Range<Int>?
    /// Empty if there are none.
    public var headers: Range<Int>
    public var payload: Range<Int>
}

/// The headers of a message: `NATS/1.0`, perhaps with a status, then lines as in HTTP.
public enum NATSHeaders {
    /// The status in the first line, such as 404, 503 or 204; nil for an ordinary message.
    public static func status(in bytes: RawSpan, headers: Range<Int>) -> Int? {
        let end = lineEnd(in: bytes, from: headers.lowerBound, to: headers.upperBound)
        var tokens = NATSTokenizer(bytes, headers.lowerBound..<end)
        guard let version = tokens.next(), bytes.matches("NATS/1.0", at: version) else {
            return nil
        }
        return tokens.nextNumber(max: 999)
    }

    /// The first value of that name, without the white space around it. Names are compared as they
    /// are written.
    public static func value(
        of name: StaticString, in bytes: RawSpan, headers: Range<Int>
    ) -> Range<Int>? {
        var start = headers.lowerBound
        while start < headers.upperBound {
            let end = lineEnd(in: bytes, from: start, to: headers.upperBound)
            let colon = start + name.utf8CodeUnitCount
            if colon < end, bytes.byte(colon) == 0x3A, bytes.matches(name, at: start..<colon) {
                let tokens = NATSTokenizer(bytes, colon + 1..<end)
                return tokens.rest
            }
            start = end + 1
        }
        return nil
    }

    public static func number(
        of name: StaticString, in bytes: RawSpan, headers: Range<Int>
    ) -> UInt64? {
        guard let value = value(of: name, in: bytes, headers: headers),
            let number = NATSTokenizer(bytes, value).parseNumber(value, max: .max)
        else { return nil }
        return UInt64(number)
    }

    private static func lineEnd(in bytes: RawSpan, from start: Int, to end: Int) -> Int {
        ByteScan.firstIndex(of: 0x0A, or: 0x0A, in: bytes, from: start, to: end)
    }
}

/// Splits a protocol line into tokens at white space.
private struct NATSTokenizer: ~Escapable {
    let bytes: RawSpan
    private var at: Int
    private var end: Int

    @_lifetime(copy bytes)
    init(_ bytes: RawSpan, _ line: Range<Int>) {
        self.bytes = bytes
        at = line.lowerBound
        end = line.upperBound
    }

    private static func isBlank(_ byte: UInt8) -> Bool {
        byte == 0x20 || byte == 0x09 || byte == 0x0D
    }

    @_lifetime(self: copy self)
    mutating func next() -> Range<Int>? {
        while at < end, Self.isBlank(bytes.byte(at)) { at += 1 }
        let start = at
        while at < end, !Self.isBlank(bytes.byte(at)) { at += 1 }
        return start < at ? start..<at : nil
    }

    @_lifetime(self: copy self)
    mutating func nextNumber(max: Int) -> Int? {
        guard let token = next() else { return nil }
        return parseNumber(token, max: max)
    }

    /// Everything that follows, without the white space around it.
    var rest: Range<Int> {
        var start = at
        var stop = end
        while start < stop, Self.isBlank(bytes.byte(start)) { start += 1 }
        while stop > start, Self.isBlank(bytes.byte(stop - 1)) { stop -= 1 }
        return start..<stop
    }

    func parseNumber(_ token: Range<Int>, max: Int) -> Int? {
        guard !token.isEmpty, token.count <= 19 else { return nil }
        var value = 0
        for offset in token {
            let digit = bytes.byte(offset) &- 0x30
            guard digit < 10 else { return nil }
            let (tens, overflows) = value.multipliedReportingOverflow(by: 10)
            let (sum, isTooMuch) = tens.addingReportingOverflow(Int(digit))
            guard !overflows, !isTooMuch else { return nil }
            value = sum
        }
        return value <= max ? value : nil
    }
}

extension RawSpan {
    fileprivate func matches(_ text: StaticString, at token: Range<Int>) -> Bool {
        guard token.count == text.utf8CodeUnitCount else { return false }
        for offset in 0..<token.count
        where unsafe byte(token.lowerBound + offset) != text.utf8Start[offset] {
            return false
        }
        return true
    }
}
