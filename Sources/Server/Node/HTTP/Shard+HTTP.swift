import Accounts
import Buffers
import HTTPAPI
import Monitoring
import Safety
import Storage
import Wire

/// The HTTP/1.1 session of a connection: parses a request, sends it to its route, and writes the
/// head of the reply.
extension Shard {
    /// Takes one request, with its body if that has arrived completely; otherwise only its head.
    /// Returns how many bytes were used, or 0 if more are needed.
    @inline(__always)
    mutating func takeRequest(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        let plain = unsafe answerPlainReads(line, bytes, count: count)
        if plain > 0 { return plain }
        if unsafe Self.isOwnRead(bytes, count: count) {
            let own = unsafe answerPlainOwnReads(line, bytes, count: count)
            if own > 0 { return own }
        }
        let raw = unsafe RawSpan(unsafeBuffer: .init(start: bytes, count: count))

        if http.recallHead(raw, connection: line.number, limits: settings.limits) {
            return takeHead(line, raw)
        }
        switch HTTPRequestParser.parse(
            raw, limits: settings.limits, into: &http.head)
        {
        case .needMore: return 0
        case .violation(let violation):
            if violation == .bodyTooLarge, parsesAsUpload(line, raw) {
                return takeLongUpload(line, raw)
            }
            let isToHead = raw.begins(with: "HEAD ")
            refuseRequest(
                line, violation.status, ErrorText(violation.message), toHead: isToHead, raw: raw)
            return count
        case .head:
            http.rememberHead(raw, connection: line.number)
            return takeHead(line, raw)
        }
    }

    /// Continues with a request whose head is parsed.
    private mutating func takeHead(_ line: Line, _ raw: RawSpan) -> Int {

        if mustWait(line, raw) || awaitsSignature(line, raw) { return 0 }
        if turn.isRestricted, mustWaitAfterSlowTurn(line, raw) { return 0 }
        if store.isInCluster, awaitsWrite(line, raw) { return 0 }
        line.turnRequests &-= 1
        // The head is complete, so its deadline ends. The next head gets its own.
        if line.deadlineMeaning == .head {
            line.deadlineMeaning = .idle
        }
        if accounts.rates.countsAll || isOwnPath(raw),
            let refused = refuseOverRate(line, raw)
        {
            return refused
        }
        let headCount = Int(http.head.headByteCount)
        switch http.head.body {
        case .none:
            unsafe answer(line, http.request(raw))
            let left = line.turnRequests
            if left & (Self.clockedRequests / 4 - 1) == 0 { watchShare(line) }
            return headCount
        case .length(let length) where length <= UInt64(raw.count - headCount):
            let body = raw.extracting(headCount..<headCount + Int(length))
            unsafe answer(line, http.request(raw, body: body))
            watchShare(line)
            return headCount + Int(length)
        case .length, .chunked:
            beginBody(line, raw)
            return headCount
        }
    }

    /// Kept apart, so that `takeRequest` stays small.
    @inline(never)
    private mutating func takeLongUpload(_ line: Line, _ raw: RawSpan) -> Int {
        takeHead(line, raw)
    }

    /// Whether the request must wait until all earlier requests of the connection are answered. A
    /// list or a stream is produced while the client reads it, so it can't be kept as a finished
    /// reply.
    ///
    /// Mutating so that the shard is passed by address: see docs/internals/compiler-workarounds.md.
    private mutating func mustWait(_ line: Line, _ bytes: RawSpan) -> Bool {
        let defersReplies = line.flags.contains(.defersReplies)
        guard defersReplies || isLoading else { return false }
        // A switch to another protocol has to wait, too.
        if defersReplies, http.head.isUpgrade { return true }
        guard http.head.method == .get || http.head.method == .head else {
            return false
        }
        let range = http.head.path
        let raw = bytes.slice(range)
        let path = TablePath.parse(
            raw, scratch: http.scratch)
        if path.kind == .subscribe || path.kind == .ownStream
            || raw.equals("/subscribe")
        {
            // While the node loads, other requests are refused. Browsers would not reconnect after
            // a refusal, so a request for a stream waits.
            if isLoading, !defersReplies, !acceptsNoMoreRequests {
                line.flags.insert(.awaitsLoading)
            }
            return true
        }
        return defersReplies
            && (path.kind == .keys || path.kind == .store || path.kind == .ownKeys
                || path.kind == .log)
    }

