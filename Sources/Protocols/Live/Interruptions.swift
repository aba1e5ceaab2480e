import Cluster
import ShardRuntime

/// Notifies subscribers of a cluster failure: their node is not ready, or has missed messages.
enum Interruptions {
    private static var visitedPerTurnMax: Int { 512 }
    private static var messagesWereLost: StaticString {
        "Published messages of another node were lost, and the client may have missed one"
    }

    // MARK: A node that is not ready

    static func disconnectSubscribers(on shard: inout Shard) {
        forEachOpenConnection(in: shard.transport.connectionNumbers, on: &shard) {
            disconnectSubscriber($1, on: &$0)
        } then: { _ in
        }
    }

    private static func disconnectSubscriber(_ connection: Connection, on shard: inout Shard) {
        guard let reason = shard.notReadyReason?.message else { return }
        switch (connection.session, connection.stream) {
        case (.resp, _): closeIfSubscribed(connection, because: reason, on: &shard)
        case (.http, .produced) where shard.liveResponse(on: connection) == nil: break
        case (.handler, _) where shard.streamHandler(of: connection) == nil: break
        case (.handler, _), (.http, .events), (.http, .produced):
            shard.recordForcedClose(of: connection, because: "\(reason)")
            shard.drainParentSession(of: connection)
            shard.drainSession(connection)
        default: break
        }
    }

    // MARK: Lost messages

    /// Nobody knows the topics of lost messages, so every subscriber may have missed them.
    static func reportLostMessages(_ counts: MessageCounts, on shard: inout Shard) {
        guard shard[.live].laterMissed == nil else {
            shard[.live].laterMissed?.add(counts)
            return
        }
        shard[.live].laterMissed = .zero
        forEachOpenConnection(in: shard.transport.connectionNumbers, on: &shard) {
            shard, connection in
            if case .events(let stream) = connection.stream, counts.topics > 0 {
                reportLostMessages(UInt32(clamping: counts.topics), to: stream, on: &shard)
            }
            closeIfSubscribed(connection, because: messagesWereLost, on: &shard)
        } then: { shard in
            if let later = shard[.live].laterMissed.take(), later != .zero {
                reportLostMessages(later, on: &shard)
            }
        }
    }

    /// Whether a stream can miss messages. The entries of a log are stored, so its reader can't.
    static func receivesMessages(_ stream: SubscriberID, on shard: inout Shard) -> Bool {
        let subscriber = shard[.subscribers][stream]
        return Int(subscriber.subscriptionCount) > subscriber.logs?.namedCount ?? 0
            && subscriber.logs?.dialect ?? .events == .events
            && subscriber.flags.isDisjoint(with: [.ended, .headWaits])
    }

    private static func reportLostMessages(
        _ count: UInt32, to stream: SubscriberID, on shard: inout Shard
    ) {
        guard receivesMessages(stream, on: &shard) else { return }
        let subscriber = shard[.subscribers][stream]
        SlowSubscribers.recordLag(of: stream, because: messagesWereLost, on: &shard)
        shard[.subscribers][stream].skipped += min(count, .max - subscriber.skipped)
        shard[.subscribers][stream].flags.insert(.lagging)
        CatchUps.sendRequests(for: stream, on: &shard)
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
    private static func forEachOpenConnection(
        in connections: Range<UInt32>, on shard: inout Shard,
        _ step: @escaping (inout Shard, Connection) -> Void,
        then finish: @escaping (inout Shard) -> Void
    ) {
        for index in connections.prefix(visitedPerTurnMax) {
            let connection = shard.transport.connection(index)
            if connection.state == .open { step(&shard, connection) }
        }
        let rest = connections.dropFirst(visitedPerTurnMax)
        guard !rest.isEmpty else { return finish(&shard) }
        shard.runLater(onShard: shard.shardIndex) {
            forEachOpenConnection(in: rest, on: &$0, step, then: finish)
        }
    }
}
