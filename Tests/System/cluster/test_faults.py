"""The promises of docs/reference/cluster-guarantees.md that take a while, most of them about nodes that fail.

The tests share three nodes and run in their order. Each one leaves all nodes running. The last one harms them under load,
as rounds.py describes:

    ./dev pytest Tests/System/cluster/test_faults.py -m soak -k in_rounds --faults=partition,kill --rounds=10
"""

import glob
import os
import pty
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from cluster.clusters import running
from cluster.logs import fill, numbers
from cluster.probes import await_minority, await_warning, done, gauge, is_down, make_key, option, refused, set_option
from cluster.redis_collections import NAMES, Collections, sent_bytes
from cluster.rounds import FAULTS, chosen_faults, disk_kind_for, strike_in_rounds
from harness import until
from harness.http1 import Connection, encode_request
from harness.machine import need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, Redis, await_replication, eventually, log_in, parallel_map
from harness.network import has_network
from harness.resp import Refusal
from harness.strong import EVENTUAL, STRONG, Strong, await_majority, make_strong

pytestmark = [pytest.mark.soak, pytest.mark.in_order]


@pytest.fixture(scope="module")
def shared_cluster(pytestconfig, tmp_path_factory):
    disk_kind = disk_kind_for(chosen_faults(pytestconfig, FAULTS))
    with running(str(tmp_path_factory.mktemp("faults")), 3, [], disk_kind) as started:
        yield started


# Eventual tables and accounts


def test_a_value_too_long_to_travel_is_refused(nodes):
    nodes[0].redis("RPUSH", "huge", "x" * 6_000_000)
    await_replication(nodes)
    assert "in a cluster" in refused(nodes[1], "RPUSH", "huge", "x" * 6_000_000)
    assert nodes[2].redis("LPOP", "huge") == "x" * 6_000_000


def test_a_write_of_another_node_waits_for_a_running_script(nodes):
    script = (
        "local first = redis.call('GET', KEYS[1]) for i = 1, 3000 do"
        " if redis.call('GET', KEYS[1]) ~= first then return 'changed' end end return 'same'"
    )
    reader, writer = Redis(nodes[0]), Redis(nodes[1])
    reader.send_only(*[("EVAL", script, 1, "steady")] * 5)
    for value in range(1000):
        writer("SET", "steady", value)
    assert [reader.reply() for _ in range(5)] == ["same"] * 5
    await_replication(nodes)
    assert reader("GET", "steady") == "999"


def test_a_frozen_home_does_not_count_on_from_its_old_value(nodes):
    frozen = Redis(nodes[0])
    assert frozen.pipeline(("INCR", "frozen"), ("WAIT", 2, 0)) == [1, 2]
    nodes[0].freeze_machine()
    assert nodes[1].redis("INCR", "frozen") == 2
    frozen.send_only(("INCR", "frozen"))
    nodes[0].signal(signal.SIGCONT)
    assert frozen.reply() == 3


def test_a_rolling_restart_loses_no_increment(nodes):
    for turn, node in enumerate(nodes):
        assert node.redis("INCR", "rolling") == 3 * turn + 1
        node.drain()
        assert nodes[turn - 1].redis("INCR", "rolling") == 3 * turn + 2
        node.start().wait_ready()
        assert node.redis("INCR", "rolling") == 3 * turn + 3


def test_a_node_that_is_cut_off_gives_no_name_and_revives_no_key(nodes):
    alone, *others = nodes
    need(has_network(), "network namespaces")
    admin = log_in(alone, "admin", ADMIN)
    key_path, key = make_key(alone, admin)
    alone.cut(others)
    eventually(
        lambda: others[0].request("POST", "/auth/grace", {"secret": "a secret"}).status == 200,
        "the majority makes no account",
    )
    others[0].expect(204, "DELETE", key_path, None, admin)
    alone.expect(200, "GET", "/v1/kv", headers=key)
    alone.expect(503, "POST", "/auth/grace", {"secret": "of a thief"})
    alone.expect(503, "PUT", "/notes", {"read": "public"}, admin)
    await_minority(alone)
    assert [is_down(alone, "INCR", "alone"), is_down(alone, "DEL", "alone")] == [True, True]
    assert Redis(alone).pipeline(("SET", "alone", 1), ("WAIT", 1, 1500)) == ["OK", 0]
    assert refused(alone, "CLUSTER", "FORGET", others[0].name).split()[0] == "CLUSTERDOWN"
    token = others[0].expect(201, "PUT", "/t/key/far", {"value": 1}, admin).headers["x-needletail-token"]
    alone.expect(503, "GET", "/t/key/far", headers=[f"X-Needletail-Token: {token}"])
    alone.cut(others, "del")
    await_replication(nodes)
    for node in nodes:
        log_in(node, "grace")
        node.expect(401, "GET", "/v1/kv", headers=key)


