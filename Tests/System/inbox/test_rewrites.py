"""A short write may rewrite an inbox. These tests bound what one request can make the node copy."""

import re
import signal
from contextlib import closing

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.resp import Refusal

from .sites import BACKEND, INBOX_ENTRIES_MAX, ROOT, user
from .test_entries import AFTER_ALL

ENTRY = "x" * 100_000


@pytest.fixture
def site(start_site):
    """With one shard, the metrics have every write that was answered."""
    site = start_site(shards=1)
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    return site


def journal_bytes(site):
    text = site.request(200, "GET", "/metrics", token=ROOT, headers=["Accept: text/plain"]).body
    return sum(map(int, re.findall(rb"\nneedletail_journal_written_bytes_total\S* (\d+)", text)))


def fill_to_the_brink(site, keys, count):
    """Each log gets `count` entries and one with the id `x`. Removing that one makes the log due for a rewrite."""
    for query in [""] * count + ["?id=x"] * (count // 2 + 1):
        assert site.batch(keys, ENTRY, query)["errors"] == {}


def check_overtakes_rewrites(site):
    """In a cluster, each of these rewrites fills a draft. Another tenant must not wait a round for each."""
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    keys = [f"{{shard}}{number}" for number in range(8)]
    fill_to_the_brink(site, keys, 8)
    token = user("other", ["*"], ["*"])
    with (
        closing(Connection(site.node, LONG_TIMEOUT_S)) as backend,
        closing(Connection(site.node, LONG_TIMEOUT_S)) as other,
    ):
        append = "POST", site.path("append", "{shard}other"), {"value": 1}, token
        read = "GET", site.path("key", "{shard}other"), None, token
        other.expect(201, *append)
        site.node.freeze()
        for key in keys:
            backend.send(encode_request("POST", site.path("append", key) + "?id=x", {"value": 1}, BACKEND))
        # The read waits for the first append's round. So all rewrites have arrived before the second append.
        other.send(encode_request(*append) + encode_request(*read) + encode_request(*append))
        site.node.process.send_signal(signal.SIGCONT)
        last_offset = [other.read() for _ in range(3)][-1].json["offset"]
        offsets = [backend.read().json["offset"] for _ in keys]
    assert last_offset < offsets[-1]


def test_a_full_quota_does_not_rewrite_the_holes_of_others(site):
    key, writer = site.key(), user("writer", ["*"], ["*"])
    offsets = [site.append(key, ENTRY) for _ in range(20)]
    for offset in offsets[1:3]:
        site.delete_entry(key, offset)
    site.append("ballast", "x" * 950_000, token=writer)
    before = journal_bytes(site)
    site.append(key, "short", token=writer)
    assert journal_bytes(site) - before < len(ENTRY)


def test_a_mark_does_not_journal_the_values_between_its_entries(site):
    key = site.key()
    site.fill(key, ["x" * 7000] * 100)
    before = journal_bytes(site)
    assert site.mark_up_to(key, AFTER_ALL) == {"unread": 0}
    assert journal_bytes(site) - before < 50_000
    site.restart()
    assert site.states(key) == ["read"] * 100


def test_a_transaction_rewrites_one_large_inbox_and_leaves_the_others_to_later_writes(site):
    keys, count = site.keys(4), 12
    fill_to_the_brink(site, keys, count)
    redis = site.redis()
    deletions = [("XDEL", key, redis("XREVRANGE", key, "+", "-", "COUNT", 1)[0][0]) for key in keys]
    before = journal_bytes(site)
    assert redis.pipeline(("MULTI",), *deletions, ("EXEC",))[-1] == [1] * len(keys)
    assert (journal_bytes(site) - before) // (count * len(ENTRY)) == 1
    for key in keys:
        site.append(key, "later")
        assert site.values(key) == [ENTRY] * count + ["later"]
    assert (journal_bytes(site) - before) // (count * len(ENTRY)) == len(keys)


def test_a_script_can_not_pile_up_holes_behind_a_rewrite(site):
    large, small = site.keys(2)
    fill_to_the_brink(site, [large], 12)
    site.append(small, ENTRY)
    redis = site.redis()
    script = """
        redis.call('XDEL', KEYS[1], ARGV[1])
        for _ = 1, 10 do redis.call('XDEL', KEYS[2], redis.call('XADD', KEYS[2], '*', 'value', ARGV[2])) end
    """
    last_id = redis("XREVRANGE", large, "+", "-", "COUNT", 1)[0][0]
    with pytest.raises(Refusal, match="TRYAGAIN"):
        redis("EVAL", script, 2, large, small, last_id, f'"{ENTRY}"')
    redis("XADD", small, "*", "value", f'"{ENTRY}"')
    assert site.count(small) == 2


def test_a_slow_turn_names_the_batch_and_its_user(start_site):
    site = start_site("--test-turn", "1ms", shards=1)
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    line = re.compile(rf'slow turn ms=\d+ request="POST /{site.table}/append" principal=\S*writer')

    def is_logged():
        fill_to_the_brink(site, [site.key()], 20)
        assert site.batch([site.key()], 1, "?id=x", token=user("writer", ["*"], ["*"]))["errors"] == {}
        site.request(200, "DELETE", site.path("key", site.key()))
        return line.search(site.node.log())

    until(is_logged, "no slow turn names the batch", site.node)
