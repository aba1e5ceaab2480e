import HTTPAPI
import Machine
import Monitoring
import Replication
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Sends each request to its handler, after checking it against the `Route` table.
enum Router {
    static func route(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        // Load balancers poll `/health` constantly, and it accepts any query.
        if request.method == .get, request.path.equals("/health") {
            return replyHealth(connection, shape, on: &shard)
        }
        if request.method == .other {
            return connection.replyError(
                shape, .notImplemented,
                "The node supports GET, HEAD, PUT, POST, PATCH, DELETE and OPTIONS", on: &shard)
        }
        if request.target == .asterisk {
            return replyOptions(connection, request, shape, nil, on: &shard)
        }
        let start = Clock.cycleCount()
        if connection.flags.contains(.needsTenant) {
            Admission.findPayer(of: request, for: connection, on: &shard)
        }
        shard.beginTrackingRefusal(on: connection)
        routeByPath(connection, request, shape, on: &shard)
        RefusedRequests.endServing(connection, request, on: &shard)
        if shard.tookLong(sinceTicks: start) {
            charge(connection, request, since: start, on: &shard)
        }
    }

    @inline(__always)
    private static func replyHealth(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        if shard.store.isInCluster { return replyHealthInCluster(connection, shape, on: &shard) }
        unsafe connection.replyJSON(shape, shard[.http].healthBody.bytes, on: &shard)
    }

    @inline(never)
    private static func replyHealthInCluster(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        let queueSize = shard.peers.exchange.view.withLock { $0?.unstored ?? 0 }
        let body = Array(shard.nodeState.info.healthJSON(queueSize: queueSize).utf8)
        connection.replyJSON(shape, body.bytes, on: &shard)
    }

    @inline(__always)
    private static func routeByPath(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if let route = Route.matchFrequentPath(request.path) {
            return serveFixed(route, connection, request, shape, on: &shard)
        }
        if shard.settings.testRoutes, request.path.begins(with: "/_test/") {
            return TestRoutes.routeTest(connection, request, shape, on: &shard)
        }
        let path = TablePath.parse(request.path, scratch: shard.requestScratch)
        if shard.isLoading, path.kind != .none, request.method != .options {
            return connection.replyLoading(shape, on: &shard)
        }
        switch path.kind {
        case .key: serve(.record, connection, request, shape, path, on: &shard)
        case .keys: serve(.keys, connection, request, shape, path, on: &shard)
        case .store: serve(.records, connection, request, shape, path, on: &shard)
        case .count: serve(.count, connection, request, shape, path, on: &shard)
        case .table: serve(.table, connection, request, shape, path, on: &shard)
        case .root: serve(.home, connection, request, shape, path, on: &shard)
        case .subscribe:
            let route: Route = path.key.count > 0 ? .subscribeKey : .subscribeTable
            serve(route, connection, request, shape, path, on: &shard)
        case .subscribers: serve(.subscribers, connection, request, shape, path, on: &shard)
        case .append:
            serve(
                path.key.count > 0 ? .append : .batchAppend, connection, request, shape, path,
                on: &shard)
        case .entries: serve(.entries, connection, request, shape, path, on: &shard)
        case .log: serve(.log, connection, request, shape, path, on: &shard)
        case .privateRecord: serve(.privateRecord, connection, request, shape, path, on: &shard)
        case .publish: serve(.publish, connection, request, shape, path, on: &shard)
        case .privateKeys: serve(.privateKeys, connection, request, shape, path, on: &shard)
        case .privateStream:
            let route: Route = path.key.count > 0 ? .privateStream : .privateStreams
            serve(route, connection, request, shape, path, on: &shard)
        case .badTable: connection.replyError(shape, .badRequest, .badTable, on: &shard)
        case .badKey:
            connection.replyError(shape, .badRequest, "A key must be 1 to 1024 bytes", on: &shard)
        case .badEncoding:
            connection.refuseRequest(
                .badRequest, .badEscape, toHead: shape.contains(.headOnly), raw: request.span,
                on: &shard)
        case .none: routeNowhere(connection, request, shape, path, on: &shard)
        }
    }

