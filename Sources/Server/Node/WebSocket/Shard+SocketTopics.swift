import Accounts
import HTTPAPI
import Safety
import Storage
import Keyspace
import Machine
import Wire

/// Live updates over WebSocket. A connection has one stream for all of its topics. So all of its
/// events have one order, and an event's id covers all topics.
extension Shard {
    // MARK: Subscribe URLs

    /// Opens a stream for a request that asks for WebSocket.
    mutating func openEvents(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape, key: ByteRange,
        _ wanted: [Wanted]?, _ listener: Listener
    ) {
        guard
            upgrade(connection, request, shape, key: key, .events, listener.credential),
            case .webSocket(let session) = connection.session,
            http.sockets[session].ending.stage == .open
        else { return }
        // The keys' shards know the owners of the records. If the client may not read one, the
        // connection is ended later.
        var listener = listener
        listener.mustAsk = false
        guard let wanted, openStream(connection, format: .webSocket, wanted, listener) else {
            recordRefusal(connection, .serviceUnavailable, .noRoomForStream)
            return end(connection, session, .tryAgainLater, "There are too many streams")
        }
        startStream(connection, listener)
    }

    // MARK: Operations

    mutating func subscribe(
        _ connection: Connection, _ session: WebSocketID, _ request: SocketRequest
    ) {
        let network = http.sockets[session].address.network
        guard let table = awaitedTable(request.table, for: payer(of: connection)) else {
            return sendError(connection, id: request.id, .insufficientStorage, .tooManyTables)
        }
        var listener = Listener()
        listener.network = network
        listener.credential = http.sockets[session].credential
        let caller = listener.credential.caller(atMs: turn.wallMs)
        listener.needsToken = store.rules(of: table).read != .open
        let wanted = topics(of: request, in: table)
        let refused = wanted.first { topic in
            !store.maySubscribe(to: topic.key.bytes, isKey: topic.isKey, in: table, as: caller)
        }
        if listener.needsToken, let refused {
            return sendRefusal(connection, session, request.id, refused, caller)
        }
        listener.skipsInitial = !request.initial
        if let text = request.lastEventID, request.from == nil {
            listener.lastID = EventID.parse(text)
            listener.hasForeignID = listener.lastID == nil
        }
        var stream: SubscriberID? = nil
        if case .events(let known) = connection.stream {
            stream = known
        }
        if let stream {
            for topic in wanted { _ = removeTopic(stream, topic) }
        }
        let before = stream.map {
            Int(subscribers[$0].subscriptionCount)
        }
        guard (before ?? 0) + wanted.count <= SubscribeQuery.topicsMax else {
            return sendError(
                connection, id: request.id, .contentTooLarge,
                "A connection may have at most 256 topics")
        }
        let isOpen =
            stream.map { listen($0, wanted, listener) }
            ?? openStream(connection, format: .webSocket, wanted, listener, mayGrow: true)
        guard isOpen else {
            return sendError(
                connection, id: request.id, .serviceUnavailable, "There are too many subscriptions")
        }
        sendSocketAnswer(connection, request.id, .ok)
        startStream(connection, listener)
    }

    private mutating func listen(
        _ stream: SubscriberID, _ wanted: [Wanted], _ listener: Listener
    ) -> Bool {
        if listener.needsToken { subscribers[stream].flags.insert(.needsToken) }
        let resume = resumption(stream, listener)
        let skipsInitial = listener.skipsInitial && listener.lastID == nil && !listener.hasForeignID
        var made = 0
        for topic in wanted {
            guard listen(stream, topic, resume, skipsInitial: skipsInitial) else {
                for topic in wanted[..<made] { _ = removeTopic(stream, topic) }
                return false
            }
            made += 1
        }
        return true
    }

    mutating func unsubscribe(_ connection: Connection, _ request: SocketRequest) {
        var count = 0
        if case .events(let number) = connection.stream,
            let table = store.registry.number(listenedTo: request.table, updating: &store.tables)
        {
            for topic in topics(of: request, in: table) where removeTopic(number, topic) {
                count += 1
            }
        }
        guard count > 0 else {
            return sendError(connection, id: request.id, .notFound, "There is no such subscription")
        }
        sendSocketAnswer(connection, request.id, .ok)
    }

    mutating func topics(of request: SocketRequest, in table: TableNumber) -> [Wanted] {
        switch request.topics {
        case .key(let key):
            return [Wanted(table: table, isKey: true, key: Array(key), from: request.from)]
        case .prefix(let prefix):
            return [Wanted(table: table, isKey: false, key: Array(prefix))]
        case .keys(let raw):
            var topics: [Wanted] = []
            var seen = Set<[UInt8]>()
            var names = KeyNames(raw)
            ByteWriter.withScratch(capacity: Key.bytesMax) { scratch in
                while true {
                    var writer = scratch
                    guard let key = names.next(into: &writer) else { return }
                    let bytes = Array(key)
                    guard seen.insert(bytes).inserted else { continue }
                    topics.append(Wanted(table: table, isKey: true, key: bytes, from: request.from))
                }
            }
            return topics
        }
    }

    /// Ends a stream's subscription to a topic. False: it has none.
    mutating func removeTopic(_ stream: SubscriberID, _ topic: Wanted) -> Bool {
        var previous = SubscriptionID.null
        var subscription = subscribers[stream].firstSubscription
        while subscription != .null {
            let next = subscribers.topics[subscription].nextOfStream
            guard isAbout(subscription, topic) else {
                previous = subscription
                subscription = next
                continue
            }
            if previous == .null {
                subscribers[stream].firstSubscription = next
            } else {
                subscribers.topics[previous].nextOfStream = next
            }
            forget(subscription, stream)
            return true
        }
        return false
    }

    private mutating func isAbout(_ subscription: SubscriptionID, _ topic: Wanted) -> Bool {
        let known = subscribers.topics.topic(of: subscription)
        return known.table == topic.table && known.isKey == topic.isKey && known.key == topic.key
    }

    /// Drops a subscription. Answers to its pending requests will be ignored.
    private mutating func forget(_ subscription: SubscriptionID, _ stream: SubscriberID) {
        let state = subscribers.topics[subscription].state
        if !state.isLive {
            var asked: UInt16 = state.isAsked ? 1 : 0
            if let catchUp = subscribers.catchUps[subscription] { asked = catchUp.askedCount }
            subscribers[stream].asked -= min(asked, subscribers[stream].asked)
            subscribers[stream].pending -= 1
            if subscribers[stream].pending == 0 {
                subscribers[stream].flags.insert(.isCurrent)
            }
            subscribers.topics[subscription].state = .live
        }
        subscribers[stream].logs?.remove(subscribers.topics.topic(of: subscription))
        endListening(subscription)
    }
}
