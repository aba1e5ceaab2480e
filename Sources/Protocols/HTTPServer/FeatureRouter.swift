import Cluster
import HTTPAPI
import Safety
import ShardRuntime
import Wire

/// Sends a request to the route that a feature has declared, after the checks that all routes share.
enum FeatureRouter {
    /// False: no feature has a route at the request's path.
    @inline(never)
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        isBelowTable: Bool = false, on shard: inout Shard
    ) -> Bool {
        let routes = shard[.routes].declared.matching(request.path, isBelowTable: isBelowTable)
        return serve(connection, request: request, format: format, among: routes, on: &shard)
    }

    /// False: no feature has a page at the request's path.
    static func servePage(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        let path = Array(request.path)
        let routes = shard[.routes].pages.filter { $0.exists(path) }.map(\.route)
        return serve(connection, request: request, format: format, among: routes, on: &shard)
    }

    private static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        among routes: [DeclaredRoute], on shard: inout Shard
    ) -> Bool {
        guard let first = routes.first else { return false }
        if first.traits.contains(.forOperators),
            Router.refuseOnMainListener(connection, format: format, on: &shard)
        {
            return true
        }
        let method = request.method
        guard let route = routes.first(where: { $0.takes(method) }) else {
            Router.replyAllowedMethods(
                to: connection, request: request, format: format,
                isLog: first.path.text.hasPrefix("/{table}/"), on: &shard
            ) { method in routes.contains { $0.takes(method) } }
            return true
        }
        if admit(route, for: connection, request: request, format: format, on: &shard) {
            route.handler(connection, request, format, &shard)
        }
        return true
    }

    /// False: the request is answered.
    private static func admit(
        _ route: DeclaredRoute, for connection: Connection, request: borrowing Request,
        format: ReplyFormat, on shard: inout Shard
    ) -> Bool {
        if let refusal = unknownParameterError(of: request, at: route) {
            connection.replyError(format, .badRequest, message: refusal, on: &shard)
            return false
        }
        if route.traits.isDisjoint(with: [.forOperators, .servedWhileNotReady]),
            shard.turn.mayRefuseRequests, shard.notReadyReason == .wrongData
        {
            ReadinessGate.replyNotReady(.wrongData, to: connection, format: format, on: &shard)
            return false
        }
        if route.traits.isDisjoint(with: [.forOperators, .servedWithoutMemory]),
            shard.turn.mayRefuseRequests,
            Admission.refuseIfOverMemory(connection, request: request, format: format, on: &shard)
        {
            return false
        }
        if case .admin = route.access,
            !TableRoutes.requireAdmin(connection, request: request, format: format, on: &shard)
        {
            return false
        }
        guard shard.isLoading, !route.traits.contains(.servedWhileLoading) else { return true }
        connection.replyLoading(format, on: &shard)
        return false
    }

    private static func unknownParameterError(
        of request: borrowing Request, at route: DeclaredRoute
    )
        -> ErrorText?
    {
        guard !route.traits.contains(.anyQuery) else { return nil }
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            let name = PercentEncoding.decoded(request.slice(item.name), as: .query) ?? []
            if route.query.contains(String(decoding: name, as: UTF8.self)) { continue }
            return .unknownParameter(ClientText(item.name, in: request.span), known: route.query)
        }
        return nil
    }
}
