"""The cluster of the tests of ordered tables, and the backends and subscribers that use it while it changes."""

import itertools
import json
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

from cluster.probes import await_minority
from harness.http1 import Connection, encode_request
from harness.machine import engine, need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, await_replication, eventually, log_in
from harness.network import has_network
from harness.node import binary
from harness.pauses import Writers
from harness.producers import read_entries
from harness.subscribers import SIGNING_KEY, EventReader


class Cluster(ExitStack):
    #: A number gives a member its address, and all tests share one network. 100 is the test's own.
    numbers = filter(lambda number: number != 100, itertools.count(1))
    serials = itertools.count(1)

    def __init__(self, home, *options, program=None):
        super().__init__()
        self.home = home
        self.command = [program or binary(), "--engine", engine(), *options]
        self.nodes = []

    def add(self, shards=2):
        node = Member(next(self.numbers), self.command, self.home, has_network(), shards=shards)
        node.environment["JWT_SECRET"] = SIGNING_KEY
        self.callback(node.kill)
        node.start(self.nodes[0] if self.nodes else None).wait_ready()
        if not self.nodes:
            self.admin = log_in(node, "admin", ADMIN)
        self.nodes.append(node)
        return node

    def await_stable(self):
        await_replication(self.nodes)
        for node in self.nodes:
            self.append(node, "warm/up", 0)
            node.wait_ready()

    def try_append(self, node, topic, value, key=None):
        headers = [f"Idempotency-Key: {key}"] if key else []
        return node.request("POST", "/" + topic.replace("/", "/append/"), {"value": value}, self.admin, headers)

    def append(self, node, topic, value):
        """Retries as a backend does, and returns the offset."""
        key = f"retry{next(self.serials)}"
        return eventually(
            lambda: self.try_append(node, topic, value, key).json.get("offset"), f"{node.name} takes no append"
        )

    def try_put(self, node, topic, value):
        return node.request("PUT", "/" + topic.replace("/", "/key/"), {"value": value}, self.admin).status

    def put(self, node, topic, value):
        eventually(lambda: self.try_put(node, topic, value) == 201, f"{node.name} takes no write to {topic}")

    def try_delete(self, node, topic):
        return node.request("DELETE", "/" + topic.replace("/", "/key/"), None, self.admin).status

    def delete(self, node, topic):
        eventually(lambda: self.try_delete(node, topic) in (200, 404), f"{node.name} does not delete {topic}")

    def entries(self, node, topic):
        return read_entries(node, topic, self.admin)

    def await_entries(self, topic, expected):
        for node in self.nodes:
            eventually(
                lambda: self.entries(node, topic) == expected, f"{topic} on {node.name} is not {expected!r:.200}"
            )

    def value(self, node, topic):
        """This node's own copy, or None."""
        return node.request("GET", "/" + topic.replace("/", "/key/"), None, self.admin).json.get("value")

    def await_value(self, topic, expected):
        for node in self.nodes:
            eventually(lambda: self.value(node, topic) == expected, f"{topic} on {node.name} is not {expected!r}")

    def consistency(self, node, table):
        return node.request("GET", "/" + table, None, self.admin).json.get("consistency")

    def await_consistency(self, table, expected):
        for node in self.nodes:
            eventually(lambda: self.consistency(node, table) == expected, f"{table} on {node.name} is not {expected}")

    def set_rules(self, table, status=200, **rules):
        """The admin repeats the request while it gets 503, as during an election."""

        def final_reply():
            reply = self.nodes[0].request("PUT", "/" + table, rules, self.admin)
            return reply.status != 503 and reply

        reply = eventually(final_reply, f"the rules {rules} get only 503")
        if reply.status != status:
            raise AssertionError(f"the rules {rules} of {table} were answered with {reply}, not {status}")
        return reply.json

    def redis(self, node, table):
        redis = self.enter_context(closing(node.connect()))
        redis("SELECT", table)
        return redis

    @contextmanager
    def cut_off(self, node):
        need(has_network(), "network namespaces")
        others = [other for other in self.nodes if other is not node]
        node.cut(others)
        try:
            if "--minority-writes" in self.command:
                eventually(lambda: node.alive_count() == 1, f"{node.name} still hears another node")
            else:
                await_minority(node)
            yield
        finally:
            node.cut(others, "del")
        self.await_stable()

    @contextmanager
    def appending(self, topic, nodes):
        """The nodes append to one log meanwhile. Afterwards every node must have each acknowledged entry once."""
        with Writers(nodes, lambda node, name: self.append(node, topic, name), interval_s=0) as writers:
            writers.await_more()
            yield writers
            writers.await_more()
        self.append(nodes[0], topic, "end")
        found = self.entries(nodes[0], topic)
        assert sorted(writers.acknowledged - set(found)) == []
        assert len(found) == len(set(found))
        self.await_entries(topic, found)


