"""Plays a plan on real nodes with the real NATS, and returns the history. It needs root."""

import glob
import itertools
import os
import shutil
import subprocess
import threading
import time
import traceback
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

from harness import scarcity
from harness.machine import engine, need
from harness.members import Member, await_replication
from harness.network import HUB_HOST, has_network, private_network
from harness.node import binary, launched
from harness.postgres import Postgres
from harness.receiver import Receiver
from harness.subscribers import SIGNING_KEY
from history.checker import check, contents, differences, protected_deliveries
from history.deliveries import DRAIN_S, made_deliveries
from history.devices import observer_for
from history.faults import Cluster, DoesNotHeal, is_ready
from history.machines import FAKETIME, StatusWatcher, status_of
from history.plan import PLAIN, SPREAD_SIZE, STRONG, Send, Step
from history.readers import Inspector, hook_views
from history.records import Change, Outcome, Strike
from history.report import transcript
from history.restores import Backups
from history.schedule import POWER_CUTS, SCARCITY, SKEWED_CLOCK
from history.sign_outs import SignOuts
from history.threads import Run
from history.workload import VOLLEY_TIMEOUT_S, Client, Workload, is_guard

#: All clients together send about this many times a second, however many nodes there are.
SENDS_PER_S = 150
PROBE_PAUSE_S, READER_PAUSE_S = 0.25, 0.15
#: After its faults, a round waits this long for all nodes. A cluster that still recovers is a good target for the next.
RECOVERY_S = 8
#: The replicas get this long to become equal after the clients have stopped.
CONVERGENCE_S = 30
#: Equal copies that break a promise are believed once they have not changed for this long.
REST_S = 3
#: These read from the first round until the end.
LASTING_READERS = ["witness", "follower"]


def record(plan, home):
    """The logs stay in `home`. So do the nodes' files and history.txt, if a promise is broken."""
    # The members' numbers begin at 1, so each run needs a new network.
    with private_network(), ExitStack() as stack:
        need(has_network(), "network namespaces")
        nodes, outbox_url = make_nodes(plan, home, stack)
        receiver = stack.enter_context(Receiver(host=HUB_HOST))
        run = Run(plan.size)
        run.history.skews = {nodes[index].name: seconds for index, seconds in plan.skews.items()}
        workload = Workload(nodes, run, receiver.url, outbox_url)
        backups = Backups(workload, home)
        try:
            Player(plan, nodes, workload, receiver, backups).play()
        except AssertionError as error:
            run.history.breakdown = str(error) or "".join(traceback.format_exception(error))
            keep_statuses(nodes)
            if isinstance(error, DoesNotHeal) and not run.history.copies:
                read_ready_nodes(workload)
        run.history.views += hook_views(receiver.posts[:], run)
        if not run.history.breakdown:
            backups.restore_all()
        if check(run.history):
            keep_files(nodes, home)
            began = time.strftime("%FT%TZ", time.gmtime(time.time() - run.now()))
            Path(home, "history.txt").write_text(f"The seconds count from {began}.\n{transcript(run.history)}")
        if not run.history.breakdown:
            # The ends of their logs would only show the last restart, and hide the report of a failure.
            launched[:] = [server for server in launched if server not in nodes]
        return run.history


def make_nodes(plan, home, stack):
    names, environment = plan.names(), {"JWT_SECRET": SIGNING_KEY}
    need({"wrong-clock", SKEWED_CLOCK}.isdisjoint(names) or glob.glob(FAKETIME), "libfaketime")
    if "outbox" in names:
        postgres = stack.enter_context(Postgres())
        environment["OUTBOX_URL"] = postgres.url(postgres.new_database())
        subprocess.run([binary(), "migrate"], env=environment, check=True, stdout=subprocess.DEVNULL)
    command = [binary(), "--engine", engine(), *(["--replicas", "3"] if plan.size == SPREAD_SIZE else [])]
    command += scarcity.options(bandwidth=None) if plan.is_scarce else ["--test-routes"]
    disk_kind = "ext4" if POWER_CUTS & set(names) else "tmpfs"
    nodes = [Member(number, command, home, True, disk_kind) for number in range(1, plan.size + 1)]
    for node in nodes:
        node.environment |= environment
        stack.callback(need(node.disk, "root, to mount disks").unmount)
        stack.callback(node.kill)
    return nodes, environment.get("OUTBOX_URL")


