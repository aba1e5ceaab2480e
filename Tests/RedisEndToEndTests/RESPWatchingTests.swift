import TestClient
import Testing

/// Redis' own commands for whoever looks after a server.
@Suite("Watching a server over RESP") struct RESPWatchingTests {
    @Test(arguments: [1, 4])
    func `MONITOR shows the commands of all connections, without their secrets`(
        _ shards: Int
    ) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start()
        let (monitor, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try monitor.call("MONITOR") == "OK")
        _ = try redis.call("SET", "a", "b\n")
        #expect(RESPCaller.text(try monitor.receive()).hasSuffix(#""SET" "a" "b\n""#))
        _ = try redis.call("AUTH", "alice", "secret of hers")
        #expect(
            RESPCaller.text(try monitor.receive()).hasSuffix(#""AUTH" "(redacted)" "(redacted)""#))
        _ = try redis.call("MULTI")
        _ = try redis.call("GET", "a")
        _ = try redis.call("EXEC")
        let received = try (0..<3).map { _ in RESPCaller.text(try monitor.receive()) }
        #expect(
            received.map { String($0.split(separator: "]").last ?? "") } == [
                #" "MULTI""#, #" "GET" "a""#, #" "EXEC""#,
            ])
    }

    @Test func `a PUBLISH does not overtake the notifications of the commands before it`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        let (subscriber, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try redis.call("CONFIG", "SET", "notify-keyspace-events", "KAn") == "OK")
        _ = try subscriber.call("SUBSCRIBE", "__keyspace@0__:a")
        _ = try redis.call("MULTI")
        _ = try redis.call("RPUSH", "a", "x")
        _ = try redis.call("PUBLISH", "__keyspace@0__:a", "between")
        _ = try redis.call("LPOP", "a")
        _ = try redis.call("EXEC")
        for event in ["new", "rpush", "between", "lpop", "del"] {
            #expect(RESPCaller.text(try subscriber.receive()).hasSuffix(" \(event)]"))
        }
    }

    @Test func `a PUBLISH does not overtake the notification of a long command`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let (subscriber, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        // A script would wait for the key's shard once per member. A busy machine makes that slow.
        let members = (1...20_000).map { "\($0)" }
        #expect(try redis.call(["SADD", "{t}a"] + members) == "20000")
        let stepsBefore = try LongMemberTests.steps(server)
        #expect(try redis.call("CONFIG", "SET", "notify-keyspace-events", "KA") == "OK")
        _ = try subscriber.call("SUBSCRIBE", "__keyspace@0__:{t}b")
        _ = try redis.call("MULTI")
        _ = try redis.call("SUNIONSTORE", "{t}b", "{t}a")
        _ = try redis.call("PUBLISH", "__keyspace@0__:{t}b", "after")
        _ = try redis.call("EXEC")
        for event in ["sunionstore", "after"] {
            #expect(RESPCaller.text(try subscriber.receive()).hasSuffix(" \(event)]"))
        }
        try eventually { try LongMemberTests.steps(server) > stepsBefore }
    }

    @Test func `a paused node lets reads through and carries out writes afterwards`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let (admin, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try admin.call("CLIENT", "PAUSE", "100000", "WRITE") == "OK")
        #expect(try redis.call("GET", "a") == "nil")
        try redis.send("SET", "a", "1")
        while try !admin.call("INFO", "clients").contains("blocked_clients:1") {}
        #expect(try admin.call("GET", "a") == "nil")
        #expect(try admin.call("CLIENT", "UNPAUSE") == "OK")
        #expect(RESPCaller.text(try redis.receive()) == "OK")
        #expect(try admin.call("GET", "a") == "1")
        // A pause ends by itself, too.
        #expect(try admin.call("CLIENT", "PAUSE", "20") == "OK")
        #expect(try redis.call("GET", "a") == "1")
    }

    @Test func `a slow command is logged with who sent it`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        _ = try redis.call("CLIENT", "SETNAME", "reporter")
        #expect(try redis.call("DEBUG", "SLEEP", "0.02") == "OK")
        let entry = try redis.call("SLOWLOG", "GET", "1")
        #expect(entry.contains("[DEBUG SLEEP 0.02]") && entry.hasSuffix("reporter]]"), "\(entry)")
        #expect(try redis.call("CONFIG", "SET", "slowlog-log-slower-than", "0") == "OK")
        _ = try redis.call("SET", "a", "b")
        #expect(try redis.call("SLOWLOG", "GET").contains("[SET a b]"))
        // On a busy machine, any command may take longer than the default limit.
        #expect(try redis.call("CONFIG", "SET", "slowlog-log-slower-than", "60000000") == "OK")
        #expect(try redis.call("SLOWLOG", "RESET") == "OK")
        _ = try redis.call("SET", "a", "b")
        #expect(try redis.call("SLOWLOG", "LEN") == "0")
    }

    @Test func `a listener to a cluster's channels hears SPUBLISH, and PUBLISH does not reach it`()
        throws
    {
        let server = try NodeConfig(io: .uring, shards: 4).start()
        let (subscriber, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try subscriber.call("SSUBSCRIBE", "news") == "[ssubscribe news 1]")
        #expect(try redis.call("PUBLISH", "news", "other") == "0")
        #expect(try redis.call("SPUBLISH", "news", "hello") == "1")
        #expect(RESPCaller.text(try subscriber.receive()) == "[smessage news hello]")
        #expect(try redis.call("PUBSUB", "SHARDNUMSUB", "news") == "[news 1]")
        #expect(try redis.call("PUBSUB", "CHANNELS") == "[]")
    }

    @Test func `writes are refused above the limit that CONFIG SET maxmemory gives`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        #expect(try redis.call("CONFIG", "SET", "maxmemory", "1") == "OK")
        #expect(try redis.call("SET", "a", "b").hasPrefix("-OOM "))
        #expect(try redis.call("DEL", "a") == "0")
        #expect(try redis.call("CONFIG", "SET", "maxmemory", "0") == "OK")
        #expect(try redis.call("SET", "a", "b") == "OK")
        #expect(
            try redis.call("CONFIG", "SET", "hz", "20", "maxmemory", "x").hasPrefix("-ERR CONFIG"))
        #expect(try redis.call("CONFIG", "GET", "hz") == "[hz 10]")
    }
}
