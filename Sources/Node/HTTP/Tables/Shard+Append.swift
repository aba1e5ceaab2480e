import HTTPAPI
import Storage
import Keyspace
import Wire

/// `POST /{t}/append/{k}`, and where a reader of a log would begin.
extension Shard {
    // MARK: Asking

    @inline(never)
    mutating func routeAppend(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        var shape = shape
        var work = unsafe TableWork(kind: .append, table: 0, hash: 0, key: path.key)
        guard identify(request, &work) else {
            return replyError(line, shape, .unauthorized, tokenRefusal(request))
        }
        if store.isInCluster { shape.insert(.withToken) }
        let options: AppendOptions
        do throws(RequestRefusal) {
            options = try prepareAppend(&work, request)
        } catch {
            return replyError(line, shape, error.status, error.sentence)
        }
        guard let table = unsafe store.table(path.table, for: work.asker, writes: true) else {
            return unsafe replyOutcome(line, shape, store.tableRefusal(path.table, work.asker))
        }
        work.table = table
        work.hash = unsafe store.keyspace.hashing.hash(table, work.key)
        addLocalRights(&work, line, request)
        switch submit(work, options, from: line, ticket: { [shape] in $0.awaitAnswer(line, shape) })
        {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }

    private mutating func prepareAppend(
        _ work: inout TableWork, _ request: borrowing Request
    ) throws(RequestRefusal) -> AppendOptions {
        guard let consistency = request.consistency else { throw .bad(.badConsistency) }
        work.consistency = consistency
        work.needsSync = consistency == .strong
        if let refusal = prepareWrite(&work, request) {
            throw RequestRefusal(status: refusal.status, sentence: refusal.sentence)
        }
        guard var options = unsafe AppendOptions(request.queryItems, request.bytes.bytes) else {
            throw .bad(.badRetention)
        }
        unsafe work.ifMatch = unsafe request.field(.ifMatch)
        if let field = unsafe request.field(.ifNoneMatch) {
            guard unsafe field.bytes.equals("*") else {
                throw .bad("An append takes only If-None-Match: *")
            }
            options.isOnlyIfAbsent = true
        }
        return options
    }

    mutating func submit(
        _ work: TableWork, _ options: AppendOptions, from line: Line,
        ticket: (inout Shard) -> UInt64
    ) -> Submitted {
        unsafe withUnsafeBytes(of: options) { bytes in
            var work = work
            unsafe work.options = unsafe bytes
            return submit(work, from: line, ticket: ticket)
        }
    }

    /// A GET with a query asks for the offset of `from`.
    @inline(never)
    mutating func preparePlace(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, sentence: ErrorText)? {
        guard let text = unsafe LogFrom.text(in: request.queryItems, request.bytes) else {
            return nil
        }
        guard unsafe LogFrom(text) != nil else { return (.badRequest, .badFrom) }
        work.form = .place
        unsafe work.options = unsafe text
        return nil
    }

    // MARK: Doing

    /// The table's rules, the owner and `If-Match` are checked by now. `command` has the key, the
    /// writer's rights and the expiry.
    @inline(never)
    mutating func appendOutcome(
        _ work: TableWork, _ command: borrowing Command, _ record: Record?
    ) -> Outcome {
        let options = unsafe work.options?.loadUnaligned(as: AppendOptions.self) ?? AppendOptions()
        var write = LogWrite(command.key, by: command.principal, reach: command.reach)
        var retention = LogRetention()
        if let record {
            if options.isOnlyIfAbsent { return preconditionFailed(work, record) }
            guard record.kind == .log else { return Self.noLog }
            let log = Log(record)
            guard log.holdsJSON else {
                return .error(.conflict, "This log holds no JSON: append to it at /TABLE/log/KEY")
            }
            retention = log.retention
        }
        let type: StaticString = "application/json"
        unsafe write.contentType = unsafe UnsafeRawBufferPointer(
            start: type.utf8Start, count: type.utf8CodeUnitCount)
        write.retention = options.retention(replacing: retention)
        if work.ttlMs > 0 { write.expiry = command.expiry }
        let reply = store.writeLog(write, unsafe NewLogEntry(work.value))
        switch reply.status {
        case .done:
            return Outcome(status: .created, body: .offset(reply.end), position: reply.position)
        case .wrongKind: return Self.noLog
        case .closed: return .error(.conflict, "The log is closed: it takes no more entries")
        case .idTooSmall, .idsExhausted:
            return .error(.conflict, "The log has used the last id that Redis' streams have")
        case .missingPage: return Self.incompleteLog
        case .refused(let status): return outcome(refused: status)
        }
    }

    /// A record, and for a log also the offset at which a subscription with `from` would begin.
    @inline(never)
    mutating func place(_ work: TableWork, _ key: Key) -> Outcome {
        let stored = store.keyspace.get(key, at: turn.wallMs)
        if let refusal = readRefusal(work, stored) { return refusal }
        guard let record = stored else { return .keyNotFound }
        var found = Outcome.record(.ok, record)
        if store.commitPoint.mustDelay(record) { found.position = store.keyspace.position }
        guard record.kind == .log, let from = unsafe work.options.flatMap({ unsafe LogFrom($0) })
        else { return found }
        var cursor = store.seek(Log(record), from: from)
        if cursor.state == .gone || cursor.state == .ahead {
            cursor = store.seek(Log(record), from: .start)
        }
        guard cursor.state == .ready else { return Self.incompleteLog }
        found.body = .placed(record, cursor.offset)
        return found
    }

    private static var noLog: Outcome {
        .error(.conflict, "The key holds a value that is no log: delete it, or use another key")
    }

    private static var incompleteLog: Outcome {
        var outcome = Outcome.error(
            .serviceUnavailable, "A part of the log has not reached this node yet: try again")
        outcome.extras.retryAfterS = 1
        return outcome
    }
}

extension Store {
    mutating func seek(_ log: Log, from: LogFrom) -> LogCursor {
        switch from {
        case .start: seek(log, .start)
        case .end: seek(log, .end)
        case .last(let count): seek(log, .last(count))
        case .after(let offset): seek(log, .after(offset))
        }
    }
}
