"""Changes of rules, options and accounts that arrive together, or fail. What a node shows is what it has stored."""

import errno
import signal
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.members import ADMIN, Redis, await_replication, eventually, log_in
from harness.node import Node, binary
from harness.resp import Refusal
from harness.subscribers import SIGNING_KEY, make_token

ROOT = make_token("admin", 86_400, needletail="admin")
RULES = {"read": "granted", "write": "admin", "keep": 50, "keep_for": "30d"}
TABLES = [f"/t{number}" for number in range(12)]


@contextmanager
def running(home, shards, faults=None):
    environment = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY, **(faults.environment if faults else {})}
    with Node(binary(), home + "/data", env=environment, shards=shards) as node:
        yield node.wait_ready()


def restart(node, is_killed=True):
    if is_killed:
        node.kill()
    else:
        node.drain()
    node.port = None
    node.start()
    node.wait_ready()


@contextmanager
def connections(nodes, kind=Connection):
    """One for each of the nodes. Those to the same node go to its shards in turn."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(kind(node))) for node in nodes]


@contextmanager
def frozen(node):
    """All that is sent meanwhile arrives together."""
    node.freeze()
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


def put_together(clients, table, changes, admin=ROOT):
    """Each client sends one of the changes. Returns the statuses."""
    for client, change in zip(clients, changes, strict=True):
        client.send(encode_request("PUT", table, change, admin))
    return [client.read().status for client in clients]


def option_of(node, name):
    with closing(Redis(node)) as redis:
        return redis("CONFIG", "GET", name)[1]


def rules_of(node):
    return [node.request("GET", table).json for table in TABLES]


@pytest.mark.parametrize("shards", [1, 3])
def test_rules_that_are_set_together_all_hold_after_a_restart(home, shards):
    with running(home, shards) as node, connections([node] * len(RULES)) as clients:
        for table in TABLES:
            assert set(put_together(clients, table, [{name: RULES[name]} for name in RULES])) == {200}
        assert all(RULES.items() <= shown.items() for shown in rules_of(node))
        restart(node)
        assert all(RULES.items() <= shown.items() for shown in rules_of(node))


def test_of_rules_that_contradict_each_other_the_same_one_holds_after_a_restart(home):
    changes = [{"read": "granted"}, {"read": "public"}, {"read": "owner"}, {"keep": 5}, {"keep": 0}, {"keep": 7}]
    with running(home, 3) as node, connections([node] * len(changes)) as clients:
        for table in TABLES:
            assert set(put_together(clients, table, changes)) == {200}
        shown = rules_of(node)
        restart(node)
        assert rules_of(node) == shown


def test_pipelined_rules_apply_in_order(home):
    changes = [{"read": "owner", "keep": 5}, {"read": "granted"}, {"write": "admin"}, {"keep": 0}]
    with running(home, 3) as node, closing(Connection(node)) as client:
        client.send(b"".join(encode_request("PUT", "/t", change, ROOT) for change in changes))
        client.send(encode_request("GET", "/t"))
        *_, shown = [client.read().json for _ in range(len(changes) + 1)]
        assert (shown["read"], shown["write"], shown.get("keep")) == ("granted", "admin", None)
        restart(node)
        assert node.request("GET", "/t").json == shown


def test_rules_that_are_set_together_hold_on_all_nodes(cluster):
    first, second, _ = cluster
    admin = log_in(first, "admin", ADMIN)
    await_replication(cluster)
    changes = [{name: RULES[name]} for name in RULES]
    with connections([first, first, second, second]) as clients:
        statuses = [put_together(clients, table, changes, admin) for table in TABLES]
    # A busy machine may leave a change unconfirmed.
    assert {200} <= {status for row in statuses for status in row} <= {200, 503}
    eventually(lambda: all(rules_of(node) == rules_of(first) for node in cluster), "the nodes disagree")
    shown = rules_of(first)
    for rules, row in zip(shown, statuses):
        assert all(rules.get(name) == RULES[name] for name, status in zip(RULES, row) if status == 200)
    for node in cluster:
        node.drain()
        assert rules_of(node.start().wait_ready()) == shown


def test_a_rule_that_meets_a_failing_disk_is_the_same_after_a_restart(home):
    faults = Faults(home)
    with running(home, 2, faults) as node:
        assert node.request("PUT", "/t", {"read": "granted"}, ROOT).status == 200
        faults.arm("sync", errno.EIO)
        assert b"may or may not" in node.request("PUT", "/t", {"keep": 5}, ROOT).body
        assert b"writes are refused" in node.request("PUT", "/t", {"read": "public"}, ROOT).body
        shown = node.request("GET", "/t").json
        assert shown["read"] == "granted"
        faults.disarm("sync")
        restart(node)
        assert node.request("GET", "/t").json == shown


def test_a_refused_config_set_changes_nothing(home):
    valid = [("notify-keyspace-events", "KEA"), ("loglevel", "debug"), ("maxmemory", "1mb"), ("slowlog-max-len", 7)]
    invalid = [
        ("nope", 1),
        ("notify-keyspace-events", "?"),
        ("loglevel", "loud"),
        ("maxmemory", "much"),
        ("hz", 0),
        ("activedefrag", "maybe"),
        ("port", 1),
        ("dir", "/"),
        ("table-read", "admin"),
        ("table-read", "nobody"),
        ("consistency", "strong"),
        ("hz",),
    ]
    with running(home, 2) as node:
        redis = Redis(node)
        before = redis("CONFIG", "GET", "*")
        for change in valid:
            # The change itself is refused as a duplicate.
            for refused in [*invalid, change]:
                with pytest.raises(Refusal):
                    redis("CONFIG", "SET", *change, *refused)
                assert redis("CONFIG", "GET", "*") == before, (change, refused)
        restart(node, is_killed=False)
        assert option_of(node, "notify-keyspace-events") == ""


def test_an_option_that_a_failing_disk_may_have_stored_is_not_reported_as_refused(home):
    faults = Faults(home)
    with running(home, 1, faults) as node:
        redis = Redis(node)
        faults.arm("sync", errno.EIO)
        with pytest.raises(Refusal, match="may or may not"):
            redis("CONFIG", "SET", "table-read", "owner")
        with pytest.raises(Refusal, match="could not store"):
            redis("CONFIG", "SET", "table-write", "admin")
        faults.disarm("sync")
        restart(node)
        assert option_of(node, "table-write") == "owner"


def test_of_keyspace_notifications_that_are_chosen_together_the_same_hold_after_a_restart(home):
    with running(home, 4) as node:
        for _ in range(8):
            with connections([node] * 4, Redis) as clients:
                with frozen(node):
                    for client, classes in zip(clients, ["Kg", "Kl", "Ks", "Kh"]):
                        client.send_only(("CONFIG", "SET", "notify-keyspace-events", classes))
                assert {client.reply() for client in clients} == {"OK"}
            shown = option_of(node, "notify-keyspace-events")
            restart(node, is_killed=False)
            assert option_of(node, "notify-keyspace-events") == shown


def test_a_short_revocation_does_not_shorten_one_that_arrives_with_it(home):
    tokens = {f"user{number}": make_token(f"user{number}", 86_400, iat=int(time.time())) for number in range(40)}
    with running(home, 4) as node, connections([node] * 4) as clients:
        with frozen(node):
            for client, keep in zip(clients, ["1m", "1m", "1m", "30d"]):
                bodies = [{"sub": user, "keep": keep} for user in tokens]
                client.send(b"".join(encode_request("POST", "/token/revoke", body, ROOT) for body in bodies))
        assert {client.read().status for client in clients for _ in tokens} == {200}
        node.kill()
        node.advance_clock(3600)
        restart(node)
        assert node.request("GET", "/hooks", None, make_token("other", 86_400)).status == 200
        assert {node.request("GET", "/hooks", None, token).status for token in tokens.values()} == {401}


def test_of_two_changes_of_a_password_only_the_one_that_holds_is_acknowledged(home):
    faults = Faults(home)
    with running(home, 1, faults) as node, connections([node] * 2) as (first, second):
        token = first.token("alice", "old secret")
        second.token("bob", "a secret")
        faults.arm("sync", HANG)
        first.send(encode_request("POST", "/password", {"secret": "old secret", "new_secret": "first secret"}, token))
        until(lambda: faults.hits("sync"), "the first change does not wait for the disk", node)
        second.send(encode_request("POST", "/password", {"secret": "old secret", "new_secret": "second secret"}, token))
        # Hashes take turns, so the second change has had its own after this.
        assert node.request("POST", "/auth/bob", {"secret": "wrong"}).status == 401
        faults.disarm("sync")
        # The first change has ended the login of the second.
        assert first.read().status == 200
        assert second.read().status in (401, 503)
        restart(node)
        assert node.request("POST", "/auth/alice", {"secret": "first secret"}).status == 200
