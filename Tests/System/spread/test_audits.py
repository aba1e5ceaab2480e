"""The audit, and what operators see of the map.

The gate runs one join under load. The tests on six nodes print their metrics, which `-s` shows.
Four or more nodes under load need both processors, so those tests run alone.
"""

import itertools
import json
import os
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.node import binary
from harness.spread import LONG_TIMEOUT_S, Spread
from harness.subscribers import Stream


def pipeline(node, requests):
    answers = []
    with closing(Connection(node)) as link:
        for start in range(0, len(requests), 50):
            link.send(b"".join(requests[start : start + 50]))
            answers += [link.read() for _ in requests[start : start + 50]]
    return answers


def put_all(cluster, node, table, values):
    answers = pipeline(
        node,
        [
            encode_request("PUT", f"/{table}/key/{key}", {"value": value}, cluster.token)
            for key, value in values.items()
        ],
    )
    assert [answer for answer in answers if answer.status > 201] == []


def get_all(cluster, node, table, keys):
    answers = pipeline(node, [encode_request("GET", f"/{table}/key/{key}", token=cluster.token) for key in keys])
    return {key: answer.json["value"] if answer.status == 200 else answer.status for key, answer in zip(keys, answers)}


class Subscriber(threading.Thread):
    """Keeps the state of a table as its event stream tells it."""

    def __init__(self, cluster, node, path):
        super().__init__(daemon=True)
        self.link, self.state, self.received = (
            Stream(node, path, cluster.token, timeout=None),
            {},
            threading.Semaphore(0),
        )
        self.start()

    def run(self):
        with suppress(OSError):
            for fields in self.link.blocks:
                if "data" in fields:
                    self.take(fields.get("event"), json.loads(fields["data"]))

    def take(self, name, event):
        if name == "reset":
            self.state = {}
        elif event.get("value"):
            self.state[event["key"]] = event["value"]["value"]
            self.received_at = time.perf_counter()
            self.received.release()


def key_count(node):
    return node.request("GET", "/stats").json["total_keys"]


@contextmanager
def under_load(cluster, nodes, count):
    """Each of these nodes has a writer and a subscriber. No request may fail, and every node and every subscriber must
    end with the last values. Yields a list that gets the seconds of each write."""
    values, stop, times = {f"k{key}": 0 for key in range(count)}, threading.Event(), []
    put_all(cluster, nodes[0], "shop", values)
    until(lambda: all(get_all(cluster, node, "shop", values) == values for node in nodes), "the writes do not arrive")
    subscribers = [Subscriber(cluster, node, "/shop/subscribe") for node in nodes]

    def write(number):
        with closing(Connection(nodes[number], LONG_TIMEOUT_S)) as link:
            for key in itertools.takewhile(
                lambda _: not stop.is_set(), itertools.cycle(list(values)[number :: len(nodes)])
            ):
                values[key] += 1
                start = time.monotonic()
                link.expect(201, "PUT", f"/shop/key/{key}", {"value": values[key]}, cluster.token)
                times.append(time.monotonic() - start)
                assert link.expect(200, "GET", f"/shop/key/{key}", token=cluster.token).json["value"] == values[key], (
                    key
                )
                time.sleep(0.005)

    with ThreadPoolExecutor(len(nodes)) as pool:
        writers = [pool.submit(write, number) for number in range(len(nodes))]
        try:
            yield times
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    for node in cluster.living:
        until(lambda: get_all(cluster, node, "shop", values) == values, "a write is lost", node, LONG_TIMEOUT_S, 0.1)
    until(
        lambda: all(subscriber.state == values for subscriber in subscribers),
        "a listener ends wrong",
        seconds=LONG_TIMEOUT_S,
        pause=0.1,
    )


def audit(node):
    """Returns how many copies differed."""
    before = [node.metric(f"cluster_{name}_total") for name in ("audits", "audit_differences")]
    node.redis("CLUSTER", "AUDIT")
    until(lambda: node.metric("cluster_audits_total") > before[0], "the audit does not end", node, pause=0.1)
    return node.metric("cluster_audit_differences_total") - before[1]


