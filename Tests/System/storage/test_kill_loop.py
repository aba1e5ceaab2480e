"""Kills a node in the middle of everything, again and again, and looks what is left.

A round is a node on the directory of the round before, with another driver and number of shards
now and then; writers that keep several requests under way; SIGKILL at a random moment; and a
restart, sometimes killed while it reads. Then every acknowledged write has to be there, none that
was refused, and of an unanswered one either what was before it or what came of it. Versions and
timestamps of a key only grow, over all rounds, and nobody received a write that is gone.
Subscribers that come and go, and come back with the last id they saw, in this run or the next,
receive the writes of each key in order and end at what there is.
Accounts that got a token still log in, and nobody else does with their name. What Redis clients wrote is there likewise; of a transaction, a script or a command about several keys that was
not answered, on one shard or more, all is there or nothing.
A log has every acknowledged append once, although its producers repeat what was not answered, and no offset names two entries.
Each level of --fsync is a test. `--rounds=10` sets how often it kills the node.
"""

import itertools
import json
import os
import random
import shutil
import sys
import threading
import time
from contextlib import closing

import pytest

from harness import SEED, redis_members, until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary, has_uring
from harness.producers import Log, Producer
from harness.resp import Redis, Refusal
from harness.subscribers import Stream

LEVELS = ["always", "everysec", "no"]
TABLES = ["t", "orders", "a.b-c_d"]
# A directory is given up after so many rounds: the time a round takes should not grow.
ROUNDS_OF_DIRECTORY = 25
# A round ends after a random number of writes up to this power of two.
WRITES_OF_ROUND_LOG2 = 11.3
# Only a round that hangs takes this long.
ROUND_S_MAX = 120
USERS = {"alice": "alice's secret", "bob": "bob's own secret"}
ADMIN = "the operator's secret"
REDIS_WRITERS = 3
RETURNERS = 3
# Less than this many bytes of a segment are a head without a frame.
SEGMENT_HEAD_BYTES = 128


class Key:
    """What is known of one key. Only one writer ever writes to it.

    `value` is ABSENT or the value. `versions` holds its version; more than one where a delete was
    not answered and the record is gone, so that only the next write tells. `maybe` are the effects
    of requests that were sent and not answered, in their order.
    """

    ABSENT = object()

    def __init__(self, table, name):
        self.table = table
        self.name = name
        self.value = Key.ABSENT
        self.versions = {0}
        self.timestamp = 0
        self.expires_at = None
        self.maybe = []
        # The last version that a subscriber received.
        self.received = 0
        self.is_brief = name.startswith("brief")

    @property
    def path(self):
        return f"/{self.table}/key/{self.name}"


class Effect:
    """What one request does to one key: the new value, or a change of the old one."""

    def __init__(self, key, kind, value=None, has_ttl=False):
        self.key = key
        self.kind = kind
        self.value = value
        self.has_ttl = has_ttl

    def of(self, value):
        """(the value afterwards, whether anything was written)"""
        if self.kind == "put":
            return self.value, True
        if value is Key.ABSENT:
            return value, False
        if self.kind == "delete":
            return Key.ABSENT, True
        if not isinstance(value, dict):
            return value, False
        return {**value, **self.value}, True


class Write:
    """A request under way: its bytes, what it does, and what it has to be answered."""

    def __init__(self, data, effects, statuses):
        self.data = data
        self.effects = effects
        self.statuses = statuses


