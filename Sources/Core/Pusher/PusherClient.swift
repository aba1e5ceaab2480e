public import Pools
import Wire

/// The state of one connection. Each input returns what the node must do, in order.
///
/// A subscription listens to the channel's messages first. On a presence channel it then lists the
/// members, and holds its own member's record. Only then does the client hear that it has succeeded,
/// so it misses nothing that happens afterwards.
public struct PusherClient {
    /// What a connection listens to in the table `pusher`.
    public enum Topic: Equatable, Sendable {
        case messages(ChannelKey)
        /// The records of a channel's members, with those that exist already.
        case members(ChannelName)
    }

    public enum Action: Equatable, Sendable {
        case send([UInt8])
        /// Answered by `isListening`.
        case listen(Topic)
        case stopListening(Topic)
        /// Answered by `isHolding`. An empty value stands for `true`.
        case hold(ChannelKey, value: [UInt8], lingerMs: Int64)
        case release(ChannelKey)
        /// Answered by `cacheIsRead`.
        case readCache(ChannelName)
        /// Its webhook follows, or else `refusalOfEvent`.
        case publish(ChannelName, ChannelEvent)
        case notify(WebhookEvent)
        /// Records the refusal for the operator. A separate `send` tells the client.
        case recordRefusal(channel: [UInt8]?, reason: String, status: Int?)
        case close(PusherClose)
    }

    struct Subscription {
        enum Stage { case listening, listing, holding, readingCache, joined }

        let channel: ChannelName
        var stage = Stage.listening
        var roster: RosterView?

        var hasSucceeded: Bool { stage == .readingCache || stage == .joined }
    }

    struct User {
        let member: Member
        /// What `signin_success` will repeat; nil once it is sent.
        var pendingData: [UInt8]?
    }

    public let socket: SocketID
    let app: PusherApp
    let rosters: Rosters
    /// The client's address, until it shows a signature.
    public private(set) var payer: Tenant
    private var paysByUserID = false
    var subscriptions: [Subscription] = [] {
        didSet { isSettled = subscriptions.allSatisfy { $0.stage == .joined } }
    }
    var user: User?
    var eventRate = Allowance()
    var subscriptionRate = Allowance()
    /// Whether the client gets the same frame of each event as all others, unless it is left out.
    public private(set) var isSettled = true

    public init(_ app: PusherApp, socket: SocketID, network: UInt64, rosters: Rosters) {
        self.app = app
        self.socket = socket
        self.rosters = rosters
        payer = .address(network)
    }

    public var greeting: Action { .send(PusherFrame.established(socket)) }

    /// The user who has signed in, or else the one who has joined a presence channel.
    public var userID: [UInt8]? {
        user?.member.id ?? subscriptions.first { $0.roster != nil }?.roster?.me.id
    }

    /// The channels that it has joined, without the one of its user.
    public var channels: [ChannelName] {
        subscriptions.filter { $0.hasSucceeded && $0.channel.kind != .user }.map(\.channel)
    }

    /// About how much memory its subscriptions and its user take.
    public var byteCount: Int {
        let own = user.map { $0.member.info.bytes.count + ($0.pendingData?.count ?? 0) + 256 } ?? 0
        return subscriptions.reduce(own) {
            $0 + 192 + $1.channel.bytes.count + ($1.roster?.byteCount ?? 0)
        }
    }

    // MARK: Answers

    /// No later event of the topic will be missed, and its records have been heard.
    public mutating func isListening(to topic: Topic) -> [Action] {
        switch topic {
        case .messages(.events(let channel)):
            guard let at = place(of: channel), subscriptions[at].stage == .listening else {
                return []
            }
            guard subscriptions[at].roster != nil else { return succeed(at) }
            subscriptions[at].stage = .listing
            return [.listen(.members(channel))]
        case .messages:
            guard let data = user?.pendingData else { return [] }
            user?.pendingData = nil
            return [.send(PusherFrame.signedIn(data))]
        case .members(let channel):
            guard let at = place(of: channel), let gone = subscriptions[at].roster?.endListing()
            else { return [] }
            if subscriptions[at].hasSucceeded {
                return gone.map { .send(PusherFrame.removed($0, from: channel)) }
            }
            guard subscriptions[at].stage == .listing, let roster = subscriptions[at].roster else {
                return []
            }
            guard roster.hasRoom else {
                return leave(at)
                    + Self.refuse(
                        channel.bytes, "A presence channel may have at most 100 members", 403)
            }
            subscriptions[at].stage = .holding
            let key = ChannelKey.member(channel, user: roster.me.id)
            return [.hold(key, value: roster.me.value.bytes, lingerMs: 0)]
        }
    }

    /// A node that can't write still serves channels without members, but sends no webhook for them.
    public mutating func isHolding(_ key: ChannelKey, isRefused: Bool) -> [Action] {
        guard case .member(let channel, _) = key, let at = place(of: channel),
            subscriptions[at].stage == .holding
        else { return [] }
        return isRefused ? [.close(.overCapacity)] : succeed(at)
    }

