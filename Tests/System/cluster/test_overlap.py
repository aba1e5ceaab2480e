"""A seed chooses bursts of up to three faults at once. It needs root.

The faults include a wiped node, FORGET, a full disk, and a flipped bit, a cut file or an older copy among the files of one
member. No acknowledged strong write or append may be lost or repeated, and the members must end equal. The cluster must
heal by itself, or with the step that a node names. No node may say "All is well." for 10 s in which it acknowledges nothing.

The gate has one fixed burst. --seconds is the length of the schedule, and slow recoveries add to it:

    NEEDLETAIL_SEED=7 ./dev pytest Tests/System/cluster/test_overlap.py -m soak -k three --seconds=120
    ./dev pytest Tests/System/cluster/test_overlap.py -m soak -k spread --faults=flip,cut,partition
"""

import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.histories import Histories
from cluster.rounds import chosen_faults
from cluster.spread import spread_databases
from harness import SEED, file_damage, until
from harness.http1 import Connection
from harness.machine import engine, need
from harness.members import LONG_TIMEOUT_S, Member, eventually, parallel_map
from harness.network import has_network, private_network
from harness.node import binary
from harness.producers import Log
from harness.resp import Refusal
from harness.strong import EVENTUAL, Strong, make_strong

DAMAGES = ["flip", "cut", "older"]
#: Only one member at a time gets one of these, until its copy is whole again.
LOSSES = ["wipe", "forget", *DAMAGES]
OUTAGES = ["kill", "restart", "freeze", "partition", "half-cut", "kill-all", "full-disk"]
#: A burst of its own: a damaged member meets one that lags, while the one with all writes is cut off.
LAG_AND_DAMAGE = "lag-and-damage"
FAULTS = [*OUTAGES, *LOSSES, LAG_AND_DAMAGE]

OWN_FILES = ["journal", "snapshot", "manifest", "cluster", "position"]
#: `engine` is the whole folder, of which there can only be an older copy.
NATS_FILES = ["stream", "raft-log", "raft-snapshot", "nats-index", "engine"]
FILES = OWN_FILES + NATS_FILES

#: With four nodes, a lagging and a damaged one are no majority.
SPREAD_SIZE = 5
#: The schedule allows this long for the recovery from a burst.
RECOVERY_S = 4
#: A damaged and a lagging member get this long together. It outlasts an election of NATS.
MEETING_S = 10
#: A lagging member misses this many appends. So does an older copy, unless other faults stop the appends.
MISSED_APPENDS = 40
#: After the last fault, all nodes must take appends within this time.
HEALING_S = 60
#: No node may say "All is well." for this long while it acknowledges nothing.
FALSE_HEALTH_S = 10
#: The members get this long to become equal after the clients have stopped.
CONVERGENCE_S = 30
REQUEST_TIMEOUT_S = 3
#: The status shows these for a minute after a partition or a freeze has ended. They say nothing about the copies.
PAST_PROBLEM = re.compile(r"\((no_majority|slow_turn), for ")

now = time.monotonic


# The schedule


@dataclass
class Fault:
    """`order` has the indexes of all nodes: first the victim, then those that the fault needs besides."""

    kind: str
    order: list
    delay_s: float = 0
    seconds: float = 0
    #: One of DAMAGES, and one of FILES.
    damage: str = None
    files: str = None
    #: Which file of that kind is damaged, from 0 for the largest to 1, and where.
    file_rank: float = 0
    fraction: float = 0.5
    #: How a member comes to lag: "partition" or "kill".
    lag: str = None


