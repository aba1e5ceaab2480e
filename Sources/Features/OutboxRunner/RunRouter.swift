import Cluster
import Keyspace
import Outbox
import ShardRuntime
import Storage

/// What decides where runs are executed, and who confirms them.
struct RunRoute: Hashable {
    /// nil: the table is not spread.
    let group: Int?
    let usesStrongLog: Bool
    let isStored: Bool

    /// nil: the node is loading, or can have no more tables.
    init?(of run: CallRun, on shard: inout Shard) {
        guard !shard.isLoading,
            let table = shard.tableNumber(named: run.table, in: .shared, adding: true)
        else { return nil }
        // `submit` routes a message itself.
        isStored = run.kind != .messages
        group = isStored ? shard.leaseGroup(of: RecordName(table: table, key: run.key)) : nil
        if run.kind == .entries {
            usesStrongLog = shard.store.logsNeedMajority(in: table)
        } else {
            usesStrongLog = run.kind != .messages && shard.store.writesNeedMajority(in: table)
        }
    }
}

/// Takes calls from PostgreSQL to the node that has their key.
enum RunRouter {
    static func dispatch(_ round: OutboxRound, on shard: inout Shard) {
        var routes: [RunRoute?: [Int]] = [:]
        for (index, run) in round.runs.enumerated() {
            routes[RunRoute(of: run, on: &shard), default: []].append(index)
        }
        for (route, indices) in routes {
            let runs = indices.map { round.runs[$0] }
            let reply: RunBatch.Reply = { _, results in round.finishRuns(at: indices, with: results)
            }
            guard let route else {
                reply(
                    &shard, runs.map { _ in RunResult(delayReason: "The node has too many tables") }
                )
                continue
            }
            if let group = route.group, shard.store.mapView?.served.has(group) == false {
                forward(
                    runs, toReplicaOf: group, deadlineMs: round.deadlineMs, reply: reply, on: &shard
                )
            } else {
                RunBatch(runs, by: route, deadlineMs: round.deadlineMs, on: shard, reply: reply)
                    .checkLeaseAndStartRuns(on: &shard)
            }
        }
    }

    // MARK: On another node

    private static func forward(
        _ runs: [CallRun], toReplicaOf group: Int, deadlineMs: UInt64,
        reply: @escaping RunBatch.Reply, on shard: inout Shard
    ) {
        let silent = runs.map { _ in
            RunResult(delayReason: "No node that holds the key has answered")
        }
        guard let replica = shard.chooseReplica(ofGroup: group) else {
            return reply(&shard, silent)
        }
        let untilMs = shard.turn.wallMs + Int64(deadlineMs) - Int64(shard.turn.nowMs)
        shard.callPeer(
            replica, shard: group, kind: .outbox, request: CallRun.pack(runs, untilMs: untilMs)
        ) {
            shard, result in
            switch result {
            case .success(let bytes):
                reply(&shard, RunResult.unpack(bytes, count: silent.count) ?? silent)
            case .failure(.refused): reply(&shard, silent)
            // The runs may still begin, so the reader has to wait for their deadline.
            case .failure: break
            }
        }
    }

    static func acceptForwardedRuns(
        _ flow: Flow, firstMessage first: [UInt8], on shard: inout Shard
    ) {
        guard let (runs, untilMs) = CallRun.unpack(first), untilMs > shard.turn.wallMs,
            case let routes = Set(runs.map { RunRoute(of: $0, on: &shard) }), routes.count == 1,
            case let route?? = routes.first
        else { return shard.refuseFlow(flow) }
        let deadlineMs = shard.turn.nowMs + UInt64(untilMs - shard.turn.wallMs)
        let batch = RunBatch(runs, by: route, deadlineMs: deadlineMs, on: shard) { shard, results in
            if flow.isOpen { shard.sendFlowMessage(RunResult.pack(results), on: flow) }
        }
        batch.checkLeaseAndStartRuns(on: &shard)
    }
}
