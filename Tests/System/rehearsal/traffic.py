"""The application around the nodes. Each part runs in a process of its own, so that none waits for Python's lock."""

import asyncio
import gc
import itertools
import json
import multiprocessing
import os
import random
import re
import select
import selectors
import ssl
import threading
import time
import traceback
from collections import defaultdict
from contextlib import contextmanager, suppress
from multiprocessing.managers import BaseManager

from harness import MEASURING, SEED
from harness.http1 import Connection, encode_request
from harness.http2 import DATA, END_STREAM, GOAWAY, RST_STREAM, head, preface
from harness.members import LONG_TIMEOUT_S
from harness.receiver import Receiver
from harness.subscribers import Stream, make_token

from .machines import BACKEND, RETENTION, TOKEN_S
from .model import Append, Mark, notification

RETRY_S = 0.05


@contextmanager
def in_own_process(make, cpus=None, priority="low"):
    """A proxy of the object that `make` returns. While times count, its `priority` is "low", "normal" or "real-time"."""

    class Process(BaseManager):
        pass

    def prepare():
        # A collection would show in the times.
        gc.disable()
        if cpus:
            os.sched_setaffinity(0, cpus)
        if MEASURING and priority == "real-time":
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        elif MEASURING and priority == "low":
            os.nice(10)
        return make()

    Process.register("part", prepare)
    with Process(ctx=multiprocessing.get_context("fork")) as process:
        yield process.part()


def user_token(user):
    topics = [f"inbox/{user}"]
    return make_token(str(user), TOKEN_S, sid=f"login-{user}", read=topics, mark=topics)


def balanced(machines, turn):
    """The machine that the load balancer chooses, or None."""
    serving = [machine for machine in machines if machine.is_in_service.value]
    return serving[turn % len(serving)] if serving else None


class Part:
    """It works in threads until `stop`. An error ends its thread, and `stop` raises it."""

    def __init__(self):
        self.is_over, self.threads, self.errors = threading.Event(), [], []

    def _spawn(self, work, *arguments):
        def guarded():
            try:
                work(*arguments)
            except Exception:
                self.errors.append(traceback.format_exc())

        self.threads.append(threading.Thread(target=guarded, daemon=True))
        self.threads[-1].start()

    def raise_error(self):
        assert not self.errors, self.errors[0]

    def stop(self):
        self.is_over.set()
        for thread in self.threads:
            thread.join()
        self.raise_error()


async def readable(link):
    """Lets the other clients of this thread go on, until the node sends something."""
    if link.socket.pending():
        return
    loop = asyncio.get_running_loop()
    has_input = asyncio.Event()
    loop.add_reader(link.socket.fileno(), has_input.set)
    try:
        await has_input.wait()
    finally:
        loop.remove_reader(link.socket.fileno())


class TimedClients(Part):
    """They share one thread. With a thread each, they took a third of the machine, and waited for Python's lock."""

    def _start(self, count):
        async def work_side_by_side():
            await asyncio.gather(*map(self._work, range(count)))

        # With epoll, each timer would be up to a millisecond late.
        loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
        self._spawn(loop.run_until_complete, work_side_by_side())

    async def _ticks(self, interval_s, first_s):
        """Yields the time at which each step is due. A step that is late counts from there, so no stall is hidden."""
        for number in itertools.count((first_s + time.monotonic()) / interval_s):
            await asyncio.sleep(number * interval_s - time.monotonic())
            if self.is_over.is_set():
                return
            yield number * interval_s