class Schedule:
    """It depends on nothing but the seed and the options, so a slow machine gets the same faults later."""

    def __init__(self, seed, size, kinds, files):
        self.dice, self.size, self.kinds, self.files = random.Random(seed), size, kinds, files

    def bursts(self, seconds):
        while seconds > 0:
            burst = self.burst()
            seconds -= max(fault.delay_s + fault.seconds for fault in burst) + RECOVERY_S
            yield burst

    def burst(self):
        losses = [kind for kind in self.kinds if kind in LOSSES]
        outages = [kind for kind in self.kinds if kind in OUTAGES]
        if LAG_AND_DAMAGE in self.kinds and (self.dice.random() < 0.2 or not losses + outages):
            return [self.lag_and_damage()]
        kinds = self.dice.choices(outages, k=self.dice.choice([2, 3, 3])) if outages else []
        if losses and (self.dice.random() < 0.7 or not outages):
            kinds[:1] = [self.dice.choice(losses)]
        burst = []
        for kind in kinds:
            fault = self.fault(kind)
            while any(self.clash(fault, other) for other in burst):
                fault = self.fault(kind)
            burst.append(fault)
        return burst

    @staticmethod
    def clash(fault, other):
        """A node's network can fail beside anything, and its disk can be full beside a kill or a restart."""
        kinds = {fault.kind, other.kind}
        if fault.order[0] != other.order[0] or kinds & {"partition", "half-cut", "kill-all"}:
            return False
        return kinds not in [{"full-disk", "kill"}, {"full-disk", "restart"}]

    def fault(self, kind):
        fault = Fault(kind, self.dice.sample(range(self.size), self.size))
        fault.delay_s = round(self.dice.uniform(0, 3), 1)
        fault.seconds = self.dice.choice([0.2, 1, 2, 3, 4, 6, 8])
        if kind in DAMAGES:
            # NATS' files get more damage beside a lagging member.
            favorites = [files for files in self.files if files in OWN_FILES]
            self.choose_damage(fault, kind, self.files + favorites)
        return fault

    def lag_and_damage(self):
        fault = self.fault(LAG_AND_DAMAGE)
        fault.seconds, fault.lag = MEETING_S, self.dice.choice(["partition", "kill"])
        files = [kind for kind in self.files if kind in NATS_FILES] or self.files
        # These hold the writes that the lagging member has missed.
        favorites = [kind for kind in files if kind in ["stream", "raft-log", "engine"]]
        self.choose_damage(fault, self.dice.choice(DAMAGES), files + favorites)
        fault.file_rank = 0
        return fault

    def choose_damage(self, fault, damage, files):
        fault.files = self.dice.choice(files)
        fault.damage = "older" if fault.files == "engine" else damage
        fault.file_rank = self.dice.choice([0, self.dice.random()])
        fault.fraction = round(self.dice.uniform(0.05, 0.95), 2)


BRIEF_SCHEDULE = [
    [Fault(LAG_AND_DAMAGE, [1, 2, 0], seconds=MEETING_S, damage="older", files="engine", lag="partition")]
]


# What all threads share


class Run:
    """The clock and the threads. The first failure in any thread ends the run."""

    def __init__(self):
        self.began, self.failure, self.has_failed = now(), None, threading.Event()

    def say(self, text):
        print(f"{now() - self.began:6.1f} s  {text}\n", end="", flush=True)

    def fail(self, error):
        self.failure = self.failure or error
        self.has_failed.set()

    def pause(self, seconds):
        if self.has_failed.wait(seconds):
            raise self.failure

    def wait(self, condition, what, seconds=LONG_TIMEOUT_S, pause_s=0.1):
        def holds():
            self.pause(0)
            with suppress(OSError, Refusal):
                return condition()

        return until(holds, what, seconds=seconds, pause=pause_s)

    @contextmanager
    def repeating(self, tasks):
        """Each task is a function and the pause between its calls, and gets a thread."""
        ends = threading.Event()

        def repeat(step, pause_s):
            try:
                while not ends.wait(pause_s):
                    step()
            except Exception as error:
                self.fail(error)

        threads = [threading.Thread(target=repeat, args=task, daemon=True) for task in tasks]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            ends.set()
        # After a failure nobody waits for them, because a client may hang on its node.
        for thread in threads:
            thread.join()


