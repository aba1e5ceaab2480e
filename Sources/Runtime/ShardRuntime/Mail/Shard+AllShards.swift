import Machine
package import Pools
import Safety
import Storage

/// A job that runs on all shards, with the results so far.
private final class ShardBroadcast: @unchecked Sendable {
    let caller: Int
    /// nil: the node asks by itself.
    let tenant: Tenant?
    /// Returns a closure that does one turn's steps.
    let makeStep: @Sendable () -> (inout Shard) -> JobStep<any Sendable>
    /// Only the caller calls this.
    let then: (inout Shard, [(any Sendable)?]) -> Void
    let results: Guarded<[(any Sendable)?]>

    init(
        caller: Int, tenant: Tenant?, shards: Int,
        _ makeStep: @escaping @Sendable () -> (inout Shard) -> JobStep<any Sendable>,
        _ then: @escaping (inout Shard, [(any Sendable)?]) -> Void
    ) {
        self.caller = caller
        self.tenant = tenant
        self.makeStep = makeStep
        self.then = then
        results = Guarded(Array(repeating: nil, count: shards))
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
    /// Nothing can be done now. The shard retries the step: see `Shard.scheduleRetry`.
    case waits
    case done(Output)
}

extension Shard {
    /// From this time after the start of a turn, a job does only one step in it. It is also the
    /// time that all postponed work of a turn shares.
    private static var jobsNs: UInt64 { 500_000 }

    /// Runs `body` on every shard, and then `then` on this one, with the results in the order of
    /// the shards. For rare requests only: it allocates, and does not wait for space in the
    /// mailboxes.
    package mutating func collectFromAllShards(
        _ body: @escaping @Sendable (inout Shard) -> [UInt8],
        then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) {
        runOnAllShards(SingleStep(body: body), then: then)
    }

    /// Like `collectFromAllShards`. Each shard runs a copy of the job.
    public mutating func runOnAllShards<Job: ShardJob>(
        _ job: Job, then: @escaping (inout Shard, [Job.Output]) -> Void
    ) {
        let served = metrics.refusal.servedConnection
        let tenant =
            served == RefusalContext.noConnection ? nil : tenant(of: transport.connection(served))
        runOnAllShards(job, for: tenant, then: then)
    }

    /// The job waits behind the tenant's earlier mail, and its further steps take that tenant's
    /// turns.
    package mutating func runOnAllShards<Job: ShardJob>(
        _ job: Job, for tenant: Tenant?, then: @escaping (inout Shard, [Job.Output]) -> Void
    ) {
        let broadcast = ShardBroadcast(caller: shardIndex, tenant: tenant, shards: store.shardCount)
        {
            var job = job
            return { shard in
                repeat {
                    switch job.step(on: &shard) {
                    case .more: break
                    case .waits: return .waits
                    case .done(let result): return .done(result)
                    }
                } while Clock.monotonicNs() &- shard.turn.startNs < Self.jobsNs
                return .more
            }
        } _: { shard, results in
            then(&shard, results.compactMap { $0 as? Job.Output })
        }
        for shard in 0..<store.shardCount where shard != shardIndex {
            run(onShard: shard, for: tenant) {
                $0.runBroadcastStep(broadcast, broadcast.makeStep())
            }
        }
        runBroadcastStep(broadcast, broadcast.makeStep())
    }

    @inline(__always)
    mutating func runPostponedWorkIfAny() {
        if !mail.postponed.isEmpty { runPostponedWork() }
    }

    @inline(never)
    private mutating func runPostponedWork() {
        let work = mail.postponed.takeAll()
        let startNs = Clock.monotonicNs()
        let rest = work.run(on: &self) { Clock.monotonicNs() &- startNs >= Self.jobsNs }
        mail.postponed.putBack(rest)
    }

    /// The last shard to finish returns the results to the caller.
    private mutating func runBroadcastStep(
        _ broadcast: ShardBroadcast, _ work: @escaping (inout Shard) -> JobStep<any Sendable>
    ) {
        let step = work(&self)
        guard case .done(let result) = step else {
            let next: (inout Shard) -> Void = { $0.runBroadcastStep(broadcast, work) }
            if case .waits = step { return scheduleRetry(next) }
            guard let tenant = broadcast.tenant else { return mail.postponed.add(next) }
            return scheduleWork(.job(next), as: .bulk, for: tenant)
        }
        let shard = shardIndex
        let isLast = broadcast.results.withLock {
            invariant($0[shard] == nil, "a shard finishes its part of a job twice")
            $0[shard] = result
            return $0.allSatisfy { $0 != nil }
        }
        guard isLast else { return }
        run(onShard: broadcast.caller) { broadcast.then(&$0, broadcast.results.withLock { $0 }) }
    }
}

/// A job that is short enough for one step.
public struct SingleStep<Output: Sendable>: ShardJob {
    private let body: @Sendable (inout Shard) -> Output

    /// Each shard calls `body` once.
    public init(body: @escaping @Sendable (inout Shard) -> Output) { self.body = body }

    /// The only step.
    public func step(on shard: inout Shard) -> JobStep<Output> { .done(body(&shard)) }
}
