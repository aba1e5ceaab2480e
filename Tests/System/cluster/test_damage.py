"""A replaced node, a damaged file or a full disk loses no acknowledged write, and the status hides none of them.

The tests with the marker `all` wait for NATS' timers, or watch for a while. FORMER_BINARY names a build to upgrade from.
"""

import itertools
import os
import shutil
import signal
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest

from cluster.probes import audit, await_minority, done, refused
from harness import MEASURING, until
from harness.file_damage import Backup, cut, files_of, flip, used_bytes
from harness.machine import engine, need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, await_replication, eventually, log_in, parallel_map
from harness.network import has_network
from harness.node import Node, binary, freeze
from harness.pauses import Writers
from harness.producers import read_entries
from harness.raft import RaftGroup
from harness.strong import EVENTUAL

pytestmark = pytest.mark.usefixtures("network")

#: Appends resume so soon after full disks have space again.
RESUME_S = 15
#: Longer than a node waits before it sweeps the pages that no log uses, or gives a request up.
WATCH_S = 15
#: A member notes about once a second how far its journal has come.
JOURNAL_AGE_S = 4
#: More entries than the head of a log holds.
LONG_LOG = [f"{number:0200}" for number in range(300)]


class Cluster(ExitStack):
    """Members with the strong table `safe`. The table `inbox` has logs, so it is ordered."""

    #: A number gives a member its address, and all tests share one network. 100 is the test's own.
    numbers = filter(lambda number: number != 100, itertools.count(1))
    serials = itertools.count(1)

    def __init__(self, home, program=None, disk_kind=None):
        super().__init__()
        self.home, self.disk_kind = home, disk_kind
        self.command = [program or binary(), "--engine", engine(), "--test-routes"]
        self.nodes = []
        #: Each is the key of an acknowledged record in `safe`, and an acknowledged entry of the log `inbox/all`.
        self.written = []

    def add(self):
        node = Member(next(self.numbers), self.command, self.home, has_network(), self.disk_kind, shards=1)
        if self.disk_kind:
            self.callback(need(node.disk, "the right to mount a disk").unmount)
        self.callback(node.kill)
        node.start(self.nodes[0] if self.nodes else None).wait_ready()
        self.nodes.append(node)
        return node

    def start(self, count=3):
        first = self.add()
        self.admin = log_in(first, "admin", ADMIN)
        first.expect(200, "PUT", "/safe", {"consistency": "strong"}, self.admin)
        for _ in range(count - 1):
            self.add()
        self.await_stable()
        self.write(first, 5)
        self.await_written()

    def await_stable(self):
        parallel_map(Member.wait_ready, self.nodes)
        await_replication(self.nodes)
        for node in self.nodes:
            self.append(node, "inbox/probe", 0)

    def try_append(self, node, topic="inbox/probe", value=0, key=None):
        headers = [f"Idempotency-Key: {key}"] if key else []
        return node.request("POST", "/" + topic.replace("/", "/append/"), {"value": value}, self.admin, headers).status

    def append(self, node, topic, value):
        """Retries as a backend does."""
        key = f"retry{next(self.serials)}"
        eventually(lambda: self.try_append(node, topic, value, key) == 201, f"{node.name} takes no append")

    def try_put(self, node, topic, value):
        return node.request("PUT", "/" + topic.replace("/", "/key/"), {"value": value}, self.admin).status

    def put(self, node, topic, value):
        eventually(lambda: self.try_put(node, topic, value) == 201, f"{node.name} takes no write to {topic}")

    def delete(self, node, topic):
        eventually(
            lambda: node.request("DELETE", "/" + topic.replace("/", "/key/"), None, self.admin).status in (200, 404),
            f"{node.name} does not delete {topic}",
        )

    def write(self, node, count):
        for _ in range(count):
            name = f"written{next(self.serials)}"
            self.append(node, "inbox/all", name)
            self.put(node, f"safe/{name}", 1)
            self.written.append(name)

    def value(self, node, topic):
        """This node's own copy, or None."""
        answer = node.request("GET", "/" + topic.replace("/", "/key/"), None, self.admin, EVENTUAL)
        return answer.json["value"] if answer.status == 200 else None

    def entries(self, node, topic):
        return read_entries(node, topic, self.admin)

    def await_entries(self, topic, expected, nodes=None):
        for node in nodes or self.nodes:
            eventually(
                lambda: self.entries(node, topic) == expected, f"{topic} on {node.name} is not {expected!r:.200}"
            )

    def await_written(self, nodes=None):
        for node in nodes or self.nodes:
            eventually(
                lambda: all(self.value(node, f"safe/{name}") for name in self.written),
                f"{node.name} lacks acknowledged strong writes",
            )
        self.await_entries("inbox/all", self.written, nodes)

    def has_all_members(self, node):
        return sorted(node.request("GET", "/membership").json) == sorted(one.address for one in self.nodes)

    def await_members(self):
        for node in self.nodes:
            eventually(lambda: self.has_all_members(node), f"{node.name} lists other members")

    def await_whole(self):
        """Every member takes writes, has all that were acknowledged, and says that it is well."""
        self.await_stable()
        self.await_members()
        for node in self.nodes:
            self.write(node, 1)
        self.await_written()
        for node in self.nodes:
            eventually(lambda: is_whole(node), f"{node.name} does not get well")

    def lose(self, *lost):
        """These members die for good."""
        for node in lost:
            node.kill()
            self.nodes.remove(node)
        for node in self.nodes:
            eventually(lambda: node.alive_count() == len(self.nodes), f"{node.name} still hears a dead node")

    def forget(self, node, *force):
        done(self.nodes[0], "CLUSTER", "FORGET", node.name, *force)
        self.await_members()