class Backends(Writers):
    """Two threads append to each log. They repeat an append at the next node until it is acknowledged.

    `nodes` are those that their balancer knows, and a test may replace that list.
    """

    def __init__(self, cluster, topics):
        self.cluster, self.nodes = cluster, list(cluster.nodes)
        #: The offsets of the acknowledged entries of each thread, in the order in which it sent them.
        self.offsets = {(topic, name): [] for topic in topics for name in ("a", "b")}
        self.turns = itertools.count()
        super().__init__(self.offsets, self._append)

    def __exit__(self, error_type, *more):
        super().__exit__(error_type, *more)
        if not error_type:
            # An append without a reply may be in the log, or not. Its repetition ends that doubt.
            for backend in self.offsets:
                eventually(lambda: self._append(backend), "the last append is not acknowledged")

    def expected(self, topic):
        """The offset and value of each acknowledged entry, in the order that the log must have."""
        entries = []
        for (its_topic, name), offsets in self.offsets.items():
            if its_topic == topic:
                assert offsets == sorted(offsets)
                entries += [(offset, f"{name}{number}") for number, offset in enumerate(offsets)]
        assert len(dict(entries)) == len(entries)
        return sorted(entries)

    def _append(self, backend, _=None):
        (topic, name), offsets, nodes = backend, self.offsets[backend], self.nodes
        node, value = nodes[next(self.turns) % len(nodes)], f"{name}{len(offsets)}"
        reply = self.cluster.try_append(node, topic, value, key=value)
        if reply.status == 503:
            return False
        if reply.status != 201:
            raise AssertionError(f"{node.name} answered the append of {value} to {topic} with {reply}")
        offsets.append(reply.json["offset"])
        return True


class Subscriber:
    """Within `with`, a thread collects `events`. When its stream ends, it resumes at the next of the `nodes`."""

    def __init__(self, nodes, path, token, events_per_stream=None):
        self.nodes, self.path, self.token = list(nodes), path, token
        self.events_per_stream = events_per_stream
        self.events, self.last_id = [], None
        self.is_open, self.is_over = threading.Event(), threading.Event()

    def __enter__(self):
        threading.Thread(target=self._follow, daemon=True).start()
        eventually(self.is_open.is_set, f"{self.path} does not open")
        return self

    def __exit__(self, *_):
        self.is_over.set()

    def _follow(self):
        for turn in itertools.count():
            nodes = self.nodes
            with suppress(OSError), closing(Connection(nodes[turn % len(nodes)], LONG_TIMEOUT_S)) as http:
                self._read_stream(http)
            if self.is_over.wait(0.05):
                return

    def _read_stream(self, http):
        headers = [f"Last-Event-ID: {self.last_id}"] if self.last_id else []
        http.send(encode_request("GET", self.path, None, self.token, headers))
        if (head := http.head()).status != 200:
            return
        self.is_open.set()
        reader = EventReader(http.lines(head), self.last_id, timeout=float("inf"))
        for name, data in itertools.islice(iter(reader.message, None), self.events_per_stream):
            self.last_id = reader.id
            self.events.append({"event": name, **json.loads(data)})
