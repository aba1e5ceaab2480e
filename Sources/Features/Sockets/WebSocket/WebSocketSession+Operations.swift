import Accounts
import Buffers
import HTTPAPI
import HTTPServer
import Keyspace
import Live
import Machine
import Monitoring
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// The operations on `/ws`. Their answers may come in any order.
extension WebSocketSession {
    /// The error for a request that needs credentials and has none that are valid.
    var tokenRefusal: ErrorText {
        !credential.hasSignedIn
            ? "This needs a token: get one with POST /auth/NAME and open /ws?access_token=TOKEN"
            : "The token has expired: send {\"op\":\"auth\",\"token\":…} with a new one"
    }

    func runOperation(_ message: RawSpan, on shard: inout Shard) {
        let caller = credential.caller(atMs: shard.turn.wallMs)
        let start = Clock.cycleCount()
        var operation: StaticString = "-"
        shard.beginTrackingRefusal(on: connection)
        switch SocketRequest.parse(message, scratch: shard.requestScratch) {
        case .request(let request):
            if connection.logsRefusals { note(request, id: request.id, by: caller, on: &shard) }
            if RateLimits.isWithinRate(caller, at: address, on: &shard) {
                operation = request.operation.name
                run(request, as: caller, on: &shard)
            } else {
                sendError(id: request.id, .tooManyRequests, .overRate, on: &shard)
            }
        case .refused(let id, let message):
            if connection.logsRefusals { note(nil, id: id, by: caller, on: &shard) }
            sendError(id: id, .badRequest, message, on: &shard)
        }
        if shard.endTrackingRefusal(on: connection) { recordRefusal(of: message, on: &shard) }
        shard.chargeTimeIfLong(
            "ws:\(operation)", of: connection, since: start, to: caller, at: address)
    }

    private func run(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        if shard.turn.isRestricted, shard.isRefusedForMemory(caller),
            ![.ping, .auth, .unsubscribe, .release].contains(request.operation)
        {
            return sendError(
                id: request.id, .serviceUnavailable, ErrorText(Admission.unexplainedMemory),
                on: &shard)
        }
        let kind: TableWork.Kind
        switch request.operation {
        case .ping: return sendOK(id: request.id, on: &shard)
        case .auth: return renew(request, on: &shard)
        case .keys: return list(request, as: caller, on: &shard)
        case .subscribe: return subscribe(request, as: caller, on: &shard)
        case .unsubscribe: return unsubscribe(request, on: &shard)
        case .hold: return hold(request, as: caller, on: &shard)
        case .release: return release(request, on: &shard)
        case .get: kind = .get
        case .put, .publish: kind = .put
        case .delete: kind = .delete
        case .append: kind = .append
        }
        guard kind == .get || caller.isSignedIn else {
            return sendError(id: request.id, .unauthorized, tokenRefusal, on: &shard)
        }
        let bytesMax = shard.store.limits.valueBytesMax
        guard request.value.count <= bytesMax else {
            let why = ErrorText.valueTooLong(request.value.count, max: bytesMax)
            return sendError(id: request.id, .contentTooLarge, why, on: &shard)
        }
        submit(request, as: kind, by: caller, on: &shard)
    }

    // MARK: Work on a key

    private func submit(
        _ request: SocketRequest, as kind: TableWork.Kind, by caller: Caller, on shard: inout Shard
    ) {
        let id = request.id
        var work = unsafe TableWork(kind, as: caller, key: request.key)
        unsafe work.value = request.value.unsafeBuffer
        work.ttlMs = request.ttlMs
        unsafe work.ifMatch = request.ifMatch?.unsafeBuffer
        unsafe work.ifNoneMatch = request.ifNoneMatch?.unsafeBuffer
        guard let table = shard.store.resolveTable(request.table, for: caller, writes: work.grows)
        else {
            return unsafe answerWithoutTable(request, work, on: &shard)
        }
        unsafe work.setTable(table, on: shard)
        // A message is checked like a put, but the cluster has nothing to agree on.
        let isMessage = request.operation == .publish
        if isMessage { work.kind = .publish }
        let submitted =
            unsafe work.kind == .append
            ? work.with(request.appendOptions) { work in
                unsafe shard.submitOperation(work, from: connection) {
                    ticket(for: id, in: $1, on: &$0)
                }
            }
            : unsafe shard.submitOperation(work, from: isMessage ? nil : connection) {
                ticket(for: id, in: $1, on: &$0)
            }
        unsafe answer(id: id, submitted, on: &shard)
    }

