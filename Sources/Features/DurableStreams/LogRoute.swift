import Accounts
import Buffers
import Cluster
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// From a request to a `DurableCall`, and from its reply to bytes.
enum LogRoute {
    /// Takes the connection over, because a `Call` would hold pipelined appends back, and a replica
    /// has none for a forwarded request.
    static func serve(_ httpCall: Call, request: borrowing Request, on shard: inout Shard) {
        guard let connection = httpCall.takeOver(on: &shard) else { return }
        let format = httpCall.format
        let path = TablePath.parse(request.path, scratch: shard.requestScratch)
        let call: DurableCall
        do throws(DurableReply) {
            let name = LogName(table: Array(path.table), key: Array(path.key))
            call = try makeCall(
                connection, request: request, format: format, name: name,
                credential: credential(connection, request, on: &shard), on: &shard)
        } catch {
            return sendReply(error, to: connection, format: format, on: &shard)
        }
        guard shard.store.mapView != nil,
            shard.isServedElsewhere(KeyName(call.name))
                || shard.mustWaitForOwnWrites(KeyName(call.name))
        else {
            return call.execute(request, on: &shard)
        }
        ForwardedLogRequest.forward(call, from: connection, body: request.bodySpan, on: &shard)
    }

    private static func credential(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    )
        -> Credential
    {
        let writes = request.method != .get && request.method != .head
        let scratch = shard.requestScratch
        let token = writes ? nil : request.parameter("access_token", scratch: scratch)
        return Authorization.credential(
            connection, request, accessToken: token.map { Array($0.utf8) }, on: &shard)
    }

    static func makeCall(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        name: LogName, credential: Credential, makesTable: Bool = true, on shard: inout Shard
    ) throws(DurableReply) -> DurableCall {
        let writes = request.method != .get && request.method != .head
        if writes, !credential.hasSignedIn {
            throw .error(.unauthorized, shard.accounts.tokenRefusal(request, in: shard.turn))
        }
        guard let consistency = request.consistency else { throw .badRequest(.badConsistency) }
        let call = DurableCall(
            name, request: try DurableRequest(request, table: name.table), credential: credential,
            consistency: consistency, connection: connection,
            format: writes && shard.store.isInCluster ? format.union(.withToken) : format)
        if request.method == .put || request.method == .post {
            guard let options = AppendOptions(request.queryItems, request.span) else {
                throw .badRequest(.badRetention)
            }
            call.retention = options
        }
        // In a cluster another node may know the table, and only the leader can tell about the log.
        if makesTable, request.method == .put || (writes && shard.store.isInCluster) {
            let caller = credential.caller(atMs: shard.turn.wallMs)
            let refusal =
                unsafe shard.store.resolveTable(name.table.bytes, for: caller, writes: true) == nil
                ? DurableReply(
                    copying: shard.store.tableCreationRefusal(name.table.bytes, caller: caller))
                : nil
            if let refusal { throw refusal }
        }
        if shard.store.mapView != nil { call.head = Array(request.headBytes) }
        if request.method == .put {
            call.location = request.url(isSecure: shard.transport.isSecure(connection))
            call.body = SharedBytes.make(
                request.bodySpan.count, countedIn: shard.clientMemory, for: call.tenant
            ) {
                $0.write(request.bodySpan)
            }
            guard call.body != nil else { throw .retryLater(ErrorText(Outcome.outOfClientMemory)) }
        }
        if call.request.live != .no {
            call.network = shard.clientNetwork(of: request, on: connection)
        }
        return call
    }

