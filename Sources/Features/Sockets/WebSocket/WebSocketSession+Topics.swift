import Accounts
import HTTPAPI
import Keyspace
import Live
import Safety
import ShardRuntime
import Storage
import Wire

/// Live updates on `/ws`. A connection has one stream for all of its topics. So all of its events
/// have one order, and an event's id covers all topics.
extension WebSocketSession {
    func subscribe(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        guard
            let table = shard.store.catalog.findOrAwaitTable(
                named: request.table, for: shard.tenant(of: connection))
        else {
            return sendError(id: request.id, .insufficientStorage, .tooManyTables, on: &shard)
        }
        var subscriber = Streams.SubscriberOptions(credential: credential, network: address.network)
        subscriber.needsToken = shard.store.rules(of: table).read != .open
        let wanted = request.topics(in: table)
        let refused = wanted.first { topic in
            !shard.store.maySubscribe(
                to: topic.key.bytes, isKey: topic.isKey, in: table, as: caller)
        }
        if subscriber.needsToken, let refused {
            return sendRefusal(id: request.id, of: refused, to: caller, on: &shard)
        }
        subscriber.skipsInitial = !request.initial
        if let text = request.lastEventID, request.from == nil {
            subscriber.lastID = EventID.parse(text)
            subscriber.hasInvalidID = subscriber.lastID == nil
        }
        let stream = connection.subscriber
        let repeated = wanted.filter { topic in
            stream.flatMap { StreamTopics.subscription(of: $0, to: topic, on: &shard) } != nil
        }
        let before = stream.map { Int(shard[.subscribers][$0].subscriptionCount) } ?? 0
        guard before + wanted.count - repeated.count <= SubscribeQuery.topicsMax else {
            return sendError(
                id: request.id, .contentTooLarge, "A connection may have at most 256 topics",
                on: &shard)
        }
        if let stream {
            for topic in repeated { _ = StreamTopics.removeTopic(topic, from: stream, on: &shard) }
        }
        let isOpen =
            stream.map { StreamTopics.addTopics(wanted, to: $0, options: subscriber, on: &shard) }
            ?? Streams.openStream(
                connection, format: .webSocket, topics: wanted, options: subscriber, mayGrow: true,
                on: &shard)
        guard isOpen else {
            let reason: StaticString = "There are too many subscriptions"
            sendError(id: request.id, .serviceUnavailable, ErrorText(reason), on: &shard)
            // The client would not learn from the error that its earlier subscriptions have ended.
            if !repeated.isEmpty { endStream(because: reason, mayRetry: true, on: &shard) }
            return
        }
        sendOK(id: request.id, on: &shard)
        Streams.startStream(connection, options: subscriber, on: &shard)
    }

    func unsubscribe(_ request: SocketRequest, on shard: inout Shard) {
        var count = 0
        if let stream = connection.subscriber,
            let table = shard.store.catalog.number(includingAwaited: request.table)
        {
            count = request.topics(in: table).count {
                StreamTopics.removeTopic($0, from: stream, on: &shard)
            }
        }
        guard count > 0 else {
            return sendError(id: request.id, .notFound, "There is no such subscription", on: &shard)
        }
        sendOK(id: request.id, on: &shard)
    }

    // MARK: Presence

    /// A presence belongs to the connection's stream, so it ends with that.
    func holdPresence(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        guard caller.isSignedIn else {
            return sendError(id: request.id, .unauthorized, tokenRefusal, on: &shard)
        }
        let presence: StreamPresence
        do throws(RequestRefusal) {
            presence = try PresentClients.validatePresence(
                table: request.table, key: request.key, caller: caller, lingerMs: request.lingerMs,
                on: &shard)
        } catch {
            return sendError(id: request.id, error.status, error.message, on: &shard)
        }
        if connection.subscriber == nil {
            let subscriber = Streams.SubscriberOptions(
                credential: credential, network: address.network)
            _ = Streams.openStream(
                connection, format: .webSocket, topics: [], options: subscriber, mayGrow: true,
                on: &shard)
        }
        guard let stream = connection.subscriber else {
            return sendError(
                id: request.id, .serviceUnavailable, "There are too many streams", on: &shard)
        }
        let names = Set(
            PresentClients.presences(of: stream, on: &shard).map(\.name) + [presence.name])
        guard names.count <= PresenceQuery.keysMax else {
            return sendError(id: request.id, .contentTooLarge, PresenceQuery.tooMany, on: &shard)
        }
        guard let slot = shard.reserveReplySlot() else {
            return sendError(id: request.id, .serviceUnavailable, .tooBusy, on: &shard)
        }
        let ticket = makeTicket(for: request.id, in: slot, on: &shard)
        presence.begin(for: stream, on: &shard) { shard, refusal, _ in
            unsafe shard.sendOutcomeNow(refusal ?? .ok, to: shard.shardIndex, ticket: ticket)
        }
    }

    func releasePresence(_ request: SocketRequest, on shard: inout Shard) {
        guard let stream = connection.subscriber,
            let table = shard.store.table(request.table, adding: false),
            case let name = RecordName(table: table, key: Array(request.key)),
            PresentClients.releasePresences(of: stream, on: &shard, where: { $0.name == name })
        else {
            return sendError(
                id: request.id, .notFound, "This connection does not hold the key", on: &shard)
        }
        sendOK(id: request.id, on: &shard)
    }
}

extension SocketRequest {
    func topics(in table: TableNumber) -> [Streams.RequestedTopic] {
        switch topics {
        case .key(let key):
            return [
                Streams.RequestedTopic(
                    table: table, isKey: true, key: Array(key), from: from, wantsStates: wantsStates
                )
            ]
        case .prefix(let prefix):
            return [Streams.RequestedTopic(table: table, isKey: false, key: Array(prefix))]
        case .keys(let raw):
            var wanted: [Streams.RequestedTopic] = []
            var seen = Set<[UInt8]>()
            var names = KeyNames(raw)
            ByteWriter.withScratch(capacity: Key.bytesMax) { scratch in
                while true {
                    var writer = scratch
                    guard let key = names.next(into: &writer) else { return }
                    let bytes = Array(key)
                    guard seen.insert(bytes).inserted else { continue }
                    wanted.append(
                        Streams.RequestedTopic(
                            table: table, isKey: true, key: bytes, from: from,
                            wantsStates: wantsStates))
                }
            }
            return wanted
        }
    }
}
