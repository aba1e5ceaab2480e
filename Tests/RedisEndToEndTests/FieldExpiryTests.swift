import Glibc
import TestClient
import Testing

/// HEXPIRE and its like over time. Tests/System/differential compares their replies with those of Redis 7.4.
@Suite("Fields of a hash with a time to live") struct FieldExpiryTests {
    private static let far = "4000000000000"

    private func fill(_ redis: RESPCaller, _ key: String, _ count: Int) throws -> [String] {
        let names = (0..<count).map { "field\($0)" }
        _ = try redis.call(["HSET", key] + names.flatMap { [$0, "1"] })
        return names
    }

    @Test func `a field keeps its time through HINCRBY and RENAME, and loses it by HSET`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        for (line, reply) in [
            ("HSET h a 1 b 2 c 3 d 4", "4"),
            ("HPEXPIREAT h \(Self.far) NX FIELDS 5 a a b c none", "[1 0 1 1 -2]"),
            ("HEXPIRE h 100 GT FIELDS 2 a d", "[0 0]"), ("HEXPIRE h 0 LT FIELDS 2 d d", "[2 -2]"),
            ("HINCRBY h a 1", "2"), ("HSET h b 2", "0"), ("HPERSIST h FIELDS 2 c c", "[1 -1]"),
            ("RENAME h other", "OK"),
            ("HEXPIRETIME other FIELDS 4 a b c d", "[4000000000 -1 -1 -2]"),
            ("HSCAN other 0 NOVALUES", "[0 [a b c]]"),
            (
                "HEXPIRE other 9223372036854775807 FIELDS 1 a",
                "-ERR invalid expire time in 'hexpire' command"
            ),
        ] {
            #expect(try redis.call(line.split(separator: " ").map(String.init)) == reply, "\(line)")
        }
    }

    @Test func `subscribers hear of a field that expires while nobody asks`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start(["--notify-keyspace-events", "KA"])
        defer { withExtendedLifetime(server) {} }
        let (redis, subscriber) = (try RESPCaller(server), try RESPCaller(server))
        _ = try redis.call("HSET", "h", "a", "1", "b", "2")
        _ = try subscriber.call("SUBSCRIBE", "__keyspace@0__:h")
        func next() throws -> String {
            let name = RESPCaller.text(try subscriber.receive()).split(separator: " ")[2].dropLast()
            // Another shard may announce the first write after the subscription.
            return name == "hset" ? try next() : String(name)
        }
        _ = try redis.call("HPEXPIRE", "h", "5", "FIELDS", "1", "a")
        #expect(try [next(), next()] == ["hexpire", "hexpired"])
        let text = expect(200, try Caller(try server.connect(), nil).get("/key/h")).text
        #expect(text.contains(#""value":{"b":"2"},"version":3"#))
        _ = try redis.call("HPEXPIRE", "h", "5", "FIELDS", "1", "b")
        #expect(try [next(), next(), next()] == ["hexpire", "hexpired", "del"])
        #expect(try redis.call("DBSIZE") == "0")
    }

    @Test func `no command shows a field while thousands expire at once`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        let names = try fill(redis, "h", 5000)
        _ = try redis.call(["HPEXPIRE", "h", "1", "FIELDS", "4999"] + names.dropFirst())
        try eventually { try redis.call("HGET", "h", "field1") == "nil" }
        #expect(try redis.call("HMGET", "h", "field0", "field77", "field4000") == "[1 nil nil]")
        #expect(try redis.call("HINCRBY", "h", "field9", "5") == "5")
        #expect(try redis.call("HDEL", "h", "field9", "field10") == "1")
        #expect(try redis.call("HSCAN", "h", "0", "COUNT", "9000") == "[0 [field0 1]]")
        #expect(try redis.call("HGETALL", "h") == "[field0 1]")
    }

    @Test(arguments: ["redis", "valkey"])
    func `fields and functions outlive a kill, a snapshot and a dump`(_ form: String) throws {
        let path = try Server.temporaryDirectory()
        defer { Server.removeTree(path) }
        var server = try NodeConfig(io: .uring, shards: 3).start(
            ["--dump-for", form], directory: path + "/data")
        var redis = try RESPCaller(server)
        for (key, count) in [("small", 3), ("large", 300)] {
            _ = try fill(redis, key, count)
            _ = try redis.call("HPEXPIREAT", key, Self.far, "FIELDS", "1", "field0")
            _ = try redis.call("HPEXPIRE", key, "200", "FIELDS", "1", "field1")
        }
        for name in ["kept", "gone"] {
            let text =
                "#!lua name=\(name)\nredis.register_function('\(name)', function() return 7 end)"
            let pipeline = [["FUNCTION", "LOAD", text], ["FCALL", name, "0"]]
            try redis.client.send(pipeline.flatMap { RESPCaller.bytes($0.map { Array($0.utf8) }) })
            #expect(try [redis.receive(), redis.receive()].map(RESPCaller.text) == [name, "7"])
        }
        #expect(try redis.call("FUNCTION", "DELETE", "gone") == "OK")
        #expect(try redis.call("SAVE") == "OK")
        _ = try Server.run(["import", path + "/data/dump.rdb"], directory: path + "/imported")
        for (signal, folder) in [(SIGKILL, "/data"), (SIGTERM, "/data"), (SIGKILL, "/imported")] {
            server.signal(signal)
            _ = server.waitForExit()
            server = try NodeConfig(io: .uring, shards: 2).start([], directory: path + folder)
            redis = try RESPCaller(server)
            #expect(try redis.call("FCALL", "kept", "0") == "7")
            #expect(try redis.call("FCALL", "gone", "0") == "-ERR Function not found")
            for key in ["small", "large"] {
                try eventually {
                    try redis.call("HPEXPIRETIME", key, "FIELDS", "3", "field0", "field1", "field2")
                        == "[\(Self.far) -2 -1]"
                }
            }
        }
    }

    @Test func `a large session whose time was extended is there after a kill`() throws {
        let path = try Server.temporaryDirectory()
        defer { Server.removeTree(path) }
        let config = NodeConfig(io: .uring, shards: 1)
        var server = try config.start([], directory: path + "/data")
        var redis = try RESPCaller(server)
        let names = try fill(redis, "session", 500)
        _ = try redis.call(["RPUSH", "history"] + names)
        _ = try fill(redis, "ended", 500)
        // One transaction has one time, however busy the machine is.
        _ = try redis.call("MULTI")
        for key in ["session", "history", "ended"] { _ = try redis.call("PEXPIRE", key, "5") }
        _ = try redis.call("EXPIRE", "session", "100000")
        _ = try redis.call("PERSIST", "history")
        #expect(try redis.call("EXEC") == "[1 1 1 1 1]")
        try eventually { try redis.call("EXISTS", "ended") == "0" }
        server.signal(SIGKILL)
        _ = server.waitForExit()
        server = try config.start([], directory: path + "/data")
        redis = try RESPCaller(server)
        #expect(
            try redis.call("HLEN", "session") == "500" && redis.call("LLEN", "history") == "500")
        #expect(try redis.call("EXISTS", "ended") == "0")
        try eventually { try redis.call("DBSIZE") == "2" }
    }
}
