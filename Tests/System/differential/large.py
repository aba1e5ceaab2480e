"""Transactions and scripts on large collections.

The node runs a command on a large collection in slices. The commands behind it must still run in their order, so each
transaction goes on with commands whose results depend on that order.
"""

import itertools
import json
import random

from differential.differential import Connection, is_alike

#: From 500 members on, most commands of `long_command` run in slices.
SIZES = [500, 1000, 2000]
#: The keys of a round lie on one shard if they have a tag, and on any shard if they have none.
TAGS = ["", "{a}", "{b}"]
#: 300 is more than a transaction has in flight.
FOLLOWER_COUNTS = [3, 8, 8, 30, 30, 300]
CONNECTIONS = 4
NAMES = [
    "@set1",
    "@set2",
    "@ranks1",
    "@ranks2",
    "@numbers",
    "@result",
    "@text",
    "@other",
    "@count",
    "@queue",
    "@fields",
    "@few",
]
RUN_ALL = """local replies = {}
for place, words in ipairs(cjson.decode(ARGV[1])) do replies[place] = redis.pcall(unpack(words)) end
return replies"""
SMALL_READS = [
    "TYPE @result",
    "GET @text",
    "GET @other",
    "GET @count",
    "LRANGE @queue 0 -1",
    "HGETALL @fields",
    "ZRANGE @few 0 -1 WITHSCORES",
]
LARGE_READS = ["SORT @result ALPHA", "SMEMBERS @set1", "ZRANGE @ranks1 0 -1 WITHSCORES", "LRANGE @numbers 0 -1"]


def filling(r, size):
    def members():
        return r.sample(range(2 * size), size)

    lines = ["FLUSHALL"]
    for command in "SADD @set1", "SADD @set2", "RPUSH @numbers":
        lines.append(" ".join([command, *map(str, members())]))
    for command in "ZADD @ranks1", "ZADD @ranks2":
        lines.append(" ".join([command, *(f"{r.randrange(1, 100)} {member}" for member in members())]))
    return lines


def long_command(r):
    return r.choice(
        [
            "ZUNIONSTORE @result 2 @ranks1 @ranks2",
            "ZINTERSTORE @result 2 @ranks1 @set2",
            "ZDIFFSTORE @result 2 @ranks1 @ranks2",
            "ZRANGESTORE @result @ranks1 0 -1",
            "ZUNION 2 @ranks1 @ranks2 WITHSCORES",
            "ZUNIONSTORE @ranks1 2 @ranks1 @ranks2",
            "SINTER @set1 @set2",
            "SDIFF @set1 @set2",
            "SINTERCARD 2 @set1 @set2",
            "SUNIONSTORE @result @set1 @set2",
            "SINTERSTORE @result @set1 @set2",
            "SUNIONSTORE @set1 @set1 @set2",
            "SORT @numbers",
            "SORT @set1 DESC LIMIT 0 10",
            "SORT @numbers STORE @result",
        ]
    )


def follower(r):
    n = r.randrange(1, 1000)
    return r.choice(
        [
            f"SET @text {n}",
            f"APPEND @text {n}",
            "GET @text",
            "DEL @text",
            f"SETNX @text {n}",
            f"MSET @text {n} @other {n}",
            "RENAME @text @other",
            "MGET @text @other @count",
            "DEL @other @count",
            "INCR @count",
            f"SET @count {n}",
            f"RPUSH @queue {n}",
            f"RPUSH @queue {n}",
            f"LPUSH @queue {n}",
            "LPOP @queue",
            "LTRIM @queue 0 9",
            "LRANGE @queue 0 -1",
            "LMOVE @numbers @queue LEFT RIGHT",
            f"HSET @fields a {n}",
            "HINCRBY @fields a 1",
            "HDEL @fields a",
            f"ZADD @few {n} {n % 5}",
            "ZPOPMIN @few",
            "EXPIRE @result 6000",
            "PERSIST @result",
            "TYPE @result",
            "DEL @result",
            f"SADD @set1 {n}",
            f"SREM @set1 {n}",
            "SCARD @set1",
            f"ZINCRBY @ranks1 1 {n}",
            "ZPOPMAX @ranks1",
            f"LPUSH @numbers {n}",
        ]
    )


def transaction(r):
    lines = [follower(r) for _ in range(r.randrange(3))]
    for _ in range(r.choice([1, 1, 2])):
        lines.append(long_command(r))
        lines += [follower(r) for _ in range(r.choice(FOLLOWER_COUNTS))]
    return lines


def arguments_of(line, tag):
    return line.replace("@", tag).encode().split()


def in_pipeline(server, lines, tag):
    return server.pipeline(*(arguments_of(line, tag) for line in lines))


def in_multi(server, lines, tag):
    return in_pipeline(server, ["MULTI", *lines, "EXEC"], tag)[-1]


def script_of(lines, tag):
    commands = [line.replace("@", tag).split() for line in lines]
    return ["EVAL", RUN_ALL, len(NAMES), *arguments_of(" ".join(NAMES), tag), json.dumps(commands)]


def in_script(server, lines, tag):
    return server(*script_of(lines, tag))


def in_script_in_multi(server, lines, tag):
    """The script has the first half of the commands."""
    half = len(lines) // 2
    rest = [arguments_of(line, tag) for line in lines[half:]]
    replies = server.pipeline(["MULTI"], script_of(lines[:half], tag), *rest, ["EXEC"])[-1]
    return [*replies[0], *replies[1:]]


def compare_replies(both, send, lines, tag, what):
    expected, found = (send(server, lines, tag) for server in both)
    if len(found) != len(lines):
        raise AssertionError(f"{what}: {len(lines)} commands were answered with {found!r:.300}")
    for index, (line, one, other) in enumerate(zip(lines, expected, found)):
        if not is_alike(arguments_of(line, tag), one, other):
            raise AssertionError(
                f"{what}: command {index}, {line:.100}\n   redis: {one!r:.300}\n   ours:  {other!r:.300}"
            )


def compare(servers, rounds, seed):
    """`servers` are redis-server and the node."""
    # It matters whether a connection belongs to the shard of its keys, so there are several.
    pairs = [[Connection(server) for server in servers] for _ in range(CONNECTIONS)]
    for number, (size, tag) in zip(range(rounds), itertools.cycle(itertools.product(SIZES, TAGS))):
        r = random.Random(f"{seed} {number}")
        name = f"round {number} with {size} members and the tag '{tag}'"
        compare_replies(pairs[0], in_pipeline, filling(r, size), tag, f"before {name}")
        for both in pairs:
            for send in in_multi, r.choice([in_multi, in_script, in_script_in_multi]):
                lines = transaction(r)
                what = f"{name}, {send.__name__}: {'; '.join(lines):.600}"
                compare_replies(both, send, lines, tag, what)
                compare_replies(both, in_pipeline, SMALL_READS, tag, f"after {what}")
        compare_replies(pairs[0], in_pipeline, LARGE_READS, tag, f"after {name}")
