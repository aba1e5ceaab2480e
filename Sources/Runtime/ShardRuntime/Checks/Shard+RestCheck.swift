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
    private static var restPatienceMs: UInt64 { 3000 }

    /// Whether the check is over. Until then the shard takes a turn each millisecond.
    @inline(never)
    mutating func hasRested() -> Bool {
        metrics.checks.wakeMs = nil
        if nodeState.checks.isRestChecked.load(ordering: .relaxed) { return true }
        let own = leftovers()
        let shard = number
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
        if metrics.checks.restDueMs == nil || isWorking {
            metrics.checks.restDueMs = nowMs + Self.restPatienceMs
        }
        if all.count < shardCount || !left.isEmpty,
            nowMs < metrics.checks.restDueMs ?? 0
        {
            metrics.checks.dueMs = .max
            metrics.checks.wakeMs = nowMs + 1
            return false
        }
        let isFirst = !nodeState.checks.isRestChecked.exchange(true, ordering: .relaxed)
        // A shard that has not looked yet may hold lasting memory.
        if isFirst, !left.isEmpty, all.count == shardCount {
            log.error(
                "not at rest",
                ("left", left.map { "\($0.kind):\($0.count)" }.joined(separator: ",")),
                ("hint", "no data is lost, but this is a bug: please report it"))
        }
        return true
    }

    private mutating func leftovers() -> Leftovers {
        // Caches are no leftovers.
        replyMemory.texts.dropUnused(nowMs: turn.nowMs)
        let ofCommands = commandServer?.leftovers(on: &self) ?? []
        let ofStreams = streamServer.leftovers(on: &self)
        var counts: [(kind: String, count: Int)] = []
        func note(_ kind: String, _ count: Int) { if count != 0 { counts.append((kind, count)) } }
        note("locks", transactions.locks.granted.count)
        note("lock_waiters", transactions.locks.waitingNumbers.count)
        note("writers", transactions.activeWriters)
        note("long_writers", transactions.longWriters)
        note("memory_waiters", transport.room.waiters.count)
        note("scheduled_work", scheduling.scheduler.count)
        note("tickets", mail.pending.count)
        note("slot_reservations", replySlots.count - mail.pending.count)
        for (kind, count) in ofCommands + ofStreams.counts { note(kind, count) }
        note("blocks", transport.pool.used)
        note("long_parts", transport.longLinks.count)
        // Flows between nodes serve many clients, and stay open.
        let flowBytes = peers.flows.open.values.reduce(0) { $0 + $1.heldBytes }
        return Leftovers(counts: counts, lastingBytes: ofStreams.lastingBytes + flowBytes)
    }
}