def test_a_node_that_is_ready_has_the_writes_that_it_missed(nodes):
    writer, late = nodes[0], nodes[2]
    for stop in [late.drain, late.wipe]:
        stop()
        keys = [f"missed:{stop.__name__}:{number}" for number in range(5000)]
        writer.redis("MSET", *(argument for key in keys for argument in [key, 1]))
        late.start(writer)
        with closing(eventually(lambda: Connection(late, LONG_TIMEOUT_S), "the node does not listen")) as http:
            until(
                lambda: http.request("GET", "/ready").status == 200,
                "the node is not ready",
                seconds=LONG_TIMEOUT_S,
                pause=0,
            )
        assert late.redis("EXISTS", *keys) == len(keys)
        await_replication(nodes)
        writer.redis("DEL", *keys)


def test_a_node_that_is_killed_right_after_a_join_sees_the_new_member(nodes):
    first, second, new = nodes
    for _ in range(3):
        new.wipe()
        new.start(first).wait_ready()
        await_replication([*reversed(nodes)])
        second.kill()
        second.start().wait_ready()
        new.redis("INCR", "greetings")
        await_replication(nodes)


def test_a_node_gets_the_writes_of_one_that_died_while_it_was_away(nodes):
    writer, other, late = nodes
    late.kill()
    assert Redis(writer).pipeline(("SET", "last", "words"), ("WAIT", 1, 0)) == ["OK", 1]

    # The figures of the cluster are renewed together with this time, so the next ones include the write.
    def renewed():
        return writer.request("GET", "/membership?detail=1").json[f"{writer.host}:{writer.port}"]["last_heartbeat"]

    before = renewed()
    eventually(lambda: renewed() > before, "the figures stand still")
    eventually(lambda: writer.request("GET", "/metrics").json["queue_size"] == 0, "the engine stores nothing")
    writer.drain()
    late.start().wait_ready()
    eventually(lambda: late.redis("GET", "last") == "words", "the write does not arrive")
    writer.start().wait_ready()


def test_two_of_four_are_ready_but_no_majority_and_a_dead_member_is_forgotten(nodes, spare):
    spare.start(nodes[1]).wait_ready()
    assert spare.redis("INCR", "half") == 1
    await_replication([*nodes, spare])
    spare.wipe()
    parallel_map(lambda node: node.kill(), nodes[1:])
    await_minority(nodes[0])
    assert is_down(nodes[0], "INCR", "half") is True
    nodes[1].start().wait_ready()
    nodes[0].wait_ready()
    assert [is_down(nodes[1], "INCR", "half"), nodes[1].redis("SET", "plain", 1)] == [True, "OK"]
    nodes[2].start().wait_ready()
    eventually(lambda: nodes[0].alive_count() == 3, "it is not declared dead")
    assert nodes[0].redis("INCR", "half") == 2
    assert nodes[0].redis("CLUSTER", "FORGET", spare.name) == "OK"
    for node in nodes:
        eventually(lambda: len(node.request("GET", "/membership").json) == 3, "it is still a member")


# Strong tables


