"""Our own clients fail when they should."""

import pytest

from harness.node import Node, binary
from harness.subscribers import Stream


def test_heartbeats_do_not_keep_a_reader_waiting_for_an_event(home):
    with Node(binary(), home + "/data", "--heartbeat", "200ms").wait_ready() as node:
        stream = Stream(node, "/gates/subscribe/a")
        stream.timeout = 0.5
        with pytest.raises(AssertionError, match="no message comes"):
            stream.event()
