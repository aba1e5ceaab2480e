"""Crowds that need more at one moment than a scarce node has: Redis subscribers, long polls, and clients that never read.

A crowd connects first. Then it returns its talks, which the caller runs beside its own. The node may refuse or
disconnect any of these clients. But one that stays connected gets every reply, and every message that was accepted.
"""

import json
import re
import struct
from collections import Counter

from attacks import http_talk, socket_talk
from attacks.peer import Closed, Peer, run_talks, unless_disconnected
from attacks.redis_talk import Error, RedisPeer
from harness import http2, websocket
from harness.http1 import encode_request
from harness.resp import encoded
from harness.scarcity import request_with_retries
from harness.subscribers import make_token

PASSWORD = "of a crowd"
#: Each role has its own account and address, because the node disconnects by those.
ADDRESSES = {"reader": "127.2.0.1", "writer": "127.2.0.2", "hoarder": "127.2.0.3", "admin": "127.2.0.4"}
DATABASE = 9
TABLE = f"db{DATABASE}"
CHANNEL, TOPIC = "crowd-news", f"__topic__:{TABLE}/a"
KEYS = list("abcdefgh")
#: The commands of a subscriber, and the channel whose messages it must all get.
SUBSCRIPTIONS = [
    ([("SUBSCRIBE", CHANNEL)], CHANNEL),
    ([("PSUBSCRIBE", "crowd-*")], CHANNEL),
    ([("HELLO", 3), ("PSUBSCRIBE", "c?owd-[mn]ews")], CHANNEL),
    ([("SSUBSCRIBE", CHANNEL)], None),
    ([("SUBSCRIBE", TOPIC)], TOPIC),
    ([("PSUBSCRIBE", "__topic__:*")], TOPIC),
    ([("SUBSCRIBE", f"__keyevent@{DATABASE}__:set")], None),
    ([("PSUBSCRIBE", "__key*__:*")], None),
    ([("HELLO", 3), ("CLIENT", "TRACKING", "ON", "BCAST")], None),
    ([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("EXISTS", *KEYS)], None),
    ([("MONITOR",)], None),
]
ENDINGS = ["append", "logout", "revocation", "expiry", "timeout"]
#: The node answers an idle long poll after this time.
POLL_S = 20
#: Polls that begin together would be refused, so they begin in small groups.
POLLS_AT_ONCE = 4
#: No connection sends the same command more often.
REPEATS_MAX = 1000