def ask(node, *request):
    """The answer, or None if none comes soon."""
    with suppress(OSError), closing(Connection(node, REQUEST_TIMEOUT_S)) as connection:
        return connection.request(*request)
    return None


def status_of(node):
    with suppress(subprocess.TimeoutExpired):
        return node.status(REQUEST_TIMEOUT_S)
    return ""


def has_whole_copies(status, is_spread):
    verdict = status.partition("\nnode     ")[0].splitlines()
    is_well = all(line == "All is well." or PAST_PROBLEM.search(line) for line in verdict)
    return is_well and "copies   complete" in status and (not is_spread or "none moving" in status)


# The machines and their operator


class Machine:
    """Keeps a node running while no fault holds it down. It takes only the steps that the node names."""

    def __init__(self, node, run):
        self.node, self.run, self.lock = node, run, threading.RLock()
        self.hold_count, self.steps = 0, Counter()
        self.has_damaged_own_files = False
        #: A node may end because of a full disk until then.
        self.full_until = 0
        self.awaits_start = False

    def hold(self):
        """Nothing starts the node while it is held."""
        with self.lock:
            self.hold_count += 1

    @contextmanager
    def down(self, is_graceful=False):
        with self.lock:
            self.hold()
            if is_graceful and self.node.is_running:
                self.terminate()
            elif not self.awaits_start and not self.node.is_running:
                self.handle_exit()
            self.node.kill()
            until(lambda: not self.node.engine_pid(), f"the engine of {self.node.name} survives SIGKILL")
            self.awaits_start = True
        yield
        with self.lock:
            self.hold_count -= 1
            if not self.hold_count:
                self.start()

    def terminate(self):
        self.node.process.terminate()
        # A node that has just started does not handle the signal yet.
        if self.node.process.wait(LONG_TIMEOUT_S) not in [0, -signal.SIGTERM]:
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
    def full(self):
        self.full_until = float("inf")
        with self.node.full_disk():
            yield
        # The node needs a moment to end.
        self.full_until = now() + 1

    def supervise(self):
        with self.lock:
            if self.hold_count or self.node.is_running:
                return
            if not self.awaits_start:
                self.handle_exit()
                self.awaits_start = True
            if now() > self.full_until:
                self.start()

    def handle_exit(self):
        name, code = self.node.name, self.node.process.returncode
        last_lines = "\n".join(self.node.log()[self.node.run_start :].splitlines()[-5:])
        if code == 1 and self.has_damaged_own_files and "empty --dir" in last_lines:
            self.run.say(f"operator: {name} asks for an empty --dir, and gets one")
            self.node.wipe()
            self.has_damaged_own_files = False
            self.steps["empty --dir"] += 1
        elif code == 1 and now() < self.full_until:
            self.run.say(f"operator: {name} ended on a full disk, and starts again when there is room")
            self.steps["start after a full disk"] += 1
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

    def change(self, links, step):
        with self.lock:
            for link in links:
                was_cut = self.cut_counts[link] > 0
                self.cut_counts[link] += step
                if was_cut != (self.cut_counts[link] > 0):
                    one, other = link
                    one.cut([other], "del" if was_cut else "add")


# The clients


