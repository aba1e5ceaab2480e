import ShardRuntime
import Synchronization

/// A long drain ends streams at an even pace, so that their clients do not reconnect all at once.
package struct Shedding {
    package enum Step: Equatable {
        case end(connection: UInt32)
        case wait
        /// The last connection was visited just now.
        case done
    }

    private var lastMs: UInt64?
    /// Streams that are due to end. The fraction carries over to the next step.
    private var due = 0.0
    /// The connections that were not visited yet. nil: the drain has not begun, or is done.
    private var connections: Range<UInt32>?

    package init() {}

    /// Makes as many `streams` due as the time since the last call demands. False: it is too early.
    package mutating func advance(
        streams: Int, among all: Range<UInt32>, until untilMs: UInt64, at nowMs: UInt64
    ) -> Bool {
        guard let lastMs else {
            (lastMs, connections) = (nowMs, all)
            return false
        }
        guard nowMs >= lastMs + ShardSettings.sheddingStepMs else { return false }
        due += Double(nowMs - lastMs) / Double(max(nowMs, untilMs) - lastMs) * Double(streams)
        self.lastMs = nowMs
        return true
    }

    package mutating func next(hasStream: (UInt32) -> Bool) -> Step {
        guard let rest = connections else { return .wait }
        guard let number = rest.first(where: hasStream) else {
            connections = nil
            return .done
        }
        connections = number..<rest.upperBound
        guard due >= 1 else { return .wait }
        due -= 1
        connections?.removeFirst()
        return .end(connection: number)
    }

    @inline(never)
    static func shedStreams(on shard: inout Shard) {
        let untilMs = shard.nodeState.shedUntilMs.load(ordering: .sequentiallyConsistent)
        var isDue = shard[.live].shedding.advance(
            streams: shard[.subscribers].count, among: shard.transport.connectionNumbers,
            until: untilMs, at: shard.turn.nowMs)
        while isDue {
            switch shard.states[.live].shedding.next(hasStream: {
                hasOpenStream(shard.transport.connection($0))
            }) {
            case .end(let number): shard.drainSession(shard.transport.connection(number))
            case .done: shard.nodeState.shardsShed.add(1, ordering: .relaxed)
            case .wait: isDue = false
            }
        }
    }

    private static func hasOpenStream(_ connection: Connection) -> Bool {
        guard case .events = connection.stream else { return false }
        return connection.state == .open && !connection.flags.contains(.closeAfterReply)
    }
}
