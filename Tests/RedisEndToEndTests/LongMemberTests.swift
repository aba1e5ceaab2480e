import Glibc
import TestClient
import Testing

/// Commands about large collections run in steps, so that other clients are served in between. The reply
/// is the same as that of one step.
@Suite("Long commands about members") struct LongMemberTests {
    static let count = 20_000

    /// `first` has the members 0 ..< count, `second` the upper half of them and as many more.
    static func fill(_ redis: RESPCaller) throws {
        for (key, start) in [("first", 0), ("second", count / 2)] {
            for from in stride(from: start, to: start + count, by: 5000) {
                let members = (from..<from + 5000).map { "m\($0)" }
                _ = try redis.call(["SADD", "{k}set:\(key)"] + members)
                _ = try redis.call(
                    ["ZADD", "{k}zset:\(key)"] + members.flatMap { [String($0.dropFirst()), $0] })
                _ = try redis.call(["HSET", "{k}hash:\(key)"] + members.flatMap { [$0, "v"] })
            }
        }
    }

    /// Steps of long commands so far.
    static func steps(_ server: Server) throws -> Int {
        let text = try server.connect().request("GET", "/metrics", "Accept: text/plain\r\n").text
        let rows = text.split(separator: "\n").filter {
            $0.hasPrefix("needletail_shard_long_steps_total")
        }
        return rows.compactMap { $0.split(separator: " ").last.flatMap { Int($0) } }
            .reduce(0, +)
    }

    /// The same, once there are `least`. A shard publishes its figures after its replies have left.
    static func steps(_ server: Server, awaiting least: Int) throws -> Int {
        try eventually { try steps(server) >= least }
        return try steps(server)
    }

    static func members(_ reply: String) -> Set<Substring> {
        Set(reply.dropFirst().dropLast().split(separator: " "))
    }

    static func names(_ range: Range<Int>) -> Set<Substring> { Set(range.map { "m\($0)" }) }

