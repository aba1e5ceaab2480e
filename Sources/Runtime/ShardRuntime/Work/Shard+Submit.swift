public import HTTPAPI
public import Keyspace
package import Pools
import Storage
public import Wire

/// The result of `submitWork`.
@usableFromInline package enum Submitted {
    /// It was carried out on this shard, and the outcome may be sent now.
    case done(Outcome)
    /// The outcome will be delivered later, under the ticket.
    case pending
    /// No slot is free for the reply, or the mailbox of the key's shard is full.
    case busy
}

/// The result of work, as a value of its own.
public struct WorkResult {
    /// 200 to 299 if the work has succeeded.
    public let status: HTTPStatus
    /// Why it has failed.
    public let error: ErrorText?
    /// Empty unless the work has succeeded.
    public let body: [UInt8]
    /// The version of the record, if the result is about one.
    public private(set) var tag: (version: UInt64, stamp: Stamp)?

    /// There was no capacity for the work, and nothing has run.
    public static var tooBusy: WorkResult {
        WorkResult(status: .serviceUnavailable, error: .tooBusy, body: [])
    }

    @unsafe init(copying reply: WorkReply) {
        let body = reply.status.rawValue < 300 ? unsafe Array(reply.body) : []
        unsafe self.init(status: reply.status, error: reply.error, body: body)
        tag = reply.tag
    }

    package init(status: HTTPStatus, error: ErrorText?, body: [UInt8]) {
        self.status = status
        self.error = error
        self.body = body
    }
}

extension Shard {
    /// Submits one part of a client's request. `then` gets its result, at once or later. False: there
    /// is no capacity for the work now, and `then` is never called.
    package mutating func submitWork(
        part work: TableWork, from connection: Connection,
        then: @escaping (inout Shard, WorkResult) -> Void
    ) -> Bool {
        let submitted = unsafe submitWork(work, from: connection) { shard, slot in
            shard.mail.pending.makeTicket(in: slot) { shard, reply in
                then(&shard, unsafe WorkResult(copying: reply))
            }
        }
        switch submitted {
        case .busy: return false
        case .pending: break
        case .done(let outcome):
            markUncommittedReply(revealing: outcome, to: connection)
            let owners = store.owners
            let isSuccess = outcome.status.rawValue < 300
            let body =
                isSuccess
                ? unsafe outcome.copyBody(owners, count: outcome.bodyByteCount(owners)) : []
            then(&self, unsafe WorkResult(status: outcome.status, error: outcome.error, body: body))
        }
        return true
    }

    /// Submits work for a cold path. `then` gets the reply after the commit point, or nil at once
    /// if there is no capacity for the work. The result is false in that case.
    ///
    /// Work on a key of this node that has no `then` is never refused, because nobody would notice.
    @discardableResult
    package mutating func submitWork(_ work: TableWork, then: ((inout Shard, WorkReply?) -> Void)?)
        -> Bool
    {
        var ticket = PendingReplies.noTicket
        if let then {
            guard let slot = replySlots.reserveOrSpare(for: .request) else {
                then(&self, nil)
                return false
            }
            ticket = mail.pending.makeTicket(in: slot, then: then)
        }
        guard store.isInCluster, unsafe mustForward(work) else {
            if store.isInCluster, unsafe isOrderedWrite(work) {
                unsafe proposeWork(work, ticket: ticket)
            } else {
                unsafe sendWorkToKeyShard(work, ticket: ticket)
            }
            return true
        }
        switch unsafe forwardWork(work, from: nil, ticket: { [ticket] _, _ in ticket }) {
        case .done(let outcome): unsafe postOutcome(outcome, to: shardIndex, ticket: ticket)
        case .pending: break
        case .busy:
            if let index = mail.pending.index(ofTicket: ticket) {
                _ = mail.pending.takeClosure(at: index)
            }
            then?(&self, nil)
            return false
        }
        return true
    }

