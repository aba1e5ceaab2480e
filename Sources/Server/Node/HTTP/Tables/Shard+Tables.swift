import Accounts
public import Buffers
import Compression
public import HTTPAPI
public import Keyspace
import Monitoring
import Safety
import Storage
public import Wire

/// The table API for one key: turns a request into work for the key's shard, and its outcome into a
/// reply.
extension Shard {
    // MARK: Asking

    /// Answers a request for one key, or forwards it to the key's shard.
    mutating func routeKey(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        var shape = request.shapeOfLongReply(shape)
        var work = unsafe TableWork(kind: .get, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        case .patch: work.kind = .patch
        default: work.kind = .delete
        }
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        if let caller = identify(request) {
            work.caller = caller
        } else {
            guard work.kind == .get else {
                return replyError(connection, shape, .unauthorized, tokenRefusal(request))
            }
            if nodeState.shardCount > 1 { rememberCaller(Credential(), of: request) }
        }
        if store.isInCluster, work.kind != .get { shape.insert(.withToken) }
        guard let consistency = request.consistency else {
            return replyError(connection, shape, .badRequest, .badConsistency)
        }
        work.consistency = consistency
        if let refusal = unsafe prepare(&work, request) {
            return replyError(connection, shape, refusal.status, refusal.message)
        }
        guard
            let table = store.table(path.table, for: work.caller, writes: work.kind == .put)
        else {
            return unsafe work.kind == .put
                ? replyOutcome(connection, shape, tableRefusal(Array(path.table), work))
                : serve(work, inUnknown: path.table, connection, request, shape)
        }
        if !work.caller.isSignedIn, lacksValidToken(request, toRead: table) {
            return replyError(connection, shape, .unauthorized, tokenRefusal(request))
        }
        // The fast path does not count requests, so it is off when `--rate` applies to all of them.
        if !accounts.rates.countsAll {
            unsafe http.plainTable.remember(request.rawPath, key: path.key.unsafeBuffer, table)
        }
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        unsafe address(&work, to: table, connection, request)
        work.isHead = shape.contains(.headOnly)

        let submitted = unsafe submit(
            work, from: connection, ticket: { [shape] in $0.awaitAnswer(connection, shape, in: $1) }
        )
        unsafe replyUnlessPending(connection, shape, submitted)
    }

    /// A read with a refused token is anonymous. If that is not enough, the client should learn what
    /// is wrong with the token.
    @inline(always)
    mutating func lacksValidToken(_ request: borrowing Request, toRead table: TableNumber) -> Bool {
        store.reading(table, .nobody).reach == .nothing && authenticate(of: request) != .nobody
    }

    /// Answers work on a record of a table that this node does not know, and that it won't create.
    @inline(never)
    mutating func serve(
        _ work: TableWork, inUnknown table: RawSpan, _ connection: Connection,
        _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if unsafe pass(work, inUnknown: table, connection, request, shape) { return }
        guard needsAgreement(nil, work.consistency, isRead: work.kind == .get) else {
            return unsafe replyOutcome(connection, shape, .keyNotFound)
        }
        if unsafe propose(work, inUnknown: table.unsafeBuffer, connection, shape) { return }
        replyError(connection, shape, .serviceUnavailable, .tooBusy)
    }

