import Glibc
import Synchronization
import Testing

/// What the tests of tables and accounts run on: each way to the kernel, on one shard and on two.
/// On two, half of all keys belong to another shard than the connection that asks for them.
public struct NodeConfig: CaseIterable, Hashable, Sendable, CustomTestStringConvertible {
    public var io: IODriver
    public var shards: Int

    /// Without io_uring, every configuration uses epoll. A test about io_uring itself has
    /// `.needsURing`.
    public init(io: IODriver, shards: Int) {
        self.io = hasURing ? io : .epoll
        self.shards = shards
    }

    public static let allCases = IODriver.allCases.flatMap { io in
        [1, 2].map { NodeConfig(io: io, shards: $0) }
    }

    /// Each of the four things once: for what takes long and is decided above the driver.
    public static let few = [NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 2)]

    public var testDescription: String { "\(io.rawValue), \(shards) shards" }

    public var options: [String] { ["--shards", "\(shards)"] }

    public func start(
        _ options: [String] = [], directory: String? = nil, environment: [String] = []
    ) throws -> Server {
        try Server.start(
            io: io, self.options + options, directory: directory, environment: environment)
    }
}

/// A node that many tests share, each in tables of its own, because making an account takes a
/// password hash.
///
/// One that crashed is not shared any further: only the test that did it fails for it.
public final class TableNode: @unchecked Sendable {
    public static let adminPassword = "the operator's"
    /// What an application's backend signs tokens with.
    public static let jwtSecret = "the secret of the application's backend"

    public let server: Server
    public let alice: String
    public let bob: String
    public let admin: String
    /// Tokens of an application: for the tables whose names begin with `sight`, for others, and without
    /// topics.
    public let device: String
    public let otherDevice: String
    public let backend: String

    /// A node of one's own, for a test that changes the rules of the table `default`, moves the clock,
    /// or causes megabytes of events. Those would push other tests' events out of the history.
    public init(_ config: NodeConfig, _ options: [String] = []) throws {
        server = try config.start(
            ["--scripts", "everyone"] + options,
            environment: [
                "ADMIN_PASSWORD=\(Self.adminPassword)", "JWT_SECRET=\(Self.jwtSecret)",
            ])
        device = try Server.signedToken("device-7", "--read", "sight*", "--write", "sight*")
        otherDevice = try Server.signedToken("device-8", "--read", "else/*", "--write", "else/*")
        backend = try Server.signedToken("backend")
        alice = try server.token("alice", "alice's secret")
        bob = try server.token("bob", "bob's secret")
        admin = try server.token("admin", Self.adminPassword)
    }

    private static let nodes = Guarded<[NodeConfig: TableNode]>([:])
    private static let tables = Atomic<Int>(0)

    public static func shared(_ config: NodeConfig) throws -> TableNode {
        try nodes.withLock { nodes in
            if let node = nodes[config], node.server.isHealthy { return node }
            if nodes.isEmpty { atexit { TableNode.nodes.withLock { $0.removeAll() } } }
            let node = try TableNode(config)
            nodes[config] = node
            return node
        }
    }

    /// The name of a table that no other test uses.
    public func table(_ about: String = "t") -> String {
        "\(about)-\(Self.tables.add(1, ordering: .relaxed).newValue)"
    }

    public func asAlice() throws -> Caller { Caller(try server.connect(), alice) }
    public func asBob() throws -> Caller { Caller(try server.connect(), bob) }
    public func asAdmin() throws -> Caller { Caller(try server.connect(), admin) }
    public func asAnonymous() throws -> Caller { Caller(try server.connect(), nil) }
}

extension TableNode {
    public func asAliceOverRESP() throws -> RESPCaller { try overRESP("alice", "alice's secret") }
    public func asBobOverRESP() throws -> RESPCaller { try overRESP("bob", "bob's secret") }
    public func asAdminOverRESP() throws -> RESPCaller { try overRESP("admin", Self.adminPassword) }

    private func overRESP(_ name: String, _ secret: String) throws -> RESPCaller {
        let caller = try RESPCaller(server)
        let reply = try caller.call("AUTH", name, secret)
        guard reply == "OK" else { throw StartError(description: "AUTH \(name): \(reply)") }
        return caller
    }

    public func setRule(_ rule: String, _ table: String, _ kind: String = "read") throws {
        expect(200, try asAdmin().request("PUT", "/\(table)", "{\"\(kind)\":\"\(rule)\"}"))
    }

    /// A stream of its own connection.
    public func feed(
        _ target: String, _ headers: String = "", version: String = "1.1"
    ) throws -> Feed {
        try Feed(try server.connect(), target, headers, version: version)
    }

    /// Waits until a key has this many subscribers. They then receive what is written next.
    public func waitForSubscribers(_ count: Int, of target: String) throws -> Bool {
        let caller = try asAlice()
        return try becomes { try caller.get(target).text == "{\"count\":\(count)}" }
    }

