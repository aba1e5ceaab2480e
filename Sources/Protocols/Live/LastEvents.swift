import Keyspace
import Machine
import ShardRuntime
import Storage

/// A shard's wait for the events that are on their way to it when a drain begins.
struct LastEvents {
    /// A stalled disk or a long script must not keep subscribers from reconnecting elsewhere.
    static let waitMsMax: UInt64 = 2000

    let untilMs: UInt64
    var awaitedShards: Int
}

/// A publisher can have its reply before the message has reached the shards of its subscribers.
/// No node replays a message, so a drain waits for it before it ends their streams.
extension LastEvents {
    /// Whether all events from before the first call are in the queues of their topics.
    @inline(never)
    static func hasReceivedFinalEvents(on shard: inout Shard) -> Bool {
        guard let wait = shard[.live].lastEvents else {
            if shard[.subscribers].count == 0,
                shard.commandServer?.hasSubscribers(in: shard.states) != true
            {
                return true
            }
            requestFinalEvents(on: &shard)
            return false
        }
        if wait.awaitedShards == 0, shard[.subscribers].queue.count == 0 { return true }
        guard shard.turn.nowMs >= wait.untilMs else { return false }
        shard.log.warn(
            "drain skips late events", ("shard", shard.shardIndex),
            ("hint", "a shard or the disk is stalled, so listeners may miss the last messages"))
        return true
    }

    private static func requestFinalEvents(on shard: inout Shard) {
        // The turn may have begun long ago.
        let untilMs = Clock.monotonicMs() + LastEvents.waitMsMax
        shard[.live].lastEvents = LastEvents(untilMs: untilMs, awaitedShards: shard.shardCount)
        shard.after(ms: untilMs - shard.turn.nowMs) { _ in }
        for index in 0..<shard.shardCount {
            shard.runLater(onShard: index) { [requester = shard.shardIndex] in
                confirmFinalEvents(through: $0.store.events.recent.lastSeq, to: requester, on: &$0)
            }
        }
    }

    /// The confirmation follows the events through the same mailbox.
    private static func confirmFinalEvents(
        through seq: UInt64, to requester: Int, on shard: inout Shard
    ) {
        if shard.store.events.hasSubscribers,
            shard[.live].publisher.lastSeq(sentTo: requester) < seq
        {
            return shard.scheduleRetry {
                confirmFinalEvents(through: seq, to: requester, on: &$0)
            }
        }
        shard.run(onShard: requester) { $0[.live].lastEvents?.awaitedShards -= 1 }
    }
}
