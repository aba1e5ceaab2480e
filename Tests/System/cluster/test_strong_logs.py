"""From three members on, only agreed writes change a log of an ordinary table, whichever way they come."""

import itertools
from contextlib import ExitStack, closing, contextmanager

import pytest

from cluster.probes import await_minority
from harness import until
from harness.http1 import Connection, encode_request
from harness.machine import engine, need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, Redis, await_replication, eventually, log_in, parallel_map
from harness.network import has_network
from harness.node import binary
from harness.pauses import Writers
from harness.producers import read_entries
from harness.resp import Refusal
from harness.subscribers import Socket, Stream

pytestmark = pytest.mark.usefixtures("network")

#: Enough to meet every shard of a node.
KEYS = "abcdef"
RULE = '"logs":"strong"'


class Cluster(ExitStack):
    #: A number gives a member its address, and all tests share one network.
    numbers = itertools.count(1)
    serials = itertools.count(1)

    def __init__(self, home, *options):
        super().__init__()
        self.home = home
        self.command = [binary(), "--engine", engine(), *options]
        self.nodes = []

    def add(self, shards=2):
        node = Member(next(self.numbers), self.command, self.home, has_network(), shards=shards)
        self.callback(node.kill)
        node.start(self.nodes[0] if self.nodes else None).wait_ready()
        if not self.nodes:
            self.admin = log_in(node, "admin", ADMIN)
        self.nodes.append(node)
        return node

    def await_stable(self):
        await_replication(self.nodes)
        for node in self.nodes:
            self.append(node, "warm/up", 0)
            node.wait_ready()

    def try_append(self, node, topic, value, key=None):
        headers = [f"Idempotency-Key: {key}"] if key else []
        return node.request("POST", "/" + topic.replace("/", "/append/"), {"value": value}, self.admin, headers)

    def append(self, node, topic, value):
        """Retries as a backend does, and returns the offset."""
        key = f"retry{next(self.serials)}"
        return eventually(
            lambda: self.try_append(node, topic, value, key).json.get("offset"), f"{node.name} takes no append"
        )

    def entries(self, node, topic):
        return read_entries(node, topic, self.admin)

    def await_entries(self, topic, expected):
        for node in self.nodes:
            eventually(
                lambda: self.entries(node, topic) == expected, f"{topic} on {node.name} is not {expected!r:.200}"
            )

    def set_rule(self, table, rule, through=0):
        eventually(
            lambda: self.nodes[through].request("PUT", "/" + table, {"logs": rule}, self.admin).status == 200,
            "the rule is refused",
        )

    def redis(self, node, table):
        redis = self.enter_context(closing(Redis(node)))
        redis("SELECT", table)
        return redis

    @contextmanager
    def cut_off(self, node):
        need(has_network(), "network namespaces")
        others = [other for other in self.nodes if other is not node]
        node.cut(others)
        try:
            await_minority(node)
            yield
        finally:
            node.cut(others, "del")
        self.await_stable()

    @contextmanager
    def appending(self, topic, nodes):
        """The nodes append to one log meanwhile. Afterwards every node must have each acknowledged entry once."""
        with Writers(nodes, lambda node, name: self.append(node, topic, name), interval_s=0) as writers:
            writers.await_more()
            yield writers
            writers.await_more()
        self.append(nodes[0], topic, "end")
        found = self.entries(nodes[0], topic)
        assert sorted(writers.acknowledged - set(found)) == []
        assert len(found) == len(set(found))
        self.await_entries(topic, found)


@contextmanager
def three_nodes(home):
    with Cluster(home, "--test-routes", "--quota-bytes", "2MiB") as cluster:
        for shards in [2, 1, 3]:
            cluster.add(shards)
        cluster.await_stable()
        yield cluster


@pytest.fixture(scope="module")
def cluster(network, tmp_path_factory):
    with three_nodes(str(tmp_path_factory.mktemp("strong-logs"))) as cluster:
        yield cluster


def refusal(redis, *arguments):
    try:
        reply = redis(*arguments)
    except Refusal as error:
        return str(error)
    raise AssertionError(f"{arguments} was answered {reply}")


def names_the_rule(redis, *arguments):
    if RULE not in (error := refusal(redis, *arguments)):
        raise AssertionError(f"{arguments} was refused with: {error}")


