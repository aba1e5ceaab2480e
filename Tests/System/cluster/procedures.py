"""The procedures of docs/guides/cluster.md, step by step, and the accidents of docs/reference/cluster-guarantees.md."""

import glob
import os
import shutil
import signal
import socket
import ssl
import subprocess
import time
from contextlib import closing, contextmanager, suppress

import pytest

from cluster.operation import gauge, members, option, three_running
from cluster.promises import BRIEF, LONG, await_minority, is_down, log_in, refused, settle
from cluster.strong import Strong, await_majority, make_strong
from harness.http1 import Connection
from harness.members import ADMIN, PATIENCE_S, Member, Redis, eventually, run, together
from harness.ports import free_port
from harness.resp import Refusal
from harness.small_disk import Mount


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
        """The line that the guide waits for. A former build may not print it."""
        if any(node.command[0] == os.environ.get("FORMER_BINARY") for node in nodes):
            return
        for node in nodes if nodes[1:] else []:
            eventually(lambda: "copies   complete" in node.status(), f"{node.name} lacks copies")
        for version in self.versions:
            copies = sum(os.path.exists(f"{node.directory}/files/{version}") for node in nodes)
            assert min(copies, 3) == min(len(nodes), 3)

    def check(self, nodes):
        """These nodes are the whole cluster. Each of them counts on from where the last one stopped."""
        together(Member.wait_ready, nodes)
        for node in nodes if nodes[1:] else []:
            eventually(
                lambda: sorted(node.ask("GET", "/membership").json) == sorted(one.address for one in nodes),
                f"{node.name} lists other members",
            )
        if nodes[1:]:
            settle(nodes)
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
            settle(nodes)


def done(node, *words):
    """Repeats a command until the node takes it."""

    def reply():
        with suppress(Refusal):
            return node.redis(*words)

    return eventually(reply, f"{node.name} refuses {words}")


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


@contextmanager
def cut_off(nodes):
    """The first node hears nobody, and knows it."""
    alone, *others = nodes
    alone.cut(others)
    await_minority(alone)
    eventually(lambda: [node.hears() for node in others] == [2, 2], "it is not declared dead")
    yield nodes
    alone.cut(others, "del")
    settle(nodes)


def await_warning(node, words, since=0):
    eventually(lambda: f" warn {words}" in node.log()[since:], f"{node.name} does not warn: {words}")


@LONG.append
def procedure_add_a_node_and_remove_another(nodes, spare):
    with members(4, spare.command[:3]) as (one, two, three, four):
        data = Data([one.start().wait_ready()])
        data.check([one, two.start(one).wait_ready(), three.start(two).wait_ready(), four.start(three)])
        two.drain()
        done(one, "CLUSTER", "FORGET", two.name)
        data.check([one, three, four])


@LONG.append
def procedure_replace_a_dead_node(nodes, spare):
    with three_running(spare) as (one, two, three):
        data = Data([one, two, three])
        three.wipe()
        done(one, "CLUSTER", "FORGET", one.ask("GET", "/membership?detail=1").json[three.address]["node_id"])
        three.port = free_port()
        data.check([one, two, three.start(two)])


@LONG.append
def procedure_move_one_node(nodes, spare):
    with three_running(spare) as three:
        data = Data(three)
        three[0].drain()
        move(three[0])
        three[0].start()
        data.check(three)


@LONG.append
def procedure_move_all_nodes(nodes, spare):
    with three_running(spare) as three:
        data = Data(three)
        together(Member.drain, three)
        together(move, three)
        data.check([node.start(None if node is three[0] else three[0]) for node in three])


@LONG.append
def procedure_upgrade_one_node_after_another(nodes, spare):
    """FORMER_BINARY names a build to upgrade from."""
    with members(3, [os.environ.get("FORMER_BINARY", spare.command[0]), *spare.command[1:3]]) as three:
        data = Data([node.start(None if node is three[0] else three[0]).wait_ready() for node in three])
        for node in three:
            node.drain()
            node.command[0] = spare.command[0]
            node.start()
            data.check(three)


