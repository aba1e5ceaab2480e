import Wire

/// The events that the app's backend is told of, and their signed requests.
public enum Webhook {
    /// The held records whose beginning and end are events.
    public static let topics = [ChannelKey.memberPrefix, ChannelKey.occupiedPrefix].map {
        ChannelKey.table + [UInt8(ascii: "/")] + $0 + [UInt8(ascii: "*")]
    }

    /// Nil if the record stands for no event.
    public static func text(ofKey key: [UInt8], isHeld: Bool) -> [UInt8]? {
        switch ChannelKey(key) {
        case .member(let channel, let user):
            text(isHeld ? "member_added" : "member_removed", channel, user: user)
        case .occupied(let channel): text(isHeld ? "channel_occupied" : "channel_vacated", channel)
        default: nil
        }
    }

    public static func text(of event: WebhookEvent) -> [UInt8] {
        switch event {
        case .cacheMiss(let channel): text("cache_miss", channel)
        case .clientEvent(let channel, let sent):
            text("client_event", channel, user: sent.user, sent)
        }
    }

    /// The time is that of the attempt, because SDKs refuse a webhook that is five minutes old.
    public static func request(about event: [UInt8], of app: PusherApp, atMs nowMs: Int64)
        -> (fields: [String], body: [UInt8])
    {
        let body = JSONText([
            "time_ms": nowMs,
            "events": [JSONText(unchecked: event)],
        ]).bytes
        let fields = [
            "Content-Type: application/json",
            "X-Pusher-Key: \(String(decoding: app.key, as: UTF8.self))",
            "X-Pusher-Signature: \(String(decoding: app.signature(of: body), as: UTF8.self))",
        ]
        return (fields, body)
    }

    private static func text(
        _ name: String, _ channel: ChannelName, user: [UInt8]? = nil, _ sent: ChannelEvent? = nil
    ) -> [UInt8] {
        JSONText([
            "name": name, "channel": JSONText(string: channel.bytes),
            "event": sent.map { JSONText(string: $0.name) },
            "data": sent.map { JSONText(string: $0.data) },
            "socket_id": sent?.socket.map { JSONText(string: $0.text) },
            "user_id": user.map { JSONText(string: $0) },
        ]).bytes
    }
}
