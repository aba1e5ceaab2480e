"""A request that waits for another node gets a reply, whatever becomes of that node or of NATS.

The tests with the marker `all` wait for real timeouts.
"""

import itertools
import signal
import threading
from contextlib import ExitStack, closing, suppress
from select import select

import pytest

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, Origin, encode_request
from harness.node import binary
from harness.resp import Refusal
from harness.spread import LONG_TIMEOUT_S, Spread
from harness.subscribers import SIGNING_KEY, make_token
from harness.threads import stopped_thread


def eventually(condition, what, node):
    return until(condition, what, node, LONG_TIMEOUT_S, 0.02)


def key_held_by(cluster, holder, stranger, table):
    """The stranger asks the holder first."""
    keys = (f"k{number}" for number in itertools.count())
    return next(k for k in keys if cluster.holders(k, table)[0] is holder and stranger in cluster.non_holders(k, table))


def send(stack, node, *request, **more):
    client = stack.enter_context(closing(Connection(node, LONG_TIMEOUT_S)))
    client.send(encode_request(*request, **more))
    return client


def test_a_key_stays_readable_when_its_request_is_lost_in_a_rebuild_of_nats(home):
    # The nodes must rebuild before either takes the other for dead, which would end the request too.
    with Spread(binary(), home, 4, "--ttl", "6s", replicas=3, shards=1) as cluster, ExitStack() as stack:
        asker, holder, *gone = cluster.nodes
        path = "/shop/key/" + key_held_by(cluster, holder, asker, "shop")
        holder.expect(201, "PUT", path, {"value": 1}, cluster.token)
        for node in gone:
            node.drain()
        eventually(lambda: asker.alive_count() == 2, "a stopped node counts as alive", asker)
        assert holder.redis("CLUSTER", "FORGET", gone[0].name, "FORCE") == "OK"
        eventually(lambda: "recovery begins" in asker.log(), "the node does not learn of the rebuild", asker)
        # The request stays in this engine, which the node replaces a few seconds later.
        asker.signal_engine(signal.SIGSTOP)
        assert send(stack, asker, "GET", path).read().status in [200, 503]
        eventually(lambda: asker.request("GET", path).status == 200, "the key stays unreadable", asker)


def test_a_flood_of_requests_that_wait_for_replicas_leaves_others_their_lists(home):
    with (
        Spread(binary(), home, 3, "--ttl", "60s", shards=1, env={"JWT_SECRET": SIGNING_KEY}) as cluster,
        ExitStack() as stack,
    ):
        asker, slow, _ = cluster.nodes
        asker.expect(201, "PUT", "/shop/key/k", {"value": 1}, cluster.token)
        stranger = Origin(asker, "127.0.0.9")

        def is_refused():
            probe = send(stack, stranger, "GET", "/missing")
            return select([probe.socket], [], [], 0.2)[0] and probe.read().status == 503

        slow.freeze()
        try:
            # Only the replicas know whether a table exists, and anybody may ask.
            for _ in range(5):
                flood = stack.enter_context(closing(Connection(stranger)))
                flood.send(encode_request("GET", "/missing") * 900)
            eventually(is_refused, "the flood has no limit", asker)
            lists = [send(stack, asker, "GET", "/shop/keys", token=one) for one in [make_token("alice"), cluster.token]]
            asker.expect(200, "GET", "/health")
        finally:
            slow.process.send_signal(signal.SIGCONT)
        assert [client.read().json for client in lists] == [["k"], ["k"]]


