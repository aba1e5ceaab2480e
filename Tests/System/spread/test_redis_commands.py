"""Redis' protocol on spread tables, on one cluster of four nodes with three copies.

Two tests use real clients: redis-py, valkey-glide, Celery and redis-cli.
"""

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import pytest
from redis.cluster import RedisCluster

from harness import until
from harness.node import binary
from harness.resp import Redis, Refusal
from harness.spread import ADMIN, LONG_TIMEOUT_S, Spread, group_of

pytestmark = pytest.mark.all

NUMBERS = itertools.count()
#: A stream would make `shop` ordered. One of Redis' databases stays eventual.
STREAMS = "db1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Spread(binary(), str(tmp_path_factory.mktemp("redis")), 4, replicas=3) as started:
        set_rules(started, STREAMS, spread=True)
        for node in started.nodes:
            until(lambda: node.request("GET", "/" + STREAMS, token=started.token).json.get("spread"), "no rule", node)
        yield started


def refused(start, call, *arguments):
    with pytest.raises(Refusal) as refusal:
        call(*arguments)
    assert str(refusal.value).startswith(start), arguments


def connect(node, table="shop", login=(ADMIN,), version=2):
    redis = Redis(node, LONG_TIMEOUT_S)
    redis.kinds = Redis.RESP3
    redis.pipeline(("AUTH", *login), ("HELLO", version), ("SELECT", table))
    return redis


def key_where(fits):
    return next(key for key in (f"{{{number}}}" for number in NUMBERS) if fits(key))


def foreign(cluster, node, table="shop"):
    """A new key that the node does not hold. It is a tag, so longer keys share its slot."""
    return key_where(lambda key: node not in cluster.holders(key, table))


def led_by(cluster, primary, stranger, table="shop"):
    return key_where(
        lambda key: cluster.holders(key, table)[0] is primary and stranger not in cluster.holders(key, table)
    )


def set_rules(cluster, table, **rules):
    reply = cluster.living[0].request("PUT", f"/{table}", rules, headers=[f"Authorization: Bearer {cluster.token}"])
    assert reply.status // 100 == 2


def scan(redis, *options):
    cursor, keys = "0", []
    while True:
        cursor, page = redis("SCAN", cursor, *options)
        keys += page
        if cursor == "0":
            return sorted(keys)


def await_blocked(cluster, count):
    until(
        lambda: (
            count
            == sum(
                int(node.redis("INFO", "clients").split("blocked_clients:")[1].split()[0]) for node in cluster.living
            )
        ),
        f"not {count} blocked clients",
        pause=0.05,
    )


@contextmanager
def emptied(cluster, node):
    """Moves all groups away from a node, and afterwards its share back to it."""
    name = f"node{cluster.nodes.index(node) + 1}"
    node.redis("CLUSTER", "RESHARD", name, 0)

    def is_empty():
        maps = [one.map() for one in cluster.living]
        return all(not one["moving"] and not any(node.address in group for group in one["groups"]) for one in maps)

    try:
        until(is_empty, "the node keeps groups", node, LONG_TIMEOUT_S, 0.2)
        yield
    finally:
        node.redis("CLUSTER", "RESHARD", name, 1)
        cluster.await_stable()


@contextmanager
def looping(*steps):
    """Calls each step again and again on a thread of its own, with the number of the round."""
    ends, errors = threading.Event(), []

    def loop(step):
        try:
            for number in itertools.count(1):
                step(number)
                if ends.wait(0.01):
                    return
        except Exception:
            errors.append(traceback.format_exc())

    threads = [threading.Thread(target=loop, args=[step], daemon=True) for step in steps]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ends.set()
        for thread in threads:
            thread.join()
    if errors:
        raise AssertionError("\n".join(errors))