class Writer(threading.Thread):
    """One connection with its own keys, and a pipeline of random depth."""

    def __init__(self, world, number, node):
        super().__init__(daemon=True)
        self.world = world
        self.number = number
        self.node = node
        self.random = random.Random(f"{world.random.random()}")
        self.user = list(USERS)[number % len(USERS)]
        self.keys = world.keys_of(number)
        self.failure = None
        self.acknowledged = 0
        self.refused = 0

    def run(self):
        try:
            self.load()
        except (ConnectionError, TimeoutError, OSError):
            pass
        except Exception as failure:  # The main thread raises it.
            self.failure = failure

    def load(self):
        connection = Connection(self.node)
        while True:
            depth = self.random.choice([1, 1, 4, 16])
            # What a write of the batch meets is what the ones before it left.
            ahead = {}
            batch = [self.write(ahead) for _ in range(depth)]
            for write in batch:
                for effect in write.effects:
                    effect.key.maybe.append(effect)
            connection.send(b"".join(write.data for write in batch))
            for write in batch:
                self.take(write, connection.read())

    def take(self, write, answer):
        if answer.status not in write.statuses:
            raise AssertionError(f"{write.data[:80]!r} was answered {answer}, not {write.statuses}")
        if answer.status >= 400:
            self.refused += 1
        else:
            self.acknowledged += 1
        record = answer.json if answer.status in (200, 201) else {}
        for effect in write.effects:
            key = effect.key
            key.maybe.remove(effect)
            if key.is_brief:
                # It may have expired before the request came: the answer tells what it found.
                if answer.status == 404:
                    key.value = Key.ABSENT
                    continue
            key.value, changed = effect.of(key.value)
            if not changed:
                continue
            key.versions = {version + 1 for version in key.versions}
            if effect.kind == "delete":
                key.expires_at = None
            elif "version" in record:
                self.check(key, record)
            elif effect.kind == "put":
                key.expires_at = None

    def check(self, key, record):
        if record["value"] != key.value:
            raise AssertionError(f"{key.path}: answered {str(record)[:200]}, not {str(key.value)[:200]}")
        if record["version"] not in key.versions and not key.is_brief:
            raise AssertionError(f"{key.path}: version {record['version']}, not {key.versions}")
        key.versions = {record["version"]}
        if record["timestamp"] < key.timestamp:
            raise AssertionError(f"{key.path}: timestamp {record['timestamp']} after {key.timestamp}")
        key.timestamp = record["timestamp"]
        key.expires_at = record.get("expires_at")

    # A write, at random.

    def write(self, ahead):
        choice = self.random.random()
        key = self.random.choice(self.keys)
        if choice < 0.45:
            return self.put(key, ahead)
        if choice < 0.60:
            return self.patch(key, ahead)
        if choice < 0.72:
            return self.delete(key, ahead)
        if choice < 0.82:
            return self.store(ahead)
        if choice < 0.92:
            return self.put(self.random.choice(self.world.brief_of(self.number)), ahead, brief=True)
        return self.refusal(key)

    def value(self):
        self.world.written += 1
        size = self.random.choice([0, 10, 100, 348, 348, 3000, 20000, 20000])
        if self.random.random() < 0.01:
            size = 400_000
        if self.random.random() < 0.2:
            return f"{self.world.written} " + "x" * size
        return {"n": self.world.written, "pad": "y" * size}

    def foresee(self, effect, ahead):
        before = ahead.get(effect.key, effect.key.value)
        ahead[effect.key], changed = effect.of(before)
        return before, changed

    def put(self, key, ahead, brief=False):
        value = self.value()
        ttl = self.random.choice(["1", "2s", "3s"]) if brief else ("1h" if self.random.random() < 0.2 else None)
        effect = Effect(key, "put", value, has_ttl=ttl is not None)
        self.foresee(effect, ahead)
        path = key.path + (f"?ttl={ttl}" if ttl else "")
        return Write(self.request("PUT", path, {"value": value}), [effect], [201])

    def patch(self, key, ahead):
        self.world.written += 1
        patch = {self.random.choice("abc"): self.world.written}
        effect = Effect(key, "patch", patch)
        before, changed = self.foresee(effect, ahead)
        status = 200 if changed else 404 if before is Key.ABSENT else 409
        return Write(self.request("PATCH", key.path, patch), [effect], [status])

    def delete(self, key, ahead):
        effect = Effect(key, "delete")
        _, changed = self.foresee(effect, ahead)
        return Write(self.request("DELETE", key.path), [effect], [200 if changed else 404])

    def store(self, ahead):
        table = self.random.choice(TABLES)
        keys = [key for key in self.keys if key.table == table]
        effects = [Effect(key, "put", self.value()) for key in self.random.sample(keys, self.random.randint(1, 8))]
        for effect in effects:
            self.foresee(effect, ahead)
        body = {effect.key.name: effect.value for effect in effects}
        return Write(self.request("POST", f"/{table}/store", body), effects, [200])

    def refusal(self, key):
        """A write that has to be refused, whatever is there."""
        path = f"/{key.table}/key/never-{self.number}"
        return self.random.choice(
            [
                Write(encode_request("PUT", path, {"value": 1}, "no.such.token"), [], [401]),
                Write(self.request("PUT", path, b'{"value":'), [], [400]),
                Write(self.request("PUT", path, {"value": 1}, ['If-Match: "7"']), [], [412]),
                Write(self.request("PUT", path + "?ttl=soon", {"value": 1}), [], [400]),
            ]
        )

    def request(self, method, path, body=None, headers=()):
        return encode_request(method, path, body, self.world.tokens[self.user], headers)


