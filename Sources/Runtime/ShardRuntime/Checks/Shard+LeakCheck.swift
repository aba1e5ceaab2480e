import Buffers
import Machine
import Pools
import Safety
import Storage
import Synchronization

/// At the end of a drain all clients have gone, so nothing may be left of their requests. What is
/// left is a bug of ours: the node logs it, and the tests' harnesses fail on that line.
extension Shard {
    /// How long messages in flight and abandoned commands get to end.
    private static var leakCheckTimeoutMs: UInt64 { 3000 }

    /// Whether the check is over. Until then the shard takes a turn each millisecond.
    @inline(never)
    mutating func pollLeakCheckIsDone() -> Bool {
        metrics.checks.wakeMs = nil
        if nodeState.checks.isLeakCheckDone.load(ordering: .relaxed) { return true }
        let own = countLeakedResources()
        let shard = shardIndex
        let all = nodeState.checks.leftovers.withLock { all in
            all[shard] = own
            return Array(all.values)
        }
        var left = all.flatMap(\.counts)
        let bytes = clientMemory.balanceBytes - all.reduce(0) { $0 + $1.lastingBytes }
        if bytes != 0 { left.append(("client_memory_bytes", bytes)) }
        // A request whose client has gone may still wait for a silent node, with its memory.
        if store.isInCluster, left.contains(where: { $0.kind == "tickets" }) { left = [] }
        let nowMs = Clock.monotonicMs()
        let isWorking = left.contains { $0.kind == "long_commands" || $0.kind == "scheduled_work" }
        if metrics.checks.leakCheckDueMs == nil || isWorking {
            metrics.checks.leakCheckDueMs = nowMs + Self.leakCheckTimeoutMs
        }
        if all.count < shardCount || !left.isEmpty,
            nowMs < metrics.checks.leakCheckDueMs ?? 0
        {
            metrics.checks.dueMs = .max
            metrics.checks.wakeMs = nowMs + 1
            return false
        }
        let isFirst = !nodeState.checks.isLeakCheckDone.exchange(true, ordering: .relaxed)
        // A shard that has not checked yet may hold lasting memory.
        if isFirst, !left.isEmpty, all.count == shardCount {
            log.error(
                "not at rest",
                ("left", left.map { "\($0.kind):\($0.count)" }.joined(separator: ",")),
                ("hint", "no data is lost, but this is a bug: please report it"))
        }
        return true
    }

    mutating func countLeakedResources() -> Leftovers {
        // Caches are not leaks.
        replyMemory.texts.dropUnused(nowMs: turn.nowMs)
        let ofCommands = commandServer?.countLeakedResources(on: &self) ?? []
        let ofStreams = streamServer.countLeakedResources(on: &self)
        var counts: [(kind: String, count: Int)] = []
        func record(_ kind: String, _ count: Int) { if count != 0 { counts.append((kind, count)) } }
        record("locks", transactions.locks.granted.count)
        record("lock_waiters", transactions.locks.waitingNumbers.count)
        record("writers", transactions.activeWriters)
        record("long_writers", transactions.longWriters)
        record("memory_waiters", transport.memoryQueue.count)
        record("scheduled_work", scheduling.scheduler.count)
        record("tickets", mail.pending.count)
        record("slot_reservations", replySlots.count - mail.pending.count)
        for (kind, count) in ofCommands + ofStreams.counts { record(kind, count) }
        record("blocks", transport.pool.used)
        record("long_parts", transport.longLinks.count)
        // Flows between nodes serve many clients, and stay open.
        let flowBytes = peers.flows.open.values.reduce(0) { $0 + $1.heldBytes }
        return Leftovers(counts: counts, lastingBytes: ofStreams.lastingBytes + flowBytes)
    }
}
