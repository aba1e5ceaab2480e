import Cluster
public import ShardRuntime

/// Tells listeners that the cluster fails them: their node is not fit to serve, or has missed messages.
public enum Interruptions {
    private static var visitedPerTurnMax: Int { 512 }
    private static var messagesWereLost: StaticString {
        "Published messages of another node were lost, and the client may have missed one"
    }

    // MARK: A node that is not fit to serve

    static func dismissListeners(on shard: inout Shard) {
        visit(shard.transport.connectionNumbers, on: &shard) {
            dismissListener($1, on: &$0)
        } then: { _ in
        }
    }

    /// A load balancer chooses another node only for a new connection. So an HTTP/2 connection has
    /// to end with its stream.
    public static func dismissCarrier(of connection: Connection, on shard: inout Shard) {
        if let carrier = shard.transport.parentConnection(of: connection) {
            shard.drainSession(carrier)
        }
    }

    private static func dismissListener(_ connection: Connection, on shard: inout Shard) {
        guard let why = shard.notReadyReason?.message else { return }
        switch (connection.session, connection.stream) {
        case (.resp, _): closeIfSubscribed(connection, because: why, on: &shard)
        case (.http, .produced) where shard.liveResponse(on: connection) == nil: break
        case (.handler, _) where shard.streamHandler(of: connection) == nil: break
        case (.handler, _), (.http, .events), (.http, .produced):
            shard.recordForcedClose(of: connection, because: "\(why)")
            dismissCarrier(of: connection, on: &shard)
            shard.drainSession(connection)
        default: break
        }
    }

    // MARK: Lost messages

    /// Nobody knows the topics of lost messages, so every listener may have missed them.
    static func reportMissed(_ counts: MessageCounts, on shard: inout Shard) {
        guard shard[.live].laterMissed == nil else {
            shard[.live].laterMissed?.add(counts)
            return
        }
        shard[.live].laterMissed = .zero
        visit(shard.transport.connectionNumbers, on: &shard) { shard, connection in
            if case .events(let stream) = connection.stream, counts.topics > 0 {
                reportMissed(UInt32(clamping: counts.topics), to: stream, on: &shard)
            }
            closeIfSubscribed(connection, because: messagesWereLost, on: &shard)
        } then: { shard in
            if let later = shard[.live].laterMissed.take(), later != .zero {
                reportMissed(later, on: &shard)
            }
        }
    }

    /// Whether a stream can miss messages. The entries of a log are stored, so its reader can't.
    static func takesMessages(_ stream: SubscriberID, on shard: inout Shard) -> Bool {
        let subscriber = shard[.subscribers][stream]
        return Int(subscriber.subscriptionCount) > subscriber.logs?.namedCount ?? 0
            && subscriber.logs?.dialect ?? .events == .events
            && subscriber.flags.isDisjoint(with: [.ended, .headWaits])
    }

    private static func reportMissed(
        _ count: UInt32, to stream: SubscriberID, on shard: inout Shard
    ) {
        guard takesMessages(stream, on: &shard) else { return }
        let subscriber = shard[.subscribers][stream]
        SlowSubscribers.recordLag(of: stream, because: messagesWereLost, on: &shard)
        shard[.subscribers][stream].skipped += min(count, .max - subscriber.skipped)
        shard[.subscribers][stream].flags.insert(.lagging)
        CatchUps.askNext(stream, on: &shard)
    }

    // MARK: All connections

    /// The Redis protocol has no other way to tell a subscriber.
    private static func closeIfSubscribed(
        _ connection: Connection, because reason: StaticString, on shard: inout Shard
    ) {
        guard shard.hasChannelSubscriptions(connection) else { return }
        shard.recordForcedClose(of: connection, because: "\(reason)")
        shard.close(connection)
    }

    /// Visits the open connections, over several turns if they are many.
    private static func visit(
        _ connections: Range<UInt32>, on shard: inout Shard,
        _ step: @escaping (inout Shard, Connection) -> Void,
        then finish: @escaping (inout Shard) -> Void
    ) {
        for index in connections.prefix(visitedPerTurnMax) {
            let connection = shard.transport.connection(index)
            if connection.state == .open { step(&shard, connection) }
        }
        let rest = connections.dropFirst(visitedPerTurnMax)
        guard !rest.isEmpty else { return finish(&shard) }
        shard.runLater(onShard: shard.shardIndex) { visit(rest, on: &$0, step, then: finish) }
    }
}
