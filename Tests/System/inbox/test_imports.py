"""An append with `time` and `state` brings an old notification along."""

import errno
from contextlib import closing, suppress

import pytest

from harness import until
from harness.faults import Faults
from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S
from harness.node import Node, binary
from harness.ports import free_port

from .sites import BACKEND, DAY_S, KEEP, OPTIONS, ROOT, SECRETS, Site, days_ago, time_of
from .test_batches import statuses
from .test_entries import padded

TOO_OLD = "time must be later than"


def redis_times(site, key):
    return [int(name.partition("-")[0]) for name, _ in site.redis()("XRANGE", key, "-", "+")]


class Imports:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_each_kind_of_append_takes_a_time_and_a_state(self, site):
        site.set_rules(keep=KEEP)
        key, times = site.key(), [days_ago(days) for days in (400, 30, 2)]
        device = site.follow(key, "?states=true&from=start")
        offsets = [
            site.append(key, 0, f"?time={times[0]}&state=archived"),
            site.batch([key], 1, f"?time={times[1]}&state=read")["offsets"][key],
            *site.store_entries(
                [{"key": key, "value": 2, "time": times[2], "state": "unread"}, {"key": key, "value": 3}], "?state=read"
            ),
        ]
        times.append(time_of(offsets[3]))
        expected = [
            {"offset": offsets[number], "state": state, "time": times[number], "value": number}
            for number, state in enumerate(["archived", "read", "unread", "read"])
        ]
        assert [site.entries(key), site.page(key)["unread"], redis_times(site, key)] == [expected, 1, times]
        assert times[2] < time_of(offsets[0]), "an imported entry's offset is not new"
        appended = (event for event in iter(device.event, None) if event["event"] == "Appended")
        for entry, event in zip(expected, appended):
            assert {name: event[name] for name in entry} == entry

    def test_a_second_import_changes_nothing_and_buries_no_newer_entry(self, site):
        site.set_rules(keep=KEEP)
        keys = site.keys(4)
        entries = [
            {"key": key, "value": days, "id": str(days), "time": days_ago(days)} for days in (3, 2) for key in keys
        ]
        offsets = site.store_entries(entries)
        site.mark(keys[0], offsets)
        site.withdraw(keys[1], "2")
        site.append(keys[2], "today")
        before = [site.page(key) for key in keys]
        result = site.entry_batch([*entries, {"key": keys[2], "value": 1, "time": days_ago(1)}])
        assert list(statuses(result).values()) == [409] * (len(entries) + 1)
        assert all(error["error"].startswith(TOO_OLD) for error in result["errors"].values())
        (future,) = site.entry_batch([{"key": keys[3], "value": -1, "time": days_ago(-1)}])["errors"].values()
        assert [future["status"], future["error"].startswith("time lies in the future")] == [409, True]
        assert [site.page(key) for key in keys] == before

    def test_an_entry_that_is_older_than_keep_for_is_dropped_at_once(self, site):
        own, ruled = site.keys(2)
        site.set_rules(keep=KEEP, keep_for="10d")
        for key, query, values in (own, "?keep_for=3d", [1]), (ruled, "", [5, 1]):
            site.store_entries([{"key": key, "value": days, "time": days_ago(days)} for days in (20, 5, 1)], query)
            assert [site.values(key), site.page(key)["unread"]] == [values, len(values)]


def test_times_and_states_outlast_a_rewrite_a_kill_a_snapshot_and_a_backup(site):
    site.set_rules(keep=KEEP)
    key, states = site.key(), ["unread", "read", "archived"]
    # These fill several of the log's pages in memory.
    imported = [
        {"id": str(number), "state": states[number % 3], "time": days_ago(100 - number), "value": value}
        for number, value in enumerate(padded(40))
    ]
    offsets = site.store_entries([{"key": key, **entry} for entry in imported])
    *expected, withdrawn = [{"offset": offset, **entry} for offset, entry in zip(offsets, imported)]
    # So many replacements make the node rewrite the log.
    last_time = withdrawn["time"] + 200
    times = range(withdrawn["time"] + 1, last_time + 1)
    site.store_entries([{"key": key, "value": "x" * 200, "id": withdrawn["id"], "time": time} for time in times])
    site.withdraw(key, withdrawn["id"])

    def check():
        assert [site.entries(key), redis_times(site, key)] == [expected, [entry["time"] for entry in expected]]
        assert site.summary(key)["unread"] == 13
        site.append(key, "as old as the withdrawn entry", f"?time={last_time}", 409)

    check()
    site.restart()
    check()
    site.request(200, "POST", "/admin/snapshot", token=ROOT)
    site.restart()
    check()
    site.move_to_backup()
    check()
    site.append(key, "later", f"?time={last_time + 1}")


@pytest.mark.parametrize("limit_of", ["log", "table"])
def test_keep_for_counts_from_an_entrys_time_also_after_a_kill(site, limit_of):
    if limit_of == "table":
        site.set_rules(keep_for="10d")
    key, query = site.key(), "?keep_for=10d" if limit_of == "log" else ""
    site.store_entries([{"key": key, "value": days, "time": days_ago(days)} for days in (9, 7, 1)], query)
    site.node.advance_clock(2 * DAY_S)
    site.await_count(key, 2)
    site.restart()
    site.node.advance_clock(2 * DAY_S)
    site.await_count(key, 1)
    assert site.values(key) == [1]


@pytest.mark.parametrize("shards", [1, 3])
def test_an_entry_that_the_disk_has_refused_is_not_already_there_for_a_repeat(home, shards):
    """`needletail import` takes 409 for the sign that its first attempt has stored the entry."""
    faults = Faults(home)
    environment = {**SECRETS, **faults.environment}
    with (
        Node(binary(), home + "/data", *OPTIONS, env=environment, shards=shards, port=free_port()) as node,
        Site(node.wait_ready(), keep=KEEP) as site,
    ):
        query = f"?time={days_ago(1)}"

        def send(key):
            """None if the node closes the connection."""
            with closing(Connection(node, LONG_TIMEOUT_S)) as http, suppress(ConnectionError):
                return http.request("POST", site.path("append", key) + query, {"value": 1}, BACKEND).status

        # Otherwise the first log stores this rule, and that write would meet the full disk first.
        site.set_rules(consistency="ordered")
        faults.arm("pwrite", errno.ENOSPC)
        site.callback(faults.disarm, "pwrite")
        assert {send(key) for key in site.keys() for _ in range(2)} <= {None, 503}
        faults.disarm("pwrite")
        until(lambda: all(send(key) == 409 for key in site.keys()), "the entries are not stored", node, LONG_TIMEOUT_S)
        site.restart()
        assert {site.count(key) for key in site.keys()} == {1}
