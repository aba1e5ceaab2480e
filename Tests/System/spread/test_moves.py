"""Groups move between nodes, and no record or file is lost or comes back.

The gate runs one test, and `-m soak` adds the slow ones to those of `-m all`.
"""

import os
import random
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from harness import SEED, ftp, until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.receiver import Receiver
from harness.resp import Refusal, hold_key
from harness.small_disk import Mount
from harness.spread import LONG_TIMEOUT_S, Spread, group_of

HOOKS = ("--push-allow", "127.0.0.0/8")


def eventually(condition, what, node=None):
    return until(condition, what, node, LONG_TIMEOUT_S, 0.2)


def pipeline(node, requests):
    answers = []
    with closing(Connection(node, LONG_TIMEOUT_S)) as link:
        for start in range(0, len(requests), 50):
            link.send(b"".join(requests[start : start + 50]))
            answers += [link.read() for _ in requests[start : start + 50]]
    return answers


def refusal(node, *arguments):
    try:
        return node.redis(*arguments)
    except Refusal as error:
        return str(error)


def wait_dead(cluster):
    for node in cluster.living:
        eventually(
            lambda: node.request("GET", "/stats").json["cluster"]["alive"] == len(cluster.living),
            "a dead node counts as alive",
        )


class Scene:
    """A cluster, and what its tables should have. Requests go to holders, so each copy is seen as it is."""

    def __init__(self, cluster):
        self.cluster, self.records, self.logs, self.unspread = cluster, {}, {}, {"default"}
        self.files, self.versions = {}, {}

    def holders(self, table, key):
        nodes = self.cluster.nodes if table in self.unspread else self.cluster.holders(key, table)
        return [node for node in nodes if node.is_running]

    def request(self, *arguments):
        return self.cluster.living[0].request(*arguments, token=self.cluster.token)

    def write(self, table, values):
        """None deletes."""
        for node in self.cluster.living:
            own = [key for key in values if self.holders(table, key)[0] is node]
            answers = pipeline(
                node,
                [
                    encode_request("DELETE", f"/{table}/key/{key}", token=self.cluster.token)
                    if values[key] is None
                    else encode_request("PUT", f"/{table}/key/{key}", {"value": values[key]}, self.cluster.token)
                    for key in own
                ],
            )
            assert [answer for answer in answers if answer.status > 204] == []
        self.records.update({(table, key): value for key, value in values.items()})

    def append(self, table, key, count):
        """The entries fill pages, and a consumer group is a side record."""
        with closing(self.holders(table, key)[0].connect()) as redis:
            redis("SELECT", table)
            for _ in range(count):
                assert isinstance(redis("XADD", key, "*", "text", "x" * 3000), str)
            if (table, key) not in self.logs:
                redis("XGROUP", "CREATE", key, "readers", 0)
        self.logs[table, key] = self.logs.get((table, key), 0) + count

    def upload(self, count, size, node=None):
        for _ in range(count):
            path, body = f"/file/admin/f{len(self.files)}", random.Random(f"{SEED} {len(self.files)}").randbytes(size)
            answer = (node or self.cluster.living[0]).request("PUT", path, body, self.cluster.token)
            assert answer.status == 201
            self.files[path], self.versions[path] = body, answer.json["id"]
        return self

    def copies_on(self, nodes, paths=None):
        """How many of these nodes' disks have each file, at least."""
        return min(
            sum(os.path.exists(f"{node.directory}/files/{self.versions[path]}") for node in nodes)
            for path in paths or self.files
        )

    def read_all(self):
        """Every living node gives every record, log and file."""
        self.check_through_every_node()
        for node in self.cluster.living:
            assert [
                path
                for path, body in self.files.items()
                if node.request("GET", path, None, self.cluster.token).body != body
            ] == []
            with closing(node.connect()) as redis:
                redis("READONLY")
                for (table, key), count in self.logs.items():
                    redis("SELECT", table)
                    assert len(redis("XRANGE", key, "-", "+")) == count

    def fill_lightly(self):
        self.write("shop", {f"k{key}": key + 1 for key in range(300)})
        for number in range(4):
            self.append("chat", f"log{number}", 30)
        return self

    def wrong_record(self, node, names):
        answers = pipeline(
            node,
            [
                encode_request("GET", f"/{table}/key/{key}", None, self.cluster.token, ["X-Consistency: eventual"])
                for table, key in names
            ],
        )
        for name, answer in zip(names, answers):
            if (answer.json["value"] if answer.status == 200 else answer.status) != (self.records[name] or 404):
                return f"{name} is {answer}, not {self.records[name]}"
        return None

    def difference(self, node):
        if wrong := self.wrong_record(node, [name for name in self.records if node in self.holders(*name)]):
            return wrong
        logs = [name for name in self.logs if node in self.holders(*name)]
        with closing(node.connect()) as redis:
            redis("READONLY")
            for table, key in logs:
                redis("SELECT", table)
                try:
                    found = redis("XRANGE", key, "-", "+"), redis("XINFO", "GROUPS", key)
                except Refusal as error:
                    found = [error]
                if [isinstance(one, list) and len(one) for one in found] != [self.logs[table, key], 1]:
                    return f"the log {table}/{key} is {str(found)[:200]}"
        return None

    def check(self, is_swept=True):
        """Every holder has every record, and no other node has one."""
        for node in self.cluster.living:
            try:
                until(lambda: not self.difference(node), "", seconds=30, pause=0.3)
            except AssertionError:
                raise AssertionError(f"{node.directory}: {self.difference(node)}") from None
            names = [name for name, value in self.records.items() if value] + list(self.logs)
            count = sum(node in self.holders(*name) for name in names)
            if is_swept:
                eventually(
                    lambda: node.request("GET", "/stats").json["total_keys"] == count,
                    f"it should have {count} keys",
                    node,
                )

    def check_through_every_node(self):
        """Also the nodes that do not hold a record answer with it."""
        for node in self.cluster.living:
            assert self.wrong_record(node, list(self.records)) is None

    def wait_map(self, holds, what):
        def is_there():
            maps = [node.map() for node in self.cluster.living]
            return all(one == maps[0] for one in maps) and not maps[0]["moving"] and holds(maps[0]) and maps[0]

        self.cluster.map = eventually(is_there, what, self.cluster.living[0])

    def set_replicas(self, value, count):
        assert self.cluster.living[-1].redis("CONFIG", "SET", "replicas", value) == "OK"
        self.wait_map(lambda map: all(len(group) == count for group in map["groups"]), f"groups lack {count} holders")
        self.cluster.await_stable()

    def fill(self):
        """`shop` is eventual, `bank` is strong, and `chat` becomes ordered. `db1` has the spread eventual logs."""
        eventually(lambda: self.request("PUT", "/bank", {"consistency": "strong"}).status == 200, "no strong table")
        eventually(lambda: self.request("PUT", "/db1", {"spread": True}).status == 200, "db1 is not spread")
        for node in self.cluster.living:
            eventually(
                lambda: node.request("GET", "/db1", token=self.cluster.token).json.get("spread"), "no rule", node
            )
        self.write("shop", {f"k{key}": f"{key:500}" for key in range(1500)})
        for table in "bank", "chat", "default":
            self.write(table, {f"k{key}": key + 1 for key in range(100)})
        for table, count in [("chat", 8), ("bank", 3), ("db1", 3), ("default", 2)]:
            for number in range(count):
                self.append(table, f"log{number}", 30)
        return self

    def change(self, number):
        """Deletes some records, and changes others."""
        for table in ("shop", "bank", "chat"):
            self.write(table, {f"k{key}": None if key % 2 else -number for key in range(number * 20, number * 20 + 20)})
        for table in ("chat", "db1"):
            self.append(table, f"log{number}", 10)


