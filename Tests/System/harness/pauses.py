"""Harms the leader of the strong log, and times how long writes pause."""

import itertools
import signal
import threading
import time
from collections import namedtuple
from contextlib import closing, suppress
from functools import partial

from .http1 import Connection
from .members import LONG_TIMEOUT_S, Member, await_replication, eventually
from .producers import Log, Producer
from .raft import RaftGroup
from .resp import Refusal
from .strong import await_majority, make_strong

Pauses = namedtuple("Pauses", "strong_s append_s")


class Writers:
    """Within `with`, a thread for each server calls `write(server, key)` again and again, with a new key each time.

    `write` returns whether it was acknowledged.
    """

    serials = itertools.count()

    def __init__(self, servers, write, interval_s=0.01):
        self.write = write
        self.interval_s = interval_s
        self.prefix = f"run{next(self.serials)}-"
        self.acknowledged = set()
        self.pauses_s = {server: [] for server in servers}
        self.threads = [threading.Thread(target=self._repeat, args=[server], daemon=True) for server in servers]
        self.is_running = True
        self.failure = None

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, error_type, *_):
        self.is_running = False
        if error_type:
            return
        for thread in self.threads:
            thread.join()
        if self.failure:
            raise self.failure

    def await_more(self, count=10):
        """Waits until each server has acknowledged so many more writes."""
        goals = {server: len(pauses) + count for server, pauses in self.pauses_s.items()}

        def is_reached():
            if self.failure:
                raise self.failure
            return all(len(self.pauses_s[server]) >= goal for server, goal in goals.items())

        eventually(is_reached, "a server acknowledges no writes")

    def longest_pause_s(self):
        """The longest time for which one of the servers acknowledged nothing."""
        return max(max(pauses) for pauses in self.pauses_s.values())

    def check_stored(self, keys, where):
        if lost := self.acknowledged - set(keys):
            raise AssertionError(f"{where} lacks {len(lost)} acknowledged writes: {sorted(lost)[:10]}")

    def _repeat(self, server):
        last = time.monotonic()
        while self.is_running:
            key = f"{self.prefix}{next(self.serials)}"
            if self._is_acknowledged(server, key):
                now = time.monotonic()
                self.acknowledged.add(key)
                self.pauses_s[server].append(now - last)
                last = now
            time.sleep(self.interval_s)

    def _is_acknowledged(self, server, key):
        try:
            with suppress(OSError, Refusal):
                return self.write(server, key)
        except Exception as error:
            self.failure = error
        return False


def freeze(node):
    node.signal(signal.SIGSTOP)


def kill_engine(node):
    node.signal_engine(signal.SIGKILL)


def kill_node(node):
    """Its engine gets SIGTERM, and hands over."""
    node.process.kill()


#: `Member.kill` kills the engine first, so that it cannot hand over.
FAULTS = {
    "kill -9": Member.kill,
    "SIGSTOP": freeze,
    "kill -9 of the engine": kill_engine,
    "kill -9 of the node": kill_node,
}


class StrongCluster:
    """Three running members with a strong table."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.admin = make_strong(nodes[0])
        self.raft = RaftGroup(nodes)

    def await_stable(self):
        """Waits until all nodes and all engines are current. Returns the members, the leader of the strong log first."""
        for node in self.nodes:
            node.wait_ready()
        await_replication(self.nodes)
        await_majority(self.nodes)
        return self.raft.await_stable()

    def put(self, node, key):
        """The status of a strong write."""
        return node.request("PUT", f"/db9/key/{key}", {"value": 1}, self.admin).status

    def writers(self, nodes, **more):
        return Writers(nodes, lambda node, key: self.put(node, key) in (200, 201), **more)

    def check_nothing_lost(self, writers):
        def listing(node):
            reply = node.request("GET", f"/db9/keys?prefix={writers.prefix}")
            return reply if reply.status == 200 else None

        for node in self.nodes:
            reply = eventually(partial(listing, node), f"{node.name} lists no strong keys")
            writers.check_stored(reply.json, node.name)

    def fail_over(self, fault):
        """One of FAULTS hits the leader while the others write. Then the member returns, and no write may be lost."""
        leader, *survivors = self.await_stable()
        term = self.raft.term()
        with self.writers(survivors) as strong:
            strong.await_more()
            log = self._begin_log(leader, strong.prefix)
            fault(leader)
            with self._appenders(survivors[0], log) as appends:
                strong.await_more(2)
                appends.await_more(1)
                eventually(lambda: self.raft.has_leader_after(term, survivors), "the engines elect no leader")
                strong.await_more()
        self.repair(leader, fault)
        self.await_stable()
        self.check_nothing_lost(strong)
        for node in self.nodes:
            with closing(Connection(node, LONG_TIMEOUT_S)) as http:
                log.check(http)
        return Pauses(strong.longest_pause_s(), appends.longest_pause_s())

    def repair(self, node, fault):
        if fault is freeze:
            node.signal(signal.SIGCONT)
        else:
            # A node would restart its killed engine, but later after each kill.
            node.kill()
            node.start()

    def _begin_log(self, node, name):
        """A log of an ordered table. This node has written its last entry."""
        log = Log(f"/appends/log/{name}", self.admin)
        producer = Producer(log, node.name)
        with closing(Connection(node, LONG_TIMEOUT_S)) as http:
            eventually(lambda: log.create(http), f"{log.path} cannot be created")
            entry = eventually(lambda: producer.append(http), f"{log.path} takes no entry")
        eventually(lambda: node.redis("WAIT", 2, 1000) == 2, "the first entry is not confirmed")
        log.safe.add(entry)
        return log

    def _appenders(self, node, log):
        producer = Producer(log, node.name)

        def append(node, _):
            entry = producer.append(node)
            if entry:
                log.safe.add(entry)
            return bool(entry)

        return Writers([node], append)
