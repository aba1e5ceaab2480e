"""The machines, their network, and an operator who takes only the steps that a node names."""

import glob
import itertools
import os
import re
import signal
import subprocess
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from harness import until
from harness.members import LONG_TIMEOUT_S
from harness.threads import stopped_thread

FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"
STATUS_TIMEOUT_S = 3
#: The status shows these long after a partition, a freeze, a refused call or a backup on a full disk.
#: They say nothing about the copies.
PAST_PROBLEM = re.compile(r"\((no_majority|slow_turn|outbox_failed|snapshot_failed), for ")
#: No node may say "All is well." for this long while it acknowledges nothing.
FALSE_HEALTH_S = 10
#: The operator believes a complaint about the clock once it has lasted this long.
CLOCK_DOUBT_S = 5


class Machine:
    """Keeps a node running while nothing holds it down. It begins held."""

    def __init__(self, node, run):
        self.node, self.run, self.lock = node, run, threading.RLock()
        self.hold_count, self.awaits_start = 1, True
        #: Damage to its own files, or a wrong clock, is a reason to ask for that.
        self.may_need_empty_dir = False
        self.doubts_clock_since, self.undone_join_count = None, 0
        #: A node may end because of a full disk until then.
        self.full_until = 0
        self.skew_s = run.history.skews.get(node.name, 0)
        if self.skew_s:
            self.set_clock(self.skew_s)

    @property
    def is_up(self):
        return not self.awaits_start and self.node.is_running

    def hold(self):
        with self.lock:
            self.hold_count += 1

    def release(self):
        with self.lock:
            self.hold_count -= 1
            if not self.hold_count:
                self.start()

    @contextmanager
    def down(self, how="kill"):
        """`how` is "kill", "restart" or "power"."""
        with self.lock:
            self.hold()
            if not self.awaits_start and not self.node.is_running:
                self.handle_exit()
            elif self.is_up and how == "restart":
                self.terminate()
            elif self.is_up and how == "power":
                self.node.cut_power()
            self.node.kill()
            until(lambda: not self.node.engine_pid(), f"the engine of {self.node.name} survives SIGKILL")
            self.awaits_start = True
        yield
        self.release()

    def terminate(self):
        self.node.process.terminate()
        try:
            code = self.node.process.wait(LONG_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"SIGTERM does not end {self.node.name}") from None
        # A node that has just started does not handle the signal yet, and one that waits to join reports that it has not.
        was_joining = code == 1 and "stopped while it waited" in self.node.log()[self.node.run_start :]
        if code not in [0, -signal.SIGTERM] and not was_joining:
            self.handle_exit()

    def start(self):
        self.node.start()
        self.awaits_start = False

    @contextmanager
    def frozen(self):
        with self.lock:
            self.node.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.node.signal(signal.SIGCONT)

    @contextmanager
    def stalled(self, thread):
        """A kill waits meanwhile, because a process can't end while one of its threads is traced."""
        with self.lock:
            if not self.is_up or not self.has_thread(thread):
                yield
                return
            with stopped_thread(self.node, thread):
                yield

    def has_thread(self, name):
        with suppress(OSError):
            return any(
                path.read_text().strip() == name for path in Path(f"/proc/{self.node.process.pid}").glob("task/*/comm")
            )
        return False

    @contextmanager
    def full(self):
        self.full_until = float("inf")
        with self.node.full_disk():
            yield
        # The node needs a moment to end.
        self.full_until = self.run.now() + 1

    @contextmanager
    def wrong_clock(self, seconds):
        """It holds for the next start. The node sees the right time again within a second after the end."""
        self.set_clock(seconds)
        yield
        self.set_clock(self.skew_s)
        if not self.skew_s:
            self.node.environment["LD_PRELOAD"] = None
        self.may_need_empty_dir = True

    def set_clock(self, ahead_s):
        """NATS keeps the right time, because Go does not ask the C library."""
        path = self.node.log_path + ".clock"
        Path(path + ".new").write_text(f"{ahead_s:+d}\n")
        os.replace(path + ".new", path)
        self.node.environment |= {
            "LD_PRELOAD": glob.glob(FAKETIME)[0],
            "FAKETIME_TIMESTAMP_FILE": path,
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }

    def supervise(self):
        with self.lock:
            if self.may_need_empty_dir and self.is_up and self.has_written_in_the_future():
                with self.down():
                    self.empty_dir()
            if self.hold_count or self.is_up:
                return
            if not self.awaits_start:
                self.handle_exit()
                self.awaits_start = True
            if self.run.now() > self.full_until:
                self.start()

    def has_written_in_the_future(self):
        """A node that hears the others again may say so for a moment, and then agree with them."""
        log = self.node.log()[self.node.run_start :]
        says_so = log.rfind("it was wrong earlier: join again with an empty --dir") > log.rfind("clock agrees")
        self.doubts_clock_since = (self.doubts_clock_since or self.run.now()) if says_so else None
        return says_so and self.run.now() > self.doubts_clock_since + CLOCK_DOUBT_S

    def empty_dir(self):
        with self.run.recorded("wipe", f"{self.node.name}, which asks for an empty --dir", [self.node]):
            self.node.wipe()
        self.may_need_empty_dir, self.doubts_clock_since = False, None

    def takes_undone_join(self):
        """The others remove a new node if a fault silences its NATS server for 30 s. Each removal excuses one exit."""
        count = sum(other.log().count(f"join undone addr={self.node.address} ") for other in self.node.seeds)
        is_new, self.undone_join_count = count > self.undone_join_count, count
        return is_new

    def handle_exit(self):
        name, code = self.node.name, self.node.process.returncode
        last_lines = "\n".join(self.node.log()[self.node.run_start :].splitlines()[-5:])
        if code == 1 and "empty --dir" in last_lines and (self.may_need_empty_dir or self.takes_undone_join()):
            self.empty_dir()
        elif code == 1 and self.run.now() < self.full_until:
            self.run.say(f"operator: {name} ended on a full disk, and starts again when there is room")
        else:
            raise AssertionError(f"{name} ended with {code}:\n{last_lines}")