@contextmanager
def cluster_of(count, home, **more):
    with Cluster(home, **more) as cluster:
        cluster.start(count)
        yield cluster


def three_nodes(home):
    return cluster_of(3, home)


@pytest.fixture(scope="class")
def cluster(tmp_path_factory):
    """Three nodes for the tests of a class. Each test leaves them whole."""
    with three_nodes(str(tmp_path_factory.mktemp("damage"))) as cluster:
        yield cluster


def watch(is_well, what, seconds=WATCH_S):
    """Fails unless this stays true. A busy machine can only make it miss a defect."""
    is_over = threading.Event()
    timer = threading.Timer(seconds, is_over.set)
    timer.daemon = True
    timer.start()
    while not is_over.wait(0.1):
        if not is_well():
            raise AssertionError(what)


def repeat(work, seconds=WATCH_S):
    def goes_on():
        work()
        return True

    watch(goes_on, "", seconds)


def problems(node):
    return {problem["name"]: problem["message"] for problem in node.request("GET", "/metrics").json["problems"]}


def is_whole(node):
    """A refusal or a slow turn stays in the list for a minute."""
    return problems(node).keys() <= {"no_majority", "slow_turn"} and "copies   complete" in node.status()


def await_problem(node, name):
    return eventually(lambda: problems(node).get(name), f"{node.name} does not list {name}")


def cut_links(node, others):
    need(has_network(), "network namespaces")
    node.cut(others)


# Two members


@contextmanager
def apart(one, two):
    cut_links(one, [two])
    eventually(lambda: one.alive_count() == two.alive_count() == 1, "the two still hear each other")
    yield
    one.cut([two], "del")


def test_two_members_that_were_three_refuse_appends_while_their_link_is_cut(home):
    with three_nodes(home) as cluster:
        one, two, three = cluster.nodes
        cluster.lose(three)
        cluster.forget(three)
        for _ in "before a restart", "after it":
            cluster.await_stable()
            cluster.write(one, 1)
            cluster.await_written()
            with apart(one, two):
                assert [cluster.try_append(node, "inbox/all") for node in cluster.nodes] == [503, 503]
                parallel_map(Member.kill, cluster.nodes)
            parallel_map(Member.start, cluster.nodes)
        cluster.await_stable()
        for node in cluster.nodes:
            await_problem(node, "two_nodes")
        cluster.add()
        cluster.await_whole()


