public import Keyspace
import Safety
import Storage

/// Work that goes on after some time, or after a commit. It allocates, so it is for cold paths.
extension Shard {
    /// Calls `step` after `ms` milliseconds, and never before this call has returned.
    public mutating func after(ms: UInt64, _ step: @escaping (inout Shard) -> Void) {
        mail.timers.append((turn.nowMs + ms, step))
        mail.timersDueMs = min(mail.timersDueMs, turn.nowMs + ms)
    }

    @inline(never)
    mutating func runTimers() {
        let nowMs = turn.nowMs
        let due = mail.timers.filter { $0.dueMs <= nowMs }
        mail.timers.removeAll { $0.dueMs <= nowMs }
        mail.timersDueMs = mail.timers.reduce(UInt64.max) { min($0, $1.dueMs) }
        for timer in due { timer.step(&self) }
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
        if store.journal?.value.trouble == .failed { return then(&self, false) }
        runLater(on: number) { $0.whenCommitted(position, then) }
    }
}
