public import HTTPAPI
import Machine
import Monitoring
import Replication
import Safety
import Storage
import Synchronization
import Wire

/// Sends each request to its handler, after checking it against the `Route` table.
extension Shard {
    mutating func route(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // Load balancers poll `/health` constantly, and it accepts any query.
        if request.method == .get, request.path.equals("/health") {
            return replyHealth(connection, shape)
        }
        if request.method == .other {
            return replyError(
                connection, shape, .notImplemented,
                "The node supports GET, HEAD, PUT, POST, PATCH, DELETE and OPTIONS")
        }
        if request.target == .asterisk { return replyOptions(connection, request, shape, nil) }
        let start = Clock.ticks()
        if connection.flags.contains(.needsPayer) { findPayer(of: request, on: connection) }
        beginServing(connection)
        routeByPath(connection, request, shape)
        endServing(connection, request)
        if tookLong(since: start) { charge(connection, request, since: start) }
    }

    @inline(__always)
    private mutating func replyHealth(_ connection: Connection, _ shape: ReplyShape) {
        if store.isInCluster { return replyHealthInCluster(connection, shape) }
        unsafe replyJSON(connection, shape, http.healthBody.bytes)
    }

    @inline(never)
    private mutating func replyHealthInCluster(_ connection: Connection, _ shape: ReplyShape) {
        let queueSize = peers.exchange.view.withLock { $0?.unstored ?? 0 }
        let body = Array(nodeState.facts.health(queueSize: queueSize).utf8)
        replyJSON(connection, shape, body.bytes)
    }

    @inline(__always)
    private mutating func routeByPath(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if let route = Route.frequent(request.path) {
            return serveFixed(route, connection, request, shape)
        }
        if settings.testRoutes, request.path.begins(with: "/_test/") {
            return routeTest(connection, request, shape)
        }
        let path = TablePath.parse(request.path, scratch: http.scratch)
        if isLoading, path.kind != .none, request.method != .options {
            return replyLoading(connection, shape)
        }
        switch path.kind {
        case .key: serve(.record, connection, request, shape, path)
        case .keys: serve(.keys, connection, request, shape, path)
        case .store: serve(.records, connection, request, shape, path)
        case .count: serve(.count, connection, request, shape, path)
        case .table: serve(.table, connection, request, shape, path)
        case .root: serve(.home, connection, request, shape, path)
        case .subscribe:
            let route: Route = path.key.count > 0 ? .subscribeKey : .subscribeTable
            serve(route, connection, request, shape, path)
        case .subscribers: serve(.subscribers, connection, request, shape, path)
        case .append:
            serve(path.key.count > 0 ? .append : .batchAppend, connection, request, shape, path)
        case .entries: serve(.entries, connection, request, shape, path)
        case .log: serve(.log, connection, request, shape, path)
        case .ownKey: serve(.ownRecord, connection, request, shape, path)
        case .publish: serve(.publish, connection, request, shape, path)
        case .ownKeys: serve(.ownKeys, connection, request, shape, path)
        case .ownStream:
            let route: Route = path.key.count > 0 ? .ownStream : .ownStreams
            serve(route, connection, request, shape, path)
        case .badTable: replyError(connection, shape, .badRequest, .badTable)
        case .badKey: replyError(connection, shape, .badRequest, "A key must be 1 to 1024 bytes")
        case .badEncoding:
            refuseRequest(
                connection, .badRequest, .badEscape, toHead: shape.contains(.headOnly),
                raw: request.span
            )
        case .none: routeNowhere(connection, request, shape, path)
        }
    }

    /// Serves a path without a table, unless it belongs to the listener of `--operations`.
    private mutating func serveFixed(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if settings.hasOperationsListener, !connection.flags.contains(.operations),
            route.isForOperators
        {
            return replyError(
                connection, shape, .notFound,
                "This path is served only at the address of --operations")
        }
        serve(route, connection, request, shape)
    }

    /// Calls the route's handler, if the route takes the method and the query.
    @inline(__always)
    private mutating func serve(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath = .none
    ) {
        guard let operation = route.row.operation(request.method) else {
            return request.method == .options
                ? replyOptions(connection, request, shape, route)
                : replyNotAllowed(connection, shape, route)
        }
        guard takes(operation.takes, connection, request, shape) else { return }
        if turn.isRestricted {
            if refuseAsUnfit(route, connection, request, shape) { return }
            if refuseForMemory(route, connection, request, shape) { return }
        }
        if case .admin = operation.access, !isAdmin(connection, request, shape) { return }
        switch route {
        case .record: routeKey(connection, request, shape, path)
        case .append: routeAppend(connection, request, shape, path)
        case .batchAppend:
            BatchAppend.serve(request, table: path.table, to: connection, shape: shape, on: &self)
        case .entries:
            EntryRoute.serve(request, at: path, to: connection, shape: shape, on: &self)
        case .count: routePrefix(connection, request, shape, path)
        case .keys, .records:
            let kind: ManyKeysRequest.Kind = route == .keys ? .read : .store
            if request.method == .post {
                routeMany(connection, request, shape, kind: kind, table: path.table)
            } else if request.method == .delete {
                routePrefix(connection, request, shape, path)
            } else {
                routeListing(connection, request, shape, path, withRecords: route == .records)
            }
        case .table: routeSettings(connection, request, shape, path)
        case .subscribeKey, .subscribeTable, .ownStream, .ownStreams:
            routeSubscribe(connection, request, shape, path)
        case .ownRecord: routeOwnKey(connection, request, shape, path)
        case .ownKeys: routeOwnKeys(connection, request, shape)
        case .subscribe: routeSubscribe(connection, request, shape, nil)
        case .subscribers: routeSubscribers(connection, request, shape, path)
        case .publish: routePublish(connection, request, shape, path)
        case .home where request.method == .post:
            let name = TableName.defaultName
            routeMany(connection, request, shape, kind: .store, table: name.bytes)
        case .health: replyHealth(connection, shape)
        case .ready: replyReady(connection, shape)
        case .join: routeJoin(connection, request, shape)
        default: serveByFeature(route, connection, request, shape)
        }
    }