def test_only_the_databases_of_redis_begin_with_eventual_logs(cluster):
    node = cluster.nodes[0]
    for table, rule in [("default", "eventual"), ("db15", "eventual"), ("db16", "strong"), ("inbox", "strong")]:
        assert node.expect(200, "PUT", "/" + table, {}, cluster.admin).json["logs"] == rule
    node.expect(400, "PUT", "/inbox", {"logs": "fast"}, cluster.admin)


def test_a_retry_on_another_node_gets_the_first_answer(cluster):
    for topic in ["inbox/retried", "default/retried"]:
        answers = [cluster.try_append(node, topic, 1, "k") for node in cluster.nodes]
        assert [answer.headers.get("idempotent-replayed") for answer in answers] == [None, "true", "true"]
        assert {(answer.status, answer.body) for answer in answers} == {(201, answers[0].body)}
        assert cluster.try_append(cluster.nodes[1], topic, 2, "k").status == 409
        cluster.await_entries(topic, [1])


def test_pipelines_that_mix_logs_and_plain_writes_keep_their_order(cluster):
    node = cluster.nodes[2]
    redis = cluster.redis(node, "ordered")
    steps = [
        ("POST", "append", 201),
        ("POST", "append", 201),
        ("GET", "key", 200),
        ("DELETE", "key", 200),
        ("GET", "key", 404),
        ("POST", "append", 201),
        ("PUT", "key", 201),
        ("POST", "append", 409),
        ("DELETE", "key", 200),
        ("GET", "key", 404),
    ]
    with closing(Connection(node, LONG_TIMEOUT_S)) as http, closing(Socket(node, cluster.admin)) as socket:
        for key in KEYS:
            http.send(
                b"".join(
                    encode_request(
                        method, f"/ordered/{route}/{key}", {"value": 1} if method[0] == "P" else None, cluster.admin
                    )
                    for method, route, _ in steps
                )
            )
            assert [http.read().status for _ in steps] == [status for *_, status in steps]
            operations = [{"op": "append", "value": 1}, {"op": "delete"}, {"op": "get"}]
            replies = socket.pipeline(*[{"table": "ordered", "key": key, **one} for one in operations])
            assert [reply["status"] for reply in replies] == [201, 200, 404]
            replies = redis.pipeline(
                ("XADD", key, "1-1", "n", 1),
                ("XADD", key, "1-2", "n", 2),
                ("XLEN", key),
                ("EXPIREAT", key, 4_000_000_000),
                ("EXPIRETIME", key),
                ("DEL", key),
                ("EXISTS", key),
                ("XADD", key, "1-1", "n", 1),
                ("SET", key, "plain"),
                ("GET", key),
            )
            assert replies == ["1-1", "1-2", 2, 1, 4_000_000_000, 1, 0, "1-1", "OK", "plain"]


def test_an_append_does_not_overtake_a_delete_that_waits_on_a_busy_shard(cluster):
    def compute(*_):
        return node.request("GET", "/_test/compute?ms=10", None, cluster.admin).status == 200

    node = cluster.nodes[2]
    redis = cluster.redis(node, "busy")
    # The admin's other requests use up its turns on the shards.
    with closing(Connection(node, LONG_TIMEOUT_S)) as http, Writers(range(3), compute, interval_s=0):
        for key in KEYS * 3:
            cluster.append(node, f"busy/{key}", "old")
            http.send(
                encode_request("DELETE", f"/busy/key/{key}", None, cluster.admin)
                + encode_request("POST", f"/busy/append/{key}", {"value": "new"}, cluster.admin)
            )
            assert [http.read().status, http.read().status] == [200, 201]
            assert cluster.entries(node, f"busy/{key}") == ["new"]
            assert redis.pipeline(("DEL", key), ("XADD", key, "*", "data", 1), ("XLEN", key))[-1] == 1
            redis("DEL", key)


def test_refused_appends_to_a_counter_lose_none_of_its_increments(cluster):
    def count(node):
        redis = cluster.redis(node, "counters")
        return [redis("INCR", "n") for _ in range(100)]

    cluster.redis(cluster.nodes[0], "counters")("SET", "n", 0)
    await_replication(cluster.nodes)
    with Writers(cluster.nodes, lambda node, _: cluster.try_append(node, "counters/n", 1).status == 409, interval_s=0):
        assert sorted(sum(parallel_map(count, cluster.nodes), [])) == list(range(1, 301))


