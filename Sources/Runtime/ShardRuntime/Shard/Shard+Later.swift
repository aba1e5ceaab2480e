public import Keyspace
import Monitoring
import Safety
import Storage
import Synchronization

/// Work that goes on after some time, or after a commit. It allocates, so it is for cold paths.
extension Shard {
    /// Calls `step` after `ms` milliseconds, and never before this call has returned.
    public mutating func after(ms: UInt64, _ step: @escaping (inout Shard) -> Void) {
        mail.waits.add(Callback(step), atMs: turn.nowMs + ms)
    }

    /// Calls `step` when it may be able to go on: see `WaitList`. If it can't, it calls this again.
    public mutating func scheduleRetry(_ step: @escaping (inout Shard) -> Void) {
        mail.waits.add(retry: Callback(step))
    }

    /// The same for work that each turn tries by itself. It needs only the turn, so its step is empty.
    package mutating func requestRetryTurn() {
        if !mail.waits.hasRetries { scheduleRetry { _ in } }
    }

    /// Ends the pause of the steps that wait: something has happened that `detectRetryEvents` can't
    /// see.
    package mutating func signalRetryEvent() { mail.waits.recordEvent() }

    /// Looks for events in the turn so far. Input, output, a write and a wake-up are events.
    @inline(never)
    mutating func detectRetryEvents() {
        let progress = metrics.counters.sentBytes &+ store.keyspace.position
        if exchange(&mail.seenProgress, with: progress) != progress || !turn.isIdle {
            mail.waits.recordEvent()
        }
        nodeState.isWaiting[shardIndex].store(true, ordering: .relaxed)
    }

    /// Thousands may wait. So they share the time of postponed work, and what is left goes on in the next turn.
    @inline(never)
    mutating func queueDueRetries() {
        detectRetryEvents()
        mail.postponed.add(contentsOf: mail.waits.takeDueRetries(atMs: turn.nowMs))
        nodeState.isWaiting[shardIndex].store(mail.waits.hasRetries, ordering: .relaxed)
    }

    @inline(never)
    mutating func runTimers() {
        for step in mail.waits.takeDueTimers(atMs: turn.nowMs) { step.invoke(&self) }
    }

    /// Calls `step` whenever another thread has woken the shard, for as long as it returns true.
    public mutating func observeWakeUps(_ step: @escaping (inout Shard) -> Bool) {
        mail.wakeUpObservers.add(step)
    }

    @inline(never)
    mutating func runWakeUpObservers() {
        let observers = mail.wakeUpObservers.takeAll()
        let staying = observers.notify(&self)
        mail.wakeUpObservers.putBack(staying)
    }

    /// Calls `then` when this shard's writes so far may be revealed, or with false if they never may.
    /// With `needsSync` they must also survive a power cut.
    public mutating func whenCommitted(
        _ position: CommitPosition? = nil, needsSync: Bool = false,
        _ then: @escaping (inout Shard, Bool) -> Void
    ) {
        let position = position ?? store.keyspace.position
        if store.ensureDurable(upTo: position, needsSync: needsSync) { return then(&self, true) }
        if store.diskProblem == .failed { return then(&self, false) }
        scheduleRetry { $0.whenCommitted(position, needsSync: needsSync, then) }
    }
}
