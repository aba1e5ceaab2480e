"""Runs the same random commands against redis-server and needletail and compares every reply.

Prints each difference with the command that showed it and fails when there was one. What is known to
differ, and why, stands in docs/reference/differences-from-redis.md; `normal` below is the same list for a machine.
Beside Redis 7.4 or later only what 7.0 lacks is compared. Beside 7.0 it fails if the node has a command that it never sends.
"""

import random
import time

from differential import more, searches, streams
from differential.scripts import SCRIPTS
from harness.resp import Redis

KEYS = [b"a", b"b", b"c", b"list", b"l2", b"num", b"f", b"{t}x", b"{t}y", b"gone"]
HASHES, SETS, RANKINGS = [b"h1", b"h2"], [b"s1", b"s2", b"s3"], [b"z1", b"z2", b"z3"]
KEYS += HASHES + SETS + RANKINGS
BITS, LOGS, GEO_KEYS = [b"bits1", b"bits2", b"bits3"], [b"log1", b"log2", b"log3"], [b"geo1", b"geo2"]
TOWNS = [b"Palermo", b"Catania", b"Agrigento", b"Rome", b"Sydney", b"Lagos", b"Osaka", b"nowhere"]
POINTS = [
    (b"13.361389", b"38.115556"),
    (b"15.087269", b"37.502669"),
    (b"13.583333", b"37.316667"),
    (b"12.4964", b"41.9028"),
    (b"151.2093", b"-33.8688"),
    (b"3.3792", b"6.5244"),
    (b"135.5022", b"34.6937"),
    (b"-179.9", b"84.9"),
    (b"200", b"1"),
    (b"x", b"1"),
]
MEMBERS = [b"%d" % n for n in range(-2, 12)] + [b"a", b"b", b"c", b"d", b"", b"m" * 70, b"\xff\x00", b"aa", b"ab"]
SCORES = [
    b"0",
    b"1",
    b"1",
    b"2",
    b"3",
    b"-1",
    b"1.5",
    b"2.25",
    b"inf",
    b"-inf",
    b"+inf",
    b"1e3",
    b"abc",
    b"nan",
    b"",
    b"-0",
    b"0.1",
    b"1e300",
    b"12345678901234567890",
]
SCORE_ENDS = SCORES + [b"(1", b"(2", b"(inf", b"(-1", b"-inf", b"+inf", b"+inf", b"(abc"]
NAME_ENDS = [b"-", b"+", b"-", b"+", b"[a", b"(a", b"[b", b"(ab", b"[", b"(", b"a", b"", b"[5", b"(z", b"-x"]
INTS = [
    b"0",
    b"1",
    b"-1",
    b"2",
    b"3",
    b"-2",
    b"-3",
    b"10",
    b"100",
    b"-100",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"9223372036854775808",
    b"99999999999999999999",
    b"01",
    b"+1",
    b" 1",
    b"1.5",
    b"abc",
    b"",
    b"1e3",
    b"-0",
    b"0x10",
]
FLOATS = [
    b"1.5",
    b"-2.25",
    b"3",
    b"1e3",
    b"5.0e3",
    b"inf",
    b"-inf",
    b"nan",
    b"abc",
    b"",
    b" 1",
    b"0.1",
    b"1e-5",
    b"123456789.123456789",
    b"-0",
    b"0x1p3",
    b"1e400",
    b"1e4000",
]
VALUES = [
    b"",
    b"x",
    b"hello",
    b"10",
    b"-5",
    b"3.14",
    b"\r\n",
    b"\x00\xff\xfe",
    b"x" * 50,
    b"y" * 300,
    "ünïcode".encode(),
    b"9223372036854775807",
    b'"quoted"',
    b'{"a":1}',
    b"$5",
    b"*1",
]
ELEMENTS = [b"a", b"b", b"c", b"1", b"22", b"", b"z" * 130, b"a"]
GLOBS = [b"*", b"a*", b"?", b"[a-c]", b"[^a]", b"l*", b"\\a", b"[", b"*t*", b"{t}?", b"", b"[]]", b"**"]
BIG = [b"4194304", b"536870911", b"536870912"]