class Appender(threading.Thread):
    """An idempotent producer's part of one run."""

    def __init__(self, producer, node):
        super().__init__(daemon=True)
        self.producer = producer
        self.node = node
        self.failure = None
        self.acknowledged = 0

    def run(self):
        try:
            connection = Connection(self.node)
            while True:
                if name := self.producer.append(connection):
                    self.producer.log.safe.add(name)
                    self.acknowledged += 1
                # Each round reads the whole log, so it must stay small.
                time.sleep(0.005)
        except OSError:
            pass
        except Exception as failure:  # The main thread raises it.
            self.failure = failure


class RedisWriter(threading.Thread):
    """A client of Redis with its own keys of all types, on whatever shards. It sends a command, a script or a transaction
    and waits for the answer, so that at a kill at most one is unanswered: then all of it is there or nothing."""

    def __init__(self, world, number, node):
        super().__init__(daemon=True)
        self.random = random.Random(f"{world.random.random()}")
        self.state = world.redis[number]
        self.node = node
        self.failure = None
        self.acknowledged = 0
        self.transactions = 0

    def run(self):
        try:
            connection = Redis(self.node)
            while True:
                self.go_on(connection)
        except (ConnectionError, TimeoutError, OSError):
            pass
        except Exception as failure:  # The main thread raises it.
            self.failure = failure

    def go_on(self, connection):
        self.state.maybe = after = dict(self.state.keys)
        if self.random.random() < 0.4:
            commands = [self.command(after) for _ in range(self.random.randint(2, 6))]
            replies = connection.pipeline(["MULTI"], *commands, ["EXEC"])
            if len(replies[-1]) != len(commands):
                raise AssertionError(f"{commands} in MULTI was answered {replies}")
            self.transactions += 1
        elif self.random.random() < 0.2:
            commands = [self.command(after) for _ in range(self.random.randint(2, 6))]
            # A script cannot run another. Those of `command` change nothing that is compared.
            text = json.dumps([list(map(str, arguments)) for arguments in commands if arguments[0] != "EVAL"])
            ending = self.random.choice(redis_members.ENDINGS)
            try:
                connection("EVAL", redis_members.SCRIPT, 0, text, ending)
            except Refusal as refusal:
                if ending != "fail" or "on purpose" not in str(refusal):
                    raise
            self.transactions += 1
        else:
            connection(*self.command(after))
        self.state.keys, self.state.maybe = after, None
        self.acknowledged += 1

    def command(self, after):
        """A command that succeeds, whose effect is made on `after`."""
        if self.random.random() < 0.4:
            key = self.random.choice(self.state.collections)
            arguments, members = redis_members.change(self.random, key, after.get(key, {}))
            self.put(after, key, members)
            return arguments
        strings, lists = self.state.strings, self.state.lists
        value = f"{self.random.randrange(1 << 30)}" + "v" * self.random.choice([0, 5, 50, 400])
        name, other = self.random.sample(lists, 2)
        have = list(after.get(name, []))
        choice = self.random.randrange(14)
        if choice == 0:
            key = self.random.choice(strings)
            after[key] = value
            return ["SET", key, value]
        if choice == 1:
            some = self.random.sample(strings, 3)
            after.update(dict.fromkeys(some, value))
            return ["MSET", *(argument for key in some for argument in (key, value))]
        if choice == 2:
            some = self.random.sample(strings + lists, 2)
            for key in some:
                after.pop(key, None)
            return ["DEL", *some]
        if choice == 3:
            key, to = self.random.sample(strings, 2)
            if key not in after:
                after[key] = value
                return ["SET", key, value]
            after[to] = after.pop(key)
            return ["RENAME", key, to]
        if choice == 4:
            key = self.random.choice(strings)
            after[key] = after.get(key, "") + value
            return ["APPEND", key, value]
        if choice in (5, 6) or not have:
            more = [f"{value}-{index}" for index in range(self.random.choice([1, 1, 1, 30]))]
            at_front = self.random.random() < 0.5
            after[name] = more[::-1] + have if at_front else have + more
            return ["LPUSH" if at_front else "RPUSH", name, *more]
        if choice in (7, 8):
            at_front = self.random.random() < 0.5
            self.put(after, name, have[1:] if at_front else have[:-1])
            return ["LPOP" if at_front else "RPOP", name]
        if choice == 9:
            index = self.random.randrange(len(have))
            have[index] = value
            after[name] = have
            return ["LSET", name, index, value]
        if choice == 10:
            first, last = sorted(self.random.randrange(len(have)) for _ in range(2))
            after[name] = have[first : last + 1]
            return ["LTRIM", name, first, last]
        if choice == 11:
            pivot = self.random.randrange(len(have))
            pivot = have.index(have[pivot])
            after[name] = have[:pivot] + [value] + have[pivot:]
            return ["LINSERT", name, "BEFORE", have[pivot], value]
        if choice == 12:
            gone = self.random.choice(have)
            self.put(after, name, [element for element in have if element != gone])
            return ["LREM", name, 0, gone]
        self.put(after, name, have[:-1])
        after[other] = [have[-1]] + list(after.get(other, []))
        return ["RPOPLPUSH", name, other]

    @staticmethod
    def put(after, name, elements):
        if elements:
            after[name] = elements
        else:
            after.pop(name, None)


