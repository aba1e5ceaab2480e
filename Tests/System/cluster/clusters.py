"""Starts the clusters on which the promises are tried."""

import tempfile
import time
from contextlib import ExitStack, contextmanager

from harness.machine import engine
from harness.members import Member
from harness.network import has_network, private_network
from harness.node import binary


def node_command():
    return [binary(), "--engine", engine()]


@contextmanager
def running(folder, size, options, disk_kind):
    """Yields the running nodes, and one more that does not run. Their numbers begin at 1, so they get a new network."""
    command = [*node_command(), *options]
    with private_network(), ExitStack() as stack:
        nodes = [Member(number, command, folder, has_network(), disk_kind) for number in range(1, size + 1)]
        spare = Member(size + 1, command, folder, has_network())
        for node in nodes:
            if node.disk:
                stack.callback(node.disk.unmount)
        for node in [*nodes, spare]:
            stack.callback(node.kill)
        for node in nodes:
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
            node.joined_at = time.monotonic()
        yield nodes, spare


@contextmanager
def members(home, count, command=None):
    """Members of a new cluster, on loopback. They do not run yet."""
    folder = tempfile.mkdtemp(dir=home)
    nodes = [Member(number, command or node_command(), folder) for number in range(1, count + 1)]
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.kill)
        yield nodes
