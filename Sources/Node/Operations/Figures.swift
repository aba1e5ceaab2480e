import Keyspace

/// The counters of this shard, and the copy that other shards can read.
struct Figures {
    var tally = ShardTally()
    let shown: ShardFigures
    /// Requests whose duration has been counted.
    var timedRequests: UInt64 = 0

    init(shown: ShardFigures) { self.shown = shown }
}
