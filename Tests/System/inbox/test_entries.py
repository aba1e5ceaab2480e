"""GET and DELETE /TABLE/entries/KEY"""

import base64
import re

from harness.producers import START

from .sites import PAGE_ENTRIES_MAX, user

#: A page ends at about this size.
PAGE_BYTES = 1 << 20
#: The node keeps a log in pieces of at most 16 KiB, so a few hundred of these entries fill several.
PADDING = "x" * 200
AFTER_ALL = "0009999999999999_0000000000000000"
#: One request passes over fewer deleted entries than this.
DELETED_RUN_MAX = 100_000
#: Durable Streams takes at most 65,536 entries in one request.
FILL_ENTRIES_MAX = 50_000


def padded(count):
    return [f"{number} {PADDING}" for number in range(count)]


def values_of(page):
    return [entry["value"] for entry in page["entries"]], page["more"]


def log_with_deleted_run(site, count):
    """The deleted entries lie between the values "old" and "new". Returns the key."""
    key, redis = site.key(), site.redis()
    site.fill(key, ["oldest", "old"])
    for first in range(0, count, FILL_ENTRIES_MAX):
        site.request(204, "POST", site.path("log", key), [0] * min(FILL_ENTRIES_MAX, count - first))
    site.append(key, "new")
    site.await_count(key, count + 3)
    ids = [name for name, _ in redis("XRANGE", key, "-", "+")][2:-1]
    for first in range(0, count, PAGE_ENTRIES_MAX):
        redis("XDEL", key, *ids[first : first + PAGE_ENTRIES_MAX])
    site.await_count(key, 3)
    return key


def check_run_of_deleted_entries(site, count):
    key = log_with_deleted_run(site, count)
    for limit in 1, 2, 20:
        assert [entry["value"] for page in site.pages(key, limit) for entry in page] == ["new", "old", "oldest"]


