import Accounts
import Buffers
import HTTPAPI
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import Safety
import Storage
import Wire

/// The operations on `/ws`, and their answers, which may come in any order.
extension Shard {
    /// Handles a complete message.
    mutating func messageReceived(
        _ connection: Connection, _ session: WebSocketID, isText: Bool, _ message: RawSpan
    ) {
        switch http.sockets[session].purpose {
        case .events: break
        case .pusher:
            receivePusherMessage(connection, message, from: http.sockets[session].address)
        case .echo:
            guard sendMessage(connection, isText ? .text : .bytes, message) else {
                return close(connection)
            }
        case .operations:
            guard isText else {
                return fail(
                    connection, session, .unsupportedData,
                    "Operations must be text frames, not binary")
            }
            let caller = http.sockets[session].credential.caller(atMs: turn.wallMs)
            let address = http.sockets[session].address
            let start = Clock.ticks()
            var operation: StaticString = "-"
            beginServing(connection)
            defer {
                if wasRefused(connection) { recordPendingRefusal(connection, operation: message) }
                if tookLong(since: start) {
                    charge(caller, since: start, for: "ws:\(operation)", at: address)
                    watchShare(connection)
                }
            }
            switch SocketRequest.parse(message, scratch: http.scratch)
            {
            case .request(let request):
                if connection.flags.contains(.logsRefusals) {
                    note(connection, session, request.id, request)
                }
                if accounts.rates.countsAll, !mayAsk(session) {
                    return sendError(
                        connection, id: request.id, .tooManyRequests, ErrorText.overRate)
                }
                operation = request.operation.name
                runSocketRequest(connection, session, request, caller)
            case .refused(let id, let message):
                if connection.flags.contains(.logsRefusals) {
                    note(connection, session, id, nil)
                }
                sendError(connection, id: id, .badRequest, message)
            }
        }
    }

    /// The answer has overwritten the decoded request, so it is parsed again.
    @inline(never)
    private mutating func recordPendingRefusal(
        _ connection: Connection, operation message: RawSpan
    ) {
        var event = describe(connection)
        defer { recordPendingRefusal(of: event) }
        guard
            case .request(let request) = SocketRequest.parse(message, scratch: http.scratch)
        else { return }
        event.request = "ws:\(request.operation.name)"
        let table = Array(request.table)
        let key = Array(request.key)
        switch request.operation {
        case .ping: break
        case .auth: identify(refusedToken: request.token, in: &event)
        case .subscribe:
            event.topics = topics(of: request, in: 0).prefix(ActivityEvent.topicsMax).map {
                TopicText.of(table: table, key: $0.key, isKey: $0.isKey)
            }
        default: event.topics = [TopicText.of(table: table, key: key, isKey: !key.isEmpty)]
        }
    }

    /// Sends one message in one frame. False: there is no memory for it.
    mutating func sendMessage(
        _ connection: Connection, _ kind: WebSocketFrame.Kind, _ message: RawSpan
    ) -> Bool {
        var writer = unsafe writer(connection)
        WebSocketFrame.head(kind, message.count, into: &writer)
        guard !writer.hasRoom(message.count) else {
            writer.write(message)
            commit(connection, writer)
            return true
        }
        commit(connection, writer)
        return append(connection, message)
    }

    // MARK: Operations

