public import Pools
import Wire

/// The state of one connection. Each input returns what the node must do, in order.
///
/// A subscription listens to the channel's messages first. On a presence channel it then lists the
/// members, and holds its own member's record. Only then does the client learn that it has
/// succeeded, so it misses nothing that happens afterwards.
public struct PusherClient {
    /// What a connection listens to in the table `pusher`.
    public enum Topic: Equatable, Sendable {
        case messages(ChannelKey)
        /// The records of a channel's members, with those that exist already.
        case members(ChannelName)
    }

    public enum Action: Equatable, Sendable {
        case send([UInt8])
        /// Answered by `didStartListening`.
        case listen(Topic)
        case stopListening(Topic)
        /// Answered by `didHoldPresence`. An empty value stands for `true`.
        case hold(ChannelKey, value: [UInt8], lingerMs: Int64)
        case release(ChannelKey)
        /// Answered by `didReadCache`, or by `postponeCacheRead`.
        case readCache(ChannelName)
        /// Its webhook follows, or else `eventRefusal`.
        case publish(ChannelName, ChannelEvent)
        case notify(WebhookEvent)
        /// Records the refusal for the operator. A separate `send` tells the client.
        case recordRefusal(channel: [UInt8]?, reason: String, status: Int?)
        case close(PusherClose)
    }

    struct Subscription {
        enum Stage {
            case listening, listing, holding
            /// The cache is read later. Its record is then no older than the events so far.
            case awaitingCache
            case readingCache, joined
        }

        let channel: ChannelName
        var stage = Stage.listening
        var roster: RosterView?

        var hasSucceeded: Bool { stage == .readingCache || sharesEvents }
        /// Whether its events need not pass `receiveEvent`.
        var sharesEvents: Bool { stage == .awaitingCache || stage == .joined }
    }

    struct User {
        let member: PresenceMember
        /// What `signin_success` will repeat; nil once it is sent.
        var pendingData: [UInt8]?
    }

    public let socket: SocketID
    let app: PusherApp
    let rosters: Rosters
    /// The client's address, until it shows a signature.
    public private(set) var tenant: Tenant
    private var isChargedByUserID = false
    var subscriptions: [Subscription] = [] {
        didSet { hasJoinedAll = subscriptions.allSatisfy(\.sharesEvents) }
    }
    var user: User?
    var eventRate = TokenBucket()
    var subscriptionRate = TokenBucket()
    /// Whether the client gets the same frame of each event as all others, unless it is left out.
    public private(set) var hasJoinedAll = true

    public init(_ app: PusherApp, socket: SocketID, network: UInt64, rosters: Rosters) {
        self.app = app
        self.socket = socket
        self.rosters = rosters
        tenant = .address(network)
    }

    public var greeting: Action { .send(PusherFrame.connectionEstablished(socket)) }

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

    // MARK: Results of actions

    /// No later event of the topic will be missed, and its records have been received.
    public mutating func didStartListening(to topic: Topic) -> [Action] {
        switch topic {
        case .messages(.events(let channel)):
            guard let index = subscriptionIndex(of: channel),
                subscriptions[index].stage == .listening
            else {
                return []
            }
            guard subscriptions[index].roster != nil else { return completeSubscription(at: index) }
            subscriptions[index].stage = .listing
            return [.listen(.members(channel))]
        case .messages:
            guard let data = user?.pendingData else { return [] }
            user?.pendingData = nil
            return [.send(PusherFrame.signedIn(data))]
        case .members(let channel):
            guard let index = subscriptionIndex(of: channel),
                let gone = subscriptions[index].roster?.endResync()
            else { return [] }
            if subscriptions[index].hasSucceeded {
                return gone.map { .send(PusherFrame.memberRemoved($0, from: channel)) }
            }
            guard subscriptions[index].stage == .listing, let roster = subscriptions[index].roster
            else {
                return []
            }
            guard roster.hasCapacity else {
                return leaveChannel(at: index)
                    + Self.refuseSubscription(
                        to: channel.bytes,
                        message: "A presence channel may have at most 100 members", status: 403)
            }
            subscriptions[index].stage = .holding
            let key = ChannelKey.member(channel, user: roster.me.id)
            return [.hold(key, value: roster.me.value.bytes, lingerMs: 0)]
        }
    }

    /// A node that can't write still serves channels without members, but sends no webhook for them.
    public mutating func didHoldPresence(_ key: ChannelKey, isRefused: Bool) -> [Action] {
        guard case .member(let channel, _) = key, let index = subscriptionIndex(of: channel),
            subscriptions[index].stage == .holding
        else { return [] }
        return isRefused ? [.close(.overCapacity)] : completeSubscription(at: index)
    }

    /// The node does not read the channel's cache until `resumeCacheRead` returns the channel.
    public mutating func postponeCacheRead(of channel: ChannelName) {
        guard let index = subscriptionIndex(of: channel) else { return }
        subscriptions[index].stage = .awaitingCache
    }

    /// The next channel whose cache is to be read now; nil if none waits.
    public mutating func resumeCacheRead() -> ChannelName? {
        guard let index = subscriptions.firstIndex(where: { $0.stage == .awaitingCache }) else {
            return nil
        }
        subscriptions[index].stage = .readingCache
        return subscriptions[index].channel
    }

