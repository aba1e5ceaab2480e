public import Wire

/// A name or another word that the client sent, to be quoted in an error. It is valid as long as
/// the request's bytes are.
@safe public struct SentText {
    fileprivate let bytes: UnsafeRawBufferPointer

    public init(_ bytes: UnsafeRawBufferPointer) { unsafe self.bytes = unsafe bytes }

    /// A part of a query.
    public init(_ range: ByteRange, in bytes: UnsafeRawBufferPointer) {
        unsafe self.init(
            UnsafeRawBufferPointer(rebasing: bytes[Int(range.start)..<Int(range.end)]))
    }

    /// The name of a member of a body, without its quotes.
    public init(member name: Range<Int>, in body: UnsafeRawBufferPointer) {
        unsafe self.init(
            UnsafeRawBufferPointer(rebasing: body[(name.lowerBound + 1)..<(name.upperBound - 1)]))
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
    private static let nameBytesMax = 64

    /// This stays small, however long the sentence is. Every request returns an optional error, so
    /// a large type would slow down successful requests. Only a sentence that quotes the client
    /// allocates memory.
    private enum Content: Sendable {
        case fixed(StaticString)
        case built([UInt8])
    }

    private var content: Content

    public init(_ sentence: StaticString) { content = .fixed(sentence) }

    @_disfavoredOverload
    public init(_ sentence: String) { content = .built(Array(sentence.utf8.prefix(Self.bytesMax))) }

    public init(copying sentence: UnsafeRawBufferPointer) {
        content = .built(unsafe Array(sentence))
    }

    public init(stringLiteral sentence: StaticString) { content = .fixed(sentence) }

    public init(stringInterpolation built: ErrorText) { self = built }

    public init(literalCapacity: Int, interpolationCount: Int) { content = .built([]) }

    public mutating func appendLiteral(_ literal: StaticString) { append(literal) }

    public mutating func appendInterpolation(_ part: StaticString) { append(part) }

    public mutating func appendInterpolation(_ part: ErrorText) {
        unsafe part.withBytes { unsafe append($0) }
    }

    public mutating func appendInterpolation(_ number: Int) {
        var digits = InlineArray<20, UInt8>(repeating: 0)
        var span = digits.mutableSpan
        unsafe span.withUnsafeMutableBufferPointer { place in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            writer.write(decimal: number)
            unsafe append(UnsafeRawBufferPointer(writer.written))
        }
    }

    /// In single quotes: double ones would need escapes in JSON.
    public mutating func appendInterpolation(_ name: SentText) {
        append("'")
        appendInterpolation(part: name)
        append("'")
    }

    /// A part of a path or of an example, without quotes.
    public mutating func appendInterpolation(part: SentText) {
        let name = unsafe part.bytes
        var end = min(name.count, Self.nameBytesMax)
        // Do not cut in the middle of a character.
        while end > 0, end < name.count, unsafe name[end] & 0xC0 == 0x80 { end -= 1 }
        unsafe append(UnsafeRawBufferPointer(rebasing: name[..<end]))
        if end < name.count { append("…") }
    }

    private mutating func append(_ text: StaticString) {
        unsafe append(
            UnsafeRawBufferPointer(start: text.utf8Start, count: text.utf8CodeUnitCount))
    }

    private mutating func append(_ text: UnsafeRawBufferPointer) {
        // Copies a literal into a buffer, so that text can be appended.
        if case .fixed = content { content = .built(unsafe withBytes { unsafe Array($0) }) }
        guard case .built(var bytes) = content else { return }
        content = .built([])
        let room = Self.bytesMax - bytes.count
        unsafe bytes.append(contentsOf: UnsafeRawBufferPointer(rebasing: text.prefix(room)))
        content = .built(bytes)
    }

    public var string: String { unsafe withBytes { unsafe String(decoding: $0, as: UTF8.self) } }

    /// The sentence in an error's body that another node has sent. nil: the body is no error.
    public init?(foreignBody body: [UInt8]) {
        let sentence: [UInt8]? = unsafe body.withUnsafeBytes { body in
            guard case .found(let range) = unsafe JSONScanner.find("error", in: body) else {
                return nil
            }
            return unsafe decoded(UnsafeRawBufferPointer(rebasing: body[range]))
        }
        guard let sentence else { return nil }
        content = .built(sentence)
    }

    // MARK: The body

    /// How many bytes `write` writes.
    public var bodyCount: Int { unsafe withBytes { unsafe Self.bodyCount($0) } }

    public func write(into writer: inout ByteWriter) {
        unsafe withBytes { unsafe Self.write($0, into: &writer) }
    }

    /// The body's length for a fixed sentence, computed without a copy.
    public static func bodyCount(_ sentence: StaticString) -> Int {
        unsafe bodyCount(
            UnsafeRawBufferPointer(start: sentence.utf8Start, count: sentence.utf8CodeUnitCount))
    }

    public static func write(_ sentence: StaticString, into writer: inout ByteWriter) {
        unsafe write(
            UnsafeRawBufferPointer(start: sentence.utf8Start, count: sentence.utf8CodeUnitCount),
            into: &writer)
    }

    /// The whole body, for a caller that keeps it and sends it later.
    public var body: [UInt8] {
        let count = bodyCount
        return unsafe Array(unsafeUninitializedCapacity: count) { place, written in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            write(into: &writer)
            written = writer.count
        }
    }

    private static let opening: StaticString = "{\"error\":"

    public static func bodyCount(_ sentence: UnsafeRawBufferPointer) -> Int {
        unsafe opening.utf8CodeUnitCount + LooseText.byteCount(sentence) + 1
    }

    public static func write(_ sentence: UnsafeRawBufferPointer, into writer: inout ByteWriter) {
        writer.write(opening)
        unsafe LooseText.write(sentence, into: &writer)
        writer.write(byte: UInt8(ascii: "}"))
    }

    /// Lends the sentence itself, without JSON.
    public func withBytes<Result>(_ body: (UnsafeRawBufferPointer) -> Result) -> Result {
        switch content {
        case .fixed(let sentence):
            unsafe body(
                UnsafeRawBufferPointer(
                    start: sentence.utf8Start, count: sentence.utf8CodeUnitCount))
        case .built(let bytes): unsafe bytes.withUnsafeBytes { unsafe body($0) }
        }
    }
}

/// The body of a reply that is kept until it is sent. An error stays a sentence, for the log.
public enum ReplyBody: Sendable {
    case json([UInt8])
    case error(ErrorText)

    public init(json: String) { self = .json(Array(json.utf8)) }

    public var error: ErrorText? { if case .error(let sentence) = self { sentence } else { nil } }

    public var bytes: [UInt8] {
        switch self {
        case .json(let bytes): bytes
        case .error(let sentence): sentence.body
        }
    }
}