@LONG.append
def procedure_restore_one_node_whose_backup_is_refused(nodes, spare):
    with three_running(spare) as (one, two, three):
        data = Data([one, two, three])
        back_up(three)
        data.check([one, two, three])
        restore(three)
        # A service manager starts it again and again.
        for _ in range(3):
            three.start().ends_with("empty --dir")
        three.wipe()
        data.check([one, two, three.start(one)])


@LONG.append
def procedure_restore_all_nodes_from_one_backup(nodes, spare):
    with three_running(spare) as (one, two, three):
        data = Data([one, two, three])
        back_up(two)
        done(one, "SET", "later", 1)
        together(Member.wipe, [one, two, three])
        restore(two)
        await_warning(two.start(), "directory was copied or moved", two.run_start)
        eventually(lambda: is_down(two, "SET", "early", 1), "the copy takes writes")
        two.expect(503, "GET", "/ready")
        done(two, "CLUSTER", "FORGET", one.name, "FORCE")
        data.check([two])
        data.check([one.start(two).wait_ready(), two, three.start(two)])
        assert one.redis("EXISTS", "early", "later") == 0


@LONG.append
def procedure_go_back_to_one_node_and_grow_again(nodes, spare):
    with three_running(spare) as (one, two, three):
        data = Data([one, two, three])
        assert one.redis("CONFIG", "SET", "table-write", "admin") == "OK"
        together(Member.drain, [one, two])
        await_minority(three)
        eventually(
            lambda: "needs a majority" in refused(three, "CLUSTER", "FORGET", one.name), "a last copy would be lost"
        )
        done(three, "CLUSTER", "FORGET", one.name, "FORCE")
        data.check([three])
        two.start().ends_with("empty --dir")
        three.drain()
        three.environment["CLUSTER_SECRET"] = None
        data.check([three.start()])
        three.drain()
        three.environment.clear()
        # Its command line still names the member through which it joined.
        data.check([three.start(one)])
        together(Member.wipe, [one, two])
        data.check([one.start(three).wait_ready(), two.start(three), three])
        assert option(two, "table-write") == "admin"


@LONG.append
def a_clone_of_a_running_member_does_not_start(nodes, spare):
    with three_running(spare) as three, members(1, spare.command[:3]) as (clone,):
        data = Data(three)
        back_up(three[0])
        data.check(three)
        shutil.copytree(three[0].directory + ".backup", clone.directory)
        clone.start(three[1]).ends_with("empty --dir")
        data.check(three)


@LONG.append
def a_first_join_through_a_firewall_names_the_port_and_leaves_the_node_as_it_was(nodes, spare):
    if not spare.network or not shutil.which("nft"):
        pytest.skip("no network namespaces, or no nft")
    with members(2, spare.command[:3]) as (one, two):
        data = Data([one.start().wait_ready()])
        run(
            "nft 'table ip wall { chain in { type filter hook input priority 0;"
            f" tcp dport {{ {one.port + 10000}, {two.port + 10000} }} drop; }}; }}'"
        )
        two.start(one).ends_with(str(one.port + 10000))
        data.check([one])
        assert one.ask("GET", "/membership").json == [one.address]
        run("nft delete table ip wall")
        data.check([one, two.start(one)])


@BRIEF.append
def a_node_whose_engine_port_is_busy_does_not_become_a_member(nodes, spare):
    with members(1, spare.command[:3]) as (new,), socket.create_server((new.host, new.port + 10000)):
        new.start(nodes[0]).ends_with(str(new.port + 10000))
    assert [len(node.ask("GET", "/membership").json) for node in nodes] == [3, 3, 3]


