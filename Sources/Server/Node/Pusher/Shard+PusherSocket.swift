import Accounts
import HTTPAPI
import HookDelivery
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import Pusher
import Safety
import Storage
import Wire

/// Pusher's WebSocket protocol. `PusherClient` decides, and this carries its actions out on the
/// connection's stream. The stream has the node's own rights, and only topics of the table `pusher`.
extension Shard {
    // MARK: Opening

    /// Serves `/app/KEY`. False: the request is not Pusher's.
    mutating func routePusherSocket(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard let app = pusherApp, request.path.begins(with: "/app/"),
            !connection.flags.contains(.operations)
        else { return false }
        let isKnown = Array(request.path).dropFirst("/app/".utf8.count).elementsEqual(app.key)
        guard case .open(let key) = request.opening else {
            if isKnown { openSocket(connection, request, shape, .pusher) }
            return isKnown
        }
        guard upgrade(connection, request, shape, key: key, .pusher, Credential()),
            let session = connection.webSocket, http.sockets[session].ending.stage == .open
        else { return true }
        // 0 stands for no socket.
        let client = PusherClient(
            app, socket: SocketID(rawValue: max(1, Randomness.word())),
            network: http.sockets[session].address.network, rosters: http.rosters)
        let pusher = PusherConnection(connection, client)
        http.sockets[session].translator = pusher
        var listener = Listener()
        listener.credential = Credential(caller: .node(.pusher))
        listener.network = http.sockets[session].address.network
        guard !isLoading, openTranslatedStream(connection, listener) else {
            if !isLoading { recordRefusal(connection, .serviceUnavailable, .noRoomForStream) }
            end(connection, session, .tryAgainLater, PusherClose.overCapacity.reason)
            return true
        }
        var refusal: PusherClose?
        if !isKnown {
            refusal = .unknownApp
        } else if !speaksVersion(of: request) {
            refusal = .unknownProtocol
        }
        stepClient(pusher) { [refusal.map(PusherClient.Action.close) ?? $0.greeting] }
        return true
    }

