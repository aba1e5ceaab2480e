public import Accounts
import HTTP2
public import HTTPAPI
public import Keyspace
import Monitoring
public import Pools
public import Safety
import Storage
public import Wire

/// The life of a stream: opened on a connection, kept alive, ended.
extension Shard {
    /// The reconnect delay and jitter when the node has no room for the stream.
    private static let retryFullMs: UInt64 = 1_000
    private static let retryFullSpreadMs: UInt64 = 9_000
    /// The reconnect delay and jitter at shutdown. They are short, because another node, or this
    /// one after a restart, is available soon.
    private static let retryByeMs: UInt64 = 200
    private static let retryByeSpreadMs: UInt64 = 1_800

    /// A topic that a client wants to subscribe to.
    public struct Wanted {
        /// The table, which need not exist yet.
        public let table: TableNumber
        /// False for a prefix.
        public let isKey: Bool
        /// The key, or the prefix.
        public let key: [UInt8]
        /// Where to begin if the key holds a log; nil if the client does not say.
        var from: LogFrom?

        /// A key, or else a prefix.
        public init(table: TableNumber, isKey: Bool, key: [UInt8], from: LogFrom? = nil) {
            self.table = table
            self.isKey = isKey
            self.key = key
            self.from = from
        }
    }

    /// The credential and options of a subscribing client.
    public struct Listener {
        /// Decides which events the client gets.
        public internal(set) var credential = Credential()
        /// The stream ends when its token does.
        public var needsToken = false
        var form = StreamForm()
        var presences: [StreamPresence] = []
        /// The reply's head waits for the keys' shards, which know the owners of the records.
        public var mustAsk = false
        /// The client wants no records that exist already, only changes.
        public var skipsInitial = false
        /// The last event id that the client has received.
        public var lastID: EventID.Parsed? = nil
        /// The client sent a last id that is not valid.
        public var hasForeignID = false
        /// The client's network, whose share of the shard's subscriptions is charged: see
        /// `IPAddress.network`.
        var network: UInt64 = 0
        /// The form in which the stream follows a log.
        public var dialect = LogDialect.events
        /// For the dialect `durable`: the cursor that its events carry at least.
        public var cursor: UInt64 = 0

        /// A client that has set no options.
        public init(credential: Credential = Credential(), network: UInt64 = 0) {
            self.credential = credential
            self.network = network
        }
    }

    // MARK: Opening

    /// Opens a stream on a connection. False: there are too many.
    public mutating func openStream(
        _ connection: Connection, format: Subscriber.Format, _ wanted: [Wanted],
        _ listener: Listener, mayGrow: Bool = false
    ) -> Bool {
        let caller = listener.credential.caller(atMs: turn.wallMs)
        guard mayListen(connection, as: Payer(caller, network: listener.network)) else {
            return false
        }
        var flags: Subscriber.Flags = []
        if listener.needsToken { flags.insert(.needsToken) }
        if listener.mustAsk { flags.insert(.headWaits) }
        if listener.skipsInitial { flags.insert(.skipsInitial) }
        if mayGrow { flags.insert(.mayGrow) }
        let isOne = !mayGrow || nodeState.shardCount == 1
        let shard = isOne ? shardOfAll(wanted) : Subscriber.spansShards
        var subscriber = Subscriber(
            connection: connection.number, serial: subscribers.nextStreamSerial(), format: format,
            flags: flags, shard: shard, credential: listener.credential,
            payer: payer(of: connection))
        subscriber.served = subscribers.order
        subscriber.network = listener.network
        subscriber.openedS = UInt32(truncatingIfNeeded: turn.nowMs / 1000)
        guard let stream = subscribers.insert(subscriber) else { return false }
        if format != .webSocket { connection.phase = .streaming }
        connection.stream = .events(stream)
        metrics.counters.streamsOpened &+= 1
        metrics.counters.streamsOpen &+= 1
        if listener.dialect != .poll { limitSendBuffer(connection) }
        if listener.dialect != .events {
            logs(of: stream).dialect = listener.dialect
            subscribers[stream].logs?.cursor = listener.cursor
        }
        if !listener.form.isUsual { setForm(listener.form, of: stream) }

        let resume = resumption(stream, listener)
        // If missed changes can't be replayed, the client gets the present state, even if it asked
        // for no initial records.
        let skipsInitial = listener.skipsInitial && listener.lastID == nil && !listener.hasForeignID
        for topic in wanted {
            guard listen(stream, topic, resume, skipsInitial: skipsInitial) else {
                dropStream(connection)
                return false
            }
        }
        let beatMs = turn.nowMs + subscribers.roll(settings.heartbeatMs) + 1
        if format != .webSocket, listener.dialect != .poll,
            let carrier = transport.carrier(of: connection),
            case .http2(let session) = carrier.session
        {
            if unsafe session.heartbeatDueMs == .max { unsafe session.heartbeatDueMs = beatMs }
            subscribers[stream].flags.insert(.sharesBeat)
        }
        subscribers[stream].scheduleBeat(atMs: beatMs)
        return true
    }

