"""Batches, entries, retention, ids and states on one node, on three nodes, and at a node that does not hold their keys.

The tests of all these topics run here, so that each cluster starts only once. Each test has a table of its own.
Only Redis' databases have eventual logs, so those tests take turns with one, and each resets its rules.
"""

import pytest

from harness.members import eventually
from harness.node import binary
from harness.spread import Spread

from .sites import BACKEND, OPTIONS, SECRETS, Site, start_node
from .test_batches import Batches
from .test_digests import Digests, check_simultaneous_comments
from .test_entries import AFTER_ALL, Entries
from .test_entry_batches import EntryBatches, check_repeats_at
from .test_ids import Ids
from .test_imports import Imports
from .test_inbox_hooks import InboxHooks
from .test_inbox_model import Model
from .test_mark_rights import MarkRights
from .test_muted_entries import MutedEntries
from .test_redis_databases import check_holds_inboxes, check_refuses_inboxes
from .test_retention import Retention
from .test_rewrites import check_overtakes_rewrites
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


class InboxTopics(Ids, States, StateEvents, MarkRights, InboxHooks, MutedEntries, Imports, Digests, Model):
    pass


class Topics(Batches, EntryBatches, Entries, Retention, InboxTopics):
    pass


def pytest_generate_tests(metafunc):
    """A cluster's class names its `site_kinds`. An eventual log is never an inbox."""
    if hasattr(metafunc.cls, "site_kinds") and "site" in metafunc.fixturenames:
        needs_inbox = hasattr(InboxTopics, metafunc.function.__name__)
        kinds = [kind for kind in metafunc.cls.site_kinds if not (needs_inbox and kind == "eventual")]
        metafunc.parametrize("site", kinds, indirect=True)


class TestOneNode(Topics):
    @pytest.fixture
    def site(self, one_node):
        with Site(one_node) as site:
            yield site


class TestThreeNodes(Topics):
    site_kinds = ("ordered", "eventual", "strong")

    @pytest.fixture
    def site(self, request, three_nodes):
        with Site(three_nodes.nodes[1], **SITES[request.param]) as site:
            yield site

    def test_a_redis_database_holds_inboxes_only_if_it_is_strong(self, three_nodes):
        with Site(three_nodes.nodes[1], **SITES["eventual"]) as site:
            check_refuses_inboxes(site)
        with Site(three_nodes.nodes[1], table="db2", consistency="strong") as site:
            check_holds_inboxes(site)

    def test_an_append_overtakes_the_rewrites_of_another_tenant(self, three_nodes):
        with Site(three_nodes.nodes[1]) as site:
            check_overtakes_rewrites(site)

    def test_any_node_takes_the_repeat_of_a_batch_of_entries(self, three_nodes):
        with Site(three_nodes.nodes[1]) as site:
            check_repeats_at(site, three_nodes.nodes)

    def test_simultaneous_comments_at_all_nodes_are_all_counted(self, three_nodes):
        with Site(three_nodes.nodes[1]) as site:
            check_simultaneous_comments(site, three_nodes.nodes)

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
    site_kinds = ("ordered", "eventual")

    @pytest.fixture
    def site(self, request, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes, **SITES[request.param]) as site:
            yield site

    def test_any_node_takes_the_repeat_of_a_batch_of_entries(self, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes) as site:
            check_repeats_at(site, four_nodes.nodes)

    def test_simultaneous_comments_at_all_nodes_are_all_counted(self, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes) as site:
            check_simultaneous_comments(site, four_nodes.nodes)

    def test_a_spread_redis_database_holds_no_inboxes(self, four_nodes):
        with Site(four_nodes.nodes[1], four_nodes, **SITES["eventual"]) as site:
            check_refuses_inboxes(site)
