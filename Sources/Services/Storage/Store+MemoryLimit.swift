public import Keyspace
public import Machine
import Safety
import Synchronization

/// Reports the memory limit to operators. One log line says that it is reached, another that there
/// is free memory again. In between, `/ready` and the metrics show the state.
extension Store {
    /// Counts this much memory outside the keyspace against its limit.
    @inlinable public mutating func setOutsideBytes(_ bytes: Int) { keyspace.outsideBytes = bytes }

    /// The merge of a committed record cannot be refused, so the memory limit is checked here.
    public mutating func mayGrow(by bytes: Int) -> Bool {
        let neededBytes = keyspace.canEvict ? 1 : bytes
        if keyspace.freeBytes >= neededBytes { return true }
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
        let limitMiB = limits.memoryBytesMax >> 20
        if counts.memoryLimitReached == 0 {
            counts.memoryLimitReached = 1
            sampled.untilMs = 0
            let isFirst = shared.shardsAtMemoryLimit.add(1, ordering: .relaxed).oldValue == 0
            if isFirst, keyspace.canEvict {
                let hint =
                    "least recently used records are evicted: a higher --max-memory keeps more"
                log.warn("memory limit reached", ("limit", "\(limitMiB)MiB"), ("hint", hint))
            }
        }
        updateRefusalOfWrites()
    }

    /// Call when the limit is reached or left, and when eviction may have begun or ceased to help.
    mutating func updateRefusalOfWrites() {
        let refuses = counts.memoryLimitReached != 0 && !keyspace.canEvict
        guard refuses != isRefusingWrites, !isDrafting else { return }
        isRefusingWrites = refuses
        let others = shared.shardsRefusingWrites.add(refuses ? 1 : -1, ordering: .relaxed).oldValue
        guard refuses, !hasLoggedRefusal else { return }
        hasLoggedRefusal = true
        renewSample(memoryBytes: keyspace.measureMemory().bytes)
        guard others == 0, let advice = memoryAdvice(for: .admin) else { return }
        log.warn(
            "memory limit reached", ("limit", "\(limits.memoryBytesMax >> 20)MiB"),
            ("hint", "Writes are refused. " + advice))
    }

    /// Clears the "memory limit reached" state when the refused write would fit and a further
    /// sixteenth of the limit is free. So a node that stays near its limit does not log this again
    /// and again.
    public mutating func clearMemoryLimitIfRecovered() {
        guard counts.memoryLimitReached != 0 else { return }
        defer { updateRefusalOfWrites() }
        let reserve = limits.memoryBytesMax / shardCount / 16
        guard keyspace.freeBytes >= memoryWantedBytes + reserve else { return }
        counts.memoryLimitReached = 0
        memoryWantedBytes = 0
        hasLoggedRefusal = false
        if shared.shardsAtMemoryLimit.subtract(1, ordering: .relaxed).newValue == 0 {
            log.info("below the memory limit again")
        }
    }
}
