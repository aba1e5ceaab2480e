"""From two members on, a majority agrees on every write to a table that has held a log, whichever way it comes.

logs/test_first_log.py has the rules of such tables on a single node.
"""

import itertools
import json
from contextlib import ExitStack, closing, contextmanager, suppress
from select import select

import pytest

from cluster.ordered import Backends, Cluster, Subscriber
from cluster.probes import done
from harness import until
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S, Member, Redis, eventually, log_in, parallel_map
from harness.pauses import Writers
from harness.resp import Refusal
from harness.strong import STRONG
from harness.subscribers import Socket, Stream
from harness.websocket import frame
from logs.first_logs import CLUSTER_WAYS, as_admin, as_backend, as_user, by_script

pytestmark = pytest.mark.usefixtures("network")

#: Enough to meet every shard of a node.
KEYS = "abcdef"
ORDERED_RULE, EVENTUAL_RULE = '"consistency":"ordered"', '"consistency":"eventual"'
UNSUPPORTED = "strong and ordered tables"
#: More entries than the head of a log holds.
LONG_LOG = [f"{number:01000}" for number in range(40)]


@contextmanager
def three_nodes(home):
    with Cluster(home, "--test-routes", "--quota-bytes", "2MiB") as cluster:
        for shards in [2, 1, 3]:
            cluster.add(shards)
        cluster.await_stable()
        yield cluster


@pytest.fixture(scope="module")
def cluster(network, tmp_path_factory):
    with three_nodes(str(tmp_path_factory.mktemp("ordered"))) as cluster:
        yield cluster


def refusal(redis, *arguments):
    try:
        reply = redis(*arguments)
    except Refusal as error:
        return str(error)
    raise AssertionError(f"{arguments} was answered {reply}")


def check_refused(text, redis, *arguments):
    if text not in (error := refusal(redis, *arguments)):
        raise AssertionError(f"{arguments} was refused with: {error}")


# The first log


@pytest.mark.parametrize("way", CLUSTER_WAYS)
def test_the_first_log_of_a_user_orders_an_empty_table(cluster, way):
    node, table = cluster.nodes[2], f"empty-{way.__name__}"
    assert way(as_user(node), table, "log") is None
    assert cluster.consistency(node, table) == "ordered"
    cluster.await_consistency(table, "ordered")
    for other in cluster.nodes:
        eventually(lambda: len(cluster.entries(other, f"{table}/log") or []) == 1, f"{other.name} lacks the entry")


@pytest.mark.parametrize("way", CLUSTER_WAYS)
def test_a_backend_orders_a_table_that_has_values_and_a_user_does_not(cluster, way):
    node, table = cluster.nodes[2], f"filled-{way.__name__}"
    alice = as_user(node)
    cluster.put(node, f"{table}/value", 1)
    # Most of these keys are on another shard than the value.
    for key in KEYS:
        way(alice, table, key).check(409, ORDERED_RULE)
    assert [cluster.consistency(node, table), cluster.value(node, f"{table}/a")] == ["eventual", None]
    assert way(as_backend(node), table, "log") is None
    assert way(alice, table, "a") is None
    cluster.await_consistency(table, "ordered")
    cluster.await_value(f"{table}/value", 1)


def test_the_admin_orders_a_table_for_good(cluster):
    node = cluster.nodes[0]
    cluster.put(node, "chosen/value", 1)
    assert cluster.set_rules("chosen", consistency="ordered")["consistency"] == "ordered"
    node.expect(201, "POST", "/chosen/append/log", {"value": 1}, as_user(node).token)
    for consistency in "eventual", "strong":
        cluster.set_rules("chosen", 409, consistency=consistency)
    cluster.await_consistency("chosen", "ordered")
    for consistency in "ordered", "strong", "ordered":
        cluster.set_rules("unused", consistency=consistency)
        cluster.await_consistency("unused", consistency)
        cluster.set_rules("unused", 409, consistency="eventual")


def test_a_strong_table_stays_strong_with_its_logs(cluster):
    cluster.set_rules("safe", consistency="strong")
    cluster.await_consistency("safe", "strong")
    cluster.append(cluster.nodes[1], "safe/log", 1)
    cluster.await_entries("safe/log", [1])
    cluster.delete(cluster.nodes[1], "safe/log")
    cluster.set_rules("safe", 409, consistency="eventual")
    cluster.await_consistency("safe", "strong")