    private mutating func runSocketRequest(
        _ connection: Connection, _ session: WebSocketID, _ request: SocketRequest, _ caller: Caller
    ) {
        if turn.isRestricted, refusesForMemory(caller),
            ![.ping, .auth, .unsubscribe, .release].contains(request.operation)
        {
            return sendError(
                connection, id: request.id, .serviceUnavailable, ErrorText(Self.unexplainedMemory))
        }
        var work = unsafe TableWork(kind: .get, caller: caller, key: request.key.unsafeBuffer)
        switch request.operation {
        case .ping: return sendSocketAnswer(connection, request.id, .ok)
        case .auth: return renew(connection, session, request)
        case .keys: return unsafe list(connection, session, request, work)
        case .subscribe: return subscribe(connection, session, request)
        case .unsubscribe: return unsubscribe(connection, request)
        case .hold: return beginPresence(connection, session, request)
        case .release: return releasePresence(connection, request)
        case .get: break
        case .put, .delete, .publish, .append:
            if !caller.isSignedIn {
                return sendError(
                    connection, id: request.id, .unauthorized, http.sockets[session].tokenRefusal)
            }
            work.kind = request.operation == .delete ? .delete : .put
            if request.operation == .append { work.kind = .append }
        }
        if request.value.count > store.limits.valueBytesMax {
            return sendError(
                connection, id: request.id, .contentTooLarge,
                .valueTooLong(request.value.count, max: store.limits.valueBytesMax))
        }
        unsafe work.value = request.value.unsafeBuffer
        work.ttlMs = request.ttlMs
        unsafe work.ifMatch = request.ifMatch?.unsafeBuffer
        unsafe work.ifNoneMatch = request.ifNoneMatch?.unsafeBuffer
        guard let table = store.table(request.table, for: caller, writes: work.grows) else {
            if !work.grows, case let name = Array(request.table), isSpread(named: name) {
                let id = request.id
                let submitted = unsafe pass(work, inUnknown: name, from: connection) {
                    $0.ask(connection, session, id, in: $1)
                }
                return unsafe answer(connection, id, submitted)
            }
            if !work.grows, confirmsAbsence(connection, session, request) { return }
            return unsafe sendSocketAnswer(
                connection, request.id,
                work.grows ? tableRefusal(Array(request.table), work) : .keyNotFound)
        }
        unsafe work.address(to: table, store.keyspace.hashing)

        let id = request.id
        // A message is checked like a put, but the cluster has nothing to agree on.
        let isMessage = request.operation == .publish
        if isMessage { work.kind = .publish }
        let submitted =
            unsafe work.kind == .append
            ? work.with(request.appending) { work in
                unsafe submit(work, from: connection) { $0.ask(connection, session, id, in: $1) }
            }
            : unsafe submit(work, from: isMessage ? nil : connection) {
                $0.ask(connection, session, id, in: $1)
            }
        unsafe answer(connection, id, submitted)
    }

    @unsafe @inline(__always)
    private mutating func answer(_ connection: Connection, _ id: RawSpan, _ submitted: Submitted) {
        switch submitted {
        case .done(let outcome):
            if outcome.position > 0 { connection.revealedTurn = turn.number }
            unsafe sendSocketAnswer(connection, id, outcome)
        case .pending: break
        case .busy: sendError(connection, id: id, .serviceUnavailable, .tooBusy)
        }
    }

    /// Confirms with the cluster that a table does not exist: with `--consistency strong`, another
    /// node may just have created it. True: this function answers the operation, now or later.
    private mutating func confirmsAbsence(
        _ connection: Connection, _ session: WebSocketID, _ request: SocketRequest
    ) -> Bool {
        guard needsAgreement(nil, .inherited, isRead: true) else { return false }
        guard let slot = replySlots.reserve(for: .clusterRequest) else {
            sendError(connection, id: request.id, .serviceUnavailable, .tooBusy)
            return true
        }
        let name = Array(request.table)
        let ticket = ask(connection, session, request.id, in: slot)
        let absent: Outcome =
            request.operation == .keys
            ? .error(.notFound, ErrorText.noSuchTableMessage) : .keyNotFound
        let answer = { (shard: inout Shard, isAgreed: Bool) in
            let table = shard.store.table(name.bytes, adding: false)
            let why: StaticString =
                isAgreed ? "The table is new, and nothing was changed: try again" : Self.noMajority
            unsafe shard.sendAnswer(
                isAgreed && table == nil ? absent : .error(.serviceUnavailable, why),
                to: shard.number, ticket: ticket)
        }
        if !afterAgreement(answer) { answer(&self, false) }
        return true
    }

    private mutating func list(
        _ connection: Connection, _ session: WebSocketID,
        _ request: SocketRequest, _ work: TableWork
    ) {
        let table = store.table(request.table, adding: false)
        let name = table == nil && mayBeElsewhere(request.table) ? Array(request.table) : nil
        guard table != nil || name != nil else {
            if confirmsAbsence(connection, session, request) { return }
            return sendError(connection, id: request.id, .notFound, .noSuchTable)
        }
        if let table, unsafe !store.reading(table, work.caller).admits(prefix: request.prefix) {
            let topic = Wanted(table: table, isKey: false, key: Array(request.prefix))
            return sendRefusal(connection, session, request.id, topic, work.caller)
        }
        var query = ListQuery()
        query.prefix = request.prefix
        query.limit = request.limit
        query.after = request.after
        let question = SocketQuestion(
            connection: connection.number, session: http.sockets[session].serial,
            id: Array(request.id))
        var credential = http.sockets[session].credential
        if credential.endsAtMs <= turn.wallMs { credential = Credential() }
        beginListing(
            connection, [], table, path: [],
            withRecords: false, credential, query, for: question, name: name)
    }

