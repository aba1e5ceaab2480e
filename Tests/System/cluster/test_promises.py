"""What docs/reference/cluster-guarantees.md promises, as far as a test takes only a moment.

The tests share three nodes and run in their order, so the gate starts one cluster for all of them. To add a promise,
write a test that takes `nodes`, uses keys of its own, and leaves all nodes running. One that waits for an election or
for a node's death belongs in test_faults.py.
"""

import os
import re
import signal
import socket
import subprocess
import time
from contextlib import closing
from functools import partial

import pytest

from cluster.clusters import members, running
from cluster.logs import numbers
from cluster.probes import make_key, peak_mib, refused
from cluster.redis_collections import NAMES, Collections, sent_bytes
from cluster.rounds import FAULTS, chosen_faults, strike_in_rounds
from cluster.streams import connect, share_entries
from cluster.strong_counts import counting, current_counts, prometheus_counts
from harness import MEASURING, TOP
from harness.http1 import Connection, encode_request
from harness.members import ADMIN, LONG_TIMEOUT_S, Redis, await_replication, eventually, log_in, parallel_map
from harness.node import binary
from harness.resp import Refusal
from harness.strong import EVENTUAL, STRONG, Strong, await_majority, make_strong
from harness.subscribers import Socket, Stream

pytestmark = pytest.mark.in_order

BRIEF = pytest.param("brief", marks=[pytest.mark.seeded, pytest.mark.early])
FULL = pytest.param("full", marks=pytest.mark.soak)
#: In place of FULL, for a promise that has a tight bound under `if MEASURING`.
MEASURED = pytest.param("full", marks=[pytest.mark.soak, pytest.mark.measure])


@pytest.fixture(scope="module", params=[BRIEF, FULL])
def shared_cluster(request, tmp_path_factory):
    # On a busy machine a slow node must not count as dead.
    options, disk_kind = (["--ttl", "10s"], None) if request.param == "brief" else ([], "ext4")
    with running(str(tmp_path_factory.mktemp("promises")), 3, options, disk_kind) as started:
        yield started


# Eventual tables, accounts and messages


def test_no_increment_is_lost(nodes):
    script = "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return redis.call('GET', KEYS[1])"

    def count(node):
        redis, seen = Redis(node), []
        for _ in range(15):
            seen += redis.pipeline(*[("INCR", "n")] * 3)
            seen.append(redis.pipeline(["MULTI"], ("INCR", "n"), ("INCR", "a"), ("INCR", "b"), ["EXEC"])[-1][0])
            seen.append(int(redis("EVAL", script, 1, "n")))
            done = None
            while not done:
                value = int(redis.pipeline(("WATCH", "n"), ("GET", "n"))[1]) + 1
                done = redis.pipeline(["MULTI"], ("SET", "n", value), ["EXEC"])[-1]
            seen.append(value)
        return seen

    assert sorted(sum(parallel_map(count, nodes * 2), [])) == list(range(1, 541))


def test_a_connection_keeps_its_order_on_every_node(nodes):
    for node in nodes:
        assert Redis(node).pipeline(("SET", "x", 5), ("INCR", "x"), ("GET", "x")) == ["OK", 6, "6"]
        await_replication(nodes)
    admin = log_in(nodes[0], "admin", ADMIN)
    for node in nodes:
        http, path = Connection(node), f"/order/key/{node.name}"
        http.send(
            encode_request("PUT", path, {"value": {}}, admin)
            + encode_request("PATCH", path, {"a": 1}, admin)
            + encode_request("GET", path)
        )
        assert [http.read().json["value"] for _ in range(3)] == [{}, {"a": 1}, {"a": 1}]
    for count, node in enumerate(nodes, 1):
        redis = Redis(node)
        redis.send_only(("APPEND", "long", "x" * 200_000), ("STRLEN", "long"))
        redis.socket.shutdown(socket.SHUT_WR)
        assert [redis.reply(), redis.reply()] == [count * 200_000] * 2


def test_one_client_gets_the_lock_and_one_condition_holds(nodes):
    admin = log_in(nodes[0], "admin", ADMIN)
    for lock in range(10):
        assert parallel_map(lambda node: node.redis("SET", f"lock{lock}", 1, "NX"), nodes).count("OK") == 1
        for condition in ["If-None-Match: *", 'If-Match: "1"']:
            answers = parallel_map(
                lambda node: node.request("PUT", f"/locks/key/{lock}", {"value": 1}, admin, [condition]), nodes
            )
            assert sorted(answer.status for answer in answers) == [201, 412, 412]