def check_is_an_ordinary_pair(cluster):
    """Its logs need both members, and it does not ask for a third."""
    cluster.await_whole()
    with apart(*cluster.nodes):
        for node in cluster.nodes:
            assert cluster.try_append(node, "inbox/all") == 503
            cluster.put(node, f"notes/{node.name}", 1)
            assert "two_nodes" not in problems(node)
    cluster.await_whole()


@pytest.mark.all
def test_a_cluster_that_shrinks_to_one_node_and_grows_to_two_is_an_ordinary_pair(home):
    with three_nodes(home) as cluster:
        one, two, three = cluster.nodes
        cluster.lose(three)
        cluster.forget(three)
        await_problem(one, "two_nodes")
        cluster.lose(two)
        since = len(one.log())
        done(one, "CLUSTER", "FORGET", two.name, "FORCE")
        eventually(
            lambda: "single node" in one.log()[since:] and "All is well." in one.status(),
            "the last member does not go on alone",
        )
        cluster.add()
        check_is_an_ordinary_pair(cluster)


@pytest.mark.all
def test_two_members_that_forget_a_majority_with_force_are_an_ordinary_pair(home):
    with cluster_of(4, home) as cluster:
        lost = cluster.nodes[2:]
        cluster.lose(*lost)
        cluster.forget(lost[0], "FORCE")
        check_is_an_ordinary_pair(cluster)


@pytest.mark.all
def test_force_beside_a_majority_also_leaves_an_ordinary_pair(home):
    with three_nodes(home) as cluster:
        three = cluster.nodes[2]
        cluster.lose(three)
        cluster.forget(three, "FORCE")
        check_is_an_ordinary_pair(cluster)


# NATS loses the tail of the strong log


def copy_engine(node):
    freeze(node.engine_pid())
    try:
        return Backup(node.directory + "/engine", node.directory + ".engine")
    finally:
        node.signal_engine(signal.SIGCONT)


def flip_raft_log(node):
    # NATS survives a single flip in most places.
    for fraction in 0.4, 0.5, 0.6:
        flip(files_of(node.directory, "raft-log")[0], fraction)


def cut_stream(node):
    """Stop the node cleanly first. After a kill, NATS would fill the stream again from its Raft log."""
    block = files_of(node.directory, "stream")[0]
    cut(block, 0.5)
    return block


def cut_stream_and_index(node):
    """With its index, NATS would keep the last sequence, and call the lost messages deleted."""
    os.remove(os.path.dirname(cut_stream(node)) + "/index.db")


def delete_engine(node):
    shutil.rmtree(node.directory + "/engine")


