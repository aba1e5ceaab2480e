import Machine
package import Pools
import Storage

/// A question that is on its way to all shards, with the answers so far.
private final class ShardSurvey: @unchecked Sendable {
    let caller: Int
    /// nil: the node asks by itself.
    let payer: Tenant?
    /// Returns a closure that does one turn's steps.
    let begin: @Sendable () -> (inout Shard) -> JobStep<any Sendable>
    /// Only the caller calls this.
    let then: (inout Shard, [(any Sendable)?]) -> Void
    let answers: Guarded<[(any Sendable)?]>

    init(
        caller: Int, payer: Tenant?, shards: Int,
        _ begin: @escaping @Sendable () -> (inout Shard) -> JobStep<any Sendable>,
        _ then: @escaping (inout Shard, [(any Sendable)?]) -> Void
    ) {
        self.caller = caller
        self.payer = payer
        self.begin = begin
        self.then = then
        answers = Guarded(Array(repeating: nil, count: shards))
    }
}

/// Long work that every shard does for itself, in short steps between other requests.
public protocol ShardJob: Sendable {
    associatedtype Output: Sendable

    mutating func step(on shard: inout Shard) -> JobStep<Output>
}

/// How a step of a `ShardJob` has ended.
public enum JobStep<Output> {
    case more
    /// Nothing can be done now. The shard retries the step: see `Shard.retry`.
    case waits
    case done(Output)
}

extension Shard {
    /// From this time after the start of a turn, a job does only one step in it. It is also the
    /// time that all postponed work of a turn shares.
    private static var jobsNs: UInt64 { 500_000 }

    /// Runs `ask` on every shard, and then `then` on this one, with the answers in the order of the
    /// shards. For rare requests only: it allocates, and does not wait for room in the mailboxes.
    package mutating func askAllShards(
        _ ask: @escaping @Sendable (inout Shard) -> [UInt8],
        then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) {
        runOnAllShards(SingleStep(ask: ask), then: then)
    }

    /// Like `askAllShards`. Each shard runs a copy of the job.
    public mutating func runOnAllShards<Job: ShardJob>(
        _ job: Job, then: @escaping (inout Shard, [Job.Output]) -> Void
    ) {
        let served = metrics.refusal.servedConnection
        let payer =
            served == RefusalContext.noConnection ? nil : payer(of: transport.connection(served))
        runOnAllShards(job, for: payer, then: then)
    }

    /// The job waits behind the tenant's earlier mail, and its further steps take that tenant's
    /// turns.
    package mutating func runOnAllShards<Job: ShardJob>(
        _ job: Job, for payer: Tenant?, then: @escaping (inout Shard, [Job.Output]) -> Void
    ) {
        let survey = ShardSurvey(caller: number, payer: payer, shards: store.shardCount) {
            var job = job
            return { shard in
                repeat {
                    switch job.step(on: &shard) {
                    case .more: break
                    case .waits: return .waits
                    case .done(let answer): return .done(answer)
                    }
                } while Clock.monotonicNs() &- shard.turn.startNs < Self.jobsNs
                return .more
            }
        } _: { shard, answers in
            then(&shard, answers.compactMap { $0 as? Job.Output })
        }
        for shard in 0..<store.shardCount where shard != number {
            run(on: shard, for: payer) { $0.answer(survey, survey.begin()) }
        }
        answer(survey, survey.begin())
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
        _ survey: ShardSurvey, _ work: @escaping (inout Shard) -> JobStep<any Sendable>
    ) {
        let step = work(&self)
        guard case .done(let answer) = step else {
            let next: (inout Shard) -> Void = { $0.answer(survey, work) }
            if case .waits = step { return retry(next) }
            guard let payer = survey.payer else { return mail.postponed.append(next) }
            return schedule(.job(next), as: .bulk, for: payer)
        }
        let shard = number
        let isLast = survey.answers.withLock {
            $0[shard] = answer
            return $0.allSatisfy { $0 != nil }
        }
        guard isLast else { return }
        run(on: survey.caller) { survey.then(&$0, survey.answers.withLock { $0 }) }
    }
}

/// A job that is short enough for one step.
public struct SingleStep<Output: Sendable>: ShardJob {
    private let ask: @Sendable (inout Shard) -> Output

    /// Each shard calls `ask` once.
    public init(ask: @escaping @Sendable (inout Shard) -> Output) { self.ask = ask }

    /// The only step.
    public func step(on shard: inout Shard) -> JobStep<Output> { .done(ask(&shard)) }
}
