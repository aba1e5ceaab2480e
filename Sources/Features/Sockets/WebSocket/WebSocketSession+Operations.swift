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

/// The operations on `/ws`. Their replies may come in any order.
extension WebSocketSession {
    /// The error for a request that needs credentials and has none that are valid.
    var tokenRefusal: ErrorText {
        !credential.hasSignedIn
            ? "This needs a token: get one with POST /auth/NAME and open /ws?access_token=TOKEN"
            : "The token has expired: send {\"op\":\"auth\",\"token\":…} with a new one"
    }

    func handleOperationMessage(_ message: RawSpan, on shard: inout Shard) {
        let caller = credential.caller(atMs: shard.turn.wallMs)
        let start = Clock.cycleCount()
        var operation: StaticString = "-"
        shard.beginTrackingRefusal(on: connection)
        switch SocketRequest.parse(message, scratch: shard.requestScratch) {
        case .request(let request):
            if connection.logsRefusals {
                beginLogEntry(request, id: request.id, by: caller, on: &shard)
            }
            if RateLimits.admitOperation(of: caller, at: address, on: &shard) {
                operation = request.operation.name
                execute(request, as: caller, on: &shard)
            } else {
                sendError(id: request.id, .tooManyRequests, .overRate, on: &shard)
            }
        case .refused(let id, let message):
            if connection.logsRefusals { beginLogEntry(nil, id: id, by: caller, on: &shard) }
            sendError(id: id, .badRequest, message, on: &shard)
        }
        if shard.endTrackingRefusal(on: connection) { recordRefusal(of: message, on: &shard) }
        shard.chargeTimeIfLong(
            "ws:\(operation)", of: connection, since: start, to: caller, at: address)
    }

    private func execute(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        if shard.turn.mayRefuseRequests, shard.isRefusedForMemory(caller),
            ![.ping, .auth, .unsubscribe, .release].contains(request.operation)
        {
            return sendError(
                id: request.id, .serviceUnavailable, ErrorText(Admission.outOfMemory),
                on: &shard)
        }
        let kind: TableWork.Kind
        switch request.operation {
        case .ping: return sendOK(id: request.id, on: &shard)
        case .auth: return renewToken(request, on: &shard)
        case .keys: return listKeys(request, as: caller, on: &shard)
        case .subscribe: return subscribe(request, as: caller, on: &shard)
        case .unsubscribe: return unsubscribe(request, on: &shard)
        case .hold: return holdPresence(request, as: caller, on: &shard)
        case .release: return releasePresence(request, on: &shard)
        case .get: kind = .get
        case .put: kind = .put
        case .publish: kind = .publish
        case .delete: kind = .delete
        case .append: kind = .append
        }
        guard kind == .get || caller.isSignedIn else {
            return sendError(id: request.id, .unauthorized, tokenRefusal, on: &shard)
        }
        let bytesMax = shard.store.limits.valueBytesMax
        guard request.value.count <= bytesMax else {
            let reason = ErrorText.valueTooLong(request.value.count, max: bytesMax)
            return sendError(id: request.id, .contentTooLarge, reason, on: &shard)
        }
        submit(request, as: kind, by: caller, on: &shard)
    }

    /// Reads don't take the way of ordered writes. Nor do other writes, until the first append has
    /// ordered the table.
    func wouldOvertakeOrderedWrite(_ message: RawSpan, on shard: inout Shard) -> Bool {
        guard !orderedTables.isEmpty,
            case .request(let request) = SocketRequest.parse(message, scratch: shard.requestScratch),
            let table = shard.store.table(request.table, adding: false),
            orderedTables.contains(table)
        else { return false }
        switch request.operation {
        case .get, .keys: return true
        case .put, .delete, .hold: return !shard.store.isOrdered(table)
        default: return false
        }
    }

    // MARK: Work on a key

    private func submit(
        _ request: SocketRequest, as kind: TableWork.Kind, by caller: Caller, on shard: inout Shard
    ) {
        var operation = KeyOperation(
            kind, as: caller, table: Array(request.table), key: Array(request.key),
            value: Array(request.value))
        operation.ttlMs = request.ttlMs
        operation.appendOptions = request.appendOptions
        if let tag = request.ifMatch { operation.ifMatch = Array(tag) }
        if let tag = request.ifNoneMatch { operation.ifNoneMatch = Array(tag) }
        let id = request.id
        let orderedTable = shard.submit(operation, id: id, of: self, on: connection) {
            makeTicket(for: id, in: $1, on: &$0)
        }
        if let orderedTable { orderedTables.insert(orderedTable) }
    }

