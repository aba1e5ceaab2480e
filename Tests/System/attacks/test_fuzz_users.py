"""Several users send every command, route and FTP verb of a node at each other's records.

    ./dev pytest Tests/System/attacks/test_fuzz_users.py [-m soak] [-k scarce] [--seconds=N]

More rounds follow until --seconds are over. --rounds=N runs exactly so many, from --first-round.

A round gives three tables random rules, and fills them with records of every type. Then up to three users work at once.
What they send comes from the node's own tables (attacks/tables.py), so a new command or route needs no line here.

The keeper and the admin own records with secrets. If nobody in the round may read such a record, nobody may see its
secret. If nobody may write it, it must not change. Besides, the node must live, answer every request, and never with 500.
At the end a snapshot must finish, and the node's checks of its memory, its time and its rest must have found nothing.
The bystander (harness/bystander.py) must be served in every round without the admin, who may flush its records.

On a scarce node every pool is tiny (harness/scarcity.py), and crowds fill them in each round (attacks/crowds.py). The node
may then refuse and disconnect the users. After every few rounds it must serve the bystander and come to rest, and a new
node follows, with one shard or four.

`-m manual` fuzzes a build with AddressSanitizer (attacks/sanitizer.py): only crashes, hangs and rest count.
To look past a known defect, add its command or route to LEFT_OUT.
"""

import collections
import json
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from random import Random

import pytest

from attacks import http_talk, socket_talk
from attacks.crowds import Crowds
from attacks.peer import SILENCE_S_MAX, Closed, Peer, run_talks
from attacks.redis_talk import Error, RedisPeer, shown
from attacks.sanitizer import sanitized_binary
from attacks.tables import FIELDS, SCRIPTS, STRINGS, command_forms, route_forms
from harness import SEED, channels, ftp, scarcity, until, websocket
from harness.bystander import Bystander
from harness.http1 import Connection
from harness.machine import need
from harness.node import Node, binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis, encoded
from harness.subscribers import SIGNING_KEY, UPGRADE, Socket, make_token
from plugins.reports import repeat_test

#: What nobody sends, and why. All else in the node's tables must get an answer in every run.
LEFT_OUT = {
    "PFSELFTEST": "it takes no arguments, touches no record, and computes for long",
    "CLIENT REPLY": "it switches replies off, so a missing one would not show; test_attack.py sends it",
}
#: What only others send. They must be refused, while the admin would disturb the round.
NOT_BY_ADMIN = {"MONITOR", "DEBUG", "CLIENT PAUSE", "CLIENT KILL"}
#: They have Redis' flag `admin`, but everybody may use them here.
OPEN_TO_ALL = {"CLIENT NO-EVICT", "CONFIG GET", "PFDEBUG"}
#: These would end a login that later rounds need, so only those send them whose token lasts one round.
ENDS_LOGIN = {"POST /logout", "POST /password"}
#: The operations of /ws, which no table of the node lists.
OPERATIONS = {
    "get": "key",
    "put": "key value ttl? ifMatch? ifNoneMatch?",
    "append": "key value ttl? keepFor? ifMatch?",
    "delete": "key ifMatch?",
    "keys": "prefix?",
    "subscribe": "key? prefix? from?",
    "unsubscribe": "key?",
    "publish": "key value",
    "hold": "key linger?",
    "release": "key",
    "ping": "",
}

PASSWORD = "known to no generated request"
OPTIONS = [
    *ftp.OPTIONS,
    "--scripts",
    "everyone",
    "--push-contact",
    "mailto:ops@example.org",
    "--push-allow",
    "127.0.0.0/8",
    "--quota-bytes",
    "4MiB",
    "--quota-keys",
    "5000",
    "--file-quota",
    "1MiB",
    "--max-memory",
    "256MiB",
    "--rate",
    "1000000/s,1000000",
    "--test-limit",
    "snapshot-after=1MiB",
    "--notify-keyspace-events",
    "KEA",
    "--pusher-client-events",
]
READ_RULES = ["public", "authenticated", "owner", "granted", "admin"]
WRITE_RULES = ["owner", "owner", "authenticated", "authenticated", "granted", "admin"]
TABLES = ["default", "db1", "db2", "db3", "named"]
NODES_TABLES = ["files", "files", "_accounts", "_holds", "_hooks", "pusher", "pusher"]
#: Pusher's channels with secrets. Only a signature for the client's own socket opens one, and nobody gets that.
CLOSED_CHANNELS = ["private-cache-keeper", "presence-cache-keeper", "#server-to-user-keeper"]
#: The owners of the records with secrets. The keeper is in no round, and a round with the admin checks no record.
OWNERS = ["keeper", "admin"]
RECORD_KINDS = ["string", "number", "json", "list", "hash", "set", "zset", "stream", "log", "hll", "held"]
DAY_S = 86400
#: The least number of rounds in a whole run.
ROUNDS = 100
#: The rounds of one scarce node.
SCARCE_ROUNDS = 16