def damage_and_mend(cluster, victim_of):
    values = {str(number): 1000 + number for number in range(300)}
    put_all(cluster, cluster.nodes[0], "audited", values)
    for node in cluster.nodes:
        node.redis("HSET", "hash", node.port, 1)
        node.redis("RPUSH", "list", node.port)
        node.redis("XADD", "stream", "*", "port", node.port)
    until(lambda: get_all(cluster, victim_of("2"), "audited", values) == values, "the writes do not arrive")
    assert audit(cluster.nodes[0]) == 0
    for key, drop, found in [("1", 0, 1000), ("2", 1, 404)]:
        assert victim_of(key).request("GET", f"/_test/damage?n={key}&drop={drop}").status == 200
        until(lambda: get_all(cluster, victim_of(key), "audited", [key]) == {key: found}, "the record is not damaged")
    # An audit compares only what all members have confirmed, which takes some seconds.
    until(
        lambda: (
            audit(cluster.nodes[0]) == 0
            and all(get_all(cluster, node, "audited", values) == values for node in cluster.nodes)
        ),
        "nothing is mended",
        pause=1,
    )
    assert cluster.nodes[0].metric("cluster_audit_differences_total") == 2
    assert cluster.nodes[0].log().count("a copy differs table=audited key=") == 2


@pytest.mark.all
def test_the_audit_mends_a_record_that_changed_on_one_of_three_nodes(home):
    with Spread(binary(), home, 3, "--test-routes", replicas=None) as cluster:
        assert cluster.map["number"] == 0
        damage_and_mend(cluster, lambda key: cluster.nodes[int(key)])


@pytest.mark.all
def test_the_audit_finds_no_difference_in_long_collections(home):
    with Spread(binary(), home, 3, "--test-routes", replicas=None) as cluster:
        # Each node lays out by itself a short collection that one command makes long.
        names = [f"member-{number}" for number in range(8000)]
        pairs = [argument for pair in enumerate(names) for argument in pair]
        for name, first, rest in [
            ("SADD", ["a"], names),
            ("ZADD", [1, "a"], pairs),
            ("HSET", ["a", 1], pairs),
            ("RPUSH", ["a"], names),
        ]:
            cluster.nodes[0].redis(name, name, *first)
            cluster.nodes[0].redis(name, name, *rest)
        # Once the audit finds this later record, it also compares the collections.
        put_all(cluster, cluster.nodes[0], "audited", {"1": 1})
        until(lambda: get_all(cluster, cluster.nodes[1], "audited", ["1"]) == {"1": 1}, "the write does not arrive")
        cluster.nodes[1].request("GET", "/_test/damage?n=1&drop=1")
        assert until(lambda: audit(cluster.nodes[0]), "nothing is found", pause=1) == 1


@pytest.mark.all
def test_with_a_map_the_audit_mends_a_holder_and_operators_see_each_share(home):
    with Spread(binary(), home, 4, "--test-routes", replicas=3) as cluster:
        damage_and_mend(cluster, lambda key: cluster.holders(key, "audited")[0])
        node = cluster.nodes[1]
        assert [node.metric(f"cluster_groups_{name}") for name in ("held", "moving", "short_of_copies")] == [96, 0, 0]
        status = subprocess.run([binary(), "status", node.address], capture_output=True, text=True)
        assert status.stdout.splitlines()[-1] == "spread   3 copies, this node holds 96 of 128 groups, none moving"
        cluster.nodes[3].kill()
        until(lambda: node.metric("cluster_groups_short_of_copies") == 96, "no copy is missed", node, pause=0.1)


@pytest.mark.alone
def test_a_node_joins_under_load_and_then_each_node_has_its_share_and_answers_for_all_keys(home):
    # On a busy machine a slow node must not count as dead.
    with Spread(binary(), home, 3, "--ttl", "10s") as cluster:
        with under_load(cluster, cluster.living, 500):
            cluster.add()
            cluster.await_stable()
        for node in cluster.nodes:
            share = sum(node in cluster.holders(f"k{key}", "shop") for key in range(500))
            until(lambda: key_count(node) == share, f"it should have {share} keys", node, LONG_TIMEOUT_S, 0.1)


