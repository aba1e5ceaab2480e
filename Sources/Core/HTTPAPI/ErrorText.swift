import Safety
public import Wire

/// A name or other text that the client sent, to be quoted in an error.
public struct ClientText {
    /// What is shown, and one more byte to tell whether and where the text must be cut.
    fileprivate let bytes: [UInt8]

    public init(_ bytes: RawSpan) {
        self.bytes = Array(bytes.extracting(first: ErrorText.nameBytesMax + 1))
    }

    /// A part of a query.
    public init(_ range: ByteRange, in bytes: RawSpan) {
        self.init(bytes.slice(range))
    }

    /// The name of a member of a body, without its quotes.
    public init(member name: Range<Int>, in body: RawSpan) {
        self.init(body.extracting((name.lowerBound + 1)..<(name.upperBound - 1)))
    }
}

/// The sentence of an error, and the one place that writes `{"error":"one sentence"}` for HTTP and
/// WebSocket.
///
/// A sentence may quote the client: `"There is no parameter \(name) here"`. Long names are
/// shortened, and `write` escapes the whole sentence, so the body is valid JSON whatever the client
/// sent.
public struct ErrorText: ExpressibleByStringInterpolation, StringInterpolationProtocol, Sendable {
    /// Longer than our longest sentence with the longest name in it.
    static let bytesMax = 400
    /// How many bytes of a client's name are shown.
    fileprivate static let nameBytesMax = 64

    /// This stays small, however long the sentence is. Every request returns an optional error, so
    /// a large type would slow down successful requests. Only a sentence that quotes the client
    /// allocates memory.
    private enum Content: Sendable {
        case fixed(StaticString)
        case built([UInt8])
    }

    private var content: Content

    public init(_ message: StaticString) { content = .fixed(message) }

    @_disfavoredOverload
    public init(_ message: String) { content = .built(Array(message.utf8.prefix(Self.bytesMax))) }

    public init(copying message: RawSpan) {
        content = .built(Array(message))
    }

    public init(stringLiteral message: StaticString) { content = .fixed(message) }

    public init(stringInterpolation built: ErrorText) { self = built }

    public init(literalCapacity: Int, interpolationCount: Int) { content = .built([]) }

    public mutating func appendLiteral(_ literal: StaticString) { append(literal) }

    public mutating func appendInterpolation(_ part: StaticString) { append(part) }

    public mutating func appendInterpolation(_ part: ErrorText) {
        part.withBytes { append($0) }
    }

    public mutating func appendInterpolation(_ number: Int) {
        String(number).withBytes { append($0) }
    }

    /// In single quotes: double ones would need escapes in JSON.
    public mutating func appendInterpolation(_ name: ClientText) {
        append("'")
        appendInterpolation(part: name)
        append("'")
    }

    /// A part of a path or of an example, without quotes.
    public mutating func appendInterpolation(part: ClientText) {
        let name = part.bytes
        var end = min(name.count, Self.nameBytesMax)
        // Do not cut in the middle of a character.
        while end > 0, end < name.count, name[end] & 0xC0 == 0x80 { end -= 1 }
        append(name.bytes.extracting(0..<end))
        if end < name.count { append("…") }
    }

    private mutating func append(_ text: StaticString) {
        append(text.bytes)
    }

    private mutating func append(_ text: RawSpan) {
        // Copies a literal into a buffer, so that text can be appended.
        if case .fixed = content { content = .built(withBytes { Array($0) }) }
        guard case .built(var bytes) = content else { return }
        content = .built([])
        let space = Self.bytesMax - bytes.count
        bytes.append(bytes: text.extracting(first: space))
        content = .built(bytes)
    }

    public var string: String { withBytes { String(decoding: $0) } }

    /// The sentence in an error's body that another node has sent. nil: the body is no error.
    public init?(foreignBody body: [UInt8]) {
        guard case .found(let range) = JSONScanner.findMember("error", in: body.bytes),
            let message = JSONString.decoded(body.bytes.extracting(range))
        else { return nil }
        content = .built(message)
    }

    // MARK: The body

    /// How many bytes `write` writes.
    public var bodyByteCount: Int { withBytes { Self.bodyByteCount($0) } }

    public func write(into writer: inout ByteWriter) {
        withBytes { Self.write($0, into: &writer) }
    }

    /// The body's length for a fixed sentence, computed without a copy.
    public static func bodyByteCount(_ message: StaticString) -> Int {
        bodyByteCount(message.bytes)
    }

    public static func write(_ message: StaticString, into writer: inout ByteWriter) {
        write(message.bytes, into: &writer)
    }

    /// The whole body, for a caller that keeps it and sends it later.
    public var body: [UInt8] {
        [UInt8](capacity: bodyByteCount, writing: write)
    }

    private static let opening: StaticString = "{\"error\":"

    public static func bodyByteCount(_ message: RawSpan) -> Int {
        opening.utf8CodeUnitCount + LossyJSONString.encodedCount(message) + 1
    }

    public static func write(_ message: RawSpan, into writer: inout ByteWriter) {
        writer.write(opening)
        LossyJSONString.write(message, into: &writer)
        writer.write(byte: UInt8(ascii: "}"))
    }

    /// Lends the sentence itself, without JSON.
    public func withBytes<Result>(_ body: (RawSpan) -> Result) -> Result {
        switch content {
        case .fixed(let message):
            body(message.bytes)
        case .built(let bytes): body(bytes.bytes)
        }
    }
}

/// The body of a reply that is kept until it is sent. An error stays a sentence, for the log.
public enum ReplyBody: Sendable {
    case json([UInt8])
    case error(ErrorText)

    public init(json: String) { self = .json(Array(json.utf8)) }

    public var error: ErrorText? { if case .error(let message) = self { message } else { nil } }

    public var bytes: [UInt8] {
        switch self {
        case .json(let bytes): bytes
        case .error(let message): message.body
        }
    }
}