class RedisState:
    """What is known of a Redis client's keys, and what they are if the last write was made."""

    def __init__(self, number):
        self.strings = [f"redis-{number}-s{key}" for key in range(8)]
        self.lists = [f"redis-{number}-l{key}" for key in range(6)]
        self.collections = [f"redis-{number}-{key}:{kind}" for key in range(2) for kind in redis_members.KINDS]
        self.keys = {}
        self.maybe = None

    def verify(self, connection):
        found = {}
        for key in self.strings:
            value = connection("GET", key)
            if value is not None:
                found[key] = value
        for key in self.lists:
            elements = connection("LRANGE", key, 0, -1)
            if elements:
                found[key] = elements
        for key in self.collections:
            RedisWriter.put(found, key, redis_members.read(connection, key))
        if found not in (self.keys, self.maybe):
            wrong = [
                f"{key} is {str(found.get(key))[:80]}, was {str(self.keys.get(key))[:80]}, "
                f"perhaps {str((self.maybe or {}).get(key))[:80]}"
                for key in self.strings + self.lists + self.collections
                if self.keys.get(key) != found.get(key) or (self.maybe or self.keys).get(key) != found.get(key)
            ]
            raise AssertionError("neither all nor nothing of a write is there: " + "; ".join(wrong))
        self.keys, self.maybe = found, None


class Registrar(threading.Thread):
    """Makes accounts, sets rules of tables and asks for snapshots, one after the other."""

    def __init__(self, world, node):
        super().__init__(daemon=True)
        self.world = world
        self.node = node
        self.random = random.Random(f"{world.random.random()}")
        self.failure = None
        self.acknowledged = 0
        self.snapshots = 0

    def run(self):
        try:
            connection = Connection(self.node)
            while True:
                self.random.choice([self.register, self.set_rule, self.snapshot])(connection)
        except (ConnectionError, TimeoutError, OSError):
            pass
        except Exception as failure:
            self.failure = failure

    def register(self, connection):
        world = self.world
        name = f"user-{len(world.accounts)}"
        world.accounts[name] = "maybe"
        connection.expect(200, "POST", f"/auth/{name}", {"secret": "of " + name})
        world.accounts[name] = "sure"
        self.acknowledged += 1

    def set_rule(self, connection):
        world = self.world
        table = self.random.choice(list(world.rules))
        rule = self.random.choice(["public", "owner", "authenticated"])
        sure, maybe = world.rules[table]
        world.rules[table] = (sure, [rule])
        connection.expect(200, "PUT", f"/{table}", {"read": rule}, world.tokens["admin"])
        world.rules[table] = (rule, [])
        self.acknowledged += 1

    def snapshot(self, connection):
        answer = connection.request("POST", "/admin/snapshot", b"", self.world.tokens["admin"])
        if answer.status < 300:
            self.snapshots += 1
        elif answer.status not in (404, 405, 409, 501):
            raise AssertionError(f"POST /admin/snapshot was answered {answer}")


