"""What the guides tell an operator to do, done to full nodes while the application goes on."""

import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

from harness import MEASURING, until
from harness.http1 import Connection
from harness.limits import limited
from harness.machine import engine
from harness.receiver import PUSH_KEYS
from needletail import Client

from .machines import BACKEND, CHORE_TIMEOUT_S, OPERATOR, Machine, filled_folder
from .model import KEEP, Append, Model, notification
from .report import Row
from .traffic import Browsers, Bystander, Receivers, Writers, in_own_process, user_token

LOWER_KEEP = 40
#: Every tenth user who is online has allowed Web Push.
PUSH_SHARE = 10
#: The traffic beside a shorter chore is measured for this long, so that a p99 means something.
MEASURED_S_MIN = 3


def wait_for(condition, what, seconds=CHORE_TIMEOUT_S):
    __tracebackhide__ = True
    return until(condition, what, seconds=seconds, pause=0.25)


def stolen_s():
    """How long the host has given each of this machine's processors to other machines."""
    with open("/proc/stat") as file:
        return int(file.readline().split()[8]) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


class Rehearsal(ExitStack):
    """Each public method is a chore. It adds a row to `rows`, and tells `model` what it has changed."""

    def __init__(self, home, size):
        super().__init__()
        self.home, self.size = home, size
        self.model, self.rows = Model(), []
        #: The machines with restored data, which do not run, and the row of the backup that each has.
        self.restored = []
        self.push_users = range(0, size.browsers, PUSH_SHARE)
        self.leavers = range(size.inboxes - size.leavers, size.inboxes)
        #: Launches what would run on another machine. It takes only idle processor time, of which a cluster leaves none.
        self.elsewhere = ["chrt", "--idle", "0"] if MEASURING and not size.is_cluster else []

    def open(self):
        """Starts the nodes and the application."""
        size, launcher, client_cpus = self.size, [], None
        folder = filled_folder(size.inboxes)
        if size.machine_bytes:
            launcher, self.cgroups = self.enter_context(limited("rehearsal", os.cpu_count(), size.machine_bytes))
        if size.has_one_processor:
            first, *client_cpus = sorted(os.sched_getaffinity(0))
            launcher = [*launcher, "taskset", "--cpu-list", str(first)]
        Machine.make_certificate(self.home)
        self.machines = [self._add_machine(number, launcher, size.is_cluster) for number in range(1, size.nodes + 1)]
        self.first = self.machines[0]
        shutil.copytree(folder, self.first.directory)
        for machine in self.machines:
            machine.seeds = [] if machine is self.first else [self.first]
            machine.enter_service()
        for machine in self.machines if size.is_cluster else []:
            machine.seeds = self.machines
        self._await_copies()

        def start(make, priority):
            return self.enter_context(in_own_process(make, client_cpus, priority))

        # Clients that take times must not wait for a processor, and the others yield to the node. But a cluster leaves
        # no processor idle, so the first would starve it, and it would starve the others.
        timing, other = ("normal", "normal") if size.is_cluster else ("real-time", "low")

        self.receivers = start(Receivers, other)
        self._put_hooks()
        self.browsers = start(lambda: Browsers(self.machines, size.browsers), other)
        wait_for(self.browsers.are_back, "the browsers do not connect")
        self.writers = start(lambda: Writers(self.machines, size), timing)
        self.bystander = start(lambda: Bystander(self.machines, size), timing)
        self.backend = self.enter_context(Client(self.first.url, BACKEND, verify=self.first.tls))
        return self

    def end_traffic(self):
        """Completes the model and the rows."""
        self.writers.stop()
        self.bystander.stop()
        self.browsers.stay()
        writes, write_times, failures = self.writers.results()
        push_times, more_failures = self.bystander.results()
        failures += more_failures + self.browsers.failures_so_far()
        self.model.add(writes)
        for row in self.rows:
            row.take(push_times, write_times, failures)

    # The chores of every size.

    def do_nothing(self):
        with self._chore("none"):
            time.sleep(self.size.calm_s)

    def take_snapshot(self):
        with self._chore("snapshot"):
            self._take_snapshot(self.first)

    def announce(self):
        with self._chore("announcement") as row:
            retention = {"keep": KEEP, "keep_for": "30d", "ttl": "30d"}
            users = range(self.size.inboxes)
            result = self.backend.append_many("inbox", users, notification("terms"), id="terms", **retention)
        assert result["errors"] == {}
        ended = row.began + row.seconds
        self.model.add(
            (user, Append(row.began, ended, result["offsets"][str(user)], "terms", "terms")) for user in users
        )
        with self._chore("the announcement's webhooks"):
            # These users read nothing, so each gets an email. They are spread over the order in which the node sends.
            wait_for(lambda: self.receivers.has_emailed(self.leavers), "the webhook does not catch up")

    def back_up(self):
        with self._chore("backup") as self.backup_row:
            self.first.run("backup", self.first.url, f"{self.home}/nightly.backup")
        self.backup_row.note = f"{os.path.getsize(f'{self.home}/nightly.backup') / 1e6:,.0f} MB"

    def back_up_over_a_slow_link(self):
        with self._chore(f"backup at {self.size.link_rate * 8 // 10**6} Mbit/s") as self.slow_backup_row:
            with (
                self.first.running("backup", self.first.url, "-") as command,
                open(f"{self.home}/far.backup", "wb") as file,
            ):
                due = 0
                while piece := command.stdout.read(1 << 18):
                    file.write(piece)
                    due = max(due, time.monotonic() - 0.1) + len(piece) / self.size.link_rate
                    time.sleep(max(0, due - time.monotonic()))

    def check_directory(self):
        with self._chore("check"):
            assert "sound: a node starts" in self.first.run("check", self.first.directory)

    def restore_into_a_folder(self):
        """As in the production guide, the old node still runs meanwhile."""
        spare = self._add_machine(11, self.elsewhere)
        with self._chore("restore into a folder"):
            self.first.run("restore", f"{self.home}/nightly.backup", spare.directory)
        self.restored.append((spare, self.backup_row))

    def restore_to_a_url(self):
        """The row has the memory of the new machine."""
        spare = self._add_machine(12, self.elsewhere)
        spare.enter_service()
        with self._chore("restore to a URL", [spare]):
            spare.run("restore", f"{self.home}/far.backup", spare.url)
        spare.leave_service()
        self.restored.append((spare, self.slow_backup_row))

    def renew_certificate(self):
        def served(machine):
            with closing(Connection(machine.origin())) as http:
                return http.socket.getpeercert()["serialNumber"]

        old = served(self.first)
        with self._chore("new certificate"):
            Machine.make_certificate(self.home)
            wait_for(lambda: old not in map(served, self.machines), "a node keeps its old certificate")

    def restart(self):
        """In a cluster, one node after the other, as for an upgrade."""
        with self._chore("rolling restart" if self.size.is_cluster else "restart", leaves_nodes_running=False) as row:
            for machine in self.machines:
                machine.leave_service()
                self._bring_back(machine, row)

    def kill(self):
        with self._chore("kill", leaves_nodes_running=False) as row:
            self.first.kill()
            self.first.is_in_service.value = False
            self._bring_back(self.first, row)

    def lower_keep(self):
        def is_trimmed(machine):
            users = range(0, self.leavers.start, self.size.inboxes // 100)
            with closing(Connection(machine.origin())) as http:
                summaries = (http.expect(200, "GET", f"/inbox/key/{user}", token=BACKEND).json for user in users)
                return all(summary["value"]["count"] <= LOWER_KEEP for summary in summaries)

        with self._chore(f"keep={LOWER_KEEP}") as row:
            self.first.expect(200, "PUT", "/inbox", {"keep": LOWER_KEEP}, OPERATOR)
            self.model.keep = LOWER_KEEP
            wait_for(lambda: is_trimmed(self.machines[-1]), "the inboxes keep their entries")
        row.note = f"then {self.first.data_bytes() / 1e6:,.0f} MB"

    def erase_users(self):
        def erase(user):
            self.backend.revoke(user)
            self.backend.delete("inbox", str(user))

        token = user_token(self.leavers[0])
        # On Linux, `nice` changes only the calling thread. These stand for a backend on another machine.
        threads = ThreadPoolExecutor(20, initializer=os.nice, initargs=[10 * MEASURING])
        with self._chore(f"erase {len(self.leavers)} users"), threads:
            list(threads.map(erase, self.leavers))
            self.model.erased.update(self.leavers)
            for machine in self.machines:
                self._take_snapshot(machine)
        self.machines[-1].expect(401, "GET", f"/inbox/entries/{self.leavers[0]}", token=token)

    # The chores of a cluster.

    def rush(self):
        with self._chore(f"{self.size.rush_rate:,} writes a second"):
            self.writers.set_rate(self.size.rush_rate)
            time.sleep(self.size.calm_s)
            self.writers.set_rate(self.size.write_rate)

    def audit(self):
        with self._chore("audit"):
            before = self.first.metric("cluster_audits_total")
            self.first.redis("CLUSTER", "AUDIT")
            wait_for(lambda: self.first.metric("cluster_audits_total") > before, "the audit does not end")
        self.first.forbid_log_lines("a copy differs|audit given up", "the audit has failed")

    def replace_node(self):
        self.replaced = self.machines[-1]
        with self._chore("replace a node", leaves_nodes_running=False) as self.replacement_row:
            self.replaced.leave_service()
            self.replaced.wipe()
            self._bring_back(self.replaced, self.replacement_row)

    # What the chores share.

    @contextmanager
    def _chore(self, name, machines=None, leaves_nodes_running=True):
        machines, is_over = machines or self.machines, threading.Event()
        row = Row(name, leaves_nodes_running, self.first.data_bytes(), time.monotonic())

        def watch_memory():
            while not is_over.wait(0.1):
                row.peak_bytes = max(row.peak_bytes, *(machine.take_peak_bytes() for machine in machines))

        for machine in machines:
            machine.take_peak_bytes()
        watcher = threading.Thread(target=watch_memory)
        watcher.start()
        former_stolen_s = stolen_s()
        try:
            yield row
            row.seconds = time.monotonic() - row.began
            time.sleep(max(0, MEASURED_S_MIN - row.seconds) if MEASURING else 0)
        finally:
            is_over.set()
            watcher.join()
        row.ended = time.monotonic()
        row.steal_percent = 100 * (stolen_s() - former_stolen_s) / (row.ended - row.began)
        self.rows.append(row)
        print(f"{name}: {row.seconds:.1f} s", flush=True)
        self.receivers.take_posts()
        for part in self.writers, self.bystander, self.browsers:
            part.raise_error()
        for machine in self.machines:
            assert machine.is_running, f"{machine.name} ended with {machine.process.returncode} during: {name}"

    def _add_machine(self, number, launcher, is_member=False):
        machine = Machine(number, self.home, self.size, launcher, engine() if is_member else None)
        self.callback(machine.kill)
        return machine

    def _put_hooks(self):
        url = self.receivers.url()
        wait = f"{self.size.email_wait_s}s"
        email = {"topics": ["inbox/*"], "url": f"{url}/unread", "wait": wait, "only": "unread", "parallel": 32}
        with closing(Connection(self.first.origin())) as http:
            http.expect(201, "PUT", "/hooks/unread", email, OPERATOR)
            for user in self.push_users:
                push = {"endpoint": f"{url}/push/{user}", "keys": PUSH_KEYS}
                http.expect(201, "PUT", "/hooks/phone", {"topics": [f"inbox/{user}"], "push": push}, user_token(user))

    def _take_snapshot(self, machine):
        def has_taken():
            reply = machine.request("POST", "/admin/snapshot", token=OPERATOR)
            assert reply.status in (200, 409), reply
            return reply.status == 200

        wait_for(has_taken, "another snapshot does not end")

    def _bring_back(self, machine, row):
        row.start_s = max(row.start_s, machine.enter_service())
        row.note = f"ready {row.start_s:.1f} s after its start"
        self._await_copies()
        wait_for(self.browsers.are_back, "the browsers do not come back")

    def _await_copies(self):
        for machine in self.machines if self.size.is_cluster else []:
            wait_for(lambda: "copies   complete" in machine.status(), f"the copies of {machine.name} stay incomplete")