class Caller:
    """One connection through the load balancer. It repeats a request after a 503 or a lost connection, as our clients do."""

    def __init__(self, machines, number, failures):
        self.machines, self.number, self.failures = machines, number, failures
        self.machine = self.http = None
        #: When the last attempt failed, or found no node.
        self.failed_at = 0

    async def call(self, status, *request):
        for turn in itertools.count(self.number):
            if machine := balanced(self.machines, turn):
                try:
                    http = await self._connection(machine)
                    http.send(encode_request(*request))
                    await readable(http)
                    reply = http.read()
                    if reply.status == status:
                        return reply
                    assert reply.status == 503, f"{request[:2]} was answered with {reply}"
                    reason = reply.json["error"]
                except OSError as error:
                    reason = repr(error)
                self.failures.append((time.monotonic(), machine.name, reason))
                self.machine = None
            await asyncio.sleep(RETRY_S)
            self.failed_at = time.monotonic()

    async def _connection(self, machine):
        # A pool of connections notices those that were closed while they were idle.
        if machine is not self.machine or self._is_closed():
            if self.http:
                self.http.close()
            self.machine = self.http = None
            self.http = await asyncio.to_thread(self._connect, machine)
            self.machine = machine
        return self.http

    @staticmethod
    def _connect(machine):
        http = Connection(machine.origin(), LONG_TIMEOUT_S)
        # This reads TLS' session tickets, which `readable` would take for the beginning of a reply.
        http.request("GET", "/health")
        return http

    def _is_closed(self):
        poller = select.poll()
        poller.register(self.http.socket, select.POLLRDHUP)
        return bool(poller.poll(0))


class Writers(TimedClients):
    """Backends that append, and users who read a page and mark something in it. One client makes all writes of a user."""

    #: One notification in four has one of these ids, and so may replace an older one.
    LIKED_POSTS = 3

    def __init__(self, machines, size):
        super().__init__()
        self.machines, self.size = machines, size
        self.writes, self.failures, self.times = [], [], []
        self.rate, self.rate_max = size.write_rate, max(size.write_rate, size.rush_rate)
        self.count = int(self.rate_max * size.write_interval_s)
        self._start(self.count)

    def set_rate(self, rate):
        self.rate = rate

    def results(self):
        """The (user, write) that were acknowledged, the (due, seconds) of each, and the (time, node, reason) of each failure."""
        return self.writes, self.times, self.failures

    async def _work(self, number):
        dice, caller = random.Random(f"{SEED}/{number}"), Caller(self.machines, number, self.failures)
        interval_s, serials = self.size.write_interval_s, itertools.count()
        async for due in self._ticks(interval_s, interval_s * number / self.count):
            # What was due during an outage is not sent afterwards.
            if due < caller.failed_at or dice.random() >= self.rate / self.rate_max:
                continue
            # Half of the traffic is for users who are online. The last users are those who will be erased.
            users = self.size.browsers if dice.random() < 0.5 else self.size.inboxes - self.size.leavers
            user = dice.randrange(number, users, self.count)
            if dice.random() < 2 / 3:
                write = await self._append(caller, user, dice, f"{number}-{next(serials)}")
            else:
                page_began, token = time.monotonic(), user_token(user)
                page = (await caller.call(200, "GET", f"/inbox/entries/{user}", None, token)).json["entries"]
                due += time.monotonic() - page_began
                write = await self._mark(caller, user, token, dice, page)
            self.writes.append((user, write))
            self.times.append((due, write.ended - due))

    async def _append(self, caller, user, dice, seed):
        name = f"likes-{dice.randrange(self.LIKED_POSTS)}" if dice.random() < 0.25 else f"reply-{seed}"
        path, headers = f"/inbox/append/{user}?{RETENTION}&id={name}", [f"Idempotency-Key: {seed:0>32}"]
        began = time.monotonic()
        reply = await caller.call(201, "POST", path, {"value": notification(seed)}, BACKEND, headers)
        return Append(began, time.monotonic(), reply.json["offset"], name, seed)

    async def _mark(self, caller, user, token, dice, page):
        if dice.random() < 0.25:
            entry, name, state = page[0], None, "read"
            body = {"up_to": entry["offset"], "state": state}
        else:
            entry, state = dice.choice(page), dice.choice(["read", "archived"])
            name, body = entry["id"], {"offsets": [entry["offset"]], "state": state}
        began = time.monotonic()
        await caller.call(200, "POST", f"/inbox/mark/{user}", body, token)
        return Mark(began, time.monotonic(), entry["offset"], name, state)