class LostTail:
    """Two members acknowledge writes that the third one misses. Then NATS loses them on one of the two.

    Without `damage`, an older copy replaces that member's folder `engine`. `missed` makes more writes that are lost.
    """

    def __init__(self, cluster, damage=None, stop=Member.kill, missed=None):
        self.cluster = cluster
        self.intact, self.damaged, self.lagging = cluster.nodes
        self.pair = [self.damaged, self.lagging]
        RaftGroup(cluster.nodes).make_leader(self.intact)
        cut_links(self.lagging, [self.intact, self.damaged])
        # With a longer log than the lagging member, the damaged one wins their election.
        cluster.write(self.intact, 2)
        older = copy_engine(self.damaged)
        if missed:
            missed(self.intact)
        cluster.write(self.intact, 40)
        cluster.await_written([self.damaged])
        cluster.write(self.damaged, 1)
        stop(self.damaged)
        if damage:
            damage(self.damaged)
        else:
            older.restore()

    def meet(self, kills_intact):
        """The damaged member and the lagging one form a majority."""
        self.intact.cut([self.damaged])
        if kills_intact:
            self.intact.kill()
        self.lagging.cut([self.damaged], "del")
        self.damaged.start()
        eventually(lambda: self.damaged.alive_count() == self.lagging.alive_count() == 2, "the two do not meet")

    def check_read(self, node):
        status = node.request("GET", f"/safe/key/{self.cluster.written[-1]}", None, self.cluster.admin).status
        if status not in (200, 503):
            raise AssertionError(f"{node.name} answers {status} to a strong read of an acknowledged write")

    def check_refusals(self, node):
        requests = [
            lambda: self.check_read(node),
            lambda: self.cluster.try_put(node, "safe/late", 1),
            lambda: self.cluster.try_append(node, "inbox/late"),
        ]
        assert (node.name, parallel_map(lambda request: request(), requests)[1:]) == (node.name, [503, 503])

    def await_refusals(self):
        def names_the_damage(node):
            self.check_refusals(node)
            return "engine/streams" in problems(node).get("nats_damaged", "")

        def await_refusal(node):
            eventually(lambda: names_the_damage(node), f"{node.name} does not list nats_damaged with engine/streams")
            eventually(lambda: node.request("GET", "/ready").status == 503, f"{node.name} stays ready")
            self.check_refusals(node)

        parallel_map(await_refusal, self.pair)

    def bring_back_intact(self):
        self.intact.cut(self.pair, "del")
        if not self.intact.is_running:
            self.intact.start()

    def await_recovery(self):
        nodes = self.cluster.nodes
        # If the two could elect no leader, NATS heals by itself beside the third.
        self.cluster.await_whole()
        assert [node.name for node in nodes if "status=removed" in node.log()] == []


def check_recovers(home, damage=None, stop=Member.kill, kills_intact=False):
    with three_nodes(home) as cluster:
        tail = LostTail(cluster, damage, stop)
        tail.meet(kills_intact)
        tail.await_refusals()
        tail.bring_back_intact()
        tail.await_recovery()


def test_an_older_copy_of_nats_files_stops_strong_requests_until_all_members_answer(home):
    check_recovers(home)


@pytest.mark.all
def test_a_cut_stream_block_stops_strong_requests_until_all_members_answer(home):
    check_recovers(home, cut_stream_and_index, stop=Member.drain, kills_intact=True)


@pytest.mark.all
def test_a_lagging_member_does_not_skip_the_messages_that_a_cut_stream_block_lacks(home):
    with three_nodes(home) as cluster:
        tail = LostTail(cluster, cut_stream, stop=Member.drain)
        tail.meet(kills_intact=True)
        repeat(lambda: parallel_map(tail.check_read, tail.pair))
        tail.bring_back_intact()
        cluster.await_whole()


@pytest.mark.all
def test_deleted_nats_files_stop_strong_requests_until_all_members_answer(home):
    check_recovers(home, delete_engine)


@pytest.mark.all
def test_a_flipped_raft_log_stops_strong_requests_until_all_members_answer(home):
    check_recovers(home, flip_raft_log)


@pytest.mark.all
def test_a_member_that_is_killed_during_the_recovery_is_not_removed(home):
    with three_nodes(home) as cluster:
        tail = LostTail(cluster)
        tail.meet(kills_intact=False)
        tail.await_refusals()
        tail.bring_back_intact()
        victim = tail.damaged
        until(lambda: "recovery begins" in victim.log(), "the recovery does not begin", seconds=LONG_TIMEOUT_S)
        victim.kill()
        watch(
            lambda: cluster.has_all_members(tail.intact) and cluster.has_all_members(tail.lagging),
            "a member is removed",
        )
        victim.start()
        tail.await_recovery()


