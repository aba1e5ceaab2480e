/// The steps that a shard runs later: at a time, or once something has happened that may let them go on.
///
/// A step that waits for a lock, a slot, a mailbox, the disk or another node is retried after each *event*
/// of its shard, but at most once a millisecond. Memory that another thread frees brings no event. So without
/// events the steps are retried too, after pauses that double.
struct WaitList<Step> {
    /// Also the longest time by which a waiting step may miss a deadline of its own.
    static var pauseMsMax: UInt64 { 64 }

    private var timers: [(dueMs: UInt64, step: Step)] = []
    private var retries: [Step] = []
    private var timersDueMs = UInt64.max
    private var retriedMs: UInt64 = 0
    private var pauseMs: UInt64 = 1
    private var hasEvent = false

    /// When the next step is due; `.max` if none waits.
    private(set) var dueMs = UInt64.max

    var hasRetries: Bool { !retries.isEmpty }

    mutating func add(_ step: Step, atMs timeMs: UInt64) {
        timers.append((timeMs, step))
        timersDueMs = min(timersDueMs, timeMs)
        updateDueMs()
    }

    mutating func add(retry step: Step) {
        retries.append(step)
        updateDueMs()
    }

    mutating func recordEvent() {
        hasEvent = true
        pauseMs = 1
        updateDueMs()
    }

    /// Removes the timers whose time has come.
    mutating func takeDueTimers(atMs nowMs: UInt64) -> [Step] {
        guard timersDueMs <= nowMs else { return [] }
        let due = timers.filter { $0.dueMs <= nowMs }.map(\.step)
        timers.removeAll { $0.dueMs <= nowMs }
        timersDueMs = timers.reduce(.max) { min($0, $1.dueMs) }
        updateDueMs()
        return due
    }

    /// Removes the retries, if their pause is over. A step that still has to wait adds itself again.
    mutating func takeDueRetries(atMs nowMs: UInt64) -> [Step] {
        guard hasRetries, retriedMs + pauseMs <= nowMs else { return [] }
        defer { updateDueMs() }
        let isNewWait = nowMs > retriedMs + 2 * Self.pauseMsMax
        pauseMs = hasEvent || isNewWait ? 1 : min(2 * pauseMs, Self.pauseMsMax)
        retriedMs = nowMs
        hasEvent = false
        return exchange(&retries, with: [])
    }

    private mutating func updateDueMs() {
        dueMs = hasRetries ? min(timersDueMs, retriedMs + pauseMs) : timersDueMs
    }
}
