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
    static func routeSubscribe(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ path: TablePath?, on shard: inout Shard
    ) {
        var listener = Streams.Listener()
        let wanted: [Streams.Wanted]?
        do throws(RequestRefusal) {
            let query = try SubscribeQuery(request, path)
            let network = shard.clientAddress(of: request, on: connection).network
            let isOwn = path?.kind == .privateStream
            (wanted, listener) = try admit(
                connection, request, query, from: network, isOwn: isOwn, on: &shard)
            listener.form = query.format
            try admitPresences(request, query, &listener, on: &shard)
        } catch {
            return connection.replyError(shape, error.status, error.message, on: &shard)
        }
        if request.webSocketHandshake != .none, let upgrade = shard[.routes].upgrade {
            return upgrade(connection, request, shape, wanted, listener, &shard)
        }
        guard !Shedding.takesNoStreams(on: &shard) else {
            return replyFarewell(connection, shape, on: &shard)
        }
        guard let wanted else {
            return postponeStream(
                connection, shape, .serviceUnavailable, .tooManyTables, on: &shard)
        }
        if shape.contains(.headOnly) { return writeStreamHead(connection, shape, on: &shard) }
        let format: Subscriber.Format = shape.contains(.version10) ? .bare : .chunked
        guard Streams.openStream(connection, format: format, wanted, listener, on: &shard) else {
            return postponeStream(
                connection, shape, .serviceUnavailable, .noRoomForStream, on: &shard)
        }
        if listener.mustAsk {
            if shape.contains(.crossOrigin), case .events(let stream) = connection.stream {
                shard[.subscribers][stream].flags.insert(.crossOrigin)
                shard[.subscribers][stream].origin = shape.origin
            }
        } else {
            writeStreamHead(connection, shape, on: &shard)
        }
        Streams.startStream(connection, listener, on: &shard)
    }

    // MARK: Access

    /// Checks access, and returns the topics with their table numbers, and the subscriber. The
    /// topics are nil if the client subscribes to too many tables that do not exist yet. `isOwn`:
    /// the topics are in the user's private space.
    private static func admit(
        _ connection: Connection, _ request: borrowing Request, _ query: SubscribeQuery,
        from network: UInt64, isOwn: Bool, on shard: inout Shard
    ) throws(RequestRefusal) -> ([Streams.Wanted]?, Streams.Listener) {
        var listener = Streams.Listener()
        listener.network = network
        listener.skipsInitial = query.skipsInitial
        listener.credential = Authorization.credential(
            connection, request, accessToken: query.accessToken, on: &shard)
        var own: TableNumber?
        if isOwn {
            let caller = listener.credential.caller(atMs: shard.turn.wallMs)
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized,
                    message: Authorization.tokenRefusal(request, query.accessToken, on: &shard))
            }
            own = shard.privateTable(
                of: shard.store.owners.identifier(of: caller.principal.rawValue))
            guard own != nil else { return (nil, listener) }
        }
        var wanted: [Streams.Wanted] = []
        for topic in query.topics {
            let number =
                own
                ?? Streams.awaitedTable(
                    topic.table.bytes, for: shard.tenant(of: connection), on: &shard)
            guard let table = number else { return (nil, listener) }
            if shard.store.rules(of: table).read != .open {
                let access = shard.store.readAccess(
                    to: table, for: listener.credential.caller(atMs: shard.turn.wallMs))
                let isAdmitted =
                    unsafe topic.isKey
                    ? access.mayDiscover(topic.bytes.bytes)
                    : access.mayList(prefix: topic.bytes.bytes)
                guard isAdmitted else {
                    if isOwn {
                        shard.countUsage(
                            by: listener.credential.caller(atMs: shard.turn.wallMs), isServed: false
                        )
                    }
                    throw listener.credential.hasSignedIn
                        ? RequestRefusal(
                            status: .forbidden,
                            message: shard.readDeniedError(
                                in: table, key: topic.bytes, isKey: topic.isKey,
                                caller: listener.credential.caller(atMs: shard.turn.wallMs))
                        )
                        : RequestRefusal(
                            status: .unauthorized,
                            message: Authorization.tokenRefusal(
                                request, query.accessToken, on: &shard))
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
                ForeignPresence.place(of: RecordName(table: table, key: topic.bytes), on: &shard)
                    != .here
            {
                listener.mustAsk = true
            }
            wanted.append(
                Streams.Wanted(
                    table: table, isKey: topic.isKey, key: topic.bytes,
                    from: query.logStart(of: topic)))
        }
        if let id = query.lastID { LogFollowing.resume(&wanted, &listener, from: id, on: &shard) }
        if isOwn {
            shard.countUsage(
                by: listener.credential.caller(atMs: shard.turn.wallMs), isServed: true)
        }
        return (wanted, listener)
    }

    /// The holds of a subscribe URL.
    static func admitPresences(
        _ request: borrowing Request, _ query: SubscribeQuery, _ listener: inout Streams.Listener,
        on shard: inout Shard
    ) throws(RequestRefusal) {
        let caller = listener.credential.caller(atMs: shard.turn.wallMs)
        for path in query.presences.keys {
            guard caller.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized,
                    message: Authorization.tokenRefusal(request, query.accessToken, on: &shard))
            }
            let presence = try PresentClients.admitPresence(
                table: path.table.bytes, key: path.key.bytes, caller,
                lingerMs: query.presences.lingerMs, on: &shard)
            listener.presences.append(presence)
            listener.mustAsk = true
        }
    }

    // MARK: Heads

    /// Writes the head of a stream's reply, and how long to wait before reconnecting if it breaks.
    static func writeStreamHead(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        let isFramed = !shape.contains(.version10)
        var writer = unsafe connection.beginReply(
            isFramed ? shape : shape.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.writeField("X-Accel-Buffering", "no", into: &writer)
        if shape.contains(.crossOrigin) {
            shard.settings.origins.writeTimingAllowOrigin(shape.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        if !shape.contains(.headOnly) {
            let milliseconds =
                retryMs - retrySpreadMs + shard[.subscribers].roll(2 * retrySpreadMs)
            writeRetry(milliseconds, isFramed: isFramed, into: &writer)
        }
        shard.commitOutput(connection, from: writer)
    }

    /// Refuses a stream for now. Only the operator learns the status and the reason.
    static func postponeStream(
        _ connection: Connection, _ shape: ReplyFormat, _ status: HTTPStatus, _ reason: ErrorText,
        on shard: inout Shard
    ) {
        shard.reportRefusal(connection, status: status, error: reason)
        replyFarewell(connection, shape, on: &shard)
    }

    /// Replies to a request for a stream that can't be opened now. The status is 200, so that
    /// browsers reconnect, and the reply says when.
    private static func replyFarewell(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        let isFramed = !shape.contains(.version10)
        connection.flags.insert(.closeAfterReply)
        var writer = unsafe connection.beginReply(shape.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", EventStream.contentType, into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store, no-transform", into: &writer)
        HTTPReplyHead.writeField("X-Accel-Buffering", "no", into: &writer)
        if shape.contains(.crossOrigin) {
            shard.settings.origins.writeTimingAllowOrigin(shape.origin, into: &writer)
        }
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        if !shape.contains(.headOnly) {
            writeRetry(Streams.retryOfAll(on: &shard), isFramed: isFramed, into: &writer)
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
        var shape = shard[.subscribers][stream].shape
        let connection = shard.transport.connection(index)
        shard.describePendingRefusal(as: shard.streamActivityEvent(for: connection), on: connection)
        Streams.dropStream(connection, on: &shard)
        if shape.contains(.version10) {
            connection.flags.insert(.closeAfterReply)
            shape.insert(.closes)
        }
        if refusal.status == .serviceUnavailable {
            postponeStream(connection, shape, refusal.status, refusal.message, on: &shard)
        } else {
            connection.replyError(shape, refusal.status, refusal.message, on: &shard)
        }
        shard.updateState(of: connection)
    }

    // MARK: Counting

    /// `GET /{t}/subscribers/{k}`: answered by the key's shard, which knows all subscribers.
    static func routeSubscribers(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ path: TablePath, on shard: inout Shard
    ) {
        var work = unsafe TableWork(kind: .listeners, key: path.key.unsafeBuffer)
        work.caller = KeyRoute.identify(request, on: &shard) ?? .nobody
        guard
            let table = shard.store.registry.number(
                includingAwaited: path.table, updating: &shard.store.tables)
        else {
            if shard.store.isInCluster {
                return countInCluster(connection, shape, path, work.caller, on: &shard)
            }
            return unsafe connection.replyOutcome(
                shape, Outcome(status: .ok, body: .count(0)), on: &shard)
        }
        unsafe KeyRoute.address(&work, to: table, connection, request, on: &shard)
        if shard.store.isInCluster {
            return countInCluster(connection, shape, path, work.caller, on: &shard)
        }
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: shape, in: $1) })
        unsafe KeyRoute.replyUnlessPending(connection, shape, submitted, on: &shard)
    }

    /// Asks the other nodes first. The key's shard then checks the client's rights and adds its own count.
    private static func countInCluster(
        _ connection: Connection, _ shape: ReplyFormat, _ path: TablePath, _ caller: Caller,
        on shard: inout Shard
    ) {
        let name = Array(path.table)
        let key = Array(path.key)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        shard.queryPeers(.subscribers(table: name, key: key)) { shard, count in
            let submitted = count.map {
                Self.count(name, key, caller, adding: $0, ticket: ticket, on: &shard)
            }
            switch submitted ?? .busy {
            case .done(let outcome):
                shard.deliverReplyInOrder(ticket) { unsafe $1.replyOutcome($2, outcome, on: &$0) }
            case .pending: break
            case .busy:
                shard.deliverReplyInOrder(ticket) {
                    $1.replyError($2, .serviceUnavailable, .tooBusy, on: &$0)
                }
            }
        }
    }

    private static func count(
        _ name: [UInt8], _ key: [UInt8], _ caller: Caller, adding others: Int, ticket: UInt64,
        on shard: inout Shard
    ) -> Submitted {
        let table = shard.store.registry.number(
            includingAwaited: name.bytes, updating: &shard.store.tables)
        if shard.isServedElsewhere(KeyName(table: name, key: key)) {
            passCount(
                KeyName(table: name, key: key), table, caller, adding: others, ticket: ticket,
                on: &shard)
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
    private static func passCount(
        _ name: KeyName, _ table: TableNumber?, _ caller: Caller, adding others: Int,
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