def test_what_a_strong_log_does_not_support_is_refused_with_the_rule(cluster):
    redis = cluster.redis(cluster.nodes[0], "streams")
    assert redis.pipeline(("SET", "plain", 1), ("FLUSHDB",), ("EXISTS", "plain")) == ["OK", "OK", 0]
    assert redis.pipeline(("MULTI",), ("XADD", "s", "1-1", "n", 1), ("EXPIRE", "s", 1000), ("EXEC",))[-1] == ["1-1", 1]
    redis("XGROUP", "CREATE", "s", "group", 0)
    assert len(redis("XREADGROUP", "GROUP", "group", "me", "STREAMS", "s", ">")) == 1
    redis("SADD", "set", 1)
    for arguments in [
        ("XREADGROUP", "GROUP", "group", "me", "BLOCK", 1, "STREAMS", "s", ">"),
        ("FLUSHDB",),
        ("MOVE", "s", 1),
        ("RENAME", "s", "other"),
        ("RENAME", "set", "s"),
        ("SUNIONSTORE", "s", "set"),
        *[("DEL", key, "s") for key in KEYS],
        *[("MSET", key, 1, "s", 1) for key in KEYS],
        ("EVAL", "return redis.call('XADD', KEYS[1], '*', 'n', 1)", 1, "s"),
        ("EVAL", "return redis.call('DEL', KEYS[1])", 1, "s"),
        ("EVAL", "return redis.call('FLUSHDB')", 0),
    ]:
        names_the_rule(redis, *arguments)
    redis.pipeline(("MULTI",), ("XADD", "s", "*", "n", 1), ("INCR", "{s}count"))
    names_the_rule(redis, "EXEC")
    assert redis.pipeline(("XLEN", "s"), ("SCARD", "set"), ("EXISTS", *KEYS)) == [1, 1, 0]
    cluster.set_rule("streams", "eventual")
    assert redis("XREADGROUP", "GROUP", "group", "me", "BLOCK", 1, "STREAMS", "s", ">") is None


def test_logs_are_deleted_by_prefix_and_trimmed_by_age(cluster):
    node = cluster.nodes[0]
    for key in KEYS:
        cluster.append(node, f"old/gone-{key}", 1)
    node.expect(201, "PUT", "/old/key/gone-plain", {"value": 1}, cluster.admin)
    cluster.append(node, "old/aging?keep_for=100ms", 1)
    assert node.expect(200, "DELETE", "/old/keys?prefix=gone", None, cluster.admin).json == {"deleted": len(KEYS) + 1}
    for key in KEYS:
        cluster.await_entries(f"old/gone-{key}", None)
    cluster.await_entries("old/aging", [])


def test_an_append_to_a_fork_that_is_being_copied_is_not_lost(cluster):
    node = cluster.nodes[0]
    source = ["x" * 100_000] * 30
    for value in source:
        cluster.append(node, "forks/source", value)
    redis = cluster.redis(node, "forks")
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        http.send(
            encode_request("PUT", "/forks/log/fork", None, cluster.admin, ["Stream-Forked-From: /forks/log/source"])
        )
        until(lambda: redis("EXISTS", "fork"), "the fork does not begin", pause=0)
        cluster.append(node, "forks/fork", "mine")
        assert http.read().status == 201
    cluster.await_entries("forks/fork", [*source, "mine"])


def test_entries_that_keep_has_dropped_do_not_fill_the_quota(cluster):
    alice = log_in(cluster.nodes[0], "alice")
    sizes = range(100_000, 100_060)
    with closing(Connection(cluster.nodes[0], LONG_TIMEOUT_S)) as http:
        http.send(
            b"".join(encode_request("POST", "/kept/append/k?keep=1", {"value": "x" * size}, alice) for size in sizes)
        )
        assert {http.read().status for _ in sizes} == {201}


