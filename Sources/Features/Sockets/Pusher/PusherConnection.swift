import Accounts
import Buffers
import HTTPServer
import HookDelivery
import Keyspace
import Live
import Machine
import Monitoring
import Pools
import Pusher
import Safety
import ShardRuntime
import Storage
import Wire

/// A WebSocket that speaks Pusher's protocol. `PusherClient` decides, and this executes its actions
/// on the connection's stream. The stream has the node's own rights, and only topics of the table
/// `pusher`.
final class PusherConnection: StreamTranslator {
    /// So much of a client's state is part of what every connection costs.
    private static let freeBytes = 384
    /// The frames of 64 short replies.
    private static let unsentBytesMax = 16 << 10

    private let session: WebSocketSession
    private var client: PusherClient
    /// Nothing more is sent or read. The Close follows when the present delivery is over.
    private var isClosing = false
    /// The memory of the frames that were made for this client since its output was last empty.
    private var unsentBytes = 0
    private var held: HeldBytes?
    /// It has a place in `CacheReads`, where one stands for all its channels.
    private var awaitsCacheTurn = false

    private var connection: Connection { session.connection }
    /// nil once the connection has ended.
    private var stream: SubscriberID? {
        !isClosing && session.isActive ? connection.subscriber : nil
    }

    var userID: [UInt8]? { client.userID }
    var channels: [ChannelName] { client.channels }

    init(_ session: WebSocketSession, _ client: PusherClient) {
        self.session = session
        self.client = client
    }

    /// Opens the stream, and greets the client or refuses it.
    func open(refusing refusal: PusherClose?, on shard: inout Shard) {
        session.pusher = self
        let subscriber = Streams.SubscriberOptions(
            credential: Credential(caller: .nodeComponent(.pusher)),
            network: session.address.network)
        guard !shard.isLoading,
            openTranslatedStream(connection, options: subscriber, on: &shard)
        else {
            if !shard.isLoading {
                shard.recordRefusal(
                    connection, status: .serviceUnavailable, error: .noCapacityForStream)
            }
            return session.beginClose(.tryAgainLater, PusherClose.overCapacity.reason, on: &shard)
        }
        applyInput(on: &shard) { [refusal.map(PusherClient.Action.close) ?? $0.greeting] }
    }

    /// Whether the client must read its replies before the node reads on.
    /// `resumeAfterOutputDrained` resumes it.
    func hasUnreadReplies(on shard: inout Shard) -> Bool {
        shard.hasUnsentEvents(connection) && unsentBytes >= Self.unsentBytesMax
    }

    func receive(_ message: RawSpan, on shard: inout Shard) {
        let start = Clock.cycleCount()
        let nowMs = shard.turn.nowMs
        applyInput(on: &shard) { $0.receive(Array(message), at: nowMs) }
        shard.chargeTimeIfLong(
            "pusher", of: connection, since: start, to: .nobody, at: session.address)
    }

    // MARK: Events

    var sharingID: UInt64? { client.hasJoinedAll && !isClosing ? client.socket.rawValue : nil }

    func translateEvent(_ text: [UInt8], of key: [UInt8]) -> (text: [UInt8], except: UInt64)? {
        PusherClient.translateEvent(text, of: key).map { ($0.frame, $0.except?.rawValue ?? 0) }
    }

    func receiveEvent(_ text: [UInt8], of key: [UInt8], in shard: inout Shard) {
        applyInput(on: &shard) { $0.receiveEvent(text, of: key) }
    }

    func didSubscribe(to topic: [UInt8], isKey: Bool, in shard: inout Shard) {
        guard let key = ChannelKey(topic) else { return }
        applyInput(on: &shard) { client in
            guard case .member(let channel, _) = key else {
                return client.didStartListening(to: .messages(key))
            }
            return client.didStartListening(to: .members(channel))
        }
    }

    func beginResync() { client.beginMemberResync() }

    func didMissEvent(in shard: inout Shard) {
        applyInput(on: &shard) { _ in [.close(.missedEvents)] }
    }

    // MARK: Actions

    /// Gives the client an input, unless its connection has ended meanwhile.
    private func applyInput(
        on shard: inout Shard, _ input: (inout PusherClient) -> [PusherClient.Action]
    ) {
        guard let stream else { return }
        let tenant = client.tenant
        let actions = input(&client)
        // The client has shown a signature.
        if client.tenant != tenant {
            shard.setTenant(client.tenant, of: connection)
            held = nil
            let payer = shard.tenant(of: connection)
            shard[.subscribers].chargeTopics(of: stream, to: payer)
        }
        guard tryChargeMemory(on: &shard) else {
            return close(because: .overCapacity, stream: stream, on: &shard)
        }
        for action in actions where self.stream != nil { execute(action, for: stream, on: &shard) }
    }

    /// Counts the client's state as client memory. False: that, or its tenant's share, is used up.
    private func tryChargeMemory(on shard: inout Shard) -> Bool {
        let more = max(0, client.byteCount - Self.freeBytes) - (held?.count ?? 0)
        guard more > 0 else {
            if more < 0 { held?.shrink(by: -more) }
            return true
        }
        let memory =
            held ?? HeldBytes(countedIn: shard.clientMemory, keptBy: shard.tenant(of: connection))
        held = memory
        return memory.tryGrow(by: more)
    }

