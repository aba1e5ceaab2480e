public import HTTPAPI
public import HTTPServer
import Safety
public import ShardRuntime
public import Wire

/// Who may call a route. The rules of tables apply besides, to each record and log.
public enum RouteAccess: Sendable {
    /// Also a client without a token.
    case anyone
    /// A client with a valid token or API key. Others get 401.
    case signedIn
    /// Only the admin, with a token in a header. Each path below `/admin/` needs this.
    case admin
}

extension Declarations {
    /// Serves a method at a path such as `/notes/{topic}`. A last parameter `{path...}` takes the rest.
    ///
    /// The path's first segment is reserved: no request below `/notes/` goes to the table API. But
    /// `PUT /notes` still sets the rules of the table `notes`, and `/ws` still reaches its keys.
    ///
    /// The node answers OPTIONS, other methods, and parameters that `query` does not name. Name
    /// `access_token` to let browsers send a token there. A body longer than `bodyMax` gets 413. While
    /// the node can't serve, or the client is over its rate, the handler is not called.
    ///
    /// The handler runs on any shard's thread, and must not block.
    public mutating func route(
        _ method: HTTPMethod, _ path: String, summary: String, query: [String] = [],
        bodyMax: Int = 64 << 10, access: RouteAccess = .anyone,
        handler: @escaping @Sendable (Call) throws -> Void
    ) {
        let enforced: Route.Access =
            switch access {
            case .anyone: .anyone
            case .signedIn: .signedIn
            case .admin: .admin
            }
        let takesBody = [.put, .post, .patch].contains(method)
        route(
            method, path, summary: summary, query: query, body: takesBody ? .bytes : .none,
            access: enforced
        ) { call, request, _ in
            try call.accept(request, needsToken: access != .anyone, bodyMax: bodyMax)
            try handler(call)
        }
    }

    /// The marked form of a route, for a handler that needs the request or the shard.
    ///
    /// The handler must reply, but may do so in any later callback of that shard. It replies through
    /// the call, or it calls `takeOver` and writes to the connection. Only the request has the body.
    /// Of `access`, the node enforces only `admin`.
    ///
    /// With `fallbackIf`, the route gets only the requests that this condition accepts, and that no
    /// table and no other route has taken. Use it for paths that depend on the options. Such a route
    /// reserves no name, may begin with a parameter, and is not listed in the reference.
    @_spi(Runtime)
    public mutating func route(
        _ method: HTTPMethod, _ path: String, summary: String, query: [String] = [],
        body: Route.Body = .none, access: Route.Access = .anyone, traits: DeclaredRoute.Traits = [],
        fallbackIf condition: (@Sendable (Connection, borrowing Request) -> Bool)? = nil,
        handler: @escaping @Sendable (Call, borrowing Request, inout Shard) throws -> Void
    ) {
        let pattern = PathPattern(path)
        let route = DeclaredRoute(
            method: method, path: pattern, summary: summary, query: query, body: body,
            access: access, traits: traits, fallbackIf: condition
        ) { connection, request, format, shard in
            let call = Call(connection, method: request.method, format: format, on: &shard)
            call.serve(request, on: &shard) { request, shard in
                if !traits.contains(.readsRequestItself) {
                    try call.readHead(of: request, at: pattern, on: &shard)
                }
                try handler(call, request, &shard)
            }
        }
        routes.append(route)
    }

    func findMistakeInRoutes() -> String? {
        var seen = Set<String>()
        for route in routes {
            let name = "\(route.method.name) \(route.path.text)"
            guard route.path.isWellFormed || route.isFallback else {
                return
                    "the route \(name) must begin with a slash and a name, and only its end may be {rest...}"
            }
            guard [.get, .put, .post, .patch, .delete].contains(route.method) else {
                return "the route \(name) must have GET, PUT, POST, PATCH or DELETE"
            }
            let isAdmins = route.access == .admin
            guard isAdmins || !route.path.text.hasPrefix("/admin/") else {
                return "the route \(name) must have the access admin"
            }
            guard !isAdmins || !route.query.contains("access_token") else {
                return "the route \(name) is the admin's, so it can't take access_token"
            }
            let isPutOfRest =
                route.method == .put && route.path.parameterCount == 1
                && route.path.text.hasSuffix("...}")
            guard !route.traits.contains(.streamsBody) || (isPutOfRest && !route.isFallback) else {
                return "the route \(name) streams its body, so it must be like PUT /name/{rest...}"
            }
            if route.isFallback { continue }
            let own = route.path.text.withBytes(Route.matchFixedPath)?.row.operation(route.method)
            guard own == nil, seen.insert("\(route.method.name) \(route.path.shape)").inserted
            else {
                return "the route \(name) is served already"
            }
        }
        return nil
    }
}
