public import Accounts
import HTTP2
public import HTTPAPI
public import Keyspace
import Monitoring
import Pools
public import Safety
public import ShardRuntime
import Storage
import Synchronization
public import Wire

/// The life of a stream: opened on a connection, kept alive, ended.
public enum Streams {
    /// A topic that a client wants to subscribe to.
    public struct RequestedTopic {
        /// The table, which need not exist yet.
        public let table: TableNumber
        /// False for a prefix.
        public let isKey: Bool
        /// The key, or the prefix.
        public let key: [UInt8]
        /// Where to begin if the key holds a log; nil if the client does not say.
        private(set) var from: LogStart?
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

        func starting(at start: LogStart) -> RequestedTopic {
            var topic = self
            topic.from = start
            return topic
        }
    }

    /// The credential and options of a subscribing client. Its caller fills it in, and no stream keeps it.
    public struct SubscriberOptions {
        /// Decides which events the client gets.
        public package(set) var credential = Credential()
        /// The stream ends when its token does.
        public var needsToken = false
        package var form = EventStreamFormat()
        package var presences: [StreamPresence] = []
        /// The reply's head waits for the keys' shards, which know the owners of the records and
        /// the ends of the logs.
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
        /// For the dialect `poll`.
        var onPollEnd: EndedPolls.Completion?
        /// A `StreamTranslator` writes the stream's events.
        var isTranslated = false

        /// Whether the client has sent a last id, valid or not.
        var isResuming: Bool { lastID != nil || hasInvalidID }

        /// A client that has set no options.
        public init(credential: Credential = Credential(), network: UInt64 = 0) {
            self.credential = credential
            self.network = network
        }
    }

    // MARK: Opening

    /// Opens a stream on a connection. False: there are too many, or the credential was revoked
    /// while the request waited.
    public static func openStream(
        _ connection: Connection, format: Subscriber.Format, topics: [RequestedTopic],
        options: SubscriberOptions, mayGrow: Bool = false, on shard: inout Shard
    ) -> Bool {
        let caller = options.credential.caller(atMs: shard.turn.wallMs)
        if shard.store.isRevoked(caller) { return false }
        guard shard.admitSubscriber(connection, as: Tenant(caller, network: options.network)) else {
            return false
        }
        var home = UInt16(shard.shardIndex)
        if shard.shardCount > 1 {
            home =
                mayGrow ? Subscriber.spansShards : commonShard(of: topics, in: &shard.store) ?? home
        }
        let subscriber = Subscriber(
            connection: connection.number, serial: shard[.subscribers].streams.nextSerial(),
            format: format, shard: home, tenant: shard.tenant(of: connection), options: options,
            mayGrow: mayGrow, after: shard[.subscribers].queues.order, nowMs: shard.turn.nowMs)
        guard let stream = shard[.subscribers].add(subscriber, in: options.form) else {
            return false
        }
        if options.dialect != .events {
            shard.states[.subscribers][stream].ensureLogs(in: shard.storage.store, options: options)
        }
        if format != .webSocket { connection.phase = .streaming }
        connection.stream = .events(stream)
        if !shard.refusesNewStreams { shard[.subscribers].forgetLeavingClients() }
        shard.metrics.counters.streamsOpened &+= 1
        shard.metrics.counters.streamsOpen &+= 1
        if options.dialect != .poll { limitSendBuffer(of: connection, in: &shard.transport) }
        guard StreamTopics.addTopics(topics, to: stream, options: options, on: &shard) else {
            releaseStream(connection, on: &shard)
            return false
        }
        let pauseMs = shard.settings.heartbeatMs
        let dueMs = shard.turn.nowMs + shard[.subscribers].jitter(below: pauseMs) + 1
        var isShared = false
        if format != .webSocket, options.dialect != .poll, options.dialect != .formatted,
            case .http2(let session)? = shard.transport.parentConnection(of: connection)?.session
        {
            if unsafe session.heartbeatDueMs == .max { unsafe session.heartbeatDueMs = dueMs }
            isShared = true
        }
        shard[.subscribers][stream].scheduleHeartbeat(atMs: dueMs, isShared: isShared)
        return true
    }

