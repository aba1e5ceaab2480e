"""A table becomes ordered with its first log, and never goes back. These are the rules of a single node.

cluster/test_ordered_tables.py has the clusters, and live/test_outbox.py has PostgreSQL's calls.
"""

from contextlib import closing

import pytest

from harness.members import Member
from harness.node import binary
from harness.producers import read_entries
from harness.strong import STRONG
from harness.subscribers import SIGNING_KEY, make_token
from logs.first_logs import WAYS, as_admin, as_backend, as_user, by_append

ADMIN = make_token("admin", 86400, needletail="admin")

each_way = pytest.mark.parametrize("way", WAYS)


def start(home, *options):
    node = Member(1, [binary(), "--scripts", "everyone", *options], home, shards=3)
    node.environment["JWT_SECRET"] = SIGNING_KEY
    return node.start().wait_ready()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Each test has its own tables."""
    with start(str(tmp_path_factory.mktemp("first-log"))) as started:
        yield started


def consistency(node, table):
    return node.request("GET", "/" + table, None, ADMIN).json.get("consistency")


def set_rules(node, status, table, **rules):
    return node.expect(status, "PUT", "/" + table, rules, ADMIN).json


def count(node, topic):
    return len(read_entries(node, topic, ADMIN) or [])


@each_way
def test_the_first_log_orders_its_table_and_keeps_its_values_and_rules(node, way):
    table = f"first-{way.__name__}"
    rules = set_rules(node, 200, table, read="authenticated", keep=5)
    node.expect(201, "PUT", f"/{table}/key/value", {"value": 1}, as_user(node).token)
    assert consistency(node, table) == "eventual"
    assert way(as_user(node), table, "log") is None
    assert node.expect(200, "GET", "/" + table, None, ADMIN).json == {**rules, "consistency": "ordered"}
    assert count(node, f"{table}/log") == 1
    assert node.expect(200, "GET", f"/{table}/key/value", None, as_user(node).token).json["value"] == 1


@each_way
def test_a_table_that_the_admin_has_made_eventual_takes_no_log(node, way):
    table = f"eventual-{way.__name__}"
    set_rules(node, 200, table, consistency="eventual")
    # Another change of the rules keeps that choice.
    set_rules(node, 200, table, read="public")
    for caller in as_user(node), as_backend(node), as_admin(node):
        way(caller, table, "log").check(409, '"consistency":"eventual"')
    node.expect(404, "GET", f"/{table}/key/log")
    assert consistency(node, table) == "eventual"
    set_rules(node, 200, table, consistency="ordered")
    assert way(as_user(node), table, "log") is None


@each_way
def test_a_refused_request_orders_nothing(node, way):
    closed, taken = f"closed-{way.__name__}", f"taken-{way.__name__}"
    set_rules(node, 200, closed, write="admin")
    way(as_user(node), closed, "log").check_forbidden()
    node.expect(201, "PUT", f"/{taken}/key/value", {"value": 1}, ADMIN)
    assert way(as_admin(node), taken, "value") is not None
    assert [consistency(node, closed), consistency(node, taken)] == ["eventual", "eventual"]


def test_a_malformed_append_and_a_read_order_nothing(node):
    node.expect(201, "PUT", "/untouched/key/value", {"value": 1}, ADMIN)
    node.expect(401, "POST", "/untouched/append/log", {"value": 1})
    node.expect(400, "POST", "/untouched/append/log?keep=many", {"value": 1}, ADMIN)
    node.expect(404, "POST", "/untouched/log/log", [1], ADMIN)
    node.expect(404, "GET", "/untouched/entries/log", None, ADMIN)
    with closing(node.connect()) as redis:
        commands = [("SELECT", "untouched"), ("XADD", "log", "NOMKSTREAM", "*", "n", 1), ("XTRIM", "log", "MAXLEN", 1)]
        assert redis.pipeline(*commands) == ["OK", None, 0]
    assert consistency(node, "untouched") == "eventual"


def test_the_databases_of_redis_never_become_ordered(node):
    for table in "default", "db1", "db15":
        set_rules(node, 200, table, consistency="eventual")
        for way in WAYS:
            assert way(as_admin(node), table, way.__name__) is None
        set_rules(node, 409, table, consistency="ordered")
        assert consistency(node, table) == "eventual"
        # Only a cluster refuses this header.
        node.expect(201, "POST", f"/{table}/append/by_append", {"value": 2}, ADMIN, STRONG)
    assert by_append(as_admin(node), "db16", "log") is None
    assert consistency(node, "db16") == "ordered"


def test_a_log_that_is_moved_or_copied_to_a_database_does_not_order_it(node):
    with closing(node.connect()) as redis:
        redis.pipeline(("SELECT", "source"), ("XADD", "log", "*", "n", 1))
        assert redis.pipeline(("COPY", "log", "log", "DB", 2), ("MOVE", "log", 3)) == [1, 1]
    assert [count(node, f"{table}/log") for table in ("source", "db2", "db3")] == [0, 1, 1]
    assert [consistency(node, table) for table in ("source", "db2", "db3")] == ["ordered", "eventual", "eventual"]


def test_an_ordered_table_of_a_single_node_takes_every_command(node):
    with closing(node.connect()) as redis:
        redis.pipeline(("SELECT", "commands"), ("XGROUP", "CREATE", "log", "group", "$", "MKSTREAM"))
        steps = [
            (("XREADGROUP", "GROUP", "group", "me", "BLOCK", 1, "STREAMS", "log", ">"), None),
            (("MSET", "a", 1, "b", 2), "OK"),
            (("RENAME", "a", "renamed"), "OK"),
            (("EVAL", "return redis.call('DEL', 'renamed', 'b')", 0), 2),
            (("FLUSHDB",), "OK"),
            (("DBSIZE",), 0),
        ]
        assert redis.pipeline(*[command for command, _ in steps]) == [reply for _, reply in steps]
    assert consistency(node, "commands") == "ordered"


def test_only_the_admin_orders_a_table_and_nobody_makes_it_eventual_again(node):
    for caller in as_user(node), as_backend(node):
        node.expect(403, "PUT", "/chosen", {"consistency": "ordered"}, caller.token)
    for name in "ordered", "ordered", "strong", "ordered":
        assert set_rules(node, 200, "chosen", consistency=name)["consistency"] == name
        set_rules(node, 409, "chosen", consistency="eventual", read="admin")
    rules = set_rules(node, 200, "chosen", write="admin")
    assert [rules["consistency"], rules["read"]] == ["ordered", "public"]
    tables = node.expect(200, "GET", "/admin/tables", None, ADMIN).json["tables"]
    assert [table["consistency"] for table in tables if table["name"] == "chosen"] == ["ordered"]


def test_a_strong_table_goes_back_to_eventual_only_until_it_has_held_a_log(node):
    for name in "strong", "eventual", "strong":
        set_rules(node, 200, "safe", consistency=name)
    assert by_append(as_admin(node), "safe", "log") is None
    assert consistency(node, "safe") == "strong"
    node.expect(200, "DELETE", "/safe/key/log", None, ADMIN)
    set_rules(node, 409, "safe", consistency="eventual")
    assert set_rules(node, 200, "safe", consistency="ordered")["consistency"] == "ordered"


def test_the_rule_logs_is_refused_with_the_name_of_its_successor(node):
    for value in "strong", "eventual":
        assert "ordered" in set_rules(node, 400, "former", logs=value, read="admin")["error"]
    rules = set_rules(node, 200, "former")
    assert ["logs" in rules, rules["read"]] == [False, "public"]


def test_a_request_cannot_ask_for_ordered_consistency(node):
    node.expect(400, "PUT", "/header/key/k", {"value": 1}, ADMIN, ["X-Consistency: ordered"])


def test_a_table_stays_ordered_without_its_log_after_a_kill_and_a_restart(home):
    # A killed node then keeps all that it has acknowledged.
    with start(home, "--fsync", "always") as node:
        tables = ["chosen"]
        set_rules(node, 200, "chosen", consistency="ordered")
        set_rules(node, 200, "cache", consistency="eventual")
        node.expect(201, "PUT", "/notes/key/k", {"value": 1}, as_user(node).token)
        for way in WAYS:
            kept, emptied = f"kept-{way.__name__}", f"emptied-{way.__name__}"
            assert [way(as_user(node), table, "log") for table in (kept, emptied)] == [None, None]
            node.expect(200, "DELETE", f"/{emptied}/key/log", None, as_user(node).token)
            tables += [kept, emptied]
        # After a kill it reads its journal, and after a clean stop its snapshot.
        for stop in Member.kill, Member.drain:
            stop(node)
            node.start().wait_ready()
            assert {table: consistency(node, table) for table in tables} == dict.fromkeys(tables, "ordered")
            for table in tables:
                set_rules(node, 409, table, consistency="eventual")
            assert [consistency(node, table) for table in ("notes", "cache", "default")] == ["eventual"] * 3
            by_append(as_admin(node), "cache", "log").check(409, '"consistency":"eventual"')