def test_each_job_of_a_queue_goes_to_one_worker(nodes):
    def work(task):
        redis, keys = Redis(task[0]), task[1]
        if keys:
            return [redis("BLPOP", *keys, 0)[1] for _ in range(10)]
        for job in range(20):
            redis("RPUSH", "jobs", f"{task[0].name}-{job}")
        return []

    tasks = [(node, keys) for keys in [["jobs"], ["p", "q", "r", "jobs"], None] for node in nodes]
    assert len(set(sum(parallel_map(work, tasks), []))) == 60


def test_a_name_and_an_address_are_given_once(nodes):
    answers = parallel_map(lambda node: node.request("POST", "/auth/ada", {"secret": node.name}), nodes)
    assert sorted(answer.status for answer in answers) == [200, 401, 401]
    answers = parallel_map(
        lambda node: node.request(
            "POST", "/signup", {"email": "one@example.org", "username": node.name, "password": "a long secret"}
        ),
        nodes,
    )
    assert sorted(answer.status for answer in answers) == [201, 409, 409]


def append_on_each(nodes, admin):
    """A node that has applied an entry has all earlier guards."""
    for node in nodes:
        node.expect(201, "POST", "/rights/append/later", {"value": 1}, admin)


def test_rights_hold_with_their_reply_and_on_other_nodes_before_any_later_entry(nodes):
    one, two, three = nodes
    admin, bob, eve = log_in(one, "admin", ADMIN), log_in(two, "bob"), log_in(three, "eve")
    key_path, key = make_key(one, bob)
    append_on_each(nodes, admin)
    two.expect(200, "PUT", "/v1/kv/diary", b"private", headers=key)
    two.expect(201, "PUT", "/notes/key/bob", {"value": 1}, bob)
    await_replication(nodes)
    three.expect(200, "PUT", "/notes", {"read": "owner"}, admin)
    three.expect(403, "GET", "/notes/key/bob", None, eve)
    append_on_each(nodes, admin)
    for node in nodes:
        node.expect(403, "GET", "/notes/key/bob", None, eve)
        node.expect(401, "PUT", "/notes/key/bob", {"value": 2}, eve)
        assert node.expect(200, "GET", "/notes/key/bob", None, bob).json["owner"] == "bob"
        assert node.expect(200, "GET", "/v1/kv/diary", headers=key).body == b"private"
        node.expect(404, "GET", "/v1/kv/diary", None, eve)
        node.expect(404, "GET", "/key/diary")
    _, key_of_eve = make_key(three, eve)
    append_on_each(nodes, admin)
    one.expect(200, "GET", "/v1/kv", headers=key_of_eve)
    for revocation, credential in [
        ((204, "DELETE", key_path, None, bob), {"headers": key}),
        ((200, "POST", "/logout", {}, bob), {"token": bob}),
        ((200, "PATCH", "/admin/users/eve", {"is_active": False}, admin), {"headers": key_of_eve}),
    ]:
        three.expect(*revocation)
        three.expect(401, "GET", "/v1/kv/diary", **credential)
        append_on_each(nodes, admin)
        for node in nodes:
            node.expect(401, "GET", "/v1/kv/diary", **credential)


def test_a_refresh_token_works_once_on_all_nodes_together(nodes):
    log_in(nodes[0], "renewer", "a secret")
    logins = [nodes[0].expect(200, "POST", "/login", {"username": "renewer", "password": "a secret"}).json]

    def renew(status, node, login):
        return node.expect(status, "POST", "/token/refresh", {"refresh_token": login["refresh_token"]}).json

    for node in nodes * 2:
        logins.append(renew(200, node, logins[-1]))
    renew(401, nodes[1], logins[2])
    append_on_each(nodes, log_in(nodes[0], "admin", ADMIN))
    for node in nodes:
        renew(401, node, logins[-1])
        node.expect(401, "GET", "/apikeys", None, logins[-1]["access_token"])


def test_a_message_reaches_the_subscribers_of_all_nodes(nodes):
    for kind in ["", "S"]:
        subscribers = [Redis(node) for node in nodes]
        for redis in subscribers:
            redis(kind + "SUBSCRIBE", "news")
        for node in nodes:
            node.redis(kind + "PUBLISH", "news", node.name)
            assert [redis.reply()[2] for redis in subscribers] == [node.name] * 3