def test_an_append_passes_the_backlog_of_another_user(cluster):
    def is_passed():
        for number in range(count):
            socket.send_only("append", table="flood", key="k", value="x" * 50_000, keep=1, id=number)
        socket.send_only("ping", id="ping")
        # The reply to the ping proves that the node has taken all appends.
        replies = []
        while (reply := socket.receive())["id"] != "ping":
            replies.append(reply)
        mine = cluster.append(node, "inbox/bystander", 1)
        replies += [socket.receive() for _ in range(count - len(replies))]
        return any(reply.get("offset", "") > mine for reply in replies)

    node, count = cluster.nodes[1], 200
    with closing(Socket(node, log_in(node, "mallory"), timeout=LONG_TIMEOUT_S)) as socket:
        eventually(is_passed, "the append waits for the whole backlog")


def test_an_append_sends_its_entry_and_not_the_head(cluster):
    def append_to_each(value):
        with closing(Connection(cluster.nodes[0], LONG_TIMEOUT_S)) as http:
            http.send(
                b"".join(
                    encode_request("POST", f"/sent/append/{log}", {"value": value}, cluster.admin)
                    for log in range(count)
                )
            )
            assert {http.read().status for _ in range(count)} == {201}
        last = cluster.append(cluster.nodes[0], "sent/last", 0)
        eventually(
            lambda: last in cluster.nodes[1].request("GET", "/sent/key/last").body.decode(), "the appends do not arrive"
        )
        return cluster.nodes[1].received()

    count = 300
    with_heads = append_to_each("x" * 3000)
    with_entries = append_to_each("x" * 10)
    if not 10 * count < with_entries - with_heads < 1500 * count:
        raise AssertionError(
            f"another node received {(with_entries - with_heads) // count} bytes for each short append"
        )


def test_a_node_that_lacks_the_head_of_a_log_gets_it_with_the_next_append(cluster):
    one, two, _ = cluster.nodes
    cluster.append(one, "audited/1", 1)
    cluster.await_entries("audited/1", [1])
    two.expect(200, "GET", "/_test/damage?n=1&drop=1")
    eventually(lambda: cluster.entries(two, "audited/1") is None, "the head is not dropped")
    cluster.append(one, "audited/1", 2)
    cluster.append(two, "audited/1", 3)
    cluster.await_entries("audited/1", [1, 2, 3])


def test_the_rule_changes_under_appends_to_all_nodes(cluster):
    with cluster.appending("changing/log", cluster.nodes) as writers:
        for rule in ["eventual", "strong"] * 3:
            cluster.set_rule("changing", rule)
            writers.await_more()


def test_the_rule_changes_back_and_forth_without_a_pause(cluster):
    with cluster.appending("flipping/log", cluster.nodes * 3):
        for number, rule in enumerate(["eventual", "strong"] * 30):
            cluster.set_rule("flipping", rule, through=number % 3)


@pytest.mark.parametrize("table", ["backlog1", "backlog2", "backlog3"])
def test_a_log_becomes_eventual_while_its_node_has_a_backlog_of_strong_appends(cluster, table):
    node, topic = cluster.nodes[2], f"{table}/log"
    values = [f"{number:010000}" for number in range(150)]
    # Each append of these writers has a new connection, so they come through all shards of the node.
    with cluster.appending(topic, [node] * 6), closing(Connection(node, LONG_TIMEOUT_S)) as http:
        http.send(
            b"".join(
                encode_request("POST", f"/{table}/append/log", {"value": value}, cluster.admin) for value in values
            )
        )
        cluster.set_rule(table, "eventual")
        parallel_map(lambda number: cluster.append(node, topic, f"late{number}"), range(6))
        statuses = [http.read().status for _ in values]
    assert set(statuses) <= {201, 503}
    found = set(cluster.entries(node, topic))
    assert [value in found for value in values] == [status == 201 for status in statuses]
    assert {f"late{number}" for number in range(6)} <= found