    /// Starts a stream once its head is written, or while the head waits for the keys' shards.
    public mutating func startStream(_ connection: Connection, _ listener: Listener) {
        guard case .events(let stream) = connection.stream else {
            return
        }
        let isResumed = resumption(stream, listener) != nil
        if !isResumed, listener.lastID != nil || listener.hasForeignID {
            sendControl(stream, "reset")
            metrics.counters.streamsReset &+= 1
        }
        beginPresences(stream, listener.presences)
        setStreamDeadline(connection, stream)
        askNext(stream)
    }

    /// The one shard that all topics are on, or `spansShards`.
    private mutating func shardOfAll(_ wanted: [Wanted]) -> UInt16 {
        if nodeState.shardCount == 1 { return UInt16(number) }
        var found: Int? = nil
        for topic in wanted {
            guard topic.isKey else { return Subscriber.spansShards }
            let shard = store.shard(of: topic.key.bytes, in: topic.table)
            if let found, found != shard { return Subscriber.spansShards }
            found = shard
        }
        return UInt16(found ?? number)
    }

    /// Where the replay of each shard's changes begins; nil if not all of them can be replayed.
    mutating func resumption(_ stream: SubscriberID, _ listener: Listener) -> [EventID.Position]? {
        guard let id = listener.lastID, id.origin == subscribers.origin else { return nil }
        let shards = nodeState.shardCount
        for position in id.positions where position.shard >= shards { return nil }
        if subscribers[stream].spansShards {
            for shard in 0..<shards where !id.positions.contains(where: { $0.shard == shard }) {
                return nil
            }
        } else {
            let shard = Int(subscribers[stream].shard)
            guard id.positions.contains(where: { $0.shard == shard }) else { return nil }
        }
        return id.positions
    }

    /// Adds a topic to a stream. No event of the topic is sent before its shards have answered.
    mutating func listen(
        _ stream: SubscriberID, _ wanted: Wanted, _ resume: [EventID.Position]?, skipsInitial: Bool
    ) -> Bool {
        let resume = wanted.from == nil ? resume : nil
        let topic = Topic(wanted.table, isKey: wanted.isKey, wanted.key, store.keyspace.hashing)
        let payer = subscribers[stream].payer
        // Behind a proxy, all clients have one address. So a short first topic needs no share.
        let isFirst = subscribers[stream].subscriptionCount == 0
        guard isFirst || subscribers.furtherTopics.take(1, for: payer) else {
            return false
        }
        let hasMemory = reserve(topic, for: stream, isFirst: isFirst)
        guard hasMemory, let subscription = subscribers.topics.subscribe(topic, stream.rawValue)
        else {
            if hasMemory { release(topic, of: stream, isLast: isFirst) }
            if !isFirst { subscribers.furtherTopics.give(1, from: payer) }
            return false
        }
        if store.tables[wanted.table].isAwaited {
            store.registry.listen(to: wanted.table, begins: true)
        }
        if let last = subscribers.subscriptions(of: stream).last {
            subscribers.topics[last].nextOfStream = subscription
        } else {
            subscribers[stream].firstSubscription = subscription
        }
        subscribers[stream].subscriptionCount += 1
        subscribers[stream].pending += 1
        subscribers[stream].flags.remove(.isCurrent)
        var missing: SubscriptionState.Missing = skipsInitial ? .fromNow : .records
        if resume != nil { missing = .replay }
        subscribers.topics[subscription].state = SubscriptionState(waitingFor: missing)
        let shards = nodeState.shardCount
        if !wanted.isKey || resume != nil {
            let catchUp = CatchUp(missing, shards: shards)
            if wanted.isKey {
                let own = store.shard(of: topic.key.bytes, in: topic.table)
                for other in 0..<shards where other != own {
                    catchUp.parts[other].state = .live
                }
            }
            for position in resume ?? [] where position.shard < shards {
                catchUp.parts[position.shard].seq = position.seq
            }
            subscribers.catchUps[subscription] = catchUp
        }
        if let from = wanted.from { follow(topic, from: from, stream) }
        informOwners(of: subscription, topic, begins: true, isLast: false)
        return true
    }