def test_a_refused_append_orders_nothing(cluster):
    node = cluster.nodes[0]
    cluster.set_rules("cache", consistency="eventual")
    cluster.set_rules("closed", write="admin")
    cluster.put(node, "taken/value", 1)
    admin, alice = as_admin(node), as_user(node)
    for way in CLUSTER_WAYS:
        way(admin, "cache", "log").check(409, EVENTUAL_RULE)
        way(alice, "closed", "log").check_forbidden()
        assert way(admin, "taken", "value") is not None
    # A node that has a later entry has all earlier guards.
    cluster.await_stable()
    for other in cluster.nodes:
        assert [cluster.consistency(other, table) for table in ("cache", "closed", "taken")] == ["eventual"] * 3


def test_a_script_makes_a_log_only_in_a_table_that_is_ordered_already(cluster):
    node = cluster.nodes[0]
    admin = as_admin(node)
    by_script(admin, "scripted", "log").check(409, ORDERED_RULE)
    assert cluster.consistency(node, "scripted") != "ordered"
    cluster.set_rules("scripted", consistency="ordered")
    assert by_script(admin, "scripted", "log") is None
    cluster.await_entries("scripted/log", [{"n": "1"}])


def test_all_nodes_make_the_first_log_at_once_while_they_take_plain_writes(cluster):
    def put(node, key):
        status = cluster.try_put(node, f"racing/{key}", 1)
        assert status in (201, 503)
        return status == 201

    with Writers(cluster.nodes, put, interval_s=0) as writers:
        writers.await_more()
        with cluster.appending("racing/log", cluster.nodes * 2):
            writers.await_more()
    expected = sorted([*writers.acknowledged, "log"])
    for node in cluster.nodes:
        eventually(
            lambda: node.request("GET", "/racing/keys", None, cluster.admin).json == expected,
            f"{node.name} does not have exactly the acknowledged keys",
        )


def test_the_first_append_to_a_table_succeeds_while_a_node_is_stopped(cluster):
    one, two, late = cluster.nodes
    late.drain()
    try:
        cluster.append(one, "missed/log", 1)
        cluster.append(two, "missed/log", 2)
        cluster.set_rules("missed-by-rule", consistency="ordered")
    finally:
        late.start()
    cluster.append(late, "missed/log", 3)
    cluster.await_stable()
    cluster.await_entries("missed/log", [1, 2, 3])
    assert [cluster.consistency(late, table) for table in ("missed", "missed-by-rule")] == ["ordered"] * 2


# Redis' databases


def test_the_databases_of_redis_never_become_ordered(cluster):
    for table, consistency in [("default", "eventual"), ("db15", "eventual"), ("db16", "ordered")]:
        cluster.append(cluster.nodes[0], f"{table}/first", 1)
        cluster.await_entries(f"{table}/first", [1])
        cluster.await_consistency(table, consistency)
        cluster.set_rules(table, 200 if consistency == "ordered" else 409, consistency="ordered")
    redis = cluster.redis(cluster.nodes[0], 15)
    redis("XGROUP", "CREATE", "first", "group", "$")
    assert redis("XREADGROUP", "GROUP", "group", "me", "BLOCK", 1, "STREAMS", "first", ">") is None
    assert redis.pipeline(("DEL", "first", *KEYS), ("FLUSHDB",)) == [1, "OK"]


def test_a_request_for_a_stream_of_such_a_database_cannot_ask_for_strong_consistency(cluster):
    def requests(table):
        return [
            ("POST", f"/{table}/append/stream", {"value": 2}),
            ("POST", f"/{table}/append/new", {"value": 2}),
            ("POST", f"/{table}/append", {"keys": ["stream", "new"], "value": 2}),
            ("POST", f"/{table}/log/stream", [2]),
            ("PUT", f"/{table}/log/durable", [2]),
            ("GET", f"/{table}/log/stream", None),
            ("GET", f"/{table}/entries/stream", None),
            ("GET", f"/{table}/key/stream", None),
            ("PUT", f"/{table}/key/stream", {"value": 2}),
            ("DELETE", f"/{table}/key/stream", None),
        ]

    def statuses(table):
        cluster.append(node, f"{table}/stream", 1)
        return {request[:2]: node.request(*request, cluster.admin, STRONG).status for request in requests(table)}

    node = cluster.nodes[0]
    for table in "default", "db3":
        found = statuses(table)
        assert found == dict.fromkeys(found, 400)
        assert [cluster.entries(node, f"{table}/{key}") for key in ("stream", "new", "durable")] == [[1], None, None]
        node.expect(201, "PUT", f"/{table}/key/value", {"value": 1}, cluster.admin, STRONG)
    cluster.set_rules("db4", consistency="strong")
    for table in "db4", "with-header":
        assert {request: status for request, status in statuses(table).items() if status >= 300} == {}