class Network:
    """A link stays cut until the last fault that cuts it has ended."""

    def __init__(self):
        self.cut_counts, self.lock = Counter(), threading.Lock()

    @contextmanager
    def cut(self, nodes, others):
        links = [frozenset(pair) for pair in itertools.product(nodes, others)]
        self.change(links, 1)
        yield
        self.change(links, -1)

    @contextmanager
    def without_clients(self, node):
        subprocess.run(["ip", "route", "add", "blackhole", node.host], check=True)
        yield
        subprocess.run(["ip", "route", "del", "blackhole", node.host], check=True)

    @contextmanager
    def deaf(self, node, others):
        """The node's packets still reach the others. No link may be cut meanwhile."""

        def change_routes(verb):
            commands = [f"{other.inside} ip route {verb} blackhole {node.host}" for other in others]
            subprocess.run(" && ".join(commands), shell=True, check=True)

        change_routes("add")
        yield
        change_routes("del")

    def change(self, links, step):
        with self.lock:
            for link in links:
                was_cut = self.cut_counts[link] > 0
                self.cut_counts[link] += step
                if was_cut != (self.cut_counts[link] > 0):
                    one, other = link
                    one.cut([other], "del" if was_cut else "add")


def status_of(node):
    with suppress(subprocess.TimeoutExpired):
        return node.status(STATUS_TIMEOUT_S)
    return ""


def has_whole_copies(node, is_spread):
    status = status_of(node)
    verdict = status.partition("\nnode     ")[0].splitlines()
    is_well = all(line == "All is well." or PAST_PROBLEM.search(line) for line in verdict)
    return is_well and "copies   complete" in status and (not is_spread or "none moving" in status)


class StatusWatcher:
    """Finds a node that says "All is well." while it acknowledges no append."""

    def __init__(self, node, workload):
        self.node, self.workload, self.well_since = node, workload, None

    def step(self):
        now, name = self.workload.run.now, self.node.name
        asked_at = now()
        # The status costs a process, so only a node whose appends fail is asked.
        if asked_at - self.workload.acknowledged_at[name] < 1 or not status_of(self.node).startswith("All is well."):
            self.well_since = None
        elif not self.well_since or self.workload.acknowledged_at[name] > self.well_since:
            self.well_since = now()
        elif asked_at - self.well_since >= FALSE_HEALTH_S:
            raise AssertionError(
                f"{name} has said 'All is well.' for {FALSE_HEALTH_S} s, and has acknowledged no append"
            )