def held(map, node):
    return sum(node.address in group for group in map["groups"])


@pytest.fixture(scope="class")
def scene(tmp_path_factory):
    with Spread(binary(), str(tmp_path_factory.mktemp("moves")), 4) as cluster:
        filled = Scene(cluster).fill()
        filled.check()
        yield filled


@pytest.mark.all
@pytest.mark.soak
@pytest.mark.in_order
class TestOneCluster:
    """It begins with four nodes, and each test leaves it to the next."""

    def test_each_node_has_its_share_and_nothing_else(self, scene):
        assert [held(scene.cluster.map, node) for node in scene.cluster.nodes] == [64] * 4
        scene.check()

    def test_a_node_receives_under_a_tenth_of_the_bytes_of_groups_that_it_does_not_hold(self, scene):
        node = scene.cluster.nodes[0]
        keys = [key for key in (f"b{number}" for number in range(2000)) if node not in scene.holders("shop", key)]
        # Every node reads all writes to strong and ordered tables.
        before = node.received()
        scene.write("shop", dict.fromkeys(keys, "x" * 3000))
        for number in range(20):
            if node not in scene.holders("db1", f"pages{number}"):
                scene.append("db1", f"pages{number}", 60)
        written = 3000 * (len(keys) + sum(count for (_, key), count in scene.logs.items() if key.startswith("pages")))
        grown = node.received() - before
        print(f"it received {grown} of {written} bytes")
        assert 0 < grown < written / 10
        scene.write("shop", dict.fromkeys(keys))

    def test_a_new_node_copies_only_its_share_and_the_others_free_it(self, scene):
        scene.change(1)
        before = scene.cluster.map
        node = scene.cluster.add()
        scene.cluster.await_stable()
        assert [
            set(new) - set(old) - {node.address} for old, new in zip(before["groups"], scene.cluster.map["groups"])
        ] == [set()] * 128
        share = sum(
            len(str(value)) + 100
            for name, value in scene.records.items()
            if name[0] != "default" and node in scene.holders(*name)
        ) + sum(
            3100 * count for name, count in scene.logs.items() if name[0] != "default" and node in scene.holders(*name)
        )
        moved = node.metric("cluster_moved_bytes_total")
        print(f"it copied {moved:.0f} bytes for a share of about {share}")
        assert 0 < moved <= 1.05 * share
        scene.check()

    def test_after_a_crash_of_all_nodes_each_has_its_share_and_nothing_swept_is_back(self, scene):
        for node in scene.cluster.nodes:
            node.kill()
        for node in scene.cluster.nodes:
            node.start()
        for node in scene.cluster.nodes:
            node.wait_ready()
        scene.cluster.await_stable()
        scene.check()

    def test_reshard_empties_a_node_and_what_was_deleted_meanwhile_stays_deleted(self, scene):
        first, node = scene.cluster.nodes[1], scene.cluster.nodes[0]
        assert "Unknown node" in refusal(first, "CLUSTER", "RESHARD", "nobody", 0)
        assert "The weight" in refusal(first, "CLUSTER", "RESHARD", "node1", "nan")
        assert first.redis("CLUSTER", "RESHARD", "node1", 0) == "OK"
        scene.wait_map(lambda map: held(map, node) == 0, "the node is not emptied")
        scene.change(2)
        scene.check()
        # Only a snapshot counts the pages of logs. Those of `default` stay.
        eventually(
            lambda: node.request("POST", "/admin/snapshot", token=scene.cluster.token).json.get("records", 999) <= 130,
            "pages of logs stay behind",
            node,
        )
        assert first.redis("CLUSTER", "RESHARD", "node1", 1) == "OK"
        scene.cluster.await_stable()
        scene.check()

    def test_the_copies_of_a_dead_node_are_made_again_and_it_returns_without_old_records(self, scene):
        node = scene.cluster.nodes[2]
        assert node.redis("CONFIG", "SET", "heal-after", "2s") == "OK"
        node.kill()
        scene.cluster.await_stable()
        scene.change(3)
        scene.check(is_swept=False)
        assert scene.cluster.living[0].redis("CONFIG", "SET", "heal-after", "600") == "OK"
        node.start()
        node.wait_ready()
        scene.cluster.await_stable()
        scene.check()

    def test_a_group_without_a_living_holder_is_not_given_away_and_its_last_holder_is_not_forgotten(self, scene):
        cluster = scene.cluster
        one, other = cluster.holders("k0", "shop")
        names = [os.path.basename(node.directory) for node in (one, other)]
        one.kill()
        other.kill()
        wait_dead(cluster)
        first = cluster.living[0]
        assert first.redis("CLUSTER", "FORGET", names[0]) == "OK"
        eventually(lambda: len(first.request("GET", "/membership").json) == 4, "the node is not forgotten")
        assert "last copy" in refusal(first, "CLUSTER", "FORGET", names[1])
        assert first.redis("CLUSTER", "RESHARD") == "OK"
        lost = sum(set(group) == {one.address, other.address} for group in cluster.map["groups"])
        eventually(lambda: held(first.map(), other) == lost, "the other groups are not healed", first)
        assert first.map()["groups"][group_of("k0", "shop")] == [other.address]
        assert scene.request("GET", "/shop/key/k0").status == 503
        # Its disk is not mounted.
        os.rename(other.directory, other.directory + ".away")
        with Node(binary(), other.directory, first.address, env=cluster.env, shards=1, port=other.port) as empty:
            eventually(lambda: empty.process.poll() is not None, "an empty node takes the last holder's place", empty)
            assert "last copy" in empty.log()
        shutil.rmtree(other.directory, ignore_errors=True)
        os.rename(other.directory + ".away", other.directory)
        other.start()
        other.wait_ready()
        cluster.await_stable()
        scene.check()

    def test_config_set_changes_the_number_of_copies(self, scene):
        assert "must be auto, all" in refusal(scene.cluster.living[0], "CONFIG", "SET", "replicas", 1)
        for value, count in [("all", 4), ("auto", 3)]:
            scene.set_replicas(value, count)
            scene.check()

    def test_a_table_begins_to_be_spread_at_any_time_and_stops_only_while_it_is_empty(self, scene):
        assert scene.request("GET", "/default").json["spread"] is False
        assert scene.request("PUT", "/default", {"spread": True}).json["spread"] is True
        scene.unspread = set()
        scene.check()
        assert scene.request("PUT", "/shop", {"spread": False}).status == 409
        assert scene.request("PUT", "/small", {"spread": False}).json["spread"] is False
        scene.unspread = {"small"}
        scene.write("small", {f"k{key}": 1 for key in range(50)})
        scene.check()


