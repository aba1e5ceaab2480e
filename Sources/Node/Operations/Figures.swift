import Keyspace

/// The counters of this shard, and the copy that other shards can read.
struct Figures {
    var tally = ShardTally()
    let shown: ShardFigures
    /// Requests whose duration has been counted.
    var timedRequests: UInt64 = 0
    /// Whether the keyspace figures are up to date, and the log position at which they were
    /// measured.
    var isMeasured = false
    var measuredPosition: CommitPosition = 0

    init(shown: ShardFigures) { self.shown = shown }
}