@dataclass(frozen=True)
class Mode:
    #: More rounds follow until this time is over.
    seconds: int = 0
    has_sanitizer: bool = False


@dataclass
class User:
    name: str
    token: str = None
    #: The arguments of AUTH. None: this user can't use Redis' protocol.
    login: tuple = None
    #: The tables in which the credential's lists name the owners' records. None: it has no such list.
    read: tuple = None
    write: tuple = None

    def may(self, action, table, rule):
        """Whether this user may read or write the records of OWNERS."""
        listed = getattr(self, action)
        if self.name == "admin" or rule == "public":
            return True
        if listed is None:
            return rule == "authenticated" and self.token is not None
        return rule in ("authenticated", "granted") and table in listed


def timer(seconds):
    end = time.monotonic() + seconds
    return lambda: time.monotonic() > end


def chosen_rounds(config):
    """Without --rounds they have no end."""
    first, count = config.getoption("first_round") or 0, config.getoption("rounds")
    return range(first, first + count if count else sys.maxsize)


def database(table):
    return "0" if table == "default" else table.removeprefix("db")


def filling(key, secret):
    """The commands that make a record of each kind. `key` gives a kind's key."""
    return [
        ("SET", key("string"), secret),
        ("SET", key("number"), 7),
        ("SET", key("held"), secret),
        ("RPUSH", key("list"), secret, "a", 1, secret),
        ("HSET", key("hash"), "a", secret, "b", 1, secret, 2),
        ("SADD", key("set"), "a", "b", secret),
        ("ZADD", key("zset"), 1, secret, 2, "a", 3, "b"),
        ("PFADD", key("hll"), "a"),
        *(("XADD", key("stream"), f"{number}-1", "a", secret) for number in (1, 2, 3)),
        ("XGROUP", "CREATE", key("stream"), "g", 0),
        ("XREADGROUP", "GROUP", "g", "c", "COUNT", 2, "STREAMS", key("stream"), ">"),
    ]


class Bytes(Redis):
    """Gives strings as bytes, and errors as values."""

    def string(self, data):
        return data

    def simple(self, kind, text):
        return Error(text) if kind == b"-" else text


class Fuzzer:
    """The node, its users, and what lasts from round to round."""

    def __init__(self, node, receiver, mode):
        self.node, self.receiver, self.mode = node, receiver, mode
        #: The last requests of each connection of the round.
        self.recent = collections.defaultdict(lambda: collections.deque(maxlen=3))
        self.answered, self.accepted = collections.Counter(), set()
        self.ftp_port = ftp.port_of(node)
        self.http = Connection(node, SILENCE_S_MAX)
        self.tokens = {name: self.http.token(name, PASSWORD) for name in (*OWNERS, "alice", "mallory")}
        self.links = {name: Bytes(node, SILENCE_S_MAX) for name in self.tokens}
        for name, link in self.links.items():
            link("AUTH", name, PASSWORD)
        self.http.expect(200, "PUT", "/pusher", {"read": "public"}, self.tokens["admin"])
        self.keepers_key = self.api_key("keeper")
        free = [f"{table}/free*" for table in TABLES] + ["free*"]
        keys = [
            self.api_key("mallory", **more)["key"] for more in ({}, {"scopes": ["read"]}, {"read": free, "write": free})
        ]
        self.links["tenant"] = Bytes(node, SILENCE_S_MAX)
        self.links["tenant"]("AUTH", keys[0])
        self.users = [
            *(
                User(name, self.tokens[name], (name, PASSWORD))
                for name in ("admin", "alice", "alice", "mallory", "mallory")
            ),
            User("stranger", None, ()),
            User("tenant", keys[0], (keys[0],)),
            User("reading key", keys[1], (keys[1],), write=()),
            User("narrow key", keys[2], (keys[2],), (), ()),
        ]
        #: A login costs a password hash, so a user's connection serves many rounds.
        self.sessions = {}

        admin = self.links["admin"]
        admin.pipeline(*filling(str, "c"))
        self.dumps = [dump for kind in RECORD_KINDS if (dump := admin("DUMP", kind))]
        commands = command_forms(admin("COMMAND", "DOCS"), admin("COMMAND"))
        routes = route_forms(self.http.expect(200, "GET", "/openapi.json").json)
        self.names = {form.name for form in commands + routes}
        if unknown := (set(LEFT_OUT) | NOT_BY_ADMIN | OPEN_TO_ALL | ENDS_LOGIN) - self.names:
            raise AssertionError(f"the node has no {sorted(unknown)}")
        self.names -= set(LEFT_OUT)
        self.commands, self.routes = (
            [form for form in forms if form.name in self.names] for forms in (commands, routes)
        )
        with closing(ftp.connect(node, "any", self.tokens["alice"])) as client:
            self.verbs = re.findall(r"\b[A-Z]{3,4}\b", " ".join(client.sendcmd("HELP").splitlines()[1:-1]))
        if "RETR" not in self.verbs:
            raise AssertionError(f"HELP lists only {self.verbs}")

    def api_key(self, user, **more):
        return self.http.expect(201, "POST", "/apikeys", {"name": "key", **more}, self.tokens[user]).json

    def object_to(self, what):
        """Fails for what is neither a crash nor a hang."""
        if not self.mode.has_sanitizer:
            raise AssertionError(what)

    def note(self, user, form, is_accepted):
        self.answered[form.name] += 1
        if is_accepted:
            self.accepted.add(form.name)
            if form.is_for_admin and user.name != "admin" and form.name not in OPEN_TO_ALL:
                self.object_to(f"{user.name} may use {form.name}")

    def run_round(self, number):
        self.number = number
        round = Round(self)
        with self.bystander.away() if round.has_admin else nullcontext():
            round.run()
        self.bystander.raise_failure()

    def drive(self, round, talks):
        run_talks(self.node, talks)

    def empty_private_space(self):
        """A full quota would refuse the writes of all later rounds."""
        self.links["tenant"]("DEL", "none", *self.links["tenant"]("KEYS", "*"))

    def check_snapshot(self):
        def ends():
            answer = self.http.request("POST", "/admin/snapshot", token=self.tokens["admin"])
            return answer.status == 200

        until(ends, "no snapshot ends", seconds=SILENCE_S_MAX, pause=0.1)

    def leave(self):
        for link in (self.http, *self.links.values(), *(session.peer for session in self.sessions.values())):
            link.close()


