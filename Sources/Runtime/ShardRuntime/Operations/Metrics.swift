package import Monitoring

/// The counters of this shard, and the copy that other shards can read.
package struct Metrics {
    package var counters = ShardCounters()
    package let published: ShardMetrics
    /// Requests whose duration has been counted.
    var timedRequests: UInt64 = 0
    /// Requests that may still be refused. Empty unless `--log-level` is `debug`.
    package var loggedRequests = LoggedRequests()
    var refusal = RefusalContext()
    var checks = ShardChecks()

    init(published: ShardMetrics) { self.published = published }
}
