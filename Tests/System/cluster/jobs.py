"""A queue and a counter that clients of all nodes change, and what WAIT has confirmed of them."""

import random
import time
from contextlib import closing, contextmanager, suppress
from itertools import count

from harness.members import Redis, await_replication, eventually
from harness.resp import Refusal

CONFIRMED_MIN = 100


class Jobs:
    def __init__(self, nodes, seed):
        self.nodes, self.random, self.numbers = nodes, random.Random(seed), count()
        self.is_resting, self.partitions = False, 0

    def begin(self):
        """All nodes have what earlier rounds left, so that counts as confirmed."""
        self.former = self.nodes[0].redis("LRANGE", "queue", 0, -1)
        self.first = int(self.nodes[0].redis("GET", "counter") or 0)
        self.pushed, self.counts, self.popped, self.open_pops = [], [], [], []

    def step(self, redis):
        if self.is_resting:
            return
        job = f"job {next(self.numbers)}"
        if redis("RPUSH", "queue", job) and redis("WAIT", 1, 2000):
            self.pushed.append(job)
        began, value = time.monotonic(), redis("INCR", "counter")
        if redis("WAIT", 1, 2000):
            self.counts.append((value, began, time.monotonic()))
        # Few pops, so that the jobs of a round are still in the queue at its end.
        if self.random.random() < 0.3:
            self.pop(redis)

    def pop(self, redis):
        try:
            self.popped.append(redis("LPOP", "queue"))
        except (OSError, Refusal) as error:
            if not str(error).startswith(("CLUSTERDOWN", "LOADING")):
                self.open_pops.append(error)
            raise

    @contextmanager
    def healing(self, victim):
        """The later value wins, so a busy majority would hide what a cut-off node does to the queue. At the end of
        every other partition the clients rest, and that node has the last word."""
        self.partitions += 1
        self.is_resting = self.partitions % 2 == 1
        if self.is_resting:
            time.sleep(0.2)
            with closing(Redis(victim)) as redis, suppress(Refusal):
                self.pop(redis)
        yield
        if self.is_resting:
            await_replication(self.nodes)
        self.is_resting = False

    def confirmed(self):
        return min(len(self.pushed), len(self.counts))

    def confirm_some(self):
        """Half of a round's minimum: it is called before the fault and after it."""
        goal = self.confirmed() + CONFIRMED_MIN // 2
        eventually(lambda: self.confirmed() >= goal, "WAIT confirms too few writes")

    def check(self):
        if self.confirmed() < CONFIRMED_MIN:
            raise AssertionError(f"WAIT confirmed only {self.confirmed()} writes")
        counts = sorted(self.counts)
        for (value, *_), (higher, *_) in zip(counts, counts[1:]):
            if value == higher:
                raise AssertionError(f"WAIT confirmed the count {value} twice")
        earliest = float("inf")
        for value, began, confirmed in reversed(counts):
            if earliest < began or value <= self.first:
                raise AssertionError(f"the counter went back to {value} after WAIT had confirmed a higher count")
            earliest = min(earliest, confirmed)
        for node in self.nodes:
            if (last := int(node.redis("GET", "counter"))) < counts[-1][0]:
                raise AssertionError(f"{node.name} has the count {last}, but WAIT confirmed {counts[-1][0]}")
            lost = {*self.former, *self.pushed} - {*self.popped, *node.redis("LRANGE", "queue", 0, -1)}
            if len(lost) > len(self.open_pops):
                raise AssertionError(
                    f"{node.name} lacks {len(lost)} confirmed jobs, and {len(self.open_pops)} pops"
                    f" have an open outcome: {sorted(lost)[:10]}"
                )

    def __str__(self):
        return (
            f"{len(self.pushed)} jobs and {len(self.counts)} counts confirmed,"
            f" {len(self.popped)} pops and {len(self.open_pops)} with an open outcome"
        )