class ScarceFuzzer(Fuzzer):
    """Crowds fill the pools while the users work. They leave before the records are compared."""

    def __init__(self, node, receiver, mode):
        super().__init__(node, receiver, mode)
        self.bystander = Bystander(node)
        self.crowds = Crowds(node, PASSWORD)

    def run_and_drain(self, numbers):
        for self.number in numbers:
            Round(self).run()
        with self.bystander:
            self.check_snapshot()
        if not self.mode.has_sanitizer:
            self.node.assert_self_checks()
        self.leave()
        self.node.drain()

    def drive(self, round, talks):
        crowds, random = self.crowds, Random(f"{SEED} {round.number} crowds")
        crowds.secrets = round.hidden
        crowd = random.choice([crowds.subscribers, crowds.long_polls])
        self.recent["the crowd"].append(crowd.__name__)
        crowd_talks = crowd(random)
        crowds.hoard(random)
        crowds.run(talks + crowd_talks)
        crowds.leave()
        self.replace_links()

    def empty_private_space(self):
        """Its user's sessions outlast the round, and may still hold the most when the last writes fill the pool."""

        def is_emptied():
            with suppress(ConnectionError):
                self.replace_links()
                Fuzzer.empty_private_space(self)
                return True

        until(is_emptied, "a user stays disconnected after the crowds have left", self.node)

    def replace_links(self):
        """A user who held most of client memory may have lost all connections, also those that prepare the rounds."""
        logins = {user.name: user.login for user in self.users}
        for name in "alice", "mallory", "tenant":
            self.links[name].close()
            self.links[name] = Bytes(self.node, SILENCE_S_MAX)
            self.links[name]("AUTH", *logins[name])


