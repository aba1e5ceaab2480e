"""A table's `keep` and `keep_for`"""

from .sites import BACKEND, DAY_S, ROOT, user
from .test_entries import padded


def limits(rules):
    return {name: value for name, value in rules.items() if name.startswith("keep")}


def shown_limits(site):
    return limits(site.request(200, "GET", f"/{site.table}").json)


class Retention:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_tables_keep_holds_for_every_kind_of_append(self, site):
        assert limits(site.set_rules(keep=2)) == {"keep": 2}
        single, batched, durable, stream = site.keys(4)
        redis = site.redis()
        site.fill(durable, [])
        for number in range(4):
            site.append(single, number)
            site.batch([batched], number)
            site.request(204, "POST", site.path("log", durable), [number])
        for key in single, batched, durable:
            assert site.values(key) == [2, 3]
        for number in range(4):
            redis("XADD", stream, "*", "n", number)
        assert [fields for _, fields in redis("XRANGE", stream, "-", "+")] == [["n", "2"], ["n", "3"]]
        assert limits(site.summary(single)) == {}

    def test_a_tables_keep_reaches_idle_logs(self, site):
        short, long = site.keys(2)
        values = padded(300)
        site.fill(short, range(5))
        site.fill(long, values)
        site.set_rules(keep=3)
        site.await_count(short, 3)
        site.await_count(long, 3)
        assert [site.values(short), site.values(long)] == [[2, 3, 4], values[-3:]]

    def test_the_stricter_keep_holds(self, site):
        site.set_rules(keep=3)
        strict, loose, unlimited = site.keys(3)
        for number in range(5):
            for key, keep in [(strict, 2), (loose, 4), (unlimited, 0)]:
                site.append(key, number, f"?keep={keep}")
        assert [site.count(strict), site.count(loose), site.count(unlimited)] == [2, 3, 3]
        assert limits(site.set_rules(keep=0)) == {}
        for number in range(3):
            site.batch([strict, loose, unlimited], number)
        assert [site.count(strict), site.count(loose), site.count(unlimited)] == [2, 4, 6]

    def test_a_log_that_the_tables_keep_for_has_emptied_is_deleted(self, site):
        short, long, record = site.keys(3)
        site.append(short, 1)
        site.fill(long, padded(300))
        site.request(201, "PUT", site.path("key", record), {"value": "no log"})
        followers = [site.follow(short), site.follow(long)]
        site.set_rules(keep_for="1s")
        assert [follower.next() for follower in followers] == [("Deleted", short), ("Deleted", long)]
        site.await_count(short, None)
        site.await_count(long, None)
        assert site.request(200, "GET", site.path("key", record)).json["value"] == "no log"


def test_the_stricter_keep_for_drops_only_old_entries(site):
    site.set_rules(keep_for="10d")
    strict, loose, plain = keys = site.keys(3)
    site.append(strict, "old", "?keep_for=3d")
    site.append(loose, "old", "?keep_for=30d")
    site.append(plain, "old")
    site.node.advance_clock(2 * DAY_S)
    site.batch(keys, "new")
    site.node.advance_clock(2 * DAY_S)
    site.await_count(strict, 1)
    assert [site.values(key) for key in keys] == [["new"], ["old", "new"], ["old", "new"]]
    site.node.advance_clock(7 * DAY_S)
    site.await_count(loose, 1)
    site.await_count(plain, 1)
    assert [site.values(loose), site.values(plain)] == [["new"], ["new"]]


def test_retention_leaves_other_tables_alone_and_ends_with_its_rule(site):
    key = site.key()
    site.request(201, "POST", f"/other/append/{key}", {"value": 1})
    site.set_rules(keep_for="1d")
    site.append(key, "dropped")
    site.node.advance_clock(2 * DAY_S)
    site.await_count(key, None)
    assert site.request(200, "GET", f"/other/key/{key}").json["value"]["count"] == 1

    site.append(key, "kept")
    assert limits(site.set_rules(keep_for=0)) == {}
    site.request(200, "PUT", "/other", {"keep_for": "1d"}, ROOT)
    site.node.advance_clock(2 * DAY_S)
    site.append(key, "new")
    assert site.values(key) == ["kept", "new"]


def test_only_the_admin_sets_retention_and_other_rules_leave_it(site):
    assert shown_limits(site) == {}
    for token in BACKEND, user("writer", ["*"], ["*"]):
        site.request(403, "PUT", f"/{site.table}", {"keep": 1}, token)
    for rules in [
        {"keep": -1},
        {"keep": 1.5},
        {"keep": "many"},
        {"keep_for": "30"},
        {"keep_for": "-1d"},
        {"keep": 1, "keep_for": []},
    ]:
        site.set_rules(400, **rules)
    assert shown_limits(site) == {}
    site.set_rules(keep=50, keep_for="720h")
    site.set_rules(read="authenticated")
    assert shown_limits(site) == {"keep": 50, "keep_for": "30d"}
    assert limits(site.set_rules(keep_for="5400s")) == {"keep": 50, "keep_for": "90m"}
    assert limits(site.set_rules(keep_for="0")) == {"keep": 50}


def check_that_retention_goes_on(site, idle):
    assert shown_limits(site) == {"keep": 2, "keep_for": "1d"}
    for number in range(3):
        site.append("busy", number)
    assert [site.values("busy"), site.values(idle)] == [[1, 2], ["old"]]
    site.node.advance_clock(2 * DAY_S)
    site.await_count(idle, None)


def test_retention_goes_on_after_a_kill(site):
    site.set_rules(keep=2, keep_for="1d")
    site.append("idle", "old")
    site.restart()
    check_that_retention_goes_on(site, "idle")


def test_retention_goes_on_in_a_restored_backup(site):
    site.set_rules(keep=2, keep_for="1d")
    site.append("idle", "old")
    site.move_to_backup()
    check_that_retention_goes_on(site, "idle")


def test_a_stream_that_only_claims_earlier_entries_is_not_deleted(site):
    claiming, expiring = site.keys(2)
    redis = site.redis()
    redis("XGROUP", "CREATE", claiming, "workers", "$", "MKSTREAM")
    redis("XSETID", claiming, "5-0", "ENTRIESADDED", "3")
    site.set_rules(keep_for="1s")
    # The second round of the sweep begins when the first has seen every log.
    for _ in range(2):
        site.append(expiring, 1)
        site.await_count(expiring, None)
    assert redis("EXISTS", claiming) == 1
