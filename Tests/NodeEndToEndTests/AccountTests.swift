import TestClient
import Testing

@Suite(.serialized) struct `Accounts` {
    /// A node whose password hashes take their real time, so that logins wait for each other.
    private func startWithSlowHashes(_ config: NodeConfig, directory: String? = nil) throws
        -> Server
    {
        try config.start(directory: directory, environment: ["NEEDLETAIL_TEST_CHEAP_HASH=0"])
    }

    /// Sends a login behind another request, whose reply shows that the node has read both.
    private func beginLogin(_ user: String, _ server: Server) throws -> Client {
        let client = try server.connect()
        let login = Client.requestBytes(
            "POST", "/auth/\(user)", body: Array("{\"secret\":\"s\"}".utf8))
        try client.send(Client.requestBytes("GET", "/health") + login)
        expect(200, try client.reply())
        return client
    }

    @Test(arguments: NodeConfig.allCases)
    func `the first to come is made a user, and known from then on`(_ config: NodeConfig) throws {
        let server = try config.start()
        for user in ["carol", "dave"] {
            let first = expect(200, try server.login(user, "a secret"))
            #expect(first.json?.names == ["status", "token"], "\(first.text)")
            #expect(first.json?["status"]?.string == "User created")
            let again = expect(200, try server.login(user, "a secret"))
            #expect(again.json?.names == ["token"], "\(again.text)")
            let wrong = expect(401, try server.login(user, "A secret"))
            #expect(!wrong.text.contains("secret\""))
            for reply in [first, again] {
                let token = try #require(reply.json?["token"]?.string)
                #expect(reply.header("cache-control")?.contains("no-store") == true)
                let caller = Caller(try server.connect(), token)
                for key in 0..<4 {
                    expectRecord(
                        expect(201, try caller.put("/\(user)/key/\(key)", "1")), "1", owner: user)
                }
            }
        }
    }

    @Test(arguments: NodeConfig.few)
    func `a secret has 1 to 1024 bytes, of any kind`(_ config: NodeConfig) throws {
        let server = try config.start()
        let longest = String(repeating: "s", count: 1024)
        for (user, secret, other) in [
            ("one", "s", "t"), ("long", longest, String(longest.dropLast()) + "t"),
            ("unicode", "é😀\u{0}\n", "é😀\u{0}"),
        ] {
            expect(200, try server.login(user, secret), user)
            expect(200, try server.login(user, secret), user)
            expect(401, try server.login(user, other), user)
        }
        expect(400, try server.login("longer", longest + "s"))
        expect(400, try server.login("wide", String(repeating: "é", count: 513)))
        expect(400, try server.login("empty", ""))
        let escaped = try server.connect().request(
            "POST", "/auth/one", body: "{ \"secret\" : \"\\u0073\" }")
        expect(200, escaped, "the secret is the string, not how it is written")
    }

