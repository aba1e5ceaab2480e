"""What covers many groups, on four nodes with two copies.

Lists, counts, files, hooks, backups and restores. The tests share one cluster, and the later ones add and kill nodes.
"""

import json
import os
import pathlib
import re
import struct
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing

import pytest

from harness import ftp, until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.ports import free_port
from harness.receiver import PUSH_KEYS, Receiver
from harness.spread import ADMIN, LONG_TIMEOUT_S, Spread
from harness.subscribers import Socket

pytestmark = pytest.mark.all

OPTIONS = ("--ttl", "3000", "--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8", *ftp.OPTIONS)
BOOKS = {f"{'ab'[n % 2]}/{n:04}": n for n in range(3000)} | {f"long/{n}": str(n) * 200_000 for n in range(8)}


def ask(node, status, method, path, body=None, token=None, headers=()):
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        return http.expect(status, method, path, body, token, headers)


def log_in(node, user):
    return ask(node, 200, "POST", f"/auth/{user}", {"secret": ADMIN}).json["token"]


def values(node, table, token=None):
    return {key: record["value"] for key, record in ask(node, 200, "GET", f"/{table}/store", token=token).json.items()}


def eventually(find, expected, what):
    try:
        until(lambda: find() == expected, what, seconds=60, pause=0.1)
    except AssertionError:
        assert find() == expected


class Scene:
    def __init__(self, home, receiver, cluster):
        self.home, self.receiver, self.cluster = home, receiver, cluster
        self.nodes, self.admin = self.cluster.nodes, self.cluster.token
        self.ada, self.bob, self.files = log_in(self.nodes[0], "ada"), log_in(self.nodes[0], "bob"), {}
        self.store("books", BOOKS)
        self.upload(self.nodes[0], "early.bin", os.urandom(100_000))
        self.webhook("early", "early/*")
        self.store("early", {f"sent{n}": n for n in range(50)})
        self.receiver.wait("/early", 50)
        self.receiver.replies["/early"] = 503
        self.store("early", {f"owed{n}": n for n in range(50)})
        self.nodes[0].redis("CONFIG", "SET", "replicas", "2")
        until(lambda: self.nodes[0].map()["replicas"] == 2, "no map is made", self.nodes[0], LONG_TIMEOUT_S, 0.1)
        self.cluster.await_stable()
        for node in self.nodes:
            eventually(lambda: self.count(node, "books"), len(BOOKS), "a count")

    def store(self, table, records, token=None):
        for start in range(0, len(records), 1000):
            batch = dict(list(records.items())[start : start + 1000])
            assert self.nodes[0].request("POST", f"/{table}/store", batch, token or self.admin).status // 100 == 2

    def put(self, table, key, value, token=None, node=None):
        return ask(node or self.nodes[0], 201, "PUT", f"/{table}/key/{key}", {"value": value}, token or self.admin)

    def count(self, node, table, query="", token=None):
        return ask(node, 200, "GET", f"/{table}/count{query}", token=token).json["count"]

    def webhook(self, name, topic):
        ask(
            self.nodes[0],
            201,
            "PUT",
            f"/hooks/{name}",
            {"topics": [topic], "url": f"{self.receiver.url}/{name}"},
            self.admin,
        )

    def sent(self, name):
        return Counter(post.json["key"] for post in self.receiver.at("/" + name, accepted=True))

    def owed(self, node, name, token=None):
        return ask(node, 200, "GET", f"/hooks/{name}", token=token or self.admin).json["owed"]

    def upload(self, node, name, content):
        entry = ask(node, 201, "PUT", f"/file/ada/{name}", content, self.ada).json
        self.files[name] = (entry["id"], content)

    def await_bytes_on_holders(self):
        def locations():
            return {
                name: {node.address for node in self.cluster.living if os.path.exists(f"{node.directory}/files/{id}")}
                for name, (id, _) in self.files.items()
            }

        groups = self.cluster.map["groups"]
        eventually(
            locations, {name: set(groups[int(id, 16) % 128]) for name, (id, _) in self.files.items()}, "the bytes"
        )

    def check_files(self, node, token):
        for name, (_, content) in self.files.items():
            assert ask(node, 200, "GET", f"/file/ada/{name}", token=token).body == content

    def run(self, *arguments, code=0, says=""):
        ended = subprocess.run(
            [binary(), *arguments],
            cwd=self.home,
            env={"ADMIN_PASSWORD": ADMIN, "TMPDIR": self.home},
            capture_output=True,
            text=True,
            timeout=600,
        )
        if ended.returncode != code or says not in ended.stderr:
            raise AssertionError(f"{arguments[0]} ended with {ended.returncode}: {ended.stderr}")


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("gather"))
    with Receiver() as receiver, Spread(binary(), home, 4, *OPTIONS, replicas="all") as cluster:
        yield Scene(home, receiver, cluster)


