import Safety

/// The protocol of a connection on the main port, detected from its first bytes.
///
/// Standard RESP begins with `*`. People, load balancers and `redis-benchmark` also send inline
/// commands, such as `PING`. A line counts as an inline command if it begins with a command name
/// and is not an HTTP request line. A browser always sends its HTTP version, so it can't be tricked
/// into sending a command.
public enum FirstLine: Equatable, Sendable {
    /// More bytes are needed.
    case undecided
    case http
    /// HTTP/2 with prior knowledge: its preface begins with `PRI * HTTP/2.0`.
    case http2
    case resp
    /// RESP with inline commands.
    case inlineRESP

    /// The most bytes of leading blank lines. HTTP allows one before a request (RFC 9112 2.2), and
    /// `redis-cli --pipe` sends one if its input is empty.
    private static let blankBytesMax = 8
    /// No command has a longer name.
    private static let wordBytesMax = 15

    public init(_ bytes: RawSpan, _ commands: CommandLookup) {
        var start = 0
        while start < min(bytes.count, Self.blankBytesMax), Self.endsLine(bytes[start]) {
            start += 1
        }
        guard start < bytes.count else {
            self = .undecided
            return
        }
        let first = bytes[start]
        if first == UInt8(ascii: "*") || first == UInt8(ascii: "$") {
            self = .resp
            return
        }
        var end = start
        while end < bytes.count, end - start <= Self.wordBytesMax,
            case let byte = bytes[end] | 0x20, byte &- UInt8(ascii: "a") < 26
        {
            end += 1
        }
        guard end < bytes.count else {
            self = .undecided
            return
        }
        let word = bytes.extracting(start..<end)
        let delimiter = bytes[end]
        if delimiter == UInt8(ascii: " "), word.equals("PRI") {
            self = .http2
            return
        }
        guard delimiter == UInt8(ascii: " ") || Self.endsLine(delimiter),
            commands.find(word) != nil
        else {
            self = .http
            return
        }
        self = Self.line(bytes.extracting(end...), isGet: Self.isGet(word))
    }

    /// Decides by the text after the command name. GET is also an HTTP method, but in HTTP a path
    /// follows it. Every HTTP request line also names a version.
    private static func line(_ rest: RawSpan, isGet: Bool) -> FirstLine {
        if isGet, endsLine(rest[0]) { return .http }
        if isGet, rest.count > 1, rest[1] == UInt8(ascii: "/") { return .http }
        for place in 0..<min(rest.count, RESPLimits.lineBytesMax) {
            if rest[place] == 0x0A { return .inlineRESP }
            if rest.extracting(place...).begins(with: "HTTP/") { return .http }
        }
        return rest.count < RESPLimits.lineBytesMax ? .undecided : .inlineRESP
    }

    private static func endsLine(_ byte: UInt8) -> Bool { byte == 0x0D || byte == 0x0A }

    /// Methods of HTTP are in capitals.
    private static func isGet(_ word: RawSpan) -> Bool { word.equals("GET") }
}
