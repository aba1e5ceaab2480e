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
            call.mayReplyLater = false
            try call.accept(request, needsToken: access != .anyone, bodyMax: bodyMax)
            try handler(call)
        }
    }

    /// A route whose handler gets the request and the shard too. It may reply in any later callback of
    /// that shard, and must do so. Only the request has the body. Of `access`, the node enforces `admin`.
    @_spi(Runtime)
    public mutating func route(
        _ method: HTTPMethod, _ path: String, summary: String, query: [String] = [],
        body: Route.Body = .none, access: Route.Access = .anyone, traits: DeclaredRoute.Traits = [],
        handler: @escaping @Sendable (Call, borrowing Request, inout Shard) throws -> Void
    ) {
        let pattern = PathPattern(path)
        routeWithoutCall(
            method, path, summary: summary, query: query, body: body,
            access: access, traits: traits
        ) { connection, request, format, shard in
            let call = Call(connection, request: request, format: format, path: pattern, on: &shard)
            call.mayReplyLater = true
            call.serve(request, on: &shard) { try handler(call, $0, &$1) }
        }
    }

    /// A route whose handler identifies its caller and keeps the order of replies itself. So the
    /// connection's later requests need not wait, and nothing is copied.
    @_spi(Runtime)
    public mutating func routeWithoutCall(
        _ method: HTTPMethod, _ path: String, summary: String, query: [String] = [],
        body: Route.Body, access: Route.Access, traits: DeclaredRoute.Traits,
        handler:
            @escaping @Sendable (Connection, borrowing Request, ReplyFormat, inout Shard) -> Void
    ) {
        routes.append(
            DeclaredRoute(
                method: method, path: PathPattern(path), summary: summary, query: query, body: body,
                access: access, traits: traits, handler: handler))
    }

    /// Serves GET at the paths that `exists` accepts, if no route and no table has them. They are pages
    /// for people, so the reference does not list them.
    @_spi(Runtime)
    public mutating func pages(
        where exists: @escaping @Sendable (_ path: [UInt8]) -> Bool, traits: DeclaredRoute.Traits,
        handler: @escaping @Sendable (Call, borrowing Request, inout Shard) throws -> Void
    ) {
        route(.get, "/{path...}", summary: "A page", traits: traits, handler: handler)
        let route = routes.removeLast()
        onEachShard { $0[.routes].addPages(route, where: exists) }
    }

    func findMistakeInRoutes() -> String? {
        var seen = Set<String>()
        for route in routes {
            let name = "\(route.method.name) \(route.path.text)"
            guard route.path.isWellFormed else {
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
            let own = route.path.text.withBytes(Route.matchFixedPath)?.row.operation(route.method)
            guard own == nil, seen.insert("\(route.method.name) \(route.path.shape)").inserted
            else {
                return "the route \(name) is served already"
            }
        }
        return nil
    }
}
