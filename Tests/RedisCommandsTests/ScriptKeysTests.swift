import Testing

@testable import RedisCommands

/// Which scripts lock their own keys only. What counts as undeclared runs as well, but alone.
@Suite("Keys that scripts declare") struct ScriptKeysTests {
    static let declared = [
        "return 1",
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
        "local key = KEYS[1]\nlocal n = redis.call(\"INCR\", key) if n == 1 then redis.call('expire', key, ARGV[1]) end",
        "local a, b = KEYS[1], KEYS[2] return redis.call('RENAME', a, b)",
        "for i, key in ipairs(KEYS) do redis.call('DEL', key) end",
        "return redis.call('DEL', unpack(KEYS))",
        "return redis.call('RPUSH', KEYS[1], unpack(ARGV))",
        "for i = 1, #KEYS do redis.pcall('SET', KEYS[i], ARGV[i]) end",
        "-- redis.call('GET', 'x')\nreturn redis.call('TIME')[1]",
        "--[[ redis.call('GET', 'x') ]] return redis.sha1hex(ARGV[1])",
        "redis.call('PUBLISH', 'anything', ARGV[1]) return redis.status_reply('done')",
        "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])",
    ]

    static let undeclared = [
        "return redis.call('get', 'k')",
        "--\rreturn redis.call('get', 'k')",
        "return redis.call('get', ARGV[1])",
        "return redis.call('get', KEYS[1] .. ':more')",
        "local key = KEYS[1] .. ':more' return redis.call('get', key)",
        "local key = KEYS[1] or 'k' return redis.call('get', key)",
        "local key = KEYS[1] key = 'k' return redis.call('get', key)",
        "local key = KEYS[1] local x x, key = 1, 'k' return redis.call('get', key)",
        "local key = KEYS[1] local function f(key) return redis.call('get', key) end return f('k')",
        "local key = KEYS[1] for _, key in ipairs({'k'}) do redis.call('get', key) end",
        "local a, b = KEYS[1] return redis.call('get', b)",
        "KEYS[1] = 'k' return redis.call('get', KEYS[1])",
        "KEYS[1], KEYS[2] = 'a', 'b' return redis.call('get', KEYS[1])",
        "table.insert(KEYS, 'k') return redis.call('get', KEYS[1])",
        "local KEYS = {'k'} return redis.call('get', KEYS[1])",
        "local call = redis.call return call('get', 'k')",
        "local r = redis return r.call('get', 'k')",
        "return redis['call']('get', 'k')",
        "return _G.redis.call('get', 'k')",
        "return loadstring(ARGV[1])()",
        "return redis.call(ARGV[1], KEYS[1])",
        "return redis.call('MGET', KEYS[1], 'k')",
        "return redis.call('MGET', unpack(ARGV))",
        "return redis.call('SET', KEYS[1], 1, 'EX', 1), redis.call('DEL', KEYS[1], ARGV[1])",
        "return redis.call('KEYS', '*')",
        "return redis.call('SELECT', 1)",
        "return redis.call('g\\101t', KEYS[1])",
        "return 'not closed",
    ]

    @Test(arguments: declared)
    func `a script that names only its KEYS locks these`(_ script: String) {
        #expect(ScriptKeys.usesOnlyDeclaredKeys(in: Array(script.utf8)))
    }

    @Test(arguments: undeclared)
    func `a script that may touch other keys runs alone`(_ script: String) {
        #expect(!ScriptKeys.usesOnlyDeclaredKeys(in: Array(script.utf8)))
    }

    @Test func `a text that is cut anywhere is understood or not, but ends`() {
        for script in Self.declared + Self.undeclared {
            for count in 0..<script.utf8.count {
                _ = ScriptKeys.usesOnlyDeclaredKeys(in: Array(script.utf8.prefix(count)))
            }
        }
    }
}