@LONG.append
def nodes_that_answer_only_over_tls_form_a_cluster(nodes, spare):
    with members(2, spare.command[:3]) as (one, two):
        key, certificate = one.directory + ".key", one.directory + ".pem"
        run(
            f"openssl req -x509 -newkey ed25519 -nodes -keyout {key} -out {certificate} -subj /CN=node"
            " -addext subjectAltName=IP:127.0.0.1 2>/dev/null"
        )

        def ask(node, *request):
            with closing(Connection(node, PATIENCE_S)) as http:
                http.socket = ssl.create_default_context(cafile=certificate).wrap_socket(
                    http.socket, server_hostname=node.host
                )
                return http.ask(*request)

        for node, member in [(one, None), (two, one)]:
            node.start(member, "--tls-cert", certificate, "--tls-key", key, "--tls-only")
            eventually(lambda: ask(node, "GET", "/ready").status == 200, f"{node.name} does not become ready")
        admin = ask(one, "POST", "/auth/admin", {"secret": ADMIN}).json["token"]
        assert ask(one, "PUT", "/t/key/k", {"value": 1}, admin).status == 201
        eventually(lambda: ask(two, "GET", "/t/key/k").status == 200, "the write does not arrive")
        two.expect(308, "GET", "/t/key/k")


@BRIEF.append
def a_redis_write_sees_every_write_that_another_node_has_acknowledged(nodes, spare):
    clients = [Redis(node) for node in nodes]
    for turn in range(15):
        here, there, key = clients[turn % 3], clients[turn % 3 - 1], f"seen{turn}"
        assert [here("RPUSH", key, "old"), there("DEL", key), here("RPUSH", key, "new")] == [1, 1, 1]
        assert [there("SET", key, 10), here("INCR", key), there("MSET", key, 20), here("INCR", key)] == [
            "OK",
            11,
            "OK",
            21,
        ]
        assert [there("UNLINK", key), here("SET", key, 1, "NX"), there("DEL", key)] == [1, "OK", 1]


@BRIEF.append
def the_node_that_made_an_account_names_it_as_an_owner(nodes, spare):
    nodes[1].expect(201, "PUT", "/owned/key/k", {"value": 1}, log_in(nodes[0], "olga"))
    settle(nodes)
    assert [node.ask("GET", "/owned/key/k").json["owner"] for node in nodes] == ["olga"] * 3


@LONG.append
def a_minority_cannot_erase_a_queue_and_the_logs_tell_of_the_partition(nodes, spare):
    if not spare.network:
        pytest.skip("no network namespaces")
    admin = log_in(nodes[0], "admin", ADMIN)
    assert Redis(nodes[0]).pipeline(("RPUSH", "orders", "old"), ("WAIT", 2, 0)) == [1, 2]
    since = [len(node.log()) for node in nodes]
    lost = sum(gauge(node, "lost_writes_total") for node in nodes)
    with cut_off(nodes) as (alone, other, _):
        assert Redis(other).pipeline(("RPUSH", "orders", "new"), ("WAIT", 1, 0)) == [2, 1]
        for words in [
            ("LPOP", "orders"),
            ("DEL", "orders"),
            ("UNLINK", "orders"),
            ("INCR", "few"),
            ("SET", "few", 1, "NX"),
            ("EVAL", "return redis.call('DEL', 'orders')", 0),
        ]:
            assert (words, is_down(alone, *words)) == (words, True)
        alone.expect(503, "PUT", "/sides/key/k", {"value": 1}, admin, ["If-None-Match: *"])
        alone.expect(201, "PUT", "/sides/key/k", {"value": 1}, admin)
        assert [
            alone.redis("LLEN", "orders"),
            alone.redis("SET", "side", "few"),
            other.redis("SET", "side", "many"),
        ] == [1, "OK", "OK"]
        await_warning(alone, "no majority", since[0])
        await_warning(other, "member dead", since[1])
        assert [gauge(node, "has_majority") for node in nodes] == [0, 1, 1]
    for node in nodes:
        assert (node.redis("LRANGE", "orders", 0, -1), node.redis("GET", "side")) == (["old", "new"], "many")
    eventually(lambda: sum(gauge(node, "lost_writes_total") for node in nodes) > lost, "no lost write is counted")
    eventually(
        lambda: any(" warn writes lost to later writes" in node.log()[at:] for node, at in zip(nodes, since)),
        "no lost write is logged",
    )


