"""What other requests and clients meet at the moment when a table becomes ordered."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from cluster.ordered import Cluster
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S, eventually, log_in
from harness.pauses import Writers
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


def test_a_write_that_is_drafted_again_stays_before_the_first_append(cluster):
    """The appends of another node make this one draft its requests several times."""
    with Writers(cluster.nodes[1:], lambda node, name: cluster.append(node, "noise/log", name), interval_s=0):
        for number in range(20):
            redis = cluster.redis(cluster.nodes[0], f"again{number}")
            redis.pipeline(("XTRIM", "k", "MAXLEN", 0), ("XADD", "k", "*", "a", 1))
            assert redis("XLEN", "k") == 1


def test_a_transaction_replaces_a_value_by_the_first_log(cluster):
    redis = cluster.redis(cluster.nodes[0], "replaced")
    redis("SET", "k", 1)
    redis.pipeline(("MULTI",), ("DEL", "k"), ("XADD", "k", "*", "a", 1), ("EXEC",))
    assert redis("XLEN", "k") == 1


@pytest.mark.parametrize("keys", ["a", "abcdef"], ids=["one shard", "several shards"])
def test_a_blocked_client_is_told_that_nobody_will_serve_it(cluster, keys):
    node, table = cluster.nodes[0], f"blocked-{keys}"
    worker, observer = cluster.redis(node, table), cluster.redis(node, table)
    worker.send_only(("BLPOP", *keys, 0))
    eventually(lambda: "blocked_clients:1" in str(observer("INFO", "clients")), "the client does not block")
    cluster.append(node, f"{table}/log", 1)
    with pytest.raises(Refusal, match="strong and ordered tables"):
        worker.reply()


def test_a_node_that_is_not_ready_does_not_tell_a_stranger_which_keys_exist(cluster):
    node = cluster.nodes[2]
    cluster.set_rules("private", read="admin", write="admin")
    cluster.put(cluster.nodes[0], "private/there", 1)
    cluster.await_value("private/there", 1)
    stranger = log_in(node, "stranger")
    with cluster.cut_off(node):
        eventually(lambda: cluster.try_delete(node, "private/absent") == 503, "the node stays ready")
        statuses = [node.request("DELETE", f"/private/key/{key}", None, stranger).status for key in ("there", "absent")]
        assert statuses == [403, 403]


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
