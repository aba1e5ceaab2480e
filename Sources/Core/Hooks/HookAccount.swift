import Identity
import Pools

/// The deliveries of one hook. A hook with nothing pending and no error has no account.
final class HookAccount: Scheduled {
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
    let maker: Identifier
    let createdMs: Int64
    var putMs: Int64 = 0
    var waitMs: Int64 = 0
    var parallel = DeliveryQueue.ofHookMax
    var lane: Lane
    var deliveries: [Subject: PendingDelivery] = [:]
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
    var scannedPayer: Tenant?
    /// The pending deliveries that scans have added, by the scan's tenant.
    var recoveredCounts: [Tenant?: Int] = [:]
    /// A scan has finished. The status must ask for it until what it has found is stored.
    var hasUnsavedFinds = false
    var sendingCount = 0
    /// When a push hook has its whole burst again.
    var restedMs: Int64 = 0
    var status = HookStatus()
    var isClosed = false
    var isStored = false
    var isUnsaved = false

    init(_ number: UInt64, id: [UInt8], _ hook: Hook, lane: Lane) {
        self.number = number
        self.id = id
        self.lane = lane
        isPush = hook.isPush
        maker = hook.maker.user
        createdMs = hook.createdMs
        due = FairQueue(hook.isForPusher ? .pusherWebhooks : .hookQueue, capacity: 0)
    }

    var isStopped: Bool { status.stoppedPutMs != 0 }

    /// Since when a webhook's oldest change has been due.
    var dueSinceMs: Int64? {
        guard let recovery = recoveries.first else { return ages.first?.dueMs }
        return min(recovery.openedMs + waitMs, ages.first?.dueMs ?? .max)
    }

    /// The recovery whose scan has room to go on.
    var readyRecovery: Recovery? {
        let total = recoveredCounts.values.reduce(0, +)
        guard !isStopped, total < Self.recoveriesMax * Self.recoveredMax else { return nil }
        let ready = recoveries.enumerated().filter { place, recovery in
            recoveredCounts[recovery.payer, default: 0] < Self.recoveredMax
                && !recoveries[..<place].contains { $0.missed.overlaps(recovery.missed) }
        }
        return ready.map(\.element).min { $0.dueMs < $1.dueMs }
    }

    /// Adds missed changes to scans that have not begun.
    func recover(_ missed: MissedChanges, atMs nowMs: Int64) {
        for payer in missed.eachPayer {
            let part = MissedChanges(of: payer, sinceMs: missed.sinceMs)
            let planned = recoveries.filter { !$0.hasBegun }
            let owner = recoveries.count < Self.recoveriesMax ? payer : nil
            let known = planned.last { $0.payer == payer } ?? planned.last { $0.payer == owner }
            let recovery = known ?? Recovery(of: number, for: owner, atMs: nowMs)
            if known == nil { recoveries.append(recovery) }
            recovery.add(part, atMs: nowMs)
        }
    }

    /// Gives a new delivery its place.
    func enqueue(_ pending: PendingDelivery) {
        if pending.event.entries != nil, !pending.isRecovered,
            let recovery = recoveries.last(where: { $0.missed.includes(pending.payer) })
        {
            waiting.set(pending, dueMs: nil)
            recovery.logs.append(pending)
        } else {
            waiting.set(pending, dueMs: pending.firstDueMs)
        }
    }

    func collectDue(atMs nowMs: Int64) {
        for _ in 0..<Self.dueAtOnceMax {
            guard let pending = waiting.first, pending.dueMs <= nowMs else { return }
            waiting.set(pending, dueMs: nil)
            if due.isEmpty { collectedMs = pending.dueMs }
            pending.isDue = true
            due.enqueue(alreadyCounted: pending, for: pending.payer)
        }
    }

    func takeDue() -> PendingDelivery? {
        let pending = due.popNext()
        pending?.isDue = false
        return pending
    }

    /// What is left of a delivery was not due before this time.
    func renew(_ pending: PendingDelivery, dueSinceMs: Int64) {
        if let age = pending.age, !pending.isSettled {
            ages.set(age, dueMs: max(age.dueMs, dueSinceMs))
        }
    }

    func remove(_ pending: PendingDelivery) {
        deliveries[pending.subject] = nil
        waiting.set(pending, dueMs: nil)
        failing.remove(pending.number)
        if pending.isDue { due.removeAll(of: pending.payer) { $0 === pending } }
        if let age = pending.age { ages.set(age, dueMs: nil) }
        if pending.isRecovered, let count = recoveredCounts[pending.scannedPayer] {
            recoveredCounts[pending.scannedPayer] = count > 1 ? count - 1 : nil
        }
    }

    /// What a full push hook drops: the oldest delivery of the owner who has most. A key's last
    /// request must end before it can be dropped, or its next could overtake it.
    var firstToDrop: PendingDelivery? {
        let idle = deliveries.values.filter { !$0.isSending }
        var weights: [Tenant: Int] = [:]
        for pending in idle { weights[pending.payer, default: 0] += pending.event.weight }
        let most = weights.values.max()
        return idle.lazy.filter { weights.count == 1 || weights[$0.payer] == most }
            .min { $0.number < $1.number }
    }
}

/// The hooks that share a receiver: all push hooks of one push service, or one webhook.
final class Lane: Scheduled {
    let name: [UInt8]
    let isPush: Bool
    var accounts = Schedule<HookAccount>()
    var accountCount = 0
    var sendingCount = 0

    init(_ name: [UInt8], isPush: Bool) {
        self.name = name
        self.isPush = isPush
    }
}
