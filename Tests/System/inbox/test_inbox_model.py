"""Random changes of one inbox. Each way to read it must agree with a list in Python."""

import json
import random
from contextlib import closing

import pytest

from harness import SEED
from harness.producers import START, read_entries
from harness.subscribers import Socket, Stream

from .sites import BACKEND, ROOT, time_of

STATES = ["unread", "read", "archived"]
#: Most values are short. The longer ones fill a page of the log, or are too long for an event.
LENGTHS = [0] * 3 + [30] * 3 + [200] * 6 + [1000, 1000, 3000, 20_000]
KEEPS = [1, 3, 10, 30, 30, 100, 100]


class Inbox:
    """Makes each change on the node, and in `entries`, which are the oldest first."""

    def __init__(self, site, chance):
        self.site, self.chance, self.key = site, chance, site.key()
        self.entries, self.keep, self.revision = [], 30, 0
        #: The fields of the event of each entry that was ever appended, by its offset.
        self.events = {}
        #: The newest entry that retention has dropped.
        self.dropped = START
        self.connect()
        self.append()
        self.revision = site.revision(self.key)

    def connect(self):
        self.redis = self.site.redis()

    @property
    def unread(self):
        return sum(entry["state"] == "unread" for entry in self.entries)

    def values(self, after=START):
        return [entry["value"] for entry in self.entries if entry["offset"] > after]

    def change(self):
        changes = {self.append: 55, self.withdraw: 7, self.delete: 4, self.xdel: 3, self.xtrim: 0.5}
        changes |= {self.mark: 20, self.mark_up_to: 4, self.change_keep: 1}
        self.chance.choices(list(changes), list(changes.values()))[0]()

    def random_id(self):
        number = int(self.chance.expovariate(1 / 8))
        return f"{number}é" * (1 + number % 4 * 10)

    def random_offset(self):
        """Some of the latest entries are gone."""
        return self.chance.choice(list(self.events)[-2 * self.keep :] + [entry["offset"] for entry in self.entries])

    def take(self, field, value):
        for entry in self.entries:
            if entry.get(field) == value:
                self.entries.remove(entry)
                self.revision += 1
                return entry
        return None

    def trim(self, count):
        while len(self.entries) > count:
            self.dropped = self.entries.pop(0)["offset"]

    def append(self):
        length = self.chance.randint(0, self.chance.choice(LENGTHS))
        value = {"text": self.chance.randbytes(length // 2).hex()} if length else self.chance.randrange(10)
        name = self.random_id() if self.chance.random() < 0.8 else None
        is_quiet, older = self.chance.random() < 0.4, name and self.take("id", name)
        offset = self.site.notify(self.key, value, name, is_quiet, self.keep)
        entry = {"offset": offset, "value": value} | ({"id": name} if name else {})
        self.events[offset] = entry | ({"replaces": older["offset"]} if older else {})
        state = older["state"] if older and is_quiet else "unread"
        self.entries.append(entry | {"state": state, "time": time_of(offset)})
        self.trim(self.keep)

    def change_keep(self):
        self.keep = self.chance.choice(KEEPS)
        self.append()

    def withdraw(self):
        name = self.random_id()
        self.site.withdraw(self.key, name, 200 if self.take("id", name) else 404)

    def delete(self):
        offset = self.random_offset()
        self.site.delete_entry(self.key, offset, 200 if self.take("offset", offset) else 404)

    def xdel(self):
        self.check_page()
        if self.entries:
            index = self.chance.randrange(len(self.entries))
            assert self.redis("XDEL", self.key, self.redis("XRANGE", self.key, "-", "+")[index][0]) == 1
            self.take("offset", self.entries[index]["offset"])

    def xtrim(self):
        count = self.chance.randint(0, self.keep)
        self.revision += len(self.entries) > count
        assert self.redis("XTRIM", self.key, "MAXLEN", count) == max(0, len(self.entries) - count)
        self.trim(count)

    def mark(self):
        offsets = [self.random_offset() for _ in range(self.chance.choice([1, 1, 3, 20]))]
        state = self.chance.choice(STATES)
        set_states(self.entries, {"offsets": offsets, "state": state})
        self.revision += 1
        assert self.site.mark(self.key, offsets, state) == {"unread": self.unread}

    def mark_up_to(self):
        offset = self.random_offset()
        set_states(self.entries, {"up_to": offset, "state": "read"})
        self.revision += 1
        assert self.site.mark_up_to(self.key, offset) == {"unread": self.unread}

    def check_page(self):
        # In a cluster, a page does not wait for a write of Redis' protocol.
        self.site.await_revision(self.key, self.revision)
        states, limit = self.chance.sample(STATES, self.chance.randint(1, 3)), self.chance.choice([1, 5, 20])
        before = self.chance.choice([self.random_offset(), None])
        query = f"?state={','.join(states)}&limit={limit}" + (f"&before={before}" if before else "")
        found = [one for one in self.entries[::-1] if one["state"] in states and (not before or one["offset"] < before)]
        page = {"entries": found[:limit], "more": len(found) > limit, "unread": self.unread, "revision": self.revision}
        assert self.site.page(self.key, query) == page

    def check(self):
        self.check_page()
        assert self.site.entries(self.key) == self.entries
        summary = self.site.summary(self.key)
        assert [summary["count"], self.redis("XLEN", self.key)] == [len(self.entries)] * 2
        assert summary["unread"] == self.unread
        assert [self.dropped <= summary["first"], self.values(summary["first"])] == [True, self.values()]
        fields = [fields for _, fields in self.redis("XRANGE", self.key, "-", "+")]
        assert [(name, json.loads(text)) for name, text in fields] == [("data", value) for value in self.values()]
        assert self.read_on("-1") == self.values()
        if (offset := self.random_offset()) >= self.dropped:
            assert self.read_on(offset) == self.values(offset)
            if self.chance.random() < 0.1 and not self.site.last_write:
                self.check_fork(offset)

    def read_on(self, offset):
        values = []
        while True:
            reply = self.site.request(200, "GET", self.site.path("log", self.key) + f"?offset={offset}")
            values, offset = values + reply.json, reply.headers["stream-next-offset"]
            if "stream-up-to-date" in reply.headers:
                return values

    def check_fork(self, offset):
        site = self.site
        headers = ["Stream-Forked-From: " + site.path("log", self.key), f"Stream-Fork-Offset: {offset}"]
        site.request(201, "PUT", site.path("log", "fork"), b"", headers=headers)
        values = [entry["value"] for entry in self.entries if entry["offset"] <= offset]
        assert read_entries(site.node, f"{site.table}/fork", BACKEND) == values
        site.request(204, "DELETE", site.path("log", "fork"))


def set_states(entries, mark):
    for entry in entries:
        is_covered = entry["state"] == "unread" and entry["offset"] <= mark.get("up_to", START)
        if is_covered or entry["offset"] in mark.get("offsets", []):
            entry["state"] = mark["state"]


class Follower:
    """A subscriber without states. It gets each entry once and in order, unless the entry is gone by then."""

    query = ""

    def __init__(self, inbox, kind):
        self.inbox, self.kind, self.offset, self.received = inbox, kind, START, set()
        self.connect()

    def connect(self):
        site = self.inbox.site
        path = site.path("subscribe", self.inbox.key) + f"?from={self.offset}{self.query}"
        self.reader = site.enter_context(closing(self.kind(site.node, path=path, token=BACKEND)))

    def is_behind(self):
        return any(entry["offset"] > self.offset for entry in self.inbox.entries)

    def catch_up(self):
        while self.is_behind():
            self.receive(self.reader.event())
        assert {entry["offset"] for entry in self.inbox.entries} <= self.received

    def receive(self, event):
        if event["event"] == "reset":
            assert self.offset < self.inbox.dropped
        elif event["event"] == "Appended":
            expected = self.inbox.events[event["offset"]]
            # On a WebSocket, an event without an entry's id has that of the stream.
            names = ["offset", "value", "replaces"] + ["id"] * (self.kind is Stream or "id" in expected)
            assert {name: event[name] for name in names if name in event} == expected
            assert [event["offset"] > self.offset, "state" in event] == [True, bool(self.query)]
            self.offset = event["offset"]
            self.received.add(self.offset)
        else:
            assert event["event"] in (["following", "marked", "removed"] if self.query else ["following"])


class Device(Follower):
    """It keeps the entries by its events, and reads them again only if the events don't explain the revision."""

    query = "&states=true"

    def __init__(self, inbox, kind):
        self.entries, self.unread, self.revision, self.is_stale, self.reload_count = [], 0, 0, True, 0
        super().__init__(inbox, kind)

    def is_behind(self):
        return super().is_behind() or self.revision < self.inbox.revision or self.is_uncounted

    def connect(self):
        super().connect()
        self.is_uncounted = True

    def catch_up(self):
        super().catch_up()
        if self.is_stale:
            self.entries, self.is_stale = self.inbox.site.entries(self.inbox.key), False
            self.reload_count += 1
        assert [self.unread, self.revision] == [self.inbox.unread, self.inbox.revision]
        assert self.entries == self.inbox.entries

    def receive(self, event):
        super().receive(event)
        name = event["event"]
        gone = event["offset"] if name == "removed" else event.get("replaces")
        self.entries = [entry for entry in self.entries if entry["offset"] != gone]
        if name == "marked":
            set_states(self.entries, event)
        elif name == "Appended":
            entry = self.inbox.events[event["offset"]] | {"state": event["state"], "time": event["time"]}
            self.entries.append({field: value for field, value in entry.items() if field != "replaces"})
        self.is_stale |= name == "reset"
        if name != "reset" and (name == "following" or not self.is_uncounted):
            assert event["revision"] >= self.revision
            self.is_stale |= event["revision"] != self.revision + bool(gone or name == "marked")
            self.entries = [entry for entry in self.entries if entry["offset"] > event["first"]]
            self.unread, self.revision, self.is_uncounted = event["unread"], event["revision"], False


def run_model(site, rounds, faults=()):
    """The faults come at even distances. Returns the largest part of the rounds in which a device read its pages."""
    chance = random.Random(SEED)
    inbox = Inbox(site, chance)
    devices = [Device(inbox, Stream), Device(inbox, Socket)]
    readers = [Follower(inbox, Stream), *devices]
    faults_by_round = {rounds * number // (len(faults) + 1): fault for number, fault in enumerate(faults, 1)}
    for number in range(rounds):
        for _ in range(chance.choice([1, 1, 3, 15])):
            inbox.change()
        if fault := faults_by_round.get(number):
            fault()
            for client in inbox, *readers:
                client.connect()
        inbox.check()
        for reader in readers:
            reader.catch_up()
    return max(device.reload_count for device in devices) / rounds


class Model:
    """test_everywhere.py runs this test on one node and in clusters."""

    @pytest.mark.seeded
    def test_pages_streams_and_devices_agree_with_a_model(self, site):
        run_model(site, 15)


@pytest.mark.seeded
@pytest.mark.parametrize("rounds", [500, pytest.param(20_000, marks=pytest.mark.soak)])
def test_they_agree_through_kills_snapshots_and_a_backup(start_site, rounds):
    site = start_site(shards=2)

    def snapshot():
        site.request(200, "POST", "/admin/snapshot", token=ROOT)

    def load_snapshot():
        snapshot()
        site.restart()

    faults = [site.restart, snapshot, site.restart, load_snapshot, site.move_to_backup, site.restart]
    assert run_model(site, rounds, faults) < 0.25
