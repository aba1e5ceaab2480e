import Cluster
import HTTPAPI
import Keyspace
import Outbox
import Replication
import Storage
import Wire

/// What decides where runs are carried out, and who confirms them.
private struct RunRoute: Hashable {
    /// nil: the table is not spread.
    let group: Int?
    let isStrong: Bool
    let isStored: Bool
}

/// Runs with the same route. They are confirmed together, and wait for no others.
private final class Parcel {
    typealias Reply = (inout Shard, [RunResult]) -> Void

    let route: RunRoute
    let runs: [CallRun]
    let beganMs: UInt64
    let deadlineMs: UInt64
    let reply: Reply
    var results: [RunResult]
    var startedCount = 0
    var answeredCount = 0
    let overtakenCount: Int

    init(
        _ route: RunRoute, _ runs: [CallRun], beganMs: UInt64, deadlineMs: UInt64,
        overtakenCount: Int,
        reply: @escaping Reply
    ) {
        self.route = route
        self.runs = runs
        self.deadlineMs = deadlineMs
        self.reply = reply
        self.beganMs = beganMs
        self.overtakenCount = overtakenCount
        results = Array(repeating: RunResult(), count: runs.count)
    }
}

/// The key's shard writes it, and the asking shard reads it after the answer.
private final class StepOutput {
    var result = RunResult()
}

/// Takes calls from PostgreSQL to their keys, and waits until they are safe. Each run is a step of
/// the write leader or of a draft, so it follows all earlier writes of its key, on whichever node.
extension Shard {
    private static var runsPerTurnMax: Int { 128 }
    private static var confirmationMs: Int64 { 2000 }
    /// A busy topic answers a message up to this much later, and that must be before the deadline.
    private static var busyTopicMs: UInt64 { 1000 }
    /// Messages begin only in this first part of a round, because they hold the other keys up.
    private static var messagesMs: UInt64 { 100 }

    mutating func apply(_ round: OutboxRound) {
        var routes: [RunRoute?: [Int]] = [:]
        for (place, run) in round.runs.enumerated() {
            routes[route(of: run), default: []].append(place)
        }
        for (route, places) in routes {
            let runs = places.map { round.runs[$0] }
            let reply: Parcel.Reply = { _, results in round.finish(places, results) }
            guard let route else {
                reply(&self, runs.map { _ in RunResult(delay: "The node has too many tables") })
                continue
            }
            if let group = route.group, store.mapView?.served.has(group) == false {
                pass(runs, toReplicaOf: group, deadlineMs: round.deadlineMs, reply)
            } else {
                beginParcel(runs, route, deadlineMs: round.deadlineMs, reply)
            }
        }
    }

    private mutating func route(of run: CallRun) -> RunRoute? {
        guard !isLoading, let table = table(run.table, in: .shared, adding: true) else {
            return nil
        }
        // `submit` finds the way of a message.
        if run.kind == .messages { return RunRoute(group: nil, isStrong: false, isStored: false) }
        return RunRoute(
            group: leaseGroup(of: RecordName(table: table, key: run.key)),
            isStrong: store.isStrong(table) || (run.kind == .entries && store.hasStrongLogs(table)),
            isStored: true)
    }

    // MARK: On another node

    private mutating func pass(
        _ runs: [CallRun], toReplicaOf group: Int, deadlineMs: UInt64,
        _ reply: @escaping Parcel.Reply
    ) {
        let silent = runs.map { _ in RunResult(delay: "No node that holds the key has answered") }
        guard let replica = replica(of: group) else { return reply(&self, silent) }
        let untilMs = turn.wallMs + Int64(deadlineMs) - Int64(turn.nowMs)
        call(replica, shard: group, kind: .outbox, CallRun.pack(runs, untilMs: untilMs)) {
            shard, answer in
            switch answer {
            case .success(let bytes):
                reply(&shard, RunResult.unpack(bytes, count: silent.count) ?? silent)
            case .failure(.refused): reply(&shard, silent)
            // The runs may still begin, so the reader has to wait for their deadline.
            case .failure: break
            }
        }
    }

    mutating func acceptOutboxRuns(_ flow: Flow, _ first: [UInt8]) {
        guard let (runs, untilMs) = CallRun.unpack(first), untilMs > turn.wallMs,
            case let routes = Set(runs.map { route(of: $0) }), routes.count == 1,
            case let route?? = routes.first
        else { return refuse(flow) }
        beginParcel(runs, route, deadlineMs: turn.nowMs + UInt64(untilMs - turn.wallMs)) {
            shard, results in
            if flow.isOpen { shard.send(RunResult.pack(results), on: flow) }
        }
    }

    // MARK: On this node

    private mutating func beginParcel(
        _ runs: [CallRun], _ route: RunRoute, deadlineMs: UInt64, _ reply: @escaping Parcel.Reply
    ) {
        proceed(
            Parcel(
                route, runs, beganMs: turn.nowMs, deadlineMs: deadlineMs,
                overtakenCount: peers.overtakenCount,
                reply: reply))
    }

    private mutating func proceed(_ parcel: Parcel) {
        let route = parcel.route
        if turn.nowMs >= parcel.deadlineMs { return delayRest(of: parcel, "The node is too busy") }
        if let why = unsafe writeRefusal?.error { return delayRest(of: parcel, why.string) }
        switch route.isStored && !route.isStrong ? requestLease(route.group) : .here {
        case .here: startRuns(of: parcel)
        case .refused(let block):
            Self.reportRefusal(block)
            delayRest(of: parcel, "\(block.message)")
        case .waits:
            asLeader(route.group) { shard, block in
                guard let block else { return shard.startRuns(of: parcel) }
                shard.delayRest(of: parcel, "\(block.message)")
            }
        }
    }

