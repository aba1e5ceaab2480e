package import Cluster
import HookDelivery
package import Keyspace
import Machine
package import Pools
import Replication
import Safety
import Storage

/// How a job has ended on a replica. It travels as the first byte of the reply.
private enum JobEnd: UInt8, Comparable {
    case done
    /// The node no longer serves some of the groups.
    case moved
    case busy, stale

    static func < (one: Self, other: Self) -> Bool { one.rawValue < other.rawValue }
}

/// A request whose parts are with the replicas.
private final class Gathering<Job: GatherJob> {
    typealias Then = (inout Shard, Result<Job.Output, GatherFailure>) -> Void

    let job: Job
    let freshness: Freshness
    let tenant: Tenant
    /// nil once it has been called.
    var then: Callback<Then>?
    var missing: GroupSet
    var results: [Job.Output] = []
    /// The nodes that have failed it. They are asked again only when no other replica is left.
    var avoided: Set<Origin> = []
    /// nil until a replica has failed.
    var retry: Retry?

    init(_ job: Job, groups: GroupSet, freshness: Freshness, tenant: Tenant, then: @escaping Then) {
        self.job = job
        self.tenant = tenant
        missing = groups
        self.freshness = freshness
        self.then = Callback(then)
    }
}

/// Runs a job on one shard, for as long as the node serves its groups and the caller waits.
private struct GuardedJob<Job: GatherJob>: ShardJob {
    /// How long a read waits for memory.
    private static var timeoutMs: UInt64 { 10_000 }

    var job: Job
    let isWanted: Guarded<Bool>
    var waitsSinceMs: UInt64?

    mutating func step(on shard: inout Shard) -> JobStep<(end: JobEnd, result: Job.Output?)> {
        let groups = job.groups ?? .all
        let number = shard.shardIndex
        let count = shard.store.shardCount
        guard groups.contains(where: { Slot.shard(ofGroup: $0, shards: count) == number }) else {
            return .done((.done, nil))
        }
        guard groups.isSubset(of: shard.store.mapView?.served ?? .all), isWanted.withLock({ $0 })
        else { return .done((.moved, job.doneSoFar)) }
        switch job.step(on: &shard) {
        case .done(let result): return .done((.done, result))
        case .more:
            waitsSinceMs = nil
            return .more
        case .waits:
            let sinceMs = waitsSinceMs ?? shard.turn.nowMs
            waitsSinceMs = sinceMs
            return Job.writes || shard.turn.nowMs - sinceMs < Self.timeoutMs
                ? .waits : .done((.busy, nil))
        }
    }
}

/// Asks one replica of each group. A result covers every group that was asked for, or there is
/// none.
extension Shard {
    /// Runs a job wherever a table's records are.
    package mutating func gather<Job: GatherJob>(
        _ job: Job, in table: TableNumber, having freshness: Freshness = [],
        for tenant: Tenant = .backend,
        then: @escaping (inout Shard, Result<Job.Output, GatherFailure>) -> Void
    ) {
        if store.isSpread(table) {
            return gather(job, from: .all, having: freshness, for: tenant, then: then)
        }
        let run = { (shard: inout Shard, isCommitted: Bool) in
            guard isCommitted else { return then(&shard, .failure(.stale)) }
            shard.runOnAllShards(job) { shard, parts in
                let isWhole = !shard.store.isMissingGroups(of: table)
                then(&shard, isWhole ? .success(Job.Output(joining: parts)) : .failure(.moved))
            }
        }
        guard freshness.contains(.committed) else { return run(&self, true) }
        if !afterReadBarrier(run) { run(&self, false) }
    }

    /// Calls `then` once, after it has returned.
    package mutating func gather<Job: GatherJob>(
        _ job: Job, from groups: GroupSet, having freshness: Freshness = [],
        for tenant: Tenant = .backend,
        then: @escaping (inout Shard, Result<Job.Output, GatherFailure>) -> Void
    ) {
        guard mail.gatherSlots.tryBeginAsking(for: tenant) else {
            return runLater(onShard: shardIndex) { then(&$0, .failure(.busy)) }
        }
        let gathering = Gathering(
            job, groups: groups, freshness: freshness, tenant: tenant, then: then)
        sendGatherRequests(for: groups, gathering: gathering)
    }

    private mutating func sendGatherRequests<Job>(for groups: GroupSet, gathering: Gathering<Job>) {
        guard gathering.then != nil else { return }
        var sources: [Origin: GroupSet] = [:]
        let attempts = gathering.retry?.attempts ?? 0
        for group in groups {
            guard
                let node = chooseReplica(
                    ofGroup: group, attempts: attempts, failed: gathering.avoided)
            else {
                return finishGathering(gathering, failure: .noReplica)
            }
            sources[node, default: []].insert(group: group)
        }
        if !gathering.avoided.isDisjoint(with: sources.keys) { gathering.avoided = [] }
        for (replica, groups) in sources {
            var packer = Packer()
            var job = gathering.job
            job.groups = groups
            packer.put(store.mapView?.map.number ?? 0)
            packer.put(groups.rawValue)
            packer.put(gathering.freshness.rawValue)
            // A client reads its own writes, also if they went to another replica.
            let writes = Dictionary(
                grouping: groups.flatMap { lastWriteStamps(inGroup: $0) }, by: \.origin)
            packer.put(stamps: writes.values.compactMap { $0.max() })
            job.pack(into: &packer, on: &self)
            callPeer(replica, shard: shardIndex, kind: Job.kind, request: packer.bytes) {
                $0.handleGatherReply($1, from: replica, for: groups, gathering: gathering)
            }
        }
    }

