/// Complete replies as arrays of bytes, for code that keeps, splits or joins them. The readers trust
/// their input: it must come from a `RESPWriter`. `RESPReplyParser` reads a peer's replies.
public enum RESPText {
    public static var ok: [UInt8] { Array("+OK\r\n".utf8) }
    public static func simpleString(_ text: String) -> [UInt8] { Array("+\(text)\r\n".utf8) }
    public static func error(_ text: some CustomStringConvertible) -> [UInt8] {
        Array("-\(text)\r\n".utf8)
    }
    public static func integer(_ number: some BinaryInteger) -> [UInt8] {
        Array(":\(number)\r\n".utf8)
    }
    /// The head of an array, without its elements.
    public static func arrayHead(count: Int) -> [UInt8] { Array("*\(count)\r\n".utf8) }
    public static func null(version: UInt8) -> [UInt8] {
        Array((version == 3 ? "_\r\n" : "$-1\r\n").utf8)
    }
    public static func nullArray(version: UInt8) -> [UInt8] {
        Array((version == 3 ? "_\r\n" : "*-1\r\n").utf8)
    }

    // MARK: Reading

    public enum Kind: Sendable { case simple, error, null, push, other }

    /// A null has one of three forms, by the version and by the command.
    public static func kind(of reply: [UInt8]) -> Kind {
        switch reply.first {
        case UInt8(ascii: "+"): .simple
        case UInt8(ascii: "-"): .error
        case UInt8(ascii: ">"): .push
        case UInt8(ascii: "_"): .null
        case UInt8(ascii: "$"), UInt8(ascii: "*"):
            reply.dropFirst().first == UInt8(ascii: "-") ? .null : .other
        default: .other
        }
    }

    /// The text of a simple string or of an error.
    public static func parseLine(_ reply: [UInt8]) -> [UInt8] {
        Array(reply.dropFirst().prefix { $0 != 0x0D })
    }

    /// An error's first word, such as `NOPERM`, and the rest. nil: the reply is no error.
    public static func parseError(_ reply: [UInt8]) -> (code: String, reason: [UInt8])? {
        guard kind(of: reply) == .error else { return nil }
        let text = parseLine(reply)
        let code = text.prefix { $0 != 0x20 }
        return (String(decoding: code, as: UTF8.self), Array(text.dropFirst(code.count + 1)))
    }

    /// An array's number of elements, and the bytes after its head.
    public static func splitArrayHead(_ reply: [UInt8]) -> (count: Int, bytes: ArraySlice<UInt8>) {
        let digits = parseLine(reply)
        let count = Int(String(decoding: digits, as: UTF8.self)) ?? 0
        return (count, reply.dropFirst(digits.count + 3))
    }

    /// Parses an integer reply, such as `:42`.
    public static func parseInteger(_ reply: [UInt8]) -> Int64? {
        guard reply.count > 3, reply[0] == UInt8(ascii: ":") else { return nil }
        return Int64(String(decoding: reply[1..<(reply.count - 2)], as: UTF8.self))
    }

    /// The bytes of a string; nil for a null, or an error.
    public static func parseBulk(_ reply: [UInt8]) -> [UInt8]? {
        guard reply.count > 3, reply[0] == UInt8(ascii: "$"),
            reply[1] != UInt8(ascii: "-"), let end = lineEnd(in: reply, from: 1)
        else { return nil }
        return Array(reply[(end + 2)..<(reply.count - 2)])
    }

    /// A stamp. It is sent as a string because it may be larger than a RESP integer can be.
    public static func parseBulkNumber(_ reply: [UInt8]) -> UInt64? {
        guard let digits = parseBulk(reply) else { return nil }
        return UInt64(String(decoding: digits, as: UTF8.self))
    }

    /// The elements of an array of strings and nulls, each in its RESP form.
    public static func splitElements(_ reply: [UInt8]) -> [[UInt8]] {
        guard reply.count > 3, reply[0] == UInt8(ascii: "*"),
            let head = lineEnd(in: reply, from: 1)
        else { return [] }
        var elements: [[UInt8]] = []
        var at = head + 2
        while at < reply.count, let line = lineEnd(in: reply, from: at) {
            var end = line + 2
            if reply[at] == UInt8(ascii: "$"), reply[at + 1] != UInt8(ascii: "-") {
                end += reply[(at + 1)..<line].reduce(0) { 10 * $0 + Int($1 &- 0x30) } + 2
            }
            guard end <= reply.count else { break }
            elements.append(Array(reply[at..<end]))
            at = end
        }
        return elements
    }

    private static func lineEnd(in reply: [UInt8], from start: Int) -> Int? {
        var at = start
        while at < reply.count, reply[at] != 0x0D { at += 1 }
        return at < reply.count ? at : nil
    }
}