def test_every_key_is_written_and_read_through_every_node(cluster):
    keys = [f"plain{number}" for number in range(200)]
    for node in cluster.nodes:
        redis = connect(node)
        commands = [
            command
            for key in keys
            for command in [("SET", key, node.port), ("GET", key), ("ECHO", key)][: 2 + (key[-1] == "0")]
        ]
        assert redis.pipeline(*commands) == [
            {"SET": "OK", "GET": str(node.port), "ECHO": key}[name] for name, key, *_ in commands
        ]
    key = foreign(cluster, cluster.nodes[0])
    assert [connect(node)("INCR", key) for node in cluster.nodes] == [1, 2, 3, 4]


def test_replies_of_every_shape_and_size_come_back(cluster):
    redis, key = connect(cluster.nodes[0], STREAMS, version=3), foreign(cluster, cluster.nodes[0], STREAMS)
    value = "\r\n@elsewhere\r\n" * 60_000
    assert redis.pipeline(("SET", key, value), ("GET", key), ("GET", key + "none")) == ["OK", value, None]
    assert redis.pipeline(("HSET", key + "h", "a", 1), ("HGETALL", key + "h"), ("OBJECT", "ENCODING", key + "h")) == [
        1,
        {"a": "1"},
        "listpack",
    ]
    assert redis.pipeline(("XADD", key + "s", "1-1", "a", "b"), ("XRANGE", key + "s", "-", "+")) == [
        "1-1",
        [["1-1", ["a", "b"]]],
    ]
    refused("WRONGTYPE", redis, "LPUSH", key, 1)
    redis.send_only(("CLIENT", "REPLY", "SKIP"), ("SET", key, "quiet"))
    assert redis("GET", key) == "quiet"


def test_a_client_that_reads_long_replies_late_gets_them_all_and_costs_its_node_little(cluster):
    node, value = cluster.nodes[0], "x" * (1 << 20)
    redis, key = connect(node), foreign(cluster, node)
    redis("SET", key, value)
    before = node.peak_mib()
    redis.send_only(*[("GETEX", key)] * 100)
    time.sleep(3)
    assert node.peak_mib() - before <= 30
    assert [redis.reply() == value for _ in range(100)] == [True] * 100


def test_keys_of_two_slots_are_refused_on_every_node(cluster):
    for node in cluster.nodes:
        redis = connect(node)
        for command in (
            "RENAME a b",
            "SUNION a b",
            "MSETNX a 1 b 2",
            "BLPOP a b 1",
            "WATCH a b",
            "COPY a a DB 1",
            "MOVE a 1",
        ):
            refused("CROSSSLOT", redis, *command.split())
        refused("CROSSSLOT", redis, "EVAL", "return 1", 2, "a", "b")
        refused("CROSSSLOT", redis.pipeline, ("MULTI",), ("SET", "a", 1), ("SET", "b", 1), ("EXEC",))
        refused("EXECABORT", redis.pipeline, ("MULTI",), ("DBSIZE",), ("EXEC",))
        refused("ERR a script on a spread table", redis, "EVAL", "return redis.call('GET', 'b')", 1, "a")
        refused("ERR SORT", redis, "SORT", "a", "BY", "weight*")
        assert redis.pipeline(("EXISTS", "a", "b"), ("SET", "{t}a", 1), ("RENAME", "{t}a", "{t}b")) == [0, "OK", "OK"]


def test_mget_and_its_like_take_any_keys(cluster):
    set_rules(cluster, "ledger", consistency="strong")
    for node, table in zip(cluster.nodes, ["shop", "ledger"]):
        redis, keys = connect(node, table), [f"many{number}" for number in range(150)]
        assert redis.pipeline(
            ("MSET", *[argument for key in keys for argument in (key, key.upper())]),
            ("MGET", "none", *keys, keys[0]),
            ("EXISTS", *keys, "none"),
            ("TOUCH", *keys),
            ("DEL", *keys[:100]),
            ("UNLINK", *keys),
            ("GET", keys[-1]),
        ) == ["OK", [None, *map(str.upper, keys), "MANY0"], 150, 150, 100, 50, None]
        refused("ERR wrong number", redis, "MSET", "a", 1, "b")


