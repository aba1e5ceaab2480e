public import Accounts
import HTTP2
public import HTTPAPI
public import Keyspace
import Monitoring
import Pools
public import Safety
public import ShardRuntime
import Storage
public import Wire

/// The life of a stream: opened on a connection, kept alive, ended.
public enum Streams {
    /// The reconnect delay and jitter when the node has no capacity for the stream.
    private static let retryFullMs: UInt64 = 1_000
    private static let retryFullSpreadMs: UInt64 = 9_000
    /// The reconnect delay and jitter at shutdown. They are short, because another node, or this
    /// one after a restart, is available soon.
    private static let retryByeMs: UInt64 = 200
    private static let retryByeSpreadMs: UInt64 = 1_800

    /// A topic that a client wants to subscribe to.
    public struct RequestedTopic {
        /// The table, which need not exist yet.
        public let table: TableNumber
        /// False for a prefix.
        public let isKey: Bool
        /// The key, or the prefix.
        public let key: [UInt8]
        /// Where to begin if the key holds a log; nil if the client does not say.
        var from: LogStart?
        /// If the key holds an inbox, the client gets the states of its entries too.
        let wantsStates: Bool

        /// A key, or else a prefix.
        public init(
            table: TableNumber, isKey: Bool, key: [UInt8], from: LogStart? = nil,
            wantsStates: Bool = false
        ) {
            self.table = table
            self.isKey = isKey
            self.key = key
            self.from = from
            self.wantsStates = wantsStates && isKey
        }
    }

    /// The credential and options of a subscribing client.
    public struct SubscriberOptions {
        /// Decides which events the client gets.
        public package(set) var credential = Credential()
        /// The stream ends when its token does.
        public var needsToken = false
        package var form = EventStreamFormat()
        package var presences: [StreamPresence] = []
        /// The reply's head waits for the keys' shards, which know the owners of the records.
        public var needsOwnerCheck = false
        /// The client wants no records that exist already, only changes.
        public var skipsInitial = false
        /// The last event id that the client has received.
        public var lastID: EventID.Parsed? = nil
        /// The client sent a last id that is not valid.
        public var hasInvalidID = false
        /// The client's network, whose share of the shard's subscriptions is charged: see
        /// `IPAddress.network`.
        package var network: UInt64 = 0
        /// The form in which the stream follows a log.
        public var dialect = LogDialect.events
        /// For the dialect `durable`: the cursor that its events carry at least.
        public var cursor: UInt64 = 0
        /// For the dialect `formatted`.
        package var entryFormat: EntryFormat?

        /// A client that has set no options.
        public init(credential: Credential = Credential(), network: UInt64 = 0) {
            self.credential = credential
            self.network = network
        }
    }

    // MARK: Opening

    /// Opens a stream on a connection. False: there are too many.
    public static func openStream(
        _ connection: Connection, format: Subscriber.Format, topics: [RequestedTopic],
        options: SubscriberOptions, mayGrow: Bool = false, on shard: inout Shard
    ) -> Bool {
        let caller = options.credential.caller(atMs: shard.turn.wallMs)
        guard shard.admitSubscriber(connection, as: Tenant(caller, network: options.network)) else {
            return false
        }
        var flags: Subscriber.Flags = []
        if options.needsToken { flags.insert(.needsToken) }
        if options.needsOwnerCheck { flags.insert(.headWaits) }
        if options.skipsInitial { flags.insert(.skipsInitial) }
        if options.dialect == .formatted { flags.insert(.hasForm) }
        if mayGrow { flags.insert(.mayGrow) }
        let isOne = !mayGrow || shard.shardCount == 1
        let target = isOne ? commonShard(of: topics, on: &shard) : Subscriber.spansShards
        var subscriber = Subscriber(
            connection: connection.number, serial: shard[.subscribers].nextStreamSerial(),
            format: format,
            flags: flags, shard: target, credential: options.credential,
            tenant: shard.tenant(of: connection))
        subscriber.lastDelivered = shard[.subscribers].order
        subscriber.network = options.network
        subscriber.openedS = UInt32(truncatingIfNeeded: shard.turn.nowMs / 1000)
        guard let stream = shard[.subscribers].insert(subscriber) else { return false }
        if format != .webSocket { connection.phase = .streaming }
        connection.stream = .events(stream)
        shard.metrics.counters.streamsOpened &+= 1
        shard.metrics.counters.streamsOpen &+= 1
        if options.dialect != .poll { limitSendBuffer(connection, on: &shard) }
        if options.dialect != .events {
            StreamMemory.ensureFollowedLogs(of: stream, on: &shard).dialect = options.dialect
            shard[.subscribers][stream].logs?.cursor = options.cursor
            shard[.subscribers][stream].logs?.format = options.entryFormat
        }
        if !options.form.isDefault { StreamForms.setForm(options.form, of: stream, on: &shard) }

        let resume = replayPositions(for: stream, options: options, on: &shard)
        // If missed changes can't be replayed, the client gets the present state, even if it asked
        // for no initial records.
        let skipsInitial = options.skipsInitial && options.lastID == nil && !options.hasInvalidID
        for topic in topics {
            guard
                subscribe(
                    stream, to: topic, resumingAt: resume, skipsInitial: skipsInitial, on: &shard)
            else {
                releaseStream(connection, on: &shard)
                return false
            }
        }
        let heartbeatMs =
            shard.turn.nowMs + shard[.subscribers].jitter(below: shard.settings.heartbeatMs) + 1
        if format != .webSocket, options.dialect != .poll, options.dialect != .formatted,
            let parentConnection = shard.transport.parentConnection(of: connection),
            case .http2(let session) = parentConnection.session
        {
            if unsafe session.heartbeatDueMs == .max { unsafe session.heartbeatDueMs = heartbeatMs }
            shard[.subscribers][stream].flags.insert(.sharesHeartbeat)
        }
        shard[.subscribers][stream].scheduleHeartbeat(atMs: heartbeatMs)
        return true
    }

