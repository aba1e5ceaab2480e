"""The Python client sends one notice to all users: while a node is killed, and against the clock."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from harness.balancer import balancer
from harness.members import LONG_TIMEOUT_S, eventually
from harness.node import Node, binary
from harness.ports import free_port
from harness.quiet import QuietClient
from harness.spread import Spread
from harness.subscribers import Stream
from needletail import Client

from .sites import BACKEND, OPTIONS, SECRETS

NOTICE = {"title": "x" * 188}
#: A busy machine may delay the kill until the batch is over. The test then sends another.
TRIES = 5
#: Several notices give the quiet client enough samples for a p99.
MEASURED_NOTICES = 5
SECONDS_MAX = 3
PROCESSOR_SECONDS_MAX = 1
QUIET_TOPIC_MS_MAX = 5


def user_ids(count):
    return [str(number) for number in range(count)]


def inboxes(node, table, keys):
    """The number of entries and the last offset of each inbox that the node has."""
    answer = node.request("POST", f"/{table}/keys", keys, BACKEND)
    records = answer.json if answer.status == 200 else {}
    return {key: (record["value"]["count"], record["value"]["last"]) for key, record in records.items()}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("nodes"))
    with Spread(binary(), home, 3, *OPTIONS, replicas=None, env=SECRETS) as cluster:
        yield cluster.nodes


def notify_and_kill(nodes, victim, table, keys):
    """The first node gets the request, and the last one shows its first entry. Returns None if the kill would be too late."""
    port = free_port()
    with (
        balancer(port, nodes, lambda _: None),
        Client(f"http://127.0.0.1:{port}", BACKEND, retry_for=LONG_TIMEOUT_S) as backend,
        closing(Stream(nodes[-1], f"/{table}/subscribe", BACKEND, timeout=LONG_TIMEOUT_S)) as stream,
        ThreadPoolExecutor(1) as thread,
    ):
        batch = thread.submit(backend.append_many, table, keys, NOTICE, keep=50)
        stream.event()
        if batch.done():
            assert batch.result()["errors"] == {}
            return None
        victim.kill()
        return batch.result()


def check_kill(nodes, victim):
    keys = user_ids(10_000)
    for number in range(TRIES):
        table = f"{victim.name}-inbox{number}"
        if result := notify_and_kill(nodes, victim, table, keys):
            break
    else:
        raise AssertionError("each batch was over before the kill")
    victim.start().wait_ready()
    assert [result["errors"], len(result["offsets"])] == [{}, len(keys)]
    expected = {key: (1, offset) for key, offset in result["offsets"].items()}
    for node in nodes:
        eventually(
            lambda: inboxes(node, table, keys) == expected, f"{node.name} does not have exactly one entry in each inbox"
        )


def test_each_of_10000_inboxes_gets_one_entry_although_the_node_with_the_request_is_killed(nodes):
    check_kill(nodes, nodes[0])


def test_each_of_10000_inboxes_gets_one_entry_although_another_node_is_killed(nodes):
    check_kill(nodes, nodes[1])


@pytest.mark.measure
def test_a_notice_reaches_50000_inboxes_within_3_s_and_delays_no_quiet_topic(home):
    keys, times = user_ids(50_000), []
    with Node(binary(), home + "/data", env=SECRETS).wait_ready() as node:
        with Client(f"http://127.0.0.1:{node.port}", BACKEND) as backend, QuietClient(node, BACKEND) as p99:
            for _ in range(MEASURED_NOTICES):
                began, processor_began = time.monotonic(), time.process_time()
                result = backend.append_many("inbox", keys, NOTICE, keep=50, keep_for="30d")
                times.append((time.monotonic() - began, time.process_time() - processor_began))
                assert [result["errors"], len(result["offsets"])] == [{}, len(keys)]
        assert {count for count, _ in inboxes(node, "inbox", keys[::5]).values()} == {MEASURED_NOTICES}
    for seconds, processor_seconds in times:
        print(f"  50,000 inboxes in {seconds:.2f} s, with {processor_seconds:.2f} s of the client's processor time")
    print(f"  p99 of a quiet topic {p99.topic_ms:.1f} ms, of a GET {p99.get_ms:.1f} ms")
    for seconds, processor_seconds in times:
        assert seconds < SECONDS_MAX
        assert processor_seconds < PROCESSOR_SECONDS_MAX
    assert p99.topic_ms < QUIET_TOPIC_MS_MAX
