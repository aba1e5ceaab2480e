import TestClient
import Testing

@Suite(.serialized) struct `A greedy tenant` {
    @Test func `creates no table by a refused write, and only so many by others`() throws {
        let server = try Server.start()
        let (mallory, ada) = (try Tenant("mallory", on: server), try Tenant("ada", on: server))
        let made = try mallory.caller(server).post("/apikeys", #"{"name":"r","scopes":["read"]}"#)
        let reader = Caller(try server.connect(), made.json?["key"]?.string)
        expect(403, try reader.put("/refused/key/k", "1"))
        let narrow = try mallory.caller(server).post("/apikeys", #"{"name":"s","write":["t0/*"]}"#)
        let siren = Caller(try server.connect(), narrow.json?["key"]?.string)
        expect(403, try siren.put("/refused/key/k", "1"))
        expect(404, try siren.get("/refused"))
        expect(201, try siren.put("/t0/key/k", "1"))

        let program = try mallory.program(server)
        for first in stride(from: 0, to: 16_384, by: 128) {
            let rest =
                "/key/k HTTP/1.1\r\nHost: t\r\n\(program.credentials)Content-Length: 11\r\n\r\n"
            try program.client.send(
                (first..<first + 128).map { "PUT /t\($0)\(rest){\"value\":1}" }.joined())
            for _ in 0..<128 { try #require(try program.client.reply().status == 201) }
        }
        expect(507, try mallory.caller(server).put("/more/key/k", "1"))
        expect(201, try mallory.caller(server).put("/t0/key/more", "1"))
        expect(201, try ada.caller(server).put("/more/key/k", "1"))
    }

    @Test(arguments: [(["--quota-bytes", "20KiB"], 20), (["--max-memory", "8MiB"], 256)])
    func `selects no more tables than the quota and the memory allow`(
        _ options: [String], _ share: Int
    ) throws {
        let server = try Server.start(options)
        let ada = try Tenant("ada", on: server)
        _ = try server.token("mallory", "a secret")
        let redis = try RESPCaller(server)
        #expect(try redis.call("AUTH", "mallory", "a secret") == "OK")
        let replies = try (0..<300).map { try redis.call("SELECT", "t\($0)") }
        #expect(replies.firstIndex { $0.hasPrefix("-NOPERM") } == share)
        expect(201, try ada.caller(server).put("/hers/key/k", "1"))
        expect(200, try ada.program(server).put("k", "v"))
    }

    @Test func `has a share of logins, and renews each as often as it likes`() throws {
        let server = try Server.start(["--shards", "2"])
        _ = try server.token("mallory", "a secret")
        let client = Caller(try server.connect(), nil)
        func logIn() throws -> Reply {
            try client.post("/login", #"{"username":"mallory","password":"a secret"}"#)
        }
        func renew(_ tokens: Reply) throws -> Reply {
            let token = tokens.json?["refresh_token"]?.string ?? ""
            return try client.post("/token/refresh", #"{"refresh_token":"\#(token)"}"#)
        }
        func logOut(_ times: Int) throws {
            for _ in 0..<times {
                let login = Caller(client.client, try logIn().json?["access_token"]?.string)
                try #require(try login.post("/logout", "").status == 200)
            }
        }
        var tokens = try logIn()
        for _ in 0..<2000 { tokens = try renew(tokens) }
        expect(200, tokens)
        try logOut(1023)
        expect(409, try renew(try logIn()))
        try logOut(1)
        expect(401, try renew(tokens))
        expect(200, try renew(try logIn()))
    }

    @Test func `who fills the memory can still be banned`() throws {
        let server = try Server.start(
            ["--max-memory", "8MiB"], environment: ["ADMIN_PASSWORD=root"])
        let mallory = try Tenant("mallory", on: server)
        let (redis, caller) = (try mallory.redis(server), try mallory.caller(server))
        var count = 0
        for bytes in [10_000, 10] {
            let value = String(repeating: "v", count: bytes)
            while try redis.call("SET", "k\(count)", value) == "OK" { count += 1 }
        }
        for topics in [7, 0] {
            let list = Array(repeating: String(repeating: "t", count: 1000), count: topics)
            while try caller.post("/apikeys", #"{"name":"k","read":\#(list)}"#).status == 201 {}
        }
        func logsOut() throws -> Bool {
            let login = Caller(caller.client, try server.token("mallory", "a secret"))
            return try login.post("/logout", "").status == 200
        }
        let hasCapacity = try (0..<100).allSatisfy { _ in try logsOut() }
        #expect(!hasCapacity)

        let admin = Caller(try server.connect(), try server.token("admin", "root"))
        expect(200, try admin.request("PUT", "/closed", #"{"read":"admin"}"#))
        expect(200, try admin.request("PATCH", "/admin/users/mallory", #"{"is_active":false}"#))
        expect(401, try caller.get("/apikeys"))
        expect(200, try admin.delete("/admin/users/mallory"))
    }

    @Test func `leaves content types for the others`() throws {
        let server = try Server.start(`The service`.options)
        let mallory = try Tenant("mallory", on: server).program(server)
        for number in 0..<256 { expect(200, try mallory.put("k", "v", "a/\(number)")) }
        expect(415, try mallory.put("k", "v", "a/more"))
        expect(200, try mallory.put("k", "v", "a/0"))
        expect(200, try Tenant("ada", on: server).program(server).put("k", "v", "a/more"))
    }

    @Test func `cannot make others wait with many keys or with the expiry of long fields`() throws {
        let server = try Server.start(["--shards", "2"])
        let redis = try Tenant("mallory", on: server).redis(server)
        let keys = (0...4096).map { "\($0)" }
        for command in ["SUNION", "PFCOUNT", "WATCH"] {
            #expect(try redis.call([command] + keys).contains("at most 4096 keys"))
        }
        #expect(try redis.call(["WATCH"] + keys.dropFirst()) == "OK")
        #expect(try !redis.call(["EXISTS"] + keys).contains("ERR"))
        _ = try redis.call("HSET", "h", "f", String(repeating: "x", count: 1 << 20))
        #expect(try redis.call("HEXPIRE", "h", "60", "FIELDS", "1", "f").contains("at most 1 MiB"))
    }

    @Test func `gets an error for a command that finds no memory, and keeps the connection`() throws
    {
        let server = try Server.start(["--test-limit", "body-budget=1MiB", "--max-value", "1MiB"])
        let redis = try RESPCaller(server)
        let long = String(repeating: "x", count: 700_000)
        #expect(try redis.call("MSET", "a", long, "b", long).hasPrefix("-OOM "))
        #expect(try redis.call("MULTI") == "OK")
        #expect(try redis.call("MSET", "a", long, "b", long).hasPrefix("-OOM "))
        #expect(try redis.call("EXEC").hasPrefix("-EXECABORT "))
        #expect(try redis.call("SET", "a", String(long.prefix(100_000))) == "OK")
    }

    @Test func `cannot fill the memory with deleted keys`() throws {
        let server = try Server.start(["--max-memory", "8MiB", "--shards", "1"])
        let redis = try Tenant("mallory", on: server).redis(server)
        let long = String(repeating: "k", count: 1000)
        for first in stride(from: 0, to: 10_000, by: 50) {
            for number in first..<first + 50 {
                try redis.send("SET", "\(number)\(long)", "1")
                try redis.send("DEL", "\(number)\(long)")
            }
            for _ in 0..<100 { try #require(!RESPCaller.text(try redis.receive()).contains("OOM")) }
        }
        #expect(try Tenant("ada", on: server).redis(server).call("SET", "k", long) == "OK")
    }

    @Test(arguments: [false, true])
    func `or a stranger leaves others a part of the body budget`(_ isAnonymous: Bool) throws {
        let server = try Server.start([
            "--test-limit", "body-budget=1MiB", "--max-value", "128KiB", "--test-limit",
            "body-timeout=10m", "--shards",
            "1",
        ])
        let (mallory, ada) = (try Tenant("mallory", on: server), try Tenant("ada", on: server))
        let login = isAnonymous ? "" : "Authorization: Bearer \(mallory.token)\r\n"
        let head = "POST /t/keys HTTP/1.1\r\nHost: t\r\n\(login)Content-Length: 16000\r\n"
        let long = "X: \(String(repeating: "x", count: 2000))\r\n\r\n"
        let clients = try (0..<80).map { _ in try server.connect() }
        for client in clients { try client.send(head + long + " ") }
        // Which requests fit into the share depends on how their bytes arrive.
        func refused() -> [Client] {
            clients.filter { (try? $0.waitForData(withinMs: 1)) == true }
        }
        try #require(becomes { refused().count >= 40 })
        for client in refused() { #expect(try client.reply().status == 503) }
        let value = String(repeating: "v", count: 100_000)
        expect(201, try ada.caller(server).put("/t/key/k", "\"\(value)\""))
        #expect(try ada.redis(server).call("SET", "k", value) == "OK")
        withExtendedLifetime(clients) {}
    }

    @Test func `has a share of the memory for open transactions`() throws {
        let server = try Server.start(["--client-memory", "8MiB", "--max-value", "1MiB"])
        let (mallory, ada) = (try Tenant("mallory", on: server), try Tenant("ada", on: server))
        let value = String(repeating: "v", count: 10_000)
        func fill(_ redis: RESPCaller) throws -> Int {
            #expect(try redis.call("MULTI") == "OK")
            return try (0..<150).filter { _ in try redis.call("SET", "k", value) == "QUEUED" }.count
        }
        let (first, second) = (try mallory.redis(server), try mallory.redis(server))
        let share = try fill(first)
        #expect((50...105).contains(share))
        #expect(try fill(second) == 0)
        #expect(try second.call("SET", "k", value).contains("their share"))
        #expect(try first.call("DISCARD") == "OK")
        #expect(try fill(first) == share)
        #expect(try fill(try ada.redis(server)) >= share / 3)
        #expect(try fill(try RESPCaller(server)) == 150)
    }
}
