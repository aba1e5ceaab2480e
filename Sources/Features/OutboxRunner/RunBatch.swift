import Cluster
import HTTPAPI
import Keyspace
import Outbox
import Safety
import ShardRuntime
import Storage
import Wire

/// Runs with the same route. They are confirmed together, and wait for no others.
///
/// Each run is a step of the write leader or of a draft, so it follows all earlier writes of its key,
/// on whichever node.
final class RunBatch {
    typealias Reply = (inout Shard, [RunResult]) -> Void

    /// Runs on other shards and in drafts cost nearly nothing here, so their number is limited too.
    private static let runsPerTurnMax = 128
    private static let stepNs: UInt64 = 2_000_000
    /// A busy topic answers a message up to this much later, and that must be before the deadline.
    private static let busyTopicMs: UInt64 = 1000
    /// Messages begin only in this first part of a round, because they hold the other keys up.
    private static let messagesMs: UInt64 = 100

    private let route: RunRoute
    private let runs: [CallRun]
    private let beganMs: UInt64
    private let deadlineMs: UInt64
    private let reply: Reply
    private var results: [RunResult]
    private var startedCount = 0
    private var finishedCount = 0
    private let overtakenCount: Int

    init(
        _ runs: [CallRun], by route: RunRoute, deadlineMs: UInt64, on shard: borrowing Shard,
        reply: @escaping Reply
    ) {
        self.route = route
        self.runs = runs
        self.deadlineMs = deadlineMs
        self.reply = reply
        beganMs = shard.turn.nowMs
        overtakenCount = shard.overtakenCount
        results = Array(repeating: RunResult(), count: runs.count)
    }

    func checkLeaseAndStartRuns(on shard: inout Shard) {
        if shard.turn.nowMs >= deadlineMs {
            return postponeRemainingRuns(because: "The node is too busy", on: &shard)
        }
        if let block = shard.writeBlock {
            return postponeRemainingRuns(because: "\(block.message)", on: &shard)
        }
        guard route.isStored, !route.usesStrongLog else { return startRuns(on: &shard) }
        shard.withLease(of: route.group) { shard, block in
            guard let block else { return self.startRuns(on: &shard) }
            self.postponeRemainingRuns(because: "\(block.message)", on: &shard)
        }
    }

    private func startRuns(on shard: inout Shard) {
        let budget = shard.makeStepBudget(ns: Self.stepNs)
        for index in runs.indices[startedCount...].prefix(Self.runsPerTurnMax) {
            guard shard.mayWaitForCluster, shard.hasMailCapacity() else {
                return shard.scheduleRetry { self.checkLeaseAndStartRuns(on: &$0) }
            }
            startedCount += 1
            startRun(at: index, on: &shard)
            if shard.hasUsedUp(budget) { break }
        }
        if startedCount < runs.count { shard.after(ms: 0) { self.checkLeaseAndStartRuns(on: &$0) } }
    }

    private func postponeRemainingRuns(because reason: String, on shard: inout Shard) {
        for index in runs.indices[startedCount...] {
            finishRun(at: index, result: RunResult(delayReason: reason), on: &shard)
        }
    }

    private func startRun(at index: Int, on shard: inout Shard) {
        let run = runs[index]
        let deadlineMs = self.deadlineMs
        guard let table = shard.tableNumber(named: run.table, in: .shared, adding: false) else {
            return finishRun(
                at: index, result: RunResult(delayReason: "The table is not there yet"), on: &shard)
        }
        guard route.isStored else { return publishNextMessage(ofRunAt: index, on: &shard) }
        // A draft can't see the node's memory, and all shards fill at about the same rate.
        let isFull = !shard.store.limits.evicts && shard.store.keyspace.freeBytes == 0
        let kind: KeyStep.Kind =
            run.hasAppends ? .makeLog : run.kind == .entries ? .writeLog : .writeRecord
        var step = KeyStep(kind, key: run.key, in: table, as: .nodeComponent(.postgres))
        if route.usesStrongLog { step.consistency = .strong }
        shard.submit(step.skippingRules(), value: run.values.bytes, from: nil, willWait: { _ in }) {
            shard, key in
            run.execute(at: key, deadlineMs: deadlineMs, isNodeFull: isFull, on: &shard)
        } then: { shard, result in
            self.finishRun(at: index, result: RunResult(result), on: &shard)
        }
    }

    /// Messages go one at a time, so that none overtakes one that is refused.
    private func publishNextMessage(ofRunAt index: Int, on shard: inout Shard) {
        let run = runs[index]
        let sentCount = results[index].failures.count
        guard sentCount < run.calls.count else {
            return finishRun(at: index, result: results[index], on: &shard)
        }
        let isInTime =
            shard.turn.nowMs < beganMs + Self.messagesMs
            && shard.turn.nowMs + Self.busyTopicMs < deadlineMs
        guard sentCount == 0 || isInTime else {
            results[index].delayReason = "A topic has more messages than one round can send"
            return finishRun(at: index, result: results[index], on: &shard)
        }
        let message = KeyOperation(
            .publish, as: .nodeComponent(.postgres), table: run.table, key: run.key,
            value: Array(run.values[run.calls[sentCount].valueRange]))
        shard.submit(message, from: nil) { shard, result in
            let reason = result.error?.string ?? "The node is too busy"
            guard result.status == .accepted || result.status.isFinal else {
                self.results[index].delayReason = reason
                return self.finishRun(at: index, result: self.results[index], on: &shard)
            }
            self.results[index].failures.append(result.status == .accepted ? nil : reason)
            self.publishNextMessage(ofRunAt: index, on: &shard)
        }
    }

    /// After the last result, waits for a majority of the copies, as WAIT does.
    private func finishRun(at index: Int, result: RunResult, on shard: inout Shard) {
        results[index] = result
        finishedCount += 1
        guard finishedCount == runs.count else { return }
        guard shard.store.isInCluster, route.isStored, !route.usesStrongLog,
            results.contains(where: { !$0.failures.isEmpty })
        else { return reply(&shard, results) }
        shard.afterMajorityAcks(of: route.group) { shard, isMajority in
            let isSafe = isMajority && shard.overtakenCount == self.overtakenCount
            let unsafeResult = RunResult(delayReason: "\(Shard.unconfirmed)")
            self.reply(&shard, self.results.map { isSafe ? $0 : unsafeResult })
        }
    }
}

extension RunResult {
    /// A failure is the node's: the step did not run, or its writes are not safe.
    fileprivate init(_ result: Result<RunResult, DurableReply>) {
        switch result {
        case .success(let result): self = result
        case .failure(let refusal):
            let reason = refusal.error?.string ?? "The node is too busy"
            self.init(delayReason: refusal.status.isFinal ? "" : reason)
            if refusal.status.isFinal { failures = [reason] }
        }
    }
}
