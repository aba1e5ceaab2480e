import TestClient
import Testing

/// What an operator's commands do to scripts and functions.
@Suite("Scripts under an operator's eyes") struct ScriptCareTests {
    @Test func `a function that loops is named after the time limit, and can be killed`() throws {
        let server = try NodeShape(io: .uring, shards: 2).start()
        defer { withExtendedLifetime(server) {} }
        let (caller, admin) = (try RESPCaller(server), try RESPCaller(server))
        let text = "#!LUA name=l\nredis.register_function('Loop', function() while true do end end)"
        #expect(try admin.ask("FUNCTION", "LOAD", text) == "l")
        #expect(try admin.ask("CONFIG", "SET", "lua-time-limit", "10") == "OK")
        try caller.say("FCALL", "loop", "0")
        try eventually { try admin.ask("PING") != "PONG" }
        #expect(try admin.ask("PING").hasPrefix("-BUSY "))
        #expect(try admin.ask("FUNCTION", "STATS").contains("command [FCALL loop 0]"))
        #expect(try admin.ask("SCRIPT", "KILL").hasPrefix("-BUSY "))
        #expect(try admin.ask("FUNCTION", "KILL") == "OK")
        #expect(RESPCaller.text(try caller.hear()).contains("killed by user"))
    }

    @Test func `a wrong number of keys is refused inside MULTI too`() throws {
        let server = try NodeShape(io: .uring, shards: 1).start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        _ = try redis.ask("MULTI")
        _ = try redis.ask("EVAL", "return 1", "-1")
        #expect(try redis.ask("EXEC") == "[-ERR Number of keys can't be negative]")
    }

    @Test func `MONITOR, maxmemory and CLIENT PAUSE look into a script`() throws {
        let server = try NodeShape(io: .uring, shards: 2).start()
        defer { withExtendedLifetime(server) {} }
        let (redis, monitor) = (try RESPCaller(server), try RESPCaller(server))
        let writes = "return redis.call('set', 'a', 1)"
        #expect(try monitor.ask("MONITOR") == "OK")
        #expect(try redis.ask("EVAL", writes, "0") == "OK")
        _ = try monitor.hear()
        #expect(RESPCaller.text(try monitor.hear()).hasSuffix(#"[0 lua] "set" "a" "1""#))
        _ = try redis.ask("CONFIG", "SET", "maxmemory", "1")
        #expect(try redis.ask("EVAL", writes, "0").hasPrefix("-OOM "))
        #expect(try redis.ask("EVAL", "#!lua flags=allow-oom\n" + writes, "0") == "OK")
        _ = try redis.ask("CLIENT", "PAUSE", "600000", "WRITE")
        #expect(try redis.ask("EVAL", "#!lua flags=no-writes\nreturn 1", "0") == "1")
    }
}
