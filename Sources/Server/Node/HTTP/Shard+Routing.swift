import HTTPAPI
import Machine
import Monitoring
import Replication
import Safety
import Storage
import Keyspace
import Synchronization
import Wire

/// Sends each request to its handler, after checking it against the `Route` table.
extension Shard {
    mutating func route(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // Load balancers poll `/health` constantly, and it accepts any query.
        if request.method == .get, request.path.equals("/health") {
            return replyHealth(line, shape)
        }
        if request.method == .other {
            return replyError(
                line, shape, .notImplemented,
                "The node supports GET, HEAD, PUT, POST, PATCH, DELETE and OPTIONS")
        }
        if request.target == .asterisk { return replyOptions(line, request, shape, nil) }
        let start = Clock.ticks()
        if line.flags.contains(.needsPayer) { findPayer(of: request, on: line) }
        beginServing(line)
        routeByPath(line, request, shape)
        endServing(line, request)
        if tookLong(since: start) { charge(line, request, since: start) }
    }

    @inline(__always)
    private mutating func replyHealth(_ line: Line, _ shape: ReplyShape) {
        if store.isInCluster { return replyHealthInCluster(line, shape) }
        unsafe replyJSON(line, shape, http.healthBody.bytes)
    }

    @inline(never)
    private mutating func replyHealthInCluster(_ line: Line, _ shape: ReplyShape) {
        let queueSize = peers.exchange.view.withLock { $0?.unstored ?? 0 }
        let body = Array(nodeState.facts.health(queueSize: queueSize).utf8)
        replyJSON(line, shape, body.bytes)
    }

    @inline(__always)
    private mutating func routeByPath(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if let route = Route.frequent(request.path) {
            return serveFixed(route, line, request, shape)
        }
        if settings.testRoutes, request.path.begins(with: "/_test/") {
            return routeTest(line, request, shape)
        }
        let path = TablePath.parse(
            request.path, scratch: http.scratch)
        if isLoading, path.kind != .none, request.method != .options {
            return replyLoading(line, shape)
        }
        switch path.kind {
        case .key: serve(.record, line, request, shape, path)
        case .keys: serve(.keys, line, request, shape, path)
        case .store: serve(.records, line, request, shape, path)
        case .count: serve(.count, line, request, shape, path)
        case .table: serve(.table, line, request, shape, path)
        case .root: serve(.home, line, request, shape, path)
        case .subscribe:
            let route: Route = path.key.count > 0 ? .subscribeKey : .subscribeTable
            serve(route, line, request, shape, path)
        case .subscribers: serve(.subscribers, line, request, shape, path)
        case .append: serve(.append, line, request, shape, path)
        case .log: serve(.log, line, request, shape, path)
        case .ownKey: serve(.ownRecord, line, request, shape, path)
        case .publish: serve(.publish, line, request, shape, path)
        case .ownKeys: serve(.ownKeys, line, request, shape, path)
        case .ownStream:
            let route: Route = path.key.count > 0 ? .ownStream : .ownStreams
            serve(route, line, request, shape, path)
        case .badTable: replyError(line, shape, .badRequest, .badTable)
        case .badKey: replyError(line, shape, .badRequest, "A key must be 1 to 1024 bytes")
        case .badEncoding:
            refuseRequest(
                line, .badRequest, .badEscape, toHead: shape.contains(.headOnly), raw: request.span
            )
        case .none: routeNowhere(line, request, shape, path)
        }
    }

    /// Serves a path without a table, unless it belongs to the listener of `--operations`.
    private mutating func serveFixed(
        _ route: Route, _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if settings.hasOperationsListener, !line.flags.contains(.operations), route.isForOperators {
            return replyError(
                line, shape, .notFound, "This path is served only at the address of --operations")
        }
        serve(route, line, request, shape)
    }

