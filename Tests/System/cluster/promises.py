"""What docs/reference/cluster-guarantees.md promises, tried on three nodes. Each test leaves all of them running."""

import os
import re
import signal
import socket
from contextlib import closing

import pytest

from harness import TOP, until
from harness.http1 import Connection, request
from harness.members import ADMIN, PATIENCE_S, Redis, eventually, together
from harness.resp import Refusal

BRIEF, LONG = [], []
MEASURED = []


def also_measures(function):
    """The promise has a tight bound under `if MEASURING`."""
    MEASURED.append(function)
    return function


def refused(node, *words):
    try:
        node.redis(*words)
    except Refusal as refusal:
        return str(refusal)
    raise AssertionError(f"{words[0]} was not refused")


def is_down(node, *words):
    return refused(node, *words).startswith("CLUSTERDOWN")


def await_minority(node):
    eventually(lambda: node.hears() == 1 and node.ask("GET", "/ready").status == 503, f"{node.name} stays ready")


def log_in(node, name, secret="a secret"):
    return node.expect(200, "POST", f"/auth/{name}", {"secret": secret}).json["token"]


def make_key(node, token):
    made = node.expect(201, "POST", "/apikeys", {"name": "program"}, token).json
    return f"/apikeys/{made['id']}", [f"X-API-Key: {made['key']}"]


def settle(nodes):
    """Waits until every node hears all others and has applied their changes."""
    for node in nodes:
        eventually(
            lambda: node.hears() == len(nodes) == node.redis("WAIT", len(nodes) - 1, 1000) + 1,
            f"the changes of {node.name} do not reach all others",
        )


@BRIEF.append
def no_increment_is_lost(nodes, spare):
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

    assert sorted(sum(together(count, nodes * 2), [])) == list(range(1, 541))


@BRIEF.append
def a_connection_keeps_its_order_on_every_node(nodes, spare):
    for node in nodes:
        assert Redis(node).pipeline(("SET", "x", 5), ("INCR", "x"), ("GET", "x")) == ["OK", 6, "6"]
        settle(nodes)
    admin = log_in(nodes[0], "admin", ADMIN)
    for node in nodes:
        http, path = Connection(node), f"/order/key/{node.name}"
        http.send(
            request("PUT", path, {"value": {}}, admin) + request("PATCH", path, {"a": 1}, admin) + request("GET", path)
        )
        assert [http.read().json["value"] for _ in range(3)] == [{}, {"a": 1}, {"a": 1}]
    for count, node in enumerate(nodes, 1):
        redis = Redis(node)
        redis.post(("APPEND", "long", "x" * 200_000), ("STRLEN", "long"))
        redis.socket.shutdown(socket.SHUT_WR)
        assert [redis.reply(), redis.reply()] == [count * 200_000] * 2


@BRIEF.append
def one_client_gets_the_lock_and_one_condition_holds(nodes, spare):
    admin = log_in(nodes[0], "admin", ADMIN)
    for lock in range(10):
        assert together(lambda node: node.redis("SET", f"lock{lock}", 1, "NX"), nodes).count("OK") == 1
        for condition in ["If-None-Match: *", 'If-Match: "1"']:
            answers = together(
                lambda node: node.ask("PUT", f"/locks/key/{lock}", {"value": 1}, admin, [condition]), nodes
            )
            assert sorted(answer.status for answer in answers) == [201, 412, 412]


@BRIEF.append
def each_job_of_a_queue_goes_to_one_worker(nodes, spare):
    def work(task):
        redis, keys = Redis(task[0]), task[1]
        if keys:
            return [redis("BLPOP", *keys, 0)[1] for _ in range(10)]
        for job in range(20):
            redis("RPUSH", "jobs", f"{task[0].name}-{job}")
        return []

    tasks = [(node, keys) for keys in [["jobs"], ["p", "q", "r", "jobs"], None] for node in nodes]
    assert len(set(sum(together(work, tasks), []))) == 60


@BRIEF.append
def a_name_and_an_address_are_given_once(nodes, spare):
    answers = together(lambda node: node.ask("POST", "/auth/ada", {"secret": node.name}), nodes)
    assert sorted(answer.status for answer in answers) == [200, 401, 401]
    answers = together(
        lambda node: node.ask(
            "POST", "/signup", {"email": "one@example.org", "username": node.name, "password": "a long secret"}
        ),
        nodes,
    )
    assert sorted(answer.status for answer in answers) == [201, 409, 409]


