"""Records what subscribers, readers of pages and hooks get, and what the nodes hold at the end."""

import itertools
import json
import re
import socket
from contextlib import closing, suppress

from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.resp import Refusal
from harness.strong import EVENTUAL
from harness.subscribers import UPGRADE, EventReader, Socket
from history.plan import RULES
from history.records import OPTIONS, STATES, Call, Change, Copy, Opening, Page, Seen, View, is_inbox, table_of

SECONDS_BY_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}
SOURCES = {
    "witness": "a stream of the whole run",
    "stream": "a stream",
    "socket": "a WebSocket",
    "prefix": "a stream of a prefix",
    "pages": "a page",
    "inbox": "a page with states",
    "lookup": "a page for an id, and a summary",
    "follower": "a stream with states",
    "catch-up": "reads of Durable Streams",
    "long-poll": "long polls of Durable Streams",
    "durable-stream": "a stream of Durable Streams",
}


def number_in(value):
    return int(value["n"])


def seen_in(entry, at):
    fields = {"id": entry.get("id"), "state": entry["state"], "time_ms": entry.get("time")}
    return Seen(number_in(entry["value"]), entry["offset"], at, **fields)


def page_of(body, topic, reader, source, began, at, states=STATES, id=None):
    assert not body["more"], f"{topic} does not fit in one page"
    seen = [seen_in(entry, at) for entry in reversed(body["entries"])]
    counters = {"unread": body["unread"], "revision": body["revision"]}
    return Page(topic, reader, source, seen, began=began, at=at, states=states, id=id, **counters)


class Observer:
    """Each call of `step` lasts until the stream ends, or reads one page."""

    def __init__(self, reader, workload):
        self.reader, self.run = reader, workload.run
        self.token = workload.credentials[reader.user].token
        self.nodes = itertools.cycle(workload.nodes[index] for index in reader.order)
        self.topics = itertools.cycle(reader.topics)
        self.source = (
            f"{SOURCES[reader.how]} on {'any node' if reader.order[1:] else workload.nodes[reader.order[0]].name}"
        )
        self.views, self.gaps, self.last_id = {}, set(), None
        self.node, self.connection, self.is_stopped = None, None, False
        if reader.how in ["stream", "witness"]:
            self.begin_views()

    def step(self):
        with suppress(OSError), self.connected():
            if not self.is_stopped:
                self.read()

    def connected(self):
        self.node = next(self.nodes)
        self.connection = Connection(self.node, LONG_TIMEOUT_S)
        return closing(self.connection)

    def read(self):
        {"pages": self.read_page, "socket": self.read_socket}.get(self.reader.how, self.read_stream)()

    def stop(self):
        self.is_stopped = True
        if connection := self.connection:
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)

    def begin_views(self):
        how, user = self.reader.how, self.reader.user
        self.views = {
            topic: View(topic, user, self.source, is_exact=how != "prefix", is_complete=how == "witness")
            for topic in self.reader.topics
        }
        self.run.history.views += self.views.values()

    def read_page(self):
        topic = next(self.topics)
        reply = self.connection.request("GET", path_of(topic, "entries") + "?limit=8", None, self.token, EVENTUAL)
        if reply.status == 200:
            seen = [Seen(number_in(one["value"]), one["offset"], self.run.now()) for one in reply.json["entries"]]
            self.run.history.views.append(View(topic, self.reader.user, self.source, seen[::-1]))

    def open(self, query, headers):
        return self.open_path(f"/subscribe?{query}", headers)

    def open_path(self, path, headers=()):
        began = self.run.now()
        self.connection.send(encode_request("GET", path, None, self.token, headers))
        head = self.connection.head()
        if head.status in [101, 200]:
            texts = {"request": f"GET {path}", "reply": str(head.status)}
            call = Call(began, self.run.now(), node=self.node.name, user=self.reader.user, **texts)
            self.run.history.openings.append(Opening(call, table_of(self.reader.topics[0])))
        return head

    def named_topics(self, start):
        return "".join(f"topic={topic}&" for topic in self.reader.topics) + f"from={start}"

    def read_stream(self):
        """It resumes as a browser does."""
        is_prefix = self.reader.how == "prefix"
        query = f"topic={table_of(self.reader.topics[0])}/*" if is_prefix else self.named_topics("start")
        head = self.open(query, [f"Last-Event-ID: {self.last_id}"] if self.last_id else [])
        if head.status != 200:
            return
        if not self.views:
            self.begin_views()
        events = EventReader(self.connection.lines(head), self.last_id, timeout=float("inf"))
        try:
            for name, data in iter(events.message, None):
                self.take({"event": name, **(json.loads(data) if data.startswith("{") else {})})
        finally:
            self.last_id = events.id

    def read_socket(self):
        if self.open(self.named_topics(-3), UPGRADE).status == 101:
            self.begin_views()
            while isinstance(event := Socket.receive(self.connection), dict):
                self.take(event)

    def take(self, event):
        topic = "key" in event and f"{event['table']}/{event['key']}"
        if event["event"] == "Appended":
            seen = Seen(number_in(event["value"]), event["offset"], self.run.now(), topic in self.gaps)
            self.views[topic].seen.append(seen)
            self.gaps.discard(topic)
        elif topic and event["event"] != "following":
            self.gaps.add(topic)