def test_a_minority_refuses_strong_requests_and_shows_no_write_of_its_own(nodes):
    alone, *others = nodes
    admin, redis = make_strong(alone), Strong(alone)
    redis("SET", "few", 1)
    parallel_map(lambda node: node.kill(), others)
    error = redis.error(("SET", "unsure", 1))
    assert error in ["UNCONFIRMED", "CLUSTERDOWN"]
    assert (
        parallel_map(
            lambda ask: ask(),
            [
                lambda: Strong(alone).error(("INCR", "few")),
                lambda: Strong(alone).error(["DBSIZE"]),
                lambda: alone.request("GET", "/db9/key/few").status,
                lambda: alone.request("GET", "/db9/keys").status,
                lambda: alone.request("PUT", "/db9/key/few", {"value": 5}, admin, EVENTUAL).status,
                lambda: alone.request("POST", "/db9/store", {"few": 5}, admin).status,
                lambda: alone.request("PUT", "/v1/kv/few", b"5", admin, STRONG).status,
            ],
        )
        == ["CLUSTERDOWN"] * 2 + [503] * 5
    )
    assert redis.pipeline(["READONLY"], ("MGET", "few", "unsure"), ["READWRITE"])[1] == ["1", None]
    alone.expect(200, "GET", "/db9/key/few", headers=EVENTUAL)
    parallel_map(lambda node: node.start().wait_ready(), others)
    await_majority(nodes)
    assert redis("GET", "few") == "1"


def test_a_node_that_missed_more_than_the_strong_log_keeps_takes_a_copy(nodes):
    make_strong(nodes[0])
    redis, late = Strong(nodes[0]), nodes[2]
    assert (
        redis.error(["MULTI"], *[("SETRANGE", f"{{big}}{key}", 8_000_000, "x") for key in "ab"], ["EXEC"])
        == "EXECABORT"
    )
    redis("SET", "deleted", 1)
    assert Strong(late).pipeline(("GET", "deleted"), ("EXISTS", "{big}a")) == ["1", 0]
    late.drain()
    await_majority(nodes[:2])
    redis.pipeline(("DEL", "deleted"), ("SET", "missed", 1))
    for _ in range(35):
        redis("SETRANGE", "filler", 1_000_000, "x")
    redis("DEL", "filler")
    eventually(lambda: "strong log trimmed" in nodes[0].log(), "the log is not trimmed")
    late.start().wait_ready()
    await_majority(nodes)
    assert Strong(late).pipeline(("GET", "deleted"), ("INCR", "missed")) == [None, 2]


def test_clients_learn_of_each_new_map_and_the_prompt_goes_to_another_member(nodes):
    program = nodes[0].command[0] + "-cli"
    need(os.path.exists(program), "needletail-cli: ./dev build")
    first, second, third = nodes
    redis = Redis(first)
    redis("SUBSCRIBE", "__cluster__:topology")

    def await_map(state):
        eventually(lambda: f"@{third.port} {state} " in redis.reply()[2], f"no map says {state}")

    third.drain()
    await_map("slave,fail")
    terminal, inner = pty.openpty()
    prompt = subprocess.Popen(
        [program, "-h", first.host, "-p", str(first.port), "-a", ADMIN],
        stdin=inner,
        stdout=inner,
        stderr=inner,
        env={"TERM": "xterm", "NEEDLETAILCLI_HISTFILE": os.devnull},
    )
    try:
        eventually(
            lambda: first.redis("PUBSUB", "NUMSUB", "__cluster__:topology")[1] == 2, "the prompt does not subscribe"
        )
        third.start().wait_ready()
        await_map("slave")
        parallel_map(lambda node: node.drain(), [first, second])
        os.write(terminal, b"SET moved yes\r")
        eventually(lambda: third.redis("GET", "moved") == "yes", "the prompt stays with its server")
    finally:
        prompt.kill()
        prompt.wait()
    parallel_map(lambda node: node.start().wait_ready(), [first, second])


def test_two_of_four_take_strong_writes_after_forget_with_force(nodes, spare):
    one, two, three = nodes
    make_strong(one)
    spare.start(one).wait_ready()
    await_majority([*nodes, spare])
    assert Strong(spare).pipeline(("INCR", "forced"), ("SET", "undone", 1)) == [1, "OK"]
    # One survivor misses the last writes.
    two.drain()
    await_majority([one, three, spare])
    assert Strong(one).pipeline(("INCR", "forced"), ("DEL", "undone")) == [2, 1]
    three.kill()
    spare.wipe()
    two.start().wait_ready()
    assert two.redis("SET", "meanwhile", 1) == "OK"
    assert Strong(one).pipeline(["READONLY"], ("GET", "forced"))[1] == "2"
    eventually(lambda: one.alive_count() == two.alive_count() == 2, "they are not declared dead")
    assert refused(two, "CLUSTER", "FORGET", three.name).split()[0] == "CLUSTERDOWN"
    assert two.redis("CLUSTER", "FORGET", three.name, "FORCE") == "OK"
    await_majority([two, one])
    assert Strong(two).pipeline(("INCR", "forced"), ("GET", "undone")) == [3, None]
    assert one.redis("GET", "meanwhile") == "1"
    three.start().expect_exit("empty --dir")
    assert len(one.request("GET", "/membership").json) == 2
    three.wipe()
    three.start(one).wait_ready()
    await_majority(nodes)
    assert Strong(three)("INCR", "forced") == 4