def test_keyspace_events_reach_the_subscribers_of_another_node(nodes):
    redis = Redis(nodes[1])
    redis.pipeline(("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:noted"))
    Redis(nodes[0]).pipeline(("SET", "noted", 1), ("DEL", "noted"))
    assert [redis.reply()[2] for _ in range(2)] == ["set", "del"]
    nodes[1].redis("CONFIG", "SET", "notify-keyspace-events", "")


def test_after_wait_every_node_reads_the_write(nodes):
    clients = [Redis(node) for node in nodes]
    for turn in range(12):
        value = f"{turn} " * 3000
        assert clients[turn // 4].pipeline(("SET", "waited", value), ("WAIT", 2, 0)) == ["OK", 2]
        assert [redis("GET", "waited") for redis in clients] == [value] * 3


def test_a_read_with_the_token_of_a_write_sees_it(nodes):
    admin = log_in(nodes[0], "admin", ADMIN)
    for turn in range(12):
        writer, value = nodes[turn // 4], f"{turn} " * 3000
        write = [
            (201, "PUT", "/t/key/k", {"value": value}),
            (200, "POST", "/t/store", {"k": value}),
            (200, "DELETE", "/t/key/k", None),
        ][turn % 3]
        token = "X-Needletail-Token: " + writer.expect(*write, admin).headers["x-needletail-token"]
        for node in nodes:
            assert node.request("GET", "/t/key/k", headers=[token]).json.get("value") == (write[3] and value)
    nodes[0].expect(400, "GET", "/t/key/k", headers=["X-Needletail-Token: nonsense"])


def test_subscribers_of_all_nodes_add_up(nodes):
    streams = [Connection(node) for node in [nodes[0], nodes[1], nodes[1]]]
    for stream in streams:
        stream.send(encode_request("GET", "/rooms/subscribe/7"))
    for node in nodes:
        eventually(lambda: node.request("GET", "/rooms/subscribers/7").json == {"count": 3}, "the count is not 3")
    nodes[0].expect(200, "PUT", "/rooms", {"read": "admin"}, log_in(nodes[0], "admin", ADMIN))
    nodes[2].expect(401, "GET", "/rooms/subscribers/7")


def test_the_alert_rules_and_the_dashboard_name_metrics_that_exist(nodes):
    metrics = nodes[0].expect(200, "GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
    samples = set(re.findall(r"^needletail_\w+", metrics, re.M))
    # This family has no sample while all is well.
    samples |= set(re.findall(r"^# TYPE (needletail_problem) ", metrics, re.M))
    # Only a node with TLS has this one. operations/test_service.py checks it.
    samples.add("needletail_certificate_expiry_time_seconds")
    # These need --bandwidth. live/test_bandwidth.py checks them.
    samples |= {"needletail_bandwidth_sent_bytes_total", "needletail_bandwidth_limit_bytes"}
    for name in ["alerts.yaml", "grafana.json"]:
        with open(os.path.join(TOP, "deploy", name)) as file:
            assert set(re.findall(r"needletail_\w+", file.read())) - samples == set()


def test_a_node_with_other_rules_or_its_own_accounts_cannot_join(nodes, spare):
    assert spare.start(nodes[0], "--table-write", "authenticated").process.wait(LONG_TIMEOUT_S) == 1
    assert "--table-write owner" in spare.log()
    spare.start().wait_ready()
    spare.kill()
    assert spare.start(nodes[0]).process.wait(LONG_TIMEOUT_S) == 1
    assert "already has records" in spare.log()
    spare.wipe()


# Strong tables


def test_every_node_reads_a_strong_write_at_once(nodes):
    admin = make_strong(nodes[0])
    events = Stream(nodes[2], "/db9/subscribe/heard", timeout=LONG_TIMEOUT_S).events()
    for turn, writer in enumerate(nodes):
        reader, key, value = nodes[turn - 1], f"now{turn}", "x" * 300**turn
        writer.expect(201, "PUT", f"/db9/key/{key}", {"value": {"a": value}}, admin)
        assert reader.expect(200, "GET", f"/db9/keys?prefix={key}").json == [key]
        assert reader.expect(200, "PATCH", f"/db9/key/{key}", {"b": 1}, admin).json["value"] == {"a": value, "b": 1}
        token = writer.expect(200, "DELETE", f"/db9/key/{key}", None, admin).headers["x-needletail-token"]
        reader.expect(404, "GET", f"/db9/key/{key}", headers=[*EVENTUAL, f"X-Needletail-Token: {token}"])
        assert writer.expect(200, "POST", "/db9/store", {"p": turn, "q": turn}, admin).json == {"stored": 2}
        assert [one["value"] for one in reader.request("POST", "/db9/keys", ["p", "q", "r"]).json.values()] == [
            turn
        ] * 2
    answers = parallel_map(
        lambda node: node.request("PUT", "/db9/key/heard", {"value": 1}, admin, ["If-None-Match: *"]), nodes
    )
    assert sorted(answer.status for answer in answers) == [201, 412, 412]
    assert next(events)["value"]["value"] == 1
    parallel_map(lambda node: Strong(node).pipeline(*[("INCR", "heard")] * 5), nodes)
    assert [next(events)["value"]["value"] for _ in range(15)] == list(range(2, 17))
    nodes[1].expect(401, "PUT", "/db9/key/heard", {"value": 0}, log_in(nodes[1], "mallory"))
    nodes[1].expect(409, "PUT", "/db9", {"consistency": "eventual"}, admin)

    operate = partial(Socket(nodes[1], admin, timeout=LONG_TIMEOUT_S).reply, table="db9")
    assert operate(op="put", key="ws", value=1)["status"] == 201
    assert Strong(nodes[0]).pipeline(("GET", "ws"), ("SET", "ws2", 1)) == ["1", "OK"]
    assert operate(op="keys", prefix="ws")["keys"] == ["ws", "ws2"]


def test_a_request_can_ask_for_strong_consistency(nodes):
    admin = make_strong(nodes[0])
    assert nodes[0].expect(200, "PUT", "/v1/kv/k", b"1", admin).json["replicas"] == 0
    assert nodes[0].expect(200, "PUT", "/v1/kv/k", b"2", admin, STRONG).json["replicas"] == 1
    assert nodes[1].expect(200, "GET", "/v1/kv/k", None, admin, STRONG).body == b"2"
    nodes[1].expect(404, "GET", "/raised/key/k", headers=STRONG)
    nodes[1].expect(400, "GET", "/raised/key/k", headers=["X-Consistency: some"])
    for node in nodes:
        http, path = Connection(node, LONG_TIMEOUT_S), f"/raised/key/{node.name}"
        http.send(
            encode_request("PUT", path, {"value": {}}, admin)
            + encode_request("PATCH", path, {"a": 1}, admin, STRONG)
            + encode_request("GET", path)
        )
        assert [http.read().json["value"] for _ in range(3)] == [{}, {"a": 1}, {"a": 1}]
    nodes[2].expect(409, "PUT", "/raised", {"consistency": "strong"}, admin)


def test_transactions_on_a_strong_table_lose_no_update(nodes):
    make_strong(nodes[0])

    def count(node):
        redis, seen = Strong(node), []
        for _ in range(5):
            seen += redis.pipeline(*[("INCR", "n")] * 3)
            seen.append(redis.pipeline(["MULTI"], ("INCR", "n"), ("RPUSH", "{n}log", 1), ["EXEC"])[-1][0])
            done = None
            while not done:
                value = int(redis.pipeline(("WATCH", "n"), ("GET", "n"))[1]) + 1
                done = redis.pipeline(["MULTI"], ("SET", "n", value), ["EXEC"])[-1]
            seen.append(value)
        return seen

    assert sorted(sum(parallel_map(count, nodes), [])) == list(range(1, 76))
    assert Strong(nodes[0])("LLEN", "{n}log") == 15


def test_a_strong_table_answers_commands_as_an_eventual_one_does(nodes):
    make_strong(nodes[0])
    members = " ".join(f"{number} m{number}" for number in range(600))
    commands = [
        line.replace("@", "{same}").split()
        for line in f"""
        MSET @a 1 @b 2; RENAME @a @c; COPY @c @d; MGET @a @b @c @d; SETRANGE @b 300000 x; APPEND @b y; GET @b
        EXPIREAT @b 9999999999; EXPIRETIME @b; PERSIST @b; DEL @b @d; SET @e 1 PXAT 1; GET @e; SETBIT @e 7 1
        RPUSH @l 3 1 2; LMOVE @l @m LEFT LEFT; SORT @l STORE @s; LRANGE @s 0 -1; LPOP @m; EXISTS @m
        ZADD @z {members}; ZINCRBY @z 5 m1; ZUNIONSTORE @y 1 @z; ZPOPMIN @y 3; ZRANGE @y 0 -1; SADD @t a b
        SMOVE @t @u a; HSET @h {members}; HEXPIREAT @h 9999999999 FIELDS 1 7; HEXPIRETIME @h FIELDS 1 7
        HDEL @h 8; HLEN @h; PFADD @p a b; PFCOUNT @p; SET @last 1; KEYS @last; DEL @c @e @l @s @z @y @t @u @h @p @last
        """.strip()
        .replace("\n", ";")
        .split(";")
    ]
    expected, clients = Redis(nodes[0]).pipeline(*commands), [Strong(node) for node in nodes]
    for turn, command in enumerate(commands):
        assert (command[0], clients[turn % 3](*command)) == (command[0], expected[turn])
    assert clients[1].pipeline(*commands) == expected


def test_a_script_releases_a_lock_on_a_strong_table(nodes):
    make_strong(nodes[0])
    release = (
        "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('DEL', KEYS[1]) redis.call('TIME')"
        " local turn = redis.call('INCR', KEYS[2]) redis.call('PUBLISH', 'released', turn) return turn"
    )
    subscriber = Redis(nodes[0])
    subscriber("SUBSCRIBE", "released")

    def work(node):
        redis, turns = Strong(node), []
        name = redis("SCRIPT", "LOAD", release)
        while len(turns) < 3:
            has_lock = redis("SET", "lock", node.name, "NX")
            turn = redis("EVALSHA", name, 2, "lock", "{lock}turns", node.name)
            assert bool(turn) == bool(has_lock)
            turns += [turn] * bool(turn)
        return turns

    assert sorted(sum(parallel_map(work, nodes), [])) == list(range(1, 10))
    assert sorted(int(subscriber.reply()[2]) for _ in range(9)) == list(range(1, 10))
    redis = Strong(nodes[1])
    redis(
        "FUNCTION",
        "LOAD",
        "#!lua name=strong\nredis.register_function('length', function(keys) return #redis.call('GET', keys[1]) end)",
    )
    assert (
        redis.pipeline(["MULTI"], ("SETRANGE", "lock", 99_999, "x"), ("FCALL", "length", 1, "lock"), ["EXEC"])[-1]
        == [100_000] * 2
    )
    for script in [
        "redis.call('DEL', '{lock}turns')",
        "redis.call('SELECT', 0) redis.call('DEL', KEYS[1])",
        "redis.call('KEYS', '*')",
        "redis.call('MOVE', KEYS[1], 0)",
        "redis.call('SORT', KEYS[1], 'BY', '*')",
        "while true do end",
        "no Lua",
        "for i = 1, 20 do redis.call('PUBLISH', 'c', redis.call('GET', KEYS[1])) end",
    ]:
        assert (script, redis.error(("EVAL", script, 1, "lock"))) == (script, "ERR")
    assert redis.error(("EVAL_RO", "redis.call('DEL', KEYS[1])", 1, "lock")) == "ERR"
    assert redis.error(("EVALSHA", "0" * 40, 1, "lock")) == "NOSCRIPT"
    assert redis.error(("EVAL", "return 1", 2, "a", "b")) == "CROSSSLOT"
    assert redis("EVAL_RO", "return redis.call('EXISTS', unpack(KEYS))", 2, "lock", "{lock}turns") == 2


def test_no_command_changes_a_strong_table_without_agreement(nodes):
    make_strong(nodes[0])
    redis = Strong(nodes[1])
    assert redis.error(("MSET", "a", 1, "b", 2)) == "CROSSSLOT"
    for command in [["FLUSHDB"], ("BLPOP", "l", 1), ("MOVE", "n", 0), ("EVAL", "redis.call('DEL', 'n')", 0)]:
        assert redis.error(command) == "ERR"
    for command in [
        ["FLUSHALL"],
        ("COPY", "n", "n", "DB", 9),
        ("EVAL", "redis.call('SELECT', 9) redis.call('DEL', 'n')", 0),
    ]:
        assert "strong and ordered tables" in refused(nodes[1], *command)
    assert redis.error(("SELECT", 0), ["MULTI"], ("SELECT", 9), ("DEL", "n"), ["EXEC"]) == "EXECABORT"
    assert refused(nodes[1], "PUBLISH", "__cluster__:topology", "a false map").split()[0] == "NOPERM"


# The metrics of the strong log


def test_a_node_counts_the_rounds_that_it_appends_with_their_writes_and_bytes(nodes):
    make_strong(nodes[0])
    await_majority(nodes)
    redis, started = Strong(nodes[2]), time.monotonic()
    with counting(*nodes) as (*others, own):
        for number in range(10):
            redis("SET", f"counted{number}", "x" * 1000)
            redis("GET", f"counted{number}")
        redis("MSET", *[part for number in range(10) for part in (f"{{counted}}{number}", "x" * 1000)])
    # Each request takes one round. An idle node adds at most one a second.
    assert 21 <= own["rounds"] <= 22 + time.monotonic() - started
    assert (own["writes"], own["fences"]) == (20, 0)
    # A record also has its key and its metadata.
    assert 20 * 1000 < own["bytes"] < 20 * 1100
    assert [(other["writes"], other["bytes"]) for other in others] == [(0, 0), (0, 0)]
    # Only the others' idle rounds can come first. One may be under way at each end of the measurement.
    assert own["repeated_drafts"] <= sum(other["rounds"] for other in others) + 2


def test_nodes_that_compete_count_repeated_drafts_and_each_write_once(nodes):
    make_strong(nodes[0])
    await_majority(nodes)
    clients, replies = [Strong(node) for node in nodes], []

    def repeated_drafts():
        return sum(node.metric("cluster_strong_log_repeated_drafts_total") for node in nodes)

    def compete():
        replies.append(parallel_map(lambda redis: redis("INCR", "contested"), clients))
        return repeated_drafts() >= before + 5

    with counting(*nodes) as growths:
        before = repeated_drafts()
        eventually(compete, "no node repeats its drafts")
    assert sum(growth["repeated_drafts"] for growth in growths) >= 5
    assert [growth["writes"] for growth in growths] == [len(replies)] * 3


def test_every_node_counts_one_fence_for_a_change_of_rules(nodes):
    admin = make_strong(nodes[0])
    await_majority(nodes)
    with counting(*nodes) as growths:
        for rule in "admin", "owner":
            nodes[1].expect(200, "PUT", "/fenced", {"read": rule}, admin)
            # A node that is behind could apply both changes with one fence.
            await_majority(nodes)
    assert [(growth["fences"], growth["writes"]) for growth in growths] == [(2, 0), (2, 2), (2, 0)]


def test_the_counters_of_the_strong_log_are_the_same_in_both_formats_and_are_documented(nodes):
    before, text, after = current_counts(nodes[1]), prometheus_counts(nodes[1]), current_counts(nodes[1])
    assert before.keys() == text.keys() and before <= text <= after
    with open(os.path.join(TOP, "docs/reference/operations.md")) as file:
        page = file.read()
    assert [name for name in text if f"`needletail_cluster_strong_log_{name}_total`" not in page] == []


# Prefixes, and the admin's list of connections


def test_a_delete_by_prefix_reaches_every_node_and_a_strong_table_refuses_it(nodes):
    admin = make_strong(nodes[0])
    nodes[0].expect(200, "POST", "/swept/store", {f"{n % 2}/{n}": n for n in range(2000)}, admin)
    await_replication(nodes)
    deleted = nodes[1].expect(200, "DELETE", "/swept/keys?prefix=0/", token=admin)
    assert deleted.json == {"deleted": 1000}
    seen = [f"X-Needletail-Token: {deleted.headers['x-needletail-token']}"]
    assert [node.request("GET", "/swept/count", headers=seen).json for node in nodes] == [{"count": 1000}] * 3
    nodes[0].expect(201, "PUT", "/db9/key/swept/1", {"value": 1}, admin)
    nodes[1].expect(409, "DELETE", "/db9/keys?prefix=swept/", token=admin)
    assert nodes[2].request("GET", "/db9/count?prefix=swept/").json == {"count": 1}
    nodes[0].expect(200, "DELETE", "/db9/key/swept/1", token=admin)


def test_the_admin_sees_and_closes_connections_of_other_nodes_and_learns_which_are_silent(nodes):
    here, there, frozen = nodes
    admin = log_in(here, "admin", ADMIN)

    def listed(query="?all=1"):
        return here.expect(200, "GET", "/admin/connections" + query, token=admin).json

    def watchers(answer):
        return [row for row in answer["connections"] if row["topics"] == ["far/away/*"]]

    with closing(Connection(there)) as stream:
        stream.send(encode_request("GET", "/far/subscribe?prefix=away/"))
        head = stream.head()
        (row,) = eventually(lambda: watchers(listed()), "the stream of another node is not listed")
        assert [row["node"], watchers(listed(""))] == [there.address, []]
        here.expect(404, "DELETE", f"/admin/connections/127.0.0.1:1?node={there.address}", token=admin)
        here.expect(200, "DELETE", f"/admin/connections/{row['address']}?node={there.address}", token=admin)
        try:
            list(stream.lines(head))
        except ConnectionError:
            pass
    eventually(lambda: listed()["silent"] == [], "a node stays silent")
    frozen.freeze_machine()
    try:
        assert frozen.address in listed()["silent"]
        here.expect(503, "DELETE", f"/admin/connections/127.0.0.1:1?node={frozen.address}", token=admin)
    finally:
        frozen.signal(signal.SIGCONT)
    await_replication(nodes)


# Tokens and joins


def test_every_member_prints_a_token_for_the_admin(nodes):
    token = subprocess.check_output([binary(), "token", "--admin", "--dir", nodes[2].directory], text=True)
    nodes[0].expect(200, "PUT", "/printed", {"read": "admin"}, token.strip())


def test_a_join_does_not_replace_a_living_member(nodes, spare):
    spare.start(nodes[0], "--advertise", f"{nodes[1].host}:{nodes[1].port}")
    eventually(lambda: "a live node has the address" in spare.log(), "the join does not wait")
    spare.wipe()
    assert [node.alive_count() for node in nodes] == [3, 3, 3]


# What one client must not do to the data, to the memory and to other clients


def test_a_hash_cannot_outgrow_a_message_in_one_command(nodes):
    nodes[0].redis("HSET", "wide", "n", 0)
    assert refused(nodes[0], "HSET", "wide", "a", "a" * 8_000_000, "b", "b" * 8_000_000)[:3] == "OOM"
    assert nodes[0].redis("HKEYS", "wide") == ["n"]


def test_a_long_field_that_expires_at_once_is_gone_on_all_nodes(nodes):
    with closing(Redis(nodes[0])) as redis:
        redis.pipeline(
            ("HSET", "brief", "secret", "s" * 100_000), ("WAIT", 2, 0), ("HPEXPIRE", "brief", 1, "FIELDS", 1, "secret")
        )
    eventually(lambda: not any(node.redis("EXISTS", "brief") for node in nodes), "a node keeps the field")


def test_changes_of_a_long_value_that_expires_soon_share_one_copy(nodes):
    before = peak_mib(nodes[0])
    Redis(nodes[0]).pipeline(
        ("HSET", "soon", "long", "v" * (1 << 20)),
        ("MULTI",),
        ("PEXPIRE", "soon", 900),
        *[("HINCRBY", "soon", "n", 1)] * 400,
        ("EXEC",),
    )
    assert peak_mib(nodes[0]) - before < 100


def test_a_strong_transaction_that_would_hold_up_its_shard_is_refused(nodes):
    make_strong(nodes[0])
    try:
        reply = Strong(nodes[0]).pipeline(("MULTI",), *[("LCS", "{a}1", "{a}2")] * 10, ("EXEC",))
    except Refusal as refusal:
        reply = str(refusal)
    assert "too much work" in reply


def test_a_strong_script_that_runs_too_long_changes_nothing(nodes):
    make_strong(nodes[0])
    redis = Strong(nodes[0])
    try:
        reply = redis("EVAL", "while true do redis.call('incr', KEYS[1]) end", 1, "endless")
    except Refusal as refusal:
        reply = str(refusal)
    assert ("nothing was changed" in reply, redis("EXISTS", "endless")) == (True, 0)


def test_a_transaction_selects_a_bounded_number_of_tables_by_name(nodes):
    redis = Redis(nodes[0])
    redis.pipeline(("MULTI",), *[("SELECT", "flights")] * 1024)
    try:
        reply = redis("SELECT", "flights")
    except Refusal as refusal:
        reply = str(refusal)
    assert "at most 1024" in reply


# What other nodes see of a join, a write and an account


def test_a_node_whose_engine_port_is_busy_does_not_become_a_member(nodes, home):
    with members(home, 1) as (new,), socket.create_server((new.host, new.port + 10000)):
        new.start(nodes[0]).expect_exit(str(new.port + 10000))
    assert [len(node.request("GET", "/membership").json) for node in nodes] == [3, 3, 3]


def test_a_redis_write_sees_every_write_that_another_node_has_acknowledged(nodes):
    clients = [Redis(node) for node in nodes]
    for turn in range(15):
        here, there, key = clients[turn % 3], clients[turn % 3 - 1], f"seen{turn}"
        assert [here("RPUSH", key, "old"), there("DEL", key), here("RPUSH", key, "new")] == [1, 1, 1]
        assert [there("SET", key, 10), here("INCR", key), there("MSET", key, 20), here("INCR", key)] == [
            "OK",
            11,
            "OK",
            21,
        ]
        assert [there("UNLINK", key), here("SET", key, 1, "NX"), there("DEL", key)] == [1, "OK", 1]


def test_the_node_that_made_an_account_names_it_as_an_owner(nodes):
    nodes[1].expect(201, "PUT", "/owned/key/k", {"value": 1}, log_in(nodes[0], "olga"))
    await_replication(nodes)
    assert [node.request("GET", "/owned/key/k").json["owner"] for node in nodes] == ["olga"] * 3


# Redis' streams


def test_consumers_of_all_nodes_share_a_stream(nodes):
    share_entries(nodes, 0)
    with connect(nodes[0], 0) as consumer:
        consumer("XGROUP", "CREATE", "orders", "g", "$", "MKSTREAM")
        consumer.send_only(["XREADGROUP", "GROUP", "g", "ann", "BLOCK", 0, "STREAMS", "orders", ">"])
        eventually(lambda: "blocked_clients:1" in nodes[0].redis("INFO", "clients"), "the consumer waits")
        new = nodes[1].redis("XADD", "orders", "*", "n", 1)
        assert consumer.reply() == [["orders", [[new, ["n", "1"]]]]]
        assert nodes[2].redis("XACK", "orders", "g", new) == 1
        consumer("DEL", "orders")


def test_consumers_of_all_nodes_share_a_stream_of_a_strong_table(nodes):
    make_strong(nodes[0])
    share_entries(nodes, 9)


# Long values travel as changes


@pytest.mark.parametrize("shared_cluster", [BRIEF, MEASURED], indirect=True)
def test_a_long_collection_travels_as_its_changes(nodes):
    collections = Collections(nodes, 1)
    # A member that is slow to confirm gets the whole value. So only a quiet machine counts bytes, and may try again.
    for _ in range(10):
        before = sent_bytes(nodes)
        for node in nodes:
            with closing(Redis(node)) as redis:
                for _ in range(50):
                    collections.change(redis)
        await_replication(nodes)
        assert [collections.read(node) for node in nodes[1:]] == [collections.read(nodes[0])] * 2
        count = sent_bytes(nodes) - before
        if not MEASURING or count < 150 * 200:
            return
    raise AssertionError(f"150 small changes took {count} bytes")


def test_the_expiry_of_a_long_string_reaches_all_members(nodes):
    text = "t" * 100_000
    nodes[0].redis("SET", "lasting", text)
    nodes[0].expect(201, "PUT", "/default/key/lasting-json", {"value": text}, log_in(nodes[0], "admin", ADMIN))
    for key in ["lasting", "lasting-json"]:
        await_replication(nodes)
        end = 4_000_000_000
        nodes[0].redis("EXPIREAT", key, end)
        await_replication(nodes)
        assert [(node.redis("EXPIRETIME", key), node.redis("STRLEN", key)) for node in nodes] == [(end, len(text))] * 3


def test_a_long_hash_stays_equal_while_its_fields_expire(nodes):
    collections = Collections(nodes, 2)
    for number, node in enumerate(nodes * 4):
        node.redis("HPEXPIRE", "hash", 5, "FIELDS", 1, NAMES[number])
        node.redis("HSET", "hash", NAMES[number // 2], number)
        node.redis("EXPIRE", "hash", 10_000 + number)
    collections.check()


# Logs


def test_a_log_with_pages_and_a_group_is_the_same_on_all_nodes(nodes):
    make_strong(nodes[0])
    await_replication(nodes)
    for database in [0, 9]:
        clients = [Redis(node) for node in nodes]
        for redis in clients:
            redis("SELECT", database)
        ids = [clients[n // 20 % 3]("XADD", "paged", "MAXLEN", 100, "*", "n", f"{n:900}") for n in range(120)]
        clients[0]("XGROUP", "CREATE", "paged", "group", 0)
        assert clients[1]("XDEL", "paged", ids[30], ids[119]) == 2
        clients[2]("XREADGROUP", "GROUP", "group", "one", "COUNT", 5, "STREAMS", "paged", ">")
        await_replication(nodes)
        for redis in clients:
            assert numbers(redis, "paged") == [n for n in range(20, 119) if n != 30]
            assert redis("XPENDING", "paged", "group")[0] == 5
        clients[0]("DEL", "paged")
        parallel_map(Redis.close, clients)


# A fault under load


@pytest.mark.parametrize("shared_cluster", [BRIEF], indirect=True)
def test_faults_strike_in_rounds(nodes, subtests, pytestconfig):
    strike_in_rounds(subtests, nodes, chosen_faults(pytestconfig, FAULTS), pytestconfig.getoption("rounds") or 1)