@pytest.mark.all
def test_a_recovery_keeps_logs_that_a_lagging_member_overwrites_and_revives_no_deleted_one(home):
    with three_nodes(home) as cluster:
        # The table `fresh` becomes ordered in the tail that NATS loses.
        logs = {"fresh/put": LONG_LOG, "fresh/deleted": [1, 2, 3]}
        cluster.put(cluster.nodes[0], "fresh/deleted", "plain")
        cluster.append(cluster.nodes[0], "inbox/erased", 1)
        cluster.await_entries("inbox/erased", [1])
        eventually(
            lambda: cluster.value(cluster.nodes[2], "fresh/deleted") == "plain", "the plain value does not arrive"
        )

        def missed(node):
            cluster.delete(node, "inbox/erased")
            cluster.delete(node, "fresh/deleted")
            for topic, entries in logs.items():
                for entry in entries:
                    cluster.append(node, topic, entry)

        tail = LostTail(cluster, missed=missed)
        cluster.put(tail.lagging, "fresh/put", "late")
        cluster.delete(tail.lagging, "fresh/deleted")
        tail.meet(kills_intact=False)
        tail.await_refusals()
        assert cluster.try_put(tail.lagging, "inbox/all", "late") == 503
        tail.bring_back_intact()
        tail.await_recovery()
        check_logs_go_on(cluster, logs)
        for node in cluster.nodes:
            assert cluster.entries(node, "inbox/erased") is None
            assert node.expect(200, "GET", "/fresh", None, cluster.admin).json["consistency"] == "ordered"


@pytest.mark.all
def test_only_force_forgets_the_member_that_a_recovery_waits_for(home):
    with three_nodes(home) as cluster:
        # After a kill, the last write might be in no journal but that of the member that never returns.
        tail = LostTail(cluster, stop=Member.drain)
        tail.meet(kills_intact=True)
        tail.await_refusals()
        cluster.lose(tail.intact)
        for node in cluster.nodes:
            if "FORCE" not in (error := refused(node, "CLUSTER", "FORGET", tail.intact.name)):
                raise AssertionError(f"FORGET was refused with: {error}")
        cluster.forget(tail.intact, "FORCE")
        cluster.await_stable()
        for node in cluster.nodes:
            cluster.write(node, 1)
            eventually(lambda: "nats_damaged" not in problems(node), f"{node.name} still lists nats_damaged")
        cluster.await_written()


# A NATS that stores nothing


@pytest.mark.all
def test_nats_gets_new_files_if_they_are_deleted_while_it_runs(home):
    with three_nodes(home) as cluster:
        one, two, three = cluster.nodes
        delete_engine(two)
        eventually(lambda: "its files were deleted" in two.log(), "the node does not notice")
        cluster.await_whole()
        three.kill()
        cluster.write(one, 1)
        cluster.await_written([one, two])


def has_left(group, node):
    """Whether this member's NATS does not run the strong log."""
    with suppress(OSError):
        return not group.state(node)
    return True


@contextmanager
def full_disks(cluster, group, nodes):
    """Their NATS servers have given up when the body begins."""

    def append(node, _):
        # It needs new pages of the disk.
        return cluster.try_append(node, "inbox/filler?keep=1", "x" * 10_000) == 201

    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node.full_disk())
        writers = Writers(cluster.nodes[:1], append).__enter__()
        try:
            eventually(lambda: all(has_left(group, node) for node in nodes), "NATS does not notice the full disk")
        finally:
            # To join the thread would keep the disks full until its last append is given up.
            writers.is_running = False
        yield


@contextmanager
def three_nodes_with_small_disks(home):
    """The first one leads the strong log."""
    with cluster_of(3, home, disk_kind="tmpfs") as cluster:
        group = RaftGroup(cluster.nodes)
        group.make_leader(cluster.nodes[0])
        yield cluster, group


