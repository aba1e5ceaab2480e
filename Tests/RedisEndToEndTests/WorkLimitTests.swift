import TestClient
import Testing

/// A user gets an error for work that would make others wait. The admin does not.
@Suite struct `Limits on a user's work` {
    private func login(_ name: String, _ server: Server) throws -> RESPCaller {
        _ = try server.token(name, "a secret")
        let redis = try RESPCaller(server)
        #expect(try redis.call("AUTH", name, "a secret") == "OK")
        return redis
    }

    private func many(_ count: Int, _ line: String) -> [String] {
        Array(repeating: line, count: count)
    }

    /// Sends the lines as one MULTI, and returns the reply to EXEC.
    private func exec(_ redis: RESPCaller, _ lines: [String]) throws -> String {
        for line in ["MULTI"] + lines {
            try redis.send(line.split(separator: " ").map(String.init))
        }
        for _ in 0...lines.count { _ = try redis.receive() }
        return try redis.call("EXEC")
    }

    /// Starts a script that holds a key, and counts as a writer, until it is killed.
    private func hold(_ key: String, _ runner: RESPCaller, _ other: RESPCaller) throws -> RESPCaller
    {
        #expect(try other.call("CONFIG", "SET", "busy-reply-threshold", "0") == "OK")
        try runner.send("EVAL", "redis.call('strlen', KEYS[1]) while 1 do end", "1", key)
        #expect(becomes { (try? other.call("INFO", "commandstats"))?.contains("strlen") == true })
        return runner
    }

    @Test(arguments: NodeConfig.few)
    func `a command that would stop its shard is refused`(_ config: NodeConfig) throws {
        let server = try config.start()
        let (alice, admin) = (try login("alice", server), try RESPCaller(server))
        let locations = (0..<11_000).flatMap { ["1", "1", "\($0)"] }
        #expect(try alice.call(["GEOADD", "g"] + locations).contains("at most 32768 arguments"))
        #expect(try alice.call(["GEOADD", "g"] + locations.dropLast(300)) == "10900")
        #expect(try alice.call(["RPUSH", "l"] + many(20_000, "1")) == "20000")
        for name in ["DUMP", "SORT"] { #expect(try !alice.call(name, "l").hasPrefix("-")) }
        #expect(try alice.call("SADD", "s", "m") == "1")
        let search = ["GEOSEARCH", "g", "FROMLONLAT", "1", "1", "BYRADIUS", "1", "km", "WITHDIST"]
        #expect(
            try alice.call(["GEOADD", "g"] + (0..<2000).flatMap { ["1", "1", "n\($0)"] }) == "2000")
        for command in [
            ["GEOPOS", "g"] + many(20_000, "m"), search, ["SRANDMEMBER", "s", "-40000"],
            ["SORT_RO", "l", "BY", "no*", "LIMIT", "0", "1"], ["CONFIG", "GET"] + many(1024, "x"),
        ] {
            #expect(try alice.call(command).contains("at most"), "\(command[0])")
            #expect(try !admin.call(command).hasPrefix("-"), "\(command[0])")
        }
        #expect(try !alice.call(search + ["COUNT", "1"]).hasPrefix("-"))
        let dumpOfSet = "\u{2}" + String(repeating: "x", count: 400_000)
        #expect(try alice.call("RESTORE", "r", "0", dumpOfSet).contains("at most 70 ms"))
    }

