import TestClient
import Testing

/// The libraries of scripts: what each call answers, as Redis answers it.
@Suite("Libraries of scripts") struct ScriptLibraryTests {
    static let calls: [(script: String, reply: String)] = [
        // cjson.
        ("return cjson.encode({1, 2, 3})", "[1,2,3]"),
        ("return cjson.encode({a = 'x/y\\n\"'})", "{\"a\":\"x\\/y\\n\\\"\"}"),
        (
            "return cjson.encode({1.5, 1e20, 0.1, -3, 2^53})",
            "[1.5,1e+20,0.1,-3,9.007199254741e+15]"
        ),
        ("return cjson.encode({})", "{}"),
        ("return cjson.encode({nil, 2, nil, 4})", "[null,2,null,4]"),
        (
            "return cjson.encode({[1] = 1, [100] = 2})",
            "-ERR user_script:1: Cannot serialise table: excessively sparse array"
        ),
        ("cjson.encode_sparse_array(true) return #cjson.encode({[1] = 1, [100] = 2})", "15"),
        ("return cjson.encode(cjson.null)", "null"),
        ("return cjson.encode({cjson.null, true, false})", "[null,true,false]"),
        ("return cjson.encode(print)", "-ERR"),
        (
            "return cjson.encode(1/0)",
            "-ERR user_script:1: Cannot serialise number: must not be NaN or Inf"
        ),
        ("return cjson.decode('[1, 2, {\"a\": \"\\\\u00e9\\\\ud83d\\\\ude00\"}]')[3].a", "é😀"),
        ("return cjson.decode('null') == cjson.null", "1"),
        (
            "local t = cjson.decode('{\"a\":[1.5,true,null]}') return {tostring(t.a[1]), t.a[2], #t.a}",
            "[1.5 1 3]"
        ),
        (
            "return cjson.decode('[1,')",
            "-ERR user_script:1: Expected value but found T_END at character 4"
        ),
        (
            "return cjson.decode('{a}')",
            "-ERR user_script:1: Expected object key string but found invalid token at character 2"
        ),
        (
            "return cjson.decode('[1] x')",
            "-ERR user_script:1: Expected the end but found invalid token at character 5"
        ),
        (
            "return cjson.decode('')",
            "-ERR user_script:1: Expected value but found T_END at character 1"
        ),
        // cmsgpack.
        ("return {cmsgpack.pack({1, 2, 3}):byte(1, -1)}", "[147 1 2 3]"),
        (
            "return redis.sha1hex(cmsgpack.pack('a', 1, -1, 300, 1.5, true, {a = 1}))",
            "50169bd80b59dfae839d4e33ad66884df8038d42"
        ),
        (
            "local t = cmsgpack.unpack(cmsgpack.pack({a = {1, 2.5, 'x', false}})) return {t.a[1], tostring(t.a[2]), t.a[3]}",
            "[1 2.5 x]"
        ),
        (
            "return {cmsgpack.unpack(cmsgpack.pack(1, 70000, -70000, 2^40))}",
            "[1 70000 -70000 1099511627776]"
        ),
        ("return {cmsgpack.unpack_one(cmsgpack.pack(7, 8, 9))}", "[1 7]"),
        ("return {cmsgpack.unpack_limit(cmsgpack.pack(7, 8, 9), 2)}", "[2 7 8]"),
        ("return {cmsgpack.unpack_one(cmsgpack.pack(7), 0)}", "[-1 7]"),
        ("return cmsgpack.unpack('\\146\\1')", "-ERR user_script:1: Missing bytes in input."),
        // Functions of Lua that we replace.
        ("return {('a.b.'):find('.', -2, true)}", "[4 4]"),
        ("return {('abc'):find('', 9)}", "[4 3]"),
        ("return {unpack({1, 2, 3}, 2)}", "[2 3]"),
        (
            "local t = {'return ', 4, 2} return load(function() return table.remove(t, 1) end)()",
            "42"
        ),
        (
            "local t = {} for i = 1, 999 do t[math.random(-1, 1) + 3] = 1 end return {t[1] or 0, t[2], t[3], t[4], t[5]}",
            "[0 1 1 1]"
        ),
        (
            "math.randomseed(7) local a = math.random() math.randomseed(7) return a == math.random() and a ~= math.random()",
            "1"
        ),
        (
            "return math.random(0)",
            "-ERR user_script:1: bad argument #1 to 'random' (interval is empty)"
        ),
        // struct.
        ("return {struct.unpack('>I2', struct.pack('>I2', 258))}", "[258 3]"),
        (
            "return {struct.unpack('<i4bHs', struct.pack('<i4bHs', -5, -1, 65535, 'text'))}",
            "[-5 -1 65535 text 13]"
        ),
        ("return struct.size('!8bd')", "16"),
        ("return {struct.unpack('Bc0', struct.pack('Bc0', 3, 'abc'))}", "[abc 5]"),
        (
            "return struct.unpack('I4', 'ab')",
            "-ERR user_script:1: bad argument #2 to 'unpack' (data string too short)"
        ),
        (
            "return struct.pack('y')",
            "-ERR user_script:1: bad argument #1 to 'pack' (invalid format option 'y')"
        ),
        // bit.
        (
            "return {bit.tobit(0xffffffff), bit.band(12, 10), bit.bor(12, 10), bit.bxor(12, 10), bit.bnot(0)}",
            "[-1 8 14 6 -1]"
        ),
        (
            "return {bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-16, 2), bit.rol(0x12345678, 12), bit.ror(1, 1)}",
            "[-2147483648 15 -4 1164411171 -2147483648]"
        ),
        (
            "return {bit.tohex(255), bit.tohex(255, -4), bit.tohex(1, 0), bit.bswap(1)}",
            "[000000ff 00FF  16777216]"
        ),
        // redis.
        ("return redis.error_reply('My error')", "-My error"),
        ("return redis.error_reply('MYERR')", "-ERR MYERR"),
        ("return redis.status_reply('FINE')", "FINE"),
        ("return {err = 'My Err'}", "-My Err"),
        ("return {ok = 'fine'}", "fine"),
        ("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return redis.replicate_commands()", "1"),
        ("return redis.log(redis.LOG_NOTICE, 'hello')", "nil"),
        ("return redis.setresp(4)", "-ERR RESP version must be 2 or 3."),
        ("return {3.99, -3.99, true, false, 'x', nil, 'never'}", "[3 -3 1 nil x]"),
        (
            "return {redis.call('SET', 'n', 5).ok, redis.call('GET', 'n') + 1, redis.call('GET', 'none')}",
            "[OK 6 nil]"
        ),
        (
            "return {pcall(function() return redis.call('INCR') end)}",
            "[nil ERR Wrong number of args calling Redis command from script]"
        ),
        ("return select('#', redis.call('MGET', 'x', 'y', 'z'))", "1"),
        (
            "redis.setresp(3) redis.call('HSET', 'h', 'f', 'v') return redis.call('HGETALL', 'h').map.f",
            "v"
        ),
        (
            "redis.setresp(3) redis.call('ZADD', 'z', 1.5, 'm') return tostring(redis.call('ZSCORE', 'z', 'm').double)",
            "1.5"
        ),
        (
            "redis.setresp(3) redis.call('SADD', 's', 'm') return redis.call('SMEMBERS', 's').set.m == true",
            "1"
        ),
        (
            "redis.call('SELECT', 3) redis.call('SET', 'there', 1) return redis.call('EXISTS', 'there')",
            "1"
        ),
        ("return redis.call('EXISTS', 'there')", "0"),
    ]