    /// Calls the route's handler, if the route takes the method and the query.
    @inline(__always)
    private mutating func serve(
        _ route: Route, _ line: Line, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath = .none
    ) {
        guard let operation = route.row.operation(request.method) else {
            return request.method == .options
                ? replyOptions(line, request, shape, route)
                : replyNotAllowed(line, shape, route)
        }
        guard takes(operation.takes, line, request, shape) else { return }
        if turn.isRestricted {
            if refuseAsUnfit(route, line, request, shape) { return }
            if refuseForMemory(route, line, request, shape) { return }
        }
        if case .admin = operation.access, !isAdmin(line, request, shape) { return }
        switch route {
        case .record: routeKey(line, request, shape, path)
        case .append: routeAppend(line, request, shape, path)
        case .log: routeLog(line, request, shape, path)
        case .count: routePrefix(line, request, shape, path)
        case .keys, .records:
            let kind: ManyKeysRequest.Kind = route == .keys ? .read : .store
            if request.method == .post {
                routeMany(line, request, shape, kind: kind, table: path.table)
            } else if request.method == .delete {
                routePrefix(line, request, shape, path)
            } else {
                routeListing(line, request, shape, path, withRecords: route == .records)
            }
        case .table: routeSettings(line, request, shape, path)
        case .subscribeKey, .subscribeTable, .ownStream, .ownStreams:
            routeSubscribe(line, request, shape, path)
        case .ownRecord: routeOwnKey(line, request, shape, path)
        case .ownKeys: routeOwnKeys(line, request, shape)
        case .signup where request.method == .post: routeSignup(line, request, shape)
        case .session where request.method == .post: routeSession(line, request, shape)
        case .renewal: routeRenewal(line, request, shape)
        case .revocation: routeRevocation(line, request, shape)
        case .usage: routeUsage(line, request, shape, .usageByHour)
        case .usageStats: routeUsage(line, request, shape, .usageTotals)
        case .apiKeys: routeKeys(line, request, shape)
        case .hooks, .hook, .allHooks, .anyHook, .pushKey: routeHooks(route, line, request, shape)
        case .apiKey: routeKeyDeletion(line, request, shape)
        case .subscribe: routeSubscribe(line, request, shape, nil)
        case .subscribers: routeSubscribers(line, request, shape, path)
        case .socket: routeSocket(line, request, shape)
        case .publish: routePublish(line, request, shape, path)
        case .login: routeLogin(line, request, shape)
        case .logout: routeLogout(line, request, shape)
        case .password: routePassword(line, request, shape)
        case .users: routeUsers(line, request, shape)
        case .user: routeUser(line, request, shape)
        case .home:
            if request.method == .post {
                let name = TableName.defaultName
                return routeMany(
                    line, request, shape, kind: .store,
                    table: name.bytes)
            }
            replyHome(line, shape)
        case .page, .signup, .session: replyPage(line, request.path, shape)
        case .health: replyHealth(line, shape)
        case .ready: replyReady(line, shape)
        case .metrics: replyMetrics(line, request, shape)
        case .stats: replyStats(line, shape)
        case .membership: replyMembership(line, request, shape)
        case .tables: routeTables(line, shape)
        case .activity: routeActivity(line, request, shape)
        case .problems: routeProblems(line, shape)
        case .channels: routeChannels(line, request, shape)
        case .connections, .connection: routeConnections(line, request, shape)
        case .backup: routeBackup(line, request, shape)
        case .restore: routeRestore(line, request, shape)
        case .snapshot: takeSnapshot(line, shape)
        case .file: routeFile(line, request, shape)
        case .filePiece: routePiece(line, request, shape)
        case .join: routeJoin(line, request, shape)
        }
    }

    private mutating func replyReady(_ line: Line, _ shape: ReplyShape) {
        if let reason = nodeState.problemCheck.whyNotReady {
            return replyError(line, shape, .serviceUnavailable, reason)
        }
        if let trouble = diskTrouble {
            return replyError(line, shape, .serviceUnavailable, ErrorText(trouble.message))
        }
        // Reads still work at the memory limit, so the node stays in service.
        let isFull = store.shared.shardsAtMemoryLimit.load(ordering: .relaxed) > 0
        let body: StaticString =
            if !isFull {
                "{\"status\":\"ready\"}"
            } else if store.limits.evicts {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: least recently used records are evicted\"}"
            } else {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: writes are refused\"}"
            }
        replyJSON(
            line, shape,
            body.bytes)
    }

    /// While the node loads, a record that is not there yet may still appear. So the reply is 503
    /// and not 404.
    mutating func replyLoading(_ line: Line, _ shape: ReplyShape) {
        var writer = unsafe beginReply(line, shape, .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &writer)
        finishError(line, shape, .serviceUnavailable, "The node is still loading", writer)
    }

    /// The worst disk problem of all shards.
    private var diskTrouble: DiskTrouble? {
        var worst: UInt64 = 0
        for shard in 0..<nodeState.shardCount {
            worst = max(worst, nodeState.metrics[shard].counters.diskTrouble)
        }
        return DiskTrouble(rawValue: worst)
    }

