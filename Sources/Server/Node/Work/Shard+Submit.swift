import Storage
import Cluster
import Keyspace
import Wire

/// The result of `submit`.
enum Submitted {
    /// It was carried out on this shard, and the outcome may be sent now.
    case done(Outcome)
    /// The outcome will be delivered later, under the ticket.
    case pending
    /// The shard that has the key takes no more requests at the moment.
    case busy
}

extension Shard {
    /// Submits work for a cold path. `then` gets the answer after the commit point, or nil at once if
    /// there is no room for the work. The result is false in that case.
    @discardableResult
    mutating func submit(_ work: TableWork, then: ((inout Shard, WorkAnswer?) -> Void)?) -> Bool {
        if then == nil || mail.pending.hasFree {
            let take = { (shard: inout Shard) -> UInt64 in
                guard let then else { return PendingReplies.noTicket }
                return shard.mail.pending.ticket(then: then)
            }
            switch unsafe submit(work, ticket: take) {
            case .done(let outcome):
                let ticket = take(&self)
                unsafe postAnswer(outcome, to: number, ticket: ticket)
                return true
            case .pending: return true
            case .busy: break
            }
        }
        then?(&self, nil)
        return false
    }

    /// Carries out work on one key, wherever the key lives. HTTP and WebSocket use it; commands of RESP
    /// have `runAnywhere`, and plain reads a short way of their own (`answerOrAsk`).
    ///
    /// `ticket` is called only if the outcome comes later: from another shard or node, after a transaction that has
    /// locked the key, once there is memory for the reply, or once the write is durable. `connection` is the
    /// connection of a client that may send conditions.
    @inline(always)
    mutating func submit(
        _ work: TableWork, from connection: Connection? = nil, mayPass: Bool = true,
        ticket: (inout Shard) -> UInt64
    ) -> Submitted {
        if store.isInCluster, mayPass, unsafe isPassed(work) {
            return unsafe pass(work, from: connection, ticket: ticket)
        }
        if let connection, store.isInCluster {
            if work.kind != .get, let refusal = writeRefusal { return .done(refusal) }
            if unsafe needsAgreement(work) {
                guard mayWaitForCluster, unsafe mayPropose(bytes: work.valueCount) else {
                    return .busy
                }
                unsafe propose(work, from: connection, ticket: ticket(&self))
                return .pending
            }
            switch unsafe work.readsFirst ? requestLease(for: work) : .here {
            case .here: break
            case .refused(let block):
                Self.reportRefusal(block)
                return .done(.refused(block))
            case .waits:
                guard mayWaitForCluster else { return .busy }
                unsafe waitForLease(work, connection, ticket: ticket(&self))
                return .pending
            }
        }
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        guard target == number else {
            guard unsafe hasRoom(for: work, at: target) else { return .busy }
            _ = unsafe post(work, to: target, ticket: ticket(&self))
            return .pending
        }
        if hasLocks, mustWait(work.hash) {
            unsafe waitForLock(work, ticket: ticket(&self))
            return .pending
        }
        let outcome = unsafe runWork(work)
        if outcome.mustWait {
            unsafe waitForRoom(work, ticket: ticket(&self))
            return .pending
        }
        if store.commitPoint.mustDelay(outcome) {
            unsafe postAnswer(outcome, to: number, ticket: ticket(&self))
            return .pending
        }
        return unsafe .done(outcome.status == .forbidden ? namingKey(of: work, outcome) : outcome)
    }
}
