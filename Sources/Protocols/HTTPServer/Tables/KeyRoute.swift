import Accounts
public import HTTPAPI
import Keyspace
import Safety
public import ShardRuntime
import Storage
public import Wire

/// The table API for one key: turns a request into work for the key's shard, and its outcome into a
/// reply.
public enum KeyRoute {

    /// Answers a request for one key, or forwards it to the key's shard.
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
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
        if let caller = Authorization.signedInCaller(of: request, on: &shard) {
            work.caller = caller
        } else {
            guard work.kind == .get else {
                throw shard.accounts.unauthorized(request, in: shard.turn)
            }
            if shard.shardCount > 1 {
                Authorization.cacheCaller(.nobody, of: request, on: &shard)
            }
        }
        if shard.store.isInCluster, work.kind != .get { format.insert(.withToken) }
        let consistency = try request.requireConsistency()
        work.consistency = consistency
        if work.kind == .put || work.kind == .patch {
            try unsafe work.takeValue(from: request, bytesMax: shard.store.limits.valueBytesMax)
        } else if !request.queryItems.isEmpty {
            try unsafe work.takeOffsetQuery(from: request)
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
            throw shard.accounts.unauthorized(request, in: shard.turn)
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
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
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
        // Other nodes may have records in a spread table that this node does not know.
        if shard.store.mapView != nil, case let name = Array(table),
            shard.isTableSpread(named: name)
        {
            var work = unsafe work
            Authorization.addLocalRights(
                to: &work.caller, for: connection, request: request, on: &shard)
            work.isHead = format.contains(.headOnly)
            let submitted = unsafe shard.forwardWork(
                work, inUnknownTable: name, from: connection,
                ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
            return unsafe connection.replyUnlessPending(format, submitted, on: &shard)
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

    /// Completes a request's work once its table is known: the hash, and a local sender's rights.
    @inline(always)
    static func bind(
        _ work: inout TableWork, to table: TableNumber, for connection: Connection,
        request: borrowing Request, on shard: inout Shard
    ) {
        unsafe work.setTable(table, hashing: shard.store.keyspace.hasher)
        Authorization.addLocalRights(
            to: &work.caller, for: connection, request: request, on: &shard)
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

}

extension TableWork {
    /// Checks the query and the body of a write, which needs no record.
    @inline(always)
    mutating func takeValue(from request: borrowing Request, bytesMax: Int) throws(RequestRefusal) {
        try request.requireJSON(orPatch: kind == .patch)
        ttlMs = try request.ttlMs()
        if kind == .patch {
            unsafe value = request.body
        } else {
            switch BodyField.value.find(in: request.bodySpan) {
            case .found(let range):
                unsafe value = UnsafeRawBufferPointer(rebasing: request.body[range])
            case .refused(let fault):
                throw .badRequest(BodyField.value.errorText(for: fault, in: request.bodySpan))
            }
        }
        try RequestRefusal.checkValue(count: valueCount, max: bytesMax)
    }

    /// A GET with a query asks for a log's offset of `from`, or for its count of `after`.
    @inline(never)
    fileprivate mutating func takeOffsetQuery(from request: borrowing Request)
        throws(RequestRefusal)
    {
        guard let text = try LogStart.rawParameter(in: request.queryItems, request.span) else {
            return
        }
        form = .position
        unsafe from = text.unsafeBuffer
    }
}
