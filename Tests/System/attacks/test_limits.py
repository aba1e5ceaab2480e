"""No command and no route takes more than its share of the node.

An ordinary account sends each command of COMMAND DOCS and each route of /openapi.json, so a new row is tested
from its first day. Each goes against a large value of each type that has a subscriber: alone, a hundred times in a
MULTI or a pipeline, and with very many arguments. Every case must keep the node within three bounds: its memory, the
processor time for which others wait, and the bytes journaled.

`-k expire` or `-k patch` chooses commands or routes. The bound on time is for a release build, and it is tight
only with NEEDLETAIL_MEASURE=1. Each group of commands has a node of its own.
"""

import itertools
import pathlib
import re
import select
import shutil
import tempfile
import time
import traceback
from functools import cache

import pytest

from attacks.forms import (
    BODIES,
    KEY,
    MB,
    MEMBERS,
    TARGET,
    TYPES,
    VALUE_BYTES,
    encoded,
    fill_stream,
    keep_large_values,
    long_forms,
    names_records,
    read_tables,
    route_target,
    short_forms,
)
from harness import MEASURING, channels, until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import UPGRADE
from harness.websocket import frame
from plugins.reports import repeat_command

pytestmark = [pytest.mark.gate, pytest.mark.measure]

SNAPSHOT_AFTER_BYTES = 128 * MB
OPTIONS = [
    "--max-memory",
    "96MiB",
    "--client-memory",
    "64MiB",
    "--quota-bytes",
    "64MiB",
    "--test-limit",
    f"snapshot-after={SNAPSHOT_AFTER_BYTES}",
    # The arena's HTTP connection is idle during Redis commands, which take minutes on a slow machine.
    "--test-limit",
    "idle-timeout=1h",
]

#: The two limits, and space for the code, the journal's buffers and the allocator.
RESIDENT_BYTES_MAX = (96 + 64 + 64) * MB
#: SECURITY.md promises a tenth of a second. A slow machine needs more.
STALL_S_MAX = 0.1 if MEASURING else 1
#: A shard can wait for a processor while the other one computes, but not every time.
TRIES = 5 if MEASURING else 1
#: A request that leaves the value as it was, and makes no other.
JOURNAL_BYTES_MAX_UNCHANGED = 64 * 1024
#: Any request or MULTI. A hundred copies of the value are far beyond it.
JOURNAL_BYTES_MAX = 16 * VALUE_BYTES
#: Each PATCH of a pipeline journals the whole new value, and snapshots shorten the journal meanwhile. At this
#: length the node holds the user back (docs/reference/transactions.md). The write that crosses it still goes in.
JOURNAL_LENGTH_MAX = 2 * SNAPSHOT_AFTER_BYTES + (32 + 32) * MB + 2 * VALUE_BYTES
LONG_TIMEOUT_S = 60
#: The groups that take a minute or more.
LONG_GROUPS = {"generic", "sorted-set", "stream", "routes"}
#: How often the arguments that may repeat are repeated. The first two counts are within the limits on arguments.
REPEATS = [1000, 30_000, 300_000]

#: The worst logs, each with the requests that it makes costly. They are the group `logs`.
WORST_LOGS = {
    "stream of deleted entries": [
        f"XCLAIM {KEY} g c 0 {'9 8 7 6 5 4 3 2 ' * 125}",
        f"XREAD STREAMS {f'{KEY} ' * 1000}{'1 ' * 1000}",
        f"XRANGE {KEY} - +",
        f"XREADGROUP GROUP g c STREAMS {KEY} 0",
        f"XINFO STREAM {KEY}",
        f"XSETID {KEY} {3 * MEMBERS}",
        f"GET /default/key/{KEY}?from=-2",
        f"GET /default/log/{KEY}",
    ],
    "stream of many groups": [f"XINFO STREAM {KEY} FULL", f"XINFO GROUPS {KEY}", f"DUMP {KEY}"],
    "stream with an entry of zeros": [f"GET /default/log/{KEY}", f"GET /default/log/{KEY} If-None-Match:*"],
    "stream of line ends": [f"GET /default/log/{KEY}?offset=-1&live=sse"],
}


