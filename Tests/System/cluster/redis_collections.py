"""Long values that all nodes change, and the bytes that this costs."""

import random
from contextlib import closing

from cluster.probes import gauge
from harness.members import Redis, await_replication, eventually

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
                ("HSET", "hash", *[argument for name in NAMES for argument in (name, 0)]),
                ("RPUSH", "list", *NAMES),
                ("ZADD", "ranks", *[argument for name in NAMES for argument in (0, name)]),
            )
        await_replication(nodes)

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
            return node.request("GET", "/membership?detail=1").json[f"{node.host}:{node.port}"]["last_heartbeat"]

        before = renewed()
        eventually(lambda: renewed() > before, "the figures stand still")
        total += gauge(node, "sent_bytes_total")
    return total
