import Foundation

/// Something that happened to a key.
public struct Event: Sendable {
    public enum Kind: String, Sendable {
        case updated = "Updated"
        case deleted = "Deleted"
        case expired = "Expired"
        case evicted = "Evicted"
        /// A message that is not stored.
        case published = "Published"
        /// An entry of a log.
        case appended = "Appended"
        /// A log has ended.
        case closed = "Closed"
        /// Entries of a log were dropped before they were read. The oldest that is kept comes next.
        case reset
    }

    public var kind: Kind
    public var table: String
    public var key: String
    /// For a log: the position after this entry.
    public var offset: String?
    /// The id of the entry, if it has one.
    public var id: String?
    /// The offset of the older entry with that id, which is gone now.
    public var replaces: String?
    /// For an inbox's entry in `follow`: when it was appended, or the `time` of its append.
    public var time: Date?
    /// Whether it was there before the watch began.
    public var isInitial = false
    /// The event as the node sent it.
    public var json = Data("{}".utf8)

    /// The value of the record, the message or the entry. nil if the event has none.
    public func value<Value: Decodable>(as type: Value.Type = Value.self) throws -> Value? {
        let decoder = JSONDecoder()
        if kind == .appended { return try decoder.decode(Holding<Value>.self, from: json).value }
        return try decoder.decode(Holding<Holding<Value>>.self, from: json).value?.value
    }
}

private struct Holding<Value: Decodable>: Decodable {
    var value: Value?
}

/// The members of an event that the client itself reads.
struct EventHead: Decodable {
    struct Stamp: Decodable, Equatable {
        var version: Int?
        var timestamp: Int64?

        init(version: Int?) { self.version = version }

        /// The value of an entry may be any JSON.
        init(from decoder: any Decoder) throws {
            let members = try? decoder.container(keyedBy: CodingKeys.self)
            version = try? members?.decode(Int.self, forKey: .version)
            timestamp = try? members?.decode(Int64.self, forKey: .timestamp)
        }

        enum CodingKeys: CodingKey { case version, timestamp }
    }

    var event: String?
    var table: String
    var key: String
    var offset: String?
    var id: String?
    var replaces: String?
    var time: Int64?
    var version: Int?
    var value: Stamp?
}

extension Event {
    init?(_ message: Message, _ head: EventHead) {
        guard let kind = Kind(rawValue: message.name ?? head.event ?? "") else { return nil }
        self.init(
            kind: kind, table: head.table, key: head.key, offset: head.offset, id: head.id,
            replaces: head.replaces, time: head.time.map(Date.init(millisecondsSince1970:)),
            json: message.data)
    }
}