# The order of a connection's requests


class Pipeline:
    """Sends steps such as ("put", key) at once. `outcomes` has the same form for each protocol.

    A write gives its status as in HTTP. "get" gives "value", or the number of entries.
    """

    def __init__(self, cluster, node, table, steps):
        self.table, self.steps, self.token = table, steps, cluster.admin
        self.link = cluster.enter_context(closing(self.connect(node)))
        self.send()

    def check(self, is_ordered):
        """Each step must have seen all earlier ones. Returns what "get" gives at the end for each key."""
        states = {}
        for (step, key), outcome in zip(self.steps, self.outcomes(), strict=True):
            state = states.setdefault(key, 0)
            # A node refuses a plain write that it has admitted just before the table became ordered.
            if outcome == 503 and step in ("put", "delete") and not is_ordered:
                continue
            expected, states[key] = {
                "put": (201, "value"),
                "delete": (200 if state else 404, 0),
                "append": (409, state) if state == "value" else (201, state + 1),
                "get": (state, state),
            }[step]
            assert (self.table, step, key, outcome) == (self.table, step, key, expected)
            is_ordered = is_ordered or (step, outcome) == ("append", 201)
        return states


def state_of(status, record):
    if status != 200:
        return 0 if status == 404 else status
    return record["value"]["count"] if record.get("type") == "log" else "value"


class OverHTTP(Pipeline):
    ROUTES = {"put": ("PUT", "key"), "delete": ("DELETE", "key"), "append": ("POST", "append"), "get": ("GET", "key")}

    def connect(self, node):
        return Connection(node, LONG_TIMEOUT_S)

    def send(self):
        requests = []
        for step, key in self.steps:
            method, route = self.ROUTES[step]
            body = {"value": 1} if step in ("put", "append") else None
            requests.append(encode_request(method, f"/{self.table}/{route}/{key}", body, self.token))
        self.link.send(b"".join(requests))

    def outcomes(self):
        for step, _ in self.steps:
            reply = self.link.read()
            yield state_of(reply.status, reply.json) if step == "get" else reply.status


class OverWebSocket(Pipeline):
    def connect(self, node):
        return Socket(node, self.token, timeout=LONG_TIMEOUT_S)

    def send(self):
        frames = []
        for number, (step, key) in enumerate(self.steps):
            value = {"value": 1} if step in ("put", "append") else {}
            frames.append(
                frame(json.dumps({"id": number, "op": step, "table": self.table, "key": key, **value}).encode())
            )
        self.link.send(b"".join(frames))

    def outcomes(self):
        replies = sorted((self.link.receive() for _ in self.steps), key=lambda reply: reply["id"])
        for (step, _), reply in zip(self.steps, replies):
            yield state_of(reply["status"], reply.get("record")) if step == "get" else reply["status"]


class OverRedis(Pipeline):
    COMMANDS = {"put": ("SET", 1), "delete": ("DEL",), "append": ("XADD", "*", "n", 1), "get": ("XLEN",)}

    def connect(self, node):
        redis = Redis(node)
        redis("SELECT", self.table)
        return redis

    def send(self):
        self.link.send_only(*[(self.COMMANDS[step][0], key, *self.COMMANDS[step][1:]) for step, key in self.steps])

    def outcomes(self):
        for step, _ in self.steps:
            try:
                reply = self.link.reply()
            except Refusal as error:
                statuses = {"WRONGTYPE": "value" if step == "get" else 409, "TRYAGAIN": 503}
                yield statuses.get(str(error).split()[0], str(error))
            else:
                yield {"get": reply, "delete": 200 if reply else 404}.get(step, 201)


each_protocol = pytest.mark.parametrize("protocol", [OverHTTP, OverWebSocket, OverRedis])


def await_states(cluster, table, states):
    def state(node, key):
        reply = node.request("GET", f"/{table}/key/{key}", None, cluster.admin)
        return state_of(reply.status, reply.json)

    for node in cluster.nodes:
        eventually(lambda: {key: state(node, key) for key in states} == states, f"{node.name} does not end at {states}")


