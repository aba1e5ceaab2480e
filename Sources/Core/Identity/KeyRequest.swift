import Safety
internal import Wire

/// A request to create an API key: `{"name":"siren","scopes":["write"],"write":["alerts/*"]}`.
public struct KeyRequest: Equatable, Sendable {
    public enum Fault: Error, Equatable, Sendable {
        case notAnObject
        /// The request has an unknown field with this name.
        case unknown([UInt8])
        case name, scopes, expiry, topics
    }

    /// Ten years. For a longer lifetime, use a key without expiry.
    public static let daysMax: UInt64 = 3650

    public let name: [UInt8]
    public let scopes: Scopes
    public let expiresInDays: UInt64?
    public let read: TopicList?
    public let write: TopicList?

    public init(_ body: [UInt8]) throws(Fault) {
        guard let object = JSONText(object: body, membersMax: 8) else { throw .notAnObject }
        let known = ["name", "scopes", "expires_in_days", "read", "write"]
        if let other = object.names.first(where: { !known.contains($0) }) {
            throw .unknown(Array(other.utf8))
        }
        guard let name = object.string(forField: "name"),
            (1...StoredKey.nameCharactersMax).contains(name.characterCount),
            UTF8Text.isValid(name.bytes),
            name.allSatisfy({ $0 >= 0x20 && $0 != 0x7f })
        else { throw .name }
        self.name = name
        if let list = Self.nonNullField("scopes", in: object) {
            guard let scopes = Scopes(list: list), !scopes.isEmpty else { throw .scopes }
            self.scopes = scopes
        } else {
            scopes = [.read, .write]
        }
        if Self.nonNullField("expires_in_days", in: object) != nil {
            guard let days = object.seconds("expires_in_days"), (1...Self.daysMax).contains(days)
            else { throw .expiry }
            expiresInDays = days
        } else {
            expiresInDays = nil
        }
        read = try Self.parseTopics("read", in: object)
        write = try Self.parseTopics("write", in: object)
        guard (read?.byteCount ?? 0) + (write?.byteCount ?? 0) <= StoredKey.topicBytesMax else {
            throw .topics
        }
    }

    /// A field's value; nil where it is absent or null.
    private static func nonNullField(_ name: String, in object: JSONText) -> [UInt8]? {
        object[name].flatMap { $0 == .null ? nil : $0.bytes }
    }

    private static func parseTopics(_ name: String, in object: JSONText) throws(Fault) -> TopicList?
    {
        guard let value = nonNullField(name, in: object) else { return nil }
        guard let list = TopicList(array: value) else { throw .topics }
        return list
    }
}