class Inboxes:
    """Strong logs, and what was acknowledged of each."""

    def __init__(self, nodes, token):
        self.token, self.logs, self.lock = token, {}, threading.Lock()
        self.count, self.acknowledged_at = 0, {node: now() for node in nodes}
        eventually(
            lambda: nodes[0].request("PUT", "/inbox", {"logs": "strong"}, token).status == 200, "the rule is refused"
        )

    def append(self, node, key, entry):
        """Returns whether the append was acknowledged."""
        name = entry["name"]
        answer = ask(node, "POST", f"/inbox/append/{key}", {"value": entry}, self.token, [f"Idempotency-Key: {name}"])
        if answer and answer.status == 409:
            raise AssertionError(f"{node.name} answered the append of {name} to {key} with {answer}")
        if not answer or answer.status != 201:
            return False
        offset = answer.json["offset"]
        with self.lock:
            log = self.logs.setdefault(key, Log(f"/inbox/log/{key}", self.token))
            if log.offsets.setdefault(offset, name) != name:
                raise AssertionError(
                    f"{log.path}: {offset} was given to {log.offsets[offset]}, and by {node.name} to {name}"
                )
            log.safe.add(name)
            self.count += 1
            self.acknowledged_at[node] = now()
        return True

    def check(self, nodes):
        first, *others = [self.read_checked(node) for node in nodes]
        for node, logs in zip(nodes[1:], others):
            if different := [key for key in logs if logs[key] != first[key]]:
                raise AssertionError(
                    f"{len(different)} inboxes differ on {nodes[0].name} and {node.name}: {different[:10]}"
                )

    def read_checked(self, node):
        found = {}
        with closing(Connection(node, LONG_TIMEOUT_S)) as connection:
            for key, log in self.logs.items():
                try:
                    found[key] = log.check(connection)
                except AssertionError as failure:
                    raise AssertionError(f"on {node.name}, {failure}") from None
                if [name for name in found[key] if name in log.safe] != [
                    name for _, name in sorted(log.offsets.items())
                ]:
                    raise AssertionError(f"on {node.name}, {log.path} is not in the order of its acknowledged offsets")
        return found


class Backend:
    """Repeats each append until it is acknowledged, each time on any of its nodes."""

    def __init__(self, name, nodes, inboxes, seed):
        self.name, self.nodes, self.inboxes, self.dice = name, nodes, inboxes, random.Random(f"{seed} {name}")
        self.numbers, self.pending = itertools.count(), None

    def step(self):
        self.pending = self.pending or self.next_append()
        if self.inboxes.append(self.dice.choice(self.nodes), *self.pending):
            self.pending = None

    def next_append(self):
        number = next(self.numbers)
        busy, rare, single = f"busy{self.dice.randrange(4)}", f"rare{self.dice.randrange(40)}", f"{self.name}-{number}"
        key = self.dice.choices([busy, rare, single], [16, 3, 1])[0]
        return key, {"name": f"{self.name} {number}", "pad": "x" * self.dice.choice([0, 200, 200, 2000])}


class ShortHistories(Histories):
    """The histories of three keys that are soon left alone. No later write hides a loss, and the search stays short."""

    def __init__(self, nodes, admin, dice, number):
        self.nodes, self.admin, self.random = nodes, admin, dice
        self.keys, self.final = {f"history{number}-{index}": [] for index in range(3)}, {}
        self.answered, self.unanswered = dict.fromkeys(nodes, 0), 0

    @property
    def is_full(self):
        return sum(self.answered.values()) >= 100 or self.unanswered >= 6


class Registers:
    """Reads and writes of the strong table, which must be linearizable."""

    def __init__(self, nodes, token, seed):
        self.nodes, self.token, self.dice = nodes, token, random.Random(seed)
        self.histories, self.lock = [], threading.Lock()

    def step(self, node):
        with self.lock:
            if not self.histories or self.histories[-1].is_full:
                self.histories.append(ShortHistories(self.nodes, self.token, self.dice, len(self.histories)))
            histories = self.histories[-1]
        with suppress(OSError, Refusal), closing(Strong(node)) as redis:
            histories.step(node, redis)

    @property
    def count(self):
        return sum(sum(histories.answered.values()) for histories in self.histories)

    @property
    def paths(self):
        return [f"/db9/key/{key}" for histories in self.histories for key in histories.keys]

    def check(self):
        for histories in self.histories:
            histories.check()