    /// Answers one complete request.
    mutating func answer(_ line: Line, _ request: borrowing Request) {
        let shape = shape(line, request)
        guard line.flags.isDisjoint(with: [.refused, .needsTLS, .logsRefusals]) else {
            return answerUnusual(line, request, shape)
        }
        route(line, request, shape)
    }

    @inline(never)
    private mutating func answerUnusual(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        beginNote(line, request)
        defer { endNote(line) }
        if line.flags.isDisjoint(with: [.refused, .needsTLS]) {
            return route(line, request, shape)
        }
        beginServing(line)
        if !line.flags.contains(.refused) {
            refuseInsecure(line, request, shape)
        } else if asksForStream(request) {
            postponeStream(line, shape, .serviceUnavailable, Self.noRoomForConnection)
        } else {
            replyFull(line, shape)
        }
        endServing(line, request)
    }

    private static var noRoomForConnection: ErrorText {
        "The node has reached --max-connections, or its HTTP/2 streams have filled --client-memory"
    }

    /// Refuses a connection that is over its `ConnectionLimit`, and closes it.
    mutating func replyFull(_ line: Line, _ shape: ReplyShape) {
        line.flags.insert(.closeAfterReply)
        var reply = unsafe beginReply(line, shape.union(.closes), .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &reply)
        finishError(line, shape, .serviceUnavailable, Self.noRoomForConnection, reply)
    }

    /// Answers with 503 if there is no memory for a copy of a body. Once the head of a reply is
    /// written, only closing the connection is left. True: the request is answered.
    mutating func refuseBody(_ line: Line, _ shape: ReplyShape, bytes: Int) -> Bool {
        if shape.contains(.headOnly) || hasRoom(forCopyOf: bytes) { return false }
        var reply = unsafe beginReply(line, shape, .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &reply)
        finishError(line, shape, .serviceUnavailable, "Clients have filled --client-memory", reply)
        return true
    }

    /// What the reply needs to know about the request, and whether it is the connection's last one.
    @inline(__always)
    mutating func shape(_ line: Line, _ request: borrowing Request) -> ReplyShape {
        var shape = request.shape { pageShape(line, request) }
        if !request.keepAlive || acceptsNoMoreRequests
            || line.flags.contains(.refused)
        {
            line.flags.insert(.closeAfterReply)
            shape.insert(.closes)
        }
        return shape
    }

    @inline(never)
    private mutating func pageShape(_ line: Line, _ request: borrowing Request) -> ReplyShape {
        let origin = settings.origins.number(of: request.value(of: .origin))
        if origin == 0, !settings.origins.allowsAny { recordForeignOrigin(line, request) }
        return ReplyShape(origin: origin)
    }

    mutating func asksForStream(_ request: borrowing Request) -> Bool {
        guard request.method == .get, request.opening == .none else { return false }
        if request.path.equals("/subscribe") { return true }
        let kind = TablePath.parse(
            request.path, scratch: http.scratch
        ).kind
        return kind == .subscribe || kind == .ownStream
    }

    // MARK: Replies