# Options, engines and joins


def test_config_set_needs_a_majority_and_reaches_a_node_that_was_away(nodes):
    rules = dict(zip(nodes, ["admin", "granted", "authenticated"]))
    parallel_map(lambda node: node.redis("CONFIG", "SET", "table-write", rules[node]), nodes * 3)
    eventually(lambda: len({option(node, "table-write") for node in nodes}) == 1, "the nodes keep different options")
    nodes[2].kill()
    assert nodes[0].redis("CONFIG", "SET", "table-write", "owner") == "OK"
    nodes[1].kill()
    # Until the node notices, it proposes the change, and answers UNCONFIRMED.
    await_minority(nodes[0])
    assert refused(nodes[0], "CONFIG", "SET", "table-write", "admin").split()[0] == "CLUSTERDOWN"
    parallel_map(Member.wait_ready, [node.start() for node in nodes[1:]])
    await_replication(nodes)
    assert {option(node, "table-write") for node in nodes} == {"owner"}


def test_a_flush_that_its_node_does_not_finish_reaches_the_others(nodes):
    def ask(node, *arguments):
        return Redis(node).pipeline(("SELECT", 5), arguments)[1]

    first, second, _ = nodes
    for stop in [first.kill, first.drain]:
        for part in range(30):
            ask(first, "MSET", *[argument for key in range(1000) for argument in [f"{part}-{key}", 1]])
        await_replication(nodes)
        ask(first, "FLUSHDB")
        stop()
        ask(second, "SET", "9-999", "later")
        first.start().wait_ready()
        for node in nodes:
            eventually(
                lambda: ask(node, "DBSIZE") == 1 and ask(node, "GET", "9-999") == "later",
                f"{node.name} keeps flushed keys, or has lost a later write",
            )


def test_a_node_that_stalls_again_and_again_becomes_ready_beside_a_dead_member(nodes):
    slow, _, dead = nodes
    dead.kill()
    slow.drain()
    slow.start()

    def is_ready():
        slow.process.send_signal(signal.SIGSTOP)
        time.sleep(1)
        slow.process.send_signal(signal.SIGCONT)
        time.sleep(0.5)
        return slow.request("GET", "/ready").status == 200

    eventually(is_ready, "it waits for the dead member for ever")
    dead.start().wait_ready()


def test_an_engine_with_damaged_files_is_replaced(nodes):
    first, second, sick = nodes
    make_strong(first)
    assert Strong(first)("INCR", "healed") == 1
    sick.drain()
    shutil.rmtree(sick.directory + "/engine/streams")
    with open(sick.directory + "/engine/streams", "w") as file:
        file.write("no folder")
    sick.start()
    eventually(lambda: "gets its data from the other nodes" in sick.log(), "the engine is not replaced")
    eventually(lambda: len(open(sick.directory + "/engine/names").readlines()) == 1, "its former name still counts")
    eventually(
        lambda: (
            len(glob.glob(sick.directory + "/engine/streams/*/*/streams/*/msgs/*.blk")) >= 2
            and gauge(sick, "nats_healthy")
        ),
        "it gets no streams",
    )
    # Now a majority needs the new engine.
    first.drain()
    await_majority([second, sick])
    assert Strong(sick)("INCR", "healed") == 2
    first.start().wait_ready()


def test_each_member_can_be_replaced_as_soon_as_the_last_one_is_ready(nodes):
    make_strong(nodes[0])
    await_majority(nodes)
    assert Strong(nodes[0])("SET", "kept", "through all") == "OK"
    await_replication(nodes)
    for node, member in zip(nodes, nodes[1:] + nodes):
        node.wipe()
        node.start(member).wait_ready()
    await_majority(nodes)
    assert Strong(nodes[0])("GET", "kept") == "through all"


