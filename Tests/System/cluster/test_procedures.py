"""The procedures of docs/guides/cluster.md, step by step, and the accidents of docs/reference/cluster-guarantees.md.

Each test starts its own nodes.
"""

import glob
import os
import shutil
import signal
import ssl
import subprocess
import time
from contextlib import closing, suppress

import pytest

from cluster.clusters import members
from cluster.probes import await_minority, await_warning, done, gauge, is_down, option, refused, set_option
from harness.http1 import Connection
from harness.machine import engine, need
from harness.members import (
    ADMIN,
    LONG_TIMEOUT_S,
    Member,
    Redis,
    await_replication,
    eventually,
    log_in,
    parallel_map,
    run,
)
from harness.network import has_network
from harness.node import binary
from harness.ports import free_port
from harness.resp import Refusal
from harness.small_disk import Mount
from harness.strong import Strong, await_majority, make_strong

pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("network")]

FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"


class Data:
    """An eventual counter, a strong one, a login, files and a log, which each procedure must keep."""

    def __init__(self, nodes):
        make_strong(nodes[0])
        self.token, self.count = log_in(nodes[0], "ada"), 0
        self.files = {f"/file/ada/{number}": os.urandom(300_000) for number in range(8)}
        self.versions = [
            nodes[0].expect(201, "PUT", path, body, self.token).json["id"] for path, body in self.files.items()
        ]
        self.entries = [nodes[0].redis("XADD", "story", "*", "text", "x" * 3000) for _ in range(30)]
        self.check(nodes)

    def await_copies(self, nodes):
        """The line that the guide waits for."""
        for node in nodes if nodes[1:] else []:
            eventually(lambda: "copies   complete" in node.status(), f"{node.name} lacks copies")
        for version in self.versions:
            copies = sum(os.path.exists(f"{node.directory}/files/{version}") for node in nodes)
            assert min(copies, 3) == min(len(nodes), 3)

    def check(self, nodes):
        """These nodes are the whole cluster. Each of them counts on from where the last one stopped."""
        parallel_map(Member.wait_ready, nodes)
        for node in nodes if nodes[1:] else []:
            eventually(
                lambda: sorted(node.request("GET", "/membership").json) == sorted(one.address for one in nodes),
                f"{node.name} lists other members",
            )
        if nodes[1:]:
            await_replication(nodes)
        await_majority(nodes)
        self.await_copies(nodes)
        for node in nodes:
            assert [
                path
                for path, body in self.files.items()
                if node.expect(200, "GET", path, None, self.token).body != body
            ] == []
            assert [entry[0] for entry in node.redis("XRANGE", "story", "-", "+")] == self.entries
            self.count += 1
            assert (node.redis("INCR", "kept"), Strong(node)("INCR", "kept")) == (self.count, self.count)
            node.expect(200, "GET", "/apikeys", None, self.token)
        if nodes[1:]:
            await_replication(nodes)


def back_up(node):
    node.drain()
    shutil.copytree(node.directory, node.directory + ".backup")
    node.start().wait_ready()


def restore(node):
    node.wipe()
    shutil.copytree(node.directory + ".backup", node.directory)


def move(node):
    """Copies the directory of a stopped node, as to another machine, and gives the node a new address."""
    node.directory = shutil.copytree(node.directory, node.directory + ".moved")
    node.port = free_port()


def test_procedure_add_a_node_and_remove_another(home):
    with members(home, 4) as (one, two, three, four):
        data = Data([one.start().wait_ready()])
        data.check([one, two.start(one).wait_ready(), three.start(two).wait_ready(), four.start(three)])
        two.drain()
        done(one, "CLUSTER", "FORGET", two.name)
        data.check([one, three, four])


def test_procedure_replace_a_dead_node(cluster):
    one, two, three = cluster
    data = Data([one, two, three])
    three.wipe()
    done(one, "CLUSTER", "FORGET", one.request("GET", "/membership?detail=1").json[three.address]["node_id"])
    three.port = free_port()
    data.check([one, two, three.start(two)])


def test_procedure_move_one_node(cluster):
    data = Data(cluster)
    cluster[0].drain()
    move(cluster[0])
    cluster[0].start()
    data.check(cluster)


def test_procedure_move_all_nodes(cluster):
    data = Data(cluster)
    parallel_map(Member.drain, cluster)
    parallel_map(move, cluster)
    data.check([node.start(None if node is cluster[0] else cluster[0]) for node in cluster])


def test_procedure_upgrade_one_node_after_another(home):
    """FORMER_BINARY names a build to upgrade from."""
    with members(home, 3, [os.environ.get("FORMER_BINARY", binary()), "--engine", engine()]) as three:
        data = Data([node.start(None if node is three[0] else three[0]).wait_ready() for node in three])
        for node in three:
            node.drain()
            node.command[0] = binary()
            node.start()
            data.check(three)


