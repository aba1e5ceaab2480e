"""Strong writes go on soon after their leader dies, a living leader is left alone, and a stalled node is not ready.

Each test has three new nodes. Those with the marker `soak` take minutes or need root:

    ./dev pytest Tests/System/cluster/test_failover.py -m soak -k quarter --seconds=60

`bench-scripts/cluster.py failover` measures the pauses.
"""

import itertools
import random
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager
from statistics import median

import pytest

from cluster.histories import Histories
from cluster.probes import await_minority
from harness import MEASURING, SEED
from harness.faults import HANG, Faults
from harness.limits import limited
from harness.machine import engine, need
from harness.members import Member, eventually
from harness.network import has_network
from harness.node import binary, freeze
from harness.pauses import FAULTS, StrongCluster, Writers
from harness.small_disk import StallingDisk
from harness.strong import Strong
from harness.threads import stopped_thread

pytestmark = pytest.mark.usefixtures("network")

#: By itself, an engine campaigns after 4 to 9 s without a leader.
EARLY_ELECTION_S_MAX = 3
LATE_ELECTION_S_MAX = 9
BEHIND_MS = 30_000
#: So many faults strike among vote requests. A slow disk stalls three times as often.
ROUNDS = 8
#: The nodes in a quarter of a processor take writes for this long.
QUARTER_S = 600


class Scene(ExitStack):
    """Three members. A test can change them before `start`."""

    #: A number gives a member its address, and all tests share one network.
    numbers = itertools.count(1)

    def __init__(self, home):
        super().__init__()
        self.home = home
        command = [binary(), "--engine", engine()]
        self.nodes = [Member(next(self.numbers), command, home, has_network(), shards=1) for _ in range(3)]

    def start(self):
        first = self.nodes[0]
        for node in self.nodes:
            self.callback(node.kill)
            node.start(None if node is first else first).wait_ready()
        cluster = StrongCluster(self.nodes)
        cluster.await_stable()
        return cluster

    def enter_or_skip(self, context, what):
        try:
            return self.enter_context(context)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"it needs {what}: {error}")


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def early_elections(nodes):
    """How many these nodes have begun since their last start."""
    return sum(node.metric("cluster_early_elections_total") for node in nodes)


def problems(node):
    return {problem["name"]: problem["message"] for problem in node.request("GET", "/metrics").json["problems"]}


def lag_ms(witness, node):
    return witness.request("GET", "/membership?detail=1").json[node.address]["lag_ms"]


def await_not_ready(node, reason):
    def says_so():
        answer = node.request("GET", "/ready")
        return answer.status == 503 and reason in answer.body.decode()

    eventually(says_so, f"/ready of {node.name} does not say 503 and '{reason}'")