def test_a_transaction_runs_whole_and_a_watched_key_stops_it(cluster):
    for table in ("shop", "ledger"):
        redis, other = connect(cluster.nodes[0], table), connect(cluster.nodes[0], table)
        key = foreign(cluster, cluster.nodes[0], table)
        block = [("MULTI",), ("INCR", key), ("INCR", key + "b"), ("EXEC",)]
        assert redis.pipeline(*block) == ["OK", "QUEUED", "QUEUED", [1, 1]]
        assert redis.pipeline(("WATCH", key), *block)[-1] == [2, 2]
        for ending, wanted in (("PING", None), ("UNWATCH", [5, 3])):
            redis("WATCH", key)
            other("INCR", key)
            assert redis.pipeline((ending,), *block)[-1] == wanted


def test_a_script_that_one_node_knows_runs_on_the_holder(cluster):
    redis, key = connect(cluster.nodes[0]), foreign(cluster, cluster.nodes[0])
    name = redis("SCRIPT", "LOAD", "return redis.call('INCRBY', KEYS[1], ARGV[1])")
    assert redis("EVALSHA", name, 1, key, 2) == 2
    assert redis.pipeline(("MULTI",), ("EVALSHA", name, 1, key, 3), ("EXEC",))[-1] == [5]
    refused("NOSCRIPT", redis, "EVALSHA", "0" * 40, 1, key)


def test_a_blocked_client_is_served_unblocked_or_forgotten(cluster):
    node = cluster.nodes[0]
    redis, other, key = connect(node, STREAMS), connect(cluster.nodes[1], STREAMS), foreign(cluster, node, STREAMS)
    assert redis("BLPOP", key, 0.05) is None
    number = redis("CLIENT", "ID")
    redis.send_only(("BLPOP", key, key + "b", 0), ("PING",))
    await_blocked(cluster, 1)
    other("RPUSH", key + "b", "job")
    assert [redis.reply(), redis.reply()] == [[key + "b", "job"], "PONG"]
    redis.send_only(("XREAD", "BLOCK", 0, "STREAMS", key + "s", "$"))
    await_blocked(cluster, 1)
    other("XADD", key + "s", "1-1", "a", "b")
    assert redis.reply() == [[key + "s", [["1-1", ["a", "b"]]]]]
    redis.send_only(("BLPOP", key, 0))
    await_blocked(cluster, 1)
    assert node.redis("CLIENT", "UNBLOCK", number, "ERROR") == 1
    refused("UNBLOCKED", redis.reply)
    redis.send_only(("BLPOP", key, 0))
    await_blocked(cluster, 1)
    redis.close()
    await_blocked(cluster, 0)
    assert other.pipeline(("RPUSH", key, "job"), ("LLEN", key)) == [1, 1]


def test_a_reader_of_an_ordered_table_waits_on_a_node_that_does_not_hold_its_stream(cluster):
    node = cluster.nodes[0]
    redis, other, key = connect(node, "chat"), connect(cluster.nodes[1], "chat"), foreign(cluster, node, "chat")
    assert redis.pipeline(("XADD", key, "1-1", "a", "b"), ("XLEN", key)) == ["1-1", 1]
    redis.send_only(("XREAD", "BLOCK", 0, "STREAMS", key, "$"))
    await_blocked(cluster, 1)
    other("XADD", key, "2-1", "a", "b")
    assert redis.reply() == [[key, [["2-1", ["a", "b"]]]]]
    refused("ERR strong and ordered tables", redis, "BLPOP", key + "list", 0)


def test_a_cache_learns_of_a_key_on_another_node(cluster):
    node = cluster.nodes[0]
    redis, key = connect(node, version=3), foreign(cluster, node)
    redis.pipeline(("CLIENT", "TRACKING", "ON"), ("GET", key))
    connect(cluster.nodes[1])("SET", key, 1)
    assert redis.reply() == ["invalidate", [key]]
    subscriber, redis = connect(node), connect(node)
    redis("CLIENT", "TRACKING", "ON", "REDIRECT", subscriber("CLIENT", "ID"))
    subscriber("SUBSCRIBE", "__redis__:invalidate")
    redis("GET", key)
    connect(cluster.nodes[1])("SET", key, 2)
    assert subscriber.reply() == ["message", "__redis__:invalidate", [key]]


