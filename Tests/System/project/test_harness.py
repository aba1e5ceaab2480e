"""Our own clients fail when they should."""

import pytest

from harness import TIMEOUT_S
from harness.node import Node, binary
from harness.subscribers import Socket, Stream


def test_heartbeats_do_not_keep_a_reader_waiting_for_an_event(home):
    with Node(binary(), home + "/data", "--heartbeat", "200ms").wait_ready() as node:
        stream = Stream(node, "/gates/subscribe/a")
        stream.timeout = 0.5
        with pytest.raises(AssertionError, match="no message comes"):
            stream.event()


def test_a_socket_answers_pings_and_gives_up_by_itself(home):
    """The node disconnects at the third unanswered ping, here after 12 s."""
    with Node(binary(), home + "/data", "--heartbeat", "4s").wait_ready() as node:
        socket = Socket(node)
        socket.socket.settimeout(13)
        with pytest.raises(TimeoutError):
            socket.event()
        socket.socket.settimeout(TIMEOUT_S)
        assert socket("ping") == 200
