import Buffers
public import Files
public import Hooks
import Keyspace
public import Machine
public import Replication
public import Storage
import Synchronization

/// The metrics of all shards at about the same moment. No shard is stopped to read them.
public struct NodeSnapshot {
    let nodeInfo: NodeInfo
    let nowMs: Int64
    let shards: [ShardCounters]
    let tables: Int
    let clientBytes: Int
    let clientBytesMax: Int
    /// Bytes of the journal that no snapshot covers.
    let journalBytes: UInt64
    /// The memory limit of all shards together, from `--max-memory`.
    let memoryBytesMax: Int
    let snapshots: Snapshotter.Metrics
    let lastBackupS: Int
    let memory: MemoryCheck
    /// Counts for each of `DurationBuckets`, summed over all shards.
    let turns: [UInt64]
    let requests: [UInt64]
    /// The time that turns spent on snapshots and dumps.
    let slices: [UInt64]
    /// The time from a change to its delivery to the last subscriber of a shard.
    let pushes: [UInt64]

    // The caller adds what neither the shards' counters nor the store know.
    public var isDraining = false
    public var bodyBytes = 0
    public var bodyBytesMax = 0
    /// The size of each shard's pool.
    public var blockPoolBytes = 0
    public var connectionsMax = 0
    /// With the headers of TCP and TLS. nil: the node has no `--bandwidth`.
    public var bandwidth: (sentBytes: UInt64, bytesPerS: Int)?
    /// nil: the node has no CPU quota.
    public var quota: QuotaMetrics?
    /// In seconds since 1970. nil: the node has no certificate.
    public var certificateEndsS: Int64?
    public var hooks = HookMetrics()
    public var files = FileStore.Metrics()
    public var declared: [DeclaredMetric] = []
    /// nil: the node is not in a cluster.
    public var cluster: ClusterView?
    public var problems: [Problems.Entry] = []

    public init(
        _ nodeInfo: NodeInfo, metrics: [ShardMetrics], memory: MemoryCheck, store: inout Store
    ) {
        func histogram(_ add: (ShardMetrics, inout [UInt64]) -> Void) -> [UInt64] {
            metrics.reduce(into: Array(repeating: 0, count: DurationBuckets.count)) { add($1, &$0) }
        }
        self.nodeInfo = nodeInfo
        self.memory = memory
        nowMs = store.wallMs
        shards = metrics.map(\.counters)
        turns = histogram { $0.addTurnHistogram(to: &$1) }
        requests = histogram { $0.addRequestHistogram(to: &$1) }
        slices = histogram { $0.addSliceHistogram(to: &$1) }
        pushes = histogram { $0.addPushHistogram(to: &$1) }
        // Other shards may have made tables since.
        store.catalog.refresh()
        // Every node also has the table `pusher`.
        tables = store.tables.count - Int(ReservedTable.count) - 1 - store.tables.ownSpaces
        clientBytes = store.replyMemory.client.heldBytes
        clientBytesMax = store.replyMemory.client.bytesMax
        journalBytes = store.durability.signals.journalBytes.load(ordering: .relaxed)
        memoryBytesMax = store.limits.memoryBytesMax
        snapshots = store.durability.snapshotter?.metrics ?? Snapshotter.Metrics()
        lastBackupS = store.durability.lastBackup.timeS
    }

    func sum(_ value: (ShardCounters) -> UInt64) -> UInt64 {
        shards.reduce(0) { $0 &+ value($1) }
    }

    /// Why writes are refused: the worst reason that any shard has.
    var diskTrouble: DiskProblem? {
        DiskProblem(rawValue: shards.map(\.diskTrouble).max() ?? 0)
    }

    var blockPoolUsedBytes: UInt64 { sum(\.blocksInUse) &* UInt64(BlockPool.blockBytes) }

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