def test_the_holder_checks_the_rights_of_the_caller(cluster):
    node = cluster.nodes[0]
    set_rules(cluster, "diary", read="owner")
    for name in ("alice", "bob"):
        assert node.request("POST", f"/auth/{name}", {"secret": "a long secret"}).status // 100 == 2
    redis, key = connect(node, "diary", ("alice", "a long secret")), foreign(cluster, node, "diary")
    assert redis.pipeline(("SET", key, "mine"), ("GET", key), ("KEYS", "*")) == ["OK", "mine", [key]]
    redis("AUTH", "bob", "a long secret")
    assert redis.pipeline(("KEYS", "*"), ("SCAN", 0), ("RANDOMKEY",)) == [[], ["0", []], None]
    refused("NOPERM", redis, "GET", key)
    assert redis("MGET", key, "other") == [None, None]
    refused("NOPERM", redis, "SET", key, "stolen")
    refused("NOPERM", redis, "FLUSHDB")


def test_wait_counts_the_other_holders(cluster):
    redis = connect(cluster.nodes[0])
    others = cluster.map["replicas"] - 1
    redis("SET", foreign(cluster, cluster.nodes[0]), 1)
    refused("ERR timeout is negative", redis, "WAIT", others, -1)
    assert redis("WAIT", others, 0) == others
    assert redis.pipeline(("SET", foreign(cluster, cluster.nodes[0]), 1), ("WAIT", 3, 500))[1] <= others


def test_commands_on_the_whole_table_see_each_key_once(cluster):
    keys = sorted(f"k{number}" for number in range(1500))
    redis = connect(cluster.nodes[0], "whole")
    assert redis.pipeline(("DBSIZE",), ("RANDOMKEY",), ("SCAN", 0)) == [0, None, ["0", []]]
    assert redis.pipeline(("MSET", *[argument for key in keys for argument in (key, 1)]), ("DBSIZE",)) == [
        "OK",
        len(keys),
    ]
    for node in cluster.nodes:
        redis = connect(node, "whole")
        assert redis("DBSIZE") == len(keys)
        assert sorted(redis("KEYS", "*")) == keys
        assert scan(redis, "COUNT", 50) == keys
        assert scan(redis, "MATCH", "k7?", "COUNT", 500) == [f"k7{digit}" for digit in range(10)]
        assert redis("RANDOMKEY") in keys
    refused("ERR invalid cursor", redis, "SCAN", "x")
    assert redis.pipeline(("FLUSHDB",), ("DBSIZE",), ("MGET", *keys)) == ["OK", 0, [None] * len(keys)]


def test_the_table_default_takes_any_keys_as_before(cluster):
    redis = connect(cluster.nodes[0], 0)
    assert redis.pipeline(("MULTI",), ("SET", "a", 1), ("RENAME", "a", "b"), ("DEL", "b"), ("EXEC",))[-1] == [
        "OK",
        "OK",
        1,
    ]
    assert [one[:2] for one in redis("CLUSTER", "SLOTS")] == [[0, 16383]]


def test_celery_runs_a_task_that_another_node_took(cluster):
    pytest.importorskip("celery")
    urls = [f"redis://:{quote(ADMIN)}@{node.address}/0" for node in cluster.nodes[:2]]
    program = Path(__file__).with_name("celery_sums.py")
    sums = subprocess.check_output([sys.executable, program, *urls, str(LONG_TIMEOUT_S)], text=True)
    assert json.loads(sums) == list(range(1, 11))


