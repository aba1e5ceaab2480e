import Buffers
import Cluster
package import HTTPAPI
public import Keyspace
import Machine
import Monitoring
package import Pools
import Replication
import Safety
import Storage
import Wire

/// Strong requests of HTTP and WebSocket, and the change of a table's consistency.
extension Shard {
    /// A request may raise the consistency of its table. Only a read may lower it. nil stands for
    /// a table that this node does not know.
    public mutating func needsConsensus(
        table: TableNumber?, requested wanted: TableConsistency, isRead: Bool
    ) -> Bool {
        if wanted == .strong { return store.isInCluster }
        if isRead, wanted == .eventual { return false }
        guard let table else { return store.isInCluster && store.limits.isStrongByDefault }
        return store.isStrong(table)
    }

    /// Whether this work has to go through the strong log.
    @inline(never)
    package mutating func needsConsensus(_ work: TableWork) -> Bool {
        unsafe isOrderedWrite(work)
            || needsConsensus(
                table: work.table, requested: work.consistency, isRead: work.kind == .get)
    }

    /// Whether it is a write that needs a majority, in a table whose reads don't. Its client's later
    /// reads have to wait for it.
    @inline(never)
    package mutating func isOrderedWrite(_ work: TableWork) -> Bool {
        guard work.changesRecord, !store.isStrong(work.table) else { return false }
        return unsafe work.writesLog
            ? store.logsNeedMajority(in: work.table) : store.writesNeedMajority(in: work.table)
    }

    /// Whether one of the connection's earlier requests may be an ordered write that is under way.
    package func hasPendingOrderedWrite(_ connection: Connection) -> Bool {
        if connection.pendingCount == 0 { connection.didFinishOrderedWrites() }
        return connection.flags.contains(.hasOrderedWrite)
    }

    /// Requests can wait for other nodes for seconds.
    public var mayWaitForCluster: Bool {
        mutating get { replySlots.hasFreeSlots(.clusterRequest) }
    }

    /// Whether client memory has capacity for a copy of a request. Short requests always pass,
    /// because the reply slots limit their number.
    package mutating func hasMemoryToCopy(bytes: Int, for tenant: Tenant) -> Bool {
        bytes <= Key.bytesMax || replyMemory.admits(bytes, for: tenant)
    }

    /// Proposes a connection's work. The outcome is delivered to the ticket.
    @inline(never)
    mutating func proposeWork(_ work: TableWork, from connection: Connection, ticket: UInt64) {
        if unsafe isOrderedWrite(work) {
            connection.didSubmitOrderedWrite()
        } else if let index = mail.pending.index(ofTicket: ticket),
            case .connection = mail.pending.recipient(at: index)
        {
            // A later eventual request could overtake this strong one.
            if !store.isStrong(work.table) { pauseRequests(of: connection, until: ticket) }
        }
        // A strong table has no eventual writes that this work could overtake.
        let sender = store.isStrong(work.table) ? nil : tenant(of: connection)
        unsafe proposeWork(work, ticket: ticket, behindMailOf: sender)
    }

    /// Proposes work on a table that this node does not know. A strong write on another node may
    /// have just created the table. False: too many requests wait.
    @inline(never)
    package mutating func proposeWork(
        _ work: TableWork, inUnknownTable table: UnsafeRawBufferPointer, for connection: Connection,
        format: ReplyFormat
    ) -> Bool {
        guard let slot = replySlots.reserve(for: .clusterRequest),
            unsafe hasMemoryToCopy(
                bytes: work.value.count, for: tenant(of: work.caller, from: connection))
        else { return false }
        let owned = unsafe OwnedWork(work)
        let name = unsafe Array(table)
        let ticket = enqueuePendingReply(
            connection, format: format.union(.committed), in: slot, pauses: true)
        let request = StrongRequest(then: { shard, isCommitted in
            let table = shard.store.table(name.bytes, adding: false)
            guard isCommitted, let table else {
                let outcome = isCommitted ? .keyNotFound : shard.outcome(of: .noMajority)
                return unsafe shard.sendOutcomeNow(outcome, to: shard.shardIndex, ticket: ticket)
            }
            var work = unsafe owned.work
            work.table = table
            work.hash = unsafe shard.store.keyspace.hasher.hash(table, work.key.bytes)
            unsafe shard.proposeWork(work, ticket: ticket)
        })
        request.author = work.caller
        proposeStrongRequest(
            request, bytes: owned.byteCount, for: Tenant(work.caller), on: shardIndex)
        return true
    }