# What one client must not do to the data, to the memory and to other clients


def test_reads_that_wait_for_a_majority_leave_capacity_for_other_clients(nodes):
    make_strong(nodes[0])
    *others, node = nodes
    for other in others:
        other.kill()
    with ExitStack() as stack:
        for _ in range(17):
            stack.enter_context(closing(Connection(node))).send(encode_request("GET", "/db9/key/k") * 1000)
        # Each of the reads waits for 10 seconds.
        for _ in range(200):
            assert Connection(node, 5).request("GET", "/health").status == 200
    for other in others:
        other.start()
    for other in others:
        other.wait_ready()
    # Until the waiting reads have ended, WAIT is refused as busy.
    await_majority(nodes)
    await_replication(nodes)


def test_made_up_tokens_leave_capacity_for_a_real_one(nodes):
    node, admin = nodes[2], make_strong(nodes[0])
    for _ in range(4400):
        with closing(Connection(node, LONG_TIMEOUT_S)) as http:
            http.send(encode_request("GET", "/db9/key/k", headers=[f"X-Needletail-Token: {1 << 63}"]))
    token = nodes[0].request("PUT", "/default/key/real", {"value": 1}, admin).headers["x-needletail-token"]
    node.expect(200, "GET", "/default/key/real", None, admin, headers=[f"X-Needletail-Token: {token}"])


# Accidents


@contextmanager
def cut_off(nodes):
    """The first node sees no other node, and knows it."""
    alone, *others = nodes
    alone.cut(others)
    await_minority(alone)
    eventually(lambda: [node.alive_count() for node in others] == [2, 2], "it is not declared dead")
    yield nodes
    alone.cut(others, "del")
    await_replication(nodes)


def test_a_minority_cannot_erase_a_queue_and_the_logs_tell_of_the_partition(nodes):
    need(has_network(), "network namespaces")
    admin = log_in(nodes[0], "admin", ADMIN)
    assert Redis(nodes[0]).pipeline(("RPUSH", "orders", "old"), ("WAIT", 2, 0)) == [1, 2]
    since = [len(node.log()) for node in nodes]
    lost = sum(gauge(node, "lost_writes_total") for node in nodes)
    with cut_off(nodes) as (alone, other, _):
        assert Redis(other).pipeline(("RPUSH", "orders", "new"), ("WAIT", 1, 0)) == [2, 1]
        for arguments in [
            ("LPOP", "orders"),
            ("DEL", "orders"),
            ("UNLINK", "orders"),
            ("INCR", "few"),
            ("SET", "few", 1, "NX"),
            ("EVAL", "return redis.call('DEL', 'orders')", 0),
        ]:
            assert (arguments, is_down(alone, *arguments)) == (arguments, True)
        alone.expect(503, "PUT", "/sides/key/k", {"value": 1}, admin, ["If-None-Match: *"])
        alone.expect(201, "PUT", "/sides/key/k", {"value": 1}, admin)
        assert [
            alone.redis("LLEN", "orders"),
            alone.redis("SET", "side", "few"),
            other.redis("SET", "side", "many"),
        ] == [1, "OK", "OK"]
        await_warning(alone, "no majority", since[0])
        await_warning(other, "node dead", since[1])
        assert [gauge(node, "has_majority") for node in nodes] == [0, 1, 1]
    for node in nodes:
        assert (node.redis("LRANGE", "orders", 0, -1), node.redis("GET", "side")) == (["old", "new"], "many")
    eventually(lambda: sum(gauge(node, "lost_writes_total") for node in nodes) > lost, "no lost write is counted")
    eventually(
        lambda: any(" warn writes lost to later writes" in node.log()[at:] for node, at in zip(nodes, since)),
        "no lost write is logged",
    )


def test_with_minority_writes_each_side_counts_for_itself(nodes):
    need(has_network(), "network namespaces")
    alone, *others = nodes
    set_option(others[0], "minority-writes", "yes", nodes)
    alone.cut(others)
    eventually(lambda: alone.alive_count() == 1, "they are not declared dead")
    alone.expect(200, "GET", "/ready")
    assert [others[0].redis("INCRBY", "both", 5), alone.redis("INCR", "both")] == [5, 1]
    alone.cut(others, "del")
    await_replication(nodes)
    assert [node.redis("GET", "both") for node in nodes] == ["1"] * 3
    done(alone, "CONFIG", "SET", "minority-writes", "no")


