import Accounts
import Buffers
import Compression
public import HTTPAPI
public import Keyspace
import Monitoring
import Safety
public import ShardRuntime
import Storage
public import Wire

/// The table API for one key: turns a request into work for the key's shard, and its outcome into a
/// reply.
public enum KeyRoute {
    // MARK: Asking

    /// Answers a request for one key, or forwards it to the key's shard.
    static func routeKey(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ path: TablePath, on shard: inout Shard
    ) {
        var shape = request.addingCompression(to: shape)
        var work = unsafe TableWork(kind: .get, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        case .patch: work.kind = .patch
        default: work.kind = .delete
        }
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        if let caller = identify(request, on: &shard) {
            work.caller = caller
        } else {
            guard work.kind == .get else {
                return connection.replyError(
                    shape, .unauthorized, Authorization.tokenRefusal(request, on: &shard),
                    on: &shard)
            }
            if shard.shardCount > 1 {
                PlainReads.rememberCaller(Credential(), of: request, on: &shard)
            }
        }
        if shard.store.isInCluster, work.kind != .get { shape.insert(.withToken) }
        guard let consistency = request.consistency else {
            return connection.replyError(shape, .badRequest, .badConsistency, on: &shard)
        }
        work.consistency = consistency
        if let refusal = unsafe prepare(&work, request, on: &shard) {
            return connection.replyError(shape, refusal.status, refusal.message, on: &shard)
        }
        guard
            let table = shard.store.resolveTable(
                path.table, for: work.caller, writes: work.kind == .put)
        else {
            return unsafe work.kind == .put
                ? connection.replyOutcome(
                    shape, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
                : serve(work, inUnknown: path.table, connection, request, shape, on: &shard)
        }
        if !work.caller.isSignedIn, lacksValidToken(request, toRead: table, on: &shard) {
            return connection.replyError(
                shape, .unauthorized, Authorization.tokenRefusal(request, on: &shard), on: &shard)
        }
        // The fast path does not count requests, so it is off when `--rate` applies to all of them.
        if !shard.accounts.rates.countsAll {
            unsafe shard[.http].plainTable.store(
                path: request.rawPath, key: path.key.unsafeBuffer, table: table)
        }
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        unsafe address(&work, to: table, connection, request, on: &shard)
        work.isHead = shape.contains(.headOnly)

        let submitted = unsafe shard.submitWork(
            work, from: connection,
            ticket: { [shape] in $0.enqueuePendingReply(connection, format: shape, in: $1) }
        )
        unsafe replyUnlessPending(connection, shape, submitted, on: &shard)
    }

    /// A read with a refused token is anonymous. If that is not enough, the client should learn what
    /// is wrong with the token.
    @inline(always)
    static func lacksValidToken(
        _ request: borrowing Request, toRead table: TableNumber, on shard: inout Shard
    ) -> Bool {
        shard.store.readAccess(to: table, for: .nobody).reach == .nothing
            && Authorization.authenticate(of: request, on: &shard) != .nobody
    }

    /// Answers work on a record of a table that this node does not know, and that it won't create.
    @inline(never)
    static func serve(
        _ work: TableWork, inUnknown table: RawSpan, _ connection: Connection,
        _ request: borrowing Request, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        if unsafe pass(work, inUnknown: table, connection, request, shape, on: &shard) { return }
        guard
            shard.needsConsensus(table: nil, requested: work.consistency, isRead: work.kind == .get)
        else {
            return unsafe connection.replyOutcome(shape, .keyNotFound, on: &shard)
        }
        if unsafe shard.proposeWork(
            work, inUnknownTable: table.unsafeBuffer, for: connection, format: shape)
        {
            return
        }
        connection.replyError(shape, .serviceUnavailable, .tooBusy, on: &shard)
    }

    /// Other nodes may have records in a spread table that this node does not know. False: the table
    /// is not spread.
    @inline(never)
    private static func pass(
        _ work: TableWork, inUnknown table: RawSpan, _ connection: Connection,
        _ request: borrowing Request, _ shape: ReplyFormat, on shard: inout Shard
    ) -> Bool {
        guard shard.store.mapView != nil else { return false }
        let name = Array(table)
        guard shard.isTableSpread(named: name) else { return false }
        var work = unsafe work
        unsafe Authorization.addLocalRights(&work, connection, request, on: &shard)
        work.isHead = shape.contains(.headOnly)
        let submitted = unsafe shard.forwardWork(
            work, inUnknownTable: name, from: connection,
            ticket: { $0.enqueuePendingReply(connection, format: shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted, on: &shard)
        return true
    }

    /// Who sent the request. Nil: it has no valid credentials, so it may not write.
    public static func identify(_ request: borrowing Request, on shard: inout Shard) -> Caller? {
        switch Authorization.authenticate(of: request, on: &shard) {
        case .nobody, .invalid: return nil
        case let authentication:
            if request.method == .get {
                PlainReads.rememberCaller(
                    shard.credential(of: authentication), of: request, on: &shard)
            }
            if let met = shard.accounts.authenticator.takeNewOwner() {
                shard.storeOwnerName(id: met.id, name: met.name)
            }
            return authentication.caller
        }
    }

    /// Completes a request's work once its table is known: the hash, and a local sender's rights.
    @inline(always)
    static func address(
        _ work: inout TableWork, to table: TableNumber, _ connection: Connection,
        _ request: borrowing Request, on shard: inout Shard
    ) {
        unsafe work.setTable(table, hashing: shard.store.keyspace.hasher)
        unsafe Authorization.addLocalRights(&work, connection, request, on: &shard)
    }

    /// Checks the query and the body, which needs no record. Nil: both are valid.
    @inline(__always)
    private static func prepare(
        _ work: inout TableWork, _ request: borrowing Request, on shard: inout Shard
    ) -> (status: HTTPStatus, message: ErrorText)? {
        guard work.kind == .put || work.kind == .patch else {
            return unsafe request.queryItems.isEmpty
                ? nil : AppendRoute.preparePlace(&work, request)
        }
        return unsafe prepareWrite(&work, request, on: &shard)
    }

    @inline(__always)
    static func prepareWrite(
        _ work: inout TableWork, _ request: borrowing Request, on shard: inout Shard
    ) -> (status: HTTPStatus, message: ErrorText)? {
        if let type = request.value(of: .contentType),
            !Request.isJSON(type, orPatch: work.kind == .patch)
        {
            return (.unsupportedMediaType, .notSentAsJSON)
        }
        switch TTL.find(in: request.queryItems, request.span) {
        case .absent: break
        case .duration(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        if work.kind == .patch {
            unsafe work.value = request.body
        } else {
            switch BodyField.value.find(in: request.bodySpan) {
            case .found(let place):
                unsafe work.value = request.bodySpan.extracting(place).unsafeBuffer
            case .refused(let fault):
                return (.badRequest, BodyField.value.errorText(for: fault, in: request.bodySpan))
            }
        }
        let count = work.valueCount
        if count > shard.store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: shard.store.limits.valueBytesMax))
        }
        return nil
    }

    // MARK: Replies

    @unsafe @inline(always)
    static func replyUnlessPending(
        _ connection: Connection, _ shape: ReplyFormat, _ submitted: Submitted,
        on shard: inout Shard
    ) {
        switch submitted {
        case .done(let outcome): unsafe connection.replyOutcome(shape, outcome, on: &shard)
        case .pending: break
        case .busy: connection.replyError(shape, .serviceUnavailable, .tooBusy, on: &shard)
        }
    }

    /// Carries out work of the node's own, and sends its outcome as the reply to an HTTP request.
    /// It waits for no lease and no majority, so a client's key needs `submitOperation`.
    public static func submit(
        _ work: TableWork, replyingTo connection: Connection, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted, on: &shard)
    }

    /// Writes the header `X-Needletail-Token`. The token is the newest stamp of any shard on this
    /// node, so it covers the write. For a strong write it is the strong log's stamp, with origin
    /// 0.
    @inline(never)
    public static func writeToken(
        _ shape: ReplyFormat, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        let stamp =
            shard.peers.forwarding.replyToken
            ?? shard.newestWriteStamp(isStrong: shape.contains(.committed))
        HTTPReplyHead.writeField("X-Needletail-Token", decimal: stamp.rawValue, into: &writer)
    }

    /// Adds a long body, compressed if `beginAnswer` has said so.
    static func append(
        _ connection: Connection, _ long: SharedBytes, _ shape: ReplyFormat, _ extras: ReplyExtras,
        on shard: inout Shard
    ) -> Bool {
        guard extras.isCompressible, shape.coding != .identity else {
            return shard.appendOutput(connection, part: LongPart(long))
        }
        return shard.appendOutput(
            connection, part: LongPart(long, of: CompressedReply(shape.coding), endsReply: true))
    }

    @unsafe @_lifetime(immortal)
    static func beginAnswer(
        _ connection: Connection, _ shape: ReplyFormat, _ status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, _ extras: ReplyExtras, count: Int,
        on shard: inout Shard
    ) -> ByteWriter {
        var writer: ByteWriter
        let count = count &+ Int(extras.headLength)
        // Only a long body goes through the compressor, and a large log has a short description.
        let isCoded =
            extras.isCompressible && shape.coding != .identity && status == .ok
            && count > ReplyMemory.inlineBytesMax
        if let type = extras.valueType {
            writer = unsafe OwnRecordRoutes.beginValue(
                connection, shape, status, type: type, count: count, on: &shard)
        } else if status == .ok || status == .created, !isCoded,
            shape.isDisjoint(with: [.closes, .version10, .crossOrigin])
        {
            writer = unsafe shard.outputWriter(for: connection)
            shard.metrics.counters.replies2xx &+= 1
            if status == .ok {
                shard[.http].okHead.write(contentLength: count, into: &writer)
            } else {
                shard[.http].createdHead.write(contentLength: count, into: &writer)
            }
        } else {
            writer = unsafe connection.beginReply(shape, status, on: &shard)
            if status.allowsBody {
                HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
                HTTPReplyHead.writeFramingField(
                    isCoded ? .chunked : .length(UInt64(count)), into: &writer)
            }
            if isCoded {
                HTTPReplyHead.writeField("Content-Encoding", shape.coding.name, into: &writer)
            }
        }
        if extras.isCompressible {
            HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        }
        if let tag {
            HTTPReplyHead.writeFieldName("ETag", into: &writer)
            EntityTag.write(
                version: tag.version, stamp: tag.stamp,
                isCoded ? shape.coding : extras.heldCoding, into: &writer)
        }
        if extras.retryAfterS > 0 {
            HTTPReplyHead.writeField(
                "Retry-After", decimal: UInt64(extras.retryAfterS), into: &writer)
        }
        if shape.contains(.withToken) {
            writeToken(extras.isStrong ? shape.union(.committed) : shape, into: &writer, on: &shard)
        }
        if extras.quotaOwner != 0 {
            QuotaFields.writeQuota(of: extras.quotaOwner, into: &writer, on: &shard)
        }
        if extras.isReplayed {
            HTTPReplyHead.writeField("Idempotent-Replayed", "true", into: &writer)
        }
        if extras.noStore { HTTPReplyHead.writeField("Cache-Control", "no-store", into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        return writer
    }
}