def await_status(node, *texts):
    def find():
        said = node.status()
        return all(text in said for text in texts) and said

    try:
        return until(find, "", seconds=LONG_TIMEOUT_S, pause=0.2)
    except AssertionError:
        raise AssertionError(f"the status lacks {texts}:\n{node.status()}") from None


def await_reply(node, text, *arguments):
    try:
        until(lambda: text in refusal(node, *arguments), "", seconds=LONG_TIMEOUT_S, pause=0.2)
    except AssertionError:
        raise AssertionError(f"{arguments} gets {refusal(node, *arguments)}, not {text}") from None


def remove(cluster, node):
    node.drain()
    await_reply(cluster.living[0], "OK", "CLUSTER", "FORGET", os.path.basename(node.directory))
    shutil.rmtree(node.directory)
    eventually(
        lambda: node.address not in cluster.living[0].request("GET", "/membership").json, "the node is not forgotten"
    )


# The nodes and their engines need both processors.
@pytest.mark.alone
def test_going_back_to_one_node_keeps_every_file(home):
    # On a busy machine a slow node must not count as dead.
    with Spread(binary(), home, 3, "--ttl", "10s", replicas=2, shards=1) as cluster:
        one, *others = cluster.nodes
        scene = Scene(cluster).fill_lightly().upload(150, 300_000, others[0])
        assert one.redis("CONFIG", "SET", "replicas", "all") == "OK"
        eventually(lambda: one.map()["replicas"] == 3, "the map stays")
        assert "2 would be left" in refusal(one, "CLUSTER", "RESHARD", "node2", 0)
        await_status(one, "holds 128 of 128 groups, none moving", "copies   complete")
        assert scene.copies_on([one]) == 1
        for node in others:
            node.drain()
        await_reply(one, "FORGET needs a majority", "CLUSTER", "FORGET", "node2")
        assert one.redis("CLUSTER", "FORGET", "node2", "FORCE") == "OK"
        eventually(lambda: "single node" in one.log()[one.run_start :], "it does not go on alone", one)
        scene.read_all()
        await_status(one, "All is well.")


