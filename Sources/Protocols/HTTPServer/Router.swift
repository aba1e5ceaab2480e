import HTTPAPI
import Machine
import Monitoring
import Replication
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Sends each request to its handler, after checking it against the `Route` table, or to `FeatureRouter`.
enum Router {
    static func route(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        // Load balancers poll `/health` constantly, and it accepts any query.
        if request.method == .get, request.path.equals("/health") {
            return replyHealth(connection, format, on: &shard)
        }
        if request.method == .other {
            return connection.replyError(
                format, .notImplemented,
                message: "The node supports GET, HEAD, PUT, POST, PATCH, DELETE and OPTIONS",
                on: &shard)
        }
        if request.target == .asterisk {
            return replyOptions(connection, request: request, format: format, on: &shard)
        }
        let start = Clock.cycleCount()
        if connection.flags.contains(.needsTenant) {
            Admission.resolveTenant(of: request, for: connection, on: &shard)
        }
        shard.beginTrackingRefusal(on: connection)
        routeByPath(connection, request: request, format: format, on: &shard)
        RefusedRequests.endTrackingRefusal(connection, request, on: &shard)
        if shard.tookLong(sinceTicks: start) {
            chargeSlowRequest(connection, request, since: start, on: &shard)
        }
    }

    @inline(__always)
    private static func replyHealth(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        if shard.store.isInCluster { return replyHealthInCluster(connection, format, on: &shard) }
        unsafe connection.replyJSON(format, shard[.http].healthBody.bytes, on: &shard)
    }

    @inline(never)
    private static func replyHealthInCluster(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        let queueSize = shard.peers.exchange.view.withLock { $0?.unstored ?? 0 }
        let body = Array(shard.nodeState.info.healthJSON(queueSize: queueSize).utf8)
        connection.replyJSON(format, body.bytes, on: &shard)
    }

    @inline(__always)
    private static func routeByPath(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if let route = Route.matchFrequentPath(request.path) {
            return serveFixedPath(
                route, for: connection, request: request, format: format, on: &shard)
        }
        if shard.settings.testRoutes, request.path.begins(with: "/_test/") {
            return TestRoutes.serve(connection, request: request, format: format, on: &shard)
        }
        if shard[.routes].declared.reservesNames,
            serveIfReserved(connection, request: request, format: format, on: &shard)
        {
            return
        }
        let path = TablePath.parse(request.path, scratch: shard.requestScratch)
        if shard.isLoading, path.kind != .none, request.method != .options {
            return connection.replyLoading(format, on: &shard)
        }
        if let route = tableRoute(of: path) {
            return serve(
                route, for: connection, request: request, format: format, path: path, on: &shard)
        }
        switch path.kind {
        case .log:
            let isServed = FeatureRouter.serve(
                connection, request: request, format: format, isBelowTable: true, on: &shard)
            if isServed { return }
            connection.replyError(format, .notFound, message: notInThisVersion, on: &shard)
        case .badTable: connection.replyError(format, .badRequest, message: .badTable, on: &shard)
        case .badKey:
            connection.replyError(
                format, .badRequest, message: "A key must be 1 to 1024 bytes", on: &shard)
        case .badEncoding:
            connection.refuseRequest(
                .badRequest, .badEscape, toHead: format.contains(.headOnly), raw: request.span,
                on: &shard)
        default:
            routeNonTablePath(connection, request: request, format: format, path: path, on: &shard)
        }
    }

    /// False: no feature has reserved the request's path.
    @inline(never)
    private static func serveIfReserved(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard shard[.routes].declared.reserves(request.path, for: request.method) else {
            return false
        }
        if !FeatureRouter.serve(connection, request: request, format: format, on: &shard) {
            connection.replyError(format, .notFound, message: notInThisVersion, on: &shard)
        }
        return true
    }

