import Hooks
import Keyspace
import Machine
public import Storage

/// One step of the scan for what a webhook has missed. Each webhook scans at the pace of its own
/// receiver, so one that fails holds up no other.
public struct RecoveryStep: Sendable {
    private static let notesMax = 128

    public let shard: Int
    let hook: Hook
    let missed: MissedChanges
    let filter: HookFilter
    var cursor: UInt64
    var notes: [HookNote] = []
    var isAtEnd = false

    /// Looks at a few more records of the shard. False: the step is over.
    public mutating func advance(_ store: inout Store) -> Bool {
        guard store.hooked.filter === filter else { return false }
        let sinceMs = max(missed.sinceMs, hook.createdMs)
        var found: [HookedChange] = []
        isAtEnd = !store.scanForHookedChanges(&cursor, into: &found) { stamp, expiry, _ in
            (expiry ?? stamp).milliseconds >= sinceMs
        }
        for change in found {
            let note = store.note(of: change)
            if missed.includes(note), hook.covers(note.subject) { notes.append(note) }
        }
        if isAtEnd, !store.isInCluster, !store.keyspace.hasAllTombstones(sinceMs: sinceMs) {
            problems.raise(
                .webhookStalled,
                "A webhook has fallen so far behind that it may have missed deletions.", source: 1,
                forMs: Problem.recentMs)
        }
        return !isAtEnd && notes.count < Self.notesMax
    }
}

extension HookService {
    /// Nobody knows the keys of changes that were missed before they were dealt out.
    func tellWebhooks(of missed: MissedChanges, _ store: inout Store) {
        let topics = exchange.backlogs.withLock { $0.webhooks.topics }
        for number in Set(topics.flatMap { indexes[0].hooks(of: $0) }) {
            guard let stored = store.hook(number: number) else { continue }
            queue.miss(missed, for: number, id: stored.id, stored.hook, atMs: store.wallMs)
        }
    }

    /// One step runs at a time.
    public func beginRecoveryStep(_ store: inout Store) -> RecoveryStep? {
        guard recovery == nil, !isHandingOver, let filter,
            let next = queue.nextRecovery(atMs: store.wallMs),
            let stored = store.hook(number: next.hook)
        else { return nil }
        recovery = next
        return RecoveryStep(
            shard: next.shard, hook: stored.hook, missed: next.missed, filter: filter,
            cursor: next.cursor)
    }

    public func finish(_ step: RecoveryStep, _ store: inout Store) {
        exchange.call()
        guard step.filter === filter, let recovery = recovery.take(), queue.needs(recovery),
            let stored = store.hook(number: recovery.hook)
        else { return }
        for note in step.notes {
            queue.note(
                note, for: stored.number, id: stored.id, stored.hook, isRecovered: true,
                atMs: store.wallMs)
            seen.cover(note.stamp, expiry: note.expiry)
        }
        recovery.cursor = step.isAtEnd ? 0 : step.cursor
        if step.isAtEnd { recovery.shard += 1 }
        if recovery.shard == store.shardCount { queue.finish(recovery, atMs: store.wallMs) }
    }
}
