import TestClient
import Testing

/// What an operator's commands do to scripts and functions.
@Suite("Scripts under an operator's eyes") struct ScriptCareTests {
    @Test func `a function that loops is named after the time limit, and can be killed`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        defer { withExtendedLifetime(server) {} }
        let (caller, admin) = (try RESPCaller(server), try RESPCaller(server))
        let text = "#!LUA name=l\nredis.register_function('Loop', function() while true do end end)"
        #expect(try admin.call("FUNCTION", "LOAD", text) == "l")
        #expect(try admin.call("CONFIG", "SET", "lua-time-limit", "10") == "OK")
        try caller.send("FCALL", "loop", "0")
        try eventually { try admin.call("PING") != "PONG" }
        #expect(try admin.call("PING").hasPrefix("-BUSY "))
        #expect(try admin.call("FUNCTION", "STATS").contains("command [FCALL loop 0]"))
        #expect(try admin.call("SCRIPT", "KILL").hasPrefix("-BUSY "))
        #expect(try admin.call("FUNCTION", "KILL") == "OK")
        #expect(RESPCaller.text(try caller.receive()).contains("killed by user"))
    }

    @Test func `a wrong number of keys is refused inside MULTI too`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        _ = try redis.call("MULTI")
        _ = try redis.call("EVAL", "return 1", "-1")
        #expect(try redis.call("EXEC") == "[-ERR Number of keys can't be negative]")
    }

    @Test func `MONITOR, maxmemory and CLIENT PAUSE look into a script`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        defer { withExtendedLifetime(server) {} }
        let (redis, monitor) = (try RESPCaller(server), try RESPCaller(server))
        let writes = "return redis.call('set', 'a', 1)"
        #expect(try monitor.call("MONITOR") == "OK")
        #expect(try redis.call("EVAL", writes, "0") == "OK")
        _ = try monitor.receive()
        #expect(RESPCaller.text(try monitor.receive()).hasSuffix(#"[0 lua] "set" "a" "1""#))
        _ = try redis.call("CONFIG", "SET", "maxmemory", "1")
        #expect(try redis.call("EVAL", writes, "0").hasPrefix("-OOM "))
        #expect(try redis.call("EVAL", "#!lua flags=allow-oom\n" + writes, "0") == "OK")
        _ = try redis.call("CLIENT", "PAUSE", "600000", "WRITE")
        #expect(try redis.call("EVAL", "#!lua flags=no-writes\nreturn 1", "0") == "1")
    }
}