def test_procedure_restore_one_node_whose_backup_is_refused(cluster):
    one, two, three = cluster
    data = Data([one, two, three])
    back_up(three)
    data.check([one, two, three])
    restore(three)
    # A service manager starts it again and again.
    for _ in range(3):
        three.start().expect_exit("empty --dir")
    three.wipe()
    data.check([one, two, three.start(one)])


def test_procedure_restore_all_nodes_from_one_backup(cluster):
    one, two, three = cluster
    data = Data([one, two, three])
    back_up(two)
    done(one, "SET", "later", 1)
    parallel_map(Member.wipe, [one, two, three])
    restore(two)
    await_warning(two.start(), "directory was copied or moved", two.run_start)
    eventually(lambda: is_down(two, "SET", "early", 1), "the copy takes writes")
    two.expect(503, "GET", "/ready")
    done(two, "CLUSTER", "FORGET", one.name, "FORCE")
    data.check([two])
    data.check([one.start(two).wait_ready(), two, three.start(two)])
    assert one.redis("EXISTS", "early", "later") == 0


def test_procedure_go_back_to_one_node_and_grow_again(cluster):
    one, two, three = cluster
    data = Data([one, two, three])
    set_option(one, "table-write", "admin", [three])
    parallel_map(Member.drain, [one, two])
    await_minority(three)
    eventually(lambda: "needs a majority" in refused(three, "CLUSTER", "FORGET", one.name), "a last copy would be lost")
    done(three, "CLUSTER", "FORGET", one.name, "FORCE")
    data.check([three])
    two.start().expect_exit("empty --dir")
    three.drain()
    three.environment["CLUSTER_SECRET"] = None
    data.check([three.start()])
    three.drain()
    three.environment.clear()
    # Its command line still names the member through which it joined.
    data.check([three.start(one)])
    parallel_map(Member.wipe, [one, two])
    data.check([one.start(three).wait_ready(), two.start(three), three])
    assert option(two, "table-write") == "admin"


def test_a_clone_of_a_running_member_does_not_start(cluster, home):
    with members(home, 1) as (clone,):
        data = Data(cluster)
        back_up(cluster[0])
        data.check(cluster)
        shutil.copytree(cluster[0].directory + ".backup", clone.directory)
        clone.start(cluster[1]).expect_exit("empty --dir")
        data.check(cluster)


@pytest.mark.needs("nft")
def test_a_first_join_through_a_firewall_names_the_port_and_leaves_the_node_as_it_was(home):
    need(has_network(), "network namespaces")
    with members(home, 2) as (one, two):
        data = Data([one.start().wait_ready()])
        run(
            "nft 'table ip wall { chain in { type filter hook input priority 0;"
            f" tcp dport {{ {one.port + 10000}, {two.port + 10000} }} drop; }}; }}'"
        )
        two.start(one).expect_exit(str(one.port + 10000))
        data.check([one])
        assert one.request("GET", "/membership").json == [one.address]
        run("nft delete table ip wall")
        data.check([one, two.start(one)])


def test_nodes_that_answer_only_over_tls_form_a_cluster(home):
    with members(home, 2) as (one, two):
        key, certificate = one.directory + ".key", one.directory + ".pem"
        run(
            f"openssl req -x509 -newkey ed25519 -nodes -keyout {key} -out {certificate} -subj /CN=node"
            " -addext subjectAltName=IP:127.0.0.1 2>/dev/null"
        )

        def ask(node, *request):
            with closing(Connection(node, LONG_TIMEOUT_S)) as http:
                http.socket = ssl.create_default_context(cafile=certificate).wrap_socket(
                    http.socket, server_hostname=node.host
                )
                return http.request(*request)

        for node, member in [(one, None), (two, one)]:
            node.start(member, "--tls-cert", certificate, "--tls-key", key, "--tls-only")
            eventually(lambda: ask(node, "GET", "/ready").status == 200, f"{node.name} does not become ready")
        admin = ask(one, "POST", "/auth/admin", {"secret": ADMIN}).json["token"]
        assert ask(one, "PUT", "/t/key/k", {"value": 1}, admin).status == 201
        eventually(lambda: ask(two, "GET", "/t/key/k").status == 200, "the write does not arrive")
        two.expect(308, "GET", "/t/key/k")


def test_a_full_disk_costs_the_other_members_one_pause(home):
    with members(home, 3) as (one, two, full):
        try:
            disk = Mount(os.path.dirname(full.directory), "tmpfs", 200)
        except subprocess.CalledProcessError:
            pytest.skip("it needs the right to mount a disk")
        try:
            full.directory = disk.path + "/data"
            data = Data([one.start().wait_ready(), two.start(one).wait_ready(), full.start(one)])
            disk.fill()
            with suppress(Refusal):
                for key in range(1000):
                    full.redis("SET", key, "x" * 60_000)
                raise AssertionError("the disk does not fill up")
            for key in range(30):
                one.redis("SET", key, "y" * 60_000)
            assert done(one, "INCR", "n") == 1
            began = time.monotonic()
            assert [node.redis("INCR", "n") for node in [two, one] * 5] == list(range(2, 12))
            refused(full, "INCR", "n")
            # One pause would take 15 s.
            assert time.monotonic() - began < 14
            await_warning(one, "node falls behind")
            assert gauge(one, "nodes_behind") == 1
            disk.free()
            data.check([one, two, full])
            eventually(lambda: gauge(one, "nodes_behind") == 0, "it stays behind")
        finally:
            full.kill()
            disk.unmount()