def test_a_member_that_starts_alone_with_old_data_changes_no_collection(nodes):
    first, second, stale = nodes
    assert Redis(first).pipeline(("HSET", "users", "ann", 1), ("WAIT", 2, 0)) == [1, 2]
    stale.drain()
    assert Redis(first).pipeline(("HSET", "users", "bob", 1), ("WAIT", 1, 0)) == [1, 1]
    parallel_map(Member.drain, [first, second])
    await_warning(stale.start(), "no majority", stale.run_start)
    assert (is_down(stale, "HSET", "users", "eve", 1), stale.request("GET", "/ready").status) == (True, 503)
    first.start(), second.start()
    parallel_map(Member.wait_ready, nodes)
    assert (done(stale, "HSET", "users", "eve", 1), stale.redis("HLEN", "users")) == (1, 3)


def test_a_login_with_a_former_password_on_a_cut_off_node_ends_with_the_partition(nodes):
    need(has_network(), "network namespaces")
    stolen = {"username": "rita", "password": "the stolen one"}
    rita = log_in(nodes[1], "rita", stolen["password"])
    with cut_off(nodes) as (alone, other, _):
        change = {"secret": stolen["password"], "new_secret": "a better one"}
        other.expect(200, "POST", "/password", change, rita)
        # The thief's tokens must be younger than the change, by whole seconds.
        time.sleep(2)
        thief = alone.expect(200, "POST", "/login", stolen).json
    for node in nodes:
        node.expect(401, "GET", "/apikeys", None, thief["access_token"])
        node.expect(401, "POST", "/token/refresh", {"refresh_token": thief["refresh_token"]})


def test_a_flush_also_deletes_the_older_keys_of_a_member_that_is_cut_off(nodes):
    need(has_network(), "network namespaces")

    def ask(node, *arguments):
        return Redis(node).pipeline(("SELECT", 6), arguments)[1]

    with cut_off(nodes) as (alone, other, _):
        ask(alone, "MSET", *range(100))
        ask(other, "FLUSHDB")
        ask(alone, "SET", "later", 1)
    for node in nodes:
        eventually(lambda: ask(node, "KEYS", "*") == ["later"], f"{node.name} keeps flushed keys, or lacks a later one")


def test_a_home_that_is_stuck_in_a_script_is_passed_over(nodes):
    stuck, other, third = nodes
    since, redis = len(other.log()), Redis(stuck)
    redis("INCR", "stuck")
    redis.send_only(("EVAL", "while redis.call('TIME')[1] + 0 < ARGV[1] + 0 do end", 1, "stuck", int(time.time()) + 22))
    time.sleep(1)
    assert [node.redis("INCR", "free") for node in [other, third, other]] == [1, 2, 3]
    await_warning(other, "node falls behind", since)
    assert (redis.reply(), redis("WAIT", 1, 1000)) == (None, 0)


# Long values travel as changes


def test_a_member_that_lacks_the_base_of_a_change_gets_the_whole_collection(nodes):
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


def test_a_collection_that_two_nodes_fill_stays_within_one_message(nodes):
    fields = iter(range(1000))
    for node, count in [(nodes[0], 300), *[(node, 200) for node in nodes[:2] * 3]]:
        with closing(Redis(node)) as redis, suppress(Refusal):
            for _ in range(count):
                redis("HSET", "full", next(fields), "v" * 30_000)
            # The hash travels whole, so its copies have different spare capacity.
            redis.pipeline(("HEXPIRE", "full", 999, "FIELDS", 1, 1), ("HPERSIST", "full", "FIELDS", 1, 1))
    await_replication(nodes)
    assert len({node.redis("HLEN", "full") for node in nodes}) == 1
    assert nodes[0].redis("HLEN", "full") * 30_000 < 14 << 20
    nodes[0].redis("DEL", "full")


def test_a_change_that_is_longer_than_its_collection_travels_whole(nodes):
    nodes[0].redis("HSET", "again", "field", "v" * 5000)
    await_replication(nodes)
    before = sent_bytes(nodes)
    nodes[0].redis("HSET", "again", *["field", "w" * 5000] * 100)
    await_replication(nodes)
    assert (nodes[1].redis("HGET", "again", "field")[0], sent_bytes(nodes) - before < 200_000) == ("w", True)


