"""`keep` bounds the memory of an inbox, and a node without memory still takes marks and removals."""

import itertools
import random
from contextlib import closing

import pytest

from harness import SEED, until
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S

from .sites import BACKEND, INBOX_ENTRIES_MAX, ROOT, user
from .test_batches import statuses
from .test_entries import AFTER_ALL

pytestmark = pytest.mark.seeded

#: What an inbox of notifications with 200 bytes may take, by its `keep`. Replacements may double it.
INBOX_BYTES_MAX = {100: 27_000, 20: 7_000}
MIB = 1 << 20
#: The node rewrites no log with more live entries than this.
REWRITE_BYTES_MAX = 2 * MIB


@pytest.fixture
def chance():
    return random.Random(SEED)


def notification(chance):
    """Its JSON has 200 bytes."""
    return chance.randbytes(99).hex()


def node_bytes(site):
    return site.request(200, "GET", "/metrics", token=ROOT).json["data_bytes"]


def pipeline(http, requests):
    http.send(b"".join(encode_request(*request, BACKEND) for request in requests))
    assert {http.read().status for _ in requests} <= {200, 201}


def fill_node(site, keys, chance):
    """Returns when each inbox has been refused."""
    while keys:
        result = site.batch(keys, notification(chance) * 5)
        assert set(statuses(result).values()) <= {507}
        keys = list(result["offsets"])


@pytest.mark.parametrize("keep", INBOX_BYTES_MAX)
@pytest.mark.parametrize("churn", ["one-id", "random-ids", "removals"])
def test_an_inbox_stays_small_behind_an_entry_that_never_changes(site, chance, keep, churn):
    key, redis, http = site.key(), site.redis(), site.enter_context(closing(Connection(site.node)))
    append, values = site.path("append", key) + f"?keep={keep}", {}
    for _ in range(3 * keep):
        site.notify(key, notification(chance), keep=keep)
        assert redis("MEMORY", "USAGE", key) <= INBOX_BYTES_MAX[keep]

    def replace(name):
        values.pop(name, None)
        values[name] = notification(chance)
        return "POST", f"{append}&id={name}", {"value": values[name]}

    pipeline(http, [replace(number) for number in range(keep)])
    for lap in range(200):
        requests = []
        for _ in range(50):
            name = keep - 1 if churn == "one-id" else chance.randrange(1, keep)
            if churn == "removals":
                requests.append(("DELETE", site.path("entries", key) + f"?id={name}", None))
            requests.append(replace(name))
        pipeline(http, requests)
        assert redis("MEMORY", "USAGE", key) <= 2 * INBOX_BYTES_MAX[keep]
        if lap == 20:
            early_bytes = node_bytes(site)
    assert site.values(key) == list(values.values())
    # The entries that were replaced since then have 1.8 MB.
    until(lambda: node_bytes(site) < early_bytes + MIB, "the node keeps the replaced entries", site.node)


def test_removals_alone_free_memory(site, chance):
    key, redis = site.key(), site.redis()
    offsets = [site.notify(key, notification(chance), keep=500) for _ in range(500)]
    for offset in offsets[1:-19]:
        site.delete_entry(key, offset)
    assert [site.count(key), redis("MEMORY", "USAGE", key) <= 2 * INBOX_BYTES_MAX[20]] == [20, True]


@pytest.mark.parametrize("way", ["table", "append"])
def test_a_lower_keep_frees_memory_in_proportion(site, chance, way):
    key, redis = site.key(), site.redis()
    for _ in range(1200):
        site.notify(key, notification(chance), keep=INBOX_ENTRIES_MAX)
    for keep, bytes_max in INBOX_BYTES_MAX.items():
        if way == "table":
            site.set_rules(keep=keep)
        else:
            site.notify(key, notification(chance), keep=keep)
        site.await_count(key, keep)
        until(lambda: redis("MEMORY", "USAGE", key) <= bytes_max, f"keep={keep} frees too little", site.node)


