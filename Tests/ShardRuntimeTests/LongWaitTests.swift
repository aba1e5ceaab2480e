import Cluster
import Machine
import Safety
import Testing

@testable import ShardRuntime

/// A step that gains a stack frame with each wake-up overflows the stack of these tests, either when
/// it is called or when it is released.
@Suite("A million wake-ups") struct LongWaitTests {
    private static let wakeUps = 1_000_000

    /// Stands for the shard, and has its kinds of wait.
    private struct Sleeper: ~Copyable {
        var observers = WakeUpObservers<Sleeper>()
        var postponed = PostponedWork<Sleeper>()
        var waits = WaitList<PostponedWork<Sleeper>.Step>()
        var runs = 0

        /// Each turn has time for one step only.
        mutating func runPostponedWork() {
            let work = postponed.takeAll()
            let rest = work.run(on: &self) { true }
            postponed.putBack(rest)
        }

        mutating func retry(until count: Int, then: @escaping (inout Sleeper) -> Void) {
            runs += 1
            guard runs < count else { return then(&self) }
            waits.add(retry: Callback { $0.retry(until: count, then: then) })
        }
    }

    private func onShardStack(_ body: @escaping @Sendable () -> Int) throws -> Int {
        let result = Guarded(-1)
        let thread = try Thread.start(name: "long wait") {
            let count = body()
            result.withLock { $0 = count }
        }
        thread.join()
        return result.withLock { $0 }
    }

    @Test func `an observer runs at each of them`() throws {
        let runs = try onShardStack {
            var sleeper = Sleeper()
            sleeper.observers.add {
                $0.runs += 1
                return $0.runs < Self.wakeUps
            }
            while !sleeper.observers.isEmpty {
                let observers = sleeper.observers.takeAll()
                let staying = observers.notify(&sleeper)
                sleeper.observers.putBack(staying)
            }
            return sleeper.runs
        }
        #expect(runs == Self.wakeUps)
    }

    @Test func `postponed work that finds no time in any of them runs once`() throws {
        let runs = try onShardStack {
            var sleeper = Sleeper()
            sleeper.postponed.add { $0.runs += 1 }
            for _ in 0..<Self.wakeUps {
                var earlier = PostponedWork<Sleeper>()
                earlier.add { _ in }
                sleeper.postponed.putBack(earlier)
                sleeper.runPostponedWork()
            }
            sleeper.runPostponedWork()
            return sleeper.runs
        }
        #expect(runs == 1)
    }

    @Test func `a step that is retried at each of them reaches its end`() throws {
        let runs = try onShardStack {
            var sleeper = Sleeper()
            sleeper.retry(until: Self.wakeUps) { $0.runs += 1 }
            while sleeper.waits.hasRetries {
                let due = sleeper.waits.takeDueRetries(atMs: sleeper.waits.dueMs)
                sleeper.postponed.add(contentsOf: due)
                sleeper.runPostponedWork()
            }
            return sleeper.runs
        }
        #expect(runs == Self.wakeUps + 1)
    }

    @Test func `a timer outlasts as many earlier ones`() throws {
        let runs = try onShardStack {
            var sleeper = Sleeper()
            let endMs = UInt64(Self.wakeUps)
            sleeper.waits.add(Callback { $0.runs += 1 }, atMs: endMs)
            for nowMs in 1...endMs {
                sleeper.waits.add(Callback { $0.runs += 1 }, atMs: nowMs)
                for step in sleeper.waits.takeDueTimers(atMs: nowMs) { step.invoke(&sleeper) }
            }
            return sleeper.runs
        }
        #expect(runs == Self.wakeUps + 1)
    }

    @Test func `a step waits for the lease of its group while another group gets its lease`() throws
    {
        let taken = try onShardStack {
            var waiters = GroupWaiters()
            waiters.add(.init(group: 1) { _, _ in })
            var taken = 0
            for _ in 0..<Self.wakeUps { taken += waiters.takeSteps(of: GroupSet(group: 2)).count }
            return taken + waiters.takeSteps(of: .all).count
        }
        #expect(taken == 1)
    }

    @Test func `a step waits for its answer while as many others get theirs`() throws {
        let runs = try onShardStack {
            var sleeper = Sleeper()
            var answers = AwaitedAnswers<PostponedWork<Sleeper>.Step>()
            let last = UInt64(Self.wakeUps)
            answers.add(Callback { $0.runs += 1 }, number: 0, dueMs: last)
            for number in 1...last {
                answers.add(Callback { $0.runs += 1 }, number: number, dueMs: number)
                for step in answers.takeOverdue(atMs: number) { step.invoke(&sleeper) }
                answers.take(number)?.invoke(&sleeper)
            }
            for step in answers.takeOverdue(atMs: .max) { step.invoke(&sleeper) }
            return sleeper.runs
        }
        #expect(runs == Self.wakeUps + 1)
    }
}
