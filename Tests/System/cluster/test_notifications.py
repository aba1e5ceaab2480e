"""200 devices get each notification once and in order, while nodes restart, die, freeze, stall and lose their network.

The devices and the backend use our Python client, a default table, and a load balancer that checks /ready.
The backend appends 100 entries a second. Each fault strikes once, and the seed chooses their order and their victims.

    NEEDLETAIL_SEED=7 ./dev pytest Tests/System/cluster/test_notifications.py -m soak -k full

A device's "wait" after the kill ends with its first notification whose append began after the kill. An inbox gets one
every 2 s, so the median is 1 s even without a fault. With NEEDLETAIL_MEASURE=1 it must be at most 3 s.

Each run has a network of its own, so several can run side by side. Outside the gate, the disk needs root.
"""

import random
import signal
import subprocess
import threading
import time
from collections import Counter, defaultdict, namedtuple
from contextlib import ExitStack
from itertools import chain
from statistics import median

import pytest

from cluster.inboxes import BACKEND, Inbox, application_thread, connect, now, read_log
from cluster.probes import await_minority
from harness import MEASURING, SEED
from harness.balancer import balancer
from harness.faults import HANG, Faults
from harness.machine import engine, need
from harness.members import ADMIN, Member, eventually, log_in, parallel_map
from harness.network import has_network, private_network
from harness.node import binary
from harness.ports import free_port
from harness.raft import RaftGroup
from harness.small_disk import StallingDisk
from harness.spread import group_of, stable_map
from harness.subscribers import SIGNING_KEY

DEVICES = 200
#: The gate shares its processors with other tests.
BRIEF_DEVICES = 40
#: The time between two appends to one inbox.
APPEND_EVERY_S = 2
#: Outside the gate, the backend appends for at least this long.
SENDING_S = 180
MEDIAN_WAIT_S_MAX = 3
#: It outlasts the 5 s after which a node lets its clients go, and the 10 s for which a strong write waits.
FAULT_S = 12
#: It outlasts an election.
BRIEF_FAULT_S = 2
EXAMPLES_MAX = 5
#: An inbox without a device. A DELETE whose outcome is open may remove it.
SPARE = "spare"

#: With `leads`, the victim first becomes the leader of the strong log. `others` are in a random order.
Strike = namedtuple("Strike", "fault victim others leads")


def sleep_until(moment):
    time.sleep(max(0, moment - now()))