@each_protocol
def test_a_pipeline_keeps_its_order_also_across_the_first_append(cluster, protocol):
    names = "put get delete get append append get put append get delete get append put delete append get".split()
    # Each table has its first log at another key, and so on another shard.
    for first in KEYS:
        table = f"{protocol.__name__}-{first}"
        by_step = [(name, key) for name in names for key in dict.fromkeys(first + KEYS)]
        by_key = [(name, key) for key in dict.fromkeys(first + KEYS) for name in names]
        steps = by_step if first in KEYS[::2] else by_key
        await_states(cluster, table, protocol(cluster, cluster.nodes[2], table, steps).check(is_ordered=False))
    steps = [(name, key * 2) for name, key in by_step]
    await_states(cluster, table, protocol(cluster, cluster.nodes[2], table, steps).check(is_ordered=True))


@contextmanager
def locked(cluster, node, table, keys):
    """A script holds these keys of an eventual table. On a busy machine, it may begin too late to delay anything."""

    def is_held():
        probe = cluster.enter_context(closing(Connection(node)))
        probe.send(encode_request("GET", f"/{table}/key/{keys[-1]}", None, cluster.admin))
        return has_ended() or not select([probe.socket], [], [], 0.2)[0]

    def has_ended():
        return select([holder.socket], [], [], 0)[0]

    def kill():
        with suppress(Refusal):
            node.redis("SCRIPT", "KILL")
        return has_ended()

    holder = cluster.redis(node, table)
    holder.send_only(["EVAL", "while true do end", len(keys), *keys])
    try:
        eventually(is_held, "the script does not hold its keys")
        yield
    finally:
        eventually(kill, "the script does not end")


@each_protocol
@pytest.mark.parametrize("turn", ["first", "later"])
def test_an_append_does_not_overtake_a_write_that_waits_for_a_lock(cluster, protocol, turn):
    node, table = cluster.nodes[2], f"locked-{protocol.__name__}-{turn}"
    steps = {"a": ["put", "append", "get"], "b": ["put", "delete", "append", "get"], "c": ["delete", "append", "get"]}
    # Redis' commands would get -BUSY once the script is overdue.
    done(node, "CONFIG", "SET", "lua-time-limit", LONG_TIMEOUT_S * 1000)
    with locked(cluster, node, table, list(steps)):
        if turn == "later":
            cluster.append(cluster.nodes[0], f"{table}/first", 1)
        pipelines = [protocol(cluster, node, table, [(name, key) for name in steps[key]]) for key in steps]
        # An append that did not wait for the lock would be agreed before these. The script may hold up its own node.
        for number in range(5):
            cluster.append(cluster.nodes[0], "warm/up", number)
    for pipeline in pipelines:
        await_states(cluster, table, pipeline.check(is_ordered=False))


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


# Redis' commands


def test_an_ordered_table_refuses_the_commands_that_a_strong_one_refuses(cluster):
    redis = cluster.redis(cluster.nodes[0], "streams")
    assert redis.pipeline(("SET", "plain", 1), ("FLUSHDB",), ("EXISTS", "plain")) == ["OK", "OK", 0]
    assert redis.pipeline(("MULTI",), ("XADD", "s", "1-1", "n", 1), ("EXPIRE", "s", 1000), ("EXEC",))[-1] == ["1-1", 1]
    redis("XGROUP", "CREATE", "s", "group", 0)
    assert len(redis("XREADGROUP", "GROUP", "group", "me", "STREAMS", "s", ">")) == 1
    redis("SADD", "set", 1)
    for arguments in [
        ("XREADGROUP", "GROUP", "group", "me", "BLOCK", 1, "STREAMS", "s", ">"),
        ("BLPOP", "list", 1),
        ("FLUSHDB",),
        ("MOVE", "s", 1),
        ("MOVE", "set", 1),
        ("COPY", "s", "s", "DB", 1),
        ("SORT", "set", "BY", "weight*", "STORE", "{set}sorted"),
        ("EVAL", "return redis.call('FLUSHDB')", 0),
        ("EVAL", "return redis.call('DEL', 's')", 0),
        ("EVAL", "return redis.call('DEL', 's')", 1, "set"),
    ]:
        check_refused(UNSUPPORTED, redis, *arguments)
    for arguments in [
        ("RENAME", "s", "other"),
        ("RENAME", "set", "s"),
        ("SUNIONSTORE", "s", "set"),
        *[("DEL", key, "s") for key in KEYS],
        *[("MSET", key, 1, "s", 1) for key in KEYS],
        ("EVAL", "return redis.call('DEL', KEYS[1])", 2, "s", "set"),
    ]:
        check_refused("CROSSSLOT", redis, *arguments)
    redis.pipeline(("MULTI",), ("XADD", "s", "*", "n", 1), ("INCR", "count"))
    check_refused("CROSSSLOT", redis, "EXEC")
    redis.pipeline(("SELECT", 0), ("MULTI",), ("SET", "s", 1), ("SELECT", "streams"), ("DEL", "s"))
    check_refused("EXECABORT", redis, "EXEC")
    redis("SELECT", "streams")
    assert redis.pipeline(("XLEN", "s"), ("SCARD", "set"), ("EXISTS", *KEYS, "count")) == [1, 1, 0]