class Subscriber(threading.Thread):
    """Receives every write to one table's keys that is sent to anybody."""

    def __init__(self, world, node):
        super().__init__(daemon=True)
        self.world = world
        self.node = node
        self.failure = None
        self.received = 0
        self.starts_over = False

    def run(self):
        try:
            self.listen()
        except OSError:
            pass
        except Exception as failure:
            self.failure = failure

    def listen(self):
        for fields in Stream(self.node, f"/{TABLES[0]}/subscribe?prefix=k-&initial=false").blocks:
            if fields.get("event") in ("lagged", "reset"):
                self.starts_over = True
            if fields.get("data", "").startswith('{"event":'):
                self.take(json.loads(fields["data"]))

    def take(self, event):
        key = self.world.keys[event["table"], event["key"]]
        value = event.get("value")
        version = value["version"] if value else event["version"]
        if event["event"] not in ("Updated", "Deleted"):
            raise AssertionError(f"{key.path}: heard {event['event']}")
        # A subscriber that could not keep up is told so, and then what there is, new to it or not.
        if event.get("initial") and self.starts_over and version == key.received:
            return
        if version <= key.received:
            raise AssertionError(f"{key.path}: heard version {version} after {key.received}: {event}")
        key.received = version
        self.received += 1


class World:
    """Everything that is known of one directory, over all its runs."""

    def __init__(self, rng, writers):
        self.random = rng
        self.keys = {}
        self.written = 0
        self.tokens = {}
        self.accounts = {}
        self.rules = {f"rules-{number}": (None, []) for number in range(4)}
        self.redis = [RedisState(number) for number in range(REDIS_WRITERS)]
        self.returners = [Returner(self, number) for number in range(RETURNERS)]
        self.by_writer = {}
        for writer in range(writers):
            for kind in ["k", "brief"]:
                keys = [
                    Key(table, f"{kind}-{writer}-{number}")
                    for number in range(12 if kind == "k" else 3)
                    for table in TABLES
                ]
                self.by_writer[writer, kind] = keys
                for key in keys:
                    self.keys[key.table, key.name] = key

    def keys_of(self, writer):
        return self.by_writer[writer, "k"]

    def brief_of(self, writer):
        return self.by_writer[writer, "brief"]

    def log_in(self, node):
        connection = Connection(node)
        for user, secret in {**USERS, "admin": ADMIN}.items():
            self.tokens[user] = connection.token(user, secret)
        self.log = Log("/appends/log/all", self.tokens["alice"])
        if not self.log.create(connection):
            raise AssertionError("a log cannot be created")
        self.producers = [Producer(self.log, name) for name in ["one", "other"]]
        connection.close()

    # After a restart.

    def verify(self, node):
        connection = Connection(node)
        try:
            for table in TABLES:
                self.verify_table(connection, table)
            self.log.check(connection)
            self.verify_rules(connection)
            self.verify_accounts(connection)
        finally:
            connection.close()
        redis = Redis(node)
        for state in self.redis:
            state.verify(redis)
        redis.close()

    def verify_table(self, connection, table):
        asked = time.time() * 1000
        answer = connection.request("GET", f"/{table}/store")
        found = answer.json if answer.status == 200 else {}
        now = time.time() * 1000
        for name in found:
            if (table, name) not in self.keys:
                raise AssertionError(f"{table}/{name} is there, and was never written")
        for key in self.keys.values():
            if key.table == table:
                self.verify_key(key, found.get(key.name), asked, now)

    def verify_key(self, key, record, asked, now):
        """Whether the record is what the acknowledged writes made, or one of those that were under
        way after them; the record is the truth from then on."""
        value, versions = key.value, key.versions
        possible = [(value, versions)]
        for effect in key.maybe:
            value, changed = effect.of(value)
            versions = {version + changed for version in versions}
            possible.append((value, versions))
        absent = [versions for value, versions in possible if value is Key.ABSENT]
        if record is None:
            if not absent and not key.is_brief:
                raise AssertionError(f"{key.path}: acknowledged version {key.versions} is gone")
            if not absent and not key.maybe and key.expires_at > now + 5:
                raise AssertionError(f"{key.path} is gone {key.expires_at - now:.0f} ms too early")
            key.value = Key.ABSENT
            key.expires_at = None
            if absent:
                key.versions = set().union(*absent)
        else:
            version = record["version"]
            if not any(
                value == record["value"] and (version in versions or key.is_brief) for value, versions in possible
            ):
                shown = [(str(value)[:60], versions) for value, versions in possible]
                raise AssertionError(f"{key.path} is {str(record)[:120]}, and not one of {shown}")
            if record["timestamp"] < key.timestamp:
                raise AssertionError(f"{key.path}: timestamp {record['timestamp']} after {key.timestamp}")
            expires_at = record.get("expires_at")
            if not key.maybe and expires_at != key.expires_at:
                raise AssertionError(f"{key.path} expires at {expires_at}, not {key.expires_at}")
            if expires_at and expires_at < asked - 1000:
                raise AssertionError(f"{key.path} outlived its time by {now - expires_at:.0f} ms")
            key.value = record["value"]
            key.versions = {version}
            key.timestamp = record["timestamp"]
            key.expires_at = expires_at
        if key.received > max(key.versions):
            raise AssertionError(f"{key.path}: version {key.received} was heard of, and {key.versions} is left")
        key.maybe = []

    def verify_rules(self, connection):
        for table, (sure, maybe) in self.rules.items():
            answer = connection.request("GET", f"/{table}")
            found = answer.json["read"] if answer.status == 200 else None
            if found not in [sure] + maybe and not (found == "public" and sure is None):
                raise AssertionError(f"{table} is read by {found}, not by {sure} or {maybe}")
            self.rules[table] = (found, [])

    def verify_accounts(self, connection):
        """All that were under way, and a few of the others: each login takes a tenth of a second."""
        sure = [name for name, state in self.accounts.items() if state == "sure"]
        maybe = [name for name, state in self.accounts.items() if state == "maybe"]
        chosen = sure[-1:] + random.Random(len(sure)).sample(sure[:-1], min(1, len(sure[:-1])))
        for name in chosen:
            answer = connection.expect(200, "POST", f"/auth/{name}", {"secret": "of " + name})
            if "message" in answer.json:
                raise AssertionError(f"{name} had a token, and was created again")
        if chosen:
            answer = connection.request("POST", f"/auth/{chosen[0]}", {"secret": "another's"})
            if answer.status != 401:
                raise AssertionError(f"another secret for {chosen[0]} was answered {answer}")
        for name in maybe:
            connection.expect(200, "POST", f"/auth/{name}", {"secret": "of " + name})
            self.accounts[name] = "sure"