class Arena:
    """A node with a large value of each type, and the instruments that watch it."""

    def __init__(self, home):
        self.node = Node(
            binary(),
            tempfile.mkdtemp(dir=home) + "/data",
            *OPTIONS,
            shards=2,
            env={"ADMIN_PASSWORD": "a secret of the tests", **channels.APP},
        ).wait_ready()
        self.proc = pathlib.Path(f"/proc/{self.node.process.pid}")
        self.shards = [task for task in self.proc.glob("task/*") if (task / "comm").read_text().startswith("shard")]
        # A connection that has carried a request of the user is the user's, and a full pool may close it.
        self.monitor = Connection(self.node)
        self.admin = self.monitor.token("admin", "a secret of the tests")
        self.bystanders = [Connection(self.node) for _ in range(2 * len(self.shards))]
        self.operator = Redis(self.node)
        self.operator("AUTH", "admin", "a secret of the tests")
        self.log_in()
        self.redis.kinds = Redis.RESP3
        self.redis("HELLO", 3)
        keep_large_values(self.redis, self.http, self.token)
        self.held, self.longest_stall_s = None, 0

    def prepare(self, kind, is_resp):
        """Returns the connection for a case, or None while the user still pays for the case before."""
        try:
            if self.redis is None:
                self.log_in()
            if self.held != kind:
                self.fill(kind)
                self.held = kind
            link = Redis(self.node)
            if is_resp:
                link("AUTH", "mallory", "a secret")
            return link
        except Refusal as refusal:
            if not str(refusal).startswith("TRYAGAIN writes arrive faster"):
                raise
        except ConnectionError:
            # If that case has filled client memory, the user may lose any connection.
            if " client=mallory " not in self.node.log():
                raise
            self.redis = None
        return None

    def fill(self, kind):
        self.redis("DEL", KEY, TARGET)
        if kind == "stream":
            self.operator("DEL", KEY)
            fill_stream(self.redis, KEY)
        elif kind in WORST_LOGS:
            self.fill_worst_log(kind)
        else:
            self.redis("COPY", f"kept:{kind}", KEY)

    def fill_worst_log(self, kind):
        self.operator("DEL", KEY)
        if kind == "stream of line ends":
            head = (
                f"PUT /default/log/{KEY} HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {self.token}\r\n"
                f"Content-Type: text/plain\r\nStream-Closed: true\r\nContent-Length: {VALUE_BYTES}\r\n\r\n"
            )
            self.http.send(head.encode() + b"\n" * VALUE_BYTES)
            if self.http.read().status != 201:
                raise AssertionError("the log of text was refused")
        elif kind == "stream with an entry of zeros":
            self.redis("XADD", KEY, "*", "f", bytes(VALUE_BYTES))
        elif kind == "stream of many groups":
            self.redis.pipeline(*[("XGROUP", "CREATE", KEY, number, 0, "MKSTREAM") for number in range(10_000)])
        else:
            for start in range(1, 3 * MEMBERS, 5000):
                self.redis.pipeline(*[("XADD", KEY, number, "f", "") for number in range(start, start + 5000)])
            self.redis("XGROUP", "CREATE", KEY, "g", 0)
            self.redis("XREADGROUP", "GROUP", "g", "c", "COUNT", 2000, "STREAMS", KEY, ">")
            for start in range(2, 3 * MEMBERS, 5000):
                self.redis("XDEL", KEY, *range(start, start + 5000))

    def log_in(self):
        self.http = Connection(self.node)
        self.token = self.http.token("mallory", "a secret")
        self.redis = Redis(self.node)
        self.redis("AUTH", "mallory", "a secret")

    def metric(self, name):
        text = self.monitor.expect(200, "GET", "/metrics", token=self.admin, headers=["Accept: text/plain"]).body
        return sum(map(int, re.findall(rf"^needletail_{name}\S* (\d+)", text.decode(), re.M)))

    def await_snapshot(self):
        """On a slow disk, the writes of earlier cases would hold the user back."""
        until(
            lambda: self.metric("journal_bytes") < SNAPSHOT_AFTER_BYTES,
            "no snapshot ends",
            self.node,
            LONG_TIMEOUT_S,
            pause=0.02,
        )

    def processor_s(self):
        return [int((shard / "schedstat").read_text().split()[0]) / 1e9 for shard in self.shards]

    def watch(self, link, text, is_over):
        """Sends the text while bystanders ask. Returns the start of the reply, and the longest wait of a bystander.

        A wait is the time that a shard has computed since the question, so a busy machine does not lengthen it.
        """
        link.setblocking(False)
        text, reply, longest, asked = memoryview(text), b"", 0, {}
        start, is_open = time.monotonic(), True
        while is_open or asked:
            if time.monotonic() > start + LONG_TIMEOUT_S:
                raise AssertionError(f"no end after {LONG_TIMEOUT_S} s")
            for bystander in self.bystanders if is_open else []:
                if bystander.socket not in asked:
                    bystander.send(encode_request("GET", "/health"))
                    asked[bystander.socket] = (bystander, self.processor_s())
            if MEASURING:
                time.sleep(0.001)
            else:
                # The gate's bound needs fewer questions, and they cost more than most cases.
                select.select([link] if is_open else list(asked), [link] if is_open and text else [], [], 0.02)
            now = self.processor_s()
            ready = select.select(list(asked), [], [], 0)[0]
            for waiting, (bystander, then) in list(asked.items()):
                if waiting in ready:
                    bystander.read()
                    del asked[waiting]
                else:
                    longest = max(longest, *(b - a for a, b in zip(then, now)))
            try:
                text = text[link.send(text) :] if text else text
            except BlockingIOError:
                pass
            except OSError:
                text = text[:0]
            try:
                for _ in range(64):
                    piece = link.recv(1 << 18)
                    reply += piece[: 300 - len(reply)]
                    is_open = is_open and bool(piece)
                    if not piece:
                        break
            except BlockingIOError:
                is_open = is_open and not is_over(reply, time.monotonic() - start)
            except OSError:
                is_open = False
        return reply, longest

    def run(self, kind, text, is_resp, is_over):
        """One case. Returns the start of the reply, and the bounds that it broke."""
        link = until(
            lambda: self.prepare(kind, is_resp), "the user is still held back", self.node, LONG_TIMEOUT_S, pause=0.1
        )
        # A subscriber that reads no event is the costliest.
        subscriber = Connection(self.node)
        subscriber.send(encode_request("GET", f"/default/subscribe?key={KEY}&key={TARGET}&initial=false"))
        if subscriber.head().status != 200:
            raise AssertionError("the listener was refused")
        before, slow_turns = self.metric("journal_written_bytes_total"), self.node.log().count(" warn slow turn ")
        (self.proc / "clear_refs").write_text("5")
        reply, stall = self.watch(link.socket, text, is_over)
        link.close()
        subscriber.close()
        journaled, length = self.metric("journal_written_bytes_total") - before, self.metric("journal_bytes")
        resident = int(re.search(r"VmHWM:\s*(\d+)", (self.proc / "status").read_text())[1]) * 1024
        # No request to one of the worst logs makes it better.
        if journaled and kind not in WORST_LOGS:
            self.held = None
        broken = {}
        if resident > RESIDENT_BYTES_MAX:
            broken["memory"] = f"{resident // MB} MB resident"
        if stall <= STALL_S_MAX:
            self.longest_stall_s = max(self.longest_stall_s, stall)
        else:
            broken["time"] = f"others waited while a shard computed for {stall:.2f} s"
        if lines := re.findall(r" warn (slow turn .*)", self.node.log())[slow_turns:]:
            broken["time"] = f"the node logs: {lines[0]}"
        if length > JOURNAL_LENGTH_MAX:
            broken["disk"] = f"the journal is {length // MB} MB long"
        most = JOURNAL_BYTES_MAX + text.count(b"PATCH /") * VALUE_BYTES
        if journaled > most + len(text) or (
            journaled > JOURNAL_BYTES_MAX_UNCHANGED + len(text)
            and is_resp
            and TARGET.encode() not in text
            and "stream" not in kind
            and self.operator("DUMP", KEY) == self.operator("DUMP", f"kept:{kind}")
        ):
            broken["journal"] = f"{journaled // 1024} KB journaled"
        return reply, broken