class Scene(ExitStack):
    def __init__(self, home, variant, spawn):
        super().__init__()
        self.is_brief, self.is_spread = variant == "brief", variant == "spread"
        self.spawn = spawn
        self.home, self.zero = home, now()
        self.fault_s = BRIEF_FAULT_S if self.is_brief else FAULT_S
        self.dice = random.Random(SEED)
        command = [binary(), "--engine", engine()]
        self.nodes = [
            Member(number + 1, command, home, True, shards=2 if number == 0 else 1)
            for number in range(5 if self.is_spread else 3)
        ]
        self.inboxes = [
            Inbox(str(number), spawn, self.report) for number in range(BRIEF_DEVICES if self.is_brief else DEVICES)
        ]
        self.failures, self.ends = [], threading.Event()
        self.plan = []
        for fault in self.dice.sample(FAULTS, len(FAULTS)):
            victim, *others = self.dice.sample(self.nodes, len(self.nodes))
            self.plan.append(Strike(fault, victim, others, leads=self.dice.random() < 0.5))

    def note(self, text):
        """A line of the timeline. It also has the time of day, as the nodes' logs do."""
        print(f"{time.strftime('%T', time.gmtime())} {now() - self.zero:7.2f} s  {text}\n", end="", flush=True)

    def report(self, failure):
        """The run goes on, so that its counts are complete."""
        self.failures.append(failure)
        if len(self.failures) <= EXAMPLES_MAX:
            self.note("WRONG: " + failure)

    # The start

    def start_cluster(self):
        stalled = next(strike.victim for strike in self.plan if strike.fault is stalled_disk)
        self.stall = self.hanging_syncs(stalled) if self.is_brief else self.freezing_disk(stalled)
        first = self.nodes[0]
        for node in self.nodes:
            node.environment["JWT_SECRET"] = SIGNING_KEY
            self.callback(node.kill)
            node.start(None if node is first else first).wait_ready()
        self.raft = RaftGroup(self.nodes)
        admin, rules = log_in(first, "admin", ADMIN), {"read": "granted", "write": "granted"}
        eventually(lambda: first.request("PUT", "/inbox", rules, admin).status == 200, "the table's rules are refused")
        if self.is_spread:
            eventually(lambda: first.map()["number"] and stable_map(self.nodes), "the tables do not spread")

    def hanging_syncs(self, node):
        """It needs no root, but does not reach the engine."""

        def stall(seconds):
            for call in "sync", "cluster_sync":
                faults.arm(call, HANG)
            eventually(lambda: faults.hits("sync") or faults.hits("cluster_sync"), "the node does not sync")
            sleep_until(now() + seconds)
            for call in "sync", "cluster_sync":
                faults.disarm(call)

        faults = Faults(self.home)
        node.environment.update(faults.environment)
        return stall

    def freezing_disk(self, node):
        try:
            disk = self.enter_context(StallingDisk(self.home))
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"it needs root and loop devices: {error}")
        node.directory = disk.path + "/data"
        return disk.stall

    def start_application(self):
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        self.balancer = self.enter_context(balancer(port, self.nodes, lambda text: self.note("  " + text)))
        self.client = connect(url)
        self.spawn(self.client.append("inbox", SPARE, {"number": 0})).result()
        self.callback(self.stop_sending)
        self.sends_from = now()
        for number, inbox in enumerate(self.inboxes):
            inbox.follow(url)
            # A client for each inbox takes less processor time than a large pool.
            inbox.send(
                connect(url).append,
                self.sends_from + APPEND_EVERY_S * number / len(self.inboxes),
                APPEND_EVERY_S,
                self.ends,
            )
        self.await_inboxes(lambda inbox: inbox.got, "no first notification")

    # Between the faults

    def await_inboxes(self, condition, what):
        def late():
            return (inbox for inbox in self.inboxes if not inbox.device.done() and not condition(inbox))

        try:
            eventually(lambda: not any(late()), what)
        except AssertionError:
            for inbox in list(late())[:EXAMPLES_MAX]:
                at = [node.name for node in self.nodes if inbox.name in self.followed_at([node])]
                print(f"inbox {inbox.name}, followed at {at}: {inbox.story(len(inbox.got), self.zero)}")
            raise AssertionError(f"{len(list(late()))} devices got {what}") from None

    def followed_at(self, nodes):
        """The names of the inboxes whose devices are connected to these nodes."""
        paths = self.balancer.paths([node.name for node in nodes])
        return {path.split("?")[0].split("/")[-1] for path in paths if "/subscribe/" in path}

    def prepare(self, strike):
        if strike.leads:
            self.raft.make_leader(strike.victim)
        # An earlier fault may have driven the victim's clients away.
        if len(self.followed_at([strike.victim])) < len(self.inboxes) / len(self.nodes) / 2:
            self.note("all clients reconnect")
            self.balancer.drop_connections()
        eventually(
            lambda: len(self.followed_at(self.nodes)) >= sum(not inbox.device.done() for inbox in self.inboxes),
            "some devices do not connect",
        )

    def await_cluster(self):
        """The promise holds for one fault at a time."""
        for node in self.nodes:
            node.wait_ready()
            eventually(lambda: node.alive_count() == len(self.nodes), f"{node.name} does not hear all others")
        eventually(lambda: self.balancer.ready_count() == len(self.nodes), "the balancer misses a node")
        self.raft.await_stable()

    def await_delivery(self):
        """It also waits for the appends in flight, so that none spends its minute on several faults."""

        def is_current(inbox):
            return inbox.has_got(len(inbox.sent) if inbox.sender.done() else counts[inbox])

        counts = {inbox: inbox.begun_count for inbox in self.inboxes}
        self.await_inboxes(is_current, "less than was sent")

    # The end

    def stop_sending(self):
        self.ends.set()
        for inbox in self.inboxes:
            if inbox.sender:
                inbox.sender.result()

    def close_logs(self):
        """A reader that has seen the end of its log can't get a late repeat."""

        def close(inboxes):
            for inbox in inboxes:
                self.spawn(self.client.close_log("inbox", inbox.name)).result()

        self.client.retry_for = 60
        parallel_map(close, [self.inboxes[first::8] for first in range(8)])
        self.await_inboxes(lambda _: False, "no end of their log")


