import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Replication
import Safety
import Storage
import Wire

/// `GET /{t}/subscribe/{k}`, `GET /{t}/subscribe`, `GET /subscribe`: from a request to a stream.
extension Shard {
    /// The reconnect delay that the node sends to clients, and its jitter.
    private static let retryMs: UInt64 = 2_000
    private static let retrySpreadMs: UInt64 = 500

    /// `path` is nil for `/subscribe`, whose topics name their tables.
    mutating func routeSubscribe(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath?
    ) {
        var listener = Listener()
        let wanted: [Wanted]?
        do throws(RequestRefusal) {
            let query = try SubscribeQuery(request, path)
            let network = client(of: request, on: connection).network
            let isOwn = path?.kind == .ownStream
            (wanted, listener) = try admit(connection, request, query, from: network, isOwn: isOwn)
            listener.form = query.form
            try admitPresences(request, query, &listener)
        } catch {
            return replyError(connection, shape, error.status, error.message)
        }
        if request.opening != .none, let upgrade = extensions.upgrade {
            return upgrade(connection, request, shape, wanted, listener, &self)
        }
        guard !takesNoStreams else { return replyFarewell(connection, shape) }
        guard let wanted else {
            return postponeStream(connection, shape, .serviceUnavailable, .tooManyTables)
        }
        if shape.contains(.headOnly) { return writeStreamHead(connection, shape) }
        let format: Subscriber.Format = shape.contains(.version10) ? .bare : .chunked
        guard openStream(connection, format: format, wanted, listener) else {
            return postponeStream(connection, shape, .serviceUnavailable, .noRoomForStream)
        }
        if listener.mustAsk {
            if shape.contains(.crossOrigin), case .events(let stream) = connection.stream {
                subscribers[stream].flags.insert(.crossOrigin)
                subscribers[stream].origin = shape.origin
            }
        } else {
            writeStreamHead(connection, shape)
        }
        startStream(connection, listener)
    }

    // MARK: Access

