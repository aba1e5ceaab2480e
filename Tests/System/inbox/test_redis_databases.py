"""A stream in one of Redis' databases has no ids or states, unless that database is strong."""

import pytest

from .sites import Site
from .test_ids import check_is_no_inbox, rows
from .test_inbox_hooks import Hook

REMEDY = "a table of your own"
PLAIN_FIELDS = {"event", "table", "key", "offset", "value"}


def check_refuses_inboxes(site):
    key, absent = site.keys(2)
    site.notify(key, "plain")
    check_is_no_inbox(site, key, REMEDY)
    site.notify(absent, "first", "a", status=409)
    assert site.count(absent) is None


def check_holds_inboxes(site):
    key = site.key()
    site.notify(key, "old", "a")
    site.mark(key, [site.notify(key, "new", "a")])
    assert rows(site, key) == [("a", "read", "new")]


def fill_inbox(site, key):
    """Leaves the values "xx" and "xxx". The first is read, and the second is a quiet replacement."""
    site.notify(key, "x", "a")
    site.mark(key, [site.notify(key, "xx", "b")])
    site.notify(key, "xxx", "a", is_quiet=True)


def check_has_plain_entries(site, key):
    check_is_no_inbox(site, key, REMEDY)
    assert site.values(key) == ["xx", "xxx"]
    for query in "?from=start", "?from=start&states=true":
        stream = site.subscribe(key, query)
        events = [stream.event() for _ in range(3)]
        assert [set(event) for event in events] == [PLAIN_FIELDS, PLAIN_FIELDS, PLAIN_FIELDS - {"value"}]


@pytest.mark.parametrize("table", ["default", "db15"])
def test_ids_states_and_marks_get_409(site, table):
    with Site(site.node, table=table) as database:
        check_refuses_inboxes(database)


def test_a_subscriber_that_asks_for_states_gets_plain_events(site):
    with Site(site.node, table="default") as database:
        stream = database.subscribe("k", "?from=start&states=true")
        assert "revision" not in stream.event()
        database.delete_entry("k", database.notify("k", 1))
        database.notify("k", 2)
        assert [set(stream.event()), set(stream.event())] == [PLAIN_FIELDS] * 2


def test_the_entries_of_an_earlier_inbox_stay_as_plain_entries(site):
    """A database that was strong has the same records as one in which version 2.0.0 kept inboxes."""
    with Site(site.node, table="db1", consistency="strong") as database:
        check_holds_inboxes(database)
        fill_inbox(database, "k")
        database.set_rules(consistency="eventual")
        check_has_plain_entries(database, "k")
        database.restart()
        check_has_plain_entries(database, "k")
        database.move_to_backup()
        check_has_plain_entries(database, "k")


@pytest.mark.parametrize("command", [("MOVE", "k", 0), ("COPY", "k", "k", "DB", 0)], ids=["move", "copy"])
def test_an_inbox_that_is_brought_into_a_database_arrives_as_plain_entries(site, command):
    with Site(site.node, table="default") as database:
        fill_inbox(site, "k")
        hook = Hook(database, key="k", wait_s=1, only="unread")
        stream = database.follow("k", "?from=start")
        assert site.redis()(*command) == 1
        assert [set(stream.event()), set(stream.event())] == [PLAIN_FIELDS] * 2
        check_has_plain_entries(database, "k")
        assert hook.sent() == [2, 3]
        assert [set(post.json) for post in hook.receiver.at("/hook")] == [PLAIN_FIELDS] * 3