    @Test(arguments: NodeConfig.allCases)
    func `a bad body or name makes no user`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let client = try node.server.connect()
        let user = node.table("user")
        for body in [
            "", "{}", "[]", "\"secret\"", "null", "{\"secret\":1}", "{\"secret\":null}",
            "{\"secret\":[\"a\"]}", "{\"secret\":\"a\"", "{\"secret\":\"a\"}x",
            "{\"password\":\"abc\"}", "{\"secret\":\"a\",\"secret\":\"b\"}",
            "{\"secret\":\"\\ud800\"}", "secret=a",
        ] {
            expect(400, try client.request("POST", "/auth/\(user)", body: body), body)
        }
        for name in [
            "_hidden", ".hidden", "-option", "a%20b", "a%2Fb", "%C3%A9", "a%00", "a@b",
            String(repeating: "n", count: 200), "%22", "a:b",
        ] {
            let reply = try client.request("POST", "/auth/\(name)", body: "{\"secret\":\"abc\"}")
            expect(400, reply, name)
        }
        for path in ["/auth", "/auth/", "/auth/a/b"] {
            let reply = try client.request("POST", path, body: "{\"secret\":\"abc\"}")
            expect([400, 404, 405], reply, path)
        }
        let plain = try client.request(
            "POST", "/auth/\(user)", "Content-Type: text/plain\r\n", body: "{\"secret\":\"abc\"}")
        expect(415, plain)
        let created = try client.request(
            "POST", "/auth/\(user)", "Content-Type: application/json; charset=utf-8\r\n",
            body: "{\"secret\":\"abc\"}")
        #expect(created.json?["status"]?.string == "User created", "nobody had the name before")
    }

    @Test(arguments: NodeConfig.few)
    func `names differ by case, and each is its own`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let name = node.table("case")
        let upper = name.uppercased()
        for user in [name, upper, name + ".x", name + "_x"] {
            let reply = expect(200, try node.server.login(user, "of \(user)"))
            #expect(reply.json?["status"]?.string == "User created", "\(user)")
        }
        expect(401, try node.server.login(upper, "of \(name)"))
    }

    @Test(arguments: NodeConfig.few)
    func `of twenty who make the same user, one does`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        for round in 0..<(isSoak ? 50 : 5) {
            let user = node.table("twenty-\(round)")
            let replies = try atOnce(20) { _ in try node.server.login(user, "the same") }
            #expect(replies.allSatisfy { $0.status == 200 }, "\(replies.map(\.status))")
            let created = replies.filter { $0.json?["status"]?.string == "User created" }
            #expect(created.count == 1)
            let tokens = replies.compactMap { $0.json?["token"]?.string }
            #expect(tokens.count == 20)
            let subjects = Set(tokens.compactMap { TokenText($0)?.claims["sub"]?.string })
            #expect(subjects.count == 1)
        }
    }

    @Test(arguments: NodeConfig.few)
    func `of many with different secrets, one has the name`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let user = node.table("contested")
        let replies = try atOnce(8) { try node.server.login(user, "secret \($0)") }
        #expect(replies.filter { $0.status == 200 }.count == 1, "\(replies.map(\.status))")
        let winner = try #require(replies.firstIndex { $0.status == 200 })
        #expect(replies[winner].json?["status"]?.string == "User created")
        #expect(replies.enumerated().allSatisfy { $0 == winner || [401, 429].contains($1.status) })
        expect(200, try node.server.login(user, "secret \(winner)"))
    }

    /// Half of them over HTTP, half over RESP; and again after a restart, when nothing is remembered.
    @Test(arguments: NodeConfig.few)
    func `a pool of a hundred connections logs in at once`(_ config: NodeConfig) throws {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        for round in 0..<2 {
            let server = try startWithSlowHashes(config, directory: home + "/data")
            if round == 0 { expect(200, try server.login("alice", "hers")) }
            let people = try (0..<50).map { _ in try server.connect() }
            let programs = try (0..<50).map { _ in try RESPCaller(server) }
            let login = Client.requestBytes(
                "POST", "/auth/alice", body: Array("{\"secret\":\"hers\"}".utf8))
            for (client, program) in zip(people, programs) {
                try client.send(login)
                try program.send("AUTH", "alice", "hers")
            }
            for client in people { expect(200, try client.reply(withinMs: 30_000)) }
            for program in programs { #expect(RESPCaller.text(try program.receive()) == "OK") }
            server.crash()
        }
    }

    @Test(arguments: NodeConfig.few)
    func `ten users log in at once for the first time`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let user = node.table("ten")
        let replies = try atOnce(10) { try node.server.login("\(user)-\($0)", "secret \($0)") }
        #expect(replies.allSatisfy { $0.status == 200 }, "\(replies.map(\.status))")
    }

    @Test(arguments: NodeConfig.few)
    func `whoever guesses at a user shuts out nobody but themselves`(_ config: NodeConfig) throws {
        let server = try config.start(["--trusted-proxy", "127.0.0.1"])
        expect(200, try server.login("alice", "hers"))
        func login(_ secret: String, from address: String) throws -> Int {
            try server.connect().request(
                "POST", "/auth/alice", "X-Forwarded-For: \(address)\r\n",
                body: "{\"secret\":\"\(secret)\"}", withinMs: 30_000
            ).status
        }
        let guesses = try (0..<30).map { try login("guess \($0)", from: "203.0.113.2") }
        #expect(guesses.first == 401 && guesses.last == 429, "\(guesses)")
        // No answer may depend on the secret now, though others have just used it.
        #expect(try login("hers", from: "203.0.113.2") == 429)
        #expect(try login("hers", from: "203.0.113.3") == 200)
    }

    @Test(arguments: NodeConfig.few)
    func `who guesses has to wait, and nobody else does`(_ config: NodeConfig) throws {
        let server = try config.start()
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        let bob = Caller(try server.connect(), try server.token("bob", "his"))
        expect(201, try bob.put("/t/key/k", "1"))
        // Nobody is believed who says that they come from somewhere else each time.
        let guesses = try (0..<40).map {
            try server.connect().request(
                "POST", "/auth/alice",
                "X-Forwarded-For: 203.0.113.\($0)\r\nForwarded: for=203.0.113.\($0)\r\n",
                body: "{\"secret\":\"guess \($0)\"}")
        }
        #expect(guesses.allSatisfy { [401, 429].contains($0.status) }, "\(guesses.map(\.status))")
        #expect(guesses.first?.status == 401)
        let refusal = try #require(guesses.first { $0.status == 429 })
        let wait = try #require(refusal.header("retry-after").flatMap { Int($0) })
        #expect((1...3600).contains(wait))
        #expect(refusal.errorMessage != nil)
        #expect(guesses.last?.status == 429)
        #expect(guesses.filter { $0.status == 401 }.count <= 30)
        // Reading and writing go on, for her too.
        expect(200, try bob.get("/t/key/k"))
        expect(201, try alice.put("/t/key/hers", "1"))
    }

    @Test func `a failed login is in the log with its address, and an untrusted proxy once`() throws
    {
        let server = try Server.start()
        expect(200, try server.login("alice", "hers"))
        for _ in 0..<2 {
            let reply = try server.connect().request(
                "POST", "/auth/alice", "X-Forwarded-For: 203.0.113.9\r\n",
                body: "{\"secret\":\"guess\"}", withinMs: 30_000)
            expect(401, reply)
        }
        #expect(try RESPCaller(server).call("AUTH", "alice", "guess").hasPrefix("-WRONGPASS"))
        let failed = server.logLines.filter { $0.contains(" login failed ") }
        #expect(failed.count == 3)
        #expect(
            failed.allSatisfy { $0.hasSuffix("user=alice addr=127.0.0.1 why=wrong_secret") },
            "\(failed)")
        let logged = server.logLines.filter { $0.contains("--trusted-proxy 127.0.0.1") }
        #expect(logged.count == 1, "\(server.log)")
    }

    @Test(arguments: NodeConfig.few)
    func `behind a trusted proxy only who guesses has to wait`(_ config: NodeConfig) throws {
        let server = try config.start(["--trusted-proxy", "127.0.0.0/8", "--signup", "open"])
        func login(_ user: String, _ headers: String) throws -> Reply {
            try server.connect().request(
                "POST", "/auth/\(user)", headers, body: "{\"secret\":\"s\"}")
        }
        let users = (0..<8).map { "user-\($0)" }
        for user in users { expect(200, try server.login(user, "the right one")) }
        // One client tries name after name, whatever it claims to be itself.
        var statuses: [Int] = []
        // On a busy machine hashes are slow and the bucket refills meanwhile, so it takes more guesses.
        for number in 0..<80 where statuses.last != 429 {
            let claim = "X-Forwarded-For: 198.51.100.\(number)"
            let headerValue =
                number % 2 == 0
                ? "\(claim), 203.0.113.9, 127.0.0.2\r\n"
                : "\(claim)\r\nX-Forwarded-For: 203.0.113.9\r\n"
            statuses.append(try login(users[number % users.count], headerValue).status)
        }
        #expect(statuses.first == 401 && statuses.last == 429, "\(statuses)")
        #expect(try login("x", "X-Forwarded-For: 203.0.113.9\r\n").status == 429)
        #expect(try login("x", "Forwarded: for=203.0.113.9\r\n").status == 429)
        // Everybody else behind the same proxy may.
        expect(200, try login("x", "X-Forwarded-For: 203.0.113.10\r\n"))
        expect(200, try login("y", "Forwarded: for=203.0.113.11;proto=https\r\n"))
        expect(200, try login("z", ""))
    }

    @Test(arguments: NodeConfig.allCases)
    func `there is an admin where the operator says so`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let admin = expect(200, try node.server.login("admin", TableNode.adminPassword))
        let token = try #require(admin.json?["token"]?.string)
        #expect(TokenText(token)?.claims["name"]?.string == "admin")
        expect(401, try node.server.login("admin", "guess"))
        let without = try config.start()
        for secret in ["", "admin", TableNode.adminPassword] {
            expect([400, 401], try without.login("admin", secret))
        }
        expect(401, try without.login("admin", TableNode.adminPassword))
    }

    @Test(arguments: NodeConfig.few)
    func `hashing keeps nobody waiting`(_ config: NodeConfig) throws {
        let server = try startWithSlowHashes(config)
        let logins = try (0..<15).map { try beginLogin("slow-\($0)", server) }
        expect(404, try server.request("GET", "/t/key/k"))
        // Hashes are made one after another and at a low priority, so a busy machine delays them most.
        let isLastReplied = (try? logins[14].waitForData(withinMs: 0)) != nil
        #expect(!isLastReplied)
        expect(200, try logins[0].reply(withinMs: 120_000))
    }

    @Test(arguments: NodeConfig.few)
    func `who leaves while the hash is made leaves nothing behind`(_ config: NodeConfig) throws {
        let server = try startWithSlowHashes(config)
        for number in 0..<6 {
            let client = try beginLogin("gone-\(number / 2)", server)
            if number % 2 == 0 { client.close() } else { client.reset() }
        }
        for number in 0..<3 { expect(200, try server.login("gone-\(number)", "s")) }
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `a password is not hashed for who has left`(_ config: NodeConfig) throws {
        let server = try startWithSlowHashes(config)
        expect(200, try server.login("known", "s"))
        let people = try (0..<10).map { try beginLogin("user-\($0)", server) }
        let programs = try (0..<10).map { number in
            let caller = try RESPCaller(server)
            try caller.client.send(
                RESPCaller.bytes([Array("PING".utf8)])
                    + RESPCaller.bytes(["AUTH", "known", "\(number)"].map { Array($0.utf8) }))
            #expect(RESPCaller.text(try caller.receive()) == "PONG")
            return caller.client
        }
        for client in people + programs { client.reset() }
        // Hashed one after the other: when this one is answered, so are all that were before it.
        expect(200, try server.login("last", "s"))
        let metrics = try server.connect().request("GET", "/metrics", "Accept: text/plain\r\n").text
        let replied = metrics.split(separator: "\n").filter {
            $0.hasPrefix("needletail_logins_total{")
        }.compactMap { $0.split(separator: " ").last.flatMap { Double($0) } }.reduce(0, +)
        #expect(replied >= 2 && replied < 12, "\(replied) of 22 logins were answered")
    }

    /// The long form has a thousand names. The test of the service itself plays ten thousand.
    @Test(arguments: NodeConfig.few)
    func `of two who race for a name, again and again, one makes the user each time`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        let racer = node.table("racer")
        let names = (0..<(isSoak ? 1000 : 20)).map { "\(racer)-\($0)" }
        let barrier = Barrier(2)
        let statuses = try atOnce(2) { _ -> [String] in
            let client = try node.server.connect()
            var statuses: [String] = []
            var failure: (any Error)?
            for name in names {
                barrier.wait()
                if failure != nil { continue }
                do {
                    let reply = try client.request(
                        "POST", "/auth/\(name)", body: "{\"secret\":\"the same\"}",
                        withinMs: 30_000)
                    statuses.append(reply.json?["status"]?.string ?? "\(reply.status)")
                } catch {
                    failure = error
                }
            }
            if let failure { throw failure }
            return statuses
        }
        for (number, name) in names.enumerated() {
            let pair = [statuses[0][number], statuses[1][number]]
            #expect(Set(pair) == ["User created", "200"], "\(name): \(pair)")
        }
    }
}
