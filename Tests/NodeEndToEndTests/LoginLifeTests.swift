import Glibc
import TestClient
import Testing

/// Logins from their beginning to their end, and who may make or end them.
@Suite(.serialized) struct `The life of a login` {
    private func stream(_ server: Server, _ table: String, _ token: String) throws -> Feed {
        try Feed(
            try server.connect(), "/\(table)/subscribe/k", "Authorization: Bearer \(token)\r\n")
    }

    @Test(arguments: NodeConfig.few)
    func `who logs out is out at once, on open streams too, and after a restart`(
        _ config: NodeConfig
    ) throws {
        let environment = ["ADMIN_PASSWORD=\(TableNode.adminPassword)"]
        let directory = try Server.temporaryDirectory()
        defer { Server.removeTree(directory) }
        let server = try config.start(directory: directory, environment: environment)
        let admin = Caller(
            try server.connect(), try server.token("admin", TableNode.adminPassword))
        expect(200, try admin.request("PUT", "/closed", "{\"read\":\"authenticated\"}"))
        let phone = try server.token("alice", "alice's secret")
        let laptop = try server.token("alice", "alice's secret")
        let streams = try [phone, laptop].map { try stream(server, "closed", $0) }
        #expect(streams[0].isOpen && streams[1].isOpen)

        expect(200, try Caller(try server.connect(), phone).post("/logout", ""))
        let after = Caller(try server.connect(), phone)
        let refusal = try after.put("/t/key/k", "1")
        expect(401, refusal)
        #expect(refusal.errorMessage?.contains("ended") == true)
        #expect(try streams[0].next()?.name == "expired")
        #expect(try streams[0].next() == nil && streams[0].hasEnded)
        expect(201, try Caller(try server.connect(), laptop).put("/closed/key/k", "1"))
        #expect(try streams[1].next()?.value == "1")

        expect(200, try Caller(try server.connect(), laptop).post("/logout", "{\"all\":true}"))
        let next = try server.token("alice", "alice's secret")
        expect(401, try Caller(try server.connect(), laptop).put("/t/key/k", "1"))
        expect(201, try Caller(try server.connect(), next).put("/t/key/k", "1"))
        server.signal(SIGKILL)
        _ = server.waitForExit()

        let again = try config.start(directory: directory, environment: environment)
        for (token, status) in [(phone, 401), (laptop, 401), (next, 201)] {
            expect(status, try Caller(try again.connect(), token).put("/t/key/k", "2"))
        }
    }