    /// Starts a stream once its head is written, or while the head waits for the keys' shards.
    public static func startStream(
        _ connection: Connection, options: SubscriberOptions, on shard: inout Shard
    ) {
        guard let stream = connection.subscriber else { return }
        if options.isResuming,
            shard[.subscribers].replayStarts(of: stream, after: options.lastID) == nil
        {
            sendControlEvent(to: stream, named: "reset", on: &shard)
            shard.metrics.counters.streamsReset &+= 1
        }
        for presence in options.presences { presence.beginBeforeHead(of: stream, on: &shard) }
        setDeadline(connection, stream: stream, on: &shard)
        CatchUps.sendRequests(for: stream, on: &shard)
    }

    /// The one shard that all topics are on, or `spansShards`. nil: there are no topics.
    private static func commonShard(of topics: [RequestedTopic], in store: inout Store) -> UInt16? {
        var found: UInt16? = nil
        for topic in topics {
            guard topic.isKey else { return Subscriber.spansShards }
            let target = UInt16(store.shard(of: topic.key.bytes, in: topic.table))
            if let found, found != target { return Subscriber.spansShards }
            found = target
        }
        return found
    }

    /// A client that does not read must not make the kernel keep megabytes for it.
    private static func limitSendBuffer(of connection: Connection, in transport: inout Transport) {
        let fd = transport.fd(of: connection)
        if transport.hasSocket(connection) {
            KernelBuffers.limitSendBuffer(of: fd, to: StreamSends.sendBufferBytes)
        } else if case .http2(let session)? = transport.parentConnection(of: connection)?.session,
            unsafe session.heartbeatDueMs == .max
        {
            // This is the first subscriber on a socket that may carry downloads too.
            KernelBuffers.limitUnsentBytes(of: fd, to: StreamSends.unsentBytesMax)
        }
    }

