import Cluster

/// The time of the thread's turn, and when the tasks are due that any part may bring forward.
final class TurnClock {
    enum Task: Int, CaseIterable { case sync, healthReport, checks, view }

    /// The pause between two attempts while a start or a join waits for them.
    static let soonMs: Int64 = 20

    /// The monotonic time of this turn, for all timers.
    private(set) var nowMs: Int64 = 0
    /// The time of day, for stamps and for what other nodes read.
    private(set) var wallMs: Int64 = 0
    /// When the thread started, or the members last regrouped.
    private(set) var startedMs: Int64 = 0
    private(set) var timeOfDay = ClusterClock(systemMs: 0, at: 0)
    private var dueTimesMs = Task.allCases.map { _ in Int64(0) }

    var isFar: Bool { timeOfDay.isFar }
    var runningMs: Int64 { nowMs - startedMs }

    /// `memberCount` is nil while the node is no member.
    func tick(at nowMs: Int64, systemMs: Int64, stampMs: Int64, memberCount: Int?, silenceMs: Int64)
    {
        self.nowMs = nowMs
        // Without other members, there is no better time than the system's.
        if memberCount == nil { timeOfDay = ClusterClock(systemMs: systemMs, at: nowMs) }
        wallMs = timeOfDay.tick(
            systemMs: systemMs, stampMs: stampMs, memberCount: max(2, memberCount ?? 0), at: nowMs,
            silenceMs: silenceMs)
    }

    func markStart() { startedMs = nowMs }

    func record(_ reading: ClusterClock.Reading, of origin: Origin) {
        timeOfDay.record(reading, of: origin, at: nowMs)
    }

    func dueMs(of task: Task) -> Int64 { dueTimesMs[task.rawValue] }
    func isDue(_ task: Task) -> Bool { nowMs >= dueMs(of: task) }
    func schedule(_ task: Task, inMs: Int64) { dueTimesMs[task.rawValue] = nowMs + inMs }
    func hurry(_ task: Task) { dueTimesMs[task.rawValue] = 0 }
}
