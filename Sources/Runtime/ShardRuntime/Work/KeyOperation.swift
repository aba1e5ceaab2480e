public import HTTPAPI
public import Keyspace
import Safety
import Storage
import Wire

/// Work on one key that owns its bytes. Cold paths use it instead of `TableWork`.
public struct KeyOperation {
    /// What the operation does.
    public let kind: TableWork.Kind
    /// Whose rights the key's shard checks.
    public var caller: Caller
    let table: [UInt8]
    let key: [UInt8]
    let value: [UInt8]
    /// 0: the record does not expire.
    public var ttlMs: Int64 = 0
    /// What `X-Consistency` asks for.
    public var consistency = TableConsistency.inherited
    /// For an append.
    public var appendOptions = AppendOptions()
    /// For a get: the text of a `LogStart`. The reply then has the offset at which a reader begins.
    package var from: [UInt8] = []

    /// The caller has checked the table's name, the key's length, and that a value is JSON.
    public init(
        _ kind: TableWork.Kind, as caller: Caller, table: [UInt8], key: [UInt8], value: [UInt8] = []
    ) {
        self.kind = kind
        self.caller = caller
        self.table = table
        self.key = key
        self.value = value
    }
}

extension Shard {
    /// Carries out an operation wherever its key lives. `then` is called once, when its result may be
    /// revealed, even if the client has left. Without a `connection`, the work waits for no lease.
    public mutating func submit(
        _ operation: KeyOperation, from connection: Connection?,
        then: @escaping (inout Shard, WorkResult) -> Void
    ) {
        guard !isLoading, let slot = replySlots.reserveOrSpare(for: .request) else {
            let reason: ErrorText = isLoading ? "The node is still loading" : .tooBusy
            return then(&self, WorkResult(status: .serviceUnavailable, error: reason, body: []))
        }
        let ticket = mail.pending.makeTicket(in: slot) { shard, reply in
            then(&shard, unsafe WorkResult(copying: reply))
        }
        var work = unsafe TableWork(
            kind: operation.kind, needsSync: operation.consistency == .strong,
            consistency: operation.consistency, caller: operation.caller, ttlMs: operation.ttlMs,
            key: operation.key.bytes.unsafeBuffer, value: operation.value.bytes.unsafeBuffer)
        defer { extendLifetime(operation) }
        if !operation.from.isEmpty {
            work.form = .position
            unsafe work.from = operation.from.bytes.unsafeBuffer
        }
        switch unsafe submit(work, of: operation, from: connection, ticket: ticket) {
        case .pending: break
        case .done(let outcome): unsafe postOutcome(outcome, to: shardIndex, ticket: ticket)
        case .busy:
            let busy = Outcome(status: .serviceUnavailable, body: mail.makeErrorBody(.tooBusy))
            unsafe postOutcome(busy, to: shardIndex, ticket: ticket)
        }
    }

    private mutating func submit(
        _ work: TableWork, of operation: KeyOperation, from connection: Connection?, ticket: UInt64
    ) -> Submitted {
        let name = operation.table
        let addsTable = work.grows || work.kind == .publish
        guard let table = store.resolveTable(name.bytes, for: work.caller, writes: addsTable) else {
            if addsTable { return unsafe .done(tableCreationRefusal(name, work: work)) }
            return unsafe submit(work, inUnknownTable: name, from: connection, ticket: ticket)
        }
        var work = unsafe work
        unsafe work.setTable(table, hashing: store.keyspace.hasher)
        // A message needs no consensus.
        let client = work.kind == .publish ? nil : connection
        func send(_ work: TableWork) -> Submitted {
            if client == nil, store.isInCluster, unsafe !mustForward(work) && isOrderedWrite(work) {
                unsafe proposeWork(work, ticket: ticket)
                return .pending
            }
            return unsafe submitWork(work, from: client) { _, _ in ticket }
        }
        return unsafe work.kind == .append ? work.with(operation.appendOptions, send) : send(work)
    }

    private mutating func submit(
        _ work: TableWork, inUnknownTable name: [UInt8], from connection: Connection?,
        ticket: UInt64
    ) -> Submitted {
        if isTableSpread(named: name) {
            return unsafe forwardWork(work, inUnknownTable: name, from: connection) { _, _ in ticket
            }
        }
        if work.kind.failsWithoutRecord, let refusal = refusalOfBlindDeletion {
            return .done(refusal)
        }
        guard needsConsensus(table: nil, requested: work.consistency, isRead: work.kind == .get)
        else { return .done(.keyNotFound) }
        // A strong write on another node may have just created the table.
        let isWaiting = afterReadBarrier { shard, isCommitted in
            var outcome = Outcome.keyNotFound
            if !isCommitted {
                outcome = .error(.serviceUnavailable, Shard.noMajority)
            } else if shard.store.table(name.bytes, adding: false) != nil {
                outcome = .error(
                    .serviceUnavailable, "The table is new, and nothing was changed: try again")
            }
            unsafe shard.sendOutcomeNow(outcome, to: shard.shardIndex, ticket: ticket)
        }
        return isWaiting ? .pending : .busy
    }
}
