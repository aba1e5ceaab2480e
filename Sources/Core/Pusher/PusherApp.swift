import Identity
public import Options

/// The node's one Pusher app, and the signatures that its secret makes.
public final class PusherApp: Sendable {
    public let id: [UInt8]
    /// Public: it is in the code of every page.
    public let key: [UInt8]
    public let webhookURL: String?
    public let allowsClientEvents: Bool
    /// The limit of the data of a backend's event.
    let eventBytesMax: Int
    /// The limit of a cache channel's record.
    let valueBytesMax: Int
    private let secret: [UInt8]

    /// Nil without the variables.
    public init?(_ configuration: Configuration) {
        guard let id = configuration.pusherAppID, let key = configuration.pusherAppKey,
            let secret = configuration.pusherAppSecret
        else { return nil }
        self.id = Array(id.utf8)
        self.key = Array(key.utf8)
        self.secret = Array(secret.exposed.utf8)
        webhookURL = configuration.pusherWebhookURL?.exposed
        allowsClientEvents = configuration.pusherClientEvents
        eventBytesMax = configuration.pusherEventBytesMax
        valueBytesMax = configuration.valueBytesMax
    }

    /// HMAC-SHA256, in lower-case hexadecimal digits.
    public func signature(of text: [UInt8]) -> [UInt8] {
        Self.hex(WebPush.mac(of: text, key: secret))
    }

    /// Compares in constant time.
    public func verify(signature presented: [UInt8], of text: [UInt8]) -> Bool {
        let expected = signature(of: text)
        return presented.count == expected.count
            && zip(presented, expected).reduce(0) { $0 | ($1.0 ^ $1.1) } == 0
    }

    /// Checks the `KEY:SIGNATURE` that a backend has given to a client.
    func verify(auth: [UInt8], of text: [UInt8]) -> Bool {
        auth.starts(with: key + ":".utf8)
            && verify(signature: Array(auth.dropFirst(key.count + 1)), of: text)
    }

    /// The same on all nodes that agree about the app. No client can have this text signed, because
    /// those of clients begin with a digit or a method.
    public var fingerprint: String {
        let settings = "settings \(id) \(key) \(allowsClientEvents) \(webhookURL ?? "")"
        return String(decoding: signature(of: Array(settings.utf8)).prefix(16), as: UTF8.self)
    }

    public static func hex(_ bytes: [UInt8]) -> [UInt8] {
        let digits = Array("0123456789abcdef".utf8)
        return bytes.flatMap { [digits[Int($0 >> 4)], digits[Int($0 & 15)]] }
    }
}

/// Pusher's own limits, unless a comment gives another reason.
public enum PusherLimits {
    public static let channelNameBytes = 164
    public static let eventNameBytes = 200
    /// Longer client events would let one member push a channel's slower members out.
    public static let clientEventBytes = 10 * 1024
    public static let userIDBytes = 128
    public static let memberBytes = 1024
    public static let members = 100
    public static let cacheMs: Int64 = 30 * 60_000
    public static let clientEventsPerSecond: UInt64 = 10
    /// A reload within this time causes no `channel_vacated`.
    public static let vacatedAfterMs: Int64 = 2000

    /// These bound the memory, the writes and the webhooks that an anonymous client can cause.
    public static let channels = 100
    public static let subscriptionsPerSecond: UInt64 = 10
    public static let subscriptionsBurst: UInt64 = 200
    /// The longest client event fits, even if each of its bytes is escaped as `\u0000`.
    public static let messageBytes = 64 * 1024
}
