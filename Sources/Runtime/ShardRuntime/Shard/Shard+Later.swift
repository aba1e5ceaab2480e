public import Keyspace
import Monitoring
import Safety
import Storage
import Synchronization

/// Work that goes on after some time, or after a commit. It allocates, so it is for cold paths.
extension Shard {
    /// Calls `step` after `ms` milliseconds, and never before this call has returned.
    public mutating func after(ms: UInt64, _ step: @escaping (inout Shard) -> Void) {
        mail.waits.add(step, atMs: turn.nowMs + ms)
    }

    /// Calls `step` when it may be able to go on: see `WaitList`. If it can't, it calls this again.
    public mutating func retry(_ step: @escaping (inout Shard) -> Void) {
        mail.waits.add(retry: step)
    }

    /// The same for work that each turn tries by itself, and that only needs the turn.
    package mutating func retryInLaterTurn() {
        if !mail.waits.hasRetries { retry { _ in } }
    }

    /// Looks for events in the turn so far. Input, output, a write and a wake-up are events.
    @inline(never)
    mutating func watchEvents() {
        let progress = metrics.counters.sentBytes &+ store.keyspace.position
        if exchange(&mail.seenProgress, with: progress) != progress || !turn.isIdle {
            mail.waits.noteEvent()
        }
        nodeState.isWaiting[number].store(true, ordering: .relaxed)
    }

    @inline(never)
    mutating func runWaitingSteps() {
        for step in mail.waits.takeDue(atMs: turn.nowMs) { step(&self) }
        if !mail.waits.hasRetries { nodeState.isWaiting[number].store(false, ordering: .relaxed) }
    }

    /// Calls `step` whenever another thread has woken the shard, for as long as it returns true.
    public mutating func watchWakeUps(_ step: @escaping (inout Shard) -> Bool) {
        mail.wakeWatchers.append(step)
    }

    @inline(never)
    mutating func runWakeWatchers() {
        let steps = mail.wakeWatchers
        mail.wakeWatchers = []
        for step in steps where step(&self) { mail.wakeWatchers.append(step) }
    }

    /// Calls `then` when this shard's writes so far may be revealed, or with false if they never may.
    public mutating func whenCommitted(
        _ position: CommitPosition? = nil, _ then: @escaping (inout Shard, Bool) -> Void
    ) {
        let position = position ?? store.keyspace.position
        if store.makeSafe(position) { return then(&self, true) }
        if unsafe store.journal?.unsafeValue.trouble == .failed { return then(&self, false) }
        retry { $0.whenCommitted(position, then) }
    }
}
