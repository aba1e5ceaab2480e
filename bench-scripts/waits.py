#!/usr/bin/env python3
"""How long one client makes all others wait: the longest small GET of a second client while the
first sends the dearest requests there are, on a node with one shard.

  bench-scripts/waits.py                everything, about two minutes
  bench-scripts/waits.py lpos flushall  some of it

  NEEDLETAIL    the binary; more than one, separated by commas, stand side by side  (.build/release/needletail)
  ROUNDS        runs of each; their median stands                                   (3)
  LIST, KEYS    elements of the list, and keys of the database                      (4000000, 1500000)
  MEMBERS       members of the collections                                          (500000)

Every line is the median of the rounds' longest waits, in milliseconds. The first line is a node that
has nothing else to do: what the machine itself makes a client wait. Where it may, the script gives the
node and the second client the highest ordinary priority, so that other work on the machine counts for
little.
"""

import multiprocessing
import os
import socket
import statistics
import sys
import tempfile
import time
import types

from harness.node import Node
from harness.resp import Redis, encoded

BINARIES = os.environ.get("NEEDLETAIL", ".build/release/needletail").split(",")
ROUNDS = int(os.environ.get("ROUNDS", 3))
LIST = int(os.environ.get("LIST", 4_000_000))
KEYS = int(os.environ.get("KEYS", 1_500_000))
MEMBERS = int(os.environ.get("MEMBERS", 500_000))


def hurry():
    try:
        os.nice(-20)
    except PermissionError:
        pass


class Client(Redis):
    """Drops replies unparsed, so that millions of elements do not slow it down."""

    def __init__(self, node):
        super().__init__(node, 120)
        self.file = self.socket.makefile("rb", 1 << 20)

    def reply(self):
        """Reads a reply and returns its first line."""
        line = self.file.readline()
        if not line:
            raise EOFError("the connection was closed")
        kind, rest = line[:1], line[1:-2]
        if kind == b"$" and int(rest) >= 0:
            self.file.read(int(rest) + 2)
        elif kind in b"*>":
            for _ in range(int(rest)):
                self.reply()
        # On a slow machine, a long MULTI reaches its limit of ten seconds.
        elif kind == b"-" and b"held its locks for too long" not in rest:
            raise RuntimeError(rest.decode())
        return line


def others(port, is_over, results):
    """The second client: one small GET after another."""
    hurry()
    client, longest = Client(types.SimpleNamespace(port=port)), 0
    while not is_over.is_set():
        start = time.perf_counter()
        client("GET", "other")
        longest = max(longest, time.perf_counter() - start)
        time.sleep(0.0005)
    results.put(longest * 1000)


def wait_beside(node, attack):
    is_over, results = multiprocessing.Event(), multiprocessing.Queue()
    process = multiprocessing.Process(target=others, args=(node.port, is_over, results))
    process.start()
    time.sleep(0.1)
    attack()
    time.sleep(0.05)
    is_over.set()
    longest = results.get(timeout=120)
    process.join()
    return longest


# What is there before an attack.


