import HTTPAPI
import Keyspace
import Machine
import Outbox
import ShardRuntime
import Wire

extension HTTPStatus {
    /// Whether a call from PostgreSQL would get this refusal at any later time, too.
    var isFinal: Bool { self == .conflict || self == .contentTooLarge }
}

/// Executes the stored calls from PostgreSQL on the shard of their key. No rule of a table binds
/// them.
extension CallRun {
    /// `key.value` has the run's values. A draft may call this twice.
    func execute(
        at key: borrowing LentKey, deadlineMs: UInt64, isNodeFull: Bool, on shard: inout Shard
    ) -> RunResult {
        // The clock is read after the turn's, which makes the stamps. So a process that freezes
        // below this line writes with old stamps, and they lose to those of the next reader.
        guard Clock.monotonicMs() < deadlineMs else {
            return RunResult(delayReason: "The write did not begin in time")
        }
        if kind == .entries {
            var calls = LogCalls(run: self, isNodeFull: isNodeFull)
            return calls.apply(at: key, on: &shard)
        }
        var result = RunResult()
        for call in calls {
            var failure: String?
            do throws(DurableReply) {
                if call.valueRange.isEmpty {
                    try key.delete(on: &shard)
                } else {
                    let expiry: Expiry =
                        call.ttlMs > 0 ? .at(shard.turn.wallMs + call.ttlMs) : .never
                    try key.put(
                        json: key.value.extracting(call.valueRange), expiry: expiry, on: &shard)
                }
            } catch {
                guard error.status == .notFound || error.status.isFinal else {
                    result.delayReason = error.error?.string ?? ""
                    break
                }
                if error.status.isFinal { failure = error.error?.string ?? "Refused" }
            }
            result.failures.append(failure)
        }
        return result
    }
}