    /// Other nodes may have records in a spread table that this node does not know. False: the table
    /// is not spread.
    @inline(never)
    private mutating func pass(
        _ work: TableWork, inUnknown table: RawSpan, _ connection: Connection,
        _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard store.mapView != nil else { return false }
        let name = Array(table)
        guard isSpread(named: name) else { return false }
        var work = unsafe work
        unsafe addLocalRights(&work, connection, request)
        work.isHead = shape.contains(.headOnly)
        let submitted = unsafe pass(
            work, inUnknown: name, from: connection,
            ticket: { $0.awaitAnswer(connection, shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted)
        return true
    }

    /// Who sent the request. Nil: it has no valid credentials, so it may not write.
    public mutating func identify(_ request: borrowing Request) -> Caller? {
        switch authenticate(of: request) {
        case .nobody, .invalid: return nil
        case let authentication:
            if request.method == .get {
                rememberCaller(credential(of: authentication), of: request)
            }
            if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
            return authentication.caller
        }
    }

    /// Completes a request's work once its table is known: the hash, and a local sender's rights.
    @inline(always)
    mutating func address(
        _ work: inout TableWork, to table: TableNumber, _ connection: Connection,
        _ request: borrowing Request
    ) {
        unsafe work.address(to: table, store.keyspace.hashing)
        unsafe addLocalRights(&work, connection, request)
    }

    /// Checks the query and the body, which needs no record. Nil: both are valid.
    @inline(__always)
    private mutating func prepare(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, message: ErrorText)? {
        guard work.kind == .put || work.kind == .patch else {
            return unsafe request.queryItems.isEmpty ? nil : preparePlace(&work, request)
        }
        return unsafe prepareWrite(&work, request)
    }

    @inline(__always)
    mutating func prepareWrite(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, message: ErrorText)? {
        if let type = request.value(of: .contentType),
            !Request.isJSON(type, orPatch: work.kind == .patch)
        {
            return (.unsupportedMediaType, .notSentAsJSON)
        }
        switch TTL.find(in: request.queryItems, request.span) {
        case .absent: break
        case .lasts(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        if work.kind == .patch {
            unsafe work.value = request.body
        } else {
            switch BodyMember.value.find(in: request.bodySpan) {
            case .found(let place):
                unsafe work.value = request.bodySpan.extracting(place).unsafeBuffer
            case .refused(let fault):
                return (.badRequest, BodyMember.value.message(fault, in: request.bodySpan))
            }
        }
        let count = work.valueCount
        if count > store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: store.limits.valueBytesMax))
        }
        return nil
    }

    // MARK: Replies

    @unsafe @inline(always)
    mutating func replyUnlessPending(
        _ connection: Connection, _ shape: ReplyShape, _ submitted: Submitted
    ) {
        switch submitted {
        case .done(let outcome): unsafe replyOutcome(connection, shape, outcome)
        case .pending: break
        case .busy: replyError(connection, shape, .serviceUnavailable, .tooBusy)
        }
    }

    /// Carries out work of the node's own, and sends its outcome as the reply to an HTTP request.
    /// It waits for no lease and no majority, so a client's key needs `submitOperation`.
    public mutating func submit(
        _ work: TableWork, replyingTo connection: Connection, _ shape: ReplyShape
    ) {
        let submitted = unsafe submit(work, ticket: { $0.awaitAnswer(connection, shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted)
    }

    /// Writes an outcome of this shard as a reply.
    @unsafe public mutating func replyOutcome(
        _ connection: Connection, _ shape: ReplyShape, _ outcome: Outcome
    ) {
        if outcome.position > 0 {
            connection.revealedTurn = turn.number
        }
        if outcome.status.isRefusal {
            unsafe reportRefusal(connection, outcome.status, outcome.error)
        }
        let count = unsafe outcome.bodyCount(store.owners)
        var writer = unsafe beginAnswer(
            connection, shape, outcome.status, tag: outcome.tag, outcome.extras, count: count)
        guard !shape.contains(.headOnly), count > 0 else { return commit(connection, writer) }
        if writer.hasRoom(count) {
            unsafe outcome.writeBody(store.owners, into: &writer)
            return commit(connection, writer)
        }
        commit(connection, writer)
        let isSent: Bool
        if let long = unsafe sharedText(outcome, count: count) {
            isSent = append(connection, long, shape, outcome.extras)
        } else {
            let body = unsafe outcome.copyBody(store.owners, count: count)
            isSent = append(connection, body.bytes)
        }
        if !isSent { close(connection) }
    }

    /// Writes a reply from another shard's answer. A long body is sent without a copy.
    @unsafe mutating func replyAnswer(
        _ connection: Connection, _ shape: ReplyShape, _ answer: WorkAnswer, _ long: SharedBytes?
    ) {
        if answer.status.isRefusal { unsafe reportRefusal(connection, answer.status, answer.error) }
        let writer = unsafe beginAnswer(
            connection, shape, answer.status, tag: answer.tag, answer.extras,
            count: answer.body.count)
        commit(connection, writer)
        if shape.contains(.headOnly) { return }
        let isSent =
            if let long {
                append(connection, long, shape, answer.extras)
            } else {
                unsafe append(connection, answer.body.bytes)
            }
        if !isSent { close(connection) }
    }

    /// Writes the header `X-Needletail-Token`. The token is the newest stamp of any shard on this
    /// node, so it covers the write. For a strong write it is the strong log's stamp, with origin
    /// 0.
    @inline(never)
    public mutating func writeToken(_ shape: ReplyShape, into writer: inout ByteWriter) {
        let stamp = peers.passing.replyToken ?? newestWriteStamp(isAgreed: shape.contains(.agreed))
        HTTPReplyHead.field("X-Needletail-Token", decimal: stamp.rawValue, into: &writer)
    }

    /// Adds a long body, compressed if `beginAnswer` has said so.
    private mutating func append(
        _ connection: Connection, _ long: SharedBytes, _ shape: ReplyShape, _ extras: AnswerExtras
    ) -> Bool {
        guard extras.isCompressible, shape.coding != .identity else {
            return append(connection, LongPart(long))
        }
        return append(connection, LongPart(long, of: CodedReply(shape.coding), endsReply: true))
    }

    /// Sends a complete reply of any length.
    public mutating func replyBody(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, _ extras: AnswerExtras,
        _ body: ReplyBody
    ) {
        if status.isRefusal { reportRefusal(connection, status, body.error) }
        let bytes = body.bytes
        let writer = unsafe beginAnswer(
            connection, shape, status, tag: nil, extras, count: bytes.count)
        commit(connection, writer)
        if shape.contains(.headOnly) { return }
        if !append(connection, bytes.bytes) { close(connection) }
    }

    /// Writes a reply whose text was put together here.
    public mutating func replyText(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, _ text: LongText
    ) {
        let writer = unsafe beginAnswer(
            connection, shape, status, tag: nil, .none, count: text.count)
        commit(connection, writer)
        if !shape.contains(.headOnly), !append(connection, text) { close(connection) }
    }

    @unsafe @_lifetime(immortal)
    private mutating func beginAnswer(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, _ extras: AnswerExtras, count: Int
    ) -> ByteWriter {
        var writer: ByteWriter
        let count = count &+ Int(extras.headLength)
        // Only a long body goes through the compressor, and a large log has a short description.
        let isCoded =
            extras.isCompressible && shape.coding != .identity && status == .ok
            && count > ReplyMemory.inlineBytesMax
        if let type = extras.valueType {
            writer = unsafe beginValue(connection, shape, status, type: type, count: count)
        } else if status == .ok || status == .created, !isCoded,
            shape.isDisjoint(with: [.closes, .version10, .crossOrigin])
        {
            writer = unsafe self.writer(connection)
            metrics.counters.answers2xx &+= 1
            if status == .ok {
                http.okHead.write(contentLength: count, into: &writer)
            } else {
                http.createdHead.write(contentLength: count, into: &writer)
            }
        } else {
            writer = unsafe beginReply(connection, shape, status)
            if status.allowsBody {
                HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
                HTTPReplyHead.framing(
                    isCoded ? .chunked : .length(UInt64(count)), into: &writer)
            }
            if isCoded {
                HTTPReplyHead.field("Content-Encoding", shape.coding.name, into: &writer)
            }
        }
        if extras.isCompressible { HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer) }
        if let tag {
            HTTPReplyHead.begin("ETag", into: &writer)
            EntityTag.write(
                version: tag.version, stamp: tag.stamp,
                isCoded ? shape.coding : extras.heldCoding, into: &writer)
        }
        if extras.retryAfterS > 0 {
            HTTPReplyHead.field(
                "Retry-After", decimal: UInt64(extras.retryAfterS), into: &writer)
        }
        if shape.contains(.withToken) {
            writeToken(extras.isAgreed ? shape.union(.agreed) : shape, into: &writer)
        }
        if extras.quotaOwner != 0 { writeQuota(of: extras.quotaOwner, into: &writer) }
        if extras.isReplayed { HTTPReplyHead.field("Idempotent-Replayed", "true", into: &writer) }
        if extras.noStore { HTTPReplyHead.field("Cache-Control", "no-store", into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        return writer
    }
}
