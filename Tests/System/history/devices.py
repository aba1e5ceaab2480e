"""Reads inboxes: as pages with states, and as a device that follows one with `states=true`."""

import itertools
import json
import random
from contextlib import closing, suppress
from dataclasses import replace

from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S
from harness.strong import EVENTUAL
from harness.subscribers import EventReader
from history.plan import COMMON_IDS, DURABLE_WAYS
from history.readers import DurableReader, Observer, page_of, path_of, seen_in
from history.records import ARCHIVED, READ, STATES, UNREAD, Page

#: Only a page with all states can show a loss.
FILTERS = [STATES, STATES, (UNREAD,), STATES, STATES, (UNREAD, READ), (ARCHIVED,)]


class Device:
    """What a user's screen shows. Only a revision that its events don't explain makes it read the page again."""

    def __init__(self, page):
        self.page = page

    def take(self, event, at):
        """Returns whether the event was explained."""
        name, page = event["event"], self.page
        seen = [one for one in page.seen if one.offset > event.get("first", "")]
        if name == "Appended":
            seen = [one for one in seen if one.offset != event.get("replaces")]
            seen += [seen_in(event, at)] if event["offset"] > event.get("first", "") else []
        elif name == "removed":
            seen = [one for one in seen if one.offset != event["offset"]]
        elif name == "marked":
            seen = [replace(one, state=event["state"]) if is_marked(one, event) else one for one in seen]
        elif name != "following":
            return False
        revision = page.revision + (name in ["marked", "removed"] or "replaces" in event)
        if event.get("revision", revision) != revision:
            return False
        self.page = replace(page, seen=seen, at=at, unread=event.get("unread", page.unread), revision=revision)
        return True


def is_marked(seen, event):
    return seen.offset in event.get("offsets", []) or seen.state == UNREAD and seen.offset <= event.get("up_to", "")


class InboxReader(Observer):
    """Each call of `step` reads one page."""

    def __init__(self, reader, workload):
        super().__init__(reader, workload)
        self.filters = itertools.cycle(FILTERS)

    def step(self):
        with suppress(OSError):
            self.read_inbox(next(self.topics), next(self.filters))

    def get(self, node, path):
        with closing(Connection(node, LONG_TIMEOUT_S)) as self.connection:
            return self.connection.request("GET", path, None, self.token, EVENTUAL)

    def read_inbox(self, topic, states=STATES, id=None, reads_summary=False):
        node, began = next(self.nodes), self.run.now()
        path = path_of(topic, "entries") + "?limit=1000" + ("" if states == STATES else "&state=" + ",".join(states))
        reply = self.get(node, path + (f"&id={id}" if id else ""))
        if reply.status != 200 or "revision" not in reply.json:
            return None
        if reply.json["more"] and self.run.history.size > 1 and self.run.history.strikes:
            # A node that catches up can have the newer entries of a log before the older ones.
            self.run.say(f"{node.name} has only a part of {topic}")
            return None
        page = page_of(reply.json, topic, self.reader.user, f"a page of {node.name}", began, self.run.now(), states, id)
        if reads_summary and not self.is_stopped:
            summary = self.get(node, path_of(topic, "key"))
            if summary.status == 200 and summary.headers["etag"] == reply.headers["etag"]:
                page.summary_unread = summary.json["value"]["unread"]
        self.run.history.views.append(page)
        return page


class LookupReader(InboxReader):
    """Each call of `step` reads the page for one id or a whole page, and then the log's summary."""

    def __init__(self, reader, workload):
        super().__init__(reader, workload)
        # With cycles, it would ask each node only for some of the topics and ids.
        self.dice = random.Random(str(reader))

    def step(self):
        topic = self.dice.choice(self.reader.topics)
        id = self.dice.choice(COMMON_IDS) if self.dice.random() < 0.6 else None
        with suppress(OSError):
            self.read_inbox(topic, next(self.filters), id, reads_summary=True)


class Follower(InboxReader):
    """Each call of `step` lasts until the stream ends. Its page and its stream come from different nodes."""

    def __init__(self, reader, workload):
        super().__init__(reader, workload)
        self.topic, self.device, self.start = reader.topics[0], None, None
        self.highest_revision = 0
        self.run.history.devices[self.topic] = Page(self.topic, reader.user, self.source)

    def step(self):
        with suppress(OSError):
            if self.device or self.load():
                with self.connected():
                    self.follow()

    def load(self):
        page = self.read_inbox(self.topic)
        if page and page.revision >= self.highest_revision:
            self.device, self.highest_revision = Device(page), page.revision
            self.start, self.last_id = page.last_offset or "start", None
            self.run.history.devices[self.topic] = page
        return self.device

    def follow(self):
        headers = [f"Last-Event-ID: {self.last_id}"] if self.last_id else []
        if (
            self.is_stopped
            or (head := self.open(self.named_topics(self.start) + "&states=true", headers)).status != 200
        ):
            return
        events = EventReader(self.connection.lines(head), self.last_id, timeout=float("inf"))
        for name, data in iter(events.message, None):
            event = {"event": name, **(json.loads(data) if data.startswith("{") else {})}
            self.last_id, self.highest_revision = events.id, max(self.highest_revision, event.get("revision", 0))
            if "key" not in event and event["event"] != "reset":
                continue
            if not self.device.take(event, self.run.now()):
                self.device = None
                return
            self.run.history.devices[self.topic] = self.device.page


def observer_for(reader, workload):
    kinds = {"inbox": InboxReader, "lookup": LookupReader, "follower": Follower}
    kinds |= dict.fromkeys(DURABLE_WAYS, DurableReader)
    return kinds.get(reader.how, Observer)(reader, workload)