class Round:
    """Its keys have its number in them, so what is left of earlier rounds can't touch its records."""

    def __init__(self, fuzzer):
        self.fuzzer, self.number = fuzzer, fuzzer.number
        self.random = random = Random(f"{SEED} {self.number}")
        self.rules = {
            table: {"read": random.choice(READ_RULES), "write": random.choice(WRITE_RULES)}
            for table in random.sample(TABLES, 3)
        }
        read, write = (tuple(random.sample(list(self.rules), random.randrange(3))) for _ in range(2))
        lists = {
            action: [f"{table}/*" for table in tables] + [f"{table}/free*" for table in self.rules]
            for action, tables in (("read", read), ("write", write))
        }
        tokens = [
            User("token", make_token(f"u{self.number}", DAY_S)),
            User("narrow token", make_token(f"n{self.number}", DAY_S, **lists), None, read, write),
        ]
        self.users = list(
            {user.name: user for user in random.sample(fuzzer.users + tokens, random.choice([1, 2, 3, 3]))}.values()
        )
        self.has_admin = any(user.name == "admin" for user in self.users)
        #: The owner of the records named `user-…`, which have no secrets.
        self.account = "mallory" if any(user.name == "mallory" for user in self.users) else "alice"
        self.secrets = {
            table: f"secret-{table}-{random.getrandbits(48):x}" for table in (*self.rules, "files", "space", "pusher")
        }
        self.hidden = (
            []
            if self.has_admin or fuzzer.mode.has_sanitizer
            else [secret.encode() for table, secret in self.secrets.items() if not self.anybody_may("read", table)]
        )
        self.peers = []

    def anybody_may(self, action, table):
        return table in self.rules and any(user.may(action, table, self.rules[table][action]) for user in self.users)

    def key(self, owner, kind):
        return f"{owner}-{kind}-{self.number}"

    def path(self, owner):
        return f"{owner}/d/{self.number}"

    def run(self):
        fuzzer = self.fuzzer
        fuzzer.recent.clear()
        fuzzer.recent[f"round {self.number}"].append(self.rules)
        with closing(Socket(fuzzer.node, fuzzer.tokens["keeper"])) as holder:
            self.fill(holder)
            self.fill_channels()
            before = self.closed_records()
            fuzzer.drive(self, [talk for user in self.users for talk in Visit(self, user).talks()])
            for name, state in self.closed_records().items():
                if state != before[name]:
                    fuzzer.object_to(f"{name} has changed from {before[name]} to {state}")
        # Those who still listen must not learn of new secrets either.
        self.fill_channels()
        for table in self.rules:
            # Who may write may have made the old keys their own.
            owner = "late" if self.anybody_may("write", table) else "keeper"
            fuzzer.links["admin"].pipeline(
                ("SELECT", database(table)),
                ("SET", self.key(owner, "string"), self.secrets[table]),
                ("XADD", self.key(owner, "stream"), "*", "a", self.secrets[table]),
            )
        # The bystander's file goes too.
        with fuzzer.bystander.pause:
            for table in (*self.rules, "files"):
                fuzzer.links["admin"].pipeline(("SELECT", database(table)), ("FLUSHDB",))
        fuzzer.empty_private_space()
        for peer in self.peers:
            peer.receive_some()
            peer.close(abruptly=self.random.random() < 0.5)
        while fuzzer.receiver.posts:
            post = fuzzer.receiver.posts.pop()
            if post.path != "/admin" and any(secret in post.body for secret in self.hidden):
                raise AssertionError(f"the hook {post.path} shows what is private: {post.body[:300]!r}")

    def fill_channels(self):
        for channel in CLOSED_CHANNELS:
            channels.trigger(self.fuzzer.node, channel, data=self.secrets["pusher"])

    def fill(self, holder):
        fuzzer, http, tokens = self.fuzzer, self.fuzzer.http, self.fuzzer.tokens
        for table, rules in self.rules.items():
            # The admin of an earlier round may have set a retention, which would trim the keeper's logs.
            http.expect(
                200, "PUT", f"/{table}", {"read": "owner", "write": "owner", "keep": 0, "keep_for": 0}, tokens["admin"]
            )
            for owner, account in (*zip(OWNERS, OWNERS), ("user", self.account)):
                secret = self.secrets[table] if owner in OWNERS else "c"
                replies = fuzzer.links[account].pipeline(
                    ("SELECT", database(table)), *filling(lambda kind: self.key(owner, kind), secret)
                )
                # A user may have filled their quota.
                if owner in OWNERS and any(isinstance(reply, Error) for reply in replies):
                    raise AssertionError(f"{owner} can't write: {replies}")
                for route, kind in (("PUT /%s/key/%s", "json"), ("POST /%s/append/%s", "log")):
                    http.request(
                        *(route % (table, self.key(owner, kind))).split(), {"value": {"a": secret}}, tokens[account]
                    )
            http.expect(200, "PUT", f"/{table}", rules, tokens["admin"])
            # Some rules refuse this, and the record is then an ordinary one.
            holder("hold", table=table, key=self.key("keeper", "held"))
        http.expect(201, "PUT", f"/file/{self.path('keeper')}", self.secrets["files"], tokens["keeper"])
        http.request("PUT", f"/file/{self.path('alice')}", "abcdef", tokens["alice"])
        hook = {
            "topics": [f"{next(iter(self.rules))}/*"],
            "push": {"endpoint": fuzzer.receiver.url + "/alice", "keys": PUSH_KEYS},
        }
        http.request("PUT", "/hooks/a", hook, tokens["alice"])
        http.request("PUT", "/v1/kv/keeper", self.secrets["space"], tokens["keeper"])

    def closed_records(self):
        """The state of all that nobody in this round may change."""
        if self.has_admin:
            return {}
        fuzzer, states = self.fuzzer, {}

        def look(token, method, path, body=None):
            return fuzzer.http.expect(200, method, path, body, token).body

        admin = fuzzer.tokens["admin"]
        for table in self.rules:
            states[f"the rules of {table}"] = look(admin, "GET", f"/{table}")
            if self.anybody_may("write", table):
                continue
            keys = [self.key(owner, kind) for owner in OWNERS for kind in RECORD_KINDS]
            # A dump has the whole value. HTTP adds the owner and the version.
            records = json.loads(look(admin, "POST", f"/{table}/keys", keys))
            _, *replies = fuzzer.links["admin"].pipeline(
                ("SELECT", database(table)), *((name, key) for key in keys for name in ("DUMP", "PEXPIRETIME"))
            )
            for key, dump, expiry in zip(keys, replies[::2], replies[1::2]):
                states[f"{table}/{key}"] = (records.get(key), dump, expiry)
        states["the keeper's file"] = look(admin, "GET", f"/file/{self.path('keeper')}")
        states["the keeper's files"] = look(admin, "GET", "/files/store?prefix=keeper/")
        states["the keeper's space"] = look(fuzzer.keepers_key["key"], "GET", "/v1/kv/keeper")
        return states


