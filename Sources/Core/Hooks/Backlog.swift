import Pools

/// Changes that wait to be dispatched to their hooks, each key once. The records' owners take
/// turns, so that one user's writes do not delay those of another.
public struct Backlog: Sendable {
    private struct Entry {
        var trigger: HookTrigger
        let period: Int
        let tenant: Tenant
    }

    /// The memory of a trigger, besides the bytes of its key.
    private static let triggerBytes = 320
    /// An announcement to all devices must not cost its owner more turns than this.
    private static let turnsOwedMax = 256
    /// Keeps `takeNext` short when very many owners owe turns.
    private static let skipsMax = 1024

    /// The topics of the hooks that this backlog serves.
    public var topics: Set<UInt64> = []
    private var queue = FairQueue<Subject>(.hookQueue, capacity: 0)
    private var triggers = SubjectMap<Entry>()
    /// How many turns each owner must let pass, because its last change had many hooks.
    private var turnsOwed: [Tenant: Int] = [:]
    public var missed = MissedChanges()
    /// What the present scan looks for; nil: all changes.
    public var sought: MissedChanges?
    private var period = 0
    /// How many triggers are from earlier periods, and whether the one that was taken last is.
    private var earlierCount = 0
    private var isTakenEarlier = false

    public init() {}

    public var count: Int { triggers.count }
    public var bytes: Int { queue.pool.count }

    /// Whether all triggers from before `beginPeriod` are dispatched. A trigger counts as
    /// dispatched once `takeNext` is called again.
    public var hasDispatchedEarlier: Bool { earlierCount == 0 && !isTakenEarlier }

    public mutating func beginPeriod() {
        period = period + 1
        earlierCount = triggers.count
        isTakenEarlier = true
    }

    public mutating func add(_ trigger: HookTrigger, bytesMax: Int = .max) {
        if trigger.isFromScan, sought?.includes(trigger) == false { return }
        if let earlier = triggers[trigger.subject]?.trigger {
            var merged = trigger
            merged.event = earlier.event
            merged.event.merge(trigger.event)
            merged.isFromScan = earlier.isFromScan && trigger.isFromScan
            merged.sinceMs = min(earlier.sinceMs, trigger.sinceMs)
            triggers[trigger.subject]?.trigger = merged
            return
        }
        let bytes = Self.triggerBytes + trigger.subject.text.count
        queue.pool.capacity = bytesMax
        if trigger.isFromScan {
            // A scan paces itself, and a refusal would only start it again.
            queue.pool.forceAcquire(bytes, for: trigger.tenant)
            queue.enqueue(alreadyCounted: trigger.subject, for: trigger.tenant)
        } else if !queue.tryEnqueue(trigger.subject, amount: bytes, for: trigger.tenant) {
            return missed.add(MissedChanges(of: trigger.tenant, sinceMs: trigger.sinceMs))
        }
        triggers[trigger.subject] = Entry(trigger: trigger, period: period, tenant: trigger.tenant)
    }

    public mutating func takeMissed() -> MissedChanges {
        defer { missed = MissedChanges() }
        return missed
    }

    /// Each hook of a change costs its owner a turn. Otherwise a user could put many hooks on her
    /// own keys, and get that many times the time of any other owner.
    public mutating func didDispatch(_ trigger: HookTrigger, toHooks count: Int) {
        guard count > 1, !queue.isEmpty else { return }
        turnsOwed[trigger.tenant] = min(count - 1, Self.turnsOwedMax)
    }

    private mutating func skipOwedTurns() {
        for _ in 0..<Self.skipsMax {
            guard queue.tenants.count > 1, let tenant = queue.tenants.first,
                let owed = turnsOwed[tenant]
            else { return }
            turnsOwed[tenant] = owed > 1 ? owed - 1 : nil
            queue.yieldTurn()
        }
    }

    public mutating func takeNext() -> HookTrigger? {
        isTakenEarlier = false
        skipOwedTurns()
        guard let subject = queue.popNext(), let entry = triggers.removeValue(forKey: subject)
        else {
            return nil
        }
        queue.pool.release(Self.triggerBytes + subject.text.count, from: entry.tenant)
        isTakenEarlier = entry.period != period
        if isTakenEarlier { earlierCount -= 1 }
        if queue.isEmpty {
            triggers = SubjectMap()
            turnsOwed = [:]
        }
        return entry.trigger
    }
}
