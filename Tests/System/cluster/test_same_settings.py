"""Nodes with one list in JOIN form one cluster, and any of them gives its backup and its status.

The suite `all` adds the settings of compose.yaml (as root), a restore, a move, and the backups of a spread cluster.
"""

import itertools
import os
import re
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from cluster.spread import spread_databases
from harness import TOP
from harness.machine import engine, need
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, eventually, log_in, parallel_map, run
from harness.network import has_network
from harness.node import binary
from harness.resp import Refusal
from harness.strong import make_strong

pytestmark = pytest.mark.usefixtures("network")

EVENTUAL, STRONG = 0, 9
#: A record of this length travels later than the short ones of its transaction.
LONG_BYTES = 5000


class Scene(ExitStack):
    #: A number gives a member its address, and all tests share one network.
    numbers = itertools.count(1)

    def __init__(self, home):
        super().__init__()
        self.home = home

    def member(self, has_network):
        # On a busy machine a slow node must not count as dead.
        node = Member(
            next(self.numbers), [binary(), "--engine", engine(), "--ttl", "5s"], self.home, has_network, shards=2
        )
        self.callback(node.kill)
        return node

    def listed(self, count=3):
        nodes = [self.member(has_network()) for _ in range(count)]
        for node in nodes:
            node.environment["NEEDLETAIL_JOIN"] = ",".join(one.address for one in nodes)
        return nodes

    def restore(self, source, target):
        """Takes a backup as the nightly timer does, on the source's machine."""
        path = f"{self.home}/{target.name}.backup"
        # On a busy machine a node may be unready for a moment.
        eventually(lambda: command(source, "backup", path).returncode == 0, "no backup")
        source.forbid_log_lines("a transaction has not ended", "the backup found no cut")
        assert command(target, "restore", path, target.directory).returncode == 0
        return target


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def command(node, *arguments):
    settings = {"PATH": os.environ["PATH"], "NEEDLETAIL_LISTEN": node.address, "ADMIN_PASSWORD": ADMIN}
    ran = subprocess.run(
        [*node.inside.split(), binary(), *arguments],
        env=settings,
        capture_output=True,
        text=True,
        timeout=LONG_TIMEOUT_S,
    )
    if ran.returncode:
        print(ran.stderr, end="")
    return ran


def await_line(node, text):
    eventually(lambda: text in node.log()[node.run_start :].replace('"', ""), f"{node.name} does not log: {text}")


def await_waiting(node, *awaited):
    await_line(node, f"waiting for nodes addr={','.join(one.address for one in awaited)} ")
    assert [node.request("GET", path).status for path in ("/health", "/ready", "/default/key/gate")] == [200, 503, 503]


def await_cluster(nodes, addresses=None):
    wanted = sorted(addresses or [node.address for node in nodes])
    for node in nodes:
        eventually(
            lambda: sorted(node.wait_ready().request("GET", "/membership").json) == wanted,
            f"{node.name} lists other members",
        )
    parallel_map(Member.wait_ready, nodes)


def move(scene, nodes):
    """Stops the nodes, and gives their directories to nodes with other hosts and ports."""
    parallel_map(Member.drain, nodes)
    moved = scene.listed()
    for old, new in zip(nodes, moved):
        os.rename(old.directory, new.directory)
        new.command = old.command
    return moved


def keys_of(prefix):
    return [f"{prefix}{number}" for number in range(8)]


@contextmanager
def transactions(writers):
    """Each writer is a node, a database and a prefix. Its transactions give all keys of the prefix one number."""
    stops = threading.Event()
    begun = set()

    def write(node, database, prefix):
        long, *short = keys_of(prefix)
        with closing(node.connect()) as redis:
            redis("SELECT", database)
            for number in itertools.count():
                if stops.is_set():
                    return
                with suppress(Refusal):
                    redis.pipeline(
                        ("MULTI",),
                        ("SET", long, f"{number:{LONG_BYTES}}"),
                        *[("SET", key, number) for key in short],
                        ("EXEC",),
                    )
                    begun.add(prefix)
                stops.wait(0.01 * len(writers))

    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(write, *writer) for writer in writers]
        try:
            eventually(lambda: len(begun) == len(writers), "the transactions do not run")
            yield
        finally:
            stops.set()
        for one in running:
            one.result()


def check_backups(scene, sources, writers):
    with transactions(writers):
        restored = [scene.restore(source, scene.member(has_network=False)) for source in sources]
    for node in restored:
        with closing(node.start().wait_ready().connect()) as redis:
            for _, database, prefix in writers:
                redis("SELECT", database)
                numbers = {int(value) for value in redis("MGET", *keys_of(prefix))}
                assert (prefix, numbers) == (prefix, {max(numbers)})
        node.kill()


def test_the_first_node_waits_for_all_and_never_founds_a_second_cluster(scene):
    first, second, third = nodes = scene.listed()
    third.start()
    await_waiting(first.start(), second)
    scene.enter_context(socket.create_connection((third.host, third.port)))
    second.environment["CLUSTER_SECRET"] = "the secret of another cluster"
    second.start()
    await_line(first, "CLUSTER_SECRET is different")
    second.kill()
    del second.environment["CLUSTER_SECRET"]
    second.start()
    await_cluster(nodes)
    second.redis("SET", "gate", "B44")

    parallel_map(Member.drain, [second, third])
    first.wipe()
    await_waiting(first.start(), second, third)
    parallel_map(Member.start, [second, third])
    await_cluster(nodes)
    eventually(lambda: first.redis("GET", "gate") == "B44", "the node lacks the cluster's records")
    assert first.log().count("founding a cluster") == 1


