import Keyspace
import Safety

/// `?hold=` and `?linger=`: the records that a stream keeps alive.
public struct PresenceQuery: Sendable {
    /// The most keys that one connection holds.
    public static let keysMax = 16
    public static let tooMany: ErrorText = "A connection may hold at most 16 keys"
    public static let lingerDefaultMs: Int64 = 10_000
    static let badLinger: ErrorText = "linger must be a duration of at most an hour, such as 10s"

    public private(set) var keys: [RecordPath] = []
    public var lingerMs = lingerDefaultMs

    public init() {}

    mutating func addHold(_ text: [UInt8]) throws(RequestRefusal) {
        guard let path = RecordPath(text) else { throw .badRequest("hold must be table/key") }
        if !keys.contains(path) { keys.append(path) }
        if keys.count > Self.keysMax { throw .badRequest(Self.tooMany) }
    }

    static func parseLingerMs(_ text: RawSpan) -> Int64? {
        TTL.parse(text).flatMap { $0 <= 3_600_000 ? $0 : nil }
    }
}

/// One record, written as `table/key`.
public struct RecordPath: Equatable, Sendable {
    public let table: [UInt8]
    public let key: [UInt8]

    public init?(_ text: [UInt8]) {
        guard let slash = text.firstIndex(of: UInt8(ascii: "/")) else { return nil }
        let name = Array(text[..<slash])
        table = name
        key = Array(text[(slash + 1)...])
        guard (1...Key.bytesMax).contains(key.count),
            TableName.validate(name.bytes) == .valid
        else { return nil }
    }
}
