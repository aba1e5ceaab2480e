"""Cuts the power of a node that syncs each write, again and again, and looks what is left.

A round is a node with `--fsync always` on an ext4 file system of its own; Redis clients that write,
append, push, delete, change collections and run scripts in pipelines, among commands that are refused (empty keys, keys that
are too long, wrong types); the strangers of Tests/System/attacks/test_attack.py; an end of the file system at a random moment, as when the power goes; and a
restart. The node has to start, every key has to be what its acknowledged commands made of it, and of
those that were not answered a first part may have been executed. Needs root.
"""

import concurrent.futures
import json
import os
import random
import threading
import time

import pytest

from attacks import http_talk, redis_talk
from attacks.battle import ADMIN, commands_of
from attacks.peer import Peer, run_talks
from harness import SEED, redis_members
from harness.node import Node, binary, has_uring
from harness.resp import Redis, Refusal
from harness.small_disk import Mount

ROUNDS = 50
CLIENTS = 5
KEYS_OF_CLIENT = 12
ROUND_S = (0.05, 0.8)
# A file system is given up after so many rounds: the time a round takes should not grow.
ROUNDS_OF_DISK = 10
TOO_LONG = b"k" * 1025


class BinaryRedis(Redis):
    """Values stay bytes, and an error is returned."""

    string = staticmethod(bytes)

    def simple(self, kind, text):
        return Refusal(text.decode()) if kind == b"-" else super().simple(kind, text)


def append(value, piece):
    return (value or b"") + piece


def set_range(value, offset, piece):
    value = (value or b"").ljust(offset, b"\0")
    return value[:offset] + piece + value[offset + len(piece) :]


class Client(threading.Thread):
    """One connection with keys of its own; `states` are what each may be after a cut."""

    def __init__(self, number, seed):
        super().__init__(daemon=True)
        self.number = number
        self.random = random.Random(seed)
        self.values = {}
        self.states = {}
        self.acknowledged = 0
        self.failure = None

    def begin(self, node, values, is_cut):
        threading.Thread.__init__(self, daemon=True)
        self.is_cut = is_cut
        self.node = node
        self.values = values
        self.states = {key: [value] for key, value in values.items()}
        self.acknowledged = 0
        self.start()

    def run(self):
        try:
            connection = BinaryRedis(self.node)
            while True:
                self.batch(connection)
        except (ConnectionError, TimeoutError, OSError):
            pass
        except Exception as failure:  # The main thread raises it.
            self.failure = failure

    def batch(self, connection):
        commands = [self.command() for _ in range(self.random.choice([1, 1, 3, 10]))]
        for _, effects, _ in commands:
            for key, value in effects:
                self.states.setdefault(key, [None]).append(value)
        connection.send_only(*(arguments for arguments, _, _ in commands))
        for arguments, effects, is_refused in commands:
            answer = connection.reply()
            # The machine would not have sent it: a sync that was under way when the file system ended
            # may report success for what is lost.
            if self.is_cut.is_set():
                raise ConnectionError("the power is gone")
            if isinstance(answer, Refusal) != is_refused:
                raise AssertionError(f"{arguments[0]} {arguments[1][:30]} was answered {answer!r}")
            for key, _ in effects:
                self.states[key].pop(0)
            self.acknowledged += len(effects)

    def command(self):
        """Its arguments, what it makes of which keys, and whether it has to be refused."""
        name = b"%d:%d" % (self.number, self.random.randrange(KEYS_OF_CLIENT))
        text, other, rows = name + b":text", name + b":other", name + b":list"
        payload = b"%d." % self.random.getrandbits(40)
        if self.random.random() < 0.02:
            payload *= self.random.choice([100, 3000, 20000])
        if self.random.random() < 0.3:
            key = f"{self.number}:{self.random.choice(redis_members.KINDS)}"
            arguments, members = redis_members.change(self.random, key, self.values.get(key.encode()) or {})
            ending = None
            if arguments[0] != "EVAL" and self.random.random() < 0.3:
                ending = self.random.choice(redis_members.ENDINGS)
                arguments = ["EVAL", redis_members.SCRIPT, 0, json.dumps([list(map(str, arguments))]), ending]
            return self.made(
                [str(one).encode() for one in arguments], [(key.encode(), members or None)], ending == "fail"
            )
        kind = self.random.randrange(15)
        old = self.values.get(text)
        if kind < 3:
            return self.made([b"SET", text, payload], [(text, payload)])
        if kind < 6:
            return self.made([b"APPEND", text, payload], [(text, append(old, payload))])
        if kind == 6:
            offset = self.random.randrange(len(old or b"") + 20)
            return self.made([b"SETRANGE", text, b"%d" % offset, payload], [(text, set_range(old, offset, payload))])
        if kind == 7:
            return self.made([b"MSET", text, payload, other, payload], [(text, payload), (other, payload)])
        if kind == 8:
            return self.made([b"DEL", text], [(text, None)])
        if kind < 11:
            row = self.values.get(rows) or []
            return self.made([b"RPUSH", rows, payload, b"x"], [(rows, row + [payload, b"x"])])
        if kind == 11:
            row = self.values.get(rows) or []
            return self.made([b"LPOP", rows], [(rows, row[1:] or None)])
        key = self.random.choice([b"", TOO_LONG])
        return self.random.choice(
            [
                ([b"SET", key, payload], [], True),
                ([b"APPEND", key, payload], [], True),
                ([b"RPUSH", key, payload], [], True),
                ([b"MSET", text, payload, key, payload], [], True),
                ([b"GET", key], [], False),
                ([b"DEL", key], [], False),
            ]
        )

    def made(self, arguments, effects, is_error=False):
        self.values.update(effects)
        return arguments, effects, is_error


