import TestClient
import Testing

/// What a hostile script tries: each hole that Redis had to close in its copy of Lua, and some more.
@Suite("Hostile scripts") struct ScriptSafetyTests {
    /// A script, and the reply or how it begins.
    static let attempts: [(script: String, reply: String)] = [
        // CVE-2025-49844: the library's parser calls this reader a second time, and the collector
        // then frees the chunk's name.
        (
            """
            local calls = 0
            local f = load(function() calls = calls + 1 collectgarbage() end)
            collectgarbage()
            return {calls, type(f)}
            """, "[1 function]"
        ),
        (
            """
            local pieces = 0
            local function reader()
                pieces = pieces + 1
                if pieces > 300 then return nil end
                collectgarbage() local t = {} for i = 1, 100 do t[i] = ('x'):rep(i) .. pieces end
                return 'local a' .. pieces .. ' = 1\\n'
            end
            local f, why = load(reader, '=' .. ('name'):rep(50))
            return {f == nil, why}
            """, "[1 namename"
        ),
        // CVE-2025-46817: the range of unpack overflows.
        (
            "return {unpack({1, 2, 3}, -2147483648, 2147483647)}",
            "-ERR user_script:1: too many results"
        ),
        ("return {unpack({1, 2, 3}, 0, 2147483647)}", "-ERR user_script:1: too many results"),
        ("return {unpack({1, 2, 3}, 2147483647, 2147483647)}", "[]"),
        // CVE-2025-46818: metatables that all scripts share.
        (
            "getmetatable('').__index = function() return 'mine' end",
            "-ERR user_script:1: Attempt to modify a readonly table"
        ),
        ("getmetatable('').__gc = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("string.upper = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("rawset(redis, 'call', 1)", "-ERR Attempt to modify a readonly table"),
        ("setmetatable(_G, nil)", "-ERR Attempt to modify a readonly table"),
        ("table.insert(cjson, 1)", "-ERR Attempt to modify a readonly table"),
        ("error(redis)", "-ERR"),
        ("return rawget(redis, 'source') == nil", "1"),
        // Walks to every table that a script can reach, and tries each way to write to it.
        (
            """
            local seen, count = {[KEYS] = true, [ARGV] = true}, 0
            local function walk(t)
                if type(t) ~= 'table' or seen[t] then return end
                seen[t], count = true, count + 1
                local function assign(t, k, v) t[k] = v end
                for _, try in ipairs({
                    {assign, t, 'new', 1}, {assign, t, next(t) or 1, 1}, {rawset, t, 'new', 1},
                    {setmetatable, t, {}}, {table.insert, t, 1}, {table.remove, t}, {table.sort, t},
                }) do
                    local _, why = pcall(unpack(try))
                    assert(tostring(why):find('readonly table'), 'a table can be written')
                end
                for k, v in pairs(t) do walk(v) walk(t[k]) walk(rawget(t, k)) end
                walk(getmetatable(t))
                walk((select(2, pairs(t))))
            end
            walk(_G)
            walk(getmetatable(''))
            return {count}
            """, "[13]"
        ),
        // CVE-2025-46819: long brackets.
        ("return loadstring('return [' .. ('='):rep(100000) .. '[a')  == nil", "1"),
        ("return loadstring('return [==[a]=]==]')()", "a]="),
        (
            "return loadstring('--[' .. ('='):rep(70000) .. '[' .. 'x]' .. ('='):rep(70000) .. ']return 7')()",
            "7"
        ),
        // CVE-2024-31449: the least number has no positive counterpart.
        ("return bit.tohex(65535, -2147483648)", "0000FFFF"),
        // CVE-2024-46981: code that runs when garbage is collected.
        (
            "return newproxy(true)",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'newproxy'"
        ),
        // No bytecode, in or out.
        ("return loadstring('\\27LuaQ') == nil", "1"),
        ("\u{1B}LuaQ", "-ERR Error compiling script (new function): bytecode is not accepted"),
        ("return string.dump == nil", "1"),
        (
            "local n = 0 return load(function() n = n + 1 return n == 1 and '\\27Lua' or nil end) == nil",
            "1"
        ),
        // Nothing that reaches outside.
        (
            "return dofile('/etc/passwd')",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'dofile'"
        ),
        (
            "return io",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'io'"
        ),
        ("return os.execute == nil and os.clock() >= 0", "1"),
        (
            "return require",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'require'"
        ),
        (
            "return debug",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'debug'"
        ),
        // What nests without end.
        ("local function f() return f() + 1 end return f()", "-ERR user_script:1: stack overflow"),
        ("local f f = function() return pcall(f) end return {f()}", "[1"),
        ("local function f(g) return coroutine.wrap(f)(f) end return {pcall(f, f)}", "[nil"),
        (
            "return string.find(('a'):rep(300000), ('a?'):rep(200000))",
            "-ERR user_script:1: pattern too complex"
        ),
        (
            """
            for _, name in ipairs({'match', 'gmatch', 'gfind', 'gsub'}) do
                local _, why = pcall(string[name], 'a', ('a?'):rep(1001), '')
                assert(why == 'pattern too complex', name)
            end
            return #('a'):rep(1000):match(('a?'):rep(1000))
            """, "1000"
        ),
        (
            "local function f() return (('a'):gsub('a', f)) end return {pcall(f)}",
            "[nil C stack overflow]"
        ),
        (
            "local t = {} for i = 1, 5000 do t = {t} end return cjson.encode(t)",
            "-ERR user_script:1: Cannot serialise, excessive nesting"
        ),
        (
            "return cjson.decode(('['):rep(100000))",
            "-ERR user_script:1: Found too many nested data structures"
        ),
        ("return cmsgpack.unpack(('\\145'):rep(100000))", "-ERR"),
        ("return loadstring('return ' .. ('('):rep(100000)) == nil", "1"),
        // Memory.
        ("return #('x'):rep(2000000000)", "-ERR"),
        ("local t = {} while true do t[#t + 1] = ('x'):rep(100000) .. #t end", "-ERR"),
        ("return {pcall(string.rep, 'x', 2000000000)}", "[nil not enough memory]"),
        (
            "local s, t = ('x'):rep(2^20), {} for i = 1, 600 do t[i] = s end return {pcall(redis.acl_check_cmd, unpack(t))}",
            "[nil not enough memory]"
        ),
        // A question that has failed must not turn later commands into questions.
        ("redis.call('set', 'k', 'written') return redis.call('get', 'k')", "written"),
        ("return loadstring('local a return ' .. ('a and '):rep(9999) .. 'a') ~= nil", "1"),
        // A number of parameters that are never given.
        (
            "local f = loadstring('local ' .. ('a,'):rep(190) .. 'b = ... return b') return f(1)",
            "nil"
        ),
        // What one script changes, the next does not see.
        ("return rawget(_G, 'setfenv') == nil and rawget(_G, 'getfenv') == nil", "1"),
        ("cjson.encode_max_depth(1) return 1", "1"),
        ("return cjson.encode({{{}}})", "[[{}]]"),
        ("collectgarbage('stop') return 1", "1"),
    ]

    @Test func `hostile scripts fail, and the next one works`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        for (script, reply) in Self.attempts {
            let received = try redis.call("EVAL", script, "0")
            #expect(received.hasPrefix(reply), "\(script)\n\(received.prefix(200))")
            #expect(try redis.call("EVAL", "return string.upper('fine')", "0") == "FINE")
        }
        #expect(server.isHealthy)
    }