    @Test(arguments: [1, 3])
    func `each call answers what Redis answers`(shards: Int) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start()
        let redis = try RESPCaller(server)
        for (script, reply) in Self.calls {
            let received = try redis.call("EVAL", script, "0")
            #expect(received == reply || received.hasPrefix(reply), "\(script)\n\(received)")
        }
    }

    @Test func `a client of RESP3 gets maps, sets and doubles`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        _ = try redis.call("HELLO", "3")
        for (script, raw) in [
            ("return {map = {a = 1}}", "%1\r\n$1\r\na\r\n:1\r\n"),
            ("return {set = {a = true}}", "~1\r\n$1\r\na\r\n"),
            ("return {double = 1.5}", ",1.5\r\n"),
            ("redis.setresp(3) return true", "#t\r\n"),
            ("return false", "_\r\n"),
            ("return {verbatim_string = {format = 'txt', string = 'x'}}", "=5\r\ntxt:x\r\n"),
            ("return {big_number = '12345678901234567890'}", "(12345678901234567890\r\n"),
        ] {
            try redis.send("EVAL", script, "0")
            var received: [UInt8] = []
            while received.count < raw.utf8.count {
                received += try redis.client.readAvailable(withinMs: waitMsMax)
            }
            #expect(String(decoding: received, as: UTF8.self) == raw, "\(script)")
        }
    }
}
