"""What one client must not do to the data and to the memory of nodes with special options. Each test starts its own nodes."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cluster.clusters import members, node_command
from cluster.probes import peak_mib
from harness.members import Redis, await_replication, eventually, log_in
from harness.node import binary
from harness.resp import Refusal

pytestmark = pytest.mark.usefixtures("network")


def test_the_new_expiry_of_a_long_string_reaches_members_with_and_without_the_value(home):
    with members(home, 3, [*node_command(), "--ttl", "10s"]) as (writer, other, late):
        writer.start().wait_ready()
        for node in other, late:
            node.start(writer).wait_ready()
        await_replication([writer, other, late])
        value, later, redis = "v" * 100_000, 4_000_000_000, Redis(writer)
        redis.pipeline(("SET", "same", value), ("SET", "kept", value, "EX", 1000), ("SET", "older", "o" * 100_000))
        assert redis("WAIT", 2, 0) == 2
        redis.pipeline(("EXPIREAT", "same", later), ("PERSIST", "kept"))
        assert redis("WAIT", 2, 0) == 2
        late.kill()
        assert redis.pipeline(("SET", "older", value), ("SET", "missed", value), ("WAIT", 1, 0))[-1] >= 1
        redis.pipeline(("EXPIREAT", "older", later), ("EXPIREAT", "missed", later))
        late.start().wait_ready()

        def has_all(node):
            expiries = {"same": later, "kept": -1, "older": later, "missed": later}
            reader = Redis(node)
            return all(
                reader.pipeline(("GET", key), ("EXPIRETIME", key)) == [value, end] for key, end in expiries.items()
            )

        eventually(lambda: has_all(other) and has_all(late), "a member lacks a value or its expiry")


def test_changes_behind_an_open_transaction_do_not_pile_up(home):
    with members(home, 2, [*node_command(), "--ttl", "10s"]) as (two, one):
        one.start(None, "--shards", "1").wait_ready()
        two.start(one).wait_ready()
        await_replication([one, two])
        redis, before = Redis(one), peak_mib(one)
        redis.pipeline(("HSET", "long", "a", "v" * (3 << 20), "b", 0), ("HEXPIRE", "long", 999, "FIELDS", 1, "b"))
        script = "redis.call('SET', KEYS[1], 1) while redis.call('TIME')[1] + 0 < ARGV[1] + 0 do end"
        with ThreadPoolExecutor(1) as pool:
            slow, count = pool.submit(one.redis, "EVAL", script, 1, "held", int(time.time()) + 5), 0
            while not slow.done():
                count += 1
                redis.pipeline(
                    ("HSET", "long", "c", count),
                    ("SET", "gone", 1),
                    ("DEL", "gone"),
                    *[("SET", "short", f"{count:4000}")] * 100,
                )
            slow.result()
        assert peak_mib(one) - before < 150
        assert redis("WAIT", 1, 0) == 1
        assert Redis(two).pipeline(("HGET", "long", "c"), ("GET", "short"), ("EXISTS", "gone")) == [
            str(count),
            f"{count:4000}",
            0,
        ]


@pytest.mark.soak
def test_a_node_that_drops_its_outbox_loses_no_update_and_confirms_nothing_early(home):
    with members(home, 2, [*node_command(), "--ttl", "20s"]) as (one, two):
        one.start().wait_ready()
        two.start(one).wait_ready()
        await_replication([one, two])
        redis, keys = Redis(one), [f"n{number}" for number in range(100)]
        redis("SET", "big", "x" * (4 << 20))
        redis.pipeline(("MULTI",), *[("COPY", "big", f"copy{number}") for number in range(40)], ("EXEC",))
        eventually(lambda: "changes wait for NATS" in one.log(), "the outbox is not dropped")
        redis.pipeline(*[("INCR", key) for key in keys])
        with ThreadPoolExecutor(1) as pool:
            second = pool.submit(Redis(two).pipeline, *[("INCR", key) for key in keys])
            assert (redis("WAIT", 1, 0), two.redis("EXISTS", *keys)) == (1, 100)
            assert set(second.result()) == {2}


def test_a_copy_whose_keys_are_evicted_midway_is_whole_or_absent(home):
    with members(home, 1, [binary(), "--eviction", "lru", "--max-memory", "32MiB"]) as (node,):
        node.start(None, "--shards", "1").wait_ready()
        redis, filler = Redis(node), Redis(node)
        with ThreadPoolExecutor(1) as pool:
            for round in range(15):
                redis("FLUSHALL")
                redis.pipeline(*[("RPUSH", "source", *["e" * 1000] * 1000)] * 4)
                copy = pool.submit(redis, "COPY", "source", "target")
                with suppress(Refusal):
                    filler.pipeline(*[("SETRANGE", f"f{n}", 3_000_000 + 300_000 * round, "x") for n in range(6)])
                with suppress(Refusal):
                    copy.result()
                assert redis("LLEN", "target") in [0, 4000]


def test_a_key_that_a_member_evicts_after_its_start_is_gone_on_all_nodes(home):
    with members(home, 2, [*node_command(), "--eviction", "lru"]) as (large, small):
        large.start(None, "--shards", "1").wait_ready()
        small.start(large, "--shards", "1").wait_ready()
        Redis(large).pipeline(*[("SETRANGE", number, 100_000, "x") for number in range(200)])
        await_replication([large, small])
        small.drain()
        # The small node takes part only when its roll call has ended, which now takes seconds.
        large.freeze()
        small.start(None, "--shards", "1", "--max-memory", "16MiB")
        eventually(lambda: "memory limit reached" in small.log()[small.run_start :], "nothing is evicted")
        large.signal(signal.SIGCONT)
        small.wait_ready()
        eventually(lambda: small.redis("DBSIZE") < 150, "the node evicts too little")
        small.redis("DEL", *range(200))
        eventually(lambda: large.redis("DBSIZE") == 0, "deleted keys stay on the other node")


def test_members_that_are_full_of_logs_evict_none_and_advise_only_the_admin(home):
    with members(home, 2, [*node_command(), "--eviction", "lru", "--max-memory", "16MiB"]) as (one, two):
        one.start(None, "--shards", "1").wait_ready()
        two.start(one, "--shards", "1").wait_ready()
        await_replication([one, two])
        user, redis, stored = log_in(one, "alice"), Redis(one), 0
        redis("SELECT", "inbox")
        with pytest.raises(Refusal, match=r"OOM .* Largest tables: inbox \(\d+ %\).* Eviction spares logs"):
            while stored < 1000:
                redis("XADD", f"log{stored // 5}", "*", "n", "v" * 50_000)
                stored += 1
        reply = one.request("POST", "/inbox/append/alice", {"value": "v" * 100_000}, user)
        assert (reply.status, reply.json) == (507, {"error": "The server is full: try again later"})
        for node in (one, two):
            reader = Redis(node)
            reader("SELECT", "inbox")
            lengths = [("XLEN", f"log{number}") for number in range(200)]
            eventually(lambda: sum(reader.pipeline(*lengths)) == stored, "entries are missing")  # noqa: B023


def test_a_long_copy_tells_the_truth_when_its_source_goes_midway(home):
    with members(home, 1, [binary(), "--eviction", "lru", "--max-memory", "24MB"]) as (node,):
        node.start(None, "--shards", "1").wait_ready()
        redis = Redis(node)

        def fill(thousands):
            redis("FLUSHALL")
            redis.pipeline(*[("RPUSH", "source", *["e" * 1000] * 500)] * (2 * thousands))

        for name in ["RENAME", "RENAMENX", "COPY"]:
            for thousands in [7, 8]:
                fill(thousands)
                try:
                    redis(name, "source", "target")
                    assert redis("LLEN", "target") == 1000 * thousands
                except Refusal as refusal:
                    assert str(refusal)[:3] == "OOM"
        for ms in [1, 2, 3]:
            fill(4)
            # The source may also expire before the command begins.
            with suppress(Refusal):
                assert Redis(node).pipeline(("PEXPIRE", "source", ms), ("RENAMENX", "source", "target")) == [1, 1]