    // MARK: Lists and tokens

    private func listKeys(_ request: SocketRequest, as caller: Caller, on shard: inout Shard) {
        let table = shard.store.table(request.table, adding: false)
        let name =
            table == nil && shard.mayTableExistElsewhere(request.table) ? Array(request.table) : nil
        guard table != nil || name != nil else {
            return refuseMissingTable(of: request, on: &shard)
        }
        if let table,
            !shard.store.hasAccess(.read, to: request.prefix, isPrefix: true, in: table, as: caller)
        {
            let topic = Streams.RequestedTopic(
                table: table, isKey: false, key: Array(request.prefix))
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

    private func refuseMissingTable(of request: SocketRequest, on shard: inout Shard) {
        guard shard.needsConsensus(table: nil, requested: .inherited, isRead: true) else {
            return sendError(id: request.id, .notFound, .noSuchTable, on: &shard)
        }
        guard let slot = shard.reserveReplySlot(waitsForCluster: true) else {
            return sendError(id: request.id, .serviceUnavailable, .tooBusy, on: &shard)
        }
        let name = Array(request.table)
        let ticket = makeTicket(for: request.id, in: slot, on: &shard)
        shard.confirmAbsence(ofTable: name, saying: ErrorText.noSuchTableMessage, ticket: ticket)
    }

    /// Replaces the connection's token, before or after the old one expires. From now on the client
    /// gets only events that the new token may read.
    private func renewToken(_ request: SocketRequest, on shard: inout Shard) {
        // A stream gets no events once its token has expired, but its timer may not have fired yet,
        // as for a client that reads slowly. If it went on, it would lack those events in silence.
        if StreamTokens.endIfTokenHasExpired(connection, on: &shard) { return }
        let authentication = shard.authenticate(token: request.token)
        guard case .user = authentication else {
            let nowS = shard.turn.wallMs / 1000
            let fault = shard.accounts.authenticator.rejectionReason(
                token: request.token, nowS: nowS)
            return sendError(id: request.id, .unauthorized, ErrorText(fault), on: &shard)
        }
        let renewed = shard.credential(of: authentication)
        credential.renew(with: renewed)
        nextTenant = Tenant(authentication.caller)
        switchTenantIfIdle(on: &shard)
        if let stream = connection.subscriber {
            shard[.subscribers][stream].renewCredential(credential)
        }
        sendOK(id: request.id, on: &shard)
        if let stream = connection.subscriber,
            PresentClients.endIfPresenceIsLost(connection, stream: stream, on: &shard)
        {
            return
        }
        shard.updateState(of: connection)
    }

    /// The operations of two tenants could overtake each other, so none may be pending.
    private func switchTenantIfIdle(on shard: inout Shard) {
        guard pendingCount == 0, let tenant = nextTenant.take() else { return }
        shard.setTenant(tenant, of: connection)
    }

    // MARK: Operations in flight

    /// Uses a slot for an operation that is answered later.
    func makeTicket(for id: RawSpan, in slot: consuming SlotReservation, on shard: inout Shard)
        -> UInt64
    {
        pendingCount += 1
        return shard.makeTicket(in: slot, forOperation: Array(id), of: self, on: connection)
    }

    func operationDidComplete(
        with reply: SocketReply, error: ErrorText?, long: SharedBytes?, on shard: inout Shard
    ) {
        pendingCount -= 1
        guard isActive else { return }
        switchTenantIfIdle(on: &shard)
        send(reply, error: error, long: long, on: &shard)
        if pendingCount == 0 { resumePostponedMessage(on: &shard) }
        // Other operations may have waited for this one.
        shard.makeRunnable(connection)
    }

    // MARK: For the operator

    /// `request` is nil for a message that is no operation.
    private func beginLogEntry(
        _ request: SocketRequest?, id: RawSpan, by caller: Caller, on shard: inout Shard
    ) {
        var entry = LoggedRequest(method: "ws", id: Array(id))
        if let request { entry.method = "ws:\(request.operation.name)" }
        if let request, request.operation != .auth, request.operation != .ping {
            let parts = [Array(request.table), Array(request.key)].filter { !$0.isEmpty }
            entry.path = LoggedRequest.printable(Array(parts.joined(separator: "/".utf8)))
        }
        shard.rememberOperationForLog(entry, by: caller, on: connection, isAlone: pendingCount == 0)
    }

    /// The reply has overwritten the decoded request, so it is parsed again.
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