    /// Sends the reply's head once the read access to all keys is confirmed.
    static func sendHeadIfAuthorized(to stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers][stream].headWaits,
            shard[.subscribers][stream].logs?.dialect != .poll,
            shard[.live].presences[stream].allSatisfy(\.isConfirmed),
            shard[.subscribers].streams.confirmAccess(of: stream)
        else { return }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        let format = shard[.subscribers][stream].releaseHead()
        shard.requestServer.writeStreamHead(to: connection, format: format, on: &shard)
    }

    /// Sends a message that is not an event: `reset`, `bye`.
    public static func sendControlEvent(
        to stream: SubscriberID, named name: StaticString, on shard: inout Shard
    ) {
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            $0.sendControlEvent(named: name, to: &$1)
        }
    }

    // MARK: Time

    static func setDeadline(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        guard case .http = connection.session else { return shard.updateState(of: connection) }
        let nowMs = shard.turn.nowMs
        var dueMs = shard[.subscribers][stream].heartbeatDueMs(nowMs: nowMs)
        if let tokenDueMs = shard[.subscribers][stream].tokenDeadlineMs {
            dueMs = min(dueMs, nowMs &+ UInt64(max(0, tokenDueMs - shard.turn.wallMs)))
        }
        guard dueMs != .max else { return shard.clearDeadline(connection, .heartbeat) }
        shard.setDeadline(connection, .heartbeat, after: dueMs > nowMs ? dueMs - nowMs : 0)
    }

    /// Handles the stream's deadline: sends a heartbeat, or ends the stream if its token has
    /// expired.
    package static func handleDeadline(of connection: Connection, on shard: inout Shard) {
        guard let stream = connection.subscriber, !shard[.subscribers][stream].hasEnded else {
            return shard.close(connection)
        }
        let nowMs = shard.turn.nowMs
        let isDue = shard[.subscribers][stream].heartbeatDueMs(nowMs: nowMs) == nowMs
        if isDue, LogFollowing.endPoll(connection, stream: stream, on: &shard) { return }
        if StreamTokens.endIfTokenHasExpired(connection, on: &shard) { return }
        if isDue {
            let nextMs = nowMs + shard.settings.heartbeatMs
            shard.states[.subscribers].write(to: stream, via: &shard.transport) {
                $1.scheduleHeartbeat(atMs: nextMs)
                if $1.mayGetHeartbeat { $0.sendHeartbeat(to: &$1, in: &shard.storage.store) }
            }
        }
        setDeadline(connection, stream: stream, on: &shard)
    }

    // MARK: Ending

    /// Ends a stream with a message. `goesAway`: the node shuts down, so its clients should try
    /// another one.
    package static func endStream(
        _ connection: Connection, goesAway: Bool = false, on shard: inout Shard
    ) {
        guard let stream = connection.subscriber else { return }
        if LogFollowing.endPoll(connection, stream: stream, on: &shard) { return }
        if let handler = shard.streamHandler(of: connection) {
            if goesAway { return handler.drain(connection, on: &shard) }
            let reason: StaticString = "A valid token is needed to continue reading"
            return handler.endStream(because: reason, mayRetry: false, on: &shard)
        }
        guard !shard[.subscribers][stream].hasEnded else { return }
        if shard[.subscribers][stream].headWaits {
            let format = shard[.subscribers][stream].releaseHead()
            shard.requestServer.writeStreamHead(to: connection, format: format, on: &shard)
        }
        guard connection.state == .open else { return }
        let delayMs =
            goesAway
            ? delayMsAfterGoodbye(to: connection, on: &shard)
            : delayMsAfterEnd(of: stream, on: &shard)
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            if let delayMs { $0.sendRetry(ms: delayMs, to: &$1) }
            if goesAway { $0.sendControlEvent(named: "bye", to: &$1) }
            $0.endReply(of: &$1, in: &shard.storage.store)
        }
        StreamTopics.removeAll(from: stream, on: &shard)
        shard.scheduleFlush(connection)
        shard.setDeadline(connection, .send, after: shard[.subscribers][stream].sendTimeoutMs)
    }

    /// Sends a stream its last bytes, behind all events that are on their way.
    public static func sendFinalBytes(
        to stream: SubscriberID, capacity: Int, on shard: inout Shard,
        _ write: (inout ByteWriter) -> Void
    ) {
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            $0.sendLines(capacity: capacity, to: &$1, write)
            $1.end()
        }
        StreamTopics.removeAll(from: stream, on: &shard)
        shard.scheduleFlush(shard.transport.connection(shard[.subscribers][stream].connection))
    }

    /// Releases what a stream holds. The driver must be done with the stream's bytes.
    package static func releaseStream(_ connection: Connection, on shard: inout Shard) {
        guard let stream = connection.subscriber else { return }
        invariant(
            shard[.subscribers][stream].connection == connection.number,
            "a stream is of another connection")
        StreamTopics.removeAll(from: stream, on: &shard)
        shard[.subscribers].remove(stream)
        connection.stream = .none
        if connection.phase == .streaming { connection.phase = .head }
        shard.metrics.counters.streamsOpen &-= 1
        shard.metrics.counters.streamsClosed &+= 1
    }

    /// Ends a stream if a new rule denies it a topic or a held key.
    static func recheck(
        _ connection: Connection, forRulesAfter generation: Int, on shard: inout Shard
    ) {
        guard let stream = connection.subscriber, connection.state == .open,
            !PresentClients.endIfPresenceIsLost(connection, stream: stream, on: &shard)
        else { return }
        let wallMs = shard.turn.wallMs
        let credential = shard[.subscribers][stream].credential
        let caller = credential.caller(atMs: wallMs)
        var needsToken = false
        for subscription in shard[.subscribers].streams.subscriptions(of: stream) {
            let table = shard[.subscribers].streams.topics.table(of: subscription)
            guard shard.store.tables[table].readRuleGeneration > generation else { continue }
            let topic = shard[.subscribers].topic(of: subscription)
            if !shard.store.maySubscribe(
                to: topic.key.bytes, isKey: topic.isKey, in: table, as: caller)
            {
                if credential.endsAtMs <= wallMs {
                    return StreamTokens.expire(connection, stream: stream, on: &shard)
                }
                return endDenied(connection, stream: stream, on: &shard)
            }
            if topic.isKey, !shard.store.readAccess(to: table, for: caller).reach.contains(.others)
            {
                CatchUps.Request.ownerCheck.send(for: subscription, on: &shard)
            }
            if shard.store.readAccess(to: table, for: .nobody).reach == .nothing {
                needsToken = true
            }
        }
        guard needsToken else { return }
        shard[.subscribers][stream].requireToken()
        setDeadline(connection, stream: stream, on: &shard)
    }

    static func endDenied(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        shard.recordForcedClose(
            of: connection, because: "A new read rule denies the stream one of its topics")
        // Only the refusal of its next request tells an EventSource why the stream has ended.
        if shard[.subscribers][stream].format != .webSocket {
            let delayMs = Self.delayMs(for: connection, after: .leaving, rank: 0, on: &shard)
            shard.states[.subscribers].write(to: stream, via: &shard.transport) {
                $0.sendRetry(ms: delayMs, to: &$1)
            }
        }
        endStream(connection, on: &shard)
    }

    // MARK: When clients come back

    /// The `retry:` in the head of a stream.
    package static func delayMsAfterBreak(of connection: Connection, on shard: inout Shard)
        -> UInt64
    {
        let rank = connection.subscriber.map { shard[.subscribers].rank(ofNew: $0) } ?? 0
        return delayMs(for: connection, after: .broken, rank: rank, on: &shard)
    }

    /// The `retry:` for a client that the node sends away.
    package static func delayMsAfterGoodbye(to connection: Connection, on shard: inout Shard)
        -> UInt64
    {
        guard shard.refusesNewStreams else {
            return delayMs(for: connection, after: .refused, rank: 0, on: &shard)
        }
        let rank = shard[.subscribers].rankOfLeavingClient()
        // A long drain spreads the crowd itself, as it ends one stream after another.
        let isPaced =
            connection.subscriber != nil
            && shard.nodeState.stage.load(ordering: .relaxed) == .shedding
        return delayMs(for: connection, after: .leaving, rank: isPaced ? 0 : rank, on: &shard)
    }

    /// A stream that ends alone, as when its token expires, must not wait for a crowd. nil: its head
    /// has no long delay.
    private static func delayMsAfterEnd(of stream: SubscriberID, on shard: inout Shard) -> UInt64? {
        guard shard[.subscribers][stream].logs?.dialect ?? .events == .events else { return nil }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        let rule = reconnectDelay(for: connection, on: &shard)
        if rule.isUsual(after: .broken, rank: Int(stream.rawValue)) { return nil }
        return delayMs(for: connection, after: .broken, rank: 0, on: &shard)
    }

    private static func delayMs(
        for connection: Connection, after cause: ReconnectDelay.Cause, rank: Int,
        on shard: inout Shard
    ) -> UInt64 {
        let random = shard[.subscribers].jitter(below: .max)
        return reconnectDelay(for: connection, on: &shard)
            .ms(after: cause, rank: rank, random: random)
    }

    private static func reconnectDelay(for connection: Connection, on shard: inout Shard)
        -> ReconnectDelay
    {
        ReconnectDelay(
            shardCount: shard.shardCount, quotaThousandths: shard.nodeState.quota.thousandths,
            isSecure: shard.transport.isSecure(connection))
    }
}

