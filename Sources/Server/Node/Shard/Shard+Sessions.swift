import Buffers
import HTTP2
import HTTPAPI
import Safety
import Wire

/// Detects a connection's protocol and dispatches to it. This is the only place that knows all
/// protocols.
extension Shard {
    /// Serves as many of the bytes as this turn allows and returns how many were used.
    ///
    /// A request is parsed only when there is room for its reply and the connection has not used up
    /// its share of the turn. So pipelined requests are answered in order, bounded, and fairly.
    mutating func serve(_ line: Line, _ input: RawSpan) -> Int {
        let count = input.count
        if line.turn != UInt16(truncatingIfNeeded: turn.number) {
            // A connection that used its whole share last turn gets a smaller one now. Short turns
            // for everyone matter more than throughput for one greedy client.
            let isGreedy = line.isGreedy
            let part = isGreedy ? ShardSettings.greedyPart : 1
            line.turn = UInt16(truncatingIfNeeded: turn.number)
            line.turnRequests = max(1, settings.turnRequestsMax / part)
            line.turnBytes = max(1, settings.turnBytesMax / part)
        }
        if case .unknown = line.session, count > 0 {
            if let used = beginSession(line, input) { return used }
        }
        if turn.isRestricted, mustWaitAfterSlowTurn(line) { return 0 }
        replyMemory.payer = payer(of: line)
        var used = 0
        while used < count, mayServe(line) {
            if line.turnRequests <= 0 || line.turnBytes <= 0 {
                makeRunnable(line)
                break
            }
            // Check both the output and the pending slots: the reply may come from another shard,
            // and earlier replies may wait for the disk.
            if !hasReplyRoom(line) || !mail.pending.hasFreeForRequest {
                makeRunnable(line)
                break
            }
            if !hasMailRoom() {
                mail.awaitsMailRoom = true
                makeRunnable(line)
                break
            }
            let rest =
                unsafe input.unsafeBuffer.baseAddress!.assumingMemoryBound(to: UInt8.self) + used
            let step: Int
            switch line.session {
            case .http, .unknown:
                step = unsafe HTTPConversation.receive(line, rest, count: count - used, in: &self)
            case .resp:
                step = unsafe RESPConversation.receive(line, rest, count: count - used, in: &self)
            case .webSocket:
                step = unsafe WebSocketConversation.receive(
                    line, rest, count: count - used, in: &self)
            case .http2:
                step = unsafe HTTP2Conversation.receive(line, rest, count: count - used, in: &self)
            case .ftp:
                step = unsafe FTPConversation.receive(line, rest, count: count - used, in: &self)
            }
            // Once a turn has worked on a long value, the clock is read after every request.
            if replyMemory.bytesMade > 0 { watchShare(line) }
            line.turnBytes &-= Int32(truncatingIfNeeded: step)
            used += step
            if step == 0 { break }
        }
        return used
    }

    /// The first bytes choose the protocol. Returns nil when it is chosen. Otherwise more bytes are
    /// needed or the client is refused, and the result is how many bytes were used.
    @inline(never)
    private mutating func beginSession(_ line: Line, _ bytes: RawSpan) -> Int? {
        // 0x16 is the first byte of a TLS handshake, and of nothing else.
        if bytes[0] == 0x16, line.layer == nil, transport.hasTLS {
            if !beginTLS(line, bytes) { close(line) }
            return bytes.count
        }
        if line.layer == nil, transport.certificates?.isRequired == true {
            line.flags.insert(.needsTLS)
        }
        let speaksRESP = line.flags.contains(.respListener)
        let text = speaksRESP ? .inlineRESP : FirstLine(bytes, resp.lookup)
        switch text {
        case .undecided: return 0
        case .http: line.session = .http
        case .http2:
            guard beginHTTP2(line) else {
                close(line)
                return bytes.count
            }
        case .resp, .inlineRESP:
            if !line.flags.isDisjoint(with: [.refused, .needsTLS]) {
                return refuseCommands(line, bytes.count)
            }
            line.session = .resp(makeSession(line, allowsInline: text == .inlineRESP))
        }
        return nil
    }

    mutating func rest(_ line: Line) {
        switch line.session {
        case .http: HTTPConversation.rest(line, in: &self)
        case .resp: RESPConversation.rest(line, in: &self)
        case .webSocket: WebSocketConversation.rest(line, in: &self)
        case .http2: HTTP2Conversation.rest(line, in: &self)
        case .ftp: FTPConversation.rest(line, in: &self)
        case .unknown:
            // A TLS handshake has the same timeout as a request's head.
            guard isInHandshake(line) else { return HTTPConversation.rest(line, in: &self) }
            if line.deadlineMeaning != .head {
                setDeadline(line, .head, after: settings.headerTimeoutMs)
            }
        }
    }

    /// The driver or TLS receives no more from a socket.
    mutating func socketEnded(_ line: Line, result: Int32) {
        if case .ftp = line.session, takeFTPEnd(line, result: result) { return }
        peerEnded(line, result: result)
    }

    mutating func loginAnswered(_ line: Line, _ shape: ReplyShape, _ reply: LoginReply) {
        switch line.session {
        case .resp: logInAnswered(line, reply)
        case .ftp: ftpLoginAnswered(line, reply)
        default: replyBody(line, shape, reply.status, reply.extras, reply.body)
        }
    }

    mutating func expireSession(_ line: Line) {
        switch line.session {
        case .http, .unknown: HTTPConversation.expire(line, in: &self)
        case .resp: RESPConversation.expire(line, in: &self)
        case .webSocket: WebSocketConversation.expire(line, in: &self)
        case .http2: HTTP2Conversation.expire(line, in: &self)
        case .ftp: FTPConversation.expire(line, in: &self)
        }
    }

    mutating func drainSession(_ line: Line) {
        deliverWaiting(to: line)
        switch line.session {
        case .http, .unknown: HTTPConversation.drain(line, in: &self)
        case .resp: RESPConversation.drain(line, in: &self)
        case .webSocket: WebSocketConversation.drain(line, in: &self)
        case .http2: HTTP2Conversation.drain(line, in: &self)
        case .ftp: FTPConversation.drain(line, in: &self)
        }
    }

    mutating func closeSession(_ line: Line) {
        switch line.session {
        case .http, .unknown: HTTPConversation.close(line, in: &self)
        case .resp: RESPConversation.close(line, in: &self)
        case .webSocket: WebSocketConversation.close(line, in: &self)
        case .http2: HTTP2Conversation.close(line, in: &self)
        case .ftp: FTPConversation.close(line, in: &self)
        }
    }

    /// Closes a connection on which nothing is in progress. One that is busy ends after its reply.
    mutating func closeIfIdle(_ line: Line) {
        let isIdle =
            line.phase == .head && line.input.count == 0 && line.blockCount == 0
            && line.pendingCount == 0
        if isIdle || line.flags.contains(.awaitsLoading) { close(line) }
    }
}
