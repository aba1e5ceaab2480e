"""What webhooks and pushes get of replaced, quiet, marked and removed entries."""

import time

import pytest

from harness import until
from harness.members import LONG_TIMEOUT_S
from harness.receiver import PUSH_KEYS, Receiver

from .sites import KEEP, ROOT, time_of
from .test_entries import padded
from .test_mark_rights import PUSH

#: What encryption adds to a push. So the tests tell entries apart by their lengths.
SEALING = 103
WAIT_S = 600
#: The length of the entry that ends each step. A hook sends the entries of a log in order.
END = 99


class Hook:
    """A hook on one inbox. An entry is a text, and the tests name it by its length."""

    def __init__(self, site, kind="webhook", key=None, wait_s=WAIT_S, keep=KEEP, **fields):
        self.site, self.kind, self.key, self.wait_s = site, kind, key or site.key(), wait_s
        self.receiver, self.path = site.enter_context(Receiver()), f"/hooks/{site.table}"
        url = self.receiver.url + "/hook"
        target = {"url": url} if kind == "webhook" else {"push": {"endpoint": url, "keys": PUSH_KEYS}}
        wait = {"wait": f"{wait_s}s"} if wait_s else {}
        self.body = {"topics": [f"{site.table}/{self.key}"], **target, **wait, **fields}
        site.request(201, "PUT", self.path, self.body, ROOT)
        self.keep, self.seen_count = keep, 0

    def notify(self, length, entry_id=None, is_quiet=False):
        return self.site.notify(self.key, "x" * length, entry_id, is_quiet, self.keep)

    def shown(self):
        return self.site.request(200, "GET", self.path, token=ROOT).json

    def wait_for(self, condition, what):
        until(condition, what, self.site.node, LONG_TIMEOUT_S, 0.01)

    def pass_time(self, seconds):
        """The wait begins when the hook has learnt of the first entry."""
        self.wait_for(lambda: self.shown()["owed"], "nothing is pending")
        self.site.node.advance_clock(seconds)

    def accepted(self):
        posts = self.receiver.at("/hook", accepted=True)[self.seen_count :]
        return [len(post.json["value"]) if self.kind == "webhook" else len(post.body) - SEALING for post in posts]

    def sent(self):
        """Lets all entries become due, and returns those that have arrived since the last call."""
        self.notify(END)
        passed_at = None

        def has_arrived():
            nonlocal passed_at
            if END in self.accepted():
                return True
            # The hook may have known only an earlier entry when the time passed. Then the last one waits anew.
            if self.wait_s and (passed_at is None or time.monotonic() - passed_at > 2) and self.shown()["owed"]:
                self.site.node.advance_clock(self.wait_s)
                passed_at = time.monotonic()
            return False

        self.wait_for(has_arrived, "the last entry does not arrive")
        self.wait_for(lambda: self.shown()["owed"] == 0, "entries stay pending")
        lengths = self.accepted()
        self.seen_count += len(lengths)
        return lengths[: lengths.index(END)]


class InboxHooks:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_webhook_gets_id_and_replaces_but_no_marks_removals_or_quiet_news(self, site):
        hook = Hook(site, wait_s=0)
        site.callback(site.request, 204, "DELETE", hook.path, token=ROOT)
        hook.notify(1, "a")
        assert hook.sent() == [1]
        quiet = hook.notify(2, "a", is_quiet=True)
        site.mark(hook.key, [quiet])
        assert hook.sent() == []
        loud = hook.notify(3, "a")
        assert hook.sent() == [3]
        site.withdraw(hook.key, "a")
        assert hook.sent() == []
        fields = {"offset": loud, "id": "a", "replaces": quiet, "time": time_of(loud), "value": "xxx"}
        assert {"event": "Appended", "table": site.table, "key": hook.key, **fields} in [
            post.json for post in hook.receiver.posts
        ]
        assert hook.shown().get("last_error") is None


def test_a_hook_skips_entries_that_were_replaced_or_removed_while_it_waited(start_hook):
    hook = start_hook()
    for length, name in enumerate("abacda", 1):
        hook.notify(length, name)
    hook.site.withdraw(hook.key, "c")
    assert hook.sent() == [2, 5, 6]


def test_a_quiet_entry_is_sent_if_the_older_one_was_pending_or_there_was_none(start_hook):
    hook = start_hook()
    hook.notify(1, "a")
    hook.notify(2, "a", is_quiet=True)
    hook.notify(3, "new", is_quiet=True)
    assert hook.sent() == [2, 3]
    hook.notify(4, "b")
    for length in 5, 6, 7:
        hook.notify(10 + length)
        hook.notify(length, "b", is_quiet=True)
    assert hook.sent() == [15, 16, 17, 7]


def test_a_quiet_entry_is_not_sent_after_the_older_one_also_in_a_chain(start_hook):
    hook = start_hook()
    hook.notify(1, "a")
    assert hook.sent() == [1]
    hook.notify(2, "a", is_quiet=True)
    assert hook.sent() == []
    hook.notify(3)
    for length in 4, 5, 6:
        hook.notify(length, "a", is_quiet=True)
    assert hook.sent() == [3]
    hook.notify(7, "a", is_quiet=True)
    hook.notify(8, "a")
    hook.notify(9, "a", is_quiet=True)
    assert hook.sent() == [9]


