"""A request that ends logins is complete when it gets 200: after a failure, and whatever the clocks say."""

import tempfile
import time
from contextlib import closing

import pytest

from cluster.guards import Cluster, next_entry
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S, eventually, log_in
from harness.subscribers import make_token

pytestmark = pytest.mark.usefixtures("network")

AHEAD_S = 20


def is_accepted(node, token):
    return {200: True, 401: False}[node.request("GET", "/hooks", None, token).status]


def await_verdict(nodes, token, is_valid):
    for node in nodes:
        eventually(lambda: is_accepted(node, token) == is_valid, f"{node.name} does not come to {is_valid=}")


@pytest.fixture(scope="class")
def cluster(network, tmp_path_factory):
    """The last node's clock is ahead, so the others are slow beside it."""
    with Cluster(str(tmp_path_factory.mktemp("clocks"))) as cluster:
        cluster.nodes[2].command += ["--test-clock", f"{AHEAD_S}s"]
        yield cluster.start()


class TestClocks:
    def log_in_at(self, cluster, node, name):
        token = log_in(node, name)
        await_verdict(cluster.nodes, token, True)
        return token

    def log_out_at(self, cluster, node, token):
        """On a busy machine it may get 503. It spreads all the same."""
        assert node.request("POST", "/logout", {"all": True}, token).status in (200, 503)
        await_verdict(cluster.nodes, token, False)

    def test_a_logout_on_a_slow_node_ends_the_logins_of_a_fast_one(self, cluster):
        slow, _, fast = cluster.nodes
        self.log_in_at(cluster, slow, "alice")
        cluster.await_stable()
        # Each login must work, although the logout before it came from the other clock.
        for issuer, revoker in (fast, slow), (slow, fast), (slow, slow), (fast, slow):
            other = self.log_in_at(cluster, issuer, "alice")
            self.log_out_at(cluster, revoker, self.log_in_at(cluster, revoker, "alice"))
            assert [is_accepted(node, other) for node in cluster.nodes] == [False] * 3

    def test_a_ban_on_a_slow_node_still_holds_when_the_user_is_enabled_again(self, cluster):
        slow, _, fast = cluster.nodes
        token = self.log_in_at(cluster, fast, "bob")
        for is_active in False, True:
            cluster.change(slow, "PATCH", "/admin/users/bob", {"is_active": is_active})
        cluster.await_stable()
        assert [is_accepted(node, token) for node in cluster.nodes] == [False] * 3
        self.log_in_at(cluster, slow, "bob")

    def test_a_slow_node_revokes_a_token_that_it_has_not_seen_up_to_before(self, cluster):
        slow, _, fast = cluster.nodes
        now = int(time.time()) + AHEAD_S
        token = make_token("carol", iat=now)
        assert is_accepted(fast, token)
        cluster.change(slow, "POST", "/token/revoke", {"sub": "carol", "before": now})
        fresh = make_token("carol", iat=int(time.time()) + AHEAD_S)
        await_verdict(cluster.nodes, token, False)
        assert [is_accepted(node, fresh) for node in cluster.nodes] == [True] * 3


def test_a_ban_holds_when_its_node_dies_after_the_first_write(home):
    with Cluster(home) as cluster:
        one, two, dying = cluster.nodes
        disk = Faults(tempfile.mkdtemp(dir=home))
        dying.environment |= disk.environment
        topic = cluster.start().new_table(read="authenticated") + "/log"
        token = log_in(one, "alice")
        key = one.expect(201, "POST", "/apikeys", {"name": "hers"}, token).json["key"]
        for credential in token, key:
            await_verdict([one, two], credential, True)
        stream = cluster.follow(one, topic, key)
        cluster.await_stable()

        def is_disabled():
            return not one.expect(200, "GET", "/admin/users", None, cluster.admin).json["users"][0]["is_active"]

        # A node syncs the account before it goes on to the revocation.
        disk.arm("sync", HANG)
        with closing(Connection(dying, LONG_TIMEOUT_S)) as http:
            http.send(encode_request("PATCH", "/admin/users/alice", {"is_active": False}, cluster.admin))
            eventually(is_disabled, "the account does not change")
            dying.kill()
        for credential in token, key:
            await_verdict([one, two], credential, False)
        cluster.change(two, "PATCH", "/admin/users/alice", {"is_active": False})
        cluster.append(two, topic, "later")
        assert next_entry(stream) is None
        cluster.change(two, "PATCH", "/admin/users/alice", {"is_active": True})
        await_verdict([one, two], key, True)
        assert [is_accepted(node, token) for node in (one, two)] == [False, False]
