"""What a majority has deleted stays deleted, however much happens while a node is away."""

from contextlib import closing

import pytest

from cluster.guards import LARGE_VALUE, Cluster
from cluster.probes import audit, make_key
from harness.file_damage import Backup
from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S, await_replication, eventually, parallel_map
from harness.strong import EVENTUAL

pytestmark = pytest.mark.usefixtures("network")

#: Enough to meet both shards of a node, and under a map each set of replicas.
KEYS = [str(number) for number in range(12)]
#: Tombstones get a quarter of it, so that `forget_deletions` soon pushes them out.
SMALL_MEMORY = "--max-memory", "32MiB"


def forget_deletions(node):
    """More deletions than the nodes can remember."""
    with closing(node.connect()) as redis:
        for start in range(0, 12_000, 500):
            keys = [f"{number:01000}" for number in range(start, start + 500)]
            redis("MSET", *(word for key in keys for word in (key, 1)))
            assert redis("DEL", *keys) == len(keys)


def trim_strong_log(cluster, nodes):
    """After this, a node that is away can only catch up by a copy."""

    def trim_count():
        return sum(node.log().count("strong log trimmed") for node in nodes)

    def append_until_trimmed():
        for _ in range(40):
            cluster.append(nodes[0], "large/log?keep=1", LARGE_VALUE)
        return trim_count() > before

    before = trim_count()
    eventually(append_until_trimmed, "the strong log is not trimmed")


def status_of(cluster, node, path):
    return node.request("GET", path, None, cluster.admin, EVENTUAL).status


def write_agreed_records(cluster, node, strong):
    """Returns their paths. The inboxes have pages."""
    paths = []
    for key in KEYS:
        for _ in range(3):
            cluster.append(node, f"inbox/{key}", "erased" * 500)
        paths += [f"/inbox/key/{key}", f"/inbox/key/value{key}", f"/{strong}/key/{key}"]
        for path in paths[-2:]:
            cluster.change(node, "PUT", path, {"value": "erased"})
    return paths


def check_are_gone(cluster, paths):
    for node in cluster.nodes:
        assert [(node.name, path) for path in paths if status_of(cluster, node, path) != 404] == []


def test_a_node_that_was_away_returns_without_what_was_deleted_meanwhile(home):
    def has_caught_up():
        # The deletion of the API key came before this entry, so the two must never meet.
        assert late.request("GET", "/inbox/entries/later", headers=api_key).status != 200
        return cluster.entries(late, "inbox/later") == [1] and late.request("GET", "/ready").status == 200

    with Cluster(home, *SMALL_MEMORY) as cluster:
        one, two, late = cluster.start().nodes
        strong = cluster.new_table(consistency="strong")
        cluster.change(late, "PUT", "/inbox", {"read": "authenticated"})
        cluster.append(late, "inbox/kept", "kept")
        # The node that is killed writes these, so that it sends them again when it returns.
        paths = [*write_agreed_records(cluster, late, strong), "/hooks/erased"]
        cluster.change(late, "PUT", "/hooks/erased", {"topics": ["quiet/*"], "url": "http://127.0.0.1:9/"})
        key_path, api_key = make_key(late, cluster.admin)
        eventually(lambda: late.request("GET", "/inbox/entries/kept", headers=api_key).status == 200, "no access")
        with cluster.cut_off(late):
            cluster.change(late, "PUT", "/notes/key/plain", {"value": "only here"})
            late.kill()
        # The returning node then can't know what this one has lost, and relays its recent records.
        two.kill()
        two.start().wait_ready()
        for path in [*paths, key_path]:
            cluster.change(one, "DELETE", path)
        cluster.append(one, "inbox/later", 1)
        forget_deletions(one)
        trim_strong_log(cluster, [one, two])
        late.start()
        eventually(has_caught_up, "the node does not catch up")
        for step in lambda: None, lambda: audit(late), lambda: (late.kill(), late.start()):
            step()
            cluster.await_stable()
            check_are_gone(cluster, paths)
            for node in cluster.nodes:
                node.expect(401, "GET", "/inbox/entries/kept", headers=api_key)
                assert cluster.entries(node, "inbox/kept") == ["kept"]
                assert node.expect(200, "GET", "/notes/key/plain", None, cluster.admin).json["value"] == "only here"


