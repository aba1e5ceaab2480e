import Accounts
import Cluster
import Glibc
import HTTPAPI
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import Pusher
import Safety
import Storage
import Wire

/// A connection's life as a WebSocket: opened by a request, kept alive by pings, ended by a Close
/// from either side.
extension Shard {
    // MARK: Opening

    /// `/ws`: operations in both directions.
    mutating func routeSocket(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        openSocket(connection, request, shape, .operations)
    }

    /// Answers a request for a path that supports only WebSocket.
    mutating func openSocket(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ purpose: WebSocketSession.Purpose
    ) {
        switch request.opening {
        case .open(let key):
            let credential = credential(connection, request, accessToken: accessToken(request))
            // The socket opens for an anonymous client, and later errors no longer know the token.
            if !credential.hasSignedIn, let place = request.tokenPlace {
                let reason = tokenRefusal(request, Array(request.span.extracting(place)))
                recordRefusal(connection, .unauthorized, reason)
            }
            upgrade(connection, request, shape, key: key, purpose, credential)
        case .refused(let refusal): refuseOpening(connection, shape, refusal)
        case .none:
            var writer = unsafe beginReply(connection, shape, .upgradeRequired)
            writeUpgradeFields(into: &writer)
            finishError(
                connection, shape, .upgradeRequired,
                "This path speaks WebSocket: open it with new WebSocket(\"ws://HOST/ws\")", writer)
        }
    }

    mutating func refuseOpening(
        _ connection: Connection, _ shape: ReplyShape, _ refusal: WebSocketRefusal
    ) {
        var writer = unsafe beginReply(connection, shape, refusal.status)
        if refusal == .otherVersion { writeUpgradeFields(into: &writer) }
        finishError(connection, shape, refusal.status, ErrorText(refusal.message), writer)
    }

    /// The fields that RFC 9110 15.5.22 and RFC 6455 4.4 require in a 426.
    private mutating func writeUpgradeFields(into writer: inout ByteWriter) {
        HTTPReplyHead.field("Upgrade", "websocket", into: &writer)
        HTTPReplyHead.field("Connection", "Upgrade", into: &writer)
        HTTPReplyHead.field("Sec-WebSocket-Version", WebSocketHandshake.version, into: &writer)
    }

    /// Replies 101. From the next byte on, the connection speaks WebSocket. False: it was refused.
    @discardableResult
    mutating func upgrade(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape, key: ByteRange,
        _ purpose: WebSocketSession.Purpose, _ credential: Credential
    ) -> Bool {
        // Browsers apply no CORS rule to WebSockets, so `--cors-origin` is enforced here.
        guard !hasForeignOrigin(request) else {
            replyError(connection, shape, .forbidden, ErrorText(refuseOrigin(of: request)))
            return false
        }
        let address = client(of: request, on: connection)
        guard
            mayListen(
                connection,
                as: Payer(credential.caller(atMs: turn.wallMs), network: address.network))
        else {
            replyFull(connection, shape)
            return false
        }
        var writer = unsafe writer(connection)
        metrics.counters.countAnswer(.switchingProtocols)
        HTTPReplyHead.start(.switchingProtocols, keepAlive: true, date: turn.date, into: &writer)
        WebSocketHandshake.writeAccept(key: request.span.slice(key), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)

        http.socketSerial &+= 1
        let opened = WebSocketSession(
            purpose, serial: http.socketSerial, credential: credential, address: address,
            beatMs: firstBeatMs(connection))
        let session = http.sockets.insertWithinLimit(opened)
        countSpareSlots()
        connection.session = .webSocket(session)
        // `Connection: close` applied only to HTTP.
        connection.flags.remove(.closeAfterReply)
        metrics.counters.webSocketsOpened &+= 1
        metrics.counters.webSocketsOpen &+= 1
        if seemsUnfit { dismissCarrier(of: connection) }
        if takesNoStreams { sendGoodbye(to: connection, session) }
        return true
    }

    /// After a restart all pages reconnect at once, so their pings are spread over time.
    private mutating func firstBeatMs(_ connection: Connection) -> UInt64 {
        let half = settings.heartbeatMs / 2
        return turn.nowMs + half + UInt64(connection.number &* 2_654_435_761) % max(half, 1)
    }