def test_an_ordered_table_takes_writes_to_one_slot_and_reads_of_any_keys(cluster):
    redis, reader = [cluster.redis(node, "commands") for node in cluster.nodes[1:]]
    assert redis.pipeline(("MULTI",), ("XADD", "s", "1-1", "n", 1), ("INCR", "{s}count"), ("EXEC",))[-1] == ["1-1", 1]
    script = "redis.call('INCR', KEYS[2]) return redis.call('XADD', KEYS[1], '1-2', 'n', 2)"
    steps = [
        (("EVAL", script, 2, "s", "{s}count"), "1-2"),
        (("EXPIREAT", "s", 4_000_000_000), 1),
        (("EXPIRETIME", "s"), 4_000_000_000),
        (("COPY", "s", "{s}copy"), 1),
        (("RENAME", "{s}copy", "{s}renamed"), "OK"),
        (("XLEN", "{s}renamed"), 2),
        (("MSET", "{s}one", 1, "{s}two", 2), "OK"),
        (("DEL", "{s}one", "{s}two"), 2),
        *[(("SET", key, key), "OK") for key in KEYS],
        (("MGET", *KEYS, "{s}count"), [*KEYS, "2"]),
        (("EXISTS", *KEYS, "s"), len(KEYS) + 1),
        (("DBSIZE",), len(KEYS) + 3),
    ]
    assert redis.pipeline(*[command for command, _ in steps]) == [reply for _, reply in steps]
    assert redis.pipeline(("MULTI",), *[("GET", key) for key in KEYS], ("XLEN", "s"), ("EXEC",))[-1] == [*KEYS, 2]
    reader.send_only(("XREAD", "BLOCK", 0, "STREAMS", "s", "1-2"))
    eventually(lambda: "blocked_clients:1" in cluster.nodes[2].redis("INFO", "clients"), "the reader does not wait")
    redis("XADD", "s", "1-3", "n", 3)
    assert reader.reply() == [["s", [["1-3", ["n", "3"]]]]]
    cluster.await_entries("commands/%7Bs%7Drenamed", [{"n": "1"}, {"n": "2"}])


def test_a_counter_beside_a_log_loses_no_increment(cluster):
    def count(node):
        redis = cluster.redis(node, "unread")
        return sum((redis.pipeline(*[("INCR", "n")] * 5) for _ in range(5)), [])

    cluster.append(cluster.nodes[0], "unread/log", 1)
    cluster.await_consistency("unread", "ordered")
    assert sorted(sum(parallel_map(count, cluster.nodes), [])) == list(range(1, 76))


# Other writes


def test_logs_and_values_are_deleted_by_prefix_and_logs_are_trimmed_by_age(cluster):
    node = cluster.nodes[0]
    cluster.put(node, "old/gone-before", 1)
    for key in KEYS:
        cluster.append(node, f"old/gone-{key}", 1)
    for key in "gone-after", "kept":
        node.expect(201, "PUT", f"/old/key/{key}", {"value": 1}, cluster.admin)
    cluster.append(node, "old/aging?keep_for=100ms", 1)
    assert node.expect(200, "DELETE", "/old/keys?prefix=gone", None, cluster.admin).json == {"deleted": len(KEYS) + 2}
    for other in cluster.nodes:
        eventually(lambda: other.request("GET", "/old/keys").json == ["aging", "kept"], f"{other.name} has other keys")
    cluster.await_entries("old/aging", [])


def test_a_key_of_an_ordered_table_lives_while_it_is_held(cluster):
    def hold(node, key):
        path = f"/subscribe?hold=online/{key}&linger=300ms"
        return cluster.enter_context(closing(Stream(node, path, cluster.admin, timeout=LONG_TIMEOUT_S)))

    def next_change():
        return next(change for change in iter(watcher.next, None) if change[1] != "log")

    one, two, three = cluster.nodes
    watcher = cluster.enter_context(closing(Stream(one, "/online/subscribe", timeout=LONG_TIMEOUT_S)))
    before = hold(two, "before")
    assert next_change() == ("Updated", "before")
    cluster.append(one, "online/log", 1)
    cluster.await_consistency("online", "ordered")
    after = hold(three, "after")
    assert next_change() == ("Updated", "after")
    cluster.await_value("online/after", True)
    for key, holder in [("after", after), ("before", before)]:
        cluster.await_value(f"online/{key}", True)
        holder.close()
        assert next_change() == ("Expired", key)
        cluster.await_value(f"online/{key}", None)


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
    alice = as_user(cluster.nodes[0]).token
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


