import Cluster
import Safety

/// Tells listeners that the cluster fails them: their node is not fit to serve, or has missed messages.
extension Shard {
    private static var visitedPerTurnMax: Int { 512 }
    private static var messagesWereLost: StaticString {
        "Published messages of another node were lost, and the client may have missed one"
    }

    // MARK: A node that is not fit to serve

    mutating func dismissListeners() {
        visit(transport.connectionNumbers) {
            $0.dismissListener($1)
        } then: { _ in
        }
    }

    /// A load balancer chooses another node only for a new connection. So an HTTP/2 connection has
    /// to end with its stream.
    public mutating func dismissCarrier(of connection: Connection) {
        if let carrier = transport.carrier(of: connection) { drainSession(carrier) }
    }

    private mutating func dismissListener(_ connection: Connection) {
        guard let why = unfitness?.message else { return }
        switch (connection.session, connection.stream) {
        case (.resp, _): closeIfSubscribed(connection, because: why)
        case (.http, .produced) where liveResponse(on: connection) == nil: break
        case (.handler, _) where streamHandler(of: connection) == nil: break
        case (.handler, _), (.http, .events), (.http, .produced):
            recordEnding(connection, because: "\(why)")
            dismissCarrier(of: connection)
            drainSession(connection)
        default: break
        }
    }

    // MARK: Lost messages

    /// Nobody knows the topics of lost messages, so every listener may have missed them.
    mutating func reportMissed(_ counts: MessageCounts) {
        guard live.laterMissed == nil else {
            live.laterMissed?.add(counts)
            return
        }
        live.laterMissed = .zero
        visit(transport.connectionNumbers) { shard, connection in
            if case .events(let stream) = connection.stream, counts.topics > 0 {
                shard.reportMissed(UInt32(clamping: counts.topics), to: stream)
            }
            shard.closeIfSubscribed(connection, because: Self.messagesWereLost)
        } then: { shard in
            if let later = shard.live.laterMissed.take(), later != .zero {
                shard.reportMissed(later)
            }
        }
    }

    /// Whether a stream can miss messages. The entries of a log are stored, so its reader can't.
    mutating func takesMessages(_ stream: SubscriberID) -> Bool {
        let subscriber = subscribers[stream]
        return Int(subscriber.subscriptionCount) > subscriber.logs?.namedCount ?? 0
            && subscriber.logs?.dialect ?? .events == .events
            && subscriber.flags.isDisjoint(with: [.ended, .headWaits])
    }

    private mutating func reportMissed(_ count: UInt32, to stream: SubscriberID) {
        guard takesMessages(stream) else { return }
        let subscriber = subscribers[stream]
        recordLag(of: stream, because: Self.messagesWereLost)
        subscribers[stream].skipped += min(count, .max - subscriber.skipped)
        subscribers[stream].flags.insert(.lagging)
        askNext(stream)
    }

    // MARK: All connections

    /// The Redis protocol has no other way to tell a subscriber.
    private mutating func closeIfSubscribed(_ connection: Connection, because reason: StaticString)
    {
        guard let session = connection.resp, sessions[session].isSubscribed else { return }
        recordEnding(connection, because: "\(reason)")
        close(connection)
    }

    /// Visits the open connections, over several turns if they are many.
    private mutating func visit(
        _ connections: Range<UInt32>, _ step: @escaping (inout Shard, Connection) -> Void,
        then finish: @escaping (inout Shard) -> Void
    ) {
        for index in connections.prefix(Self.visitedPerTurnMax) {
            let connection = transport.connection(index)
            if connection.state == .open { step(&self, connection) }
        }
        let rest = connections.dropFirst(Self.visitedPerTurnMax)
        guard !rest.isEmpty else { return finish(&self) }
        runLater(on: number) { $0.visit(rest, step, then: finish) }
    }
}
