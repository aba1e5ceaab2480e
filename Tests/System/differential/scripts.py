"""Lua scripts that redis-server and needletail have to answer alike. Each is sent as it stands, without keys."""

SCRIPTS = r"""
return 1
return {1, 2.7, -2.7, 'x', true, false}
return {1, nil, 3}
return {ok = 'fine'}
return {err = 'My error'}
return redis.error_reply('My error')
return redis.error_reply('-CODE of mine')
return redis.error_reply('WORD')
return redis.status_reply('FINE')
return redis.status_reply('two\r\nlines')
return redis.error_reply()
return redis.sha1hex('abc')
return redis.sha1hex()
return foo
foo = 1
local a = 1 a.b = 2
error('text')
error({err = 'ERR of a table'})
return nil
return
return redis.call('NOPE')
return redis.call('GET')
return redis.call()
return redis.call({})
return redis.call('SUBSCRIBE', 'x')
return redis.call('MULTI')
return redis.pcall('LPUSH', 'text', 1)
return redis.call('SET', 'text', 'x')
return redis.call('LPUSH', 'text', 1)
return {redis.pcall('LPUSH', 'text', 1).err}
return {pcall(redis.call, 'LPUSH', 'text', 1)}
return {pcall(function() error('inner') end)}
return {xpcall(function() error('inner') end, function(e) return 'caught' end)}
return redis.call('GET', 'none')
return type(redis.call('GET', 'none'))
return redis.call('SET', 'n', 10)['ok']
return redis.call('INCRBY', 'n', 5) + 1
return redis.call('MGET', 'n', 'none', 'text')
return redis.call('RPUSH', 'l', 1, 2, 3)
return redis.call('LRANGE', 'l', 0, -1)
return #redis.call('LRANGE', 'l', 0, -1)
return redis.call('BLPOP', 'empty', 0)
return redis.call('SELECT', 3)
return redis.call('GET', 'text')
redis.setresp(3) return redis.call('HSET', 'h', 'f', 1)
redis.setresp(3) return redis.call('HGETALL', 'h')
redis.setresp(3) return redis.call('HGETALL', 'h').map.f
redis.setresp(3) redis.call('ZADD', 'z', 1.5, 'm') return redis.call('ZSCORE', 'z', 'm')
redis.setresp(3) return redis.call('GET', 'none') == nil
redis.setresp(3) return true
redis.setresp(3) return false
redis.setresp(1)
return {double = 2.5}
return {map = {a = 1}}
return {set = {a = true}}
return {big_number = '123'}
return {verbatim_string = {format = 'txt', string = 'x'}}
return redis.replicate_commands()
return redis.set_repl(redis.REPL_ALL)
return redis.set_repl(17)
return redis.log(redis.LOG_DEBUG, 'x')
return redis.log('x')
return redis.acl_check_cmd('GET', 'x')
return redis.acl_check_cmd('NOPE')
return {redis.LOG_DEBUG, redis.LOG_WARNING, redis.REPL_NONE, redis.REPL_SLAVE, redis.REPL_ALL}
return cjson.encode({1, 2, 3})
return cjson.encode({a = 'x/y\n"\\\127\1'})
return cjson.encode({1.5, 1e20, 0.1, -3, 2^53, 1/3})
return cjson.encode({})
return cjson.encode({nil, 2, nil, 4})
return cjson.encode({[1] = 1, [100] = 2})
return cjson.encode({[1.5] = 1})
return cjson.encode({[true] = 1})
return cjson.encode({cjson.null, true, false})
return cjson.encode(1/0)
return cjson.encode(tostring)
return cjson.encode()
local t = {} for i = 1, 1001 do t = {t} end return cjson.encode(t)
return cjson.decode('[1, 2, {"a": "\\u00e9\\ud83d\\ude00"}]')[3].a
return cjson.decode('"\\/\\b\\f\\n\\r\\t\\\\"')
return cjson.decode('null') == cjson.null
return cjson.decode('{"a":[1.5,true,null]}').a
return cjson.decode('[1,')
return cjson.decode('[1 2]')
return cjson.decode('{a}')
return cjson.decode('{"a" 1}')
return cjson.decode('{"a":1 "b"}')
return cjson.decode('[1] x')
return cjson.decode('')
return cjson.decode('   ')
return cjson.decode('nul')
return cjson.decode('01')
return cjson.decode('0x10')
return cjson.decode('-')
return cjson.decode('+1')
return cjson.decode('.5')
return cjson.decode('1e5')
return cjson.decode('"\\x"')
return cjson.decode('"\\ud800"')
return cjson.decode('"open')
return cjson.decode('nan')
return cjson.decode('[}')
return cjson.decode(('['):rep(1001))
return cjson.encode(cjson.decode('{"a":{"b":[{},[]]}}'))
cjson.encode_number_precision(3) return cjson.encode(3.14159)
cjson.encode_number_precision(14) return cjson.encode(3.14159)
return cmsgpack.pack({1, 2, 3})
return cmsgpack.pack('a', 1, -1, 127, 128, 255, 256, 65535, 65536, 2^32, 2^40, -32, -33, -128, -129, -32768, -32769, -2^31, -2^40)
return cmsgpack.pack(1.5, 0.1, true, false, nil, {a = 1}, {}, {[2] = 1})
return cmsgpack.pack(('x'):rep(31), ('x'):rep(32), ('x'):rep(256))
return cmsgpack.pack()
local t = {} t[1] = t return cmsgpack.pack(t)
return cmsgpack.unpack(cmsgpack.pack({a = {1, 2.5, 'x', false}})).a
return {cmsgpack.unpack(cmsgpack.pack(1, 70000, -70000, 2^40))}
return {cmsgpack.unpack_one(cmsgpack.pack(7, 8, 9))}
return {cmsgpack.unpack_one(cmsgpack.pack(7, 8, 9), 1)}
return {cmsgpack.unpack_limit(cmsgpack.pack(7, 8, 9), 2)}
return {cmsgpack.unpack_one(cmsgpack.pack(7), 0)}
return {cmsgpack.unpack_one(cmsgpack.pack(7), 5)}
return cmsgpack.unpack('\146\1')
return cmsgpack.unpack('\193')
return struct.pack('>I2<I4!8dbs', 258, 7, 1.5, -1, 'text')
return struct.pack('HhLlTfxc3', 1, -1, 2, -2, 3, 1.5, 'abcd')
return {struct.unpack('>I2', struct.pack('>I2', 258))}
return {struct.unpack('<i4bHs', struct.pack('<i4bHs', -5, -1, 65535, 'text'))}
return {struct.unpack('>i3I3', struct.pack('>i3I3', -5, 70000))}
return {struct.unpack('Bc0', struct.pack('Bc0', 3, 'abc'))}
return {struct.unpack('<I4', 'xxabcd', 3)}
return struct.size('!8bd')
return struct.size('s')
return struct.unpack('I4', 'ab')
return struct.unpack('s', 'ab')
return struct.unpack('c0', 'ab')
return struct.pack('y')
return struct.pack('c5', 'ab')
return struct.pack('i40', 1)
return struct.pack('!3i4', 1)
return {bit.tobit(0xffffffff), bit.tobit(2^40 + 5), bit.band(12, 10), bit.bor(12, 10), bit.bxor(12, 10), bit.bnot(0)}
return {bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-16, 2), bit.rol(0x12345678, 12), bit.ror(1, 1)}
return {bit.tohex(255), bit.tohex(255, -4), bit.tohex(1, 0), bit.tohex(1, 20), bit.bswap(1)}
return bit.band()
return {string.format('%5.2f|%q|%s|%d|%x', 3.14159, 'a"b', 'c', 42, 255)}
return {string.gsub('hello world', 'o', '0')}
return {string.find('abc', 'b'), string.match('key=value', '(%w+)=(%w+)')}
return {math.floor(2.5), math.max(1, 3), math.huge > 1, math.fmod(7, 3)}
return {unpack({1, 2, 3}, 2)}
return {table.concat({1, 2, 3}, ','), #table.concat({})}
local t = {3, 1, 2} table.sort(t) return t
local c = coroutine.wrap(function() coroutine.yield(1) end) return {c(), c()}
return loadstring('return 5')()
return {loadstring('x =')}
return tostring(nil) .. tostring(1e15) .. tostring(1e14) .. tostring(0.1)
return x.y
return ('x'):bad()
return {} < {}
return #nil
return 1 +
for
""".strip().split("\n")
