import Wire

/// The events that the app's backend is notified of, and their signed requests.
public enum Webhook {
    /// The held records whose beginning and end are events.
    public static let topics = [ChannelKey.memberPrefix, ChannelKey.occupiedPrefix].map {
        ChannelKey.table + [UInt8(ascii: "/")] + $0 + [UInt8(ascii: "*")]
    }

    /// Nil if the record stands for no event.
    public static func eventJSON(forKey key: [UInt8], isHeld: Bool) -> [UInt8]? {
        switch ChannelKey(key) {
        case .member(let channel, let user):
            eventJSON(
                name: isHeld ? "member_added" : "member_removed", channel: channel, user: user)
        case .occupied(let channel):
            eventJSON(name: isHeld ? "channel_occupied" : "channel_vacated", channel: channel)
        default: nil
        }
    }

    public static func eventJSON(for event: WebhookEvent) -> [UInt8] {
        switch event {
        case .cacheMiss(let channel): eventJSON(name: "cache_miss", channel: channel)
        case .clientEvent(let channel, let sent):
            eventJSON(name: "client_event", channel: channel, user: sent.user, clientEvent: sent)
        }
    }

    /// The time is that of the attempt, because SDKs refuse a webhook that is five minutes old.
    public static func signedRequest(about event: [UInt8], of app: PusherApp, atMs nowMs: Int64)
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

    private static func eventJSON(
        name: String, channel: ChannelName, user: [UInt8]? = nil,
        clientEvent sent: ChannelEvent? = nil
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