class Crowds:
    """The accounts, the table and the connections of all crowds on one node."""

    def __init__(self, node, admin_password):
        self.node, self.admin_password = node, admin_password
        self.admin_token = make_token("crowds", 86400, needletail="admin")
        self.tokens = {role: self.log_in(role) for role in ("reader", "writer", "hoarder")}
        self.require("PUT", f"/{TABLE}", {"read": "authenticated", "write": "authenticated"})
        #: What nobody but the admin may see.
        self.secrets = []
        self.peers = []
        self.serial = 0

    def require(self, method, path, body=None, token=None):
        answer = request_with_retries(self.node, method, path, body, token or self.admin_token)
        if answer.status >= 300:
            raise AssertionError(f"{method} {path} was answered {answer}")
        return answer

    def log_in(self, role):
        return self.require("POST", f"/auth/{role}", {"secret": PASSWORD}).json["token"]

    def new_name(self):
        self.serial += 1
        return f"crowd{self.serial}."

    def connect(self, role, purpose, **more):
        secrets = [] if role == "admin" else self.secrets
        # Handshakes would take most of the time, so only some clients of a node with TLS use it.
        is_plain = len(self.peers) % 7 != 0
        peer = Peer(
            self.node.port,
            f"{role} ({purpose})",
            secrets,
            ADDRESSES[role],
            is_plain=is_plain,
            may_lose_handshake=role == "hoarder",
            **more,
        )
        self.peers.append(peer)
        return peer

    def redis(self, role, purpose, commands=(), **more):
        """A client that has logged in and run the commands. If one of them is refused, it has left."""
        redis = RedisPeer(self.connect(role, purpose, **more))
        login = ("AUTH", role, self.admin_password if role == "admin" else PASSWORD)

        def enter():
            replies = yield from exchange(redis, [login, ("SELECT", DATABASE), *commands])
            if any(isinstance(reply, Error) for reply in replies):
                redis.peer.close()

        self.run([enter()])
        return redis

    def run(self, talks):
        run_talks(self.node, map(unless_disconnected, talks))

    def leave(self):
        for number, peer in enumerate(self.peers):
            peer.close(abruptly=number % 2 == 0)
        self.peers = []

    def hoard(self, random):
        """Connects clients that keep blocks and pending slots until `leave`."""
        self.require("POST", f"/{TABLE}/store", {f"page-{key}": "p" * 1500 for key in KEYS})
        token = self.tokens["hoarder"]
        paths = [f"/{TABLE}/key/page-{key}" for key in KEYS]
        protocol = random.choice(["redis", "blocked", "http", "http/2", "ws"])
        for _ in range(random.choice([30, 80] if protocol == "blocked" else [2, 6, 16])):
            if protocol == "blocked":
                peer = self.redis("hoarder", protocol).peer
                peer.say(encoded("BLPOP", f"queue-{random.choice(KEYS)}", 0) + encoded("GET", "page-a"))
            elif protocol == "redis":
                peer = self.redis("hoarder", protocol, is_slow=True).peer
                peer.say(b"".join(encoded("GET", f"page-{key}") for key in KEYS) * 30)
            elif protocol == "http":
                peer = self.connect("hoarder", protocol, is_slow=True)
                peer.say(b"".join(encode_request("GET", path, token=token) for path in paths) * 15)
            elif protocol == "http/2":
                peer = self.connect("hoarder", protocol, is_slow=True, application="h2")
                peer.say(http2.preface(window=0))
                for number, path in enumerate(paths):
                    peer.say(http2_get(2 * number + 1, path, token))
            else:
                peer = self.connect("hoarder", protocol, is_slow=True)
                peer.say(socket_talk.opening(random, [], f"/ws?access_token={token}"))
                peer.say(b"".join(operation(1, "get", key=f"page-{key}") for key in KEYS) * 30)
            peer.send_some()

    def subscribers(self, random):
        return Broadcast(self, random).talks()

    def long_polls(self, random):
        ending = random.choice(ENDINGS)
        polls = LongPolls(self, ending)
        for _ in range(random.choice([1, 2])):
            polls.open_streams(random.choice([40, 100]))
        polls.open_sockets(random.choice([0, 10, 40]))
        talks = polls.talks(lockers=random.choice([0, 2, 4]))
        if ending not in ("expiry", "timeout"):
            return talks
        # A jump of the clock would make the caller's requests time out.
        self.run(talks)
        return []


def exchange(redis, commands):
    redis.peer.say(b"".join(encoded(*command) for command in commands))
    replies = []
    for _ in commands:
        replies.append((yield from redis.answer()))
    return replies


def operation(number, op, **fields):
    return websocket.frame(json.dumps({"id": number, "op": op, "table": TABLE, **fields}).encode())


def http2_get(stream, path, token):
    return http2.head(stream, b"GET", path.encode(), [(b"authorization", f"Bearer {token}".encode())])


