import Machine
import Synchronization

/// What the main thread reads of the statistics of any load thread.
protocol LoadStats: Sendable {
    init()
    mutating func merge(_ other: Self)
    var failure: String? { get set }
    /// The measured period, and the thread's processor time in it.
    var startNs: UInt64 { get }
    var endNs: UInt64 { get }
    var processor: ProcessorTime { get }
}

/// What a load thread shows the main thread.
final class ThreadStatus<Stats: LoadStats>: Sendable {
    let progress = Atomic<UInt64>(0)
    private let latest = Guarded(Stats())

    /// The thread counts into a copy of its own. It stores that here once it has connected, and
    /// at its end.
    var stats: Stats {
        get { latest.withLock { $0 } }
        set { latest.withLock { $0 = newValue } }
    }
}

/// Threads that each count into statistics of their own.
struct LoadThreads<Stats: LoadStats>: ~Copyable {
    let statuses: [ThreadStatus<Stats>]
    var threads: [ThreadHandle] = []

    init(count: Int) { statuses = (0..<count).map { _ in ThreadStatus() } }

    var stats: [Stats] { statuses.map { $0.stats } }

    /// Replies or events counted so far.
    var progress: UInt64 { statuses.reduce(0) { $0 + $1.progress.load(ordering: .relaxed) } }

    /// Waits until all threads have ended.
    mutating func join() {
        for thread in threads { thread.join() }
        threads = []
    }

    var failure: String? { stats.compactMap { $0.failure }.first }

    /// The shares of the measured period in which the busiest thread ran, and waited for a processor.
    var busiest: (running: Double, waiting: Double) {
        let shares = stats.filter { $0.startNs > 0 && $0.endNs > $0.startNs }.map { thread in
            let spanNs = Double(thread.endNs - thread.startNs)
            return (
                running: Double(thread.processor.runningNs) / spanNs,
                waiting: Double(thread.processor.waitingNs) / spanNs
            )
        }
        return shares.max { $0.running + $0.waiting < $1.running + $1.waiting } ?? (0, 0)
    }

    /// The combined counters of all threads.
    func merged() -> Stats { stats.reduce(into: Stats()) { $0.merge($1) } }
}