class Records:
    """Strong keys that are written once, and eventual records, which may be lost but must end equal."""

    def __init__(self, token, seed):
        self.token, self.dice, self.numbers = token, random.Random(seed), itertools.count()
        self.paths, self.strong_values, self.eventual_count = set(), {}, 0

    def write_strong(self, node):
        number = next(self.numbers)
        if self.write(node, "PUT", f"/db9/key/once{number}", {"value": number}):
            self.strong_values[f"/db9/key/once{number}"] = number

    def write_eventual(self, node):
        number = next(self.numbers)
        # The range moves on, so a later write does not hide a difference.
        path = f"/default/key/record{number // 8 + self.dice.randrange(10)}"
        method, body = self.dice.choices([("PUT", {"value": number}), ("DELETE", None)], [4, 1])[0]
        if self.write(node, method, path, body):
            self.eventual_count += 1

    def write(self, node, method, path, body):
        self.paths.add(path)
        answer = ask(node, method, path, body, self.token)
        return answer and answer.status < 300

    def check(self, nodes, more_paths):
        copies = {node.name: self.read_copy(node, [*self.paths, *more_paths]) for node in nodes}
        for name, copy in copies.items():
            if lost := [path for path, value in self.strong_values.items() if copy[path] != value]:
                raise AssertionError(
                    f"{name} lacks {len(lost)} of {len(self.strong_values)} acknowledged strong keys: {lost[:10]}"
                )
        values = {path: [copy[path] for copy in copies.values()] for path in copies[nodes[0].name]}
        if different := [f"{path} is {found}" for path, found in values.items() if len(set(found)) > 1]:
            raise AssertionError(f"the members differ in {len(different)} records: {different[:10]}")

    def read_copy(self, node, paths):
        copy = {}
        with closing(Connection(node, LONG_TIMEOUT_S)) as connection:
            for path in paths:
                answer = connection.request("GET", path, None, self.token, EVENTUAL)
                if answer.status not in [200, 404]:
                    raise AssertionError(f"{node.name} answered {path} with {answer}")
                copy[path] = answer.json["value"] if answer.status == 200 else None
        return copy


class StatusWatcher:
    """Finds a node that says "All is well." while it acknowledges no append."""

    def __init__(self, node, inboxes):
        self.node, self.inboxes, self.well_since = node, inboxes, None

    def step(self):
        asked_at = now()
        # The status costs a process, so only a node whose appends fail is asked.
        if asked_at - self.inboxes.acknowledged_at[self.node] < 1 or not status_of(self.node).startswith(
            "All is well."
        ):
            self.well_since = None
        elif not self.well_since or self.inboxes.acknowledged_at[self.node] > self.well_since:
            self.well_since = now()
        elif asked_at - self.well_since >= FALSE_HEALTH_S:
            raise AssertionError(
                f"{self.node.name} has said 'All is well.' for {FALSE_HEALTH_S} s, and has acknowledged no append"
            )


class Load:
    """About 30 appends and 30 other requests a second, however many nodes there are."""

    def __init__(self, nodes, seed):
        self.nodes, self.seed, self.token = nodes, seed, make_strong(nodes[0])
        self.inboxes = Inboxes(nodes, self.token)
        self.registers, self.records = Registers(nodes, self.token, seed), Records(self.token, seed)

    def tasks(self):
        for number in range(2):
            yield Backend(f"backend{number}", self.nodes, self.inboxes, self.seed).step, 0.15
        for node in self.nodes:
            yield from self.tasks_on(node)

    def tasks_on(self, node):
        size = len(self.nodes)
        # This backend stays with its node, so it is also the watcher's probe.
        yield Backend(node.name, [node], self.inboxes, self.seed).step, size / 20
        yield StatusWatcher(node, self.inboxes).step, 1
        yield lambda: self.registers.step(node), size / 20
        yield lambda: self.records.write_strong(node), size / 6
        yield lambda: self.records.write_eventual(node), size / 6

    def check(self):
        """A node's own copy may lag for a moment. A strong read may not."""
        failures = []

        def are_copies_right():
            try:
                self.inboxes.check(self.nodes)
                self.records.check(self.nodes, self.registers.paths)
            except AssertionError as failure:
                failures.append(failure)
                return False
            return True

        try:
            until(are_copies_right, "", seconds=CONVERGENCE_S, pause=1)
        except AssertionError:
            raise failures[-1] from None
        self.registers.check()

    def __str__(self):
        return (
            f"{self.inboxes.count} appends, {len(self.records.strong_values)} strong keys, {self.registers.count} other"
            f" strong requests and {self.records.eventual_count} eventual writes"
        )