    /// nil: the path is malformed, or leads to no table.
    @inline(__always)
    private static func tableRoute(of path: TablePath) -> Route? {
        let hasKey = path.key.count > 0
        return switch path.kind {
        case .key: .record
        case .keys: .keys
        case .store: .records
        case .count: .count
        case .table: .table
        case .root: .home
        case .subscribe: hasKey ? .subscribeKey : .subscribeTable
        case .subscribers: .subscribers
        case .append: hasKey ? .append : .batchAppend
        case .entries: .entries
        case .mark: .mark
        case .publish: .publish
        case .privateRecord: .privateRecord
        case .privateKeys: .privateKeys
        case .privateStream: hasKey ? .privateStream : .privateStreams
        case .log, .none, .badTable, .badKey, .badEncoding: nil
        }
    }

    /// Serves a path without a table, unless it belongs to the listener of `--operations`.
    private static func serveFixedPath(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if route == .ready, refuseOnMainListener(connection, format: format, on: &shard) {
            return
        }
        serve(route, for: connection, request: request, format: format, on: &shard)
    }

    /// For a route of operators. True: the request is answered.
    static func refuseOnMainListener(
        _ connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) -> Bool {
        guard shard.settings.hasOperationsListener, !connection.flags.contains(.operations) else {
            return false
        }
        connection.replyError(
            format, .notFound, message: "This path is served only at the address of --operations",
            on: &shard)
        return true
    }

    /// Calls the route's handler, if the route takes the method and the query.
    private static func serve(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath = .none, on shard: inout Shard
    ) {
        guard let operation = route.row.operation(request.method) else {
            return serveOtherMethod(
                at: route, for: connection, request: request, format: format, on: &shard)
        }
        guard
            Authorization.validateQuery(
                against: operation.parameters, for: connection, request: request, format: format,
                on: &shard)
        else {
            return
        }
        if shard.turn.mayRefuseRequests {
            if ReadinessGate.refuseIfNotReady(
                route, for: connection, request: request, format: format, on: &shard)
            {
                return
            }
            if Admission.refuseIfOverMemory(
                route, for: connection, request: request, format: format, on: &shard)
            {
                return
            }
        }
        if case .admin = operation.access,
            !TableRoutes.requireAdmin(connection, request: request, format: format, on: &shard)
        {
            return
        }
        switch route {
        case .record:
            KeyRoute.serve(connection, request: request, format: format, path: path, on: &shard)
        case .append:
            AppendRoute.serve(connection, request: request, format: format, path: path, on: &shard)
        case .batchAppend:
            BatchAppend.serve(
                request, table: path.table, to: connection, format: format, on: &shard)
        case .entries, .mark:
            EntryRoute.serve(request, at: path, to: connection, format: format, on: &shard)
        case .count:
            PrefixRoutes.serve(connection, request: request, format: format, path: path, on: &shard)
        case .keys, .records:
            let kind: ManyKeysRequest.Kind = route == .keys ? .read : .store
            if request.method == .post {
                ManyKeysRoutes.serve(
                    connection, request: request, format: format, kind: kind, table: path.table,
                    on: &shard)
            } else if request.method == .delete {
                PrefixRoutes.serve(
                    connection, request: request, format: format, path: path, on: &shard)
            } else {
                TableRoutes.serveListing(
                    connection, request: request, format: format, path: path,
                    withRecords: route == .records, on: &shard)
            }
        case .table:
            TableRoutes.serveSettings(
                connection, request: request, format: format, path: path, on: &shard)
        case .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
            SubscribeRoutes.serveSubscribe(
                connection, request: request, format: format, path: path, on: &shard)
        case .privateRecord:
            PrivateSpaceRoutes.serveKey(
                connection, request: request, format: format, path: path, on: &shard)
        case .privateKeys:
            PrivateSpaceRoutes.serveKeyList(
                connection, request: request, format: format, on: &shard)
        case .subscribe:
            SubscribeRoutes.serveSubscribe(
                connection, request: request, format: format, path: nil, on: &shard)
        case .subscribers:
            SubscribeRoutes.serveSubscriberCount(
                connection, request: request, format: format, path: path, on: &shard)
        case .publish:
            PublishRoute.serve(connection, request: request, format: format, path: path, on: &shard)
        case .home:
            let name = TableName.defaultName
            ManyKeysRoutes.serve(
                connection, request: request, format: format, kind: .store, table: name.bytes,
                on: &shard)
        case .health: replyHealth(connection, format, on: &shard)
        case .ready: replyReady(connection, format, on: &shard)
        case .join: JoinRoute.serve(connection, request: request, format: format, on: &shard)
        }
    }

