public import Keyspace
public import Machine
import Safety
import Synchronization

/// Reports the memory limit to operators. One log line says that it is reached, another that there
/// is free memory again. In between, `/ready` and the metrics show the state.
extension Store {
    /// The merge of a committed record cannot be refused, so the memory limit is checked here.
    public mutating func mayGrow(by bytes: Int) -> Bool {
        if keyspace.freeBytes >= (limits.evicts ? 1 : bytes) { return true }
        counts.refusedForMemory &+= 1
        reportMemoryLimit(neededBytes: bytes)
        return false
    }

    /// Checks the quota for all writes of a command in advance, so that it does not fail halfway.
    public mutating func fitsQuota(keys: Int, bytes: Int, caller: Caller) -> Bool {
        let more = Quota.Amount(keys: keys, bytes: bytes)
        if limits.quota?.allowsGrowth(more, for: caller.principal, by: caller) ?? true {
            return true
        }
        countRefusal(at: .quota, of: caller.principal)
        return false
    }

    @inline(never)
    public mutating func countRefusal(at limit: UserLimit, of user: Principal) {
        if limit == .quota { ownerOverQuota = user }
        let name = owners.name(of: user.rawValue)
        limit.countRefusal(log) {
            user == .anonymous ? nil : String(decoding: name)
        }
    }

    /// A write found no free memory: it was refused, or records were evicted for it. `bytes` is the
    /// memory that it needed.
    @inline(never)
    mutating func reportMemoryLimit(neededBytes bytes: Int) {
        memoryWantedBytes = max(memoryWantedBytes, bytes)
        guard counts.memoryLimitReached == 0 else { return }
        counts.memoryLimitReached = 1
        guard shared.shardsAtMemoryLimit.add(1, ordering: .relaxed).oldValue == 0 else { return }
        let limit = ("limit", "\(limits.memoryBytesMax >> 20)MiB")
        if limits.evicts {
            log.warn(
                "memory limit reached", limit,
                (
                    "hint",
                    "least recently used records are evicted: a higher --max-memory keeps more"
                ))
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
    public mutating func clearMemoryLimitIfRecovered() {
        guard counts.memoryLimitReached != 0 else { return }
        let reserve = limits.memoryBytesMax / shardCount / 16
        guard keyspace.freeBytes >= memoryWantedBytes + reserve else { return }
        counts.memoryLimitReached = 0
        memoryWantedBytes = 0
        if shared.shardsAtMemoryLimit.subtract(1, ordering: .relaxed).newValue == 0 {
            log.info("below the memory limit again")
        }
    }
}