def seconds_of(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def seconds_to_refuse(cluster, node, key):
    began = time.monotonic()
    assert cluster.put(node, key) == 503
    return time.monotonic() - began


def check_at_most(seconds, bound, what):
    if seconds > bound:
        raise AssertionError(f"{what} took {seconds:.2f} s, more than {bound} s")


# A dead leader


@pytest.mark.gate
@pytest.mark.measure
def test_strong_writes_go_on_after_an_early_election(scene):
    cluster = scene.start()

    def logged():
        return sum(node.log().count("info early election term=") for node in scene.nodes)

    before = logged()
    pause_s = median(cluster.fail_over(Member.kill).strong_s for _ in range(7 if MEASURING else 1))
    print(f"strong writes paused for {pause_s:.2f} s")
    if logged() == before:
        raise AssertionError("no early election was logged")
    if not early_elections(scene.nodes):
        raise AssertionError("no early election was counted")
    if MEASURING:
        check_at_most(pause_s, 1.3, "the median failover")


def elect_by_hand(raft, leader, followers):
    old = raft.state(leader)
    term = old["term"] + 1
    freeze(leader.engine_pid())
    votes = raft.request_votes(followers[0], term, old["id"], count=2)
    assert {vote.voter: vote.is_granted for vote in votes} == dict.fromkeys(old["peers"], False)
    for state in map(raft.state, followers):
        assert state["quorum_needed"] == 2
        # From this a node knows that the follower will campaign soon.
        if state["term"] < term or state.get("leader") == old["id"]:
            raise AssertionError(f"a follower keeps its old term or leader: {state}")
    eventually(lambda: raft.has_leader_after(term, followers), "the engines elect no leader")
    leader.signal_engine(signal.SIGCONT)


def test_the_pinned_engine_refuses_the_vote_and_campaigns_early(scene):
    """The vote request is a private message of NATS, so this test guards each upgrade."""
    cluster = scene.start()
    with cluster.writers(scene.nodes) as writers:
        writers.await_more(1)
    # Only the engines go on, so that no node sends a vote request of its own.
    for node in scene.nodes:
        node.freeze()
    # A split vote or a busy machine can spoil a try. An engine that does not campaign early fails all of them.
    for _ in range(5):
        leader, *followers = cluster.raft.await_stable()
        seconds = seconds_of(lambda: elect_by_hand(cluster.raft, leader, followers))
        if seconds <= EARLY_ELECTION_S_MAX:
            break
    check_at_most(seconds, EARLY_ELECTION_S_MAX, "the last of five elections")


@pytest.mark.soak
def test_random_vote_requests_among_kills_and_freezes_lose_nothing(scene, pytestconfig):
    cluster = scene.start()
    histories = Histories(scene.nodes, SEED)
    dice = random.Random(SEED)
    vote_dice = {node: random.Random(dice.random()) for node in scene.nodes}

    def use_table(node, _):
        with closing(Strong(node)) as redis:
            histories.step(node, redis)
        return True

    def request_votes(node, _):
        chance = vote_dice[node]
        time.sleep(chance.choice([0, 0.05, 0.3, 3]))
        state = cluster.raft.state(node)
        term = max(0, state["term"] + chance.choice([-1, 0, 1, 1, 2, 50]))
        candidate = chance.choice(sorted([state["id"], *state["peers"]]))
        return bool(cluster.raft.request_votes(node, term, candidate, count=1))

    for name, fault in itertools.islice(itertools.cycle(FAULTS.items()), pytestconfig.getoption("rounds") or ROUNDS):
        leader, follower, _ = cluster.await_stable()
        victim = dice.choice([leader, leader, follower])
        histories.begin()
        with (
            Writers(scene.nodes, use_table, interval_s=0.02) as clients,
            cluster.writers(scene.nodes, interval_s=0.05) as writers,
        ):
            clients.await_more()
            with Writers(scene.nodes, request_votes) as requests:
                fault(victim)
                time.sleep(dice.choice([0.1, 1, 3, 6]))
                cluster.repair(victim, fault)
                requests.await_more(5)
            clients.await_more()
        cluster.await_stable()
        histories.check()
        cluster.check_nothing_lost(writers)
        print(
            f"{name}, {victim.name}: {len(requests.acknowledged)} vote requests,"
            f" {len(clients.acknowledged) + len(writers.acknowledged)} strong requests",
            flush=True,
        )


# No majority


@pytest.mark.gate
@pytest.mark.measure
def test_a_follower_that_is_cut_off_refuses_at_once_and_begins_no_election(scene):
    need(has_network(), "network namespaces")
    cluster = scene.start()
    leader, follower, alone = cluster.await_stable()
    alone.cut([leader, follower])
    before = early_elections([alone])
    pending_s = seconds_to_refuse(cluster, alone, "pending")
    await_minority(alone)
    write_s = seconds_to_refuse(cluster, alone, "refused")
    read_s = seconds_of(lambda: alone.expect(503, "GET", "/db9/key/refused"))
    # A request that only runs out of time gets 503 too, after 10 s.
    check_at_most(pending_s, 2 if MEASURING else 8, "the refusal of a pending write")
    check_at_most(write_s, 0.1 if MEASURING else 5, "the refusal of a new write")
    check_at_most(read_s, 0.1 if MEASURING else 5, "the refusal of a read")
    with cluster.writers([leader, follower]) as writers:
        writers.await_more()
    assert early_elections([alone]) == before
    alone.cut([leader, follower], "del")
    cluster.await_stable()
    cluster.check_nothing_lost(writers)
    eventually(lambda: alone.request("GET", "/db9/key/refused").status == 404, "a refused write took effect")


def check_no_write_without_the_leader(scene, wipe):
    need(has_network(), "network namespaces")
    cluster = scene.start()
    leader, stale, wiped = cluster.await_stable()
    candidate = cluster.raft.state(leader)["id"]
    # It keeps running: an engine that restarts without a majority may not run the group at all.
    stale.cut([leader, wiped])
    with cluster.writers([leader]) as missed:
        missed.await_more(20)
    leader.kill()
    wiped.kill()
    wipe(wiped)
    # The link to the leader stays cut, because its kernel would still deliver the missed writes.
    stale.cut([wiped], "del")
    wiped.start(stale)
    with cluster.writers([stale, wiped], interval_s=0.1) as writers:
        for _ in range(3):
            term = eventually(lambda: cluster.raft.state(stale), "the stale engine does not answer")["term"]
            cluster.raft.request_votes(stale, term + 1, candidate, count=1)
            time.sleep(LATE_ELECTION_S_MAX)
            assert writers.acknowledged == set()
        stale.cut([leader], "del")
        leader.start()
        writers.await_more()
    cluster.await_stable()
    cluster.check_nothing_lost(missed)
    cluster.check_nothing_lost(writers)


@pytest.mark.soak
def test_a_stale_and_a_wiped_follower_take_no_write_until_the_leader_returns(scene):
    check_no_write_without_the_leader(scene, Member.wipe)


@pytest.mark.soak
def test_a_stale_and_a_wiped_engine_take_no_write_until_the_leader_returns(scene):
    check_no_write_without_the_leader(scene, lambda node: shutil.rmtree(node.directory + "/engine/streams"))


# A slow leader


@contextmanager
def writes_without_election(cluster, interval_s):
    def counts():
        return {"term": cluster.raft.term(), "early elections": early_elections(cluster.nodes)}

    cluster.await_stable()
    before = counts()
    with cluster.writers(cluster.nodes, interval_s=interval_s) as writers:
        yield writers
        writers.await_more()
    print(f"{len(writers.acknowledged)} writes, and the longest pause took {writers.longest_pause_s():.2f} s")
    assert counts() == before
    cluster.check_nothing_lost(writers)


@pytest.mark.soak
def test_a_leader_with_some_syncs_of_400_ms_keeps_its_term(scene, pytestconfig):
    slow = scene.nodes[0]
    disk = scene.enter_or_skip(StallingDisk(scene.home), "root and loop devices")
    slow.directory = disk.path + "/data"
    cluster = scene.start()
    cluster.raft.make_leader(slow)
    with writes_without_election(cluster, interval_s=0.02) as writers:
        for _ in range(3 * (pytestconfig.getoption("rounds") or ROUNDS)):
            writers.await_more()
            disk.stall(0.4)
    if writers.longest_pause_s() < 0.3:
        raise AssertionError("the stalls did not reach the leader's engine")


@pytest.mark.soak
def test_a_leader_that_is_silent_for_a_moment_after_a_large_value_keeps_its_term(scene):
    cluster = scene.start()
    leader, *followers = cluster.await_stable()
    leader.redis("SET", "large", "x" * 8_000_000)
    for node in followers:
        eventually(lambda: node.redis("EXISTS", "large"), "the value does not arrive")
    with writes_without_election(cluster, interval_s=0.02):
        # A busy machine does this to an engine that passes such values on.
        leader.signal_engine(signal.SIGSTOP)
        time.sleep(0.6)
        leader.signal_engine(signal.SIGCONT)


@pytest.mark.soak
def test_light_writes_in_a_quarter_of_a_processor_cause_no_election(scene, pytestconfig):
    for node in scene.nodes:
        launcher, _ = scene.enter_or_skip(limited(node.name, 0.25), "control groups")
        node.command = [*launcher, *node.command]
    with writes_without_election(scene.start(), interval_s=0.1):
        time.sleep(pytestconfig.getoption("seconds") or QUARTER_S)


# A stalled node


@contextmanager
def hanging_sync(scene, call):
    """This call hangs on the first node, while the second takes eventual writes. Afterwards the first must recover."""
    stalled, healthy, _ = scene.nodes
    faults = Faults(scene.home)
    stalled.environment = faults.environment
    cluster = scene.start()
    # A node has no lag until the others have learned of its first sync.
    eventually(lambda: lag_ms(healthy, stalled), "the node reports no sync")
    with Writers([healthy], lambda node, key: node.redis("SET", key, 1), interval_s=0.1):
        faults.arm(call, HANG)
        eventually(lambda: faults.hits(call), "the node does not sync")
        yield scene.nodes
        faults.disarm(call)
    cluster.await_stable()
    eventually(lambda: "sync_stalled" not in problems(stalled), "the problem stays")


def check_not_ready_but_alive(stalled, *others):
    await_not_ready(stalled, "disk")
    eventually(lambda: "sync_stalled" in problems(stalled), "the stall is no problem")
    # The sync has hung for longer than --ttl by now, so only new heartbeats keep the node alive.
    for node in others:
        eventually(lambda: node.alive_count() == 3 and "node_dead" not in problems(node), "the heartbeats have stopped")
        node.wait_ready()
    stalled.expect(503, "GET", "/ready")


def test_a_node_whose_journal_does_not_sync_is_alive_but_not_ready(scene):
    with hanging_sync(scene, "sync") as nodes:
        check_not_ready_but_alive(*nodes)


def test_a_node_whose_cluster_file_does_not_sync_is_alive_but_not_ready(scene):
    with hanging_sync(scene, "cluster_sync") as nodes:
        check_not_ready_but_alive(*nodes)


@pytest.mark.soak
def test_a_stalled_node_without_a_majority_refuses_at_once_and_bounds_its_outbox(scene):
    stalled, *others = scene.nodes
    faults = Faults(scene.home)
    stalled.environment = faults.environment
    cluster = scene.start()
    faults.arm("cluster_sync", HANG)
    await_not_ready(stalled, "disk")
    # The records of a member's new epoch wait for the cluster file.
    cluster.repair(others[0], Member.kill)
    others[0].wait_ready()
    for node in others:
        node.kill()
    check_at_most(seconds_to_refuse(cluster, stalled, "refused"), 8, "the refusal")
    stalled.peak_mib()
    with closing(stalled.connect()) as redis:
        for number in range(100_000):
            redis("SET", f"key{number % 50}", f"{number:03000}")
    if (peak_mib := stalled.peak_mib()) > 200:
        raise AssertionError(f"the node took {peak_mib} MiB")
    faults.disarm("cluster_sync")
    for node in others:
        node.start()
    cluster.await_stable()
    last = stalled.redis("GET", "key49")
    assert int(last) == 99_999
    for node in others:
        eventually(lambda: node.redis("GET", "key49") == last, "a write from the stall is not replicated")


@pytest.mark.soak
def test_only_the_stalled_node_is_blamed_as_behind(scene):
    def blamed_by(witness):
        message = problems(witness).get("node_behind", "")
        return [node.name for node in scene.nodes if node.address in message]

    with hanging_sync(scene, "sync") as (stalled, *others):
        for witness, healthy in itertools.permutations(others):
            # A healthy node that the stall holds back would reach the limit a few syncs later.
            eventually(lambda: lag_ms(witness, stalled) > BEHIND_MS + 5000, "the stalled node does not lag")
            assert eventually(lambda: blamed_by(witness), "nobody is behind") == [stalled.name]
            assert lag_ms(witness, healthy) < BEHIND_MS
    eventually(lambda: not any(map(blamed_by, scene.nodes)), "a node stays behind")


def test_a_node_whose_cluster_thread_is_stopped_is_not_ready(scene):
    cluster = scene.start()
    with stopped_thread(scene.nodes[0], "cluster"):
        await_not_ready(scene.nodes[0], "cluster thread")
    cluster.await_stable()
