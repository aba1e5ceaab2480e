import Safety

/// The protocol of a connection on the main port, detected from its first bytes.
///
/// Standard RESP begins with `*`. People, load balancers and `redis-benchmark` also send inline
/// commands, such as `PING`. A line counts as an inline command if it begins with a command name
/// and is not an HTTP request line. A browser always sends its HTTP version, so it can't be tricked
/// into sending a command.
public enum DetectedProtocol: Equatable, Sendable {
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
    private static let commandNameBytesMax = 15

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
        while end < bytes.count, end - start <= Self.commandNameBytesMax,
            case let byte = bytes[end] | 0x20, byte &- UInt8(ascii: "a") < 26
        {
            end += 1
        }
        guard end < bytes.count else {
            self = .undecided
            return
        }
        let name = bytes.extracting(start..<end)
        let delimiter = bytes[end]
        if delimiter == UInt8(ascii: " "), name.equals("PRI") {
            self = .http2
            return
        }
        guard delimiter == UInt8(ascii: " ") || Self.endsLine(delimiter),
            commands.find(name) != nil
        else {
            self = .http
            return
        }
        self = Self.detect(afterCommandName: bytes.extracting(end...), isGet: Self.isGet(name))
    }

    /// Decides by the text after the command name. GET is also an HTTP method, but in HTTP a path
    /// follows it. Every HTTP request line also names a version.
    private static func detect(afterCommandName rest: RawSpan, isGet: Bool) -> DetectedProtocol {
        if isGet, endsLine(rest[0]) { return .http }
        if isGet, rest.count > 1, rest[1] == UInt8(ascii: "/") { return .http }
        for offset in 0..<min(rest.count, RESPLimits.lineBytesMax) {
            if rest[offset] == 0x0A { return .inlineRESP }
            if rest.extracting(offset...).begins(with: "HTTP/") { return .http }
        }
        return rest.count < RESPLimits.lineBytesMax ? .undecided : .inlineRESP
    }

    private static func endsLine(_ byte: UInt8) -> Bool { byte == 0x0D || byte == 0x0A }

    /// Methods of HTTP are in capitals.
    private static func isGet(_ name: RawSpan) -> Bool { name.equals("GET") }
}
