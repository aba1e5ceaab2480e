import Accounts
public import HTTPAPI
import Identity
import Keyspace
import Safety
public import ShardRuntime
import Storage
import Wire

/// `/v1/kv`: keys and raw values in the user's private space.
public enum PrivateSpaceRoutes {
    /// The user who sent the request. nil: the request is not authenticated, and the error reply
    /// has been sent.
    static func requireUser(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> (user: Identifier, caller: Caller)? {
        guard let caller = KeyRoute.authenticatedCaller(of: request, on: &shard) else {
            connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
            return nil
        }
        return (shard.store.owners.identifier(of: caller.principal.rawValue), caller)
    }

    /// Answers with the user's usage of `/v1`, in one of the forms for that.
    public static func serveUsage(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        form: TableWork.Form, on shard: inout Shard
    ) {
        guard
            let (user, caller) = requireUser(
                connection, request: request, format: format, on: &shard)
        else { return }
        if let database = shard.accounts.database {
            let owner = caller.principal.rawValue
            shard.trySubmitToDatabase(
                database, work: .showUsage(Shard.usageView(for: form), owner: owner), user: user,
                for: connection, format: format)
            return
        }
        let id = Array(user.text.utf8)
        unsafe shard.withWork(.get, form: form, as: .admin, in: ReservedTable.usage, key: id) {
            shard, work in
            unsafe KeyRoute.submit(work, replyingTo: connection, format, on: &shard)
        }
    }

    /// `/v1/kv/{key}`
    static func serveKey(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        var work = unsafe TableWork(kind: .get, form: .value, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        default: work.kind = .delete
        }
        let format =
            shard.store.isInCluster && work.kind != .get ? format.union(.withToken) : format
        guard
            let (user, caller) = requireUser(
                connection, request: request, format: format, on: &shard)
        else { return }
        work.caller = caller
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        if let refusal = unsafe prepareWork(&work, from: request, on: &shard) {
            shard.countUsage(by: work.caller, isServed: false)
            return connection.replyError(
                format, refusal.status, message: refusal.message, on: &shard)
        }
        guard let table = shard.privateTable(of: user) else {
            return connection.replyError(
                format, .insufficientStorage, message: .tooManyTables, on: &shard)
        }
        unsafe work.setTable(table, hashing: shard.store.keyspace.hasher)
        work.isHead = format.contains(.headOnly)
        let submitted = unsafe shard.submitWork(
            work, from: connection,
            ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe KeyRoute.replyUnlessPending(
            connection, format: format, submitted: submitted, on: &shard)
    }

    /// Checks the query, the size and the consistency, which needs no record. nil: all are valid.
    private static func prepareWork(
        _ work: inout TableWork, from request: borrowing Request, on shard: inout Shard
    ) -> (status: HTTPStatus, message: ErrorText)? {
        guard let consistency = request.consistency else { return (.badRequest, .badConsistency) }
        work.consistency = consistency
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        if work.kind == .get {
            // The only parameter is `local`. A replica answers from its own copy.
            let all = request.span
            var items = request.queryItems
            while let item = items.next(in: all) {
                if !all.slice(item.value).equals("1") { return (.badRequest, "local must be 1") }
                work.consistency = .eventual
            }
        }
        guard work.kind == .put else { return nil }
        switch TTL.find(in: request.queryItems, request.span) {
        case .absent: break
        case .duration(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        unsafe work.value = request.body
        let count = work.valueCount
        if count > shard.store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: shard.store.limits.valueBytesMax))
        }
        if let type = request.value(of: .contentType) {
            guard let number = shard.store.contentTypes.findOrAddNumber(of: type, for: work.caller)
            else {
                return (
                    .unsupportedMediaType,
                    "The content type is over 255 bytes, or you already use 256 content types"
                )
            }
            work.contentType = number
        }
        return nil
    }

    /// Writes the head of a reply whose body is user data. The data comes from our origin, so
    /// browsers must neither run it as one of our pages nor sniff its type.
    @unsafe @_lifetime(immortal)
    static func writeValueHead(
        _ connection: Connection, format: ReplyFormat, status: HTTPStatus, type: UInt16,
        count: Int, on shard: inout Shard
    ) -> ByteWriter {
        var writer = unsafe connection.beginReply(format, status, on: &shard)
        HTTPReplyHead.writeFieldName("Content-Type", into: &writer)
        writer.write(shard.store.contentTypes.text(of: type))
        HTTPReplyHead.writeField("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.writeField(
            "Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(count)), into: &writer)
        return writer
    }

    /// `GET /v1/kv`: lists the user's keys.
    static func serveKeyList(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        // The rate limiter recognises only a literal `/v1/`, so a percent-encoded one is refused.
        guard request.path.begins(with: "/v1/") else {
            return connection.replyError(
                format, .notFound, message: "There is nothing at this path: try /v1/kv", on: &shard)
        }
        guard let (user, _) = requireUser(connection, request: request, format: format, on: &shard)
        else { return }
        guard let table = shard.privateTable(of: user) else {
            return connection.replyError(
                format, .insufficientStorage, message: .tooManyTables, on: &shard)
        }
        TableRoutes.listTable(
            connection, request: request, format: format, table: table, withRecords: false,
            isPrivate: true, on: &shard)
    }
}