def test_a_value_that_is_too_long_for_a_cluster_stays_on_its_node_when_its_group_leaves(home):
    with Spread(binary(), home, 1, shards=1) as cluster:
        first = cluster.nodes[0]

        def ask(*command):
            with closing(first.connect()) as redis:
                redis("SELECT", "shop")
                return redis(*command)

        def set_weight(weight, group_count):
            eventually(lambda: refusal(first, "CLUSTER", "RESHARD", first.name, weight) == "OK", "no reshard", first)
            eventually(lambda: f"holds {group_count} of 128" in first.status(), "the groups do not move", first)

        for field in range(4):
            ask("HSET", "long", field, "x" * 4_200_000)
        ask("SET", "short", 1)
        cluster.add()
        cluster.add()
        set_weight(0, 0)
        eventually(lambda: first.metric("keys") <= 1, "the node keeps the records of other nodes", first)
        set_weight(100, 128)
        assert [ask("GET", "short"), ask("HLEN", "long")] == ["1", 4]


@pytest.mark.all
def test_appends_to_files_on_each_others_node_do_not_stop_the_transfers_of_both(home):
    def append(session):
        ftp.store(*session, b"more", "APPE")

    with Spread(binary(), home, 3, "--ttl", "10s", *ftp.OPTIONS, replicas=2, shards=1) as cluster, ExitStack() as stack:
        one, two, _ = cluster.nodes
        scene, sessions = Scene(cluster), []
        for node, holder in (one, two), (two, one):
            known = set(scene.files)
            scene.upload(36, 2_200_000, holder)
            eventually(lambda: scene.copies_on(cluster.nodes) >= 2, "the files do not arrive")
            for path in scene.files.keys() - known:
                if not scene.copies_on([node], [path]):
                    client = stack.enter_context(closing(ftp.connect(node, "admin", cluster.token)))
                    sessions.append((client, path.removeprefix("/file")))
        with ThreadPoolExecutor(len(sessions)) as pool:
            appends, longest = [pool.submit(append, session) for session in sessions], 0
            while not all(job.done() for job in appends):
                started = time.monotonic()
                scene.upload(1, 10)
                longest = max(longest, time.monotonic() - started)
        # A node waits 5 s for a piece.
        assert [longest < 4, {job.result() for job in appends}] == [True, {None}], longest
        for client, path in sessions:
            assert ftp.fetch(client, path) == scene.files["/file" + path] + b"more"


