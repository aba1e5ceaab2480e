import Machine
import Synchronization

/// What the main thread reads of the figures of any load thread.
protocol LoadFigures: Sendable {
    init()
    mutating func merge(_ other: Self)
    var failure: String? { get set }
}

/// What a load thread shows the main thread.
final class ThreadStatus<Figures: LoadFigures>: Sendable {
    let progress = Atomic<UInt64>(0)
    private let latest = Guarded(Figures())

    /// The thread counts into a copy of its own. It stores that here once it has connected, and
    /// at its end.
    var figures: Figures {
        get { latest.withLock { $0 } }
        set { latest.withLock { $0 = newValue } }
    }
}

/// Threads that each count into figures of their own.
struct LoadThreads<Figures: LoadFigures>: ~Copyable {
    let statuses: [ThreadStatus<Figures>]
    var threads: [ThreadHandle] = []

    init(count: Int) { statuses = (0..<count).map { _ in ThreadStatus() } }

    var figures: [Figures] { statuses.map { $0.figures } }

    /// Replies or events counted so far.
    var progress: UInt64 { statuses.reduce(0) { $0 + $1.progress.load(ordering: .relaxed) } }

    /// Waits until all threads have ended.
    mutating func join() {
        for thread in threads { thread.join() }
        threads = []
    }

    var failure: String? { figures.compactMap { $0.failure }.first }

    /// The combined counters of all threads.
    func merged() -> Figures { figures.reduce(into: Figures()) { $0.merge($1) } }
}
