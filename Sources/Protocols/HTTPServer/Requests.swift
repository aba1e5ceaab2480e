import Accounts
public import HTTPAPI
import Monitoring
import Safety
public import ShardRuntime
import Storage
import Wire

/// The HTTP/1.1 session of a connection: parses a request, sends it to its route, and writes the
/// head of the reply.
public enum Requests {
    /// Reads one request, with its body if that has arrived completely; otherwise only its head.
    /// Returns how many bytes were used, or 0 if more are needed.
    @inline(always)
    static func readRequest(_ connection: Connection, _ raw: RawSpan, on shard: inout Shard) -> Int
    {
        let count = raw.count
        let bytes = unsafe raw.unsafeBuffer.baseAddress!.assumingMemoryBound(to: UInt8.self)
        // Only a parsed head tells whose turn a proxy's request has to wait for.
        if !shard.turn.isBusy || !shard.isFromTrustedProxy(connection) {
            let plain = unsafe PlainReads.servePipelinedGets(
                connection, input: bytes, count: count, on: &shard)
            if plain > 0 { return plain }
            if unsafe PlainPrivateReads.keyOffsetOfGet(in: bytes, count: count) > 0 {
                let own = unsafe PlainPrivateReads.servePipelinedGets(
                    connection, input: bytes, count: count, on: &shard)
                if own > 0 { return own }
            }
        }

        if shard[.http].heads.recall(
            raw, connection: connection.number, limits: shard.settings.limits)
        {
            return handleParsedHead(connection, raw, on: &shard)
        }
        switch shard[.http].heads.parse(raw, limits: shard.settings.limits) {
        case .needMore: return 0
        case .violation(let violation):
            if violation == .bodyTooLarge, let used = readLongUpload(connection, raw, on: &shard) {
                return used
            }
            let isToHead = raw.begins(with: "HEAD ")
            connection.refuseRequest(
                violation.status, ErrorText(violation.message), toHead: isToHead, raw: raw,
                on: &shard)
            return count
        case .head:
            shard[.http].heads.remember(raw, connection: connection.number)
            return handleParsedHead(connection, raw, on: &shard)
        }
    }

    /// Continues with a request whose head is parsed.
    private static func handleParsedHead(
        _ connection: Connection, _ raw: RawSpan, on shard: inout Shard
    )
        -> Int
    {
        if mustWaitForEarlierReplies(connection, raw, on: &shard)
            || shard.accounts.signatures != nil
                && Admission.mustWaitForSignature(connection, raw, on: &shard)
        {
            return 0
        }
        if shard.turn.isBusy, Admission.mustWaitForTurn(connection, raw, on: &shard) { return 0 }
        if shard.store.isInCluster, Admission.mustWaitForRemoteWrite(connection, raw, on: &shard) {
            return 0
        }
        connection.countRequests(1)
        if shard.accounts.rates.countsAll
            || RateLimits.isPrivateSpacePath(shard[.http].heads.current.path, in: raw),
            let refused = RateLimits.refuseIfOverRate(connection, raw, on: &shard)
        {
            return refused
        }
        let headCount = Int(shard[.http].heads.current.headByteCount)
        switch shard[.http].heads.current.body {
        case .none:
            unsafe serveRequest(connection, shard[.http].heads.request(raw), on: &shard)
            if isClockDue(for: connection) { shard.endShareIfTimeIsUp(connection) }
            return headCount
        case .length(let length) where length <= UInt64(raw.count - headCount):
            let body = raw.extracting(headCount..<headCount + Int(length))
            unsafe serveRequest(connection, shard[.http].heads.request(raw, body: body), on: &shard)
            if length > shortBodyBytesMax || isClockDue(for: connection) {
                shard.endShareIfTimeIsUp(connection)
            }
            return headCount + Int(length)
        case .length, .chunked:
            RequestBodies.beginBody(connection, raw, on: &shard)
            return headCount
        }
    }

    /// A request with such a body is as cheap as one without. `Router` notices if it takes long.
    private static var shortBodyBytesMax: UInt64 { 1024 }

    @inline(__always)
    private static func isClockDue(for connection: Connection) -> Bool {
        connection.turnRequests & (Shard.clockedRequests / 4 - 1) == 0
    }

    /// Parses a head again whose body is too long for a record. nil: it is no upload.
    @inline(never)
    private static func readLongUpload(
        _ connection: Connection, _ raw: RawSpan, on shard: inout Shard
    ) -> Int? {
        let limits = shard.settings.limits.forUploads
        guard shard[.http].heads.parse(raw, limits: limits) == .head else { return nil }
        let request = unsafe shard[.http].heads.request(raw)
        guard shard[.routes].isUpload(request, on: connection) else { return nil }
        return handleParsedHead(connection, raw, on: &shard)
    }

