"""A node starts again with the memory that it ran with, and with all its records."""

from pathlib import Path

import pytest

from harness import until
from harness.node import Node, binary
from harness.resp import Redis
from harness.threads import stopped_thread

VALUE = "x" * 15_000
TTL_S = 600
WRITES = {
    "strings": lambda key: [("SET", key, VALUE, "EX", TTL_S)],
    "hashes": lambda key: [("HSET", key, "a", VALUE), ("EXPIRE", key, TTL_S), ("HSET", key, "b", 1)],
    "streams": lambda key: [("XADD", key, "*", "a", VALUE[:1500]), ("EXPIRE", key, TTL_S)],
}


def start(home):
    return Node(binary(), home + "/data", "--test-routes", "--max-memory", "16MiB", shards=1).wait_ready()


def restart(node, *options):
    node.kill()
    node.port = None
    node.argv += options
    node.start()
    return Redis(node.wait_ready())


def let_keys_expire(node, redis, left=0):
    node.advance_clock(TTL_S + 1)
    until(lambda: redis("DBSIZE") == left, "the keys do not expire")


@pytest.mark.parametrize("kind", WRITES)
def test_a_start_needs_no_memory_for_the_keys_that_had_expired(home, kind):
    with start(home) as node:
        redis = Redis(node)
        for generation in range(5):
            if generation > 0:
                let_keys_expire(node, redis)
            for batch in range(30 if kind == "streams" else 4):
                keys = [f"{generation}:{batch}:{number}" for number in range(100)]
                redis.pipeline(*[command for key in keys for command in WRITES[kind](key)])
        count = redis("DBSIZE")
        redis = restart(node)
        assert "the data takes more than --max-memory" not in node.log()
        assert redis("DBSIZE") == count


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_key_outlasts_a_start_after_the_expiry_that_it_once_had(home, has_snapshot):
    with start(home) as node:
        redis = Redis(node)
        keys = [(kind, f"{kind}{number}") for kind in WRITES for number in range(20)]
        for kind, key in keys:
            redis.pipeline(*WRITES[kind](key))
        if has_snapshot:
            redis("BGREWRITEAOF")
            until(lambda: " snapshot " in node.log(), "no snapshot ends")
        restart(node, "--shards", "3")
        redis = Redis(node)
        kept = [key for _, key in keys[::2]]
        for number, key in enumerate(kept):
            assert redis("PERSIST", key) if number % 2 else redis("EXPIRE", key, 10 * TTL_S)
        dumps = [redis("DUMP", key) for key in kept]
        let_keys_expire(node, redis, left=len(kept))
        redis("MSET", *[f"later{number // 2}" for number in range(60)])
        redis = restart(node, "--shards", "2")
        assert [redis("TYPE", key) != "none" for _, key in keys] == [key in kept for _, key in keys]
        assert [len(redis("DUMP", key)) for key in kept] == [len(dump) for dump in dumps]


def peak_mib(node):
    return int(Path(f"/proc/{node.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


@pytest.mark.all
def test_a_cache_whose_keys_were_replaced_during_a_snapshot_starts_with_the_memory_that_it_had(home):
    options = "--eviction", "lru", "--max-memory", "64MiB", "--test-limit", "snapshot-after=1GiB"
    with Node(binary(), home + "/data", *options, shards=1).wait_ready() as node:
        redis = Redis(node)
        with stopped_thread(node, "snapshot 0"):
            redis("BGREWRITEAOF")
            for batch in range(100):
                redis.pipeline(*[("SET", f"{batch}:{number}", VALUE) for number in range(100)])
        until(lambda: " snapshot records=" in node.log(), "no snapshot ends")
        before_mib = peak_mib(node)
        assert restart(node)("GET", "99:99") == VALUE
        assert peak_mib(node) < before_mib + 24


def test_values_that_were_made_or_changed_during_a_snapshot_outlast_a_kill(home):
    def change(key):
        redis.pipeline(
            ("APPEND", f"{key}:short", "a"),
            ("APPEND", f"{key}:long", VALUE),
            ("RPUSH", f"{key}:list", "a"),
            ("HINCRBY", f"{key}:hash", "a", 1),
            ("ZINCRBY", f"{key}:scores", 1, "a"),
            *[("XADD", f"{key}:stream", "*", "a", VALUE[:1500])] * 10,
        )

    def dump_all():
        return {key: redis("DUMP", key) for key in redis("KEYS", "*")}

    with start(home) as node:
        redis = Redis(node)
        change("old")
        with stopped_thread(node, "snapshot 0"):
            redis("BGREWRITEAOF")
            for key in "old", "new", "new":
                change(key)
        until(lambda: " snapshot records=" in node.log(), "no snapshot ends")
        change("new")
        dumps = dump_all()
        redis = restart(node)
        assert dump_all() == dumps


@pytest.mark.parametrize("hash_count", [1, 2000])
def test_a_start_needs_no_memory_for_the_fields_that_had_expired(home, hash_count):
    with start(home) as node:
        redis = Redis(node)
        redis("HSET", "0", "kept", 1)
        for generation in range(8):
            for field in range(200 * generation, 200 * generation + 200):
                key = field % hash_count
                redis.pipeline(("HSET", key, field, VALUE), ("HEXPIRE", key, 60, "FIELDS", 1, field))
            # After an hour, a snapshot would replace the journal.
            node.advance_clock(61)
            until(lambda: redis("DBSIZE") == redis("HLEN", "0") == 1, "the fields do not expire")
        redis("HSET", "0", "last", 2)
        redis = restart(node)
        assert "the data takes more than --max-memory" not in node.log()
        until(lambda: redis("DBSIZE") == 1 and redis("HLEN", "0") == 2, "expired fields stay")


@pytest.mark.parametrize("field_count", [2, 300])
def test_a_hash_that_once_had_only_expiring_fields_outlasts_a_start(home, field_count):
    with start(home) as node:
        redis = Redis(node)
        fields = range(field_count)
        for key in "written", "extended", "expired":
            redis("HSET", key, "deleted", 1, *[text for field in fields for text in (field, 1)])
            redis("HEXPIRE", key, TTL_S, "FIELDS", field_count, *fields)
            redis("HDEL", key, "deleted")
        redis("HSET", "written", "-", "new")
        redis("HPERSIST", "extended", "FIELDS", 1, 0)
        let_keys_expire(node, redis, left=2)
        redis("SET", "later", 1)
        redis = restart(node)
        until(lambda: redis("DBSIZE") == 3, "the expired hash stays")
        assert [redis("HVALS", key) for key in ("written", "extended")] == [["new"], ["1"]]