def test_a_file_does_not_count_as_lost_while_its_only_holder_is_busy(home):
    with Spread(binary(), home, 2, "--test-routes", "--client-memory", "64MiB", replicas="all", shards=1) as cluster:
        holder, other = cluster.nodes
        scene = Scene(cluster).upload(1, 1000)
        eventually(lambda: scene.copies_on(cluster.nodes) == 2, "the file does not arrive")
        other.drain()
        (version,) = scene.versions.values()
        os.remove(f"{other.directory}/files/{version}")
        holder.request("GET", f"/_test/unbalance?n={64 << 20}")
        other.start()
        eventually(lambda: "file missing" in other.log(), "the fetch does not fail", other)
        assert "is busy or does not answer" in other.log()
        assert "files_lost" not in other.log()
        # A clean stop would report the memory that the test has taken.
        holder.kill()


@pytest.mark.all
@pytest.mark.soak
def test_forget_says_how_many_files_it_would_lose_and_lost_files_block_no_move(home):
    with Spread(binary(), home, 3, replicas=3, shards=1) as cluster:
        one, *others = cluster.nodes
        scene = Scene(cluster).upload(20, 1000)
        eventually(lambda: scene.copies_on(cluster.nodes) == 3, "the files do not arrive")
        lost = list(scene.files)[:3]
        for node in cluster.nodes:
            node.drain()
        for node in others:
            for path in lost:
                os.remove(f"{node.directory}/files/{scene.versions[path]}")
            node.start()
        two = [node.wait_ready() for node in others][0]
        wait_dead(cluster)
        await_reply(two, "last copy of 3 files", "CLUSTER", "FORGET", "node1")
        assert two.redis("CLUSTER", "FORGET", "node1", "FORCE") == "OK"
        await_status(two, "No live node has the contents of 3 files", "too few of 0 groups and 3 files")
        await_reply(two, "OK", "CONFIG", "SET", "replicas", 2)
        cluster.add()
        cluster.await_stable()
        for path in lost:
            assert scene.request("DELETE", path).status // 100 == 2
            del scene.files[path]
        for node in cluster.living:
            await_status(node, "All is well.", "copies   complete")
        assert scene.copies_on(cluster.living) >= 2