def fill_list(client):
    client("DEL", "list")
    for _ in range(LIST // 100_000):
        client("RPUSH", "list", *[b"a"] * 100_000)
    client("RPUSH", "list", "last")


def names(count):
    return [b"key:%07d" % number for number in range(count)]


def fill_keys(client, count=KEYS):
    all_names = names(count)
    for start in range(0, count, 1000):
        client(b"MSET", *[argument for name in all_names[start : start + 1000] for argument in (name, b"v")])


def fill_long_keys(client):
    for number in range(200):
        client("SET", b"%03d" % number + b"a" * 997, "v")


def fill_other_table(client):
    fill_keys(client, KEYS * 2 // 3)
    client("SELECT", 1)
    client("SET", "lone", "v")


def fill_collections(client, start=0, suffix=b""):
    """A set, a sorted set and a hash of the same members."""
    for first in range(start, start + MEMBERS, 10_000):
        members = [b"member:%07d" % number for number in range(first, first + 10_000)]
        client("SADD", b"set" + suffix, *members)
        client("ZADD", b"zset" + suffix, *[w for index, m in enumerate(members) for w in (first + index, m)])
        client("HSET", b"hash" + suffix, *[argument for member in members for argument in (member, b"v")])


def grow_ranking(client):
    """Every step at which a sorted set grows on its way to a million members, and a tenth more."""
    for first in range(0, 1_100_000, 100):
        client("ZADD", "ranking", *[w for n in range(first, first + 100) for w in (n * 7919 % 1_000_003, b"m:%d" % n)])


def fill_pairs(client):
    """Two of each; half of their members are in both."""
    fill_collections(client)
    fill_collections(client, MEMBERS // 2, b"2")


def subscribe_patterns(client):
    for start in range(0, 16384, 4096):
        client.send(encoded("PSUBSCRIBE", *[b"p:%08d*" % n for n in range(start, start + 4096)]))
        for _ in range(4096):
            client.reply()


def close(client):
    client.socket.shutdown(socket.SHUT_RDWR)
    time.sleep(0.2)


def pipeline(*commands):
    data = b"".join(encoded(*command) for command in commands)

    def run(client):
        client.send(data)
        for _ in commands:
            client.reply()

    return run


def nothing(client):
    pass


half = LIST // 2
some_names = names(KEYS // 3)
# name: what it says in the table, what is made before, what the first client then sends.
ATTACKS = {
    "idle": ("nothing", nothing, lambda client: time.sleep(0.3)),
    "lindex": (f"500 pipelined LINDEX, middle of {LIST:,}", fill_list, pipeline(*[("LINDEX", "list", half)] * 500)),
    "lpos": ("LPOS of what is not there", fill_list, pipeline(("LPOS", "list", "z"))),
    "lposall": ("LPOS … COUNT 0 of what is everywhere", fill_list, pipeline(("LPOS", "list", "a", "COUNT", 0))),
    "exec": ("MULTI, 300 × LPOS, EXEC", fill_list, pipeline(("MULTI",), *[("LPOS", "list", "z")] * 300, ("EXEC",))),
    "linsert": ("LINSERT beside the last element", fill_list, pipeline(("LINSERT", "list", "BEFORE", "last", "x"))),
    "lset": ("LSET in the middle", fill_list, pipeline(("LSET", "list", half, "longer"))),
    "lrem": ("LREM of the last element", fill_list, pipeline(("LREM", "list", 0, "last"))),
    "lremall": ("LREM of all but one", fill_list, pipeline(("LREM", "list", 0, "a"))),
    "ltrim": ("LTRIM to the middle half", fill_list, pipeline(("LTRIM", "list", LIST // 4, LIST // 4 * 3))),
    "lrange": ("LRANGE 0 -1", fill_list, pipeline(("LRANGE", "list", 0, -1))),
    "copy": ("COPY of the list", fill_list, pipeline(("COPY", "list", "list2"))),
    "dellist": ("DEL of the list", fill_list, pipeline(("DEL", "list"))),
    "keys": (f"KEYS *, {KEYS * 2 // 3:,} keys", lambda c: fill_keys(c, KEYS * 2 // 3), pipeline(("KEYS", "*"))),
    "glob": ("KEYS *a?a?…b, 200 keys of 1000 bytes", fill_long_keys, pipeline(("KEYS", "*" + "a?" * 200 + "b"))),
    "randomkey": (
        f"RANDOMKEY, 1 key beside {KEYS * 2 // 3:,} of another table",
        fill_other_table,
        pipeline(("SELECT", 1), ("RANDOMKEY",)),
    ),
    "mget": (f"MGET of {KEYS // 3:,} keys", fill_keys, pipeline(("MGET", *some_names))),
    "exists": (f"EXISTS of {KEYS // 3:,} keys", fill_keys, pipeline(("EXISTS", *some_names))),
    "del": (f"DEL of {KEYS // 3:,} keys", fill_keys, pipeline(("DEL", *some_names))),
    "mset": (
        f"MSET of {KEYS // 3:,} keys",
        nothing,
        pipeline(("MSET", *[argument for name in some_names for argument in (name, b"v")])),
    ),
    "flushall": (f"FLUSHALL, {KEYS:,} keys", fill_keys, pipeline(("FLUSHALL",))),
    "delset": (f"DEL of a set of {MEMBERS:,} members", fill_collections, pipeline(("DEL", "set"))),
    "delzset": (f"DEL of a sorted set of {MEMBERS:,}", fill_collections, pipeline(("DEL", "zset"))),
    "smembers": (f"SMEMBERS, {MEMBERS:,} members", fill_collections, pipeline(("SMEMBERS", "set"))),
    "hgetall": (f"HGETALL, {MEMBERS:,} fields", fill_collections, pipeline(("HGETALL", "hash"))),
    "zrange": (
        f"ZRANGE 0 -1 WITHSCORES, {MEMBERS:,}",
        fill_collections,
        pipeline(("ZRANGE", "zset", 0, -1, "WITHSCORES")),
    ),
    "zadd": ("ZADD, until a sorted set has 1,100,000 members", nothing, grow_ranking),
    "zremrange": (
        "ZREMRANGEBYRANK of the middle half",
        fill_collections,
        pipeline(("ZREMRANGEBYRANK", "zset", MEMBERS // 4, MEMBERS // 4 * 3)),
    ),
    "sunion": (f"SUNION of two sets of {MEMBERS:,}", fill_pairs, pipeline(("SUNION", "set", "set2"))),
    "sinter": ("SINTER of these", fill_pairs, pipeline(("SINTER", "set", "set2"))),
    "sdiff": ("SDIFF of these", fill_pairs, pipeline(("SDIFF", "set", "set2"))),
    "sunionstore": ("SUNIONSTORE of these", fill_pairs, pipeline(("SUNIONSTORE", "set3", "set", "set2"))),
    "zunion": (f"ZUNION of two sorted sets of {MEMBERS:,}", fill_pairs, pipeline(("ZUNION", 2, "zset", "zset2"))),
    "zinter": ("ZINTER of these", fill_pairs, pipeline(("ZINTER", 2, "zset", "zset2"))),
    "subscribe": ("SUBSCRIBE of 4 × 4096 patterns", nothing, subscribe_patterns),
    "disconnect": ("a connection with 16,384 patterns closes", subscribe_patterns, close),
}


def measure(binary, name):
    _, prepare, attack = ATTACKS[name]
    waits = []
    for _ in range(ROUNDS):
        # Where `nice` may not raise the priority, it runs the node all the same.
        with (
            tempfile.TemporaryDirectory() as folder,
            Node(
                binary,
                folder + "/data",
                "--fsync",
                "no",
                "--test-limit",
                "snapshot-after=64GiB",
                shards=1,
                launcher=["nice", "-n", "-20"],
            ) as node,
        ):
            client = Client(node.wait_ready())
            client("SET", "other", "value")
            prepare(client)
            waits.append(wait_beside(node, lambda: attack(client)))
    return statistics.median(waits)


def main():
    chosen = sys.argv[1:] or list(ATTACKS)
    unknown = [name for name in chosen if name not in ATTACKS]
    if unknown:
        sys.exit(f"waits.py: no {unknown[0]}; there are {', '.join(ATTACKS)}")
    print("| what one client does | " + " | ".join("others wait, ms" for _ in BINARIES) + " |")
    print("|---|" + "---|" * len(BINARIES))
    for name in chosen:
        cells = [f"{measure(binary, name):.1f}" for binary in BINARIES]
        print(f"| {ATTACKS[name][0]} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
