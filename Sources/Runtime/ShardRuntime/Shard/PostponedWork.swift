import Safety

/// The steps that go on in the next turn, because they have had their share of this one. `Context`
/// is the shard, except in tests.
struct PostponedWork<Context: ~Copyable> {
    typealias Step = Callback<(inout Context) -> Void>

    private var steps: [Step] = []

    var isEmpty: Bool { steps.isEmpty }

    mutating func add(_ step: @escaping (inout Context) -> Void) { steps.append(Step(step)) }

    mutating func add(contentsOf due: [Step]) { steps += due }

    /// A step may add others, so those that run are moved out of the context first.
    mutating func takeAll() -> Self { exchange(&self, with: Self()) }

    /// Runs at least one step, and more until the time is over. Returns those that did not run.
    func run(on context: inout Context, until isTimeOver: () -> Bool) -> Self {
        var waiting = steps[...]
        while let step = waiting.popFirst() {
            step.invoke(&context)
            if isTimeOver() { break }
        }
        var rest = Self()
        rest.steps = Array(waiting)
        return rest
    }

    /// Work that did not run goes first in the next turn.
    mutating func putBack(_ rest: Self) { steps.insert(contentsOf: rest.steps, at: 0) }
}
