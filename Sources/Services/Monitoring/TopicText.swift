import Machine
public import Wire

/// Topics as people read them: `table/key`, or `table/prefix*`.
public enum TopicText {
    /// What stands for the table of a user's private space. No table may have this name.
    public static let privateSpace = Array("v1".utf8)
    /// A longer name is cut, and shown as a prefix.
    private static let bytesMax = 200
    private static let opening = " (topic "

    public static func make(table: [UInt8], key: [UInt8], isKey: Bool) -> String {
        printable(table + "/".utf8 + key + (isKey ? "" : "*").utf8)
    }

    /// Control characters become `?`, so that the text is safe in any protocol's error.
    static func printable(_ name: [UInt8]) -> String {
        var end = min(LoggedRequest.startOfToken(in: name), bytesMax)
        while end > 0, end < name.count, UTF8.isContinuation(name[end]) { end -= 1 }
        let bytes = name[..<end].map { $0 < 0x20 ? UInt8(ascii: "?") : $0 }
        return String(decoding: bytes, as: UTF8.self) + (end < name.count ? "*" : "")
    }

    /// Whether some key belongs to both topics.
    static func overlap(_ one: String, _ other: String) -> Bool {
        func covers(_ prefix: String, _ topic: String) -> Bool {
            prefix.utf8.last == UInt8(ascii: "*") && topic.utf8.starts(with: prefix.utf8.dropLast())
        }
        return one == other || covers(one, other) || covers(other, one)
    }

    /// The sentence of a 403, which ends with the topic that was refused.
    public static func refusalMessage(_ reason: String, naming topic: String) -> String {
        reason + opening + topic + ")"
    }

    /// Takes such a sentence apart. It is all that comes back from another node.
    public static func parseRefusalMessage(_ message: String) -> (reason: String, topic: String)? {
        let bytes = Array(message.utf8)
        guard let start = bytes.indices.first(where: { bytes[$0...].starts(with: opening.utf8) })
        else { return nil }
        let topic = bytes.dropFirst(start + opening.utf8.count).dropLast()
        return (
            String(decoding: bytes[..<start], as: UTF8.self), String(decoding: topic, as: UTF8.self)
        )
    }
}

/// The topics that a token or an API key may read and write, for an operator.
public struct TokenLists: Equatable, Sendable {
    /// A longer list ends with `…`.
    private static let shownMax = 16

    /// An object with the fields `read` and `write`.
    public let json: JSONText

    public init(read: [[UInt8]], write: [[UInt8]]) {
        func printableTopics(_ list: [[UInt8]]) -> [JSONText] {
            var topics = list.prefix(Self.shownMax).map(TopicText.printable)
            if list.count > Self.shownMax { topics.append("…") }
            return topics.map { JSONText(logged: $0) }
        }
        json = JSONText(["read": printableTopics(read), "write": printableTopics(write)])
    }
}

extension JSONText {
    /// A client's text with the escapes of the log, which include DEL. Nil becomes `null`.
    public init(logged text: String?) { self.init(unchecked: text.map(Logger.quoted) ?? "null") }
}