class DurableReader(Observer):
    """Follows one log with the protocol Durable Streams. Each request goes on from the last offset that it got."""

    def __init__(self, reader, workload):
        super().__init__(reader, workload)
        self.view, self.offset = None, "-1"

    def read(self):
        path = path_of(self.reader.topics[0], "log") + f"?offset={self.offset}"
        if self.reader.how == "durable-stream":
            reply = self.open_path(path + "&live=sse")
            if reply.status == 200:
                self.read_events(reply)
        else:
            live = "&live=long-poll" if self.reader.how == "long-poll" else ""
            reply = self.connection.request("GET", path + live, None, self.token)
            if reply.status in [200, 204]:
                self.take_values(reply.json if reply.body else [], reply.headers["stream-next-offset"])
        # The node has said that the log or the offset is gone. The reader begins again, and may get entries again.
        if reply.status in [404, 410]:
            self.view, self.offset = None, "-1"

    def read_events(self, head):
        """Entries count only with the offset that follows them, because a new stream would send them again."""
        values, events = [], EventReader(self.connection.lines(head), timeout=float("inf"))
        for name, data in iter(events.message, None):
            if name == "data":
                values += json.loads(data)
            elif name == "control":
                self.take_values(values, json.loads(data)["streamNextOffset"])
                values = []

    def take_values(self, values, next_offset):
        if not self.view:
            self.view = View(self.reader.topics[0], self.reader.user, self.source)
            self.run.history.views.append(self.view)
        self.view.seen += [Seen(number_in(value), None, self.run.now()) for value in values]
        self.offset = next_offset


def hook_views(posts, run):
    views = {}
    for post in posts:
        if (event := post.json)["event"] == "Appended":
            topic, url = f"{event['table']}/{event['key']}", f"http://{post.headers['host']}{post.path}"
            view = View(topic, post.path.split("/")[1], f"a webhook to {post.path}", url=url, is_exact=False)
            seen = Seen(
                number_in(event["value"]), event["offset"], run.time_of_date(post.at), time_ms=event.get("time")
            )
            views.setdefault((topic, url), view).seen.append(seen)
    return list(views.values())


def path_of(topic, route):
    return "/" + topic.replace("/", f"/{route}/")


class Inspector:
    """Reads one node's copy of all that the history has touched. It raises OSError if the node can't tell now."""

    def __init__(self, node, workload):
        self.node, self.workload, self.history = node, workload, workload.history

    def read(self, stage, skipped=frozenset()):
        began = self.workload.run.now()
        changes = [one for one in self.history.effects if isinstance(one, Change) and "/" not in one.subject]
        topics = {one.topic for one in self.history.effects if not isinstance(one, Change)} | {*self.history.registers}
        places = {(one.subject, one.name) for one in changes} | {(table_of(one), "consistency") for one in topics}
        with closing(Connection(self.node, LONG_TIMEOUT_S)) as self.connection:
            records = {topic: self.record(topic) for topic in sorted(topics - skipped)}
            settings = {place: self.setting(*place) for place in sorted(places)}
            inboxes = {topic: page for topic in filter(is_inbox, records) if (page := self.inbox(topic, stage, began))}
        return Copy(self.node.name, stage, began, self.workload.run.now(), records, settings, inboxes)

    def can_read(self, topic):
        with suppress(OSError), closing(Connection(self.node, LONG_TIMEOUT_S)) as self.connection:
            self.record(topic)
            return True
        return False

    def get(self, path, missing=(404,), token=None):
        try:
            reply = self.connection.request("GET", path, None, token or self.workload.admin_token, EVENTUAL)
        except OSError as error:
            raise ConnectionError(f"{self.node.name} does not answer GET {path}: {error}") from None
        if reply.status != 200 and reply.status not in missing:
            raise ConnectionError(f"{self.node.name} answers {path} with {reply}")
        return reply.json if reply.status == 200 else None

    def record(self, topic):
        record = self.get(path_of(topic, "key"))
        if not record or record.get("type") != "log":
            return record and int(record["value"])
        entries, before = [], ""
        while page := self.get(path_of(topic, "entries") + "?limit=1000" + before):
            entries += page["entries"]
            if not page["more"]:
                break
            before = f"&before={entries[-1]['offset']}"
        now = self.workload.run.now()
        return [Seen(number_in(one["value"]), one["offset"], now) for one in reversed(entries)]

    def inbox(self, topic, stage, began):
        """A log is no inbox if the request that sets its `keep` was refused."""
        body = self.get(path_of(topic, "entries") + "?limit=1000") or {}
        return "revision" in body and page_of(body, topic, self.node.name, stage, began, self.workload.run.now())

    def setting(self, subject, name):
        if subject == OPTIONS:
            try:
                return self.node.redis("CONFIG", "GET", name)[1]
            except Refusal as refusal:
                raise ConnectionError(f"{self.node.name} answers CONFIG GET with {refusal}") from None
        if name == "url":
            return (self.get(f"/hooks/{subject}") or {}).get("url")
        if name == "signed_in":
            return self.get("/hooks", [401, 403], self.workload.credentials[subject].token) is not None
        assert name in [rule for rule, _ in RULES.values()], name
        # A table whose requests were all refused may not exist.
        rules = self.get(f"/{subject}") or {"consistency": "eventual"}
        if name == "keep_for":
            parts = re.findall(r"(\d+)([dhms])", rules.get(name, ""))
            return sum(int(count) * SECONDS_BY_UNIT[unit] for count, unit in parts)
        return rules.get(name, 0 if name == "keep" else None)
