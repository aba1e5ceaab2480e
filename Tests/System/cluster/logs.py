"""Logs on three nodes: what they promise, and the producers that append while nodes fail."""

import time
from contextlib import closing

import pytest

from cluster.promises import BRIEF, LONG, await_minority, log_in, settle
from cluster.strong import make_strong
from harness.http1 import Connection
from harness.members import ADMIN, PATIENCE_S, Redis, eventually, together
from harness.producers import Log, Producer


class Appender:
    """A producer's connections to one node."""

    def __init__(self, node):
        self.node, self.http, self.redis = node, Connection(node, PATIENCE_S), Redis(node)

    def close(self):
        self.http.close()
        self.redis.close()


class Appends:
    """A strong and an eventual log for each round. A producer on each node appends to both."""

    def __init__(self, nodes, token):
        self.nodes, self.token, self.round = nodes, token, 0
        eventually(
            lambda: nodes[0].ask("PUT", "/appends", {"logs": "eventual"}, token).status == 200, "the rule is refused"
        )

    def begin(self):
        self.round += 1
        self.strong = Log(f"/db9/log/round{self.round}", self.token)
        self.eventual = Log(f"/appends/log/round{self.round}", self.token, may_lose=True)
        self.producers = {
            (log, node): Producer(log, node.name) for log in [self.strong, self.eventual] for node in self.nodes
        }
        with closing(Connection(self.nodes[0], PATIENCE_S)) as connection:
            for log in [self.strong, self.eventual]:
                eventually(lambda: log.create(connection), f"{log.path} cannot be created")
        settle(self.nodes)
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
                with closing(Connection(node, PATIENCE_S)) as connection:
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


@BRIEF.append
def a_log_with_pages_and_a_group_is_the_same_on_all_nodes(nodes, spare):
    make_strong(nodes[0])
    settle(nodes)
    for database in [0, 9]:
        clients = [Redis(node) for node in nodes]
        for redis in clients:
            redis("SELECT", database)
        ids = [clients[n // 20 % 3]("XADD", "paged", "MAXLEN", 100, "*", "n", f"{n:900}") for n in range(120)]
        clients[0]("XGROUP", "CREATE", "paged", "group", 0)
        assert clients[1]("XDEL", "paged", ids[30], ids[119]) == 2
        clients[2]("XREADGROUP", "GROUP", "group", "one", "COUNT", 5, "STREAMS", "paged", ">")
        settle(nodes)
        for redis in clients:
            assert numbers(redis, "paged") == [n for n in range(20, 119) if n != 30]
            assert redis("XPENDING", "paged", "group")[0] == 5
        clients[0]("DEL", "paged")
        together(Redis.close, clients)


@LONG.append
def all_nodes_drop_entries_that_are_too_old(nodes, spare):
    admin = make_strong(nodes[0])
    for table, database in [("default", 0), ("db9", 9)]:
        for _ in range(30):
            nodes[0].expect(201, "POST", f"/{table}/append/aging?keep_for=3s", {"value": "x" * 2000}, admin)
        for node in nodes:
            with closing(Redis(node)) as redis:
                redis("SELECT", database)
                eventually(
                    lambda: redis("EXISTS", "aging") and not redis("XLEN", "aging"), f"{node.name} keeps old entries"
                )


@LONG.append
def a_new_member_gets_the_pages_of_a_log(nodes, spare):
    with closing(Redis(nodes[0])) as redis:
        fill(redis, "copied", 500, 1000)
    settle(nodes)
    nodes[2].wipe()
    nodes[2].start(nodes[0]).wait_ready()
    with closing(Redis(nodes[2])) as redis:
        assert numbers(redis, "copied") == list(range(500))
        redis("DEL", "copied")


@LONG.append
def the_pages_of_a_deleted_log_go_on_all_nodes(nodes, spare):
    def memory():
        return [node.ask("GET", "/metrics").json["keyspace_bytes"] for node in nodes]

    make_strong(nodes[0])
    for database in [0, 9]:
        with closing(Redis(nodes[1])) as redis:
            redis("SELECT", database)
            for _ in range(100):
                redis("XADD", "freed", "*", "n", "x" * 200_000)
            settle(nodes)
            eventually(lambda: min(memory()) > 20_000_000, "a node lacks pages")
            before = memory()
            redis("DEL", "freed")
        eventually(lambda: all(now < old - 15_000_000 for now, old in zip(memory(), before)), "a node keeps pages")


@LONG.append
def a_node_that_deletes_a_log_while_it_is_cut_off_takes_no_entry_from_the_others(nodes, spare):
    if not nodes[0].network:
        pytest.skip("no network namespaces")
    admin = log_in(nodes[0], "admin", ADMIN)
    with closing(Redis(nodes[0])) as redis:
        fill(redis, "contested", 100, 1000)
        settle(nodes)
        nodes[2].cut(nodes[:2])
        await_minority(nodes[2])
        nodes[2].expect(200, "DELETE", "/default/key/contested", None, admin)
        # Its sweep gets its turn.
        time.sleep(3)
        redis("XADD", "contested", "*", "n", 100)
    nodes[2].cut(nodes[:2], "del")
    settle(nodes)
    time.sleep(3)
    for node in nodes:
        with closing(Redis(node)) as redis:
            assert numbers(redis, "contested") == list(range(101))


def sent_bytes(node):
    """What the node and its engine have sent to the other nodes."""
    with open(f"/proc/{node.network.pid}/net/dev") as file:
        return next(int(line.split(":")[1].split()[8]) for line in file if "eth0" in line)


@LONG.append
def an_append_to_a_log_of_200_mb_sends_little_while_a_node_is_down(nodes, spare):
    if not nodes[0].network:
        pytest.skip("no network namespaces")
    count = 50_000
    with closing(Redis(nodes[0])) as redis:
        for _ in range(10):
            fill(redis, "long-log", count // 10, 4000)
            settle(nodes)
        nodes[2].kill()
        eventually(lambda: nodes[0].hears() == 2 == nodes[1].hears(), "a dead node still counts as alive")
        eventually(lambda: redis("SET", "warm", 1) and redis("WAIT", 1, 1000), "two nodes confirm no write")
        eventually(
            lambda: nodes[0].ask("GET", "/metrics").json["queue_size"] == 0, "the engine does not store the changes"
        )

        def is_quiet():
            before = sent_bytes(nodes[0])
            time.sleep(2)
            return sent_bytes(nodes[0]) - before < 50_000

        eventually(is_quiet, "the node keeps sending although nobody writes")
        costs = []
        for _ in range(5):
            before = sent_bytes(nodes[0])
            redis("XADD", "long-log", "*", "n", f"{0:256}")
            assert redis("WAIT", 1, 10_000) == 1
            # A value that a member has not confirmed is sent whole within a second.
            time.sleep(2)
            costs.append(sent_bytes(nodes[0]) - before)
        print(f"sent for an append, with two seconds of heartbeats: {costs} bytes")
        if max(costs) >= 100_000:
            raise AssertionError("an append costs more than what it appends")
        nodes[2].start().wait_ready()
        settle(nodes)
        assert nodes[2].redis("XLEN", "long-log") == count + 5
        assert nodes[2].redis("XRANGE", "long-log", "-", "+", "COUNT", 9) == redis(
            "XRANGE", "long-log", "-", "+", "COUNT", 9
        )
        redis("DEL", "long-log")
