"""One node with small limits, those who attack it, and one honest user whose records have to survive.

A battle is a list of steps, a step some talks that happen at once, and a talk often some commands. Each is made from
the seed and its path alone. So any part can be left out and the rest stays what it was: that is how a failure is
brought down to the few commands it takes.
"""

import random
import shutil
import ssl
import subprocess
from contextlib import suppress

from attacks import http2_talk, http_talk, redis_talk, socket_talk
from attacks.crowds import Crowds
from attacks.peer import Closed, Peer, resident_bytes, run_talks, unless_disconnected
from harness import scarcity, until
from harness.bystander import SETTINGS, Bystander
from harness.http1 import Connection, encode_request
from harness.node import Node
from harness.resp import encoded

# Stands in every value and name of a key that strangers may not see, and in nothing they send.
SECRET = "Zq7-not-for-you"
OWNER = "honest"
# The node may disconnect a greedy client's user or address, so the other strangers have neither.
GLUTTON, GLUTTON_ADDRESS = "glutton", "127.0.0.3"
HIDDEN = [SECRET.encode(), b"$scrypt$"]
CLOSED = ["closed", "default", "db1"]
ADMIN = "the operator's secret"
MIB = 1 << 20
BIG_BYTES = 900_000
# Connections that were left open in the middle of something.
HELD_MAX = 120
REGULARS = 4
STEPS = 150
# A local Redis client without a login is trusted, and may take all memory. It is greedy only after these steps.
STEPS_WITH_BYSTANDER = 110
CLIENT_MEMORY_BYTES = 100 * MIB
# What a process has beside the two that its options bound: code, fixed pools, pages half used.
FIXED_BYTES = 80 * MIB


class Cast:
    """The accounts, made once. Each battle begins with a copy."""

    def __init__(self, binary, directory):
        self.directory = directory
        self.tls = directory + "-tls"
        subprocess.run([binary, "cert", "--out", self.tls], check=True, stdout=subprocess.DEVNULL)
        node = Node(binary, directory, env={"ADMIN_PASSWORD": ADMIN, **SETTINGS}, shards=1).wait_ready()
        try:
            connection = Connection(node)
            self.admin = connection.token("admin", ADMIN)
            self.owner, self.mallory, _ = (
                connection.expect(200, "POST", f"/auth/{name}", {"secret": f"of {name}"}, self.admin).json["token"]
                for name in (OWNER, "mallory", GLUTTON)
            )
            connection.close()
            node.drain()
        finally:
            node.kill()


def commands_of(node):
    """The Redis commands that a node says it has."""
    docs = Peer(node.port, "docs", [])
    found = []

    def learn():
        redis = redis_talk.RedisPeer(docs)
        docs.say(encoded(b"COMMAND", b"DOCS") + encoded(b"COMMAND", b"INFO"))
        for _ in range(2):
            found.append((yield from redis.answer()))

    run_talks(node, [learn()])
    docs.close()
    return redis_talk.Commands(*found)


class Choice:
    """Which parts of a battle happen: all, or those at or below the given paths, as in 12 or 12.0.3."""

    def __init__(self, paths=None):
        self.paths = paths

    def __contains__(self, path):
        return self.paths is None or any(one[: len(path)] == path or path[: len(one)] == one for one in self.paths)


