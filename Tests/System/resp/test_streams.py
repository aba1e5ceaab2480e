"""Redis' streams, where a transcript is not enough: waiting clients, notifications, kills, and dumps of redis-server."""

import json
import os
import re
import shutil
import time

import pytest

from harness.http1 import Connection, encode_request
from harness.node import Node, RedisServer, binary
from harness.resp import Redis, Refusal

#: With four shards these lie on more than one.
KEYS = ["s1", "s2", "s3", "s4"]


def start(home, shards=4):
    return Node(binary(), home + "/data", shards=shards).wait_ready()


def eventually(is_so):
    end = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < end, "it never happened"
        time.sleep(0.01)


def blocked(node, *arguments):
    """A new connection, once it waits."""
    client, observer = Redis(node), Redis(node)
    count = lambda: int(observer("INFO", "clients").split("blocked_clients:")[1].split()[0])
    before = count()
    client.send_only(arguments)
    eventually(lambda: count() > before)
    return client


def refusal(ask, *arguments):
    try:
        return f"accepted: {ask(*arguments)}"
    except Refusal as error:
        return str(error)


def fill(redis):
    """Streams of many pages, with holes and groups, and an empty one."""
    for key in KEYS:
        redis.pipeline(
            *[("XADD", key, f"{n // 3 + 1}-*", "n", n, *["more", "x" * (n % 900)] * (n % 2)) for n in range(3000)]
        )
        redis("XGROUP", "CREATE", key, "g", 0)
        redis("XGROUP", "CREATE", key, "late", "$")
        redis("XREADGROUP", "GROUP", "g", "ann", "COUNT", 300, "STREAMS", key, ">")
        redis("XREADGROUP", "GROUP", "g", "bob", "COUNT", 7, "STREAMS", key, ">")
        redis("XACK", key, "g", "5-1")
        redis("XDEL", key, "50-1", "1000-2")
        redis("XTRIM", key, "MINID", 3)
    redis("XGROUP", "CREATE", "empty", "g", 0, "MKSTREAM")
    redis("PEXPIREAT", "s1", 4_000_000_000_000)


def contents(redis):
    def without(names, reply):
        if not isinstance(reply, list):
            return reply
        return [
            without(names, one)
            for before, one in zip([None] + reply, reply)
            if one not in names and before not in names
        ]

    return [
        (
            without(
                ["radix-tree-keys", "radix-tree-nodes", "active-time"],
                redis("XINFO", "STREAM", key, "FULL", "COUNT", 0),
            ),
            redis("PEXPIRETIME", key),
        )
        for key in KEYS + ["empty"]
    ]


def test_pending_entries_are_found_across_pages_holes_and_a_trimmed_start(home):
    with start(home) as node:
        redis = Redis(node)
        numbers = range(2, 3000, 2)
        redis.pipeline(*[("XADD", "s", n, "f", "x" * (n % 200)) for n in numbers])
        redis("XGROUP", "CREATE", "s", "g", 0)
        redis("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", ">")
        redis("XDEL", "s", *range(1000, 1600, 2), *numbers[::7])
        redis("XTRIM", "s", "MINID", 400)
        kept = dict(redis("XRANGE", "s", "-", "+"))
        pending = [f"{n}-0" for n in numbers]
        assert redis("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", 0)[0][1] == [
            [id, kept.get(id)] for id in pending
        ]
        _, claimed, deleted = redis("XAUTOCLAIM", "s", "g", "bob", 0, 0, "COUNT", 2000)
        assert [dict(claimed), deleted] == [kept, [id for id in pending if id not in kept]]
        # Rising, falling and repeated ids, of which the odd ones never existed.
        asked = [f"{n}-0" for n in [*range(1, 3100), *range(3100, 0, -5), 600, 600]]
        assert redis("XCLAIM", "s", "g", "ann", 0, *asked, "JUSTID") == [id for id in asked if id in kept]


def test_a_reader_that_waits_with_a_dollar_gets_only_what_is_new(home):
    with start(home) as node:
        redis = Redis(node)
        for key in KEYS:
            redis("XADD", key, 1, "old", 1)
        readers = [
            blocked(node, "XREAD", "BLOCK", 0, "STREAMS", *keys, *"$" * len(keys)) for keys in (KEYS, ["s3"], KEYS)
        ]
        redis("XADD", "s3", 2, "new", 2)
        assert [reader.reply() for reader in readers] == [[["s3", [["2-0", ["new", "2"]]]]]] * 3


def test_waiting_consumers_share_the_entries_and_each_group_gets_all(home):
    with start(home) as node:
        redis = Redis(node)
        redis.pipeline(*[("XGROUP", "CREATE", key, group, "$", "MKSTREAM") for key in KEYS for group in "gh"])
        consumers = {
            group: [
                blocked(
                    node, "XREADGROUP", "GROUP", group, name, "COUNT", 1, "BLOCK", 0, "STREAMS", *keys, *">" * len(keys)
                )
                for name, keys in enumerate([KEYS, ["s2"], KEYS, KEYS, ["s2"]])
            ]
            for group in "gh"
        }
        redis.pipeline(["MULTI"], *[("XADD", "s2", n, "n", n) for n in range(1, 6)], ["EXEC"])
        for clients in consumers.values():
            assert sorted(client.reply()[0][1][0][0] for client in clients) == [f"{n}-0" for n in range(1, 6)]