    /// Replaces the connection's token, before or after the old one expires. From now on the client
    /// gets only events that the new token may read.
    private mutating func renew(
        _ connection: Connection, _ session: WebSocketID, _ request: SocketRequest
    ) {
        let authentication = authenticate(token: request.token)
        guard case .user = authentication else {
            let fault = accounts.authenticator.fault(token: request.token, nowS: turn.wallMs / 1000)
            return sendError(connection, id: request.id, .unauthorized, ErrorText(fault))
        }
        var credential = http.sockets[session].credential
        credential.renew(with: self.credential(of: authentication))
        http.sockets[session].credential = credential
        http.sockets[session].nextPayer = Payer(authentication.caller)
        takeNextPayer(connection, session)
        if case .events(let stream) = connection.stream {
            subscribers[stream].credential = credential
            subscribers[stream].flags.remove(.isExpiring)
        }
        sendSocketAnswer(connection, request.id, .ok)
        if case .events(let stream) = connection.stream, endIfPresenceIsLost(connection, stream) {
            return
        }
        settle(connection)
    }

    /// The operations of two payers could overtake each other, so none may be pending.
    private mutating func takeNextPayer(_ connection: Connection, _ session: WebSocketID) {
        guard http.sockets[session].pendingCount == 0,
            let payer = http.sockets[session].nextPayer.take()
        else { return }
        setPayer(payer, of: connection)
    }

    /// Sends the error for a topic that the client may not read.
    mutating func sendRefusal(
        _ connection: Connection, _ session: WebSocketID,
        _ id: RawSpan, _ topic: Wanted, _ caller: Caller
    ) {
        guard caller.isSignedIn else {
            return sendError(connection, id: id, .unauthorized, http.sockets[session].tokenRefusal)
        }
        sendError(
            connection, id: id, .forbidden,
            mayNotRead(topic.table, key: topic.key, isKey: topic.isKey, caller))
    }

    // MARK: Operations in flight

    /// Uses a slot for an operation that is answered later. Returns its ticket.
    mutating func ask(
        _ connection: Connection, _ session: WebSocketID, _ id: RawSpan,
        in slot: consuming SlotReservation
    ) -> UInt64 {
        let question = SocketQuestion(
            connection: connection.number, session: http.sockets[session].serial, id: Array(id))
        http.sockets[session].pendingCount += 1
        return mail.pending.ticket(
            in: slot, for: .question(http.socketQuestions.insertWithinLimit(question)))
    }

    /// Sends the answer of a pending operation to its client, if that is still connected.
    @unsafe mutating func questionAnswered(
        _ id: SlotID<SocketQuestion>, _ answer: WorkAnswer, _ long: SharedBytes?
    ) {
        let question = http.socketQuestions.remove(id)
        let connection = transport.connection(question.connection)
        guard let session = connection.webSocket,
            http.sockets[session].serial == question.session
        else { return }
        http.sockets[session].pendingCount -= 1
        guard connection.state == .open, http.sockets[session].ending.stage == .open else {
            return
        }
        takeNextPayer(connection, session)
        let shown = unsafe SocketAnswer(
            id: question.id.bytes, status: answer.status, body: answer.body.bytes,
            isRecord: answer.tag != nil)
        unsafe sendSocketAnswer(connection, shown, answer.error, long)
        // Other operations may have waited for this one.
        makeRunnable(connection)
    }

    // MARK: Answers

