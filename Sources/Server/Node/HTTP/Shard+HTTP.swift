import Accounts
import Buffers
public import HTTPAPI
import Monitoring
import Safety
import Storage
public import Wire

/// The HTTP/1.1 session of a connection: parses a request, sends it to its route, and writes the
/// head of the reply.
extension Shard {
    /// Takes one request, with its body if that has arrived completely; otherwise only its head.
    /// Returns how many bytes were used, or 0 if more are needed.
    @inline(always)
    mutating func takeRequest(_ connection: Connection, _ raw: RawSpan) -> Int {
        let count = raw.count
        let bytes = unsafe raw.unsafeBuffer.baseAddress!.assumingMemoryBound(to: UInt8.self)
        // Only a parsed head tells whose turn a proxy's request has to wait for.
        if !turn.isBusy || !isProxied(connection) {
            let plain = unsafe answerPlainReads(connection, bytes, count: count)
            if plain > 0 { return plain }
            if unsafe Self.isOwnRead(bytes, count: count) {
                let own = unsafe answerPlainOwnReads(connection, bytes, count: count)
                if own > 0 { return own }
            }
        }

        if http.recallHead(raw, connection: connection.number, limits: settings.limits) {
            return takeHead(connection, raw)
        }
        switch HTTPRequestParser.parse(raw, limits: settings.limits, into: &http.head)
        {
        case .needMore: return 0
        case .violation(let violation):
            if violation == .bodyTooLarge, parsesAsUpload(connection, raw) {
                return takeLongUpload(connection, raw)
            }
            let isToHead = raw.begins(with: "HEAD ")
            refuseRequest(
                connection, violation.status, ErrorText(violation.message), toHead: isToHead,
                raw: raw)
            return count
        case .head:
            http.rememberHead(raw, connection: connection.number)
            return takeHead(connection, raw)
        }
    }

    /// Continues with a request whose head is parsed.
    private mutating func takeHead(_ connection: Connection, _ raw: RawSpan) -> Int {
        if mustWait(connection, raw) || awaitsSignature(connection, raw) { return 0 }
        if turn.isBusy, awaitsTurn(connection, raw) { return 0 }
        if store.isInCluster, awaitsWrite(connection, raw) { return 0 }
        connection.turnRequests &-= 1
        // The head is complete, so its deadline ends. The next head gets its own.
        if connection.deadlineMeaning == .head {
            connection.deadlineMeaning = .idle
        }
        if accounts.rates.countsAll || isOwnPath(raw),
            let refused = refuseOverRate(connection, raw)
        {
            return refused
        }
        let headCount = Int(http.head.headByteCount)
        switch http.head.body {
        case .none:
            unsafe answer(connection, http.request(raw))
            let left = connection.turnRequests
            if left & (Self.clockedRequests / 4 - 1) == 0 { watchShare(connection) }
            return headCount
        case .length(let length) where length <= UInt64(raw.count - headCount):
            let body = raw.extracting(headCount..<headCount + Int(length))
            unsafe answer(connection, http.request(raw, body: body))
            watchShare(connection)
            return headCount + Int(length)
        case .length, .chunked:
            beginBody(connection, raw)
            return headCount
        }
    }

    /// Kept apart, so that `takeRequest` stays small.
    @inline(never)
    private mutating func takeLongUpload(_ connection: Connection, _ raw: RawSpan) -> Int {
        takeHead(connection, raw)
    }

    /// Whether the request must wait until all earlier requests of the connection are answered. A
    /// list or a stream is produced while the client reads it, so it can't be kept as a finished
    /// reply.
    ///
    /// Mutating so that the shard is passed by address: see docs/internals/compiler-workarounds.md.
    private mutating func mustWait(_ connection: Connection, _ bytes: RawSpan) -> Bool {
        let defersReplies = connection.flags.contains(.defersReplies)
        guard defersReplies || isLoading else { return false }
        // A switch to another protocol has to wait, too.
        if defersReplies, http.head.isUpgrade { return true }
        guard http.head.method == .get || http.head.method == .head else {
            return false
        }
        let range = http.head.path
        let raw = bytes.slice(range)
        let path = TablePath.parse(raw, scratch: http.scratch)
        if path.kind == .subscribe || path.kind == .ownStream || raw.equals("/subscribe") {
            // While the node loads, other requests are refused. Browsers would not reconnect after
            // a refusal, so a request for a stream waits.
            if isLoading, !defersReplies, !acceptsNoMoreRequests {
                connection.flags.insert(.awaitsLoading)
            }
            return true
        }
        return defersReplies
            && (path.kind == .keys || path.kind == .store || path.kind == .ownKeys
                || path.kind == .log)
    }

