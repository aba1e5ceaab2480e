import Storage
import Keyspace

/// Live updates: the changes that this shard publishes, and the subscribers on its connections.
struct Live: ~Copyable {
    var publisher: Publisher
    var subscribers: Subscribers
    /// The keys that each stream holds.
    var holds = SplitMap<[StreamHold]>()
    var forms = StreamForms()
    var feeds: Feeds? = nil
    var shedding: Shedding? = nil

    init(_ start: ShardStart, _ feed: borrowing ChangeFeed) {
        let hashing = KeyHash(seed: start.keyspace.seed)
        publisher = unsafe Publisher(feed, shards: start.state.pointee.shardCount)
        subscribers = Subscribers(
            hashing: hashing, origin: start.eventOrigin, streamsMax: start.slotCount,
            seed: start.keyspace.seed &+ UInt64(start.number))
    }
}
