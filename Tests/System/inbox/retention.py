"""A table's `keep` and `keep_for`"""

import subprocess

from harness.node import binary

from .entries import padded
from .sites import BACKEND, ROOT, alone, everywhere, start_node, user

DAY_S = 86400


def limits(rules):
    return {name: value for name, value in rules.items() if name.startswith("keep")}


def shown_limits(s):
    return limits(s.ask(200, "GET", f"/{s.table}").json)


@everywhere
def a_tables_keep_holds_for_every_kind_of_append(s):
    assert limits(s.set_rules(keep=2)) == {"keep": 2}
    single, batched, durable, stream = s.keys(4)
    redis = s.redis()
    s.fill(durable, [])
    for number in range(4):
        s.append(single, number)
        s.batch([batched], number)
        s.ask(204, "POST", s.path("log", durable), [number])
    for key in single, batched, durable:
        assert s.values(key) == [2, 3]
    for number in range(4):
        redis("XADD", stream, "*", "n", number)
    assert [fields for _, fields in redis("XRANGE", stream, "-", "+")] == [["n", "2"], ["n", "3"]]
    assert limits(s.summary(single)) == {}


@everywhere
def a_tables_keep_reaches_idle_logs(s):
    short, long = s.keys(2)
    values = padded(300)
    s.fill(short, range(5))
    s.fill(long, values)
    s.set_rules(keep=3)
    s.await_count(short, 3)
    s.await_count(long, 3)
    assert [s.values(short), s.values(long)] == [[2, 3, 4], values[-3:]]


@everywhere
def the_stricter_keep_holds(s):
    s.set_rules(keep=3)
    strict, loose, unlimited = s.keys(3)
    for number in range(5):
        for key, keep in [(strict, 2), (loose, 4), (unlimited, 0)]:
            s.append(key, number, f"?keep={keep}")
    assert [s.count(strict), s.count(loose), s.count(unlimited)] == [2, 3, 3]
    assert limits(s.set_rules(keep=0)) == {}
    for number in range(3):
        s.batch([strict, loose, unlimited], number)
    assert [s.count(strict), s.count(loose), s.count(unlimited)] == [2, 4, 6]


@everywhere
def a_log_that_the_tables_keep_for_has_emptied_is_deleted(s):
    short, long, record = s.keys(3)
    s.append(short, 1)
    s.fill(long, padded(300))
    s.ask(201, "PUT", s.path("key", record), {"value": "no log"})
    followers = [s.follow(short), s.follow(long)]
    s.set_rules(keep_for="1s")
    assert [follower.next() for follower in followers] == [("Deleted", short), ("Deleted", long)]
    s.await_count(short, None)
    s.await_count(long, None)
    assert s.ask(200, "GET", s.path("key", record)).json["value"] == "no log"


@alone()
def the_stricter_keep_for_drops_only_old_entries(s):
    s.set_rules(keep_for="10d")
    strict, loose, plain = keys = s.keys(3)
    s.append(strict, "old", "?keep_for=3d")
    s.append(loose, "old", "?keep_for=30d")
    s.append(plain, "old")
    s.node.advance_clock(2 * DAY_S)
    s.batch(keys, "new")
    s.node.advance_clock(2 * DAY_S)
    s.await_count(strict, 1)
    assert [s.values(key) for key in keys] == [["new"], ["old", "new"], ["old", "new"]]
    s.node.advance_clock(7 * DAY_S)
    s.await_count(loose, 1)
    s.await_count(plain, 1)
    assert [s.values(loose), s.values(plain)] == [["new"], ["new"]]


@alone()
def retention_leaves_other_tables_alone_and_ends_with_its_rule(s):
    key = s.key()
    s.ask(201, "POST", f"/other/append/{key}", {"value": 1})
    s.set_rules(keep_for="1d")
    s.append(key, "dropped")
    s.node.advance_clock(2 * DAY_S)
    s.await_count(key, None)
    assert s.ask(200, "GET", f"/other/key/{key}").json["value"]["count"] == 1

    s.append(key, "kept")
    assert limits(s.set_rules(keep_for=0)) == {}
    s.ask(200, "PUT", "/other", {"keep_for": "1d"}, ROOT)
    s.node.advance_clock(2 * DAY_S)
    s.append(key, "new")
    assert s.values(key) == ["kept", "new"]


@alone()
def only_the_admin_sets_retention_and_other_rules_leave_it(s):
    assert shown_limits(s) == {}
    for token in BACKEND, user("writer", ["*"], ["*"]):
        s.ask(403, "PUT", f"/{s.table}", {"keep": 1}, token)
    for rules in [
        {"keep": -1},
        {"keep": 1.5},
        {"keep": "many"},
        {"keep_for": "30"},
        {"keep_for": "-1d"},
        {"keep": 1, "keep_for": []},
    ]:
        s.set_rules(400, **rules)
    assert shown_limits(s) == {}
    s.set_rules(keep=50, keep_for="720h")
    s.set_rules(read="authenticated")
    assert shown_limits(s) == {"keep": 50, "keep_for": "30d"}
    assert limits(s.set_rules(keep_for="5400s")) == {"keep": 50, "keep_for": "90m"}
    assert limits(s.set_rules(keep_for="0")) == {"keep": 50}


def check_that_retention_goes_on(s, idle):
    assert shown_limits(s) == {"keep": 2, "keep_for": "1d"}
    for number in range(3):
        s.append("busy", number)
    assert [s.values("busy"), s.values(idle)] == [[1, 2], ["old"]]
    s.node.advance_clock(2 * DAY_S)
    s.await_count(idle, None)


@alone()
def retention_goes_on_after_a_kill(s):
    s.set_rules(keep=2, keep_for="1d")
    s.append("idle", "old")
    s.restart()
    check_that_retention_goes_on(s, "idle")


@alone()
def retention_goes_on_in_a_restored_backup(s):
    s.set_rules(keep=2, keep_for="1d")
    s.append("idle", "old")
    backup = s.ask(200, "GET", "/admin/backup", token=ROOT).body
    restored = s.node.directory + "-restored"
    subprocess.run([binary(), "restore", "-", restored], input=backup, check=True, capture_output=True)
    s.node = s.enter_context(start_node(restored)).wait_ready()
    check_that_retention_goes_on(s, "idle")


@alone()
def a_stream_that_only_claims_earlier_entries_is_not_deleted(s):
    claiming, expiring = s.keys(2)
    redis = s.redis()
    redis("XGROUP", "CREATE", claiming, "workers", "$", "MKSTREAM")
    redis("XSETID", claiming, "5-0", "ENTRIESADDED", "3")
    s.set_rules(keep_for="1s")
    # The second round of the sweep begins when the first has seen every log.
    for _ in range(2):
        s.append(expiring, 1)
        s.await_count(expiring, None)
    assert redis("EXISTS", claiming) == 1
