"""Only nodes that have caught up get requests, and only one node plans the map."""

import os
import signal
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import pytest

from harness import until
from harness.http1 import Connection
from harness.machine import engine
from harness.members import Member
from harness.network import has_network
from harness.node import binary
from harness.small_disk import Mount
from harness.spread import LONG_TIMEOUT_S, Spread

pytestmark = [pytest.mark.all, pytest.mark.usefixtures("network")]

KEYS = [f"k{number}" for number in range(60)]


def wait(condition, what, node=None):
    return until(condition, what, node, LONG_TIMEOUT_S, 0.05)


def store(cluster, table, keys, value):
    node, values = cluster.nodes[0], dict.fromkeys(keys, value)
    wait(
        lambda: node.request("POST", f"/{table}/store", values, cluster.token).status == 200, "a batch is refused", node
    )


def read(cluster, node, keys):
    """The values, or the status of an answer without one."""
    with closing(Connection(node, LONG_TIMEOUT_S)) as link:
        answers = [link.request("GET", f"/shop/key/{key}", None, cluster.token) for key in keys]
    return {answer.json["value"] if answer.status == 200 else answer.status for answer in answers}


def is_ready(node):
    with suppress(OSError):
        return node.request("GET", "/ready").status == 200


def primaries(node):
    return {group[0] for group in node.map()["groups"]}


def next_value(lines):
    return next(line for line in lines if b'"Updated"' in line)


def test_a_node_with_a_full_disk_gives_no_old_values_to_the_others(home):
    with ExitStack() as stack:
        try:
            disk = Mount(home, "tmpfs", 100)
        except subprocess.CalledProcessError:
            pytest.skip("it needs the right to mount a disk")
        stack.callback(disk.unmount)
        os.mkdir(disk.path + "/data", 0o700)
        os.symlink(disk.path + "/data", home + "/node3")
        cluster = stack.enter_context(Spread(binary(), home, 3, shards=1))
        first, second, full = cluster.nodes
        store(cluster, "shop", KEYS, "old")
        subscribed_key = next(key for key in KEYS if cluster.holders(key, "shop") == [full, second])
        stream = stack.enter_context(closing(Connection(first, LONG_TIMEOUT_S)))
        stream.send(
            f"GET /shop/subscribe/{subscribed_key} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {cluster.token}\r\n\r\n".encode()
        )
        lines = stream.lines(stream.head())
        assert b'"old"' in next_value(lines)

        disk.fill()
        wait(
            lambda: store(cluster, "default", range(8), "x" * 100_000) or not is_ready(full),
            "the disk does not fill up",
        )
        until(lambda: full.address not in primaries(first), "the full node stays a primary", None, 30, 0.05)
        until(
            lambda: (
                b'problem{name="node_behind"' in first.request("GET", "/metrics", headers=["Accept: text/plain"]).body
            ),
            "the others do not report the full disk",
            None,
            15,
        )
        for node in first, full:
            until(lambda: "a node is not storing new writes" in node.status(), "the copies count as complete", None, 15)
        store(cluster, "shop", KEYS + ["added"], "new")
        for node in (first, second):
            wait(lambda: read(cluster, node, KEYS + ["added"]) == {"new"}, "old values are read")
            assert node.request("GET", "/shop/count", None, cluster.token).json["count"] == len(KEYS) + 1
        while b'"new"' not in next_value(lines):
            pass

        disk.free()
        wait(lambda: is_ready(full), "the node does not become ready", full)
        assert read(cluster, full, KEYS) == {"new"}
        cluster.await_stable()


def miss_writes(home, leave, come_back):
    with Spread(binary(), home, 3, shards=1) as cluster:
        *others, absent = cluster.nodes
        leave(absent)
        wait(lambda: absent.address not in primaries(others[0]), "the silent node stays a primary")
        for start in range(0, 240, 8):
            store(cluster, "default", range(start, start + 8), "x" * 100_000)
        store(cluster, "shop", KEYS, "new")
        for node in others:
            wait(lambda: read(cluster, node, KEYS) == {"new"}, "a write is not read")
        come_back(absent)

        def is_back():
            is_primary = absent.address in primaries(others[0])
            assert [read(cluster, node, KEYS) for node in others] == [{"new"}] * 2
            return is_primary and is_ready(absent)

        until(is_back, "the node does not return", absent, LONG_TIMEOUT_S)
        assert read(cluster, absent, KEYS) == {"new"}


def test_no_key_is_missing_while_a_restarted_node_catches_up(home):
    miss_writes(home, lambda node: node.kill(), lambda node: node.start())


def test_no_key_is_missing_while_a_node_that_was_frozen_catches_up(home):
    miss_writes(home, lambda node: node.freeze_machine(), lambda node: node.signal(signal.SIGCONT))


def test_the_map_rests_and_reshard_works_while_one_link_is_cut(home):
    if not has_network():
        pytest.skip("it needs network namespaces")
    with ExitStack() as stack:
        command = [binary(), "--engine", engine()]
        nodes = first, second, third = [Member(number, command, home, True) for number in (3, 6, 9)]
        for node in nodes:
            stack.callback(node.kill)
            (node.start(None, "--replicas", "2") if node is first else node.start(first)).wait_ready()

        def the_map():
            return third.request("GET", "/membership?map=1").json

        def held():
            groups = the_map()["groups"]
            return [sum(node.address in group for group in groups) for node in nodes]

        def rests():
            number = the_map()["number"]
            time.sleep(2)
            return the_map()["number"] == number

        wait(lambda: sorted(held()) == [85, 85, 86], "the map does not settle")
        first.cut([second])
        wait(lambda: [node.alive_count() for node in nodes] == [2, 2, 3], "the link is not cut")
        # The engines may need an election first, and no map changes during one.
        assert second.redis("CLUSTER", "RESHARD", third.name, 2) == "OK"
        wait(lambda: held()[2] > 120, "no group moves")
        until(rests, "the map keeps changing", seconds=30)
        assert min(held()) > 0
