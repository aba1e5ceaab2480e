"""The producers that append to logs while nodes fail."""

from contextlib import closing

from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S, Redis, await_replication, eventually
from harness.producers import Log, Producer


class Appender:
    """A producer's connections to one node."""

    def __init__(self, node):
        self.node, self.http, self.redis = node, Connection(node, LONG_TIMEOUT_S), Redis(node)

    def close(self):
        self.http.close()
        self.redis.close()


class Appends:
    """An eventual log for each round. A producer on each node appends to it, and confirms each entry with WAIT."""

    def __init__(self, nodes, token):
        self.nodes, self.token, self.round = nodes, token, 0

    def begin(self):
        self.round += 1
        self.log = Log(f"/default/log/round{self.round}", self.token, may_lose=True)
        self.producers = {node: Producer(self.log, node.name) for node in self.nodes}
        with closing(Connection(self.nodes[0], LONG_TIMEOUT_S)) as connection:
            eventually(lambda: self.log.create(connection), f"{self.log.path} cannot be created")
        await_replication(self.nodes)
        self.failure = None

    def append(self, client):
        try:
            name = self.producers[client.node].append(client.http)
        except AssertionError as failure:
            name, self.failure = None, failure
        if name and client.redis("WAIT", 1, 2000):
            self.log.safe.add(name)

    def check(self, keeps_confirmed):
        if self.failure:
            raise self.failure
        if not keeps_confirmed:
            self.log.safe.clear()
        found = []
        for node in self.nodes:
            with closing(Connection(node, LONG_TIMEOUT_S)) as connection:
                found.append(self.log.check(connection))
        assert found == found[:1] * len(found)
        if not found[0]:
            raise AssertionError(f"nothing was appended to {self.log.path}")

    def __str__(self):
        return f"{len(self.log.safe)} appends confirmed"


def fill(redis, key, count, size):
    for first in range(0, count, 50):
        redis.pipeline(*[("XADD", key, "*", "n", f"{n:{size}}") for n in range(first, min(count, first + 50))])


def numbers(redis, key, *more):
    return [int(fields[1]) for _, fields in redis("XRANGE", key, "-", "+", *more)]
