import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Live
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET /{t}/subscribe/{k}`, `GET /{t}/subscribe`, `GET /subscribe`: from a request to a stream.
enum SubscribeRoutes {
    /// The reconnect delay that the node sends to clients, and its jitter.
    private static let retryMs: UInt64 = 2_000
    private static let retrySpreadMs: UInt64 = 500

    /// `path` is nil for `/subscribe`, whose topics name their tables.
    static func serveSubscribe(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath?, on shard: inout Shard
    ) {
        var subscriber = Streams.SubscriberOptions()
        let topics: [Streams.RequestedTopic]?
        do throws(RequestRefusal) {
            let query = try SubscribeQuery(request, path)
            let network = shard.clientAddress(of: request, on: connection).network
            let isPrivate = path?.kind == .privateStream
            (topics, subscriber) = try authorizeTopics(
                connection, request: request, query: query, from: network, isPrivate: isPrivate,
                on: &shard)
            subscriber.form = query.format
            try authorizePresences(request, query: query, subscriber: &subscriber, on: &shard)
        } catch {
            return connection.replyError(format, error.status, message: error.message, on: &shard)
        }
        if request.webSocketHandshake != .none, let upgrade = shard[.routes].upgrade {
            return upgrade(connection, request, format, topics, subscriber, &shard)
        }
        guard !shard.refusesNewStreams else {
            return replyReconnectLater(connection, format, on: &shard)
        }
        guard let topics else {
            return refuseStreamForNow(
                connection, format: format, status: .serviceUnavailable, reason: .tooManyTables,
                on: &shard)
        }
        if format.contains(.headOnly) { return writeStreamHead(connection, format, on: &shard) }
        let framing: Subscriber.Format = format.contains(.version10) ? .bare : .chunked
        guard
            Streams.openStream(
                connection, format: framing, topics: topics, options: subscriber, on: &shard)
        else {
            return refuseStreamForNow(
                connection, format: format, status: .serviceUnavailable,
                reason: .noCapacityForStream, on: &shard)
        }
        if subscriber.needsOwnerCheck {
            if format.contains(.crossOrigin), case .events(let stream) = connection.stream {
                shard[.subscribers][stream].flags.insert(.crossOrigin)
                shard[.subscribers][stream].origin = format.origin
            }
        } else {
            writeStreamHead(connection, format, on: &shard)
        }
        Streams.startStream(connection, options: subscriber, on: &shard)
    }

    // MARK: Access

    /// Checks access, and returns the topics with their table numbers, and the subscriber. The
    /// topics are nil if the client subscribes to too many tables that do not exist yet.
    /// `isPrivate`: the topics are in the user's private space.
    private static func authorizeTopics(
        _ connection: Connection, request: borrowing Request, query: SubscribeQuery,
        from network: UInt64, isPrivate: Bool, on shard: inout Shard
    ) throws(RequestRefusal) -> ([Streams.RequestedTopic]?, Streams.SubscriberOptions) {
        var subscriber = Streams.SubscriberOptions()
        subscriber.network = network
        subscriber.skipsInitial = query.skipsInitial
        subscriber.credential = Authorization.credential(
            connection, request, accessToken: query.accessToken, on: &shard)
        var privateTable: TableNumber?
        if isPrivate {
            let caller = subscriber.credential.caller(atMs: shard.turn.wallMs)
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized,
                    message: Authorization.tokenRefusal(
                        request, accessToken: query.accessToken, on: &shard))
            }
            privateTable = shard.privateTable(
                of: shard.store.owners.identifier(of: caller.principal.rawValue))
            guard privateTable != nil else { return (nil, subscriber) }
        }
        var topics: [Streams.RequestedTopic] = []
        for topic in query.topics {
            let number =
                privateTable
                ?? shard.store.catalog.findOrAwaitTable(
                    named: topic.table.bytes, for: shard.tenant(of: connection))
            guard let table = number else { return (nil, subscriber) }
            if shard.store.rules(of: table).read != .open {
                let access = shard.store.readAccess(
                    to: table, for: subscriber.credential.caller(atMs: shard.turn.wallMs))
                let isAdmitted =
                    unsafe topic.isKey
                    ? access.mayDiscover(topic.bytes.bytes)
                    : access.mayList(prefix: topic.bytes.bytes)
                guard isAdmitted else {
                    if isPrivate {
                        shard.countUsage(
                            by: subscriber.credential.caller(atMs: shard.turn.wallMs),
                            isServed: false
                        )
                    }
                    throw subscriber.credential.hasSignedIn
                        ? RequestRefusal(
                            status: .forbidden,
                            message: shard.readDeniedError(
                                in: table, key: topic.bytes, isKey: topic.isKey,
                                caller: subscriber.credential.caller(atMs: shard.turn.wallMs))
                        )
                        : RequestRefusal(
                            status: .unauthorized,
                            message: Authorization.tokenRefusal(
                                request, accessToken: query.accessToken, on: &shard))
                }
                subscriber.needsToken = true
                // If the client may read only its own records, the key's shard must check the
                // owner.
                if topic.isKey, !access.reach.contains(.others) {
                    subscriber.needsOwnerCheck = true
                }
            }
            // No change after the reply's head may be missed, so the key's replica must know first.
            if query.skipsInitial, topic.isKey,
                ForeignPresence.location(of: RecordName(table: table, key: topic.bytes), on: &shard)
                    != .here
            {
                subscriber.needsOwnerCheck = true
            }
            topics.append(
                Streams.RequestedTopic(
                    table: table, isKey: topic.isKey, key: topic.bytes,
                    from: query.logStart(of: topic), wantsStates: query.wantsStates))
        }
        if let id = query.lastID {
            LogFollowing.applyResumeID(to: &topics, options: &subscriber, from: id, on: &shard)
        }
        if isPrivate {
            shard.countUsage(
                by: subscriber.credential.caller(atMs: shard.turn.wallMs), isServed: true)
        }
        return (topics, subscriber)
    }

    /// The holds of a subscribe URL.
    static func authorizePresences(
        _ request: borrowing Request, query: SubscribeQuery,
        subscriber: inout Streams.SubscriberOptions, on shard: inout Shard
    ) throws(RequestRefusal) {
        let caller = subscriber.credential.caller(atMs: shard.turn.wallMs)
        for path in query.presences.keys {
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized,
                    message: Authorization.tokenRefusal(
                        request, accessToken: query.accessToken, on: &shard))
            }
            let presence = try PresentClients.validatePresence(
                table: path.table.bytes, key: path.key.bytes, caller: caller,
                lingerMs: query.presences.lingerMs, on: &shard)
            subscriber.presences.append(presence)
            subscriber.needsOwnerCheck = true
        }
    }

    // MARK: Heads

    /// Writes the head of a stream's reply, and how long to wait before reconnecting if it breaks.
    static func writeStreamHead(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        let isFramed = !format.contains(.version10)
        var writer = unsafe connection.beginReply(
            isFramed ? format : format.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.writeField("X-Accel-Buffering", "no", into: &writer)
        if format.contains(.crossOrigin) {
            shard.settings.origins.writeTimingAllowOrigin(format.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) {
            let milliseconds =
                retryMs - retrySpreadMs + shard[.subscribers].jitter(below: 2 * retrySpreadMs)
            writeRetry(milliseconds, isFramed: isFramed, into: &writer)
        }
        shard.commitOutput(connection, from: writer)
    }

    /// Refuses a stream for now. Only the operator learns the status and the reason.
    static func refuseStreamForNow(
        _ connection: Connection, format: ReplyFormat, status: HTTPStatus, reason: ErrorText,
        on shard: inout Shard
    ) {
        shard.reportRefusal(connection, status: status, error: reason)
        replyReconnectLater(connection, format, on: &shard)
    }

    /// Replies to a request for a stream that can't be opened now. The status is 200, so that
    /// browsers reconnect, and the reply says when.
    private static func replyReconnectLater(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        let isFramed = !format.contains(.version10)
        connection.flags.insert(.closeAfterReply)
        var writer = unsafe connection.beginReply(format.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.writeField("X-Accel-Buffering", "no", into: &writer)
        if format.contains(.crossOrigin) {
            shard.settings.origins.writeTimingAllowOrigin(format.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) {
            writeRetry(Streams.reconnectDelayMs(on: &shard), isFramed: isFramed, into: &writer)
            if isFramed { HTTPChunkWriter.writeLastChunk(into: &writer) }
        }
        shard.commitOutput(connection, from: writer)
    }

    private static func writeRetry(
        _ milliseconds: UInt64, isFramed: Bool, into writer: inout ByteWriter
    ) {
        let overhead = 8
        if isFramed {
            HTTPChunkWriter.writeChunkHead(
                overhead + ByteWriter.decimalDigitCount(of: milliseconds), into: &writer)
        }
        EventStream.writeRetry(ms: milliseconds, into: &writer)
        if isFramed { HTTPChunkWriter.writeChunkEnd(into: &writer) }
    }

    /// The client may not read a record that it wants to subscribe to, or may not hold one.
    static func refuseStream(
        _ stream: SubscriberID, _ refusal: RequestRefusal, on shard: inout Shard
    ) {
        let index = shard[.subscribers][stream].connection
        var format = shard[.subscribers][stream].replyFormat
        let connection = shard.transport.connection(index)
        shard.describePendingRefusal(as: shard.streamActivityEvent(for: connection), on: connection)
        Streams.releaseStream(connection, on: &shard)
        if format.contains(.version10) {
            connection.flags.insert(.closeAfterReply)
            format.insert(.closes)
        }
        if refusal.status == .serviceUnavailable {
            refuseStreamForNow(
                connection, format: format, status: refusal.status, reason: refusal.message,
                on: &shard)
        } else {
            connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
        }
        shard.updateState(of: connection)
    }

    // MARK: Counting

    /// `GET /{t}/subscribers/{k}`: answered by the key's shard, which knows all subscribers.
    static func serveSubscriberCount(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        var work = unsafe TableWork(kind: .listeners, key: path.key.unsafeBuffer)
        work.caller = KeyRoute.authenticatedCaller(of: request, on: &shard) ?? .nobody
        guard
            let table = shard.store.catalog.number(includingAwaited: path.table)
        else {
            if shard.store.isInCluster {
                return countSubscribersInCluster(
                    connection, format: format, path: path, caller: work.caller, on: &shard)
            }
            return unsafe connection.replyOutcome(
                format, Outcome(status: .ok, body: .count(0)), on: &shard)
        }
        unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        if shard.store.isInCluster {
            return countSubscribersInCluster(
                connection, format: format, path: path, caller: work.caller, on: &shard)
        }
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe KeyRoute.replyUnlessPending(
            connection, format: format, submitted: submitted, on: &shard)
    }

    /// Asks the other nodes first. The key's shard then checks the client's rights and adds its own count.
    private static func countSubscribersInCluster(
        _ connection: Connection, format: ReplyFormat, path: TablePath, caller: Caller,
        on shard: inout Shard
    ) {
        let name = Array(path.table)
        let key = Array(path.key)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.queryPeers(.subscribers(table: name, key: key)) { shard, count in
            let submitted = count.map {
                Self.countSubscribers(
                    table: name, key: key, caller: caller, adding: $0, ticket: ticket, on: &shard)
            }
            switch submitted ?? .busy {
            case .done(let outcome):
                shard.deliverReplyInOrder(ticket) { shard, connection, format in
                    unsafe connection.replyOutcome(format, outcome, on: &shard)
                }
            case .pending: break
            case .busy:
                shard.deliverReplyInOrder(ticket) { shard, connection, format in
                    connection.replyError(
                        format, .serviceUnavailable, message: .tooBusy, on: &shard)
                }
            }
        }
    }

    private static func countSubscribers(
        table name: [UInt8], key: [UInt8], caller: Caller, adding others: Int, ticket: UInt64,
        on shard: inout Shard
    ) -> Submitted {
        let table = shard.store.catalog.number(includingAwaited: name.bytes)
        if shard.isServedElsewhere(KeyName(table: name, key: key)) {
            forwardCount(
                KeyName(table: name, key: key), table: table, caller: caller, adding: others,
                ticket: ticket, on: &shard)
            return .pending
        }
        guard let table else {
            return .done(shard.subscriberCountForMissingTable(others, for: caller))
        }
        return unsafe shard.withWork(.listeners, as: caller, in: table, key: key) { shard, work in
            unsafe work.with(subscribersCounted: others) {
                unsafe shard.submitWork($0, mayForward: false, ticket: { _, _ in ticket })
            }
        }
    }

    /// Only a replica knows the record's owner, so it checks whether the client may learn the
    /// count.
    private static func forwardCount(
        _ name: KeyName, table: TableNumber?, caller: Caller, adding others: Int,
        ticket: UInt64, on shard: inout Shard
    ) {
        let first = shard.shardIndex
        shard.run(onShard: Slot.shard(ofGroup: name.group, shards: shard.shardCount)) { shard in
            let own = table.map { table in
                let hash = shard.store.keyspace.hasher.hash(table, name.key.bytes)
                return shard.store.events.interest.subscriberCount(
                    in: table, hash: hash, key: name.key.bytes)
            }
            shard.run(onShard: first) { shard in
                unsafe name.key.withUnsafeBytes { key in
                    let work = unsafe TableWork(
                        kind: .listeners, form: .total, caller: caller, key: key)
                    unsafe work.with(subscribersCounted: others + (own ?? 0)) {
                        unsafe shard.forwardWork($0, inUnknownTable: name.table, ticket: ticket)
                    }
                }
            }
        }
    }
}