# Logs


def bytes_on_the_wire(node):
    """What the node and its engine have sent to the other nodes."""
    with open(f"/proc/{node.network.pid}/net/dev") as file:
        return next(int(line.split(":")[1].split()[8]) for line in file if "eth0" in line)


def test_all_nodes_drop_entries_that_are_too_old(nodes):
    admin = make_strong(nodes[0])
    for table, database in [("default", 0), ("db9", 9)]:
        for _ in range(30):
            nodes[0].expect(201, "POST", f"/{table}/append/aging?keep_for=3s", {"value": "x" * 2000}, admin)
        for node in nodes:
            with closing(Redis(node)) as redis:
                redis("SELECT", database)
                eventually(
                    lambda: redis("EXISTS", "aging") and not redis("XLEN", "aging"), f"{node.name} keeps old entries"
                )


def test_a_new_member_gets_the_pages_of_a_log(nodes):
    with closing(Redis(nodes[0])) as redis:
        fill(redis, "copied", 500, 1000)
    await_replication(nodes)
    nodes[2].wipe()
    nodes[2].start(nodes[0]).wait_ready()
    with closing(Redis(nodes[2])) as redis:
        assert numbers(redis, "copied") == list(range(500))
        redis("DEL", "copied")


def test_the_pages_of_a_deleted_log_go_on_all_nodes(nodes):
    def memory():
        return [node.request("GET", "/metrics").json["data_bytes"] for node in nodes]

    make_strong(nodes[0])
    for database in [0, 9]:
        with closing(Redis(nodes[1])) as redis:
            redis("SELECT", database)
            for _ in range(100):
                redis("XADD", "freed", "*", "n", "x" * 200_000)
            await_replication(nodes)
            eventually(lambda: min(memory()) > 20_000_000, "a node lacks pages")
            before = memory()
            redis("DEL", "freed")
        eventually(lambda: all(now < old - 15_000_000 for now, old in zip(memory(), before)), "a node keeps pages")


def test_a_node_that_deletes_a_log_while_it_is_cut_off_takes_no_entry_from_the_others(nodes):
    need(has_network(), "network namespaces")
    admin = log_in(nodes[0], "admin", ADMIN)
    with closing(Redis(nodes[0])) as redis:
        fill(redis, "contested", 100, 1000)
        await_replication(nodes)
        nodes[2].cut(nodes[:2])
        await_minority(nodes[2])
        nodes[2].expect(200, "DELETE", "/default/key/contested", None, admin)
        # Its sweep gets its turn.
        time.sleep(3)
        redis("XADD", "contested", "*", "n", 100)
    nodes[2].cut(nodes[:2], "del")
    await_replication(nodes)
    time.sleep(3)
    for node in nodes:
        with closing(Redis(node)) as redis:
            assert numbers(redis, "contested") == list(range(101))


def accepts(node, *arguments):
    with suppress(Refusal):
        return node.redis(*arguments) is not None


def test_a_leader_that_deletes_a_log_within_its_lease_takes_no_entry_from_the_others(nodes):
    need(has_network(), "network namespaces")
    alone, *others = nodes
    with closing(Redis(alone)) as redis:
        fill(redis, "deleted-early", 100, 1000)
        await_replication(nodes)
        redis("INCR", "holds-the-lease")
        alone.cut(others)
        assert redis("DEL", "deleted-early") == 1
    eventually(lambda: accepts(others[0], "XADD", "deleted-early", "*", "n", 100), "the majority takes no entry")
    alone.cut(others, "del")
    await_replication(nodes)
    # Each node's sweep gets its turn.
    time.sleep(3)
    for node in nodes:
        with closing(Redis(node)) as redis:
            assert numbers(redis, "deleted-early") == list(range(101))