class Broadcast:
    """Many Redis subscribers, and a writer on each protocol."""

    def __init__(self, crowds, random):
        self.crowds, self.random = crowds, random
        self.accepted = {CHANNEL: set(), TOPIC: set(), None: set()}
        self.readers = []
        self.padding = random.choice([0, 0, 1500, 20_000, 60_000])
        self.writes = 2 if self.padding > 1500 else random.choice([3, 20])
        subscriptions = random.sample(SUBSCRIPTIONS, random.choice([1, 2, 5]))
        hoarding = random.choice([0, 0.1, 0.5])
        for _ in range(random.choice([24, 80])):
            commands, channel = random.choice(subscriptions)
            reads = random.random() >= hoarding
            role = "reader" if reads else "hoarder"
            if commands == [("MONITOR",)]:
                role = "admin"
            redis = crowds.redis(role, " ".join(commands[-1]), commands, is_slow=not reads)
            if reads:
                self.readers.append((redis, channel))
        self.writers = [
            self.write_http(crowds.connect("writer", "http")),
            self.write_socket(crowds.connect("writer", "ws")),
            self.write_redis(crowds.redis("writer", "redis")),
        ]
        random.shuffle(self.writers)

    def talks(self):
        return [self.read(*reader) for reader in self.readers] + [self.write(writer) for writer in self.writers]

    def read(self, redis, channel):
        names, lines, is_over = set(), Counter(), False
        while not is_over or not names >= self.accepted[channel]:
            reply = yield from redis.reply()
            if reply in (b"over", [b"pong", b"over"]) or isinstance(reply, Error):
                is_over = True
                redis.peer.name += ", which misses a message"
            elif channel and reply[-2] == channel.encode():
                name = re.search(rb"crowd\d+\.", reply[-1])[0].decode()
                if name in names:
                    raise AssertionError(f"{redis.peer.name} got a message twice")
                names.add(name)
            elif isinstance(reply, bytes):
                self.check_monitor_line(reply, lines)

    @staticmethod
    def check_monitor_line(line, lines):
        """A command that waits for capacity must not be shown at each attempt."""
        _, _, command = line[:200].partition(b" ")
        lines[command] += 1
        is_unique = re.search(rb'"(M?SET|S?PUBLISH|EVAL)" .*"crowd\d+\.', command)
        if lines[command] > (1 if is_unique else REPEATS_MAX):
            raise AssertionError(f"MONITOR shows a command twice: {command!r}")

    def write(self, writer):
        """The last writer that ends makes the readers end."""
        yield from unless_disconnected(writer)
        self.writers.remove(writer)
        if not self.writers:
            for redis, _ in self.readers:
                redis.peer.say(encoded("PING", "over"))
                redis.peer.send_some()

    def plan(self, verbs):
        """(verb, name, value) of each write."""
        names = [self.crowds.new_name() for _ in range(self.writes)]
        return [(self.random.choice(verbs), name, name + "v" * self.padding) for name in names]

    def write_http(self, peer):
        plan = self.plan(["POST publish/a", "POST publish/a", "PUT key/a", "PUT key/b", "POST append/log?keep=2"])
        for verb, _, value in plan:
            method, path = verb.split()
            peer.say(encode_request(method, f"/{TABLE}/{path}", {"value": value}, self.crowds.tokens["writer"]))
        for _, name, _ in plan:
            status, _, _ = yield from http_talk.answer(peer, "POST")
            self.note(peer, name, status)

    def write_socket(self, peer):
        plan = self.plan(["publish", "put"])
        peer.say(socket_talk.opening(self.random, [], f"/ws?access_token={self.crowds.tokens['writer']}"))
        status, _ = yield from http_talk.head(peer)
        if status != 101:
            return self.note(peer, None, status)
        pending = {}
        for number, (verb, name, value) in enumerate(plan):
            pending[number] = name
            peer.say(operation(number, verb, key="a", value=value))
        while pending:
            opcode, payload = yield from socket_talk.message(peer)
            if opcode == 8:
                raise Closed(f"{peer.name}: closed with {payload!r}")
            if opcode == 1:
                reply = json.loads(payload)
                self.note(peer, pending.pop(reply["id"]), reply["status"])

    def note(self, peer, name, status):
        if status not in (200, 201, 202, 429, 503, 507):
            raise AssertionError(f"{peer.name} was answered {status}")
        if status == 202:
            self.accepted[TOPIC].add(name)

    def write_redis(self, redis):
        plan = self.plan(
            [
                ("PUBLISH", CHANNEL),
                ("PUBLISH", CHANNEL),
                ("PUBLISH", TOPIC),
                ("SPUBLISH", CHANNEL),
                ("SET", "a"),
                ("MSET", "b", 1, "c", 2, "d"),
                ("EVAL", "return redis.call('PUBLISH', ARGV[1], ARGV[2])", 0, CHANNEL),
            ]
        )
        commands = [(*verb, value) for verb, _, value in plan]
        # These wake blocked hoarders, make a key expire, and publish from a transaction.
        commands += [
            ("RPUSH", "queue-a", *range(10)),
            ("DEL", "queue-a"),
            ("SET", "e", 1, "PX", 1),
            ("MULTI",),
            ("SET", "f", 1),
            ("PUBLISH", CHANNEL, self.crowds.new_name()),
            ("DEL", "b"),
            ("EXEC",),
        ]
        replies = yield from exchange(redis, commands)
        for (verb, name, _), reply in zip(plan, replies):
            if verb[0] == "PUBLISH" and not isinstance(reply, Error):
                self.accepted[verb[1]].add(name)


