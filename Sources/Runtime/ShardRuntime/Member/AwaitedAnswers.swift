import Safety

/// The steps that wait for an answer of the cluster thread, by the numbers of their questions.
///
/// The thread has a timeout for each question. But its answer queues behind the other nodes' records,
/// which a shard can't merge while its disk is full or hangs. So the shard keeps the time too.
struct AwaitedAnswers<Step> {
    /// How long an answer may take after the thread's own timeout.
    static var graceMs: UInt64 { 5000 }

    private var waiting: [UInt64: (step: Step, endMs: UInt64)] = [:]
    /// The steps of these questions have been given up.
    private var overdue: Set<UInt64> = []

    /// The questions without an answer. Overdue ones count, because they still take memory in the
    /// thread's queues.
    var count: Int { waiting.count + overdue.count }

    /// `dueMs` is the end of the thread's timeout.
    mutating func add(_ step: Step, number: UInt64, dueMs: UInt64) {
        invariant(waiting[number] == nil, "two questions to the cluster thread have one number")
        waiting[number] = (step, dueMs + Self.graceMs)
    }

    /// Call when the answer has come. nil: it comes too late.
    mutating func take(_ number: UInt64) -> Step? {
        overdue.remove(number)
        return waiting.removeValue(forKey: number)?.step
    }

    /// Gives up the steps whose answers are too late, and returns them oldest first.
    mutating func takeOverdue(atMs nowMs: UInt64) -> [Step] {
        let numbers = waiting.filter { $0.value.endMs <= nowMs }.keys.sorted()
        overdue.formUnion(numbers)
        return numbers.compactMap { waiting.removeValue(forKey: $0)?.step }
    }

    /// Call when no answer will come any more.
    mutating func takeAll() -> [Step] {
        overdue = []
        return exchange(&waiting, with: [:]).values.map(\.step)
    }
}