class Returner:
    """Listens to one table's keys, leaves, and comes back with the last id it saw: within a run at any
    moment, and to the next run, which begins anew. What it knows at the end is what there is."""

    def __init__(self, world, number):
        self.world = world
        self.random = random.Random(world.random.random())
        self.path = f"/{TABLES[number % len(TABLES)]}/subscribe?prefix=k-"
        self.table = TABLES[number % len(TABLES)]
        self.last_id = None
        # What the last id covers, and what came after it.
        self.known = {}
        self.newer = {}
        self.received = {}
        self.returns = 0
        self.resets = 0
        self.failure = None

    def listen(self, node, is_enough):
        """One stay; it ends when that is enough, or the node is gone."""
        self.newer = dict(self.known)
        with closing(Stream(node, self.path, last_id=self.last_id)) as stream:
            self.returns += 1
            for fields in stream.blocks:
                if "data" in fields and fields.get("event") == "reset":
                    self.newer = {}
                    self.resets += 1
                elif "data" in fields and "event" not in fields:
                    self.take(json.loads(fields["data"]), self.newer)
                if fields.get("id"):
                    self.last_id, self.known = fields["id"], dict(self.newer)
                if is_enough():
                    return

    def take(self, event, told):
        value = event.get("value")
        version = value["version"] if value else event["version"]
        key = event["key"]
        before = told.get(key, (0, None))[0]
        if version <= before:
            raise AssertionError(f"{self.path}: {key} went from {before} to {version}: {event}")
        self.received[key] = max(version, self.received.get(key, 0))
        told[key] = (version, value["value"] if value else None)

    def stay(self, node):
        """Comes and goes until the node is gone."""
        try:
            while True:
                left = self.random.choice([0, 1, 3, 20, 200])
                count = itertools.count()
                self.listen(node, lambda: next(count) >= left)
        except OSError:
            pass
        except Exception as failure:
            self.failure = failure

    def settle(self, node):
        """After a restart, with nobody writing: reads what there is, and checks that nothing received is gone."""
        for name, version in self.received.items():
            left = self.world.keys[self.table, name].versions
            if version > max(left):
                raise AssertionError(f"{self.path}: {name} was heard at {version}, and {left} is left")
        truth = {
            key.name: (max(key.versions), key.value)
            for key in self.world.keys.values()
            if key.table == self.table and key.name.startswith("k-") and key.value is not Key.ABSENT
        }

        def is_true():
            return {key: one for key, one in self.newer.items() if one[1] is not None} == truth

        try:
            self.listen(node, is_true)
        except OSError:
            pass
        if not is_true():
            found = {key: one for key, one in self.newer.items() if one[1] is not None}
            wrong = {
                key: (str(found.get(key))[:60], str(truth.get(key))[:60])
                for key in found.keys() | truth.keys()
                if found.get(key) != truth.get(key)
            }
            raise AssertionError(f"{self.path} ended with (heard, true) {wrong}")