    /// Checks access, and returns the topics with their table numbers, and the subscriber. The
    /// topics are nil if the client subscribes to too many tables that do not exist yet. `isOwn`:
    /// the topics are in the user's private space.
    private mutating func admit(
        _ connection: Connection, _ request: borrowing Request, _ query: SubscribeQuery,
        from network: UInt64, isOwn: Bool
    ) throws(RequestRefusal) -> ([Wanted]?, Listener) {
        var listener = Listener()
        listener.network = network
        listener.skipsInitial = query.skipsInitial
        listener.credential = credential(connection, request, accessToken: query.accessToken)
        var own: TableNumber?
        if isOwn {
            let caller = listener.credential.caller(atMs: turn.wallMs)
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized, message: tokenRefusal(request, query.accessToken))
            }
            own = ownTable(of: store.owners.identifier(of: caller.principal.rawValue))
            guard own != nil else { return (nil, listener) }
        }
        var wanted: [Wanted] = []
        for topic in query.topics {
            let number = own ?? awaitedTable(topic.table.bytes, for: payer(of: connection))
            guard let table = number else { return (nil, listener) }
            if store.rules(of: table).read != .open {
                let access = store.reading(table, listener.credential.caller(atMs: turn.wallMs))
                let isAdmitted =
                    unsafe topic.isKey
                    ? access.admits(topic.bytes.bytes) : access.admits(prefix: topic.bytes.bytes)
                guard isAdmitted else {
                    if isOwn {
                        countUse(by: listener.credential.caller(atMs: turn.wallMs), isServed: false)
                    }
                    throw listener.credential.hasSignedIn
                        ? RequestRefusal(
                            status: .forbidden,
                            message: mayNotRead(
                                table, key: topic.bytes, isKey: topic.isKey,
                                listener.credential.caller(atMs: turn.wallMs))
                        )
                        : RequestRefusal(
                            status: .unauthorized,
                            message: tokenRefusal(request, query.accessToken))
                }
                listener.needsToken = true
                // If the client may read only its own records, the key's shard must check the
                // owner.
                if topic.isKey, !access.reach.contains(.others) {
                    listener.mustAsk = true
                }
            }
            // No change after the reply's head may be missed, so the key's replica must know first.
            if query.skipsInitial, topic.isKey,
                place(of: RecordName(table: table, key: topic.bytes)) != .here
            {
                listener.mustAsk = true
            }
            wanted.append(
                Wanted(
                    table: table, isKey: topic.isKey, key: topic.bytes,
                    from: query.from(of: topic)))
        }
        if let id = query.lastID { resume(&wanted, &listener, from: id) }
        if isOwn { countUse(by: listener.credential.caller(atMs: turn.wallMs), isServed: true) }
        return (wanted, listener)
    }

    /// The holds of a subscribe URL.
    mutating func admitPresences(
        _ request: borrowing Request, _ query: SubscribeQuery, _ listener: inout Listener
    ) throws(RequestRefusal) {
        let caller = listener.credential.caller(atMs: turn.wallMs)
        for path in query.presences.keys {
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized, message: tokenRefusal(request, query.accessToken))
            }
            let presence = try admitPresence(
                table: path.table.bytes, key: path.key.bytes, caller,
                lingerMs: query.presences.lingerMs)
            listener.presences.append(presence)
            listener.mustAsk = true
        }
    }

    // MARK: Heads

    /// Writes the head of a stream's reply, and how long to wait before reconnecting if it breaks.
    mutating func writeStreamHead(_ connection: Connection, _ shape: ReplyShape) {
        let isFramed = !shape.contains(.version10)
        var writer = unsafe beginReply(connection, isFramed ? shape : shape.union(.closes), .ok)
        HTTPReplyHead.field("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.field("X-Accel-Buffering", "no", into: &writer)
        if shape.contains(.crossOrigin) {
            settings.origins.allowTiming(shape.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.framing(.chunked, into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) {
            let milliseconds =
                Self.retryMs - Self.retrySpreadMs + subscribers.roll(2 * Self.retrySpreadMs)
            writeRetry(milliseconds, isFramed: isFramed, into: &writer)
        }
        commit(connection, writer)
    }

    /// Refuses a stream for now. Only the operator learns the status and the reason.
    mutating func postponeStream(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, _ reason: ErrorText
    ) {
        reportRefusal(connection, status, reason)
        replyFarewell(connection, shape)
    }

    /// Replies to a request for a stream that can't be opened now. The status is 200, so that
    /// browsers reconnect, and the reply says when.
    private mutating func replyFarewell(_ connection: Connection, _ shape: ReplyShape) {
        let isFramed = !shape.contains(.version10)
        connection.flags.insert(.closeAfterReply)
        var writer = unsafe beginReply(connection, shape.union(.closes), .ok)
        HTTPReplyHead.field("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.field("X-Accel-Buffering", "no", into: &writer)
        if shape.contains(.crossOrigin) {
            settings.origins.allowTiming(shape.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.framing(.chunked, into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) {
            writeRetry(retryOfAll(), isFramed: isFramed, into: &writer)
            if isFramed { HTTPChunkWriter.last(into: &writer) }
        }
        commit(connection, writer)
    }

    private mutating func writeRetry(
        _ milliseconds: UInt64, isFramed: Bool, into writer: inout ByteWriter
    ) {
        let overhead = 8
        if isFramed {
            HTTPChunkWriter.head(
                overhead + ByteWriter.decimalDigits(of: milliseconds), into: &writer)
        }
        EventStream.retry(milliseconds, into: &writer)
        if isFramed { HTTPChunkWriter.tail(into: &writer) }
    }

    /// The client may not read a record that it wants to subscribe to, or may not hold one.
    mutating func refuseStream(_ stream: SubscriberID, _ refusal: RequestRefusal) {
        let index = subscribers[stream].connection
        var shape = subscribers[stream].shape
        let connection = transport.connection(index)
        expectRefusal(of: describeStream(connection), on: connection)
        dropStream(connection)
        if shape.contains(.version10) {
            connection.flags.insert(.closeAfterReply)
            shape.insert(.closes)
        }
        if refusal.status == .serviceUnavailable {
            postponeStream(connection, shape, refusal.status, refusal.message)
        } else {
            replyError(connection, shape, refusal.status, refusal.message)
        }
        settle(connection)
    }

    // MARK: Counting

    /// `GET /{t}/subscribers/{k}`: answered by the key's shard, which knows all subscribers.
    mutating func routeSubscribers(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        var work = unsafe TableWork(kind: .listeners, key: path.key.unsafeBuffer)
        work.caller = identify(request) ?? .nobody
        guard
            let table = store.registry.number(listenedTo: path.table, updating: &store.tables)
        else {
            if store.isInCluster { return countInCluster(connection, shape, path, work.caller) }
            return unsafe replyOutcome(connection, shape, Outcome(status: .ok, body: .count(0)))
        }
        unsafe address(&work, to: table, connection, request)
        if store.isInCluster { return countInCluster(connection, shape, path, work.caller) }
        let submitted = unsafe submit(work, ticket: { $0.awaitAnswer(connection, shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted)
    }

    /// Asks the other nodes first. The key's shard then checks the client's rights and adds its own count.
    private mutating func countInCluster(
        _ connection: Connection, _ shape: ReplyShape, _ path: TablePath, _ caller: Caller
    ) {
        let name = Array(path.table)
        let key = Array(path.key)
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        askPeers(.subscribers(table: name, key: key)) { shard, count in
            let submitted = count.map { shard.count(name, key, caller, adding: $0, ticket: ticket) }
            switch submitted ?? .busy {
            case .done(let outcome):
                shard.deliverInOrder(ticket) { unsafe $0.replyOutcome($1, $2, outcome) }
            case .pending: break
            case .busy:
                shard.deliverInOrder(ticket) {
                    $0.replyError($1, $2, .serviceUnavailable, .tooBusy)
                }
            }
        }
    }

    private mutating func count(
        _ name: [UInt8], _ key: [UInt8], _ caller: Caller, adding others: Int, ticket: UInt64
    ) -> Submitted {
        let table = store.registry.number(listenedTo: name.bytes, updating: &store.tables)
        if isForeign(KeyName(table: name, key: key)) {
            passCount(KeyName(table: name, key: key), table, caller, adding: others, ticket: ticket)
            return .pending
        }
        guard let table else { return .done(countWithoutTable(others, for: caller)) }
        return unsafe withWork(.listeners, as: caller, in: table, key: key) { shard, work in
            unsafe work.with(subscribersCounted: others) {
                unsafe shard.submit($0, mayPass: false, ticket: { _, _ in ticket })
            }
        }
    }

    /// Only a replica knows the record's owner, so it checks whether the client may learn the
    /// count.
    private mutating func passCount(
        _ name: KeyName, _ table: TableNumber?, _ caller: Caller, adding others: Int, ticket: UInt64
    ) {
        let first = number
        run(on: Slot.shard(ofGroup: name.group, shards: store.shardCount)) { shard in
            let own = table.map { table in
                let hash = shard.store.keyspace.hashing.hash(table, name.key.bytes)
                return shard.store.events.interest.listeners(of: table, hash, name.key.bytes)
            }
            shard.run(on: first) { shard in
                unsafe name.key.withUnsafeBytes { key in
                    let work = unsafe TableWork(
                        kind: .listeners, form: .total, caller: caller, key: key)
                    unsafe work.with(subscribersCounted: others + (own ?? 0)) {
                        unsafe shard.pass($0, inUnknown: name.table, ticket: ticket)
                    }
                }
            }
        }
    }
}
