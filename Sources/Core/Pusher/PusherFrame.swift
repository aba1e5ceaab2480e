import Wire

/// The protocol's own messages to a client.
enum PusherFrame {
    /// After so many silent seconds a client sends `pusher:ping`. The node's own pings do not count,
    /// because a browser does not show them.
    private static let activityTimeoutS = 120

    static let pong = event("pusher:pong", data: .emptyObject)

    static func connectionEstablished(_ socket: SocketID) -> [UInt8] {
        let data = JSONText([
            "socket_id": JSONText(string: socket.text),
            "activity_timeout": activityTimeoutS,
        ])
        return event("pusher:connection_established", data: data)
    }

    static func signedIn(_ userData: [UInt8]) -> [UInt8] {
        event("pusher:signin_success", data: JSONText(["user_data": JSONText(string: userData)]))
    }

    static func subscribed(_ channel: ChannelName, data: JSONText = .emptyObject) -> [UInt8] {
        event("pusher_internal:subscription_succeeded", on: channel, data: data)
    }

    static func memberAdded(_ user: [UInt8], info: JSONText, to channel: ChannelName) -> [UInt8] {
        event("pusher_internal:member_added", on: channel, data: PresenceMember(user, info).value)
    }

    static func memberRemoved(_ user: [UInt8], from channel: ChannelName) -> [UInt8] {
        let data = JSONText(["user_id": JSONText(string: user)])
        return event("pusher_internal:member_removed", on: channel, data: data)
    }

    static func cacheMiss(_ channel: ChannelName) -> [UInt8] {
        event("pusher:cache_miss", on: channel, data: .emptyObject)
    }

    /// The one message whose data is an object, and no string.
    static func error(_ message: String, code: Int? = nil) -> [UInt8] {
        let data = JSONText([
            "code": JSONText(value: code), "message": message,
        ])
        return JSONText(["event": "pusher:error", "data": data]).bytes
    }

    /// SDKs hand this to the channel's own error callback, which `pusher:error` does not reach.
    static func subscriptionError(channel name: [UInt8], message: String, status: Int) -> [UInt8] {
        let data = JSONText([
            "type": status == 401 ? "AuthError" : "SubscriptionError",
            "error": message, "status": status,
        ])
        return JSONText([
            "event": "pusher:subscription_error",
            "channel": JSONText(string: name), "data": JSONText(string: data.bytes),
        ]).bytes
    }

    private static func event(_ name: String, on channel: ChannelName? = nil, data: JSONText)
        -> [UInt8]
    {
        JSONText([
            "event": name,
            "channel": channel.map { JSONText(string: $0.bytes) },
            "data": JSONText(string: data.bytes),
        ]).bytes
    }
}

/// Why the node closes a connection. Below 4100 a client stays away, and from 4100 it comes back after
/// a second. With 4200 pusher-js would try at once, find a restarting node closed, and wait for 15 s.
public enum PusherClose: Equatable, Sendable {
    case unknownApp, unknownProtocol, terminated, overCapacity, missedEvents, draining

    public var code: UInt16 {
        switch self {
        case .unknownApp: 4001
        case .unknownProtocol: 4007
        case .terminated: 4009
        case .overCapacity, .missedEvents, .draining: 4100
        }
    }

    public var reason: StaticString {
        switch self {
        case .unknownApp: "No app has this key: see PUSHER_APP_KEY"
        case .unknownProtocol: "The node supports protocol versions 5 to 7"
        case .terminated: "The app has ended this user's connections"
        case .overCapacity: "The node can't serve this connection now"
        case .missedEvents: "The connection has fallen behind, and has missed events"
        case .draining: "The node is draining"
        }
    }

    /// Some SDKs look only at this message, and would reconnect for ever without it.
    public var frame: [UInt8]? {
        code < 4100 ? PusherFrame.error("\(reason)", code: Int(code)) : nil
    }
}