def test_a_replica_of_spread_tables_returns_without_what_was_deleted_meanwhile(home):
    def own_key_count():
        return sum(node.request("GET", "/stats").json["total_keys"] for node in cluster.nodes)

    with Cluster(home, *SMALL_MEMORY, "--replicas", "3", size=4) as cluster:
        *others, late = cluster.start().nodes
        strong = cluster.new_table(consistency="strong")
        cluster.await_map()
        kept = {f"inbox/kept{key}": ["kept" * 1000] * 3 for key in KEYS}
        for topic, entries in kept.items():
            for entry in entries:
                cluster.append(late, topic, entry)
        paths = write_agreed_records(cluster, late, strong)
        # Once the horizon has passed a record, a copy names only its key.
        for method, body in ("PUT", {"value": 1}), ("DELETE", None):
            cluster.change(late, method, "/default/key/probe", body)
        eventually(lambda: late.metric("tombstones") == 0, "the horizon does not move")
        with cluster.stopped(late):
            for path in paths:
                cluster.change(others[0], "DELETE", path)
            forget_deletions(others[0])
            trim_strong_log(cluster, others)
        late.wait_ready()
        cluster.await_stable()
        check_are_gone(cluster, paths)
        # Three replicas each, also of the logs `warm/up` and `large/log`.
        assert own_key_count() == 3 * (len(kept) + 2)
        for topic, entries in kept.items():
            assert cluster.entries(late, topic) == entries


@pytest.mark.all
def test_the_only_holder_of_an_acknowledged_entry_keeps_it(home):
    """Two nodes go on without the entry, and don't know of it: one was cut off, and the other gets an older disk."""
    with Cluster(home) as cluster:
        holder, damaged, lagging = cluster.start().nodes
        lagging.cut([holder, damaged])
        damaged.drain()
        older = Backup(damaged.directory, damaged.directory + ".older")
        damaged.start().wait_ready()
        cluster.append(holder, "warm/only", "acknowledged")
        for node in holder, damaged:
            node.kill()
        older.restore()
        lagging.cut([holder, damaged], "del")
        # The holder has followed the lost run, and must not take a later one for it.
        damaged.start().wait_ready()
        damaged.drain()
        damaged.start().wait_ready()
        trim_strong_log(cluster, [lagging, damaged])
        assert cluster.entries(lagging, "warm/only") is None
        holder.start()
        eventually(lambda: "a copy has another history" in holder.log(), "the fork is not noticed")
        eventually(lambda: all("regrouped" in node.log() for node in cluster.nodes), "the nodes do not unite")
        cluster.await_stable()
        for node in cluster.nodes:
            assert cluster.await_entry(node, "warm/only", "acknowledged") == ["acknowledged"]
        # Another copy must not take it for deleted.
        with cluster.stopped(holder):
            trim_strong_log(cluster, [lagging, damaged])
        cluster.await_stable()
        assert cluster.entries(holder, "warm/only") == ["acknowledged"]


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("--max-memory", "64MiB")], ids=["unlimited", "64MiB"])
def test_a_thousand_erased_inboxes_stay_erased_after_a_million_appends(home, options):
    def notify(keys, value):
        reply = cluster.change(one, "POST", "/inbox/append?keep=2", {"keys": keys, "value": value})
        return len(reply.json["offsets"])

    def shown_by(node):
        with closing(Connection(node, LONG_TIMEOUT_S)) as http:
            return sum(http.request("GET", f"/inbox/key/{key}", None, cluster.admin).status != 404 for key in erased)

    erased, busy = [f"erased{number}" for number in range(1000)], [str(number) for number in range(500)]
    with Cluster(home, *options) as cluster:
        one, _, late = cluster.start().nodes
        assert notify(erased, "private") == len(erased)
        await_replication(cluster.nodes)
        eventually(lambda: shown_by(late) == len(erased), "the inboxes do not arrive")
        with cluster.stopped(late):
            for key in erased:
                cluster.change(one, "DELETE", f"/inbox/key/{key}")
            appended = 0
            while appended < 1_000_000:
                count = notify(busy, "x" * 1100)
                assert count > 0
                appended += count
        late.wait_ready()
        cluster.await_stable()
        assert parallel_map(shown_by, cluster.nodes) == [0, 0, 0]
        audit(one)
        cluster.await_stable()
        assert parallel_map(shown_by, cluster.nodes) == [0, 0, 0]
