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
    """A strong and an eventual log for each round. A producer on each node appends to both."""

    def __init__(self, nodes, token):
        self.nodes, self.token, self.round = nodes, token, 0
        eventually(
            lambda: nodes[0].request("PUT", "/appends", {"logs": "eventual"}, token).status == 200,
            "the rule is refused",
        )

    def begin(self):
        self.round += 1
        self.strong = Log(f"/db9/log/round{self.round}", self.token)
        self.eventual = Log(f"/appends/log/round{self.round}", self.token, may_lose=True)
        self.producers = {
            (log, node): Producer(log, node.name) for log in [self.strong, self.eventual] for node in self.nodes
        }
        with closing(Connection(self.nodes[0], LONG_TIMEOUT_S)) as connection:
            for log in [self.strong, self.eventual]:
                eventually(lambda: log.create(connection), f"{log.path} cannot be created")
        await_replication(self.nodes)
        self.failure = None

    def append_strong(self, client):
        self.append(self.strong, client)

    def append_eventual(self, client):
        self.append(self.eventual, client)

    def append(self, log, client):
        try:
            name = self.producers[log, client.node].append(client.http)
        except AssertionError as failure:
            name, self.failure = None, failure
        if name and (log is self.strong or client.redis("WAIT", 1, 2000)):
            log.safe.add(name)

    def check(self, keeps_confirmed):
        if self.failure:
            raise self.failure
        if not keeps_confirmed:
            self.eventual.safe.clear()
        for log in [self.strong, self.eventual]:
            found = []
            for node in self.nodes:
                with closing(Connection(node, LONG_TIMEOUT_S)) as connection:
                    found.append(log.check(connection))
            assert found == found[:1] * len(found)
            if not found[0]:
                raise AssertionError(f"nothing was appended to {log.path}")

    def __str__(self):
        return f"{len(self.strong.safe)} strong and {len(self.eventual.safe)} eventual appends confirmed"


def fill(redis, key, count, size):
    for first in range(0, count, 50):
        redis.pipeline(*[("XADD", key, "*", "n", f"{n:{size}}") for n in range(first, min(count, first + 50))])


def numbers(redis, key, *more):
    return [int(fields[1]) for _, fields in redis("XRANGE", key, "-", "+", *more)]
