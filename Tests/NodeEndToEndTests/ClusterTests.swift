import Glibc
import TestClient
import Testing

/// A few nodes on this machine, each with its own engine.
private final class Nodes {
    static let secret = "CLUSTER_SECRET=a secret of the tests"
    var servers: [Server] = []

    init(_ count: Int, shards: Int = 2) throws {
        for _ in 0..<count {
            let join = servers.first.map { ["127.0.0.1:\($0.port)"] } ?? []
            servers.append(try Self.start(join, shards: shards))
        }
    }

    static func start(
        _ join: [String] = [], shards: Int = 2, directory: String? = nil, port: UInt16 = freePort()
    ) throws -> Server {
        let server = try Server.start(
            join + ["--engine", enginePath, "--shards", "\(shards)"], directory: directory,
            environment: [secret], on: "127.0.0.1:\(port)")
        #expect(becomes(withinMs: 60_000) { (try? server.request("GET", "/ready"))?.status == 200 })
        return server
    }

    func token() throws -> String {
        let reply = try Caller(try servers[0].connect(), nil).post(
            "/auth/alice", "{\"secret\":\"of alice\"}")
        return try #require(reply.json?["token"]?.string, "\(reply.text)")
    }
}

@Suite(.serialized, .needsEngine) struct `Several nodes` {
    private static func put(_ server: Server, _ token: String, _ key: String, _ value: String)
        throws
    {
        let reply = try Caller(try server.connect(), token).put("/t/key/\(key)", value)
        #expect([200, 201].contains(reply.status), "\(reply.text)")
    }

    private static func value(_ server: Server, _ key: String) -> String? {
        guard let reply = try? server.request("GET", "/t/key/\(key)"), reply.status == 200 else {
            return nil
        }
        return reply.json?["value"]?.text
    }

    @Test func `a write on one is heard on all, and a killed one comes back with everything`()
        throws
    {
        let nodes = try Nodes(3)
        let token = try nodes.token()
        let feeds = try nodes.servers.map { try Feed(try $0.connect(), "/t/subscribe/news") }
        for (index, server) in nodes.servers.enumerated() {
            try Self.put(server, token, "news", "\(index)")
            for feed in feeds { #expect(try feed.next()?.value == "\(index)") }
        }
        // The account was made on the first node and is good on all.
        for server in nodes.servers {
            let reply = try Caller(try server.connect(), nil).post(
                "/auth/alice", "{\"secret\":\"of alice\"}")
            #expect(reply.status == 200 && !reply.text.contains("created"))
        }

        let killed = nodes.servers[2]
        killed.signal(9)
        _ = killed.waitForExit()
        for key in 0..<200 { try Self.put(nodes.servers[key % 2], token, "k\(key)", "\(key)") }
        let again = try Nodes.start(directory: killed.directory, port: killed.port)
        #expect(Self.value(again, "news") == "2")
        for key in 0..<200 {
            #expect(becomes { Self.value(again, "k\(key)") == "\(key)" }, "k\(key)")
        }
        try Self.put(again, token, "back", "true")
        for server in nodes.servers.prefix(2) {
            #expect(becomes { Self.value(server, "back") == "true" })
        }
    }
}
