"""What docs/guides/cluster.md promises to operators: options, engines, and starts after an accident.

Each test starts its own nodes.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from itertools import islice

import pytest

from cluster.clusters import members
from cluster.probes import gauge, option, refused, set_option
from harness.http1 import Connection, encode_request
from harness.machine import engine
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, Redis, await_replication, eventually, log_in, parallel_map
from harness.node import binary
from harness.ports import free_port
from harness.strong import EVENTUAL, Strong, await_majority, make_strong
from harness.subscribers import Socket

pytestmark = pytest.mark.usefixtures("network")


@contextmanager
def shared_engine(home, program, payload):
    """A server that an operator runs, and its address."""
    port = free_port()
    folder = tempfile.mkdtemp(dir=home)
    with open(folder + "/conf", "w") as file:
        file.write(
            f'listen: "127.0.0.1:{port}"\nmax_payload: {payload}\njetstream {{ store_dir: "{folder}" }}\n'
            "accounts { OURS { jetstream: enabled, users: [{user: ann, password: unspoken}] } }\n"
        )
    with subprocess.Popen([program, "-c", file.name], stderr=subprocess.PIPE, text=True) as engine:
        try:
            next(line for line in engine.stderr if "Server is ready" in line)
            yield f"nats://ann:unspoken@127.0.0.1:{port}"
        finally:
            engine.kill()


def test_nodes_share_an_engine_and_make_all_tables_strong(home):
    program = engine()
    with members(home, 2, [binary(), "--consistency", "strong", "--ttl", "10s"]) as (one, two), ExitStack() as engines:
        small, large = [engines.enter_context(shared_engine(home, program, payload)) for payload in ["1MB", "16MB"]]
        one.start(None, "--engine", large).expect_exit("NEEDLETAIL_ENGINE")
        one.environment["NEEDLETAIL_ENGINE"], two.environment["NEEDLETAIL_ENGINE"] = large, small
        one.start().wait_ready()
        admin = log_in(one, "admin", ADMIN)
        two.start(one).expect_exit("max_payload")
        two.start(one, "--engine", program).expect_exit("--engine nats://")
        two.environment = one.environment
        two.start(one).wait_ready()
        await_majority([one, two])
        assert sorted(parallel_map(lambda node: node.redis("INCR", "n"), [one, two] * 3)) == [1, 2, 3, 4, 5, 6]
        assert one.expect(200, "PUT", "/v1/kv/k", b"1", admin).json["replicas"] == 1
        for number in range(5):
            two.expect(404, "GET", f"/new{number}/keys")
            one.expect(201, "PUT", f"/new{number}/key/k", {"value": 1}, admin)
            assert two.expect(200, "GET", f"/new{number}/keys").json == ["k"]
        assert two.expect(200, "GET", "/new0").json["consistency"] == "strong"
        assert Socket(two, admin, timeout=LONG_TIMEOUT_S).reply("get", table="none", key="k")["status"] == 404
        one.expect(200, "PUT", "/loose", {"consistency": "eventual"}, admin)
        eventually(
            lambda: two.request("GET", "/membership?detail=1").json[f"{one.host}:{one.port}"]["leader"], "nobody leads"
        )
        assert (os.path.exists(one.directory + "/engine"), "unspoken" in one.log() + two.log()) == (False, False)
        two.kill()
        two.start(None, "--consistency", "eventual").expect_exit("--consistency strong")

        # Without the engine, the node cannot know that a table is absent.
        engines.close()
        assert (
            parallel_map(
                lambda ask: ask(),
                [
                    lambda: one.request("GET", "/none/keys").status,
                    lambda: one.request("POST", "/none/keys", ["k"]).status,
                    lambda: one.request("GET", "/none/key/k").status,
                    lambda: one.request("GET", "/v1/kv/k", None, admin).status,
                    lambda: Socket(one, admin, timeout=LONG_TIMEOUT_S).reply("keys", table="none")["status"],
                ],
            )
            == [503] * 5
        )
        one.expect(404, "GET", "/none/keys", headers=EVENTUAL)
        one.expect(201, "PUT", "/loose/key/k", {"value": 1}, admin)


def test_a_node_takes_over_the_options_and_config_set_changes_them_on_all(home):
    program = engine()
    with members(home, 2, [binary(), "--ttl", "10s"]) as (one, two), shared_engine(home, program, "16MB") as address:
        one.environment = two.environment = {"NEEDLETAIL_ENGINE": address, "NEEDLETAIL_SIGNUP": ""}
        keys = one.directory + ".pem"
        subprocess.run(f"openssl genpkey -algorithm ed25519 | openssl pkey -pubout -out {keys}", shell=True, check=True)
        one.start(None, "--table-write", "admin", "--token-keys", keys, "--token-issuer", "us").wait_ready()
        assert one.redis("CONFIG", "SET", "signup", "open") == "OK"
        ann, admin = log_in(one, "ann"), log_in(one, "admin", ADMIN)
        one.expect(201, "PUT", "/old/key/k", {"value": 1}, admin)
        one.expect(200, "PUT", "/own", {"read": "public"}, admin)
        two.start(one, "--signup", "closed").expect_exit("--signup open: leave out --signup")
        os.rename(keys, keys + ".away")
        two.start(one).expect_exit("cannot read")
        os.rename(keys + ".away", keys)
        assert len(one.request("GET", "/membership").json) == 1
        two.start(one).wait_ready()
        await_replication([one, two])
        log_in(two, "bob")
        two.expect(403, "PUT", "/old/key/ann", {"value": 1}, ann)
        assert "token keys" in two.log()
        assert refused(two, "REPLICAOF", "NO", "ONE").endswith("CLUSTER FORGET node2")

        with closing(Connection(one, LONG_TIMEOUT_S)) as stream:
            stream.send(encode_request("GET", "/old/subscribe/k"))
            head = stream.head()
            for change in ["table-read authenticated", "signup closed", "scripts everyone"]:
                set_option(two, *change.split(), [one])
            # The anonymous stream ends.
            assert list(islice(stream.lines(head), 20, 21)) == []
        for change, why in [
            ("consistency strong", "PUT /TABLE"),
            ("token-issuer them", "at startup"),
            ("signup maybe", "open, closed"),
            ("signup open scripts admin", "of its own"),
        ]:
            assert why in refused(one, "CONFIG", "SET", *change.split())

        def check(node):
            node.expect(401, "GET", "/old/key/k")
            node.expect(404, "GET", "/own/key/k")
            node.expect(401, "POST", "/auth/eve", {"secret": "a secret"})
            node.expect(403, "PUT", "/new/key/k", {"value": 1}, ann)
            assert option(node, "token-issuer") == "us"
            with closing(Redis(node)) as redis:
                assert redis.pipeline(("AUTH", "ann", "a secret"), ("EVAL", "return 1", 0)) == ["OK", 1]

        parallel_map(check, [one, two])
        one.drain()
        one.start(None, "--table-read", "public").expect_exit("leave out --table-read")
        two.kill()
        parallel_map(Member.wait_ready, [one.start(None, "--table-read", "authenticated"), two.start()])
        parallel_map(check, [one, two])
        for flags in [["--token-keys", keys, "--token-issuer", "them"], []]:
            two.kill()
            two.start(None, *flags).wait_ready()
            assert option(two, "token-issuer") == "them"
        two.kill()
        two.start(None, "--token-keys", keys + ".typo").expect_exit(".typo")
        two.start().wait_ready()


def test_a_start_with_less_memory_evicts_nothing_of_a_strong_table(home):
    with members(home, 1, [binary(), "--eviction", "lru", "--quota-keys", "51"]) as (node,):
        node.start().wait_ready()
        make_strong(node)
        ada = log_in(node, "ada")
        node.expect(200, "POST", "/db9/store", {key: "x" * 1000 for key in range(50)}, ada)
        Redis(node).pipeline(*[("SETRANGE", key, 50_000, "x") for key in range(1200)])
        node.kill()
        node.start(None, "--max-memory", "32MiB").wait_ready()
        assert (Strong(node)("DBSIZE"), node.redis("DBSIZE") < 1200) == (50, True)
        # The quota counts each record once, and a write that waits for the disk gets its reply.
        assert [node.request("PUT", f"/db9/key/{key}", {"value": 1}, ada).status for key in "ab"] == [201, 507]


@pytest.mark.soak
def test_config_set_turns_eviction_on_and_off_for_running_nodes(home):
    def fill(node, prefix):
        for key in range(800):
            node.redis("SETRANGE", f"{prefix}{key}", 50_000, "x")

    with members(home, 2) as (large, small):
        large.start(None, "--eviction", "lru").wait_ready()
        small.start(large, "--max-memory", "32MiB").wait_ready()
        fill(small, "a")
        await_replication([large, small])
        assert (large.redis("DBSIZE") < 800, "memory limit reached" in large.log()) == (True, False)
        set_option(large, "eviction", "none", [small])
        assert refused(small, "SETRANGE", "long", 6_000_000, "x").split()[0] == "OOM"
        await_replication([large, small])
        # The node joined with lru, but a start with less memory must not evict any more.
        count = small.redis("DBSIZE")
        small.drain()
        small.start(None, "--max-memory", "24MiB").wait_ready()
        assert small.redis("DBSIZE") == count
        await_replication([large, small])
        assert large.redis("CONFIG", "SET", "eviction", "lru") == "OK"
        eventually(lambda: small.redis("DBSIZE") < count, "the node does not evict")
        fill(small, "b")
    with members(home, 1, [binary(), "--consistency", "strong"]) as (node,):
        node.start().wait_ready()
        assert "never evicted" in refused(node, "CONFIG", "SET", "eviction", "lru")


@pytest.mark.soak
def test_a_node_catches_up_although_no_engine_has_what_it_missed(home):
    with members(home, 3) as three:
        writer, _, late = three
        for node in three:
            node.start(None if node is writer else writer).wait_ready()
        late.drain()
        writer.redis("SET", "missed", 1)
        eventually(
            lambda: gauge(writer, "sent_changes_total") and not gauge(writer, "pending_changes"), "nothing is stored"
        )
        # The node notes that with its next two syncs.
        time.sleep(3)
        for node in three:
            node.kill()
            shutil.rmtree(node.directory + "/engine")
        # The lost part of the strong log may have had guards. Only all nodes together can rebuild it.
        parallel_map(lambda node: node.start().wait_ready(), three)
        eventually(lambda: late.redis("GET", "missed") == "1", "the write does not arrive")


@pytest.mark.soak
def test_a_join_without_a_majority_names_the_dead_member_and_can_be_stopped(home):
    with members(home, 3) as (one, two, three):
        one.start().wait_ready()
        two.start(one).wait_ready()
        await_replication([one, two])
        make_strong(one)
        two.kill()
        three.start(one)
        eventually(lambda: f"start {two.host}:{two.port} again" in three.log(), "the dead member is not named")
        three.process.terminate()
        assert three.process.wait(20) == 1


@pytest.mark.soak
def test_a_member_does_not_start_with_another_secret_unless_all_change_it(home):
    with members(home, 2) as (one, two):
        one.start().wait_ready()
        two.start(one).wait_ready()
        two.drain()
        one.environment = two.environment = {"CLUSTER_SECRET": "another secret of the tests"}
        two.start().expect_exit("it has changed since the last start")
        one.drain()
        for node in one, two:
            os.remove(node.directory + "/engine/engine.conf")
            node.start()
        for node in one, two:
            node.wait_ready()
        assert one.redis("SET", "changed", 1) == "OK"
        eventually(lambda: two.redis("GET", "changed") == "1", "the write does not arrive")


def engine_count(node):
    """How many engines count for a majority, as the node's engine has saved it."""
    with open(node.directory + "/engine/streams/jetstream/SYSTEM/_js_/_meta_/peers.idx", "rb") as file:
        return int.from_bytes(file.read(4), "little")


