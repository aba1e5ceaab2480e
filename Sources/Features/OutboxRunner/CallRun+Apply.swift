import HTTPAPI
import Keyspace
import Machine
import Outbox
import ShardRuntime
import Storage
import Wire

extension HTTPStatus {
    /// Whether a call from PostgreSQL would get this refusal at any later time, too.
    var isFinal: Bool { self == .conflict || self == .contentTooLarge }
}

/// Executes the stored calls from PostgreSQL on the shard of their key. No rule of a table binds
/// them.
extension CallRun {
    /// `work.value` has the run's values. A draft may call this twice.
    func execute(
        _ work: TableWork, _ key: Key, deadlineMs: UInt64, isNodeFull: Bool, on shard: inout Shard
    ) -> RunResult {
        // The clock is read after the turn's, which makes the stamps. So a process that freezes
        // below this line writes with old stamps, and they lose to those of the next reader.
        guard Clock.monotonicMs() < deadlineMs else {
            return RunResult(delayReason: "The write did not begin in time")
        }
        shard.store.sparesReserve = true
        defer { shard.store.sparesReserve = false }
        if kind == .entries {
            var step = unsafe LogCalls(self, at: key, isNodeFull: isNodeFull)
            return step.apply(on: &shard)
        }
        var result = RunResult()
        for call in calls {
            let outcome = unsafe Self.applyCall(call, work: work, key: key, on: &shard)
            let isApplied = outcome.status.rawValue < 300 || outcome.status == .notFound
            guard isApplied || outcome.status.isFinal else {
                result.delayReason = unsafe outcome.error?.string ?? ""
                break
            }
            unsafe result.failures.append(isApplied ? nil : outcome.error?.string ?? "Refused")
        }
        return result
    }

    private static func applyCall(
        _ call: CallRun.Call, work: TableWork, key: Key, on shard: inout Shard
    ) -> Outcome {
        var command = unsafe Command(
            call.valueRange.isEmpty ? .delete : .put, key, by: .postgres, writableOwners: .all,
            value: Value(.json, UnsafeRawBufferPointer(rebasing: work.value[call.valueRange])))
        if call.ttlMs > 0 { command.expiry = .at(shard.turn.wallMs + call.ttlMs) }
        return unsafe shard.executeCommand(command)
    }
}
