import HTTPAPI
import Safety
import Wire

/// Detects a connection's protocol, and passes its input and its events to the server of that protocol.
extension Shard {
    /// Serves as many of the bytes as this turn allows and returns how many were used.
    ///
    /// A request is parsed only when there is space for its reply and the connection has not used
    /// up its share of the turn. So pipelined requests are answered in order, bounded, and fairly.
    @inline(always)
    mutating func serveInput(_ connection: Connection, _ input: RawSpan) -> Int {
        if turn.isBusy, !isTenantUnknown(connection), postponeInputIfNeeded(input, of: connection) {
            return 0
        }
        beginTimedStep()
        defer { endTimedStep(of: connection, addingNs: Self.socketNs) }
        let count = input.count
        if connection.turn != UInt16(truncatingIfNeeded: turn.number) {
            // A connection that used its whole share last turn gets a smaller one now. Short turns
            // for everyone matter more than throughput for one greedy client.
            var share = (requests: settings.turnRequestsMax, bytes: settings.turnBytesMax)
            if connection.isGreedy {
                share.requests /= ShardSettings.greedyDivisor
                share.bytes /= ShardSettings.greedyDivisor
            }
            connection.turn = UInt16(truncatingIfNeeded: turn.number)
            connection.turnRequests = max(1, share.requests)
            connection.turnBytes = max(1, share.bytes)
        }
        if case .unknown = connection.session, count > 0 {
            if let used = detectProtocolAndBeginSession(connection, input) { return used }
            if turn.isBusy, !isTenantUnknown(connection),
                postponeInputIfNeeded(input, of: connection, isFirst: true)
            {
                return 0
            }
        }
        let used =
            switch connection.session {
            case .http, .unknown: requestServer.consumeRequests(connection, input, on: &self)
            case .resp: commandServer!.consumeRequests(connection, input, on: &self)
            case .http2: requestServer.http2.consumeRequests(connection, input, on: &self)
            case .handler: 0
            }
        // A request may have installed the handler just now.
        guard connection.handlerID != nil else { return used }
        return used
            + HandlerInput.consumeRequests(
                connection, input.extracting(droppingFirst: used), on: &self)
    }

    /// Whether the connection's next request may begin. If it has to wait, it gets a later turn.
    @usableFromInline
    mutating func admitsRequest(from connection: Connection) -> Bool {
        guard mayServeNextRequest(connection) else { return false }
        if !connection.isGreedy, hasReplyCapacity(connection) {
            // The request would be refused if it needed a slot or a mailbox, so it waits instead.
            if replySlots.hasFreeSlots(.request), hasMailCapacity() { return true }
            mail.awaitsMailCapacity = true
        }
        makeRunnable(connection)
        return false
    }

    /// Whether it is too early to say whose turn the connection has to wait for. A handshake has a
    /// lane of its own, and each request of a proxy names its client.
    private mutating func isTenantUnknown(_ connection: Connection) -> Bool {
        switch connection.session {
        case .unknown: true
        case .http: connection.phase == .head && isFromTrustedProxy(connection)
        default: false
        }
    }

    /// The first bytes choose the protocol. Returns nil when it is chosen. Otherwise more bytes are
    /// needed or the client is refused, and the result is how many bytes were used.
    @inline(never)
    private mutating func detectProtocolAndBeginSession(_ connection: Connection, _ bytes: RawSpan)
        -> Int?
    {
        // 0x16 is the first byte of a TLS handshake, and of nothing else.
        if bytes[0] == 0x16, connection.layer == nil, transport.hasTLS {
            return beginTLS(connection, bytes)
        }
        if connection.layer == nil, transport.certificates?.isRequired == true {
            connection.markLackingTLS()
        }
        let speaksRESP = connection.listener == .resp
        let text = speaksRESP ? .inlineRESP : DetectedProtocol(bytes, transport.commandNames)
        switch text {
        case .undecided: return 0
        case .http: connection.session = .http
        case .http2: requestServer.beginHTTP2(for: connection, on: &self)
        case .resp, .inlineRESP:
            guard let commandServer else {
                close(connection)
                return bytes.count
            }
            let isBegun = commandServer.beginSession(
                of: connection, allowsInline: text == .inlineRESP, on: &self)
            guard isBegun else { return bytes.count }
        }
        return nil
    }

