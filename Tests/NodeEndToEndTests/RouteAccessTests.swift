import ServedRoutes
import TestClient
import Testing

import enum HTTPAPI.Route
import enum Reference.Paths

/// Walks the rows of the route table, and the routes that features declare.
@Suite struct `Every route for everybody` {
    private typealias Who = `Every rule for everybody in every way`.Who

    /// The described routes that need no credential on a node whose tables are all closed.
    private static let open: Set = [
        "GET /{table}", "GET /push-key", "GET /signup", "POST /signup", "GET /login", "POST /login",
        "POST /auth/{user}", "POST /token/refresh", "POST /cluster/join", "POST /cluster/file",
        "GET /ws", "GET /", "GET /health", "GET /ready", "GET /metrics", "GET /stats",
        "GET /membership",
    ]

    /// Values for the parameters of paths. Any other is `some`.
    private static let parameters = [
        "{table}": "default", "{key}": "hers", "{user}": "alice", "{address}": "127.0.0.1:1",
        "{path}": "carol/hers",
    ]

    private static let queries = [
        "GET /subscribe": "?topic=default/hers",
        "DELETE /{table}/entries/{key}": "?offset=0000000000000001_0000000000000000",
    ]

    private static let bodies = [
        "PATCH /admin/users/{user}": #"{"is_active":false}"#,
        "POST /password": #"{"secret":"alice's secret","new_secret":"another secret"}"#,
        "POST /apikeys": #"{"name":"a key"}"#,
        "POST /logout": #"{"all":true}"#,
    ]

    private static func target(of route: ServedRoute) -> String {
        let segments = route.path.split(separator: "/").map(String.init)
        let filled = segments.map { $0.hasPrefix("{") ? parameters[$0] ?? "some" : $0 }
        return "/" + filled.joined(separator: "/") + (queries[route.name] ?? "")
    }

    private static func body(for route: ServedRoute) -> String {
        switch route.body {
        case .none: ""
        case .value: #"{"value":1}"#
        case .batch: #"{"keys":["hers"],"value":1}"#
        case .mark: #"{"offsets":[],"state":"read"}"#
        case .names: #"["hers"]"#
        case .settings: #"{"read":"public"}"#
        default: bodies[route.name] ?? #"{"hers":1}"#
        }
    }

    @Test(arguments: NodeConfig.few)
    func `a closed node refuses every operation to all who have no right to it`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode(config)
        expect(201, try node.asAlice().put("/default/key/hers", "{}"))
        try node.setRule("admin", "default")
        try node.setRule("admin", "default", "write")
        #expect(Self.open.isSubset(of: ServedRoute.all.map(\.name)))
        var cells = 0
        for route in ServedRoute.all {
            if Paths.description(of: route.method, route.path) != nil {
                #expect(
                    (route.access == .anyone) == Self.open.contains(route.name), "\(route.name)")
            } else if route.access != .signedIn, route.access != .admin {
                // A declaration does not say which table's rules apply.
                print("left to its feature's tests: \(route.name)")
                continue
            }
            let refused: [Who] =
                switch route.access {
                case .anyone: []
                case .person, .signedIn: [.nobody]
                case .reader, .writer, .backend, .admin: Who.allCases.filter { $0 != .admin }
                }
            let target = Self.target(of: route)
            let body = Self.body(for: route)
            let isLog = route.path == "/{table}/log/{key}"
            let type = isLog ? "Content-Type: application/json\r\n" : ""
            for who in refused {
                let caller = Caller(try node.server.connect(), who.token(node))
                let status = try caller.request(route.method, target, body, type).status
                #expect(status == (who == .nobody ? 401 : 403), "\(route.method) \(target), \(who)")
                cells += 1
            }
        }
        print("cells of routes: \(cells)")
    }
}
