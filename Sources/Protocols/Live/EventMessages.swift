import Keyspace
import Safety
import ShardRuntime
import Storage

extension Message {
    /// A topic gets or loses a subscription on the sending shard. The topic's bytes follow.
    struct SubscriptionChange: MessageHead {
        static var kind: Kind { .subscribe }
        let kind = Self.kind
        let subscription: SubscriptionID
        let begins: Bool
        /// The shard has no other subscription of the topic.
        let isLast: Bool
        let isKey: Bool
        let table: TableNumber
        let byteCount: UInt32
        let hash: UInt64

        func topic(in message: MessageView) -> Topic {
            var body = message.body(after: self)
            return Topic(table, isKey: isKey, hash: hash, Array(body.read(count: byteCount)))
        }

        /// Tells the topic's shard which changes `sender` wants.
        func apply(to topic: Topic, from sender: Int, on shard: inout Shard) {
            let bit = sender % ShardSet.shardsMax
            guard begins else {
                shard.cancelMemoryWaits(of: subscription, from: sender)
                // If a shard shares its bit with another or with feeds, it stays set for them.
                let mayClear = isLast && shard.shardCount < ShardSet.shardsMax
                return shard.store.events.interest.removeSubscription(
                    topic, of: bit, isLast: mayClear, at: shard.turn.nowMs)
            }
            shard.store.events.beginRecording()
            shard.store.events.interest.addSubscription(
                topic, of: bit, after: shard.store.events.recent.lastSeq)
            guard sender != shard.shardIndex else { return }
            shard[.live].shared.subscriptionsInFlight.countReceived(by: shard.shardIndex)
        }
    }

    /// A change. Its key follows, then its text.
    struct Event: MessageHead {
        static var kind: Kind { .event }
        let kind = Self.kind
        let change: RecentChanges.Entry
    }

    /// The receiver was too far behind: it has lost changes of the sending shard.
    struct EventsLost: MessageHead {
        static var kind: Kind { .lost }
        let kind = Self.kind
    }
}