@LONG.append
def with_minority_writes_each_side_counts_for_itself(nodes, spare):
    if not spare.network:
        pytest.skip("no network namespaces")
    alone, *others = nodes
    assert others[0].redis("CONFIG", "SET", "minority-writes", "yes") == "OK"
    alone.cut(others)
    eventually(lambda: alone.hears() == 1, "they are not declared dead")
    alone.expect(200, "GET", "/ready")
    assert [others[0].redis("INCRBY", "both", 5), alone.redis("INCR", "both")] == [5, 1]
    alone.cut(others, "del")
    settle(nodes)
    assert [node.redis("GET", "both") for node in nodes] == ["1"] * 3
    done(alone, "CONFIG", "SET", "minority-writes", "no")


@LONG.append
def a_member_that_starts_alone_with_old_data_changes_no_collection(nodes, spare):
    first, second, stale = nodes
    assert Redis(first).pipeline(("HSET", "users", "ann", 1), ("WAIT", 2, 0)) == [1, 2]
    stale.drain()
    assert Redis(first).pipeline(("HSET", "users", "bob", 1), ("WAIT", 1, 0)) == [1, 1]
    together(Member.drain, [first, second])
    await_warning(stale.start(), "no majority", stale.run_start)
    assert (is_down(stale, "HSET", "users", "eve", 1), stale.ask("GET", "/ready").status) == (True, 503)
    first.start(), second.start()
    together(Member.wait_ready, nodes)
    assert (done(stale, "HSET", "users", "eve", 1), stale.redis("HLEN", "users")) == (1, 3)


@LONG.append
def a_login_with_a_former_password_on_a_cut_off_node_ends_with_the_partition(nodes, spare):
    if not spare.network:
        pytest.skip("no network namespaces")
    stolen = {"username": "rita", "password": "the stolen one"}
    rita = log_in(nodes[1], "rita", stolen["password"])
    with cut_off(nodes) as (alone, other, _):
        change = {"secret": stolen["password"], "new_secret": "a better one"}
        other.expect(200, "POST", "/password", change, rita)
        # The thief's tokens must be younger than the change, by whole seconds.
        time.sleep(2)
        thief = alone.expect(200, "POST", "/login", stolen).json
    for node in nodes:
        node.expect(401, "GET", "/apikeys", None, thief["access_token"])
        node.expect(401, "POST", "/token/refresh", {"refresh_token": thief["refresh_token"]})


@LONG.append
def a_flush_also_deletes_the_older_keys_of_a_member_that_is_cut_off(nodes, spare):
    if not spare.network:
        pytest.skip("no network namespaces")

    def ask(node, *words):
        return Redis(node).pipeline(("SELECT", 6), words)[1]

    with cut_off(nodes) as (alone, other, _):
        ask(alone, "MSET", *range(100))
        ask(other, "FLUSHDB")
        ask(alone, "SET", "later", 1)
    for node in nodes:
        eventually(lambda: ask(node, "KEYS", "*") == ["later"], f"{node.name} keeps flushed keys, or lacks a later one")


@LONG.append
def a_full_disk_costs_the_other_members_one_pause(nodes, spare):
    with members(3, spare.command[:3]) as (one, two, full):
        try:
            disk = Mount(os.path.dirname(full.directory), "tmpfs", 200)
        except subprocess.CalledProcessError:
            pytest.skip("no right to mount a disk")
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
            await_warning(one, "member falls behind")
            assert gauge(one, "members_behind") == 1
            disk.free()
            data.check([one, two, full])
            eventually(lambda: gauge(one, "members_behind") == 0, "it stays behind")
        finally:
            full.kill()
            disk.unmount()