class Stay(threading.Thread):
    """A returner's part of one run."""

    def __init__(self, returner, node):
        super().__init__(daemon=True)
        self.returner = returner
        self.node = node

    def run(self):
        self.returner.stay(self.node)

    @property
    def failure(self):
        return self.returner.failure


class Counts:
    NAMES = [
        "rounds",
        "acknowledged writes",
        "refused writes",
        "unanswered writes",
        "acknowledged writes of Redis clients",
        "transactions of theirs",
        "unanswered writes of theirs",
        "acknowledged appends",
        "accounts and rules",
        "snapshots",
        "events heard",
        "returns of listeners",
        "of these begun anew",
        "kills after a rotation",
        "kills with a segment being made or a spare waiting",
        "kills with a full segment not yet cut",
        "kills during a snapshot",
        "kills while reading",
    ]

    def __init__(self):
        self.count = dict.fromkeys(self.NAMES, 0)

    def add(self, name, count=1):
        self.count[name] += count

    def look(self, directory):
        """What the files show of the moment of the kill."""
        newest = {}
        for name in os.listdir(os.path.join(directory, "journal")):
            if name.endswith(".log"):
                epoch, shard, sequence = (int(part) for part in name[:-4].split("-"))
                newest.setdefault(epoch, {}).setdefault(shard, []).append((sequence, name))
        rotated = waiting = uncut = False
        for segments in (newest[max(newest)] if newest else {}).values():
            segments.sort()
            used = [self.used(os.path.join(directory, "journal", name)) for _, name in segments]
            if len(used) > 1 and used[-1][0] <= SEGMENT_HEAD_BYTES:
                waiting = True
                used.pop()
            rotated = rotated or len(used) > 1
            uncut = uncut or any(end + 4096 < size for end, size in used[:-1])
        self.add("kills after a rotation", rotated)
        self.add("kills with a segment being made or a spare waiting", waiting)
        self.add("kills with a full segment not yet cut", uncut)
        self.add("kills during a snapshot", os.path.exists(os.path.join(directory, "storage.db.new")))

    @staticmethod
    def used(path):
        """(where a file's last byte that is not zero ends, its length)"""
        with open(path, "rb") as file:
            data = file.read()
        return len(data.rstrip(b"\0")), len(data)

    def print(self, title, seconds):
        print(f"{title}: {seconds:.0f} s")
        for name, count in self.count.items():
            print(f"  {count:>8} {name}")
        sys.stdout.flush()