@pytest.mark.needs(FAKETIME)
def test_a_clock_that_steps_gives_no_lock_twice_and_expires_nothing(home):
    with members(home, 3) as (one, two, wrong):
        path = wrong.directory + ".clock"

        def set_clock(seconds):
            with open(path + ".new", "w") as file:
                file.write(f"{seconds:+d}\n")
            os.replace(path + ".new", path)

        def takes(redis, lock):
            with suppress(Refusal):
                return redis("SET", lock, 1, "NX", "EX", 1800)

        set_clock(0)
        wrong.environment = {
            "LD_PRELOAD": glob.glob(FAKETIME)[0],
            "FAKETIME_TIMESTAMP_FILE": path,
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }
        data = Data([one.start().wait_ready(), two.start(one).wait_ready(), wrong.start(one)])
        assert takes(Strong(one), "strong") == "OK"
        for seconds in [-10, 3600]:
            assert done(wrong, "INCR", seconds) == 1
            set_clock(seconds)
            # Longer than --ttl, after which a member without heartbeats would count as dead.
            time.sleep(4)
            assert [takes(Redis(one), f"lock{seconds}"), takes(Redis(wrong), f"lock{seconds}")] == ["OK", None]
            assert takes(Strong(wrong), "strong") is None
            takes(Redis(wrong), f"own{seconds}")
        set_clock(0)
        data.check([one, two, wrong])
        assert wrong.redis("EXISTS", "lock-10", "lock3600") == 2
        one.redis("SET", "fresh", 1)
        fresh = one.expect(200, "GET", "/default/key/fresh", None, log_in(one, "admin", ADMIN)).json
        assert fresh["timestamp"] / 1000 - time.time() < 60
        wrong.drain()
        set_clock(3600)
        wrong.start().expect_exit("clock far from the other nodes")
        # Nobody answers at this start, so the node learns of its error later.
        parallel_map(lambda node: node.freeze_machine(), [one, two])
        await_warning(wrong.start(), "no majority", wrong.run_start)
        parallel_map(lambda node: node.signal(signal.SIGCONT), [one, two])
        await_warning(wrong, "clock far from the other nodes", wrong.run_start)
        eventually(
            lambda: gauge(wrong, "clock_is_far") and wrong.request("GET", "/ready").status == 503, "it stays ready"
        )
        assert is_down(wrong, "SET", "ahead", 1) is True
        # Its stamps stay an hour ahead, so it is replaced. Nobody has followed them.
        wrong.wipe()
        set_clock(0)
        data.check([one, two, wrong.start(one)])
        assert [gauge(node, "clock_is_far") for node in (one, two, wrong)] == [0, 0, 0]


@pytest.mark.needs(FAKETIME)
def test_one_wrong_clock_does_not_stop_the_two_that_start_after_it(cluster):
    one, two, wrong = cluster
    data = Data([one, two, wrong])
    parallel_map(Member.drain, [one, two, wrong])
    wrong.environment = {
        "LD_PRELOAD": glob.glob(FAKETIME)[0],
        "FAKETIME": "+2h",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    await_warning(wrong.start(), "no majority", wrong.run_start)
    await_warning(one.start(), "clock far from the other nodes", one.run_start)
    parallel_map(Member.wait_ready, [one, two.start()])
    await_warning(wrong, "clock far from the other nodes", wrong.run_start)
    wrong.wipe()
    wrong.environment = {}
    data.check([one, two, wrong.start(one)])


def test_a_first_node_that_lost_its_directory_is_not_ready_as_a_second_database(cluster):
    one, two, three = cluster
    one.wipe()
    await_warning(one.start(), "a cluster expects a node here", one.run_start)
    one.expect(503, "GET", "/ready")


def test_a_directory_with_new_rights_is_no_copy(home):
    with members(home, 2) as (one, two):
        two.start(one.start().wait_ready()).wait_ready()
        parallel_map(Member.drain, [one, two])
        os.chmod(one.directory + "/lock", 0o640)
        assert one.start().wait_ready().redis("SET", "alone", 1) == "OK"


def test_eviction_holds_for_the_whole_cluster(home):
    with members(home, 2) as (one, two):
        one.start(None, "--eviction", "lru").wait_ready()
        two.start(one, "--eviction", "none").expect_exit("--eviction lru")
        two.start(one).wait_ready()
        assert option(two, "eviction") == "lru"
        done(two, "CONFIG", "SET", "eviction", "none")
        eventually(lambda: option(one, "eviction") == "none", "the other node lacks the option")
        two.drain()
        assert option(two.start().wait_ready(), "eviction") == "none"