    /// ThreadSanitizer delays signals, so the timer interrupts nothing under it.
    @Test(
        .disabled(if: Server.binary.contains("sanitize-thread")),
        arguments: [
            "return (('('):rep(3000000)):find('%b()')",
            "return ('a'):rep(40):match(('a*'):rep(40) .. 'b')",
            "return ('x'):rep(2e7):find('(.*)%1y')",
            "local s, t = ('x'):rep(2^23), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
            "loadstring(('do local a a = ' .. ('a and '):rep(60000) .. 'a end '):rep(50))",
            // A reply finds no memory on its way into Lua.
            """
            local b, t = ('x'):rep(1e6), {}
            pcall(function() for i = 1, 99 do t[i] = b .. i end end)
            local function get() pcall(redis.call, 'GET', 'big') end
            string.gsub('b' .. ('a'):rep(60), ('a*'):rep(30) .. 'b', get)
            """,
        ])
    func `SCRIPT KILL ends a script that stays in one call of the library`(_ script: String) throws
    {
        let server = try Server.start()
        let (caller, admin) = (try RESPCaller(server), try RESPCaller(server))
        #expect(try admin.call("SETRANGE", "big", "4000000", "x") == "4000001")
        let before = server.stats.ticks
        try caller.send("EVAL", script, "1", "big")
        // Half a second of processor time takes the script past its preparations.
        #expect(becomes(withinMs: 60_000, everyMs: 5) { server.stats.ticks > before + 50 })
        #expect(try admin.call("SCRIPT", "KILL") == "OK")
        #expect(RESPCaller.text(try caller.receive()).contains("killed by user"))
        #expect(try caller.call("EVAL", "return 1", "0") == "1")
    }

    @Test(.disabled(if: Server.binary.contains("sanitize-thread")))
    func `SCRIPT LOAD refuses a text that takes long to compile`() throws {
        let server = try Server.start()
        let text = "local a return " + String(repeating: "a and ", count: 60_000) + "a"
        #expect(try RESPCaller(server).call("SCRIPT", "LOAD", text).hasSuffix("200 ms to compile"))
        #expect(server.isHealthy)
    }

    @Test func `without a timer the node warns, and only the admin runs scripts`() throws {
        let server = try Server.start(
            ["--scripts", "everyone"],
            environment: ["LEASH_NO_TIMERS=1", "ADMIN_PASSWORD=open sesame"])
        #expect(server.log.contains("only the admin may run scripts"))
        let redis = try RESPCaller(server)
        #expect(try redis.call("EVAL", "return 1", "0").hasPrefix("-NOPERM"))
        #expect(try redis.call("AUTH", "open sesame") == "OK")
        #expect(try redis.call("EVAL", "return 1", "0") == "1")
    }
}
