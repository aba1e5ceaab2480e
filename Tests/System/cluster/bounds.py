"""What one client of a cluster must not do to the data, to the memory and to other clients."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

from cluster.operation import members
from cluster.promises import BRIEF, LONG, refused, settle
from cluster.strong import Strong, await_majority, make_strong
from harness.http1 import Connection, request
from harness.members import PATIENCE_S, Redis, eventually
from harness.resp import Refusal


def peak_mib(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"VmHWM:\s+(\d+)", status.read())[1]) >> 10


@BRIEF.append
def a_hash_cannot_outgrow_a_message_in_one_command(nodes, spare):
    nodes[0].redis("HSET", "wide", "n", 0)
    assert refused(nodes[0], "HSET", "wide", "a", "a" * 8_000_000, "b", "b" * 8_000_000)[:3] == "OOM"
    assert nodes[0].redis("HKEYS", "wide") == ["n"]


@BRIEF.append
def a_long_field_that_expires_at_once_is_gone_on_all_nodes(nodes, spare):
    with closing(Redis(nodes[0])) as redis:
        redis.pipeline(
            ("HSET", "brief", "secret", "s" * 100_000), ("WAIT", 2, 0), ("HPEXPIRE", "brief", 1, "FIELDS", 1, "secret")
        )
    eventually(lambda: not any(node.redis("EXISTS", "brief") for node in nodes), "a node keeps the field")


@BRIEF.append
def changes_of_a_long_value_that_expires_soon_share_one_copy(nodes, spare):
    before = peak_mib(nodes[0])
    Redis(nodes[0]).pipeline(
        ("HSET", "soon", "long", "v" * (1 << 20)),
        ("MULTI",),
        ("PEXPIRE", "soon", 900),
        *[("HINCRBY", "soon", "n", 1)] * 400,
        ("EXEC",),
    )
    assert peak_mib(nodes[0]) - before < 100


@BRIEF.append
def a_strong_transaction_that_would_hold_up_its_shard_is_refused(nodes, spare):
    make_strong(nodes[0])
    try:
        reply = Strong(nodes[0]).pipeline(("MULTI",), *[("LCS", "{a}1", "{a}2")] * 10, ("EXEC",))
    except Refusal as refusal:
        reply = str(refusal)
    assert "too much work" in reply


@BRIEF.append
def a_strong_script_that_runs_too_long_changes_nothing(nodes, spare):
    make_strong(nodes[0])
    redis = Strong(nodes[0])
    try:
        reply = redis("EVAL", "while true do redis.call('incr', KEYS[1]) end", 1, "endless")
    except Refusal as refusal:
        reply = str(refusal)
    assert ("nothing was changed" in reply, redis("EXISTS", "endless")) == (True, 0)


@LONG.append
def reads_that_wait_for_a_majority_leave_room_for_other_clients(nodes, spare):
    make_strong(nodes[0])
    *others, node = nodes
    for other in others:
        other.kill()
    with ExitStack() as stack:
        for _ in range(17):
            stack.enter_context(closing(Connection(node))).send(request("GET", "/db9/key/k") * 1000)
        # Each of the reads waits for 10 seconds.
        for _ in range(200):
            assert Connection(node, 5).ask("GET", "/health").status == 200
    for other in others:
        other.start()
    for other in others:
        other.wait_ready()
    # Until the waiting reads have ended, WAIT is refused as busy.
    await_majority(nodes)
    settle(nodes)


@LONG.append
def made_up_tokens_leave_room_for_a_real_one(nodes, spare):
    node, admin = nodes[2], make_strong(nodes[0])
    for _ in range(4400):
        with closing(Connection(node, PATIENCE_S)) as http:
            http.send(request("GET", "/db9/key/k", headers=[f"X-Needletail-Token: {1 << 63}"]))
    token = nodes[0].ask("PUT", "/default/key/real", {"value": 1}, admin).headers["x-needletail-token"]
    node.expect(200, "GET", "/default/key/real", None, admin, headers=[f"X-Needletail-Token: {token}"])


@BRIEF.append
def changes_behind_an_open_transaction_do_not_pile_up(nodes, spare):
    with members(2, [*spare.command[:3], "--ttl", "10s"]) as (two, one):
        one.start(None, "--shards", "1").wait_ready()
        two.start(one).wait_ready()
        settle([one, two])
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


@LONG.append
def a_node_that_drops_its_outbox_loses_no_update_and_confirms_nothing_early(nodes, spare):
    with members(2, [*spare.command[:3], "--ttl", "20s"]) as (one, two):
        one.start().wait_ready()
        two.start(one).wait_ready()
        settle([one, two])
        redis, keys = Redis(one), [f"n{number}" for number in range(100)]
        redis("SET", "big", "x" * (4 << 20))
        redis.pipeline(("MULTI",), *[("COPY", "big", f"copy{number}") for number in range(40)], ("EXEC",))
        eventually(lambda: "changes wait for the engine" in one.log(), "the outbox is not dropped")
        redis.pipeline(*[("INCR", key) for key in keys])
        with ThreadPoolExecutor(1) as pool:
            second = pool.submit(Redis(two).pipeline, *[("INCR", key) for key in keys])
            assert (redis("WAIT", 1, 0), two.redis("EXISTS", *keys)) == (1, 100)
            assert set(second.result()) == {2}


@BRIEF.append
def a_copy_whose_keys_are_evicted_midway_is_whole_or_absent(nodes, spare):
    with members(1, [spare.command[0], "--eviction", "lru", "--max-memory", "32MiB"]) as (node,):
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


@BRIEF.append
def a_long_copy_tells_the_truth_when_its_source_goes_midway(nodes, spare):
    with members(1, [spare.command[0], "--eviction", "lru", "--max-memory", "24MB"]) as (node,):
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


@BRIEF.append
def a_transaction_selects_a_bounded_number_of_tables_by_name(nodes, spare):
    redis = Redis(nodes[0])
    redis.pipeline(("MULTI",), *[("SELECT", "flights")] * 1024)
    try:
        reply = redis("SELECT", "flights")
    except Refusal as refusal:
        reply = str(refusal)
    assert "at most 1024" in reply