class Entries:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_pages_lead_from_the_newest_entry_to_the_oldest(self, site):
        key, values = site.key(), padded(300)
        site.fill(key, values[:280])
        offsets = [site.append(key, value) for value in values[280:]]
        newest = [{"offset": offset, "value": value} for offset, value in zip(offsets, values[280:])][::-1]
        assert site.page(key) == {"entries": newest, "more": True}
        for limit, lengths in [(7, [7] * 42 + [6]), (100, [100] * 3), (299, [299, 1]), (300, [300]), (1000, [300])]:
            pages = site.pages(key, limit)
            assert [len(page) for page in pages] == lengths
            assert [entry["value"] for page in pages for entry in page] == values[::-1]

    def test_before_takes_any_offset_also_one_that_retention_has_dropped(self, site):
        key = site.key()
        offsets = [site.append(key, number, "?keep=3") for number in range(5)]
        for before, values in [
            (START, []),
            (offsets[0], []),
            (offsets[2], []),
            (offsets[3], [2]),
            (AFTER_ALL, [4, 3, 2]),
        ]:
            assert values_of(site.page(key, f"?before={before}")) == (values, False)
        between = offsets[3][:-1] + "7"
        assert values_of(site.page(key, f"?before={between}&limit=1")) == ([3], True)

    def test_the_offset_of_a_paged_entry_resumes_a_reader(self, site):
        key, values = site.key(), padded(200)
        site.fill(key, values)
        entries = site.entries(key)
        for index in [0, 75, 198]:
            assert (
                site.request(200, "GET", site.path("log", key) + "?offset=" + entries[index]["offset"]).json
                == values[index + 1 :]
            )

    def test_a_page_of_large_entries_ends_early_and_a_huge_entry_comes_whole(self, site):
        key = site.key()
        large = [str(number) * 200_000 for number in range(10)]
        values = ["small", "h" * 3 * PAGE_BYTES, *large]
        for value in values:
            site.append(key, value)
        pages = site.pages(key)
        assert len(pages[0]) in (5, 6)
        assert [entry["value"] for page in pages for entry in page] == values[::-1]

    def test_entries_of_xadd_are_objects_and_binary_ones_are_base64(self, site):
        stream, binary = site.keys(2)
        redis = site.redis()
        redis("XADD", stream, "*", "title", 'a "quote"', "n", 1)
        site.await_count(stream, 1)
        assert site.values(stream) == [{"title": 'a "quote"', "n": "1"}]
        data = bytes(range(256))
        site.request(
            201,
            "PUT",
            site.path("log", binary),
            headers=["Content-Type: application/octet-stream", "Content-Length: 0"],
        )
        follower = site.follow(binary)
        site.append_bytes(binary, data)
        event = follower.event()
        site.await_count(binary, 1)
        assert site.entries(binary) == [
            {"offset": event["offset"], "value": base64.b64encode(data).decode(), "encoding": "base64"}
        ]

    def test_only_a_reader_gets_a_page_and_only_a_writer_deletes_an_entry(self, site):
        key, missing = site.keys(2)
        offset = site.append(key, "hers")
        topic = f"{site.table}/{key}"
        reader, writer, stranger = (
            user("reader", read=[topic]),
            user("writer", read=[topic], write=[topic]),
            user("stranger"),
        )
        for name in key, missing:
            site.page(name, status=401, token=None)
            site.page(name, status=403, token=stranger)
            site.delete_entry(name, offset, 401, token=None)
            site.delete_entry(name, offset, 403, token=reader)
        assert values_of(site.page(key, token=reader)) == (["hers"], False)
        assert site.delete_entry(key, offset, token=writer) == {"deleted": 1}
        assert site.page(key, token=reader) == {"entries": [], "more": False}

    def test_under_the_rule_owner_only_the_owner_pages_and_deletes(self, site):
        site.set_rules(read="owner", write="owner")
        key, owner, other = site.key(), user("owner", ["*"], ["*"]), user("other", ["*"], ["*"])
        offset = site.append(key, "hers", token=owner)
        site.page(key, status=403, token=other)
        site.delete_entry(key, offset, 401, token=other)
        assert values_of(site.page(key, token=owner)) == (["hers"], False)
        site.delete_entry(key, offset, token=owner)

    def test_a_deleted_entry_leaves_pages_counts_and_readers_without_an_event(self, site):
        key, values = site.key(), padded(200)
        site.fill(key, values)
        entries = site.entries(key)
        follower = site.follow(key)
        deleted = [0, 1, 74, 75, 76, 100, 199]
        for index in deleted:
            assert site.delete_entry(key, entries[index]["offset"]) == {"deleted": 1}
            site.delete_entry(key, entries[index]["offset"], 404)
        kept = [entry for index, entry in enumerate(entries) if index not in deleted]
        assert site.entries(key) == kept
        assert [len(page) for page in site.pages(key, len(kept))] == [len(kept)]
        assert values_of(site.page(key, f"?limit=1&before={entries[76]['offset']}")) == ([values[73]], True)
        record = site.request(200, "GET", site.path("key", key) + "?after=" + entries[75]["offset"]).json
        assert [record["value"]["count"], record["after"]] == [len(kept), 121]
        assert site.request(200, "GET", site.path("log", key) + "?offset=-1").json == [entry["value"] for entry in kept]
        site.append(key, "next")
        assert follower.event()["value"] == "next"

    def test_only_the_exact_offset_deletes_an_entry(self, site):
        key, missing = site.keys(2)
        offsets = [site.append(key, number, "?keep=2") for number in range(3)]
        for offset in [START, offsets[0], offsets[1][:-1] + "7", AFTER_ALL]:
            site.delete_entry(key, offset, 404)
        site.delete_entry(missing, offsets[1], 404)
        site.page(missing, status=404)
        assert [site.values(key), site.count(missing)] == [[1, 2], None]

    def test_paging_crosses_2000_deleted_entries(self, site):
        check_run_of_deleted_entries(site, 2000)


def test_paging_crosses_99999_deleted_entries(site):
    check_run_of_deleted_entries(site, DELETED_RUN_MAX - 1)


def test_a_longer_run_of_deleted_entries_gets_413_and_the_offset_that_skips_it(site):
    key = log_with_deleted_run(site, DELETED_RUN_MAX + 10)
    first = site.page(key)
    assert values_of(first) == (["new"], True)
    error = site.page(key, "?before=" + first["entries"][0]["offset"], status=413)["error"]
    assert values_of(site.page(key, "?" + re.search(r"before=\w+", error)[0])) == (["old", "oldest"], False)


def test_a_malformed_request_gets_400_and_deletes_nothing(site):
    key = site.key()
    offset = site.append(key, 1)
    for query in ["?limit=0", "?limit=1001", "?limit=-1", "?limit=x", "?before=7", "?before=", "?unknown=1"]:
        site.page(key, query, status=400)
    for query in ["", "?offset=", "?offset=7", "?offset=-1", f"?before={offset}", f"?offset={offset}&limit=1"]:
        site.request(400, "DELETE", site.path("entries", key) + query)
    assert site.values(key) == [1]


def test_deleted_entries_stay_deleted_after_a_kill(site):
    key = site.key()
    site.fill(key, padded(200))
    entries = site.entries(key)
    for index in [199, 100, 0]:
        site.delete_entry(key, entries.pop(index)["offset"])
    site.restart()
    assert [site.entries(key), site.count(key)] == [entries, 197]