    /// `/ws` on behalf of somebody.
    public func socket(_ token: String?) throws -> Socket {
        try server.socket("/ws", token.map { "Authorization: Bearer \($0)\r\n" } ?? "")
    }
}

/// One connection, and on whose behalf it asks.
public final class Caller: Sendable {
    public let client: Client
    public let token: String?

    public init(_ client: Client, _ token: String?) {
        self.client = client
        self.token = token
    }

    /// The field that says who asks, or nothing.
    public var credentials: String { token.map { "Authorization: Bearer \($0)\r\n" } ?? "" }

    public func get(
        _ target: String, _ headers: String = "", file: String = #fileID, line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try client.request("GET", target, credentials + headers)
    }

    public func head(
        _ target: String, _ headers: String = "", file: String = #fileID, line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try client.request("HEAD", target, credentials + headers)
    }

    /// PUT of `{"value":…}`, or of another body.
    public func put(
        _ target: String, _ value: String, _ headers: String = "", file: String = #fileID,
        line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try request("PUT", target, "{\"value\":\(value)}", headers)
    }

    public func patch(
        _ target: String, _ patch: String,
        _ headers: String = "Content-Type: application/merge-patch+json\r\n",
        file: String = #fileID, line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try request("PATCH", target, patch, headers)
    }

    public func delete(
        _ target: String, _ headers: String = "", file: String = #fileID, line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try client.request("DELETE", target, credentials + headers)
    }

    public func post(
        _ target: String, _ body: String, _ headers: String = "", file: String = #fileID,
        line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try request("POST", target, body, headers)
    }

    public func request(
        _ method: String, _ target: String, _ body: String, _ headers: String = "",
        file: String = #fileID, line: Int = #line
    ) throws -> Reply {
        client.recordCallSite(file: file, line: line)
        return try client.request(method, target, credentials + headers, body: body)
    }
}

extension Server {
    /// A token as an application's backend makes one.
    public static func signedToken(_ subject: String, _ options: String...) throws -> String {
        let made = try run(
            ["token", "--sub", subject] + options,
            environment: ["JWT_SECRET=\(TableNode.jwtSecret)"])
        guard made.exit == .code(0), made.output.hasSuffix("\n") else {
            throw StartError(description: "no token for \(subject): \(made)")
        }
        return String(made.output.dropLast())
    }

    /// Logs in, or signs up where the name is new.
    public func token(_ user: String, _ secret: String) throws -> String {
        let reply = try login(user, secret)
        guard reply.status == 200, let token = reply.json?["token"]?.string else {
            throw StartError(
                description: "no token for \(user): \(reply.status) \(reply.text) \(log)")
        }
        return token
    }

    public func login(_ user: String, _ secret: String) throws -> Reply {
        // Hashes run at a low priority, so on a busy machine they wait for everything else.
        try connect().request(
            "POST", "/auth/\(user)", body: "{\"secret\":\(JSON.quoted(secret))}",
            withinMs: 120_000)
    }
}

/// Milliseconds since 1970.
public func wallClockMs() -> Int {
    var time = timespec()
    clock_gettime(CLOCK_REALTIME, &time)
    return time.tv_sec * 1000 + time.tv_nsec / 1_000_000
}

/// Expects an answer of the status, and of an error its one sentence.
@discardableResult
public func expect(
    _ status: Int, _ reply: Reply, _ what: String = "",
    at location: SourceLocation = #_sourceLocation
) -> Reply {
    expect([status], reply, what, at: location)
}

@discardableResult
public func expect(
    _ statuses: [Int], _ reply: Reply, _ what: String = "",
    at location: SourceLocation = #_sourceLocation
) -> Reply {
    let isKnown = statuses.contains(reply.status)
    #expect(
        isKnown, "\(what): \(reply.status) \(reply.text.prefix(200)), not \(statuses)",
        sourceLocation: location)
    if isKnown, reply.status >= 400, reply.status != 412 {
        #expect(
            reply.errorMessage != nil, "\(what): \(reply.status) \(reply.text.prefix(200))",
            sourceLocation: location)
    }
    return reply
}

/// Expects a record of the value, as its text, and the version.
public func expectRecord(
    _ reply: Reply, _ value: String, version: Int? = nil, owner: String? = nil,
    at location: SourceLocation = #_sourceLocation
) {
    guard let record = reply.json else {
        Issue.record(
            "no record: \(reply.status) \(reply.text.prefix(200))", sourceLocation: location)
        return
    }
    #expect(record["value"]?.text == value, sourceLocation: location)
    if let version { #expect(record["version"]?.int == version, sourceLocation: location) }
    if let owner { #expect(record["owner"]?.string == owner, sourceLocation: location) }
}
