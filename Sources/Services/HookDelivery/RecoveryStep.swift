import Hooks
import Keyspace
import Machine
public import Storage

/// One step of the scan for what a webhook has missed. Each webhook scans at the pace of its own
/// receiver, so one that fails holds up no other.
public struct RecoveryStep: Sendable {
    private static let triggersMax = 128

    public let shard: Int
    let hook: Hook
    let missed: MissedChanges
    let filter: HookFilter
    var cursor: UInt64
    var triggers: [HookTrigger] = []
    var isAtEnd = false

    /// Looks at a few more records of the shard. False: the step is over.
    public mutating func scanMore(in store: inout Store) -> Bool {
        guard store.hooked.filter === filter else { return false }
        let sinceMs = max(missed.sinceMs, hook.createdMs)
        var found: [HookedChange] = []
        isAtEnd = !store.scanForHookedChanges(&cursor, into: &found) { stamp, expiry, _ in
            (expiry ?? stamp).milliseconds >= sinceMs
        }
        for change in found {
            let trigger = store.hookTrigger(for: change)
            if missed.includes(trigger), hook.covers(trigger.subject) { triggers.append(trigger) }
        }
        if isAtEnd, !store.keyspace.hasAllTombstones(sinceMs: sinceMs) {
            problems.raise(
                .webhookStalled,
                "A webhook has fallen so far behind that it may have missed deletions.", source: 1,
                forMs: Problem.recentMs)
        }
        return !isAtEnd && triggers.count < Self.triggersMax
    }
}

extension HookService {
    /// Nobody knows the keys of changes that were missed before they were dispatched.
    func recordMissedForAllWebhooks(_ missed: MissedChanges, in store: inout Store) {
        let topics = exchange.backlogs.withLock { $0.webhooks.topics }
        for number in Set(topics.flatMap { indexes[0].hooks(withTopic: $0) }) {
            guard let stored = store.hook(number: number) else { continue }
            queue.recordMissed(
                missed, for: number, id: stored.id, hook: stored.hook, atMs: store.wallMs)
        }
    }

    /// One step runs at a time.
    public func beginRecoveryStep(in store: inout Store) -> RecoveryStep? {
        guard recovery == nil, !isHandingOver, let filter,
            let next = queue.nextRecovery(atMs: store.wallMs),
            let stored = store.hook(number: next.hook)
        else { return nil }
        recovery = next
        return RecoveryStep(
            shard: next.shard, hook: stored.hook, missed: next.missed, filter: filter,
            cursor: next.cursor)
    }

    public func finishRecoveryStep(_ step: RecoveryStep, in store: inout Store) {
        exchange.wakeService()
        guard step.filter === filter, let recovery = recovery.take(), queue.isStillNeeded(recovery),
            let stored = store.hook(number: recovery.hook)
        else { return }
        for trigger in step.triggers {
            queue.enqueueChange(
                trigger, for: stored.number, id: stored.id, hook: stored.hook, isRecovered: true,
                atMs: store.wallMs)
            seen.extend(toCover: trigger.stamp, expiry: trigger.expiry)
        }
        recovery.cursor = step.isAtEnd ? 0 : step.cursor
        if step.isAtEnd { recovery.shard += 1 }
        if recovery.shard == store.shardCount { queue.finishRecovery(recovery, atMs: store.wallMs) }
    }
}