# A node that is cut off


def test_a_cut_off_node_changes_no_ordered_table_and_calls_no_key_or_offset_gone(cluster):
    one, _, alone = cluster.nodes
    redis = cluster.redis(alone, "inbox")
    for key in KEYS:
        cluster.append(alone, f"inbox/{key}", 1)
    cluster.append(alone, "inbox/renewed?ttl=1h", 1)
    for topic in "inbox/value", "notes/known":
        cluster.put(alone, topic, 1)
    with cluster.cut_off(alone):
        for key in [*KEYS, "value", "missing"]:
            for method, route in [
                ("POST", "append"),
                ("PUT", "key"),
                ("PATCH", "key"),
                ("DELETE", "key"),
                *[("POST", "log"), ("DELETE", "log")] * (key in KEYS),
            ]:
                alone.expect(
                    503, method, f"/inbox/{route}/{key}", None if method == "DELETE" else {"value": 2}, cluster.admin
                )
            alone.expect(503, "POST", "/inbox/store", {key: 2}, cluster.admin)
            for arguments in [("XADD", key, "*", "n", 2), ("XTRIM", key, "MAXLEN", 0), ("SET", key, 2), ("DEL", key)]:
                assert refusal(redis, *arguments).split()[0] == "CLUSTERDOWN"
        alone.expect(503, "DELETE", "/inbox/keys?prefix=", None, cluster.admin)
        check_refused(UNSUPPORTED, redis, "FLUSHDB")

        # Reads need no majority.
        assert [cluster.entries(alone, f"inbox/{key}") for key in KEYS] == [[1]] * len(KEYS)
        assert [cluster.value(alone, "inbox/value"), redis("EXISTS", *KEYS, "missing")] == [1, len(KEYS)]
        assert redis.pipeline(("MULTI",), ("XLEN", "a"), ("GET", "value"), ("EXEC",))[-1] == [1, "1"]

        # Eventual tables take plain writes. But the majority may have a key that this node lacks.
        assert [cluster.try_put(alone, "notes/new", 2), cluster.try_delete(alone, "notes/known")] == [201, 200]
        for topic in "notes/missing", "default/missing", "unknown/missing":
            assert (topic, cluster.try_delete(alone, topic)) == (topic, 503)
        assert cluster.try_append(alone, "notes/log", 1).status == 503
        alone.expect(503, "PUT", "/notes", {"consistency": "ordered"}, cluster.admin)

        offset = cluster.append(one, "inbox/renewed?ttl=2h", 2)
        alone.expect(503, "GET", f"/inbox/log/renewed?offset={offset}", None, cluster.admin)
        with closing(Stream(alone, f"/inbox/subscribe/renewed?from={offset}", cluster.admin)) as stream:
            assert [name for name, _ in iter(stream.message, None) if name != "bye"] == []
    for key in KEYS:
        cluster.await_entries(f"inbox/{key}", [1])
    cluster.await_entries("inbox/renewed", [1, 2])
    for topic, value in [("inbox/value", 1), ("inbox/missing", None), ("notes/new", 2), ("notes/known", None)]:
        cluster.await_value(topic, value)
    assert [cluster.try_delete(alone, "notes/missing"), cluster.consistency(alone, "notes")] == [404, "eventual"]


