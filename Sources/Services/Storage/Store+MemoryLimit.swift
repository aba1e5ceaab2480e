public import Keyspace
public import Machine
import Safety
import Synchronization

/// Whether a shard is at its part of `--max-memory`, and what it has told the operator.
public struct MemoryLimit {
    enum Refusal: Equatable { case begins(isNews: Bool), ends }

    /// A sample is renewed after so long, or once the memory has changed by a 32nd of its limit.
    static var sampleLifeMs: UInt64 { 10_000 }

    public private(set) var isReached = false
    /// The free memory that the largest refused write needed.
    private var wantedBytes = 0
    /// The limit is reached, and eviction is off or finds nothing. The log says so only once.
    private var isRefusingWrites = false
    private var hasLoggedRefusal = false
    /// The keyspace's memory at the last sample for `LargestTables`, and when that sample ends.
    private var sampled: (bytes: Int, untilMs: UInt64) = (0, 0)

    var hasSample: Bool { sampled.bytes != 0 }

    /// A write has found no free memory. True: the limit was not reached until now.
    mutating func reach(neededBytes: Int) -> Bool {
        wantedBytes = max(wantedBytes, neededBytes)
        guard !isReached else { return false }
        isReached = true
        sampled.untilMs = 0
        return true
    }

    /// True: the refused write would fit, and a further sixteenth of the limit is free. So a node
    /// that stays near its limit does not report it again and again.
    mutating func recover(freeBytes: Int, limitBytes: Int) -> Bool {
        guard isReached, freeBytes >= wantedBytes + limitBytes / 16 else { return false }
        isReached = false
        wantedBytes = 0
        hasLoggedRefusal = false
        return true
    }

    /// nil: writes are refused or taken as before.
    mutating func reviewRefusal(canEvict: Bool) -> Refusal? {
        guard isRefusingWrites != (isReached && !canEvict) else { return nil }
        isRefusingWrites.toggle()
        guard isRefusingWrites else { return .ends }
        return .begins(isNews: !exchange(&hasLoggedRefusal, with: true))
    }

    /// nil: the last sample still holds. Otherwise, whether the shard is full enough to need one.
    mutating func renewSample(memoryBytes bytes: Int, limitBytes: Int, nowMs: UInt64) -> Bool? {
        guard limitBytes > 0,
            abs(bytes - sampled.bytes) >= limitBytes / 32 || nowMs >= sampled.untilMs
        else { return nil }
        let isNeeded = 2 * bytes > limitBytes || isReached
        sampled = (isNeeded ? bytes : 0, nowMs + Self.sampleLifeMs)
        return isNeeded
    }
}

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
        if limit == .quota { counts.ownerOverQuota = user }
        let name = owners.name(of: user.rawValue)
        limit.countRefusal(log) {
            user == .anonymous ? nil : String(decoding: name)
        }
    }

    /// A write found no free memory: it was refused, or records were evicted for it. `bytes` is the
    /// memory that it needed.
    @inline(never)
    mutating func reportMemoryLimit(neededBytes bytes: Int) {
        let limitMiB = limits.memoryBytesMax >> 20
        if memoryLimit.reach(neededBytes: bytes) {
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
        guard !isDrafting, let change = memoryLimit.reviewRefusal(canEvict: keyspace.canEvict)
        else { return }
        let others = shared.shardsRefusingWrites.add(change == .ends ? -1 : 1, ordering: .relaxed)
            .oldValue
        guard change == .begins(isNews: true) else { return }
        renewSample(memoryBytes: keyspace.measureMemory().bytes)
        guard others == 0, let advice = memoryAdvice(for: .admin) else { return }
        log.warn(
            "memory limit reached", ("limit", "\(limits.memoryBytesMax >> 20)MiB"),
            ("hint", "Writes are refused. " + advice))
    }

    public mutating func clearMemoryLimitIfRecovered() {
        guard memoryLimit.isReached else { return }
        defer { updateRefusalOfWrites() }
        guard
            memoryLimit.recover(
                freeBytes: keyspace.freeBytes, limitBytes: limits.memoryBytesMax / shardCount)
        else { return }
        if shared.shardsAtMemoryLimit.subtract(1, ordering: .relaxed).newValue == 0 {
            log.info("below the memory limit again")
        }
    }
}
