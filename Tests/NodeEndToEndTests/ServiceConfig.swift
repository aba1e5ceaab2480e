import Glibc
import TestClient
import Testing

private let hasPostgres = entries(of: "/usr/lib/postgresql").contains {
    access("/usr/lib/postgresql/\($0)/bin/initdb", X_OK) == 0
}

extension Trait where Self == ConditionTrait {
    static var needsPostgres: Self { .enabled(if: hasPostgres, "needs PostgreSQL") }
}

/// What the tests of the service run on: a node's shape, and one of the two stores for accounts.
struct ServiceConfig: Hashable, Sendable, CustomTestStringConvertible {
    var node: NodeConfig
    var usesPostgres = false
    /// The node is one of three, of which another was killed.
    var isInCluster = false

    static let all =
        NodeConfig.few.map { ServiceConfig(node: $0) }
        + (hasPostgres ? [ServiceConfig(node: twoShards, usesPostgres: true)] : [])
        + (isSoak ? stores : []).map {
            ServiceConfig(node: twoShards, usesPostgres: $0, isInCluster: true)
        }

    /// The values of `usesPostgres` that can run here.
    static let stores = hasPostgres ? [false, true] : [false]

    private static let twoShards = NodeConfig(io: .uring, shards: 2)

    var testDescription: String {
        node.testDescription + (usesPostgres ? ", PostgreSQL" : "")
            + (isInCluster ? ", two of three nodes" : "")
    }

    private static let server = Guarded<PostgresServer?>(nil)
    private static let databases = Guarded<[String: String]>([:])

    /// A server that tests share, and so never stop.
    static func postgres() throws -> PostgresServer {
        try server.withLock { server in
            if let server { return server }
            atexit { ServiceConfig.server.withLock { $0 = nil } }
            let started = try PostgresServer()
            server = started
            return started
        }
    }

    /// A node that starts in the same directory again gets the same database.
    func start(_ options: [String] = [], directory: String? = nil) throws -> Server {
        var environment: [String] = []
        if usesPostgres {
            let known = Self.databases.withLock { $0[directory ?? ""] }
            let url = try known ?? Self.postgres().makeDatabase()
            if let directory { Self.databases.withLock { $0[directory] = url } }
            environment = ["DATABASE_URL=\(url)"]
        }
        guard isInCluster else {
            return try node.start(options, directory: directory, environment: environment)
        }
        let options = node.options + options
        let port = Self.clusters.withLock { $0.ports[directory ?? ""] }
        // It starts again on the same port, which no other program may take meanwhile.
        let first = try Self.member(
            options, environment, directory: directory, port: port ?? freePort())
        if port != nil { return first }
        let joining = ["127.0.0.1:\(first.port)"] + options
        let second = try Self.member(joining, environment)
        try Self.member(joining, environment).signal(SIGKILL)
        Self.clusters.withLock {
            if $0.seconds.isEmpty { atexit { ServiceConfig.clusters.withLock { $0.seconds = [] } } }
            $0.seconds.append(second)
            if let directory { $0.ports[directory] = first.port }
        }
        // New accounts get 503 until the two have noticed the loss.
        try #require(
            becomes(withinMs: 60_000) { (try? first.login("probe", "a secret"))?.status == 200 })
        return first
    }

    /// The second node of each cluster, and the port of the first one by its directory.
    private static let clusters = Guarded<(seconds: [Server], ports: [String: UInt16])>(([], [:]))

    /// Starts a node of a cluster and waits until it is ready.
    static func member(
        _ options: [String], _ environment: [String], directory: String? = nil, port: UInt16 = 0
    ) throws -> Server {
        let node = try Server.start(
            options + ["--engine", enginePath], directory: directory,
            environment: environment + ["CLUSTER_SECRET=a secret of the tests"],
            on: "127.0.0.1:\(port)")
        try #require(
            becomes(withinMs: 60_000) { (try? node.request("GET", "/ready"))?.status == 200 },
            "\(node.log)")
        return node
    }
}

/// A user with a login and an API key.
struct Tenant: Sendable {
    let token: String
    let key: String
    let keyID: String

    init(_ name: String, on server: Server) throws {
        token = try server.token(name, "a secret")
        let made = expect(
            201,
            try Caller(try server.connect(), token).post("/apikeys", #"{"name":"of \#(name)"}"#))
        key = try #require(made.json?["key"]?.string)
        keyID = try #require(made.json?["id"]?.string)
    }

    func caller(_ server: Server) throws -> Caller { Caller(try server.connect(), token) }
    func program(_ server: Server) throws -> Program { Program(try server.connect(), key) }

    func redis(_ server: Server) throws -> RESPCaller {
        let redis = try RESPCaller(server)
        #expect(try redis.call("AUTH", key) == "OK")
        return redis
    }

    func requests(_ server: Server) throws -> Int? {
        try caller(server).get("/usage/stats").json?["total"]?["requests"]?.int
    }
}