class LongPolls:
    """Polls of one new log, which all end for the same reason."""

    def __init__(self, crowds, ending):
        self.crowds, self.ending = crowds, ending
        self.name = crowds.new_name()
        self.append()
        self.log_path = f"/{TABLE}/log/{self.name}"
        offset = crowds.require("GET", self.log_path).headers["stream-next-offset"]
        self.path = f"{self.log_path}?offset={offset}&live=long-poll"
        lifetime_s = POLL_S // 2 if ending == "expiry" else 3600
        self.token = (
            crowds.log_in("reader") if ending == "logout" else make_token(self.name, crowds.node.ahead_s + lifetime_s)
        )
        self.readers = []
        #: The statuses of the polls over HTTP/1.1, and the number of HTTP/2 streams that ended without an answer.
        self.statuses, self.resets = [], 0

    def append(self):
        self.crowds.require("POST", f"/{TABLE}/append/{self.name}", {"value": 1})

    def open_sockets(self, count):
        for number in range(count):
            peer = self.crowds.connect("reader", f"long poll until {self.ending}")
            peer.say(encode_request("GET", self.path, token=self.token))
            peer.send_some()
            self.readers.append(self.read_answer(peer))
            if number % POLLS_AT_ONCE == 0:
                self.crowds.require("GET", self.log_path)

    def open_streams(self, count):
        """On one HTTP/2 connection, so all are on one shard."""
        peer = self.crowds.connect("reader", f"long polls in HTTP/2 until {self.ending}", application="h2")
        pending = set()

        def begin():
            peer.say(http2.preface())
            stream = -1
            for _ in range(count // POLLS_AT_ONCE):
                # The plain read is answered after the polls before it have begun.
                for path in [self.path] * POLLS_AT_ONCE + [self.log_path]:
                    stream += 2
                    pending.add(stream)
                    peer.say(http2_get(stream, path, self.token))
                while stream in pending:
                    yield from self.read_frame(peer, pending)

        def finish():
            while pending:
                yield from self.read_frame(peer, pending)

        self.crowds.run([begin()])
        self.readers.append(finish())

    def read_answer(self, peer):
        status, _, body = yield from http_talk.answer(peer, "GET")
        if status == 500:
            raise AssertionError(f"{peer.name} was answered 500 {body!r}")
        self.statuses.append(status)

    def read_frame(self, peer, pending):
        start = yield from peer.read_exactly(9)
        kind, flags, stream = struct.unpack(">BBI", start[3:])
        yield from peer.read_exactly(int.from_bytes(start[:3], "big"))
        if kind == http2.RST_STREAM and stream in pending:
            self.resets += 1
            pending.remove(stream)
        elif kind in (http2.DATA, http2.HEADERS) and flags & http2.END_STREAM:
            pending.remove(stream)

    def talks(self, lockers, appends=True):
        """`appends`: an entry follows, for the polls that a full node has not begun in time."""
        clients = [self.crowds.redis("writer", "locks the log") for _ in range(lockers)]
        return [*self.readers, *map(self.lock, clients), self.end(appends)]

    def lock(self, redis):
        """A transaction keeps its locks between turns if it is long, or has keys on several shards."""
        numbers = f"{{{self.name}}}numbers"
        sorts = [("SORT", numbers, "LIMIT", 0, 1)] * 8
        transaction = [("MULTI",), ("XLEN", self.name), ("EXISTS", *KEYS), *sorts, ("EXEC",)]
        yield from exchange(redis, [("SADD", numbers, *range(1000)), *transaction * 4, ("DEL", numbers)])

    def end(self, appends):
        """A talk that never waits. It is the last to begin, so the transactions have been sent."""
        crowds = self.crowds
        if self.ending == "logout":
            crowds.require("POST", "/logout", {}, self.token)
        elif self.ending == "revocation":
            crowds.require("POST", "/token/revoke", {"sub": self.name})
        elif self.ending == "expiry":
            crowds.node.advance_clock(POLL_S // 2 + 1)
        elif self.ending == "timeout":
            crowds.node.advance_clock(POLL_S + 1)
        if appends or self.ending == "append":
            self.append()
        yield from ()