    /// Serves a path without a table, unless it belongs to the listener of `--operations`.
    private static func serveFixed(
        _ route: Route, _ connection: Connection, _ request: borrowing Request,
        _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.settings.hasOperationsListener, !connection.flags.contains(.operations),
            route.isForOperators
        {
            return connection.replyError(
                shape, .notFound, "This path is served only at the address of --operations",
                on: &shard)
        }
        serve(route, connection, request, shape, on: &shard)
    }

    /// Calls the route's handler, if the route takes the method and the query.
    @inline(__always)
    private static func serve(
        _ route: Route, _ connection: Connection, _ request: borrowing Request,
        _ shape: ReplyFormat,
        _ path: TablePath = .none, on shard: inout Shard
    ) {
        guard let operation = route.row.operation(request.method) else {
            return request.method == .options
                ? replyOptions(connection, request, shape, route, on: &shard)
                : replyNotAllowed(connection, shape, route, on: &shard)
        }
        guard Authorization.takes(operation.parameters, connection, request, shape, on: &shard)
        else {
            return
        }
        if shard.turn.isRestricted {
            if UnfitNode.refuseAsUnfit(route, connection, request, shape, on: &shard) { return }
            if Admission.refuseForMemory(route, connection, request, shape, on: &shard) { return }
        }
        if case .admin = operation.access,
            !TableRoutes.isAdmin(connection, request, shape, on: &shard)
        {
            return
        }
        switch route {
        case .record: KeyRoute.routeKey(connection, request, shape, path, on: &shard)
        case .append: AppendRoute.routeAppend(connection, request, shape, path, on: &shard)
        case .batchAppend:
            BatchAppend.serve(request, table: path.table, to: connection, shape: shape, on: &shard)
        case .entries:
            EntryRoute.serve(request, at: path, to: connection, shape: shape, on: &shard)
        case .count: PrefixRoutes.routePrefix(connection, request, shape, path, on: &shard)
        case .keys, .records:
            let kind: ManyKeysRequest.Kind = route == .keys ? .read : .store
            if request.method == .post {
                ManyKeysRoutes.routeMany(
                    connection, request, shape, kind: kind, table: path.table, on: &shard)
            } else if request.method == .delete {
                PrefixRoutes.routePrefix(connection, request, shape, path, on: &shard)
            } else {
                TableRoutes.routeListing(
                    connection, request, shape, path, withRecords: route == .records, on: &shard)
            }
        case .table: TableRoutes.routeSettings(connection, request, shape, path, on: &shard)
        case .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
            SubscribeRoutes.routeSubscribe(connection, request, shape, path, on: &shard)
        case .privateRecord:
            OwnRecordRoutes.routeOwnKey(connection, request, shape, path, on: &shard)
        case .privateKeys: OwnRecordRoutes.routeOwnKeys(connection, request, shape, on: &shard)
        case .subscribe: SubscribeRoutes.routeSubscribe(connection, request, shape, nil, on: &shard)
        case .subscribers:
            SubscribeRoutes.routeSubscribers(connection, request, shape, path, on: &shard)
        case .publish: PublishRoute.routePublish(connection, request, shape, path, on: &shard)
        case .home where request.method == .post:
            let name = TableName.defaultName
            ManyKeysRoutes.routeMany(
                connection, request, shape, kind: .store, table: name.bytes, on: &shard)
        case .health: replyHealth(connection, shape, on: &shard)
        case .ready: replyReady(connection, shape, on: &shard)
        case .join: JoinRoute.routeJoin(connection, request, shape, on: &shard)
        default: serveByFeature(route, connection, request, shape, on: &shard)
        }
    }

    @inline(never)
    static func serveByFeature(
        _ route: Route, _ connection: Connection, _ request: borrowing Request,
        _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        guard let handler = shard[.routes].handlers[route] else {
            return connection.replyError(shape, .notFound, notInThisVersion, on: &shard)
        }
        handler(connection, request, shape, &shard)
    }