def attack(node, commands, dice, is_cut):
    """Odd commands and requests until the power goes. Returns how many were answered."""
    count = 0
    try:
        while True:
            redis = redis_talk.RedisPeer(Peer(node.port, "redis", []))
            batch, requests = redis_talk.pipeline(dice, commands, count), http_talk.requests(dice, [])
            run_talks(node, [redis.pipeline(batch), http_talk.pipeline(Peer(node.port, "http", []), requests)])
            redis.peer.close()
            count += len(batch) + len(requests)
    except (AssertionError, OSError):
        if not is_cut.is_set():
            raise
    return count


def look(node, client):
    """What the client's keys are now; a failure where that cannot be."""
    connection, texts = BinaryRedis(node), Redis(node)
    values = {}
    for key, states in client.states.items():
        if key.decode().endswith(tuple(redis_members.KINDS)):
            value = redis_members.read(texts, key.decode()) or None
        else:
            value = (connection("LRANGE", key, 0, -1) if key.endswith(b"list") else connection("GET", key)) or None
        if value not in states:
            shown = [str(state)[:60] for state in states[:4]]
            raise AssertionError(f"{key.decode()} is {str(value)[:60]}, and should be one of {shown}")
        values[key] = value
    connection.close()
    texts.close()
    return values


@pytest.mark.soak
@pytest.mark.root
def test_no_acknowledged_write_is_lost(home, pytestconfig):
    rounds = pytestconfig.getoption("rounds") or ROUNDS
    dice = random.Random(SEED)
    drivers = ["epoll", "uring"] if has_uring(binary(), home + "/probe") else ["epoll"]
    disk = node = None
    acknowledged = attacks = 0
    attacker = concurrent.futures.ThreadPoolExecutor(1)
    began = time.monotonic()
    try:
        for number in range(rounds):
            if number % ROUNDS_OF_DISK == 0:
                if disk:
                    disk.unmount()
                    os.rmdir(disk.path)
                disk = Mount(home, "ext4", 300)
                clients = [Client(client, dice.random()) for client in range(CLIENTS)]
                kept = [{} for _ in clients]

            def start():
                return Node(
                    binary(),
                    os.path.join(disk.path, "data"),
                    "--fsync",
                    "always",
                    "--io",
                    dice.choice(drivers),
                    "--test-limit",
                    "snapshot-after=" + dice.choice(["1MiB", "64MiB"]),
                    "--scripts",
                    "everyone",
                    env={"ADMIN_PASSWORD": ADMIN},
                    log=os.path.join(home, "node.log"),
                    shards=dice.randint(1, 3),
                )

            node = start()
            node.wait_ready()
            is_cut = threading.Event()
            attacking = attacker.submit(attack, node, commands_of(node), random.Random(dice.random()), is_cut)
            for client, values in zip(clients, kept):
                client.begin(node, values, is_cut)
            time.sleep(dice.uniform(*ROUND_S))
            is_cut.set()
            disk.cut_power()
            node.kill()
            attacks += attacking.result()
            for client in clients:
                client.join()
                if client.failure:
                    raise client.failure
            disk.unmount()
            disk.mount()
            node = start()
            node.wait_ready()
            kept = [look(node, client) for client in clients]
            acknowledged += sum(client.acknowledged for client in clients)
            node.kill()
    except AssertionError as failure:
        raise AssertionError(f"round {number + 1}: {failure}") from failure
    finally:
        if node:
            node.kill()
        attacker.shutdown()
        if disk:
            disk.unmount()
    print(
        f"{rounds} power cuts in {time.monotonic() - began:.0f} s: all of {acknowledged} "
        f"acknowledged writes are there, after {attacks} requests of an attacker"
    )
