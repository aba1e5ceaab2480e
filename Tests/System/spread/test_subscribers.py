"""Subscribers on nodes that do not hold their keys.

Four nodes with two copies and different numbers of shards serve all tests.
`-m manual -s` prints how long a push takes from a holder to another holder, and to a node without the key.
"""

import itertools
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.node import binary
from harness.resp import Redis, Refusal
from harness.spread import Spread
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

KEYS = [f"k{number}" for number in range(24)]
alice, bob = make_token("alice"), make_token("bob")


class Cluster(Spread):
    def __init__(self, folder):
        self.connections = {}
        super().__init__(binary(), folder, 4, "--ttl", "3000", env={"JWT_SECRET": SIGNING_KEY})

    def add(self, *options):
        self.shards = [2, 2, 3, 1][len(self.nodes) % 4]
        return super().add(*options)

    def write(self, method, table, key, value=None, token=alice, verb="key"):
        """Writes at the key's first living holder."""
        node = next(node for node in self.holders(key, table) if node.is_running)
        if node not in self.connections:
            self.connections[node] = Connection(node)
        answer = self.connections[node].request(
            method, f"/{table}/{verb}/{key}", None if value is None else {"value": value}, token
        )
        assert answer.status // 100 == 2, key

    def put(self, table, key, value, token=alice):
        self.write("PUT", table, key, value, token)

    def fill(self, table, values, token=alice):
        """Returns when all holders have the records."""
        for key, value in values.items():
            self.put(table, key, value, token)
        for key in values:
            for node in self.holders(key, table):
                until(
                    lambda: node.request("GET", f"/{table}/key/{key}", None, self.token).status == 200,
                    "a holder lacks a record",
                )

    def rules(self, table, **rules):
        assert self.nodes[0].request("PUT", f"/{table}", rules, self.token).status == 200
        for node in self.living:
            until(lambda: node.request("GET", f"/{table}/keys").status == 401, "a node lacks the rule")

    def stranger(self, key, table):
        return self.non_holders(key, table)[0]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with Cluster(str(tmp_path_factory.mktemp("listeners"))) as started:
        yield started


@pytest.fixture
def cluster(shared_cluster):
    """Each test writes over connections of its own."""
    shared_cluster.connections = {}
    return shared_cluster


def change(stream):
    event = stream.event()
    value = event.get("value")
    return event["event"], event.get("key"), value.get("value") if isinstance(value, dict) else value


def changes(stream, count):
    return sorted(change(stream) for _ in range(count))


def updates(keys, value):
    return sorted(("Updated", key, value) for key in keys)


class Mirror(threading.Thread):
    """Keeps a copy of a table whose values count up, and notes each one that is out of turn."""

    def __init__(self, node, path):
        super().__init__(daemon=True)
        self.stream, self.values, self.resets, self.faults = Stream(node, path), {}, 0, []
        self.start()

    def run(self):
        has_lagged = False
        with suppress(AssertionError, OSError, TypeError):
            while True:
                name, key, value = change(self.stream)
                if name == "reset":
                    self.values, self.resets = {}, self.resets + 1
                elif name == "Updated":
                    value = value[0] if isinstance(value, list) else value
                    step = value - self.values.get(key, value - 1)
                    if step < 1 or step > 1 and not has_lagged:
                        self.faults.append((key, self.values[key], value))
                    self.values[key] = value
                elif name == "lagged":
                    has_lagged = True

    def ends_at(self, truth):
        until(lambda: self.values == truth, "a listener does not end at the true state", None, 30)
        assert self.faults == []


@pytest.mark.all
def test_every_node_tells_the_state_of_a_key_and_then_its_changes(cluster):
    cluster.fill("one", {"k": 1})
    streams = [Stream(node, "/one/subscribe/k") for node in cluster.nodes for _ in range(2)]
    sockets = [Socket(node) for node in cluster.nodes]
    assert [socket("subscribe", table="one", key="k") for socket in sockets] == [200] * 4
    assert {change(one) for one in streams + sockets} == {("Updated", "k", 1)}
    for node in cluster.nodes:
        assert node.request("GET", "/one/subscribers/k").json == {"count": 12}
    cluster.put("one", "k", 2)
    cluster.write("DELETE", "one", "k")
    cluster.put("one", "k", 3)
    for one in streams + sockets:
        assert [change(one) for _ in range(3)] == [("Updated", "k", 2), ("Deleted", "k", None), ("Updated", "k", 3)]