def keep_statuses(nodes):
    for node in nodes:
        Path(node.log_path).with_suffix(".status").write_text(status_of(node) or "no answer\n")


def read_ready_nodes(workload):
    """A loss still shows in the keys that have been idle for a while. Writes to the others may be on their way."""
    history, idle_since = workload.history, workload.run.now() - CONVERGENCE_S
    effects = [one for one in history.effects if not isinstance(one, Change)]
    skipped = {one.topic for one in effects if one.call.ended > idle_since or one.call.node == "postgres"}
    skipped |= {*history.registers}
    inspectors = [Inspector(node, workload) for node in filter(is_ready, workload.nodes)]
    # One log with a hole must not hide what the others have lost.
    skipped |= {topic for topic in {one.topic for one in effects} for one in inspectors if not one.can_read(topic)}
    for view in history.views:
        view.is_complete = False
    for inspector in inspectors:
        with suppress(OSError):
            history.copies.append(inspector.read("after the breakdown", skipped))


def keep_files(nodes, home):
    """The disks end with the run."""
    for node in nodes:
        node.kill()
    for node in nodes:
        with suppress(OSError):
            shutil.copytree(node.directory, os.path.join(home, node.name))


class Player:
    def __init__(self, plan, nodes, workload, receiver, backups):
        self.plan, self.nodes, self.workload = plan, nodes, workload
        self.receiver, self.backups = receiver, backups
        self.run, self.history = workload.run, workload.history
        self.cluster = Cluster(nodes, workload, self.run)
        self.sign_outs = SignOuts(self.cluster, workload)

    def play(self):
        if self.plan.is_scarce:
            self.history.strikes.append(Strike(SCARCITY, "on all nodes", 0))
        for name, seconds in self.history.skews.items():
            self.history.strikes.append(Strike(SKEWED_CLOCK, f"{name} by {seconds:+} s", 0))
        with self.cluster.supervised():
            self.cluster.start(1 if "grow" in self.plan.names() else self.plan.size)
            self.set_up()
            witnesses = [one for each in self.plan.rounds for one in each.readers if one.how in LASTING_READERS]
            with self.observing(witnesses):
                with self.probing():
                    for one in self.plan.rounds:
                        self.play_round(one)
                    self.cluster.await_whole()
                    self.backups.finish()
                if self.workload.outbox_url:
                    self.workload.await_outbox()
                self.note_late_heartbeats()
                self.read_copies("at the end")
            self.await_hooks()
            self.cluster.restart_all()
            self.read_copies("after a restart")

    def set_up(self):
        rules = [(STRONG, {"consistency": "strong"})] if "strong-key" in self.plan.names() else []
        if self.plan.size == SPREAD_SIZE:
            rules += [(STRONG, {"spread": True}), (PLAIN, {"spread": True})]
        sends = [Send([], [0], [Step("rule", [table], settings)]) for table, settings in rules]
        for one in self.plan.rounds:
            for user, credential in one.users.items():
                self.workload.add_user(user, credential, one.tables_of(user))
        with closing(Client(self.workload, VOLLEY_TIMEOUT_S)) as client:
            for send in sends:
                self.run.wait(lambda: client.perform(send) is Outcome.ACKNOWLEDGED, f"{send.steps} is refused")
            for send in [send for one in [*self.plan.rounds, self.plan] for send in one.setup]:
                # A rule that this version lacks is refused.
                self.run.wait(lambda: client.perform(send) not in [None, Outcome.UNKNOWN], f"{send.steps} fails")
        if self.cluster.members[1:]:
            await_replication(self.cluster.members)

    def note_late_heartbeats(self):
        """On a busy machine a node can count as dead, which is a fault that no plan has asked for."""
        if not self.history.strikes and any("node dead" in node.log() for node in self.nodes):
            self.history.strikes.append(Strike("late heartbeats", "at some time", 0))

    # The load

    def play_round(self, one):
        self.sign_outs.prepare(one)
        self.run.say(one.name)
        readers = [reader for reader in one.readers if reader.how not in LASTING_READERS]
        pause_s = len(one.clients) / SENDS_PER_S
        with self.observing(readers), self.sending(one.clients, pause_s), self.cluster.prepared_for(one.faults):
            threads = [self.run.spawn(self.cluster.strike, fault) for fault in one.faults]
            began = self.run.now()
            for backup in one.backups:
                self.backups.begin(backup)
            try:
                for volley in one.volleys:
                    self.run.pause(began + volley.at_s - self.run.now())
                    threads += self.fire(volley)
                self.sign_outs.play(one)
                self.run.pause(began + one.seconds - self.run.now())
            finally:
                self.run.join(threads)
            with suppress(AssertionError):
                self.cluster.await_service(RECOVERY_S)
            self.run.pause(0.5)
        # Later starts and copies then have a snapshot to begin with.
        self.cluster.take_snapshot(self.nodes[self.plan.rounds.index(one) % self.plan.size])

    def fire(self, volley):
        all_connected = threading.Barrier(len(volley.sends), timeout=0.2)

        def await_others():
            with suppress(threading.BrokenBarrierError):
                all_connected.wait()

        def perform(send):
            with closing(Client(self.workload, VOLLEY_TIMEOUT_S)) as client:
                if send.awaits_node:
                    client.perform_when_loaded(send)
                elif is_guard(send):
                    client.perform_guard(send, await_others)
                else:
                    client.perform(send, await_others)

        return [self.run.spawn(perform, send) for send in volley.sends]

    def sending(self, lists, pause_s):
        with ExitStack() as stack:

            def task(sends):
                client, endless = stack.enter_context(closing(Client(self.workload))), itertools.cycle(sends)
                return lambda: client.perform(next(endless)), pause_s

            stack.enter_context(self.run.repeating(list(map(task, lists))))
            return stack.pop_all()

    def probing(self):
        with ExitStack() as stack:
            probes = [[self.workload.probe(index)] for index in range(self.plan.size)]
            stack.enter_context(self.sending(probes, PROBE_PAUSE_S))
            stack.enter_context(
                self.run.repeating([(StatusWatcher(node, self.workload).step, 1) for node in self.nodes])
            )
            return stack.pop_all()

    def observing(self, readers):
        observers = [observer_for(reader, self.workload) for reader in readers]

        def stop():
            for observer in observers:
                observer.stop()

        return self.run.repeating([(observer.step, READER_PAUSE_S) for observer in observers], stop)

    # The end

    def read_copies(self, stage):
        """A node's copy and a subscriber may lag for a moment, so it looks again while the copies may still be mended."""
        self.workload.read_registers()
        earlier = self.history.copies
        is_lost = earlier and check(self.history)
        end, copies, changed_at = self.run.now() + (REST_S if is_lost else CONVERGENCE_S), None, None
        while True:
            former, copies = copies, self.read_all(stage)
            # On a busy machine the check takes seconds, which must not count as rest.
            read_at = self.run.now()
            if not former or not are_same(former[0], copies[0]) or any(differences(copies)):
                changed_at = read_at
            promises = {one.promise for one in check(replace(self.history, copies=earlier + copies))}
            has_late_reader = self.has_late_witness(copies[0]) or "device" in promises
            is_at_rest = read_at > changed_at + REST_S and not has_late_reader
            if not promises or is_at_rest or read_at > end:
                break
            self.run.pause(1)
        self.history.copies = earlier + copies
        self.run.say(f"the copies {stage} are read")

    def await_hooks(self):
        """If they don't send all that is due, the checker names what is missing."""
        due = set(protected_deliveries(self.history))

        def have_sent_all():
            return due <= made_deliveries(hook_views(self.receiver.posts[:], self.run))

        with suppress(AssertionError):
            self.run.wait(have_sent_all, "", DRAIN_S, pause_s=0.5)
        self.run.pause(0)
        self.history.hooks_awaited_at = self.run.now()

    def read_all(self, stage):
        errors = []

        def copies():
            try:
                return [Inspector(node, self.workload).read(stage) for node in self.nodes]
            except OSError as error:
                errors.append(error)

        try:
            return self.run.wait(copies, "", pause_s=1)
        except AssertionError:
            self.run.pause(0)
            raise DoesNotHeal(f"{stage}, a copy can't be read: {errors[-1]}") from None

    def has_late_witness(self, copy):
        for view in self.history.views:
            log = copy.records.get(view.topic)
            if view.is_complete and isinstance(log, list) and log:
                if not view.seen or view.seen[-1].offset < log[-1].offset:
                    return True
        return False


def are_same(one, other):
    return all(contents(record) == contents(other.records[topic]) for topic, record in one.records.items())