    package mutating func proposeWork(
        _ work: TableWork, ticket: UInt64, behindMailOf sender: Tenant? = nil
    ) {
        let owned = unsafe OwnedWork(work)
        let caller = shardIndex
        // The node writes its own records as the admin, also when a user has caused them.
        let reader = work.table < ReservedTable.count ? Caller.nobody : work.caller
        let request = StrongRequest(
            [.init(table: work.table, key: unsafe Array(work.key))],
            writes: work.kind != .get && work.kind != .check,
            growthBytes: work.grows
                ? owned.byteCount + store.keyspace.bytesWithheld(from: work.caller) : 0,
            run: { $0.runWorkInDraft(owned, for: caller, ticket: ticket) },
            fail: { shard, failure in
                // The repeat of a stored append needs no memory.
                var repeated: Outcome?
                if case .outOfMemory = failure {
                    repeated = unsafe shard.outcomeOfRepeatedAppend(owned.work)
                }
                repeated?.extras.isStrong = true
                let outcome = repeated ?? shard.outcome(of: failure, for: reader)
                unsafe shard.completeStrongWork(owned, with: outcome, to: caller, ticket: ticket)
            })
        request.author = work.caller
        request.isPartOfBatch = work.isPartOfBatch
        if unsafe work.mayMakeLog { request.newLog = request.names.first }
        proposeStrongRequest(
            request, bytes: owned.byteCount, for: Tenant(work.caller),
            on: unsafe store.shard(of: work.key.bytes, in: work.table), behindMailOf: sender)
    }

    private mutating func runWorkInDraft(
        _ owned: OwnedWork, for caller: Int, ticket: UInt64
    ) -> StrongRequest.Reply {
        let work = unsafe owned.work
        invariant(
            store.isDrafting || work.kind == .get || work.kind == .check,
            "a strong write runs outside of its draft")
        let start = Clock.cycleCount()
        var outcome = unsafe refusalOfStrongStream(work) ?? runWork(work)
        if tookLong(sinceTicks: start) {
            let table = LoggedRequest.printable(store.name(of: work.table))
            chargeTime(to: work.caller, since: start, for: "\(work.kind) in /\(table)")
        }
        let owners = store.owners
        let replicas = peers.drafts.replicas
        let isRead = work.kind == .get || outcome.status == .preconditionFailed
        if unsafe outcome.mustWait
            || (isRead
                && !hasMemoryToCopy(bytes: outcome.bodyByteCount(owners), for: Tenant(work.caller)))
        {
            outcome = .error(.serviceUnavailable, Outcome.outOfClientMemory)
        }
        let body = unsafe SharedBytes(outcome.bodyByteCount(owners), countedIn: clientMemory) {
            guard case .stored(let text) = outcome.body else {
                return unsafe outcome.writeBody(owners, into: &$0)
            }
            unsafe text.write(replicas: replicas, into: &$0)
        }
        outcome.extras.isStrong = true
        if outcome.reason == .none { outcome.body = unsafe .json(body.bytes) }
        return { [outcome] shard in
            unsafe shard.completeStrongWork(owned, with: outcome, to: caller, ticket: ticket)
            withExtendedLifetime(body) {}
        }
    }

    /// The write leader orders the streams of an eventual database. A majority would be a second
    /// order, and each would replace the other's entries.
    private mutating func refusalOfStrongStream(_ work: TableWork) -> Outcome? {
        guard !store.logsNeedMajority(in: work.table) else { return nil }
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        let isAboutLog = work.kind == .append || work.form == .log || work.form == .entries
        if !isAboutLog {
            guard let record = unsafe store.keyspace.get(key, at: turn.wallMs),
                unsafe record.kind == .log && store.isVisible(record, to: work.caller)
            else { return nil }
        }
        return .error(.badRequest, Self.strongStream)
    }

    package static var strongStream: StaticString {
        "The streams of Redis' databases are eventual: leave X-Consistency: strong out, or use another table"
    }