# The faults


class Cluster:
    """Applies the faults, and knows when the nodes have recovered."""

    def __init__(self, nodes, load, run):
        self.nodes, self.load, self.run = nodes, load, run
        self.machines, self.network = {node: Machine(node, run) for node in nodes}, Network()
        self.struck, self.has_open_loss = [], False

    @contextmanager
    def supervised(self):
        try:
            with self.run.repeating([(machine.supervise, 0.1) for machine in self.machines.values()]):
                yield
        finally:
            for machine in self.machines.values():
                machine.hold()

    def strike_all(self, burst):
        if any(fault.kind not in OUTAGES for fault in burst):
            if self.has_open_loss:
                self.await_whole()
            self.has_open_loss = True
        parallel_map(self.strike, burst)
        self.run.pause(0)

    def strike(self, fault):
        victim, *others = [self.nodes[index] for index in fault.order]
        try:
            self.run.pause(fault.delay_s)
            if fault.kind == LAG_AND_DAMAGE:
                self.lag_and_damage(fault, victim, others)
            elif fault.kind in DAMAGES:
                self.damage(fault, victim)
            elif fault.kind in LOSSES:
                self.replace(fault, victim, others)
            else:
                with self.outage(fault.kind, victim, others, f"for {fault.seconds} s"):
                    self.run.pause(fault.seconds)
        except Exception as error:
            self.run.fail(error)

    def announce(self, kind, text):
        self.struck.append(kind)
        self.run.say(f"{kind} {text}")

    def outage(self, kind, victim, others, how_long):
        """A context manager, in which the fault lasts."""
        names = {"kill-all": "nodes", "half-cut": f"{victim.name} from {others[0].name}"}.get(kind, victim.name)
        self.announce(kind, f"{names} {how_long}")
        machine = self.machines[victim]
        if kind in ["kill", "restart"]:
            return machine.down(is_graceful=kind == "restart")
        if kind in ["partition", "half-cut"]:
            return self.network.cut([victim], others if kind == "partition" else others[:1])
        return {"freeze": machine.frozen, "full-disk": machine.full, "kill-all": self.all_down}[kind]()

    @contextmanager
    def all_down(self):
        with ExitStack() as faults:
            for machine in self.machines.values():
                faults.enter_context(machine.down())
            yield

    def replace(self, fault, victim, others):
        self.announce(fault.kind, f"{victim.name} for {fault.seconds} s")
        with self.machines[victim].down():
            if fault.kind == "forget":
                self.forget(victim, others)
            victim.wipe()
            self.run.pause(fault.seconds)

    def forget(self, victim, others):
        members = itertools.cycle(others)

        def is_forgotten():
            member = next(members)
            # A command whose reply was lost may have had its effect.
            listed = member.request("GET", "/membership?detail=1")
            if (
                listed.status == 200
                and victim.address not in listed.json
                and member.request("GET", "/ready").status == 200
            ):
                return True
            return member.redis("CLUSTER", "FORGET", victim.name)

        self.run.wait(is_forgotten, f"CLUSTER FORGET {victim.name} is refused", pause_s=0.3)
        self.run.say(f"{victim.name} is forgotten")

    def damage(self, fault, victim):
        backup = self.prepare_damage(fault, victim)
        if backup:
            # Other faults may stop all appends, and must still overlap with this one.
            with suppress(AssertionError):
                self.await_appends(seconds=2)
            if fault.files == "snapshot":
                self.take_snapshot(victim)
        with self.machines[victim].down():
            self.damage_files(fault, victim, backup)
            self.run.pause(fault.seconds)

    def lag_and_damage(self, fault, victim, others):
        minority = len(others) // 2
        lagging, current = others[:minority], others[minority:]
        self.await_service(LONG_TIMEOUT_S)
        self.announce(fault.kind, f"{victim.name} beside {' and '.join(node.name for node in lagging)}")
        backup = self.prepare_damage(fault, victim)
        with ExitStack() as lag, ExitStack() as isolation:
            for node in lagging:
                lag.enter_context(self.outage(fault.lag, node, [victim, *current], "until the damage is done"))
            self.await_appends(LONG_TIMEOUT_S)
            with self.machines[victim].down():
                self.damage_files(fault, victim, backup)
                for node in current:
                    isolation.enter_context(
                        self.outage("partition", node, [victim, *lagging], f"for {fault.seconds} s")
                    )
                lag.close()
            self.run.pause(fault.seconds)

    def prepare_damage(self, fault, victim):
        """Tries to make sure that the file exists. Returns the older copy, if the fault needs one."""
        if fault.files == "snapshot":
            self.take_snapshot(victim)
        if fault.damage != "older":
            return None
        # The signal needs a moment, and a file may vanish in it.
        with self.machines[victim].frozen(), suppress(FileNotFoundError, shutil.Error):
            if path := self.find_file(fault, victim):
                return file_damage.Backup(path, f"{victim.log_path}.older-{fault.files}")
        return None

    @staticmethod
    def find_file(fault, victim):
        if fault.files == "engine":
            return os.path.join(victim.directory, "engine")
        paths = file_damage.files_of(victim.directory, fault.files)
        if paths and fault.damage == "older":
            # An older copy of a file that no longer changes would be no damage.
            newest = max(map(os.path.getmtime, paths))
            paths = [path for path in paths if os.path.getmtime(path) > newest - 0.5]
        return paths[int(fault.file_rank * len(paths))] if paths else None

    def damage_files(self, fault, victim, backup):
        if fault.damage == "older":
            path = backup and backup.path
        else:
            path = self.find_file(fault, victim)
        if not path:
            self.announce(
                "kill", f"{victim.name} only, because no file of the kind {fault.files} was found for '{fault.damage}'"
            )
            return
        self.machines[victim].has_damaged_own_files = fault.files in OWN_FILES
        where = "" if backup else f" at {fault.fraction:.0%} of {file_damage.used_bytes(path)} bytes"
        self.announce(fault.damage, f"{victim.name} {fault.files}: {os.path.relpath(path, victim.directory)}{where}")
        if backup:
            backup.restore()
        elif fault.damage == "flip":
            file_damage.flip(path, fault.fraction)
        else:
            file_damage.cut(path, fault.fraction)

    def take_snapshot(self, node):
        """Another fault may prevent it."""
        ask(node, "POST", "/admin/snapshot", None, self.load.token)

    def await_appends(self, seconds):
        enough = self.load.inboxes.count + MISSED_APPENDS
        self.run.wait(lambda: self.load.inboxes.count >= enough, "a majority takes no appends", seconds)

    def await_service(self, seconds):
        since, acknowledged_at = now(), self.load.inboxes.acknowledged_at

        def serves(node):
            return acknowledged_at[node] > since and node.request("GET", "/ready").status == 200

        self.run.wait(
            lambda: all(map(serves, self.nodes)), f"not all nodes are ready and take appends after {seconds} s", seconds
        )

    def await_whole(self):
        began = now()
        self.await_service(LONG_TIMEOUT_S)
        self.run.wait(lambda: are_whole(self.nodes), f"the copies are not whole after {LONG_TIMEOUT_S} s", pause_s=1)
        self.run.say(f"all copies are whole, after a wait of {now() - began:.1f} s")
        self.has_open_loss = False
        for machine in self.machines.values():
            machine.has_damaged_own_files = False