    private func speaksVersion(of request: borrowing Request) -> Bool {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), "protocol") else { continue }
            return PusherClient.speaks(Array(all.slice(item.value)))
        }
        return true
    }

    /// Whether the client must read its answers before the node reads on. `outputLeft` resumes it.
    @inline(never)
    mutating func hasUnreadAnswers(_ connection: Connection) -> Bool {
        holdsEvents(connection)
            && http.pusherConnection(of: connection)?.unsentBytes ?? 0
                >= PusherConnection.unsentBytesMax
    }

    mutating func receivePusherMessage(
        _ connection: Connection, _ message: RawSpan, from address: IPAddress
    ) {
        guard let pusher = http.pusherConnection(of: connection) else { return }
        let start = Clock.ticks()
        let nowMs = turn.nowMs
        stepClient(pusher) { $0.receive(Array(message), at: nowMs) }
        if tookLong(since: start) {
            charge(.nobody, since: start, for: "pusher", at: address)
            watchShare(connection)
        }
    }

    // MARK: Actions

    /// Gives the client an input, unless its connection has ended meanwhile.
    mutating func stepClient(
        _ pusher: PusherConnection, _ input: (inout PusherClient) -> [PusherClient.Action]
    ) {
        guard let stream = stream(of: pusher) else { return }
        let payer = pusher.client.payer
        let actions = input(&pusher.client)
        if pusher.client.payer != payer { changePayer(of: pusher, stream) }
        guard pusher.countMemory({ memory(for: stream) }) else {
            return close(pusher, .overCapacity, stream)
        }
        for action in actions where self.stream(of: pusher) != nil {
            carryOut(action, pusher, stream)
        }
    }

    /// The client has shown a signature.
    private mutating func changePayer(of pusher: PusherConnection, _ stream: SubscriberID) {
        setPayer(pusher.client.payer, of: pusher.connection)
        pusher.releaseMemory()
        moveTopicMemory(of: stream)
    }

    private func stream(of pusher: PusherConnection) -> SubscriberID? {
        let connection = pusher.connection
        guard !pusher.isClosing, connection.state == .open, let session = connection.webSocket,
            http.sockets[session].translator === pusher,
            http.sockets[session].ending.stage == .open,
            case .events(let number) = connection.stream
        else { return nil }
        return number
    }

    private mutating func carryOut(
        _ action: PusherClient.Action, _ pusher: PusherConnection, _ stream: SubscriberID
    ) {
        guard let table = pusherTable() else { return close(pusher, .overCapacity, stream) }
        switch action {
        case .send(let text):
            if !holdsEvents(pusher.connection) { pusher.unsentBytes = 0 }
            guard let bytes = sendTranslated(text, to: stream) else {
                return close(pusher, .missedEvents, stream)
            }
            pusher.unsentBytes += bytes
        case .listen(let topic):
            let wanted = Wanted(topic, in: table)
            guard listen(stream, wanted, nil, skipsInitial: wanted.isKey) else {
                return close(pusher, .overCapacity, stream)
            }
            askNext(stream)
        case .stopListening(let topic):
            // The topic may have had one of the stream's requests, which others wait for.
            if removeTopic(stream, Wanted(topic, in: table)) { askNext(stream) }
        case .hold(let key, let value, let lingerMs):
            let presence = StreamPresence(
                name: RecordName(table: table, key: key.bytes),
                terms: .init(principal: .pusher, reach: .all, lingerMs: lingerMs, value: value))
            beginPresence(stream, presence) { shard, refusal, isWanted in
                guard isWanted else { return }
                shard.stepClient(pusher) { $0.isHolding(key, isRefused: refusal != nil) }
            }
        case .release(let key):
            let name = RecordName(table: table, key: key.bytes)
            releasePresences(of: stream) { $0.name == name }
        case .readCache(let channel):
            submitToPusher(.get, .cache(channel)) { shard, answer in
                shard.stepClient(pusher) { client in
                    guard let answer, answer.status == .ok || answer.status == .notFound else {
                        return [.close(.overCapacity)]
                    }
                    let record = answer.status == .ok ? unsafe Array(answer.body) : nil
                    return client.cacheIsRead(channel, record: record)
                }
            }
        case .publish(let channel, let event):
            submitToPusher(.publish, .events(channel), value: event.value, as: .pusherClient) {
                shard, answer in
                guard answer?.status == .accepted else {
                    return shard.stepClient(pusher) { [$0.refusalOfEvent] }
                }
                shard.hooks.post(.clientEvent(channel, event), for: pusher.client.payer)
            }
        case .notify(let event): hooks.post(event, for: pusher.client.payer)
        case .recordRefusal(let channel, let reason, let status):
            chargeRefusal(to: pusher.connection)
            var event = describe(pusher.connection)
            event.status = status
            if let channel { event.topics = [store.text(in: table, key: channel, isKey: true)] }
            record(.refused, event, because: reason)
        case .close(let why): close(pusher, why, stream)
        }
    }

    private mutating func close(
        _ pusher: PusherConnection, _ why: PusherClose, _ stream: SubscriberID
    ) {
        recordEnding(pusher.connection, because: "\(why.reason)")
        pusher.isClosing = true
        if let frame = why.frame { _ = sendTranslated(frame, to: stream) }
        runLater(on: number) { shard in
            let connection = pusher.connection
            guard connection.state == .open, shard.http.pusherConnection(of: connection) === pusher,
                let session = connection.webSocket
            else { return }
            shard.end(connection, session, WebSocketCode(rawValue: why.code), why.reason)
        }
    }
}

extension Shard.Wanted {
    fileprivate init(_ topic: PusherClient.Topic, in table: TableNumber) {
        switch topic {
        case .messages(let key): self.init(table: table, isKey: true, key: key.bytes)
        case .members(let channel):
            self.init(table: table, isKey: false, key: ChannelKey.members(of: channel))
        }
    }
}
