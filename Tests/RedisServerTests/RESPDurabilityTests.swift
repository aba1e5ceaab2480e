import Glibc
import TestClient
import Testing

/// What Redis clients wrote, after a kill.
@Suite("Redis clients and a kill") struct RESPDurabilityTests {
    static let shapes = [
        NodeShape(io: .uring, shards: 1), NodeShape(io: .uring, shards: 4),
        NodeShape(io: .epoll, shards: 2),
    ]

    private func walBytes(_ server: Server) throws -> Int {
        let reply = expect(200, try Caller(try server.connect(), nil).get("/metrics"))
        return try #require(reply.json?["wal_size"]?.int)
    }

    @Test(arguments: shapes, ["always", "everysec"])
    func `lists, however they were changed, are what they were`(
        _ shape: NodeShape, _ policy: String
    ) throws {
        let home = try Home()
        let first = try shape.start(["--fsync", policy], directory: home.data)
        let redis = try RESPCaller(first)
        var lists: [String: String] = [:]
        for number in 0..<6 {
            let name = "list\(number)"
            _ = try redis.ask(["RPUSH", name] + (0..<50).map { "e\($0)" })
            _ = try redis.ask("LPUSH", name, "front", "", "and more")
            _ = try redis.ask("LSET", name, "7", "seven, and a longer one")
            _ = try redis.ask("LINSERT", name, "AFTER", "e20", "between")
            _ = try redis.ask("LREM", name, "0", "e30")
            _ = try redis.ask("LPOP", name, "2")
            _ = try redis.ask("RPOP", name)
            _ = try redis.ask("LTRIM", name, "1", "-4")
            if number == 2 { _ = try redis.ask("EXPIRE", name, "1000") }
            if number == 3 { _ = try redis.ask("RENAME", name, "renamed") }
            _ = try redis.ask("RPUSH", name, "last")
        }
        _ = try redis.ask("RPOPLPUSH", "list0", "list1")
        _ = try redis.ask("LMOVE", "list1", "list1", "LEFT", "RIGHT")
        _ = try redis.ask("DEL", "list4", "list5")
        let names = (0..<6).map { "list\($0)" } + ["renamed"]
        for name in names { lists[name] = try redis.ask("LRANGE", name, "0", "-1") }
        first.crash()
        let second = try shape.start(["--fsync", policy], directory: home.data)
        let again = try RESPCaller(second)
        for name in names {
            #expect(try again.ask("LRANGE", name, "0", "-1") == lists[name])
        }
        #expect(try Int(again.ask("TTL", "list2")) ?? 0 > 0)
        second.crash()
    }

    @Test(arguments: [1, 2])
    func `a key that cannot be stored is refused and hurts nothing`(_ shards: Int) throws {
        let home = try Home()
        let shape = NodeShape(io: .uring, shards: shards)
        let first = try shape.start(["--fsync", "always"], directory: home.data)
        let redis = try RESPCaller(first)
        let refusal = "-ERR a key must be 1 to 1024 bytes"
        for key in ["", String(repeating: "k", count: 1025)] {
            // In one packet, so that one turn of the shard carries them out.
            try redis.say("SET", "before", "1")
            try redis.say("SET", key, "x")
            #expect(RESPCaller.text(try redis.hear()) == "OK")
            #expect(RESPCaller.text(try redis.hear()) == refusal)
            #expect(try redis.ask("RPUSH", key, "x") == refusal)
            #expect(try redis.ask("MSET", "half", "1", key, "2") == refusal)
            #expect(try redis.ask("RENAME", "before", key) == refusal)
            #expect(try redis.ask("GET", key) == "nil")
            #expect(try redis.ask("DEL", key, "none") == "0")
        }
        #expect(try redis.ask("MSET", "b", "1", "c", "2") == "OK")
        #expect(try redis.ask("MGET", "before", "half", "b", "c") == "[1 nil 1 2]")
        first.crash()
        let second = try shape.start(["--fsync", "always"], directory: home.data)
        let again = try RESPCaller(second)
        #expect(try again.ask("MGET", "before", "half", "b", "c") == "[1 nil 1 2]")
        second.crash()
    }