def test_no_command_fails_or_runs_twice_while_groups_move(cluster):
    source, stranger = cluster.nodes[3], cluster.nodes[0]

    def counter(node):
        redis, keys = connect(node), [f"count{node.port}-{number}" for number in range(8)]

        def step(number):
            assert redis.pipeline(*[(name, key) for key in keys for name in ("INCR", "GET")]) == [
                number,
                str(number),
            ] * len(keys)
            assert redis("MGET", *keys) == [str(number)] * len(keys)

        return step

    keys = sorted(f"k{number}" for number in range(300))
    lister = connect(stranger, "steady")
    lister("MSET", *[argument for key in keys for argument in (key, 1)])

    def listing(_):
        assert lister("DBSIZE") == len(keys)
        assert sorted(set(scan(lister, "COUNT", 100))) == keys

    waiting = {led_by(cluster, source, stranger): connect(node) for node in (source, stranger)}
    for key, redis in waiting.items():
        redis.send_only(("BLPOP", key, 0))
    await_blocked(cluster, 2)
    key, watcher, cache = led_by(cluster, source, stranger), connect(stranger), connect(stranger, version=3)
    watcher("WATCH", key)
    cache.pipeline(("CLIENT", "TRACKING", "ON"), ("GET", key))
    with looping(counter(source), counter(stranger), listing), emptied(cluster, source):
        assert watcher.pipeline(("MULTI",), ("SET", key, 1), ("EXEC",))[-1] is None
        assert cache.reply() == ["invalidate", None]
        for key, redis in waiting.items():
            watcher("RPUSH", key, "job")
            assert redis.reply() == [key, "job"]


def test_no_watched_update_is_lost_while_groups_move(cluster):
    source = cluster.nodes[3]
    keys = [led_by(cluster, source, cluster.nodes[0]) for _ in range(4)]
    added = []

    def adder(key):
        redis = connect(cluster.nodes[0])

        def step(_):
            value = redis.pipeline(("WATCH", key), ("GET", key))[1]
            if redis.pipeline(("MULTI",), ("SET", key, int(value or 0) + 1), ("EXEC",))[-1]:
                added.append(key)

        return step

    with looping(*map(adder, keys * 2)), emptied(cluster, source):
        pass
    redis = connect(cluster.nodes[0])
    assert [redis("INCRBY", key, 0) for key in keys] == [added.count(key) for key in keys]


def spread_default(cluster, mode):
    set_rules(cluster, "default", spread=True)
    cluster.nodes[0].redis("CONFIG", "SET", "resp-cluster", "redirect")
    until(
        lambda: all("cluster_enabled:1" in node.redis("INFO", "cluster") for node in cluster.living),
        "no redirects",
        pause=0.1,
    )
    cluster.nodes[0].redis("CONFIG", "SET", "resp-cluster", mode)
    until(
        lambda: all(node.redis("CONFIG", "GET", "resp-cluster")[1] == mode for node in cluster.living),
        f"no {mode}",
        pause=0.1,
    )
    cluster.await_stable()


def test_the_dumps_of_all_nodes_have_each_key_once(cluster):
    spread_default(cluster, "proxy")
    redis, keys = connect(cluster.nodes[0], 0), [f"saved-{number}-" for number in range(100)]
    assert redis.pipeline(("MSET", *[argument for key in keys for argument in (key, 1)]), ("SAVE",)) == ["OK", "OK"]
    dumps = b"".join(open(node.directory + "/dump.rdb", "rb").read() for node in cluster.nodes)
    assert [dumps.count(key.encode()) for key in keys] == [1] * len(keys)
    assert redis.pipeline(("FLUSHALL",), ("DBSIZE",)) == ["OK", 0]


