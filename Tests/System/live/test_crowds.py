"""Many subscribers come at once, as after a restart. The node is frozen meanwhile, so that it finds them all waiting."""

import signal
import socket
import struct
from contextlib import ExitStack, closing, contextmanager

import pytest

from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.subscribers import SIGNING_KEY, make_token

CROWD = 600
#: Of `tcpi_data_segs_in` in the kernel's `struct tcp_info`.
DATA_SEGMENTS_OFFSET = 152


@pytest.fixture(params=["auto", "epoll"])
def node(request, home):
    options = ["--io", request.param, "--heartbeat", "1h"]
    with Node(binary(), home + "/data", *options, env={"JWT_SECRET": SIGNING_KEY}, shards=1) as started:
        yield started.wait_ready()


@contextmanager
def arriving_at_once(node, requests):
    """Each request has a new connection."""
    with ExitStack() as stack:
        node.freeze()
        links = [stack.enter_context(closing(Connection(node))) for _ in requests]
        for link, request in zip(links, requests):
            link.send(request)
        node.process.send_signal(signal.SIGCONT)
        yield links


def request_of(number, path):
    return encode_request("GET", path, None, make_token(f"user {number}"))


def test_a_request_does_not_wait_behind_the_subscriptions_of_other_users(node):
    path = "/t/subscribe?" + "&".join(f"key={key}" for key in range(50))
    paths = [path] * CROWD + ["/metrics"] * 20
    with arriving_at_once(node, [request_of(number, path) for number, path in enumerate(paths)]) as links:
        crowd, others = links[:CROWD], links[CROWD:]
        opened = [link.read().json["subscribers"]["opened"] for link in others]
        assert max(opened) < CROWD / 2
        assert {link.head().status for link in crowd} == {200}


def test_a_crowd_gets_its_first_records_in_the_sends_of_its_heads(node):
    assert node.request("PUT", "/t/key/k", {"value": "the record"}, make_token("alice", write=["*"])).status == 201
    with arriving_at_once(node, [request_of(number, "/t/subscribe/k") for number in range(CROWD)]) as crowd:
        for link in crowd:
            while b"the record" not in link.unread:
                link.read_more()
            info = link.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            assert struct.unpack_from("I", info, DATA_SEGMENTS_OFFSET) == (1,)