@pytest.mark.soak
def test_a_replaced_member_stops_counting_even_if_all_others_have_restarted(cluster):
    one, two, three = cluster
    eventually(lambda: engine_count(one) == 3, "the third engine does not join")
    for _ in range(2):
        three.wipe()
        for node in one, two:
            node.drain()
            node.start().wait_ready()
        three.start(one).wait_ready()
        eventually(lambda: engine_count(one) == 3, "the dead engine still counts")


@pytest.mark.soak
def test_a_forgotten_member_that_returns_stops(cluster):
    one, two, three = cluster
    three.drain()
    eventually(lambda: one.alive_count() == 2, "it is not declared dead")
    assert one.redis("CLUSTER", "FORGET", three.name) == "OK"
    eventually(lambda: len(one.request("GET", "/membership").json) == 2, "it is still a member")
    three.start().expect_exit("removed from the cluster")


@pytest.mark.soak
def test_a_forgotten_member_does_not_serve_through_a_long_drain(cluster):
    one, two, three = cluster
    three.drain()
    three.start(None, "--drain-timeout", "10m").wait_ready()
    with closing(Connection(three, LONG_TIMEOUT_S)) as stream:
        stream.send(encode_request("GET", "/rooms/subscribe/7"))
        stream.head()
        three.signal(signal.SIGSTOP)
        eventually(lambda: one.alive_count() == 2, "it is not declared dead")
        assert one.redis("CLUSTER", "FORGET", three.name) == "OK"
        eventually(lambda: len(one.request("GET", "/membership").json) == 2, "it is still a member")
        three.signal(signal.SIGCONT)
        three.expect_exit("removed from the cluster")
