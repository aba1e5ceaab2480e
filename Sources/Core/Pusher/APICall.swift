import Wire

/// What a request of the HTTP API asks for. The node takes the census, then executes the writes,
/// and then sends `replyBody`.
public struct APICall: Sendable {
    /// A message to the key, or for a cache a record.
    public struct Write: Sendable {
        public let key: ChannelKey
        public let value: [UInt8]
    }

    /// The attributes that the parameter info names.
    private struct Info: Sendable {
        var users = false
        var subscriptions = false
    }

    private enum Reply: Sendable {
        case empty
        case triggered([ChannelName], Info)
        case batch([(channel: ChannelName, info: Info)])
        case channels(Info)
        case channel(ChannelName, Info)
        case users(ChannelName)
        case overview(PusherApp?)
    }

    static let channelsMax = 100
    static let batchMax = 10

    /// Nil: the reply needs no counts.
    public private(set) var query: Census.Query?
    /// These must be stored before the messages are sent, or a client that subscribes in between
    /// would miss the event.
    public private(set) var records: [Write] = []
    public private(set) var messages: [Write] = []
    private var form = Reply.empty

    /// `GET /admin/channels`
    public init(overviewOf app: PusherApp?, prefix: [UInt8]) {
        form = .overview(app)
        if app != nil { query = Census.Query(prefix: prefix, users: true, subscriptions: true) }
    }

    public init(_ request: APIRequest, body: [UInt8], for app: PusherApp) throws(APIRefusal) {
        try request.checkDigest(ofBody: body)
        let segments = request.segments
        // The second segment is a name.
        let pattern = segments.enumerated().map {
            $0 == 1 ? "_" : String(decoding: $1, as: UTF8.self)
        }
        switch (request.isPost, pattern) {
        case (true, ["events"]): try parseTrigger(Self.parseJSON(body).indexed, app: app)
        case (true, ["batch_events"]): try parseBatch(Self.parseJSON(body), app: app)
        case (true, ["users", "_", "terminate_connections"]):
            guard (1...PusherLimits.userIDBytes).contains(segments[1].count) else {
                throw APIRefusal("A user id must be 1 to \(PusherLimits.userIDBytes) bytes")
            }
            messages = [Write(key: .user(segments[1]), value: JSONText.emptyObject.bytes)]
        case (false, ["channels"]):
            let prefix = Array((request["filter_by_prefix"] ?? "").utf8)
            let info = try Self.parseInfo(request["info"], channelPrefix: prefix)
            query = Census.Query(prefix: prefix, users: info.users, subscriptions: true)
            form = .channels(info)
        case (false, ["channels", "_"]):
            let channel = try Self.parseChannelName(segments[1])
            let info = try Self.parseInfo(request["info"], channelPrefix: channel.bytes)
            query = Census.Query(names: [channel], users: info.users, subscriptions: true)
            form = .channel(channel, info)
        case (false, ["channels", "_", "users"]):
            let channel = try Self.parseChannelName(segments[1])
            guard channel.kind == .presence else {
                throw APIRefusal("Only presence channels have users")
            }
            query = Census.Query(names: [channel], users: true, subscriptions: false)
            form = .users(channel)
        default: throw APIRefusal("Pusher's API has no such method and path", .notFound)
        }
    }

    public func replyBody(with census: Census) throws(APIRefusal) -> [UInt8] {
        guard !census.isTruncated else {
            throw APIRefusal(
                "More than \(Census.entriesMax) channels and members match: ask for a longer prefix"
            )
        }
        func counts(_ channel: ChannelName, _ info: Info, isOccupied: Bool? = nil) -> JSONText {
            let hasUsers = info.users && channel.kind == .presence
            return JSONText([
                "occupied": isOccupied,
                "user_count": hasUsers ? census.users[channel]?.count ?? 0 : nil,
                "subscription_count": info.subscriptions ? census.subscriptions[channel] ?? 0 : nil,
            ])
        }
        func byName(_ channels: some Sequence<ChannelName>, _ info: Info) -> JSONText {
            JSONText(fields: channels.map { ($0.bytes, counts($0, info)) })
        }
        switch form {
        case .empty: return JSONText.emptyObject.bytes
        case .triggered(let channels, let info):
            return JSONText(["channels": byName(channels, info)]).bytes
        case .batch(let events):
            let each = events.map { counts($0.channel, $0.info) }
            return JSONText(["batch": each]).bytes
        case .channels(let info):
            return JSONText(["channels": byName(census.subscriptions.keys, info)]).bytes
        case .channel(let channel, let info):
            return counts(channel, info, isOccupied: census.subscriptions[channel] != nil).bytes
        case .users(let channel):
            let users = (census.users[channel] ?? []).sorted { $0.lexicographicallyPrecedes($1) }
                .map { JSONText(["id": JSONText(string: $0)]) }
            return JSONText(["users": users]).bytes
        case .overview(let app):
            let names = app.map {
                JSONText(["id": JSONText(string: $0.id), "key": JSONText(string: $0.key)])
            }
            let channels = byName(census.subscriptions.keys, Info(users: true, subscriptions: true))
            return JSONText(["app": names ?? JSONText.null, "channels": channels]).bytes
        }
    }