    /// Starts a stream once its head is written, or while the head waits for the keys' shards.
    public static func startStream(
        _ connection: Connection, options: SubscriberOptions, on shard: inout Shard
    ) {
        guard case .events(let stream) = connection.stream else {
            return
        }
        let isResumed = replayPositions(for: stream, options: options, on: &shard) != nil
        if !isResumed, options.lastID != nil || options.hasInvalidID {
            StreamOutput.sendControlEvent(to: stream, named: "reset", on: &shard)
            shard.metrics.counters.streamsReset &+= 1
        }
        PresentClients.beginPresences(of: stream, options.presences, on: &shard)
        setStreamDeadline(connection, stream: stream, on: &shard)
        CatchUps.sendRequests(for: stream, on: &shard)
    }

    /// The one shard that all topics are on, or `spansShards`.
    private static func commonShard(of topics: [RequestedTopic], on shard: inout Shard) -> UInt16 {
        if shard.shardCount == 1 { return UInt16(shard.shardIndex) }
        var found: Int? = nil
        for topic in topics {
            guard topic.isKey else { return Subscriber.spansShards }
            let target = shard.store.shard(of: topic.key.bytes, in: topic.table)
            if let found, found != target { return Subscriber.spansShards }
            found = target
        }
        return UInt16(found ?? shard.shardIndex)
    }

    /// Where the replay of each shard's changes begins; nil if not all of them can be replayed.
    static func replayPositions(
        for stream: SubscriberID, options: SubscriberOptions, on shard: inout Shard
    )
        -> [EventID.Position]?
    {
        guard let id = options.lastID, id.origin == shard[.subscribers].origin else { return nil }
        let shards = shard.shardCount
        for position in id.positions where position.shard >= shards { return nil }
        if shard[.subscribers][stream].spansShards {
            for other in 0..<shards where !id.positions.contains(where: { $0.shard == other }) {
                return nil
            }
        } else {
            let other = Int(shard[.subscribers][stream].shard)
            guard id.positions.contains(where: { $0.shard == other }) else { return nil }
        }
        return id.positions
    }

