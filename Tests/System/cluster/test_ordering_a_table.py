"""What other requests and clients meet at the moment when a table becomes ordered."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from cluster.ordered import Cluster
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S, eventually, log_in
from harness.resp import Refusal

pytestmark = pytest.mark.usefixtures("network")


@pytest.fixture(scope="module")
def cluster(network, tmp_path_factory):
    with Cluster(str(tmp_path_factory.mktemp("ordering"))) as cluster:
        for _ in range(3):
            cluster.add()
        cluster.await_stable()
        yield cluster


def try_command(redis, *arguments):
    with suppress(Refusal):
        return redis(*arguments)


def final_status(node, path, token):
    status = node.request("POST", path, {"value": 1}, token).status
    return status != 503 and status


def test_a_node_that_returns_builds_on_the_plain_writes_that_it_has_missed(cluster):
    """It gets the mark and a majority long before it has read the backlog."""
    first, _, away = cluster.nodes
    writer, returning, user = cluster.redis(first, "missed"), cluster.redis(away, "missed"), log_in(away, "user")
    with cluster.cut_off(away):
        for number in range(150):
            cluster.put(first, f"backlog/{number}", "x" * 100_000)
        eventually(lambda: try_command(writer, "SET", "count", 100) == "OK", "the majority takes no write")
        cluster.put(first, "values/key", 1)
        cluster.append(first, "missed/log", 1)
        with ThreadPoolExecutor() as pool:
            count = pool.submit(eventually, lambda: try_command(returning, "INCR", "count"), "INCR is refused")
            status = pool.submit(eventually, lambda: final_status(away, "/values/append/log", user), "only 503")
            away.cut(cluster.nodes[:2], "del")
            try:
                assert (count.result() > 100, status.result()) == (True, 409)
            finally:
                away.cut(cluster.nodes[:2])


def test_a_deletion_by_prefix_does_not_overtake_a_forwarded_write(home):
    with Cluster(home) as cluster:
        for _ in range(4):
            cluster.add()
        cluster.set_rules("spread", consistency="ordered")
        eventually(
            lambda: all(
                "All is well" in node.status() and not node.metric("cluster_groups_moving") for node in cluster.nodes
            ),
            "the groups do not come to rest",
        )
        http = cluster.enter_context(closing(Connection(cluster.nodes[3], LONG_TIMEOUT_S)))
        deleted = []
        for number in range(100):
            put = encode_request("PUT", f"/spread/key/{number}-", {"value": 1}, cluster.admin)
            http.send(put + encode_request("DELETE", f"/spread/keys?prefix={number}-", None, cluster.admin))
            replies = [http.read(), http.read()]
            # An election on a busy machine may refuse one.
            if 503 not in [reply.status for reply in replies]:
                deleted.append(replies[1].json.get("deleted"))
        assert set(deleted) == {1}
