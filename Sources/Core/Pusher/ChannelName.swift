import Safety

/// A valid name of a channel. Its prefix says who may subscribe, and what the channel remembers.
public struct ChannelName: Hashable, Sendable {
    public enum Kind: Sendable { case open, `private`, encrypted, presence, user }

    private static let userPrefix = "#server-to-user-"

    public let bytes: [UInt8]

    /// Nil unless the name has 1 to 164 of `A-Za-z0-9_-=@,.;`, or is the channel of a user.
    public init?(_ bytes: [UInt8]) {
        self.bytes = bytes
        if let user {
            guard (1...PusherLimits.userIDBytes).contains(user.count) else { return nil }
        } else {
            guard (1...PusherLimits.channelNameBytes).contains(bytes.count),
                bytes.allSatisfy({ $0.isAlphanumeric(or: "_-=@,.;") })
            else { return nil }
        }
    }

    public var kind: Kind {
        if hasPrefix("presence-") { return .presence }
        if hasPrefix("private-") { return hasPrefix("private-encrypted-") ? .encrypted : .private }
        return hasPrefix(Self.userPrefix) ? .user : .open
    }

    /// Whether the channel remembers its last event.
    public var isCache: Bool {
        ["cache-", "private-cache-", "private-encrypted-cache-", "presence-cache-"]
            .contains(where: hasPrefix)
    }

    /// The id of the user whose channel this is.
    public var user: [UInt8]? {
        hasPrefix(Self.userPrefix) ? Array(bytes.dropFirst(Self.userPrefix.utf8.count)) : nil
    }

    private func hasPrefix(_ prefix: String) -> Bool { bytes.starts(with: prefix.utf8) }
}

/// A key of the table `pusher`. The braces are a hash tag, so all keys of a channel are on one shard.
public enum ChannelKey: Equatable, Sendable {
    /// The topic of the channel's messages.
    case events(ChannelName)
    /// A record with the last event of a cache channel.
    case cache(ChannelName)
    /// A held record for each member of a presence channel.
    case member(ChannelName, user: [UInt8])
    /// A held record while the channel has a subscriber. Only webhooks need it.
    case occupied(ChannelName)
    /// Any message to this topic closes the connections that are signed in as the user.
    case user([UInt8])

    public static let table = Array("pusher".utf8)
    public static let memberPrefix = Array("member/".utf8)
    public static let occupiedPrefix = Array("occupied/".utf8)
    private static let cachePrefix = Array("cache/".utf8)
    private static let userPrefix = Array("user/".utf8)

    /// The prefix of the keys of a channel's members.
    public static func memberKeyPrefix(of channel: ChannelName) -> [UInt8] {
        ChannelKey.member(channel, user: []).bytes
    }

    public init?(_ bytes: [UInt8]) {
        if let channel = ChannelName(bytes) {
            self = .events(channel)
        } else if bytes.starts(with: Self.userPrefix) {
            self = .user(Array(bytes.dropFirst(Self.userPrefix.count)))
        } else {
            let tag = bytes.drop { $0 != UInt8(ascii: "{") }.dropFirst()
                .prefix { $0 != UInt8(ascii: "}") }
            guard let channel = ChannelName(Array(tag)) else { return nil }
            let rest = Array(bytes.dropFirst(tag.endIndex + 2))
            let keys: [ChannelKey] = [
                .member(channel, user: rest), .cache(channel), .occupied(channel),
            ]
            guard let key = keys.first(where: { $0.bytes == bytes }) else { return nil }
            self = key
        }
    }

    public var bytes: [UInt8] {
        switch self {
        case .events(let channel): channel.bytes
        case .cache(let channel): Self.cachePrefix + Self.hashTag(of: channel)
        case .member(let channel, let user):
            Self.memberPrefix + Self.hashTag(of: channel) + [0x2F] + user
        case .occupied(let channel): Self.occupiedPrefix + Self.hashTag(of: channel)
        case .user(let id): Self.userPrefix + id
        }
    }

    private static func hashTag(of channel: ChannelName) -> [UInt8] {
        [0x7B] + channel.bytes + [0x7D]
    }
}

/// Names a connection: two numbers with a dot between them. A signature is valid for one id, so an
/// id must be random, or an old signature would fit a new connection.
public struct SocketID: Hashable, Sendable {
    public let rawValue: UInt64

    public init(rawValue: UInt64) { self.rawValue = rawValue }

    /// Nil if no connection of ours can have this id.
    public init?(_ text: [UInt8]) {
        let numbers = text.split(separator: UInt8(ascii: "."), maxSplits: 1)
            .compactMap { UInt32(String(decoding: $0, as: UTF8.self)) }
        guard numbers.count == 2 else { return nil }
        rawValue = UInt64(numbers[0]) << 32 | UInt64(numbers[1])
        guard self.text == text else { return nil }
    }

    public var text: [UInt8] { Array("\(rawValue >> 32).\(rawValue & 0xFFFF_FFFF)".utf8) }
}
