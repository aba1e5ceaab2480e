import Keyspace
import Safety
import Synchronization

/// Counts the new subscriptions that are still in the mail to the shards of their topics.
///
/// A stream's head does not wait for that mail, so a publisher can overtake it. Until the mail has
/// arrived, the topic's shard sends its messages to all shards, and each finds its own subscribers.
struct SubscriptionsInFlight: @unchecked Sendable {
    private let counts: ImmortalArray<Atomic<Int>>
    private var allShards = ShardSet()

    init(shardCount: Int) {
        counts = ImmortalArray(count: shardCount) { _ in Atomic(0) }
        for shard in 0..<min(shardCount, ShardSet.shardsMax) { allShards.insert(shard) }
    }

    func countSent(to shard: Int) { counts[shard].add(1, ordering: .releasing) }

    func countReceived(by shard: Int) { counts[shard].subtract(1, ordering: .relaxed) }

    /// The shards that may have subscribers of which `shard` does not know yet.
    func shardsWithUnknownSubscribers(for shard: Int) -> ShardSet {
        counts[shard].load(ordering: .acquiring) > 0 ? allShards : ShardSet()
    }
}