@pytest.mark.all
@pytest.mark.alone
def test_every_key_is_read_written_and_subscribed_to_through_every_node(home):
    with Spread(binary(), home, 6, replicas=3) as cluster:
        subscribers = [Subscriber(cluster, node, "/shop/subscribe") for node in cluster.nodes]
        for number, node in enumerate(cluster.nodes):
            values = {f"k{key}": number for key in range(2000)}
            put_all(cluster, node, "shop", values)
            assert get_all(cluster, node, "shop", values) == values
            until(
                lambda: all(subscriber.state == values for subscriber in subscribers),
                "a listener misses a change",
                pause=0.1,
            )
        for node in cluster.nodes:
            until(lambda: get_all(cluster, node, "shop", values) == values, "a write is lost", node, LONG_TIMEOUT_S)
        until(
            lambda: all(900 <= key_count(node) <= 1100 for node in cluster.nodes),
            "a node does not hold its half",
            pause=0.5,
        )
        print("keys:", *map(key_count, cluster.nodes))

        holder, stranger = cluster.holders("k1", "shop")[0], cluster.non_holders("k1", "shop")[0]
        for name, reader in [("at a holder", holder), ("passed on", stranger)]:
            with closing(Connection(reader)) as link:
                times = []
                for _ in range(2000):
                    start = time.perf_counter()
                    link.expect(200, "GET", "/shop/key/k1", token=cluster.token)
                    times.append(time.perf_counter() - start)
            print(f"GET {name}: p50 {statistics.median(times) * 1000:.2f} ms")
        for subscriber in subscribers:
            subscriber.link.socket.shutdown(2)
        # `default` is on every node, so its push takes the way that it takes without a map.
        for name, table in [("that holds the key", "default"), ("that lacks the key", "shop")]:
            subscriber, times = Subscriber(cluster, stranger, f"/{table}/subscribe/k1?initial=false"), []
            time.sleep(0.5)
            with closing(Connection(holder)) as link:
                for number in range(1000):
                    start = time.perf_counter()
                    link.request("PUT", f"/{table}/key/k1", {"value": number}, cluster.token)
                    while subscriber.state.get("k1") != number:
                        assert subscriber.received.acquire(timeout=10)
                    times.append(subscriber.received_at - start)
                    time.sleep(0.002)
            print(f"push to a node {name}: p50 {statistics.median(times) * 1000:.2f} ms")


@pytest.mark.all
@pytest.mark.alone
def test_six_nodes_hold_nearly_twice_what_three_hold(home):
    counts = []
    for size in (3, 6):
        os.mkdir(f"{home}/{size}")
        with Spread(binary(), f"{home}/{size}", size, "--max-memory", "32MiB", replicas=3) as cluster:
            for start in itertools.count(0, 100):
                answers = pipeline(
                    cluster.nodes[start // 100 % size],
                    [
                        encode_request("PUT", f"/shop/key/k{key}", {"value": "x" * 3000}, cluster.token)
                        for key in range(start, start + 100)
                    ],
                )
                if any(answer.status != 201 for answer in answers):
                    assert {answer.status for answer in answers} - {201} == {507}
                    break
            counts.append(start)
    print(f"records until the first refusal: {counts[0]} on three nodes, {counts[1]} on six")
    assert counts[1] >= 1.8 * counts[0]


@pytest.mark.all
@pytest.mark.alone
def test_a_node_receives_under_a_tenth_of_the_bytes_of_groups_that_it_does_not_hold(home):
    with Spread(binary(), home, 6, replicas=3) as cluster:
        node, *others = cluster.nodes
        keys = [key for key in (f"k{number}" for number in range(6000)) if node not in cluster.holders(key, "shop")]
        before = node.received()
        for number, writer in enumerate(others):
            put_all(cluster, writer, "shop", dict.fromkeys(keys[number::5], "x" * 1000))
        until(lambda: sum(map(key_count, others)) == 3 * len(keys), "the writes do not arrive", pause=0.1)
        grown = node.received() - before
        print(f"it received {grown} of {1000 * len(keys)} bytes")
        assert 0 < grown <= 100 * len(keys)


@pytest.mark.all
@pytest.mark.alone
def test_a_join_and_a_forget_under_load_fail_no_request_and_every_subscriber_ends_right(home):
    def assignments():
        return {(group, address) for group, holders in enumerate(cluster.map["groups"]) for address in holders}

    with Spread(binary(), home, 5, replicas=3) as cluster:
        with under_load(cluster, cluster.nodes[:4], 3000) as times:
            before = assignments()
            cluster.add()
            cluster.await_stable()
            joined, before = len(assignments() - before), assignments()
            cluster.nodes[4].drain()
            until(
                lambda: cluster.nodes[0].request("GET", "/stats").json["cluster"]["alive"] == 5,
                "it still counts as alive",
            )
            cluster.nodes[0].redis("CLUSTER", "FORGET", "node5")
            cluster.await_stable()
            forgotten = len(assignments() - before)
        print(
            f"{len(times)} writes, the longest {max(times):.2f} s;",
            f"copies of groups moved: {joined} at the join, {forgotten} at FORGET, of a share of 64",
        )
        assert max(times) <= 3
        assert max(joined, forgotten) <= 1.05 * 64
