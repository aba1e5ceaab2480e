"""Sends a flood of requests, and measures how long a bystander waits beside it.

A wait is the time that a shard has computed between a question and its reply. So a busy machine does not lengthen it.
The gate converts that time to a reference processor's, so a slow machine does not lengthen it either.
A step of the bystander is a generator. It yields the link on which it waits, and returns its wait.
"""

import itertools
import math
import operator
import os
import pathlib
import select
import signal
import socket
import ssl
import struct
import time
from binascii import crc_hqx
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from harness import MEASURING, until
from harness.http1 import Connection, Origin, encode_request
from harness.http2 import DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, RST_STREAM, frame, head, literal, preface
from harness.machine import processor_slowness
from harness.subscribers import make_token

#: The promise of SECURITY.md.
WAIT_S_MAX = 0.1
SHARDS = (0, 1)
#: How often a wait is sampled. The kernel adds to a running thread's time only every few milliseconds.
SAMPLE_MS = 2
#: How often each step is served beside one flood.
ROUNDS = 3
LONG_TIMEOUT_S = 120
TOKEN_S = 86400
VALUE = "the bystander's value"
#: Linux discards the bytes of a read with MSG_TRUNC, so this is never written.
NOWHERE = bytearray(4 << 20)
#: First bytes of a field in HPACK.
ADD_TO_TABLE, NEWEST_IN_TABLE = 0x40, 0x80 + 62
serial_numbers = itertools.count()


def key_on(shard, stem):
    """A key of the table `default` that this shard stores."""
    names = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in names if crc_hqx(name.encode(), 0) % 16384 // 128 % len(SHARDS) == shard)


def connect_to(shard, origin):
    """A new connection goes to the shard with the fewest, so the others stay open meanwhile. It needs --test-routes."""
    with ExitStack() as others:
        while True:
            link = Connection(origin)
            if link.expect(200, "GET", "/_test/shard").json["shard"] == shard:
                return link
            others.enter_context(closing(link))


def await_input(links):
    """Returns when one of the links has input, or when the next sample is due."""
    poll = select.poll()
    for link in links:
        poll.register(link, select.POLLIN)
    poll.poll(SAMPLE_MS)


def received(link):
    """Returns the link's unread bytes, with all that has arrived so far. It does not wait."""
    poll = select.poll()
    poll.register(link.socket, select.POLLIN)
    while poll.poll(0):
        piece = link.socket.recv(1 << 16)
        if not piece:
            raise ConnectionError("the node has closed the connection")
        link.unread += piece
    return link.unread


class Wait(NamedTuple):
    processor_s: float = 0
    wall_s: float = 0

    def plus(self, other):
        return Wait(*map(operator.add, self, other))

    def at_least(self, other):
        return Wait(*map(max, self, other))


