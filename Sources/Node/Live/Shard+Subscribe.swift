import Accounts
import Cluster
import HTTPAPI
import Replication
import Storage
import Identity
import Keyspace
import Machine
import Wire

/// `GET /{t}/subscribe/{k}`, `GET /{t}/subscribe`, `GET /subscribe`: from a request to a stream.
extension Shard {
    /// `path` is nil for `/subscribe`, whose topics name their tables.
    mutating func routeSubscribe(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath?
    ) {
        var listener = Listener()
        let wanted: [Wanted]?
        do throws(RequestRefusal) {
            let query = try SubscribeQuery(request, path)
            let network = client(
                of: request, from: PeerAddress.of(transport.fd(of: line))
            )
            .network
            let isOwn = path?.kind == .ownStream
            (wanted, listener) = try admit(line, request, query, from: network, isOwn: isOwn)
            listener.form = query.form
            try admitHolds(request, query, &listener)
        } catch {
            return replyError(line, shape, error.status, error.sentence)
        }
        switch request.opening {
        case .none: break
        case .refused(let refusal): return refuseOpening(line, shape, refusal)
        case .open(let key):
            return openEvents(line, request, shape, key: key, wanted, listener)
        }
        guard let wanted, !takesNoStreams else { return replyFarewell(line, shape) }
        if shape.contains(.headOnly) { return writeStreamHead(line, shape) }
        let format: Subscriber.Format = shape.contains(.version10) ? .bare : .chunked
        guard openStream(line, format: format, wanted, listener) else {
            return replyFarewell(line, shape)
        }
        if listener.mustAsk {
            if shape.contains(.crossOrigin),
                case .events(let number) = line.stream
            {
                unsafe live.subscribers.slots.place(number).pointee.flags.insert(.crossOrigin)
                unsafe live.subscribers.slots.place(number).pointee.origin = shape.origin
            }
        } else {
            writeStreamHead(line, shape)
        }
        startStream(line, listener)
    }

    // MARK: Access