def test_a_consumer_stops_waiting_when_its_group_or_stream_goes(home):
    with start(home) as node:
        redis = Redis(node)
        for arguments, error in [
            (["XGROUP", "DESTROY", "s2", "g"], "NOGROUP"),
            (["DEL", "s2"], "NOGROUP"),
            (["SET", "s2", 1], "WRONGTYPE"),
            (["PEXPIRE", "s2", 1], "NOGROUP"),
            (["FLUSHALL"], "NOGROUP"),
        ]:
            redis("FLUSHALL")
            redis.pipeline(*[("XGROUP", "CREATE", key, "g", "$", "MKSTREAM") for key in KEYS])
            # So many keys are flushed in another way than a few.
            redis("MSET", *range(20_000 if arguments == ["FLUSHALL"] else 2))
            clients = [
                blocked(node, "XREADGROUP", "GROUP", "g", "ann", "BLOCK", 0, "STREAMS", *keys, *">" * len(keys))
                for keys in (KEYS, ["s2"], KEYS)
            ]
            redis(*arguments)
            assert [refusal(client.reply).split()[0] for client in clients] == [error] * 3, arguments


def test_each_change_of_a_stream_is_notified(home):
    with start(home) as node:
        redis, subscriber = Redis(node), Redis(node)
        redis("CONFIG", "SET", "notify-keyspace-events", "Kt")
        subscriber("SUBSCRIBE", "__keyspace@0__:s")
        for line in [
            "XADD s 1 a 1",
            "XADD s MAXLEN 1 2 a 1",
            "XGROUP CREATE s g 0",
            "XREADGROUP GROUP g ann STREAMS s >",
            "XACK s g 2",
            "XGROUP SETID s g 0",
            "XGROUP DELCONSUMER s g ann",
            "XGROUP DESTROY s g",
            "XDEL s 2",
            "XSETID s 3",
        ]:
            redis(*line.split())
        events = "xadd xadd xtrim xgroup-create xgroup-createconsumer xgroup-setid xgroup-delconsumer xgroup-destroy xdel xsetid".split()
        assert [subscriber.reply()[2] for _ in events] == events


def test_a_long_range_is_whole_and_a_long_read_goes_on_where_it_ended(home):
    with start(home) as node:
        redis = Redis(node)
        redis.pipeline(*[("XADD", "s", n, "n", n) for n in range(1, 12_001)])
        entries = [[f"{n}-0", ["n", str(n)]] for n in range(1, 12_001)]
        assert redis("XRANGE", "s", "-", "+") == entries
        assert redis("XREVRANGE", "s", "+", "-", "COUNT", 11_000) == entries[:999:-1]
        assert redis("XREAD", "STREAMS", "s", 0) == [["s", entries[:10_000]]]
        redis("XGROUP", "CREATE", "s", "g", 0)
        for part in entries[:10_000], entries[10_000:]:
            assert redis("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", ">") == [["s", part]]
        # Each pending entry stores the name, so a long one gets fewer.
        redis("XGROUP", "CREATE", "s", "other", 0)
        for part in entries[:1111], entries[1111:2222]:
            assert redis("XREADGROUP", "GROUP", "other", "c" * 512, "STREAMS", "s", ">") == [["s", part]]


def test_http_and_redis_clients_share_one_stream(home):
    with start(home) as node:
        redis, web = Redis(node), Connection(node)
        token = web.token("ann", "a long secret")
        redis("AUTH", "ann", "a long secret")
        redis("XADD", "s", 1, "name", 'say "hi"', "n", 1)
        reader = blocked(node, "XREAD", "BLOCK", 0, "STREAMS", "s", "$")
        web.expect(201, "POST", "/default/append/s", {"value": [1]}, token)
        assert reader.reply()[0][1][0][1] == ["data", "[1]"]
        web.send(encode_request("GET", "/default/subscribe?key=s&from=start", token=token))
        lines = web.lines(web.head())
        values = []
        while len(values) < 2:
            if b'"Appended"' in (line := next(lines)):
                values.append(json.loads(re.search(rb"data: ?(.*)", line)[1])["value"])
        assert values == [{"name": 'say "hi"', "n": "1"}, [1]]


def test_entries_and_groups_survive_a_kill(home):
    with start(home) as node:
        fill(Redis(node))
        before = contents(Redis(node))
        node.kill()
    with start(home, shards=3) as node:
        assert contents(Redis(node)) == before


@pytest.mark.needs("redis-server")
def test_streams_come_from_redis_server_and_go_back_in_a_dump(home):
    for folder in "data", "back":
        os.mkdir(f"{home}/{folder}", 0o700)
    with RedisServer(home) as server:
        theirs = Redis(server.wait_ready())
        fill(theirs)
        theirs("SAVE")
        before = contents(theirs)
    shutil.move(home + "/dump.rdb", home + "/data")
    with start(home) as node:
        redis = Redis(node)
        assert contents(redis) == before
        redis.string = bytes
        redis("RESTORE", "s2", 0, redis("DUMP", "s3"), "REPLACE")
        redis("RESTORE", "s3", 0, redis("DUMP", "s2"), "REPLACE")
        redis("XADD", "s4", "*", "a", 1)
        before = contents(Redis(node))
        assert before[1] == before[2]
        redis("SAVE")
    shutil.move(home + "/data/dump.rdb", home + "/back")
    with RedisServer(home + "/back") as server:
        assert contents(Redis(server.wait_ready())) == before
