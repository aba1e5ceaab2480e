"""Long values travel between nodes as changes."""

import random
import time
from contextlib import closing, suppress

from cluster.operation import gauge
from cluster.promises import BRIEF, LONG, also_measures, log_in, settle
from harness import MEASURING
from harness.members import ADMIN, Redis, eventually
from harness.resp import Refusal

NAMES = [f"member {number:040}" for number in range(2000)]


class Collections:
    """A hash, a set, a sorted set, a list and a text of about 100 kB each."""

    def __init__(self, nodes, seed):
        self.nodes, self.random = nodes, random.Random(seed)
        with closing(Redis(nodes[0])) as redis:
            redis.pipeline(
                ("DEL", "hash", "set", "ranks", "list"),
                ("SET", "text", "".join(NAMES)),
                ("SADD", "set", *NAMES),
                ("HSET", "hash", *[word for name in NAMES for word in (name, 0)]),
                ("RPUSH", "list", *NAMES),
                ("ZADD", "ranks", *[word for name in NAMES for word in (0, name)]),
            )
        settle(nodes)

    def change(self, redis):
        name, number = self.random.choice(NAMES), self.random.randrange(1000)
        redis(
            *self.random.choice(
                [
                    ("HINCRBY", "hash", name, number),
                    ("HDEL", "hash", name),
                    ("SADD", "set", number),
                    ("SREM", "set", name),
                    ("ZADD", "ranks", number, name),
                    ("ZREM", "ranks", name),
                    ("LPUSH", "list", name),
                    ("RPOP", "list"),
                    ("LSET", "list", number, number),
                    ("APPEND", "text", number),
                    ("SETRANGE", "text", number, name),
                ]
            )
        )

    @staticmethod
    def read(node):
        with closing(Redis(node)) as redis:
            fields, members, *rest = redis.pipeline(
                ("HGETALL", "hash"),
                ("SMEMBERS", "set"),
                ("ZRANGE", "ranks", 0, -1, "WITHSCORES"),
                ("LRANGE", "list", 0, -1),
                ("GET", "text"),
            )
        return dict(zip(fields[::2], fields[1::2])), set(members), rest

    def check(self):
        eventually(
            lambda: all(self.read(node) == self.read(self.nodes[0]) for node in self.nodes[1:]),
            "the nodes have different collections",
        )


def sent_bytes(nodes):
    """Waits until the figures of every node are newer than this call."""
    total = 0
    for node in nodes:

        def renewed():
            return node.ask("GET", "/membership?detail=1").json[f"{node.host}:{node.port}"]["last_heartbeat"]

        before = renewed()
        eventually(lambda: renewed() > before, "the figures stand still")
        total += gauge(node, "sent_bytes_total")
    return total


@BRIEF.append
@also_measures
def a_long_collection_travels_as_its_changes(nodes, spare):
    collections = Collections(nodes, 1)
    # A member that is slow to confirm gets the whole value. So only a quiet machine counts bytes, and may try again.
    for _ in range(10):
        before = sent_bytes(nodes)
        for node in nodes:
            with closing(Redis(node)) as redis:
                for _ in range(50):
                    collections.change(redis)
        settle(nodes)
        assert [collections.read(node) for node in nodes[1:]] == [collections.read(nodes[0])] * 2
        count = sent_bytes(nodes) - before
        if not MEASURING or count < 150 * 200:
            return
    raise AssertionError(f"150 small changes took {count} bytes")


@BRIEF.append
def the_expiry_of_a_long_string_travels_with_the_string_for_older_members(nodes, spare):
    text = "t" * 100_000
    nodes[0].redis("SET", "lasting", text)
    nodes[0].expect(201, "PUT", "/default/key/lasting-json", {"value": text}, log_in(nodes[0], "admin", ADMIN))
    for key in ["lasting", "lasting-json"]:
        settle(nodes)
        before, end = sent_bytes(nodes), 4_000_000_000
        nodes[0].redis("EXPIREAT", key, end)
        settle(nodes)
        assert [(node.redis("EXPIRETIME", key), node.redis("STRLEN", key)) for node in nodes] == [(end, len(text))] * 3
        eventually(lambda: sent_bytes(nodes) - before >= len(text), "the string is sent")


@BRIEF.append
def a_long_hash_stays_equal_while_its_fields_expire(nodes, spare):
    collections = Collections(nodes, 2)
    for number, node in enumerate(nodes * 4):
        node.redis("HPEXPIRE", "hash", 5, "FIELDS", 1, NAMES[number])
        node.redis("HSET", "hash", NAMES[number // 2], number)
        node.redis("EXPIRE", "hash", 10_000 + number)
    collections.check()


@LONG.append
def a_member_that_lacks_the_base_of_a_change_gets_the_whole_collection(nodes, spare):
    collections = Collections(nodes, 3)
    nodes[2].kill()
    # It will read the two chains one after the other, though their changes alternate.
    for number, node in enumerate(nodes[:2] * 10):
        node.redis("ZADD", "ranks", number, f"late {number}")
    time.sleep(0.2)
    nodes[1].kill()
    for node in nodes[1:]:
        node.start()
    for node in nodes[1:]:
        node.wait_ready()
    collections.check()
    assert nodes[2].redis("ZCARD", "ranks") == len(NAMES) + 20


@LONG.append
def a_collection_that_two_nodes_fill_stays_within_one_message(nodes, spare):
    fields = iter(range(1000))
    for node, count in [(nodes[0], 300), *[(node, 200) for node in nodes[:2] * 3]]:
        with closing(Redis(node)) as redis, suppress(Refusal):
            for _ in range(count):
                redis("HSET", "full", next(fields), "v" * 30_000)
            # The hash travels whole, so its copies have different spare room.
            redis.pipeline(("HEXPIRE", "full", 999, "FIELDS", 1, 1), ("HPERSIST", "full", "FIELDS", 1, 1))
    settle(nodes)
    assert len({node.redis("HLEN", "full") for node in nodes}) == 1
    assert nodes[0].redis("HLEN", "full") * 30_000 < 14 << 20
    nodes[0].redis("DEL", "full")


@LONG.append
def a_change_that_is_longer_than_its_collection_travels_whole(nodes, spare):
    nodes[0].redis("HSET", "again", "field", "v" * 5000)
    settle(nodes)
    before = sent_bytes(nodes)
    nodes[0].redis("HSET", "again", *["field", "w" * 5000] * 100)
    settle(nodes)
    assert (nodes[1].redis("HGET", "again", "field")[0], sent_bytes(nodes) - before < 200_000) == ("w", True)
