"""Batches, entries, retention, ids and states on one node, on three nodes, and at a node that does not hold their keys.

The tests of all these topics run here, so that each cluster starts only once. Each test has a table of its own.
Only Redis' databases have eventual logs, so those tests take turns with one, and each resets its rules.
"""

import pytest

from harness.members import eventually
from harness.node import binary
from harness.spread import Spread

from .sites import BACKEND, OPTIONS, QUOTA_BYTES, ROOT, SECRETS, Site, start_node, user
from .test_batches import Batches
from .test_entries import AFTER_ALL, Entries
from .test_ids import Ids
from .test_inbox_hooks import InboxHooks
from .test_inbox_model import Model
from .test_mark_rights import MarkRights
from .test_retention import Retention
from .test_state_events import StateEvents
from .test_states import States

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


class Topics(Batches, Entries, Retention, Ids, States, StateEvents, MarkRights, InboxHooks, Model):
    pass


def check_sweep_frees_rewritten_pages(site, nodes):
    """An eventual inbox keeps its old pages until a majority has the new ones. They count against the quota."""

    def memory():
        return [node.request("GET", "/metrics", None, ROOT).json["data_bytes"] for node in nodes]

    key, owner, before = site.key(), user("rewriter", ["*"], ["*"]), memory()
    site.notify(key, "pinned", token=owner)
    replace = "POST", site.path("append", key) + "?id=a", {"value": "x" * 100_000}, owner
    for _ in range(60):
        eventually(lambda: site.node.request(*replace).status == 201, "old pages use up the quota")
    eventually(lambda: all(now < old + 1_000_000 for now, old in zip(memory(), before)), "a node keeps old pages")
    eventually(lambda: site.values(key) == ["pinned", "x" * 100_000], "the sweep has taken an entry")


class TestOneNode(Topics):
    @pytest.fixture
    def site(self, one_node):
        with Site(one_node) as site:
            yield site


class TestThreeNodes(Topics):
    @pytest.fixture(params=["ordered", "eventual", "strong"])
    def site(self, request, three_nodes):
        with Site(three_nodes.nodes[1], **SITES[request.param]) as site:
            yield site

    def test_the_sweep_frees_the_rewritten_pages_of_an_eventual_inbox(self, three_nodes):
        with Site(three_nodes.nodes[1], **SITES["eventual"]) as site:
            check_sweep_frees_rewritten_pages(site, three_nodes.nodes)

    @pytest.mark.all
    def test_one_mark_may_touch_at_most_14_MiB_of_entries(self, three_nodes):
        with Site(three_nodes.nodes[1]) as site:
            key = site.key()
            offsets = [site.notify(key, "x" * (1 << 20)) for _ in range(15)]
            site.mark_up_to(key, AFTER_ALL, 413)
            # On a busy machine, a majority may confirm so many bytes too late. The mark then gets 503.
            mark = "POST", site.path("mark", key), {"offsets": offsets[:13], "state": "read"}, BACKEND
            eventually(lambda: site.node.request(*mark).json == {"unread": 2}, "a mark of 13 MiB is refused")


class TestSpreadTable(Topics):
    @pytest.fixture(params=["ordered", "eventual"])
    def site(self, request, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes, **SITES[request.param]) as site:
            yield site

    def test_the_sweep_frees_the_rewritten_pages_of_an_eventual_inbox(self, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes, **SITES["eventual"]) as site:
            check_sweep_frees_rewritten_pages(site, four_nodes.nodes)


def test_the_quota_bounds_the_old_pages_that_wait_for_a_majority(tmp_path):
    with Spread(binary(), str(tmp_path), 2, *OPTIONS, replicas=None, env=SECRETS) as cluster:
        node, other = cluster.nodes
        with Site(node, **SITES["eventual"]) as site:
            key, owner = site.key(), user("rewriter", ["*"], ["*"])
            replace = "POST", site.path("append", key) + "?id=a", {"value": "x" * 100_000}, owner
            site.notify(key, "pinned", token=owner)
            other.kill()
            eventually(lambda: node.request(*replace).status == 201, "one of two members takes no eventual entry")
            statuses = [node.request(*replace).status for _ in range(40)]
            assert [statuses.count(201) <= QUOTA_BYTES // 100_000, statuses[-1]] == [True, 507]
            other.start().wait_ready()
            eventually(lambda: node.request(*replace).status == 201, "the old pages stay")
            assert site.values(key) == ["pinned", "x" * 100_000]
