import Accounts
import Buffers
import HTTPAPI
import Identity
import Keyspace
import Machine
import Safety
import Storage
import Wire

/// `/{t}/log/{k}`, the Durable Streams protocol: from a request to a call, and its PUT and POST.
extension Shard {
    @inline(never)
    mutating func routeLog(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        let call: DurableCall
        do throws(DurableReply) {
            let name = LogName(table: Array(path.table), key: Array(path.key))
            call = try admit(connection, request, shape, name, logCredential(connection, request))
        } catch {
            return send(error, on: connection, shape)
        }
        guard store.mapView != nil, isForeign(call.name) || awaitsOwnWrites(call.name) else {
            return carryOut(call, request)
        }
        passLog(call, connection, body: request.bodySpan)
    }

    mutating func carryOut(_ call: DurableCall, _ request: borrowing Request) {
        switch request.method {
        case .put: create(call)
        case .post: append(call, request.bodySpan)
        case .delete: delete(call)
        default:
            let isKnown = table(named: call.name) != nil
            guard !isKnown, needsAgreement(nil, call.consistency, isRead: true) else {
                return read(call)
            }
            // A strong write on another node may have just created the table.
            wait(call)
            let isWaiting = afterAgreement { shard, isAgreed in
                isAgreed
                    ? shard.read(call) : shard.finish(call, .later(ErrorText(Self.noMajority)))
            }
            if !isWaiting { finish(call, .later(.tooBusy)) }
        }
    }

    private mutating func logCredential(_ connection: Connection, _ request: borrowing Request)
        -> Credential
    {
        let writes = request.method != .get && request.method != .head
        let scratch = http.scratch
        let token = writes ? nil : request.parameter("access_token", scratch: scratch)
        return credential(connection, request, accessToken: token.map { Array($0.utf8) })
    }

    mutating func admit(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ name: LogName, _ credential: Credential, makesTable: Bool = true
    ) throws(DurableReply) -> DurableCall {
        let writes = request.method != .get && request.method != .head
        if writes, !credential.hasSignedIn {
            throw .error(.unauthorized, tokenRefusal(request))
        }
        guard let consistency = request.consistency else { throw .bad(.badConsistency) }
        let call = DurableCall(
            name, try DurableRequest(request, table: name.table), credential, consistency,
            connection, writes && store.isInCluster ? shape.union(.withToken) : shape)
        if request.method == .put || request.method == .post {
            guard let options = AppendOptions(request.queryItems, request.span) else {
                throw .bad(.badRetention)
            }
            call.retention = options
        }
        // In a cluster another node may know the table, and only the leader can tell about the log.
        if makesTable, request.method == .put || (writes && store.isInCluster) {
            let caller = credential.caller(atMs: turn.wallMs)
            let refusal =
                unsafe store.table(name.table.bytes, for: caller, writes: true) == nil
                ? DurableReply(store.tableRefusal(name.table.bytes, caller)) : nil
            if let refusal { throw refusal }
        }
        if store.mapView != nil { call.head = Array(request.headBytes) }
        if request.method == .put {
            call.location = request.url(isSecure: transport.isSecure(connection))
            call.body = SharedBytes.make(
                request.bodySpan.count, countedIn: clientMemory, for: replyMemory.payer
            ) {
                $0.write(request.bodySpan)
            }
            guard call.body != nil else { throw .later(ErrorText(Outcome.tooMuchHeld)) }
        }
        if call.request.live != .no {
            call.network = client(of: request, on: connection).network
        }
        return call
    }

    // MARK: PUT

    private enum Creation {
        case done(DurableReply)
        /// The name is free, and the fork can be made.
        case free
        /// A deleted log has the name.
        case taken
    }

    mutating func create(_ call: DurableCall, mayRelease: Bool = true) {
        guard let body = call.body else { return }
        unsafe step(call, at: call.name, writes: true, bytes: body.span) {
            (shard, work, key) throws(DurableReply) in
            try unsafe shard.create(call, work, key)
        } next: { (shard, creation: Creation) in
            switch creation {
            case .done(let reply): shard.finish(call, reply)
            case .free: shard.fork(call)
            case .taken:
                guard mayRelease else { return shard.finish(call, .deleted(.conflict)) }
                shard.release(call.name, call) { shard, _ in shard.create(call, mayRelease: false) }
            }
        }
    }