@BRIEF.append
def rights_hold_on_all_nodes_with_their_reply(nodes, spare):
    one, two, three = nodes
    admin, bob, eve = log_in(one, "admin", ADMIN), log_in(two, "bob"), log_in(three, "eve")
    place, key = make_key(one, bob)
    two.expect(200, "PUT", "/v1/kv/diary", b"private", headers=key)
    two.expect(201, "PUT", "/notes/key/bob", {"value": 1}, bob)
    settle(nodes)
    three.expect(200, "PUT", "/notes", {"read": "owner"}, admin)
    for node in nodes:
        node.expect(403, "GET", "/notes/key/bob", None, eve)
        node.expect(401, "PUT", "/notes/key/bob", {"value": 2}, eve)
        assert node.expect(200, "GET", "/notes/key/bob", None, bob).json["owner"] == "bob"
        assert node.expect(200, "GET", "/v1/kv/diary", headers=key).body == b"private"
        node.expect(404, "GET", "/v1/kv/diary", None, eve)
        node.expect(404, "GET", "/key/diary")
    _, key_of_eve = make_key(three, eve)
    one.expect(200, "GET", "/v1/kv", headers=key_of_eve)
    for revocation, credential in [
        ((204, "DELETE", place, None, bob), {"headers": key}),
        ((200, "POST", "/logout", {}, bob), {"token": bob}),
        ((200, "PATCH", "/admin/users/eve", {"is_active": False}, admin), {"headers": key_of_eve}),
    ]:
        three.expect(*revocation)
        for node in nodes:
            node.expect(401, "GET", "/v1/kv/diary", **credential)


@BRIEF.append
def a_refresh_token_works_once_on_all_nodes_together(nodes, spare):
    log_in(nodes[0], "renewer", "a secret")
    logins = [nodes[0].expect(200, "POST", "/login", {"username": "renewer", "password": "a secret"}).json]

    def renew(status, node, login):
        return node.expect(status, "POST", "/token/refresh", {"refresh_token": login["refresh_token"]}).json

    for node in nodes * 2:
        logins.append(renew(200, node, logins[-1]))
    renew(401, nodes[1], logins[2])
    for node in nodes:
        renew(401, node, logins[-1])
        node.expect(401, "GET", "/apikeys", None, logins[-1]["access_token"])


@BRIEF.append
def a_message_reaches_the_subscribers_of_all_nodes(nodes, spare):
    for kind in ["", "S"]:
        subscribers = [Redis(node) for node in nodes]
        for redis in subscribers:
            redis(kind + "SUBSCRIBE", "news")
        for node in nodes:
            node.redis(kind + "PUBLISH", "news", node.name)
            assert [redis.reply()[2] for redis in subscribers] == [node.name] * 3


@BRIEF.append
def keyspace_events_reach_the_subscribers_of_another_node(nodes, spare):
    redis = Redis(nodes[1])
    redis.pipeline(("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:noted"))
    Redis(nodes[0]).pipeline(("SET", "noted", 1), ("DEL", "noted"))
    assert [redis.reply()[2] for _ in range(2)] == ["set", "del"]
    nodes[1].redis("CONFIG", "SET", "notify-keyspace-events", "")