    private func answerWithoutTable(
        _ request: SocketRequest, _ work: TableWork, on shard: inout Shard
    ) {
        let id = request.id
        let name = Array(request.table)
        if work.grows {
            return unsafe send(shard.tableCreationRefusal(name, work: work), id: id, on: &shard)
        }
        if shard.isTableSpread(named: name) {
            let submitted = unsafe shard.forwardWork(work, inUnknownTable: name, from: connection) {
                ticket(for: id, in: $1, on: &$0)
            }
            return unsafe answer(id: id, submitted, on: &shard)
        }
        if !confirmsAbsence(request, on: &shard) { unsafe send(.keyNotFound, id: id, on: &shard) }
    }

    @unsafe private func answer(id: RawSpan, _ submitted: Submitted, on shard: inout Shard) {
        switch submitted {
        case .done(let outcome):
            shard.markUncommittedReply(revealing: outcome, to: connection)
            unsafe send(outcome, id: id, on: &shard)
        case .pending: break
        case .busy: sendError(id: id, .serviceUnavailable, .tooBusy, on: &shard)
        }
    }

    /// Confirms with the cluster that a table does not exist: with `--consistency strong`, another
    /// node may just have created it. True: this function answers the operation, now or later.
    private func confirmsAbsence(_ request: SocketRequest, on shard: inout Shard) -> Bool {
        guard shard.needsConsensus(table: nil, requested: .inherited, isRead: true) else {
            return false
        }
        guard let slot = shard.reserveReplySlot(waitsForCluster: true) else {
            sendError(id: request.id, .serviceUnavailable, .tooBusy, on: &shard)
            return true
        }
        let name = Array(request.table)
        let ticket = ticket(for: request.id, in: slot, on: &shard)
        let absent: Outcome =
            request.operation == .keys
            ? .error(.notFound, ErrorText.noSuchTableMessage) : .keyNotFound
        let answer = { (shard: inout Shard, isAgreed: Bool) in
            let table = shard.store.table(name.bytes, adding: false)
            let why: StaticString =
                isAgreed ? "The table is new, and nothing was changed: try again" : Shard.noMajority
            unsafe shard.sendOutcomeNow(
                isAgreed && table == nil ? absent : .error(.serviceUnavailable, why),
                to: shard.shardIndex, ticket: ticket)
        }
        if !shard.afterReadBarrier(answer) { answer(&shard, false) }
        return true
    }

    // MARK: Lists and tokens

    private func list(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        let table = shard.store.table(request.table, adding: false)
        let name =
            table == nil && shard.mayTableExistElsewhere(request.table) ? Array(request.table) : nil
        guard table != nil || name != nil else {
            if confirmsAbsence(request, on: &shard) { return }
            return sendError(id: request.id, .notFound, .noSuchTable, on: &shard)
        }
        if let table,
            unsafe !shard.store.readAccess(to: table, for: caller).mayList(prefix: request.prefix)
        {
            let topic = Streams.Wanted(table: table, isKey: false, key: Array(request.prefix))
            return sendRefusal(id: request.id, of: topic, to: caller, on: &shard)
        }
        var query = ListQuery()
        query.prefix = request.prefix
        query.limit = request.limit
        query.after = request.after
        let id = Array(request.id)
        let credential = credential.endsAtMs <= shard.turn.wallMs ? Credential() : credential
        Listings.listKeys(
            of: table, named: name, query, as: credential, for: connection, on: &shard
        ) {
            shard, result in
            switch result {
            case .success(let page): self.sendKeys(page, id: id, on: &shard)
            case .failure(let refusal):
                self.sendError(id: id.bytes, refusal.status, refusal.message, on: &shard)
            }
        }
    }