    /// Handles a path that leads to no table. It may contain percent-encoding that it does not need.
    private mutating func routeNowhere(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        if let route = Route.fixed(request.path) { return serveFixed(route, line, request, shape) }
        if isPusherAPI(request.path) { return routePusherAPI(line, request, shape) }
        if routePusherSocket(line, request, shape) { return }
        if Self.hasPage(at: request.path) { return serve(.page, line, request, shape) }
        if !Percent.isPlain(request.path, as: .path) {
            var writer = http.scratch
            guard Percent.decode(request.path, as: .path, into: &writer) != nil else {
                return refuseRequest(
                    line, .badRequest, .badEscape, toHead: shape.contains(.headOnly),
                    raw: request.span)
            }
            let decoded = writer.bytes()
            if let route = Route.fixed(decoded) {
                return serveFixed(route, line, request, shape)
            }
        }
        if path.isReserved, request.method == .put {
            let name = SentText(path.table)
            return replyError(
                line, shape, .badRequest,
                "No table can be called \(name): the name is reserved")
        }
        if request.method == .options {
            return replyOptions(line, request, shape, nil)
        }
        replyError(line, shape, .notFound, Self.nothingAt(request.path, path))
    }

    /// The text of a 404. It suggests the path with `/key/`, because leaving that out is the usual mistake.
    private static func nothingAt(
        _ path: RawSpan, _ parsed: TablePath
    ) -> ErrorText {
        let parts = Array(path).dropFirst()
            .split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).map { Array($0) }
        let name = parts.first.map {
            TableName.judge($0.bytes)
        }
        if parsed.isReserved || name == .reserved {
            return "This version of the node has nothing at this path"
        }
        guard parts.count == 2, name == .good, !parts[1].isEmpty else {
            return "There is nothing at this path: a record is at /TABLE/key/KEY"
        }
        let texts = parts.map { SentText($0.bytes) }
        return
            "There is nothing at this path: the record is at /\(part: texts[0])/key/\(part: texts[1])"
    }

    /// Whether a route takes the request's body. If not, the body is read and discarded.
    func takesBody(_ head: HTTPRequestHead, _ bytes: RawSpan) -> Bool {
        guard head.method == .put || head.method == .post || head.method == .patch else {
            return false
        }
        let raw = bytes.slice(head.path)
        if settings.testRoutes, raw.equals("/_test/echo") { return true }
        let path = TablePath.parse(
            raw, scratch: http.scratch)
        if path.kind == .none, isPusherAPI(raw) { return true }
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
            case .ownKey: .ownRecord
            case .none: Route.fixed(raw)
            case .count, .subscribe, .subscribers, .ownKeys, .ownStream, .badTable, .badKey,
                .badEncoding:
                nil
            }
        return route?.row.operation(head.method).map { $0.body != .none } ?? false
    }

    // MARK: Methods

    private static var anyMethod: StaticString { "GET, HEAD, OPTIONS, PUT, POST, PATCH, DELETE" }

    /// Also answers a CORS preflight, which a browser sends before the real request. A path that is
    /// no route allows every method.
    private mutating func replyOptions(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ route: Route?
    ) {
        var writer = unsafe beginReply(line, shape, .noContent)
        writeAllow(route, into: &writer)
        if shape.contains(.crossOrigin),
            request.value(of: .accessControlRequestMethod) != nil
        {
            HTTPReplyHead.field("Access-Control-Allow-Methods", Self.anyMethod, into: &writer)
            HTTPReplyHead.field(
                "Access-Control-Allow-Headers",
                "Authorization, Content-Type, Datastar-Request, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID, X-API-Key, X-Consistency, X-Needletail-Token",
                into: &writer)
            if route == .log {
                writer.write(", ")
                writer.write(DurableReply.requestFields)
            }
            HTTPReplyHead.field("Access-Control-Max-Age", "86400", into: &writer)
        }
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
    }

    private mutating func replyNotAllowed(
        _ line: Line, _ shape: ReplyShape, _ route: Route
    ) {
        var writer = unsafe beginReply(line, shape, .methodNotAllowed)
        writeAllow(route, into: &writer)
        var message: ErrorText = "This path takes only "
        var isFirst = true
        route.row.forEachMethod {
            if !isFirst { message.appendLiteral(", ") }
            message.appendLiteral($0)
            isFirst = false
        }
        finishError(line, shape, .methodNotAllowed, message, writer)
    }

    private func writeAllow(_ route: Route?, into writer: inout ByteWriter) {
        guard let route else { return HTTPReplyHead.field("Allow", Self.anyMethod, into: &writer) }
        HTTPReplyHead.begin("Allow", into: &writer)
        var isFirst = true
        route.row.forEachMethod {
            if !isFirst { writer.write(", ") }
            writer.write($0)
            isFirst = false
        }
    }
}
