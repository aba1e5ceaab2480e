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

    /// The same for work that each turn tries by itself. It needs only the turn, so its step is empty.
    package mutating func retryInLaterTurn() {
        if !mail.waits.hasRetries { retry { _ in } }
    }

    /// Ends the pause of the steps that wait: something has happened that `watchEvents` can't see.
    package mutating func noteEvent() { mail.waits.noteEvent() }

    /// Looks for events in the turn so far. Input, output, a write and a wake-up are events.
    @inline(never)
    mutating func watchEvents() {
        let progress = metrics.counters.sentBytes &+ store.keyspace.position
        if exchange(&mail.seenProgress, with: progress) != progress || !turn.isIdle {
            mail.waits.noteEvent()
        }
        nodeState.isWaiting[number].store(true, ordering: .relaxed)
    }

    /// Thousands may wait. So they share the time of postponed work, and what is left goes on in the next turn.
    @inline(never)
    mutating func postponeDueRetries() {
        watchEvents()
        mail.postponed += mail.waits.takeRetries(atMs: turn.nowMs)
        nodeState.isWaiting[number].store(mail.waits.hasRetries, ordering: .relaxed)
    }

    @inline(never)
    mutating func runTimers() {
        for step in mail.waits.takeTimers(atMs: turn.nowMs) { step(&self) }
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
        if store.ensureDurable(upTo: position) { return then(&self, true) }
        if unsafe store.journal?.unsafeValue.diskProblem == .failed { return then(&self, false) }
        retry { $0.whenCommitted(position, then) }
    }
}