    @Test func `a push costs the log what it pushes, however long the list is`() throws {
        let server = try NodeShape(io: .uring, shards: 1).start()
        let redis = try RESPCaller(server)
        for _ in 0..<20 {
            _ = try redis.ask(["RPUSH", "list"] + (0..<1000).map { "element \($0)" })
        }
        _ = try redis.ask("LPUSH", "list", "x")
        let before = try walBytes(server)
        for _ in 0..<100 {
            _ = try redis.ask("LPUSH", "list", "x")
            _ = try redis.ask("RPOP", "list")
        }
        // A record is some hundred bytes with its frame; the list has two hundred thousand.
        #expect(try walBytes(server) - before < 200 * 160)
    }

    /// 300 appends of one byte to eight megabytes wrote 2.4 GB.
    @Test func `an append costs the log what it appends, however long the value is`() throws {
        let home = try Home()
        let shape = NodeShape(io: .uring, shards: 1)
        let first = try shape.start(directory: home.data)
        let redis = try RESPCaller(first)
        #expect(try redis.ask("SETRANGE", "big", "4000000", "end") == "4000003")
        _ = try redis.ask("APPEND", "big", "!")
        let before = try walBytes(first)
        for _ in 0..<100 { _ = try redis.ask("APPEND", "big", "x") }
        #expect(try redis.ask("SETRANGE", "big", "3999999", "the") == "4000104")
        #expect(try walBytes(first) - before < 101 * 160)
        first.crash()
        let second = try shape.start(directory: home.data)
        let again = try RESPCaller(second)
        #expect(try again.ask("STRLEN", "big") == "4000104")
        #expect(try again.ask("GETRANGE", "big", "3999999", "4000005") == "thed!xx")
        second.crash()
    }

    @Test(arguments: shapes, ["always", "everysec"])
    func `an acknowledged transaction is there, whatever shards it was on`(
        _ shape: NodeShape, _ policy: String
    ) throws {
        let home = try Home()
        let first = try shape.start(["--fsync", policy], directory: home.data)
        let redis = try RESPCaller(first)
        for round in 0..<20 {
            #expect(try redis.ask("MULTI") == "OK")
            for key in 0..<6 {
                _ = try redis.ask("SET", "k\(key)", "round \(round)")
                _ = try redis.ask("RPUSH", "l\(key)", "round \(round)")
            }
            #expect(try redis.ask("EXEC").hasPrefix("[OK 1") || round > 0)
            #expect(
                try redis.ask(["MSET"] + (0..<6).flatMap { ["m\($0)", "\(round)"] }) == "OK")
        }
        _ = try redis.ask("RENAME", "k0", "k9")
        first.crash()
        let second = try shape.start(["--fsync", policy], directory: home.data)
        let again = try RESPCaller(second)
        #expect(
            try again.ask(["MGET"] + (0..<6).map { "m\($0)" })
                == "[" + Array(repeating: "19", count: 6).joined(separator: " ") + "]")
        for key in 1..<6 {
            #expect(try again.ask("GET", "k\(key)") == "round 19")
            #expect(try again.ask("LLEN", "l\(key)") == "20")
        }
        #expect(try again.ask("MGET", "k0", "k9") == "[nil round 19]")
        second.crash()
    }

    @Test(arguments: shapes)
    func `a transaction that was under way at a kill is there whole, or not at all`(
        _ shape: NodeShape
    ) throws {
        let home = try Home()
        let keys = (0..<8).map { "key\($0)" }
        for round in 0..<(isSoak ? 40 : 6) {
            let server = try shape.start(["--fsync", "no"], directory: home.data)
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
                        let words = ["MSET"] + keys.flatMap { [$0, value] }
                        guard (try? redis.ask(words)) == "OK" else { return }
                    } else {
                        guard (try? redis.ask("MULTI")) == "OK" else { return }
                        for key in keys { _ = try? redis.ask("SET", key, value) }
                        guard (try? redis.ask("EXEC")) != nil else { return }
                    }
                }
            }
            #expect(server.waitForExit() == .signal(SIGKILL))
        }
        let last = try shape.start(directory: home.data)
        try Self.expectWhole(try RESPCaller(last), keys)
    }

    private static func expectWhole(_ redis: RESPCaller, _ keys: [String]) throws {
        let seen = try redis.ask(["MGET"] + keys)
        let values = Set(seen.dropFirst().dropLast().split(separator: " "))
        #expect(values.count == 1, "\(seen)")
    }
}