    mutating func updateSessionDeadline(of connection: Connection) {
        switch connection.session {
        case .http: requestServer.updateDeadline(of: connection, on: &self)
        case .resp: commandServer?.updateDeadline(of: connection, on: &self)
        case .http2: requestServer.http2.updateDeadline(of: connection, on: &self)
        case .handler(let id): updateHandlerDeadline(id, of: connection)
        case .unknown:
            // A TLS handshake has the same timeout as a request's head.
            guard isInHandshake(connection) else {
                return requestServer.updateDeadline(of: connection, on: &self)
            }
            if connection.deadlineMeaning != .head {
                setDeadline(connection, .head, after: settings.headerTimeoutMs)
            }
        }
    }

    /// The driver or TLS receives no more from a socket.
    mutating func handleSocketEnd(_ connection: Connection, result: Int32) {
        if result == 0, connection.state == .open, connection.holdsHandshake {
            return connection.holdEndBehindHandshake()
        }
        if handler(of: connection)?.inputDidEnd(of: connection, result: result, on: &self) == true {
            return
        }
        handlePeerEnd(connection, result: result)
    }

    mutating func deliverLoginReply(
        to connection: Connection, format: ReplyFormat, reply: LoginReply
    ) {
        switch connection.session {
        case .resp: commandServer?.loginDidComplete(reply, for: connection, on: &self)
        case .handler: handler(of: connection)?.loginDidComplete(reply, on: &self)
        default:
            requestServer.sendReply(
                to: connection, format: format, status: reply.status, extras: reply.extras,
                body: reply.body, on: &self)
        }
    }

    mutating func handleSessionTimeout(_ connection: Connection) {
        switch connection.session {
        case .http, .unknown: requestServer.handleTimeout(of: connection, on: &self)
        case .resp: commandServer?.handleTimeout(of: connection, on: &self)
        case .http2: requestServer.http2.handleTimeout(of: connection, on: &self)
        case .handler: handler(of: connection)?.handleTimeout(of: connection, on: &self)
        }
    }

    package mutating func drainSession(_ connection: Connection) {
        streamServer.deliverWaitingEvents(to: connection, on: &self)
        switch connection.session {
        case .http, .unknown: requestServer.drain(connection, on: &self)
        case .resp: commandServer?.drain(connection, on: &self)
        case .http2: requestServer.http2.drain(connection, on: &self)
        case .handler: handler(of: connection)?.drain(connection, on: &self)
        }
    }

    /// A load balancer chooses another node only for a new connection. So an HTTP/2 connection has
    /// to end with its stream.
    public mutating func drainParentSession(of connection: Connection) {
        if let parent = transport.parentConnection(of: connection) { drainSession(parent) }
    }

    mutating func closeSession(_ connection: Connection) {
        switch connection.session {
        case .http, .unknown: requestServer.close(connection, on: &self)
        case .resp: commandServer?.close(connection, on: &self)
        case .http2: requestServer.http2.close(connection, on: &self)
        case .handler(let id):
            // HTTP collects the pages of keys that a handler asks for.
            requestServer.close(connection, on: &self)
            removeHandler(id, from: connection)
        }
    }

    /// Closes a connection on which nothing is in progress. One that is busy ends after its reply.
    package mutating func closeIfIdle(_ connection: Connection) {
        let isIdle =
            connection.phase == .head && connection.input.count == 0 && connection.blockCount == 0
            && connection.pendingCount == 0
        if isIdle || connection.flags.contains(.awaitsLoading) { close(connection) }
    }

    /// Whether the connection sends commands, and has subscribed with one.
    @inline(never)
    package mutating func hasChannelSubscriptions(_ connection: Connection) -> Bool {
        (commandServer?.session(of: connection, in: states)?.subscriptionCount ?? 0) > 0
    }
}
