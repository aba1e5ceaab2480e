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
    /// The write is on the disk before its result is passed on, whatever `--fsync` says.
    public var needsSync = false
    /// Without a connection, a write waits for a majority only if this says so, or if its table is
    /// ordered.
    public var needsMajority = false
    /// The conditions, as the header fields of these names have them.
    public var ifMatch: [UInt8]?
    /// Not for an append.
    public var ifNoneMatch: [UInt8]?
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
        guard !isLoading else {
            return then(&self, WorkResult(status: .serviceUnavailable, error: .loading, body: []))
        }
        let receive = { (shard: inout Shard, reply: WorkReply?) in
            guard let reply else { return then(&shard, .tooBusy) }
            then(&shard, unsafe WorkResult(copying: reply))
        }
        unsafe withWork(of: operation) { shard, work, isKnown in
            // The node's own work goes by mail, so that it never runs in the middle of a delivery.
            if isKnown, connection == nil {
                let needsMajority = operation.needsMajority
                return unsafe shard.submitWork(work, needsMajority: needsMajority, then: receive)
            }
            guard let slot = shard.replySlots.reserveOrSpare(for: .request) else {
                return then(&shard, .tooBusy)
            }
            let ticket = shard.mail.pending.makeTicket(in: slot, then: receive)
            let submitted = unsafe shard.submit(
                work, inUnknownTable: isKnown ? nil : operation.table, from: connection
            ) { _, _ in ticket }
            guard let outcome = shard.immediateOutcome(of: submitted) else { return }
            unsafe shard.postOutcome(outcome, to: shard.shardIndex, ticket: ticket)
        }
    }

    /// Lends an operation as work. `isKnown`: this node has its table, perhaps since this call.
    @unsafe mutating func withWork<Value>(
        of operation: KeyOperation, _ body: (inout Shard, TableWork, _ isKnown: Bool) -> Value
    ) -> Value {
        defer { extendLifetime(operation) }
        var work = unsafe TableWork(
            kind: operation.kind,
            needsSync: operation.needsSync || operation.consistency == .strong,
            consistency: operation.consistency, caller: operation.caller, ttlMs: operation.ttlMs,
            key: operation.key.bytes.unsafeBuffer, value: operation.value.bytes.unsafeBuffer)
        if let tag = operation.ifMatch { unsafe work.ifMatch = tag.bytes.unsafeBuffer }
        if let tag = operation.ifNoneMatch { unsafe work.ifNoneMatch = tag.bytes.unsafeBuffer }
        if !operation.from.isEmpty {
            work.form = .position
            unsafe work.from = operation.from.bytes.unsafeBuffer
        }
        let addsTable = work.grows || work.kind == .publish
        guard
            let table = store.resolveTable(
                operation.table.bytes, for: work.caller, writes: addsTable)
        else { return unsafe body(&self, work, false) }
        unsafe work.setTable(table, hashing: store.keyspace.hasher)
        guard work.kind == .append else { return unsafe body(&self, work, true) }
        return unsafe work.with(operation.appendOptions) { unsafe body(&self, $0, true) }
    }

    /// `name` is that of a table which this node lacks.
    mutating func submit(
        _ work: TableWork, inUnknownTable name: [UInt8]?, from connection: Connection?,
        ticket: (inout Shard, consuming SlotReservation) -> UInt64
    ) -> Submitted {
        guard let name else {
            // A message needs no consensus.
            let client = work.kind == .publish ? nil : connection
            return unsafe submitWork(work, from: client, ticket: ticket)
        }
        if work.grows || work.kind == .publish {
            return unsafe .done(tableCreationRefusal(name, work: work))
        }
        if isTableSpread(named: name) {
            return unsafe forwardWork(work, inUnknownTable: name, from: connection, ticket: ticket)
        }
        if work.kind.failsWithoutRecord, let refusal = refusalOfBlindDeletion {
            return .done(refusal)
        }
        guard needsConsensus(table: nil, requested: work.consistency, isRead: work.kind == .get)
        else { return .done(.keyNotFound) }
        guard let slot = replySlots.reserve(for: .clusterRequest) else { return .busy }
        confirmAbsence(ofTable: name, saying: "Key not found", ticket: ticket(&self, slot))
        return .pending
    }

    /// nil: the outcome comes later.
    mutating func immediateOutcome(of submitted: Submitted) -> Outcome? {
        switch submitted {
        case .pending: nil
        case .done(let outcome): outcome
        case .busy: Outcome(status: .serviceUnavailable, body: mail.makeErrorBody(.tooBusy))
        }
    }

    /// Answers a ticket with 404 once a majority has confirmed that a table does not exist. A strong
    /// write on another node may have just created it.
    public mutating func confirmAbsence(
        ofTable name: [UInt8], saying message: StaticString, ticket: UInt64
    ) {
        let complete = { (shard: inout Shard, isCommitted: Bool) in
            var outcome = Outcome.error(.notFound, message)
            if !isCommitted {
                outcome = .error(.serviceUnavailable, Shard.noMajority)
            } else if shard.store.table(name.bytes, adding: false) != nil {
                outcome = .error(
                    .serviceUnavailable, "The table is new, and nothing was changed: try again")
            }
            unsafe shard.sendOutcomeNow(outcome, to: shard.shardIndex, ticket: ticket)
        }
        if !afterReadBarrier(awaitsLockedKeys: false, complete) { complete(&self, false) }
    }
}