    /// Checks access, and returns the topics with their table numbers, and the subscriber. The
    /// topics are nil if the client subscribes to too many tables that do not exist yet. `isOwn`:
    /// the topics are in the user's private space.
    private mutating func admit(
        _ line: Line, _ request: borrowing Request, _ query: SubscribeQuery, from network: UInt64,
        isOwn: Bool
    ) throws(RequestRefusal) -> ([Wanted]?, Listener) {
        var listener = Listener()
        listener.network = network
        listener.skipsInitial = query.skipsInitial
        listener.credential =
            unsafe query.accessToken?.withUnsafeBytes {
                unsafe credential(line, request, token: $0)
            } ?? credential(line, request, token: nil)
        var own: TableNumber?
        if isOwn {
            let asker = listener.credential.asker
            guard asker.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized, sentence: tokenRefusal(request, query.accessToken))
            }
            own = ownTable(of: store.owners.identifier(of: asker.principal.rawValue))
            guard own != nil else { return (nil, listener) }
        }
        var wanted: [Wanted] = []
        for topic in query.topics {
            let number =
                unsafe own
                ?? topic.table.withUnsafeBytes { name in unsafe awaitedTable(name, from: network) }
            guard let table = number else { return (nil, listener) }
            if store.rules(of: table).read != .open {
                let access = store.reading(table, listener.credential.asker)
                let isAdmitted = unsafe topic.bytes.withUnsafeBytes {
                    unsafe topic.isKey ? access.admits($0) : access.admits(prefix: $0)
                }
                guard isAdmitted else {
                    if isOwn { countUse(by: listener.credential.asker, isServed: false) }
                    throw listener.credential.asker.isSignedIn
                        ? RequestRefusal(
                            status: .forbidden,
                            sentence: ErrorText(
                                Store.mayNotRead(store.rules(of: table), listener.credential.asker))
                        )
                        : RequestRefusal(
                            status: .unauthorized,
                            sentence: tokenRefusal(request, query.accessToken))
                }
                listener.needsToken = true
                // If the client may read only its own records, the key's shard must check the
                // owner.
                if topic.isKey, !access.reach.contains(.others) {
                    listener.mustAsk = true
                }
            }
            // No change after the reply's head may be missed, so the key's holder must know first.
            if query.skipsInitial, topic.isKey,
                place(of: RecordName(table: table, key: topic.bytes)) != .here
            {
                listener.mustAsk = true
            }
            wanted.append(
                Wanted(
                    table: table, isKey: topic.isKey, bytes: topic.bytes,
                    from: query.from(of: topic)))
        }
        if let id = query.lastID { resume(&wanted, &listener, from: id) }
        if isOwn { countUse(by: listener.credential.asker, isServed: true) }
        return (wanted, listener)
    }

    /// The number of a table that need not exist yet: a subscription can wait for it.
    mutating func awaitedTable(
        _ name: UnsafeRawBufferPointer, from network: UInt64
    ) -> TableNumber? {
        if let known = unsafe store.tables.number(of: name, in: .shared),
            !store.tables[known].isAwaited
        {
            return known
        }
        let number = unsafe store.registry.number(
            awaiting: name, for: network, updating: &store.tables)
        if let number, store.tables[number].isAwaited { store.heldTables.append(number) }
        return number
    }

    /// Releases the tables that this turn's requests named. From now on, only subscriptions hold
    /// them.
    mutating func releaseHeldTables() {
        for table in store.heldTables { store.registry.listen(to: table, begins: false) }
        store.heldTables.removeAll(keepingCapacity: store.heldTables.count < 1024)
    }

    // MARK: Counting

    /// `GET /{t}/subscribers/{k}`: answered by the key's shard, which knows all subscribers.
    mutating func routeSubscribers(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        var work = unsafe TableWork(kind: .listeners, table: 0, hash: 0, key: path.key)
        _ = identify(request, &work)
        guard
            let table = unsafe store.registry.number(
                listenedTo: path.table, updating: &store.tables)
        else {
            if store.isInCluster { return countInCluster(line, shape, path, work.asker) }
            return replyOutcome(line, shape, Outcome(status: .ok, body: .count(0)))
        }
        work.table = table
        work.hash = unsafe store.keyspace.hashing.hash(table, work.key)
        addLocalRights(&work, line, request)
        if store.isInCluster { return countInCluster(line, shape, path, work.asker) }
        switch submit(work, ticket: { $0.awaitAnswer(line, shape) }) {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }

    /// Asks the other nodes first. The key's shard then checks the client's rights and adds its own count.
    private mutating func countInCluster(
        _ line: Line, _ shape: ReplyShape, _ path: TablePath, _ asker: Asker
    ) {
        let (name, key) = unsafe (Array(path.table), Array(path.key))
        let ticket = awaitAnswer(line, shape)
        askPeers(.subscribers(table: name, key: key)) { shard, count in
            let submitted = count.map { shard.count(name, key, asker, adding: $0, ticket: ticket) }
            switch submitted ?? .busy {
            case .done(let outcome): shard.deliver(ticket) { $0.replyOutcome($1, $2, outcome) }
            case .pending: break
            case .busy:
                shard.deliver(ticket) { $0.replyError($1, $2, .serviceUnavailable, .tooBusy) }
            }
        }
    }

    private mutating func count(
        _ name: [UInt8], _ key: [UInt8], _ asker: Asker, adding others: Int, ticket: UInt64
    ) -> Submitted {
        let table = unsafe name.withUnsafeBytes {
            unsafe store.registry.number(listenedTo: $0, updating: &store.tables)
        }
        if isForeign(LogName(table: name, key: key)) {
            passCount(KeyName(table: name, key: key), table, asker, adding: others, ticket: ticket)
            return .pending
        }
        guard let table else { return .done(countWithoutTable(others, for: asker)) }
        return unsafe key.withUnsafeBytes { key in
            var work = unsafe TableWork(
                kind: .listeners, asker: asker, table: table,
                hash: store.keyspace.hashing.hash(table, key), key: key)
            work.subscribersElsewhere = others
            return submit(work, mayPass: false, ticket: { _ in ticket })
        }
    }

    /// A table that nobody has written to has the inherited rules.
    mutating func countWithoutTable(_ count: Int, for asker: Asker) -> Outcome {
        let isOpen = store.registry.inherited.reading(asker).admits(isNamed: false)
        return Outcome(status: .ok, body: .count(isOpen ? count : 0))
    }

    /// Only a holder knows the record's owner, so it checks whether the client may learn the count.
    private mutating func passCount(
        _ name: KeyName, _ table: TableNumber?, _ asker: Asker, adding others: Int, ticket: UInt64
    ) {
        let first = number
        run(on: Slot.shard(ofGroup: name.group, shards: store.shardCount)) { shard in
            let own = table.map { table in
                unsafe name.key.withUnsafeBytes { key in
                    let hash = unsafe shard.store.keyspace.hashing.hash(table, key)
                    return unsafe shard.store.feed.interest.listeners(of: table, hash, key)
                }
            }
            shard.run(on: first) { shard in
                unsafe name.key.withUnsafeBytes { key in
                    var work = unsafe TableWork(
                        kind: .listeners, form: .total, asker: asker, table: 0, hash: 0, key: key)
                    work.subscribersElsewhere = others + (own ?? 0)
                    shard.pass(work, inUnknown: name.table, ticket: ticket)
                }
            }
        }
    }
}