    @unsafe private mutating func completeStrongWork(
        _ owned: OwnedWork, with outcome: Outcome, to caller: Int, ticket: UInt64
    ) {
        if unsafe owned.work.form == .value { unsafe countUsage(of: owned.work, outcome: outcome) }
        let outcome =
            unsafe outcome.status.isReportable
            ? explainRefusal(outcome, of: owned.work, to: caller, ticket: ticket) : outcome
        unsafe sendOutcomeNow(outcome, to: caller, ticket: ticket)
    }

    mutating func outcome(of failure: StrongRequest.Failure, for caller: Caller = .nobody)
        -> Outcome
    {
        switch failure {
        case .refused(let refusal):
            Outcome(status: refusal.status, body: mail.makeErrorBody(refusal.message))
        case .noMajority: .error(.serviceUnavailable, Self.noMajority)
        case .unconfirmed: .error(.serviceUnavailable, Self.unconfirmed)
        case .stalled(let mayTakeEffect):
            .error(.serviceUnavailable, mayTakeEffect ? Self.unapplied : Self.stalled)
        case .notHere: .refused(.moved)
        case .missingHead: Self.incompleteLog
        case .revoked: .revoked
        case .outOfMemory: memoryRefusal(for: caller)
        case .tooSlow: .error(.serviceUnavailable, "The request took too long: nothing was changed")
        case .tooLarge: .error(.contentTooLarge, "A value in a cluster must be at most 14 MiB")
        }
    }

    // MARK: Changing a table's consistency

    /// A member that missed the change would go on with eventual writes.
    package static var needsAllNodes: RequestRefusal {
        RequestRefusal(
            status: .serviceUnavailable,
            message: "This table rule can change only while all nodes are up: nothing was changed")
    }

    /// Calls `step` at the write leader, with nil if the table's consistency may change, or with
    /// the refusal. Call it after a read barrier.
    package mutating func checkConsistencyChange(
        of table: TableNumber, _ step: @escaping (inout Shard, RequestRefusal?) -> Void
    ) {
        guard clusterNodes.allSatisfy(\.isAlive) else { return step(&self, Self.needsAllNodes) }
        acquireLeaseFromMajority { shard, hasMajority in
            hasMajority ? shard.checkTableIsEmpty(table, step) : step(&shard, Self.needsAllNodes)
        }
    }

    private mutating func checkTableIsEmpty(
        _ table: TableNumber, _ step: @escaping (inout Shard, RequestRefusal?) -> Void
    ) {
        pinLease()
        findAnyRecord(in: table, having: [.acknowledged, .committed]) { shard, result in
            switch result {
            case .success(let hasRecord):
                let full = RequestRefusal(
                    status: .conflict,
                    message: "Only an empty table can become strong, or stop being strong or spread"
                )
                step(&shard, hasRecord ? full : nil)
            case .failure(let refusal): step(&shard, refusal)
            }
            shard.unpinLease()
        }
    }

    /// Finds out whether a shared table has a record. `freshness` counts only if it is spread.
    mutating func findAnyRecord(
        in table: TableNumber, having freshness: Freshness = [],
        then: @escaping (inout Shard, Result<Bool, RequestRefusal>) -> Void
    ) {
        let census = TableCensus(.anyRecord(store.name(of: table)))
        gather(census, in: table, having: store.isSpread(table) ? freshness : []) { shard, result in
            let hasRecord = result.map { !$0.tables.isEmpty }.mapError {
                RequestRefusal(status: .serviceUnavailable, message: ErrorText($0.message))
            }
            then(&shard, hasRecord)
        }
    }
}

/// A `TableWork` that owns a copy of its bytes.
///
/// It is safe because only code marked `unsafe` can take `work`, which must not outlive this object.
@safe private final class OwnedWork {
    let work: TableWork
    private let copies: [OwnedBytes]
    let byteCount: Int

    init(_ original: TableWork) {
        var copies: [OwnedBytes] = []
        func copy(_ bytes: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer {
            let own = unsafe OwnedBytes(copying: bytes.bytes)
            copies.append(own)
            return unsafe UnsafeRawBufferPointer(own.memory)
        }
        var work = unsafe original
        work.isDraft = true
        unsafe work.key = copy(original.key)
        unsafe work.value = copy(original.value)
        unsafe work.ifMatch = original.ifMatch.map(copy)
        if unsafe work.argument.kind != .none {
            unsafe work.argument.bytes = copy(work.argument.bytes)
        }
        unsafe self.work = work
        self.copies = copies
        byteCount = copies.reduce(0) { $0 + $1.count }
    }
}
