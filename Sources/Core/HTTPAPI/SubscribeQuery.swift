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
    public var form = StreamForm()
    public var presences = PresenceQuery()
    public var accessToken: [UInt8]? = nil
    public var lastID: [UInt8]? = nil
    public var skipsInitial = false
    /// The values of `from`: for one log as `table/key`, and with an empty name for all others.
    private var froms: [[UInt8]: LogFrom] = [:]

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
                let bytes = try Self.decoded(all.slice(item.value))
                try Self.check(bytes, isKey: isKey)
                topics.append((table, isKey, bytes))
            } else if QueryName.isNamed(name, "topic") {
                try topics.append(Self.topic(Self.decoded(all.slice(item.value))))
            } else if QueryName.isNamed(name, "initial") {
                skipsInitial = all.slice(item.value).equals("false")
                guard skipsInitial || all.slice(item.value).equals("true") else {
                    throw .bad("initial must be true or false")
                }
            } else if QueryName.isNamed(name, "from") {
                try readFrom(Self.decoded(all.slice(item.value)))
            } else if QueryName.isNamed(name, "lastEventId") {
                lastID = try Self.decoded(all.slice(item.value))
            } else if QueryName.isNamed(name, "access_token") {
                accessToken = try Self.decoded(all.slice(item.value))
            } else {
                try readOutward(name, all.slice(item.value))
            }
            if topics.count > Self.topicsMax {
                throw .bad(
                    "A stream is limited to 256 topics: use a prefix, or open another stream")
            }
        }
        // The id that the browser itself remembers is newer than the one in the URL.
        if let field = request.value(of: .lastEventID), field.count > 0 {
            lastID = Array(field)
        }
        guard form.isUsual || request.opening == .none else {
            throw .bad("raw and event are for Server-Sent Events, not for a WebSocket")
        }
        if topics.isEmpty, table != nil || presences.keys.isEmpty {
            guard let table else { throw .bad("Name what to listen to: ?topic=table/key") }
            topics.append((table, false, []))
        }
        leaveOutCovered()
        if !froms.isEmpty { try checkFroms() }
    }

    /// Where to begin if the topic is a log; nil if the request does not say.
    public func from(of topic: Topic) -> LogFrom? {
        guard topic.isKey, !froms.isEmpty else { return nil }
        return froms[Self.name(of: topic)] ?? froms[[]]
    }

    private static func name(of topic: Topic) -> [UInt8] {
        topic.table + [UInt8(ascii: "/")] + topic.bytes
    }

    /// `FROM` or `table/key:FROM`.
    private mutating func readFrom(_ text: [UInt8]) throws(RequestRefusal) {
        let colon = text.lastIndex(of: UInt8(ascii: ":"))
        let word = text.bytes.extracting(droppingFirst: colon.map { $0 + 1 } ?? 0)
        guard let from = LogFrom(word) else {
            throw .bad(.badFrom)
        }
        guard froms.updateValue(from, forKey: Array(text[..<(colon ?? 0)])) == nil else {
            throw .bad("from is given twice for the same log")
        }
    }

    private func checkFroms() throws(RequestRefusal) {
        let names = Set(topics.filter(\.isKey).map(Self.name))
        guard !names.isEmpty, froms.keys.allSatisfy({ $0.isEmpty || names.contains($0) }),
            froms[[]]?.offset == nil || names.subtracting(froms.keys).count <= 1
        else { throw .bad(.fromNeedsKey) }
    }

    private mutating func readOutward(_ name: RawSpan, _ value: RawSpan) throws(RequestRefusal) {
        if QueryName.isNamed(name, "raw") {
            form.isRaw = value.equals("true")
            guard form.isRaw || value.equals("false") else {
                throw .bad("raw must be true or false")
            }
        } else if QueryName.isNamed(name, "event") {
            try form.setName(Self.decoded(value))
        } else if QueryName.isNamed(name, "hold") {
            try presences.add(Self.decoded(value))
        } else if QueryName.isNamed(name, "linger") {
            let text = try Self.decoded(value)
            guard let lingerMs = PresenceQuery.linger(text.bytes) else {
                throw .bad(PresenceQuery.badLinger)
            }
            presences.lingerMs = lingerMs
        }
    }

    private static func decoded(_ raw: RawSpan) throws(RequestRefusal) -> [UInt8] {
        guard let bytes = PercentEncoding.decoded(raw, as: .query) else { throw .bad(.badEscape) }
        return bytes
    }

    private static func check(_ bytes: [UInt8], isKey: Bool) throws(RequestRefusal) {
        let isText = UTF8Text.isValid(bytes.bytes)
        guard bytes.count <= Key.bytesMax, isText, !isKey || !bytes.isEmpty else {
            throw .bad("A key must be 1 to 1024 bytes of UTF-8")
        }
    }

    /// `t/k`, or `t/p*` for all keys that begin with `p`.
    private static func topic(
        _ text: [UInt8]
    ) throws(RequestRefusal) -> Topic {
        guard let slash = text.firstIndex(of: UInt8(ascii: "/")) else {
            throw .bad("A topic must be table/key, or table/prefix*")
        }
        let table = Array(text[..<slash])
        guard TableName.judge(table.bytes) == .good else {
            throw .bad(.badTable)
        }
        var bytes = Array(text[(slash + 1)...])
        let isKey = bytes.last != UInt8(ascii: "*")
        if !isKey { bytes.removeLast() }
        try check(bytes, isKey: isKey)
        return (table, isKey, bytes)
    }

    /// Removes topics that another topic of the same stream covers, so that each event is sent
    /// once. A key with `from` stays. Keys come before prefixes.
    private mutating func leaveOutCovered() {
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
            if !isCovered || from(of: topic) != nil, !isRepeated { kept.append(topic) }
        }
        topics = kept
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

    public static func bad(_ message: ErrorText) -> RequestRefusal {
        RequestRefusal(status: .badRequest, message: message)
    }
}