@pytest.mark.all
def test_a_table_of_many_pages_is_listed_once_while_it_changes(cluster):
    padded = [key + "x" * 900 + str(number) for key in KEYS for number in range(12)]
    truth = dict.fromkeys(padded, 0)
    cluster.fill("pages", truth)
    mirrors = []
    for index, key in enumerate(padded * 2):
        if index % 100 == 0:
            mirrors.append(Mirror(cluster.nodes[len(mirrors) % 4], "/pages/subscribe"))
        truth[key] += 1
        cluster.put("pages", key, truth[key])
    for mirror in mirrors:
        mirror.ends_at(truth)
    assert [mirror.resets for mirror in mirrors] == [0] * len(mirrors)


@pytest.mark.all
def test_a_subscriber_may_come_before_the_table_and_may_name_a_hash_tag(cluster):
    tagged = [Stream(node, "/subscribe?topic=later/%7Broom%7D*") for node in cluster.nodes]
    whole = [Stream(node, "/later/subscribe") for node in cluster.nodes]
    for key in [*KEYS, "{room}1"]:
        cluster.put("later", key, 1)
    assert {change(stream) for stream in tagged} == {("Updated", "{room}1", 1)}
    for stream in whole:
        assert changes(stream, len(KEYS) + 1) == updates([*KEYS, "{room}1"], 1)


@pytest.mark.all
def test_a_subscriber_without_initial_records_misses_no_write_after_the_head(cluster):
    cluster.fill("now", dict.fromkeys(KEYS, 1))
    for key in KEYS:
        stream = Stream(cluster.stranger(key, "now"), f"/now/subscribe/{key}?initial=false")
        cluster.put("now", key, 2)
        assert change(stream) == ("Updated", key, 2)
        stream.close()


@pytest.mark.all
def test_a_subscriber_that_reconnects_gets_what_it_missed(cluster):
    cluster.fill("again", dict.fromkeys(KEYS, 1))
    node = cluster.stranger("k0", "again")
    streams = {path: Stream(node, path) for path in ("/again/subscribe/k0", "/again/subscribe")}
    for stream, count in zip(streams.values(), (1, len(KEYS))):
        changes(stream, count)
    cluster.put("again", "k0", 2)
    for stream in streams.values():
        assert change(stream) == ("Updated", "k0", 2)
        stream.close()
    cluster.put("again", "k0", 3)
    cluster.put("again", "k0", 4)
    for path, stream in streams.items():
        again = Stream(node, path, headers=[f"Last-Event-ID: {stream.id}"])
        assert [change(again), change(again)] == [("Updated", "k0", 3), ("Updated", "k0", 4)]


@pytest.mark.all
def test_long_values_and_a_reader_that_falls_behind_end_at_the_newest_state(cluster):
    cluster.fill("long", {"k": "a" * 900_000})
    streams = [Stream(cluster.stranger("k", "long"), path) for path in ("/long/subscribe/k", "/long/subscribe")]
    assert [change(stream)[2] == "a" * 900_000 for stream in streams] == [True, True]
    for number in range(60):
        cluster.put("long", "k", f"{number:03}" * 10_000)
    for stream in streams:
        while change(stream)[2] != "059" * 10_000:
            pass


@pytest.mark.all
def test_a_log_is_followed_from_any_offset_on_any_node(cluster):
    entries = [*range(40), "x" * 50_000, *(f"{number}" * 500 for number in range(100))]
    for entry in entries:
        cluster.write("POST", "logs", "k", entry, verb="append")
    node = cluster.stranger("k", "logs")
    whole, tail, prefix = (Stream(node, "/logs/subscribe" + rest) for rest in ("/k?from=start", "/k?from=-2", ""))
    for stream, expected in (whole, entries), (tail, entries[-2:]):
        assert [change(stream)[2] for _ in expected] == expected
        assert stream.next() == ("following", "k")
    assert prefix.next() == ("Updated", "k")
    for entry in "short", "y" * 5000:
        cluster.write("POST", "logs", "k", entry, verb="append")
        assert {change(stream) for stream in (whole, tail, prefix)} == {("Appended", "k", entry)}
    cluster.write("POST", "logs", "k", "missed", verb="append")
    for other in cluster.nodes:
        again = Stream(other, "/logs/subscribe/k", headers=[f"Last-Event-ID: {whole.id}"])
        assert sorted([change(again), change(again)]) == [("Appended", "k", "missed"), ("following", "k", None)]