    /// Sends a complete JSON reply with status 200. Head and body must fit `replyRoomBytes`.
    mutating func replyJSON(
        _ line: Line, _ shape: ReplyShape, _ body: RawSpan
    ) {
        guard shape.isDisjoint(with: [.closes, .version10, .crossOrigin]) else {
            return reply(line, shape, .ok, contentType: "application/json", body)
        }
        var writer = unsafe writer(line)
        metrics.counters.answers2xx &+= 1
        http.okHead.write(contentLength: body.count, into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        commit(line, writer)
    }

    /// Sends a complete reply. Head and body must fit `replyRoomBytes`.
    mutating func reply(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus,
        contentType: StaticString, _ body: RawSpan
    ) {
        var writer = unsafe beginReply(line, shape, status)
        HTTPReplyHead.field("Content-Type", contentType, into: &writer)
        HTTPReplyHead.framing(.length(UInt64(body.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        commit(line, writer)
    }

    mutating func replyError(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus, _ message: ErrorText
    ) {
        let writer = unsafe beginReply(line, shape, status)
        finishError(line, shape, status, message, writer)
    }

    /// Writes the status line and the fields that every reply has. The caller adds its own.
    @unsafe @_lifetime(immortal)
    mutating func beginReply(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus
    ) -> ByteWriter {
        metrics.counters.countAnswer(status)
        var writer = unsafe writer(line)
        HTTPReplyHead.start(
            status, keepAlive: !shape.contains(.closes),
            minorVersion: shape.contains(.version10) ? 0 : 1, date: turn.date, into: &writer)
        if shape.contains(.crossOrigin) { allowOrigin(shape, into: &writer) }
        if status == .unauthorized {
            HTTPReplyHead.field("WWW-Authenticate", "Bearer", into: &writer)
        }
        return writer
    }

    mutating func finishError(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus, _ message: ErrorText,
        _ begun: ByteWriter
    ) {
        if status.isRefusal { reportRefusal(line, status, message) }
        var writer = begun
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.framing(.length(UInt64(message.bodyCount)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        if !shape.contains(.headOnly) { message.write(into: &writer) }
        commit(line, writer)
    }

    /// Replies to a request that can't be served, and closes the connection. A reply to HEAD never
    /// has a body, even if the request was malformed.
    mutating func refuseRequest(
        _ line: Line, _ status: HTTPStatus, _ message: ErrorText, toHead: Bool = false
    ) {
        refuseRequest(line, status, message, toHead: toHead, raw: nil)
    }

    /// `raw` begins with the request, for the log.
    mutating func refuseRequest(
        _ line: Line, _ status: HTTPStatus, _ message: ErrorText, toHead: Bool,
        raw: RawSpan?
    ) {
        let isNoted = beginNote(line, unserved: raw)
        defer { if isNoted { endNote(line) } }
        let head = unserved(line, raw)
        var shape = ReplyShape(origin: settings.origins.number(inHead: head.bytes))
        shape.insert(.closes)
        let method = line.arriving.map { http.arriving[$0].head.method }
        if toHead || method == .head {
            shape.insert(.headOnly)
        }
        var event = describe(line)
        let note = RequestNote(requestLine: head.bytes)
        if note.path != "-" { event.request = "\(note.method) \(note.path)" }
        expectRefusal(of: event, on: line)
        dropArriving(line)
        line.flags.insert(.closeAfterReply)
        guard hasReplyRoom(line) else { return close(line) }
        replyError(line, shape, status, message)
    }

    /// The bytes that begin with a request which is refused before it is routed.
    func unserved(_ line: Line, _ raw: RawSpan?) -> [UInt8] {
        if let id = line.arriving { return http.arriving[id].copyHeadBytes() }
        if let raw { return Array(raw) }
        let input = line.input
        let start = unsafe input.base?.advanced(by: Int(input.start))
        return unsafe Array(UnsafeRawBufferPointer(start: start, count: input.count))
    }

    /// Notes a request that is refused before it is routed. False: no note was needed.
    mutating func beginNote(_ line: Line, unserved raw: RawSpan?) -> Bool {
        guard logsRefusals, !metrics.notes.isOpen else { return false }
        let head = unserved(line, raw)
        beginNote(RequestNote(requestLine: head.bytes), line)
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
    mutating func produce(_ line: Line) {
        replyMemory.payer = payer(of: line)
        if let listing = http.listing(of: line) { return continueListing(line, listing) }
        if case .filler = line.stream { produceFiller(line) }
        if case .backup = line.stream { continueBackup(line) }
        if case .file = line.stream { continueFile(line) }
        if case .passed = line.stream { continuePassedLog(line) }
    }
}