    /// `long` contains the answer's body, if that is sent from shared memory.
    mutating func sendSocketAnswer(
        _ connection: Connection, _ answer: SocketAnswer, _ error: @autoclosure () -> ErrorText?,
        _ long: SharedBytes? = nil
    ) {
        if answer.status.isTrouble { recordRefusal(connection, answer.status, error()) }
        if connection.flags.contains(.logsRefusals) { logRefusal(connection, answer, error()) }
        var writer = unsafe writer(connection)
        WebSocketFrame.head(.text, answer.byteCount, into: &writer)
        answer.writeHead(into: &writer)
        let rest = answer.rest
        if writer.hasRoom(rest.count + 1) {
            writer.write(rest)
            writer.write(SocketAnswer.tail)
            return commit(connection, writer)
        }
        commit(connection, writer)
        let tail = SocketAnswer.tail
        let isSent: Bool
        if let long, !rest.isEmpty, let place = long.span.byteOffsets(of: rest) {
            isSent = append(connection, LongPart(long, place))
        } else {
            isSent = append(connection, rest)
        }
        let isWhole = isSent && append(connection, tail.bytes)
        if !isWhole { close(connection) }
    }

    /// Sends an answer that has only a status.
    mutating func sendSocketAnswer(_ connection: Connection, _ id: RawSpan, _ status: HTTPStatus) {
        sendSocketAnswer(connection, SocketAnswer(id: id, status: status, body: RawSpan()), nil)
    }

    @unsafe private mutating func sendSocketAnswer(
        _ connection: Connection, _ id: RawSpan, _ outcome: Outcome
    ) {
        let count = unsafe outcome.bodyCount(store.owners)
        if count <= HTTPState.scratchBytes {
            // The request's decoded text is no longer needed, so the scratch memory can be reused.
            var writer = http.scratch
            unsafe outcome.writeBody(store.owners, into: &writer)
            unsafe sendSocketAnswer(connection, id, outcome, body: writer.bytes())
        } else if let long = unsafe sharedText(outcome, count: count) {
            unsafe sendSocketAnswer(connection, id, outcome, body: long.span, long)
        } else {
            let body = unsafe outcome.copyBody(store.owners, count: count)
            unsafe sendSocketAnswer(connection, id, outcome, body: body.bytes)
        }
    }

    @unsafe private mutating func sendSocketAnswer(
        _ connection: Connection, _ id: RawSpan, _ outcome: Outcome, body: RawSpan,
        _ long: SharedBytes? = nil
    ) {
        let answer = SocketAnswer(
            id: id, status: outcome.status, body: body, isRecord: outcome.tag != nil)
        unsafe sendSocketAnswer(connection, answer, outcome.error, long)
    }

    mutating func sendError(
        _ connection: Connection, id: RawSpan, _ status: HTTPStatus, _ message: ErrorText
    ) {
        let count = message.bodyCount
        ByteWriter.withScratch(capacity: count) { writer in
            message.write(into: &writer)
            let body = writer.bytes()
            sendSocketAnswer(connection, SocketAnswer(id: id, status: status, body: body), message)
        }
    }

    /// A page of keys: `{"id":1,"status":200,"keys":["a"],"cursor":"…"}`; false: there is no room.
    mutating func sendKeys(_ question: SocketQuestion, _ keys: [UInt8], last: [UInt8]?) -> Bool {
        let connection = transport.connection(question.connection)
        let head = Array("{\"id\":".utf8) + question.id + ",\"status\":200,\"keys\":".utf8
        let cursorName: StaticString = ",\"cursor\":\""
        var count = head.count + keys.count + 1
        if let last {
            count += cursorName.utf8CodeUnitCount + Cursor.byteCount(last.bytes) + 1
        }
        var writer = unsafe writer(connection)
        WebSocketFrame.head(.text, count, into: &writer)
        writer.write(head.bytes)
        commit(connection, writer)
        guard append(connection, keys.bytes) else { return false }
        writer = unsafe self.writer(connection)
        if let last {
            writer.write(cursorName)
            Cursor.write(last.bytes, into: &writer)
            writer.write(byte: UInt8(ascii: "\""))
        }
        writer.write(SocketAnswer.tail)
        commit(connection, writer)
        return true
    }

    /// Counts an operation on `/ws`. False: it exceeds the rate.
    @inline(never)
    mutating func mayAsk(_ session: WebSocketID) -> Bool {
        guard accounts.rates.countsAll else { return true }
        let caller = http.sockets[session].credential.caller(atMs: turn.wallMs)
        if caller.hasNoUserLimits { return true }
        let subject: RateSubject =
            caller.isSignedIn
            ? .user(store.owners.identifier(of: caller.principal.rawValue))
            : .address(http.sockets[session].address)
        if accounts.rates.buckets.take(subject, nowNs: turn.startNs).allowed { return true }
        store.countRefusal(at: .rate, of: caller.principal)
        return false
    }
}