    /// Replaces the connection's token, before or after the old one expires. From now on the client
    /// gets only events that the new token may read.
    private func renew(_ request: SocketRequest, on shard: inout Shard) {
        let authentication = shard.authenticate(token: request.token)
        guard case .user = authentication else {
            let nowS = shard.turn.wallMs / 1000
            let fault = shard.accounts.authenticator.rejectionReason(
                token: request.token, nowS: nowS)
            return sendError(id: request.id, .unauthorized, ErrorText(fault), on: &shard)
        }
        let renewed = shard.credential(of: authentication)
        credential.renew(with: renewed)
        nextPayer = Tenant(authentication.caller)
        takeNextPayer(on: &shard)
        if let stream = connection.subscriber {
            StreamTokens.renew(stream, with: credential, on: &shard)
        }
        sendOK(id: request.id, on: &shard)
        if let stream = connection.subscriber,
            PresentClients.endIfPresenceIsLost(connection, stream, on: &shard)
        {
            return
        }
        shard.updateState(of: connection)
    }

    /// The operations of two tenants could overtake each other, so none may be pending.
    private func takeNextPayer(on shard: inout Shard) {
        guard pendingCount == 0, let payer = nextPayer.take() else { return }
        shard.setTenant(payer, of: connection)
    }

    // MARK: Operations in flight

    /// Uses a slot for an operation that is answered later.
    func ticket(for id: RawSpan, in slot: consuming SlotReservation, on shard: inout Shard)
        -> UInt64
    {
        pendingCount += 1
        return shard.makeTicket(in: slot, forOperation: Array(id), of: self, on: connection)
    }

    func operationDidComplete(
        _ id: [UInt8], with answer: WorkReply, long: SharedBytes?, on shard: inout Shard
    ) {
        pendingCount -= 1
        guard isActive else { return }
        takeNextPayer(on: &shard)
        let shown = unsafe SocketReply(
            id: id.bytes, status: answer.status, body: answer.body.bytes,
            isRecord: answer.tag != nil)
        unsafe send(shown, error: answer.error, long: long, on: &shard)
        // Other operations may have waited for this one.
        shard.makeRunnable(connection)
    }

    // MARK: For the operator

    /// `request` is nil for a message that is no operation.
    private func note(
        _ request: SocketRequest?, id: RawSpan, by caller: Caller, on shard: inout Shard
    ) {
        var note = LoggedRequest(method: "ws", id: Array(id))
        if let request { note.method = "ws:\(request.operation.name)" }
        if let request, request.operation != .auth, request.operation != .ping {
            let parts = [Array(request.table), Array(request.key)].filter { !$0.isEmpty }
            note.path = LoggedRequest.printable(Array(parts.joined(separator: "/".utf8)))
        }
        shard.rememberOperationForLog(note, by: caller, on: connection, isAlone: pendingCount == 0)
    }

    /// The answer has overwritten the decoded request, so it is parsed again.
    private func recordRefusal(of message: RawSpan, on shard: inout Shard) {
        var event = shard.activityEvent(for: connection)
        defer { shard.recordPendingRefusal(of: event) }
        guard
            case .request(let request) = SocketRequest.parse(message, scratch: shard.requestScratch)
        else { return }
        event.request = "ws:\(request.operation.name)"
        let table = Array(request.table)
        let key = Array(request.key)
        switch request.operation {
        case .ping: break
        case .auth: shard.addIdentity(ofRefusedToken: request.token, to: &event)
        case .subscribe:
            event.topics = request.topics(in: 0).prefix(ActivityEvent.topicsMax).map {
                TopicText.make(table: table, key: $0.key, isKey: $0.isKey)
            }
        default: event.topics = [TopicText.make(table: table, key: key, isKey: !key.isEmpty)]
        }
    }
}
