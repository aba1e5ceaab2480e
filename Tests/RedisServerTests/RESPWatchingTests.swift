import TestClient
import Testing

/// Redis' own commands for whoever looks after a server.
@Suite("Watching a server over RESP") struct RESPWatchingTests {
    @Test(arguments: [1, 4])
    func `MONITOR shows the commands of all connections, without their secrets`(
        _ shards: Int
    ) throws {
        let server = try NodeShape(io: .uring, shards: shards).start()
        let (monitor, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try monitor.ask("MONITOR") == "OK")
        _ = try redis.ask("SET", "a", "b\n")
        #expect(RESPCaller.text(try monitor.hear()).hasSuffix(#""SET" "a" "b\n""#))
        _ = try redis.ask("AUTH", "alice", "secret of hers")
        #expect(RESPCaller.text(try monitor.hear()).hasSuffix(#""AUTH" "(redacted)" "(redacted)""#))
        _ = try redis.ask("MULTI")
        _ = try redis.ask("GET", "a")
        _ = try redis.ask("EXEC")
        let heard = try (0..<3).map { _ in RESPCaller.text(try monitor.hear()) }
        #expect(
            heard.map { String($0.split(separator: "]").last ?? "") } == [
                #" "MULTI""#, #" "GET" "a""#, #" "EXEC""#,
            ])
    }

    @Test func `a PUBLISH does not overtake the notifications of the commands before it`() throws {
        let server = try NodeShape(io: .uring, shards: 1).start()
        let (listener, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try redis.ask("CONFIG", "SET", "notify-keyspace-events", "KAn") == "OK")
        _ = try listener.ask("SUBSCRIBE", "__keyspace@0__:a")
        _ = try redis.ask("MULTI")
        _ = try redis.ask("RPUSH", "a", "x")
        _ = try redis.ask("PUBLISH", "__keyspace@0__:a", "between")
        _ = try redis.ask("LPOP", "a")
        _ = try redis.ask("EXEC")
        for event in ["new", "rpush", "between", "lpop", "del"] {
            #expect(RESPCaller.text(try listener.hear()).hasSuffix(" \(event)]"))
        }
    }

    @Test func `a PUBLISH does not overtake the notification of a long command`() throws {
        let server = try NodeShape(io: .uring, shards: 2).start()
        let (listener, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        // A script would wait for the key's shard once per member. A busy machine makes that slow.
        let members = (1...20_000).map { "\($0)" }
        #expect(try redis.ask(["SADD", "{t}a"] + members) == "20000")
        let stepsBefore = try LongMemberTests.steps(server)
        #expect(try redis.ask("CONFIG", "SET", "notify-keyspace-events", "KA") == "OK")
        _ = try listener.ask("SUBSCRIBE", "__keyspace@0__:{t}b")
        _ = try redis.ask("MULTI")
        _ = try redis.ask("SUNIONSTORE", "{t}b", "{t}a")
        _ = try redis.ask("PUBLISH", "__keyspace@0__:{t}b", "after")
        _ = try redis.ask("EXEC")
        for event in ["sunionstore", "after"] {
            #expect(RESPCaller.text(try listener.hear()).hasSuffix(" \(event)]"))
        }
        try eventually { try LongMemberTests.steps(server) > stepsBefore }
    }

    @Test func `a paused node lets reads through and carries out writes afterwards`() throws {
        let server = try NodeShape(io: .uring, shards: 2).start()
        let (admin, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try admin.ask("CLIENT", "PAUSE", "100000", "WRITE") == "OK")
        #expect(try redis.ask("GET", "a") == "nil")
        try redis.say("SET", "a", "1")
        while try !admin.ask("INFO", "clients").contains("blocked_clients:1") {}
        #expect(try admin.ask("GET", "a") == "nil")
        #expect(try admin.ask("CLIENT", "UNPAUSE") == "OK")
        #expect(RESPCaller.text(try redis.hear()) == "OK")
        #expect(try admin.ask("GET", "a") == "1")
        // A pause ends by itself, too.
        #expect(try admin.ask("CLIENT", "PAUSE", "20") == "OK")
        #expect(try redis.ask("GET", "a") == "1")
    }

    @Test func `a slow command is logged with who sent it`() throws {
        let server = try NodeShape(io: .uring, shards: 2).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        _ = try redis.ask("CLIENT", "SETNAME", "reporter")
        #expect(try redis.ask("DEBUG", "SLEEP", "0.02") == "OK")
        let entry = try redis.ask("SLOWLOG", "GET", "1")
        #expect(entry.contains("[DEBUG SLEEP 0.02]") && entry.hasSuffix("reporter]]"), "\(entry)")
        #expect(try redis.ask("CONFIG", "SET", "slowlog-log-slower-than", "0") == "OK")
        _ = try redis.ask("SET", "a", "b")
        #expect(try redis.ask("SLOWLOG", "GET").contains("[SET a b]"))
        // On a busy machine, any command may take longer than the default limit.
        #expect(try redis.ask("CONFIG", "SET", "slowlog-log-slower-than", "60000000") == "OK")
        #expect(try redis.ask("SLOWLOG", "RESET") == "OK")
        _ = try redis.ask("SET", "a", "b")
        #expect(try redis.ask("SLOWLOG", "LEN") == "0")
    }

    @Test func `a listener to a cluster's channels hears SPUBLISH, and PUBLISH does not reach it`()
        throws
    {
        let server = try NodeShape(io: .uring, shards: 4).start()
        let (listener, redis) = (try RESPCaller(server), try RESPCaller(server))
        defer { withExtendedLifetime(server) {} }
        #expect(try listener.ask("SSUBSCRIBE", "news") == "[ssubscribe news 1]")
        #expect(try redis.ask("PUBLISH", "news", "other") == "0")
        #expect(try redis.ask("SPUBLISH", "news", "hello") == "1")
        #expect(RESPCaller.text(try listener.hear()) == "[smessage news hello]")
        #expect(try redis.ask("PUBSUB", "SHARDNUMSUB", "news") == "[news 1]")
        #expect(try redis.ask("PUBSUB", "CHANNELS") == "[]")
    }

    @Test func `writes are refused above the limit that CONFIG SET maxmemory gives`() throws {
        let server = try NodeShape(io: .uring, shards: 1).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        #expect(try redis.ask("CONFIG", "SET", "maxmemory", "1") == "OK")
        #expect(try redis.ask("SET", "a", "b").hasPrefix("-OOM "))
        #expect(try redis.ask("DEL", "a") == "0")
        #expect(try redis.ask("CONFIG", "SET", "maxmemory", "0") == "OK")
        #expect(try redis.ask("SET", "a", "b") == "OK")
        #expect(
            try redis.ask("CONFIG", "SET", "hz", "20", "maxmemory", "x").hasPrefix("-ERR CONFIG"))
        #expect(try redis.ask("CONFIG", "GET", "hz") == "[hz 10]")
    }
}
