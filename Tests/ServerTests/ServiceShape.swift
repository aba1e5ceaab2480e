import Glibc
import TestClient
import Testing

/// What the tests of the service run on: a node's shape, and one of the two stores for accounts.
struct ServiceShape: Hashable, Sendable, CustomTestStringConvertible {
    var node: NodeShape
    var usesPostgres = false

    static let all =
        NodeShape.few.map { ServiceShape(node: $0) }
        + [ServiceShape(node: NodeShape(io: .uring, shards: 2), usesPostgres: true)]

    var testDescription: String { node.testDescription + (usesPostgres ? ", PostgreSQL" : "") }

    private static let server = Guarded<PostgresServer?>(nil)
    private static let databases = Guarded<[String: String]>([:])

    /// A server that tests share, and so never stop.
    static func postgres() throws -> PostgresServer {
        try server.withLock { server in
            if let server { return server }
            atexit { ServiceShape.server.withLock { $0 = nil } }
            let started = try PostgresServer()
            server = started
            return started
        }
    }

    /// A node that starts in the same directory again gets the same database.
    func start(_ options: [String] = [], directory: String? = nil) throws -> Server {
        guard usesPostgres else { return try node.start(options, directory: directory) }
        let known = Self.databases.withLock { $0[directory ?? ""] }
        let url = try known ?? Self.postgres().makeDatabase()
        if let directory { Self.databases.withLock { $0[directory] = url } }
        return try node.start(options, directory: directory, environment: ["DATABASE_URL=\(url)"])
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
        #expect(try redis.ask("AUTH", key) == "OK")
        return redis
    }

    func requests(_ server: Server) throws -> Int? {
        try caller(server).get("/usage/stats").json?["total"]?["requests"]?.int
    }
}