    /// The same for the node's own work, which may ask for the cluster's consensus.
    mutating func submitWork(
        _ work: TableWork, needsMajority: Bool, then: @escaping (inout Shard, WorkReply?) -> Void
    ) {
        guard needsMajority else {
            unsafe submitWork(work, then: then)
            return
        }
        guard let slot = replySlots.reserve(for: .clusterRequest) else { return then(&self, nil) }
        let ticket = mail.pending.makeTicket(in: slot, then: then)
        unsafe proposeWork(work, ticket: ticket)
    }

    /// Records that a reply shows the outcome. If the journal fails at the next commit point, the
    /// reply is withheld.
    package func markUncommittedReply(revealing outcome: Outcome, to connection: Connection) {
        if outcome.position > 0 { connection.revealedCommit = turn.commitNumber }
    }

    /// Who pays for the memory of a caller's work. Behind a proxy, a connection carries many users' requests.
    @inline(__always)
    package mutating func tenant(of caller: Caller, from connection: Connection?) -> Tenant {
        caller.isSignedIn ? Tenant(caller) : connection.map { tenant(of: $0) } ?? .backend
    }

    /// Carries out work on one key, wherever the key lives. HTTP and WebSocket use it; commands of RESP
    /// have `routeGeneralCommand`, and plain reads a short way of their own (`serveOrForward`).
    ///
    /// `ticket` is called only if the outcome comes later: from another shard or node, after a transaction that has
    /// locked the key, once there is memory for the reply, or once the write is durable. `connection` is the
    /// connection of a client that may send conditions.
    @inline(__always)
    package mutating func submitWork(
        _ work: TableWork, from connection: Connection? = nil, mayForward: Bool = true,
        ticket: (inout Shard, consuming SlotReservation) -> UInt64
    ) -> Submitted {
        if let connection, work.kind != .get { keepUser(work.caller.principal, for: connection) }
        if store.isInCluster, mayForward, unsafe mustForward(work) {
            if unsafe isOrderedWrite(work) { connection?.didSubmitOrderedWrite() }
            return unsafe forwardWork(work, from: connection, ticket: ticket)
        }
        // Once the work has run, it is too late to refuse it.
        guard let slot = replySlots.reserve(for: .request) else { return .busy }
        if let connection, store.isInCluster {
            if work.kind != .get, let refusal = writeRefusal { return .done(refusal) }
            if unsafe needsConsensus(work) {
                guard mayWaitForCluster,
                    hasMemoryToCopy(
                        bytes: work.valueCount, for: tenant(of: work.caller, from: connection))
                else {
                    return .busy
                }
                unsafe proposeWork(work, from: connection, ticket: ticket(&self, slot))
                return .pending
            }
            switch unsafe work.isReadModifyWrite ? requestLease(for: work) : .granted {
            case .granted: break
            case .refused(let block):
                Self.reportWriteRefusal(block)
                return .done(.refused(block))
            case .waits:
                guard mayWaitForCluster else { return .busy }
                unsafe queueUntilWriteLeader(work, for: connection, ticket: ticket(&self, slot))
                return .pending
            }
        }
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        guard target == shardIndex else {
            guard let space = unsafe reserveMail(for: work, to: target) else { return .busy }
            unsafe postWork(work, in: space, ticket: ticket(&self, slot), from: connection)
            return .pending
        }
        let tenant = tenant(of: work.caller, from: connection)
        if hasLocks, mustWaitForLock(work.hash) {
            unsafe queueUntilUnlocked(work, for: tenant, ticket: ticket(&self, slot))
            return .pending
        }
        let outcome = unsafe runWork(work, for: tenant)
        if outcome.mustWait {
            unsafe queueUntilMemoryIsFree(work, for: tenant, ticket: ticket(&self, slot))
            return .pending
        }
        if store.commitPoint.mustWaitForSync(outcome) {
            unsafe postOutcome(outcome, to: shardIndex, ticket: ticket(&self, slot))
            return .pending
        }
        return unsafe .done(
            outcome.status == .forbidden ? addingKeyToRefusal(of: work, outcome) : outcome)
    }
}