    /// Notifies a topic's shards that this shard has gained or lost a subscription.
    private mutating func informOwners(
        of subscription: SubscriptionID, _ topic: Topic, begins: Bool, isLast: Bool
    ) {
        if topic.isKey {
            let owner = store.shard(of: topic.key.bytes, in: topic.table)
            return informOwner(owner, of: subscription, topic, begins: begins, isLast: isLast)
        }
        for owner in 0..<nodeState.shardCount {
            informOwner(owner, of: subscription, topic, begins: begins, isLast: isLast)
        }
    }

    private mutating func informOwner(
        _ owner: Int, of subscription: SubscriptionID, _ topic: Topic, begins: Bool, isLast: Bool
    ) {
        guard owner != number else {
            return listen(topic, subscription, from: number, begins: begins, isLast: isLast)
        }
        if begins { nodeState.subscriptionsInFlight.countSent(to: owner) }
        let count = topic.key.count
        let head = Message.Listen(
            subscription: subscription, begins: begins, isLast: isLast, isKey: topic.isKey,
            table: topic.table,
            byteCount: UInt32(count), hash: topic.hash)
        postMessage(head, to: owner, bodyCount: count) { $0.write(topic.key.bytes) }
    }

    /// A client that does not read must not make the kernel keep megabytes for it.
    private mutating func limitSendBuffer(_ connection: Connection) {
        if transport.hasSocket(connection) {
            KernelBuffers.limitAll(
                of: transport.fd(of: connection), to: Subscribers.sendBufferBytes)
        } else if let carrier = transport.carrier(of: connection),
            case .http2(let session) = carrier.session, unsafe session.heartbeatDueMs == .max
        {
            // This is the first listener on a socket that may carry downloads too.
            KernelBuffers.limitUnsent(
                of: transport.fd(of: connection), to: Subscribers.unsentBytesMax)
        }
    }

