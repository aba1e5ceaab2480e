import Safety

/// The changes of other nodes that wait for the locks of their keys, and the steps that wait for
/// those changes. See docs/internals/decisions/0075.
///
/// Each key's changes keep their order. A step is due once every change that was parked before it
/// has been taken. Later changes don't delay it, so a key that is always busy starves no step.
struct ParkedChanges<Change, Step> {
    private struct Parked {
        let change: Change
        let period: Int
    }

    /// Changes that were parked one after the other, and the steps that came right after them.
    private struct Period {
        var changeCount = 0
        var steps: ArraySlice<Step> = []
    }

    /// By the hash of the key. No queue is empty.
    private var queues: [UInt64: ArraySlice<Parked>] = [:]
    private var periods: [Period] = []
    /// The number of the first element of `periods`.
    private var firstPeriod = 0

    /// Whether no change is parked and no step waits.
    var isEmpty: Bool { periods.isEmpty }
    var keyCount: Int { queues.count }

    func hasChanges(of key: UInt64) -> Bool { queues[key] != nil }
    func firstChange(of key: UInt64) -> Change? { queues[key]?.first?.change }

    /// The oldest step, if nothing holds it back any longer.
    var dueStep: Step? {
        guard let period = periods.first, period.changeCount == 0 else { return nil }
        return period.steps.first
    }

    mutating func park(_ change: Change, of key: UInt64) {
        if periods.last?.steps.isEmpty != true { periods.append(Period()) }
        let index = periods.count - 1
        periods[index].changeCount += 1
        queues[key, default: []].append(Parked(change: change, period: firstPeriod + index))
    }

    mutating func removeFirstChange(of key: UInt64) {
        guard let parked = queues[key]?.popFirst() else { return }
        if queues[key]?.isEmpty == true { queues[key] = nil }
        periods[parked.period - firstPeriod].changeCount -= 1
        dropFinishedPeriods()
    }

    /// Only while `isEmpty` is false. Otherwise the caller runs its step at once.
    mutating func postpone(_ step: Step) {
        invariant(!isEmpty, "a step waits for no parked change")
        periods[periods.count - 1].steps.append(step)
    }

    mutating func removeDueStep() {
        invariant(dueStep != nil, "a step has overtaken a parked change")
        periods[0].steps.removeFirst()
        dropFinishedPeriods()
    }

    private mutating func dropFinishedPeriods() {
        let count = periods.prefix { $0.changeCount == 0 && $0.steps.isEmpty }.count
        periods.removeFirst(count)
        firstPeriod += count
    }
}