def test_each_quiet_entry_follows_its_own_older_one_when_only_some_were_due(start_hook):
    hook = start_hook()
    for length, name in enumerate("abcd", 1):
        hook.notify(length, name)
    hook.pass_time(WAIT_S / 2)
    # Entries go in order, so this one holds the quiet ones back.
    hook.notify(9)
    hook.notify(5, "a", is_quiet=True)
    hook.notify(6, "c", is_quiet=True)
    hook.pass_time(WAIT_S / 2)
    hook.wait_for(lambda: hook.accepted() == [2, 4], "the entries between do not arrive")
    hook.notify(7, "b", is_quiet=True)
    hook.notify(8, "a", is_quiet=True)
    assert hook.sent() == [2, 4, 9, 6, 8]


def test_quiet_updates_do_not_put_off_a_pending_entry(start_hook):
    hook = start_hook()
    hook.notify(1, "a")
    hook.pass_time(WAIT_S / 2)
    hook.notify(2, "a", is_quiet=True)
    hook.pass_time(WAIT_S / 2)
    hook.wait_for(lambda: hook.accepted() == [2], "the entry waits anew")


def test_a_quiet_entry_is_not_sent_if_the_older_one_was_seen_or_came_before_the_hook(start_hook):
    site = start_hook.site
    site.notify(site.key(), "x", "before")
    hook = start_hook()
    seen = {"seen": f"{site.table}/{hook.key}", "offset": hook.notify(2, "seen")}
    site.request(204, "POST", hook.path, seen, ROOT)
    hook.notify(3, "before", is_quiet=True)
    hook.notify(4, "seen", is_quiet=True)
    assert hook.sent() == []


def test_a_rewritten_log_and_a_kill_keep_what_is_pending(start_hook):
    hook = start_hook()
    hook.notify(1, "sent")
    assert hook.sent() == [1]
    # Now a kill repeats nothing.
    hook.site.await_hook_checkpoint()
    hook.notify(2, "pending")
    for value in padded(100):
        for name in "sent", "pending":
            hook.site.notify(hook.key, value, name, is_quiet=True)
    hook.notify(3, "sent", is_quiet=True)
    hook.notify(4, "pending", is_quiet=True)
    hook.site.restart()
    assert hook.sent() == [4]


def test_only_unread_skips_what_was_read_or_archived_before_it_was_due(start_hook):
    hook = start_hook(only="unread")
    site, key = hook.site, hook.key
    offsets = [hook.notify(length, str(length)) for length in range(1, 7)]
    site.mark_up_to(key, offsets[3])
    site.mark(key, [offsets[4]], "archived")
    site.mark(key, [offsets[1]], "unread")
    hook.notify(7, "3", is_quiet=True)
    hook.notify(8, "4")
    assert [hook.shown()["only"], hook.sent()] == ["unread", [2, 6, 8]]
    site.mark(key, offsets, "unread")
    site.restart()
    assert hook.shown()["only"] == "unread"


def test_without_only_a_hook_sends_entries_that_were_read(start_hook):
    hook = start_hook()
    hook.site.mark(hook.key, [hook.notify(1), hook.notify(2, "a")], "archived")
    hook.notify(3, "a", is_quiet=True)
    assert [hook.sent(), "only" in hook.shown()] == [[1, 3], False]


def test_only_needs_wait_and_leaves_other_logs_and_records_alone(site):
    hook = Hook(site, key="*", only="unread")
    without_wait = {name: value for name, value in hook.body.items() if name != "wait"}
    for body in without_wait, *[hook.body | {"only": only} for only in ("read", "", True, ["unread"])]:
        site.request(400, "PUT", hook.path, body, ROOT)
    site.append("log", 1)
    site.request(201, "PUT", site.path("key", "record"), {"value": 1})
    hook.wait_for(lambda: hook.shown()["owed"] == 2, "the changes are not pending")
    hook.pass_time(WAIT_S)
    assert sorted(post.json["key"] for post in hook.receiver.wait("/hook", 2)) == ["log", "record"]


@pytest.mark.parametrize("kind", ["webhook", "push"])
def test_an_entry_that_a_receiver_has_refused_is_still_pending(start_site, kind):
    hook = Hook(start_site(*PUSH), kind)
    hook.receiver.replies["/hook"] = 500
    hook.notify(1, "a")
    hook.pass_time(WAIT_S)
    hook.wait_for(lambda: hook.shown().get("last_error"), "the failure is not shown")
    hook.notify(2, "a", is_quiet=True)
    # An attempt that began before the replacement must fail too.
    hook.receiver.replies["/hook"] = lambda post: (500 if post.body == hook.receiver.posts[0].body else 204, {})
    assert [length for length in hook.sent() if length != 1] == [2]


def test_replacements_count_as_no_gap_and_push_no_pending_entry_out(start_hook):
    """A push hook has at most 100 pending changes."""
    hook = start_hook()
    hook.notify(1, "a")
    hook.notify(2)
    for _ in range(150):
        hook.notify(3, "a")
    assert hook.sent() == [2, 3]
    metrics = hook.site.request(200, "GET", "/metrics", token=ROOT, headers=["Accept: text/plain"]).body.decode()
    assert {"needletail_hook_gaps_total 0", "needletail_hook_drops_total 0"} <= set(metrics.splitlines())