    /// A feature may add methods to the path `/`, as the console does.
    @inline(never)
    private static func serveOtherMethod(
        at route: Route, for connection: Connection, request: borrowing Request,
        format: ReplyFormat, on shard: inout Shard
    ) {
        let declared = route == .home ? shard[.routes].declared.matching(request.path) : []
        let method = request.method
        if declared.contains(where: { $0.takes(method) }),
            FeatureRouter.serve(connection, request: request, format: format, on: &shard)
        {
            return
        }
        replyAllowedMethods(to: connection, request: request, format: format, on: &shard) {
            method in
            route.row.operation(method) != nil || declared.contains { $0.takes(method) }
        }
    }

    private static func replyReady(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        if let reason = shard.nodeState.problemCheck.notReadyError {
            return connection.replyError(format, .serviceUnavailable, message: reason, on: &shard)
        }
        if let problem = worstDiskProblem(on: shard) {
            return connection.replyError(
                format, .serviceUnavailable, message: ErrorText(problem.message), on: &shard)
        }
        // Reads still work at the memory limit, so the node stays in service.
        let isFull = shard.store.shared.shardsAtMemoryLimit.load(ordering: .relaxed) > 0
        let isRefusing = shard.store.shared.shardsRefusingWrites.load(ordering: .relaxed) > 0
        let body: StaticString =
            if !isFull {
                "{\"status\":\"ready\"}"
            } else if !isRefusing {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: least recently used records are evicted\"}"
            } else {
                "{\"status\":\"ready\",\"memory\":\"at --max-memory: writes are refused\"}"
            }
        connection.replyJSON(format, body.bytes, on: &shard)
    }

    /// The worst disk problem of all shards.
    private static func worstDiskProblem(on shard: borrowing Shard) -> DiskProblem? {
        var worst: UInt64 = 0
        for index in 0..<shard.shardCount {
            worst = max(worst, shard.nodeState.metrics[index].counters.diskTrouble)
        }
        return DiskProblem(rawValue: worst)
    }

    /// Handles a path that leads to no table. It may contain percent-encoding that it does not need.
    private static func routeNonTablePath(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        if let route = Route.matchFixedPath(request.path) {
            return serveFixedPath(
                route, for: connection, request: request, format: format, on: &shard)
        }
        if FeatureRouter.serve(connection, request: request, format: format, on: &shard) { return }
        if serveByPathHandler(connection, request: request, format: format, on: &shard) { return }
        if FeatureRouter.servePage(connection, request: request, format: format, on: &shard) {
            return
        }
        if !PercentEncoding.isPlain(request.path, as: .path) {
            // The name of the table is still in the shard's scratch buffer.
            guard let decoded = PercentEncoding.decoded(request.path, as: .path) else {
                return connection.refuseRequest(
                    .badRequest, .badEscape, toHead: format.contains(.headOnly), raw: request.span,
                    on: &shard)
            }
            if let route = Route.matchFixedPath(decoded.bytes) {
                return serveFixedPath(
                    route, for: connection, request: request, format: format, on: &shard)
            }
        }
        if path.isReserved, request.method == .put {
            let name = ClientText(path.table)
            return connection.replyError(
                format, .badRequest,
                message: "No table can be called \(name): the name is reserved", on: &shard)
        }
        if request.method == .options {
            return replyOptions(connection, request: request, format: format, on: &shard)
        }
        connection.replyError(
            format, .notFound, message: notFoundMessage(for: request.path, parsed: path), on: &shard
        )
    }

    private static var notInThisVersion: ErrorText {
        "This version of the node has nothing at this path"
    }