# The faults. Each returns when it is repaired.


def rolling_restart(scene, victim, others):
    for node in [victim, *others]:
        node.drain()
        node.start()
        scene.await_cluster()


def kill(scene, victim, _):
    own = scene.followed_at([victim])
    killed_at = now()
    victim.kill()
    # The survivors alone must serve every device.
    scene.await_inboxes(lambda inbox: inbox.wait_s(killed_at) or inbox.sender.done(), "nothing after the kill")
    waits = {inbox.name: inbox.wait_s(killed_at) or float("inf") for inbox in scene.inboxes}
    scene.waits_s = {"all devices": list(waits.values()), "the killed node's devices": [waits[name] for name in own]}
    sleep_until(killed_at + scene.fault_s)
    victim.start()


def freeze(scene, victim, _):
    victim.signal(signal.SIGSTOP)
    sleep_until(now() + scene.fault_s)
    victim.signal(signal.SIGCONT)


def partition(scene, victim, others):
    def delete(name):
        answer = victim.request("DELETE", f"/inbox/key/{name}", None, BACKEND)
        scene.note(f"  DELETE of inbox {name}: {answer}")
        if answer.status != 503:
            scene.report(f"{victim.name} was cut off, and answered a DELETE with {answer}")
        return answer

    held = scene.inboxes
    if scene.is_spread:
        groups = victim.map()["groups"]
        held = [inbox for inbox in held if victim.address in groups[group_of(inbox.name, "inbox")]]
    victim.cut(others)
    cut_at = now()
    # The node does not know of the cut yet, so it may leave the outcome open. Later it must refuse for good.
    scene.spare_may_go = b"may still take effect" in delete(SPARE).body
    await_minority(victim)
    delete(scene.dice.choice(held).name)
    sleep_until(cut_at + scene.fault_s)
    victim.cut(others, "del")


def stalled_disk(scene, *_):
    scene.stall(scene.fault_s)


def cut_link(scene, victim, others):
    scene.note(f"  its other end is {others[0].name}")
    victim.cut(others[:1])
    sleep_until(now() + scene.fault_s)
    victim.cut(others[:1], "del")


FAULTS = [rolling_restart, kill, freeze, partition, stalled_disk, cut_link]


def run_faults(scene, seconds):
    """Returns the name of each fault, its start, and the end of the recovery."""
    periods = []
    for index, strike in enumerate(scene.plan):
        scene.prepare(strike)
        sleep_until(scene.sends_from + seconds * (index + 0.1) / len(scene.plan))
        name = strike.fault.__name__.replace("_", " ")
        role = "the leader" if scene.raft.await_stable()[0] is strike.victim else "a follower"
        scene.note(f"{name}: {strike.victim.name}, {role}, with {len(scene.followed_at([strike.victim]))} devices")
        began = now()
        strike.fault(scene, strike.victim, strike.others)
        scene.note("  repaired")
        scene.await_cluster()
        scene.await_delivery()
        periods.append((name, began, now()))
    sleep_until(scene.sends_from + seconds)
    return periods


# The verdict