class Loop:
    def __init__(self, work):
        self.work = work
        self.random = None
        self.writers = 4
        self.node = None
        self.drivers = ["epoll", "uring"] if has_uring(binary(), work + "/probe") else ["epoll"]

    def start(self, directory, level):
        self.node = Node(
            binary(),
            directory,
            "--fsync",
            level,
            "--io",
            self.random.choice(self.drivers),
            "--log-level",
            "info",
            "--scripts",
            "everyone",
            env={"ADMIN_PASSWORD": ADMIN},
            shards=self.random.choice([1, 2, 3]),
            log=directory + ".log",
        )
        return self.node

    def run(self, level, round_count):
        self.random = random.Random(f"{SEED} {level}")
        counts = Counts()
        began = time.monotonic()
        try:
            self.rounds(level, round_count, counts)
        finally:
            # Also of a run that failed, or was stopped with Ctrl-C.
            counts.print(f"--fsync {level}", time.monotonic() - began)
            if self.node:
                self.node.kill()

    def rounds(self, level, round_count, counts):
        last = round_count - 1
        for number in range(round_count):
            if number % ROUNDS_OF_DIRECTORY == 0:
                directory = f"{self.work}/{level}-{number // ROUNDS_OF_DIRECTORY}"
                world = World(self.random, self.writers)
                node = self.start(directory, level).wait_ready()
            node = self.round(world, node, directory, level, counts)
            if number % ROUNDS_OF_DIRECTORY == ROUNDS_OF_DIRECTORY - 1 or number == last:
                node.drain()
                self.start(directory, level).wait_ready().drain()
                shutil.rmtree(directory)

    def round(self, world, node, directory, level, counts):
        if not world.tokens:
            world.log_in(node)
        writers = [Writer(world, number, node) for number in range(self.writers)]
        registrar = Registrar(world, node)
        subscriber = Subscriber(world, node)
        clients = [RedisWriter(world, number, node) for number in range(REDIS_WRITERS)]
        returners = [Stay(returner, node) for returner in world.returners]
        appenders = [Appender(producer, node) for producer in world.producers]
        threads = writers + clients + appenders + [registrar, subscriber] + returners
        for thread in threads:
            thread.start()
        # Counted in writes, so that a busy machine sees as many; from the first ones to some
        # segments full.
        target = int(2 ** self.random.uniform(0, WRITES_OF_ROUND_LOG2))

        def is_over():
            has_failed = node.process.poll() is not None or any(thread.failure for thread in threads)
            return has_failed or sum(writer.acknowledged for writer in writers) >= target

        until(is_over, f"{target} writes are not acknowledged", node, ROUND_S_MAX)
        if node.process.poll() is not None:
            raise AssertionError(f"the node ended by itself:\n{node.log()}")
        node.kill()
        for thread in threads:
            thread.join(30)
            if thread.is_alive():
                raise AssertionError("a connection outlived the node")
            if thread.failure:
                raise thread.failure
        counts.add("rounds")
        counts.add("acknowledged writes", sum(writer.acknowledged for writer in writers))
        counts.add("refused writes", sum(writer.refused for writer in writers))
        counts.add("unanswered writes", sum(len(key.maybe) for key in world.keys.values()))
        counts.add("acknowledged writes of Redis clients", sum(client.acknowledged for client in clients))
        counts.add("transactions of theirs", sum(client.transactions for client in clients))
        counts.add("unanswered writes of theirs", sum(state.maybe is not None for state in world.redis))
        counts.add("acknowledged appends", sum(appender.acknowledged for appender in appenders))
        counts.add("accounts and rules", registrar.acknowledged)
        counts.add("snapshots", registrar.snapshots)
        counts.add("events heard", subscriber.received)
        counts.look(directory)
        while self.random.random() < 0.3:
            again = self.start(directory, level)
            time.sleep(self.random.uniform(0, 0.06))
            if " listening " not in again.log():
                counts.add("kills while reading")
            again.kill()
        again = self.start(directory, level).wait_ready()
        world.verify(again)
        for returner in world.returners:
            returner.settle(again)
        counts.add("returns of listeners", sum(one.returns for one in world.returners))
        counts.add("of these begun anew", sum(one.resets for one in world.returners))
        for returner in world.returners:
            returner.returns = returner.resets = 0
        return again


@pytest.mark.parametrize(
    "round_count",
    [pytest.param(3, id="brief", marks=pytest.mark.seeded), pytest.param(200, id="long", marks=pytest.mark.soak)],
)
@pytest.mark.parametrize("level", LEVELS)
def test_a_kill_loses_no_acknowledged_write(home, level, round_count, pytestconfig):
    Loop(home).run(level, pytestconfig.getoption("rounds") or round_count)