def test_a_cluster_client_is_sent_to_the_primary(cluster):
    spread_default(cluster, "redirect")
    key = foreign(cluster, cluster.nodes[0], "default")
    primary, holder = cluster.holders(key)[:2]
    for node in (cluster.nodes[0], holder):
        redis = connect(node, 0)
        moved = f"MOVED {redis('CLUSTER', 'KEYSLOT', key)} {primary.address}"

        def redirects():
            try:
                redis("GET", key)
            except Refusal as error:
                return str(error) == moved

        until(redirects, "no MOVED", pause=0.1)
    assert redis.pipeline(("READONLY",), ("GET", key)) == ["OK", None]
    refused(moved, redis, "SET", key, 1)
    redis("MULTI")
    refused(moved, redis, "SET", key, 1)
    refused("EXECABORT", redis, "EXEC")
    primaries = [group[0] for group in cluster.map["groups"]]
    assert [
        f"{host}:{port}" for first, last, (host, port, *_) in redis("CLUSTER", "SLOTS") for _ in range(first, last, 128)
    ] == primaries
    assert len(redis("CLUSTER", "SHARDS")) == 4
    assert [line.split()[2][-6:] for line in redis("CLUSTER", "NODES").splitlines()] == ["master"] * 4
    keys = [f"own{number}" for number in range(200)]
    assert connect(primary, 0).pipeline(
        ("FLUSHALL",), ("MSET", *[argument for key in keys for argument in (key, 1)])
    ) == [
        "OK",
        "OK",
    ]
    for node in cluster.nodes:
        redis, own = connect(node, 0), sorted(key for key in keys if primaries[group_of(key)] == node.address)
        until(lambda: redis("DBSIZE") == len(own), "DBSIZE is not the node's own", pause=0.1)
        assert (sorted(redis("KEYS", "*")), scan(redis), redis("FLUSHDB"), redis("DBSIZE")) == (own, own, "OK", 0)
    assert connect(holder)("SET", foreign(cluster, holder), 1) == "OK"
    cli = [os.path.dirname(cluster.binary) + "/needletail-cli", "-p", str(holder.port), "-a", ADMIN]
    assert subprocess.run([*cli, "INCR", key], capture_output=True, text=True).stdout == "1\n"


@pytest.mark.needs("redis-cli")
def test_cluster_clients_work_through_a_move(cluster, request):
    glide = pytest.importorskip("glide")
    spread_default(cluster, "redirect")
    node, loop = cluster.nodes[0], asyncio.new_event_loop()
    request.addfinalizer(loop.close)
    python = RedisCluster(node.host, node.port, password=ADMIN, socket_timeout=LONG_TIMEOUT_S)
    request.addfinalizer(python.close)
    valkey = loop.run_until_complete(
        glide.GlideClusterClient.create(
            glide.GlideClusterClientConfiguration(
                [glide.NodeAddress(node.host, node.port)],
                credentials=glide.ServerCredentials(ADMIN),
                request_timeout=LONG_TIMEOUT_S * 1000,
                advanced_config=glide.AdvancedGlideClusterClientConfiguration(connection_timeout=LONG_TIMEOUT_S * 1000),
            )
        )
    )
    request.addfinalizer(lambda: loop.run_until_complete(valkey.close()))

    def by_redis_py(number):
        assert [python.incr(f"py{index}") for index in range(8)] == [number] * 8
        assert python.mget_nonatomic([f"py{index}" for index in range(8)]) == [b"%d" % number] * 8

    def by_glide(number):
        assert [loop.run_until_complete(valkey.incr(f"glide{index}")) for index in range(8)] == [number] * 8
        assert loop.run_until_complete(valkey.mget([f"glide{index}" for index in range(8)])) == [b"%d" % number] * 8

    def by_redis_cli(number):
        lines = subprocess.run(
            ["redis-cli", "-c", "-p", str(node.port)],
            env={**os.environ, "REDISCLI_AUTH": ADMIN},
            text=True,
            input="".join(f"INCR cli{index}\n" for index in range(8)),
            capture_output=True,
        ).stdout.splitlines()
        assert [line for line in lines if not line.startswith("-> Redirected")] == [str(number)] * 8

    topology = connect(node, 0)
    topology("SUBSCRIBE", "__cluster__:topology")
    with looping(by_redis_py, by_glide, by_redis_cli), emptied(cluster, cluster.nodes[2]):
        while not any(
            cluster.nodes[2].address in line and line.endswith("connected") for line in topology.reply()[2].splitlines()
        ):
            pass
    python.nodes_manager.initialize()
    assert sorted(python.scan_iter("py*")) == [b"py%d" % index for index in range(8)]