extension Subscribers {
    /// nil: there are too many streams.
    fileprivate mutating func add(_ subscriber: Subscriber, in form: EventStreamFormat)
        -> SubscriberID?
    {
        guard let stream = streams.insert(subscriber) else { return nil }
        streams[stream].takeRow(in: &output.positions)
        if !form.isDefault { output.forms.setForm(form, of: subscriber.connection) }
        return stream
    }

    fileprivate mutating func remove(_ stream: SubscriberID) {
        output.pieces.removeAll(of: &streams[stream].output)
        let removed = streams.remove(stream)
        if removed.hasForm { output.forms.setForm(nil, of: removed.connection) }
        if removed.spansShards { output.positions.removeRow(Int(removed.seq)) }
    }

    /// The streams of an HTTP/2 connection get their heartbeats together. So they need no timers,
    /// and share one send.
    mutating func sendHeartbeats(
        of session: HTTP2Session, nextAtMs: UInt64, in store: inout Store,
        via transport: inout Transport
    ) {
        var hasSubscribers = false
        unsafe session.forEachStream { http2Stream, index in
            let connection = transport.connection(index)
            guard connection.state == .open, let stream = connection.subscriber else { return }
            let subscriber = self[stream]
            guard subscriber.sharesHeartbeat else { return }
            hasSubscribers = true
            guard subscriber.mayGetHeartbeat, connection.firstBlock == ConnectionSlot.noBlock,
                !subscriber.hasEnded, !subscriber.headWaits
            else { return }
            if subscriber.output.isUnterminated {
                return write(to: stream, via: &transport) { $0.sendHeartbeat(to: &$1, in: &store) }
            }
            unsafe http2Stream.sendHeartbeat()
        }
        unsafe session.heartbeatDueMs = hasSubscribers ? nextAtMs : .max
    }
}