    private mutating func accessToken(_ request: borrowing Request) -> [UInt8]? {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), "access_token") else { continue }
            var writer = http.scratch
            guard Percent.decode(all.slice(item.value), as: .query, into: &writer) != nil else {
                return nil
            }
            return Array(writer.bytes())
        }
        return nil
    }

    // MARK: Frames

    /// Takes the client's next frame and returns how many bytes that was; 0 if more are needed.
    mutating func takeFrame(
        _ connection: Connection, _ session: WebSocketID, _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        if http.sockets[session].pendingCount >= WebSocketSession.pendingMax
            || http.sockets[session].listing != nil
        {
            return 0
        }
        if http.sockets[session].purpose == .pusher, hasUnreadAnswers(connection) { return 0 }
        // The buffer belongs to the driver or to the connection, and nobody reads these bytes
        // again. So they may be changed in place.
        let all = unsafe UnsafeMutableRawBufferPointer(mutating: bytes.unsafeBuffer)
        let bytesMax =
            http.sockets[session].purpose == .pusher
            ? PusherLimits.messageBytes : Int(clamping: settings.limits.bodyBytesMax)
        let step = unsafe http.sockets[session].reader.read(all, messageBytesMax: bytesMax)
        guard step != .needMore else {
            noteIncomplete(session, count)
            return 0
        }
        connection.turnRequests &-= 1
        if connection.turnRequests & (Self.clockedRequests / 4 - 1) == 0 { watchShare(connection) }
        http.sockets[session].ending.noteActivity()
        http.sockets[session].beatMs = turn.nowMs + settings.heartbeatMs
        let unmasked = unsafe RawSpan(unsafeBuffer: UnsafeRawBufferPointer(all))
        switch step {
        case .needMore: return 0
        case .part(let part):
            take(part, connection, session, unmasked)
            return part.consumed
        case .ping(let payload, let consumed):
            if http.sockets[session].ending.stage == .open {
                var writer = unsafe writer(connection)
                let echo = unmasked.slice(payload)
                WebSocketFrame.control(.pong, echo, into: &writer)
                commit(connection, writer)
            }
            return consumed
        case .pong(_, let consumed): return consumed
        case .close(let code, _, _):
            if case .echo(let code) = http.sockets[session].ending.receivedClose(code) {
                sendClose(connection, code, "")
            }
            connection.flags.insert(.closeAfterReply)
            return count
        case .violation(let violation):
            fail(connection, session, violation.code, violation.message)
            return count
        }
    }

    /// Handles a part of a message. A message in one part is used where it is; several parts are
    /// collected first.
    private mutating func take(
        _ part: WebSocketPart, _ connection: Connection, _ session: WebSocketID, _ bytes: RawSpan
    ) {
        let isOpen = http.sockets[session].ending.stage == .open
        if !isOpen || http.sockets[session].purpose == .events {
            return noteIncomplete(session, part.isLast ? nil : Int(part.payload.count))
        }
        let payload = bytes.slice(part.payload)
        if part.isFirst, part.isLast {
            http.sockets[session].incompleteSinceMs = 0
            return messageReceived(connection, session, isText: part.isText, payload)
        }
        guard appendToMessage(connection, session, payload) else { return }
        guard part.isLast else { return noteIncomplete(session, payload.count) }
        http.sockets[session].incompleteSinceMs = 0
        let message = http.sockets[session].message
        messageReceived(connection, session, isText: part.isText, message.bytes)
        dropMessage(session)
    }

    /// Records since when a frame or message has been incomplete, and how many bytes have arrived
    /// since. Nil: nothing is incomplete.
    private mutating func noteIncomplete(_ session: WebSocketID, _ count: Int?) {
        guard let count else {
            http.sockets[session].incompleteSinceMs = 0
            return
        }
        if http.sockets[session].incompleteSinceMs == 0 {
            http.sockets[session].incompleteSinceMs = turn.nowMs
            http.sockets[session].incompleteBytes = 0
        }
        http.sockets[session].incompleteBytes += count
    }

    /// Adds a part to the message. Memory grows with the bytes that have arrived, under the body
    /// budget. False: the budget is used up, and the error has been sent.
    private mutating func appendToMessage(
        _ connection: Connection, _ session: WebSocketID, _ payload: RawSpan
    ) -> Bool {
        if payload.count == 0 { return true }
        let before = http.sockets[session].messageCapacity
        let needed = http.sockets[session].message.count + payload.count
        if needed > before {
            let capacity = max(needed, 2 * before, WebSocketSession.messageBytesFirst)
            if before == 0 { http.sockets[session].payer = payer(of: connection) }
            if !reserveBody(capacity - before, for: http.sockets[session].payer) {
                fail(
                    connection, session, .tryAgainLater,
                    "Too much data is arriving at the same time")
                return false
            }
            http.sockets[session].message.reserveCapacity(capacity)
            http.sockets[session].messageCapacity = capacity
        }
        http.sockets[session].message.append(bytes: payload)
        return true
    }

    private mutating func dropMessage(_ session: WebSocketID) {
        nodeState.releaseBody(
            http.sockets[session].messageCapacity, of: http.sockets[session].payer)
        http.sockets[session].message = []
        http.sockets[session].messageCapacity = 0
    }

    // MARK: Time

    /// Sets a WebSocket's timer. Called whenever anything has happened to its connection.
    mutating func settleSocket(_ connection: Connection, _ session: WebSocketID) {
        // While there is output, the deadline that `flush` has set applies: how long the client may
        // take to read.
        guard connection.firstBlock == ConnectionSlot.noBlock, !holdsEvents(connection)
        else { return }
        var dueMs = http.sockets[session].beatMs
        if let endsAtMs = tokenIsDueMs(connection) {
            dueMs = min(dueMs, turn.nowMs &+ UInt64(max(0, endsAtMs - turn.wallMs)))
        }
        if http.sockets[session].incompleteSinceMs > 0 {
            dueMs = min(dueMs, http.sockets[session].incompleteSinceMs + settings.bodyTimeoutMs)
        }
        setDeadline(connection, .beat, after: dueMs > turn.nowMs ? dueMs - turn.nowMs : 0)
    }

    /// The deadline that `settleSocket` set has come.
    mutating func socketIsDue(_ connection: Connection, _ session: WebSocketID) {
        // The client has had its time to answer our Close.
        guard http.sockets[session].ending.stage == .open else { return close(connection) }
        if case .events(let stream) = connection.stream,
            let dueMs = tokenIsDueMs(connection), dueMs <= turn.wallMs
        {
            if subscribers[stream].credential.endsAtMs <= turn.wallMs {
                return expireStream(connection, stream)
            }
            subscribers[stream].flags.insert(.isExpiring)
            sendControl(stream, "expiring")
        }
        let since = http.sockets[session].incompleteSinceMs
        if since > 0, turn.nowMs >= since + settings.bodyTimeoutMs {
            // As with an HTTP body, a minimum number of bytes must arrive in each period.
            guard http.sockets[session].incompleteBytes >= settings.bodyBytesDue else {
                fail(connection, session, .policyViolation, "The message took too long to arrive")
                return settle(connection)
            }
            http.sockets[session].incompleteSinceMs = turn.nowMs
            http.sockets[session].incompleteBytes = 0
        }
        if turn.nowMs >= http.sockets[session].beatMs {
            guard http.sockets[session].ending.pingIsDue() else {
                recordEnding(connection, because: "The client did not answer pings")
                return abort(connection)
            }
            var writer = unsafe writer(connection)
            WebSocketFrame.control(.ping, RawSpan(), into: &writer)
            commit(connection, writer)
            http.sockets[session].beatMs = turn.nowMs + settings.heartbeatMs
        }
        settle(connection)
    }

    // MARK: Ending

    /// Sends Close and waits for the client's.
    mutating func end(
        _ connection: Connection, _ session: WebSocketID,
        _ code: WebSocketCode, _ reason: StaticString
    ) {
        guard http.sockets[session].ending.begin() else { return }
        sendClose(connection, code, reason)
        let waitMs =
            acceptsNoMoreRequests ? ShardSettings.hurriedLingerMs : WebSocketSession.closeMs
        http.sockets[session].beatMs = turn.nowMs + waitMs
        settle(connection)
    }

    /// Sends Close behind all events that are on their way.
    private mutating func sendClose(
        _ connection: Connection, _ code: WebSocketCode?, _ reason: StaticString
    ) {
        let purpose = connection.webSocket.map { http.sockets[$0].purpose }
        let code = purpose == .pusher ? code?.forPusher : code
        if case .events(let stream) = connection.stream {
            sendEvent(stream, capacity: WebSocketFrame.controlFrameBytesMax) { _, writer in
                WebSocketFrame.close(code, reason, into: &writer)
            }
            subscribers[stream].flags.insert(.ended)
            stopListening(stream)
            return makeDirty(connection)
        }
        var writer = unsafe writer(connection)
        WebSocketFrame.close(code, reason, into: &writer)
        commit(connection, writer)
    }

    /// The node shuts down or is not fit to serve, so this connection ends.
    mutating func sendGoodbye(to connection: Connection, _ session: WebSocketID) {
        if case .events(let number) = connection.stream,
            http.sockets[session].ending.stage == .open
        {
            sendControl(number, "bye")
        }
        let why = unfitness?.message ?? "The node is draining"
        end(connection, session, .goingAway, why)
    }

    /// Sends Close and ignores all further input. Used when the next frame boundary is unknown, or
    /// when there is no memory for the input.
    mutating func fail(
        _ connection: Connection, _ session: WebSocketID,
        _ code: WebSocketCode, _ reason: StaticString
    ) {
        recordEnding(connection, because: "\(reason)")
        if http.sockets[session].ending.begin() { sendClose(connection, code, reason) }
        connection.flags.insert(.closeAfterReply)
    }

    /// The connection is gone.
    mutating func dropSocket(_ connection: Connection) {
        guard case .webSocket(let session) = connection.session else { return }
        dropListing(connection)
        connection.session = .http
        metrics.counters.webSocketsOpen &-= 1
        dropMessage(session)
        http.sockets.remove(session)
        countSpareSlots()
    }
}
