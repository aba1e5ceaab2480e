"""The commands that differential.py does not draw by itself: scripts, payloads, sessions, fields that expire."""

import hashlib

FAR_S = 4_000_000_000
FIELD_COMMANDS = [
    b"HEXPIRE",
    b"HPEXPIRE",
    b"HEXPIREAT",
    b"HPEXPIREAT",
    b"HTTL",
    b"HPTTL",
    b"HEXPIRETIME",
    b"HPEXPIRETIME",
    b"HPERSIST",
]
TEXTS = [b"return redis.pcall('GET', KEYS[1])", b"return redis.pcall('INCR', KEYS[1])", b"return {KEYS[1], ARGV[1]}"]
LIBRARY = b"""#!lua name=both
redis.register_function('count', function(keys) return redis.pcall('INCR', keys[1]) end)
redis.register_function{function_name='kind', flags={'no-writes'}, callback=function(keys) return redis.call('TYPE', keys[1]) end}"""

# Each has a connection of its own, and one reply for each command.
CONVERSATIONS = [
    "SUBSCRIBE a; PSUBSCRIBE a*; SSUBSCRIBE b; PING; GET a; UNSUBSCRIBE a; SUNSUBSCRIBE b; PUNSUBSCRIBE; GET none; QUIT",
    "UNSUBSCRIBE; SUBSCRIBE a; RESET; PUBSUB NUMSUB a; PUBSUB NUMPAT; PUBSUB CHANNELS",
    "AUTH secret; MULTI; RESET; EXEC; MONITOR",
    "ROLE; REPLICAOF NO ONE; SLAVEOF NO ONE; LATENCY LATEST; LATENCY RESET; DEBUG SLEEP 0; PFSELFTEST more",
    "INFO nothing; TIME now; LASTSAVE now; SAVE; BGSAVE now; BGREWRITEAOF now; READONLY now; READWRITE now",
]


def scripts(r, keys):
    key, text = r.choice(keys), r.choice(TEXTS)
    name = hashlib.sha1(text).hexdigest().encode()
    lists = lambda: r.choice([b"list", b"l2", b"a"])
    return r.choice(
        [
            [r.choice([b"EVAL", b"EVAL_RO"]), text, b"1", key],
            [r.choice([b"EVALSHA", b"EVALSHA_RO"]), name, b"1", key, b"x"],
            [b"EVAL", text, r.choice([b"-1", b"2", b"x"]), key],
            [b"SCRIPT", b"LOAD", text],
            [b"SCRIPT", b"EXISTS", name],
            [b"SCRIPT", b"FLUSH"],
            [b"FUNCTION", b"LOAD", *[b"REPLACE"][: r.randrange(2)], LIBRARY],
            [b"FUNCTION", b"DELETE", b"both"],
            [r.choice([b"FCALL", b"FCALL_RO"]), r.choice([b"count", b"kind", b"none"]), b"1", key],
            [b"DUMP", key],
            [b"RESTORE", key, r.choice([b"0", b"-1", b"x"]), b"no payload at all"],
            [b"BRPOPLPUSH", lists(), lists(), b"0.002"],
            [b"BLMPOP", b"0.002", b"2", lists(), lists(), b"LEFT", b"COUNT", b"2"],
        ]
    )


def fields(r):
    """Hashes whose fields expire, for Redis 7.4. No field expires by itself during a run."""
    key = r.choice([b"h1", b"h2", b"h3"])
    names = [b"f%d" % r.randrange(6 if key == b"h1" else 300) for _ in range(r.choice([1, 2, 3, 100]))]
    counted = r.choices(
        [[b"FIELDS", b"%d" % len(names)], [b"fields", b"2"], [b"FIELDS", b"0"], [b"X", b"1"]], [30, 1, 1, 1]
    )[0]
    condition = r.choice([[], [], [b"NX"], [b"xx"], [b"GT"], [b"LT"]])
    odd = r.choice([b"0", b"-1", b"x", b"70368744177664", b"9223372036854775807"])
    return r.choice(
        [
            [b"HSET", key] + [argument for name in names for argument in (name, b"1")],
            [b"HINCRBY", key, names[0], b"2"],
            [b"HINCRBYFLOAT", key, names[0], b"1"],
            [b"HDEL", key, names[0]],
            [b"HGETALL", key],
            [b"HLEN", key],
            [b"HSCAN", key, b"0", b"NOVALUES", b"COUNT", b"1000"],
            [b"DUMP", key],
            [r.choice([b"RENAME", b"COPY"]), b"h2", b"h3"],
            [b"HEXPIREAT", key, b"%d" % (FAR_S + 10_000 * r.randrange(4)), *condition, *counted, *names],
            [b"HPEXPIREAT", key, b"%d" % (FAR_S * 1000 + r.randrange(3)), *condition, *counted, *names],
            [r.choice(FIELD_COMMANDS[:2]), key, b"90000000", *counted, *names],
            [r.choice(FIELD_COMMANDS[:4]), key, odd, *condition, *counted, *names],
            *([command, key, *counted, *names] for command in FIELD_COMMANDS[4:]),
        ]
    )