@pytest.mark.soak
def test_an_emptied_node_takes_no_file_and_no_pending_hook_with_it_while_uploads_go_on(home):
    with Receiver() as receiver, Spread(binary(), home, 3, *HOOKS, replicas=2, shards=1) as cluster:
        node, *others = cluster.nodes
        scene, ends = Scene(cluster), threading.Event()
        receiver.replies["/shop"] = 503
        assert scene.request("PUT", "/hooks/shop", {"topics": ["shop/k*"], "url": receiver.url + "/shop"}).status == 201
        scene.fill_lightly().upload(100, 300_000)
        before = list(scene.files)

        def upload():
            while not ends.is_set():
                others[0].request("PUT", f"/file/admin/steady{time.monotonic_ns() % 8}", bytes(1 << 20), cluster.token)

        uploader = threading.Thread(target=upload)
        uploader.start()
        try:
            assert node.redis("CLUSTER", "RESHARD", "node1", 0) == "OK"
            await_status(node, "holds 0 of 128 groups")
            assert scene.copies_on(others, before) == 2
            assert [one["weight"] for one in node.request("GET", "/membership?detail=1").json.values()] == [0, 1, 1]
            remove(cluster, node)
        finally:
            ends.set()
            uploader.join()
        scene.read_all()
        del receiver.replies["/shop"]
        eventually(
            lambda: len({post.json["key"] for post in receiver.at("/shop", accepted=True)}) == 300,
            "a hook's change is lost",
        )


@pytest.mark.soak
def test_a_node_keeps_its_groups_while_the_others_have_no_space_for_its_files(home):
    try:
        disk = Mount(home, "tmpfs", 64)
    except subprocess.CalledProcessError:
        pytest.skip("it needs the right to mount a disk")
    try:
        with Spread(binary(), home, 2, replicas=2, shards=1) as cluster:
            scene = Scene(cluster).fill_lightly().upload(60, 1 << 20)
            cluster.folder = disk.path
            node, small = cluster.nodes[0], cluster.add()
            cluster.folder = home
            eventually(
                lambda: "no room for more groups" in small.log()[small.run_start :], "it takes all groups", small
            )
            assert node.redis("CLUSTER", "RESHARD", "node1", 0) == "OK"
            assert "holds 0 " not in await_status(node, "no progress")
            cluster.add()
            await_status(node, "holds 0 of 128 groups")
            remove(cluster, node)
            assert scene.copies_on(cluster.living) >= 2
            scene.read_all()
    finally:
        disk.unmount()


@pytest.mark.soak
def test_a_file_that_one_of_two_nodes_has_no_space_for_is_a_problem_until_it_is_deleted(home):
    try:
        disk = Mount(home, "tmpfs", 64)
    except subprocess.CalledProcessError:
        pytest.skip("it needs the right to mount a disk")
    try:
        with Spread(binary(), home, 1, shards=1) as cluster:
            cluster.folder = disk.path
            node, _ = cluster.nodes[0], cluster.add()
            await_status(node, "All is well.", "copies   complete")
            assert node.request("PUT", "/file/admin/large", bytes(80 << 20), cluster.token).status == 201
            await_status(node, "(files_missing, ")
            assert node.request("DELETE", "/file/admin/large", token=cluster.token).status // 100 == 2
            assert "files_missing" not in await_status(node, "copies   complete")
    finally:
        disk.unmount()


@pytest.mark.soak
def test_with_all_nodes_of_a_zone_dead_everything_is_read_and_the_status_names_what_helps(home):
    with Spread(binary(), home, 1, "--zone", "a", replicas=3, shards=2) as cluster:
        cluster.options = ()
        for zone in "bcab":
            cluster.add("--zone", zone)
        scene, zones = Scene(cluster), dict(zip((node.address for node in cluster.nodes), "abcab"))
        scene.wait_map(
            lambda map: (
                all(sorted(zones[one] for one in group) == list("abc") for group in map["groups"])
                and min(held(map, node) for node in cluster.nodes) == 64
            ),
            "a group lacks a zone",
        )
        assert {
            address: one["zone"] for address, one in scene.request("GET", "/membership?detail=1").json.items()
        } == zones
        eventually(lambda: scene.request("PUT", "/bank", {"consistency": "strong"}).status == 200, "no strong table")
        scene.write("bank", {f"k{key}": key + 1 for key in range(20)})
        scene.fill_lightly().upload(100, 50_000)
        for node in cluster.nodes:
            await_status(node, "All is well.", "copies   complete")
        for node in cluster.nodes[::3]:
            node.kill()
        wait_dead(cluster)
        scene.read_all()
        await_status(cluster.living[0], "too few of 128 groups and 100 files\n", "CLUSTER RESHARD")
        assert cluster.living[0].redis("CLUSTER", "RESHARD") == "OK"
        await_status(cluster.living[0], "copies   complete")
        assert scene.copies_on(cluster.living) == 3