@pytest.mark.all
def test_an_expiry_and_a_strong_write_are_delivered_once(cluster):
    assert cluster.nodes[0].request("PUT", "/strong", {"consistency": "strong"}, cluster.token).status == 200
    for table in "strong", "brief":
        streams = [Stream(node, f"/{table}/subscribe/k") for node in cluster.nodes]
        assert (
            cluster.holders("k", table)[0].request("PUT", f"/{table}/key/k?ttl=2s", {"value": 1}, alice).status == 201
        )
        assert {(change(stream), change(stream)[0]) for stream in streams} == {(("Updated", "k", 1), "Expired")}
        tab = Stream(cluster.stranger("k", table), f"/subscribe?hold={table}/k&linger=1ms", alice)
        assert {change(stream) for stream in streams} == {("Updated", "k", True)}
        tab.close()
        assert {change(stream)[0] for stream in streams} == {"Expired"}


@pytest.mark.all
def test_a_node_that_stalls_during_a_burst_ends_at_the_true_state(cluster):
    node, holder = cluster.stranger("k", "burst"), cluster.holders("k", "burst")[0]
    truth = {f"{{k}}{number}": 0 for number in range(10)}
    cluster.fill("burst", truth)
    mirror, writer = Mirror(node, "/burst/subscribe"), Connection(holder)
    mirror.ends_at(truth)
    node.freeze()
    try:
        for value in range(1, 400):
            writer.send(
                b"".join(
                    encode_request("PUT", f"/burst/key/{key}", {"value": [value, "x" * 3000]}, alice) for key in truth
                )
            )
            assert {writer.read().status for _ in truth} == {201}
    finally:
        node.process.send_signal(signal.SIGCONT)
    mirror.ends_at(dict.fromkeys(truth, 399))
    assert mirror.resets > 0
    node.wait_ready()
    cluster.await_stable()


@pytest.mark.all
def test_nobody_learns_of_a_record_that_the_rules_hide(cluster):
    cluster.rules("own", read="owner")
    mine, theirs = KEYS[::2], KEYS[1::2]
    cluster.fill("own", dict.fromkeys(mine, 1))
    cluster.fill("own", dict.fromkeys(theirs, 1), bob)
    streams = [
        (Stream(node, "/own/subscribe", token), keys)
        for node in cluster.nodes
        for token, keys in ((alice, mine), (bob, theirs))
    ]
    for stream, keys in streams:
        assert changes(stream, len(keys)) == updates(keys, 1)
    for key in KEYS:
        cluster.put("own", key, 2, alice if key in mine else bob)
    for stream, keys in streams:
        assert changes(stream, len(keys)) == updates(keys, 2)
    for node in cluster.nodes:
        Stream(node, "/own/subscribe", status=401)
        Stream(node, "/own/subscribe/k0", bob, status=403)
        assert Socket(node, bob, "/own/subscribe/k0").receive() == 1008

    cluster.rules("lists", read="granted")
    cluster.fill("lists", dict.fromkeys(KEYS, 1))
    named = [key for key in KEYS if key.startswith("k1")]
    streams = [Stream(node, "/lists/subscribe", make_token("carol", read=["lists/k1*"])) for node in cluster.nodes]
    for value in 1, 2:
        for stream in streams:
            assert changes(stream, len(named)) == updates(named, value)
        for key in KEYS:
            cluster.put("lists", key, value + 1)


@pytest.mark.all
def test_a_new_rule_holds_for_a_stream_that_is_open(cluster):
    cluster.fill("closing", {"k": 1})
    cluster.fill("closing", {"{k}bob": 1}, bob)
    node = cluster.stranger("k", "closing")
    anonymous, signed = Stream(node, "/closing/subscribe/k"), Stream(node, "/closing/subscribe", bob)
    assert (change(anonymous), len(changes(signed, 2))) == (("Updated", "k", 1), 2)
    owner, other = (Stream(node, "/closing/subscribe/k", token) for token in (alice, bob))
    assert [change(owner), change(other)] == [("Updated", "k", 1)] * 2
    cluster.rules("closing", read="owner")
    assert other.message() is None
    cluster.put("closing", "k", 2)
    assert change(owner) == ("Updated", "k", 2)
    cluster.put("closing", "{k}bob", 2, bob)
    assert (anonymous.message(), change(signed)) == (None, ("Updated", "{k}bob", 2))


