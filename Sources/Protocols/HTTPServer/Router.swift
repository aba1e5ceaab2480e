import Cluster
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
            return connection.replyAllowedMethods(format, anyMethod, to: request, on: &shard)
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
        guard shard.store.isInCluster else {
            return unsafe connection.replyJSON(format, shard[.http].healthBody.bytes, on: &shard)
        }
        let body = healthBody(inClusterOf: shard.peers.exchange, node: shard.nodeState)
        connection.replyJSON(format, body.bytes, on: &shard)
    }

    @inline(never)
    private static func healthBody(inClusterOf exchange: ClusterExchange, node: borrowing NodeState)
        -> [UInt8]
    {
        let queueSize = exchange.view.withLock { $0?.unstored ?? 0 }
        return Array(node.info.healthJSON(queueSize: queueSize).utf8)
    }

    @inline(__always)
    private static func routeByPath(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if let route = Route.matchFrequentPath(request.path) {
            return serve(
                route, for: connection, request: request, format: format, on: &shard)
        }
        if shard.settings.testRoutes, request.path.begins(with: "/_test/") {
            return TestRoutes.serve(connection, request: request, format: format, on: &shard)
        }
        if shard[.routes].declared.reservesNames,
            shard[.routes].declared.reserves(request.path, for: request.method)
        {
            return serveFeature(
                connection, request: request, format: format, isBelowTable: false, on: &shard)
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
            serveFeature(
                connection, request: request, format: format, isBelowTable: true, on: &shard)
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

    /// Serves a path that only a feature can have.
    @inline(never)
    private static func serveFeature(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        isBelowTable: Bool,
        on shard: inout Shard
    ) {
        let routes = shard[.routes].declared.matching(request.path, isBelowTable: isBelowTable)
        if !FeatureRouter.serve(
            connection, request: request, format: format, among: routes, on: &shard)
        {
            connection.replyError(format, .notFound, message: notInThisVersion, on: &shard)
        }
    }

    /// nil: the path is malformed, or leads to no table.
    @inline(__always)
    static func tableRoute(of path: TablePath) -> Route? {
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

    /// For a route of operators, which `--operations` takes away from the main listener.
    static func requireOperationsListener(of connection: Connection, under settings: ShardSettings)
        throws(RequestRefusal)
    {
        guard settings.hasOperationsListener, !connection.isOnOperationsListener else {
            return
        }
        throw RequestRefusal(
            status: .notFound, message: "This path is served only at the address of --operations")
    }

    /// Calls the route's handler, if the route takes the method and the query.
    private static func serve(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath = .none, on shard: inout Shard
    ) {
        do throws(RequestRefusal) {
            if route == .ready {
                try requireOperationsListener(of: connection, under: shard.settings)
            }
            guard let operation = route.row.operation(request.method) else {
                return serveOtherMethod(
                    at: route, for: connection, request: request, format: format, on: &shard)
            }
            if let error = operation.parameters.unknownParameterError(
                of: request.queryItems, in: request.span)
            {
                throw .badRequest(error)
            }
            if shard.turn.mayRefuseRequests,
                Admission.refuseIfUnable(
                    toServe: route, for: connection, request: request, format: format, on: &shard)
            {
                return
            }
            if case .admin = operation.access {
                let caller = try Authorization.requireCaller(of: request, on: &shard)
                try Authorization.requireAdmin(caller, under: shard.settings)
            }
            try callHandler(
                of: route, request, at: path, to: connection, format: format, on: &shard)
        } catch {
            connection.replyError(format, error.status, message: error.message, on: &shard)
        }
    }

    /// A handler replies itself, or throws before it has written anything.
    @inline(always)
    private static func callHandler(
        of route: Route, _ request: borrowing Request, at path: TablePath,
        to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        switch route {
        case .record:
            try KeyRoute.serve(request, at: path, to: connection, format: format, on: &shard)
        case .append, .batchAppend:
            if shard.seemsNotReady, shard.notReadyReason == .cutOff {
                connection.replyNotReady(format, .cutOff, on: &shard)
            } else if route == .append {
                try AppendRoute.serve(request, at: path, to: connection, format: format, on: &shard)
            } else {
                try BatchAppend(
                    request, table: path.table, to: connection, format: format, on: &shard
                ).step(on: &shard)
            }
        case .entries, .mark:
            try EntryRoute.serve(request, at: path, to: connection, format: format, on: &shard)
        case .count, .keys, .records:
            if request.method == .post {
                try ManyKeysRequest.serve(
                    route == .keys ? .read : .store, request, table: path.table, to: connection,
                    format: format, on: &shard)
            } else if route == .count || request.method == .delete {
                try PrefixRequest.serve(
                    request, at: path, to: connection, format: format, on: &shard)
            } else {
                try TableRoutes.serveListing(
                    request, at: path, to: connection, format: format, on: &shard)
            }
        case .privateKeys:
            try TableRoutes.serveListing(
                request, at: path, to: connection, format: format, on: &shard)
        case .table:
            try TableRoutes.serveSettings(
                request, at: path, to: connection, format: format, on: &shard)
        case .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
            try SubscribeRoutes.serve(request, at: path, to: connection, format: format, on: &shard)
        case .subscribe:
            try SubscribeRoutes.serve(request, at: nil, to: connection, format: format, on: &shard)
        case .subscribers:
            SubscriberCount.serve(request, at: path, to: connection, format: format, on: &shard)
        case .privateRecord:
            try PrivateSpaceRoutes.serveKey(
                request, at: path, to: connection, format: format, on: &shard)
        case .publish:
            try PublishRoute.serve(request, at: path, to: connection, format: format, on: &shard)
        case .home:
            let name = TableName.defaultName
            try ManyKeysRequest.serve(
                .store, request, table: name.bytes, to: connection, format: format, on: &shard)
        case .health: replyHealth(connection, format, on: &shard)
        case .ready:
            let body = try readyBody(of: shard.nodeState, store: shard.store)
            connection.replyJSON(format, body.bytes, on: &shard)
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
            FeatureRouter.serve(
                connection, request: request, format: format, among: declared, on: &shard)
        {
            return
        }
        let allowed = allowedMethods { method in
            route.row.operation(method) != nil || declared.contains { $0.takes(method) }
        }
        connection.replyAllowedMethods(format, allowed, to: request, on: &shard)
    }

    /// Throws 503 if the node should be taken out of service.
    @inline(never)
    private static func readyBody(of node: borrowing NodeState, store: borrowing Store)
        throws(RequestRefusal) -> StaticString
    {
        if let reason = node.problemCheck.notReadyError { throw .unavailable(reason) }
        let worstTrouble = node.metrics.reduce(0) { max($0, $1.counters.diskTrouble) }
        if let problem = DiskProblem(rawValue: worstTrouble) {
            throw .unavailable(ErrorText(problem.message))
        }
        // Reads still work at the memory limit, so the node stays in service.
        let isFull = store.shared.shardsAtMemoryLimit.load(ordering: .relaxed) > 0
        let isRefusing = store.shared.shardsRefusingWrites.load(ordering: .relaxed) > 0
        guard isFull else { return "{\"status\":\"ready\"}" }
        return isRefusing
            ? "{\"status\":\"ready\",\"memory\":\"at --max-memory: writes are refused\"}"
            : "{\"status\":\"ready\",\"memory\":\"at --max-memory: least recently used records are evicted\"}"
    }

    /// Handles a path that leads to no table. It may contain percent-encoding that it does not need.
    private static func routeNonTablePath(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        if let route = Route.matchFixedPath(request.path) {
            return serve(
                route, for: connection, request: request, format: format, on: &shard)
        }
        if FeatureRouter.serveRouteOrFallback(
            connection, request: request, format: format, on: &shard)
        {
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
                // `TablePath` and the rate limiter recognise only a literal `/v1/`.
                if decoded.starts(with: "/v1/".utf8) {
                    return connection.replyError(
                        format, .notFound, message: "There is nothing at this path: try /v1/kv",
                        on: &shard)
                }
                return serve(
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
            return connection.replyAllowedMethods(format, anyMethod, to: request, on: &shard)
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

    /// What a path that is no route allows.
    static let anyMethod = "GET, HEAD, OPTIONS, PUT, POST, PATCH, DELETE"

    /// The value of the field `Allow`.
    static func allowedMethods(where isAllowed: (HTTPMethod) -> Bool) -> String {
        let methods = [HTTPMethod.get, .head, .put, .post, .patch, .delete].filter(isAllowed)
        return (methods + [.options]).map { "\($0.name)" }.joined(separator: ", ")
    }

    @inline(never)
    private static func chargeSlowRequest(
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

}