    /// Adds a topic to a stream. No event of the topic is sent before its shards have answered.
    static func subscribe(
        _ stream: SubscriberID, to requested: RequestedTopic,
        resumingAt resume: [EventID.Position]?, skipsInitial: Bool, on shard: inout Shard
    ) -> Bool {
        let resume = requested.from == nil ? resume : nil
        let topic = Topic(
            requested.table, isKey: requested.isKey, requested.key,
            hasher: shard.store.keyspace.hasher)
        let tenant = shard[.subscribers][stream].tenant
        // Behind a proxy, all clients have one address. So a short first topic needs no share.
        let isFirst = shard[.subscribers][stream].subscriptionCount == 0
        guard isFirst || shard[.subscribers].extraTopics.tryAcquire(1, for: tenant) else {
            return false
        }
        let hasMemory = StreamMemory.reserveMemory(
            forTopic: topic, of: stream, isFirst: isFirst, on: &shard)
        guard hasMemory,
            let subscription = shard[.subscribers].topics.subscribe(
                to: topic, streamNumber: stream.rawValue)
        else {
            if hasMemory {
                StreamMemory.releaseMemory(forTopic: topic, of: stream, isLast: isFirst, on: &shard)
            }
            if !isFirst { shard[.subscribers].extraTopics.release(1, from: tenant) }
            return false
        }
        if shard.store.tables[requested.table].isAwaited {
            shard.store.registry.countSubscriber(of: requested.table, begins: true)
        }
        if let last = shard[.subscribers].subscriptions(of: stream).last {
            shard[.subscribers].topics[last].nextOfStream = subscription
        } else {
            shard[.subscribers][stream].firstSubscription = subscription
        }
        shard[.subscribers][stream].subscriptionCount += 1
        shard[.subscribers][stream].catchUpCount += 1
        shard[.subscribers][stream].flags.remove(.isCurrent)
        var missing: SubscriptionState.Missing = skipsInitial ? .fromNow : .records
        if resume != nil { missing = .replay }
        shard[.subscribers].topics[subscription].state = SubscriptionState(waitingFor: missing)
        let shards = shard.shardCount
        if !requested.isKey || resume != nil {
            let catchUp = CatchUp(missing, shards: shards)
            if requested.isKey {
                let own = shard.store.shard(of: topic.key.bytes, in: topic.table)
                for other in 0..<shards where other != own {
                    catchUp.parts[other].state = .live
                }
            }
            for position in resume ?? [] where position.shard < shards {
                catchUp.parts[position.shard].seq = position.seq
            }
            shard[.subscribers].catchUps[subscription] = catchUp
        }
        if requested.wantsStates {
            StreamMemory.ensureFollowedLogs(of: stream, on: &shard).requestStates(of: topic)
        }
        if let from = requested.from {
            LogFollowing.followLog(topic, from: from, for: stream, on: &shard)
        }
        notifyOwningShards(of: subscription, topic: topic, begins: true, isLast: false, on: &shard)
        return true
    }

    /// Notifies a topic's shards that this shard has gained or lost a subscription.
    private static func notifyOwningShards(
        of subscription: SubscriptionID, topic: Topic, begins: Bool, isLast: Bool,
        on shard: inout Shard
    ) {
        if topic.isKey {
            let owner = shard.store.shard(of: topic.key.bytes, in: topic.table)
            return notifyOwningShard(
                owner, of: subscription, topic: topic, begins: begins, isLast: isLast, on: &shard)
        }
        for owner in 0..<shard.shardCount {
            notifyOwningShard(
                owner, of: subscription, topic: topic, begins: begins, isLast: isLast, on: &shard)
        }
    }

    private static func notifyOwningShard(
        _ owner: Int, of subscription: SubscriptionID, topic: Topic, begins: Bool, isLast: Bool,
        on shard: inout Shard
    ) {
        let count = topic.key.count
        let head = Message.SubscriptionChange(
            subscription: subscription, begins: begins, isLast: isLast, isKey: topic.isKey,
            table: topic.table,
            byteCount: UInt32(count), hash: topic.hash)
        guard owner != shard.shardIndex else {
            return head.apply(to: topic, from: owner, on: &shard)
        }
        if begins { shard[.live].shared.subscriptionsInFlight.countSent(to: owner) }
        shard.postMessage(head, to: owner, bodyCount: count) { $0.write(topic.key.bytes) }
    }

    /// A client that does not read must not make the kernel keep megabytes for it.
    private static func limitSendBuffer(_ connection: Connection, on shard: inout Shard) {
        if shard.transport.hasSocket(connection) {
            KernelBuffers.limitSendBuffer(
                of: shard.transport.fd(of: connection), to: Subscribers.sendBufferBytes)
        } else if let parentConnection = shard.transport.parentConnection(of: connection),
            case .http2(let session) = parentConnection.session,
            unsafe session.heartbeatDueMs == .max
        {
            // This is the first subscriber on a socket that may carry downloads too.
            KernelBuffers.limitUnsentBytes(
                of: shard.transport.fd(of: connection), to: Subscribers.unsentBytesMax)
        }
    }