    /// Answers one complete request.
    mutating func answer(_ connection: Connection, _ request: borrowing Request) {
        let shape = shape(connection, request)
        guard connection.flags.isDisjoint(with: [.refused, .needsTLS, .logsRefusals]) else {
            return answerUnusual(connection, request, shape)
        }
        route(connection, request, shape)
    }

    /// Lends a request that another node has forwarded as bytes. False: the head is malformed.
    public mutating func withRequest(
        _ head: [UInt8], body: [UInt8], _ use: (inout Shard, borrowing Request) -> Void
    ) -> Bool {
        guard
            case .head = HTTPRequestParser.parse(
                head.bytes, limits: settings.limits, into: &http.head)
        else { return false }
        let request = unsafe http.request(head.bytes, body: body.bytes)
        withExtendedLifetime((head, body)) { use(&self, request) }
        return true
    }

    @inline(never)
    private mutating func answerUnusual(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        beginNote(connection, request)
        defer { endNote(connection) }
        if connection.flags.isDisjoint(with: [.refused, .needsTLS]) {
            return route(connection, request, shape)
        }
        beginServing(connection)
        if !connection.flags.contains(.refused) {
            refuseInsecure(connection, request, shape)
        } else if asksForStream(request) {
            postponeStream(connection, shape, .serviceUnavailable, Self.noRoomForConnection)
        } else {
            replyFull(connection, shape)
        }
        endServing(connection, request)
    }

    private static var noRoomForConnection: ErrorText {
        "The node has reached --max-connections, or its HTTP/2 streams have filled --client-memory"
    }

    /// Refuses a connection that is over its `ConnectionLimit`, and closes it.
    public mutating func replyFull(_ connection: Connection, _ shape: ReplyShape) {
        connection.flags.insert(.closeAfterReply)
        var reply = unsafe beginReply(connection, shape.union(.closes), .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &reply)
        finishError(connection, shape, .serviceUnavailable, Self.noRoomForConnection, reply)
    }

    /// Answers with 503 if there is no memory for a copy of a body. Once the head of a reply is
    /// written, only closing the connection is left. True: the request is answered.
    public mutating func refuseBody(_ connection: Connection, _ shape: ReplyShape, bytes: Int)
        -> Bool
    {
        if shape.contains(.headOnly) || hasRoom(forCopyOf: bytes) { return false }
        var reply = unsafe beginReply(connection, shape, .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &reply)
        finishError(
            connection, shape, .serviceUnavailable, "Clients have filled --client-memory", reply)
        return true
    }

    /// What the reply needs to know about the request, and whether it is the connection's last one.
    @inline(__always)
    public mutating func shape(_ connection: Connection, _ request: borrowing Request) -> ReplyShape
    {
        var shape = request.shape { pageShape(connection, request) }
        if !request.keepAlive || acceptsNoMoreRequests || connection.flags.contains(.refused) {
            connection.flags.insert(.closeAfterReply)
            shape.insert(.closes)
        }
        return shape
    }

    @inline(never)
    private mutating func pageShape(_ connection: Connection, _ request: borrowing Request)
        -> ReplyShape
    {
        let origin = settings.origins.number(of: request.value(of: .origin))
        if origin == 0, !settings.origins.allowsAny { recordForeignOrigin(connection, request) }
        return ReplyShape(origin: origin)
    }

    mutating func asksForStream(_ request: borrowing Request) -> Bool {
        guard request.method == .get, request.opening == .none else { return false }
        if request.path.equals("/subscribe") { return true }
        let kind = TablePath.parse(request.path, scratch: http.scratch).kind
        return kind == .subscribe || kind == .ownStream
    }

    // MARK: Replies