    /// `record` is the JSON of the cache's record; nil if there is none.
    public mutating func cacheIsRead(_ channel: ChannelName, record: [UInt8]?) -> [Action] {
        guard let at = place(of: channel), subscriptions[at].stage == .readingCache else {
            return []
        }
        subscriptions[at].stage = .joined
        guard let value = record.flatMap({ JSONText.field("value", of: $0) }) else {
            return [.send(PusherFrame.cacheMiss(channel)), .notify(.cacheMiss(channel))]
        }
        return [.send(ChannelEvent(value: value).frame(on: channel))]
    }

    public var refusalOfEvent: Action {
        .send(PusherFrame.error("The node is too busy: the event was not sent", code: 4301))
    }

    // MARK: Events

    /// The frame of a `Published` event, and who does not get it. Nil if the key is no channel.
    public static func translate(_ text: [UInt8], of key: [UInt8])
        -> (frame: [UInt8], except: SocketID?)?
    {
        guard let channel = ChannelName(key), let value = value(of: text) else { return nil }
        let event = ChannelEvent(value: value)
        return (event.frame(on: channel), event.socket)
    }

    /// Takes the JSON of an event of the table, as native subscribers get it.
    public mutating func hear(_ text: [UInt8], of key: [UInt8]) -> [Action] {
        let kind = JSONText.field("event", of: text)?.string ?? []
        let isMessage = kind.elementsEqual("Published".utf8)
        switch ChannelKey(key) {
        case .events(let channel) where isMessage:
            guard let at = place(of: channel), subscriptions[at].hasSucceeded,
                let event = Self.value(of: text).map(ChannelEvent.init), event.socket != socket
            else { return [] }
            // The cache's answer may be older than this event. Client events are not cached.
            if !event.name.starts(with: "client-".utf8) { subscriptions[at].stage = .joined }
            return [.send(event.frame(on: channel))]
        case .user where isMessage: return [.close(.terminated)]
        case .member(let channel, let id) where !isMessage:
            guard let at = place(of: channel) else { return [] }
            let isTold = subscriptions[at].hasSucceeded
            guard kind.elementsEqual("Updated".utf8) else {
                let wasKnown = subscriptions[at].roster?.remove(id) == true
                return wasKnown && isTold ? [.send(PusherFrame.removed(id, from: channel))] : []
            }
            let info = Self.value(of: text)?["user_info"] ?? .null
            let isNew = subscriptions[at].roster?.add(id, info) == true
            return isNew && isTold ? [.send(PusherFrame.added(id, info, to: channel))] : []
        default: return []
        }
    }

    /// The members of all channels will be heard again, because their records have moved.
    public mutating func beginListing() {
        for at in subscriptions.indices { subscriptions[at].roster?.beginListing() }
    }

    // MARK: Steps

    /// The first user that the backend names pays from then on. The signature of a private channel
    /// names nobody, so all such clients of an address are one user. More channels or sockets
    /// therefore give no further share.
    mutating func noteSignature(of userID: [UInt8]?) {
        if let userID, !paysByUserID {
            payer = .user(named: userID)
            paysByUserID = true
        } else if payer.isAddress {
            payer = .user(named: payer)
        }
    }

    func place(of channel: ChannelName) -> Int? {
        subscriptions.firstIndex { $0.channel == channel }
    }

    private static func value(of event: [UInt8]) -> JSONText? {
        JSONText.field("value", of: event)?["value"]
    }

    private func marksOccupied(_ channel: ChannelName) -> Bool {
        app.webhookURL != nil && channel.kind != .user
    }

    private mutating func succeed(_ at: Int) -> [Action] {
        let channel = subscriptions[at].channel
        let data = subscriptions[at].roster?.takeList() ?? .emptyObject
        subscriptions[at].stage = channel.isCache ? .readingCache : .joined
        var actions: [Action] = [.send(PusherFrame.subscribed(channel, data: data))]
        if marksOccupied(channel) {
            let lingerMs = PusherLimits.vacatedAfterMs
            actions.append(.hold(.occupied(channel), value: [], lingerMs: lingerMs))
        }
        return channel.isCache ? actions + [.readCache(channel)] : actions
    }

    mutating func leave(_ at: Int) -> [Action] {
        let left = subscriptions.remove(at: at)
        var actions: [Action] = [.stopListening(.messages(.events(left.channel)))]
        if let roster = left.roster {
            actions.append(.stopListening(.members(left.channel)))
            actions.append(.release(.member(left.channel, user: roster.me.id)))
        }
        return marksOccupied(left.channel) ? actions + [.release(.occupied(left.channel))] : actions
    }

    static func refuse(_ name: [UInt8], _ message: String, _ status: Int) -> [Action] {
        [
            .send(PusherFrame.error(message)),
            .send(PusherFrame.refused(name, message, status: status)),
            .recordRefusal(channel: name, reason: message, status: status),
        ]
    }
}

/// A token bucket in one number: the time at which it is full again.
struct Allowance {
    private var fullMs: UInt64 = 0

    mutating func take(perSecond: UInt64, burst: UInt64, at nowMs: UInt64) -> Bool {
        let stepMs = 1000 / perSecond
        let next = max(fullMs, nowMs) + stepMs
        guard next - nowMs <= burst * stepMs else { return false }
        fullMs = next
        return true
    }
}