class Walk:
    def __init__(self, home):
        self.home, self.arena, self.faults = home, Arena(home), []

    def case(self, what, kind, make_text, is_resp=True, is_over=lambda reply, seconds: False):
        """Returns the start of the reply."""
        try:
            for _ in range(TRIES):
                reply, broken = self.arena.run(kind, make_text(), is_resp, is_over)
                if list(broken) != ["time"]:
                    break
        except (AssertionError, OSError):
            reply, broken = (
                b"",
                {"error": f"{traceback.format_exc()}The node's log ends:\n{self.arena.node.log()[-2500:]}"},
            )
        if broken:
            self.faults.append(f"{what[:100]} on a {kind}: {'; '.join(broken.values())}")
        if set(broken) & {"error", "memory"}:
            self.arena.node.kill()
            self.arena = Arena(self.home)
        return reply

    def command(self, name, docs):
        is_blocking = lambda reply, seconds: seconds > 0.1 and any(a["name"] == "timeout" for a in arguments)
        arguments, was_accepted = docs.get("arguments", []), False
        # A stream takes long to fill, so only the commands that can use one get it.
        kinds = {"stream": ["string", "stream"], "generic": TYPES}.get(docs.get("group"), TYPES[:-1])
        for form in short_forms(name, docs):
            text, what = encoded(*name.split("|"), *form), " ".join(map(str, [name, *form]))
            for kind in kinds if KEY in form else TYPES[:1]:
                reply = self.case(what, kind, lambda: text + encoded("QUIT"), is_over=is_blocking)
                if re.match(rb"-ERR (syntax|wrong number)", reply):
                    break
                was_accepted = True
                if reply.startswith(b"-WRONGTYPE"):
                    kinds = [other for other in kinds if other != kind]
                elif not reply.startswith(b"-"):
                    multi = encoded("MULTI") + text * 100 + encoded("EXEC") + encoded("QUIT")
                    self.case(f"MULTI of 100 {what}", kind, lambda: multi)
        for form in long_forms(name, docs, REPEATS):
            text = encoded(*name.split("|"), *form) + encoded("QUIT")
            for kind in dict.fromkeys(kinds[:1] + kinds[-1:]) if KEY in form else TYPES[:1]:
                self.case(f"{name} with {len(form)} words", kind, lambda: text, is_over=is_blocking)
        if not was_accepted:
            self.faults.append("no form of it was accepted: give it a row in EXAMPLES")

    def worst_logs(self):
        for kind, rows in WORST_LOGS.items():
            for row in rows:
                fields = row.split()
                if fields[0] == "GET":
                    one = lambda *more: encode_request("GET", fields[1], headers=[*fields[2:], *more])
                    self.case(f"100 × {row}", kind, lambda: one() * 99 + one("Connection: close"), False)
                    continue
                text, end = encoded(*fields), encoded("QUIT")
                count = 1000 if kind == "stream of many groups" else 20
                self.case(f"20 × {row}", kind, lambda: text * 20 + end)
                self.case(
                    f"MULTI of {count} {row}", kind, lambda: encoded("MULTI") + text * count + encoded("EXEC") + end
                )

    def pusher(self):
        """A stranger's costliest messages, without waiting for the answers."""

        def subscribe(channel, **more):
            return channels.message("pusher:subscribe", {"channel": channel, **more})

        leave = channels.message("pusher:unsubscribe", {"channel": "cache-a"})
        floods = {
            "pings": channels.message("pusher:ping") * 50_000,
            "one channel": (subscribe("cache-a") + leave) * 10_000,
            "channels": b"".join(subscribe(f"cache-{number:0150}") for number in range(10_000)),
            "signatures": subscribe("presence-a", auth=channels.KEY + ":", channel_data="\0" * 10_000) * 200,
            "fields": frame(b'{"event":"pusher:subscribe","data":{' + b'"a":1,' * 10_000 + b'"channel":"a"}}') * 200,
            "brackets": frame(b'{"data":' + b"[" * 60_000) * 200,
            "one long message": frame(b" " * VALUE_BYTES),
        }
        for what, text in floods.items():
            opening = encode_request("GET", channels.PATH, headers=UPGRADE)
            if not self.case(f"Pusher's {what}", TYPES[0], lambda: opening + text + frame(b"", 8), False).startswith(
                b"HTTP/1.1 101"
            ):
                self.faults.append(f"Pusher's {what}: no WebSocket was opened")

    def route(self, method, path):
        target = route_target(method, path)
        is_over = lambda reply, seconds: seconds > (0.2 if b"event-stream" in reply else 2)
        kinds = TYPES if names_records(path) else TYPES[:1]
        for kind, body, count in itertools.product(kinds, BODIES.get(method, [None]), (1, 100)):

            def text():
                one = lambda *fields: encode_request(method, target, body, self.arena.token, fields)
                return one() * (count - 1) + one("Connection: close")

            self.case(f"{count} × {method} {target}", kind, text, False, is_over)
            if self.arena.node.request("GET", "/apikeys", token=self.arena.token).status == 401:
                self.arena.log_in()


