import TestClient
import Testing

/// A few bytes of a request must not cost the node its memory, its time or its life.
@Suite struct `Commands that cost too much` {
    private func many(_ count: Int, _ arguments: String...) -> [String] {
        Array(Array(repeating: arguments, count: count).joined())
    }

    @Test(arguments: NodeConfig.few)
    func `are refused, with their limit`(_ config: NodeConfig) throws {
        let server = try config.start(["--max-value", "1MiB"])
        let redis = try RESPCaller(server)
        #expect(try redis.call("SETRANGE", "v1", "999999", "x") == "1000000")
        #expect(try redis.call(["RPUSH", "l"] + many(400, "1")) == "400")
        for last in ["1", "2", "3"] {
            #expect(
                try redis.call("SADD", "s", String(repeating: "a", count: 900_000) + last) == "1")
        }
        #expect(try redis.call("HSET", "short", "a", "1") == "1")
        #expect(
            try redis.call(["SADD", "z"] + (0..<1000).map { "a longer member \($0)" }) == "1000")
        for command in [
            ["SORT", "s", "ALPHA", "LIMIT", "0", "0"], ["SSCAN", "s", "0", "MATCH", "*a?b"],
            ["HSCAN", "short", "0", "MATCH", String(repeating: "?", count: 1025)],
            ["ZUNION", "200"] + many(200, "z"),
            ["SORT", "l", "GET", "v*"], ["SORT", "l"] + many(300, "GET", "n*"),
            ["BITOP", "XOR", "{v1}d"] + many(100, "v1"), ["PFCOUNT"] + many(1025, "h"),
            ["EVAL", "return redis.call('set', 'k', ('x'):rep(2^20 + 1))", "0"],
        ] {
            let reply = try redis.call(command)
            #expect(reply.hasPrefix("-ERR") && reply.contains("at most"), "\(reply.prefix(99))")
        }
        let long = String(repeating: "a", count: 9000)
        expect(
            413,
            try server.connect().request("POST", "/cluster/join", body: "{\"sealed\":\"\(long)\"}")
        )
    }

    @Test func `a scan with a huge COUNT returns early, and still finds every member`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        let members = (0..<600).map { "\($0)" + String(repeating: "a", count: 500) }
        #expect(try redis.call(["SADD", "s"] + members) == "600")
        let script = """
            local cursor, calls, found = '0', 0, 0
            repeat
              local page = redis.call('SSCAN', KEYS[1], cursor, 'COUNT', 1e6, 'MATCH', ARGV[1])
              cursor, calls, found = page[1], calls + 1, found + #page[2]
            until cursor == '0'
            return found .. (calls > 1 and ' in several calls' or ' at once')
            """
        let pattern = String(repeating: "*", count: 500) + "a"
        #expect(try redis.call("EVAL", script, "1", "s", pattern) == "600 in several calls")
    }

    @Test func `a MATCH that is refused says whether a member or the pattern is too long`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("SADD", "long", String(repeating: "a", count: 70_000)) == "1")
        #expect(try redis.call("SSCAN", "long", "0", "MATCH", "b*").contains("at most 64 KiB"))
        let members = (0..<40).map { "\($0)" + String(repeating: "a", count: 60_000) }
        #expect(try redis.call(["SADD", "many"] + members) == "40")
        let pattern = String(repeating: "?", count: 1000)
        #expect(
            try redis.call("SSCAN", "many", "0", "MATCH", pattern).contains("a shorter pattern"))
    }

    @Test func `a collection of long members is not copied outside the memory for clients`() throws
    {
        let server = try NodeConfig(io: .epoll, shards: 1).start([
            "--client-memory", "8MiB", "--max-value", "1MiB",
        ])
        let redis = try RESPCaller(server)
        let fill =
            "for i = 1, 60 do local m = i .. ('a'):rep(1e6) redis.call(ARGV[1], KEYS[1], unpack(ARGV[2] and {i, m} or {m})) end"
        for command in [
            ["h", "HSET", "pair"], ["z", "ZADD", "pair"], ["s", "SADD"], ["l", "RPUSH"],
        ] {
            _ = try redis.call(["EVAL", fill, "1"] + command)
        }
        // The average member is short now, so the node does not expect a long reply.
        _ = try redis.call(["ZADD", "z"] + (0..<6000).flatMap { ["99", "\($0)"] })
        let before = server.stats.residentPeakKiB
        for command in [
            "HGETALL h", "HSCAN h 0", "HRANDFIELD h 60 WITHVALUES", "ZRANGE z 0 59", "ZUNION 1 z",
            "ZUNIONSTORE d 1 z", "ZRANGESTORE d z 0 59", "ZPOPMIN z 60", "ZMPOP 1 z MIN COUNT 60",
            "SMEMBERS s", "SUNIONSTORE d s", "SPOP s 60", "LPOP l 60", "LMPOP 1 l RIGHT COUNT 60",
        ] {
            let reply = try redis.call(command.split(separator: " ").map(String.init))
            #expect(reply.hasPrefix("-OOM the node is out of client memory"), "\(command)")
        }
        #expect(server.stats.isSanitized || server.stats.residentPeakKiB < before + 30_000)
        for (command, key, count) in [("ZCARD", "z", 6060), ("SCARD", "s", 60), ("LLEN", "l", 60)] {
            #expect(try redis.call(command, key) == "\(count)")
        }
        #expect(try redis.call("EXISTS", "d") == "0")
        let few =
            "local r = redis.call('ZRANGE', KEYS[1], 0, 2) return #r .. ' ' .. r[3]:sub(1, 2) .. #r[3]"
        for score in ["1", "2", "3"] {
            _ = try redis.call("ZADD", "few", score, score + String(repeating: "a", count: 200_000))
        }
        #expect(try redis.call("EVAL", few, "1", "few") == "3 3a200001")
    }

    @Test func `a source on another shard is not copied if it does not fit`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start([
            "--client-memory", "8MiB", "--max-value", "1MiB",
        ])
        let redis = try RESPCaller(server)
        for number in 0..<50 {
            _ = try redis.call("SADD", "s", "\(number)" + String(repeating: "a", count: 1_000_000))
        }
        let before = server.stats.residentPeakKiB
        let replies = try ["a", "b", "c", "d", "e", "f"].map {
            try redis.call("SINTERCARD", "2", $0, "s").prefix(4)
        }
        #expect(Set(replies) == ["0", "-OOM"])
        #expect(server.stats.isSanitized || server.stats.residentPeakKiB < before + 30_000)
    }

    @Test func `a user cannot hold others up by restoring a large collection`() throws {
        let alice = try TableNode.shared(NodeConfig.few[0]).asAliceOverRESP()
        let payload = "\u{2}" + String(repeating: "a", count: 70_000)
        #expect(try alice.call("RESTORE", "restored", "0", payload).contains("over 64 KiB"))
    }

    @Test func `a short command is answered while another client holds all memory`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start([
            "--client-memory", "16MiB", "--max-value", "1MiB",
        ])
        let greedy = try RESPCaller(server)
        let watch = ["WATCH"] + many(3, String(repeating: "k", count: 1000))
        #expect(try (0..<10_000).contains { _ in try greedy.call(watch) != "OK" })
        #expect(try RESPCaller(server).call("EXISTS", String(repeating: "z", count: 40_000)) == "0")
        #expect(try greedy.call("PING") == "PONG")
    }

    @Test(arguments: [["GETEX", "text"], ["RPOPLPUSH", "list", "list"]])
    func `writes that return a long value stay within the memory for clients`(_ command: [String])
        throws
    {
        let server = try NodeConfig(io: .epoll, shards: 1).start([
            "--client-memory", "16MiB", "--max-value", "1MiB",
        ])
        let (redis, value) = (try RESPCaller(server), String(repeating: "v", count: 500_000))
        for step in [["SET", "text", value], ["RPUSH", "list", value], ["MULTI"]] {
            _ = try redis.call(step)
        }
        for _ in 0..<60 { _ = try redis.call(command) }
        #expect(try redis.call("EXEC").hasSuffix("does not fit in --client-memory]"))
        #expect(try redis.call("LLEN", "list") == "1")
    }

    @Test func `an estimate of infinity does not end the node`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        let value = "'HYLL' .. ('\\0'):rep(11) .. '\\128' .. ('\\255'):rep(12288)"
        #expect(try redis.call("EVAL", "return redis.call('set', 'h', \(value))", "0") == "OK")
        #expect(try redis.call("PFCOUNT", "h") == "\(Int64.max)")
        #expect(server.isHealthy)
    }

    /// ThreadSanitizer delays signals, so the timer interrupts nothing under it.
    @Test(
        .disabled(if: Server.binary.contains("sanitize-thread")),
        arguments: [
            "while 1 do table.insert({}, -2^31, 1) end",
            "local s = ('a'):rep(2^21) while 1 do (s .. s):find(s .. 'b', 1, true) end",
            "local s = ('a'):rep(2^23) while 1 do redis.sha1hex(s) end",
        ])
    func `a script that spends its time in a library can be killed`(_ script: String) throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let (runner, other) = (try RESPCaller(server), try RESPCaller(server))
        try runner.send("EVAL", script, "0")
        #expect(becomes { (try? other.call("SCRIPT", "KILL")) == "OK" })
        #expect(RESPCaller.text(try runner.receive()).contains("killed"))
        #expect(server.isHealthy)
    }

    @Test(.alsoMeasures, arguments: ["t", "cjson.encode(t)", "cmsgpack.pack(t)"])
    func `a script can be killed while a huge table becomes text`(_ result: String) throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let script = "local t = {} for i = 1, 40 do t = {t, t, t, t} end return \(result)"
        // The script ends by itself when its memory is full.
        try inOneOfSeveralTries {
            let (runner, other) = (try RESPCaller(server), try RESPCaller(server))
            try runner.send("EVAL", script, "0")
            var isKilled = false
            try eventually {
                isKilled = try other.call("SCRIPT", "KILL") == "OK"
                return isKilled || (try? runner.client.waitForData(withinMs: 0)) == true
            }
            try requireInTime(isKilled)
            let reply = RESPCaller.text(try runner.receive())
            #expect(reply.contains(isKilled ? "killed" : "memory"), "\(reply.prefix(100))")
        }
    }

    @Test(arguments: NodeConfig.few)
    func `a refused write does not show whether its key exists`(_ config: NodeConfig) throws {
        let node = try TableNode(config)
        let alice = try node.asAliceOverRESP()
        for command in [["SET", "there", "1"], ["SELECT", "1"], ["SET", "mine", "1"]] {
            #expect(try alice.call(command) == "OK")
        }
        try node.setRule("admin", "default", "write")
        try node.setRule("admin", "default")
        #expect(try alice.call("COPY", "mine", "there", "DB", "0").hasPrefix("-NOPERM"))
        #expect(try alice.call("SELECT", "0") == "OK")
        for command in [["RESTORE", "0", "x"], ["MSETNX", "1"], ["SETNX", "1"]] {
            let replies = try ["there", "absent"].map {
                try alice.call([command[0], $0] + command[1...])
            }
            #expect(replies[0] == replies[1], "\(command[0])")
        }
    }
}
