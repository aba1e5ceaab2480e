"""Applies the faults of a plan, and knows when the nodes have recovered."""

import itertools
import os
import shutil
from contextlib import ExitStack, closing, contextmanager, suppress

from harness import file_damage
from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S
from harness.resp import Refusal
from history.linearizable import NEVER
from history.machines import Machine, Network, has_whole_copies
from history.plan import SPREAD_SIZE
from history.records import Isolation
from history.schedule import DAMAGES, LAG_AND_DAMAGE, OUTAGES, OWN_FILES

#: A lagging member misses this many appends. So does an older copy, unless other faults stop the appends.
MISSED_APPENDS = 40
#: Plain writes that a returning node needs seconds to fetch.
BACKLOG_VALUES, BACKLOG_VALUE_BYTES = 400, 100_000
#: It is more than any long `ttl` of a plan.
WRONG_CLOCK_S = 2 * 3600
REQUEST_TIMEOUT_S = 3


class DoesNotHeal(AssertionError):
    pass


class Cluster:
    def __init__(self, nodes, workload, run):
        self.nodes, self.workload, self.run = nodes, workload, run
        self.machines, self.network = {node: Machine(node, run) for node in nodes}, Network()
        #: The others wait to join, or have been removed by force.
        self.members = []
        self.has_open_loss = self.is_growing = False

    @contextmanager
    def supervised(self):
        try:
            with self.run.repeating([(machine.supervise, 0.1) for machine in self.machines.values()]):
                yield
        finally:
            for machine in self.machines.values():
                machine.hold()

    def start(self, count):
        if count < len(self.nodes):
            self.run.history.grown_at = NEVER
        for node in self.nodes[:count]:
            self.join(node)
            self.run.wait(lambda: is_ready(node), f"{node.name} does not become ready")
        self.await_copies()

    def join(self, node):
        node.seeds = list(self.members)
        self.members.append(node)
        self.machines[node].release()

    def restart_all(self):
        with self.all_down("restart"):
            pass
        self.run.wait(lambda: all(map(is_ready, self.nodes)), "not all nodes are ready after a restart")

    # Bursts

    @contextmanager
    def prepared_for(self, burst):
        """Only one member at a time may lose its copy."""
        if any(fault.kind not in OUTAGES for fault in burst):
            if self.has_open_loss or burst[0].kind == "force":
                self.await_whole()
            self.has_open_loss = True
        kind = burst[0].kind if burst else None
        self.is_growing = kind == "grow"
        with self.removed_by_force(burst[0]) if kind == "force" else ExitStack():
            yield
        if self.is_growing:
            self.await_whole()
            self.run.history.grown_at = self.run.now()

    def strike(self, fault):
        victim, *others = [self.nodes[index] for index in fault.order]
        self.run.pause(fault.delay_s)
        match fault.kind:
            case "force":
                pass
            case "grow":
                self.grow(fault)
            case "wipe" | "forget":
                self.replace(fault, victim, others)
            case "backlog":
                self.backlog(fault, victim, others)
            case "wrong-clock":
                self.start_with_wrong_clock(fault, victim, others)
            case "busy":
                self.keep_busy(fault, victim)
            case kind if kind == LAG_AND_DAMAGE:
                self.lag_and_damage(fault, victim, others)
            case kind if kind in DAMAGES:
                self.damage(fault, victim)
            case kind:
                with self.outage(kind, victim, others, fault.thread):
                    self.run.pause(fault.seconds)

    # Outages

    @contextmanager
    def outage(self, kind, victim, others, thread=None):
        machine, text = self.machines[victim], victim.name
        match kind:
            case "kill" | "restart" | "power":
                fault = machine.down(kind)
            case "kill-all" | "power-all":
                fault, text = self.all_down(kind.removesuffix("-all")), "of the nodes"
            case "partition":
                fault = self.isolated(victim, others)
            case "half-cut":
                fault, text = self.network.cut([victim], others[:1]), f"{text} from {others[0].name}"
            case "stall":
                fault, text = machine.stalled(thread), f"{text}, thread {thread}"
            case "freeze":
                fault = machine.frozen()
            case "full-disk":
                fault = machine.full()
            case "reshard":
                fault = self.emptied(victim, others)
        with self.run.recorded(kind, text, {"power": [victim], "power-all": self.nodes}.get(kind, [])), fault:
            yield

    @contextmanager
    def isolated(self, victim, others):
        with self.network.cut([victim], others):
            since = self.run.now()
            yield
            # While the cluster grows, its first node may still be a single one.
            if not self.is_growing and len(others) == len(self.nodes) - 1:
                self.run.history.isolations.append(Isolation(victim.name, since, self.run.now()))

    @contextmanager
    def all_down(self, how):
        with ExitStack() as faults:
            for machine in self.machines.values():
                faults.enter_context(machine.down(how))
            yield

    @contextmanager
    def emptied(self, victim, others):
        """Its groups move away and back. Another fault may prevent either."""
        for weight in 0, 1:
            with suppress(OSError, Refusal):
                others[0].redis("CLUSTER", "RESHARD", victim.name, weight)
            if not weight:
                yield

    def keep_busy(self, fault, victim):
        end = self.run.now() + fault.seconds
        with self.run.recorded(fault.kind, victim.name):
            while self.run.now() < end:
                self.ask(victim, "GET", "/_test/compute?ms=200")
                self.run.pause(0.1)

    def backlog(self, fault, victim, others):
        end, body = self.run.now() + fault.seconds, b'{"value":"%b"}' % (b"x" * BACKLOG_VALUE_BYTES)
        with self.outage(fault.lag, victim, others):
            with self.run.recorded(fault.kind, f"for {victim.name}"), suppress(OSError):
                with closing(Connection(others[0], REQUEST_TIMEOUT_S)) as connection:
                    for number in range(BACKLOG_VALUES):
                        connection.request("PUT", f"/backlog/key/{number}", body, self.workload.admin_token)
            self.run.pause(end - self.run.now())

    # Members that come and go

    def grow(self, fault):
        for node in self.nodes[1:]:
            with self.run.recorded(fault.kind, f"by {node.name}"):
                self.join(node)
                self.run.pause(fault.seconds / len(self.nodes))

    def replace(self, fault, victim, others):
        with self.run.recorded(fault.kind, victim.name, [victim]), self.machines[victim].down():
            if fault.kind == "forget":
                self.forget(victim, others)
            victim.wipe()
            self.run.pause(fault.seconds)

    @contextmanager
    def removed_by_force(self, fault):
        """FORCE removes each node that is unreachable, so no other fault may strike before it is done."""
        victim, *others = [self.nodes[index] for index in fault.order]
        with self.run.recorded(fault.kind, f"removes {victim.name}", [victim]), self.machines[victim].down():
            self.members.remove(victim)
            self.run.wait(
                lambda: all(node.alive_count() == len(others) for node in others), "a dead node counts as alive"
            )
            self.forget(victim, others[:1], "FORCE")
            self.await_service()
            victim.wipe()
            yield
            self.await_service()
        self.members.append(victim)

    def forget(self, victim, others, *force):
        members = itertools.cycle(others)

        def is_forgotten():
            member = next(members)
            # A command whose reply was lost may have had its effect.
            listed = member.request("GET", "/membership?detail=1")
            if listed.status == 200 and victim.address not in listed.json and is_ready(member):
                return True
            return member.redis("CLUSTER", "FORGET", victim.name, *force)

        self.run.wait(is_forgotten, f"CLUSTER FORGET {victim.name} is refused", pause_s=0.3)
        self.run.say(f"{victim.name} is forgotten")

    def start_with_wrong_clock(self, fault, victim, others):
        """The machine boots before its network is up, and before its clock is set."""
        machine = self.machines[victim]
        with self.run.recorded(fault.kind, victim.name), ExitStack() as boot:
            with machine.down("restart"):
                boot.enter_context(self.network.cut([victim], others))
                if not fault.has_clients:
                    boot.enter_context(self.network.without_clients(victim))
                boot.callback(self.run.pause, 2)
                boot.enter_context(machine.wrong_clock(WRONG_CLOCK_S))
            self.run.pause(fault.seconds)

    # Damage

    def damage(self, fault, victim):
        backup = self.prepare_damage(fault, victim)
        if backup:
            # Other faults may stop all appends, and must still overlap with this one.
            with suppress(AssertionError):
                self.await_appends(seconds=2)
            if fault.files == "snapshot":
                self.take_snapshot(victim)
        with self.outage("kill", victim, []):
            self.damage_files(fault, victim, backup)
            self.run.pause(fault.seconds)

    def lag_and_damage(self, fault, victim, others):
        minority = len(others) // 2
        lagging, current = others[:minority], others[minority:]
        self.await_service()
        backup = self.prepare_damage(fault, victim)
        with ExitStack() as lag, ExitStack() as isolation:
            for node in lagging:
                lag.enter_context(self.outage(fault.lag, node, [victim, *current]))
            self.await_appends(LONG_TIMEOUT_S)
            with self.outage("kill", victim, []):
                self.damage_files(fault, victim, backup)
                for node in current:
                    isolation.enter_context(self.outage("partition", node, [victim, *lagging]))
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
            if path := find_file(fault, victim):
                return file_damage.Backup(path, f"{victim.log_path}.older-{fault.files}")
        return None

    def damage_files(self, fault, victim, backup):
        path = backup and backup.path if fault.damage == "older" else find_file(fault, victim)
        if not path:
            self.run.say(f"{victim.name} has no file of the kind {fault.files} for '{fault.damage}'")
            return
        self.machines[victim].may_need_empty_dir = fault.files in OWN_FILES
        where = "" if backup else f" at {fault.fraction:.0%} of {file_damage.used_bytes(path)} bytes"
        with self.run.recorded(
            fault.damage, f"{victim.name} {os.path.relpath(path, victim.directory)}{where}", [victim]
        ):
            if backup:
                backup.restore()
            elif fault.damage == "flip":
                file_damage.flip(path, fault.fraction)
            else:
                file_damage.cut(path, fault.fraction)

    def take_snapshot(self, node):
        """Another fault may prevent it."""
        self.ask(node, "POST", "/admin/snapshot")

    def ask(self, node, method, path):
        with suppress(OSError), closing(Connection(node, REQUEST_TIMEOUT_S)) as connection:
            connection.request(method, path, None, self.workload.admin_token)

    # Recovery

    def await_appends(self, seconds):
        enough = self.workload.append_count + MISSED_APPENDS
        self.run.wait(lambda: self.workload.append_count >= enough, "a majority takes no appends", seconds)

    def await_service(self, seconds=LONG_TIMEOUT_S):
        since = self.run.now()

        def serves(node):
            return self.workload.acknowledged_at[node.name] > since and is_ready(node)

        what = f"not all nodes are ready and take appends after {seconds} s"
        self.run.wait(lambda: all(map(serves, self.members)), what, seconds)

    def await_copies(self):
        def is_whole(node):
            return has_whole_copies(node, len(self.members) == SPREAD_SIZE) and is_ready(node)

        if self.members[1:]:
            what = f"the copies are not whole after {LONG_TIMEOUT_S} s"
            self.run.wait(lambda: all(map(is_whole, self.members)), what, pause_s=0.5)
        for node in self.members:
            node.seeds = [other for other in self.members if other is not node]

    def await_whole(self):
        """No fault may be under way."""
        try:
            self.await_service()
            self.await_copies()
        except AssertionError as error:
            self.run.pause(0)
            raise DoesNotHeal(str(error)) from None
        self.run.say("all copies are whole")
        self.has_open_loss = False
        for machine in self.machines.values():
            machine.may_need_empty_dir = False


def is_ready(node):
    with suppress(OSError), closing(Connection(node, REQUEST_TIMEOUT_S)) as connection:
        return connection.request("GET", "/ready").status == 200
    return False


def find_file(fault, victim):
    if fault.files == "engine":
        return os.path.join(victim.directory, "engine")
    paths = file_damage.files_of(victim.directory, fault.files)
    if paths and fault.damage == "older":
        # An older copy of a file that no longer changes would be no damage.
        newest = max(map(os.path.getmtime, paths))
        paths = [path for path in paths if os.path.getmtime(path) > newest - 0.5]
    return paths[int(fault.file_rank * len(paths))] if paths else None
