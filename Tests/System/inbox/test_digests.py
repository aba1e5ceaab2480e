"""What digests and bundles need: the unread count in a summary, an entry by its id, and an append on a condition."""

import itertools
import threading
from contextlib import closing

import pytest

from harness.members import eventually, parallel_map
from harness.subscribers import Stream

from .sites import BACKEND, KEEP

COMMENT_COUNT = 10


def etag_of(site, key, query=""):
    return site.request(200, "GET", site.path("entries", key) + query).headers["etag"]


def unread_counts(records):
    return {key: record["value"].get("unread") for key, record in records.items()}


class Digests:
    """test_everywhere.py runs these tests on one node and in clusters."""

    @pytest.mark.parametrize("keep_of", ["log", "table"])
    def test_each_summary_of_an_inbox_has_its_unread_count(self, site, keep_of):
        if keep_of == "table":
            site.set_rules(keep=KEEP)
        query = f"?keep={KEEP}" if keep_of == "log" else ""
        expected = {key: number % 3 for number, key in enumerate(site.keys())}
        entries = [
            {"key": key, "value": 1, "state": state}
            for key, count in expected.items()
            for state in ["read", "archived", *["unread"] * count]
        ]
        site.store_entries(entries, query)
        if keep_of == "log":
            site.append("no inbox", 1)
            expected["no inbox"] = None
        assert {key: site.summary(key).get("unread") for key in expected} == expected
        assert unread_counts(site.request(200, "GET", f"/{site.table}/store").json) == expected
        assert unread_counts(site.request(200, "POST", f"/{site.table}/keys", list(expected)).json) == expected
        with closing(Stream(site.node, f"/{site.table}/subscribe?prefix=", BACKEND, site.last_write)) as stream:
            initial = itertools.islice(stream.events(), len(expected))
            assert unread_counts({event["key"]: event["value"] for event in initial}) == expected

    def test_a_page_for_an_id_has_only_that_entry(self, site):
        key, missing = site.keys(2)
        site.notify(key, "replaced", "a & b")
        site.mark(key, [site.notify(key, "wanted", "a & b")])
        # The entry is not among the newest 20, which a page has by default.
        site.store_entries([{"key": key, "value": number, "id": f"a{number}"} for number in range(25)])
        site.withdraw(key, "a7")
        wanted, revision = site.entries(key)[0], site.revision(key)
        for query, entries in [
            ("?id=a%20%26%20b", [wanted]),
            ("?id=a%20%26%20b&state=read,archived", [wanted]),
            ("?id=a%20%26%20b&state=unread", []),
            ("?id=a", []),
            ("?id=a7", []),
        ]:
            assert site.page(key, query) == {"entries": entries, "more": False, "unread": 24, "revision": revision}
        site.page(missing, "?id=a", 404)

    def test_an_append_takes_a_pages_etag_until_anything_changes_the_log(self, site):
        key = site.key()
        first = site.notify(key, "first", headers=["If-None-Match: *"])
        site.notify(key, "refused", status=412, headers=["If-None-Match: *"])
        for change in [
            lambda: site.notify(key, "other", "other"),
            lambda: site.mark(key, [first]),
            lambda: site.withdraw(key, "other"),
        ]:
            stale = etag_of(site, key, "?id=bundle")
            change()
            site.notify(key, "refused", "bundle", status=412, headers=[f"If-Match: {stale}"])
            assert "refused" not in site.values(key)
            fresh = etag_of(site, key, "?id=bundle")
            assert fresh == etag_of(site, key)
            site.notify(key, "accepted", "bundle", headers=[f"If-Match: {fresh}"])
        assert site.values(key) == ["first", "accepted"]


def check_simultaneous_comments(site, nodes):
    """Each writer reads the bundle, and replaces it with a count that is one higher. All begin without a log."""
    key, have_all_read = site.key(), threading.Barrier(COMMENT_COUNT)
    read_path = site.path("entries", key) + "?id=comments&state=unread"
    append_path = site.path("append", key) + f"?id=comments&keep={KEEP}"

    def read_bundle(node):
        """The count so far, and the condition that it is still true."""
        page = node.request("GET", read_path, None, BACKEND)
        if page.status == 404:
            return 0, "If-None-Match: *"
        assert page.status == 200, page
        return sum(entry["value"] for entry in page.json["entries"]), f"If-Match: {page.headers['etag']}"

    def try_comment(node, count, condition):
        reply = node.request("POST", append_path, {"value": count + 1}, BACKEND, [condition])
        assert reply.status in (201, 412), reply
        return reply.status == 201

    def comment(node):
        bundle = read_bundle(node)
        have_all_read.wait(node.timeout_s)
        if not try_comment(node, *bundle):
            eventually(lambda: try_comment(node, *read_bundle(node)), "a comment is always refused")

    # A table's first log can meet other writes with 503, so that happens beforehand.
    site.append("another log", 1)
    parallel_map(comment, list(itertools.islice(itertools.cycle(nodes), COMMENT_COUNT)))
    for node in nodes:
        eventually(lambda: read_bundle(node)[0] == COMMENT_COUNT, "a comment is not counted")


def test_simultaneous_comments_are_all_counted(site):
    check_simultaneous_comments(site, [site.node])