    /// A shard remembers who has sent a set of header fields, also if only the body's length differs.
    @Test(arguments: NodeConfig.few)
    func `writes that repeat their header fields keep their own user, and end with the login`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let connection = try server.connect()
        let alice = Caller(connection, try server.token("alice", "alice's secret"))
        let bobby = Caller(connection, try server.token("bobby", "bobby's secret"))
        for value in ["1", "22", "333", "22"] {
            expect(201, try alice.put("/t/key/k", value))
            expect(201, try alice.put("/t/key/k", value))
            expect(401, try bobby.put("/t/key/k", value))
            expect(201, try bobby.put("/t/key/b", value))
            expect(201, try alice.post("/t/append/log", "{\"value\":\(value)}"))
        }
        expect(201, try alice.put("/t/key/k", "1"))
        expect(200, try Caller(try server.connect(), alice.token).post("/logout", ""))
        expect(401, try alice.put("/t/key/k", "1"))
        expect(401, try alice.post("/t/append/log", "{\"value\":22}"))
        expect(201, try bobby.put("/t/key/b", "1"))
    }

    @Test(arguments: NodeConfig.few)
    func `a changed secret ends all logins but the one that it gives`(_ config: NodeConfig) throws {
        let server = try config.start(environment: ["ADMIN_PASSWORD=\(TableNode.adminPassword)"])
        let old = try server.token("alice", "alice's secret")
        let redis = try RESPCaller(server)
        #expect(try redis.call("AUTH", "alice", "alice's secret") == "OK")
        let caller = Caller(try server.connect(), old)
        expect(400, try caller.post("/password", "{\"secret\":\"alice's secret\"}"))
        expect(401, try caller.post("/password", "{\"secret\":\"a guess\",\"new_secret\":\"x\"}"))
        let changed = try caller.post(
            "/password", "{\"secret\":\"alice's secret\",\"new_secret\":\"another\"}")
        expect(200, changed)
        let new = try #require(changed.json?["token"]?.string)
        expect(401, try Caller(try server.connect(), old).put("/t/key/k", "1"))
        expect(201, try Caller(try server.connect(), new).put("/t/key/k", "1"))
        expect(401, try server.login("alice", "alice's secret"))
        expect(200, try server.login("alice", "another"))
        #expect(throws: (any Error).self) { try redis.call("PING") }
    }

    @Test(arguments: NodeConfig.few)
    func `the admin lists, disables and deletes users, whose records stay`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(environment: ["ADMIN_PASSWORD=\(TableNode.adminPassword)"])
        let admin = Caller(
            try server.connect(), try server.token("admin", TableNode.adminPassword))
        let (alice, bob) = (
            try server.token("alice", "secret a"), try server.token("bob", "secret b")
        )
        expect(201, try Caller(try server.connect(), alice).put("/t/key/hers", "1"))
        for method in ["GET", "PATCH", "DELETE"] {
            let path = method == "GET" ? "/admin/users" : "/admin/users/bob"
            expect(403, try Caller(try server.connect(), alice).request(method, path, ""))
            expect(401, try Caller(try server.connect(), nil).request(method, path, ""))
        }
        let users = try admin.get("/admin/users").json?["users"]
        #expect(users?[0]?["name"]?.string == "alice" && users?[1]?["name"]?.string == "bob")
        #expect(users?.text.contains("password") == false)
        let page = try admin.get("/admin/users?limit=1&cursor=1").json
        #expect(page?["users"]?[0]?["name"]?.string == "bob" && page?["cursor"]?.string == "2")

        expect(200, try admin.get("/admin/connections"))
        #expect(try admin.get("/admin/users/bob").errorMessage?.contains("PATCH, DELETE") == true)

        let off = try admin.request("PATCH", "/admin/users/bob", "{\"is_active\":false}")
        #expect(off.json?["is_active"]?.bool == false)
        expect(401, try Caller(try server.connect(), bob).put("/t/key/his", "1"))
        expect(401, try server.login("bob", "secret b"))
        expect(200, try admin.request("PATCH", "/admin/users/bob", "{\"is_active\":true}"))
        expect(200, try server.login("bob", "secret b"))

        expect(200, try admin.delete("/admin/users/alice"))
        expect(404, try admin.delete("/admin/users/carol"))
        expect(404, try admin.request("PATCH", "/admin/users/alice", "{\"is_active\":true}"))
        expect(401, try Caller(try server.connect(), alice).put("/t/key/hers", "2"))
        expect(401, try server.login("alice", "secret a"))
        expect(401, try server.login("alice", "a new owner"))
        #expect(try admin.get("/t/key/hers").json?["owner"]?.string == "alice")
        let newcomer = Caller(try server.connect(), try server.token("bob", "secret b"))
        expect(401, try newcomer.put("/t/key/hers", "3"))
        expect(201, try admin.put("/t/key/hers", "3"))
    }

    @Test(arguments: NodeConfig.few)
    func `a client is asked for another token before its own ends, and goes on with it`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(
            ["--test-routes", "--test-limit", "idle-timeout=1h", "--heartbeat", "1h"],
            environment: [
                "ADMIN_PASSWORD=\(TableNode.adminPassword)", "JWT_SECRET=\(TableNode.jwtSecret)",
            ])
        let admin = Caller(
            try server.connect(), try server.token("admin", TableNode.adminPassword))
        expect(200, try admin.request("PUT", "/d", "{\"read\":\"granted\",\"write\":\"admin\"}"))
        let long = try Server.signedToken("device", "--read", "d/k")
        let other = try Server.signedToken("device", "--read", "d/other")
        // Signed last, because its time runs from now on.
        let short = try Server.signedToken("device", "--read", "d/k", "--for", "2m")
        let socket = try server.socket("/ws", "Authorization: Bearer \(short)\r\n")
        let subscribe = "{\"id\":1,\"op\":\"subscribe\",\"table\":\"d\",\"key\":\"k\"}"
        #expect(try socket.request(subscribe)["status"]?.int == 200)
        // The notice comes 30 seconds before the end.
        try server.advanceClock(ms: 90_000)
        #expect(try socket.receive() == .text("{\"event\":\"expiring\"}"))
        let refused = try socket.request("{\"id\":2,\"op\":\"auth\",\"token\":\"no.good.token\"}")
        #expect(refused["status"]?.int == 401)
        let renewed = try socket.request("{\"id\":3,\"op\":\"auth\",\"token\":\"\(long)\"}")
        #expect(renewed["status"]?.int == 200)
        let feed = try stream(server, "d", short)
        #expect(feed.isOpen == false || feed.head.status == 200)
        // The first token ends.
        try server.advanceClock(ms: 31_000)
        expect(401, try Caller(try server.connect(), short).get("/d/key/k"))
        expect(201, try admin.put("/d/key/k", "1"))
        guard case .text(let event) = try socket.receive() else {
            Issue.record("no event after another token")
            return
        }
        #expect(event.contains("\"key\":\"k\""))
        // A token for something else replaces both: what it does not name is not delivered.
        #expect(
            try socket.request("{\"id\":4,\"op\":\"auth\",\"token\":\"\(other)\"}")["status"]?.int
                == 200)
        expect(201, try admin.put("/d/key/k", "2"))
        #expect(try socket.request("{\"id\":5,\"op\":\"ping\"}")["id"]?.int == 5)
    }
}