def test_a_write_to_a_silent_holder_is_unconfirmed_and_a_read_goes_on(cluster):
    node, silent = cluster.nodes[0], cluster.nodes[1]
    redis, key = connect(node), led_by(cluster, silent, node)
    assert redis.pipeline(("SET", key, "kept"), ("WAIT", 3, 2000))[0] == "OK"
    silent.freeze()
    try:
        redis.send_only(("INCR", key + "n"), ("GET", key))
        refused("UNCONFIRMED", redis.reply)
        assert redis.reply() == "kept"
    finally:
        silent.process.send_signal(signal.SIGCONT)
    cluster.await_stable()

    # The node that wakes up breaks its old links, and with them a write that is on its way.
    def confirms():
        with suppress(Refusal):
            return redis("SET", key, "again")

    until(confirms, "no write is confirmed", pause=0.1)
    assert redis("INCR", key + "n") in (1, 2)


def test_a_reader_that_waits_at_a_streams_end_gets_the_entry_that_came_while_its_node_was_away(cluster):
    node, holder = cluster.nodes[0], cluster.nodes[1]
    writer, tag = connect(holder, STREAMS), led_by(cluster, holder, node, STREAMS)
    writer("XADD", tag + "old", "1-1", "n", 0)
    reads = [(tag + "old", "$"), (tag + "new", "$"), (tag + "new", "+"), (tag + "none", tag + "old", "$", "$")]
    readers = [connect(node, STREAMS) for _ in reads]
    for reader, arguments in zip(readers, reads):
        reader.send_only(("XREAD", "BLOCK", 20_000, "STREAMS", *arguments))
    await_blocked(cluster, len(reads))
    # The reply to a later request shows that the node has all that the holder sent before the readers blocked.
    connect(node, STREAMS)("EXISTS", tag)
    node.freeze()
    try:
        until(
            lambda: "blocked_clients:0" in holder.redis("INFO", "clients"),
            "the readers stay",
            seconds=LONG_TIMEOUT_S,
            pause=0.05,
        )
        for name, id in [("old", "2-1"), ("new", "2-1"), ("new", "2-2")]:
            writer("XADD", tag + name, id, "n", 1)
        assert writer("WAIT", 2, 20_000) == 2
    finally:
        node.process.send_signal(signal.SIGCONT)
    # A replica that is catching up may wake a reader before it has the second entry.
    assert [[id for _, entries in reader.reply() or [] for id, _ in entries][:1] for reader in readers] == [
        ["2-1"]
    ] * len(reads)
    cluster.await_stable()


def test_a_node_that_stops_hands_its_blocked_clients_back(cluster):
    node, stopping = cluster.nodes[0], cluster.nodes[2]
    redis, other, key = connect(node), connect(node), led_by(cluster, stopping, node)
    redis.send_only(("BLPOP", key, 0))
    await_blocked(cluster, 1)

    def write_and_read(number):
        assert other.pipeline(("SET", key + "n", number), ("GET", key + "n")) == ["OK", str(number)]

    with looping(write_and_read):
        stopping.process.terminate()
        stopping.process.wait()
    other("RPUSH", key, "job")
    assert redis.reply() == [key, "job"]


def test_a_key_without_a_living_holder_is_an_error_and_not_missing(cluster):
    node = cluster.nodes[0]
    redis, key = connect(node), foreign(cluster, node)
    for other in cluster.living[1:]:
        other.kill()
    for arguments in (("GET", key), ("SET", key, 1), ("MGET", key, "other"), ("DBSIZE",), ("SCAN", 0)):
        refused("CLUSTERDOWN", redis, *arguments)
    assert redis("GET", key_where(lambda key: node in cluster.holders(key, "shop"))) is None