def test_files_and_debts_from_before_the_map_go_to_their_holders(scene):
    scene.await_bytes_on_holders()
    eventually(lambda: scene.owed(scene.nodes[3], "early"), 50, "what is owed")
    del scene.receiver.replies["/early"]
    eventually(lambda: scene.owed(scene.nodes[3], "early"), 0, "what is owed")
    assert scene.sent("early") == Counter(f"{kind}{n}" for kind in ("sent", "owed") for n in range(50))


def test_every_node_lists_each_record_once_and_in_order(scene):
    for node in scene.nodes:
        assert ask(node, 200, "GET", "/books/keys").json == sorted(BOOKS)
        assert list(values(node, "books").items()) == sorted(BOOKS.items())
        assert scene.count(node, "books", "?prefix=a/") == 1500
    keys, path = [], "/books/keys?prefix=b/&limit=400"
    while path:
        page = ask(scene.nodes[len(keys) // 400], 200, "GET", path)
        keys += page.json
        path = "link" in page.headers and re.match("<(.*)>", page.headers["link"])[1]
    assert keys == sorted(key for key in BOOKS if key.startswith("b/"))


def test_a_node_finds_a_table_of_which_it_has_never_had_a_record(scene):
    def stranger(table):
        scene.put(table, "k", 1, node=scene.cluster.holders("k", table)[0])
        return scene.cluster.non_holders("k", table)[0]

    assert ask(stranger("rare1"), 200, "GET", "/rare1/keys").json == ["k"]
    assert scene.count(stranger("rare2"), "rare2") == 1
    assert ask(stranger("rare3"), 200, "DELETE", "/rare3/keys?prefix=", token=scene.admin).json == {"deleted": 1}
    assert Socket(stranger("rare4")).reply("keys", table="rare4")["keys"] == ["k"]
    ask(stranger("rare5"), 200, "GET", "/rare5")
    ask(stranger("rare6"), 409, "PUT", "/rare6", {"consistency": "strong"}, scene.admin)
    tables = ask(stranger("rare7"), 200, "GET", "/admin/tables", token=scene.admin).json["tables"]
    assert {table["name"]: table["keys"] for table in tables if table["name"] in ("books", "rare3", "rare7")} == {
        "books": len(BOOKS),
        "rare7": 1,
    }
    ask(scene.nodes[0], 404, "GET", "/never/keys")
    assert scene.count(scene.nodes[0], "never") == 0


def test_lists_and_deletions_keep_to_the_rules_on_every_holder(scene):
    ask(scene.nodes[0], 200, "PUT", "/notes", {"read": "owner"}, scene.admin)
    scene.store("notes", {f"n/ada{n:02}": n for n in range(40)}, scene.ada)
    scene.store("notes", {f"n/bob{n:02}": n for n in range(40)}, scene.bob)
    narrow = subprocess.check_output(
        [binary(), "token", "--dir", scene.nodes[0].directory, "--sub", "app", "--read", "shelf/a*"], text=True
    ).strip()
    ask(scene.nodes[0], 200, "PUT", "/shelf", {"read": "granted"}, scene.admin)
    scene.store("shelf", {f"{letter}{n}": n for letter in "ab" for n in range(20)})
    for n in range(20):
        ask(scene.nodes[n % 4], 200, "PUT", f"/v1/kv/k{n:02}", b"1", scene.ada)
    for node in scene.nodes:
        eventually(
            lambda: ask(node, 200, "GET", "/notes/keys", token=scene.ada).json,
            [f"n/ada{n:02}" for n in range(40)],
            "a list",
        )
        eventually(lambda: scene.count(node, "shelf", token=narrow), 20, "a count")
        eventually(lambda: len(ask(node, 200, "GET", "/v1/kv", token=scene.ada).json), 20, "a private list")
        assert ask(node, 200, "GET", "/v1/kv", token=scene.bob).json == []
        ask(node, 401, "GET", "/notes/keys")
    assert ask(scene.nodes[1], 200, "DELETE", "/notes/keys?prefix=n/", token=scene.bob).json == {"deleted": 40}
    assert [scene.count(node, "notes", token=scene.admin) for node in scene.nodes] == [40] * 4


def test_a_list_shows_a_strong_write_and_the_write_that_a_token_names(scene):
    ask(scene.nodes[0], 200, "PUT", "/ledger", {"consistency": "strong"}, scene.admin)
    for n in range(12):
        scene.put("ledger", f"k{n}", n, node=scene.nodes[n % 4])
        assert len(values(scene.nodes[(n + 1) % 4], "ledger")) == n + 1
        token = scene.put("drafts", f"k{n}", n, node=scene.nodes[n % 4]).headers["x-needletail-token"]
        assert (
            len(
                ask(scene.nodes[(n + 2) % 4], 200, "GET", "/drafts/keys", headers=["X-Needletail-Token: " + token]).json
            )
            == n + 1
        )


def test_only_the_holders_keep_a_files_bytes_and_every_node_serves_them(scene):
    for n in range(16):
        scene.upload(scene.nodes[n % 4], f"pics/{n}.bin", os.urandom(2_500_000 if n == 0 else (n - 1) * 5000))
    scene.await_bytes_on_holders()
    for node in scene.nodes:
        scene.check_files(node, scene.ada)
        part = ask(node, 206, "GET", "/file/ada/pics/0.bin", token=scene.ada, headers=["Range: bytes=1000000-2200000"])
        assert part.body == scene.files["pics/0.bin"][1][1_000_000:2_200_001]
        ask(node, 403, "GET", "/file/ada/pics/1.bin", token=scene.bob)
    with closing(ftp.connect(scene.nodes[1], "ada", ADMIN)) as client:
        client.rename("pics", "old pics")
        client.rename("old pics", "photos")
        scene.files = {name.replace("pics", "photos"): file for name, file in scene.files.items()}
        assert len(client.nlst("photos")) == 16
        assert all(ftp.fetch(client, name) == content for name, (_, content) in scene.files.items())
    scene.await_bytes_on_holders()


def test_each_change_is_sent_once_and_any_node_shows_all_that_is_owed(scene):
    scene.webhook("orders", "orders/*")
    scene.webhook("plain", "default/*")
    keys = [f"k{n}" for n in range(200)]
    scene.receiver.replies["/orders"] = 503
    scene.store("orders", dict.fromkeys(keys, 1))
    scene.store("default", dict.fromkeys(keys, 1))
    for node in scene.nodes:
        eventually(lambda: scene.owed(node, "orders"), 200, "what is owed")
    del scene.receiver.replies["/orders"]
    for path in "/orders", "/plain":
        scene.receiver.wait(path, 200, accepted=True)
    eventually(lambda: [scene.owed(node, "orders") for node in scene.nodes], [0] * 4, "what is owed")
    assert (scene.sent("orders"), scene.sent("plain")) == (Counter(keys), Counter(keys))
    assert [node.metric("hook_deliveries_total") > 0 for node in scene.nodes] == [True] * 4


def test_no_push_goes_to_a_user_who_is_online_at_another_node(scene):
    push = {"endpoint": scene.receiver.url + "/push", "keys": PUSH_KEYS}
    ask(
        scene.nodes[0],
        201,
        "PUT",
        "/hooks/push",
        {"topics": ["inbox/*"], "push": push, "unless": "online/ada"},
        scene.ada,
    )
    scene.webhook("witness", "inbox/*")
    with closing(Connection(scene.cluster.holders("ada", "online")[0])) as page:
        page.send(encode_request("GET", "/subscribe?hold=online/ada&linger=1s", token=scene.ada))
        assert page.head().status == 200
        # This answer comes after all nodes have learned of the hold.
        scene.webhook("later", "nothing/*")
        scene.store("inbox", {f"k{n}": n for n in range(30)})
        scene.receiver.wait("/witness", 30)
        time.sleep(1)
        eventually(lambda: scene.owed(scene.nodes[0], "push", scene.ada), 0, "what is owed")
        assert scene.receiver.at("/push") == []
    until(lambda: scene.put("inbox", "late", 1) and scene.receiver.at("/push"), "no push comes", pause=0.3)


def check_restored(scene, node, admin, expected):
    ada = log_in(node, "ada")
    assert node.request("POST", "/auth/bob", {"secret": "not his secret"}).status == 401
    for table, records in expected.items():
        eventually(lambda: values(node, table, admin), records, "a restored table")
    assert ask(node, 200, "GET", "/v1/kv/mine", token=ada).body == b"private"
    ask(node, 401, "GET", "/diary/keys")
    assert list(values(node, "diary", ada)) == ["monday"]
    assert ask(node, 200, "GET", "/vault").json["consistency"] == "strong"
    assert [json.loads(entry) for entry in entries(node)] == [f"{n:03}" * 700 for n in range(120)]
    for table in ("everywhere", "ledger"):
        eventually(lambda: entries(node, table), entries(node), "a log with an age limit")
        eventually(
            lambda: ask(node, 200, "GET", f"/{table}/key/room").json["value"].get("keep_for_ms"),
            7 * 86_400_000,
            "its limit",
        )
    scene.check_files(node, ada)


def entries(node, table="chat"):
    found, offset = [], "-1"
    while True:
        page = ask(node, 200, "GET", f"/{table}/log/room?offset={offset}")
        found += [json.dumps(entry) for entry in page.json]
        offset = page.headers["stream-next-offset"]
        if "stream-up-to-date" in page.headers:
            return found


def crc32c(data, crc):
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def split_backup(whole):
    """Each outer block without its checksum, and the backup of the node that follows it. See formats.md."""
    parts, start = [], 24
    while start < len(whole):
        end = start + 8 + struct.unpack_from("<I", whole, start + 4)[0]
        length = struct.unpack_from("<Q", whole, end + 16)[0] if end + 4 < len(whole) else 0
        parts.append((whole[start:end], whole[end + 4 : end + 4 + length]))
        start = end + 4 + length
    return parts


def join_backup(parts):
    length = 24 + sum(len(block) + 4 + len(backup) for block, backup in parts)
    whole, crc = b"", 0
    for block, backup in [(b"ntl-bak\n" + struct.pack("<IQ", 2, length), b""), *parts]:
        crc = crc32c(block, crc)
        whole += block + struct.pack("<I", crc) + backup
    return whole


def test_a_restore_never_applies_a_rule_that_a_later_part_of_the_backup_replaces(scene):
    def parts_with(keep_for):
        ask(scene.nodes[0], 200, "PUT", "/changing", {"keep_for": keep_for}, scene.admin)
        scene.run("backup", f"http://{scene.nodes[0].address}", f"{keep_for}.backup")
        with open(f"{scene.home}/{keep_for}.backup", "rb") as file:
            return split_backup(file.read())

    # As if the rule had changed after the first part.
    earlier, later = parts_with("777d"), parts_with("888d")
    with open(scene.home + "/mixed.backup", "wb") as file:
        file.write(join_backup(earlier[:1] + later[1:]))
    folder = pathlib.Path(scene.home, "mixed")
    with Node(binary(), str(folder), env=scene.cluster.env, shards=1, port=free_port()).wait_ready() as single:
        scene.run("restore", "mixed.backup", f"http://127.0.0.1:{single.port}")
        journal = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert b'"888d"' in journal and b'"777d"' not in journal


def test_a_restore_asks_for_the_option_that_a_later_part_of_the_backup_has(scene):
    def parts_with(rule):
        scene.nodes[0].redis("CONFIG", "SET", "table-write", rule)
        expected = scene.nodes[0].redis("CONFIG", "GET", "table-write")
        for node in scene.nodes:
            until(lambda: node.redis("CONFIG", "GET", "table-write") == expected, "the option does not arrive", node)
        scene.run("backup", f"http://{scene.nodes[0].address}", f"{rule}.backup")
        return split_backup(pathlib.Path(scene.home, f"{rule}.backup").read_bytes())

    # The later one is the default, which the new node has, and which the following tests need.
    earlier, later = parts_with("admin"), parts_with("owner")
    pathlib.Path(scene.home, "options.backup").write_bytes(join_backup(earlier[:1] + later[1:]))
    folder = pathlib.Path(scene.home, "options")
    with Node(binary(), str(folder), env=scene.cluster.env, shards=1, port=free_port()).wait_ready() as single:
        scene.run("restore", "options.backup", f"http://127.0.0.1:{single.port}")


def test_a_backup_of_one_node_has_the_whole_cluster_and_restores_into_a_directory_or_a_cluster(scene):
    ask(scene.nodes[0], 200, "PUT", "/diary", {"read": "owner"}, scene.admin)
    ask(scene.nodes[0], 200, "PUT", "/vault", {"consistency": "strong"}, scene.admin)
    scene.put("diary", "monday", 1, scene.ada)
    scene.put("diary", "tuesday", 2, scene.bob)
    for n in range(20):
        scene.put("vault", f"k{n}", n)
    scene.put("default", "plain", "on every node")
    scene.upload(scene.nodes[2], "late.bin", os.urandom(1_500_000))
    ask(scene.nodes[1], 200, "PUT", "/v1/kv/mine", b"private", scene.ada)
    for n in range(120):
        ask(scene.nodes[1], 201, "POST", "/chat/append/room", {"value": f"{n:03}" * 700}, scene.admin)
    expected = {table: values(scene.nodes[0], table) for table in ("books", "vault", "default")}
    ask(scene.nodes[0], 200, "PUT", "/everywhere", {"spread": False}, scene.admin)
    ask(scene.nodes[0], 200, "PUT", "/ledger", {"consistency": "strong"}, scene.admin)
    for n in range(120):
        for table in ("everywhere", "ledger"):
            ask(
                scene.nodes[1],
                201,
                "POST",
                f"/{table}/append/room?keep_for=7d",
                {"value": f"{n:03}" * 700},
                scene.admin,
            )
    scene.webhook("restored", "books/*")
    scene.run("backup", f"http://{scene.nodes[3].address}", "all.backup")

    with open(scene.home + "/all.backup", "rb") as file, open(scene.home + "/cut.backup", "wb") as cut:
        whole = file.read()
        # All that is left is sound: only the last part is missing.
        cut.write(whole[: whole.rindex(b"ntl-bak\n")])
    scene.run("restore", "cut.backup", "cut", code=1, says="truncated")
    scene.run("restore", "all.backup", f"http://{scene.nodes[0].address}", code=1, says="without records")

    scene.run("restore", "all.backup", "single")
    with Node(
        binary(), scene.home + "/single", env=scene.cluster.env, shards=3, port=free_port()
    ).wait_ready() as single:
        check_restored(scene, single, log_in(single, "admin"), expected)

    os.mkdir(scene.home + "/new")
    with Spread(binary(), scene.home + "/new", 3, *OPTIONS, shards=1) as new:
        new.nodes[0].redis("CONFIG", "SET", "table-read", "admin")
        scene.run("restore", "all.backup", f"http://{new.nodes[1].address}", code=1, says="--table-read public")
        new.nodes[0].redis("CONFIG", "SET", "table-read", "public")
        scene.run("restore", "all.backup", f"http://{new.nodes[1].address}")
        for node in new.nodes:
            check_restored(scene, node, new.token, expected)
        ask(new.nodes[0], 201, "POST", "/chat/append/room", {"value": "new"}, new.token)
        eventually(lambda: len(entries(new.nodes[2])), 121, "a restored log")
        ask(new.nodes[0], 201, "PUT", "/books/key/new", {"value": 1}, new.token)
        scene.receiver.wait("/restored", 1)
    assert scene.sent("restored") == {"new": 1}
    assert [name for name in os.listdir(scene.home) if "restore" in name] == []


def test_during_a_join_lists_stay_whole_and_no_hook_is_lost(scene):
    scene.webhook("moving", "moving/*")
    scene.webhook("stuck", "stuck/*")
    scene.receiver.replies["/stuck"] = 503
    scene.store("stuck", {f"k{n}": n for n in range(100)})
    written, errors, ends = [], [], threading.Event()

    def write():
        scene.put("moving", f"k{len(written)}", 1, node=scene.nodes[len(written) % 4])
        written.append(f"k{len(written)}")

    def read():
        node = scene.nodes[len(written) % 4]
        assert ask(node, 200, "GET", "/books/keys").json == sorted(BOOKS)
        assert scene.count(node, "books") == len(BOOKS)
        scene.check_files(node, scene.ada)

    def repeat(step):
        try:
            while not ends.wait(0.01):
                step()
        except Exception as error:
            errors.append(error)

    workers = [threading.Thread(target=repeat, args=[step]) for step in (write, read)]
    for worker in workers:
        worker.start()
    try:
        scene.cluster.add()
        scene.cluster.await_stable()
        # The old senders hand their groups over after the map has changed.
        time.sleep(2)
    finally:
        ends.set()
        for worker in workers:
            worker.join()
    assert errors == []
    del scene.receiver.replies["/stuck"]
    eventually(lambda: set(written) - set(scene.sent("moving")), set(), "the changes")
    eventually(lambda: len(scene.sent("stuck")), 100, "the debts")
    repeated = sum(scene.sent("moving").values()) - len(written)
    print(f"{repeated} of {len(written)} changes were sent again during the join")
    assert set(scene.sent("stuck").values()) == {1}
    # A sender that loses a group quickly repeats its last changes. The receiver must be able to tell.
    assert len({(post.json["key"], post.headers["webhook-id"]) for post in scene.receiver.at("/moving")}) == len(
        written
    )
    assert ask(scene.nodes[4], 200, "GET", "/books/keys").json == sorted(BOOKS)
    scene.await_bytes_on_holders()


def test_after_a_death_the_other_holders_list_and_send_and_without_a_holder_the_answer_is_503(scene):
    scene.webhook("death", "death/*")
    scene.store("death", {f"old{n}": n for n in range(100)})
    scene.receiver.wait("/death", 100)
    time.sleep(1.5)
    scene.receiver.replies["/death"] = 503
    scene.store("death", {f"owed{n}": n for n in range(100)})
    eventually(lambda: scene.owed(scene.nodes[0], "death"), 100, "what is owed")
    first, second = scene.cluster.holders("a/0000", "books")
    node = scene.cluster.non_holders("a/0000", "books")[0]
    first.kill()
    assert ask(node, 200, "GET", "/books/keys").json == sorted(BOOKS)
    scene.check_files(node, scene.ada)
    del scene.receiver.replies["/death"]
    eventually(lambda: len(scene.sent("death")), 200, "the debts")
    assert {count for key, count in scene.sent("death").items() if key.startswith("old")} == {1}

    second.kill()
    for path in (
        "/books/keys",
        "/books/store?limit=5",
        "/books/count",
        "/never/keys",
        "/admin/tables",
        "/admin/backup",
    ):
        ask(node, 503, "GET", path, token=scene.admin)
    ask(node, 503, "DELETE", "/books/keys?prefix=a/", token=scene.admin)
    scene.run("backup", first.directory, "share.backup", code=1, says="only its part")