    private mutating func handleGatherReply<Job>(
        _ reply: Result<[UInt8], FlowEnd>, from replica: Origin, for groups: GroupSet,
        gathering: Gathering<Job>
    ) {
        var mayHaveRun = false
        switch reply {
        case .failure(let end): mayHaveRun = end != .refused
        case .success(let bytes):
            var unpacker = Unpacker(bytes)
            let ending = JobEnd(rawValue: unpacker.read(UInt8.self))
            let result = Job.Output(from: &unpacker)
            guard unpacker.isValid, let ending else {
                return finishGathering(gathering, failure: .unanswered)
            }
            if ending > .moved {
                return finishGathering(gathering, failure: ending == .stale ? .stale : .busy)
            }
            if ending == .done || Job.writes { gathering.results.append(result) }
            if ending == .done {
                gathering.missing.subtract(groups)
                if gathering.missing.isEmpty { finishGathering(gathering, failure: nil) }
                return
            }
            // A long job may have run for longer than the retry timeout.
            gathering.retry = nil
        }
        gathering.avoided.insert(replica)
        var retry = gathering.retry ?? Retry(at: turn.nowMs)
        let verdict = retry.recordFailure(
            isWrite: Job.writes, mayHaveRun: mayHaveRun, at: turn.nowMs)
        gathering.retry = retry
        guard verdict == .again else {
            return finishGathering(
                gathering, failure: verdict == .unconfirmed ? .unconfirmed : .unanswered)
        }
        after(ms: retry.pauseMs) { $0.sendGatherRequests(for: groups, gathering: gathering) }
    }

    private mutating func finishGathering<Job>(_ gathering: Gathering<Job>, failure: GatherFailure?)
    {
        guard let then = gathering.then.take() else { return }
        mail.gatherSlots.endAsking(for: gathering.tenant)
        guard let failure else {
            return then.invoke(&self, .success(Job.Output(joining: gathering.results)))
        }
        runLater(onShard: shardIndex) { then.invoke(&$0, .failure(failure)) }
    }

    // MARK: On a replica

    package mutating func serveGatherJob<Job: GatherJob>(
        _: Job.Type, on flow: Flow, request: [UInt8]
    ) {
        var unpacker = Unpacker(request)
        let map = unpacker.read(UInt64.self)
        let groups = GroupSet(rawValue: unpacker.read(UInt128.self))
        let freshness = Freshness(rawValue: unpacker.read(UInt8.self))
        let writes = unpacker.readStamps()
        guard map <= store.mapView?.map.number ?? 0,
            groups.isSubset(of: store.mapView?.served ?? .all),
            !isCatchingUp, mail.gatherSlots.mayServeMore,
            var job = Job.unpack(from: &unpacker, flow: flow, on: &self), unpacker.isValid
        else { return refuseFlow(flow) }
        job.groups = groups
        let held = GuardedJob(job: job, isWanted: Guarded(true))
        flow.handler = { _, _, event in
            if case .ended = event { held.isWanted.withLock { $0 = false } }
        }
        mail.gatherSlots.beginServing()
        let reply = { (shard: inout Shard, ending: JobEnd, results: [Job.Output]) in
            shard.mail.gatherSlots.endServing()
            var packer = Packer()
            packer.put(ending.rawValue)
            Job.Output(joining: results).pack(into: &packer)
            shard.sendFlowMessage(packer.bytes, on: flow)
            shard.closeFlow(flow)
        }
        whenDataIsFresh(freshness, having: writes) { shard, isFresh in
            guard isFresh else { return reply(&shard, .stale, []) }
            shard.runOnAllShards(held) { shard, parts in
                let ending = parts.map(\.end).max() ?? .done
                let results = parts.compactMap(\.result)
                guard Job.writes else { return reply(&shard, ending, results) }
                shard.afterReplicaAcks { shard, _ in reply(&shard, ending, results) }
            }
        }
    }

    /// A node that has just returned lacks the writes of its absence.
    public var isCatchingUp: Bool {
        hooks.cluster.view.withLock { $0.map { !$0.isCaughtUp } ?? false }
    }

    private mutating func whenDataIsFresh(
        _ freshness: Freshness, having writes: [Stamp] = [],
        _ step: @escaping (inout Shard, Bool) -> Void
    ) {
        guard writes.isEmpty else {
            return afterReceivingWrites(writes) { shard, hasAll in
                guard hasAll else { return step(&shard, false) }
                shard.afterMergingOnAllShards { $0.whenDataIsFresh(freshness, step) }
            }
        }
        if freshness.contains(.acknowledged) {
            return queryPeers(.allWrites) { shard, result in
                result == nil
                    ? step(&shard, false)
                    : shard.whenDataIsFresh(freshness.subtracting(.acknowledged), step)
            }
        }
        guard freshness.contains(.committed) else { return step(&self, true) }
        if !afterReadBarrier(step) { step(&self, false) }
    }
}