    // MARK: Events

    private mutating func parseTrigger(_ body: JSONText, app: PusherApp) throws(APIRefusal) {
        let names = body["channels"]?.elements ?? body["channel"].map { [$0] } ?? []
        guard (1...Self.channelsMax).contains(names.count) else {
            throw APIRefusal(
                "An event needs channel, or channels with 1 to \(Self.channelsMax) names")
        }
        var channels: [ChannelName] = []
        for name in names {
            let channel = try Self.parseChannelName(name.string)
            if !channels.contains(channel) { channels.append(channel) }
        }
        guard channels.count == 1 || !channels.contains(where: { $0.kind == .encrypted }) else {
            throw APIRefusal("An event on an encrypted channel cannot go to other channels too")
        }
        try addEvent(body, to: channels, app: app)
        guard let text = body["info"]?.string else { return }
        let info = try Self.parseInfo(String(decoding: text, as: UTF8.self))
        query = Census.Query(names: channels, users: info.users, subscriptions: info.subscriptions)
        form = .triggered(channels, info)
    }

    private mutating func parseBatch(_ body: JSONText, app: PusherApp) throws(APIRefusal) {
        guard let batch = body["batch"]?.elements else {
            throw APIRefusal("batch must be an array of events")
        }
        guard batch.count <= Self.batchMax else {
            // The tests of Pusher's PHP SDK look for the first three words.
            throw APIRefusal("Batch too large: it may have at most \(Self.batchMax) events")
        }
        var events: [(channel: ChannelName, info: Info)] = []
        for event in batch.map(\.indexed) {
            let channel = try Self.parseChannelName(event["channel"]?.string)
            try addEvent(event, to: [channel], app: app)
            let text = event["info"]?.string.map { String(decoding: $0, as: UTF8.self) }
            events.append((channel, try Self.parseInfo(text)))
        }
        guard events.contains(where: { $0.info.users || $0.info.subscriptions }) else { return }
        query = Census.Query(names: events.map(\.channel), users: true, subscriptions: true)
        form = .batch(events)
    }

    private mutating func addEvent(_ fields: JSONText, to channels: [ChannelName], app: PusherApp)
        throws(APIRefusal)
    {
        guard let name = fields["name"]?.string, !ChannelEvent.isReserved(name),
            (1...PusherLimits.eventNameBytes).contains(name.count)
        else {
            throw APIRefusal(
                "An event name must be 1 to \(PusherLimits.eventNameBytes) bytes, and not begin with pusher: or pusher_internal:"
            )
        }
        guard let data = fields["data"]?.text else { throw APIRefusal("An event needs data") }
        guard data.count <= app.eventBytesMax else {
            // The tests of Pusher's PHP SDK look for "content of this event".
            throw APIRefusal(
                "The content of this event has \(data.count) bytes, and --pusher-max-event allows \(app.eventBytesMax)",
                .contentTooLarge)
        }
        var event = ChannelEvent(name: name, data: data)
        let caches = channels.filter(\.isCache)
        if !caches.isEmpty {
            let record = event.value
            guard record.count <= app.valueBytesMax else {
                throw APIRefusal(
                    "The cached event has \(record.count) bytes, and --max-value allows \(app.valueBytesMax)",
                    .contentTooLarge)
            }
            records += caches.map { Write(key: .cache($0), value: record) }
        }
        if let id = fields["socket_id"], id != .null {
            let numbers = id.string?.split(separator: 0x2E, omittingEmptySubsequences: false) ?? []
            guard numbers.count == 2,
                numbers.allSatisfy({ !$0.isEmpty && $0.allSatisfy { $0 &- 0x30 < 10 } })
            else { throw APIRefusal("A socket_id looks like 123.456") }
            // An id that another server gave out names nobody here.
            event.socket = id.string.flatMap { SocketID($0) }
        }
        let value = event.value
        messages += channels.map { Write(key: .events($0), value: value) }
    }

    // MARK: Parts

    private static func parseJSON(_ body: [UInt8]) throws(APIRefusal) -> JSONText {
        guard let text = JSONText(parsing: body) else { throw APIRefusal("The body is not JSON") }
        return text
    }

    private static func parseChannelName(_ name: [UInt8]?) throws(APIRefusal) -> ChannelName {
        guard let channel = name.flatMap({ ChannelName($0) }) else {
            throw APIRefusal(
                "A channel name must be 1 to \(PusherLimits.channelNameBytes) of A-Z a-z 0-9 _ - = @ , . ;"
            )
        }
        return channel
    }

    /// `prefix` is what all channels of a GET begin with.
    private static func parseInfo(_ list: String?, channelPrefix prefix: [UInt8]? = nil)
        throws(APIRefusal)
        -> Info
    {
        var info = Info()
        for name in (list ?? "").split(separator: ",") {
            switch name {
            case "user_count": info.users = true
            case "subscription_count": info.subscriptions = true
            default: throw APIRefusal("info may name user_count and subscription_count")
            }
        }
        if info.users, prefix?.starts(with: "presence-".utf8) == false {
            throw APIRefusal("Only presence channels have a user_count")
        }
        return info
    }
}