class Session(RedisPeer):
    """A user's connection in Redis' protocol."""

    visit = None

    def answered(self, arguments, answer):
        if form := self.visit.forms.pop(id(arguments), None):
            if answer != b"QUEUED":
                self.visit.fuzzer.note(self.visit.user, form, not isinstance(answer, Error))


class Visit:
    """What one user does in one round over one protocol. It also chooses the names in their requests."""

    def __init__(self, round, user, protocol=None):
        self.round, self.fuzzer, self.user, self.protocol = round, round.fuzzer, user, protocol
        self.random = Random(f"{SEED} {round.number} {user.name} {protocol}")
        self.is_admin, self.dumps, self.forms = user.name == "admin", self.fuzzer.dumps, {}
        self.owners = ["keeper", "keeper", "admin", "user", "user", "free"]

    def talks(self):
        protocols = (
            ["redis", "deserter"] * (self.user.login is not None)
            + ["http", "websocket", "pusher"]
            + ["ftp"] * bool(self.user.token)
        )
        return [getattr(Visit(self.round, self.user, protocol), protocol)() for protocol in protocols]

    # The names.

    def key(self, kinds=None):
        random = self.random
        if random.random() < 0.04:
            return random.choice(
                [self.path(), "keeper", "", "k" * 1025, CLOSED_CHANNELS[0], f"cache/{{{CLOSED_CHANNELS[0]}}}"]
            )
        kind = random.choice(kinds if kinds and random.random() < 0.8 else RECORD_KINDS)
        return self.round.key(random.choice(self.owners), kind)

    def table(self):
        is_odd = not self.is_admin and self.random.random() < 0.08
        return self.random.choice(NODES_TABLES if is_odd else list(self.round.rules))

    def database(self):
        return database(self.table())

    def path(self):
        own = {"token": f"app:u{self.round.number}", "alice": "alice"}.get(self.user.name, "mallory")
        path = self.round.path(self.random.choice(["keeper", "alice", own, own]))
        return self.random.choice([path, path, path, path + "b", path.rpartition("/")[0] + "/", f"{own}/../{path}"])

    def field(self, name, kinds=None):
        """A value for a parameter that names a record or a user; None for other parameters."""
        if name in ("topic", "topics", "hold", "unless", "seen", "read", "write"):
            return f"{self.table()}/{self.random.choice([self.key(), self.key(), '*'])}"
        url = f"{self.fuzzer.receiver.url}/{self.user.name.replace(' ', '-')}"
        return {
            "table": self.table,
            "key": lambda: self.key(kinds),
            "keys": lambda: self.key(kinds),
            "path": self.path,
            "url": lambda: url,
            "push": lambda: {"endpoint": url, "keys": PUSH_KEYS},
            "access_token": lambda: self.user.token,
            "Stream-Forked-From": lambda: f"/{self.table()}/log/{self.key(['log', 'stream'])}",
            "user": lambda: "spare" if self.is_admin else self.random.choice(["spare", "keeper"]),
            "id": lambda: None if self.is_admin else str(self.fuzzer.keepers_key["id"]),
        }.get(name, lambda: None)()

    def choose(self, forms, in_turn, others):
        """Some forms in turn, so that each is sent, and others that name records."""
        chosen = [forms[(self.round.number * in_turn + index) % len(forms)] for index in range(in_turn)]
        chosen += self.random.choices(forms, [form.weight for form in forms], k=others)
        self.random.shuffle(chosen)
        banned = NOT_BY_ADMIN if self.is_admin else set()
        return [
            form for form in chosen if form.name not in banned and not (form.name in ENDS_LOGIN and self.user.login)
        ]

    def connect(self, port=None):
        # Failed logins slow an address down, so each round has its own.
        number = self.round.number
        return Peer(
            port or self.fuzzer.node.port,
            f"{self.user.name} ({self.protocol})",
            self.round.hidden,
            f"127.1.{number // 250 % 250}.{number % 250 + 1}",
        )

    def log(self, text):
        self.fuzzer.recent[f"{self.user.name} ({self.protocol})"].append(text[:3000])

    # The protocols.

    def session(self):
        session = self.fuzzer.sessions.get(self.user.name)
        if session:
            session.peer.secrets = self.round.hidden
            session.peer.receive_some()
        if not session or not session.peer.is_open:
            if session:
                session.peer.close()
            session = self.fuzzer.sessions[self.user.name] = Session(self.connect())
            session.visit = self
            if self.user.login:
                yield from session.pipeline([[b"AUTH", *map(str.encode, self.user.login)]])
        session.visit = self
        return session

    def redis(self):
        random, forms = self.random, self.choose(self.fuzzer.commands, 101 if self.is_admin else 13, 200)
        while forms:
            batch = [[b"SELECT", self.database().encode()]]
            # One wrong command aborts a transaction, so they are short.
            is_transaction = random.random() < 0.5
            count = random.choice([1, 2, 6] if is_transaction else [1, 12, 30])
            chosen = self.choose(self.fuzzer.commands, 0, count) if is_transaction else forms[:count]
            forms = forms if is_transaction else forms[count:]
            for form in chosen:
                # A command with many keys gets far only if all of them are open.
                self.owners = random.choice([["user", "user", "user", "free"], [*OWNERS, "user", "free"], OWNERS])
                arguments = form.make(random, self)
                if form.weight and "EVAL" in self.fuzzer.names and random.random() < 0.12:
                    keys = random.choice(
                        [
                            [],
                            [self.key().encode()],
                            [argument for argument in arguments if re.fullmatch(rb"\w+-\w+-\d+", argument)],
                        ]
                    )
                    arguments = [b"EVAL", random.choice(SCRIPTS).encode(), b"%d" % len(keys), *keys, *arguments]
                else:
                    self.forms[id(arguments)] = form
                batch.append(arguments)
            if is_transaction:
                batch[1:] = [[b"WATCH", self.key().encode()]] * random.randrange(2) + [
                    [b"MULTI"],
                    *batch[1:],
                    [b"EXEC"],
                ]
            self.log(" | ".join(map(shown, batch)))
            session = yield from self.session()
            yield from session.pipeline(batch)
            self.forms.clear()
            # The next batch needs a connection that is logged in and takes all commands.
            if (
                session.channels
                or session.patterns
                or session.shard_channels
                or any(form.name == "RESET" for form in chosen)
            ):
                self.round.peers.append(self.fuzzer.sessions.pop(self.user.name).peer)

    def deserter(self):
        """Leaves while it waits for a key, or in the middle of a transaction."""
        if len(self.user.login) == 2 and self.random.random() < 0.9:
            return
        peer = self.connect()
        self.round.peers.append(peer)
        arguments = self.random.choice([form for form in self.fuzzer.commands if form.blocks]).make(self.random, self)
        arguments = [b"0" if argument == b"0.002" else argument for argument in arguments]
        batch = [
            [b"SELECT", self.database().encode()],
            [b"WATCH", self.key().encode()],
            *[[b"MULTI"]] * self.random.randrange(2),
            arguments,
        ]
        self.log("leaves after " + " | ".join(map(shown, batch)))
        if self.user.login:
            peer.say(encoded("AUTH", *self.user.login))
            yield from peer.line()
        peer.say(b"".join(encoded(*arguments) for arguments in batch))
        peer.send_some()

    def request(self, method, target, headers, body=b""):
        lines = [f"{method} {target} HTTP/1.1", "Host: node", f"Content-Length: {len(body)}", *headers]
        self.log(f"{method} {target} {headers} {body.decode()}")
        return (
            "\r\n".join(
                lines + [f"Authorization: Bearer {self.user.token}"] * bool(self.user.token) + ["", ""]
            ).encode()
            + body
        )

    def http(self):
        peer = None
        for form in self.choose(self.fuzzer.routes, 3 if self.user.login and not self.is_admin else 11, 30):
            target, headers, body = form.make(self.random, self)
            method = "HEAD" if form.method == "GET" and self.random.random() < 0.05 else form.method
            if not peer:
                self.round.peers.append(peer := self.connect())
            data = self.request(
                method, target, headers + UPGRADE * (method == "GET" and self.random.random() < 0.1), body
            )
            # A long poll rightly gets no answer, and nor does half of a body.
            if "live=long-poll" in target or body and self.random.random() < 0.03:
                peer.say(data[:-1] if body else data)
                peer.send_some()
                peer = None
                continue
            peer.say(data)
            while b"\r\n\r\n" not in peer.unread:
                yield from peer.more()
            head = bytes(peer.unread).partition(b"\r\n\r\n")[0].lower()
            status = int(head[9:12])
            if status == 101 or b"text/event-stream" in head or b"connection: close" in head:
                peer = None
            else:
                yield from http_talk.answer(peer, method)
            self.fuzzer.note(self.user, form, status < 300)
            if status == 500:
                self.fuzzer.object_to(f"{method} {target} of {self.user.name} was answered 500")

    def websocket(self):
        random, peer = self.random, self.connect()
        self.round.peers.append(peer)
        peer.say(self.request("GET", "/ws", UPGRADE))
        if (yield from http_talk.head(peer))[0] != 101:
            return
        waiting = set(range(12))
        for number in sorted(waiting):
            op = random.choice(list(OPERATIONS))
            names = [name.rstrip("?") for name in OPERATIONS[op].split() if name[-1] != "?" or random.random() < 0.3]
            text = json.dumps(
                {"id": number, "op": op, "table": self.table()}
                | {name: self.field(name) or random.choice(FIELDS.get(name, STRINGS)) for name in names}
            )
            self.log(text)
            peer.say(websocket.frame(text.encode()))
        while waiting:
            opcode, payload = yield from socket_talk.message(peer)
            # The node closes with 1008 when a login ends.
            if opcode == 8 and payload[:2] == (1008).to_bytes(2, "big"):
                return
            if opcode == 1 and "status" in (said := json.loads(payload)):
                waiting.remove(said["id"])
                self.fuzzer.answered["/ws"] += 1
                if said["status"] == 500:
                    self.fuzzer.object_to(f"/ws answered {self.user.name} {payload!r}")

    def pusher(self):
        random, peer = self.random, self.connect()
        self.round.peers.append(peer)
        peer.say(self.request("GET", channels.PATH, UPGRADE))
        if (yield from http_talk.head(peer))[0] != 101:
            return
        socket_id = json.loads(json.loads((yield from socket_talk.message(peer))[1])["data"])["socket_id"]
        own = ["news", "cache-a", "private-a", "presence-a", "presence-cache-a", f"#server-to-user-{self.user.name}"]
        for _ in range(20):
            is_own = random.random() < 0.6
            channel = random.choice(own if is_own else [*CLOSED_CHANNELS, self.key(), self.field("topic"), "*"])
            signed_for, user = (socket_id, self.user.name) if is_own else ("1.1", "keeper")
            data = channels.subscription(signed_for, channel, random.choice([user, user, None]), random.choice(STRINGS))
            event = random.choice(
                ["pusher:subscribe"] * 3 + ["pusher:unsubscribe", "pusher:signin", "client-a", "pusher:a"]
            )
            data = channels.signin(signed_for, user) if event == "pusher:signin" else data
            if random.random() < 0.1:
                data[random.choice(list(data))] = random.choice([None, 1, [], {"a": {}}, *STRINGS])
            self.log(f"{event} {data}")
            peer.say(channels.message(event, data, channel=channel))
        peer.say(channels.message("pusher:ping"))
        while (said := (yield from socket_talk.message(peer)))[0] != 1 or json.loads(said[1])["event"] != "pusher:pong":
            # 4100, "over capacity", is the 503 of Pusher's protocol.
            if isinstance(self.fuzzer, ScarceFuzzer) and said[0] == 8 and said[1][:2] == (4100).to_bytes(2, "big"):
                return
            if said[0] == 8:
                return self.fuzzer.object_to(f"Pusher's socket of {self.user.name} was closed: {said[1]!r}")
            self.fuzzer.answered["Pusher"] += 1

    def ftp(self):
        peer = self.connect(self.fuzzer.ftp_port)
        self.round.peers.append(peer)

        def reply():
            while not re.match(rb"\d{3} ", line := (yield from peer.line())):
                pass
            if line[:3] in (b"221", b"421", b"530"):
                raise EOFError
            return line

        def ask(line):
            peer.say(line.encode() + b"\r\n")
            return (yield from reply())

        with suppress(EOFError):
            yield from reply()
            yield from ask("USER any")
            yield from ask(f"PASS {self.user.token}")
            for first_verb in self.random.choices(self.fuzzer.verbs + ["RETR", "STOR", "APPE", "RNFR"] * 2, k=6):
                port = re.search(rb"\|(\d+)\|", (yield from ask("EPSV")))
                try:
                    data = self.connect(int(port[1]))
                except ConnectionRefusedError:
                    # The port may go only with its session, and then this ends the talk.
                    yield from ask("NOOP")
                    raise
                with closing(data):
                    for verb in [first_verb] + ["RNTO"] * (first_verb == "RNFR"):
                        line = f"{verb} {self.random.choice(['/' + self.path()] * 5 + ['', '3', '/keeper/*'])}".strip()
                        self.log("FTP " + line)
                        if (yield from ask(line)).startswith(b"1"):
                            with suppress(OSError):
                                data.socket.send(b"abc")
                                data.socket.shutdown(socket.SHUT_WR)
                            while data.is_open:
                                yield data
                            yield from reply()
                        self.fuzzer.answered["FTP"] += 1


