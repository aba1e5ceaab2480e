public import HTTPAPI
public import Identity
public import Keyspace
import Safety
import Storage
import Wire

/// `/v1/kv`: keys and raw values in the user's private space.
extension Shard {
    /// The user who sent the request. nil: the request is not authenticated, and the error reply
    /// has been sent.
    public mutating func tenant(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> (user: Identifier, caller: Caller)? {
        guard let caller = identify(request) else {
            replyError(connection, shape, .unauthorized, tokenRefusal(request))
            return nil
        }
        return (store.owners.identifier(of: caller.principal.rawValue), caller)
    }

    /// `/v1/kv/{key}`
    mutating func routeOwnKey(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        var work = unsafe TableWork(kind: .get, form: .value, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        default: work.kind = .delete
        }
        let shape = store.isInCluster && work.kind != .get ? shape.union(.withToken) : shape
        guard let (user, caller) = tenant(connection, request, shape) else { return }
        work.caller = caller
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        if let refusal = unsafe prepareValue(&work, request) {
            countUse(by: work.caller, isServed: false)
            return replyError(connection, shape, refusal.status, refusal.message)
        }
        guard let table = ownTable(of: user) else {
            return replyError(connection, shape, .insufficientStorage, .tooManyTables)
        }
        unsafe work.address(to: table, store.keyspace.hashing)
        work.isHead = shape.contains(.headOnly)
        let submitted = unsafe submit(
            work, from: connection, ticket: { $0.awaitAnswer(connection, shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted)
    }

    /// Checks the query, the size and the consistency, which needs no record. nil: all are valid.
    private mutating func prepareValue(
        _ work: inout TableWork, _ request: borrowing Request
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
        case .lasts(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        unsafe work.value = request.body
        let count = work.valueCount
        if count > store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: store.limits.valueBytesMax))
        }
        if let type = request.value(of: .contentType) {
            guard let number = store.contentTypes.number(of: type, for: work.caller) else {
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
    mutating func beginValue(
        _ connection: Connection, _ shape: ReplyShape, _ status: HTTPStatus, type: UInt16,
        count: Int
    ) -> ByteWriter {
        var writer = unsafe beginReply(connection, shape, status)
        HTTPReplyHead.begin("Content-Type", into: &writer)
        writer.write(store.contentTypes.text(type))
        HTTPReplyHead.field("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.field(
            "Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.framing(.length(UInt64(count)), into: &writer)
        return writer
    }

    /// `GET /v1/kv`: lists the user's keys.
    mutating func routeOwnKeys(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // The rate limiter recognises only a literal `/v1/`, so a percent-encoded one is refused.
        guard request.path.begins(with: "/v1/") else {
            return replyError(
                connection, shape, .notFound, "There is nothing at this path: try /v1/kv")
        }
        guard let (user, _) = tenant(connection, request, shape) else { return }
        guard let table = ownTable(of: user) else {
            return replyError(connection, shape, .insufficientStorage, .tooManyTables)
        }
        listTable(connection, request, shape, table, withRecords: false, isOwn: true)
    }
}
