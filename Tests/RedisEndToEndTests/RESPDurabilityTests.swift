import Glibc
import TestClient
import Testing

/// What Redis clients wrote, after a kill.
@Suite("Redis clients and a kill") struct RESPDurabilityTests {
    static let configs = [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .uring, shards: 4),
        NodeConfig(io: .epoll, shards: 2),
    ]

    private func walBytes(_ server: Server) throws -> Int {
        let reply = expect(200, try Caller(try server.connect(), nil).get("/metrics"))
        return try #require(reply.json?["wal_size"]?.int)
    }

    @Test(arguments: configs, ["always", "everysec"])
    func `lists, however they were changed, are what they were`(
        _ config: NodeConfig, _ policy: String
    ) throws {
        let home = try Home()
        let first = try config.start(["--fsync", policy], directory: home.data)
        let redis = try RESPCaller(first)
        var lists: [String: String] = [:]
        for number in 0..<6 {
            let name = "list\(number)"
            _ = try redis.call(["RPUSH", name] + (0..<50).map { "e\($0)" })
            _ = try redis.call("LPUSH", name, "front", "", "and more")
            _ = try redis.call("LSET", name, "7", "seven, and a longer one")
            _ = try redis.call("LINSERT", name, "AFTER", "e20", "between")
            _ = try redis.call("LREM", name, "0", "e30")
            _ = try redis.call("LPOP", name, "2")
            _ = try redis.call("RPOP", name)
            _ = try redis.call("LTRIM", name, "1", "-4")
            if number == 2 { _ = try redis.call("EXPIRE", name, "1000") }
            if number == 3 { _ = try redis.call("RENAME", name, "renamed") }
            _ = try redis.call("RPUSH", name, "last")
        }
        _ = try redis.call("RPOPLPUSH", "list0", "list1")
        _ = try redis.call("LMOVE", "list1", "list1", "LEFT", "RIGHT")
        _ = try redis.call("DEL", "list4", "list5")
        let names = (0..<6).map { "list\($0)" } + ["renamed"]
        for name in names { lists[name] = try redis.call("LRANGE", name, "0", "-1") }
        first.crash()
        let second = try config.start(["--fsync", policy], directory: home.data)
        let again = try RESPCaller(second)
        for name in names {
            #expect(try again.call("LRANGE", name, "0", "-1") == lists[name])
        }
        #expect(try Int(again.call("TTL", "list2")) ?? 0 > 0)
        second.crash()
    }

    @Test(arguments: [1, 2])
    func `a key that cannot be stored is refused and hurts nothing`(_ shards: Int) throws {
        let home = try Home()
        let config = NodeConfig(io: .uring, shards: shards)
        let first = try config.start(["--fsync", "always"], directory: home.data)
        let redis = try RESPCaller(first)
        let refusal = "-ERR a key must be 1 to 1024 bytes"
        for key in ["", String(repeating: "k", count: 1025)] {
            // In one packet, so that one turn of the shard carries them out.
            try redis.send("SET", "before", "1")
            try redis.send("SET", key, "x")
            #expect(RESPCaller.text(try redis.receive()) == "OK")
            #expect(RESPCaller.text(try redis.receive()) == refusal)
            #expect(try redis.call("RPUSH", key, "x") == refusal)
            #expect(try redis.call("MSET", "half", "1", key, "2") == refusal)
            #expect(try redis.call("RENAME", "before", key) == refusal)
            #expect(try redis.call("GET", key) == "nil")
            #expect(try redis.call("DEL", key, "none") == "0")
        }
        #expect(try redis.call("MSET", "b", "1", "c", "2") == "OK")
        #expect(try redis.call("MGET", "before", "half", "b", "c") == "[1 nil 1 2]")
        first.crash()
        let second = try config.start(["--fsync", "always"], directory: home.data)
        let again = try RESPCaller(second)
        #expect(try again.call("MGET", "before", "half", "b", "c") == "[1 nil 1 2]")
        second.crash()
    }

    @Test func `a push costs the log what it pushes, however long the list is`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        let redis = try RESPCaller(server)
        for _ in 0..<20 {
            _ = try redis.call(["RPUSH", "list"] + (0..<1000).map { "element \($0)" })
        }
        _ = try redis.call("LPUSH", "list", "x")
        let before = try walBytes(server)
        for _ in 0..<100 {
            _ = try redis.call("LPUSH", "list", "x")
            _ = try redis.call("RPOP", "list")
        }
        // A record is some hundred bytes with its frame; the list has two hundred thousand.
        #expect(try walBytes(server) - before < 200 * 160)
    }

    /// 300 appends of one byte to eight megabytes wrote 2.4 GB.
    @Test func `an append costs the log what it appends, however long the value is`() throws {
        let home = try Home()
        let config = NodeConfig(io: .uring, shards: 1)
        let first = try config.start(directory: home.data)
        let redis = try RESPCaller(first)
        #expect(try redis.call("SETRANGE", "big", "4000000", "end") == "4000003")
        _ = try redis.call("APPEND", "big", "!")
        let before = try walBytes(first)
        for _ in 0..<100 { _ = try redis.call("APPEND", "big", "x") }
        #expect(try redis.call("SETRANGE", "big", "3999999", "the") == "4000104")
        #expect(try walBytes(first) - before < 101 * 160)
        first.crash()
        let second = try config.start(directory: home.data)
        let again = try RESPCaller(second)
        #expect(try again.call("STRLEN", "big") == "4000104")
        #expect(try again.call("GETRANGE", "big", "3999999", "4000005") == "thed!xx")
        second.crash()
    }

    @Test(arguments: configs, ["always", "everysec"])
    func `an acknowledged transaction is there, whatever shards it was on`(
        _ config: NodeConfig, _ policy: String
    ) throws {
        let home = try Home()
        let first = try config.start(["--fsync", policy], directory: home.data)
        let redis = try RESPCaller(first)
        for round in 0..<20 {
            #expect(try redis.call("MULTI") == "OK")
            for key in 0..<6 {
                _ = try redis.call("SET", "k\(key)", "round \(round)")
                _ = try redis.call("RPUSH", "l\(key)", "round \(round)")
            }
            #expect(try redis.call("EXEC").hasPrefix("[OK 1") || round > 0)
            #expect(
                try redis.call(["MSET"] + (0..<6).flatMap { ["m\($0)", "\(round)"] }) == "OK")
        }
        _ = try redis.call("RENAME", "k0", "k9")
        first.crash()
        let second = try config.start(["--fsync", policy], directory: home.data)
        let again = try RESPCaller(second)
        #expect(
            try again.call(["MGET"] + (0..<6).map { "m\($0)" })
                == "[" + Array(repeating: "19", count: 6).joined(separator: " ") + "]")
        for key in 1..<6 {
            #expect(try again.call("GET", "k\(key)") == "round 19")
            #expect(try again.call("LLEN", "l\(key)") == "20")
        }
        #expect(try again.call("MGET", "k0", "k9") == "[nil round 19]")
        second.crash()
    }

    @Test(arguments: configs)
    func `a transaction that was under way at a kill is there whole, or not at all`(
        _ config: NodeConfig
    ) throws {
        let home = try Home()
        let keys = (0..<8).map { "key\($0)" }
        for round in 0..<(isSoak ? 40 : 6) {
            let server = try config.start(["--fsync", "no"], directory: home.data)
            let port = server.port
            let pid = server.pid
            let first = try RESPCaller(server)
            // What earlier rounds left is whole, too.
            try Self.expectWhole(first, keys)
            let begun = Guarded(0)
            _ = try atOnce(3) { number in
                guard let redis = try? RESPCaller(port: port) else { return }
                if number == 2 {
                    try eventually { begun.withLock { $0 } >= 100 + round * 37 }
                    Glibc.kill(pid, SIGKILL)
                    return
                }
                // The connection ends with the node.
                for turn in 0..<100_000 {
                    begun.withLock { $0 += 1 }
                    let value = "\(round)-\(number)-\(turn)"
                    if turn % 2 == 0 {
                        let command = ["MSET"] + keys.flatMap { [$0, value] }
                        guard (try? redis.call(command)) == "OK" else { return }
                    } else {
                        guard (try? redis.call("MULTI")) == "OK" else { return }
                        for key in keys { _ = try? redis.call("SET", key, value) }
                        guard (try? redis.call("EXEC")) != nil else { return }
                    }
                }
            }
            #expect(server.waitForExit() == .signal(SIGKILL))
        }
        let last = try config.start(directory: home.data)
        try Self.expectWhole(try RESPCaller(last), keys)
    }

    private static func expectWhole(_ redis: RESPCaller, _ keys: [String]) throws {
        let seen = try redis.call(["MGET"] + keys)
        let values = Set(seen.dropFirst().dropLast().split(separator: " "))
        #expect(values.count == 1, "\(seen)")
    }
}