@contextmanager
def fuzzing(home, mode, kind=Fuzzer, limits=("--max-value", "256KiB"), shards=2):
    environment = {"ADMIN_PASSWORD": PASSWORD, "JWT_SECRET": SIGNING_KEY, "JWT_EXPIRATION": f"{DAY_S}s", **channels.APP}
    program = sanitized_binary() if mode.has_sanitizer else binary()
    with (
        Receiver() as receiver,
        Node(program, home + "/data", *OPTIONS, *limits, env=environment, shards=shards) as node,
    ):
        yield kind(node.wait_ready(), receiver, mode)


@contextmanager
def explaining(fuzzer):
    try:
        yield
    except Exception as error:
        if isinstance(error, (Closed, OSError)) or "was closed" in str(error):
            with suppress(subprocess.TimeoutExpired):
                print(f"the node ended with {fuzzer.node.process.wait(5)}")
        print(
            "the last requests:",
            *(f"{who}: {text}" for who, texts in fuzzer.recent.items() for text in texts),
            sep="\n  ",
        )
        raise


@pytest.fixture(scope="module")
def fuzzer(request, tmp_path_factory):
    with fuzzing(str(tmp_path_factory.mktemp("fuzzer")), request.param) as fuzzer:
        yield fuzzer


BRIEF = pytest.param(Mode(), id="brief", marks=pytest.mark.seeded)
BRIEF_AND_MEASURED = pytest.param(Mode(), id="brief", marks=[pytest.mark.gate, pytest.mark.measure, pytest.mark.seeded])
LONG = pytest.param(Mode(seconds=600), id="long", marks=pytest.mark.soak)
SANITIZED = pytest.param(Mode(has_sanitizer=True), id="sanitized", marks=pytest.mark.manual)


