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
    // MARK: Requests

    /// Answers a request for one key, or forwards it to the key's shard.
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        var format = request.addingCompression(to: format)
        var work = unsafe TableWork(kind: .get, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        case .patch: work.kind = .patch
        default: work.kind = .delete
        }
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        if let caller = authenticatedCaller(of: request, on: &shard) {
            work.caller = caller
        } else {
            guard work.kind == .get else {
                return connection.replyError(
                    format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                    on: &shard)
            }
            if shard.shardCount > 1 {
                Authorization.cacheAnonymousCaller(of: request, on: &shard)
            }
        }
        if shard.store.isInCluster, work.kind != .get { format.insert(.withToken) }
        guard let consistency = request.consistency else {
            return connection.replyError(format, .badRequest, message: .badConsistency, on: &shard)
        }
        work.consistency = consistency
        if let refusal = unsafe prepareWork(&work, from: request, on: &shard) {
            return connection.replyError(
                format, refusal.status, message: refusal.message, on: &shard)
        }
        guard
            let table = shard.store.resolveTable(
                path.table, for: work.caller, writes: work.kind == .put)
        else {
            return unsafe work.kind == .put
                ? connection.replyOutcome(
                    format, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
                : serve(
                    work, inUnknownTable: path.table, for: connection, request: request,
                    format: format, on: &shard)
        }
        if !work.caller.isSignedIn, lacksValidToken(request, toRead: table, on: &shard) {
            return connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
        }
        // The fast path does not count requests, so it is off when `--rate` applies to all of them.
        if !shard.accounts.rates.countsAll {
            unsafe shard[.http].tableCache.store(
                path: request.rawPath, key: path.key.unsafeBuffer, table: table)
        }
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        unsafe bind(&work, to: table, for: connection, request: request, on: &shard)
        work.isHead = format.contains(.headOnly)

        let submitted = unsafe shard.submitWork(
            work, from: connection,
            ticket: { [format] in $0.enqueuePendingReply(connection, format: format, in: $1) }
        )
        unsafe replyUnlessPending(connection, format: format, submitted: submitted, on: &shard)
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
        _ work: TableWork, inUnknownTable table: RawSpan, for connection: Connection,
        request: borrowing Request, format: ReplyFormat, on shard: inout Shard
    ) {
        if unsafe forwardIfSpread(
            work, inUnknownTable: table, for: connection, request: request, format: format,
            on: &shard)
        {
            return
        }
        if work.kind.failsWithoutRecord, let refusal = shard.refusalOfBlindDeletion {
            return unsafe connection.replyOutcome(format, refusal, on: &shard)
        }
        guard
            shard.needsConsensus(table: nil, requested: work.consistency, isRead: work.kind == .get)
        else {
            return unsafe connection.replyOutcome(format, .keyNotFound, on: &shard)
        }
        if unsafe shard.proposeWork(
            work, inUnknownTable: table.unsafeBuffer, for: connection, format: format)
        {
            return
        }
        connection.replyError(format, .serviceUnavailable, message: .tooBusy, on: &shard)
    }

    /// Other nodes may have records in a spread table that this node does not know. False: the table
    /// is not spread.
    @inline(never)
    private static func forwardIfSpread(
        _ work: TableWork, inUnknownTable table: RawSpan, for connection: Connection,
        request: borrowing Request, format: ReplyFormat, on shard: inout Shard
    ) -> Bool {
        guard shard.store.mapView != nil else { return false }
        let name = Array(table)
        guard shard.isTableSpread(named: name) else { return false }
        var work = unsafe work
        unsafe Authorization.addLocalRights(
            to: &work, for: connection, request: request, on: &shard)
        work.isHead = format.contains(.headOnly)
        let submitted = unsafe shard.forwardWork(
            work, inUnknownTable: name, from: connection,
            ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe replyUnlessPending(connection, format: format, submitted: submitted, on: &shard)
        return true
    }

    /// Who sent the request. Nil: it has no valid credentials, so it may not write.
    @inline(__always)
    public static func authenticatedCaller(of request: borrowing Request, on shard: inout Shard)
        -> Caller?
    {
        if let section = request.section,
            let known = Authorization.cachedCaller(of: section, on: &shard), known.isSignedIn
        {
            return known
        }
        return Authorization.authenticateAndCache(request, on: &shard)
    }

    /// Completes a request's work once its table is known: the hash, and a local sender's rights.
    @inline(always)
    static func bind(
        _ work: inout TableWork, to table: TableNumber, for connection: Connection,
        request: borrowing Request, on shard: inout Shard
    ) {
        unsafe work.setTable(table, hashing: shard.store.keyspace.hasher)
        unsafe Authorization.addLocalRights(
            to: &work, for: connection, request: request, on: &shard)
    }

    /// Checks the query and the body, which needs no record. Nil: both are valid.
    @inline(always)
    private static func prepareWork(
        _ work: inout TableWork, from request: borrowing Request, on shard: inout Shard
    ) -> (status: HTTPStatus, message: ErrorText)? {
        guard work.kind == .put || work.kind == .patch else {
            return unsafe request.queryItems.isEmpty
                ? nil : AppendRoute.prepareOffsetQuery(&work, request)
        }
        return unsafe prepareWrite(&work, from: request, on: &shard)
    }

    @inline(always)
    static func prepareWrite(
        _ work: inout TableWork, from request: borrowing Request, on shard: inout Shard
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
            case .found(let range):
                unsafe work.value = UnsafeRawBufferPointer(rebasing: request.body[range])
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
        _ connection: Connection, format: ReplyFormat, submitted: Submitted, on shard: inout Shard
    ) {
        switch submitted {
        case .done(let outcome): unsafe connection.replyOutcome(format, outcome, on: &shard)
        case .pending: break
        case .busy:
            connection.replyError(format, .serviceUnavailable, message: .tooBusy, on: &shard)
        }
    }

    /// Executes work of the node's own, and sends its outcome as the reply to an HTTP request.
    /// It waits for no lease and no majority, so a client's key needs a `KeyOperation`.
    static func submit(
        _ work: TableWork, replyingTo connection: Connection, _ format: ReplyFormat,
        on shard: inout Shard
    ) {
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe replyUnlessPending(connection, format: format, submitted: submitted, on: &shard)
    }

    /// Writes the header `X-Needletail-Token`. The token is the newest stamp of any shard on this
    /// node, so it covers the write. For a strong write it is the strong log's stamp, with origin
    /// 0.
    @inline(never)
    public static func writeConsistencyToken(
        _ format: ReplyFormat, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        let stamp =
            shard.peers.forwarding.replyToken
            ?? shard.newestWriteStamp(isStrong: format.contains(.committed))
        HTTPReplyHead.writeField("X-Needletail-Token", decimal: stamp.rawValue, into: &writer)
    }

    /// Adds a long body, compressed if `writeReplyHead` has said so.
    static func appendLongBody(
        _ connection: Connection, body long: SharedBytes, format: ReplyFormat, extras: ReplyExtras,
        on shard: inout Shard
    ) -> Bool {
        guard extras.isCompressible, format.coding != .identity else {
            return shard.appendOutput(connection, part: LongPart(long))
        }
        return shard.appendOutput(
            connection, part: LongPart(long, of: CompressedReply(format.coding), endsReply: true))
    }

    @unsafe @inline(always) @_lifetime(immortal)
    static func writeReplyHead(
        _ connection: Connection, format: ReplyFormat, status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, extras: ReplyExtras, count: Int,
        on shard: inout Shard
    ) -> ByteWriter {
        var writer: ByteWriter
        let count = count &+ Int(extras.headLength)
        // Only a long body goes through the compressor, and a large log has a short description.
        let isCompressed =
            extras.isCompressible && format.coding != .identity && status == .ok
            && count > ReplyMemory.inlineBytesMax
        if let type = extras.valueType {
            writer = unsafe PrivateSpaceRoutes.writeValueHead(
                connection, format: format, status: status, type: type, count: count, on: &shard)
        } else if status == .ok || status == .created, !isCompressed,
            format.isDisjoint(with: [.closes, .version10, .crossOrigin])
        {
            writer = unsafe shard.outputWriter(for: connection)
            shard.metrics.counters.replies2xx &+= 1
            if status == .ok {
                shard[.http].okHead.write(contentLength: count, into: &writer)
            } else {
                shard[.http].createdHead.write(contentLength: count, into: &writer)
            }
        } else {
            writer = unsafe connection.beginReply(format, status, on: &shard)
            if status.allowsBody {
                HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
                HTTPReplyHead.writeFramingField(
                    isCompressed ? .chunked : .length(UInt64(count)), into: &writer)
            }
            if isCompressed {
                HTTPReplyHead.writeField("Content-Encoding", format.coding.name, into: &writer)
            }
        }
        if extras.isCompressible {
            HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        }
        if let tag {
            HTTPReplyHead.writeFieldName("ETag", into: &writer)
            EntityTag.write(
                version: tag.version, stamp: tag.stamp,
                isCompressed ? format.coding : extras.heldCoding, into: &writer)
        }
        if extras.retryAfterS > 0 {
            HTTPReplyHead.writeField(
                "Retry-After", decimal: UInt64(extras.retryAfterS), into: &writer)
        }
        if format.contains(.withToken) {
            writeConsistencyToken(
                extras.isStrong ? format.union(.committed) : format, into: &writer, on: &shard)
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