    /// The text of a 404. It suggests the path with `/key/`, because leaving that out is the usual mistake.
    private static func notFoundMessage(for path: RawSpan, parsed: TablePath) -> ErrorText {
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
    static func acceptsBody(_ head: HTTPRequestHead, _ bytes: RawSpan, on shard: borrowing Shard)
        -> Bool
    {
        guard head.method == .put || head.method == .post || head.method == .patch else {
            return false
        }
        let raw = bytes.slice(head.path)
        if shard.settings.testRoutes, raw.equals("/_test/echo") { return true }
        let path = TablePath.parse(raw, scratch: shard.requestScratch)
        if path.kind == .none,
            shard[.routes].pathHandlers.contains(where: { $0.acceptsBody(at: raw) })
        {
            return true
        }
        let route = path.kind == .none ? Route.matchFixedPath(raw) : tableRoute(of: path)
        if let operation = route?.row.operation(head.method), operation.body != .none {
            return true
        }
        let method = head.method
        let declared = shard[.routes].declared
        let isBelowTable = path.kind == .log && !declared.reserves(raw, for: method)
        let taking = declared.matching(raw, isBelowTable: isBelowTable).first { $0.takes(method) }
        return taking.map { $0.body != .none } ?? false
    }

    // MARK: Methods

    private static var anyMethod: StaticString { "GET, HEAD, OPTIONS, PUT, POST, PATCH, DELETE" }

    /// Answers OPTIONS, or a method that the path does not take.
    static func replyAllowedMethods(
        to connection: Connection, request: borrowing Request, format: ReplyFormat,
        isLog: Bool = false, on shard: inout Shard, where isAllowed: (HTTPMethod) -> Bool
    ) {
        let methods = [HTTPMethod.get, .head, .put, .post, .patch, .delete].filter(isAllowed)
        let allowed = (methods + [.options]).map { "\($0.name)" }.joined(separator: ", ")
        guard request.method != .options else {
            return replyOptions(
                connection, request: request, format: format, allowed: allowed, isLog: isLog,
                on: &shard)
        }
        var writer = unsafe connection.beginReply(format, .methodNotAllowed, on: &shard)
        allowed.withBytes { HTTPReplyHead.writeField("Allow", $0, into: &writer) }
        connection.finishErrorReply(
            format, .methodNotAllowed, message: ErrorText("This path takes only " + allowed),
            writer: writer, on: &shard)
    }

    /// Also answers a CORS preflight, which a browser sends before the real request. A path that is
    /// no route allows every method.
    private static func replyOptions(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        allowed: String = "\(anyMethod)", isLog: Bool = false, on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(format, .noContent, on: &shard)
        allowed.withBytes { HTTPReplyHead.writeField("Allow", $0, into: &writer) }
        if format.contains(.crossOrigin), request.value(of: .accessControlRequestMethod) != nil {
            HTTPReplyHead.writeField("Access-Control-Allow-Methods", anyMethod, into: &writer)
            HTTPReplyHead.writeField(
                "Access-Control-Allow-Headers",
                "Authorization, Content-Type, Datastar-Request, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID, X-API-Key, X-Consistency, X-Needletail-Token",
                into: &writer)
            if isLog {
                writer.write(", ")
                writer.write(DurableReply.requestFields)
            }
            HTTPReplyHead.writeField("Access-Control-Max-Age", "86400", into: &writer)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
    }

    @inline(never)
    static func chargeSlowRequest(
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
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        for handler in shard[.routes].pathHandlers
        where handler.serveIfMatching(connection, request: request, format: format, on: &shard) {
            return true
        }
        return false
    }

    /// Every request comes here, so a node without such handlers counts no reference.
    @inline(__always)
    static func isFromBackend(_ request: borrowing Request, on shard: inout Shard) -> Bool {
        !shard[.routes].pathHandlers.isEmpty && hasBackendSignature(request, on: &shard)
    }

    @inline(never)
    private static func hasBackendSignature(_ request: borrowing Request, on shard: inout Shard)
        -> Bool
    {
        shard[.routes].pathHandlers.contains { $0.isFromBackend(request, atMs: shard.turn.wallMs) }
    }
}
