import HTTPAPI
import Storage
import Identity
import Keyspace
import Wire

/// `/v1/kv`: keys and raw values in the user's private space.
///
/// A space is a table `default` that belongs to one user. It is an ordinary table with the rule
/// `owner`, so requests take the usual code path, and `Keyspace/Access` decides. No other route
/// names it, so a request can reach only its sender's space.
extension Shard {
    /// The space of a user. Identifiers are random, so their lower half is enough to distinguish
    /// users. Even after a collision, each user would see only their own records.
    static func space(of user: Identifier) -> Space {
        Space(rawValue: user.low == 0 ? ~0 : user.low)
    }

    /// The number of the user's private table, which is made if it is missing. nil: the node has
    /// too many.
    mutating func ownTable(of user: Identifier) -> TableNumber? {
        let space = Self.space(of: user)
        let name = unsafe UnsafeRawBufferPointer(
            start: TableName.defaultName.utf8Start, count: TableName.defaultName.utf8CodeUnitCount)
        if let known = unsafe store.tables.number(of: name, in: space) { return known }
        return unsafe store.registry.number(
            of: name, in: space, adding: true, updating: &store.tables)
    }

    /// The user who sent the request. nil: the request is not authenticated, and the error reply
    /// has been sent.
    mutating func tenant(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ work: inout TableWork
    ) -> Identifier? {
        guard identify(request, &work) else {
            replyError(line, shape, .unauthorized, tokenRefusal(request))
            return nil
        }
        return store.owners.identifier(of: work.asker.principal.rawValue)
    }

    /// `/v1/kv/{key}`
    mutating func routeOwnKey(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        var work = unsafe TableWork(kind: .get, form: .value, table: 0, hash: 0, key: path.key)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        default: work.kind = .delete
        }
        let shape = store.isInCluster && work.kind != .get ? shape.union(.withToken) : shape
        guard let user = tenant(line, request, shape, &work) else { return }
        unsafe work.ifMatch = unsafe request.field(.ifMatch)
        unsafe work.ifNoneMatch = unsafe request.field(.ifNoneMatch)
        if let refusal = prepareValue(&work, request) {
            countUse(by: work.asker, isServed: false)
            return replyError(line, shape, refusal.status, refusal.sentence)
        }
        guard let table = ownTable(of: user) else {
            return replyError(line, shape, .insufficientStorage, .tooManyTables)
        }
        work.table = table
        work.hash = unsafe store.keyspace.hashing.hash(table, work.key)
        work.isHead = shape.contains(.headOnly)
        switch submit(work, from: line, ticket: { $0.awaitAnswer(line, shape) }) {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }

    /// Checks the query, the size and the consistency, which needs no record. nil: all are valid.
    private mutating func prepareValue(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, sentence: ErrorText)? {
        guard let consistency = request.consistency else { return (.badRequest, .badConsistency) }
        work.consistency = consistency
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        if work.kind == .get {
            // The only parameter is `local`. A holder answers from its own copy.
            let all = unsafe request.bytes.bytes
            var items = request.queryItems
            while let item = items.next(in: all) {
                if !all.slice(item.value).equals("1") { return (.badRequest, "local is 1") }
                work.consistency = .eventual
            }
        }
        guard work.kind == .put else { return nil }
        switch unsafe TTL.find(in: request.queryItems, request.bytes.bytes) {
        case .absent: break
        case .lasts(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        unsafe work.value = unsafe request.body
        let count = unsafe work.value.count
        if count > store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: store.limits.valueBytesMax))
        }
        if let type = unsafe request.field(.contentType) {
            guard let number = unsafe store.contentTypes.number(of: type, for: work.asker) else {
                return (
                    .unsupportedMediaType,
                    "The content type is longer than 255 bytes, or is one too many: a user may add 256"
                )
            }
            work.contentType = number
        }
        return nil
    }

    /// Converts the outcome for a record to the reply format of `/v1/kv`.
    mutating func showValue(_ outcome: inout Outcome, of work: TableWork) {
        switch (work.kind, outcome.status) {
        case (.get, .ok):
            guard case .record(let record) = outcome.body else { break }
            outcome.body = .value(record)
            outcome.extras.valueType =
                record.kind == .bytes ? record.contentType : ContentTypes.json
        case (.delete, .notFound) where unsafe work.ifMatch != nil: break
        case (.put, .created), (.delete, .ok), (.delete, .notFound):
            outcome.status = .ok
            outcome.body = unsafe .stored(StoredText(key: work.key, node: settings.nodeAddress))
        default: break
        }
    }

    /// Writes the head of a reply whose body is user data. The data comes from our origin, so
    /// browsers must neither run it as one of our pages nor sniff its type.
    mutating func beginValue(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus, type: UInt16, count: Int
    ) -> ByteWriter {
        var writer = beginReply(line, shape, status)
        HTTPReplyHead.begin("Content-Type", into: &writer)
        unsafe writer.write(store.contentTypes.text(type))
        HTTPReplyHead.field("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.field(
            "Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.framing(.length(UInt64(count)), into: &writer)
        return writer
    }

    /// `GET /v1/kv`: lists the user's keys.
    mutating func routeOwnKeys(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // The rate limiter recognises only a literal `/v1/`, so a percent-encoded one is refused.
        guard request.path.begins(with: "/v1/") else {
            return replyError(line, shape, .notFound, "There is nothing at this path: try /v1/kv")
        }
        let nothing = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var work = unsafe TableWork(kind: .get, table: 0, hash: 0, key: nothing)
        guard let user = tenant(line, request, shape, &work) else { return }
        guard let table = ownTable(of: user) else {
            return replyError(line, shape, .insufficientStorage, .tooManyTables)
        }
        listTable(line, request, shape, table, withRecords: false, isOwn: true)
    }
}