    private func execute(
        _ action: PusherClient.Action, for stream: SubscriberID, on shard: inout Shard
    ) {
        guard let table = PusherTable.tableNumber(on: &shard) else {
            return close(because: .overCapacity, stream: stream, on: &shard)
        }
        switch action {
        case .send(let text):
            if !shard.hasUnsentEvents(connection) { unsentBytes = 0 }
            guard let bytes = sendMessage(text, to: stream, on: &shard) else {
                return close(because: .missedEvents, stream: stream, on: &shard)
            }
            unsentBytes += bytes
        case .listen(let topic):
            var subscriber = Streams.SubscriberOptions()
            if case .messages = topic { subscriber.skipsInitial = true }
            guard
                StreamTopics.addTopics(
                    [Streams.RequestedTopic(topic, in: table)], to: stream, options: subscriber,
                    on: &shard)
            else {
                return close(because: .overCapacity, stream: stream, on: &shard)
            }
            CatchUps.sendRequests(for: stream, on: &shard)
        case .stopListening(let topic):
            // The topic may have had one of the stream's requests, which others wait for.
            if StreamTopics.removeTopic(
                Streams.RequestedTopic(topic, in: table), from: stream, on: &shard)
            {
                CatchUps.sendRequests(for: stream, on: &shard)
            }
        case .hold(let key, let value, let lingerMs):
            let presence = StreamPresence(
                at: RecordName(table: table, key: key.bytes),
                terms: .init(principal: .pusher, reach: .all, lingerMs: lingerMs, value: value))
            presence.begin(for: stream, on: &shard) {
                shard, refusal, isWanted in
                guard isWanted else { return }
                self.applyInput(on: &shard) { $0.didHoldPresence(key, isRefused: refusal != nil) }
            }
        case .release(let key):
            let name = RecordName(table: table, key: key.bytes)
            PresentClients.releasePresences(of: stream, on: &shard) { $0.name == name }
        case .readCache(let channel): readCacheInTurn(of: channel, on: &shard)
        case .publish(let channel, let event):
            PusherTable.submit(
                .publish, .events(channel), value: event.value, as: .pusherClient, on: &shard
            ) { shard, result in
                guard result.status == .accepted else {
                    return self.applyInput(on: &shard) { [$0.eventRefusal] }
                }
                shard.hooks.postPusherWebhook(.clientEvent(channel, event), for: self.client.tenant)
            }
        case .notify(let event): shard.hooks.postPusherWebhook(event, for: client.tenant)
        case .recordRefusal(let channel, let reason, let status):
            let topic = channel.map {
                TopicText.make(table: ChannelKey.table, key: $0, isKey: true)
            }
            shard.recordRefusal(connection, of: topic, status: status, because: reason)
        case .close(let reason): close(because: reason, stream: stream, on: &shard)
        }
    }

    private func close(because reason: PusherClose, stream: SubscriberID, on shard: inout Shard) {
        shard.recordForcedClose(of: connection, because: "\(reason.reason)")
        isClosing = true
        if let frame = reason.frame {
            _ = sendMessage(frame, to: stream, on: &shard)
        }
        shard.runLater(onShard: shard.shardIndex) { [session] shard in
            guard session.isActive else { return }
            session.beginClose(WebSocketCode(rawValue: reason.code), reason.reason, on: &shard)
        }
    }

    // MARK: Cache channels

    private func readCacheInTurn(of channel: ChannelName, on shard: inout Shard) {
        let tenant = shard.tenant(of: connection)
        let reads = shard[.routes].state(orMake: CacheReads.init)
        if reads.tryBegin(for: tenant) { return readCache(of: channel, for: tenant, on: &shard) }
        client.postponeCacheRead(of: channel)
        if !exchange(&awaitsCacheTurn, with: true) { reads.enqueue(self, for: tenant) }
    }

    private func readCache(of channel: ChannelName, for tenant: Tenant, on shard: inout Shard) {
        PusherTable.submit(.get, .cache(channel), on: &shard) { shard, result in
            shard.runInTurn(of: tenant) { shard in
                self.applyInput(on: &shard) { client in
                    guard result.status == .ok || result.status == .notFound else {
                        return [.close(.overCapacity)]
                    }
                    let record = result.status == .ok ? result.body : nil
                    return client.didReadCache(channel, record: record)
                }
                Self.readNextCache(for: tenant, on: &shard)
            }
        }
    }

    private static func readNextCache(for tenant: Tenant, on shard: inout Shard) {
        let reads = shard[.routes].state(orMake: CacheReads.init)
        while let next = reads.popNextOrEnd(for: tenant) {
            guard next.stream != nil, let channel = next.client.resumeCacheRead() else {
                next.awaitsCacheTurn = false
                continue
            }
            // More of its channels may wait.
            reads.enqueue(next, for: tenant)
            return next.readCache(of: channel, for: tenant, on: &shard)
        }
    }
}

extension WebSocketCode {
    /// The code that tells Pusher's SDKs when to come back.
    var forPusher: WebSocketCode {
        switch self {
        case .goingAway: WebSocketCode(rawValue: PusherClose.draining.code)
        case .tryAgainLater: WebSocketCode(rawValue: PusherClose.overCapacity.code)
        default: self
        }
    }
}

extension Streams.RequestedTopic {
    fileprivate init(_ topic: PusherClient.Topic, in table: TableNumber) {
        switch topic {
        case .messages(let key): self.init(table: table, isKey: true, key: key.bytes)
        case .members(let channel):
            self.init(table: table, isKey: false, key: ChannelKey.memberKeyPrefix(of: channel))
        }
    }
}
