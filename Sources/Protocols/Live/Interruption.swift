package import Cluster
import ShardRuntime

/// A failure of the cluster that all subscribers must hear of.
enum Interruption {
    case notReady
    /// Nobody knows the topics of lost messages, so every subscriber may have missed them.
    case lostMessages(MessageCounts)

    private static var visitedPerTurnMax: Int { 512 }
    private static var messagesWereLost: StaticString {
        "Published messages of another node were lost, and the client may have missed one"
    }

    /// Visits the open connections, over several turns if they are many.
    func announce(to remaining: Range<UInt32>? = nil, on shard: inout Shard) {
        let connections = remaining ?? shard.transport.connectionNumbers
        for index in connections.prefix(Self.visitedPerTurnMax) {
            let connection = shard.transport.connection(index)
            guard connection.state == .open else { continue }
            switch self {
            case .notReady: disconnectSubscriber(connection, on: &shard)
            case .lostMessages(let counts): reportLoss(of: counts, to: connection, on: &shard)
            }
        }
        let rest = connections.dropFirst(Self.visitedPerTurnMax)
        if !rest.isEmpty {
            shard.runLater(onShard: shard.shardIndex) { announce(to: rest, on: &$0) }
        } else if case .lostMessages = self, let later = shard[.live].lossReports.finish() {
            Self.lostMessages(later).announce(on: &shard)
        }
    }

    private func disconnectSubscriber(_ connection: Connection, on shard: inout Shard) {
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

    private func reportLoss(
        of counts: MessageCounts, to connection: Connection, on shard: inout Shard
    ) {
        if case .events(let stream) = connection.stream, counts.topics > 0,
            shard[.subscribers][stream].receivesMessages
        {
            SlowSubscribers.recordLag(of: stream, because: Self.messagesWereLost, on: &shard)
            let count = UInt32(clamping: counts.topics)
            shard[.subscribers][stream].miss(count)
            CatchUps.sendRequests(for: stream, on: &shard)
        }
        closeIfSubscribed(connection, because: Self.messagesWereLost, on: &shard)
    }

    /// The Redis protocol has no other way to tell a subscriber.
    private func closeIfSubscribed(
        _ connection: Connection, because reason: StaticString, on shard: inout Shard
    ) {
        guard shard.hasChannelSubscriptions(connection) else { return }
        shard.recordForcedClose(of: connection, because: "\(reason)")
        shard.close(connection)
    }
}

/// Lets a shard report one loss of messages at a time. Further losses add up to the next report.
package struct LossReports {
    /// nil: no report is under way.
    private var later: MessageCounts?

    package init() {}

    /// True: the report begins now.
    package mutating func add(_ counts: MessageCounts) -> Bool {
        later?.add(counts)
        guard later == nil else { return false }
        later = .zero
        return true
    }

    /// Returns the report that begins now, if any.
    package mutating func finish() -> MessageCounts? {
        guard let next = later.take(), next != .zero else { return nil }
        later = .zero
        return next
    }
}