    /// Whether the request must wait until all earlier requests of the connection are answered. A
    /// list or a stream is produced while the client reads it, so it can't be kept as a finished
    /// reply.
    private static func mustWaitForEarlierReplies(
        _ connection: Connection, _ bytes: RawSpan, on shard: inout Shard
    )
        -> Bool
    {
        let defersReplies = connection.flags.contains(.defersReplies)
        guard defersReplies || shard.isLoading else { return false }
        // A switch to another protocol has to wait, too.
        if defersReplies, shard[.http].heads.current.isUpgrade { return true }
        guard
            shard[.http].heads.current.method == .get || shard[.http].heads.current.method == .head
        else {
            return false
        }
        if isSubscription(bytes, on: &shard) {
            // While the node loads, it knows no rules and no revocations, and refuses other requests.
            // Browsers would not reconnect after a refusal, so a request for a stream waits.
            if shard.isLoading, !defersReplies, !shard.acceptsNoMoreRequests {
                connection.beginLoadingWait()
            }
            return true
        }
        let raw = bytes.slice(shard[.http].heads.current.path)
        let path = TablePath.parse(raw, scratch: shard.requestScratch)
        return defersReplies
            && (path.kind == .keys || path.kind == .store || path.kind == .privateKeys
                || path.kind == .log)
    }

    /// See `RequestServer.beginsSubscription`.
    static func beginsSubscription(_ input: RawSpan, on shard: inout Shard) -> Bool {
        input.begins(with: "GET ")
            && shard[.http].heads.parse(input, limits: shard.settings.limits) == .head
            && isSubscription(input, on: &shard)
    }

    /// Whether the head that was just parsed asks for a stream of events, or for a WebSocket.
    private static func isSubscription(_ bytes: RawSpan, on shard: inout Shard) -> Bool {
        if case .open = WebSocketHandshake.validate(shard[.http].heads.current, in: bytes) {
            return true
        }
        let raw = bytes.slice(shard[.http].heads.current.path)
        let kind = TablePath.parse(raw, scratch: shard.requestScratch).kind
        return kind == .subscribe || kind == .privateStream || raw.equals("/subscribe")
    }

    /// Answers one complete request.
    static func serveRequest(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) {
        let format = Self.replyFormat(connection, request, on: &shard)
        guard connection.flags.isDisjoint(with: [.refused, .needsTLS, .logsRefusals]) else {
            return logThenRouteOrRefuse(connection, request: request, format: format, on: &shard)
        }
        Router.route(connection, request: request, format: format, on: &shard)
    }

    /// Lends a request that another node has forwarded as bytes. False: the head is malformed.
    public static func withRequest(
        _ head: [UInt8], body: [UInt8], on shard: inout Shard,
        _ use: (inout Shard, borrowing Request) -> Void
    ) -> Bool {
        guard
            case .head = shard[.http].heads.parse(head.bytes, limits: shard.settings.limits)
        else { return false }
        let request = unsafe shard[.http].heads.request(head.bytes, body: body.bytes)
        withExtendedLifetime((head, body)) { use(&shard, request) }
        return true
    }

    @inline(never)
    private static func logThenRouteOrRefuse(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        beginLogEntry(connection, request, on: &shard)
        defer { shard.attachLoggedRequestToReply(on: connection) }
        if connection.flags.isDisjoint(with: [.refused, .needsTLS]) {
            return Router.route(connection, request: request, format: format, on: &shard)
        }
        shard.beginTrackingRefusal(on: connection)
        if !connection.flags.contains(.refused) {
            InsecureRequests.redirectOrRefuse(
                connection, request: request, format: format, on: &shard)
        } else if request.asksForStream(scratch: shard.requestScratch) {
            connection.refuseStreamForNow(format, .unavailable(noCapacityForConnection), on: &shard)
        } else {
            connection.refuseOverConnectionLimit(format, on: &shard)
        }
        RefusedRequests.endTrackingRefusal(connection, request, on: &shard)
    }

    static var noCapacityForConnection: ErrorText {
        "The node has reached --max-connections, or has no memory for more sockets or streams"
    }

    /// What the reply needs to know about the request, and whether it is the connection's last one.
    @inline(__always)
    public static func replyFormat(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) -> ReplyFormat {
        var format = request.replyFormat {
            RefusedRequests.crossOriginFormat(connection, request, on: &shard)
        }
        if !request.keepAlive || shard.acceptsNoMoreRequests || connection.flags.contains(.refused)
        {
            connection.closeAfterReply()
            format.insert(.closes)
        }
        return format
    }

    @inline(never)
    static func beginLogEntry(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) {
        guard shard.logsRefusals else { return }
        var entry = LoggedRequest()
        entry.method = "\(request.method.name)"
        entry.path = unsafe LoggedRequest.printable(Array(request.rawPath))
        entry.principal = shard.principalName(Authorization.caller(of: request, on: &shard))
        shard.rememberRequestForLog(entry, on: connection)
    }
}

extension Connection {
    /// Counts requests against the connection's share of the turn.
    @inline(always)
    func countRequests(_ count: Int32) {
        turnRequests &-= count
        // The head is complete, so its deadline ends. The next head gets its own.
        if deadlineMeaning == .head { deadlineMeaning = .idle }
    }
}