    /// `record` is the JSON of the cache's record; nil if there is none.
    public mutating func didReadCache(_ channel: ChannelName, record: [UInt8]?) -> [Action] {
        guard let index = subscriptionIndex(of: channel),
            subscriptions[index].stage == .readingCache
        else {
            return []
        }
        subscriptions[index].stage = .joined
        guard let value = record.flatMap({ JSONText.field("value", of: $0) }) else {
            return [.send(PusherFrame.cacheMiss(channel)), .notify(.cacheMiss(channel))]
        }
        return [.send(ChannelEvent(value: value).frame(on: channel))]
    }

    public var eventRefusal: Action {
        .send(PusherFrame.error("The node is too busy: the event was not sent", code: 4301))
    }

    // MARK: Events

    /// The frame of a `Published` event, and who does not get it. Nil if the key is no channel.
    public static func translateEvent(_ text: [UInt8], of key: [UInt8])
        -> (frame: [UInt8], except: SocketID?)?
    {
        guard let channel = ChannelName(key), let value = recordValue(of: text) else { return nil }
        let event = ChannelEvent(value: value)
        return (event.frame(on: channel), event.socket)
    }

    /// Takes the JSON of an event of the table, as native subscribers get it.
    public mutating func receiveEvent(_ text: [UInt8], of key: [UInt8]) -> [Action] {
        let kind = JSONText.field("event", of: text)?.string ?? []
        let isMessage = kind.elementsEqual("Published".utf8)
        switch ChannelKey(key) {
        case .events(let channel) where isMessage:
            guard let index = subscriptionIndex(of: channel), subscriptions[index].hasSucceeded,
                let event = Self.recordValue(of: text).map(ChannelEvent.init),
                event.socket != socket
            else { return [] }
            // The cache's reply may be older than this event. Client events are not cached.
            if !event.name.starts(with: "client-".utf8) { subscriptions[index].stage = .joined }
            return [.send(event.frame(on: channel))]
        case .user where isMessage: return [.close(.terminated)]
        case .member(let channel, let id) where !isMessage:
            guard let index = subscriptionIndex(of: channel) else { return [] }
            let isNotified = subscriptions[index].hasSucceeded
            guard kind.elementsEqual("Updated".utf8) else {
                let wasKnown = subscriptions[index].roster?.removeMember(id) == true
                return wasKnown && isNotified
                    ? [.send(PusherFrame.memberRemoved(id, from: channel))] : []
            }
            let info = Self.recordValue(of: text)?["user_info"] ?? .null
            let isNew = subscriptions[index].roster?.addMember(id, info: info) == true
            return isNew && isNotified
                ? [.send(PusherFrame.memberAdded(id, info: info, to: channel))] : []
        default: return []
        }
    }

    /// The members of all channels will be received again, because their records have moved.
    public mutating func beginMemberResync() {
        for index in subscriptions.indices { subscriptions[index].roster?.beginResync() }
    }

    // MARK: Steps

    /// The first user that the backend names pays from then on. The signature of a private channel
    /// names nobody, so all such clients of an address are one user. More channels or sockets
    /// therefore give no further share.
    mutating func updateTenant(signedUserID userID: [UInt8]?) {
        if let userID, !isChargedByUserID {
            tenant = .user(named: userID)
            isChargedByUserID = true
        } else if tenant.isAddress {
            tenant = .user(named: tenant)
        }
    }

    func subscriptionIndex(of channel: ChannelName) -> Int? {
        subscriptions.firstIndex { $0.channel == channel }
    }

    private static func recordValue(of event: [UInt8]) -> JSONText? {
        JSONText.field("value", of: event)?["value"]
    }

    private func needsOccupiedRecord(_ channel: ChannelName) -> Bool {
        app.webhookURL != nil && channel.kind != .user
    }

    private mutating func completeSubscription(at index: Int) -> [Action] {
        let channel = subscriptions[index].channel
        let data = subscriptions[index].roster?.takeMemberList() ?? .emptyObject
        subscriptions[index].stage = channel.isCache ? .readingCache : .joined
        var actions: [Action] = [.send(PusherFrame.subscribed(channel, data: data))]
        if needsOccupiedRecord(channel) {
            let lingerMs = PusherLimits.vacatedAfterMs
            actions.append(.hold(.occupied(channel), value: [], lingerMs: lingerMs))
        }
        return channel.isCache ? actions + [.readCache(channel)] : actions
    }

    mutating func leaveChannel(at index: Int) -> [Action] {
        let left = subscriptions.remove(at: index)
        var actions: [Action] = [.stopListening(.messages(.events(left.channel)))]
        if let roster = left.roster {
            actions.append(.stopListening(.members(left.channel)))
            actions.append(.release(.member(left.channel, user: roster.me.id)))
        }
        return needsOccupiedRecord(left.channel)
            ? actions + [.release(.occupied(left.channel))] : actions
    }

    static func refuseSubscription(to name: [UInt8], message: String, status: Int) -> [Action] {
        [
            .send(PusherFrame.error(message)),
            .send(PusherFrame.subscriptionError(channel: name, message: message, status: status)),
            .recordRefusal(channel: name, reason: message, status: status),
        ]
    }
}

/// A token bucket in one number: the time at which it is full again.
struct TokenBucket {
    private var fullMs: UInt64 = 0

    mutating func consumeToken(perSecond: UInt64, burst: UInt64, at nowMs: UInt64) -> Bool {
        let stepMs = 1000 / perSecond
        let next = max(fullMs, nowMs) + stepMs
        guard next - nowMs <= burst * stepMs else { return false }
        fullMs = next
        return true
    }
}
