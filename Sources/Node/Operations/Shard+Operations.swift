import Files
import HTTPAPI
import Replication
import Storage
import Buffers
import Keyspace
import Machine
import Synchronization
import Wire

/// The routes for operators, `/metrics`, `/stats` and `/membership`, and the counting behind them.
///
/// A reply waits for no other shard: it contains the figures that the shards published last.
extension Shard {
    /// `GET /stats`
    mutating func replyStats(_ line: Line, _ shape: ReplyShape) {
        replyText(line, shape, "application/json", OperationsJSON(snapshot()).stats)
    }

    mutating func replyMembership(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let answer = OperationsJSON(snapshot())
        let text =
            asks(request, for: "map")
            ? answer.map : asks(request, for: "detail") ? answer.membersInDetail : answer.members
        replyText(line, shape, "application/json", text)
    }

    mutating func replyMetrics(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let form = unsafe MetricsForm(accept: request.field(.accept).map { unsafe Array($0) })
        let snapshot = snapshot()
        let text =
            switch form {
            case .json: OperationsJSON(snapshot).metrics
            case .prometheus: MetricsText.render(snapshot, openMetrics: false)
            case .openMetrics: MetricsText.render(snapshot, openMetrics: true)
            }
        replyText(line, shape, form.contentType, text, varies: true)
    }

    /// Sends a complete reply of any length, which caches must not store.
    private mutating func replyText(
        _ line: Line, _ shape: ReplyShape, _ contentType: StaticString, _ text: String,
        varies: Bool = false
    ) {
        var text = text
        var writer = beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", contentType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if varies { HTTPReplyHead.field("Vary", "Accept", into: &writer) }
        HTTPReplyHead.framing(.length(UInt64(text.utf8.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
        if shape.contains(.headOnly) { return }
        let isWhole = text.withUTF8 { unsafe append(line, UnsafeRawBufferPointer($0)) }
        if !isWhole { close(line) }
    }

    private func asks(_ request: borrowing Request, for name: StaticString) -> Bool {
        let all = unsafe request.bytes.bytes
        var items = request.queryItems
        while let item = items.next(in: all) {
            if all.slice(item.name).equals(name) { return all.slice(item.value).equals("1") }
        }
        return false
    }

    private mutating func snapshot() -> NodeSnapshot {
        // Other shards may have made tables since.
        store.registry.update(&store.tables)
        let count = unsafe state.pointee.shardCount
        var turns = [UInt64](repeating: 0, count: DurationBuckets.count)
        var requests = turns
        var slices = turns
        var pushes = turns
        var tallies: [ShardCounters] = []
        for shard in 0..<count {
            let metrics = unsafe state.pointee.metrics[shard]
            tallies.append(metrics.counters)
            metrics.addTurns(to: &turns)
            metrics.addRequests(to: &requests)
            metrics.addSlices(to: &slices)
            metrics.addPushes(to: &pushes)
        }
        return unsafe NodeSnapshot(
            facts: state.pointee.facts, nowMs: turn.wallMs,
            isDraining: acceptsNoMoreRequests, shards: tallies,
            tables: store.tables.count - Int(ReservedTable.count) - store.tables.ownSpaces,
            bodyBytes: state.pointee.bodyBytes.load(ordering: .relaxed),
            bodyBytesMax: settings.bodyBudgetBytes, blockBytes: BlockPool.blockBytes,
            blockPoolBytes: settings.blockPoolBytes,
            clientBytes: clientMemory.heldBytes,
            clientBytesMax: clientMemory.bytesMax,
            connectionsMax: settings.connectionsMax,
            journalBytes: store.durability.signals.pointee.journalBytes.load(ordering: .relaxed),
            memoryBytesMax: store.limits.memoryBytesMax,
            snapshots: store.durability.snapshotter?.metrics ?? Snapshotter.Metrics(),
            hooks: hooks.metrics.withLock { $0 },
            turns: turns, requests: requests, slices: slices,
            cluster: peers.exchange.view.withLock { $0 }, pushes: pushes, files: fileStore.metrics)
    }

    // MARK: Counting

    /// Publishes the turn's figures, at its end.
    ///
    /// The duration of a request is that of the turn that answered it, from the arrival of its
    /// batch of input to this call. So the clock is read once a turn, however many requests there
    /// were.
    mutating func publishMetrics() {
        let ns = Clock.monotonicNs() &- turn.startNs
        let all = metrics.counters.requests
        let requests = all &- metrics.timedRequests
        metrics.timedRequests = all
        metrics.counters.turnNs &+= ns
        metrics.counters.serviceNs &+= ns &* requests
        metrics.counters.connectionsOpen = UInt64(truncatingIfNeeded: transport.openCount)
        metrics.counters.blocksInUse = UInt64(truncatingIfNeeded: transport.pool.used)
        publishCounters()
        metrics.shown.countTurn(ns: ns, requests: requests)
    }

    @inline(__always)
    private mutating func publishCounters() {
        metrics.counters.keyspaceHits = store.counts.hits
        metrics.counters.keyspaceMisses = store.counts.misses
        metrics.counters.expired = store.counts.expired
        metrics.counters.evicted = store.counts.evicted
        metrics.counters.refusedForMemory = store.counts.refusedForMemory
        metrics.counters.memoryLimitReached = store.counts.memoryLimitReached
        metrics.shown.publish(&metrics.counters)
    }

    /// Counts the time that a turn has spent on a snapshot or a dump.
    mutating func countSlice(since startNs: UInt64) {
        let ns = Clock.monotonicNs() &- startNs
        metrics.shown.countSlice(ns: ns)
        metrics.counters.sliceNs &+= ns
    }

    /// Measures the keyspace before the replies to writes leave, so that clients find their own
    /// writes counted. Not called every turn, because the compiler copies the keyspace's struct to
    /// read it.
    mutating func measureKeyspace() {
        var own = store.ownSpaceKeys
        for table in 0..<ReservedTable.count { own += store.keyspace.count(of: table) }
        metrics.counters.keys = UInt64(truncatingIfNeeded: store.keyspace.count - own)
        metrics.counters.keyspaceBytes = UInt64(truncatingIfNeeded: store.keyspace.memoryBytes)
        store.noteMemoryRoom()
        metrics.counters.changes = store.keyspace.position
        metrics.counters.tombstones = UInt64(truncatingIfNeeded: store.keyspace.tombstoneEntries)
        publishCounters()
    }
}