def test_a_log_that_wins_over_its_deletion_goes_on_without_the_deleted_entries(nodes):
    def data_bytes():
        return others[0].request("GET", "/metrics").json["data_bytes"]

    def is_whole(node):
        with closing(Redis(node)) as redis, suppress(Refusal):
            found = numbers(redis, "revived")
            return found[-1] == 6000 and len(found) == redis("XLEN", "revived")

    need(has_network(), "network namespaces")
    alone, *others = nodes
    set_option(others[0], "minority-writes", "yes", nodes)
    with closing(Redis(alone)) as redis:
        fill(redis, "revived", 6000, 1000)
    await_replication(nodes)
    alone.cut(others)
    full_bytes = data_bytes()
    eventually(lambda: accepts(others[0], "DEL", "revived"), "the majority deletes nothing")
    eventually(lambda: data_bytes() < full_bytes - 2_000_000, "the majority keeps the pages")
    eventually(lambda: accepts(alone, "XADD", "revived", "*", "n", 6000), "the minority takes no entry")
    alone.cut(others, "del")
    await_replication(nodes)
    eventually(lambda: all(map(is_whole, nodes)), "the log waits for pages that are gone")
    set_option(others[0], "minority-writes", "no", nodes)


def test_a_leader_that_deletes_entries_of_a_short_stream_while_it_is_cut_off_loses_no_other(nodes):
    """An inbox would move its entries to new pages, and free those that the winning head names."""
    need(has_network(), "network namespaces")
    alone, *others = nodes
    admin = log_in(alone, "admin", ADMIN)
    alone.expect(201, "POST", "/default/append/holey?keep=1000", {"value": "oldest"}, admin)
    with closing(Redis(alone)) as redis:
        ids = redis.pipeline(*[("XADD", "holey", "*", "n", "x" * 200)] * 300)
        kept, deleted = ids[:100], ids[100:]
        await_replication(nodes)
        redis("INCR", "holds-the-lease")
        alone.cut(others)
        assert redis("XDEL", "holey", *deleted) == len(deleted)
    eventually(lambda: accepts(others[0], "XADD", "holey", "*", "n", "newest"), "the majority takes no entry")
    alone.cut(others, "del")
    await_replication(nodes)
    # Each node's sweep gets its turn.
    time.sleep(3)
    for node in nodes:
        found = [name for name, _ in node.redis("XRANGE", "holey", "-", "+")]
        assert found[1 : len(kept) + 1] == kept


def test_an_append_to_a_log_of_200_mb_sends_little_while_a_node_is_down(nodes):
    need(has_network(), "network namespaces")
    count = 50_000
    with closing(Redis(nodes[0])) as redis:
        for _ in range(10):
            fill(redis, "long-log", count // 10, 4000)
            await_replication(nodes)
        nodes[2].kill()
        eventually(lambda: nodes[0].alive_count() == 2 == nodes[1].alive_count(), "a dead node still counts as alive")
        eventually(lambda: redis("SET", "warm", 1) and redis("WAIT", 1, 1000), "two nodes confirm no write")
        eventually(
            lambda: nodes[0].request("GET", "/metrics").json["queue_size"] == 0, "the engine does not store the changes"
        )

        def is_quiet():
            before = bytes_on_the_wire(nodes[0])
            time.sleep(2)
            return bytes_on_the_wire(nodes[0]) - before < 50_000

        eventually(is_quiet, "the node keeps sending although nobody writes")
        costs = []
        for _ in range(5):
            before = bytes_on_the_wire(nodes[0])
            redis("XADD", "long-log", "*", "n", f"{0:256}")
            assert redis("WAIT", 1, 10_000) == 1
            # A value that a member has not confirmed is sent whole within a second.
            time.sleep(2)
            costs.append(bytes_on_the_wire(nodes[0]) - before)
        print(f"sent for an append, with two seconds of heartbeats: {costs} bytes")
        if max(costs) >= 100_000:
            raise AssertionError("an append costs more than what it appends")
        nodes[2].start().wait_ready()
        await_replication(nodes)
        assert nodes[2].redis("XLEN", "long-log") == count + 5
        assert nodes[2].redis("XRANGE", "long-log", "-", "+", "COUNT", 9) == redis(
            "XRANGE", "long-log", "-", "+", "COUNT", 9
        )
        redis("DEL", "long-log")


# Faults under load


def test_faults_strike_in_rounds(nodes, subtests, pytestconfig):
    strike_in_rounds(subtests, nodes, chosen_faults(pytestconfig, FAULTS), pytestconfig.getoption("rounds") or 200)