def test_any_member_gives_whole_transactions_and_the_problems_of_all(scene):
    first, second, third = nodes = parallel_map(Member.start, scene.listed())
    await_cluster(nodes)
    make_strong(first)
    if has_network():
        second.expect(403, "GET", "/admin/backup", None, log_in(second, "admin", ADMIN))
    writers = [(first, EVENTUAL, "eventual"), (first, STRONG, "{strong}")]
    check_backups(scene, [second, third], [*writers, (third, EVENTUAL, "other")])
    third.drain()
    check_backups(scene, [second], writers)

    Path(third.directory, "last-backup").touch()
    os.utime(third.directory + "/last-backup", (1, 1))
    third.start().wait_ready()
    eventually(
        lambda: re.search(rf"On {third.address}: .*\(backup_overdue", first.status()), "the status lacks the problem"
    )
    assert command(first, "status").returncode == 1
    eventually(lambda: command(third, "backup", scene.home + "/new.backup").returncode == 0, "no backup")
    eventually(lambda: "backup_overdue" not in first.status(), "the problem stays")


def test_a_rolling_change_of_the_admins_password_ends_the_old_logins_on_all_nodes(scene):
    def statuses(token):
        return [node.request("GET", "/admin/users", None, token).status for node in nodes]

    nodes = parallel_map(Member.start, scene.listed(2))
    await_cluster(nodes)
    for node in nodes:
        stolen = log_in(nodes[-1].wait_ready(), "admin", ADMIN)
        eventually(lambda: statuses(stolen)[-1] == 200, "a node refuses its own password")
        node.drain()
        node.environment["ADMIN_PASSWORD"] = "another password"
        node.start().wait_ready()
        eventually(lambda: statuses(stolen) == [401, 401], "the old login goes on")
    for node in nodes:
        eventually(
            lambda: statuses(log_in(node.wait_ready(), "admin", "another password")) == [200, 200],
            "the admin is locked out",
        )


@pytest.mark.all
@pytest.mark.alone
def test_the_others_join_a_restored_node_wherever_the_list_names_it(scene):
    old = scene.member(has_network=False).start().wait_ready()
    old.redis("SET", "gate", "B44")
    first, second, third = nodes = scene.listed()
    scene.restore(old, third)
    parallel_map(Member.start, nodes)
    await_cluster(nodes)
    assert first.redis("GET", "gate") == "B44"
    second.wipe()
    scene.restore(old, second).start().expect_exit("already has records")


@pytest.mark.all
@pytest.mark.alone
def test_a_single_node_that_is_still_in_the_list_goes_on_serving(scene):
    one, two = scene.listed(2)
    await_cluster([one.start(), two.start()])
    single = scene.member(has_network()).start().wait_ready()
    parallel_map(Member.drain, [one, two])
    one.environment["NEEDLETAIL_JOIN"] += "," + single.address
    await_line(one.start(), "cluster id=")
    single.forbid_log_lines("expects a node", "the single node was taken for a member")


@pytest.mark.all
@pytest.mark.alone
def test_a_single_node_grows_by_the_list_and_all_nodes_move(scene):
    first, *others = nodes = scene.listed()
    del first.environment["NEEDLETAIL_JOIN"]
    first.start().wait_ready().redis("SET", "gate", "B44")
    parallel_map(Member.start, others)
    await_cluster(nodes)
    moved = move(scene, nodes)
    parallel_map(Member.start, moved)
    await_cluster(moved)
    assert [node.redis("GET", "gate") for node in moved] == ["B44"] * 3


@pytest.mark.all
@pytest.mark.alone
def test_the_first_of_the_moved_nodes_learns_the_new_hosts_of_the_others(scene):
    """Its own calls find nobody, and the first calls of the others still name their former hosts."""
    nodes = scene.listed()
    parallel_map(Member.start, nodes)
    await_cluster(nodes)
    first, *others = moved = move(scene, nodes)
    await_line(first.start(), "cluster id=")
    parallel_map(Member.start, others)
    await_cluster(moved)


@pytest.mark.all
@pytest.mark.alone
def test_the_settings_of_compose_form_a_cluster_while_names_appear(scene):
    # The private network comes with private mounts, so no other process sees this /etc/hosts.
    need(has_network(), "root's namespaces")
    join = re.search(r"NEEDLETAIL_JOIN: (\S+)", Path(TOP, "compose.yaml").read_text())[1]
    hosts = Path(scene.home, "hosts")
    hosts.touch()
    run(f"mount --bind {hosts} /etc/hosts")
    scene.callback(run, "umount /etc/hosts")
    nodes = scene.listed()
    for node, address in zip(nodes, join.split(",")):
        name, port = address.split(":")
        node.port = int(port)
        node.environment["NEEDLETAIL_JOIN"] = join
        await_line(node.start(), f"the name {name} does not resolve")
        with hosts.open("a") as file:
            print(node.host, name, file=file)
    await_cluster(nodes, join.split(","))
    parallel_map(Member.drain, nodes)
    parallel_map(Member.start, nodes)
    await_cluster(nodes, join.split(","))


@pytest.mark.all
@pytest.mark.alone
def test_the_backup_of_a_spread_cluster_holds_whole_transactions(scene):
    nodes = parallel_map(Member.start, scene.listed(4))
    await_cluster(nodes)
    spread_databases(nodes)
    *living, last = nodes
    writers = [(living[number % 3], EVENTUAL, f"{{{number}}}") for number in range(6)]
    writers += [(nodes[0], STRONG, "{strong}"), (nodes[1], 1, "unspread")]
    check_backups(scene, nodes, writers)
    last.kill()
    eventually(lambda: all(node.alive_count() == len(living) for node in living), "a dead node counts as alive")
    check_backups(scene, living, writers)
