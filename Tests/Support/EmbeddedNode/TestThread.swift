import CEmbedded
import Machine
import Safety
@testable import ShardRuntime

/// What is a thread in a real node. Here it runs on the test's thread, one step at a time.
public class TestThread {
    /// A paused thread gets no step from `runUntilIdle` and the like, as if it had no processor.
    public private(set) var isPaused = false

    public func pause() { isPaused = true }
    public func resume() { isPaused = false }

    /// Runs one step, also while the thread is paused. False: it sleeps, and nothing has woken it.
    @discardableResult
    public func step() -> Bool { false }

    /// Call when the test is over.
    func endFaults() { resume() }

    /// When it wakes by itself, on the monotonic clock.
    var wakeNs: UInt64? { nil }
}

/// A real shard. A step is one turn of its loop.
///
/// It sleeps as it would in the kernel: it takes a turn only if its driver reports something, or
/// when its timeout ends. So a lost wake-up shows as a reply that never comes.
public final class ShardThread: TestThread {
    private var shard: Shard
    private let driver: Driver
    private var sleepsUntilNs: UInt64? = 0

    init(_ start: ShardStart) throws {
        driver = try start.makeDriver()
        shard = try Shard.make(start, driver: driver)
    }

    /// A real shard's store lasts until its process ends, but a test's process has hundreds.
    deinit {
        driver.destroy()
        shard.storage.box.address.deinitialize(count: 1)
    }

    override var wakeNs: UInt64? { sleepsUntilNs }

    @discardableResult
    override public func step() -> Bool {
        let completions = driver.waitForCompletions(timeoutMs: 0)
        guard !completions.isEmpty || test_clock_now_ns() >= sleepsUntilNs ?? .max else {
            return false
        }
        runTurn(completions)
        return true
    }

    /// Runs a turn, and `body` in it. Another thread of a real node would get there in the same way.
    @discardableResult
    public func inTurn<Value>(_ body: @escaping (inout Shard) -> Value) -> Value {
        var result: Value?
        let handOver = shard.inbox.makeCallback { (shard, _: Void) in result = body(&shard) }
        handOver(())
        step()
        return result!
    }

    /// Lends the shard between two turns. `body` must not give it work, because it stays asleep.
    public func inspect<Value>(_ body: (inout Shard) -> Value) -> Value { body(&shard) }

    private func runTurn(_ completions: UnsafeBufferPointer<Completion>) {
        shard.runTurn(completions.span)
        sleepsUntilNs = shard.prepareToSleep().map { test_clock_now_ns() + $0 * 1_000_000 }
    }
}

/// The workers of a pool. A step is one job, such as a sync.
public final class WorkerThread: TestThread {
    private let pool: WorkerPool

    init(_ pool: WorkerPool) { self.pool = pool }

    @discardableResult
    override public func step() -> Bool { pool.runQueuedJob() }
}