    /// Sends a complete JSON reply with status 200. Head and body must fit `replyRoomBytes`.
    mutating func replyJSON(_ connection: Connection, _ shape: ReplyShape, _ body: RawSpan) {
        guard shape.isDisjoint(with: [.closes, .version10, .crossOrigin]) else {
            return reply(connection, shape, .ok, contentType: "application/json", body)
        }
        var writer = unsafe writer(connection)
        metrics.counters.answers2xx &+= 1
        http.okHead.write(contentLength: body.count, into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        commit(connection, writer)
    }

    /// Sends a complete reply. Head and body must fit `replyRoomBytes`.
    public mutating func reply(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus,
        contentType: StaticString, _ body: RawSpan
    ) {
        var writer = unsafe beginReply(connection, shape, status)
        HTTPReplyHead.field("Content-Type", contentType, into: &writer)
        HTTPReplyHead.framing(.length(UInt64(body.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        commit(connection, writer)
    }

    /// Sends a complete reply with an error as JSON.
    public mutating func replyError(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, _ message: ErrorText
    ) {
        let writer = unsafe beginReply(connection, shape, status)
        finishError(connection, shape, status, message, writer)
    }

    /// Writes the status line and the fields that every reply has. The caller adds its own.
    @unsafe @_lifetime(immortal)
    public mutating func beginReply(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus
    ) -> ByteWriter {
        metrics.counters.countAnswer(status)
        var writer = unsafe writer(connection)
        HTTPReplyHead.start(
            status, keepAlive: !shape.contains(.closes),
            minorVersion: shape.contains(.version10) ? 0 : 1, date: turn.date, into: &writer)
        if shape.contains(.crossOrigin) { allowOrigin(shape, into: &writer) }
        if status == .unauthorized {
            HTTPReplyHead.field("WWW-Authenticate", "Bearer", into: &writer)
        }
        return writer
    }

    /// Completes a reply that `beginReply` has begun, with an error as JSON.
    public mutating func finishError(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, _ message: ErrorText,
        _ begun: ByteWriter
    ) {
        if status.isRefusal { reportRefusal(connection, status, message) }
        var writer = begun
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.framing(.length(UInt64(message.bodyCount)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { message.write(into: &writer) }
        commit(connection, writer)
    }

    /// Replies to a request that can't be served, and closes the connection. A reply to HEAD never
    /// has a body, even if the request was malformed.
    public mutating func refuseRequest(
        _ connection: Connection, _ status: HTTPStatus, _ message: ErrorText, toHead: Bool = false
    ) {
        refuseRequest(connection, status, message, toHead: toHead, raw: nil)
    }

    /// `raw` begins with the request, for the log.
    @inline(never)
    mutating func refuseRequest(
        _ connection: Connection, _ status: HTTPStatus, _ message: ErrorText, toHead: Bool,
        raw: RawSpan?
    ) {
        let isNoted = beginNote(connection, unserved: raw)
        defer { if isNoted { endNote(connection) } }
        let head = unserved(connection, raw)
        var shape = ReplyShape(origin: settings.origins.number(inHead: head.bytes))
        shape.insert(.closes)
        let method = connection.arriving.map { http.arriving[$0].head.method }
        if toHead || method == .head {
            shape.insert(.headOnly)
        }
        var event = describe(connection)
        let note = RequestNote(requestLine: head.bytes)
        if note.path != "-" { event.request = "\(note.method) \(note.path)" }
        expectRefusal(of: event, on: connection)
        dropArriving(connection)
        connection.flags.insert(.closeAfterReply)
        replyError(connection, shape, status, message)
    }

    /// The bytes that begin with a request which is refused before it is routed.
    func unserved(_ connection: Connection, _ raw: RawSpan?) -> [UInt8] {
        if let id = connection.arriving { return http.arriving[id].copyHeadBytes() }
        if let raw { return Array(raw) }
        return connection.input.copyUnread()
    }

    /// Notes a request that is refused before it is routed. False: no note was needed.
    mutating func beginNote(_ connection: Connection, unserved raw: RawSpan?) -> Bool {
        guard logsRefusals, !metrics.notes.isOpen else { return false }
        let head = unserved(connection, raw)
        beginNote(RequestNote(requestLine: head.bytes), connection)
        return true
    }

    /// Allows pages of other origins to read the reply, as far as `--cors-origin` permits.
    private mutating func allowOrigin(_ shape: ReplyShape, into writer: inout ByteWriter) {
        settings.origins.allow(shape.origin, into: &writer)
        HTTPReplyHead.field(
            "Access-Control-Expose-Headers",
            "ETag, Idempotent-Replayed, Link, RateLimit-Limit, RateLimit-Remaining, RateLimit-Reset, Retry-After, X-Needletail-Token",
            into: &writer)
        guard store.limits.quota != nil else { return }
        writer.write(
            ", Quota-Keys-Limit, Quota-Keys-Remaining, Quota-Bytes-Limit, Quota-Bytes-Remaining")
    }

    /// Continues a reply that is produced while its client reads it, up to a few blocks ahead.
    mutating func produce(_ connection: Connection) {
        replyMemory.payer = payer(of: connection)
        if let listing = self.listing(of: connection) {
            return continueListing(connection, listing)
        }
        if case .filler = connection.stream { produceFiller(connection) }
        producer(of: connection)?.produce(for: connection, on: &self)
    }
}
