import Glibc
import Machine

/// How long this machine takes for two things that a node waits for. They are measured without load.
struct MachineTimes: Sendable {
    /// The median time to write a block and sync it; nil if no file can be made.
    var syncNs: Double?
    /// The p99 of how late a sleeping thread runs again.
    var wakeUpNs: Double?

    private static let syncs = 15
    private static let blockBytes = 4096
    /// Enough for a p99, in half a second.
    private static let sleeps = 500
    private static let sleepUs: UInt32 = 1_000

    /// `directory` is on the node's disk. The file in it has no name, and is gone afterwards.
    static func measure(syncingIn directory: String) -> MachineTimes {
        MachineTimes(syncNs: measureSyncNs(in: directory), wakeUpNs: measureWakeUpDelayNs())
    }

    private static func measureSyncNs(in directory: String) -> Double? {
        guard let fd = Host.openUnnamedFile(in: directory) else { return nil }
        defer { close(fd) }
        let block = RequestTemplate.makeValue(size: blockBytes, isStamped: false)
        var times = Histogram()
        for _ in 0..<syncs {
            let beganNs = Clock.monotonicNs()
            guard FileBytes.write(block, to: fd), fdatasync(fd) == 0 else { return nil }
            times.record(Clock.monotonicNs() - beganNs)
        }
        return Double(times.percentile(0.5))
    }

    /// It takes a thread, because threads and processes inherit a change of the timer slack.
    private static func measureWakeUpDelayNs() -> Double? {
        let task = BackgroundTask(name: "wake-ups") {
            ThreadClock.reduceTimerSlack()
            var delays = Histogram()
            for _ in 0..<sleeps {
                let dueNs = Clock.monotonicNs() + UInt64(sleepUs) * 1000
                usleep(sleepUs)
                delays.record(max(Clock.monotonicNs(), dueNs) - dueNs)
            }
            return Double(delays.percentile(0.99))
        }
        return task.wait()
    }
}