class Bystander(TimedClients):
    """Users who measure how long a notification takes from the backend to the screen."""

    RATE = 100
    #: Enough inboxes for each to have some on every shard.
    INBOXES = 4

    def __init__(self, machines, size):
        super().__init__()
        self.machines, self.size, self.times, self.failures = machines, size, [], []
        self._start(int(self.RATE * size.write_interval_s))

    def results(self):
        return self.times, self.failures

    async def _work(self, user):
        backend, stream, serials = Caller(self.machines, 0, self.failures), None, itertools.count()
        token, value = make_token("bystander", TOKEN_S, read=["inbox/bystander/*"]), notification("bystander")
        async for due in self._ticks(self.size.write_interval_s, user / self.RATE):
            path = f"/inbox/append/bystander/{user}/{next(serials) % self.INBOXES}?{RETENTION}&id=news"
            try:
                # In a cluster the user listens on another node than the backend writes to.
                while not stream or not stream.machine.is_in_service.value:
                    stream = await asyncio.to_thread(self._listen, user, token)
                offset = (await backend.call(201, "POST", path, {"value": value}, BACKEND)).json["offset"]
                await self._await_entry(stream, offset)
                self.times.append((due, time.monotonic() - due))
            except OSError as error:
                self.failures.append((time.monotonic(), stream and stream.machine.name, f"the bystander: {error!r}"))
                stream = None

    @staticmethod
    async def _await_entry(stream, offset):
        while (start := stream.unread.find(offset.encode())) < 0:
            await readable(stream)
            stream.read_more()
        del stream.unread[:start]

    def _listen(self, user, token):
        if machine := balanced(self.machines, 1):
            with suppress(OSError, AssertionError):
                stream = Stream(
                    machine.origin(), f"/inbox/subscribe?prefix=bystander/{user}/", token, timeout=LONG_TIMEOUT_S
                )
                stream.machine = machine
                return stream
        time.sleep(RETRY_S)
        return None


class Browser:
    """A user's page, on a TLS connection of its own with HTTP/2. It follows the inbox, and resumes where it was."""

    def __init__(self, user):
        self.user, self.token = user, user_token(user)
        self.link = None
        #: Where it is in the inbox, since when it has followed it, and the offsets of the entries that it got.
        self.offset, self.since, self.seen = None, None, []

    def connect(self, machine):
        # Each comes from an address of its own.
        self.link = Connection(machine.origin(f"127.8.{self.user // 250}.{self.user % 250 + 1}"), LONG_TIMEOUT_S)
        path = f"/inbox/subscribe/{self.user}?states=true&from={self.offset or 'end'}"
        fields = [(b"authorization", f"Bearer {self.token}".encode())]
        self.link.send(preface() + head(1, b"GET", path.encode(), fields))
        self.link.socket.setblocking(False)
        self.text, self.is_following = b"", False
        self.machine, self.start_count = machine, machine.start_count.value

    def has_lost_running_node(self):
        """Call it when the stream has ended. True if no stop of its node explains that."""
        return (
            self.is_following
            and self.machine.is_in_service.value
            and self.machine.start_count.value == self.start_count
        )

    def read(self):
        """Raises OSError when the stream has ended."""
        with suppress(ssl.SSLWantReadError):
            while True:
                self.link.read_more()
                self._take_frames(self.link.unread)

    def _take_frames(self, unread):
        while len(unread) >= 9 and len(unread) >= (end := 9 + int.from_bytes(unread[:3], "big")):
            kind, flags, payload = unread[3], unread[4], unread[9:end]
            del unread[:end]
            if kind == DATA:
                *lines, self.text = (self.text + payload).split(b"\n")
                for line in lines:
                    if line.startswith(b"data: "):
                        self._take_event(json.loads(line[6:]))
            if kind in (GOAWAY, RST_STREAM) or kind == DATA and flags & END_STREAM:
                raise ConnectionError("the stream has ended")

    def _take_event(self, event):
        name = event.get("event")
        assert name != "reset" or "key" not in event, (
            f"the browser of {self.user} was at {self.offset}, and got {event}"
        )
        if name == "Appended":
            assert event["offset"] > (self.offset or ""), f"the browser of {self.user} got {event} after {self.offset}"
            self.seen.append(event["offset"])
        if name in ("Appended", "following"):
            self.offset = event["offset"]
        if name == "following":
            self.is_following, self.since = True, self.since or time.monotonic()