    /// The node has loaded: serves the requests for streams that waited for that.
    static func resumeStreamsAfterLoad(on shard: inout Shard) {
        for number in shard.transport.connectionNumbers {
            let connection = shard.transport.connection(number)
            guard connection.flags.contains(.awaitsLoading) else { continue }
            connection.flags.remove(.awaitsLoading)
            if connection.state == .open { shard.makeRunnable(connection) }
        }
    }

    // MARK: Heads

    package static func reconnectDelayMs(on shard: inout Shard) -> UInt64 {
        shard.refusesNewStreams
            ? retryByeMs + shard[.subscribers].jitter(below: retryByeSpreadMs)
            : retryFullMs + shard[.subscribers].jitter(below: retryFullSpreadMs)
    }

    /// Sends the reply's head once the read access to all keys is confirmed.
    static func sendHeadIfAuthorized(to stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers][stream].flags.contains(.headWaits),
            shard[.subscribers][stream].logs?.dialect != .poll
        else { return }
        guard shard[.live].presences[stream].allSatisfy(\.isConfirmed)
        else { return }
        let subscriptions = shard[.subscribers].subscriptions(of: stream)
        for subscription in subscriptions {
            guard shard[.subscribers].topics.isSingleKey(subscription) else { break }
            let state = shard[.subscribers].topics[subscription].state
            guard state.isChecked || state.isLive else { return }
        }
        for subscription in subscriptions {
            let state = shard[.subscribers].topics[subscription].state
            if state.isChecked { shard[.subscribers].topics[subscription].state = state.waiting }
        }
        sendWaitingHead(to: stream, on: &shard)
    }

    private static func sendWaitingHead(to stream: SubscriberID, on shard: inout Shard) {
        shard[.subscribers][stream].flags.remove(.headWaits)
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        shard.requestServer.writeStreamHead(
            to: connection, format: shard[.subscribers][stream].replyFormat, on: &shard)
    }

    // MARK: Time

    static func setStreamDeadline(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        guard case .http = connection.session else { return shard.updateState(of: connection) }
        var dueMs = shard[.subscribers][stream].heartbeatDueMs(nowMs: shard.turn.nowMs)
        if let tokenDueMs = StreamTokens.tokenDeadlineMs(of: connection, on: &shard) {
            dueMs = min(dueMs, shard.turn.nowMs &+ UInt64(max(0, tokenDueMs - shard.turn.wallMs)))
        }
        guard dueMs != .max else { return shard.clearDeadline(connection, .heartbeat) }
        shard.setDeadline(
            connection, .heartbeat, after: dueMs > shard.turn.nowMs ? dueMs - shard.turn.nowMs : 0)
    }

    /// Handles the stream's deadline: sends a heartbeat, or ends the stream if its token has
    /// expired.
    package static func handleDeadline(of connection: Connection, on shard: inout Shard) {
        guard case .events(let stream) = connection.stream else {
            return shard.close(connection)
        }
        if shard[.subscribers][stream].flags.contains(.ended) { return shard.close(connection) }
        let isDue =
            shard[.subscribers][stream].heartbeatDueMs(nowMs: shard.turn.nowMs) == shard.turn.nowMs
        if isDue, LogFollowing.endPoll(connection, stream: stream, on: &shard) { return }
        if StreamTokens.endIfTokenHasExpired(connection, on: &shard) { return }
        if isDue {
            shard[.subscribers][stream].scheduleHeartbeat(
                atMs: shard.turn.nowMs + shard.settings.heartbeatMs)
            // A heartbeat tells the client that the present state is complete. The client then
            // deletes every record that it has not received.
            if shard[.subscribers][stream].heldBytes == 0,
                shard[.subscribers][stream].catchUpCount == 0
            {
                StreamOutput.sendHeartbeat(to: stream, on: &shard)
            }
        }
        setStreamDeadline(connection, stream: stream, on: &shard)
    }

    /// The streams of an HTTP/2 connection get their heartbeats together. So they need no timers,
    /// and share one send.
    static func sendHeartbeats(in session: HTTP2Session, on shard: inout Shard) {
        guard unsafe session.heartbeatDueMs <= shard.turn.nowMs else { return }
        var hasSubscribers = false
        unsafe session.forEachStream { http2Stream, index in
            let connection = shard.transport.connection(index)
            guard connection.state == .open, case .events(let stream) = connection.stream else {
                return
            }
            let subscriber = shard[.subscribers][stream]
            guard subscriber.flags.contains(.sharesHeartbeat) else { return }
            hasSubscribers = true
            guard subscriber.heldBytes == 0, subscriber.catchUpCount == 0,
                connection.firstBlock == ConnectionSlot.noBlock,
                subscriber.flags.isDisjoint(with: [.ended, .headWaits])
            else { return }
            if subscriber.flags.contains(.isUnterminated) {
                return StreamOutput.sendHeartbeat(to: stream, on: &shard)
            }
            unsafe http2Stream.sendHeartbeat()
        }
        unsafe session.heartbeatDueMs =
            hasSubscribers ? shard.turn.nowMs + shard.settings.heartbeatMs : .max
    }

    // MARK: Ending

    /// Ends a stream with a message. `goesAway`: the node shuts down, so its clients should try
    /// another one.
    package static func endStream(
        _ connection: Connection, goesAway: Bool = false, on shard: inout Shard
    ) {
        guard case .events(let stream) = connection.stream else {
            return
        }
        if LogFollowing.endPoll(connection, stream: stream, on: &shard) { return }
        if let handler = shard.streamHandler(of: connection) {
            if goesAway { return handler.drain(connection, on: &shard) }
            let reason: StaticString = "A valid token is needed to continue reading"
            return handler.endStream(because: reason, mayRetry: false, on: &shard)
        }
        guard !shard[.subscribers][stream].flags.contains(.ended) else { return }
        if shard[.subscribers][stream].flags.contains(.headWaits) {
            sendWaitingHead(to: stream, on: &shard)
        }
        guard connection.state == .open else { return }
        if goesAway {
            let milliseconds = reconnectDelayMs(on: &shard)
            StreamOutput.sendBytes(to: stream, capacity: 32, on: &shard) {
                EventStream.writeRetry(ms: milliseconds, into: &$1)
            }
            StreamOutput.sendControlEvent(to: stream, named: "bye", on: &shard)
        }
        if shard[.subscribers][stream].format == .chunked {
            shard[.subscribers][stream].format = .bare
            StreamOutput.sendBytes(to: stream, capacity: 8, on: &shard) {
                HTTPChunkWriter.writeLastChunk(into: &$1)
            }
            shard[.subscribers][stream].entryFormat?.sendLastChunk(to: stream, on: &shard)
        }
        shard[.subscribers][stream].flags.insert(.ended)
        unsubscribeAll(of: stream, on: &shard)
        shard.scheduleFlush(connection)
        shard.setDeadline(connection, .send, after: shard[.subscribers][stream].sendTimeoutMs)
    }

    /// Sends a stream its last bytes, behind all events that are on their way.
    public static func sendFinalBytes(
        to stream: SubscriberID, capacity: Int, on shard: inout Shard,
        _ write: (inout ByteWriter) -> Void
    ) {
        StreamOutput.sendBytes(to: stream, capacity: capacity, on: &shard) { _, writer in
            write(&writer)
        }
        shard[.subscribers][stream].flags.insert(.ended)
        unsubscribeAll(of: stream, on: &shard)
        shard.scheduleFlush(shard.transport.connection(shard[.subscribers][stream].connection))
    }

    /// All output of an ended stream is sent.
    static func finishStream(_ connection: Connection, on shard: inout Shard) {
        releaseStream(connection, on: &shard)
        // A WebSocket ends with Close frames from both sides.
        if case .http = connection.session {
            connection.flags.insert(.closeAfterReply)
        }
        shard.updateState(of: connection)
    }

    /// Releases what a stream holds. The driver must be done with the stream's bytes.
    package static func releaseStream(_ connection: Connection, on shard: inout Shard) {
        guard case .events(let stream) = connection.stream else { return }
        invariant(
            shard[.subscribers][stream].connection == connection.number,
            "a stream is of another connection"
        )
        unsubscribeAll(of: stream, on: &shard)
        StreamOutput.releasePieces(of: stream, on: &shard)
        if shard[.subscribers][stream].flags.contains(.hasForm) {
            StreamForms.setForm(nil, of: stream, on: &shard)
        }
        shard[.subscribers].remove(stream)
        connection.stream = .none
        if connection.phase == .streaming { connection.phase = .head }
        shard.metrics.counters.streamsOpen &-= 1
        shard.metrics.counters.streamsClosed &+= 1
    }

    static func unsubscribeAll(of stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].flags.contains(.hasPresence) {
            PresentClients.releasePresences(of: stream, on: &shard) { _ in true }
        }
        shard[.subscribers][stream].logs?.positions = []
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            endSubscription(subscription, on: &shard)
        }
        shard[.subscribers][stream].firstSubscription = .null
        shard[.subscribers][stream].catchUpCount = 0
    }

    /// Ends a subscription that its stream does not refer to any more.
    static func endSubscription(_ subscription: SubscriptionID, on shard: inout Shard) {
        shard[.subscribers].catchUps[subscription] = nil
        let stream = shard[.subscribers].topics[subscription].stream
        invariant(
            shard[.subscribers][stream].subscriptionCount > 0, "a subscription is not counted")
        shard[.subscribers][stream].subscriptionCount -= 1
        let isLast = shard[.subscribers][stream].subscriptionCount == 0
        if !isLast {
            shard[.subscribers].extraTopics.release(1, from: shard[.subscribers][stream].tenant)
        }
        let topic = shard[.subscribers].topics.topic(of: subscription)
        StreamMemory.releaseMemory(forTopic: topic, of: stream, isLast: isLast, on: &shard)
        if shard.store.tables[topic.table].isAwaited {
            shard.store.registry.countSubscriber(of: topic.table, begins: false)
        }
        notifyOwningShards(
            of: subscription, topic: topic, begins: false,
            isLast: shard[.subscribers].topics.isOnlySubscription(subscription), on: &shard)
        FanOut.skipInRound(subscription, on: &shard)
        shard[.subscribers].topics.unsubscribe(subscription)
    }

    /// Called when something has happened to a stream's connection.
    static func closeIfPeerEnded(_ connection: Connection, on shard: inout Shard) {
        guard connection.flags.contains(.peerEnded) else { return }
        // A client that has only stopped sending still wants a reply that has an end.
        let format = connection.subscriber.flatMap { shard[.subscribers][$0].entryFormat }
        if format?.follows != false { shard.close(connection) }
    }

    /// Ends the streams that a new rule denies a topic or a held key.
    static func recheckStreams(forRulesAfter generation: Int, on shard: inout Shard) {
        guard shard[.subscribers].count > 0 else { return }
        for index in shard.transport.connectionNumbers {
            let connection = shard.transport.connection(index)
            guard case .events(let stream) = connection.stream, connection.state == .open else {
                continue
            }
            if PresentClients.endIfPresenceIsLost(connection, stream: stream, on: &shard) {
                continue
            }
            recheckTopics(of: stream, for: connection, forRulesAfter: generation, on: &shard)
        }
    }

    private static func recheckTopics(
        of stream: SubscriberID, for connection: Connection, forRulesAfter generation: Int,
        on shard: inout Shard
    ) {
        let credential = shard[.subscribers][stream].credential
        let caller = credential.caller(atMs: shard.turn.wallMs)
        var needsToken = false
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            let table = shard[.subscribers].topics.table(of: subscription)
            guard shard.store.tables[table].readRuleGeneration > generation else { continue }
            let topic = shard[.subscribers].topics.topic(of: subscription)
            guard
                shard.store.maySubscribe(
                    to: topic.key.bytes, isKey: topic.isKey, in: table, as: caller)
            else {
                if credential.endsAtMs <= shard.turn.wallMs {
                    return StreamTokens.expireStream(connection, stream: stream, on: &shard)
                }
                return endDeniedStream(connection, on: &shard)
            }
            if topic.isKey, !shard.store.readAccess(to: table, for: caller).reach.contains(.others)
            {
                CatchUps.requestOwnerCheck(for: subscription, on: &shard)
            }
            if shard.store.readAccess(to: table, for: .nobody).reach == .nothing {
                needsToken = true
            }
        }
        guard needsToken else { return }
        shard[.subscribers][stream].flags.insert(.needsToken)
        setStreamDeadline(connection, stream: stream, on: &shard)
    }

    static func endDeniedStream(_ connection: Connection, on shard: inout Shard) {
        shard.recordForcedClose(
            of: connection, because: "A new read rule denies the stream one of its topics")
        // Only the refusal of its next request tells an EventSource why the stream has ended.
        if case .events(let stream) = connection.stream,
            shard[.subscribers][stream].format != .webSocket
        {
            let milliseconds = retryByeMs + shard[.subscribers].jitter(below: retryByeSpreadMs)
            StreamOutput.sendBytes(to: stream, capacity: 32, on: &shard) {
                EventStream.writeRetry(ms: milliseconds, into: &$1)
            }
        }
        endStream(connection, on: &shard)
    }
}
