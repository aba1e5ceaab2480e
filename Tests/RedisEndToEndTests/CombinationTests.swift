import Glibc
import TestClient
import Testing

/// A union or a difference keeps its keys locked. So it must take no longer than its data needs.
@Suite struct `Unions and differences of many keys` {
    private let config = NodeConfig(io: .epoll, shards: 1)

    private func add(_ range: Range<Int>, to key: String, _ redis: RESPCaller) throws {
        #expect(try redis.call(["SADD", key] + range.map { "m\($0)" }) == "\(range.count)")
    }

    @Test func `missing keys add no steps to a difference`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try add(0..<3000, to: "s", redis)
        let missing = (0..<500).map { "missing\($0)" }
        #expect(try redis.call(["SDIFFSTORE", "d", "s"] + missing) == "3000")
        #expect(try redis.call(["ZDIFFSTORE", "d", "501", "s"] + missing) == "3000")
        #expect(try LongMemberTests.steps(server, awaiting: 2) < 40)
    }

    @Test(arguments: [100, 3000])
    func `many small sets are subtracted in few steps`(_ count: Int) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try add(0..<count, to: "s", redis)
        _ = try redis.call(["ZADD", "z"] + (0..<count).flatMap { ["\(-$0)", "m\($0)"] })
        let small = (0..<40).map { "small\($0)" }
        for (number, key) in small.enumerated() {
            _ = try redis.call("SADD", key, "m\(number)", "m\(number + 1)", "elsewhere")
        }
        let left = LongMemberTests.names(41..<count)
        #expect(LongMemberTests.members(try redis.call(["SDIFF", "s"] + small)) == left)
        #expect(try redis.call(["ZDIFFSTORE", "d", "41", "z"] + small) == "\(left.count)")
        #expect(try redis.call("ZRANGE", "d", "-1", "-1", "WITHSCORES") == "[m41 -41]")
        #expect(try LongMemberTests.steps(server) < 60)
    }

    @Test func `long members are not looked up in every set within one step`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let fill = """
            for i = 1, 10 do redis.call('SADD', 'long', i .. ('a'):rep(20000)) end
            for set = 1, 160 do
              for i = 1, 10 do redis.call('SADD', 's' .. set, i .. ('b'):rep(20000)) end
            end
            """
        _ = try redis.call("EVAL", fill, "0")
        #expect(try redis.call(["SDIFFSTORE", "d", "long"] + (1...160).map { "s\($0)" }) == "10")
        #expect(try LongMemberTests.steps(server, awaiting: 10) >= 10)
    }

    @Test func `sources that expire one after another do not keep a union's keys locked`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        // On any machine, the union takes far longer than the 20 ms between two expiries.
        for first in stride(from: 0, to: 200_000, by: 20_000) {
            try add(first..<first + 20_000, to: "s", redis)
        }
        let keys = (1...1000).map { "e\($0)" } + repeatElement("s", count: 4)
        let fill =
            "for i = 1, 1000 do redis.call('SADD', 'e' .. i, i) redis.call('PEXPIRE', 'e' .. i, i * 20) end"
        _ = try redis.call("EVAL", fill, "0")
        #expect(try redis.call(["ZUNIONSTORE", "d", "1004"] + keys).hasSuffix("try again"))
        #expect(try redis.call("EXISTS", "d") == "0")
    }

    @Test func `an empty source keeps the weights of the others in place`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try add(0..<1000, to: "s", redis)
        #expect(try redis.call("ZUNIONSTORE", "d", "2", "none", "s", "WEIGHTS", "5", "7") == "1000")
        #expect(try redis.call("ZCOUNT", "d", "7", "7") == "1000")
    }

    @Test func `repeated options add no steps to an intersection`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try add(0..<3000, to: "s", redis)
        let options = repeatElement(["WEIGHTS", "2"], count: 1000).joined()
        #expect(try redis.call(["ZINTERSTORE", "d", "1", "s"] + options) == "3000")
        #expect(try LongMemberTests.steps(server, awaiting: 2) < 20)
    }

    @Test func `a user who may not write the target is refused before the work begins`() throws {
        let node = try TableNode(config)
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        #expect(try alice.call("SET", "hers", "1") == "OK")
        try add(0..<3000, to: "his", bob)
        #expect(try bob.call("SUNIONSTORE", "hers", "his").hasPrefix("-NOPERM"))
        #expect(try bob.call("PING") == "PONG")
        #expect(try LongMemberTests.steps(node.server) == 0)
    }

    @Test func `one user's long commands do not keep another user's waiting`() throws {
        let node = try TableNode(config)
        let (admin, bob) = (try node.asAdminOverRESP(), try node.asBobOverRESP())
        let alices = try (0..<5).map { _ in try node.asAliceOverRESP() }
        for (number, alice) in alices.enumerated() { try add(0..<1000, to: "s\(number)", alice) }
        try add(0..<1000, to: "his", bob)
        #expect(try admin.call("CONFIG", "SET", "notify-keyspace-events", "Ez") == "OK")
        _ = try admin.call("SUBSCRIBE", "__keyevent@0__:zunionstore")
        // All commands arrive in one turn, Bob's last.
        node.server.signal(SIGSTOP)
        try eventually { contents("/proc/\(node.server.pid)/stat")?.contains(") T ") == true }
        for (number, alice) in alices.enumerated() {
            try alice.send(
                ["ZUNIONSTORE", "d\(number)", "4"] + repeatElement("s\(number)", count: 4))
        }
        try bob.send("ZUNIONSTORE", "first", "1", "his")
        node.server.signal(SIGCONT)
        #expect(RESPCaller.text(try admin.receive()).hasSuffix(" first]"))
    }
}