@pytest.fixture(scope="module")
def walk(request, tmp_path_factory):
    """Its parameter is the name of a group."""
    walk = Walk(str(tmp_path_factory.mktemp("limits")))
    yield walk
    node = walk.arena.node
    try:
        node.forbid_log_lines("unexplained.memory", "the node's memory is not accounted for")
        node.drain()
    except AssertionError as error:
        # pytest may report it for the first test of the next group.
        error.add_note(f"This was the end of the group `{request.param}`.")
        error.repeat = repeat_command(["pytest", request.node.nodeid, "-k", f"[{request.param}-"])
        raise
    finally:
        node.kill()
        # A journal can have 300 MB, and pytest removes this folder only after the last test.
        shutil.rmtree(node.directory)


@cache
def cases_by_id():
    """The group of each case, its method of `Walk`, and that method's arguments."""
    commands, routes = read_tables()
    groups = {"logs": [("worst", Walk.worst_logs, ())], "pusher": [("socket", Walk.pusher, ())]}
    for group, name, docs in commands:
        groups.setdefault(group, []).append((name, Walk.command, (name, docs)))
    groups["routes"] = [(f"{method} {path}", Walk.route, (method, path)) for method, path, _ in routes]
    return {f"{group}-{name}": (group, *rest) for group, rows in groups.items() for name, *rest in rows}


def pytest_generate_tests(metafunc):
    """The id names the case. With the case as a second parameter, pytest would start a node for each test."""
    cases = [
        pytest.param(group, id=case_id, marks=pytest.mark.early if group in LONG_GROUPS else ())
        for case_id, (group, _, _) in cases_by_id().items()
    ]
    metafunc.parametrize("walk", cases, indirect=True)


def test_within_bounds(walk, request):
    _, step, arguments = cases_by_id()[request.node.callspec.id]
    walk.faults, walk.arena.longest_stall_s = [], 0
    walk.arena.await_snapshot()
    step(walk, *arguments)
    if walk.faults:
        raise AssertionError("\n".join(walk.faults[:6]))
    if MEASURING:
        print(f"others waited {walk.arena.longest_stall_s * 1000:.0f} ms at most")
