"""A WebSocket whose client is slow, whose frames come in pieces, or whose operations fail."""

import errno
import select
from contextlib import suppress

import pytest

from harness import TIMEOUT_S, until
from harness.faults import HANG, Faults
from harness.http1 import Connection
from harness.machine import need
from harness.node import Node, binary, has_uring
from harness.subscribers import Socket, Stream, make_token
from harness.websocket import frame


def test_a_slow_reader_that_renews_its_token_too_late_learns_that_it_has_missed_events(scene):
    node = scene.start("--test-routes", shards=1)
    scene.rules("inbox", read="granted")
    witness = Stream(node, "/inbox/subscribe/ann?from=start", scene.admin)
    assert witness.next() == ("following", "ann")
    slow = Socket(node, make_token("ann", 15, read=["inbox/*"]))
    assert slow("subscribe", table="inbox", keys=["ann", "long"], **{"from": "start"}) == 200
    assert sorted(slow.event()["event"] for _ in range(3)) == ["expiring", "following", "following"]
    scene.put("/inbox/key/long", "x" * 4_000_000, scene.admin)
    assert select.select([slow.socket], [], [], TIMEOUT_S)[0]
    node.advance_clock(15)
    assert scene.status("POST", "/inbox/append/ann", "news", scene.admin) == 201
    assert witness.next() == ("Appended", "ann")
    slow.send_only("auth", token=make_token("ann", read=["inbox/*"]))
    # The node reads both connections in one loop, so it has the token before the client reads on.
    assert node.request("GET", "/ready").status == 200
    assert slow.receive()["key"] == "long"
    assert slow.receive() == {"event": "expired"}
    assert slow.receive() == 1008


def test_a_pong_that_arrives_in_two_pieces_does_not_end_the_socket(scene):
    node = scene.start("--test-routes", shards=1)
    socket_, pong = Socket(node), frame(b"", opcode=10)
    # The reply to the operation shows that the node has the pong's first byte.
    socket_.send(frame(b'{"id":1,"op":"ping"}') + pong[:1])
    assert socket_.receive()["status"] == 200
    socket_.send(pong[1:] + frame(b"", opcode=9))
    while socket_.read_exactly(2) != b"\x8a\x00":
        pass
    node.advance_clock(31)
    assert node.request("GET", "/ready").status == 200
    socket_.send_only("ping")
    assert socket_.receive() == {"id": 1, "status": 200}


def test_a_subscribe_with_too_many_topics_leaves_the_earlier_subscriptions(scene):
    socket = Socket(scene.start())
    keys = [f"k{number}" for number in range(257)]
    assert socket("subscribe", table="t", keys=keys[:256]) == 200
    assert socket("subscribe", table="t", keys=keys) == 413
    assert socket("unsubscribe", table="t", key="k1") == 200
    scene.put("/t/key/k0", 1)
    assert socket.event()["key"] == "k0"
    assert socket("subscribe", table="t", keys=keys[:256]) == 200


def test_a_subscribe_that_finds_no_memory_ends_no_subscription_in_silence(scene):
    node = scene.start("--client-memory", "8MiB", "--max-value", "256KiB", shards=1)
    socket = Socket(node)
    assert socket("subscribe", table="t", key="k") == 200
    keys = [f"{number:01000}" for number in range(255)]
    others = [Socket(node) for _ in range(8)]
    assert 503 in [other("subscribe", table="t", keys=keys) for other in others]
    assert socket("subscribe", table="t", keys=keys) == 503
    scene.put("/t/key/k", 1)
    assert socket.event()["key"] == "k"
    assert socket("subscribe", table="t", keys=["k", *keys]) == 503
    assert socket.receive() == 1013


@pytest.mark.parametrize("subscribes", [False, True])
def test_a_write_that_arrives_during_a_slow_one_is_not_acknowledged_if_it_finds_no_space(home, subscribes):
    """Without defer-taskrun, as before Linux 6.15, the second write is reported before the first reply's send."""
    need(has_uring(binary(), home + "/probe"), "io_uring")
    faults = Faults(home)
    options = ["--io", "uring", "--io-mask", "defer-taskrun"]
    with Node(binary(), home + "/data", *options, env=faults.environment, shards=1) as node:
        socket = Socket(node, Connection(node.wait_ready()).token("alice", "the secret of alice"))
        assert socket("put", table="notes", key="a", value=1) == 201
        if subscribes:
            assert socket("subscribe", table="notes", key="news") == 200
        faults.arm("pwrite", HANG)
        socket.send_only("put", table="notes", key="b", value=1)
        until(lambda: faults.hits("pwrite") > 0, "the node does not write its journal")
        socket.send_only("put", table="notes", key="c", value=1)
        faults.arm("pwrite", errno.ENOSPC, nth=2)
        acknowledged = []
        with suppress(ConnectionError):
            for key in "bc":
                if socket.receive()["status"] == 201:
                    acknowledged.append(key)
        node.kill()
    with Node(binary(), home + "/data", shards=1) as node:
        for key in acknowledged:
            assert (key, node.wait_ready().request("GET", f"/notes/key/{key}").status) == (key, 200)