@pytest.mark.all
def test_a_message_right_after_the_head_reaches_a_stream_on_any_node(cluster):
    for number, node in enumerate(cluster.nodes * 5):
        stream = Stream(node, f"/early/subscribe?prefix={number}-")
        assert node.request("POST", f"/early/publish/{number}-k", {"value": 1}, alice).status == 202
        assert change(stream) == ("Published", f"{number}-k", 1)
        stream.close()


@pytest.mark.all
def test_a_private_space_is_delivered_only_to_its_user(cluster):
    node = cluster.nodes[0]
    tokens = [Connection(node).token(name, "a long password") for name in ("dora", "emil")]
    streams = [[Stream(other, "/v1/subscribe", token) for other in cluster.nodes] for token in tokens]
    for value, token in enumerate(tokens):
        for key in KEYS:
            assert node.request("PUT", f"/v1/kv/{key}", str(value).encode(), token).status // 100 == 2
    for value, own in enumerate(streams):
        for stream in own:
            assert changes(stream, len(KEYS)) == updates(KEYS, str(value))


@pytest.mark.all
def test_a_message_reaches_each_subscriber_once_and_only_from_a_writer_of_the_key(cluster):
    password = "a long password"
    owner, other = (Connection(cluster.nodes[0]).token(name, password) for name in ("fay", "gil"))
    for node in cluster.nodes:
        until(lambda: node.request("GET", "/v1/kv", None, other).status == 200, "a node lacks an account")
    cluster.fill("chat", {"k": 1}, owner)
    streams = [Stream(node, "/chat/subscribe/k") for node in cluster.nodes]
    readers = [node.connect() for node in cluster.nodes for _ in range(2)]
    for reader, arguments in zip(readers, itertools.cycle([("SUBSCRIBE", "__topic__:chat/k"), ("SSUBSCRIBE", "room")])):
        reader(*arguments)
    assert {change(stream) for stream in streams} == {("Updated", "k", 1)}
    for node in cluster.nodes:
        assert node.request("POST", "/chat/publish/k", {"value": 0}, bob).status == 401
        writer, intruder = Redis(node), Redis(node)
        assert [writer("AUTH", "fay", password), intruder("AUTH", "gil", password)] == ["OK", "OK"]
        with pytest.raises(Refusal):
            intruder("PUBLISH", "__topic__:chat/k", "0")
        assert node.request("POST", "/chat/publish/k", {"value": node.port}, owner).status == 202
        node.redis("SPUBLISH", "room", node.port)
        assert {change(stream) for stream in streams} == {("Published", "k", node.port)}
        assert {int(reader.reply()[2]) for reader in readers} == {node.port}
        writer("PUBLISH", "__topic__:chat/k", "text")
        assert {change(stream) for stream in streams} == {("Published", "k", "text")}
        assert {reader.reply()[2] for reader in readers[::2]} == {"text"}
    cluster.put("chat", "k", 2, owner)
    assert {change(stream) for stream in streams} == {("Updated", "k", 2)}


@pytest.mark.all
def test_a_key_is_held_from_a_node_that_lacks_it(cluster):
    node, holder = cluster.stranger("alice", "online"), cluster.holders("alice", "online")[0]
    watchers = [Stream(one, "/online/subscribe/alice") for one in cluster.nodes]
    tab = Stream(node, "/subscribe?hold=online/alice&linger=1ms", alice)
    assert holder.request("GET", "/online/key/alice").status == 200
    assert {change(watcher) for watcher in watchers} == {("Updated", "alice", True)}
    Stream(node, "/subscribe?hold=online/alice", bob, status=401)
    assert holder.request("PUT", "/online/key/alice?ttl=1s", {"value": "away"}, alice).status == 201
    time.sleep(3)
    assert holder.request("GET", "/online/key/alice").status == 200
    tab.close()
    for watcher in watchers:
        while (event := change(watcher))[0] == "Updated":
            assert event[2] == "away"
        assert event[0] == "Expired"