def collections(r):
    """A command about hashes, sets or sorted sets."""
    any_key = lambda some: r.choice(some) if r.random() < 0.93 else r.choice(KEYS)
    h = lambda: any_key(HASHES)
    s = lambda: any_key(SETS)
    z = lambda: any_key(RANKINGS)
    sz = lambda: any_key(SETS + RANKINGS)
    member = lambda: r.choice(MEMBERS)
    members = lambda most=4: [member() for _ in range(r.randint(1, most))]
    # Now and then so many that the collection gets pages.
    crowd = lambda: [b"member:%d" % r.randrange(900) for _ in range(r.choice([1, 3, 40, 200]))]
    value = lambda: r.choice(VALUES + INTS + FLOATS)
    integer = lambda: r.choice(INTS) if r.random() < 0.2 else near(r)
    score = lambda: r.choice(SCORES[:8]) if r.random() < 0.7 else r.choice(SCORES)
    end = lambda: r.choice(SCORE_ENDS)
    name = lambda: r.choice(NAME_ENDS)
    case = lambda w: w if r.random() < 0.7 else w.lower()

    def options(some, most=2):
        out = []
        for _ in range(r.randint(0, most)):
            option = r.choice(some)
            out += option() if callable(option) else [case(option)]
        return out

    def counted(key, most=3):
        count = r.randint(1, most)
        said = b"%d" % count if r.random() < 0.93 else r.choice([b"0", b"-1", b"x", b"9", b"1"])
        return [said] + [key() for _ in range(count)]

    limit = lambda: [case(b"LIMIT"), integer(), integer()]
    scores = lambda: [b"WITHSCORES"]
    weights = lambda: [b"WEIGHTS"] + [score() for _ in range(r.randint(1, 3))]
    aggregate = lambda: [b"AGGREGATE", r.choice([b"SUM", b"MIN", b"max", b"AVG"])]
    pairs = lambda one, other, most: [w for _ in range(r.randint(1, most)) for w in (one(), other())]
    table = [
        lambda: [r.choice([b"HSET", b"HSET", b"HMSET"]), h()] + pairs(member, value, 4),
        lambda: [b"HSET", h()] + [w for m in crowd() for w in (m, value())],
        lambda: [b"HSET", h(), member(), value(), member()],
        lambda: [b"HSETNX", h(), member(), value()],
        lambda: [b"HGET", h(), member()],
        lambda: [b"HMGET", h()] + members(),
        lambda: [b"HGETALL", h()],
        lambda: [b"HKEYS", h()],
        lambda: [b"HVALS", h()],
        lambda: [b"HDEL", h()] + members(8),
        lambda: [b"HDEL", h()] + crowd(),
        lambda: [b"HEXISTS", h(), member()],
        lambda: [b"HLEN", h()],
        lambda: [b"HSTRLEN", h(), member()],
        lambda: [b"HINCRBY", h(), member(), integer()],
        lambda: [b"HINCRBYFLOAT", h(), member(), r.choice(FLOATS)],
        lambda: [b"HRANDFIELD", h()],
        lambda: [b"HRANDFIELD", h(), integer()] + options([b"WITHVALUES", b"X"], 1),
        lambda: (
            [b"HSCAN", h(), r.choice([b"0", b"0", b"x"])]
            + options([lambda: [b"COUNT", b"10000"], lambda: [b"MATCH", r.choice(GLOBS)], b"X"], 2)
        ),
        lambda: [b"SADD", s()] + members(6),
        lambda: [b"SADD", s()] + crowd(),
        lambda: [b"SREM", s()] + members(6),
        lambda: [b"SREM", s()] + crowd(),
        lambda: [b"SMEMBERS", s()],
        lambda: [b"SISMEMBER", s(), member()],
        lambda: [b"SMISMEMBER", s()] + members(),
        lambda: [b"SCARD", s()],
        lambda: [b"SPOP", s(), r.choice([b"10000", b"0", b"-1", b"x"])],
        lambda: [b"SPOP", s(), b"1", b"2"],
        lambda: [b"SRANDMEMBER", s()],
        lambda: [b"SRANDMEMBER", s(), integer()],
        lambda: [b"SMOVE", s(), s(), member()],
        lambda: [b"SSCAN", s(), b"0"] + options([lambda: [b"COUNT", b"10000"], lambda: [b"MATCH", r.choice(GLOBS)]], 2),
        lambda: [r.choice([b"SINTER", b"SUNION", b"SDIFF"])] + [s() for _ in range(r.randint(1, 3))],
        lambda: (
            [r.choice([b"SINTERSTORE", b"SUNIONSTORE", b"SDIFFSTORE"]), s()] + [s() for _ in range(r.randint(1, 3))]
        ),
        lambda: [b"SINTERCARD"] + counted(s) + options([lambda: [b"LIMIT", integer()], b"X"], 1),
        lambda: [b"ZADD", z()] + options([b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"], 2) + pairs(score, member, 3),
        lambda: [b"ZADD", z()] + pairs(score, member, 5),
        lambda: [b"ZADD", z(), score()],
        lambda: [b"ZADD", z()] + [w for m in crowd() for w in (b"%d" % r.randrange(50), m)],
        lambda: [b"ZINCRBY", z(), score(), member()],
        lambda: [b"ZREM", z()] + members(5),
        lambda: [b"ZREM", z()] + crowd(),
        lambda: [b"ZCARD", z()],
        lambda: [b"ZSCORE", z(), member()],
        lambda: [b"ZMSCORE", z()] + members(),
        lambda: [r.choice([b"ZRANK", b"ZREVRANK"]), z(), member()],
        lambda: [b"ZCOUNT", z(), end(), end()],
        lambda: [b"ZRANGE", z(), integer(), integer()] + options([b"REV", scores], 2),
        lambda: [b"ZRANGE", z(), b"0", b"-1", b"WITHSCORES"],
        lambda: [b"ZRANGE", z(), end(), end()] + options([b"BYSCORE", b"REV", scores, limit, b"X"], 4),
        lambda: [b"ZRANGE", z(), end(), end(), b"BYSCORE"] + options([b"REV", scores, limit], 3),
        lambda: [b"ZRANGESTORE", z(), z(), end(), end()] + options([b"BYSCORE", b"REV", limit, b"WITHSCORES"], 2),
        lambda: [b"ZREVRANGE", z(), integer(), integer()] + options([scores, b"REV"], 1),
        lambda: [r.choice([b"ZRANGEBYSCORE", b"ZREVRANGEBYSCORE"]), z(), end(), end()] + options([scores, limit], 2),
        lambda: [r.choice([b"ZPOPMIN", b"ZPOPMAX"]), z()],
        lambda: [b"ZPOPMIN", z(), integer()],
        lambda: [b"ZPOPMAX", z(), integer()],
        lambda: (
            [b"ZMPOP"] + counted(z) + [r.choice([b"MIN", b"max", b"X"])] + options([lambda: [b"COUNT", integer()]], 1)
        ),
        lambda: (
            [b"LMPOP"]
            + counted(lambda: r.choice([b"list", b"l2", b"a"]))
            + [r.choice([b"LEFT", b"right", b"X"])]
            + options([lambda: [b"COUNT", integer()]], 1)
        ),
        lambda: [b"ZRANDMEMBER", z()],
        lambda: [b"ZRANDMEMBER", z(), integer()] + options([b"WITHSCORES"], 1),
        lambda: [b"ZSCAN", z(), b"0", b"COUNT", b"10000"],
        lambda: [b"ZREMRANGEBYRANK", z(), integer(), integer()],
        lambda: [b"ZREMRANGEBYSCORE", z(), end(), end()],
        lambda: [r.choice([b"ZUNION", b"ZINTER"])] + counted(sz) + options([weights, aggregate, scores], 3),
        lambda: [r.choice([b"ZUNIONSTORE", b"ZINTERSTORE"]), z()] + counted(sz) + options([weights, aggregate], 2),
        lambda: [b"ZDIFF"] + counted(sz) + options([scores], 1),
        lambda: [b"ZDIFFSTORE", z()] + counted(sz),
        lambda: [b"ZINTERCARD"] + counted(sz) + options([lambda: [b"LIMIT", integer()]], 1),
        # By name only where all scores are the same; elsewhere Redis promises nothing.
        lambda: [b"ZADD", b"lex"] + [w for m in members(4) for w in (b"0", m)],
        lambda: [b"ZREM", b"lex"] + members(2),
        lambda: [b"ZADD", b"lex"] + [w for m in crowd() for w in (b"0", m)],
        lambda: [r.choice([b"ZRANGEBYLEX", b"ZREVRANGEBYLEX"]), b"lex", name(), name()] + options([limit], 1),
        lambda: [b"ZRANGE", b"lex", name(), name(), b"BYLEX"] + options([b"REV", limit, scores], 2),
        lambda: [b"ZLEXCOUNT", b"lex", name(), name()],
        lambda: [b"ZREMRANGEBYLEX", b"lex", name(), name()],
        lambda: [r.choice([b"BLPOP", b"BRPOP"]), r.choice([b"list", b"l2", b"a"]), r.choice([b"0.002", b"-1", b"x"])],
        lambda: [r.choice([b"BZPOPMIN", b"BZPOPMAX"]), z(), z(), r.choice([b"0.002", b"-1", b"x"])],
        lambda: [b"BLMOVE", r.choice([b"list", b"l2"]), r.choice([b"list", b"l2"]), b"LEFT", b"RIGHT", b"0.002"],
        lambda: [b"BZMPOP", r.choice([b"0.002", b"x"])] + counted(z) + [r.choice([b"MIN", b"max", b"X"])],
        lambda: [r.choice([b"TYPE", b"DEL"]), r.choice(HASHES + SETS + RANKINGS)],
        lambda: [b"OBJECT", b"ENCODING", r.choice(HASHES + SETS + RANKINGS)],
        lambda: [b"COPY", r.choice(KEYS), r.choice(HASHES + SETS + RANKINGS), b"REPLACE"],
        lambda: [b"EXPIRE", r.choice(HASHES + SETS + RANKINGS), b"100000"],
    ]
    return r.choice(table)()


def values(r):
    """A command about bits, estimates, places, sorting or payloads."""
    case = lambda w: w if r.random() < 0.7 else w.lower()
    bits = lambda: r.choice(BITS) if r.random() < 0.93 else r.choice(KEYS)
    logs = lambda: r.choice(LOGS) if r.random() < 0.95 else r.choice(KEYS)
    geo = lambda: r.choice(GEO_KEYS) if r.random() < 0.95 else r.choice(KEYS)
    town = lambda: r.choice(TOWNS)
    number = lambda: r.choice([b"0", b"1", b"2", b"-1", b"-2", b"7", b"8", b"100", b"-100", b"x"])
    offset = lambda: r.choice([b"0", b"1", b"7", b"8", b"9", b"63", b"100", b"1000", b"-1", b"x", b"#1", b"#3"])
    unit = lambda: case(r.choice([b"M", b"KM", b"FT", b"MI", b"KM", b"X"]))
    radius = lambda: r.choice([b"0", b"100", b"200", b"500", b"3000", b"-1", b"20000", b"x"])
    point = lambda: list(r.choice(POINTS))
    field = lambda: r.choice([b"u8", b"i8", b"u4", b"i5", b"u63", b"i64", b"u1", b"u64", b"x", b"i16"])
    amount = lambda: r.choice([b"0", b"1", b"-1", b"100", b"255", b"-129", b"9223372036854775807", b"x"])

    def some(choices, most):
        out = []
        for _ in range(r.randint(0, most)):
            choice = r.choice(choices)
            out += choice() if callable(choice) else [case(choice)]
        return out

    work = lambda: r.choice(
        [
            lambda: [case(b"GET"), field(), offset()],
            lambda: [case(b"SET"), field(), offset(), amount()],
            lambda: [b"INCRBY", field(), offset(), amount()],
            lambda: [b"OVERFLOW", r.choice([b"WRAP", b"SAT", b"FAIL", b"X"])],
        ]
    )()
    around = lambda: (
        r.choice([lambda: [b"FROMLONLAT"] + point(), lambda: [b"FROMMEMBER", town()]])()
        + r.choice([lambda: [b"BYRADIUS", radius(), unit()], lambda: [b"BYBOX", radius(), radius(), unit()]])()
    )
    # Where two places are equally far, their order is nobody's promise.
    shown = lambda: some([b"WITHDIST", b"WITHHASH", b"WITHCOORD"], 2) + some([b"ASC", b"DESC"], 1)
    limit = lambda: [b"LIMIT", r.choice([b"0", b"1", b"-1", b"3"]), r.choice([b"0", b"2", b"-1", b"10"])]
    table = [
        lambda: [b"SETBIT", bits(), offset(), r.choice([b"0", b"1", b"1", b"2"])],
        lambda: [b"GETBIT", bits(), offset()],
        lambda: [b"SET", bits(), r.choice(VALUES)],
        lambda: [b"BITCOUNT", bits()],
        lambda: [b"BITCOUNT", bits(), number(), number()] + some([b"BIT", b"BYTE", b"X"], 1),
        lambda: [b"BITPOS", bits(), r.choice([b"0", b"1", b"2"])],
        lambda: [b"BITPOS", bits(), r.choice([b"0", b"1"]), number()],
        lambda: [b"BITPOS", bits(), r.choice([b"0", b"1"]), number(), number()] + some([b"BIT", b"BYTE", b"X"], 1),
        lambda: (
            [b"BITOP", case(r.choice([b"AND", b"OR", b"XOR", b"NOT", b"X"])), bits()]
            + [bits() for _ in range(r.randint(1, 3))]
        ),
        lambda: (
            [r.choice([b"BITFIELD", b"BITFIELD", b"BITFIELD_RO"]), bits()]
            + [w for _ in range(r.randint(0, 4)) for w in work()]
        ),
        lambda: (
            [b"LCS", bits(), bits()]
            + some([b"LEN", b"IDX", b"WITHMATCHLEN", lambda: [b"MINMATCHLEN", number()], b"X"], 2)
        ),
        lambda: [b"PFADD", logs()] + [b"%d" % r.randrange(3000) for _ in range(r.choice([0, 1, 3, 50]))],
        lambda: [b"PFCOUNT"] + [logs() for _ in range(r.randint(1, 3))],
        lambda: [b"GET", logs()],
        lambda: [b"PFMERGE", logs()] + [logs() for _ in range(r.randint(0, 3))],
        lambda: [b"DEL", logs()],
        lambda: [b"PFDEBUG", r.choice([b"ENCODING", b"DECODE", b"TODENSE"]), logs()],
        lambda: (
            [b"GEOADD", geo()]
            + some([b"NX", b"XX", b"CH"], 2)
            + [w for _ in range(r.randint(1, 3)) for w in point() + [town()]]
        ),
        lambda: [b"GEOADD", geo()] + [w for _ in range(r.randint(1, 3)) for w in point() + [town()]],
        lambda: [b"GEODIST", geo(), town(), town(), unit()],
        lambda: [b"GEODIST", geo(), town(), town()],
        lambda: [b"GEOPOS", geo(), town(), town()],
        lambda: [b"GEOHASH", geo(), town(), town()],
        lambda: [b"ZRANGE", r.choice(GEO_KEYS), b"0", b"-1", b"WITHSCORES"],
        lambda: [b"GEOSEARCH", geo()] + around() + shown(),
        lambda: (
            [b"GEOSEARCH", geo()]
            + around()
            + [b"COUNT", r.choice([b"1", b"2", b"0", b"x"])]
            + some([b"ASC", b"DESC"], 1)
        ),
        lambda: [b"GEOSEARCHSTORE", geo(), geo()] + around() + some([b"STOREDIST", b"ASC"], 1),
        lambda: [r.choice([b"GEORADIUS", b"GEORADIUS_RO"]), geo()] + point() + [radius(), unit()] + shown(),
        lambda: [b"GEORADIUS", geo()] + point() + [radius(), unit(), r.choice([b"STORE", b"STOREDIST"]), geo()],
        lambda: [r.choice([b"GEORADIUSBYMEMBER", b"GEORADIUSBYMEMBER_RO"]), geo(), town(), radius(), unit()] + shown(),
        lambda: (
            [r.choice([b"SORT", b"SORT", b"SORT_RO"]), r.choice([b"s1", b"s2", b"list", b"l2", b"z1", b"a"])]
            + some(
                [
                    b"ALPHA",
                    b"ALPHA",
                    b"DESC",
                    b"ASC",
                    limit,
                    lambda: [b"GET", r.choice([b"#", b"w_*", b"h*->a", b"x"])],
                    lambda: [b"BY", r.choice([b"w_*", b"h*->a"])],
                    b"X",
                ],
                3,
            )
        ),
        lambda: [b"SORT", r.choice([b"s1", b"list", b"z1"]), b"ALPHA", b"STORE", r.choice([b"l2", b"sorted"])],
        lambda: [b"SORT", r.choice([b"list", b"z1"]), b"BY", b"nosort"] + some([limit, b"DESC"], 2),
        lambda: [b"SET", b"w_" + r.choice(MEMBERS), r.choice([b"1", b"2", b"3.5", b"-4", b"10"])],
        lambda: [b"LRANGE", b"sorted", b"0", b"-1"],
        lambda: [b"MOVE", r.choice(KEYS), r.choice([b"1", b"0", b"99", b"x"])],
        lambda: [b"MEMORY", b"USAGE"],
        lambda: [b"SLOWLOG", b"GET", b"-2"],
        lambda: [b"ACL", b"WHOAMI"],
        lambda: [b"ACL", b"CAT", b"nothing"],
        lambda: [b"SPUBLISH", b"nobody", b"x"],
        lambda: (
            [b"COMMAND", b"GETKEYS"]
            + r.choice(
                [
                    [b"SORT", b"a", b"STORE", b"b"],
                    [b"BITOP", b"AND", b"d", b"x", b"y"],
                    [b"ZUNION", b"2", b"a", b"b"],
                    [b"GEORADIUS", b"a", b"1", b"1", b"1", b"km", b"STORE", b"b"],
                    [b"LCS", b"a", b"b"],
                    [b"PING"],
                ]
            )
        ),
    ]
    return r.choice(table)()


def near(r):
    return b"%d" % r.choice([-5, -1, 0, 1, 2, 3, 50, 100, 1000])


def command(r):
    key = lambda: r.choice(KEYS)
    integer = lambda: r.choice(INTS) if r.random() < 0.4 else near(r)
    value = lambda: r.choice(VALUES)
    element = lambda: r.choice(ELEMENTS)
    # No time to live that ends during the run: when exactly is nobody's promise.
    hostile = lambda: r.choice([i for i in INTS if i not in (b"1", b"2", b"3", b"10", b"100")])
    case = lambda w: w if r.random() < 0.7 else w.lower()
    life = lambda: r.choice([b"100000", b"500000", b"-1", b"0"]) if r.random() < 0.7 else hostile()
    future = lambda: b"%d" % (int(time.time()) + 5000)
    futurems = lambda: b"%d" % ((int(time.time()) + 5000) * 1000)

    def expiry(options=(b"EX", b"PX", b"EXAT", b"PXAT", b"KEEPTTL", b"PERSIST")):
        option = r.choice(options)
        if option in (b"KEEPTTL", b"PERSIST"):
            return [case(option)]
        if r.random() < 0.1:
            return [case(option)]
        if option == b"EXAT":
            return [case(option), r.choice([future(), life()])]
        if option == b"PXAT":
            return [case(option), r.choice([futurems(), life()])]
        return [
            case(option),
            r.choice([b"100", b"1000", b"5000"])
            if option == b"EX"
            else r.choice([b"100000", b"500000"])
            if r.random() < 0.7
            else life(),
        ]

    def options(some, most=2):
        out = []
        for _ in range(r.randint(0, most)):
            option = r.choice(some)
            out += option() if callable(option) else [case(option)]
        return out

    table = [
        lambda: [b"GET", key()],
        lambda: [b"GET", key()],
        lambda: [b"SET", key(), value()],
        lambda: [b"SET", key(), value()],
        lambda: [b"SET", key(), value()] + options([b"NX", b"XX", b"GET", expiry, b"BOGUS"], 3),
        lambda: [b"SETNX", key(), value()],
        lambda: [b"SETEX", key(), life(), value()],
        lambda: [b"PSETEX", key(), r.choice([b"100000", hostile()]), value()],
        lambda: [b"GETSET", key(), value()],
        lambda: [b"GETDEL", key()],
        lambda: [b"GETEX", key()] + options([expiry, b"PERSIST", b"NX"], 2),
        lambda: [b"MGET"] + [key() for _ in range(r.randint(1, 4))],
        lambda: [b"MSET"] + [w for _ in range(r.randint(1, 3)) for w in (key(), value())],
        lambda: [b"MSETNX"] + [w for _ in range(r.randint(1, 3)) for w in (key(), value())],
        lambda: [b"MSET", key(), value(), key()],
        lambda: [b"APPEND", key(), value()],
        lambda: [b"STRLEN", key()],
        lambda: [b"GETRANGE", key(), integer(), integer()],
        lambda: [b"SUBSTR", key(), integer(), integer()],
        lambda: [b"SETRANGE", key(), r.choice([b"0", b"1", b"5", b"20", b"-1", b"abc"]), value()],
        lambda: [b"INCR", key()],
        lambda: [b"DECR", key()],
        lambda: [b"INCRBY", key(), integer()],
        lambda: [b"DECRBY", key(), integer()],
        lambda: [b"INCRBYFLOAT", r.choice([b"f", b"num", key()]), r.choice(FLOATS)],
        lambda: [b"SET", b"num", r.choice(INTS)],
        lambda: [b"SET", b"f", r.choice(FLOATS)],
        lambda: [b"DEL"] + [key() for _ in range(r.randint(1, 3))],
        lambda: [b"UNLINK", key()],
        lambda: [b"EXISTS"] + [key() for _ in range(r.randint(1, 3))],
        lambda: [b"TYPE", key()],
        lambda: [b"TOUCH", key(), key()],
        lambda: [b"RENAME", key(), key()],
        lambda: [b"RENAMENX", key(), key()],
        lambda: (
            [b"COPY", key(), key()] + options([b"REPLACE", lambda: [b"DB", r.choice([b"0", b"1", b"99", b"x"])]], 2)
        ),
        lambda: [b"KEYS", r.choice(GLOBS)],
        lambda: [b"DBSIZE"],
        lambda: [b"OBJECT", r.choice([b"ENCODING", b"HELP", b"BOGUS"]), key()],
        lambda: [b"OBJECT", b"ENCODING", key()],
        lambda: (
            [r.choice([b"EXPIRE", b"PEXPIRE"]), key(), r.choice([b"10000000", b"5000000", hostile()])]
            + options([b"NX", b"XX", b"GT", b"LT", b"BOGUS"], 2)
        ),
        lambda: [b"EXPIREAT", key(), r.choice([future(), integer()])] + options([b"NX", b"GT"], 1),
        lambda: [b"PEXPIREAT", key(), r.choice([futurems(), integer()])] + options([b"XX", b"LT"], 1),
        lambda: [b"TTL", key()],
        lambda: [b"PTTL", key()],
        lambda: [b"EXPIRETIME", key()],
        lambda: [b"PEXPIRETIME", key()],
        lambda: [b"PERSIST", key()],
        lambda: (
            [r.choice([b"LPUSH", b"RPUSH"]), r.choice([b"list", b"l2", key()])]
            + [element() for _ in range(r.randint(1, 4))]
        ),
        lambda: (
            [r.choice([b"LPUSH", b"RPUSH"]), r.choice([b"list", b"l2"])] + [element() for _ in range(r.randint(1, 40))]
        ),
        lambda: [r.choice([b"LPUSHX", b"RPUSHX"]), r.choice([b"list", b"l2", key()]), element()],
        lambda: [r.choice([b"LPOP", b"RPOP"]), r.choice([b"list", b"l2", key()])],
        lambda: [r.choice([b"LPOP", b"RPOP"]), r.choice([b"list", b"l2", key()]), integer()],
        lambda: [b"LLEN", r.choice([b"list", key()])],
        lambda: [b"LRANGE", r.choice([b"list", b"l2", key()]), integer(), integer()],
        lambda: [b"LRANGE", b"list", b"0", b"-1"],
        lambda: [b"LINDEX", r.choice([b"list", b"l2", key()]), integer()],
        lambda: [b"LSET", r.choice([b"list", b"l2", key()]), integer(), element()],
        lambda: [b"LTRIM", r.choice([b"list", b"l2", key()]), integer(), integer()],
        lambda: [b"LREM", r.choice([b"list", b"l2", key()]), integer(), element()],
        lambda: [
            b"LINSERT",
            r.choice([b"list", b"l2", key()]),
            r.choice([b"BEFORE", b"AFTER", b"after", b"x"]),
            element(),
            element(),
        ],
        lambda: (
            [b"LPOS", r.choice([b"list", b"l2", key()]), element()]
            + options(
                [lambda: [b"RANK", integer()], lambda: [b"COUNT", integer()], lambda: [b"MAXLEN", integer()], b"BOGUS"],
                3,
            )
        ),
        lambda: [
            b"LMOVE",
            r.choice([b"list", b"l2", key()]),
            r.choice([b"list", b"l2", key()]),
            r.choice([b"LEFT", b"right", b"x"]),
            r.choice([b"LEFT", b"RIGHT"]),
        ],
        lambda: [b"RPOPLPUSH", r.choice([b"list", b"l2", key()]), r.choice([b"list", b"l2"])],
        lambda: [b"PING"],
        lambda: [b"PING", value()],
        lambda: [b"PING", b"a", b"b"],
        lambda: [b"ECHO", value()],
        lambda: [b"SELECT", r.choice([b"0", b"0", b"16", b"-1", b"1.5"])],
        lambda: [b"SCAN", b"x"],
        lambda: [b"SCAN", b"0", b"COUNT", r.choice([b"0", b"x", b"-1"])],
        lambda: [b"SCAN", b"0", b"BOGUS"],
        lambda: [b"RANDOMKEY"],
        lambda: [b"WAIT", b"0", r.choice([b"0", b"-1", b"x"])],
        lambda: [b"MULTI"],
        lambda: [b"EXEC"],
        lambda: [b"EXEC"],
        lambda: [b"DISCARD"],
        lambda: [b"WATCH", key()],
        lambda: [b"UNWATCH"],
        lambda: [b"BOGUS", key(), value()],
        lambda: [b"GET"],
        lambda: [b"SET", key()],
        lambda: [b"GET", key(), key()],
        lambda: [b"FLUSHDB"] if r.random() < 0.05 else [b"DBSIZE"],
        lambda: [b"FLUSHALL", b"BOGUS"],
        lambda: [b"COMMAND", b"GETKEYS", b"MSET", b"a", b"1", b"b", b"2"],
        lambda: [b"CLIENT", r.choice([b"BOGUS", b"GETNAME"])],
        lambda: [b"CLIENT", b"SETNAME", r.choice([b"me", b"a b"])],
        lambda: [b"CONFIG", b"BOGUS"],
        lambda: [b"PUBLISH", b"nobody", b"x"],
        lambda: [b"HELLO", r.choice([b"4", b"x"])],
        lambda: [b"CLUSTER", b"KEYSLOT", key()],
    ]
    return r.choice(table)()


class Connection(Redis):
    """A string stays bytes. Any other line is its kind and its text, so that no difference is lost."""

    string = staticmethod(bytes)

    def simple(self, kind, text):
        return kind, text

    def execute(self, arguments):
        return self(*arguments)


UNORDERED = (b"SMEMBERS", b"SINTER", b"SUNION", b"SDIFF", b"HKEYS", b"HVALS", b"SPOP")
BY_CHANCE = (b"HRANDFIELD", b"SRANDMEMBER", b"ZRANDMEMBER")


# What a script may not do, or does to itself.
SESSION = (
    b"MULTI",
    b"EXEC",
    b"DISCARD",
    b"WATCH",
    b"UNWATCH",
    b"HELLO",
    b"CLIENT",
    b"SELECT",
    b"CLUSTER",
    b"OBJECT",
    b"CONFIG",
    b"COMMAND",
    b"HSCAN",
    b"SSCAN",
    b"ZSCAN",
    b"SCAN",
    b"DUMP",
)
IN_SCRIPT = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"]


def without_minus_zero(reply):
    """Redis keeps the sign of a score of zero in large sorted sets only."""
    return list(map(without_minus_zero, reply)) if isinstance(reply, list) else b"0" if reply == b"-0" else reply


def normal(arguments, reply):
    """What of a reply has to be the same."""
    if arguments[:2] == IN_SCRIPT[:2]:
        arguments = arguments[3:]
    name = arguments[0].upper()
    if reply == (b"+", b"QUEUED"):
        return reply
    if name.startswith(b"X"):
        return streams.normal(arguments, reply)
    if name.startswith((b"Z", b"BZ")):
        reply = without_minus_zero(reply)
    # PFCOUNT in a transaction writes nothing here, so a HyperLogLog's head may lack its last estimate.
    if isinstance(reply, bytes) and reply.startswith(b"HYLL"):
        return reply[:8] + reply[16:]
    if name in UNORDERED and isinstance(reply, list):
        return sorted(reply)
    if name == b"HGETALL" and isinstance(reply, list):
        return sorted(zip(reply[::2], reply[1::2]))
    if name in (b"HSCAN", b"SSCAN", b"ZSCAN") and isinstance(reply, list):
        step = 1 if name == b"SSCAN" or b"NOVALUES" in arguments else 2
        return (reply[0], sorted(zip(*(reply[1][at::step] for at in range(step)))))
    if name in BY_CHANCE and not isinstance(reply, tuple):
        return len(reply) if isinstance(reply, list) else reply is None
    if name in (b"KEYS",) and isinstance(reply, list):
        return sorted(reply)
    # Whether a key whose time is over still counts depends on when it is taken out.
    if name in (b"RANDOMKEY", b"DBSIZE"):
        return "any"
    if reply in (b"raw", b"embstr", b"int") and name == b"OBJECT":
        return "raw"
    # Redis never packs again what has grown large once.
    if reply in (b"listpack", b"hashtable", b"skiplist", b"intset") and name == b"OBJECT":
        return "collection"
    # Elements that weigh the same come in any order, and so a limit may choose others.
    if (
        name in (b"SORT", b"SORT_RO")
        and b"BY" in [argument.upper() for argument in arguments]
        and isinstance(reply, list)
    ):
        return len(reply)
    # Two towns may stand on one point.
    if name == b"GEOSEARCH" and b"COUNT" in arguments and isinstance(reply, list):
        return len(reply)
    # Without ASC or DESC a search promises no order.
    if name.startswith((b"GEOSEARCH", b"GEORADIUS")) and isinstance(reply, list):
        return reply if {b"ASC", b"DESC"} & {argument.upper() for argument in arguments} else sorted(reply, key=repr)
    # Each server restores the payload of the other, and later commands compare the values.
    if name == b"DUMP" and isinstance(reply, bytes):
        return "payload"
    if name == b"CLUSTER":
        return "any"
    if name in (b"TTL", b"EXPIRETIME") and isinstance(reply, tuple) and int(reply[1]) > 0:
        return (reply[0], int(reply[1]) // 5)
    if name in (b"PTTL", b"PEXPIRETIME") and isinstance(reply, tuple) and int(reply[1]) > 0:
        return (reply[0], b"some")
    if name == b"OBJECT" and len(arguments) > 1 and arguments[1] == b"HELP":
        return "help"
    return reply


def close(a, b):
    """Times differ by what passed between the two servers."""
    if isinstance(a, tuple) and isinstance(b, tuple) and a[0] == b[0] == b":":
        return abs(int(a[1]) - int(b[1])) <= 2000 and abs(int(a[1])) > 90
    return False


def is_alike(arguments, one, other):
    if arguments[0].upper() in (b"HSCAN", b"SSCAN", b"ZSCAN") and isinstance(one, list) and isinstance(other, list):
        # Only a walk that ends at once has to be the same.
        if one[0] != b"0" or other[0] != b"0":
            return True
    # A command with two mistakes may be refused for its empty key.
    if other == (b"-", b"ERR a key must be 1 to 1024 bytes") and b"" in arguments and one[0] == b"-":
        return True
    if normal(arguments, one) == normal(arguments, other):
        return True
    if not (arguments[3] if arguments[:2] == IN_SCRIPT[:2] else arguments[0]).endswith((b"TTL", b"EXPIRETIME")):
        return False
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(a == b or close(a, b) for a, b in zip(one, other))
    return close(one, other)


def draw(r):
    return (
        more.scripts(r, KEYS)
        if r.random() < 0.04
        else r.choice([collections, collections, command, values, streams.command])(r)
    )


def converse(servers):
    """Holds the conversations with both servers; answers how many replies differ."""
    different = 0
    for conversation in more.CONVERSATIONS:
        both = [Connection(server) for server in servers]
        for line in conversation.split("; "):
            one, other = (server.execute(line.encode().split()) for server in both)
            if one != other:
                different += 1
                print(f"{line}\n   redis: {one!r:.300}\n   ours:  {other!r:.300}")
        for server in both:
            server.close()
    return different


def unknown(ours):
    """The node's commands that no run sends."""
    r = random.Random(0)
    # FLUSHDB is drawn too seldom for a sample.
    known = {draw(r)[0] for _ in range(20_000)} | {b"FLUSHDB", *more.FIELD_COMMANDS}
    known |= {line.split()[0].encode() for one in more.CONVERSATIONS for line in one.split("; ")}
    return {name.upper() for name in ours.execute([b"COMMAND", b"LIST"]) if b"|" not in name} - known


def compare(servers, count, seed):
    """`servers` are redis-server and the node."""
    redis, ours = (Connection(server) for server in servers)
    r = random.Random(seed)
    streams.reset_clock()
    for one in (redis, ours):
        one("FLUSHALL")
    different, shown, multi, is_queueing = 0, 0, [], False
    has_fields = redis.execute([b"COMMAND", b"INFO", b"hexpire"]) != [None]
    if not has_fields:
        if names := unknown(ours):
            raise AssertionError(f"these commands are never compared: {names}")
        different += converse(servers)
        different += searches.compare(r, redis, ours, count // 5)
    for text in [] if has_fields else SCRIPTS:
        replies = [one("EVAL", text, 0) for one in (redis, ours)]
        if replies[0] != replies[1]:
            different += 1
            print(f"script {text!r}\n   redis: {replies[0]!r:.300}\n   ours:  {replies[1]!r:.300}")
    for one in (redis, ours):
        one("FLUSHALL")
    for number in range(count):
        arguments = more.fields(r) if has_fields else draw(r)
        # A count of keys that is too high makes a key of an empty option, which MULTI refuses at once here.
        if is_queueing and arguments[0].endswith((b"MPOP", b"STORE")) and b"9" in arguments[1:3]:
            arguments = [argument or b"x" for argument in arguments]
        if r.random() < 0.05 and arguments[0].upper() not in SESSION and b"BLOCK" not in arguments:
            arguments = IN_SCRIPT + arguments
        redis.send_only(arguments)
        ours.send_only(arguments)
        one = redis.reply()
        try:
            other = ours.reply()
        except OSError as failure:
            raise AssertionError(
                f"{number}: {b' '.join(arguments)[:200]!r} was not answered; queued: {multi[-20:]!r:.2000}"
            ) from failure
        name = arguments[0].upper()
        if name == b"DUMP" and isinstance(one, bytes) and isinstance(other, bytes):
            arguments = [b"RESTORE", arguments[1], b"0"]
            one, other = redis.execute(arguments + [other, b"REPLACE"]), ours.execute(arguments + [one, b"REPLACE"])
        if name == b"EXEC" and isinstance(one, list) and isinstance(other, list):
            fine = len(one) == len(other) == len(multi) and all(map(is_alike, multi, one, other))
            if not fine:
                # The first command of the transaction that shows it.
                for queued, reply, ours_reply in zip(multi, one, other):
                    if not is_alike(queued, reply, ours_reply):
                        arguments, one, other = queued, reply, ours_reply
                        break
        else:
            fine = is_alike(arguments, one, other)
        if one == (b"+", b"QUEUED"):
            multi.append(arguments)
        elif name in (b"EXEC", b"DISCARD", b"MULTI"):
            is_queueing = name == b"MULTI"
            multi = multi if name == b"MULTI" and one[0] == b"-" else []
        if not fine:
            different += 1
            if shown < 40:
                shown += 1
                print(f"{number}: {b' '.join(arguments)[:200]!r}\n   redis: {one!r:.300}\n   ours:  {other!r:.300}")
    print(f"{count} commands, seed {seed}: {different} replies differ")
    assert different == 0
