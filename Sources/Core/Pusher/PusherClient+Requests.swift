import Wire

/// What a client sends. It is anonymous: anybody may connect, and only signatures give rights.
extension PusherClient {
    /// Whether the node speaks the version that the URL names.
    public static func supportsVersion(_ version: [UInt8]) -> Bool {
        version.count == 1 && "567".utf8.contains(version[0])
    }

    public mutating func receive(_ message: [UInt8], at nowMs: UInt64) -> [Action] {
        guard let name = JSONText.field("event", of: message)?.string else {
            return Self.errorActions("A message must be a JSON object with the field event")
        }
        let data = JSONText.field("data", of: message) ?? .emptyObject
        if name.starts(with: "client-".utf8) {
            let channel = JSONText.field("channel", of: message)?.string.flatMap(ChannelName.init)
            return triggerClientEvent(name, data: data.text, on: channel, at: nowMs)
        }
        switch String(decoding: name.prefix(PusherLimits.eventNameBytes), as: UTF8.self) {
        case "pusher:ping": return [.send(PusherFrame.pong)]
        case "pusher:pong": return []
        case "pusher:signin": return signIn(data.unwrapped, at: nowMs)
        case "pusher:subscribe": return subscribe(data.unwrapped, at: nowMs)
        case "pusher:unsubscribe":
            let channel = data.unwrapped["channel"]?.string.flatMap(ChannelName.init)
            return channel.flatMap(subscriptionIndex).map { leaveChannel(at: $0) } ?? []
        default:
            return Self.errorActions(
                "Unknown event: the name of a client event begins with client-")
        }
    }

    private mutating func subscribe(_ data: JSONText, at nowMs: UInt64) -> [Action] {
        let name = data["channel"]?.string ?? []
        guard let channel = ChannelName(name) else {
            return Self.refuseSubscription(
                to: Array(name.prefix(2 * PusherLimits.channelNameBytes)),
                message: "Invalid channel name: it must be 1 to 164 of A-Z, a-z, 0-9 and _-=@,.;",
                status: 400)
        }
        guard consumeSubscriptionToken(at: nowMs) else {
            return Self.refuseSubscription(
                to: name, message: "Too many subscriptions: at most 10 a second", status: 429)
        }
        let memberData = channel.kind == .presence ? data["channel_data"]?.string : nil
        if let reason = refusalReason(
            for: channel, auth: data["auth"]?.string ?? [], memberData: memberData)
        {
            return Self.refuseSubscription(to: name, message: reason, status: 401)
        }
        if let index = subscriptionIndex(of: channel) {
            let isRepeated = subscriptions[index].hasSucceeded && channel.kind != .presence
            return isRepeated ? [.send(PusherFrame.subscribed(channel))] : []
        }
        let count = subscriptions.count { $0.channel.kind != .user }
        guard count < PusherLimits.channels || channel.kind == .user else {
            return Self.refuseSubscription(
                to: name, message: "A connection may have at most 100 channels", status: 403)
        }
        var subscription = Subscription(channel: channel)
        if channel.kind == .presence {
            guard
                let me = memberData.map({ PresenceMember($0, idField: "user_id") }) ?? user?.member
            else {
                return Self.refuseSubscription(
                    to: name, message: "channel_data needs a user_id of 1 to 128 bytes", status: 400
                )
            }
            guard me.info.bytes.count <= PusherLimits.memberBytes else {
                return Self.refuseSubscription(
                    to: name, message: "user_info must be at most 1 KiB", status: 413)
            }
            subscription.roster = RosterView(of: channel, in: rosters, me: me)
        }
        if channel.kind != .open { updateTenant(signedUserID: subscription.roster?.me.id) }
        subscriptions.append(subscription)
        return [.listen(.messages(.events(channel)))]
    }

    /// Why the client may not subscribe; nil if it may.
    private func refusalReason(for channel: ChannelName, auth: [UInt8], memberData: [UInt8]?)
        -> String?
    {
        switch channel.kind {
        case .open: return nil
        case .user:
            return channel.user == user?.member.id ? nil : "Only this user may subscribe: sign in"
        case .private, .encrypted, .presence:
            let parts = [socket.text, channel.bytes, memberData].compactMap { $0 }
            if app.verify(auth: auth, of: Array(parts.joined(separator: ":".utf8))) { return nil }
            return "Invalid signature: auth is the app's key, a colon, and the HMAC-SHA256 of "
                + (memberData == nil ? "SOCKET_ID:CHANNEL" : "SOCKET_ID:CHANNEL:CHANNEL_DATA")
        }
    }

    private mutating func signIn(_ data: JSONText, at nowMs: UInt64) -> [Action] {
        guard consumeSubscriptionToken(at: nowMs) else {
            return Self.errorActions("Too many sign-ins: at most 10 a second", code: 4301)
        }
        guard let text = data["user_data"]?.string, let auth = data["auth"]?.string,
            app.verify(auth: auth, of: socket.text + "::user::".utf8 + text)
        else {
            return Self.errorActions(
                "Invalid signature: auth is the app's key, a colon, and the HMAC-SHA256 of "
                    + "SOCKET_ID::user::USER_DATA", code: 4009)
        }
        guard let member = PresenceMember(text, idField: "id") else {
            return Self.errorActions("user_data needs an id of 1 to 128 bytes", code: 4009)
        }
        guard let user else {
            updateTenant(signedUserID: member.id)
            user = User(member: member, pendingData: text)
            return [.listen(.messages(.user(member.id)))]
        }
        guard user.member.id == member.id else {
            return Self.errorActions("The connection is signed in as another user", code: 4009)
        }
        return user.pendingData == nil ? [.send(PusherFrame.signedIn(text))] : []
    }

    private mutating func triggerClientEvent(
        _ name: [UInt8], data: [UInt8], on channel: ChannelName?, at nowMs: UInt64
    ) -> [Action] {
        guard app.allowsClientEvents else {
            return Self.errorActions(
                "Client events are off: start the node with --pusher-client-events")
        }
        guard let channel, channel.kind == .private || channel.kind == .presence else {
            return Self.errorActions(
                "Client event rejected: only private and presence channels without encryption "
                    + "take them")
        }
        guard let index = subscriptionIndex(of: channel), subscriptions[index].hasSucceeded else {
            return Self.errorActions("Client event rejected: subscribe to the channel first")
        }
        guard name.count <= PusherLimits.eventNameBytes, data.count <= PusherLimits.clientEventBytes
        else {
            return Self.errorActions(
                "Client event rejected: its name must be at most 200 bytes, and its data 10 KiB")
        }
        let rate = PusherLimits.clientEventsPerSecond
        guard eventRate.consumeToken(perSecond: rate, burst: rate, at: nowMs) else {
            return Self.errorActions("Client event rejected: at most 10 a second", code: 4301)
        }
        let sender = subscriptions[index].roster?.me.id
        return [
            .publish(channel, ChannelEvent(name: name, data: data, socket: socket, user: sender))
        ]
    }

    private mutating func consumeSubscriptionToken(at nowMs: UInt64) -> Bool {
        subscriptionRate.consumeToken(
            perSecond: PusherLimits.subscriptionsPerSecond, burst: PusherLimits.subscriptionsBurst,
            at: nowMs)
    }

    private static func errorActions(_ message: String, code: Int? = nil) -> [Action] {
        [
            .send(PusherFrame.error(message, code: code)),
            .recordRefusal(channel: nil, reason: message, status: nil),
        ]
    }
}
