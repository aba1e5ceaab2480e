public import HTTPAPI
public import Keyspace
import Pools
import Storage
import Wire

/// A closure's turn on the shard of one key: nothing else changes the key while it runs.
///
/// The closure runs only if the table's rules let the caller read or write the key. It can't
/// travel, so this node must hold the key.
public struct KeyStep {
    /// What the step may do. One that writes runs at the write leader, or in a draft.
    public enum Kind {
        case read, writeLog, writeRecord
        /// It makes a log if the key holds nothing, so its table has to be ordered first.
        case makeLog
    }

    let kind: Kind
    fileprivate let table: TableNumber
    fileprivate let key: [UInt8]
    fileprivate let caller: Caller
    private(set) var checksRules = true
    /// `strong` sends the step through the strong log, whatever its table needs.
    public var consistency = TableConsistency.inherited

    /// A step on `key`, with the rights of `caller`.
    public init(_ kind: Kind, key: [UInt8], in table: TableNumber, as caller: Caller) {
        self.kind = kind
        self.table = table
        self.key = key
        self.caller = caller
    }

    /// The same step, bound by no rule and no owner. For a client, it writes as the record's owner.
    public func skippingRules() -> KeyStep {
        var step = self
        step.checksRules = false
        return step
    }
}

/// A submitted step. A `TableWork` refers to it, and its ticket keeps it alive.
/// Only one shard touches it at a time, and the mailboxes order them.
final class LogStep {
    let step: KeyStep
    /// False: the step must wait, and runs again.
    let run: (inout Shard, borrowing LentKey, _ refusal: DurableReply?) -> Bool

    init(_ step: KeyStep, run: @escaping (inout Shard, borrowing LentKey, DurableReply?) -> Bool) {
        self.step = step
        self.run = run
    }
}

extension Shard {
    /// Calls `run` on the shard of the step's key, and then `then` on this one, once the writes
    /// that the result reveals are safe. A draft may call `run` twice, and so does an error that
    /// says `mustWait`.
    ///
    /// `connection` is nil for the node's own work. `willWait` is called if a client's result comes
    /// later, so that it can keep the place of its reply.
    public mutating func submit<Value>(
        _ step: KeyStep, value: RawSpan = RawSpan(), from connection: Connection?,
        willWait: (inout Shard) -> Void,
        run: @escaping (inout Shard, borrowing LentKey) throws(DurableReply) -> Value,
        then: @escaping (inout Shard, Result<Value, DurableReply>) -> Void
    ) {
        var result: Result<Value, DurableReply>?
        let logStep = LogStep(step) { shard, key, refusal in
            do throws(DurableReply) {
                if let refusal { throw refusal }
                result = .success(try run(&shard, key))
                return true
            } catch {
                result = .failure(error)
                return !error.mustWait
            }
        }
        let finish = { (shard: inout Shard, status: HTTPStatus, error: ErrorText?) in
            withExtendedLifetime(logStep) {}
            // Any other status is the node's: the step did not run, or its writes are not safe.
            let safeResult = status == .ok ? result : nil
            then(&shard, safeResult ?? .failure(DurableReply(status, error: error)))
        }
        let receive = { (shard: inout Shard, reply: WorkReply?) in
            guard let reply else { return then(&shard, .failure(.retryLater(.tooBusy))) }
            unsafe finish(&shard, reply.status, reply.error)
        }
        unsafe withWork(
            step.kind == .read ? .get : .logStep, form: step.kind == .writeRecord ? .record : .log,
            as: step.caller, in: step.table, key: step.key, value: value
        ) { shard, work in
            let isStrong = step.consistency == .strong
            work.consistency = step.consistency
            work.needsSync = isStrong && step.kind != .read && connection != nil
            unsafe work.with(logStep) { work in
                guard let connection else {
                    return unsafe shard.submitWork(
                        work, needsMajority: isStrong && shard.store.isInCluster, then: receive)
                }
                let submitted = unsafe shard.submitWork(work, from: connection) { shard, slot in
                    willWait(&shard)
                    return shard.mail.pending.makeTicket(in: slot, then: receive)
                }
                switch submitted {
                case .busy: receive(&shard, nil)
                case .pending: break
                case .done(let outcome):
                    shard.markUncommittedReply(revealing: outcome, to: connection)
                    unsafe finish(&shard, outcome.status, outcome.error)
                }
            }
        }
    }

    /// Runs a step on the shard of its key.
    @inline(never)
    mutating func runLogStep(_ work: TableWork, key: Key, for tenant: Tenant) -> Outcome {
        guard let submitted = unsafe work.logStep else { return .keyNotFound }
        let refusal = unsafe submitted.step.checksRules ? refusalOfStep(work, key: key) : nil
        let lent = unsafe LentKey(
            key, for: work, of: tenant, checksRules: submitted.step.checksRules)
        guard submitted.run(&self, lent, refusal) else { return .later }
        var outcome = Outcome(status: .ok, body: .none)
        // A write waits even if it changed nothing: the reply to a repetition confirms the
        // original.
        let record = unsafe work.kind == .get ? store.keyspace.get(key, at: turn.wallMs) : nil
        if unsafe work.kind != .get
            || record.map({ unsafe store.commitPoint.mustDelayReply(revealing: $0) }) == true
        {
            outcome.position = store.keyspace.position
        }
        return outcome
    }

    private mutating func refusalOfStep(_ work: TableWork, key: Key) -> DurableReply? {
        let record = unsafe store.keyspace.get(key, at: turn.wallMs)
        let refusal =
            unsafe work.kind == .get
            ? readRefusal(work, record: record) : writeAccessRefusal(work, record: record)
        if let refusal {
            return unsafe DurableReply(copying: addingKeyToRefusal(of: work, refusal))
        }
        guard work.grows, !work.isDraft, store.isThrottled(work.caller) else { return nil }
        return unsafe DurableReply(copying: Self.throttled)
    }
}