class Contest:
    """Two tables become ordered while a node is cut off. It then writes to them, so its writes have the later stamps."""

    #: What the majority leaves at each key. A list is a log.
    AGREED = {
        "stale/put-log": [1, 2, 3],
        "stale/put-long-log": LONG_LOG,
        "stale/put-value": "agreed",
        "stale/put-tombstone": None,
        "stale/delete-log": [1, 2, 3],
        "stale/delete-long-log": LONG_LOG,
        "stale/delete-value": "agreed",
        "flushed/new-log": [1, 2, 3],
        "flushed/old-log": [1, 2, 3],
        "flushed/old-value": "agreed",
    }
    #: What the other node leaves at the keys that the majority does not write.
    UNCONTESTED = {"stale/put-other": "stale", "stale/delete-other": None, "flushed/old-other": None}
    #: These have a value before the node is cut off.
    OLD = [topic for topic in AGREED | UNCONTESTED if "/delete-" in topic or "/old-" in topic] + ["stale/put-tombstone"]

    def __init__(self, cluster):
        self.cluster = cluster
        self.expected = self.AGREED | self.UNCONTESTED

    def play(self):
        cluster, (one, _, alone) = self.cluster, self.cluster.nodes
        for topic in self.OLD:
            cluster.put(one, topic, "old")
            cluster.await_value(topic, "old")
        path = "/subscribe?topic=stale/*&topic=flushed/*"
        with Subscriber([one], path, cluster.admin) as steady, Subscriber([alone], path, cluster.admin) as misled:
            with cluster.cut_off(alone):
                self.write_on_majority(one)
                self.write_alone(alone)
            self.check()
            for subscriber in steady, misled:
                self.check_view(subscriber)
            shown = {topic_of(event) for event in steady.events if value_of(event) == "stale"}
            assert shown == {"stale/put-other"}

    def write_on_majority(self, node):
        def write(topic):
            if topic in self.OLD:
                self.cluster.delete(node, topic)
            if isinstance(value := self.AGREED[topic], list):
                for entry in value:
                    self.cluster.append(node, topic, entry)
            elif value:
                self.cluster.put(node, topic, value)

        for table in "stale", "flushed":
            self.cluster.append(node, f"{table}/first", 1)
            self.expected[f"{table}/first"] = [1]
        parallel_map(write, self.AGREED)

    def write_alone(self, node):
        for topic in self.expected:
            if "/put-" in topic:
                assert (topic, self.cluster.try_put(node, topic, "stale")) == (topic, 201)
            elif "/delete-" in topic:
                assert (topic, self.cluster.try_delete(node, topic)) == (topic, 200)
        assert self.cluster.redis(node, "flushed")("FLUSHDB") == "OK"

    def check(self):
        for topic, value in self.expected.items():
            if isinstance(value, list):
                self.cluster.await_entries(topic, value)
            else:
                self.cluster.await_value(topic, value)

    def check_view(self, subscriber):
        """A client that applies all its events must end with the records that the nodes have."""

        def view():
            records = {}
            for event in list(subscriber.events):
                if event["event"] == "reset" and "key" not in event:
                    records.clear()
                elif event["event"] in ("Updated", "Appended"):
                    records[topic_of(event)] = value_of(event)
                elif event["event"] == "Deleted":
                    records.pop(topic_of(event), None)
            return records

        expected = {topic: "log" if isinstance(one, list) else one for topic, one in self.expected.items() if one}
        with suppress(AssertionError):
            eventually(lambda: view() == expected, "")
        assert view() == expected

    def check_logs_go_on(self):
        for topic, entries in self.expected.items():
            if isinstance(entries, list):
                for node in self.cluster.nodes:
                    self.cluster.append(node, topic, node.name)
                self.cluster.await_entries(topic, entries + [node.name for node in self.cluster.nodes])


def topic_of(event):
    return f"{event['table']}/{event['key']}"


def value_of(event):
    """The value that an event shows, or "log"."""
    if event["event"] == "Updated" and event["value"].get("type") != "log":
        return event["value"]["value"]
    return "log" if event["event"] in ("Updated", "Appended") else None


def test_plain_writes_of_a_cut_off_node_lose_against_agreed_ones_also_after_restarts(cluster):
    contest = Contest(cluster)
    contest.play()
    # The first node then reads a snapshot, and the others replay their journals.
    cluster.nodes[0].drain()
    parallel_map(Member.kill, cluster.nodes[1:])
    parallel_map(Member.start, cluster.nodes)
    cluster.await_stable()
    contest.check()
    contest.check_logs_go_on()


# Other numbers of members


@pytest.fixture(scope="class")
def pair(network, tmp_path_factory):
    options = ["--minority-writes", "--eviction", "lru", "--max-memory", "32MiB"]
    with Cluster(str(tmp_path_factory.mktemp("pair")), *options) as cluster:
        cluster.add()
        cluster.add()
        cluster.await_stable()
        yield cluster