    private mutating func create(
        _ call: DurableCall, _ work: TableWork, _ key: Key
    ) throws(DurableReply) -> Creation {
        let request = call.request
        guard let record = try unsafe log(for: work, key) else {
            if request.fork != nil { return .free }
            let type = request.contentType ?? .bytes
            var write = unsafe logWrite(by: work, key)
            configure(&write, call, request.lifetime)
            let name = Array(type.text.utf8)
            let end = try unsafe name.span.withUnsafeBytes {
                text throws(DurableReply) in
                unsafe write.contentType = text
                return try unsafe change(
                    write, AppendRules.entries(in: work.value.bytes, type), of: work.value.bytes)
            }
            return .done(Self.created(call, type, end: end))
        }
        let log = unsafe Log(record)
        if unsafe log.durableStatus == .deleted { return .taken }
        // A fork inherits what its request leaves out.
        let isFork = request.fork != nil
        let lifetime = unsafe Self.lifetime(of: record)
        guard unsafe log.type == request.contentType ?? (isFork ? log.type : .bytes),
            lifetime == request.lifetime ?? (isFork ? lifetime : nil),
            unsafe log.isClosed == request.closes,
            unsafe log.note.elementsEqual(request.fork?.stored ?? [])
        else {
            throw .error(
                .conflict, "The log exists with another content type, lifetime, source or state")
        }
        let reply = unsafe DurableReply(.ok).with("Content-Type", log.type.text)
        return unsafe .done(reply.at(log.end, isClosed: log.isClosed))
    }

    /// Sets what a PUT asks for in the write that completes its log.
    func configure(
        _ write: inout LogWrite, _ call: DurableCall, _ lifetime: DurableRequest.Lifetime?
    ) {
        write.closes = call.request.closes
        write.retention = call.retention.retention(replacing: LogRetention())
        switch lifetime {
        case nil: write.expiry = .never
        case .sliding(let ms): write.idleMs = ms
        case .until(let ms): write.expiry = .at(max(ms, turn.wallMs + 1))
        }
    }

    static func created(_ call: DurableCall, _ type: MediaType, end: LogOffset) -> DurableReply {
        let reply = DurableReply(.created).with("Content-Type", type.text)
            .at(end, isClosed: call.request.closes)
        return call.location.map { reply.with("Location", $0) } ?? reply
    }

    static func lifetime(of record: Record) -> DurableRequest.Lifetime? {
        let idleMs = unsafe Log(record).idleMs
        return unsafe idleMs > 0
            ? .sliding(ms: idleMs) : record.expiresAt > 0 ? .until(ms: record.expiresAt) : nil
    }

    // MARK: POST

    private mutating func append(_ call: DurableCall, _ body: RawSpan) {
        // One step keeps its order among the connection's requests, unless only it is strong.
        call.pausesConnection = call.consistency == .strong
        unsafe step(call, at: call.name, writes: true, bytes: body) {
            (shard, work, key) throws(DurableReply) in
            try unsafe shard.append(call, work, key)
        } next: { (shard, reply: DurableReply) in
            shard.finish(call, reply)
        }
    }

    private mutating func append(
        _ call: DurableCall, _ work: TableWork, _ key: Key
    ) throws(DurableReply) -> DurableReply {
        let request = call.request
        let record = try unsafe livingLog(for: work, key)
        let log = unsafe Log(record)
        let hasBody = work.valueCount > 0
        let producerSide = request.producer.map { Array("producer ".utf8) + $0.id }
        let sequenceSide = request.sequence.map { _ in Array("sequence".utf8) }
        var rules = unsafe AppendRules(type: log.type, end: log.end, isClosed: log.isClosed)
        rules.ofProducer = producerSide.flatMap { unsafe lastAppend($0, of: record) }
        rules.sequenced = sequenceSide.flatMap { unsafe lastAppend($0, of: record) }
        if let reply = rules.replyInstead(of: request, hasBody: hasBody) { return reply }
        let places = try unsafe AppendRules.entries(in: work.value.bytes, log.type)
        if hasBody, places.isEmpty { throw .bad("The array to append is empty") }
        var write = unsafe logWrite(by: work, key)
        write.closes = request.closes
        write.retention = unsafe call.retention.retention(replacing: log.retention)

        let before = unsafe log.end
        let text = request.sequence ?? []
        var sides: [AppendNote] = []
        if let producerSide {
            let last = LastAppend(end: before, closes: request.closes, request.producer)
            sides.append((producerSide, last, isCharged: true))
        }
        if let sequenceSide {
            let last = LastAppend(end: before, closes: request.closes, nil, text: text)
            sides.append((sequenceSide, last, isCharged: false))
        }
        let end = try unsafe change(write, places, of: work.value.bytes, noting: sides)
        return AppendRules.reply(to: request, hasBody: hasBody, end: end)
    }
}
