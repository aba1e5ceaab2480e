import CEmbedded
import TestClient
import Testing

/// Decides which thread of a test's nodes takes the next step, and moves their clock.
///
/// When the test ends, all clients leave. Nothing may then be left of their requests.
final class Timeline {
    /// A node pauses for a millisecond before it retries a step, and a request may need several.
    private static let settlingMs: UInt64 = 20
    /// Longer than any timeout of a request.
    private static let endingMs: UInt64 = 20_000
    /// After so many steps, a node is taken to spin.
    private static let stepsMax = 200_000

    var nodes: [EmbeddedNode] = []
    /// The threads that belong to no single node.
    var otherThreads: [TestThread] = []

    init() { test_clock_begin() }

    deinit {
        test_clock_set_reading_ns(100)
        for thread in threads { thread.endFaults() }
        for node in nodes { node.endClientsAndFaults() }
        run(forMs: Self.endingMs)
        for node in nodes {
            #expect(node.leftovers == [:], "All clients have gone, and this is left of them.")
        }
        otherThreads = []
        nodes = []
        test_clock_end()
    }

    private var threads: [TestThread] { nodes.flatMap(\.threads) + otherThreads }
    private var runningThreads: [TestThread] { threads.filter { !$0.isPaused } }

    func runUntilIdle() { run(forMs: Self.settlingMs) }

    /// Whenever all threads sleep, the clock jumps to the next one that wakes.
    func run(forMs ms: UInt64) {
        let endNs = test_clock_now_ns() + ms * 1_000_000
        transferClientBytes()
        for _ in 0..<Self.stepsMax where !stepEachThread() {
            guard test_clock_now_ns() < endNs else { return }
            sleep(untilAtMostNs: endNs)
        }
        Issue.record("The node has taken \(Self.stepsMax) steps without coming to rest.")
    }

    /// Gives one step to a random thread that has work. Now and then, or if none has, time passes.
    func stepAtRandom(using random: inout SeededRandom) {
        if random.roll(16) == 0 { test_clock_advance(1_000_000) }
        for thread in runningThreads.shuffled(using: &random) where thread.step() {
            return transferClientBytes()
        }
        sleep(untilAtMostNs: test_clock_now_ns() + 1_000_000)
    }

    /// False: all sleep.
    private func stepEachThread() -> Bool {
        var hasWorked = false
        for thread in runningThreads where thread.step() { hasWorked = true }
        if hasWorked { transferClientBytes() }
        return hasWorked
    }

    private func transferClientBytes() {
        for node in nodes { node.transferClientBytes() }
    }

    private func sleep(untilAtMostNs endNs: UInt64) {
        let wakeNs = runningThreads.compactMap(\.wakeNs).reduce(endNs, min)
        let nowNs = test_clock_now_ns()
        if wakeNs > nowNs { test_clock_advance(wakeNs - nowNs) }
    }
}
