package import Cluster
import HookDelivery
package import Keyspace
import Machine
import Replication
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
    /// nil once it has been called.
    var then: Then?
    var missing: GroupSet
    var answers: [Job.Output] = []
    /// The nodes that have failed it. They are asked again only when no other replica is left.
    var avoided: Set<Origin> = []
    /// nil until a replica has failed.
    var retry: Retry?

    init(_ job: Job, _ groups: GroupSet, _ freshness: Freshness, _ then: @escaping Then) {
        self.job = job
        missing = groups
        self.freshness = freshness
        self.then = then
    }
}

/// Runs a job on one shard, for as long as the node serves its groups and the caller waits.
private struct HeldJob<Job: GatherJob>: ShardJob {
    /// How long a read waits for memory.
    private static var patienceMs: UInt64 { 10_000 }

    var job: Job
    let isWanted: Guarded<Bool>
    var waitsSinceMs: UInt64?

    mutating func step(on shard: inout Shard) -> JobStep<(end: JobEnd, answer: Job.Output?)> {
        let groups = job.groups ?? .all
        let number = shard.number
        let count = shard.store.shardCount
        guard groups.contains(where: { Slot.shard(ofGroup: $0, shards: count) == number }) else {
            return .done((.done, nil))
        }
        guard groups.isSubset(of: shard.store.mapView?.served ?? .all), isWanted.withLock({ $0 })
        else { return .done((.moved, job.doneSoFar)) }
        switch job.step(on: &shard) {
        case .done(let answer): return .done((.done, answer))
        case .more:
            waitsSinceMs = nil
            return .more
        case .waits:
            let sinceMs = waitsSinceMs ?? shard.turn.nowMs
            waitsSinceMs = sinceMs
            return Job.writes || shard.turn.nowMs - sinceMs < Self.patienceMs
                ? .waits : .done((.busy, nil))
        }
    }
}

/// Asks one replica of each group. An answer covers every group that was asked for, or there is
/// none.
extension Shard {
    /// Both as a caller and as a replica. The work goes on after its client has left.
    private static var gatheringsMax: Int { 4096 }

    /// Runs a job wherever a table's records are.
    package mutating func gather<Job: GatherJob>(
        _ job: Job, in table: TableNumber, having freshness: Freshness = [],
        then: @escaping (inout Shard, Result<Job.Output, GatherFailure>) -> Void
    ) {
        if store.isSpread(table) { return gather(job, from: .all, having: freshness, then: then) }
        let run = { (shard: inout Shard, isAgreed: Bool) in
            guard isAgreed else { return then(&shard, .failure(.stale)) }
            shard.runOnAllShards(job) { shard, parts in
                let isWhole = !shard.store.lacksGroups(of: table)
                then(&shard, isWhole ? .success(Job.Output(joining: parts)) : .failure(.moved))
            }
        }
        guard freshness.contains(.agreed) else { return run(&self, true) }
        if !afterAgreement(run) { run(&self, false) }
    }

    /// Calls `then` once, after it has returned.
    package mutating func gather<Job: GatherJob>(
        _ job: Job, from groups: GroupSet, having freshness: Freshness = [],
        then: @escaping (inout Shard, Result<Job.Output, GatherFailure>) -> Void
    ) {
        let gathering = Gathering(job, groups, freshness, then)
        mail.gatherings += 1
        guard mail.gatherings <= Self.gatheringsMax else { return end(gathering, .busy) }
        ask(for: groups, gathering)
    }

