import Keyspace
import Machine
import RedisCommands
import Storage

/// A shard's wait for the events that are on their way to it when a drain begins.
struct LastEvents {
    /// A stalled disk or a long script must not keep listeners from reconnecting elsewhere.
    static let waitMsMax: UInt64 = 2000

    let untilMs: UInt64
    var awaitedShards: Int
}

/// A publisher can have its reply before the message has reached the shards of its listeners.
/// No node replays a message, so a drain waits for it before it ends their streams.
extension Shard {
    /// Whether all events from before the first call are in the queues of their topics.
    @inline(never)
    mutating func hasLastEvents() -> Bool {
        guard let wait = live.lastEvents else {
            if subscribers.count == 0, resp.channels.isEmpty { return true }
            askForLastEvents()
            return false
        }
        if wait.awaitedShards == 0, subscribers.queue.count == 0 { return true }
        guard turn.nowMs >= wait.untilMs else { return false }
        log.warn(
            "drain skips late events", ("shard", number),
            ("hint", "a shard or the disk is stalled, so listeners may miss the last messages"))
        return true
    }

    private mutating func askForLastEvents() {
        // The turn may have begun long ago.
        let untilMs = Clock.monotonicMs() + LastEvents.waitMsMax
        live.lastEvents = LastEvents(untilMs: untilMs, awaitedShards: nodeState.shardCount)
        after(ms: untilMs - turn.nowMs) { _ in }
        for shard in 0..<nodeState.shardCount {
            runLater(on: shard) { [asker = number] in
                $0.confirmEvents(through: $0.store.events.recent.lastSeq, to: asker)
            }
        }
    }

    /// The confirmation follows the events through the same mailbox.
    private mutating func confirmEvents(through seq: UInt64, to asker: Int) {
        if store.events.hasSubscribers, live.publisher.lastSeq(sentTo: asker) < seq {
            return runLater(on: number) { $0.confirmEvents(through: seq, to: asker) }
        }
        run(on: asker) { $0.live.lastEvents?.awaitedShards -= 1 }
    }
}
