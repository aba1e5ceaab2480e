public import Wire

/// An event on a channel. It travels as the value of a message in the table `pusher`.
public struct ChannelEvent: Equatable, Sendable {
    public var name: [UInt8]
    public var data: [UInt8]
    /// The connection that does not get the event: its sender, or the one that a trigger names.
    public var socket: SocketID?
    /// The sender of a client event on a presence channel.
    public var user: [UInt8]?

    public init(name: [UInt8], data: [UInt8], socket: SocketID? = nil, user: [UInt8]? = nil) {
        self.name = name
        self.data = data
        self.socket = socket
        self.user = user
    }

    /// Any value can be published to a channel's topic. One that names no event, or one of the
    /// protocol's own, becomes the data of the event `message`.
    public init(value: JSONText) {
        // A message from Redis is a string.
        let object = value.unwrapped.indexed
        guard let name = object["event"]?.string, !Self.isReserved(name) else {
            self.init(name: Array("message".utf8), data: value.text)
            return
        }
        self.init(
            name: name, data: (object["data"] ?? .emptyObject).text,
            socket: object["socket_id"]?.string.flatMap(SocketID.init),
            user: object["user_id"]?.string)
    }

    public static func isReserved(_ name: [UInt8]) -> Bool {
        name.starts(with: "pusher:".utf8) || name.starts(with: "pusher_internal:".utf8)
    }

    public var value: [UInt8] {
        JSONText([
            "event": JSONText(string: name), "data": JSONText(string: data),
            "socket_id": socket.map { JSONText(string: $0.text) },
            "user_id": user.map { JSONText(string: $0) },
        ]).bytes
    }

    /// The event as a client gets it.
    public func frame(on channel: ChannelName) -> [UInt8] {
        JSONText([
            "event": JSONText(string: name), "channel": JSONText(string: channel.bytes),
            "data": JSONText(string: data), "user_id": user.map { JSONText(string: $0) },
        ]).bytes
    }
}

/// A webhook that no record stands for.
public enum WebhookEvent: Equatable, Sendable {
    case clientEvent(ChannelName, ChannelEvent)
    case cacheMiss(ChannelName)
}