@pytest.mark.manual
def test_time_pushes(cluster):
    source, holder = cluster.holders("k", "timed")
    cluster.fill("timed", {"k": 0})
    for name, node in ("another holder", holder), ("a node without the key", cluster.stranger("k", "timed")):
        stream, writer, times = Stream(node, "/timed/subscribe/k"), Connection(source), []
        change(stream)
        for value in range(2000):
            start = time.perf_counter()
            writer.send(encode_request("PUT", "/timed/key/k", {"value": value}, alice))
            stream.message()
            times.append((time.perf_counter() - start) * 1000)
            writer.read()
            time.sleep(0.002)
        stream.close()
        print(f"to {name}: p50 {statistics.median(times):.3f} ms, p99 {statistics.quantiles(times, n=100)[98]:.3f} ms")


def under_load(cluster, table, event):
    """Returns a subscriber of the table on each node, after `event` has run beside writes."""
    truth = dict.fromkeys(KEYS, 0)
    cluster.fill(table, truth)
    mirrors = {node: Mirror(node, f"/{table}/subscribe") for node in cluster.living}
    for mirror in mirrors.values():
        mirror.ends_at(truth)
    writer = Connection(cluster.nodes[0], 30)
    with ThreadPoolExecutor(1) as pool:
        happening = pool.submit(event)
        for key in itertools.cycle(KEYS):
            while writer.request("PUT", f"/{table}/key/{key}", {"value": truth[key] + 1}, alice).status == 503:
                time.sleep(0.05)
            truth[key] += 1
            if key == KEYS[-1] and happening.done():
                break
            time.sleep(0.01)
        happening.result()
    return mirrors, truth


@pytest.mark.all
def test_subscribers_and_held_keys_follow_their_groups_to_a_new_node(cluster):
    cluster.nodes[1].redis("SET", "plain", 1)
    plain, tab = Stream(cluster.nodes[1], "/default/subscribe/plain", cluster.token), Socket(cluster.nodes[1], alice)
    assert [tab("hold", table="here", key=key, linger="1ms") for key in KEYS[:16]] == [200] * 16
    assert change(plain)[0] == "Updated"
    mirrors, truth = under_load(cluster, "join", lambda: (cluster.add(), cluster.await_stable()))
    for mirror in mirrors.values():
        # Writes that reach a holder on two ways may overtake each other, and the older one is no change there.
        mirror.faults = [(key, last, value) for key, last, value in mirror.faults if value <= last]
        mirror.ends_at(truth)
        assert mirror.resets > 0
    cluster.nodes[1].redis("SET", "plain", 2)
    assert change(plain)[0] == "Updated"
    watcher = Stream(cluster.nodes[-1], "/here/subscribe")
    assert changes(watcher, 16) == updates(KEYS[:16], True)
    tab.close()
    assert sorted(watcher.next() for _ in range(16)) == sorted(("Expired", key) for key in KEYS[:16])


@pytest.mark.all
def test_subscribers_go_on_at_another_holder_when_theirs_dies_and_are_told_when_none_is_left(cluster):
    first, second = cluster.holders("k", "death")
    node = cluster.stranger("k", "death")
    cluster.fill("death", {"k": 1})
    # The log has its own table, so that `death` stays eventual.
    log_key = next(key for key in map(str, itertools.count()) if cluster.holders(key, "diary") == [first, second])
    log_path = f"/diary/subscribe/{log_key}?from=start"
    cluster.write("POST", "diary", log_key, 1, verb="append")
    other = next(
        key for key in KEYS if first not in cluster.holders(key, "death") and node not in cluster.holders(key, "death")
    )
    cluster.fill("death", {other: 1})
    stream, calm, log = (Stream(node, path) for path in ("/death/subscribe/k", f"/death/subscribe/{other}", log_path))
    assert [change(stream), change(calm)] == [("Updated", "k", 1), ("Updated", other, 1)]
    assert [change(log)[2], log.next()[0]] == [1, "following"]
    assert change(Stream(second, log_path))[2] == 1
    first.kill()
    assert [change(stream), change(stream)] == [("reset", None, None), ("Updated", "k", 1)]
    cluster.put("death", "k", 2)
    cluster.put("death", other, 2)
    assert [change(stream), change(calm)] == [("Updated", "k", 2), ("Updated", other, 2)]
    second.kill()
    assert [change(stream)[0], change(stream)[0], stream.message()] == ["reset", "bye", None]
