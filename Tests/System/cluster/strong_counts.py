"""The counters of the strong log, for tests that compare them before and after some requests."""

from collections import Counter
from contextlib import contextmanager

from harness.members import eventually

NAMES = ["rounds", "writes", "bytes", "repeated_drafts", "fences"]


def current_counts(node):
    """A node publishes its counters together with its own `last_heartbeat`, ten times a second.

    The next ones may have been collected before this call, so this waits for those after them.
    """

    def published_ms():
        return node.request("GET", "/membership?detail=1").json[node.address]["last_heartbeat"]

    for _ in range(2):
        last_ms = published_ms()
        eventually(lambda: published_ms() != last_ms, f"{node.name} publishes no metrics")
    return Counter(node.request("GET", "/metrics").json["strong_log"])


def prometheus_counts(node):
    return Counter({name: node.metric(f"cluster_strong_log_{name}_total") for name in NAMES})


@contextmanager
def counting(*nodes):
    """Yields a counter for each node. After the block, it has how much that node's metrics have grown.

    The measurement of each node encloses those of the later ones.
    """
    before = [current_counts(node) for node in nodes]
    growths = [Counter() for _ in nodes]
    yield growths
    for node, old, growth in reversed(list(zip(nodes, before, growths))):
        growth.update(current_counts(node))
        growth.subtract(old)