    private mutating func ask<Job>(for groups: GroupSet, _ gathering: Gathering<Job>) {
        guard gathering.then != nil else { return }
        var sources: [Origin: GroupSet] = [:]
        let attempts = gathering.retry?.attempts ?? 0
        for group in groups {
            guard let node = replica(of: group, attempts: attempts, failed: gathering.avoided)
            else {
                return end(gathering, .noReplica)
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
            let writes = Dictionary(grouping: groups.flatMap { lastWrites(in: $0) }, by: \.origin)
            packer.put(stamps: writes.values.compactMap { $0.max() })
            job.pack(into: &packer, on: &self)
            call(replica, shard: number, kind: Job.kind, packer.bytes) {
                $0.take($1, from: replica, for: groups, gathering)
            }
        }
    }

    private mutating func take<Job>(
        _ reply: Result<[UInt8], FlowEnd>, from replica: Origin, for groups: GroupSet,
        _ gathering: Gathering<Job>
    ) {
        var mayHaveRun = false
        switch reply {
        case .failure(let end): mayHaveRun = end != .refused
        case .success(let bytes):
            var read = Unpacker(bytes)
            let ending = JobEnd(rawValue: read.read(UInt8.self))
            let answer = Job.Output(from: &read)
            guard read.isValid, let ending else { return end(gathering, .unanswered) }
            if ending > .moved { return end(gathering, ending == .stale ? .stale : .busy) }
            if ending == .done || Job.writes { gathering.answers.append(answer) }
            if ending == .done {
                gathering.missing.subtract(groups)
                if gathering.missing.isEmpty { end(gathering, nil) }
                return
            }
            // A long job may have run for more than all the patience.
            gathering.retry = nil
        }
        gathering.avoided.insert(replica)
        var retry = gathering.retry ?? Retry(at: turn.nowMs)
        let verdict = retry.recordFailure(
            isWrite: Job.writes, mayHaveRun: mayHaveRun, at: turn.nowMs)
        gathering.retry = retry
        guard verdict == .again else {
            return end(gathering, verdict == .unconfirmed ? .unconfirmed : .unanswered)
        }
        after(ms: retry.pauseMs) { $0.ask(for: groups, gathering) }
    }

    private mutating func end<Job>(_ gathering: Gathering<Job>, _ failure: GatherFailure?) {
        guard let then = gathering.then.take() else { return }
        mail.gatherings -= 1
        guard let failure else {
            return then(&self, .success(Job.Output(joining: gathering.answers)))
        }
        runLater(on: number) { then(&$0, .failure(failure)) }
    }

    // MARK: On a replica

    package mutating func serve<Job: GatherJob>(_: Job.Type, _ flow: Flow, _ request: [UInt8]) {
        var read = Unpacker(request)
        let map = read.read(UInt64.self)
        let groups = GroupSet(rawValue: read.read(UInt128.self))
        let freshness = Freshness(rawValue: read.read(UInt8.self))
        let writes = read.takeStamps()
        guard map <= store.mapView?.map.number ?? 0,
            groups.isSubset(of: store.mapView?.served ?? .all),
            !isCatchingUp, mail.gatherings < Self.gatheringsMax,
            var job = Job.take(&read, flow, on: &self), read.isValid
        else { return refuse(flow) }
        job.groups = groups
        let held = HeldJob(job: job, isWanted: Guarded(true))
        flow.handler = { if case .ended = $2 { held.isWanted.withLock { $0 = false } } }
        mail.gatherings += 1
        let reply = { (shard: inout Shard, ending: JobEnd, answers: [Job.Output]) in
            shard.mail.gatherings -= 1
            var packer = Packer()
            packer.put(ending.rawValue)
            Job.Output(joining: answers).pack(into: &packer)
            shard.send(packer.bytes, on: flow)
            shard.close(flow)
        }
        whenFresh(freshness, having: writes) { shard, isFresh in
            guard isFresh else { return reply(&shard, .stale, []) }
            shard.runOnAllShards(held) { shard, parts in
                let ending = parts.map(\.end).max() ?? .done
                let answers = parts.compactMap(\.answer)
                guard Job.writes else { return reply(&shard, ending, answers) }
                shard.afterReceipts { shard, _ in reply(&shard, ending, answers) }
            }
        }
    }

    /// A node that has just returned lacks the writes of its absence.
    public var isCatchingUp: Bool {
        hooks.cluster.view.withLock { $0.map { !$0.isCaughtUp } ?? false }
    }

    private mutating func whenFresh(
        _ freshness: Freshness, having writes: [Stamp] = [],
        _ step: @escaping (inout Shard, Bool) -> Void
    ) {
        guard writes.isEmpty else {
            return afterWrites(writes) { $1 ? $0.whenFresh(freshness, step) : step(&$0, false) }
        }
        if freshness.contains(.heard) {
            return askPeers(.allWrites) { shard, result in
                result == nil
                    ? step(&shard, false) : shard.whenFresh(freshness.subtracting(.heard), step)
            }
        }
        guard freshness.contains(.agreed) else { return step(&self, true) }
        if !afterAgreement(step) { step(&self, false) }
    }
}
