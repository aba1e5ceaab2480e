import Machine
import Safety
import Synchronization

/// Steps that other threads hand to one shard.
public final class ShardInbox: Sendable {
    /// Only the shard calls it, and touches what it captures.
    private struct Step<Value>: @unchecked Sendable { let run: (inout Shard, Value) -> Void }

    private let steps = Guarded<[Callback<@Sendable (inout Shard) -> Void>]>([])
    private let hasSteps = Atomic(false)
    private let waker: Waker

    init(_ waker: Waker) { self.waker = waker }

    /// A closure for any thread, which has `step` run on the shard.
    public func makeCallback<Value: Sendable>(_ step: @escaping (inout Shard, Value) -> Void)
        -> @Sendable (Value) -> Void
    {
        let step = Step(run: step)
        return { [self] value in
            let run: @Sendable (inout Shard) -> Void = { step.run(&$0, value) }
            steps.withLock { $0.append(Callback(run)) }
            if !hasSteps.exchange(true, ordering: .sequentiallyConsistent) { waker.wake() }
        }
    }

    var isEmpty: Bool { !hasSteps.load(ordering: .sequentiallyConsistent) }

    /// Runs the steps that have arrived.
    @inline(never)
    func runPendingSteps(on shard: inout Shard) {
        hasSteps.store(false, ordering: .sequentiallyConsistent)
        let arrived = steps.withLock { steps in
            defer { steps = [] }
            return steps
        }
        for step in arrived { step.invoke(&shard) }
    }
}
