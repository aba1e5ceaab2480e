import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Live
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET /{t}/subscribe/{k}`, `GET /{t}/subscribe`, `GET /subscribe`: from a request to a stream.
enum SubscribeRoutes {
    /// `path` is nil for `/subscribe`, whose topics name their tables.
    static func serve(
        _ request: borrowing Request, at path: TablePath?, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let query = try SubscribeQuery(request, path)
        let network = shard.clientNetwork(of: request, on: connection)
        let (topics, authorized) = try authorizeTopics(
            connection, request: request, query: query, from: network,
            isPrivate: path?.kind == .privateStream, on: &shard)
        var subscriber = authorized
        subscriber.form = query.format
        try authorizePresences(request, query: query, subscriber: &subscriber, on: &shard)
        if request.webSocketHandshake != .none, let upgrade = shard[.routes].upgrade {
            return upgrade(connection, request, format, topics, subscriber, &shard)
        }
        guard !shard.refusesNewStreams else {
            return connection.writeStreamHead(format, goesAway: true, on: &shard)
        }
        guard let topics else {
            return connection.refuseStreamForNow(format, .unavailable(.tooManyTables), on: &shard)
        }
        if format.contains(.headOnly) { return connection.writeStreamHead(format, on: &shard) }
        let framing: Subscriber.Format = format.contains(.version10) ? .bare : .chunked
        guard
            Streams.openStream(
                connection, format: framing, topics: topics, options: subscriber, on: &shard)
        else {
            return connection.refuseStreamForNow(
                format, .unavailable(.noCapacityForStream), on: &shard)
        }
        if subscriber.needsOwnerCheck {
            if let stream = connection.subscriber {
                shard[.subscribers][stream].rememberOrigin(in: format)
            }
        } else {
            connection.writeStreamHead(format, on: &shard)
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
        let caller = subscriber.credential.caller(atMs: shard.turn.wallMs)
        var privateTable: TableNumber?
        if isPrivate {
            guard caller.isSignedIn else {
                throw shard.accounts.unauthorized(
                    request, accessToken: query.accessToken, in: shard.turn)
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
                let access = shard.store.readAccess(to: table, for: caller)
                let isAdmitted =
                    unsafe topic.isKey
                    ? access.mayDiscover(topic.bytes.bytes)
                    : access.mayList(prefix: topic.bytes.bytes)
                guard isAdmitted else {
                    if isPrivate { shard.countUsage(by: caller, isServed: false) }
                    guard subscriber.credential.hasSignedIn else {
                        throw shard.accounts.unauthorized(
                            request, accessToken: query.accessToken, in: shard.turn)
                    }
                    let message = shard.readDeniedError(
                        in: table, key: topic.bytes, isKey: topic.isKey, caller: caller)
                    throw RequestRefusal(status: .forbidden, message: message)
                }
                subscriber.needsToken = true
                // If the client may read only its own records, the key's shard must check the
                // owner.
                if topic.isKey, !access.reach.contains(.others) {
                    subscriber.needsOwnerCheck = true
                }
            }
            let from = query.logStart(of: topic)
            let beginsNow =
                query.skipsInitial || from == .end || from == nil && shard.store.isOrdered(table)
            // No change after the reply's head may be missed, so the key's shard must know first.
            if topic.isKey, beginsNow, query.lastID == nil { subscriber.needsOwnerCheck = true }
            topics.append(
                Streams.RequestedTopic(
                    table: table, isKey: topic.isKey, key: topic.bytes, from: from,
                    wantsStates: query.wantsStates))
        }
        if let id = query.lastID {
            LogFollowing.applyResumeID(
                to: &topics, options: &subscriber, from: id, in: &shard.store)
        }
        if isPrivate { shard.countUsage(by: caller, isServed: true) }
        return (topics, subscriber)
    }

    /// The holds of a subscribe URL.
    private static func authorizePresences(
        _ request: borrowing Request, query: SubscribeQuery,
        subscriber: inout Streams.SubscriberOptions, on shard: inout Shard
    ) throws(RequestRefusal) {
        let caller = subscriber.credential.caller(atMs: shard.turn.wallMs)
        for path in query.presences.keys {
            guard caller.isSignedIn else {
                throw shard.accounts.unauthorized(
                    request, accessToken: query.accessToken, in: shard.turn)
            }
            let presence = try PresentClients.validatePresence(
                table: path.table.bytes, key: path.key.bytes, caller: caller,
                lingerMs: query.presences.lingerMs, on: &shard)
            subscriber.presences.append(presence)
            subscriber.needsOwnerCheck = true
        }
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
            connection.closeAfterReply()
            format.insert(.closes)
        }
        if refusal.status == .serviceUnavailable {
            connection.refuseStreamForNow(format, refusal, on: &shard)
        } else {
            connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
        }
        shard.updateState(of: connection)
    }
}

extension Connection {
    /// Writes the head of a stream's reply, and how long to wait before reconnecting if it breaks.
    /// With `goesAway` the reply ends there. Its status is still 200, so that browsers reconnect.
    func writeStreamHead(_ format: ReplyFormat, goesAway: Bool = false, on shard: inout Shard) {
        let isFramed = !format.contains(.version10)
        if goesAway { closeAfterReply() }
        var writer = unsafe beginReply(
            isFramed && !goesAway ? format : format.union(.closes), .ok, on: &shard)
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
                goesAway
                ? Streams.delayMsAfterGoodbye(to: self, on: &shard)
                : Streams.delayMsAfterBreak(of: self, on: &shard)
            Self.writeRetry(milliseconds, isFramed: isFramed, into: &writer)
            if goesAway, isFramed { HTTPChunkWriter.writeLastChunk(into: &writer) }
        }
        shard.commitOutput(self, from: writer)
    }

    /// Refuses a stream for now. Only the operator learns the status and the reason.
    func refuseStreamForNow(_ format: ReplyFormat, _ refusal: RequestRefusal, on shard: inout Shard)
    {
        shard.reportRefusal(self, status: refusal.status, error: refusal.message)
        writeStreamHead(format, goesAway: true, on: &shard)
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
}
