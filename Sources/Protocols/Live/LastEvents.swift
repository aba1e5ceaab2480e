import Keyspace
import Machine
import ShardRuntime
import Storage

/// A shard's wait for the events that are on their way to it when a drain begins.
///
/// A publisher can have its reply before the message has reached the shards of its subscribers.
/// No node replays a message, so a drain waits for it before it ends their streams.
struct LastEvents {
    /// A stalled disk or a long script must not keep subscribers from reconnecting elsewhere.
    private static let waitMsMax: UInt64 = 2000

    /// nil: the wait has not begun.
    private var untilMs: UInt64?
    private var confirmedShards = 0

    /// Whether all events from before the first call are in the queues of their topics.
    @inline(never)
    static func hasReceivedFinalEvents(on shard: inout Shard) -> Bool {
        if let untilMs = shard[.live].lastEvents.untilMs {
            let isConfirmed = shard[.live].lastEvents.confirmedShards == shard.shardCount
            if isConfirmed, shard[.subscribers].arrivals.count == 0 { return true }
            guard shard.turn.nowMs >= untilMs else { return false }
            shard.log.warn(
                "drain skips late events", ("shard", shard.shardIndex),
                (
                    "hint",
                    "a shard or the disk is stalled, so subscribers may miss the last messages"
                ))
            return true
        }
        guard
            shard[.subscribers].count > 0
                || shard.commandServer?.hasSubscribers(in: shard.states) == true
        else { return true }
        // The turn may have begun long ago.
        let untilMs = Clock.monotonicMs() + waitMsMax
        shard[.live].lastEvents.untilMs = untilMs
        shard.after(ms: untilMs - shard.turn.nowMs) { _ in }
        for index in 0..<shard.shardCount {
            shard.runLater(onShard: index) { [requester = shard.shardIndex] in
                confirm(through: $0.store.events.recent.lastSeq, to: requester, on: &$0)
            }
        }
        return false
    }

    /// The confirmation follows the events through the same mailbox.
    private static func confirm(through seq: UInt64, to requester: Int, on shard: inout Shard) {
        if shard.store.events.hasSubscribers,
            shard[.live].publisher.lastSeq(sentTo: requester) < seq
        {
            return shard.scheduleRetry { confirm(through: seq, to: requester, on: &$0) }
        }
        shard.run(onShard: requester) { $0[.live].lastEvents.confirmedShards += 1 }
    }
}
