import Machine
import Storage

/// What one step of a loop over writes may cost.
///
/// Counting the writes would not do: one takes a microsecond, and the next rewrites an inbox of
/// 2 MiB. So a step ends by the clock, and by the bytes that it has written. Those count besides the
/// time, because they stay in the journal's buffer, and the commit point has yet to write them.
///
/// ```swift
/// let budget = shard.makeStepBudget(ns: 250_000)
/// while let key = keys.popFirst() {
///     append(to: key, on: &shard)
///     if shard.hasUsedUp(budget) { break }
/// }
/// ```
///
/// Ask after a write and not before, so that every step makes progress.
public struct StepBudget {
    /// The write that passes this limit is still finished.
    fileprivate static var bytesMax: Int { 256 << 10 }

    fileprivate let endNs: UInt64
    fileprivate let endBytes: Int
}

extension Shard {
    /// The budget of a step that begins now. It holds only within this turn.
    public mutating func makeStepBudget(ns: UInt64) -> StepBudget {
        StepBudget(
            endNs: Clock.monotonicNs() + ns,
            endBytes: store.writtenBytesInTurn + StepBudget.bytesMax)
    }

    /// Whether the step must leave the rest of its work to a later one.
    public mutating func hasUsedUp(_ budget: StepBudget) -> Bool {
        hasUsedUpBytes(of: budget) || Clock.monotonicNs() >= budget.endNs
    }

    mutating func hasUsedUpBytes(of budget: StepBudget) -> Bool {
        store.writtenBytesInTurn >= budget.endBytes
    }
}