def are_whole(nodes):
    is_spread = len(nodes) == SPREAD_SIZE
    return all(
        has_whole_copies(status_of(node), is_spread) and node.request("GET", "/ready").status == 200 for node in nodes
    )


# The run


def start(nodes):
    for node in nodes:
        node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        node.seeds = [other for other in nodes if other is not node]
    if len(nodes) == SPREAD_SIZE:
        spread_databases(nodes)
    eventually(lambda: are_whole(nodes), "the new cluster does not become well")


def keep_evidence(nodes, home):
    """The disks end with the test, and `home` stays."""
    for node in nodes:
        print(f"--- status of {node.name}", status_of(node).strip() or "no answer", sep="\n", flush=True)
    for node in nodes:
        node.kill()
    for node in nodes:
        with suppress(OSError):
            shutil.copytree(node.directory, os.path.join(home, node.name))
        with suppress(OSError):
            lines = Path(node.directory, "engine/engine.log").read_text(errors="replace").splitlines()
            print(f"--- engine of {node.name}", *lines[-15:], sep="\n")


@contextmanager
def running(home, size):
    command = [binary(), "--engine", engine(), *(["--replicas", "3"] if size == SPREAD_SIZE else [])]
    # The members' numbers begin at 1, so each cluster needs a new network.
    with private_network(), ExitStack() as cleanup:
        need(has_network(), "network namespaces")
        nodes = [Member(number, command, home, True, "tmpfs") for number in range(1, size + 1)]
        for node in nodes:
            cleanup.callback(need(node.disk, "root, to mount disks").unmount)
            cleanup.callback(node.kill)
        try:
            start(nodes)
            yield nodes
        except (Exception, pytest.fail.Exception):
            keep_evidence(nodes, home)
            raise