@LONG.append
def a_home_that_is_stuck_in_a_script_is_passed_over(nodes, spare):
    stuck, other, third = nodes
    since, redis = len(other.log()), Redis(stuck)
    redis("INCR", "stuck")
    redis.post(("EVAL", "while redis.call('TIME')[1] + 0 < ARGV[1] + 0 do end", 1, "stuck", int(time.time()) + 22))
    time.sleep(1)
    assert [node.redis("INCR", "free") for node in [other, third, other]] == [1, 2, 3]
    await_warning(other, "member falls behind", since)
    assert (redis.reply(), redis("WAIT", 1, 1000)) == (None, 0)


@LONG.append
def a_clock_that_steps_gives_no_lock_twice_and_expires_nothing(nodes, spare):
    if not (libraries := glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")):
        pytest.skip("no libfaketime")
    with members(3, spare.command[:3]) as (one, two, wrong):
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
            "LD_PRELOAD": libraries[0],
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
        wrong.start().ends_with("clock far from the other members")
        # Nobody answers at this start, so the node learns of its error later.
        together(lambda node: node.signal(signal.SIGSTOP), [one, two])
        await_warning(wrong.start(), "no majority", wrong.run_start)
        together(lambda node: node.signal(signal.SIGCONT), [one, two])
        await_warning(wrong, "clock far from the other members", wrong.run_start)
        eventually(lambda: gauge(wrong, "clock_is_far") and wrong.ask("GET", "/ready").status == 503, "it stays ready")
        assert is_down(wrong, "SET", "ahead", 1) is True
        # Its stamps stay an hour ahead, so it is replaced. Nobody has followed them.
        wrong.wipe()
        set_clock(0)
        data.check([one, two, wrong.start(one)])
        assert [gauge(node, "clock_is_far") for node in (one, two, wrong)] == [0, 0, 0]


@LONG.append
def one_wrong_clock_does_not_stop_the_two_that_start_after_it(nodes, spare):
    if not (libraries := glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")):
        pytest.skip("no libfaketime")
    with three_running(spare) as (one, two, wrong):
        data = Data([one, two, wrong])
        together(Member.drain, [one, two, wrong])
        wrong.environment = {"LD_PRELOAD": libraries[0], "FAKETIME": "+2h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        await_warning(wrong.start(), "no majority", wrong.run_start)
        await_warning(one.start(), "clock far from the other members", one.run_start)
        together(Member.wait_ready, [one, two.start()])
        await_warning(wrong, "clock far from the other members", wrong.run_start)
        wrong.wipe()
        wrong.environment = {}
        data.check([one, two, wrong.start(one)])


@LONG.append
def a_first_node_that_lost_its_directory_is_not_ready_as_a_second_database(nodes, spare):
    with three_running(spare) as (one, two, three):
        one.wipe()
        await_warning(one.start(), "a cluster expects a member here", one.run_start)
        one.expect(503, "GET", "/ready")


@LONG.append
def a_directory_with_new_rights_is_no_copy(nodes, spare):
    with members(2, spare.command[:3]) as (one, two):
        two.start(one.start().wait_ready()).wait_ready()
        together(Member.drain, [one, two])
        os.chmod(one.directory + "/lock", 0o640)
        assert one.start().wait_ready().redis("SET", "alone", 1) == "OK"


@LONG.append
def eviction_holds_for_the_whole_cluster(nodes, spare):
    with members(2, spare.command[:3]) as (one, two):
        one.start(None, "--eviction", "lru").wait_ready()
        two.start(one, "--eviction", "none").ends_with("--eviction lru")
        two.start(one).wait_ready()
        assert option(two, "eviction") == "lru"
        done(two, "CONFIG", "SET", "eviction", "none")
        assert option(one, "eviction") == "none"
        two.drain()
        assert option(two.start().wait_ready(), "eviction") == "none"