    /// `isEndless`: events follow the body, which has its own framing.
    static func sendReply(
        _ reply: DurableReply, body: SharedBytes? = nil, to connection: Connection,
        format: ReplyFormat, by caller: Caller = .nobody, isEndless: Bool = false,
        on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(format, reply.status, on: &shard)
        HTTPReplyHead.writeField("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.writeField(
            "Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.writeField("Cross-Origin-Resource-Policy", "same-origin", into: &writer)
        if format.contains(.crossOrigin) {
            HTTPReplyHead.writeField(
                "Access-Control-Expose-Headers", DurableReply.exposedFields, into: &writer)
        }
        if format.contains(.withToken) {
            KeyRoute.writeConsistencyToken(format, into: &writer, on: &shard)
        }
        if caller.isSignedIn, body == nil {
            QuotaFields.writeQuota(of: caller.principal.rawValue, into: &writer, on: &shard)
        }
        let errorBody = reply.error?.body ?? []
        if let error = reply.error {
            HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
            HTTPReplyHead.writeField("Cache-Control", "no-store", into: &writer)
            if reply.status.isRefusal {
                shard.reportRefusal(connection, status: reply.status, error: error)
            }
        }
        let hasBody = reply.status.allowsBody && !format.contains(.headOnly)
        if isEndless {
            if !format.contains(.version10) {
                HTTPReplyHead.writeFramingField(.chunked, into: &writer)
            }
        } else if hasBody {
            let count = body?.count ?? errorBody.count
            HTTPReplyHead.writeFramingField(.length(UInt64(count)), into: &writer)
        }
        shard.commitOutput(connection, from: writer)
        // `Location` can be longer than the buffer of a head.
        var rest = Array(reply.fields.utf8) + "\r\n\r\n".utf8 + (hasBody ? errorBody : [])
        // The body is counted already, and a copy outside the blocks might be refused.
        let copiedMax = shard.isShortOfBlocks ? 0 : ReplyMemory.inlineBytesMax
        let long = body.flatMap { hasBody && $0.count > copiedMax ? $0 : nil }
        if let body, hasBody, long == nil { rest.append(bytes: body.span) }
        let isSent = shard.appendOutput(connection, rest.bytes)
        if !isSent || long.map({ shard.appendOutput(connection, part: LongPart($0)) }) == false {
            shard.close(connection)
        }
    }

    // MARK: The replica

    static func acceptForwardedRequest(
        _ flow: Flow, firstMessage first: [UInt8], on shard: inout Shard
    ) {
        var outer = Unpacker(first)
        let target = outer.readKeyName()
        let writes = outer.readStamps()
        var unpacker = Unpacker(outer.readBytes())
        guard shard.servesKey(target), let name = LogName(stored: unpacker.readBytes()[...]),
            let caller = shard.unpackAuthor(from: &unpacker, for: flow),
            let connection = shard.admitHTTPProxiedSession(on: flow)
        else { return shard.refuseFlow(flow) }
        let endsAtMs = unpacker.read(Int64.self)
        let credential = Credential(
            caller: caller.forwarded(login: unpacker.read(UInt64.self)), endsAtMs: endsAtMs)
        let network = unpacker.read(UInt64.self)
        let location = unpacker.readOptional()
        let token = unpacker.readStamps().first
        let head = unpacker.readBytes()
        let step = ForkStep(rawValue: unpacker.read(UInt8.self))
        let bytes = unpacker.readBytes()
        let begin = { (shard: inout Shard, hasWrites: Bool) in
            guard flow.isOpen else { return }
            // The reservation is dropped at once. It shows that the first step will find a slot.
            let isServed =
                hasWrites && connection.isOpen && shard.servesKey(target)
                && shard.hasReplyCapacity(connection) && shard.reserveReplySlot() != nil
                && Requests.withRequest(head, body: step == nil ? bytes : [], on: &shard) {
                    shard, request in
                    let format = Requests.replyFormat(connection, request, on: &shard)
                    connection.closeAfterReply()
                    do throws(DurableReply) {
                        let call = try makeCall(
                            connection, request: request, format: format, name: name,
                            credential: credential, makesTable: step == nil, on: &shard)
                        call.network = network
                        call.location = location.map { String(decoding: $0, as: UTF8.self) }
                        guard let step else { return call.execute(request, on: &shard) }
                        let other = LogName(table: target.table, key: target.key)
                        call.serveForkStep(step, argument: bytes, at: other, to: flow, on: &shard)
                    } catch {
                        if step == nil {
                            sendReply(error, to: connection, format: format, on: &shard)
                        }
                    }
                }
            guard !isServed else { return shard.updateState(of: connection) }
            shard.refuseFlow(flow)
            shard.close(connection)
        }
        shard.afterReceivingWrites(writes) { shard, hasAll in
            hasAll ? shard.afterReceivingWrite(token: token, begin) : begin(&shard, false)
        }
    }
}