def test_a_user_whose_reads_wait_for_memory_keeps_nobody_from_that_key(home):
    options = "--ttl", "60s", "--client-memory", "12MiB", "--max-value", "1MiB"
    with (
        Spread(binary(), home, 3, *options, shards=1, env={"JWT_SECRET": SIGNING_KEY}) as cluster,
        ExitStack() as stack,
    ):
        holder, (asker,) = cluster.holders("k", "shop")[0], cluster.non_holders("k", "shop")
        paths = ["/shop/key/k", *(f"/shop/key/{{k}}{number}" for number in range(10))]
        paths = [path.replace("{", "%7B").replace("}", "%7D") for path in paths]
        for path in paths:
            holder.expect(201, "PUT", path, {"value": "v" * 1_000_000}, cluster.token)
        mallory, slow_links, is_over = make_token("mallory"), [], threading.Event()

        def trickle():
            """The node closes a connection that reads nothing."""
            while not is_over.wait(0.02):
                for one in slow_links:
                    with suppress(OSError):
                        one.socket.recv(8192)

        def lacks_memory():
            for path in paths[1:]:
                one = stack.enter_context(closing(Connection(Origin(holder, "127.0.0.9", is_slow=True))))
                one.send(encode_request("GET", path, token=mallory) * 40)
                one.socket.setblocking(False)
                slow_links.append(one)
            return not select([send(stack, holder, "GET", paths[0], token=mallory).socket], [], [], 1)[0]

        threading.Thread(target=trickle).start()
        stack.callback(is_over.set)
        eventually(lambda: lacks_memory() and holder.metric("client_memory_used_bytes") > 5e6, "no shortage", holder)
        # Each of these reads may wait for 5 s.
        stack.enter_context(closing(Connection(asker))).send(encode_request("GET", paths[0], token=mallory) * 30)
        asker.expect(200, "GET", "/health")
        assert send(stack, asker, "HEAD", paths[0], token=make_token("alice")).head().status == 200


@pytest.mark.all
def test_requests_fail_if_a_shard_of_their_replica_hangs(home):
    with Spread(binary(), home, 3, "--ttl", "10s", shards=1) as cluster, ExitStack() as stack:
        asker, holder, _ = cluster.nodes
        key, redis_key, log_key = (key_held_by(cluster, holder, asker, table) for table in ["shop", "jobs", "logs"])
        holder.expect(201, "PUT", f"/shop/key/{key}", {"value": 1}, cluster.token)
        redis, blocked = (stack.enter_context(closing(asker.connect())) for _ in range(2))
        assert [client("SELECT", "jobs") for client in [redis, blocked]] == ["OK", "OK"]
        list_key = f"{{{redis_key}}}list"
        blocked.send_only(["BLPOP", list_key, 0])
        eventually(lambda: "blocked_clients:1" in holder.redis("INFO", "clients"), "nobody blocks", holder)
        with stopped_thread(holder, "shard-0"):
            read = send(stack, asker, "GET", f"/shop/key/{key}")
            write = send(stack, asker, "PUT", f"/shop/key/{key}", {"value": 2}, cluster.token)
            log = send(stack, asker, "GET", f"/logs/log/{log_key}", token=cluster.token)
            redis.send_only(["INCR", redis_key])
            assert [read.read().status, log.read().status] == [503, 503]
            reply = write.read()
            assert (reply.status, b"may still take effect" in reply.body) == (503, True)
            with pytest.raises(Refusal, match="UNCONFIRMED"):
                redis.reply()
        asker.expect(200, "GET", f"/shop/key/{key}")
        # A command that blocks has no timeout.
        redis("RPUSH", list_key, "x")
        assert blocked.reply() == [list_key, "x"]
        assert "request_stalled" not in asker.log()


@pytest.mark.all
def test_requests_fail_if_the_answers_of_other_nodes_queue_behind_a_disk_that_hangs(home):
    faults = Faults(home)
    with Spread(binary(), home, 2, "--ttl", "10s", replicas=None) as cluster, ExitStack() as stack:
        healthy = cluster.nodes[0]
        cluster.env |= faults.environment
        stalled = cluster.add()
        cluster.await_stable()
        redis = stack.enter_context(closing(stalled.connect()))
        assert redis("SET", "k", 1) == "OK"
        faults.arm("sync", HANG)
        # A node merges nothing after a rule until that rule is on its disk.
        healthy.expect(200, "PUT", "/shop", {"read": "owner"}, cluster.token)
        token = healthy.expect(201, "PUT", "/shop/key/k", {"value": 1}, cluster.token).headers["x-needletail-token"]
        read = send(stack, stalled, "GET", "/shop/key/k", token=cluster.token, headers=[f"X-Needletail-Token: {token}"])
        assert redis("WAIT", 2, 1000) == 0
        assert read.read().status == 503
        faults.disarm("sync")
        eventually(
            lambda: stalled.request("GET", "/shop/key/k", token=cluster.token).status == 200,
            "the node does not recover",
            stalled,
        )
