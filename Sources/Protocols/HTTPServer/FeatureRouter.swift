import Cluster
import HTTPAPI
import ShardRuntime
import Wire

/// Sends a request to the route that a feature has declared, after the checks that all routes share.
enum FeatureRouter {
    /// For a path that leads to no table. False: no feature serves it.
    static func serveRouteOrFallback(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        var routes = shard[.routes].declared.matching(request.path)
        if routes.isEmpty {
            routes = shard[.routes].declared.fallbacks(for: request, on: connection)
        }
        return serve(connection, request: request, format: format, among: routes, on: &shard)
    }

    /// `routes` are those of the request's path. False: there are none.
    @inline(never)
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        among routes: [DeclaredRoute], on shard: inout Shard
    ) -> Bool {
        guard let first = routes.first else { return false }
        do throws(RequestRefusal) {
            if first.traits.contains(.forOperators) {
                try Router.requireOperationsListener(of: connection, under: shard.settings)
            }
            let method = request.method
            guard let route = routes.first(where: { $0.takes(method) }) else {
                let allowed = Router.allowedMethods { method in routes.contains { $0.takes(method) }
                }
                connection.replyAllowedMethods(
                    format, allowed, to: request, isLog: first.path.text.hasPrefix("/{table}/"),
                    on: &shard)
                return true
            }
            try serve(route, for: connection, request: request, format: format, on: &shard)
        } catch {
            connection.replyError(format, error.status, message: error.message, on: &shard)
        }
        return true
    }

    private static func serve(
        _ route: DeclaredRoute, for connection: Connection, request: borrowing Request,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        if let error = unknownParameterError(of: request, at: route) { throw .badRequest(error) }
        if shard.turn.mayRefuseRequests, !route.traits.contains(.forOperators) {
            if !route.traits.contains(.servedWhileNotReady), shard.notReadyReason == .wrongData {
                return connection.replyNotReady(format, .wrongData, on: &shard)
            }
            if !route.traits.contains(.servedWithoutMemory),
                Admission.refuseIfOverMemory(
                    connection, request: request, format: format, on: &shard)
            {
                return
            }
        }
        if case .admin = route.access {
            let caller = try Authorization.requireCaller(of: request, on: &shard)
            try Authorization.requireAdmin(caller, under: shard.settings)
        }
        if shard.isLoading, !route.traits.contains(.servedWhileLoading) {
            return connection.replyLoading(format, on: &shard)
        }
        route.handler(connection, request, format, &shard)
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