def counted(counts):
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"


def strike_and_heal(cluster, bursts, healing_s):
    """Returns how long the nodes took after the last fault: to serve, and to have whole copies."""
    cluster.await_appends(LONG_TIMEOUT_S)
    for number, burst in enumerate(bursts, 1):
        cluster.run.say(f"burst {number} of {len(bursts)}")
        if number % 2 == 0:
            cluster.take_snapshot(cluster.nodes[burst[-1].order[-1]])
        cluster.strike_all(burst)
        ended = now()
        # A cluster that still recovers is a good target, but some writes must succeed between the bursts.
        with suppress(AssertionError):
            cluster.await_appends(RECOVERY_S if number < len(bursts) else 0)
    cluster.await_service(healing_s)
    serving_s = now() - ended
    cluster.await_whole()
    return serving_s, now() - ended


def strike_and_check(nodes, bursts, healing_s):
    run, load = Run(), Load(nodes, SEED)
    cluster = Cluster(nodes, load, run)
    with cluster.supervised():
        with run.repeating(list(load.tasks())):
            serving_s, whole_s = strike_and_heal(cluster, bursts, healing_s)
        run.pause(0)
        load.check()
    run.pause(0)
    steps = sum((machine.steps for machine in cluster.machines.values()), Counter())
    print(
        f"seed {SEED}; faults: {counted(Counter(cluster.struck))}; acknowledged: {load}; operator steps: {counted(steps)};"
        f" all nodes served {serving_s:.1f} s after the last fault, and had whole copies after {whole_s:.1f} s"
    )


def test_a_damaged_member_beside_a_lagging_one_loses_nothing(home):
    with running(home, 3) as nodes:
        strike_and_check(nodes, BRIEF_SCHEDULE, LONG_TIMEOUT_S)


@pytest.mark.soak
@pytest.mark.parametrize(("size", "seconds"), [(3, 1200), (SPREAD_SIZE, 300)], ids=["three", "spread"])
def test_overlapping_faults_lose_nothing(home, pytestconfig, size, seconds):
    schedule = Schedule(SEED, size, chosen_faults(pytestconfig, FAULTS), FILES)
    bursts = list(schedule.bursts(pytestconfig.getoption("seconds") or seconds))
    with running(home, size) as nodes:
        strike_and_check(nodes, bursts, HEALING_S)