    @Test func `a union with sources on another shard runs in steps too`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start()
        let redis = try RESPCaller(server)
        _ = try redis.call(["ZADD", "z"] + (0..<4000).flatMap { ["\($0)", "m\($0)"] })
        // Some of these keys are on the shard of `z`, and some are not.
        for target in ["a", "b", "c", "d", "e", "f"] {
            let before = try Self.steps(server)
            #expect(try redis.call("ZUNIONSTORE", target, "1", "z", "WEIGHTS", "2") == "4000")
            #expect(try Self.steps(server, awaiting: before + 10) >= before + 10, "\(target)")
            #expect(try redis.call("ZSCORE", target, "m3999") == "7998")
        }
        for key in ["a", "b", "c", "d", "e", "f"] {
            #expect(try redis.call("ZINTERCARD", "2", key, "z") == "4000")
        }
    }

    @Test func `a union of a thousand small sets does not take a step for each member`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        let keys = (0..<1000).map { "s\($0)" }
        for key in keys {
            _ = try redis.call("SADD", key, key + "a", key + "b", key + "c", key + "d")
        }
        #expect(try redis.call(["SUNIONSTORE", "all"] + keys) == "4000")
        #expect(try redis.call(["ZUNIONSTORE", "all", "1000"] + keys) == "4000")
        #expect(try (2..<100).contains(Self.steps(server, awaiting: 2)))
    }

    @Test func `others are served between the costly scans of a transaction`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        _ = try redis.call(["SADD", "s"] + (0..<3000).map { "m\($0)" })
        _ = try redis.call("MULTI")
        for _ in 0..<5 { _ = try redis.call("SSCAN", "s", "0", "MATCH", "*x", "COUNT", "3000") }
        #expect(try redis.call("EXEC") == "[[0 []] [0 []] [0 []] [0 []] [0 []]]")
        #expect(try Self.steps(server, awaiting: 5) >= 5)
    }

    @Test func `long members are removed a few in each step`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        for score in 0..<21 {
            let member = "\(score)" + String(repeating: "a", count: 200_000)
            _ = try redis.call("ZADD", "z", "\(score)", member)
        }
        #expect(try redis.call("ZREMRANGEBYRANK", "z", "0", "-2") == "20")
        #expect(try Self.steps(server, awaiting: 8) >= 8)
    }

    @Test(arguments: [0, 1000])
    func `a scan finds every member that stays while the collection shrinks`(_ regrown: Int) throws
    {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        let temporary = (0..<2000).map { "t\($0)" }
        _ = try redis.call(["SADD", "s"] + Self.names(0..<60).map(String.init) + temporary)
        var (cursor, calls, found) = ("0", 0, Set<Substring>())
        repeat {
            let page = try redis.call("SSCAN", "s", cursor, "COUNT", "900")
                .split { " []".contains($0) }
            cursor = String(page[0])
            found.formUnion(page.dropFirst())
            calls += 1
            guard calls == 1 else { continue }
            _ = try redis.call(["SREM", "s"] + temporary)
            _ = try redis.call(["SADD", "s", "m0"] + temporary.prefix(regrown))
        } while cursor != "0"
        #expect(calls > 1)
        #expect(found.isSuperset(of: Self.names(0..<60)))
    }

    @Test(arguments: NodeConfig.few)
    func `others are served between the steps of a command about many members`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try Self.fill(redis)
        let (set, set2) = ("{k}set:first", "{k}set:second")
        let (zset, zset2) = ("{k}zset:first", "{k}zset:second")
        let half = Self.count / 2
        var before = try Self.steps(server)
        /// Sends a command, and expects at least so many steps.
        func call(_ stepsMin: Int, _ command: String...) throws -> String {
            let reply = try redis.call(command)
            let now = try Self.steps(server, awaiting: before + stepsMin)
            #expect(now - before >= stepsMin, "\(command[0]) took \(now - before) steps")
            before = now
            return reply
        }
        let all = Self.names(0..<Self.count)
        let both = Self.names(half..<Self.count)
        let either = Self.names(0..<(Self.count + half))
        let lower = Self.names(0..<half)
        #expect(try Self.members(call(5, "SMEMBERS", set)) == all)
        #expect(try Self.members(call(5, "HKEYS", "{k}hash:first")) == all)
        #expect(
            try call(5, "HGETALL", "{k}hash:first").split(separator: " ").count == 2 * Self.count)
        #expect(try call(5, "HVALS", "{k}hash:first").split(separator: " ").count == Self.count)
        #expect(try Self.members(call(40, "SINTER", set, set2)) == both)
        #expect(try Self.members(call(40, "SUNION", set, set2)) == either)
        #expect(try Self.members(call(40, "SDIFF", set, set2)) == lower)
        #expect(try call(40, "SINTERCARD", "2", set, set2) == "\(half)")
        #expect(try call(1, "SINTERCARD", "2", set, set2, "LIMIT", "7") == "7")
        #expect(try call(40, "SUNIONSTORE", "{k}union", set, set2) == "\(Self.count + half)")
        #expect(try Self.members(redis.call("SMEMBERS", "{k}union")) == either)
        before = try Self.steps(server)

        let range = try call(5, "ZRANGE", zset, "0", "-1").dropFirst().dropLast()
        #expect(range.split(separator: " ") == (0..<Self.count).map { "m\($0)" })
        let back = try call(5, "ZREVRANGEBYSCORE", zset, "+inf", "0").dropFirst().dropLast()
        #expect(back.split(separator: " ") == (0..<Self.count).reversed().map { "m\($0)" })
        #expect(try Self.members(call(40, "ZINTER", "2", zset, zset2)) == both)
        #expect(try Self.members(call(40, "ZDIFF", "2", zset, zset2)) == lower)
        #expect(try Self.members(call(40, "ZUNION", "2", zset, zset2)) == either)
        #expect(try call(40, "ZINTERCARD", "2", zset, zset2) == "\(half)")
        #expect(try call(40, "ZUNIONSTORE", "{k}sum", "2", zset, zset2) == "\(Self.count + half)")
        #expect(try redis.call("ZSCORE", "{k}sum", "m\(half)") == "\(2 * half)")
        before = try Self.steps(server)
        #expect(try call(40, "ZRANGESTORE", "{k}part", zset, "1", "-2") == "\(Self.count - 2)")
        #expect(try redis.call("ZRANGE", "{k}part", "0", "1") == "[m1 m2]")
    }

    @Test(arguments: NodeConfig.few)
    func `a long range of a list is read in steps`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let elements = (0..<100_000).map { "element \($0)" }
        for start in stride(from: 0, to: elements.count, by: 20_000) {
            _ = try redis.call(["RPUSH", "list"] + elements[start..<start + 20_000])
        }
        let before = try Self.steps(server)
        try redis.send("LRANGE", "list", "1", "-2")
        guard case .array(let all) = try redis.receive() else {
            Issue.record("LRANGE has no array")
            return
        }
        #expect(all.map(RESPCaller.text) == Array(elements[1..<(elements.count - 1)]))
        try eventually { try Self.steps(server) - before >= 10 }
    }

    @Test(arguments: NodeConfig.few)
    func `a large part of a sorted set is removed in steps, and as one change`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try Self.fill(redis)
        let key = "{k}zset:first"
        let half = Self.count / 2
        let events = try RESPCaller(server)
        _ = try redis.call("CONFIG", "SET", "notify-keyspace-events", "KEA")
        _ = try events.call("SUBSCRIBE", "__keyspace@0__:\(key)")
        let before = try Self.steps(server)
        // Between the steps nobody sees the key.
        let other = try RESPCaller(server)
        try redis.send("ZREMRANGEBYRANK", key, "100", "\(100 + half - 1)")
        let seen = try other.call("ZCARD", key)
        #expect([Self.count, half].map { "\($0)" }.contains(seen))
        #expect(RESPCaller.text(try redis.receive()) == "\(half)")
        try eventually { try Self.steps(server) - before >= half / 512 }
        #expect(try redis.call("ZRANGE", key, "99", "100") == "[m99 m\(100 + half)]")
        // In MULTI it is a part of the transaction.
        _ = try redis.call("MULTI")
        _ = try redis.call("ZREMRANGEBYRANK", key, "-5000", "-1001")
        _ = try redis.call("ZCARD", key)
        #expect(try redis.call("EXEC") == "[4000 \(half - 4000)]")
        #expect(try redis.call("ZREMRANGEBYSCORE", key, "-inf", "+inf") == "\(half - 4000)")
        #expect(try redis.call("EXISTS", key) == "0")
        _ = try redis.call("ZADD", key, "1", "last")
        var received: [String] = []
        while received.last != "zadd" {
            let parts = RESPCaller.text(try events.receive()).split { " >[]".contains($0) }
            received.append(String(parts.last ?? ""))
        }
        #expect(
            received == ["zremrangebyrank", "zremrangebyrank", "zremrangebyscore", "del", "zadd"])
    }

    @Test(arguments: NodeConfig.few)
    func `a large value is copied and renamed in steps, with its expiry`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let elements = (0..<100_000).map { "element \($0)" }
        for start in stride(from: 0, to: elements.count, by: 20_000) {
            _ = try redis.call(["RPUSH", "{k}list"] + elements[start..<start + 20_000])
        }
        let value = String(repeating: "v", count: 50)
        for start in stride(from: 0, to: Self.count, by: 5000) {
            _ = try redis.call(
                ["HSET", "{k}hash"]
                    + (start..<start + 5000).flatMap { ["f\($0)", "\(value)\($0)"] })
        }
        _ = try redis.call("EXPIRE", "{k}hash", "1000")
        _ = try redis.call("SET", "{k}copy", "what was there before")
        let before = try Self.steps(server)
        #expect(try redis.call("COPY", "{k}list", "{k}copy") == "0")
        #expect(try redis.call("COPY", "{k}list", "{k}copy", "REPLACE") == "1")
        #expect(try redis.call("COPY", "{k}hash", "{k}hash2") == "1")
        try eventually { try Self.steps(server) - before >= 20 }
        #expect(try redis.call("RENAME", "{k}copy", "{k}list2") == "OK")
        #expect(try redis.call("RENAMENX", "{k}hash2", "{k}list2") == "0")
        #expect(try redis.call("EXISTS", "{k}copy", "{k}list", "{k}list2") == "2")
        for list in ["{k}list", "{k}list2"] {
            let all = try redis.call("LRANGE", list, "0", "-1").dropFirst().dropLast()
            #expect(all == elements.joined(separator: " "))
        }
        #expect(try redis.call("HLEN", "{k}hash2") == "\(Self.count)")
        #expect(try redis.call("HGET", "{k}hash2", "f12345") == "\(value)12345")
        let left = Int(try redis.call("TTL", "{k}hash2")) ?? 0
        #expect((900...1000).contains(left))
        #expect(try redis.call("TTL", "{k}list2") == "-1")
    }

    @Test(arguments: [["COPY", "list", "target", "REPLACE"], ["RENAME", "list", "target"]])
    func `a copy that memory has no room for leaves its target as it was`(_ command: [String])
        throws
    {
        let server = try Server.start(["--max-memory", "32MiB"])
        let redis = try RESPCaller(server)
        let elements = Array(repeating: String(repeating: "e", count: 1000), count: 500)
        for _ in 0..<12 { _ = try redis.call(["RPUSH", "list"] + elements) }
        _ = try redis.call("SET", "target", "precious")
        let filler = String(repeating: "f", count: 100_000)
        var count = 0
        while try redis.call("SET", "filler\(count)", filler) == "OK" { count += 1 }
        for number in 0..<30 { _ = try redis.call("DEL", "filler\(number)") }
        #expect(try redis.call(command).hasPrefix("-OOM "))
        #expect(try redis.call("GET", "target") == "precious")
        #expect(try redis.call("LLEN", "list") == "6000")
    }

    @Test func `a removal that a kill interrupts is whole or absent`() throws {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        let config = NodeConfig(io: .uring, shards: 1)
        var count = Self.count
        var first = try config.start(directory: home + "/data")
        try Self.fill(try RESPCaller(first))
        for round in 0..<6 {
            let redis = try RESPCaller(first)
            try redis.send("ZREMRANGEBYRANK", "{k}zset:first", "0", "2999")
            // Later rounds leave it more time.
            for _ in 0..<(round * 4) { _ = try RESPCaller(first).call("PING") }
            first.signal(SIGKILL)
            _ = first.waitForExit()
            first = try config.start(directory: home + "/data")
            let left = Int(try RESPCaller(first).call("ZCARD", "{k}zset:first")) ?? -1
            #expect(left == count || left == count - 3000, "\(left) of \(count)")
            count = left
        }
    }
}
