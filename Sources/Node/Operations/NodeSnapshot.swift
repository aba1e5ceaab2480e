import Files
import Replication
import Storage

/// The figures of all shards at about the same moment. No shard is stopped to read them.
struct NodeSnapshot {
    var facts: NodeFacts
    var nowMs: Int64
    var isDraining: Bool
    var shards: [ShardCounters]
    var tables: Int
    var bodyBytes: Int
    var bodyBytesMax: Int
    var blockBytes: Int
    var blockPoolBytes: Int
    var clientBytes: Int
    var clientBytesMax: Int
    var connectionsMax: Int
    /// Bytes of log that no snapshot covers.
    var journalBytes: UInt64
    /// The memory limit of all shards together, from `--max-memory`.
    var memoryBytesMax: Int
    var snapshots: Snapshotter.Metrics
    var hooks = HookMetrics()
    /// Counts for each of `DurationBuckets`, summed over all shards.
    var turns: [UInt64]
    var requests: [UInt64]
    /// The time that turns spent on snapshots and dumps.
    var slices: [UInt64]
    /// nil: the node is not in a cluster.
    var cluster: ClusterView?
    /// The time from a change to its delivery to the last subscriber of a shard.
    var pushes: [UInt64]
    var files = FileStore.Metrics()

    func sum(_ value: (ShardCounters) -> UInt64) -> UInt64 {
        shards.reduce(0) { $0 &+ value($1) }
    }

    /// Why writes are refused: the worst reason that any shard has.
    var diskTrouble: DiskTrouble? {
        DiskTrouble(rawValue: shards.map(\.diskTrouble).max() ?? 0)
    }

    /// Requests whose turn has ended, so that their durations are known.
    var timedRequests: UInt64 { requests.reduce(0, &+) }

    var averagePushNs: UInt64 {
        let count = pushes.reduce(0, &+)
        return count == 0 ? 0 : sum(\.pushNs) / count
    }

    var averageServiceNs: UInt64 {
        let count = timedRequests
        return count == 0 ? 0 : sum(\.serviceNs) / count
    }
}
