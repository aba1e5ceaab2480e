import Files
import HookDelivery
import Keyspace
public import Machine
public import Monitoring
import Pools
import Replication
import Storage
import Synchronization

/// Collects the node's metrics, and publishes those of this shard.
extension Shard {
    /// The node's metrics, as the shards last published them.
    public mutating func metricsSnapshot() -> NodeSnapshot {
        var snapshot = NodeSnapshot(
            nodeState.info, metrics: nodeState.metrics,
            memory: nodeState.checks.memory.withLock { $0 }, store: &store)
        snapshot.isDraining = acceptsNoMoreRequests
        snapshot.bodyBytes = nodeState.bodies.withLock { $0.count }
        snapshot.bodyBytesMax = settings.bodyBudgetBytes
        snapshot.blockPoolBytes = settings.capacities.blockPoolBytes
        snapshot.connectionsMax = settings.connectionsMax
        snapshot.bandwidth = nodeState.bandwidth.map { ($0.sentBytes, $0.bytesPerS) }
        snapshot.quota = nodeState.quota.metrics
        snapshot.certificateEndsS = transport.certificates?.endsS
        snapshot.hooks = hooks.currentMetrics
        snapshot.files = fileStore.metrics
        snapshot.cluster = peers.exchange.view.withLock { $0 }
        snapshot.declared = nodeState.declaredMetrics
        return snapshot
    }

    /// The node's problems, up to the last turn of each shard.
    public var currentProblems: [Problems.Entry] {
        nodeState.problemCheck.checkForProblems()
        return problems.all
    }

    /// The node's recent metrics, up to now.
    public var metricsHistory: MetricsHistory {
        nodeState.sampleMetricsHistory()
        return nodeState.history.withLock { $0 }
    }

    // MARK: Counting

    /// Publishes the turn's metrics, at its end.
    ///
    /// The duration of a request is that of the turn that answered it, from the arrival of its
    /// batch of input to this call. So the clock is read once a turn, however many requests there
    /// were.
    mutating func publishMetrics() {
        let ns = Clock.monotonicNs() &- turn.startNs
        if ns > turnNsMax { reportSlowTurn() }
        if ns > Self.backedUpMs * 1_000_000 { extendSendDeadlines(byMs: ns / 1_000_000) }
        let all = metrics.counters.requests
        let requests = all &- metrics.timedRequests
        metrics.timedRequests = all
        metrics.counters.turnNs &+= ns
        metrics.counters.serviceNs &+= ns &* requests
        metrics.counters.connectionsOpen = UInt64(truncatingIfNeeded: transport.counts.openSockets)
        metrics.counters.blocksInUse = UInt64(truncatingIfNeeded: transport.pool.used)
        metrics.counters.oldestLock = oldestLock
        publishCounters()
        metrics.published.countTurn(ns: ns, requests: requests)
    }

    @inline(__always)
    mutating func publishCounters() {
        copyStoreCounts()
        metrics.published.publish(&metrics.counters)
    }

    @inline(__always)
    private mutating func copyStoreCounts() {
        metrics.counters.keyspaceHits = store.counts.hits
        metrics.counters.keyspaceMisses = store.counts.misses
        metrics.counters.expired = store.counts.expired
        metrics.counters.evicted = store.counts.evicted
        metrics.counters.lostEntries = store.counts.lostEntries
        metrics.counters.refusedForMemory = store.counts.refusedForMemory
        metrics.counters.memoryLimitReached = store.memoryLimit.isReached ? 1 : 0
    }

    /// Counts the time that a turn has spent on a snapshot or a dump.
    mutating func countSnapshotSlice(since startNs: UInt64) {
        let ns = Clock.monotonicNs() &- startNs
        metrics.published.countSlice(ns: ns)
        metrics.counters.sliceNs &+= ns
    }

    /// Measures the keyspace before the replies to writes leave, so that clients find their own
    /// writes counted.
    mutating func updateKeyspaceMetrics() {
        var own = 0
        for table in 0..<ReservedTable.count { own += store.keyspace.recordCount(of: table) }
        metrics.counters.keys = UInt64(truncatingIfNeeded: store.keyspace.count - own)
        metrics.counters.privateKeys = UInt64(truncatingIfNeeded: store.catalog.privateKeyCount)
        let memory = store.keyspace.measureMemory()
        let bytes = UInt64(truncatingIfNeeded: memory.bytes)
        if bytes < metrics.counters.keyspaceBytes {
            metrics.published.recordPeak(bytes: metrics.counters.keyspaceBytes)
        }
        metrics.counters.keyspaceBytes = bytes
        if shardIndex == 0 {
            peers.exchange.backlog.appliedBytes.store(memory.bytes * shardCount, ordering: .relaxed)
        }
        // Until a user is forgotten, they have a record and a number. Both count against `--max-memory`.
        let users = store.keyspace.recordCount(of: ReservedTable.owners)
        if users > 0, accounts.roundDueMs == nil { scheduleTimedRound() }
        let userBytes = users * OwnerNumbers.bytesOfUser
        store.setOutsideBytes(userBytes)
        let indexed =
            own - users - store.keyspace.recordCount(of: ReservedTable.logs)
            - store.keyspace.recordCount(of: ReservedTable.holds) + store.tables.count
        metrics.counters.indexBytes = UInt64(
            clamping: memory.heapBytes + userBytes + store.owners.spareBytes / shardCount + indexed
                * MemoryCheck.Allowance.indexEntry)
        store.clearMemoryLimitIfRecovered()
        store.sampleTableSizesIfNeeded(memoryBytes: memory.bytes)
        metrics.counters.changes = store.keyspace.position
        metrics.counters.tombstones = UInt64(truncatingIfNeeded: store.keyspace.tombstoneEntries)
        copyStoreCounts()
        metrics.published.publish(&metrics.counters, words: ShardCounters.keyspaceWords)
    }
}

extension NodeState {
    package func sampleMetricsHistory() {
        history.withLock { $0.add(.init(metrics.map(\.counters), atMs: Clock.wallMs())) }
    }
}
