import Buffers
import HTTPAPI
import Safety
import Wire

/// Detects a connection's protocol and dispatches to it. This is the only place that knows all
/// of the node's own protocols.
extension Shard {
    /// Serves as many of the bytes as this turn allows and returns how many were used.
    ///
    /// A request is parsed only when there is room for its reply and the connection has not used up
    /// its share of the turn. So pipelined requests are answered in order, bounded, and fairly.
    mutating func serve(_ connection: Connection, _ input: RawSpan) -> Int {
        if turn.isBusy, !awaitsSender(connection), postponeInput(of: connection) { return 0 }
        beginStep()
        defer { endStep(of: connection, addingNs: Self.socketNs) }
        let count = input.count
        if connection.turn != UInt16(truncatingIfNeeded: turn.number) {
            // A connection that used its whole share last turn gets a smaller one now. Short turns
            // for everyone matter more than throughput for one greedy client.
            let isGreedy = connection.isGreedy
            let part = isGreedy ? ShardSettings.greedyPart : 1
            connection.turn = UInt16(truncatingIfNeeded: turn.number)
            connection.turnRequests = max(1, settings.turnRequestsMax / part)
            connection.turnBytes = max(1, settings.turnBytesMax / part)
        }
        if case .unknown = connection.session, count > 0 {
            if let used = beginSession(connection, input) { return used }
            if turn.isBusy, !awaitsSender(connection), postponeInput(of: connection, isFirst: true)
            {
                return 0
            }
        }
        replyMemory.payer = payer(of: connection)
        var used = 0
        while used < count, mayServe(connection) {
            if connection.turnRequests <= 0 || connection.turnBytes <= 0 {
                makeRunnable(connection)
                break
            }
            if !hasReplyRoom(connection) {
                makeRunnable(connection)
                break
            }
            // The request would be refused if it needed a slot or a mailbox, so it waits instead.
            if !replySlots.admits(.request) || !hasMailRoom() {
                mail.awaitsMailRoom = true
                makeRunnable(connection)
                break
            }
            let rest = input.extracting(used..<count)
            let step: Int
            switch connection.session {
            case .http, .unknown: step = HTTPConversation.receive(connection, rest, in: &self)
            case .resp: step = RESPConversation.receive(connection, rest, in: &self)
            case .http2: step = HTTP2Conversation.receive(connection, rest, in: &self)
            case .handler(let id): step = passToHandler(id, rest, from: connection)
            }
            // Once a turn has worked on a long value, the clock is read after every request.
            if replyMemory.bytesMade > 0 { watchShare(connection) }
            connection.turnBytes &-= Int32(truncatingIfNeeded: step)
            used += step
            if step == 0 { break }
        }
        return used
    }

    /// Whether it is too early to say whose turn the connection has to wait for. A handshake has a
    /// lane of its own, and each request of a proxy names its client.
    private mutating func awaitsSender(_ connection: Connection) -> Bool {
        switch connection.session {
        case .unknown: true
        case .http: connection.phase == .head && isProxied(connection)
        default: false
        }
    }

    /// The first bytes choose the protocol. Returns nil when it is chosen. Otherwise more bytes are
    /// needed or the client is refused, and the result is how many bytes were used.
    @inline(never)
    private mutating func beginSession(_ connection: Connection, _ bytes: RawSpan) -> Int? {
        // 0x16 is the first byte of a TLS handshake, and of nothing else.
        if bytes[0] == 0x16, connection.layer == nil, transport.hasTLS {
            return beginTLS(connection, bytes)
        }
        if connection.layer == nil, transport.certificates?.isRequired == true {
            connection.flags.insert(.needsTLS)
        }
        let speaksRESP = connection.flags.contains(.respListener)
        let text = speaksRESP ? .inlineRESP : FirstLine(bytes, resp.lookup)
        switch text {
        case .undecided: return 0
        case .http: connection.session = .http
        case .http2:
            guard beginHTTP2(connection) else {
                close(connection)
                return bytes.count
            }
        case .resp, .inlineRESP:
            if !connection.flags.isDisjoint(with: [.refused, .needsTLS]) {
                return refuseCommands(connection, bytes.count)
            }
            connection.session = .resp(makeSession(connection, allowsInline: text == .inlineRESP))
        }
        return nil
    }

    mutating func rest(_ connection: Connection) {
        switch connection.session {
        case .http: HTTPConversation.rest(connection, in: &self)
        case .resp: RESPConversation.rest(connection, in: &self)
        case .http2: HTTP2Conversation.rest(connection, in: &self)
        case .handler(let id): restHandler(id, of: connection)
        case .unknown:
            // A TLS handshake has the same timeout as a request's head.
            guard isInHandshake(connection) else {
                return HTTPConversation.rest(connection, in: &self)
            }
            if connection.deadlineMeaning != .head {
                setDeadline(connection, .head, after: settings.headerTimeoutMs)
            }
        }
    }

    /// The driver or TLS receives no more from a socket.
    mutating func socketEnded(_ connection: Connection, result: Int32) {
        if result == 0, connection.state == .open, connection.flags.contains(.holdsHandshake) {
            connection.flags.insert(.holdsEnd)
            return
        }
        if handler(of: connection)?.inputDidEnd(of: connection, result: result, on: &self) == true {
            return
        }
        peerEnded(connection, result: result)
    }

    mutating func loginAnswered(_ connection: Connection, _ shape: ReplyShape, _ reply: LoginReply)
    {
        switch connection.session {
        case .resp: logInAnswered(connection, reply)
        case .handler: handler(of: connection)?.loginWasAnswered(reply, on: &self)
        default: replyBody(connection, shape, reply.status, reply.extras, reply.body)
        }
    }

    mutating func expireSession(_ connection: Connection) {
        switch connection.session {
        case .http, .unknown: HTTPConversation.expire(connection, in: &self)
        case .resp: RESPConversation.expire(connection, in: &self)
        case .http2: HTTP2Conversation.expire(connection, in: &self)
        case .handler: handler(of: connection)?.expire(connection, on: &self)
        }
    }

    mutating func drainSession(_ connection: Connection) {
        deliverWaiting(to: connection)
        switch connection.session {
        case .http, .unknown: HTTPConversation.drain(connection, in: &self)
        case .resp: RESPConversation.drain(connection, in: &self)
        case .http2: HTTP2Conversation.drain(connection, in: &self)
        case .handler: handler(of: connection)?.drain(connection, on: &self)
        }
    }

    mutating func closeSession(_ connection: Connection) {
        switch connection.session {
        case .http, .unknown: HTTPConversation.close(connection, in: &self)
        case .resp: RESPConversation.close(connection, in: &self)
        case .http2: HTTP2Conversation.close(connection, in: &self)
        case .handler(let id):
            // HTTP collects the pages of keys that a handler asks for.
            HTTPConversation.close(connection, in: &self)
            removeHandler(id, from: connection)
        }
    }

    /// Closes a connection on which nothing is in progress. One that is busy ends after its reply.
    mutating func closeIfIdle(_ connection: Connection) {
        let isIdle =
            connection.phase == .head && connection.input.count == 0 && connection.blockCount == 0
            && connection.pendingCount == 0
        if isIdle || connection.flags.contains(.awaitsLoading) { close(connection) }
    }
}
