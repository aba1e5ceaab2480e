/// What the log says about a request, should it be refused. It holds no query, field or body.
struct RequestNote {
    var method = "-"
    var path = "-"
    var principal = "-"
    /// The slot in which the reply is awaited.
    var ticket: UInt64?
    /// The `id` of an operation on `/ws`.
    var id: [UInt8] = []

    private static let shownBytesMax = 256

    /// A client's bytes as printable ASCII: all others are percent-encoded.
    static func shown(_ bytes: [UInt8]) -> String {
        var text = ""
        for byte in bytes.prefix(shownBytesMax) {
            if (0x20..<0x7F).contains(byte) {
                text.unicodeScalars.append(Unicode.Scalar(byte))
            } else {
                text += (byte < 16 ? "%0" : "%") + String(byte, radix: 16, uppercase: true)
            }
        }
        return text.isEmpty ? "-" : bytes.count > shownBytesMax ? text + "…" : text
    }

    /// The sentence of `{"error":"…"}`, without the words that it quotes from the client: those may
    /// come from a query or a body.
    static func reason(inBody body: [UInt8]) -> String? {
        let opening = "{\"error\":\"".utf8
        guard body.starts(with: opening) else { return nil }
        var text = Array(body.dropFirst(opening.count).dropLast(2))
        let quote = UInt8(ascii: "'")
        if let first = text.indices.first(where: {
            text[$0] == quote && ($0 == 0 || text[$0 - 1] == 0x20)
        }), let last = text.lastIndex(of: quote) {
            text.replaceSubrange(first..<(last > first ? last + 1 : text.count), with: "'…'".utf8)
        }
        return String(decoding: text, as: UTF8.self)
    }
}

extension RequestNote {
    /// Reads method and path from the start of an HTTP request, which may be malformed.
    init(requestLine raw: UnsafeRawBufferPointer) {
        self.init()
        let words = unsafe Array(raw.prefix(2 * Self.shownBytesMax)).split(separator: 0x20)
        guard words.count > 1, words[0].allSatisfy({ (0x41...0x5A).contains($0) }),
            words[1].first == UInt8(ascii: "/")
        else { return }
        method = Self.shown(Array(words[0]))
        path = Self.shown(Array(words[1].prefix { !"?#\r\n".utf8.contains($0) }))
    }
}

/// The requests of one shard's connections that have no reply yet, oldest first. A reply from
/// another thread comes when the request's bytes are gone.
struct RequestNotes {
    var byLine: [UInt32: [RequestNote]] = [:]
    /// A request is being served. It is the last note of its connection.
    var isOpen = false
}

/// Keeps a flood of refusals from filling the disk. The node has one for all shards.
struct LineAllowance {
    static let linesPerSecondMax = 100

    private var second: UInt64 = 0
    private var lines = 0
    private var skipped = 0

    /// nil: the line is left out. Otherwise, how many were left out before it.
    mutating func take(nowMs: UInt64) -> Int? {
        if nowMs / 1000 != second { (second, lines) = (nowMs / 1000, 0) }
        guard lines < Self.linesPerSecondMax else {
            skipped += 1
            return nil
        }
        lines += 1
        defer { skipped = 0 }
        return skipped
    }
}
