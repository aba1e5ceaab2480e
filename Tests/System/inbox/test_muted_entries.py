"""No hook ever sends an entry with `hooks=false` or with a `time`.

Each test also appends loud entries, which must arrive. So it can't pass because a hook sends nothing at all.
"""

from collections import defaultdict

import pytest

from harness import until
from harness.members import LONG_TIMEOUT_S, eventually
from harness.node import binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.spread import Spread

from .sites import BACKEND, INBOX_ENTRIES_MAX, KEEP, OPTIONS, ROOT, SECRETS, Site, days_ago
from .test_batches import KEYS_MAX
from .test_inbox_hooks import END, SEALING, WAIT_S, Hook
from .test_mark_rights import PUSH

#: A push is encrypted, so the tests tell entries apart by their lengths. No loud entry has this one.
MUTED = "x" * 50


class MutedEntries:
    """test_everywhere.py runs this test on one node and in clusters."""

    def test_subscribers_get_the_muted_entries_of_each_kind_of_append_and_a_webhook_does_not(self, site):
        site.set_rules(keep=KEEP)
        hook = Hook(site, wait_s=0)
        site.callback(site.request, 204, "DELETE", hook.path, token=ROOT)
        key, stream = hook.key, site.follow(hook.key, "?from=start")
        site.append(key, MUTED, f"?time={days_ago(2)}")
        site.store_entries([{"key": key, "value": MUTED, "time": days_ago(1)}, {"key": key, "value": "x"}])
        site.append(key, MUTED, "?hooks=false")
        site.batch([key], MUTED, "?hooks=false")
        site.store_entries([{"key": key, "value": MUTED, "hooks": False}, {"key": key, "value": "xx"}])
        site.store_entries([{"key": key, "value": MUTED}, {"key": key, "value": "xxx", "hooks": True}], "?hooks=false")
        values = [MUTED, MUTED, "x", MUTED, MUTED, MUTED, "xx", MUTED, "xxx"]
        assert [site.values(key), [stream.event()["value"] for _ in values]] == [values, values]
        assert hook.sent() == [1, 2, 3]


def append_all(hook, *entries):
    hook.site.store_entries([{"key": hook.key, "value": MUTED, **entry} for entry in entries], f"?keep={hook.keep}")


def test_a_quiet_replacement_of_a_muted_entry_is_muted_and_another_is_not(start_hook):
    hook = start_hook()
    append_all(hook, {"id": "imported", "time": days_ago(1)}, {"id": "muted", "hooks": False})
    hook.notify(1)
    for name in ["imported", "muted"] * 2:
        hook.notify(len(MUTED), name, is_quiet=True)
    assert hook.sent() == [1]
    hook.notify(2, "imported")
    hook.notify(3, "muted")
    hook.notify(4, "muted", is_quiet=True)
    assert hook.sent() == [2, 4]


def test_a_muted_replacement_of_a_pending_entry_leaves_nothing_to_send(start_hook):
    hook = start_hook()
    for length, name in enumerate("abcd", 1):
        hook.notify(length, name)
    append_all(
        hook,
        {"id": "a", "hooks": False},
        {"id": "b", "hooks": False, "quiet": True},
        {"id": "c", "hooks": False, "quiet": True},
        {"id": "c", "quiet": True},
    )
    assert hook.sent() == [4]


def test_a_page_that_has_seen_a_muted_entry_takes_no_later_one_away(start_hook):
    hook = start_hook()
    first = hook.notify(1)
    append_all(hook, {"hooks": False})
    muted = hook.site.entries(hook.key)[-1]["offset"]
    hook.notify(2)
    hook.notify(3)
    hook.wait_for(lambda: hook.shown()["owed"] == 3, "the loud entries are not pending")
    for offset in first, muted:
        seen = {"seen": f"{hook.site.table}/{hook.key}", "offset": offset}
        assert hook.site.node.request("POST", hook.path, seen, ROOT).status < 300
    assert hook.sent() == [2, 3]


@pytest.mark.parametrize(("muted_count", "keep"), [(150, INBOX_ENTRIES_MAX), (25_000, 0)], ids=["inbox", "long log"])
@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_muted_entries_are_not_owed_and_push_no_pending_entry_out(start_hook, muted_count, keep, is_killed):
    """A push hook has at most 100 pending changes."""
    hook = start_hook(keep=keep)
    hook.notify(1)
    for first in range(0, muted_count, KEYS_MAX):
        append_all(hook, *[{"hooks": False}] * min(KEYS_MAX, muted_count - first))
    hook.notify(2)
    append_all(hook, *[{"hooks": False}] * 150)
    if is_killed:
        hook.site.restart()
    hook.wait_for(lambda: hook.shown()["owed"] >= 2, "the loud entries are not pending")
    # After a kill, a loud entry may count twice: it was stored as pending, and the scan finds it again.
    assert hook.shown()["owed"] <= (4 if is_killed else 2)
    hook.pass_time(WAIT_S)
    hook.wait_for(lambda: len(hook.accepted()) >= 2, "the loud entries do not arrive")
    assert hook.sent() == [1, 2]