    /// The node has loaded: serves the requests for streams that waited for that.
    mutating func resumeAwaitingStreams() {
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.flags.contains(.awaitsLoading) else { continue }
            connection.flags.remove(.awaitsLoading)
            if connection.state == .open { makeRunnable(connection) }
        }
    }

    /// The number of a table that need not exist yet: a subscription can wait for it.
    public mutating func awaitedTable(_ name: RawSpan, for payer: Payer) -> TableNumber? {
        if let known = store.tables.number(of: name, in: .shared), !store.tables[known].isAwaited {
            return known
        }
        let number = store.registry.number(awaiting: name, for: payer, updating: &store.tables)
        if let number, store.tables[number].isAwaited { store.heldTables.append(number) }
        return number
    }

    /// Releases the tables that this turn's requests named. From now on, only subscriptions hold
    /// them.
    mutating func releaseHeldTables() {
        for table in store.heldTables { store.registry.listen(to: table, begins: false) }
        store.heldTables.removeAll(keepingCapacity: store.heldTables.count < 1024)
    }

    /// Whether events are waiting to be sent to the client.
    public mutating func holdsEvents(_ connection: Connection) -> Bool {
        guard case .events(let stream) = connection.stream else {
            return false
        }
        return subscribers[stream].firstPiece != .null
    }

    // MARK: Heads

    mutating func retryOfAll() -> UInt64 {
        takesNoStreams
            ? Self.retryByeMs + subscribers.roll(Self.retryByeSpreadMs)
            : Self.retryFullMs + subscribers.roll(Self.retryFullSpreadMs)
    }

    /// Sends the reply's head once the read access to all keys is confirmed.
    mutating func sendHeadIfChecked(_ stream: SubscriberID) {
        guard subscribers[stream].flags.contains(.headWaits),
            subscribers[stream].logs?.dialect != .poll
        else { return }
        guard presences(of: stream).allSatisfy({ $0.request == nil }) else { return }
        let subscriptions = subscribers.subscriptions(of: stream)
        for subscription in subscriptions {
            guard subscribers.topics.isOfKey(subscription) else { break }
            let state = subscribers.topics[subscription].state
            guard state.isChecked || state.isLive else { return }
        }
        for subscription in subscriptions {
            let state = subscribers.topics[subscription].state
            if state.isChecked { subscribers.topics[subscription].state = state.waiting }
        }
        sendWaitingHead(stream)
    }

    private mutating func sendWaitingHead(_ stream: SubscriberID) {
        subscribers[stream].flags.remove(.headWaits)
        let connection = transport.connection(subscribers[stream].connection)
        writeStreamHead(connection, subscribers[stream].shape)
    }

    // MARK: Time

    mutating func setStreamDeadline(_ connection: Connection, _ stream: SubscriberID) {
        guard case .http = connection.session else { return settle(connection) }
        var dueMs = subscribers[stream].beatDueMs(nowMs: turn.nowMs)
        if let tokenDueMs = tokenIsDueMs(connection) {
            dueMs = min(dueMs, turn.nowMs &+ UInt64(max(0, tokenDueMs - turn.wallMs)))
        }
        guard dueMs != .max else { return clearDeadline(connection, .beat) }
        setDeadline(connection, .beat, after: dueMs > turn.nowMs ? dueMs - turn.nowMs : 0)
    }

    /// Handles the stream's deadline: sends a heartbeat, or ends the stream if its token has
    /// expired.
    mutating func beat(_ connection: Connection) {
        guard case .events(let stream) = connection.stream else {
            return close(connection)
        }
        if subscribers[stream].flags.contains(.ended) { return close(connection) }
        let isDue = subscribers[stream].beatDueMs(nowMs: turn.nowMs) == turn.nowMs
        if isDue, endPoll(connection, stream) { return }
        if endIfTokenHasExpired(connection) { return }
        if isDue {
            subscribers[stream].scheduleBeat(atMs: turn.nowMs + settings.heartbeatMs)
            // A heartbeat tells the client that the present state is complete. The client then
            // deletes every record that it has not received.
            if subscribers[stream].heldBytes == 0, subscribers[stream].pending == 0 {
                sendHeartbeat(stream)
            }
        }
        setStreamDeadline(connection, stream)
    }

    /// The streams of an HTTP/2 connection get their heartbeats together. So they need no timers,
    /// and share one send.
    mutating func beatStreams(of session: HTTP2Session) {
        guard unsafe session.heartbeatDueMs <= turn.nowMs else { return }
        var hasListeners = false
        unsafe session.forEachStream { carried, index in
            let connection = transport.connection(index)
            guard connection.state == .open, case .events(let stream) = connection.stream else {
                return
            }
            let subscriber = subscribers[stream]
            guard subscriber.flags.contains(.sharesBeat) else { return }
            hasListeners = true
            guard subscriber.heldBytes == 0, subscriber.pending == 0,
                connection.firstBlock == ConnectionSlot.noBlock,
                subscriber.flags.isDisjoint(with: [.ended, .headWaits])
            else { return }
            if subscriber.flags.contains(.isUnended) { return sendHeartbeat(stream) }
            unsafe carried.sendHeartbeat()
        }
        unsafe session.heartbeatDueMs = hasListeners ? turn.nowMs + settings.heartbeatMs : .max
    }

    // MARK: Ending

    /// Ends a stream with a message. `goesAway`: the node shuts down, so its clients should try
    /// another one.
    mutating func endStream(_ connection: Connection, goesAway: Bool = false) {
        guard case .events(let stream) = connection.stream else {
            return
        }
        if endPoll(connection, stream) { return }
        if let handler = streamHandler(of: connection) {
            if goesAway { return handler.drain(connection, on: &self) }
            let reason: StaticString = "A valid token is needed to continue reading"
            return handler.endStream(because: reason, mayRetry: false, on: &self)
        }
        guard !subscribers[stream].flags.contains(.ended) else { return }
        if subscribers[stream].flags.contains(.headWaits) { sendWaitingHead(stream) }
        guard connection.state == .open else { return }
        if goesAway {
            let milliseconds = retryOfAll()
            sendEvent(stream, capacity: 32) { EventStream.retry(milliseconds, into: &$1) }
            sendControl(stream, "bye")
        }
        if subscribers[stream].format == .chunked {
            subscribers[stream].format = .bare
            sendEvent(stream, capacity: 8) { HTTPChunkWriter.last(into: &$1) }
        }
        subscribers[stream].flags.insert(.ended)
        stopListening(stream)
        makeDirty(connection)
        // A client that does not even read the goodbye must not hold up a drain.
        setDeadline(connection, .send, after: ShardSettings.lingerMs)
    }

    /// Sends a stream its last bytes, behind all events that are on their way.
    public mutating func sendLast(
        to stream: SubscriberID, capacity: Int, _ write: (inout ByteWriter) -> Void
    ) {
        sendEvent(stream, capacity: capacity) { _, writer in write(&writer) }
        subscribers[stream].flags.insert(.ended)
        stopListening(stream)
        makeDirty(transport.connection(subscribers[stream].connection))
    }

    /// All output of an ended stream is sent.
    mutating func finishStream(_ connection: Connection) {
        dropStream(connection)
        // A WebSocket ends with Close frames from both sides.
        if case .http = connection.session {
            connection.flags.insert(.closeAfterReply)
        }
        settle(connection)
    }

    /// Releases what a stream holds. The driver must be done with the stream's bytes.
    mutating func dropStream(_ connection: Connection) {
        guard case .events(let stream) = connection.stream else { return }
        invariant(
            subscribers[stream].connection == connection.number, "a stream is of another connection"
        )
        stopListening(stream)
        releasePieces(stream)
        if subscribers[stream].flags.contains(.hasForm) { setForm(nil, of: stream) }
        subscribers.remove(stream)
        connection.stream = .none
        if connection.phase == .streaming { connection.phase = .head }
        metrics.counters.streamsOpen &-= 1
        metrics.counters.streamsClosed &+= 1
    }

    mutating func stopListening(_ stream: SubscriberID) {
        if subscribers[stream].flags.contains(.hasPresence) {
            releasePresences(of: stream) { _ in true }
        }
        subscribers[stream].logs?.places = []
        for subscription in subscribers.subscriptions(of: stream) { endListening(subscription) }
        subscribers[stream].firstSubscription = .null
        subscribers[stream].pending = 0
    }

    /// Ends a subscription that its stream does not refer to any more.
    mutating func endListening(_ subscription: SubscriptionID) {
        subscribers.catchUps[subscription] = nil
        let stream = subscribers.topics[subscription].stream
        invariant(subscribers[stream].subscriptionCount > 0, "a subscription is not counted")
        subscribers[stream].subscriptionCount -= 1
        let isLast = subscribers[stream].subscriptionCount == 0
        if !isLast { subscribers.furtherTopics.give(1, from: subscribers[stream].payer) }
        let topic = subscribers.topics.topic(of: subscription)
        release(topic, of: stream, isLast: isLast)
        if store.tables[topic.table].isAwaited {
            store.registry.listen(to: topic.table, begins: false)
        }
        informOwners(
            of: subscription, topic, begins: false, isLast: subscribers.topics.isLast(subscription))
        skipInRound(subscription)
        subscribers.topics.unsubscribe(subscription)
    }

    /// Called when something has happened to a stream's connection.
    mutating func settleStream(_ connection: Connection) {
        if connection.flags.contains(.peerEnded) { close(connection) }
    }

    /// Ends the streams that a new rule denies a topic or a held key.
    mutating func recheckStreams(forRulesAfter generation: Int) {
        guard subscribers.count > 0 else { return }
        for index in transport.connectionNumbers {
            let connection = transport.connection(index)
            guard case .events(let stream) = connection.stream, connection.state == .open else {
                continue
            }
            if endIfPresenceIsLost(connection, stream) { continue }
            recheckTopics(of: stream, on: connection, forRulesAfter: generation)
        }
    }

    private mutating func recheckTopics(
        of stream: SubscriberID, on connection: Connection, forRulesAfter generation: Int
    ) {
        let credential = subscribers[stream].credential
        let caller = credential.caller(atMs: turn.wallMs)
        var needsToken = false
        for subscription in subscribers.subscriptions(of: stream) {
            let table = subscribers.topics.table(of: subscription)
            guard store.tables[table].readRuleGeneration > generation else { continue }
            let topic = subscribers.topics.topic(of: subscription)
            guard store.maySubscribe(to: topic.key.bytes, isKey: topic.isKey, in: table, as: caller)
            else {
                if credential.endsAtMs <= turn.wallMs { return expireStream(connection, stream) }
                return endDeniedStream(connection)
            }
            if topic.isKey, !store.reading(table, caller).reach.contains(.others) {
                requestOwnerCheck(for: subscription)
            }
            if store.reading(table, .nobody).reach == .nothing { needsToken = true }
        }
        guard needsToken else { return }
        subscribers[stream].flags.insert(.needsToken)
        setStreamDeadline(connection, stream)
    }

    mutating func endDeniedStream(_ connection: Connection) {
        recordEnding(connection, because: "A new read rule denies the stream one of its topics")
        // Only the refusal of its next request tells an EventSource why the stream has ended.
        if case .events(let stream) = connection.stream, subscribers[stream].format != .webSocket {
            let milliseconds = Self.retryByeMs + subscribers.roll(Self.retryByeSpreadMs)
            sendEvent(stream, capacity: 32) { EventStream.retry(milliseconds, into: &$1) }
        }
        endStream(connection)
    }
}
