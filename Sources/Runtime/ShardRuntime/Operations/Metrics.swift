package import Monitoring

/// The counters of this shard, and the copy that other shards can read.
package struct Metrics {
    package var counters = ShardCounters()
    package let shown: ShardMetrics
    /// Requests whose duration has been counted.
    var timedRequests: UInt64 = 0
    /// Requests that may still be refused. Empty unless `--log-level` is `debug`.
    package var notes = LoggedRequests()
    var refusal = RefusalContext()
    var checks = ShardChecks()

    init(shown: ShardMetrics) { self.shown = shown }
}