/// A node that an anonymous client finds.
@Suite(.serialized) struct `A fresh node and a stranger` {
    @Test func `off loopback they read what is public, and can do nothing else`() throws {
        let server = try Server.start(
            environment: ["JWT_SECRET=\(TableNode.jwtSecret)"], on: "0.0.0.0:0")
        #expect(server.log.contains("needletail token --admin"))
        let anonymous = Caller(try server.connect(), nil)
        let billing = Caller(try server.connect(), try Server.signedToken("billing"))
        expect(201, try billing.put("/news/key/k", "\"hello\""))
        expect(200, try anonymous.get("/news/key/k"))
        expect(401, try server.login("mallory", "a secret"))
        expect(401, try anonymous.put("/news/key/k", "1"))
        expect(401, try anonymous.post("/logout", ""))
        expect(401, try anonymous.request("PUT", "/news", "{\"read\":\"admin\"}"))
        expect(401, try anonymous.get("/admin/users"))
        expect(401, try anonymous.get("/admin/connections"))
        expect(401, try anonymous.post("/admin/snapshot", ""))
        let redis = try RESPCaller(server)
        for command in [["GET", "k"], ["SET", "k", "1"], ["KEYS", "*"], ["CONFIG", "GET", "*"]] {
            #expect(try redis.call(command).hasPrefix("-DENIED "))
        }
        #expect(try redis.call("AUTH", "mallory", "a secret").hasPrefix("-WRONGPASS "))
        for path in ["/health", "/ready", "/membership", "/metrics", "/stats"] {
            let reply = try anonymous.get(path)
            expect(200, reply)
            #expect(!reply.text.contains("billing") && !reply.text.contains("news"), "\(path)")
        }
        let admin = Caller(try server.connect(), try Server.signedToken("ops", "--admin"))
        expect(200, try admin.post("/auth/alice", "{\"secret\":\"alice's secret\"}"))
        expect(200, try server.login("alice", "alice's secret"))
    }

    @Test func `in local mode the node's own user makes accounts, and nobody through a proxy`()
        throws
    {
        let server = try Server.start()
        func signUp(_ name: String, _ headers: String, host: String = "localhost") throws -> Int {
            let client = try server.connect()
            let body = "{\"secret\":\"a secret\"}"
            try client.send(
                "POST /auth/\(name) HTTP/1.1\r\nHost: \(host)\r\n\(headers)"
                    + "Content-Type: application/json\r\nContent-Length: \(body.utf8.count)\r\n\r\n\(body)"
            )
            return try client.reply(withinMs: 30_000).status
        }
        #expect(try signUp("a", "") == 200)
        #expect(try signUp("b", "", host: "127.0.0.1:\(server.port)") == 200)
        #expect(try signUp("c", "Origin: http://localhost:3000\r\n") == 200)
        #expect(try signUp("d", "X-Forwarded-For: 192.0.2.1\r\n") == 401)
        #expect(try signUp("d", "Forwarded: for=192.0.2.1\r\n") == 401)
        #expect(try signUp("d", "Origin: https://evil.example\r\n") == 401)
        #expect(try signUp("d", "", host: "evil.example") == 401)
        #expect(try signUp("d", "", host: "localhost.evil.example") == 401)
    }
}
