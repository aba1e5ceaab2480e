"""The cluster of test_guards.py, and the ways in which one of its nodes misses a change."""

import itertools
import json
import os
import re
import signal
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress

from cluster.clusters import node_command
from harness.http1 import Connection
from harness.machine import need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, await_replication, eventually, log_in
from harness.network import has_network
from harness.node import binary
from harness.producers import read_entries
from harness.spread import group_of, stable_map
from harness.subscribers import SIGNING_KEY, Stream

#: A node that returns needs a second or more to fetch so many plain values.
BACKLOG_VALUES = 700
LARGE_VALUE = "x" * 100_000


class Cluster(ExitStack):
    #: A number gives a member its address, and all tests share one network.
    numbers = itertools.count(1)
    serials = itertools.count(1)

    def __init__(self, home, *options, size=3, disk_kind=None):
        super().__init__()
        command = [*node_command(), *options]
        self.nodes = [Member(next(self.numbers), command, home, has_network(), disk_kind, 2) for _ in range(size)]
        for node in self.nodes:
            if node.disk:
                self.callback(node.disk.unmount)
            node.environment["JWT_SECRET"] = SIGNING_KEY
            self.callback(node.kill)

    def form(self):
        """Starts the nodes, and writes nothing."""
        first, *others = self.nodes
        first.start().wait_ready()
        for node in others:
            node.start(first).wait_ready()
        await_replication(self.nodes)

    def start(self):
        self.form()
        self.log_in()
        self.await_stable()
        return self

    def log_in(self):
        self.admin = log_in(self.nodes[0], "admin", ADMIN)

    def await_stable(self):
        await_replication(self.nodes)
        for node in self.nodes:
            self.append(node, "warm/up", 0)
            node.wait_ready()

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def new_table(self, **rules):
        """Returns its name, once all nodes have its rules."""
        table = f"table{next(self.serials)}"
        self.change(self.nodes[0], "PUT", "/" + table, rules)
        self.await_rules(table, rules)
        return table

    def await_rules(self, table, rules):
        for node in self.nodes:
            eventually(
                lambda: rules.items() <= node.request("GET", "/" + table, None, self.admin).json.items(),
                f"{node.name} lacks the rules {rules} of {table}",
            )

    def await_map(self):
        return eventually(lambda: self.nodes[0].map()["number"] and stable_map(self.nodes), "the map does not settle")

    def keys_missing_on(self, node, table):
        """Six keys of a spread table, whose replicas are other nodes."""
        groups = self.await_map()["groups"]
        return [key for key in map(str, range(100)) if node.address not in groups[group_of(key, table)]][:6]

    def change(self, node, method, path, body=None, headers=()):
        """The admin repeats a request while it gets 503, as during an election."""

        def final_reply():
            reply = node.request(method, path, body, self.admin, headers)
            return reply.status != 503 and reply

        reply = eventually(final_reply, f"{node.name} answers {method} {path} only with 503")
        # An earlier try of a DELETE may have taken effect.
        if reply.status >= 300 and (method, reply.status) != ("DELETE", 404):
            raise AssertionError(f"{node.name} answered {method} {path} with {reply}")
        return reply

    def append(self, node, topic, value):
        """Returns the offset."""
        path, key = "/" + topic.replace("/", "/append/"), f"Idempotency-Key: retry{next(self.serials)}"
        return self.change(node, "POST", path, {"value": value}, [key]).json["offset"]

    def entries(self, node, topic):
        return read_entries(node, topic, self.admin)

    def await_entry(self, node, topic, value):
        """Returns all entries, once the node has this one."""
        eventually(lambda: value in (self.entries(node, topic) or []), f"{node.name} lacks {value!r} in {topic}")
        return self.entries(node, topic)

    def check_entries(self, topic, expected):
        """It appends to the log, so that each node has applied everything that came before."""
        self.append(self.nodes[0], topic, "end")
        for node in self.nodes:
            assert self.await_entry(node, topic, "end") == [*expected, "end"]

    def write_backlog(self, node):
        """A node that is away gets these plain writes before any later one, but gets agreed entries at once."""
        with closing(Connection(node, LONG_TIMEOUT_S)) as http:
            for key in range(BACKLOG_VALUES):
                http.request("PUT", f"/backlog/key/{key}", {"value": LARGE_VALUE}, self.admin)

    def follow(self, node, topic, token):
        """An open stream that has delivered the log's first entry."""
        self.append(node, topic, "first")
        path = "/" + topic.replace("/", "/subscribe/") + "?from=start"
        stream = self.enter_context(closing(Stream(node, path, token, timeout=LONG_TIMEOUT_S)))
        assert next_entry(stream) == "first"
        return stream

    @contextmanager
    def stopped(self, node):
        """The node starts again at the end, and is not ready yet."""
        node.drain()
        try:
            yield
        finally:
            node.start()

    @contextmanager
    def frozen(self, node):
        node.freeze_machine()
        try:
            yield
        finally:
            node.signal(signal.SIGCONT)

    @contextmanager
    def cut_off(self, node):
        need(has_network(), "network namespaces")
        node.cut(self.others(node))
        try:
            yield
        finally:
            node.cut(self.others(node), "del")


def next_entry(stream, event="Appended"):
    """The value of the stream's next entry or other event, or None if it ends first."""
    with suppress(ConnectionError):
        for _, data in iter(stream.message, None):
            if f'"{event}"' in data:
                return json.loads(data)["value"]
    return None


def run_command(node, *arguments):
    """Runs the binary on the node's machine, with its settings."""
    settings = {"NEEDLETAIL_LISTEN": node.address, "ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
    command = [*node.inside.split(), binary(), *arguments]
    return subprocess.run(command, env={"PATH": os.environ["PATH"], **settings}, timeout=LONG_TIMEOUT_S).returncode


def damage_memory(node, text, damaged):
    """Overwrites a text wherever the node has it in memory, as a bad chip would."""
    page_bytes = os.sysconf("SC_PAGE_SIZE")
    folder = f"/proc/{node.process.pid}"
    with open(folder + "/maps") as maps:
        ranges = [[int(end, 16) for end in line.split()[0].split("-")] for line in maps if " rw-p " in line]
    with open(folder + "/mem", "r+b", 0) as memory, open(folder + "/pagemap", "rb", 0) as pagemap:
        for start, end in ranges:
            # Most pages are only reserved. Each has 8 bytes in the map, and their highest bit says that it is in use.
            states = os.pread(pagemap.fileno(), (end - start) // page_bytes * 8, start // page_bytes * 8)
            for used in re.finditer(rb"[\x80-\xff]+", states[7::8]):
                address = start + used.start() * page_bytes
                # The node may unmap a range meanwhile.
                with suppress(OSError):
                    content = os.pread(memory.fileno(), len(used[0]) * page_bytes, address)
                    for found in re.finditer(text.encode(), content):
                        os.pwrite(memory.fileno(), damaged.encode(), address + found.start())