class Shards:
    """The threads of a node's shards, as the kernel sees them."""

    def __init__(self, node):
        self.process = node.process
        tasks = pathlib.Path(f"/proc/{node.process.pid}/task").iterdir()
        self.tasks = [task for task in tasks if (task / "comm").read_text().startswith("shard")]
        assert len(self.tasks) == len(SHARDS)
        self.schedstats = [open(task / "schedstat", "rb") for task in self.tasks]
        self.stats = [open(task / "stat", "rb") for task in self.tasks]
        self.calibrate()

    def calibrate(self):
        """The speed of a shared machine changes within minutes. Times from before and after this call don't compare."""
        self.slowness = 1 if MEASURING else processor_slowness()

    def share_one_processor(self):
        """Otherwise a busy machine could stop the shard that has the bystander's request, while the other one computes."""
        processors = sorted(os.sched_getaffinity(0))
        chosen = processors[self.process.pid % len(processors)]
        for task in self.tasks:
            os.sched_setaffinity(int(task.name), [chosen])

    def processor_s(self):
        return [int(os.pread(file.fileno(), 100, 0).split()[0]) / 1e9 / self.slowness for file in self.schedstats]

    def total_s(self):
        return sum(self.processor_s())

    def are_in_state(self, letter):
        states = [os.pread(file.fileno(), 100, 0).rpartition(b") ")[2][:1] for file in self.stats]
        return set(states) == {letter}

    def are_idle(self):
        """The times show whether one shard has woken the other between two looks."""
        before = self.processor_s()
        return self.are_in_state(b"S") and self.are_in_state(b"S") and self.processor_s() == before

    def await_idle(self):
        until(self.are_idle, "the node does not become idle", seconds=LONG_TIMEOUT_S, pause=0.0002)

    @contextmanager
    def stopped(self):
        """The node finds all that is sent meanwhile at once, however slow this program is."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            until(lambda: self.are_in_state(b"T"), "the node does not stop", pause=0.0001)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def sample(self):
        return self.processor_s(), time.monotonic()

    def wait_for(self, link, has_arrived):
        """A step for a question that was just sent.

        A sample counts only if the reply is still missing after it. So the time for which a reply lies in the socket
        never counts, however long this program is descheduled.
        """
        wait = Wait()
        start, start_wall_s = self.sample()
        while True:
            now, wall_s = self.sample()
            if has_arrived():
                return wait
            wait = Wait(max(map(operator.sub, now, start)), wall_s - start_wall_s)
            yield link


class Flood:
    """The attacker's connections. It sends what each has to say, and discards the replies."""

    def __init__(self):
        self.poll = select.epoll()
        self.sockets, self.unsent, self.held_back = {}, {}, {}
        self.unanswered = set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for number in list(self.sockets):
            self.drop(number)
        self.poll.close()

    def add(self, link, start, rest=b""):
        """`rest` is held back until `release`."""
        number = link.socket.fileno()
        link.socket.setblocking(False)
        # A reset tells the node at once that nobody waits for the replies.
        link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.sockets[number] = link.socket
        self.unsent[number] = memoryview(start)
        self.held_back[number] = rest
        self.unanswered.add(number)
        self.poll.register(number, select.EPOLLIN)
        self.send(number)

    def release(self):
        for number in list(self.sockets):
            self.unsent[number] = memoryview(bytes(self.unsent[number]) + self.held_back[number])
            self.send(number)

    def advance(self):
        """Returns whether a connection was ready. It serves only a few, so that the next sample is not late."""
        events = self.poll.poll(0, 32)
        for number, mask in events:
            if mask & select.EPOLLOUT:
                self.send(number)
            if mask & ~select.EPOLLOUT:
                self.receive(number)
        return bool(events)

    def finish(self, shards, end_s=math.inf):
        """Sends and reads until the node has nothing more to do, or until its processor time has reached `end_s`."""

        def is_finished():
            if shards.total_s() >= end_s:
                return True
            was_idle = shards.are_idle()
            if self.advance():
                return False
            if not was_idle:
                select.select([], [], [], 0.0002)
            return was_idle

        until(is_finished, "the attacker's requests have no end", seconds=LONG_TIMEOUT_S, pause=0)

    def await_answers(self):
        """Reads until each connection has got some reply, or was closed. It asks nothing that could wake the node."""

        def are_answered():
            await_input([self.poll])
            self.advance()
            return not self.unanswered

        until(are_answered, "some of the attacker's requests have no reply", seconds=LONG_TIMEOUT_S, pause=0)

    def send(self, number):
        unsent = self.unsent[number]
        try:
            unsent = unsent[self.sockets[number].send(unsent) :]
        except BlockingIOError:
            pass
        except ConnectionError:
            unsent = unsent[:0]
        self.unsent[number] = unsent
        self.poll.modify(number, select.EPOLLIN | (select.EPOLLOUT if unsent else 0))

    def receive(self, number):
        self.unanswered.discard(number)
        count = 0
        with suppress(ConnectionError):
            count = self.sockets[number].recv_into(NOWHERE, 0, socket.MSG_TRUNC)
        if not count:
            self.drop(number)

    def drop(self, number):
        self.sockets.pop(number).close()