class StalledHooks:
    """A webhook on a whole table, and a push hook on one of its inboxes. Their receiver hangs until `check`."""

    def __init__(self, site, keys):
        self.site, self.keys = site, keys
        #: The lengths of the loud entries, by their key.
        self.loud = defaultdict(set)
        self.receiver = receiver = site.enter_context(Receiver())
        receiver.replies = {"/webhook": receiver.never, "/push": receiver.never}
        site.set_rules(keep=KEEP)
        webhook = {"topics": [f"{site.table}/*"], "url": receiver.url + "/webhook"}
        push = {"topics": [f"{site.table}/{keys[0]}"], "push": {"endpoint": receiver.url + "/push", "keys": PUSH_KEYS}}
        site.request(201, "PUT", "/hooks/webhook", webhook, ROOT)
        site.request(201, "PUT", "/hooks/push", push, ROOT)
        self.store("import", [{"key": key, "value": MUTED, "id": "imported", "time": days_ago(1)} for key in keys])

    def store(self, name, entries):
        """During a failover, a batch may get 503, or some of its entries may."""

        def is_stored():
            path, headers = f"/{self.site.table}/append", [f"Idempotency-Key: {name}"]
            reply = self.site.node.request("POST", path, {"entries": entries}, BACKEND, headers)
            return reply.status == 200 and not reply.json["errors"]

        eventually(is_stored, f"the batch '{name}' is not stored")

    def append_mix(self, length):
        """Each inbox gets muted entries. Every second one also gets a loud entry of this length in between."""
        entries = []
        for key in self.keys:
            entries.append({"key": key, "value": MUTED, "id": f"muted {length}", "hooks": False})
            if key in self.keys[::2]:
                entries.append({"key": key, "value": "x" * length})
                self.loud[key].add(length)
            entries.append({"key": key, "value": MUTED, "id": f"muted {length}", "quiet": True})
            entries.append({"key": key, "value": MUTED, "hooks": False})
        self.store(f"mix {length}", entries)

    def await_attempts(self):
        for path in "/webhook", "/push":
            eventually(lambda: self.receiver.at(path), f"{path} gets no request")

    def sent(self, accepted):
        """The lengths that the webhook got for each key, and those that the push hook got."""
        by_key = defaultdict(set)
        for post in self.receiver.at("/webhook", accepted):
            if post.json["event"] == "Appended":
                by_key[post.json["key"]].add(len(post.json["value"]))
        return by_key, {len(post.body) - SEALING for post in self.receiver.at("/push", accepted)}

    def await_loud_entries(self):
        def have_arrived():
            by_key, pushed = self.sent(accepted=True)
            return pushed >= self.loud[self.keys[0]] and all(by_key[key] >= self.loud[key] for key in self.keys)

        until(have_arrived, "a loud entry does not arrive", self.site.node, LONG_TIMEOUT_S, 0.1)

    def check(self):
        """The requests that hang now fail, and later ones succeed."""
        self.receiver.replies = {}
        self.receiver.ended.set()
        self.await_loud_entries()
        # A hook sends a log's entries in order, so it has passed all muted ones when these arrive.
        self.store("end", [{"key": key, "value": "x" * END} for key in self.keys])
        for key in self.keys:
            self.loud[key].add(END)
        self.await_loud_entries()
        assert self.sent(accepted=False) == (self.loud, self.loud[self.keys[0]])


@pytest.mark.parametrize("fault", ["kill", "backup"])
def test_no_muted_entry_is_sent_after_a_kill_or_from_a_backup(start_site, fault):
    site = start_site(*PUSH)
    hooks = StalledHooks(site, site.keys())
    hooks.append_mix(1)
    hooks.await_attempts()
    site.await_hook_checkpoint()
    # The node has not yet stored these as pending, so only a scan finds them.
    hooks.append_mix(2)
    if fault == "kill":
        site.restart()
    else:
        site.move_to_backup(*PUSH)
    # The node must still know that the older entries are muted.
    hooks.store("quiet", [{"key": key, "value": MUTED, "id": "imported", "quiet": True} for key in hooks.keys])
    hooks.check()


def test_no_muted_entry_is_sent_by_the_scan_after_a_burst(start_site):
    site = start_site(*PUSH, "--client-memory", "4MiB", "--max-value", "64KiB")
    # Long keys fill the webhook's memory soon.
    hooks = StalledHooks(site, [key.ljust(1010, "g") for key in site.keys()])
    for first in range(0, 1500, 50):
        records = {str(number).ljust(1000, "k"): 1 for number in range(first, first + 50)}
        site.request(200, "POST", f"/{site.table}/store", records)
    until(lambda: "hooks fall behind" in site.node.log(), "the burst fits", site.node)
    hooks.append_mix(1)
    hooks.append_mix(2)
    hooks.check()


@pytest.mark.parametrize(
    ("count", "replicas"), [pytest.param(3, None, id="three"), pytest.param(4, 3, id="spread", marks=pytest.mark.all)]
)
def test_no_muted_entry_is_sent_after_a_failover(home, count, replicas):
    with (
        Spread(binary(), home, count, *OPTIONS, *PUSH, "--ttl", "3s", replicas=replicas, env=SECRETS) as cluster,
        Site(cluster.nodes[0]) as site,
    ):
        hooks = StalledHooks(site, site.keys())
        hooks.append_mix(1)
        hooks.await_attempts()
        if replicas:
            sender = cluster.holders(hooks.keys[0], site.table)[0]
        else:
            sender = eventually(lambda: next((n for n in cluster.nodes if n.metric("hooks")), None), "no node sends")
        site.node = next(node for node in cluster.nodes if node is not sender)
        hooks.append_mix(2)
        sender.kill()
        hooks.append_mix(3)
        hooks.check()