def check_nobody_is_well(nodes, stalled):
    def sounds_well(node):
        status = node.status()
        return "All is well." in status or "copies   complete" in status

    def is_hidden():
        return any(map(sounds_well, nodes))

    await_problem(stalled, "nats_stalled")
    eventually(lambda: not is_hidden(), "a status hides that a NATS stores nothing")
    watch(lambda: not is_hidden() or "nats_stalled" not in problems(stalled), "a status gets well too soon", seconds=2)


def check_can_lose(cluster, node):
    """The guide lets a node stop when the status is well."""
    cluster.await_whole()
    for member in cluster.nodes:
        eventually(lambda: "copies   complete" in member.status(), f"{member.name} lacks copies")
    cluster.lose(node)
    cluster.write(cluster.nodes[0], 1)
    cluster.await_written()


@pytest.mark.gate
@pytest.mark.measure
def test_appends_resume_after_two_disks_were_full_one_after_the_other(home):
    with three_nodes_with_small_disks(home) as (cluster, group):
        for node in cluster.nodes[1:]:
            with full_disks(cluster, group, [node]):
                pass
        with Writers(cluster.nodes, lambda node, _: cluster.try_append(node) == 201) as writers:
            writers.await_more(1)
        if MEASURING and writers.longest_pause_s() > RESUME_S:
            raise AssertionError(f"appends resumed after {writers.longest_pause_s():.1f} s")
        cluster.await_whole()


@pytest.mark.all
def test_no_status_is_well_while_a_full_disk_stalls_one_nats(home):
    with three_nodes_with_small_disks(home) as (cluster, group):
        _, full, other = cluster.nodes
        with full_disks(cluster, group, [full]):
            check_nobody_is_well(cluster.nodes, full)
        check_can_lose(cluster, other)


@pytest.mark.all
def test_no_status_is_well_without_a_majority_of_nats_servers(home):
    with three_nodes_with_small_disks(home) as (cluster, group):
        remaining, *full = cluster.nodes
        with full_disks(cluster, group, full):
            check_nobody_is_well(cluster.nodes, remaining)
        check_can_lose(cluster, remaining)


@pytest.mark.all
def test_no_status_is_well_while_flipped_raft_snapshots_stall_one_nats(home):
    with three_nodes(home) as cluster:
        _, damaged, other = cluster.nodes
        damaged.drain()
        snapshots = [path for path in files_of(damaged.directory, "raft-snapshot") if "/S-" in path]
        assert snapshots
        for path in snapshots:
            flip(path, 0.5)
        check_nobody_is_well(cluster.nodes, damaged.start())
        check_can_lose(cluster, other)


# The node's own files


def flip_record(node, key):
    """A flip in the padding between the journal's writes would do no harm."""
    path = files_of(node.directory, "journal")[0]
    with open(path, "rb") as file:
        offset = file.read().index(key.encode()) + 1
    flip(path, offset / used_bytes(path))


def check_directory(directory):
    """What `needletail check` says of a directory that it must find damaged."""
    result = subprocess.run(
        [binary(), "check", directory],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LONG_TIMEOUT_S,
    )
    if result.returncode != 1:
        raise AssertionError(f"check ended with {result.returncode}, and said: {result.stdout}")
    return result.stdout


def check_advises_replacement(text):
    if "empty --dir" not in text or "backup" in text or "--repair" in text:
        raise AssertionError(f"a member gets this advice: {text}")


@contextmanager
def needs_replacement(cluster, file=""):
    """The body stops the last member and damages it. `check` then names this file."""
    node = cluster.nodes[-1]
    cluster.write(node, 20)
    try:
        yield node
        report = check_directory(node.directory)
        if file not in report.replace(node.directory, ""):
            raise AssertionError(f"check does not name the file: {report}")
        check_advises_replacement(report)
        node.start().expect_exit("empty --dir")
        check_advises_replacement(node.log().splitlines()[-1])
    finally:
        # The next test needs three members too.
        node.wipe()
        node.start(cluster.nodes[0])
        cluster.await_whole()