def test_a_cut_off_node_changes_no_log_and_calls_no_offset_gone(cluster):
    one, _, alone = cluster.nodes
    redis = cluster.redis(alone, "inbox")
    for key in KEYS:
        cluster.append(alone, f"inbox/{key}", 1)
    cluster.append(alone, "inbox/renewed?ttl=1h", 1)
    with cluster.cut_off(alone):
        for key in KEYS:
            for method, route in [
                ("POST", "append"),
                ("POST", "log"),
                ("PUT", "key"),
                ("DELETE", "key"),
                ("DELETE", "log"),
            ]:
                alone.expect(
                    503, method, f"/inbox/{route}/{key}", None if method == "DELETE" else {"value": 2}, cluster.admin
                )
            alone.expect(503, "POST", "/inbox/store", {key: 2}, cluster.admin)
            for arguments in [("XADD", key, "*", "n", 2), ("XTRIM", key, "MAXLEN", 0), ("SET", key, 2), ("DEL", key)]:
                assert refusal(redis, *arguments).split()[0] == "CLUSTERDOWN"
            assert cluster.entries(alone, f"inbox/{key}") == [1]
        alone.expect(503, "DELETE", "/inbox/keys?prefix=", None, cluster.admin)
        names_the_rule(redis, "FLUSHDB")
        alone.expect(201, "PUT", "/inbox/key/plain", {"value": 2}, cluster.admin)
        eventually(lambda: one.alive_count() == 2, "the node still counts as alive")
        one.expect(503, "PUT", "/inbox", {"logs": "eventual"}, cluster.admin)

        offset = cluster.append(one, "inbox/renewed?ttl=2h", 2)
        alone.expect(503, "GET", f"/inbox/log/renewed?offset={offset}", None, cluster.admin)
        with closing(Stream(alone, f"/inbox/subscribe/renewed?from={offset}", cluster.admin)) as stream:
            assert [name for name, _ in iter(stream.message, None) if name != "bye"] == []

        # The node can't know that this key holds a log. Its write is lost.
        cluster.append(one, "inbox/contested", 1)
        alone.expect(201, "PUT", "/inbox/key/contested", {"value": 2}, cluster.admin)
        cluster.append(one, "warm/up", 0)
        cluster.append(one, "inbox/contested", 3)
    for key in KEYS:
        cluster.await_entries(f"inbox/{key}", [1])
    cluster.await_entries("inbox/renewed", [1, 2])
    cluster.await_entries("inbox/contested", [1, 3])


def test_a_third_node_joins_under_appends_and_eviction_skips_its_logs(home):
    with Cluster(home, "--eviction", "lru", "--max-memory", "32MiB") as cluster:
        nodes = [cluster.add(), cluster.add()]
        cluster.await_stable()
        with cluster.appending("inbox/joined", nodes):
            cluster.append(cluster.add(), "inbox/joined", "third")
        entries = cluster.entries(nodes[0], "inbox/joined")
        cluster.append(nodes[0], "default/cached", 1)
        redis = cluster.redis(nodes[0], 0)
        for number in range(600):
            redis("SET", number, "x" * 100_000)
        assert redis("EXISTS", "cached") == 0
        cluster.await_entries("inbox/joined", entries)
        stored = (
            next(
                n
                for n in itertools.count(1)
                if cluster.try_append(nodes[0], "inbox/full", "x" * 200_000, n).status == 507
            )
            - 1
        )
        assert (
            cluster.try_append(nodes[0], "inbox/full", "x" * 200_000, stored).headers.get("idempotent-replayed")
            == "true"
        )


@pytest.mark.all
def test_a_node_is_replaced_under_appends(home):
    with three_nodes(home) as cluster, cluster.appending("inbox/replaced", cluster.nodes[:2]):
        cluster.nodes[2].wipe()
        cluster.nodes[2].start(cluster.nodes[0]).wait_ready()


@pytest.mark.all
def test_logs_and_their_idempotency_keys_move_with_their_groups(home):
    with three_nodes(home) as cluster, ExitStack() as stack:
        first = [cluster.try_append(cluster.nodes[0], f"inbox/{log}", 1, "k").json for log in range(40)]
        for key in KEYS:
            stack.enter_context(cluster.appending(f"inbox/{key}", cluster.nodes[:2]))
        cluster.add()
        cluster.add()
        eventually(
            lambda: all(
                "All is well" in node.status() and not node.metric("cluster_groups_moving") for node in cluster.nodes
            ),
            "the groups do not come to rest",
        )
        for node in cluster.nodes:
            answers = [cluster.try_append(node, f"inbox/{log}", 1, "k") for log in range(40)]
            assert [(answer.json, answer.headers.get("idempotent-replayed")) for answer in answers] == [
                (one, "true") for one in first
            ]