    @inline(never)
    mutating func serveByFeature(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard let handler = extensions.routes[route] else {
            return replyError(connection, shape, .notFound, Self.notInThisVersion)
        }
        handler(connection, request, shape, &self)
    }

    private mutating func replyReady(_ connection: Connection, _ shape: ReplyShape) {
        if let reason = nodeState.problemCheck.whyNotReady {
            return replyError(connection, shape, .serviceUnavailable, reason)
        }
        if let trouble = diskTrouble {
            return replyError(connection, shape, .serviceUnavailable, ErrorText(trouble.message))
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
        replyJSON(connection, shape, body.bytes)
    }

    /// While the node loads, a record that is not there yet may still appear. So the reply is 503
    /// and not 404.
    public mutating func replyLoading(_ connection: Connection, _ shape: ReplyShape) {
        var writer = unsafe beginReply(connection, shape, .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &writer)
        finishError(connection, shape, .serviceUnavailable, "The node is still loading", writer)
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
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        if let route = Route.fixed(request.path) {
            return serveFixed(route, connection, request, shape)
        }
        if serveByPathHandler(connection, request, shape) { return }
        if extensions.hasPage?(request.path) == true {
            return serve(.page, connection, request, shape)
        }
        if !Percent.isPlain(request.path, as: .path) {
            var writer = http.scratch
            guard Percent.decode(request.path, as: .path, into: &writer) != nil else {
                return refuseRequest(
                    connection, .badRequest, .badEscape, toHead: shape.contains(.headOnly),
                    raw: request.span)
            }
            let decoded = writer.bytes()
            if let route = Route.fixed(decoded) {
                return serveFixed(route, connection, request, shape)
            }
        }
        if path.isReserved, request.method == .put {
            let name = SentText(path.table)
            return replyError(
                connection, shape, .badRequest,
                "No table can be called \(name): the name is reserved")
        }
        if request.method == .options {
            return replyOptions(connection, request, shape, nil)
        }
        replyError(connection, shape, .notFound, Self.nothingAt(request.path, path))
    }

    private static var notInThisVersion: ErrorText {
        "This version of the node has nothing at this path"
    }

    /// The text of a 404. It suggests the path with `/key/`, because leaving that out is the usual mistake.
    private static func nothingAt(_ path: RawSpan, _ parsed: TablePath) -> ErrorText {
        let parts = Array(path).dropFirst()
            .split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).map { Array($0) }
        let name = parts.first.map {
            TableName.judge($0.bytes)
        }
        if parsed.isReserved || name == .reserved {
            return notInThisVersion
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
        let path = TablePath.parse(raw, scratch: http.scratch)
        if path.kind == .none, extensions.pathHandlers.contains(where: { $0.takesBody(at: raw) }) {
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
            case .ownKey: .ownRecord
            case .none: Route.fixed(raw)
            case .count, .entries, .subscribe, .subscribers, .ownKeys, .ownStream, .badTable,
                .badKey, .badEncoding:
                nil
            }
        return route?.row.operation(head.method).map { $0.body != .none } ?? false
    }

    // MARK: Methods

    private static var anyMethod: StaticString { "GET, HEAD, OPTIONS, PUT, POST, PATCH, DELETE" }

    /// Also answers a CORS preflight, which a browser sends before the real request. A path that is
    /// no route allows every method.
    private mutating func replyOptions(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape, _ route: Route?
    ) {
        var writer = unsafe beginReply(connection, shape, .noContent)
        writeAllow(route, into: &writer)
        if shape.contains(.crossOrigin), request.value(of: .accessControlRequestMethod) != nil {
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
        commit(connection, writer)
    }

    private mutating func replyNotAllowed(
        _ connection: Connection, _ shape: ReplyShape, _ route: Route
    ) {
        var writer = unsafe beginReply(connection, shape, .methodNotAllowed)
        writeAllow(route, into: &writer)
        var message: ErrorText = "This path takes only "
        var isFirst = true
        route.row.forEachMethod {
            if !isFirst { message.appendLiteral(", ") }
            message.appendLiteral($0)
            isFirst = false
        }
        finishError(connection, shape, .methodNotAllowed, message, writer)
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
