public import HTTPAPI
import Machine
package import Monitoring
import Safety
public import ShardRuntime
import Synchronization
import Wire

/// Says who sent a refused request, and which topic it was about. See `Shard+Activity`.
public enum RefusedRequests {
    /// The counterpart of `beginTrackingRefusal`.
    @inline(__always)
    static func endTrackingRefusal(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) {
        if shard.endTrackingRefusal(on: connection) {
            recordPendingRefusal(connection, request, on: &shard)
        }
    }

    @inline(never)
    private static func recordPendingRefusal(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) {
        guard request.isHeadValid else {
            return shard.recordPendingRefusal(of: shard.activityEvent(for: connection))
        }
        // A load balancer asks whether the node is ready, and the console whether it is in local mode.
        let isProbe =
            request.path.equals("/ready")
            || request.path.equals("/auth/admin") && request.bodySpan.equals("{}")
        shard.recordPendingRefusal(
            of: isProbe ? nil : activityEvent(for: connection, request: request, on: &shard))
    }

    /// Who sent a request and what it is about, for the record of its refusal.
    package static func activityEvent(
        for connection: Connection, request: borrowing Request, on shard: inout Shard
    ) -> ActivityEvent {
        var event = ActivityEvent(from: shard.clientAddress(of: request, on: connection))
        event.request = "\(request.method.name) " + LoggedRequest.printable(Array(request.path))
        event.topics = topics(of: request, scratch: shard.requestScratch)
        guard !shard.isLoading, let tokenRange = request.tokenRange else { return event }
        shard.addIdentity(of: Authorization.caller(of: request, on: &shard), to: &event)
        if event.user == nil {
            shard.addIdentity(ofRefusedToken: request.span.extracting(tokenRange), to: &event)
        }
        return event
    }

    private static func topics(of request: borrowing Request, scratch: ByteWriter) -> [String] {
        if request.path.equals("/subscribe") { return subscribedTopics(of: request, nil) }
        let path = TablePath.parse(request.path, scratch: scratch)
        let table = Array(path.table)
        let key = Array(path.key)
        switch path.kind {
        case .subscribe: return subscribedTopics(of: request, path)
        case .key, .subscribers, .publish, .append, .entries, .mark, .log, .keys, .store, .count:
            return [TopicText.make(table: table, key: key, isKey: !key.isEmpty)]
        case .privateRecord, .privateKeys, .privateStream:
            return [TopicText.make(table: TopicText.privateSpace, key: key, isKey: !key.isEmpty)]
        case .table, .root, .none, .badTable, .badKey, .badEncoding: return []
        }
    }

    private static func subscribedTopics(of request: borrowing Request, _ path: TablePath?)
        -> [String]
    {
        guard let query = try? SubscribeQuery(request, path) else { return [] }
        return query.topics.prefix(ActivityEvent.topicsMax).map {
            TopicText.make(table: $0.table, key: $0.bytes, isKey: $0.isKey)
        }
    }

    // MARK: Origins

    /// Whether a page has sent the request that is neither the node's own nor in `--cors-origin`.
    public static func hasForeignOrigin(_ request: borrowing Request, under settings: ShardSettings)
        -> Bool
    {
        guard !settings.origins.allowsAny, let origin = request.value(of: .origin) else {
            return false
        }
        if settings.origins.originID(of: origin) > 0 { return false }
        guard let host = request.value(of: .host) else { return true }
        let scheme = origin.begins(with: "https://") ? 8 : 7
        return !(origin.begins(with: "http://") || scheme == 8)
            || !origin.extracting(droppingFirst: scheme).equals(host)
    }

    /// The format of a reply to a page. The node also answers one of a foreign origin, but the browser
    /// keeps the reply from it. So that is recorded as a refusal.
    @inline(never)
    static func crossOriginFormat(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) -> ReplyFormat {
        let origin = shard.settings.origins.originID(of: request.value(of: .origin))
        if origin == 0, !shard.settings.origins.allowsAny, request.webSocketHandshake == .none,
            hasForeignOrigin(request, under: shard.settings), !request.isSameOrigin
        {
            shard.recordActivity(
                .refused, event: activityEvent(for: connection, request: request, on: &shard),
                because: logOriginRefusal(of: request, on: &shard))
        }
        return ReplyFormat(origin: origin)
    }

    /// Returns the reason. Browsers show it to no script, so the log gets it once a minute.
    public static func logOriginRefusal(of request: borrowing Request, on shard: inout Shard)
        -> String
    {
        let field = request.copiedValue(of: .origin) ?? []
        let origin = LoggedRequest.printable(Array(field.prefix { $0 != UInt8(ascii: " ") }))
        let minute = shard.turn.nowMs / 60_000 + 1
        if shard.nodeState.originWarningMinute.max(minute, ordering: .relaxed).oldValue < minute {
            shard.log.warn(
                "origin refused", ("origin", origin),
                ("hint", "if this page is yours, add its origin to --cors-origin"))
        }
        return "A page of the origin \(origin) may not connect: add it to --cors-origin"
    }
}
