import Keyspace
import Machine
import Synchronization

/// Reports the memory limit to operators. One log line says that it is reached, another that there
/// is room again. In between, `/ready` and the metrics show the state.
extension Shard {
    /// A write found no room: it was refused, or records were evicted for it. `bytes` is the room
    /// that it needed.
    @inline(never)
    mutating func reachMemoryLimit(for bytes: Int) {
        store.memoryWantedBytes = max(store.memoryWantedBytes, bytes)
        guard figures.tally.memoryLimitReached == 0 else { return }
        figures.tally.memoryLimitReached = 1
        guard unsafe state.pointee.shardsAtMemoryLimit.add(1, ordering: .relaxed).oldValue == 0
        else { return }
        let limit = ("limit", "\(settings.memoryBytesMax >> 20)MiB")
        if settings.evicts {
            log.warn(
                "memory limit reached", limit,
                ("hint", "records not used for long are evicted: a higher --max-memory keeps more"))
        } else {
            log.warn(
                "memory limit reached", limit,
                (
                    "hint",
                    "writes are refused: delete records, start with a higher --max-memory, or "
                        + "send CONFIG SET eviction lru"
                ))
        }
    }

    /// Clears the "memory limit reached" state when the refused write would fit and a further
    /// sixteenth of the limit is free. So a node that stays near its limit does not log this again
    /// and again.
    mutating func noteMemoryRoom() {
        guard figures.tally.memoryLimitReached != 0 else { return }
        let reserve = unsafe settings.memoryBytesMax / state.pointee.shardCount / 16
        guard store.keyspace.freeBytes >= store.memoryWantedBytes + reserve else { return }
        figures.tally.memoryLimitReached = 0
        store.memoryWantedBytes = 0
        if unsafe state.pointee.shardsAtMemoryLimit.subtract(1, ordering: .relaxed).newValue == 0 {
            log.info("below the memory limit again")
        }
    }
}