@BRIEF.append
def after_wait_every_node_reads_the_write(nodes, spare):
    clients = [Redis(node) for node in nodes]
    for turn in range(12):
        value = f"{turn} " * 3000
        assert clients[turn // 4].pipeline(("SET", "waited", value), ("WAIT", 2, 0)) == ["OK", 2]
        assert [redis("GET", "waited") for redis in clients] == [value] * 3


@BRIEF.append
def a_read_with_the_token_of_a_write_sees_it(nodes, spare):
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
            assert node.ask("GET", "/t/key/k", headers=[token]).json.get("value") == (write[3] and value)
    nodes[0].expect(400, "GET", "/t/key/k", headers=["X-Needletail-Token: nonsense"])


@BRIEF.append
def subscribers_of_all_nodes_add_up(nodes, spare):
    streams = [Connection(node) for node in [nodes[0], nodes[1], nodes[1]]]
    for stream in streams:
        stream.send(request("GET", "/rooms/subscribe/7"))
    for node in nodes:
        eventually(lambda: node.ask("GET", "/rooms/subscribers/7").json == {"count": 3}, "the count is not 3")
    nodes[0].expect(200, "PUT", "/rooms", {"read": "admin"}, log_in(nodes[0], "admin", ADMIN))
    nodes[2].expect(401, "GET", "/rooms/subscribers/7")


@BRIEF.append
def the_alert_rules_and_the_dashboard_name_metrics_that_exist(nodes, spare):
    metrics = nodes[0].expect(200, "GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
    samples = set(re.findall(r"^needletail_\w+", metrics, re.M))
    # This family has no sample while all is well.
    samples |= set(re.findall(r"^# TYPE (needletail_problem) ", metrics, re.M))
    # Only a node with TLS has this one. operations/service.py checks it.
    samples.add("needletail_certificate_expiry_time_seconds")
    # These need --bandwidth. live/bandwidth.py checks them.
    samples |= {"needletail_bandwidth_sent_bytes_total", "needletail_bandwidth_limit_bytes"}
    for name in ["alerts.yaml", "grafana.json"]:
        with open(os.path.join(TOP, "deploy", name)) as file:
            assert set(re.findall(r"needletail_\w+", file.read())) - samples == set()


@BRIEF.append
def a_node_with_other_rules_or_its_own_accounts_cannot_join(nodes, spare):
    assert spare.start(nodes[0], "--table-write", "authenticated").process.wait(PATIENCE_S) == 1
    assert "--table-write owner" in spare.log()
    spare.start().wait_ready()
    spare.kill()
    assert spare.start(nodes[0]).process.wait(PATIENCE_S) == 1
    assert "already has records" in spare.log()
    spare.wipe()


@LONG.append
def a_value_too_long_to_travel_is_refused(nodes, spare):
    nodes[0].redis("RPUSH", "huge", "x" * 6_000_000)
    settle(nodes)
    assert "in a cluster" in refused(nodes[1], "RPUSH", "huge", "x" * 6_000_000)
    assert nodes[2].redis("LPOP", "huge") == "x" * 6_000_000


@LONG.append
def a_write_of_another_node_waits_for_a_running_script(nodes, spare):
    script = (
        "local first = redis.call('GET', KEYS[1]) for i = 1, 3000 do"
        " if redis.call('GET', KEYS[1]) ~= first then return 'changed' end end return 'same'"
    )
    reader, writer = Redis(nodes[0]), Redis(nodes[1])
    reader.post(*[("EVAL", script, 1, "steady")] * 5)
    for value in range(1000):
        writer("SET", "steady", value)
    assert [reader.reply() for _ in range(5)] == ["same"] * 5
    settle(nodes)
    assert reader("GET", "steady") == "999"


@LONG.append
def a_frozen_home_does_not_count_on_from_its_old_value(nodes, spare):
    frozen = Redis(nodes[0])
    assert frozen.pipeline(("INCR", "frozen"), ("WAIT", 2, 0)) == [1, 2]
    nodes[0].signal(signal.SIGSTOP)
    assert nodes[1].redis("INCR", "frozen") == 2
    frozen.post(("INCR", "frozen"))
    nodes[0].signal(signal.SIGCONT)
    assert frozen.reply() == 3


@LONG.append
def a_rolling_restart_loses_no_increment(nodes, spare):
    for turn, node in enumerate(nodes):
        assert node.redis("INCR", "rolling") == 3 * turn + 1
        node.drain()
        assert nodes[turn - 1].redis("INCR", "rolling") == 3 * turn + 2
        node.start().wait_ready()
        assert node.redis("INCR", "rolling") == 3 * turn + 3


@LONG.append
def a_node_that_is_cut_off_gives_no_name_and_revives_no_key(nodes, spare):
    alone, *others = nodes
    if not alone.network:
        pytest.skip("no network namespaces")
    admin = log_in(alone, "admin", ADMIN)
    place, key = make_key(alone, admin)
    alone.cut(others)
    eventually(
        lambda: others[0].ask("POST", "/auth/grace", {"secret": "a secret"}).status == 200,
        "the majority makes no account",
    )
    others[0].expect(204, "DELETE", place, None, admin)
    alone.expect(200, "GET", "/v1/kv", headers=key)
    alone.expect(503, "POST", "/auth/grace", {"secret": "of a thief"})
    alone.expect(503, "PUT", "/notes", {"read": "public"}, admin)
    await_minority(alone)
    assert [is_down(alone, "INCR", "alone"), is_down(alone, "DEL", "alone")] == [True, True]
    assert Redis(alone).pipeline(("SET", "alone", 1), ("WAIT", 1, 1500)) == ["OK", 0]
    assert refused(alone, "CLUSTER", "FORGET", others[0].name).split()[0] == "CLUSTERDOWN"
    token = others[0].expect(201, "PUT", "/t/key/far", {"value": 1}, admin).headers["x-needletail-token"]
    alone.expect(503, "GET", "/t/key/far", headers=[f"X-Needletail-Token: {token}"])
    alone.cut(others, "del")
    settle(nodes)
    for node in nodes:
        log_in(node, "grace")
        node.expect(401, "GET", "/v1/kv", headers=key)


@LONG.append
def a_node_that_is_ready_has_the_writes_that_it_missed(nodes, spare):
    writer, late = nodes[0], nodes[2]
    for stop in [late.drain, late.wipe]:
        stop()
        keys = [f"missed:{stop.__name__}:{number}" for number in range(5000)]
        writer.redis("MSET", *(word for key in keys for word in [key, 1]))
        late.start(writer)
        with closing(eventually(lambda: Connection(late, PATIENCE_S), "the node does not listen")) as http:
            until(lambda: http.ask("GET", "/ready").status == 200, "the node is not ready", seconds=PATIENCE_S, pause=0)
        assert late.redis("EXISTS", *keys) == len(keys)
        settle(nodes)
        writer.redis("DEL", *keys)


@LONG.append
def a_node_that_is_killed_right_after_a_join_hears_the_new_member(nodes, spare):
    first, second, new = nodes
    for _ in range(3):
        new.wipe()
        new.start(first).wait_ready()
        settle([*reversed(nodes)])
        second.kill()
        second.start().wait_ready()
        new.redis("INCR", "greetings")
        settle(nodes)


@LONG.append
def a_node_gets_the_writes_of_one_that_died_while_it_was_away(nodes, spare):
    writer, other, late = nodes
    late.kill()
    assert Redis(writer).pipeline(("SET", "last", "words"), ("WAIT", 1, 0)) == ["OK", 1]

    # The figures of the cluster are renewed together with this time, so the next ones include the write.
    def renewed():
        return writer.ask("GET", "/membership?detail=1").json[f"{writer.host}:{writer.port}"]["last_heartbeat"]

    before = renewed()
    eventually(lambda: renewed() > before, "the figures stand still")
    eventually(lambda: writer.ask("GET", "/metrics").json["queue_size"] == 0, "the engine stores nothing")
    writer.drain()
    late.start().wait_ready()
    eventually(lambda: late.redis("GET", "last") == "words", "the write does not arrive")
    writer.start().wait_ready()


@LONG.append
def two_of_four_are_ready_but_no_majority_and_a_dead_member_is_forgotten(nodes, spare):
    spare.start(nodes[1]).wait_ready()
    assert spare.redis("INCR", "half") == 1
    settle([*nodes, spare])
    spare.wipe()
    together(lambda node: node.kill(), nodes[1:])
    await_minority(nodes[0])
    assert is_down(nodes[0], "INCR", "half") is True
    nodes[1].start().wait_ready()
    nodes[0].wait_ready()
    assert [is_down(nodes[1], "INCR", "half"), nodes[1].redis("SET", "plain", 1)] == [True, "OK"]
    nodes[2].start().wait_ready()
    eventually(lambda: nodes[0].hears() == 3, "it is not declared dead")
    assert nodes[0].redis("INCR", "half") == 2
    assert nodes[0].redis("CLUSTER", "FORGET", spare.name) == "OK"
    for node in nodes:
        eventually(lambda: len(node.ask("GET", "/membership").json) == 3, "it is still a member")