def test_a_full_node_takes_marks_and_removals_and_a_lower_keep_makes_room(start_site, chance):
    site = start_site("--max-memory", "48MiB")
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    keys, redis = site.keys(400), site.redis()
    site.batch(keys, "first", "?id=a")
    fill_node(site, keys, chance)
    for key in keys[:12]:
        offsets = [entry["offset"] for entry in site.entries(key)]
        assert site.mark(key, offsets[1:], "archived") == {"unread": 1}
        assert site.mark_up_to(key, AFTER_ALL) == {"unread": 0}
    assert site.batch(keys, "x" * 20_000)["offsets"] == {}
    for key in keys[:3]:
        entries = site.entries(key)
        for entry in entries[1:-1]:
            site.delete_entry(key, entry["offset"])
        site.withdraw(key, "a")
        assert site.entries(key) == entries[-1:]
    fill_node(site, keys, chance)

    def inbox_bytes():
        return sum(redis.pipeline(*[("MEMORY", "USAGE", key) for key in keys]))

    full_bytes, keep = inbox_bytes(), site.count(keys[-1]) // 5
    site.set_rules(keep=keep)
    until(lambda: inbox_bytes() < full_bytes * 0.3, "a fifth of the entries keeps its memory", site.node, pause=0.05)
    others = [f"new{number}" for number in range(100)]
    for _ in range(keep):
        until(lambda: not site.batch(others, notification(chance) * 5)["errors"], "the node stays full", site.node)


def test_an_owner_over_the_quota_marks_and_removes(site, chance):
    key, owner = site.key(), user("owner", ["*"], ["*"])
    offsets = [site.notify(key, notification(chance), str(number), keep=500, token=owner) for number in range(300)]
    site.node.argv[site.node.argv.index("--quota-bytes") + 1] = "4KiB"
    site.restart()
    site.notify(key, "x" * 20_000, keep=500, status=507, token=owner)
    assert site.mark(key, offsets[:100], "archived", token=owner) == {"unread": 200}
    assert site.mark_up_to(key, offsets[-2], token=owner) == {"unread": 1}
    for number in range(1, 299):
        site.withdraw(key, str(number), token=owner)
    assert site.states(key) == ["archived", "unread"]


def test_replacements_do_not_use_up_the_owners_quota(site):
    key, owner = site.key(), user("owner", ["*"], ["*"])
    site.notify(key, "pinned", token=owner)
    for number in range(300):
        site.notify(key, f"{number:20000}", "a", token=owner)
    assert site.count(key) == 2


def test_an_owner_at_two_thirds_of_the_quota_goes_on_replacing(site):
    key, owner = site.key(), user("owner", ["*"], ["*"])
    for number in range(70):
        site.notify(key, "x" * 10_000, str(number), keep=100, token=owner)
    for number in range(120):
        site.notify(key, "x" * 10_000, str(35 + number % 5), keep=100, token=owner)


def test_replacements_in_a_large_inbox_of_another_do_not_use_up_the_writers_quota(site):
    key, writer = site.key(), user("writer", ["*"], ["*"])
    # The writer's quota is full long before the holes are half of the log.
    site.append("ballast", "x" * 500_000, token=writer)
    for _ in range(200):
        site.notify(key, "x" * 10_000, keep=INBOX_ENTRIES_MAX)
    for _ in range(150):
        site.append(key, "x" * 17_000, "?id=a", token=writer)


def test_ids_of_another_user_count_for_that_user_despite_keep_bytes(site):
    key, owner, writer = site.key(), user("owner", ["*"], ["*"]), user("writer", ["*"], ["*"])
    site.node.argv[site.node.argv.index("--quota-bytes") + 1] = "64KiB"
    site.restart()
    site.append(key, 1, "?keep=1000&keep_bytes=1000", token=owner)
    for number in range(500):
        site.node.request("POST", site.path("append", key) + f"?id={number:0128}", {"value": 1}, writer)
    site.append("other", "x" * 40_000, token=owner)


def test_a_log_that_is_too_large_to_rewrite_refuses_appends_until_it_is_smaller(site):
    key, count, value = site.key(), 6, "x" * (REWRITE_BYTES_MAX // 4)
    for number in range(count):
        site.notify(key, value, str(number))
    path = site.path("append", key) + "?id=1"
    replies = (site.node.request("POST", path, {"value": value}, BACKEND) for _ in range(2 * count))
    accepted = list(itertools.takewhile(lambda reply: reply.status == 201, replies))
    assert count - 1 <= len(accepted) <= count + 1
    site.notify(key, value, "1", status=413)
    site.withdraw(key, "5")
    site.notify(key, "small", status=413)
    assert [site.mark_up_to(key, AFTER_ALL), site.count(key)] == [{"unread": 0}, count - 1]
    for name in "234":
        site.withdraw(key, name)
    site.notify(key, value, "1")
    redis = site.redis()
    until(
        lambda: redis("MEMORY", "USAGE", key) < REWRITE_BYTES_MAX, "the log is not rewritten", site.node, LONG_TIMEOUT_S
    )