    private static func replyReady(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        if let reason = shard.nodeState.problemCheck.notReadyError {
            return connection.replyError(shape, .serviceUnavailable, reason, on: &shard)
        }
        if let trouble = diskTrouble(on: shard) {
            return connection.replyError(
                shape, .serviceUnavailable, ErrorText(trouble.message), on: &shard)
        }
        // Reads still work at the memory limit, so the node stays in service.
        let isFull = shard.store.shared.shardsAtMemoryLimit.load(ordering: .relaxed) > 0
        let body: StaticString =
            if !isFull {
                "{\"status\":\"ready\"}"
            } else if shard.store.limits.evicts {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: least recently used records are evicted\"}"
            } else {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: writes are refused\"}"
            }
        connection.replyJSON(shape, body.bytes, on: &shard)
    }

    /// The worst disk problem of all shards.
    private static func diskTrouble(on shard: borrowing Shard) -> DiskProblem? {
        var worst: UInt64 = 0
        for index in 0..<shard.shardCount {
            worst = max(worst, shard.nodeState.metrics[index].counters.diskTrouble)
        }
        return DiskProblem(rawValue: worst)
    }

    /// Handles a path that leads to no table. It may contain percent-encoding that it does not need.
    private static func routeNowhere(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ path: TablePath, on shard: inout Shard
    ) {
        if let route = Route.matchFixedPath(request.path) {
            return serveFixed(route, connection, request, shape, on: &shard)
        }
        if serveByPathHandler(connection, request, shape, on: &shard) { return }
        if shard[.routes].hasPage?(request.path) == true {
            return serve(.page, connection, request, shape, on: &shard)
        }
        if !PercentEncoding.isPlain(request.path, as: .path) {
            var writer = shard.requestScratch
            guard PercentEncoding.decode(request.path, as: .path, into: &writer) != nil else {
                return connection.refuseRequest(
                    .badRequest, .badEscape, toHead: shape.contains(.headOnly), raw: request.span,
                    on: &shard)
            }
            let decoded = writer.bytes()
            if let route = Route.matchFixedPath(decoded) {
                return serveFixed(route, connection, request, shape, on: &shard)
            }
        }
        if path.isReserved, request.method == .put {
            let name = ClientText(path.table)
            return connection.replyError(
                shape, .badRequest, "No table can be called \(name): the name is reserved",
                on: &shard)
        }
        if request.method == .options {
            return replyOptions(connection, request, shape, nil, on: &shard)
        }
        connection.replyError(shape, .notFound, nothingAt(request.path, path), on: &shard)
    }

    private static var notInThisVersion: ErrorText {
        "This version of the node has nothing at this path"
    }

