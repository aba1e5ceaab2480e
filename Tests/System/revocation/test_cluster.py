"""Requests wait for other nodes while their credential is revoked."""

import signal

import pytest

from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.node import binary
from harness.spread import Spread
from revocation import table, users, waits
from revocation.trial import check

OPTIONS = "--scripts", "everyone", "--push-contact", "mailto:ops@example.org"
# HTTP/2 differs only in how a request arrives, which the tests of one node cover.
ROWS = table.ROUTE_ROWS + table.OTHER_PROTOCOLS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Each node has all keys. The table `default` is eventual, and the others are strong."""
    with Spread(binary(), str(tmp_path_factory.mktemp("cluster")), 3, *OPTIONS, replicas=None) as started:
        for name in "notes", "inbox":
            users.call(started.nodes[0], started.token, "PUT", "/" + name, {"consistency": "strong"})
        yield started


def test_a_request_that_waits_for_the_write_lease_ends_with_its_credential(cluster):
    leader, other, _ = cluster.nodes
    admin = users.Admin(leader)
    check(ROWS, users.Ban, leader, admin, lambda: waits.WriteLease(cluster, admin, leader, other))


@pytest.mark.parametrize("kind", [users.Ban, users.DeletedAdminKey])
def test_a_request_that_waits_for_a_majority_ends_with_its_credential(kind, cluster):
    first, _, late = cluster.nodes
    admin = users.Admin(first)
    check(ROWS, kind, first, admin, lambda: waits.Majority(cluster, admin, late))


def test_a_forwarded_request_ends_with_its_credential(home):
    with Spread(binary(), home, 3, *OPTIONS, replicas=2) as spread:
        admin = users.Admin(spread.nodes[0])
        new_wait = lambda: waits.ForwardedKey(spread, admin, "notes")
        check(ROWS, users.Ban, new_wait().replica, admin, new_wait)


def test_a_replica_that_has_restarted_refuses_what_a_lagging_node_forwards(home):
    """The replica has the deletion of the key on its disk, but no longer knows whose key that was."""
    with Spread(binary(), home, 3, *OPTIONS, replicas=2) as spread:
        admin = users.Admin(spread.nodes[0]).token
        users.call(spread.nodes[0], admin, "PUT", "/inbox", {"spread": True})
        replicas, [late] = spread.holders("k", "inbox"), spread.non_holders("k", "inbox")
        key = users.call(late, admin, "POST", "/apikeys", {"name": "reader", "scopes": ["read"]}).json
        users.call(late, admin, "POST", "/inbox/append/k", {"value": "public"})
        paths = ["/inbox/log/k?offset=-1", "/inbox/entries/k"] * 4
        connections = [Connection(late, LONG_TIMEOUT_S) for _ in paths]
        for connection, path in zip(connections, paths, strict=True):
            assert b"public" in connection.expect(200, "GET", path, token=key["key"]).body
        late.freeze()
        users.call(replicas[0], admin, "DELETE", f"/apikeys/{key['id']}")
        users.call(replicas[0], admin, "POST", "/inbox/append/k", {"value": "secret"})
        for replica in replicas:
            replica.kill()
            replica.start().wait_ready()
        for connection, path in zip(connections, paths, strict=True):
            connection.send(encode_request("GET", path, token=key["key"]))
        late.signal(signal.SIGCONT)
        for connection in connections:
            assert b"secret" not in connection.read().body
            connection.close()