class Battle:
    client_memory_bytes = CLIENT_MEMORY_BYTES
    record_memories_mib = [16, 32, 64]

    def __init__(self, binary, directory, cast, seed, number, has_sanitizer=False):
        self.binary, self.directory, self.cast = binary, directory, cast
        self.seed, self.number = f"{seed}/{number}", number
        self.has_sanitizer = has_sanitizer
        self.done = []
        self.log = []
        self.held = []
        self.idle = []
        self.regulars = {}
        self.ledger = {}
        self.written = 0
        self.bytes_most = 0
        self.refusals = None
        self.is_verifying = False
        rng = random.Random(self.seed)
        self.max_memory = rng.choice(self.record_memories_mib) * MIB
        self.evicts = rng.random() < 0.25
        # Only a clean stop shows whether the node comes to rest.
        self.drains = number % 2 == 1
        self.options = [
            "--shards",
            str(self.shard_count(rng)),
            "--io",
            rng.choice(["auto", "epoll"]),
            "--fsync",
            rng.choice(["always", "everysec", "no"]),
            "--max-memory",
            str(self.max_memory),
            "--eviction",
            "lru" if self.evicts else "none",
            "--max-connections",
            "400",
            "--test-limit",
            "snapshot-after=1MiB",
            *self.limits(rng),
        ]
        Peer.tls = None
        if rng.random() < 0.4:
            self.options += ["--tls-cert", cast.tls + "/cert.pem", "--tls-key", cast.tls + "/key.pem"]
            Peer.tls = ssl.create_default_context(cafile=cast.tls + "/ca.pem")
            Peer.tls.check_hostname = False
        if rng.random() < 0.6:
            self.options += ["--scripts", "everyone"]
        self.node = None

    # The setting: who is there, and what is whose.

    def shard_count(self, rng):
        return rng.choice([1, 2, 3])

    def limits(self, rng):
        return [
            "--max-value",
            "1MiB",
            "--test-limit",
            "body-budget=8MiB",
            "--client-memory",
            str(CLIENT_MEMORY_BYTES),
            "--stream-buffer",
            rng.choice(["1KiB", "64KiB"]),
        ]

    def start(self):
        environment = {"ADMIN_PASSWORD": ADMIN, **SETTINGS}
        self.node = Node(self.binary, self.directory, *self.options, env=environment).wait_ready()

    def set_the_scene(self):
        shutil.copytree(self.cast.directory, self.directory)
        self.start()
        self.honest = Connection(self.node)
        self.commands = commands_of(self.node)

        for number in range(http_talk.MARKS):
            self.put("marks", str(number), number)
        for number in range(4):
            self.put("open", f"big{number}", "b" * BIG_BYTES)
        # Strangers are connected, and listen, before the tables are closed to them.
        for number in range(REGULARS):
            run_talks(self.node, [self.enter(self.redis_regular(number), number)])
        for path in ("/default/subscribe", "/closed/subscribe?prefix=o", "/subscribe?topic=db1/*"):
            peer = self.hold("a stream from before")
            peer.say(encode_request("GET", path))
            peer.send_some()
        for table in CLOSED:
            self.honest.expect(200, "PUT", f"/{table}", {"read": "owner"}, self.cast.admin)
        for table in CLOSED:
            self.put(table, "owned1", SECRET)
            self.put(table, "owned2", {"a": [SECRET]})
            self.put(table, f"b-{SECRET}", 1)
            self.put(table, "owned-list", [SECRET] * 3)

    def enter(self, redis, number):
        """One of the regular Redis clients logs in; some are in a table that will be closed."""
        commands = [[b"AUTH", b"mallory", b"of mallory"]] if number == 0 else []
        yield from redis.pipeline(commands + [[b"SELECT", b"%d" % (number // 2)]])

    def put(self, table, key, value):
        """A write of the honest user, who remembers what was acknowledged."""
        answer = self.honest.request("PUT", f"/{table}/key/{key}", {"value": value}, self.cast.owner)
        if answer.status == 201:
            self.ledger[table, key] = value
        elif answer.status not in (429, 503, 507):
            raise AssertionError(f"the owner's PUT of {table}/{key} was answered {answer}")

    def bystander(self):
        # The attackers change the protocols of their own context.
        tls = ssl.create_default_context(cafile=self.cast.tls + "/ca.pem") if Peer.tls else None
        return Bystander(self.node, tls)

    def peer(self, name, **more):
        return Peer(self.node.port, name, HIDDEN, **more)

    def hold(self, name, **more):
        self.held.append(self.peer(name, **more))
        return self.held[-1]

    def redis_regular(self, number):
        redis = self.regulars.get(number)
        if redis is None or not redis.peer.is_open:
            redis = self.regulars[number] = redis_talk.RedisPeer(self.peer(f"redis-{number}"))
        return redis

    # The steps.

    def run(self, choice):
        steps = [number for number in range(STEPS) if (number,) in choice]
        with self.bystander() as bystander:
            while steps and steps[0] < STEPS_WITH_BYSTANDER:
                self.step(steps.pop(0), choice)
                bystander.raise_failure()
        for number in steps:
            self.step(number, choice)

    def step(self, number, choice):
        """Some talks at once; afterwards the node is there, and no larger than it may be."""
        rng = random.Random(f"{self.seed}/{number}")
        kinds = rng.choices(
            [
                self.redis,
                self.without_replies,
                self.http,
                self.socket,
                self.stream,
                self.rude,
                self.greedy,
                self.look,
                self.leave,
                self.write,
                self.http2,
                self.rude_http2,
            ],
            [6, 1, 5, 2, 2, 3, 1, 2, 1, 3, 3, 1],
            k=rng.choice([1, 2, 4, 6]),
        )
        talks = []
        taken = set()
        # Those of this step are still busy.
        self.idle = list(self.held)
        for index, kind in enumerate(kinds):
            rng = random.Random(f"{self.seed}/{number}/{index}")
            path = (number, index)
            if path in choice:
                self.done.append(path)
                talk = kind(rng, path, choice, taken)
                talks += [talk] if talk else []
        self.drive(talks)
        while len(self.held) > HELD_MAX:
            self.held.pop(0).close()
        self.measure()

    def drive(self, talks):
        run_talks(self.node, talks)

    def measure(self):
        if self.node.process.poll() is not None:
            raise AssertionError(f"the node ended with {self.node.process.returncode}")
        self.bytes_most = max(self.bytes_most, resident_bytes(self.node.process))
        limit = self.max_memory + self.client_memory_bytes + FIXED_BYTES
        if self.bytes_most > limit and not self.has_sanitizer:
            raise AssertionError(
                f"the node holds {self.bytes_most // MIB} MiB; --max-memory is {self.max_memory // MIB}"
            )

    def note(self, path, text):
        self.log.append(".".join(map(str, path)) + "  " + text)

    def chosen(self, path, choice, batch):
        """Those of the commands that happen."""
        kept = [(path + (index,), arguments) for index, arguments in enumerate(batch) if path + (index,) in choice]
        self.done += [inner for inner, _ in kept]
        return [arguments for _, arguments in kept]

    def redis(self, rng, path, choice, taken):
        number = rng.choice([one for one in range(REGULARS + 1) if one not in taken] or [REGULARS])
        taken.add(number)
        if number == REGULARS:
            redis = redis_talk.RedisPeer(self.peer("redis-new"))
        else:
            redis = self.redis_regular(number)
        batch = self.chosen(path, choice, redis_talk.pipeline(rng, self.commands, path[0] * 17))
        if redis.channels or redis.patterns:
            batch.insert(0, [b"RESET"])
        self.note(path, f"{redis.peer.name}: " + "; ".join(map(redis_talk.shown, batch)))
        return redis.pipeline(batch)

    def without_replies(self, rng, path, choice, taken):
        redis = redis_talk.RedisPeer(self.peer("redis-unheard"))
        batch = self.chosen(path, choice, redis_talk.without_replies(rng, self.commands, path[0] * 17))
        self.note(path, "redis-unheard, between CLIENT REPLY OFF and ON: " + "; ".join(map(redis_talk.shown, batch)))
        return redis.without_replies(batch)

    def http(self, rng, path, choice, taken):
        batch = self.chosen(path, choice, http_talk.requests(rng, [self.cast.mallory]))
        self.note(path, "http: " + "; ".join(http_talk.shown(data) for _, data in batch))
        return http_talk.pipeline(self.peer("http"), batch)

    def http2(self, rng, path, choice, taken):
        batch = self.chosen(path, choice, http_talk.requests(rng, [self.cast.mallory]))
        self.note(path, "http/2: " + "; ".join(http_talk.shown(data) for _, data in batch))
        return http2_talk.streams(self.peer("http/2", application="h2"), batch)

    def rude_http2(self, rng, path, choice, taken):
        name, data = http2_talk.rude(rng)
        self.note(path, f"http/2, and then nothing: {name}")
        peer = self.hold("rude http/2", application="h2")
        peer.say(data)
        peer.send_some()

    def socket(self, rng, path, choice, taken):
        self.note(path, "operations on /ws")
        return socket_talk.operations(self.peer("ws"), rng, [self.cast.mallory])

    def stream(self, rng, path, choice, taken):
        self.note(path, "a stream of events")
        return http_talk.subscribe(self.hold("stream"), rng, [self.cast.mallory])

    def rude(self, rng, path, choice, taken):
        data = socket_talk.rude(rng, [self.cast.mallory]) if rng.random() < 0.3 else http_talk.rude(rng)
        self.note(path, f"said, and then nothing: {data[:300]!r}")
        peer = self.hold("rude")
        peer.say(data)
        peer.send_some()

    def greedy(self, rng, path, choice, taken):
        """Asks for much and reads nothing."""
        is_redis = rng.random() < 0.5
        name, data = redis_talk.greed(rng) if is_redis else http_talk.greed(rng)
        count = rng.choice([1, 5, 20])
        self.note(path, f"{count} connections that do not read: {name}")
        for _ in range(count):
            peer = self.hold("greedy", address=GLUTTON_ADDRESS, receive_buffer=4096)
            if is_redis and path[0] < STEPS_WITH_BYSTANDER:
                peer.say(encoded("AUTH", GLUTTON, f"of {GLUTTON}"))
                with suppress(Closed):
                    run_talks(self.node, [self.expect_login(peer)])
            peer.say(data)
            peer.send_some()

    def expect_login(self, peer):
        if (answer := (yield from peer.line())) != b"+OK":
            raise AssertionError(f"the login of {GLUTTON} was answered {answer}")

    def look(self, rng, path, choice, taken):
        """Reads a little of what the held connections were sent."""
        for peer in self.idle:
            if peer.is_open and rng.random() < 0.5:
                peer.receive_some()
                del peer.unread[:-64]

    def leave(self, rng, path, choice, taken):
        for peer in self.idle:
            if rng.random() < 0.5:
                peer.close(abruptly=rng.random() < 0.5)
        self.held = [peer for peer in self.held if peer.is_open]

    def write(self, rng, path, choice, taken):
        """The honest user goes on; each value is a new one."""
        self.written += 1
        table = rng.choice(["open", "marks", *CLOSED])
        value = rng.choice([self.written, "v" * 5000, {"n": self.written}])
        if table in CLOSED:
            value = [SECRET, value]
        self.put(table, f"kept{rng.randrange(30)}", value)

    # The end.

    def verify(self):
        """After a kill what was acknowledged is there, and what was closed is closed."""
        self.is_verifying = True
        self.close()
        if not self.has_sanitizer:
            # A script may stall others (SECURITY.md): Lua fills its 64 MiB of fresh pages in a few instructions.
            self.node.assert_self_checks(
                excused_turn=r"ms=[12]\d\d request=EVAL " if "--scripts" in self.options else None
            )
        self.node.drain() if self.drains else self.node.kill()
        sound = subprocess.run([self.binary, "check", self.directory], capture_output=True, text=True)
        if sound.returncode != 0:
            raise AssertionError(
                f"after a kill `needletail check` exits {sound.returncode}: {sound.stdout}{sound.stderr}"
            )
        self.start()
        self.honest = Connection(self.node)
        for (table, key), value in self.ledger.items():
            answer = self.honest.request("GET", f"/{table}/key/{key}", token=self.cast.owner)
            # A stranger may have taken the key of an evicted record.
            if answer.status in (403, 404) and self.evicts:
                continue
            if answer.status != 200 or answer.json["value"] != value:
                raise AssertionError(
                    f"{table}/{key} was acknowledged as {str(value)[:100]}; after a kill it is {answer}"
                )
        for table in CLOSED:
            answer = self.honest.request("GET", f"/{table}/key/owned1")
            if answer.status not in (401, 403):
                raise AssertionError(f"{table} was closed; after a kill a stranger's GET is answered {answer}")
        self.honest.expect(401, "POST", f"/auth/{OWNER}", {"secret": "a guess"})
        self.node.drain()

    def close(self):
        for peer in self.held + [redis.peer for redis in self.regulars.values()]:
            peer.close()
        self.held, self.regulars = [], {}

    def end(self):
        self.close()
        if self.node:
            self.node.kill()
        # Later tests of this process use `Peer` too.
        Peer.tls = None


class ScarceBattle(Battle):
    """The node has tiny pools, and crowds fill them. Strangers may be disconnected, and the bystander comes after them."""

    client_memory_bytes = scarcity.VALUES_IN_CLIENT_MEMORY * MIB
    #: Each of four shards has space for the large records, and for those of the crowds.
    record_memories_mib = [40, 48, 64]
    STEPS = 48
    #: A crowd comes in the first of so many steps, and leaves after the last.
    CROWD_STEPS = 4
    #: The indices of a step's hoarders and its crowd, after those of its other talks.
    HOARDERS, CROWD = 6, 7

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.drains = True
        self.crowds = None
        self.crowd_talks = []

    def shard_count(self, rng):
        return scarcity.SHARD_COUNTS[self.number % 2]

    def limits(self, rng):
        bandwidth = ["200Mbit", "200Mbit", None, "1Gbit", "50Mbit"][self.number % 5]
        return [*scarcity.options(MIB, bandwidth), "--notify-keyspace-events", "KEA"]

    def run(self, choice):
        self.crowds = Crowds(self.node, ADMIN)
        self.crowds.secrets = HIDDEN
        for number in range(self.STEPS):
            if number % self.CROWD_STEPS == 0:
                self.crowds.leave()
                self.gather(number, choice)
            if (number,) in choice:
                self.step(number, choice)
        self.close()
        # The owner's connection stays, and one asks.
        until(
            lambda: scarcity.metric(self.node, "connections_open") <= 2, "connections outlive their clients", pause=0.01
        )
        self.refusals = scarcity.metric(self.node, "pool_refusals_total")
        with self.bystander() as bystander:
            bystander.check()

    def peer(self, name, **more):
        # When an address holds most of a pool, even its newest connection may be closed.
        return super().peer(name, may_lose_handshake=True, **more)

    def gather(self, number, choice):
        for path in (number, self.CROWD), (number, self.HOARDERS):
            if path not in choice:
                continue
            self.done.append(path)
            rng = random.Random(f"{self.seed}/{path}")
            if path[1] == self.HOARDERS:
                self.note(path, "clients that keep blocks or pending slots")
                self.crowds.hoard(rng)
            else:
                crowd = rng.choice([self.crowds.subscribers, self.crowds.long_polls])
                self.note(path, f"a crowd: {crowd.__name__}")
                self.crowd_talks = crowd(rng)

    def drive(self, talks):
        super().drive(map(unless_disconnected, talks + self.crowd_talks))
        self.crowd_talks = []

    def close(self):
        super().close()
        if self.crowds:
            self.crowds.leave()


def fight(battle, paths=None, verifies=True):
    """The failure, or None. Without paths all steps happen."""
    choice = Choice(paths)
    try:
        battle.set_the_scene()
        battle.run(choice)
        if verifies:
            battle.verify()
        return None
    except (AssertionError, OSError, ValueError, KeyError) as failure:
        return failure
    finally:
        battle.end()