@pytest.mark.in_order
class TestWithMinorityWrites:
    """The cluster begins with two members, and each test leaves it to the next."""

    def test_two_members_refuse_writes_to_an_ordered_table_while_one_is_away(self, pair):
        one, two = pair.nodes
        pair.append(one, "inbox/log", 1)
        pair.await_entries("inbox/log", [1])
        with pair.cut_off(two):
            eventually(lambda: one.alive_count() == 1, "the node still counts as alive")
            for node in pair.nodes:
                assert [pair.try_append(node, topic, 2).status for topic in ("inbox/log", "new/log")] == [503, 503]
                assert [pair.try_put(node, "inbox/value", 2), pair.try_delete(node, "inbox/log")] == [503, 503]
                check_refused("CLUSTERDOWN", pair.redis(node, "inbox"), "XADD", "log", "*", "n", 2)
                assert pair.entries(node, "inbox/log") == [1]
                pair.put(node, f"notes/{node.name}", 1)
                pair.append(node, f"default/{node.name}", 1)
                assert "two_nodes" not in [one["name"] for one in node.request("GET", "/metrics").json["problems"]]
        pair.append(two, "inbox/log", 3)
        pair.await_entries("inbox/log", [1, 3])

    def test_a_third_node_joins_under_appends(self, pair):
        with pair.appending("inbox/joined", list(pair.nodes)):
            pair.append(pair.add(), "inbox/joined", "third")
        pair.await_stable()

    def test_a_subscriber_that_stays_on_a_cut_off_node_ends_with_the_agreed_records(self, pair):
        Contest(pair).play()

    def test_eviction_skips_ordered_tables(self, pair):
        node = pair.nodes[0]
        entries = pair.entries(node, "inbox/joined")
        pair.put(node, "kept/before", 1)
        pair.append(node, "kept/log", 1)
        pair.put(node, "kept/after", 1)
        pair.append(node, "default/cached", 1)
        redis = pair.redis(node, 0)
        for number in range(600):
            redis("SET", number, "x" * 100_000)
        assert redis("EXISTS", "cached") == 0
        pair.await_entries("inbox/joined", entries)
        for key in "before", "after":
            pair.await_value(f"kept/{key}", 1)
        refused = next(
            n for n in itertools.count(1) if pair.try_append(node, "inbox/full", "x" * 200_000, n).status == 507
        )
        repeat = pair.try_append(node, "inbox/full", "x" * 200_000, refused - 1)
        assert repeat.headers.get("idempotent-replayed") == "true"


def test_a_cluster_grows_to_three_nodes_and_shrinks_to_one_under_appends(home):
    def send_clients_to(*nodes):
        backends.nodes = subscriber.nodes = list(nodes)
        backends.await_more()

    def forget(node):
        cluster.nodes.remove(node)
        eventually(lambda: one.alive_count() == len(cluster.nodes), f"{node.name} still counts as alive")
        done(one, "CLUSTER", "FORGET", node.name, "FORCE")

    def check(expected):
        def read():
            return [(event["offset"], event["value"]) for event in subscriber.events if event["event"] == "Appended"]

        eventually(lambda: expected[-1] in read(), "the subscriber lacks the last entry")
        assert read() == expected
        assert [event for event in subscriber.events if event["event"] == "reset" and "key" in event] == []
        assert cluster.entries(one, topic) == [value for _, value in expected]

    topic = "inbox/log"
    # A single node may otherwise lose its last second of writes in a kill.
    with Cluster(home, "--fsync", "always") as cluster:
        one = cluster.add()
        with Subscriber([one], "/inbox/subscribe/log?from=start", cluster.admin, events_per_stream=25) as subscriber:
            with Backends(cluster, [topic]) as backends:
                backends.await_more()
                two = cluster.add(shards=1)
                send_clients_to(one, two)
                three = cluster.add(shards=3)
                send_clients_to(one, two, three)
                cluster.put(three, "inbox/value", "agreed")
                cluster.append(three, "inbox/agreed-log", 1)
                three.kill()
                forget(three)
                for node in one, two:
                    eventually(lambda: len(node.request("GET", "/membership").json) == 2, "the node is not forgotten")
                send_clients_to(one, two)
                # The guide's way back to one node.
                send_clients_to(one)
                eventually(lambda: "copies   complete" in one.status(), "the copies are not complete")
                two.drain()
                since = len(one.log())
                forget(two)
                eventually(lambda: "single node" in one.log()[since:], "the last member does not go on alone")
                backends.await_more()
            expected = backends.expected(topic)
            check(expected)

            # A single node's writes must replace the agreed records, also when it reads its journal.
            cluster.put(one, "inbox/value", "alone")
            cluster.delete(one, "inbox/agreed-log")
            for stop in Member.kill, Member.drain:
                expected.append((cluster.append(one, topic, stop.__name__), stop.__name__))
                stop(one)
                one.start().wait_ready()
                check(expected)
                assert [cluster.value(one, f"inbox/{key}") for key in ("value", "agreed-log")] == ["alone", None]
                assert cluster.consistency(one, "inbox") == "ordered"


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