class TestOwnFiles:
    def test_a_member_with_a_flipped_bit_in_the_file_cluster_asks_to_be_replaced(self, cluster):
        with needs_replacement(cluster, "cluster") as node:
            node.drain()
            flip(node.directory + "/cluster", 0.5)

    def test_a_member_with_a_flipped_bit_in_its_journal_asks_to_be_replaced(self, cluster):
        with needs_replacement(cluster, "journal") as node:
            # Damage to what was not synced yet counts as a torn write.
            node.drain()
            node.start(None, "--fsync", "always").wait_ready()
            for key in range(50):
                cluster.put(node, f"notes/note{key}", 1)
            node.kill()
            flip_record(node, "note10")

    @pytest.mark.all
    def test_a_member_with_a_flipped_bit_in_its_snapshot_asks_to_be_replaced(self, cluster):
        with needs_replacement(cluster, "storage.db") as node:
            # It takes a snapshot before it ends.
            node.drain()
            flip(node.directory + "/storage.db", 0.5)

    @pytest.mark.all
    def test_a_member_without_its_journal_asks_to_be_replaced(self, cluster):
        with needs_replacement(cluster, "journal") as node:
            node.kill()
            for path in files_of(node.directory, "journal"):
                os.remove(path)

    @pytest.mark.all
    def test_a_member_with_an_older_copy_of_its_journal_asks_to_be_replaced(self, cluster):
        with needs_replacement(cluster) as node:
            older = Backup(files_of(node.directory, "journal")[0], node.directory + ".journal")
            cluster.write(node, 20)
            repeat(lambda: cluster.try_append(node), seconds=JOURNAL_AGE_S)
            await_replication(cluster.nodes)
            node.kill()
            older.restore()

    def test_damage_to_the_file_strong_position_loses_nothing(self, cluster):
        node = cluster.nodes[-1]
        for damage in lambda path: flip(path, 0.5), lambda path: cut(path, 0.5), os.remove:
            cluster.write(node, 3)
            (path,) = eventually(lambda: files_of(node.directory, "position"), "there is no file strong-position")
            node.kill()
            damage(path)
            cluster.write(cluster.nodes[0], 3)
            node.start().wait_ready()
            cluster.await_written()
        cluster.await_whole()


def test_a_single_node_with_a_damaged_journal_is_told_to_restore_or_repair(home):
    with Node(binary(), home + "/data", "--fsync", "always", shards=1).wait_ready() as node:
        token = node.request("POST", "/auth/ada", {"secret": "a secret"}).json["token"]
        for key in range(50):
            assert node.request("PUT", f"/notes/key/note{key}", {"value": 1}, token).status == 201
        node.kill()
        flip_record(node, "note10")
        report = check_directory(node.directory)
        node.start()
        assert node.process.wait(LONG_TIMEOUT_S) == 1
        for text in report, node.log().splitlines()[-1]:
            if "backup" not in text or "--repair" not in text or "empty --dir" in text:
                raise AssertionError(f"a single node gets this advice: {text}")


# Eventual writes and agreed logs


def overwrite_logs_on_a_cut_off_node(cluster):
    """The node misses that the table becomes ordered. Returns the entries of each log, once all members have them."""
    one, two, alone = cluster.nodes
    replaced = {"fresh/short-put": [1, 2, 3], "fresh/long-put": LONG_LOG}
    deleted = {"fresh/short-delete": [1, 2, 3], "fresh/long-delete": LONG_LOG}
    logs = replaced | deleted
    for topic in deleted:
        cluster.put(one, topic, "plain")
        eventually(lambda: cluster.value(alone, topic) == "plain", "the plain value does not arrive")
    cut_links(alone, [one, two])
    await_minority(alone)

    def fill(topic):
        cluster.delete(one, topic)
        for entry in logs[topic]:
            cluster.append(one, topic, entry)

    parallel_map(fill, logs)
    for topic in replaced:
        cluster.put(alone, topic, "plain")
    for topic in deleted:
        cluster.delete(alone, topic)
    alone.cut([one, two], "del")
    cluster.await_stable()
    for topic, entries in logs.items():
        cluster.await_entries(topic, entries)
    return logs