class Browsers(Part):
    """The first users are online. Some leave all the time, and come back a little later."""

    LEAVING_PER_S = 10
    AWAY_S = 2

    def __init__(self, machines, count):
        super().__init__()
        self.machines, self.all = machines, [Browser(user) for user in range(count)]
        self.poller, self.open = select.epoll(), {}
        #: Each browser without a connection, and when it wants one.
        self.away = dict.fromkeys(self.all, 0)
        self.leaving_per_s, self.failures = self.LEAVING_PER_S, []
        self._spawn(self._connect)
        self._spawn(self._read)

    def are_back(self):
        """Whether all follow their inboxes, but for those that have left by themselves."""
        self.raise_error()
        following = sum(browser.is_following for browser in list(self.open.values()))
        return following >= len(self.all) - self.leaving_per_s * (self.AWAY_S + 1)

    def failures_so_far(self):
        return self.failures

    def stay(self):
        self.leaving_per_s = 0

    def results(self):
        self.raise_error()
        return [(browser.user, browser.since, browser.seen) for browser in self.all]

    def _connect(self):
        turns = itertools.count()
        while not self.is_over.wait(RETRY_S):
            for browser in [browser for browser, due in list(self.away.items()) if due <= time.monotonic()]:
                if not (machine := balanced(self.machines, next(turns))):
                    break
                with suppress(OSError):
                    browser.connect(machine)
                    del self.away[browser]
                    self.open[browser.link.socket.fileno()] = browser
                    self.poller.register(browser.link.socket, select.EPOLLIN)

    def _read(self):
        dice, next_leaving = random.Random(SEED), 0
        while not self.is_over.is_set():
            for descriptor, _ in self.poller.poll(RETRY_S):
                try:
                    self.open[descriptor].read()
                except OSError as error:
                    browser = self.open[descriptor]
                    if browser.has_lost_running_node():
                        self.failures.append((time.monotonic(), browser.machine.name, f"a browser: {error!r}"))
                    self._close(browser, dice.random())
            if self.leaving_per_s and time.monotonic() >= next_leaving:
                next_leaving = time.monotonic() + 1 / self.LEAVING_PER_S
                browser = dice.choice(self.all)
                if browser not in self.away and self.open.get(browser.link.socket.fileno()) is browser:
                    self._close(browser, self.AWAY_S)

    def _close(self, browser, away_s):
        del self.open[browser.link.socket.fileno()]
        browser.link.close()
        self.away[browser] = time.monotonic() + away_s


class Receivers:
    """The backend that sends emails, and the push service."""

    def __init__(self):
        self.receiver = Receiver()
        self.emails, self.pushes = defaultdict(set), defaultdict(set)

    def url(self):
        return self.receiver.url

    def take_posts(self):
        """Keeps only what identifies each post."""
        posts = self.receiver.posts[:]
        del self.receiver.posts[: len(posts)]
        for post in posts:
            if push := re.fullmatch(r"/push/(\d+)", post.path):
                # The body is encrypted. The topic stands for the key, and for the id or else the offset.
                self.pushes[int(push[1])].add(post.headers["topic"])
            elif (event := post.json)["event"] == "Appended" and event["key"].isdigit():
                self.emails[int(event["key"])].add(event["offset"])

    def has_emailed(self, users):
        self.take_posts()
        return all(self.emails[user] for user in users)

    def results(self):
        """By user, the offsets that the webhook got, and the topics of the pushes."""
        self.take_posts()
        return self.emails, self.pushes