@pytest.mark.soak
def test_a_write_whose_replicas_have_no_majority_is_refused_with_that_reason(home):
    with Spread(binary(), home, 3, replicas=2, shards=1) as cluster:
        one, dead = cluster.holders("n", "shop")
        refusing = held(cluster.map, dead)
        dead.kill()
        wait_dead(cluster)
        with closing(one.connect()) as redis:
            redis("SELECT", "shop")
            with pytest.raises(Refusal, match="replicas of this key"):
                redis("INCR", "n")
            await_status(one, f"read-modify-writes refused in {refusing} groups", "CLUSTER RESHARD")
            assert one.redis("CLUSTER", "RESHARD") == "OK"
            await_status(one, "copies   complete", "none moving")
            assert redis("INCR", "n") == 1


@pytest.mark.soak
def test_with_auto_every_record_outlives_half_of_six_nodes_and_force_lets_the_rest_go_on(home):
    with Spread(binary(), home, 6, replicas=None, shards=1) as cluster:
        assert cluster.map["replicas"] == 4
        scene = Scene(cluster).fill()
        scene.check()
        for node in cluster.nodes[::2]:
            node.kill()
        scene.check_through_every_node()
        wait_dead(cluster)
        assert [name for name in scene.records if not scene.holders(*name)] == []
        scene.check()
        assert cluster.living[0].redis("CLUSTER", "FORGET", "node1", "FORCE") == "OK"
        cluster.await_stable()
        scene.change(1)
        scene.check()


def force_without_holders(home, survivor_count):
    with Spread(binary(), home, 3 + survivor_count, replicas=2, shards=survivor_count) as cluster:
        scene, (emptied, *holders, dead) = Scene(cluster), cluster.nodes
        # While a member is dead, a node keeps the newer records of the groups that it gives away.
        dead.kill()
        wait_dead(cluster)
        assert emptied.redis("CLUSTER", "RESHARD") == "OK"
        cluster.await_stable()
        keys = [f"k{key}" for key in range(200)]
        scene.write("shop", dict.fromkeys(keys, 1))
        assert emptied.redis("CLUSTER", "RESHARD", "node1", 0) == "OK"
        scene.wait_map(lambda map: held(map, emptied) == 0, "the node is not emptied")
        scene.write("shop", dict.fromkeys(keys))
        scene.check(is_swept=False)
        for node in holders[-2:]:
            node.kill()
        lost = sum(set(group) == {node.address for node in holders[-2:]} for group in cluster.map["groups"])
        wait_dead(cluster)
        assert emptied.redis("CLUSTER", "FORGET", os.path.basename(dead.directory), "FORCE") == "OK"

        def listed():
            """A table without records may be unknown."""
            eventually(
                lambda: scene.request("GET", "/shop/keys").status != 503, "the lost groups do not begin again", emptied
            )
            answer = scene.request("GET", "/shop/keys")
            return [] if answer.status == 404 else answer.json

        assert listed() == []
        assert f"groups lost count={lost} " in emptied.log()[emptied.run_start :]
        emptied.kill()
        emptied.start()
        emptied.wait_ready()
        assert listed() == []


@pytest.mark.all
@pytest.mark.soak
def test_deleted_keys_stay_deleted_on_the_last_survivor_of_force(home):
    force_without_holders(home, 1)


@pytest.mark.soak
def test_deleted_keys_stay_deleted_on_two_survivors_of_force(home):
    force_without_holders(home, 2)


@pytest.mark.soak
def test_two_of_six_nodes_die_and_their_copies_are_made_again(home):
    with Spread(binary(), home, 6, "--heal-after", "5", replicas=3, shards=1) as cluster:
        scene = Scene(cluster).fill()
        scene.check()
        for node in cluster.nodes[:2]:
            node.kill()
        scene.check_through_every_node()
        scene.check(is_swept=False)
        cluster.await_stable()
        scene.check(is_swept=False)


