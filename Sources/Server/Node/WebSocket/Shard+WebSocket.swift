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
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        openSocket(line, request, shape, .operations)
    }

    /// Answers a request for a path that supports only WebSocket.
    mutating func openSocket(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape,
        _ purpose: WebSocketSession.Purpose
    ) {
        switch request.opening {
        case .open(let key):
            let credential = unsafe credential(line, request, token: accessToken(request))
            // The socket opens for an anonymous client, and later errors no longer know the token.
            if !credential.hasSignedIn, let place = request.tokenPlace {
                let reason = unsafe tokenRefusal(request, Array(request.bytes[place]))
                recordRefusal(line, .unauthorized, reason)
            }
            upgrade(line, request, shape, key: key, purpose, credential)
        case .refused(let refusal): refuseOpening(line, shape, refusal)
        case .none:
            var writer = beginReply(line, shape, .upgradeRequired)
            writeUpgradeFields(into: &writer)
            finishError(
                line, shape, .upgradeRequired,
                "This path speaks WebSocket: open it with new WebSocket(\"ws://HOST/ws\")", writer)
        }
    }

    mutating func refuseOpening(
        _ line: Line, _ shape: ReplyShape, _ refusal: WebSocketRefusal
    ) {
        var writer = beginReply(line, shape, refusal.status)
        if refusal == .otherVersion { writeUpgradeFields(into: &writer) }
        finishError(line, shape, refusal.status, ErrorText(refusal.sentence), writer)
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
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, key: ByteRange,
        _ purpose: WebSocketSession.Purpose, _ credential: Credential
    ) -> Bool {
        // Browsers apply no CORS rule to WebSockets, so `--cors-origin` is enforced here.
        guard !hasForeignOrigin(request) else {
            replyError(line, shape, .forbidden, ErrorText(refuseOrigin(of: request)))
            return false
        }
        let address = client(of: request, on: line)
        guard
            mayListen(
                line, as: Payer(credential.asker(atMs: turn.wallMs), network: address.network))
        else {
            replyFull(line, shape)
            return false
        }
        var writer = writer(line)
        metrics.counters.countAnswer(.switchingProtocols)
        HTTPReplyHead.start(.switchingProtocols, keepAlive: true, date: turn.date, into: &writer)
        unsafe WebSocketHandshake.writeAccept(key: request.bytes.bytes.slice(key), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)

        http.socketSerial &+= 1
        let session = UnsafeMutablePointer<WebSocketSession>.allocate(capacity: 1)
        unsafe session.initialize(
            to: WebSocketSession(
                purpose, serial: http.socketSerial, credential: credential, address: address,
                beatMs: firstBeatMs(line)))
        line.session = unsafe .webSocket(session)
        // `Connection: close` applied only to HTTP.
        line.flags.remove(.closeAfterReply)
        metrics.counters.webSocketsOpened &+= 1
        metrics.counters.webSocketsOpen &+= 1
        if seemsUnfit { dismissCarrier(of: line) }
        if takesNoStreams { unsafe sendGoodbye(to: line, session) }
        return true
    }

    /// After a restart all pages reconnect at once, so their pings are spread over time.
    private mutating func firstBeatMs(_ line: Line) -> UInt64 {
        let half = settings.heartbeatMs / 2
        return turn.nowMs + half + UInt64(line.number &* 2_654_435_761) % max(half, 1)
    }

    private mutating func accessToken(_ request: borrowing Request) -> UnsafeRawBufferPointer? {
        let all = unsafe request.bytes.bytes
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), "access_token") else { continue }
            var writer = unsafe ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
            guard Percent.decode(all.slice(item.value), as: .query, into: &writer) != nil else {
                return nil
            }
            return unsafe UnsafeRawBufferPointer(writer.written)
        }
        return nil
    }

    // MARK: Frames

    /// Takes the client's next frame and returns how many bytes that was; 0 if more are needed.
    mutating func takeFrame(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        if unsafe session.pointee.pendingCount >= WebSocketSession.pendingMax
            || session.pointee.listing != nil
        {
            return 0
        }
        if unsafe session.pointee.purpose == .pusher, hasUnreadAnswers(line) { return 0 }
        // The buffer belongs to the driver or to the connection, and nobody reads these bytes
        // again. So they may be changed in place.
        let all = unsafe UnsafeMutableRawBufferPointer(
            start: UnsafeMutableRawPointer(mutating: bytes), count: count)
        let bytesMax =
            unsafe session.pointee.purpose == .pusher
            ? PusherLimits.messageBytes : Int(clamping: settings.limits.bodyBytesMax)
        let step = unsafe session.pointee.reader.read(all, messageBytesMax: bytesMax)
        guard step != .needMore else {
            unsafe noteIncomplete(session, count)
            return 0
        }
        line.turnRequests &-= 1
        if line.turnRequests & (Self.clockedRequests / 4 - 1) == 0 { watchShare(line) }
        unsafe session.pointee.ending.noteActivity()
        unsafe session.pointee.beatMs = turn.nowMs + settings.heartbeatMs
        switch step {
        case .needMore: return 0
        case .part(let part):
            unsafe take(part, line, session, UnsafeRawBufferPointer(all))
            return part.consumed
        case .ping(let payload, let consumed):
            if unsafe session.pointee.ending.stage == .open {
                var writer = writer(line)
                let echo = unsafe UnsafeRawBufferPointer(
                    rebasing: all[Int(payload.start)..<Int(payload.end)])
                unsafe WebSocketFrame.control(.pong, echo, into: &writer)
                commit(line, writer)
            }
            return consumed
        case .pong(_, let consumed): return consumed
        case .close(let code, _, _):
            if case .echo(let code) = unsafe session.pointee.ending.receivedClose(code) {
                _ = sendClose(line, code, "")
            }
            line.flags.insert(.closeAfterReply)
            return count
        case .violation(let violation):
            unsafe fail(line, session, violation.code, violation.sentence)
            return count
        }
    }

    /// Handles a part of a message. A message in one part is used where it is; several parts are
    /// collected first.
    private mutating func take(
        _ part: WebSocketPart, _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ bytes: UnsafeRawBufferPointer
    ) {
        let isOpen = unsafe session.pointee.ending.stage == .open
        if unsafe !isOpen || session.pointee.purpose == .events {
            return unsafe noteIncomplete(session, part.isLast ? nil : Int(part.payload.count))
        }
        let payload = unsafe UnsafeRawBufferPointer(
            rebasing: bytes[Int(part.payload.start)..<Int(part.payload.end)])
        if part.isFirst, part.isLast {
            unsafe session.pointee.incompleteSinceMs = 0
            return unsafe messageReceived(line, session, isText: part.isText, payload)
        }
        guard unsafe appendToMessage(line, session, payload) else { return }
        guard part.isLast else { return unsafe noteIncomplete(session, payload.count) }
        unsafe session.pointee.incompleteSinceMs = 0
        let message = unsafe UnsafeRawBufferPointer(
            start: session.pointee.message, count: session.pointee.messageCount)
        unsafe messageReceived(line, session, isText: part.isText, message)
        unsafe dropMessage(session)
    }

    /// Records since when a frame or message has been incomplete, and how many bytes have arrived
    /// since. Nil: nothing is incomplete.
    private mutating func noteIncomplete(
        _ session: UnsafeMutablePointer<WebSocketSession>, _ count: Int?
    ) {
        guard let count else {
            unsafe session.pointee.incompleteSinceMs = 0
            return
        }
        if unsafe session.pointee.incompleteSinceMs == 0 {
            unsafe session.pointee.incompleteSinceMs = turn.nowMs
            unsafe session.pointee.incompleteBytes = 0
        }
        unsafe session.pointee.incompleteBytes += count
    }

    /// Adds a part to the message. Memory grows with the bytes that have arrived, under the body
    /// budget. False: the budget is used up, and the error has been sent.
    private mutating func appendToMessage(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ payload: UnsafeRawBufferPointer
    ) -> Bool {
        if payload.count == 0 { return true }
        let before = unsafe session.pointee.messageCapacity
        let needed = unsafe session.pointee.messageCount + payload.count
        if needed > before {
            let capacity = max(needed, 2 * before, WebSocketSession.messageBytesFirst)
            if before == 0 { unsafe session.pointee.payer = payer(of: line) }
            if unsafe !reserveBody(capacity - before, for: session.pointee.payer) {
                unsafe fail(
                    line, session, .tryAgainLater, "Too much data is arriving at the same time")
                return false
            }
            let larger = unsafe realloc(session.pointee.message, capacity)
            unsafe invariant(larger != nil, "out of memory for a message of \(capacity) bytes")
            unsafe session.pointee.message = unsafe larger?.assumingMemoryBound(to: UInt8.self)
            unsafe session.pointee.messageCapacity = capacity
        }
        if let start = payload.baseAddress {
            let end =
                unsafe session.pointee.message.unsafelyUnwrapped + session.pointee.messageCount
            unsafe UnsafeMutableRawPointer(end).copyMemory(from: start, byteCount: payload.count)
        }
        unsafe session.pointee.messageCount = needed
        return true
    }

    private mutating func dropMessage(_ session: UnsafeMutablePointer<WebSocketSession>) {
        unsafe nodeState.releaseBody(
            session.pointee.messageCapacity, of: session.pointee.payer)
        unsafe free(session.pointee.message)
        unsafe session.pointee.message = nil
        unsafe session.pointee.messageCount = 0
        unsafe session.pointee.messageCapacity = 0
    }

    // MARK: Time

    /// Sets a WebSocket's timer. Called whenever anything has happened to its connection.
    mutating func settleSocket(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>
    ) {
        // While there is output, the deadline that `flush` has set applies: how long the client may
        // take to read.
        guard line.firstBlock == Connection.noBlock, !holdsEvents(line)
        else { return }
        var dueMs = unsafe session.pointee.beatMs
        if let endsAtMs = tokenIsDueMs(line) {
            dueMs = min(dueMs, turn.nowMs &+ UInt64(max(0, endsAtMs - turn.wallMs)))
        }
        if unsafe session.pointee.incompleteSinceMs > 0 {
            dueMs = unsafe min(dueMs, session.pointee.incompleteSinceMs + settings.bodyTimeoutMs)
        }
        setDeadline(line, .beat, after: dueMs > turn.nowMs ? dueMs - turn.nowMs : 0)
    }

    /// The deadline that `settleSocket` set has come.
    mutating func socketIsDue(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>
    ) {
        // The client has had its time to answer our Close.
        guard unsafe session.pointee.ending.stage == .open else { return close(line) }
        if case .events(let number) = line.stream,
            let dueMs = tokenIsDueMs(line), dueMs <= turn.wallMs
        {
            let stream = unsafe live.subscribers.slots.place(number)
            if unsafe stream.pointee.credential.endsAtMs <= turn.wallMs {
                return expireStream(line, number)
            }
            unsafe stream.pointee.flags.insert(.isExpiring)
            sendControl(number, "expiring")
        }
        let since = unsafe session.pointee.incompleteSinceMs
        if since > 0, turn.nowMs >= since + settings.bodyTimeoutMs {
            // As with an HTTP body, a minimum number of bytes must arrive in each period.
            guard unsafe session.pointee.incompleteBytes >= settings.bodyBytesDue else {
                unsafe fail(line, session, .policyViolation, "The message took too long to arrive")
                return settle(line)
            }
            unsafe session.pointee.incompleteSinceMs = turn.nowMs
            unsafe session.pointee.incompleteBytes = 0
        }
        if unsafe turn.nowMs >= session.pointee.beatMs {
            guard unsafe session.pointee.ending.pingIsDue(), hasReplyRoom(line) else {
                recordEnding(line, because: "The client did not answer pings")
                return abort(line)
            }
            var writer = writer(line)
            unsafe WebSocketFrame.control(
                .ping, UnsafeRawBufferPointer(start: nil, count: 0), into: &writer)
            commit(line, writer)
            unsafe session.pointee.beatMs = turn.nowMs + settings.heartbeatMs
        }
        settle(line)
    }

    // MARK: Ending

    /// Sends Close and waits for the client's.
    mutating func end(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ code: WebSocketCode, _ reason: StaticString
    ) {
        guard unsafe session.pointee.ending.begin() else { return }
        guard sendClose(line, code, reason) else { return close(line) }
        let waitMs =
            acceptsNoMoreRequests ? ShardSettings.hurriedLingerMs : WebSocketSession.closeMs
        unsafe session.pointee.beatMs = turn.nowMs + waitMs
        settle(line)
    }

    /// Sends Close behind all events that are on their way. False: there is no room for it.
    private mutating func sendClose(
        _ line: Line, _ code: WebSocketCode?, _ reason: StaticString
    ) -> Bool {
        let code = unsafe line.webSocket?.pointee.purpose == .pusher ? code?.forPusher : code
        if case .events(let number) = line.stream {
            sendEvent(number, capacity: WebSocketFrame.controlFrameBytesMax) { _, writer in
                WebSocketFrame.close(code, reason, into: &writer)
            }
            unsafe live.subscribers.slots.place(number).pointee.flags.insert(.ended)
            stopListening(number)
            makeDirty(line)
            return true
        }
        guard hasReplyRoom(line) else { return false }
        var writer = writer(line)
        WebSocketFrame.close(code, reason, into: &writer)
        commit(line, writer)
        return true
    }

    /// The node shuts down or is not fit to serve, so this connection ends.
    mutating func sendGoodbye(
        to line: Line, _ session: UnsafeMutablePointer<WebSocketSession>
    ) {
        if case .events(let number) = line.stream,
            unsafe session.pointee.ending.stage == .open
        {
            sendControl(number, "bye")
        }
        let why = unfitness?.sentence ?? "The node is draining"
        unsafe end(line, session, .goingAway, why)
    }

    /// Sends Close and ignores all further input. Used when the next frame boundary is unknown, or
    /// when there is no memory for the input.
    mutating func fail(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ code: WebSocketCode, _ reason: StaticString
    ) {
        recordEnding(line, because: "\(reason)")
        if unsafe session.pointee.ending.begin(), !sendClose(line, code, reason) {
            return close(line)
        }
        line.flags.insert(.closeAfterReply)
    }

    /// The connection is gone.
    mutating func dropSocket(_ line: Line) {
        guard case .webSocket(let session) = line.session else { return }
        dropListing(line)
        line.session = .http
        metrics.counters.webSocketsOpen &-= 1
        unsafe dropMessage(session)
        unsafe session.deinitialize(count: 1)
        unsafe session.deallocate()
    }
}