def count_flaws(scene, where, flaws_of):
    counts, examples = Counter(), defaultdict(list)
    for inbox in scene.inboxes:
        for flaw, numbers in flaws_of(inbox).items():
            counts[flaw] += len(numbers)
            if numbers and len(examples[flaw]) < EXAMPLES_MAX:
                examples[flaw].append(
                    f"  inbox {inbox.name}, {flaw} {numbers[:EXAMPLES_MAX]}: {inbox.story(numbers[0], scene.zero)}"
                )
    summary = f"{where}: " + ", ".join(f"{count} {flaw}" for flaw, count in counts.items())
    print(summary, *chain(*examples.values()), sep="\n", flush=True)
    if examples:
        scene.failures.append(summary)


def check_devices(scene):
    def flaws_of(inbox):
        return {**inbox.flaws(got.number for got in inbox.got), "under another offset": inbox.moved()}

    print(f"{sum(len(inbox.sent) for inbox in scene.inboxes)} appends acknowledged in {now() - scene.sends_from:.0f} s")
    count_flaws(scene, "at the devices", flaws_of)


def check_logs(scene):
    def log_flaws(node, inbox):
        def flaws():
            numbers, is_whole = read_log(node, inbox.name)
            return is_whole and inbox.flaws(numbers)

        return eventually(flaws, f"{node.name} lacks the end of inbox {inbox.name}")

    found = parallel_map(lambda node: {inbox: log_flaws(node, inbox) for inbox in scene.inboxes}, scene.nodes)
    for node, flaws in zip(scene.nodes, found):
        count_flaws(scene, f"on {node.name}", flaws.get)
    spares = {
        tuple(eventually(lambda: read_log(node, SPARE), f"{node.name} does not answer")[0]) for node in scene.nodes
    }
    if spares != {(0,)} and not (scene.spare_may_go and spares == {()}):
        scene.report(f"after the DELETE on the cut-off node, the nodes have {spares} in inbox {SPARE}")


def check_waits(scene, periods):
    for name, *period in periods:
        delays = [delay for inbox in scene.inboxes for delay in inbox.delays_s(*period)] or [0]
        print(f"{name}: from an append to its device, median {median(delays):.2f} s, at most {max(delays):.2f} s")
    for who, waits in scene.waits_s.items():
        if waits:
            print(
                f"after the kill, the wait of {who} ({len(waits)}): median {median(waits):.2f} s, at most {max(waits):.2f} s"
            )
    if MEASURING and median(scene.waits_s["all devices"]) > MEDIAN_WAIT_S_MAX:
        scene.report(f"after the kill, the median device waited for more than {MEDIAN_WAIT_S_MAX} s")


@pytest.fixture(
    params=[
        # Fewer devices, short faults, and no rest between them.
        pytest.param("brief", marks=pytest.mark.early),
        pytest.param("full", marks=[pytest.mark.soak, pytest.mark.measure]),
        # Five nodes, of which three hold each inbox.
        pytest.param("spread", marks=pytest.mark.soak),
    ]
)
def scene(request, home):
    # A thread stays in the network in which it began.
    with private_network(), application_thread() as spawn:
        need(has_network(), "network namespaces")
        with Scene(home, request.param, spawn) as scene:
            yield scene


def test_each_device_gets_each_notification_once_and_in_order(scene, pytestconfig):
    seconds = 0 if scene.is_brief else pytestconfig.getoption("seconds") or SENDING_S
    scene.start_cluster()
    scene.start_application()
    try:
        periods = run_faults(scene, seconds)
        scene.stop_sending()
        scene.await_delivery()
        scene.close_logs()
    except Exception:
        scene.note("the run ends early, so entries that are still on their way count as lost")
        raise
    finally:
        check_devices(scene)
    check_logs(scene)
    check_waits(scene, periods)
    if scene.failures:
        raise AssertionError(f"{len(scene.failures)} checks failed. The first: {scene.failures[0]}")
