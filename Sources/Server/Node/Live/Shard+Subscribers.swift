import Accounts
import HTTP2
import HTTPAPI
import Monitoring
import Pools
import Safety
import Storage
import Keyspace
import Machine
import Wire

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
    struct Wanted {
        let table: TableNumber
        let isKey: Bool
        let bytes: [UInt8]
        /// Where to begin if the key holds a log; nil if the client does not say.
        var from: LogFrom? = nil
    }

    /// The credential and options of a subscribing client.
    struct Listener {
        var credential = Credential()
        var needsToken = false
        var form = StreamForm()
        var presences: [StreamPresence] = []
        /// The reply's head waits for the keys' shards, which know the owners of the records.
        var mustAsk = false
        var skipsInitial = false
        /// The last event id that the client has received.
        var lastID: EventID.Parsed? = nil
        /// The client sent a last id that is not valid.
        var hasForeignID = false
        /// The client's network, whose share of the shard's subscriptions is charged: see
        /// `IPAddress.network`.
        var network: UInt64 = 0
        var dialect = LogDialect.events
        var cursor: UInt64 = 0
    }

    // MARK: Opening

    /// Opens a stream on a connection. False: there are too many.
    mutating func openStream(
        _ line: Line, format: Subscriber.Format, _ wanted: [Wanted], _ listener: Listener,
        mayGrow: Bool = false
    ) -> Bool {
        guard
            mayListen(
                line,
                as: Payer(listener.credential.asker(atMs: turn.wallMs), network: listener.network))
        else { return false }
        var flags: Subscriber.Flags = []
        if listener.needsToken { flags.insert(.needsToken) }
        if listener.mustAsk { flags.insert(.headWaits) }
        if listener.skipsInitial { flags.insert(.skipsInitial) }
        if mayGrow { flags.insert(.mayGrow) }
        let isOne = !mayGrow || nodeState.shardCount == 1
        let shard = isOne ? shardOfAll(wanted) : Subscriber.spansShards
        guard
            let number = live.subscribers.slots.take(
                Subscriber(
                    connection: line.number, serial: live.subscribers.nextStreamSerial(),
                    format: format, flags: flags, shard: shard, credential: listener.credential,
                    payer: payer(of: line)))
        else { return false }
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.served = live.subscribers.order
        unsafe stream.pointee.network = listener.network
        unsafe stream.pointee.openedS = UInt32(truncatingIfNeeded: turn.nowMs / 1000)
        if shard == Subscriber.spansShards {
            let shards = nodeState.shardCount
            let positions = UnsafeMutablePointer<UInt64>.allocate(capacity: shards)
            unsafe positions.initialize(repeating: 0, count: shards)
            unsafe stream.pointee.positions = unsafe positions
        }
        if format != .webSocket { line.phase = .streaming }
        line.stream = .events(number)
        metrics.counters.streamsOpened &+= 1
        metrics.counters.streamsOpen &+= 1
        if listener.dialect != .poll { limitSendBuffer(line) }
        if listener.dialect != .events {
            logs(of: number).dialect = listener.dialect
            unsafe stream.pointee.logs?.cursor = listener.cursor
        }
        if !listener.form.isUsual { setForm(listener.form, of: number) }

        let resume = resumption(number, listener)
        // If missed changes can't be replayed, the client gets the present state, even if it asked
        // for no initial records.
        let skipsInitial = listener.skipsInitial && listener.lastID == nil && !listener.hasForeignID
        for topic in wanted {
            guard listen(number, topic, resume, skipsInitial: skipsInitial) else {
                dropStream(line)
                return false
            }
        }
        let beatMs = turn.nowMs + live.subscribers.roll(settings.heartbeatMs) + 1
        if format != .webSocket, listener.dialect != .poll,
            let carrier = transport.carrier(of: line), case .http2(let session) = carrier.session
        {
            if unsafe session.heartbeatDueMs == .max { unsafe session.heartbeatDueMs = beatMs }
            unsafe stream.pointee.flags.insert(.sharesBeat)
        }
        unsafe stream.pointee.scheduleBeat(atMs: beatMs)
        return true
    }

    /// Starts a stream once its head is written, or while the head waits for the keys' shards.
    mutating func startStream(_ line: Line, _ listener: Listener) {
        guard case .events(let number) = line.stream else {
            return
        }
        let isResumed = resumption(number, listener) != nil
        if !isResumed, listener.lastID != nil || listener.hasForeignID {
            sendControl(number, "reset")
            metrics.counters.streamsReset &+= 1
        }
        beginPresences(number, listener.presences)
        setStreamDeadline(line, number)
        askNext(number)
    }

    /// The one shard that all topics are on, or `spansShards`.
    private mutating func shardOfAll(_ wanted: [Wanted]) -> UInt16 {
        if nodeState.shardCount == 1 { return UInt16(number) }
        var found: Int? = nil
        for topic in wanted {
            guard topic.isKey else { return Subscriber.spansShards }
            let shard: Int = unsafe topic.bytes.withUnsafeBytes { bytes in
                unsafe self.store.shard(of: bytes.bytes, in: topic.table)
            }
            if let found, found != shard { return Subscriber.spansShards }
            found = shard
        }
        return UInt16(found ?? number)
    }

    /// Where the replay of each shard's changes begins; nil if not all of them can be replayed.
    mutating func resumption(
        _ number: UInt32, _ listener: Listener
    ) -> [EventID.Position]? {
        guard let id = listener.lastID, id.origin == live.subscribers.origin else { return nil }
        let shards = nodeState.shardCount
        for position in id.positions where position.shard >= shards { return nil }
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.shard == Subscriber.spansShards {
            for shard in 0..<shards where !id.positions.contains(where: { $0.shard == shard }) {
                return nil
            }
        } else {
            let shard = unsafe Int(stream.pointee.shard)
            guard id.positions.contains(where: { $0.shard == shard }) else { return nil }
        }
        return id.positions
    }

    /// Adds a topic to a stream. No event of the topic is sent before its shards have answered.
    mutating func listen(
        _ number: UInt32, _ wanted: Wanted, _ resume: [EventID.Position]?, skipsInitial: Bool
    ) -> Bool {
        let resume = wanted.from == nil ? resume : nil
        return unsafe wanted.bytes.withUnsafeBytes { bytes in
            let topic = unsafe Topic(
                wanted.table, isKey: wanted.isKey, bytes, store.keyspace.hashing)
            let stream = unsafe live.subscribers.slots.place(number)
            let payer = unsafe stream.pointee.payer
            // Behind a proxy, all clients have one address. So a short first topic needs no share.
            let isFirst = unsafe stream.pointee.subscriptionCount == 0
            guard isFirst || live.subscribers.furtherTopics.take(1, for: payer) else {
                return false
            }
            let hasMemory = reserve(topic, for: number, isFirst: isFirst)
            guard hasMemory, let listener = live.subscribers.topics.subscribe(topic, number) else {
                if hasMemory { release(topic, of: number, isLast: isFirst) }
                if !isFirst { live.subscribers.furtherTopics.give(1, from: payer) }
                return false
            }
            if store.tables[wanted.table].isAwaited {
                store.registry.listen(to: wanted.table, begins: true)
            }
            let subscription = unsafe live.subscribers.topics.subscription(listener)
            if isFirst {
                unsafe stream.pointee.firstSubscription = listener
            } else {
                var last = unsafe live.subscribers.topics.subscription(
                    stream.pointee.firstSubscription)
                while unsafe last.pointee.nextOfStream != TopicIndex.none {
                    unsafe last = unsafe live.subscribers.topics.subscription(
                        last.pointee.nextOfStream)
                }
                unsafe last.pointee.nextOfStream = listener
            }
            unsafe stream.pointee.subscriptionCount += 1
            unsafe stream.pointee.pending += 1
            unsafe stream.pointee.flags.remove(.isCurrent)
            let missing: SubscriptionState.Missing =
                resume != nil ? .replay : skipsInitial ? .fromNow : .records
            unsafe subscription.pointee.state = SubscriptionState(waitingFor: missing).rawValue
            let shards = nodeState.shardCount
            if !wanted.isKey || resume != nil {
                let catchUp = CatchUp(missing, shards: shards)
                if wanted.isKey {
                    let own = unsafe store.shard(of: bytes.bytes, in: wanted.table)
                    for other in 0..<shards where other != own {
                        catchUp.parts[other].state = .live
                    }
                }
                for position in resume ?? [] where position.shard < shards {
                    catchUp.parts[position.shard].seq = position.seq
                }
                unsafe catchUp.attach(to: subscription)
            }
            if let from = wanted.from { follow(topic, from: from, number) }
            informOwners(of: listener, topic, begins: true, isLast: false)
            return true
        }
    }

    /// Notifies a topic's shards that this shard has gained or lost a subscription.
    private mutating func informOwners(
        of listener: UInt32, _ topic: Topic, begins: Bool, isLast: Bool
    ) {
        if topic.isKey {
            let owner = unsafe store.shard(of: topic.bytes.bytes, in: topic.table)
            return informOwner(owner, of: listener, topic, begins: begins, isLast: isLast)
        }
        for owner in 0..<nodeState.shardCount {
            informOwner(owner, of: listener, topic, begins: begins, isLast: isLast)
        }
    }

    private mutating func informOwner(
        _ owner: Int, of listener: UInt32, _ topic: Topic, begins: Bool, isLast: Bool
    ) {
        guard owner != number else {
            return listen(topic, listener, from: number, begins: begins, isLast: isLast)
        }
        let count = unsafe topic.bytes.count
        let head = Message.Listen(
            subscription: listener, begins: begins, isLast: isLast, isKey: topic.isKey,
            table: topic.table,
            byteCount: UInt32(count), hash: topic.hash)
        postMessage(head, to: owner, bodyCount: count) { unsafe $0.write(topic.bytes) }
    }

    /// A client that does not read must not make the kernel keep megabytes for it.
    private mutating func limitSendBuffer(_ line: Line) {
        if transport.hasSocket(line) {
            KernelBuffers.limitAll(of: transport.fd(of: line), to: Subscribers.sendBufferBytes)
        } else if let carrier = transport.carrier(of: line),
            case .http2(let session) = carrier.session, unsafe session.heartbeatDueMs == .max
        {
            // This is the first listener on a socket that may carry downloads too.
            KernelBuffers.limitUnsent(of: transport.fd(of: line), to: Subscribers.unsentBytesMax)
        }
    }

    /// The node has loaded: serves the requests for streams that waited for that.
    mutating func resumeAwaitingStreams() {
        for number in transport.lineNumbers {
            let line = transport.line(number)
            guard line.flags.contains(.awaitsLoading) else { continue }
            line.flags.remove(.awaitsLoading)
            if line.state == .open { makeRunnable(line) }
        }
    }

    /// The number of a table that need not exist yet: a subscription can wait for it.
    mutating func awaitedTable(
        _ name: UnsafeRawBufferPointer, for payer: Payer
    ) -> TableNumber? {
        if let known = unsafe store.tables.number(of: name.bytes, in: .shared),
            !store.tables[known].isAwaited
        {
            return known
        }
        let number = unsafe store.registry.number(
            awaiting: name.bytes, for: payer, updating: &store.tables)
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
    mutating func holdsEvents(_ line: Line) -> Bool {
        guard case .events(let number) = line.stream else {
            return false
        }
        return unsafe live.subscribers.slots.place(number).pointee.firstPiece != Slab<Piece>.none
    }

    // MARK: Heads

    mutating func retryOfAll() -> UInt64 {
        takesNoStreams
            ? Self.retryByeMs + live.subscribers.roll(Self.retryByeSpreadMs)
            : Self.retryFullMs + live.subscribers.roll(Self.retryFullSpreadMs)
    }

    /// Sends the reply's head once the read access to all keys is confirmed.
    mutating func sendHeadIfChecked(_ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        guard unsafe stream.pointee.flags.contains(.headWaits),
            unsafe stream.pointee.logs?.dialect != .poll
        else { return }
        guard presences(of: number).allSatisfy({ $0.request == nil }) else { return }
        var listener = unsafe stream.pointee.firstSubscription
        while listener != TopicIndex.none, live.subscribers.topics.topic(of: listener).isKey {
            let subscription = unsafe live.subscribers.topics.subscription(listener)
            let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
            guard state.isChecked || state.isLive else { return }
            listener = unsafe subscription.pointee.nextOfStream
        }
        listener = unsafe stream.pointee.firstSubscription
        while listener != TopicIndex.none {
            let subscription = unsafe live.subscribers.topics.subscription(listener)
            let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
            if state.isChecked { unsafe subscription.pointee.state = state.waiting.rawValue }
            listener = unsafe subscription.pointee.nextOfStream
        }
        unsafe sendWaitingHead(stream)
    }

    private mutating func sendWaitingHead(_ stream: UnsafeMutablePointer<Subscriber>) {
        unsafe stream.pointee.flags.remove(.headWaits)
        let line = unsafe transport.line(stream.pointee.connection)
        guard hasReplyRoom(line) else { return close(line) }
        unsafe writeStreamHead(line, stream.pointee.shape)
    }

    // MARK: Time

    mutating func setStreamDeadline(_ line: Line, _ number: UInt32) {
        guard case .http = line.session else { return settle(line) }
        let stream = unsafe live.subscribers.slots.place(number)
        var dueMs = unsafe stream.pointee.beatDueMs(nowMs: turn.nowMs)
        if let tokenDueMs = tokenIsDueMs(line) {
            dueMs = min(dueMs, turn.nowMs &+ UInt64(max(0, tokenDueMs - turn.wallMs)))
        }
        guard dueMs != .max else { return clearDeadline(line, .beat) }
        setDeadline(line, .beat, after: dueMs > turn.nowMs ? dueMs - turn.nowMs : 0)
    }

    /// Handles the stream's deadline: sends a heartbeat, or ends the stream if its token has
    /// expired.
    mutating func beat(_ line: Line) {
        guard case .events(let number) = line.stream else {
            return close(line)
        }
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.flags.contains(.ended) { return close(line) }
        let isDue = unsafe stream.pointee.beatDueMs(nowMs: turn.nowMs) == turn.nowMs
        if isDue, endPoll(line, number) { return }
        if unsafe stream.pointee.flags.contains(.needsToken) {
            let endsAtMs = unsafe stream.pointee.credential.endsAtMs
            if endsAtMs <= turn.wallMs { return expireStream(line, number) }
            if endsAtMs - Credential.noticeMs <= turn.wallMs,
                unsafe !stream.pointee.flags.contains(.isExpiring)
            {
                unsafe stream.pointee.flags.insert(.isExpiring)
                sendControl(number, "expiring")
            }
        }
        if isDue {
            unsafe stream.pointee.scheduleBeat(atMs: turn.nowMs + settings.heartbeatMs)
            // A heartbeat tells the client that the present state is complete. The client then
            // deletes every record that it has not received.
            if unsafe stream.pointee.heldBytes == 0, unsafe stream.pointee.pending == 0 {
                sendHeartbeat(number)
            }
        }
        setStreamDeadline(line, number)
    }

    /// The streams of an HTTP/2 connection get their heartbeats together. So they need no timers,
    /// and share one send.
    mutating func beatStreams(of session: HTTP2Session) {
        guard unsafe session.heartbeatDueMs <= turn.nowMs else { return }
        var hasListeners = false
        unsafe session.forEachStream { carried, index in
            let line = transport.line(index)
            guard line.state == .open, case .events(let number) = line.stream else { return }
            let stream = unsafe live.subscribers.slots.place(number).pointee
            guard stream.flags.contains(.sharesBeat) else { return }
            hasListeners = true
            guard stream.heldBytes == 0, stream.pending == 0,
                line.firstBlock == Connection.noBlock,
                stream.flags.isDisjoint(with: [.ended, .headWaits])
            else { return }
            if stream.flags.contains(.isUnended) { return sendHeartbeat(number) }
            unsafe carried.sendHeartbeat()
        }
        unsafe session.heartbeatDueMs = hasListeners ? turn.nowMs + settings.heartbeatMs : .max
    }

    // MARK: Ending

    /// Ends a stream with a message. `goesAway`: the node shuts down, so its clients should try
    /// another one.
    mutating func endStream(_ line: Line, goesAway: Bool = false) {
        guard case .events(let number) = line.stream else {
            return
        }
        if endPoll(line, number) { return }
        if case .webSocket(let session) = line.session {
            return goesAway
                ? sendGoodbye(to: line, session)
                : end(
                    line, session, .policyViolation, "A valid token is needed to continue reading")
        }
        let stream = unsafe live.subscribers.slots.place(number)
        guard unsafe !stream.pointee.flags.contains(.ended) else { return }
        if unsafe stream.pointee.flags.contains(.headWaits) { unsafe sendWaitingHead(stream) }
        guard line.state == .open else { return }
        if goesAway {
            let milliseconds = retryOfAll()
            sendEvent(number, capacity: 32) { EventStream.retry(milliseconds, into: &$1) }
            sendControl(number, "bye")
        }
        if unsafe stream.pointee.format == .chunked {
            unsafe stream.pointee.format = .bare
            sendEvent(number, capacity: 8) { HTTPChunkWriter.last(into: &$1) }
        }
        unsafe stream.pointee.flags.insert(.ended)
        stopListening(number)
        makeDirty(line)
        // A client that does not even read the goodbye must not hold up a drain.
        setDeadline(line, .send, after: ShardSettings.lingerMs)
    }

    /// All output of an ended stream is sent.
    mutating func finishStream(_ line: Line) {
        dropStream(line)
        // A WebSocket ends with Close frames from both sides.
        if case .http = line.session {
            line.flags.insert(.closeAfterReply)
        }
        settle(line)
    }

    /// Releases what a stream holds. The driver must be done with the stream's bytes.
    mutating func dropStream(_ line: Line) {
        guard case .events(let number) = line.stream else { return }
        let stream = unsafe live.subscribers.slots.place(number)
        stopListening(number)
        releasePieces(number)
        if unsafe stream.pointee.flags.contains(.hasForm) { setForm(nil, of: number) }
        unsafe stream.pointee.positions?.deallocate()
        unsafe stream.pointee.followed.take()?.release()
        live.subscribers.slots.give(number)
        line.stream = .none
        if line.phase == .streaming { line.phase = .head }
        metrics.counters.streamsOpen &-= 1
        metrics.counters.streamsClosed &+= 1
    }

    mutating func stopListening(_ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.flags.contains(.hasPresence) {
            releasePresences(of: number) { _ in true }
        }
        unsafe stream.pointee.logs?.places = []
        var listener = unsafe stream.pointee.firstSubscription
        while listener != TopicIndex.none {
            let subscription = unsafe live.subscribers.topics.subscription(listener)
            let next = unsafe subscription.pointee.nextOfStream
            endListening(listener)
            listener = next
        }
        unsafe stream.pointee.firstSubscription = TopicIndex.none
        unsafe stream.pointee.pending = 0
    }

    /// Ends a subscription that its stream does not refer to any more.
    mutating func endListening(_ listener: UInt32) {
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        unsafe CatchUp.release(subscription)
        let number = unsafe subscription.pointee.stream
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.subscriptionCount -= 1
        let isLast = unsafe stream.pointee.subscriptionCount == 0
        if !isLast { unsafe live.subscribers.furtherTopics.give(1, from: stream.pointee.payer) }
        release(live.subscribers.topics.topic(of: listener), of: number, isLast: isLast)
        let table = live.subscribers.topics.topic(of: listener).table
        if store.tables[table].isAwaited { store.registry.listen(to: table, begins: false) }
        informOwners(
            of: listener, live.subscribers.topics.topic(of: listener), begins: false,
            isLast: live.subscribers.topics.isLast(listener))
        forgetListener(listener)
        live.subscribers.topics.unsubscribe(listener)
    }

    /// Called when something has happened to a stream's connection.
    mutating func settleStream(_ line: Line) {
        if line.flags.contains(.peerEnded) { close(line) }
    }

    /// A table is no longer public: ends the streams without a token that have subscribed to it.
    mutating func recheckStreams() {
        guard live.subscribers.slots.count > 0 else { return }
        for index in transport.lineNumbers {
            guard case .events(let number) = transport.line(index).stream,
                transport.line(index).state == .open
            else { continue }
            let stream = unsafe live.subscribers.slots.place(number)
            if endIfPresenceIsLost(transport.line(index), number) { continue }
            var isClosed = false
            var listener = unsafe stream.pointee.firstSubscription
            while listener != TopicIndex.none {
                let table = live.subscribers.topics.topic(of: listener).table
                if store.reading(table, .nobody).reach == .nothing { isClosed = true }
                listener = unsafe live.subscribers.topics.subscription(listener).pointee
                    .nextOfStream
            }
            guard isClosed else { continue }
            if unsafe !stream.pointee.credential.hasSignedIn {
                recordEnding(
                    transport.line(index),
                    because: "The table is no longer public, and the stream has no token")
                endStream(transport.line(index))
            } else {
                unsafe stream.pointee.flags.insert(.needsToken)
                setStreamDeadline(transport.line(index), number)
            }
        }
    }
}