    @Test(arguments: NodeConfig.few)
    func `a transaction that would take long is refused before it changes anything`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(["--scripts", "everyone"])
        let alice = try login("alice", server)
        #expect(try alice.call("SETRANGE", "big", "4000000", "x") == "4000001")
        #expect(try alice.call("SADD", "s", "m") == "1")
        let push = "RPUSH new " + many(1000, "1").joined(separator: " ")
        for lines in [
            many(100, "BITOP NOT big big"), many(30, "SRANDMEMBER s -30000"),
            ["COPY big new"] + many(100, "COPY new other REPLACE"),
            ["SETRANGE new 4000000 x"] + many(100, "BITOP NOT new new"),
            [push] + many(600, "SORT new STORE other"), many(80, push) + ["SORT new STORE other"],
            many(40, "SADD new " + (0..<1000).map { "\($0)" }.joined(separator: " ")) + [
                "SPOP new 40000"
            ],
            ["SMOVE s new m", "SRANDMEMBER new -40000"],
        ] {
            let reply = try exec(alice, ["SET first 1"] + lines)
            #expect(reply.hasPrefix("-EXECABORT") && reply.contains("500 ms"), "\(lines[1])")
        }
        #expect(try alice.call("EXISTS", "first", "new", "other") == "0")
        #expect(try exec(try RESPCaller(server), many(9, "SRANDMEMBER s -40000")).hasPrefix("[[m"))
        let bob = try login("bob", server)
        #expect(try exec(bob, many(100, "BITCOUNT big")).contains("other owners"))
        let small = (0..<500).flatMap { _ in
            ["PUBLISH c m", "LPUSH q x", "LTRIM q 0 99", "EVAL return(1) 0"]
        }
        #expect(try exec(bob, ["SCARD s"] + small).hasPrefix("[1 0 1 OK 1"))
        // The stored elements and the new ones each fit into a step, but their sum does not.
        #expect(try alice.call(["RPUSH", "new"] + many(40_000, "1")) == "40000")
        #expect(
            try exec(alice, many(40, push) + ["SORT new STORE other"]).hasSuffix("80000 80000]"))
    }

    @Test(arguments: NodeConfig.few)
    func `thousands of small commands are one transaction`(_ config: NodeConfig) throws {
        let server = try config.start()
        let lines = (0..<1000).flatMap {
            [
                "SET k\($0) v", "LPUSH l \($0)", "LTRIM l 0 99", "ZADD z \($0) \($0)",
                "ZREMRANGEBYRANK z 0 -100", "ZRANGE z 0 0", "SETBIT b \($0 * 1000) 1",
                "PFADD p \($0)",
            ]
        }
        let alice = try login("alice", server)
        for _ in 0..<2 { #expect(try !exec(alice, lines).contains("-")) }
    }

    @Test func `reads of a value that the transaction itself has grown count as work`() throws {
        let server = try Server.start()
        let alice = try login("alice", server)
        let reply = try exec(alice, ["SETRANGE k 4000000 x"] + many(3000, "BITCOUNT k"))
        #expect(reply.hasPrefix("-EXECABORT"), "\(reply.prefix(100))")
        #expect(try alice.call("EXISTS", "k") == "0")
        withExtendedLifetime(server) {}
    }

    @Test func `a user does not lock a key that the user may not use`() throws {
        let node = try TableNode(NodeConfig(io: .epoll, shards: 1))
        let (admin, first) = (try node.asAdminOverRESP(), try node.asAliceOverRESP())
        let (second, narrow) = (try node.asAliceOverRESP(), try node.asAliceOverRESP())
        #expect(try node.asBobOverRESP().call("SET", "secret", "1") == "OK")
        try node.setRule("owner", "default")
        let rules = #"{"read":"admin","write":"admin"}"#
        expect([200, 201], try node.asAdmin().request("PUT", "/shut", rules))
        let runner = try hold("busy", try node.asAdminOverRESP(), admin)
        for (redis, table) in [(first, "0"), (narrow, "shut")] {
            for command in [["MULTI"], ["GET", "busy"], ["SELECT", table], ["GET", "secret"]] {
                _ = try redis.call(command)
            }
            try redis.send("EXEC")
        }
        #expect(try second.call("SUNION", "busy", "secret").hasPrefix("-NOPERM"))
        #expect(try admin.call("GET", "secret") == "1")
        #expect(try admin.call("SELECT", "shut") == "OK")
        #expect(try admin.call("GET", "secret") == "nil")
        #expect(try !runner.pollReply())
        #expect(try admin.call("SCRIPT", "KILL") == "OK")
        for redis in [first, narrow] {
            #expect(RESPCaller.text(try redis.receive()).hasPrefix("[nil OK -NOPERM"))
        }
    }

    @Test func `while a snapshot waits for a long writer, only the user who floods the log waits`()
        throws
    {
        // The node ends every script after 30 s, which a busy machine can need for the flood.
        #expect(try (0..<10).contains { _ in try floodBesideScript() })
    }

    /// False: the script has ended before the flood was refused, so nothing could be judged.
    private func floodBesideScript() throws -> Bool {
        let server = try NodeConfig(io: .epoll, shards: 2).start([
            "--test-limit", "snapshot-after=1MiB",
        ])
        let (alice, bob) = (try login("alice", server), try login("bob", server))
        let runner = try hold("busy", try RESPCaller(server), try RESPCaller(server))
        let value = String(repeating: "v", count: 1 << 20)
        var written = 0
        while written < 200, try alice.call("SET", "k", value) == "OK" {
            if try runner.pollReply() { return false }
            written += 1
        }
        try #require((33..<200).contains(written))
        #expect(try alice.call("COPY", "k", "k2").hasPrefix("-TRYAGAIN"))
        #expect(try exec(alice, ["SET a 1"]).contains("TRYAGAIN"))
        let caller = Caller(try server.connect(), try server.token("alice", "a secret"))
        expect(503, try caller.put("/default/key/k", "1"))
        #expect(try bob.call(["MSET"] + "abcdefgh".flatMap { ["bob \($0)", "1"] }) == "OK")
        #expect(try !runner.pollReply() && !server.log.contains("info snapshot"))
        #expect(try RESPCaller(server).call("SCRIPT", "KILL") == "OK")
        #expect(becomes { (try? alice.call("SET", "k", "v")) == "OK" })
        return true
    }

    @Test func `a user's patterns are limited over all connections`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let pattern = String(repeating: "?", count: 1000)
        let (one, other) = (try login("alice", server), try login("alice", server))
        for number in 0..<256 {
            #expect(try one.call("PSUBSCRIBE", pattern + "\(number)").hasPrefix("[psubscribe"))
        }
        #expect(try other.call("PSUBSCRIBE", "*x").hasPrefix("-ERR Too many patterns"))
        for (redis, free) in [
            (other, "x*"), (other, pattern + "0"), (try login("bob", server), "*x"),
        ] {
            #expect(try redis.call("PSUBSCRIBE", free).hasPrefix("[psubscribe"))
        }
        _ = try one.call("PUNSUBSCRIBE", pattern + "1")
        #expect(try other.call("PSUBSCRIBE", "*y").hasPrefix("[psubscribe"))
    }

    @Test func `a list at its greatest size says so`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start(["--max-memory", "2GiB"])
        let redis = try RESPCaller(server)
        let element = String(repeating: "v", count: 8 << 20)
        let replies = try (0..<32).map { _ in try redis.call("RPUSH", "l", element) }
        #expect(
            replies.suffix(2) == [
                "31", "-ERR a list must be at most 256 MiB, and a string 512 MiB",
            ])
    }
}
