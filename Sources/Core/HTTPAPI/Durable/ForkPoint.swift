public import Keyspace
import Safety
import Wire

/// The table and the key of a log.
public struct LogName: Equatable, Sendable {
    public let table: [UInt8]
    public let key: [UInt8]

    public init(table: [UInt8], key: [UInt8]) {
        self.table = table
        self.key = key
    }

    /// `TABLE/KEY`. No table has a slash in its name.
    public var stored: [UInt8] { table + [UInt8(ascii: "/")] + key }

    public init?(stored: ArraySlice<UInt8>) {
        guard let slash = stored.firstIndex(of: UInt8(ascii: "/")) else { return nil }
        self.init(table: Array(stored[..<slash]), key: Array(stored[(slash + 1)...]))
    }

    /// `/TABLE/log/KEY`, or else `/KEY` in `table`: some clients count paths from their base URL.
    init?(path: String, table: [UInt8]) {
        guard path.hasPrefix("/"),
            let name = Self.parse(path: Array(path.utf8))
                ?? Self.parse(path: Array("/".utf8) + table + Array("/log\(path)".utf8))
        else { return nil }
        self = name
    }

    private static func parse(path: [UInt8]) -> LogName? {
        ByteWriter.withScratch(capacity: TablePath.scratchBytesMin) { scratch in
            let parsed = TablePath.parse(path.bytes, scratch: scratch)
            guard parsed.kind == .log else { return nil }
            return LogName(table: Array(parsed.table), key: Array(parsed.key))
        }
    }
}

/// Where a fork leaves its source, as the request gave it (section 4.2).
public struct ForkPoint: Equatable, Sendable {
    public let source: LogName
    /// Nil: the source's end.
    public let offset: LogOffset?
    /// How many messages (JSON) or bytes of the append after `offset` the fork takes too.
    public let extra: Int

    init?(_ fields: [String: String], table: [UInt8]) throws(DurableReply) {
        let offset = fields["stream-fork-offset"]
        let extra = fields["stream-fork-sub-offset"]
        guard let path = fields["stream-forked-from"] else {
            if offset == nil, extra == nil { return nil }
            throw .badRequest("The offsets of a fork need Stream-Forked-From")
        }
        guard let source = LogName(path: path, table: table) else {
            throw .badRequest("Stream-Forked-From must be the path of a log, as in /TABLE/log/KEY")
        }
        guard let count = DurableRequest.parseNumber(extra ?? "0") else {
            throw .badRequest("Stream-Fork-Sub-Offset must be a whole number")
        }
        self.offset = offset == "-1" ? .zero : try offset.map(DurableRequest.parseOffset)
        self.source = source
        self.extra = Int(count)
    }

    /// The note of the fork's log: `OFFSET+EXTRA TABLE/KEY`.
    public var stored: [UInt8] { Array("\(offset?.text ?? "")+\(extra) ".utf8) + source.stored }

    /// The source that a log's note names; nil if the log is no fork.
    public static func source(inNote note: [UInt8]) -> LogName? {
        note.firstIndex(of: UInt8(ascii: " ")).flatMap { LogName(stored: note[($0 + 1)...]) }
    }
}

/// The forks that keep their deleted source at 410, the newest first.
public struct ForkList {
    /// A deletion looks for each of them. Older forks work on, but keep nothing.
    static let countMax = 32

    public private(set) var names: [LogName] = []

    /// Each name follows its length in two bytes.
    public init(stored: [UInt8]) {
        var rest = stored[...]
        while let low = rest.popFirst(), let high = rest.popFirst() {
            let count = Int(high) << 8 | Int(low)
            if let name = LogName(stored: rest.prefix(count)) { names.append(name) }
            rest = rest.dropFirst(count)
        }
    }

    public var stored: [UInt8] {
        names.map(\.stored).flatMap { [UInt8($0.count & 0xFF), UInt8($0.count >> 8)] + $0 }
    }

    public mutating func add(_ name: LogName) {
        names = [name] + names.filter { $0 != name }.prefix(Self.countMax - 1)
    }
}
