import Identity
import Pools

/// The deliveries of one hook. A hook with nothing pending and no error has no state.
final class HookState: Scheduled {
    /// A scan waits while this many of the deliveries that it has added are pending.
    private static let recoveredMax = 256
    /// So many scans may each be for one tenant. Then keys of one that always fail hold up no
    /// other.
    private static let recoveriesMax = 16
    /// So many deliveries become due in one step, which keeps a shard's turn short.
    private static let dueAtOnceMax = 1024

    let number: UInt64
    let id: [UInt8]
    let isPush: Bool
    let creator: Identifier
    let createdMs: Int64
    var putMs: Int64 = 0
    var waitMs: Int64 = 0
    var parallel = DeliveryQueue.inFlightPerHookMax
    var lane: Lane
    var deliveries = SubjectMap<PendingDelivery>()
    /// The deliveries that wait for their time.
    var waiting = Schedule<PendingDelivery>()
    /// Those that wait for their owner's turn. Its pool has the memory of all deliveries of a webhook.
    var due: FairQueue<PendingDelivery>
    /// Since when `due` has had deliveries.
    private(set) var collectedMs: Int64 = 0
    /// Since when each delivery of a webhook has been due. A retry does not change that.
    var ages = Schedule<Scheduled>()
    /// The numbers of the deliveries whose last attempt has failed.
    var failing: Set<UInt64> = []
    /// At most two for a tenant: one whose scan has begun, and one for what was missed since.
    var recoveries: [Recovery] = []
    /// The tenant of the scan that takes a step now.
    var scannedTenant: Tenant?
    /// The pending deliveries that scans have added, by the scan's tenant.
    var recoveredCounts: [Tenant?: Int] = [:]
    /// A scan has finished. The status must ask for it until what it has found is stored.
    var hasUnsavedFinds = false
    /// One of the deliveries that the host has taken last found no room. Later ones pile up behind
    /// it, so the status must ask for a scan until those are stored too.
    var hasLackedRoom = false
    var sendingCount = 0
    /// When a push hook has its whole burst again.
    var burstRefilledMs: Int64 = 0
    var status = HookStatus()
    var isClosed = false
    var isStored = false
    var isUnsaved = false

    init(_ number: UInt64, id: [UInt8], _ hook: Hook, lane: Lane) {
        self.number = number
        self.id = id
        self.lane = lane
        isPush = hook.isPush
        creator = hook.creator.user
        createdMs = hook.createdMs
        due = FairQueue(hook.isForPusher ? .pusherWebhooks : .hookQueue, capacity: 0)
    }

    var isStopped: Bool { status.stoppedPutMs != 0 }

    /// Since when a webhook's oldest change has been due.
    var dueSinceMs: Int64? {
        guard let recovery = recoveries.first else { return ages.first?.dueMs }
        return min(recovery.openedMs + waitMs, ages.first?.dueMs ?? .max)
    }

    /// The recovery whose scan has capacity to continue.
    var readyRecovery: Recovery? {
        let total = recoveredCounts.values.reduce(0, +)
        guard !isStopped, total < Self.recoveriesMax * Self.recoveredMax else { return nil }
        let ready = recoveries.enumerated().filter { index, recovery in
            recoveredCounts[recovery.tenant, default: 0] < Self.recoveredMax
                && !recoveries[..<index].contains { $0.missed.overlaps(recovery.missed) }
        }
        return ready.map(\.element).min { $0.dueMs < $1.dueMs }
    }

    /// Adds missed changes to scans that have not begun.
    func planRecovery(of missed: MissedChanges, atMs nowMs: Int64) {
        for tenant in missed.eachTenant {
            let part = MissedChanges(of: tenant, sinceMs: missed.sinceMs)
            let planned = recoveries.filter { !$0.hasBegun }
            let owner = recoveries.count < Self.recoveriesMax ? tenant : nil
            let known = planned.last { $0.tenant == tenant } ?? planned.last { $0.tenant == owner }
            let recovery = known ?? Recovery(of: number, for: owner, atMs: nowMs)
            if known == nil { recoveries.append(recovery) }
            recovery.add(part, atMs: nowMs)
        }
    }

    /// Schedules a new delivery. Entries of a log may first wait for a recovery.
    func enqueue(_ pending: PendingDelivery) {
        if pending.event.entries != nil, !pending.isRecovered,
            let recovery = recoveries.last(where: { $0.missed.includes(pending.tenant) })
        {
            waiting.set(pending, dueMs: nil)
            recovery.logs.append(pending)
        } else {
            waiting.set(pending, dueMs: pending.firstDueMs)
        }
    }

    func moveDueDeliveries(atMs nowMs: Int64) {
        for _ in 0..<Self.dueAtOnceMax {
            guard let pending = waiting.first, pending.dueMs <= nowMs else { return }
            waiting.set(pending, dueMs: nil)
            if due.isEmpty { collectedMs = pending.dueMs }
            pending.isDue = true
            due.enqueue(alreadyCounted: pending, for: pending.tenant)
        }
    }

    func takeDue() -> PendingDelivery? {
        let pending = due.popNext()
        pending?.isDue = false
        return pending
    }

    /// What is left of a delivery was not due before this time.
    func resetAge(of pending: PendingDelivery, dueSinceMs: Int64) {
        if let age = pending.age, !pending.isFinished {
            ages.set(age, dueMs: max(age.dueMs, dueSinceMs))
        }
    }

    func remove(_ pending: PendingDelivery) {
        deliveries[pending.subject] = nil
        waiting.set(pending, dueMs: nil)
        failing.remove(pending.number)
        if pending.isDue { due.removeAll(of: pending.tenant) { $0 === pending } }
        if let age = pending.age { ages.set(age, dueMs: nil) }
        if pending.isRecovered, let count = recoveredCounts[pending.scannedTenant] {
            recoveredCounts[pending.scannedTenant] = count > 1 ? count - 1 : nil
        }
    }

    /// What a full push hook drops: the oldest delivery of the owner who has most. A key's last
    /// request must end before it can be dropped, or its next could overtake it.
    var firstToDrop: PendingDelivery? {
        let idle = deliveries.values.filter { !$0.isSending }
        var weights: [Tenant: Int] = [:]
        for pending in idle { weights[pending.tenant, default: 0] += pending.event.requestCount }
        let heaviest = weights.values.max()
        return idle.lazy.filter { weights.count == 1 || weights[$0.tenant] == heaviest }
            .min { $0.number < $1.number }
    }
}

/// The hooks that share a receiver: all push hooks of one push service, or one webhook.
final class Lane: Scheduled {
    let name: [UInt8]
    let isPush: Bool
    var states = Schedule<HookState>()
    var stateCount = 0
    var sendingCount = 0

    init(_ name: [UInt8], isPush: Bool) {
        self.name = name
        self.isPush = isPush
    }
}
