import ShardRuntime
import Synchronization

/// A shard's progress in a long drain.
struct Shedding {
    var lastMs: UInt64
    /// Streams that are due to end. The fraction carries over to the next step.
    var due = 0.0
    /// The connections that were not visited yet.
    var connections: Range<UInt32>
    var isDone = false
}

/// A long drain ends streams at an even pace, so that their clients do not reconnect all at once.
extension Shedding {
    @inline(never)
    static func shedStreams(on shard: inout Shard) {
        var shedding =
            shard[.live].shedding
            ?? Shedding(lastMs: shard.turn.nowMs, connections: shard.transport.connectionNumbers)
        defer { shard[.live].shedding = shedding }
        guard !shedding.isDone, shard.turn.nowMs >= shedding.lastMs + ShardSettings.sheddingStepMs
        else { return }
        let untilMs = max(
            shard.turn.nowMs, shard.nodeState.shedUntilMs.load(ordering: .sequentiallyConsistent))
        let part = Double(shard.turn.nowMs - shedding.lastMs) / Double(untilMs - shedding.lastMs)
        shedding.lastMs = shard.turn.nowMs
        shedding.due += part * Double(shard[.subscribers].count)
        while let number = shedding.connections.first {
            if hasOpenStream(shard.transport.connection(number)) {
                guard shedding.due >= 1 else { return }
                shedding.due -= 1
                shard.drainSession(shard.transport.connection(number))
            }
            shedding.connections.removeFirst()
        }
        shedding.isDone = true
        shard.nodeState.shardsShed.add(1, ordering: .relaxed)
    }

    private static func hasOpenStream(_ connection: Connection) -> Bool {
        guard connection.state == .open, !connection.flags.contains(.closeAfterReply) else {
            return false
        }
        if case .events = connection.stream { return true }
        return false
    }
}