    private mutating func startRuns(of parcel: Parcel) {
        for place in parcel.runs.indices[parcel.startedCount...].prefix(Self.runsPerTurnMax) {
            guard mayWaitForCluster, hasMailRoom() else {
                return after(ms: 1) { $0.proceed(parcel) }
            }
            parcel.startedCount += 1
            start(place, of: parcel)
        }
        if parcel.startedCount < parcel.runs.count { after(ms: 0) { $0.proceed(parcel) } }
    }

    private mutating func delayRest(of parcel: Parcel, _ why: String) {
        for place in parcel.runs.indices[parcel.startedCount...] {
            answered(place, of: parcel, RunResult(delay: why))
        }
    }

    private mutating func start(_ place: Int, of parcel: Parcel) {
        let run = parcel.runs[place]
        let deadlineMs = parcel.deadlineMs
        let output = StepOutput()
        guard let table = table(run.table, in: .shared, adding: false) else {
            return answered(place, of: parcel, RunResult(delay: "The table is not there yet"))
        }
        guard parcel.route.isStored else { return publishNext(place, of: parcel, in: table) }
        if run.kind == .entries, awaitsLogRules(in: table) || route(of: run) != parcel.route {
            return answered(
                place, of: parcel, RunResult(delay: "The table's rule logs is changing"))
        }
        let step = unsafe LogStep { shard, work, key in
            output.result = unsafe shard.carryOut(run, work, key, deadlineMs: deadlineMs)
            return true
        }
        let then = { (shard: inout Shard, answer: WorkAnswer?) in
            withExtendedLifetime(step) {}
            var result = output.result
            // Any other status is the node's: the step did not run, or its writes are not safe.
            if answer?.status != .ok {
                result = unsafe RunResult(delay: answer?.error?.string ?? "The node is too busy")
                if answer?.status == .contentTooLarge {
                    result.failures = [result.delay]
                    result.delay = ""
                }
            }
            shard.answered(place, of: parcel, result)
        }
        unsafe run.key.withUnsafeBytes { key in
            unsafe run.values.withUnsafeBytes { values in
                let work = unsafe TableWork(
                    kind: .logStep, form: run.kind == .entries ? .log : .record,
                    caller: .node(.postgres), table: table,
                    hash: store.keyspace.hashing.hash(table, key.bytes), key: key, value: values)
                unsafe work.with(step) { work in
                    if parcel.route.isStrong {
                        unsafe propose(work, then: then)
                    } else {
                        _ = unsafe submit(work, then: then)
                    }
                }
            }
        }
    }

    /// Messages go one at a time, so that none overtakes one that is refused.
    private mutating func publishNext(_ place: Int, of parcel: Parcel, in table: TableNumber) {
        let run = parcel.runs[place]
        let sentCount = parcel.results[place].failures.count
        guard sentCount < run.calls.count else {
            return answered(place, of: parcel, parcel.results[place])
        }
        let isInTime =
            turn.nowMs < parcel.beganMs + Self.messagesMs
            && turn.nowMs + Self.busyTopicMs < parcel.deadlineMs
        guard sentCount == 0 || isInTime else {
            parcel.results[place].delay = "A topic has more messages than one round can send"
            return answered(place, of: parcel, parcel.results[place])
        }
        unsafe run.key.withUnsafeBytes { key in
            unsafe run.values[run.calls[sentCount].place].withUnsafeBytes { value in
                let work = unsafe TableWork(
                    kind: .publish, caller: .node(.postgres), table: table,
                    hash: store.keyspace.hashing.hash(table, key.bytes), key: key, value: value)
                _ = unsafe submit(work) { (shard: inout Shard, answer: WorkAnswer?) in
                    let why = unsafe answer?.error?.string ?? "The node is too busy"
                    guard let status = answer?.status, status == .accepted || status.isFinal else {
                        parcel.results[place].delay = why
                        return shard.answered(place, of: parcel, parcel.results[place])
                    }
                    parcel.results[place].failures.append(status == .accepted ? nil : why)
                    shard.publishNext(place, of: parcel, in: table)
                }
            }
        }
    }

    /// After the last answer, waits for a majority of the copies, as WAIT does.
    private mutating func answered(_ place: Int, of parcel: Parcel, _ result: RunResult) {
        parcel.results[place] = result
        parcel.answeredCount += 1
        guard parcel.answeredCount == parcel.runs.count else { return }
        let route = parcel.route
        guard store.isInCluster, route.isStored, !route.isStrong,
            parcel.results.contains(where: { !$0.failures.isEmpty })
        else { return parcel.reply(&self, parcel.results) }
        let copies = route.group.flatMap { store.mapView?.map.groups[$0].roles.count }
        afterReceipts(
            count: (copies ?? clusterNodes.count) / 2, of: GroupSet { $0 == route.group },
            timeoutMs: Self.confirmationMs
        ) { shard, receipts in
            let isSafe = receipts.isMajority && shard.peers.overtakenCount == parcel.overtakenCount
            let unsafeResult = RunResult(delay: "\(Self.unconfirmed)")
            parcel.reply(&shard, parcel.results.map { isSafe ? $0 : unsafeResult })
        }
    }
}
