import Keyspace
import Safety
public import Wire

/// What a request to subscribe asks for, in its path, its query and `Last-Event-ID`.
public struct SubscribeQuery {
    /// One key, or all keys that begin with `bytes`.
    public typealias Topic = (table: [UInt8], isKey: Bool, bytes: [UInt8])

    /// The most topics of one connection.
    public static let topicsMax = 256

    public var topics: [Topic] = []
    public var format = EventStreamFormat()
    public var presences = PresenceQuery()
    public var accessToken: [UInt8]? = nil
    public var lastID: [UInt8]? = nil
    public var skipsInitial = false
    /// The inboxes that are named by key tell of their entries' states.
    public var wantsStates = false
    /// The values of `?from=`: for one log as `table/key`, and with an empty name for all others.
    private var logStarts: [[UInt8]: LogStart] = [:]

    /// `path` is nil for `/subscribe`, whose topics name their tables.
    public init(_ request: borrowing Request, _ path: TablePath?) throws(RequestRefusal) {
        var table: [UInt8]?
        if let path { table = Array(path.table) }
        if let path, path.key.count > 0 {
            topics.append((Array(path.table), true, Array(path.key)))
        }
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            let name = all.slice(item.name)
            if let table, QueryName.isNamed(name, "key") || QueryName.isNamed(name, "prefix") {
                let isKey = QueryName.isNamed(name, "key")
                let bytes = try Self.percentDecoded(all.slice(item.value))
                try Self.validateKey(bytes, isKey: isKey)
                topics.append((table, isKey, bytes))
            } else if QueryName.isNamed(name, "topic") {
                try topics.append(Self.parseTopic(Self.percentDecoded(all.slice(item.value))))
            } else if QueryName.isNamed(name, "initial") {
                skipsInitial = try !QueryFlag.parse(all.slice(item.value), named: "initial")
            } else if QueryName.isNamed(name, "states") {
                wantsStates = try QueryFlag.parse(all.slice(item.value), named: "states")
            } else if QueryName.isNamed(name, "from") {
                try parseLogStart(Self.percentDecoded(all.slice(item.value)))
            } else if QueryName.isNamed(name, "lastEventId") {
                lastID = try Self.percentDecoded(all.slice(item.value))
            } else if QueryName.isNamed(name, "access_token") {
                accessToken = try Self.percentDecoded(all.slice(item.value))
            } else {
                try parseFormatOrPresence(name: name, value: all.slice(item.value))
            }
            if topics.count > Self.topicsMax {
                throw .badRequest(
                    "A stream is limited to 256 topics: use a prefix, or open another stream")
            }
        }
        // The id that the browser itself remembers is newer than the one in the URL.
        if let field = request.value(of: .lastEventID), field.count > 0 {
            lastID = Array(field)
        }
        guard format.isDefault || request.webSocketHandshake == .none else {
            throw .badRequest("raw and event are for Server-Sent Events, not for a WebSocket")
        }
        if topics.isEmpty, table != nil || presences.keys.isEmpty {
            guard let table else {
                throw .badRequest("Name what to subscribe to: ?topic=table/key")
            }
            topics.append((table, false, []))
        }
        removeCoveredTopics()
        if !logStarts.isEmpty { try validateLogStarts() }
    }

    /// Where to begin if the topic is a log; nil if the request does not say.
    public func logStart(of topic: Topic) -> LogStart? {
        guard topic.isKey, !logStarts.isEmpty else { return nil }
        return logStarts[Self.fullName(of: topic)] ?? logStarts[[]]
    }

    private static func fullName(of topic: Topic) -> [UInt8] {
        topic.table + [UInt8(ascii: "/")] + topic.bytes
    }

    /// `FROM` or `table/key:FROM`.
    private mutating func parseLogStart(_ text: [UInt8]) throws(RequestRefusal) {
        let colon = text.lastIndex(of: UInt8(ascii: ":"))
        let value = text.bytes.extracting(droppingFirst: colon.map { $0 + 1 } ?? 0)
        guard let from = LogStart(value) else {
            throw .badRequest(.badFrom)
        }
        guard logStarts.updateValue(from, forKey: Array(text[..<(colon ?? 0)])) == nil else {
            throw .badRequest("from is given twice for the same log")
        }
    }

    private func validateLogStarts() throws(RequestRefusal) {
        let names = Set(topics.filter(\.isKey).map(Self.fullName))
        guard !names.isEmpty, logStarts.keys.allSatisfy({ $0.isEmpty || names.contains($0) }),
            logStarts[[]]?.offset == nil || names.subtracting(logStarts.keys).count <= 1
        else { throw .badRequest(.fromNeedsKey) }
    }

    private mutating func parseFormatOrPresence(name: RawSpan, value: RawSpan)
        throws(RequestRefusal)
    {
        if QueryName.isNamed(name, "raw") {
            format.isRaw = try QueryFlag.parse(value, named: "raw")
        } else if QueryName.isNamed(name, "event") {
            try format.setEventName(Self.percentDecoded(value))
        } else if QueryName.isNamed(name, "hold") {
            try presences.addHold(Self.percentDecoded(value))
        } else if QueryName.isNamed(name, "linger") {
            let text = try Self.percentDecoded(value)
            guard let lingerMs = PresenceQuery.parseLingerMs(text.bytes) else {
                throw .badRequest(PresenceQuery.badLinger)
            }
            presences.lingerMs = lingerMs
        }
    }

    private static func percentDecoded(_ raw: RawSpan) throws(RequestRefusal) -> [UInt8] {
        guard let bytes = PercentEncoding.decoded(raw, as: .query) else {
            throw .badRequest(.badEscape)
        }
        return bytes
    }

    private static func validateKey(_ bytes: [UInt8], isKey: Bool) throws(RequestRefusal) {
        let isText = UTF8Text.isValid(bytes.bytes)
        guard bytes.count <= Key.bytesMax, isText, !isKey || !bytes.isEmpty else {
            throw .badRequest("A key must be 1 to 1024 bytes of UTF-8")
        }
    }

    /// `t/k`, or `t/p*` for all keys that begin with `p`.
    private static func parseTopic(
        _ text: [UInt8]
    ) throws(RequestRefusal) -> Topic {
        guard let slash = text.firstIndex(of: UInt8(ascii: "/")) else {
            throw .badRequest("A topic must be table/key, or table/prefix*")
        }
        let table = Array(text[..<slash])
        guard TableName.validate(table.bytes) == .valid else {
            throw .badRequest(.badTable)
        }
        var bytes = Array(text[(slash + 1)...])
        let isKey = bytes.last != UInt8(ascii: "*")
        if !isKey { bytes.removeLast() }
        try validateKey(bytes, isKey: isKey)
        return (table, isKey, bytes)
    }

    /// Removes topics that another topic of the same stream covers, so that each event is sent
    /// once. A key with `?from=` or `?states=` stays. Keys come before prefixes.
    private mutating func removeCoveredTopics() {
        var kept: [Topic] = []
        for topic in topics.sorted(by: {
            $0.isKey != $1.isKey ? $0.isKey : $0.bytes.count < $1.bytes.count
        }) {
            let isCovered = topics.contains { other in
                !other.isKey && other.table == topic.table && topic.bytes.starts(with: other.bytes)
                    && (topic.isKey || other.bytes.count < topic.bytes.count)
            }
            let isRepeated = kept.contains {
                $0.isKey == topic.isKey && $0.table == topic.table && $0.bytes == topic.bytes
            }
            let hasOptions = logStart(of: topic) != nil || topic.isKey && wantsStates
            if !isCovered || hasOptions, !isRepeated { kept.append(topic) }
        }
        topics = kept
    }
}

/// A parameter that is `true` or `false`.
enum QueryFlag {
    static func parse(_ value: RawSpan, named name: StaticString) throws(RequestRefusal) -> Bool {
        if value.equals("true") { return true }
        guard value.equals("false") else { throw .badRequest("\(name) must be true or false") }
        return false
    }
}

/// Why a request is refused.
public struct RequestRefusal: Error {
    public let status: HTTPStatus
    public let message: ErrorText

    public init(status: HTTPStatus, message: ErrorText) {
        self.status = status
        self.message = message
    }

    public static func badRequest(_ message: ErrorText) -> RequestRefusal {
        RequestRefusal(status: .badRequest, message: message)
    }
}
