"""Idempotent producers of one log, and what must hold for it after a fault."""

import random

START = "0" * 16 + "_" + "0" * 16


class Producer:
    """Appends numbered entries, and repeats an append until it has a reply."""

    def __init__(self, log, name):
        self.log, self.name, self.random = log, name, random.Random(name)
        self.epoch = self.sequence = self.number = 0
        self.entry = None

    def append(self, connection):
        """Returns the entry's name once the append is acknowledged, else None."""
        self.entry = self.entry or {
            "name": f"{self.name} {self.number}",
            "pad": "x" * self.random.choice([0, 0, 200, 200, 3000, 20_000]),
        }
        reply = connection.request(
            "POST",
            self.log.path,
            self.entry,
            self.log.token,
            [f"Producer-Id: {self.name}", f"Producer-Epoch: {self.epoch}", f"Producer-Seq: {self.sequence}"],
        )
        if reply.status == 503:
            return None
        name, self.entry = self.entry["name"], None
        self.number += 1
        if reply.status in (400, 409) and self.log.may_lose:
            # Earlier appends were lost with their home, so the log expects an earlier number.
            self.epoch, self.sequence = self.epoch + 1, 0
            return None
        if reply.status not in (200, 204):
            raise AssertionError(f"{self.log.path}: {name} was answered {reply}")
        self.sequence += 1
        if reply.status == 200:
            offset = reply.headers["stream-next-offset"]
            if self.log.offsets.setdefault(offset, name) != name:
                raise AssertionError(f"{self.log.path}: {offset} was given to {name} and to {self.log.offsets[offset]}")
        return name


class Log:
    """`safe` has the entries that must survive. `may_lose`: acknowledged ones beyond them may be lost."""

    def __init__(self, path, token, may_lose=False):
        self.path, self.token, self.may_lose = path, token, may_lose
        self.offsets, self.safe = {}, set()

    def create(self, connection):
        reply = connection.request("PUT", self.path, b"", self.token)
        return reply.status in (200, 201)

    def read(self, connection, offset):
        return connection.request("GET", f"{self.path}?offset={offset}", None, self.token)

    def names(self, connection):
        found, offset = [], START
        while True:
            reply = self.read(connection, offset)
            if reply.status != 200:
                raise AssertionError(f"{self.path}: a read after {len(found)} entries was answered {reply}")
            found += [entry["name"] for entry in reply.json]
            offset = reply.headers["stream-next-offset"]
            if "stream-up-to-date" in reply.headers:
                return found

    def check(self, connection):
        """Returns the names of all entries."""
        names, last = self.names(connection), {}
        for producer, number in map(str.split, names):
            if int(number) <= last.get(producer, -1):
                raise AssertionError(f"{self.path}: {producer} {number} comes after {last[producer]}")
            last[producer] = int(number)
        indices = {name: index for index, name in enumerate(names)}
        if lost := self.safe - indices.keys():
            raise AssertionError(f"{self.path} lacks {len(lost)} confirmed entries: {sorted(lost)[:10]}")
        for number, (offset, name) in enumerate(reversed(self.offsets.items())):
            if name in indices and number > 10 and number % (len(self.offsets) // 10):
                continue
            reply = self.read(connection, offset)
            if name not in indices:
                is_right = reply.status in (400, 410)
            else:
                is_right = reply.status == 200 and (
                    [entry["name"] for entry in reply.json[:1]] == names[indices[name] + 1 :][:1]
                )
            if not is_right:
                raise AssertionError(f"{self.path}: {offset}, the offset of {name}, now gives {reply}")
        return names


def read_entries(node, topic, token):
    """All entries of a log on this node. None if the key holds no log, or the node lacks a part of it."""
    found, offset = [], -1
    while True:
        reply = node.request("GET", "/" + topic.replace("/", "/log/") + f"?offset={offset}", None, token)
        if reply.status != 200:
            return None
        found += reply.json
        offset = reply.headers["stream-next-offset"]
        if "stream-up-to-date" in reply.headers:
            return found