class ReplayedHellos(Flood):
    """Sockets that each send a copy of one ClientHello, and are replaced when the node answers."""

    def __init__(self, origin, tls, count):
        super().__init__()
        output = ssl.MemoryBIO()
        has_shaken_hands(tls.wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost"))
        self.origin, self.hello = origin, output.read()
        for _ in range(count):
            self.add(Connection(origin), b"", self.hello)

    def receive(self, number):
        self.drop(number)
        self.add(Connection(self.origin), self.hello)


class SharedSessions(Flood):
    """The attacker's streams on HTTP/2 connections that the bystander uses too. Its steps read the replies."""

    def __init__(self):
        super().__init__()
        self.bursts = {}

    def __exit__(self, *_):
        for session in self.bursts:
            session.link.close()
        super().__exit__()

    def release(self):
        for session, frames in self.bursts.items():
            session.link.send(frames)


def has_shaken_hands(session):
    try:
        session.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


class HTTP2Session:
    """A connection whose streams have a small window, so that no long reply is in the way of a short one."""

    def __init__(self, origin):
        self.link = Connection(origin)
        self.link.send(preface(window=1024))
        self.streams = itertools.count(1, 2)
        self.stream, self.body = None, b""

    def burst(self, count, method, path, fields=(), body=None):
        """The frames of many equal requests. All but the first name each field by its index (RFC 7541 6.1), in one byte."""
        fields = [
            (b":method", method.encode()),
            (b":scheme", b"http"),
            (b":authority", b"node"),
            (b":path", path.encode()),
            *fields,
        ]
        spelled = b"".join(bytes([ADD_TO_TABLE]) + literal(name) + literal(value) for name, value in fields)
        indexed = bytes(NEWEST_IN_TABLE + age for age in reversed(range(len(fields))))
        frames = []
        for block, stream in zip([spelled] + [indexed] * (count - 1), self.streams):
            frames.append(frame(HEADERS, END_HEADERS if body else END_HEADERS | END_STREAM, stream, block))
            if body:
                frames.append(frame(DATA, END_STREAM, stream, body))
        return b"".join(frames)

    def request(self, path, fields=()):
        self.stream, self.body = next(self.streams), b""
        self.link.send(head(self.stream, b"GET", path.encode(), fields))

    def has_reply(self):
        """Whether the last stream has ended. The frames of other streams are dropped."""
        unread = received(self.link)
        while len(unread) >= 9 + int.from_bytes(unread[:3], "big"):
            front = self.link.read_exactly(9)
            payload = self.link.read_exactly(int.from_bytes(front[:3], "big"))
            kind, flags, stream = struct.unpack(">BBI", front[3:])
            if kind == GOAWAY or kind == RST_STREAM and stream == self.stream:
                raise AssertionError(f"its stream has ended with {payload!r}")
            if stream == self.stream and kind == DATA:
                self.body += payload
            if stream == self.stream and kind in (DATA, HEADERS) and flags & END_STREAM:
                return True
        return False


class Bystander:
    """A user who reads, and a backend whose appends must reach that user. Each request needs both shards."""

    def __init__(self, node, shards):
        self.shards = shards
        self.user, backend = Origin(node, "127.9.0.2"), Origin(node, "127.9.0.1")
        self.token = make_token("bystander", TOKEN_S, read=["default/*"])
        self.backend_token = make_token(
            "bystander-backend", TOKEN_S, needletail="backend", read=["default/*"], write=["default/*"]
        )
        #: For the connections of each shard, a record and a log of the other one.
        self.paths = [f"/default/key/{key_on(1 - shard, 'bystander')}" for shard in SHARDS]
        self.logs = [key_on(1 - shard, "bystander-log") for shard in SHARDS]
        self.readers = [connect_to(shard, self.user) for shard in SHARDS]
        self.writers = [connect_to(shard, backend) for shard in SHARDS]
        self.subscribers = [connect_to(shard, self.user) for shard in SHARDS]
        for shard in SHARDS:
            self.writers[shard].expect(201, "PUT", self.paths[shard], {"value": VALUE}, self.backend_token)
            self.subscribers[shard].send(
                encode_request("GET", f"/default/subscribe/{self.logs[shard]}", token=self.token)
            )
            assert self.subscribers[shard].head().status == 200

    def reads(self):
        """Functions that each begin a step, by their names."""
        return {
            f"read on shard {shard}": partial(self.read, self.readers[shard], shard, self.token) for shard in SHARDS
        }

    def steps(self):
        return self.reads() | {f"append on shard {shard}": partial(self.append, shard) for shard in SHARDS}

    def read(self, link, shard, token, headers=()):
        link.send(encode_request("GET", self.paths[shard], token=token, headers=headers))
        wait = yield from self.shards.wait_for(link, lambda: received(link))
        answer = link.read()
        if VALUE.encode() not in answer.body:
            raise AssertionError(f"it got {answer}")
        return wait

    def append(self, shard):
        writer, subscriber = self.writers[shard], self.subscribers[shard]
        text = f"entry {next(serial_numbers)}."
        writer.send(
            encode_request("POST", f"/default/append/{self.logs[shard]}?keep=10", {"value": text}, self.backend_token)
        )

        def has_arrived():
            reply = received(writer)
            if reply and not reply.startswith(b"HTTP/1.1 201"):
                raise AssertionError(f"it got {writer.read()}")
            return reply and text.encode() in received(subscriber)

        wait = yield from self.shards.wait_for(writer, has_arrived)
        writer.read()
        subscriber.unread.clear()
        return wait

    def read_in_http2(self, session, shard, fields):
        session.request(self.paths[shard], fields)
        wait = yield from self.shards.wait_for(session.link, session.has_reply)
        if VALUE.encode() not in session.body:
            raise AssertionError(f"it got {session.body!r}")
        return wait

    def connect_and_read(self, tls):
        """Its wait is the sum for all exchanges of a new TLS connection."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = tls.wrap_bio(incoming, outgoing, server_hostname="localhost")
        wait, reply = Wait(), b""

        def exchange():
            link.send(outgoing.read())
            more = yield from self.shards.wait_for(link, lambda: received(link))
            incoming.write(link.read_exactly(len(link.unread)))
            return wait.plus(more)

        with closing(Connection(Origin(self.user.node, "127.9.0.3"))) as link:
            while not has_shaken_hands(session):
                wait = yield from exchange()
            session.write(encode_request("GET", self.paths[0], token=self.token))
            while VALUE.encode() not in reply:
                wait = yield from exchange()
                with suppress(ssl.SSLWantReadError):
                    while piece := session.read():
                        reply += piece
        return wait


class Watch:
    """Repeats the bystander's steps beside a flood. `longest` has the longest wait of each."""

    def __init__(self, shards, flood, steps):
        self.shards, self.flood, self.steps = shards, flood, steps
        self.longest = dict.fromkeys(steps, Wait())
        self.rounds = dict.fromkeys(steps, 0)
        self.running, self.awaited = {}, {}
        self.end_s = math.inf

    def run(self, least_s):
        """Releases the flood. It ends after a few rounds, but not before the shards have computed for `least_s`."""
        self.flood.finish(self.shards)
        self.end_s = self.shards.total_s() + least_s
        with self.shards.stopped():
            self.flood.release()
            self.advance_steps()
        until(self.advance, "the bystander is not served", seconds=LONG_TIMEOUT_S, pause=0)
        return self.longest

    def advance(self):
        """Returns whether the watch is over."""
        await_input([self.flood.poll, *self.awaited.values()])
        self.flood.advance()
        return self.advance_steps()

    def advance_steps(self):
        is_enough = self.has_seen_enough()
        for name, begin in self.steps.items():
            if name in self.running:
                self.advance_step(name)
            if name not in self.running and not is_enough:
                self.running[name] = begin()
                self.advance_step(name)
        return is_enough and not self.running

    def has_seen_enough(self):
        if any(wait.processor_s > WAIT_S_MAX for wait in self.longest.values()):
            return True
        return min(self.rounds.values()) >= ROUNDS and self.shards.total_s() >= self.end_s

    def advance_step(self, name):
        try:
            self.awaited[name] = next(self.running[name]).socket
        except StopIteration as end:
            del self.running[name]
            self.awaited.pop(name, None)
            self.rounds[name] += 1
            self.longest[name] = self.longest[name].at_least(end.value)
        except (AssertionError, OSError) as error:
            raise AssertionError(f"the bystander's {name} has failed: {error}") from None