@pytest.mark.soak
def test_the_copies_of_a_record_lie_in_different_zones(home):
    with Spread(binary(), home, 1, "--zone", "a", replicas=2, shards=1) as cluster:
        cluster.options = ()
        for zone in "abb":
            cluster.add("--zone", zone)
        zone_a = {node.address for node in cluster.nodes[:2]}
        Scene(cluster).wait_map(
            lambda map: all((len(group), len(zone_a & set(group))) == (2, 1) for group in map["groups"]),
            "a group lies in one zone",
        )


@pytest.mark.soak
def test_a_node_without_space_refuses_groups_and_they_stay_where_they_are(home):
    with Spread(binary(), home, 3, replicas=2, shards=1) as cluster:
        scene = Scene(cluster)
        scene.write("shop", {f"k{key}": "x" * 20000 for key in range(2000)})
        node = cluster.add("--max-memory", "8MiB")
        eventually(lambda: "no room for more groups" in node.log()[node.run_start :], "it takes all groups", node)
        scene.wait_map(
            lambda map: held(map, node) < 32 and all(len(group) == 2 for group in map["groups"]),
            "the move does not end",
        )
        scene.check()


@pytest.mark.soak
def test_a_node_with_too_many_tables_takes_no_groups_and_says_that_it_lacks_records(home):
    with Spread(binary(), home, 3, "--ttl", "10s", replicas=2, shards=1) as cluster:
        full, leaving, other = cluster.nodes
        # Users' private spaces take the same numbers, even if they are empty.
        with closing(full.connect()) as redis:
            for start in range(0, 1 << 20, 4096):
                redis.send_only(*[("SELECT", f"t{number}") for number in range(start, start + 4096)], ("ECHO", "end"))
                while redis.line() != b"end":
                    pass
        keys = [f"k{number}" for number in range(100)]
        logs = [f"/inbox/log/{key}" for key in keys if full not in cluster.holders(key, "inbox")]
        for path in logs:
            leaving.expect(201, "PUT", path, ["an entry"], cluster.token)
        # This node makes the table, and then sends the record to the one that can't.
        key = next(key for key in keys if cluster.holders(key, "shop") == [other, full])
        other.expect(201, "PUT", f"/shop/key/{key}", {"value": 1}, cluster.token)
        eventually(lambda: "too many tables" in full.status(), "it says that all is well", full)

        assert leaving.redis("CLUSTER", "RESHARD", "node2", 0) == "OK"
        eventually(
            lambda: "no room for more groups" in full.log() or held(leaving.map(), leaving) == 0, "nothing moves", full
        )
        other.kill()
        wait_dead(cluster)
        assert {leaving.request("GET", path, None, cluster.token).status for path in logs} == {200}


@pytest.mark.all
def test_a_deleted_key_stays_deleted_if_a_script_locks_it_while_its_group_leaves_and_returns(home):
    with Spread(binary(), home, 3, "--ttl", "10s", replicas=2, shards=1) as cluster:
        node, other, _ = cluster.nodes
        keys = [key for key in (f"k{number}" for number in range(40)) if cluster.holders(key, "shop")[0] is node]
        scene = Scene(cluster)
        scene.write("shop", dict.fromkeys(keys, 1))
        with ExitStack() as stack:
            scripts = [stack.enter_context(closing(node.connect())) for _ in keys]
            for redis, key in zip(scripts, keys, strict=True):
                redis("SELECT", "shop")
                hold_key(redis, key, 20, reads=True)
            assert other.redis("CLUSTER", "RESHARD", "node1", 0) == "OK"
            scene.wait_map(lambda map: held(map, node) == 0 and not map["moving"], "the node is not emptied")
            for key in keys:
                other.expect(200, "DELETE", f"/shop/key/{key}", None, cluster.token)
            # A copy would bring the tombstones. Their count can lag by a second.
            time.sleep(1.5)
            eventually(lambda: not any(one.metric("tombstones") for one in cluster.nodes), "tombstones stay", other)
            assert other.redis("CLUSTER", "RESHARD", "node1", 1) == "OK"
            cluster.await_stable()
            for redis in scripts:
                redis.line()
        assert {node.request("GET", f"/shop/key/{key}", None, cluster.token).status for key in keys} == {404}