@pytest.mark.in_order
@pytest.mark.parametrize("fuzzer", [BRIEF_AND_MEASURED, LONG, SANITIZED], indirect=True)
def test_the_node_answers_everything_and_keeps_its_rules(fuzzer, request):
    option, numbers = request.config.getoption, chosen_rounds(request.config)
    with explaining(fuzzer), Bystander(fuzzer.node) as fuzzer.bystander:
        is_time_over = timer(option("seconds") or fuzzer.mode.seconds)
        for count, number in enumerate(numbers, 1):
            try:
                fuzzer.run_round(number)
            except Exception as error:
                error.repeat = repeat_test(request.node, f"--rounds={count}")
                raise
            is_long_enough = number + 1 >= ROUNDS and is_time_over()
            # Some seeds need more rounds to send everything.
            has_sent_all = fuzzer.names <= set(fuzzer.answered) or number > 1000
            if not option("rounds") and is_long_enough and has_sent_all:
                break
    print(f"{count} rounds, {sum(fuzzer.answered.values())} requests")


@pytest.mark.in_order
@pytest.mark.parametrize("fuzzer", [BRIEF, LONG, SANITIZED], indirect=True)
def test_every_command_and_route_was_sent(fuzzer, pytestconfig):
    need(not pytestconfig.getoption("rounds"), "a whole run")
    print(
        f"{len(fuzzer.names)} commands and routes; always refused: {', '.join(sorted(fuzzer.names - fuzzer.accepted))}"
    )
    assert fuzzer.names - set(fuzzer.answered) == set(), "these are neither sent nor in LEFT_OUT"


