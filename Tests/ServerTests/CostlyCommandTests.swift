import TestClient
import Testing

/// A few bytes of a request must not cost the node its memory, its time or its life.
@Suite struct `Commands that cost too much` {
    private func many(_ count: Int, _ words: String...) -> [String] {
        Array(Array(repeating: words, count: count).joined())
    }

    @Test(arguments: NodeShape.few)
    func `are refused, with their limit`(_ shape: NodeShape) throws {
        let server = try shape.start(["--max-value", "1MiB"])
        let redis = try RESPCaller(server)
        #expect(try redis.ask("SETRANGE", "v1", "999999", "x") == "1000000")
        #expect(try redis.ask(["RPUSH", "l"] + many(400, "1")) == "400")
        for words in [
            ["SORT", "l", "GET", "v*"], ["SORT", "l"] + many(300, "GET", "n*"),
            ["BITOP", "XOR", "{v1}d"] + many(100, "v1"), ["PFCOUNT"] + many(1025, "h"),
            ["EVAL", "return redis.call('set', 'k', ('x'):rep(2^20 + 1))", "0"],
        ] {
            let reply = try redis.ask(words)
            #expect(reply.hasPrefix("-ERR") && reply.contains("at most"), "\(reply.prefix(99))")
        }
        let long = String(repeating: "a", count: 9000)
        expect(
            413, try server.connect().ask("POST", "/cluster/join", body: "{\"sealed\":\"\(long)\"}")
        )
    }

    @Test func `a user cannot hold others up by restoring a large collection`() throws {
        let alice = try TableNode.shared(NodeShape.few[0]).asAliceOverRESP()
        let payload = "\u{2}" + String(repeating: "a", count: 70_000)
        #expect(try alice.ask("RESTORE", "restored", "0", payload).contains("at most 64 KiB"))
    }

    @Test func `a short command is answered while another client holds all memory`() throws {
        let server = try NodeShape(io: .epoll, shards: 1).start([
            "--client-memory", "16MiB", "--max-value", "1MiB",
        ])
        let greedy = try RESPCaller(server)
        let watch = ["WATCH"] + many(3, String(repeating: "k", count: 1000))
        #expect(try (0..<10_000).contains { _ in try greedy.ask(watch) != "OK" })
        #expect(try RESPCaller(server).ask("EXISTS", String(repeating: "z", count: 40_000)) == "0")
        #expect(try greedy.ask("PING") == "PONG")
    }

    @Test(arguments: [["GETEX", "text"], ["RPOPLPUSH", "list", "list"]])
    func `writes that return a long value stay within the memory for clients`(_ words: [String])
        throws
    {
        let server = try NodeShape(io: .epoll, shards: 1).start([
            "--client-memory", "16MiB", "--max-value", "1MiB",
        ])
        let (redis, value) = (try RESPCaller(server), String(repeating: "v", count: 500_000))
        for step in [["SET", "text", value], ["RPUSH", "list", value], ["MULTI"]] {
            _ = try redis.ask(step)
        }
        for _ in 0..<60 { _ = try redis.ask(words) }
        #expect(try redis.ask("EXEC").hasSuffix("has no room for the reply]"))
        #expect(try redis.ask("LLEN", "list") == "1")
    }

    @Test func `an estimate of infinity does not end the node`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        let value = "'HYLL' .. ('\\0'):rep(11) .. '\\128' .. ('\\255'):rep(12288)"
        #expect(try redis.ask("EVAL", "return redis.call('set', 'h', \(value))", "0") == "OK")
        #expect(try redis.ask("PFCOUNT", "h") == "\(Int64.max)")
        #expect(server.answers)
    }

    @Test(arguments: [
        "while 1 do table.insert({}, -2^31, 1) end",
        "local s = ('a'):rep(2^21) while 1 do (s .. s):find(s .. 'b', 1, true) end",
        "local s = ('a'):rep(2^23) while 1 do redis.sha1hex(s) end",
    ])
    func `a script that spends its time in a library can be killed`(_ script: String) throws {
        let server = try NodeShape(io: .epoll, shards: 1).start()
        let (runner, other) = (try RESPCaller(server), try RESPCaller(server))
        try runner.say("EVAL", script, "0")
        #expect(becomes { (try? other.ask("SCRIPT", "KILL")) == "OK" })
        #expect(RESPCaller.text(try runner.hear()).contains("killed"))
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.few)
    func `a refused write does not show whether its key exists`(_ shape: NodeShape) throws {
        let node = try TableNode(shape)
        let alice = try node.asAliceOverRESP()
        for words in [["SET", "there", "1"], ["SELECT", "1"], ["SET", "mine", "1"]] {
            #expect(try alice.ask(words) == "OK")
        }
        try node.setRule("admin", "default", "write")
        try node.setRule("admin", "default")
        #expect(try alice.ask("COPY", "mine", "there", "DB", "0").hasPrefix("-NOPERM"))
        #expect(try alice.ask("SELECT", "0") == "OK")
        for words in [["RESTORE", "0", "x"], ["MSETNX", "1"], ["SETNX", "1"]] {
            let replies = try ["there", "absent"].map {
                try alice.ask([words[0], $0] + words[1...])
            }
            #expect(replies[0] == replies[1], "\(words[0])")
        }
    }
}
