import Machine
import Storage

/// A question that is on its way to all shards, with the answers so far.
private final class ShardSurvey: @unchecked Sendable {
    let caller: Int
    /// Does one step. nil: the answer needs more.
    let begin: @Sendable () -> (inout Shard) -> (any Sendable)?
    /// Only the caller calls this.
    let then: (inout Shard, [(any Sendable)?]) -> Void
    let answers: Guarded<[(any Sendable)?]>

    init(
        caller: Int, shards: Int,
        _ begin: @escaping @Sendable () -> (inout Shard) -> (any Sendable)?,
        _ then: @escaping (inout Shard, [(any Sendable)?]) -> Void
    ) {
        self.caller = caller
        self.begin = begin
        self.then = then
        answers = Guarded(Array(repeating: nil, count: shards))
    }
}

/// Long work that every shard does for itself, in short steps between other requests.
protocol ShardJob: Sendable {
    associatedtype Output: Sendable

    mutating func step(on shard: inout Shard) -> JobStep<Output>
}

enum JobStep<Output> {
    case more
    /// Nothing can be done before the next turn.
    case waits
    case done(Output)
}

extension Shard {
    /// From this time after the start of a turn, a job does only one step in it. It is also the
    /// time that all postponed work of a turn shares.
    private static var jobsNs: UInt64 { 500_000 }

    /// Runs `ask` on every shard, and then `then` on this one, with the answers in the order of the
    /// shards. For rare requests only: it allocates, and does not wait for room in the mailboxes.
    mutating func askAllShards(
        _ ask: @escaping @Sendable (inout Shard) -> [UInt8],
        then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) {
        runOnAllShards(SingleStep(ask: ask), then: then)
    }

    /// Like `askAllShards`. Each shard runs a copy of the job.
    mutating func runOnAllShards<Job: ShardJob>(
        _ job: Job, then: @escaping (inout Shard, [Job.Output]) -> Void
    ) {
        let survey = ShardSurvey(caller: number, shards: store.shardCount) {
            var job = job
            return { shard in
                repeat {
                    switch job.step(on: &shard) {
                    case .more: break
                    case .waits: return nil
                    case .done(let answer): return answer
                    }
                } while Clock.monotonicNs() &- shard.turn.startNs < Self.jobsNs
                return nil
            }
        } _: { shard, answers in
            then(&shard, answers.compactMap { $0 as? Job.Output })
        }
        for shard in 0..<store.shardCount where shard != number { post(survey, to: shard) }
        answer(survey, survey.begin())
    }

    private mutating func receive(_ survey: ShardSurvey) {
        if survey.caller == number { finish(survey) } else { answer(survey, survey.begin()) }
    }

    @inline(__always)
    mutating func resumePostponed() {
        if !mail.postponed.isEmpty { runPostponed() }
    }

    @inline(never)
    private mutating func runPostponed() {
        let steps = mail.postponed
        mail.postponed = []
        let startNs = Clock.monotonicNs()
        var waiting = steps[...]
        while let step = waiting.popFirst() {
            step(&self)
            if Clock.monotonicNs() &- startNs >= Self.jobsNs { break }
        }
        // Work that did not run goes first in the next turn.
        mail.postponed.insert(contentsOf: waiting, at: 0)
    }

    /// The last shard to answer returns the survey to the caller.
    private mutating func answer(
        _ survey: ShardSurvey, _ work: @escaping (inout Shard) -> (any Sendable)?
    ) {
        guard let answer = work(&self) else {
            return mail.postponed.append { $0.answer(survey, work) }
        }
        let shard = number
        let isLast = survey.answers.withLock {
            $0[shard] = answer
            return $0.allSatisfy { $0 != nil }
        }
        guard isLast else { return }
        if survey.caller == number { finish(survey) } else { post(survey, to: survey.caller) }
    }

    private mutating func finish(_ survey: ShardSurvey) {
        survey.then(&self, survey.answers.withLock { $0 })
    }

    private mutating func post(_ survey: ShardSurvey, to shard: Int) {
        run(on: shard) { $0.receive(survey) }
    }
}

/// A job that is short enough for one step.
struct SingleStep<Output: Sendable>: ShardJob {
    let ask: @Sendable (inout Shard) -> Output

    func step(on shard: inout Shard) -> JobStep<Output> { .done(ask(&shard)) }
}