    /// The text of a 404. It suggests the path with `/key/`, because leaving that out is the usual mistake.
    private static func nothingAt(_ path: RawSpan, _ parsed: TablePath) -> ErrorText {
        let parts = Array(path).dropFirst()
            .split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).map { Array($0) }
        let name = parts.first.map {
            TableName.validate($0.bytes)
        }
        if parsed.isReserved || name == .reserved {
            return notInThisVersion
        }
        guard parts.count == 2, name == .valid, !parts[1].isEmpty else {
            return "There is nothing at this path: a record is at /TABLE/key/KEY"
        }
        let texts = parts.map { ClientText($0.bytes) }
        return
            "There is nothing at this path: the record is at /\(part: texts[0])/key/\(part: texts[1])"
    }

    /// Whether a route takes the request's body. If not, the body is read and discarded.
    static func takesBody(_ head: HTTPRequestHead, _ bytes: RawSpan, on shard: borrowing Shard)
        -> Bool
    {
        guard head.method == .put || head.method == .post || head.method == .patch else {
            return false
        }
        let raw = bytes.slice(head.path)
        if shard.settings.testRoutes, raw.equals("/_test/echo") { return true }
        let path = TablePath.parse(raw, scratch: shard.requestScratch)
        if path.kind == .none,
            shard[.routes].pathHandlers.contains(where: { $0.takesBody(at: raw) })
        {
            return true
        }
        let route: Route? =
            switch path.kind {
            case .key: .record
            case .append: .append
            case .log: .log
            case .keys: .keys
            case .store: .records
            case .publish: .publish
            case .table: .table
            case .root: .home
            case .privateRecord: .privateRecord
            case .none: Route.matchFixedPath(raw)
            case .count, .entries, .subscribe, .subscribers, .privateKeys, .privateStream,
                .badTable,
                .badKey, .badEncoding:
                nil
            }
        return route?.row.operation(head.method).map { $0.body != .none } ?? false
    }

    // MARK: Methods

    private static var anyMethod: StaticString { "GET, HEAD, OPTIONS, PUT, POST, PATCH, DELETE" }

    /// Also answers a CORS preflight, which a browser sends before the real request. A path that is
    /// no route allows every method.
    private static func replyOptions(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ route: Route?, on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(shape, .noContent, on: &shard)
        writeAllow(route, into: &writer)
        if shape.contains(.crossOrigin), request.value(of: .accessControlRequestMethod) != nil {
            HTTPReplyHead.writeField("Access-Control-Allow-Methods", anyMethod, into: &writer)
            HTTPReplyHead.writeField(
                "Access-Control-Allow-Headers",
                "Authorization, Content-Type, Datastar-Request, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID, X-API-Key, X-Consistency, X-Needletail-Token",
                into: &writer)
            if route == .log {
                writer.write(", ")
                writer.write(DurableReply.requestFields)
            }
            HTTPReplyHead.writeField("Access-Control-Max-Age", "86400", into: &writer)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
    }

    private static func replyNotAllowed(
        _ connection: Connection, _ shape: ReplyFormat, _ route: Route, on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(shape, .methodNotAllowed, on: &shard)
        writeAllow(route, into: &writer)
        var message: ErrorText = "This path takes only "
        var isFirst = true
        route.row.forEachMethod {
            if !isFirst { message.appendLiteral(", ") }
            message.appendLiteral($0)
            isFirst = false
        }
        connection.finishError(shape, .methodNotAllowed, message, writer, on: &shard)
    }

    private static func writeAllow(_ route: Route?, into writer: inout ByteWriter) {
        guard let route else { return HTTPReplyHead.writeField("Allow", anyMethod, into: &writer) }
        HTTPReplyHead.writeFieldName("Allow", into: &writer)
        var isFirst = true
        route.row.forEachMethod {
            if !isFirst { writer.write(", ") }
            writer.write($0)
            isFirst = false
        }
    }

    @inline(never)
    static func charge(
        _ connection: Connection, _ request: borrowing Request, since start: UInt64,
        on shard: inout Shard
    ) {
        guard Clock.monotonicNs() &- shard.turn.startNs > shard.turnNsMax / 100 else { return }
        guard request.isHeadValid else { return }
        let sender = Authorization.caller(of: request, on: &shard)
        let client = shard.clientAddress(of: request, on: connection)
        let name =
            unsafe "\(request.method.name) " + LoggedRequest.printable(Array(request.rawPath))
        shard.chargeTime(to: sender, since: start, for: name, at: client)
        shard.endShareIfTimeIsUp(connection)
    }

    /// False: no feature has taken the request.
    static func serveByPathHandler(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        for handler in shard[.routes].pathHandlers
        where handler.serve(connection, request, shape, on: &shard) {
            return true
        }
        return false
    }

    /// Requests pass here, so a node without such handlers counts no reference.
    @inline(__always)
    static func isFromBackend(_ request: borrowing Request, on shard: inout Shard) -> Bool {
        !shard[.routes].pathHandlers.isEmpty && askIfFromBackend(request, on: &shard)
    }

    @inline(never)
    private static func askIfFromBackend(_ request: borrowing Request, on shard: inout Shard)
        -> Bool
    {
        shard[.routes].pathHandlers.contains { $0.isFromBackend(request, atMs: shard.turn.wallMs) }
    }
}