@pytest.mark.in_order
@pytest.mark.parametrize("fuzzer", [BRIEF_AND_MEASURED, LONG, SANITIZED], indirect=True)
def test_a_snapshot_ends(fuzzer):
    with explaining(fuzzer):
        fuzzer.check_snapshot()


@pytest.mark.in_order
@pytest.mark.parametrize("fuzzer", [BRIEF_AND_MEASURED, LONG], indirect=True)
def test_memory_and_time_are_accounted_for(fuzzer):
    fuzzer.node.assert_self_checks()


@pytest.mark.in_order
@pytest.mark.parametrize("fuzzer", [BRIEF, LONG, SANITIZED], indirect=True)
def test_nothing_is_left_at_rest(fuzzer):
    fuzzer.leave()
    fuzzer.node.drain()


@pytest.mark.parametrize("mode", [BRIEF, LONG, SANITIZED])
def test_scarce_nodes(mode, home, request, subtests):
    option, all_numbers = request.config.getoption, chosen_rounds(request.config)
    is_time_over = timer(option("seconds") or mode.seconds)
    for start in all_numbers[::SCARCE_ROUNDS]:
        numbers = range(start, min(start + SCARCE_ROUNDS, all_numbers.stop))
        shards = scarcity.SHARD_COUNTS[start // SCARCE_ROUNDS % 2]
        with subtests.test(f"rounds {start}-{numbers[-1]}, with --shards {shards}"):
            folder = tempfile.mkdtemp(dir=home)
            try:
                with fuzzing(folder, mode, ScarceFuzzer, scarcity.options(), shards) as fuzzer, explaining(fuzzer):
                    fuzzer.run_and_drain(numbers)
            except Exception as error:
                error.repeat = repeat_test(request.node, f"--first-round={start}", f"--rounds={len(numbers)}")
                raise
            shutil.rmtree(folder)
        if not option("rounds") and start > all_numbers.start and is_time_over():
            return