def check_logs_go_on(cluster, logs):
    for topic, entries in logs.items():
        for node in cluster.nodes:
            cluster.append(node, topic, node.name)
        cluster.await_entries(topic, entries + [node.name for node in cluster.nodes])


@pytest.mark.all
def test_a_log_that_a_cut_off_node_has_overwritten_keeps_its_pages(home):
    with three_nodes(home) as cluster:
        logs = overwrite_logs_on_a_cut_off_node(cluster)
        watch(
            lambda: all(
                cluster.entries(node, topic) == entries for node in cluster.nodes for topic, entries in logs.items()
            ),
            "a log has lost entries",
        )
        check_logs_go_on(cluster, logs)


# A member that was down, and the audit


def check_audit_keeps_the_last_copy(cluster, has_it):
    """The route that drops a record knows only the table `audited`."""

    def is_mended():
        audit(holder)
        if not has_it(holder):
            raise AssertionError("the audit has deleted the only copy")
        return all(map(has_it, others))

    holder, *others = cluster.nodes
    for node in cluster.nodes:
        eventually(lambda: has_it(node), "the write does not arrive")
    for node in others:
        node.expect(200, "GET", "/_test/damage?n=1&drop=1")
        eventually(lambda: not has_it(node), "the record is not dropped")
    # An audit compares only what all members have confirmed, which takes some seconds.
    until(is_mended, "the others do not get the record back", seconds=LONG_TIMEOUT_S, pause=1)
    eventually(
        lambda: any("agreed record kept" in node.log() for node in cluster.nodes),
        "no log says that the record was kept",
    )


class TestOneMemberDiffers:
    def test_a_value_follows_a_deleted_log_also_on_a_node_that_was_down(self, cluster):
        one, _, late = cluster.nodes
        cluster.append(one, "inbox/reused", 1)
        cluster.await_entries("inbox/reused", [1])
        late.drain()
        cluster.delete(one, "inbox/reused")
        cluster.put(one, "inbox/reused", "plain")
        late.start()
        cluster.await_whole()
        for node in cluster.nodes:
            eventually(lambda: cluster.value(node, "inbox/reused") == "plain", f"{node.name} lacks the value")

    def test_the_audit_keeps_an_agreed_log_that_only_one_member_has(self, cluster):
        for entry in 1, 2:
            cluster.append(cluster.nodes[0], "audited/1", entry)
        check_audit_keeps_the_last_copy(cluster, lambda node: cluster.entries(node, "audited/1") == [1, 2])
        check_logs_go_on(cluster, {"audited/1": [1, 2]})


def test_the_audit_keeps_a_strong_record_that_only_one_member_has(home):
    with three_nodes(home) as cluster:
        rules = {"consistency": "strong"}
        eventually(
            lambda: cluster.nodes[0].request("PUT", "/audited", rules, cluster.admin).status == 200,
            "the table does not become strong",
        )
        cluster.put(cluster.nodes[0], "audited/1", "agreed")
        check_audit_keeps_the_last_copy(cluster, lambda node: cluster.value(node, "audited/1") == "agreed")


# An upgrade


@pytest.mark.all
def test_members_start_together_on_the_files_of_a_former_build(home):
    with cluster_of(3, home, program=os.environ.get("FORMER_BINARY")) as cluster:
        cluster.nodes[0].drain()
        # The first member has to fetch these from the log that the former build has written.
        cluster.write(cluster.nodes[1], 20)
        cluster.nodes[1].drain()
        cluster.nodes[2].kill()
        for node in cluster.nodes:
            node.command[0] = binary()
            node.start()
        cluster.await_whole()
        parallel_map(Member.drain, cluster.nodes)
        parallel_map(Member.start, cluster.nodes)
        cluster.await_whole()
