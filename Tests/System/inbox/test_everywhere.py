"""Batches, entries and retention on one node, on three nodes, and at a node that does not hold their keys.

The tests of all three topics run here, so that each cluster starts only once. Each test has a table of its own.
Only Redis' databases have eventual logs, so those tests take turns with one, and each resets its rules.
"""

import pytest

from harness.node import binary
from harness.spread import Spread

from .sites import OPTIONS, SECRETS, Site, start_node
from .test_batches import Batches
from .test_entries import Entries
from .test_retention import Retention

#: The nodes of a busy machine must not pass for dead.
CLUSTER_OPTIONS = [*OPTIONS, "--ttl", "10s"]
SITES = {
    "ordered": {},
    "eventual": {"table": "db1", "spread": True, "read": "granted", "write": "granted", "keep": 0, "keep_for": 0},
    "strong": {"consistency": "strong"},
}


@pytest.fixture(scope="class")
def one_node(tmp_path_factory):
    with start_node(str(tmp_path_factory.mktemp("one_node") / "data")) as node:
        yield node.wait_ready()


@pytest.fixture(scope="class")
def three_nodes(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("three_nodes"))
    with Spread(binary(), home, 3, *CLUSTER_OPTIONS, replicas=None, env=SECRETS) as cluster:
        yield cluster


@pytest.fixture(scope="class")
def four_nodes(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("four_nodes"))
    with Spread(binary(), home, 4, *CLUSTER_OPTIONS, replicas=2, env=SECRETS) as cluster:
        yield cluster


class TestOneNode(Batches, Entries, Retention):
    @pytest.fixture
    def site(self, one_node):
        with Site(one_node) as site:
            yield site


class TestThreeNodes(Batches, Entries, Retention):
    @pytest.fixture(params=["ordered", "eventual", "strong"])
    def site(self, request, three_nodes):
        with Site(three_nodes.nodes[1], **SITES[request.param]) as site:
            yield site


class TestSpreadTable(Batches, Entries, Retention):
    @pytest.fixture(params=["ordered", "eventual"])
    def site(self, request, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes, **SITES[request.param]) as site:
            yield site
