import Safety

/// What the log says about a request, should it be refused. It holds no query, field or body.
public struct LoggedRequest {
    public var method: String
    public var path = "-"
    public var principal: String
    /// The slot in which the reply is awaited.
    public var ticket: UInt64?
    /// The `id` of an operation on `/ws`.
    public let id: [UInt8]

    private static let shownBytesMax = 256

    public init(method: String = "-", principal: String = "-", id: [UInt8] = []) {
        self.method = method
        self.principal = principal
        self.id = id
    }

    /// Reads method and path from the start of an HTTP request, which may be malformed.
    public init(requestLine raw: RawSpan) {
        self.init()
        let fields = Array(raw.extracting(first: 2 * Self.shownBytesMax)).split(separator: 0x20)
        guard fields.count > 1, fields[0].allSatisfy({ (0x41...0x5A).contains($0) }),
            fields[1].first == UInt8(ascii: "/")
        else { return }
        method = Self.printable(Array(fields[0]))
        path = Self.printable(Array(fields[1].prefix { !"?#\r\n".utf8.contains($0) }))
    }

    /// A client's bytes as printable ASCII: all others are percent-encoded.
    public static func printable(_ sent: [UInt8]) -> String {
        let bytes = sent.prefix(min(shownBytesMax, startOfToken(in: sent)))
        var text = ""
        for byte in bytes {
            if (0x20..<0x7F).contains(byte) {
                text.unicodeScalars.append(Unicode.Scalar(byte))
            } else {
                text += (byte < 16 ? "%0" : "%") + String(byte, radix: 16, uppercase: true)
            }
        }
        if text.isEmpty { return "-" }
        return bytes.count < sent.count ? text + "…" : text
    }

    /// Where a JWT or an API key seems to begin, or else the end. A typo in a URL makes one part of
    /// a path or a topic.
    static func startOfToken(in bytes: [UInt8]) -> Int {
        let tokenBytesMin = 40
        let indices = bytes.indices.dropLast(tokenBytesMin).prefix(shownBytesMax)
        let start = indices.first { index in
            bytes[index] == UInt8(ascii: "e") && bytes[index...].starts(with: "eyJ".utf8)
                || bytes[index] == UInt8(ascii: "n") && bytes[index...].starts(with: "ntl_".utf8)
        }
        return start ?? bytes.count
    }

    /// An error's sentence without the words that it quotes from the client: those may
    /// come from a query or a body.
    public static func withoutQuotes(_ message: String) -> String {
        var text = Array(message.utf8)
        let quote = UInt8(ascii: "'")
        if let first = text.indices.first(where: {
            text[$0] == quote && ($0 == 0 || text[$0 - 1] == 0x20)
        }), let last = text.lastIndex(of: quote) {
            text.replaceSubrange(first..<(last > first ? last + 1 : text.count), with: "'…'".utf8)
        }
        return String(decoding: text, as: UTF8.self)
    }
}

/// The requests of one shard's connections that have no reply yet, oldest first. A reply from
/// another thread comes when the request's bytes are gone.
public struct LoggedRequests {
    public var byConnection: [UInt32: [LoggedRequest]] = [:]
    /// A request is being served. It is the last entry of its connection.
    public var isOpen = false

    public init() {}
}

/// Keeps a flood of refusals from filling the disk. The node has one for all shards.
public struct LogRateLimiter: Sendable {
    static let linesPerSecondMax = 100

    private var second: UInt64 = 0
    private var lines = 0
    private var skipped = 0

    public init() {}

    /// nil: the line is left out. Otherwise, how many were left out before it.
    public mutating func admitLine(nowMs: UInt64) -> Int? {
        if nowMs / 1000 != second {
            second = nowMs / 1000
            lines = 0
        }
        guard lines < Self.linesPerSecondMax else {
            skipped += 1
            return nil
        }
        lines += 1
        defer { skipped = 0 }
        return skipped
    }
}
