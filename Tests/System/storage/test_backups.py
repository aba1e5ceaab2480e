"""Backs up real nodes, and restores them elsewhere.

`-m manual -s --size=1024` fills a node with that many MiB of random values, and measures the further memory that a
backup takes.
"""

import os
import pty
import random
import re
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress

import pytest

from harness import SEED, until
from harness.http1 import Connection, encode_request
from harness.machine import engine
from harness.members import ADMIN, Member, Redis, eventually, parallel_map
from harness.node import Node, binary

FURTHER_MEMORY_MAX = 32_000_000
#: Enough to overflow a shard's stack if each wake-up added a frame to a step that waits.
WAKING_REQUESTS = 100_000


def refused(ended, message, code=1):
    if ended.returncode != code or message not in ended.stderr.decode():
        raise AssertionError(f"ended with {ended.returncode} and {ended.stderr}, not with {code} and '{message}'")


def log_in(node, user="admin", secret=ADMIN):
    with closing(Connection(node, 120)) as connection:
        return connection.token(user, secret)


def fill(node, mib):
    dice = random.Random(SEED)
    with closing(Redis(node)) as redis:
        for batch in range(mib):
            redis.pipeline(*[("SET", f"big:{batch}:{n}", dice.randbytes(4096)) for n in range(256)])


class Sandbox(ExitStack):
    """A folder, and the nodes that run in it."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    def path(self, name):
        return os.path.join(self.folder, name)

    def read(self, name):
        with open(self.path(name), "rb") as file:
            return file.read()

    def node(self, name, *options, shards=2):
        environment = {"ADMIN_PASSWORD": ADMIN, "NEEDLETAIL_RATE": "1000000/s,1000000"}
        return self.enter_context(
            Node(binary(), self.path(name), *options, env=environment, shards=shards)
        ).wait_ready()

    def run(self, *arguments, env=None, **more):
        return subprocess.run(
            [binary(), *arguments],
            cwd=self.folder,
            env=env or {},
            timeout=600,
            **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **more},
        )

    def do(self, *arguments, **more):
        ended = self.run(*arguments, **more)
        usual = rb"needletail: (backed up \d+ bytes to|this backup has no options).*\n"
        assert (ended.returncode, re.sub(usual, b"", ended.stderr)) == (0, b"")
        return ended.stdout

    def back_up(self, node, to="backup", **more):
        return self.do("backup", f"http://127.0.0.1:{node.port}", to, "--dir", node.directory, **more)


@pytest.fixture
def sandbox(home):
    with Sandbox(home) as made:
        yield made


class Writer(threading.Thread):
    """Counts up. Each step is one transaction over several shards, with a new key and a list's new element."""

    def __init__(self, node, name):
        super().__init__(name=name, daemon=True)
        self.redis, self.acknowledged, self.stops, self.error = Redis(node), 0, False, None
        self.counters = [f"{name}:counter:{n}" for n in range(4)]
        self.start()

    def run(self):
        try:
            while not self.stops:
                step = self.acknowledged + 1
                replies = self.redis.pipeline(
                    ("MULTI",),
                    *[("INCR", key) for key in self.counters],
                    ("SET", f"{self.name}:{step}", step),
                    ("RPUSH", f"{self.name}:list", step),
                    ("EXEC",),
                )
                assert replies[-1][0] == step
                self.acknowledged = step
        except Exception as error:
            self.error = error

    def stop(self):
        self.stops = True
        self.join()
        assert self.error is None

    def check(self, node, acknowledged):
        with closing(Redis(node)) as redis:
            steps = redis("LLEN", f"{self.name}:list")
            if steps < acknowledged:
                raise AssertionError(f"{acknowledged} transactions were acknowledged, and {steps} are restored")
            assert [int(value) for value in redis("MGET", *self.counters)] == [steps] * len(self.counters)
            assert [int(value) for value in redis("LRANGE", f"{self.name}:list", 0, -1)] == list(range(1, steps + 1))
            assert sum(redis.pipeline(*[("EXISTS", f"{self.name}:{n}") for n in range(1, steps + 2)])) == steps

    def check_acknowledged(self, node, steps):
        """Replication goes key by key, so another node's backup may have a part of a later transaction."""
        with closing(Redis(node)) as redis:
            assert [int(value) >= steps for value in redis("MGET", *self.counters)] == [True] * len(self.counters)
            assert [int(value) for value in redis("LRANGE", f"{self.name}:list", 0, steps - 1)] == list(
                range(1, steps + 1)
            )
            assert sum(redis.pipeline(*[("EXISTS", f"{self.name}:{n}") for n in range(1, steps + 1)])) == steps


def test_a_backup_under_writes_has_every_acknowledged_transaction_and_no_half_one(sandbox):
    node = sandbox.node("old", "--test-limit", "snapshot-after=1MiB", shards=3)
    fill(node, 4)
    writers = [Writer(node, f"writer{n}") for n in range(3)]
    until(lambda: all(writer.acknowledged > 20 for writer in writers), "the writers do not write", node)
    marks = []
    for number in range(3):
        marks.append([writer.acknowledged for writer in writers])
        # The second backup meets a snapshot that began before it.
        if number == 1:
            with closing(Redis(node)) as redis, suppress(AssertionError):
                redis("BGREWRITEAOF")
        sandbox.back_up(node, f"backup{number}")
    parallel_map(Writer.stop, writers)
    for number, mark in enumerate(marks):
        sandbox.do("restore", f"backup{number}", f"new{number}")
        new = sandbox.node(f"new{number}", shards=number + 1)
        for writer, acknowledged in zip(writers, mark):
            writer.check(new, acknowledged)
        with closing(Redis(node)) as before, closing(Redis(new)) as after:
            assert after("GET", "big:3:255") == before("GET", "big:3:255")


def test_a_restored_node_has_the_accounts_keys_and_rules_but_another_id_and_signing_key(sandbox):
    old = sandbox.node("old", "--table-read", "authenticated")
    alice = log_in(old, "alice", "her own secret")
    key = old.request("POST", "/apikeys", {"name": "a program"}, alice).json["key"]
    for path in ["/notes/key/a", "/open/key/a", "/v1/kv/a"]:
        assert old.request("PUT", path, {"value": 1}, alice).status // 100 == 2
    assert old.request("PUT", "/open", {"read": "public"}, log_in(old)).status // 100 == 2
    backup = sandbox.do("backup", f"http://127.0.0.1:{old.port}", "-", env={"ADMIN_PASSWORD": ADMIN})
    assert sandbox.read("old/jwt-key")[8:40] not in backup
    sandbox.do("restore", "-", "new", input=backup)
    assert sorted(os.listdir(sandbox.path("new"))) == ["journal", "lock", "manifest", "options", "storage.db"]
    new = sandbox.node("new")
    assert new.request("GET", "/health").json["node_id"] != old.request("GET", "/health").json["node_id"]
    assert [new.request("GET", path).status for path in ["/notes/key/a", "/open/key/a"]] == [401, 200]
    assert new.request("GET", "/notes/key/a", None, alice).status == 401
    assert new.request("POST", "/auth/alice", {"secret": "not her secret"}).status == 401
    assert new.request("GET", "/v1/kv/a", None, log_in(new, "alice", "her own secret")).status == 200
    assert new.request("GET", "/notes/key/a", None, key).status == 200
    new.drain()
    # The options survive the backup of a stopped node, and a flag overrides them.
    assert sandbox.run("backup", "new", "second").returncode == 0
    sandbox.do("restore", "second", "third")
    assert sandbox.node("third").request("GET", "/notes/key/a").status == 401
    assert sandbox.node("new", "--table-read", "public").request("GET", "/notes/key/a").status == 200


def test_a_damaged_or_cut_backup_is_refused_with_the_offset(sandbox):
    node = sandbox.node("old")
    fill(node, 1)
    sandbox.back_up(node)
    assert os.stat(sandbox.path("backup")).st_mode & 0o777 == 0o600
    whole = sandbox.read("backup")
    starts = [0, 24]
    while starts[-1] < len(whole):
        starts.append(starts[-1] + 12 + int.from_bytes(whole[starts[-1] + 4 : starts[-1] + 8], "little"))
    assert starts.pop() == len(whole)

    def refuses(data, message):
        refused(sandbox.run("restore", "-", "new", input=data), message)
        assert os.listdir(sandbox.path("new")) == ["lock"]

    for at in [
        0,
        9,
        13,
        23,
        24,
        28,
        starts[3] + 99,
        len(whole) - 1,
        *random.Random(SEED).sample(range(starts[2] + 8, starts[3]), 3),
    ]:
        start = max(start for start in starts if start <= at)
        refuses(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :], f"at byte {start}:")
    for at in [23, *starts[1:], starts[3] + 99, len(whole) - 1]:
        refuses(whole[:at], f"at byte {at}: the backup is truncated")
    refuses(whole[: starts[3]] + whole[starts[4] :], f"at byte {starts[3]}:")
    refuses(whole + b"x", f"at byte {len(whole)}: there is extra data")
    refuses(b"", "not a Needletail backup")
    sandbox.do("restore", "backup", "new")


def test_a_restore_does_not_touch_a_directory_that_has_data(sandbox):
    node = sandbox.node("old")
    sandbox.back_up(node)
    refused(sandbox.run("backup", "old", "other"), "a node is running there")
    with closing(Redis(node)) as redis:
        redis("SET", "k", "v")
    refused(sandbox.run("restore", "backup", f"http://127.0.0.1:{node.port}", "--dir", "old"), "without records")
    node.drain()
    os.mkdir(sandbox.path("home"))
    open(sandbox.path("home/letter"), "w").close()

    def state():
        return sorted(
            (top, name, os.stat(f"{top}/{name}").st_mtime_ns)
            for top, folders, files in os.walk(sandbox.folder)
            for name in folders + files
        )

    before = state()
    for directory in ["old", "home"]:
        refused(sandbox.run("restore", "backup", directory), "is not empty")
    assert state() == before


def test_a_backup_that_fails_keeps_the_file_of_the_last_one(sandbox):
    node = sandbox.node("old")
    sandbox.back_up(node)
    whole = sandbox.read("backup")
    refused(sandbox.run("backup", f"http://127.0.0.1:{node.port}", "backup", env={"JWT_SECRET": "x" * 32}), "401")
    refused(sandbox.run("backup", f"http://127.0.0.1:{node.port}", "/dev/full", "--dir", "old"), "No space left")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def break_off():
            with listener.accept()[0] as client:
                client.recv(65536)
                client.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + whole[:-1])

        threading.Thread(target=break_off, daemon=True).start()
        refused(
            sandbox.run("backup", f"http://127.0.0.1:{listener.getsockname()[1]}", "backup", "--dir", "old"),
            "truncated",
        )
    assert sandbox.read("backup") == whole
    assert [name for name in os.listdir(sandbox.folder) if name.startswith("backup")] == ["backup"]


def test_a_restore_follows_no_planted_link(sandbox):
    sandbox.back_up(sandbox.node("old"))
    os.mkdir(sandbox.path("home"))
    open(sandbox.path("home/letter"), "w").close()
    for number, (name, target) in enumerate(
        [("restore.new", "home"), ("restore.new/journal", "home"), ("lock", "home/made")]
    ):
        link = sandbox.path(f"new{number}/{name}")
        os.makedirs(os.path.dirname(link))
        os.symlink(sandbox.path(target), link)
        refused(sandbox.run("restore", "backup", f"new{number}"), "is a symbolic link")
        assert os.listdir(sandbox.path("home")) == ["letter"]


def test_a_backup_replaces_no_link_and_no_file_of_a_node(sandbox):
    sandbox.node("old").drain()
    manifest = sandbox.read("old/manifest")
    os.symlink("old", sandbox.path("alias"))
    for to in ["old/manifest", "old/journal/backup", "alias/storage.db"]:
        refused(sandbox.run("backup", "old", to), "inside the node's directory")
    os.symlink("old/manifest", sandbox.path("link"))
    refused(sandbox.run("backup", "old", "link"), "- for stdout")
    assert (os.readlink(sandbox.path("link")), sandbox.read("old/manifest")) == ("old/manifest", manifest)


def test_an_interrupted_backup_leaves_no_file(sandbox):
    try:
        os.close(os.open(sandbox.folder, os.O_TMPFILE | os.O_WRONLY))
    except OSError:
        pytest.skip("this file system has no unnamed files")
    node = sandbox.node("old")
    fill(node, 1)
    whole = sandbox.back_up(node, "-")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(120)
        arguments = [binary(), "backup", f"http://127.0.0.1:{listener.getsockname()[1]}", "backup", "--dir", "old"]
        with subprocess.Popen(arguments, cwd=sandbox.folder, env={}) as command, listener.accept()[0] as client:
            client.recv(65536)
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + whole[:-1])

            def has_written():
                with suppress(FileNotFoundError):
                    return any(
                        file.name not in "012" and file.is_file() and file.stat().st_size > 500_000
                        for file in os.scandir(f"/proc/{command.pid}/fd")
                    )

            until(has_written, "the backup writes nothing")
            command.terminate()
    assert [name for name in os.listdir(sandbox.folder) if name.startswith("backup")] == []


def test_the_commands_say_what_they_did_and_what_to_do_next(sandbox):
    sandbox.node("old").drain()
    ended = sandbox.run("backup", "old", "backup")
    refused(ended, f"backed up {len(sandbox.read('backup'))} bytes to backup", 0)
    ended = sandbox.run("restore", "backup", "new")
    refused(ended, "this backup has no options", 0)
    assert b"users must log in again" in ended.stdout
    refused(sandbox.run("check", "backup"), "restore checks a backup")
    refused(sandbox.run("backup", "127.0.0.1:6660", "other"), "needs http://")


def test_backup_and_restore_say_how_many_files_lack_their_bytes(sandbox):
    old, new = sandbox.node("old"), sandbox.node("new")
    ada = log_in(old, "ada", "hers")
    ids = [old.request("PUT", f"/file/ada/{name}", b"12345", ada).json["id"] for name in ("gone", "cut", "whole")]
    os.remove(sandbox.path(f"old/files/{ids[0]}"))
    os.truncate(sandbox.path(f"old/files/{ids[1]}"), 2)
    message = "lacks the contents of 2 files"
    refused(sandbox.run("backup", f"http://127.0.0.1:{old.port}", "backup", "--dir", "old"), message, 3)
    until(lambda: "backup lacks files" in old.log(), "no warning", old)
    old.drain()
    refused(sandbox.run("backup", "old", "other"), message, 3)
    refused(sandbox.run("restore", "backup", "directory"), message, 3)
    refused(sandbox.run("restore", "backup", f"http://127.0.0.1:{new.port}", "--dir", "new"), message, 3)
    for node in new, sandbox.node("directory"):
        assert node.request("GET", "/file/ada/whole", token=log_in(node)).body == b"12345"


def test_a_restore_into_a_running_node_keeps_held_records_and_counts_what_hooks_had_pending(sandbox):
    old, new = sandbox.node("old"), sandbox.node("new")
    admin = log_in(old)
    assert old.request("PUT", "/hooks/h", {"url": "http://127.0.0.1:1/", "topics": ["orders/*"]}, admin).status == 201
    for path in "/t/key/doc", "/orders/key/1", "/orders/key/2":
        old.request("PUT", path, {"value": "text"}, admin)
    until(lambda: old.request("GET", "/hooks/h", token=admin).json["owed"] == 2, "the hook has nothing pending", old)

    def has_stored_them():
        """Pending changes reach the journal up to a quarter of a second after their writes. Only a restore shows them."""
        sandbox.back_up(old)
        with sandbox.node(os.path.basename(tempfile.mkdtemp(dir=sandbox.folder))) as probe:
            return b" 2 pending changes" in sandbox.do(
                "restore", "backup", f"http://127.0.0.1:{probe.port}", "--dir", probe.directory
            )

    until(has_stored_them, "no restore counts the pending changes", old, pause=0.25)
    for hold in "t/doc&linger=1h", "t/online&linger=1ms":
        page = sandbox.enter_context(closing(Connection(old)))
        page.send(encode_request("GET", f"/subscribe?hold={hold}", token=admin))
        assert page.head().status == 200
    until(lambda: old.request("GET", "/t/key/online").status == 200, "the key is not held", old)
    sandbox.back_up(old)
    said = sandbox.do("restore", "backup", f"http://127.0.0.1:{new.port}", "--dir", "new")
    until(lambda: new.request("GET", "/t/key/online").status == 404, "a key that nobody holds stays", new)
    assert (new.request("GET", "/t/key/doc").status, b" 2 pending changes" in said) == (200, True)


def test_a_restore_that_gets_413_names_the_max_value_with_which_it_works(sandbox):
    old, small = sandbox.node("old"), sandbox.node("small", "--max-value", "64KiB")
    with closing(Redis(old)) as redis:
        redis.pipeline(("RPUSH", "list", *[b"x" * 100] * 1000))
    sandbox.back_up(old)
    ended = sandbox.run("restore", "backup", f"http://127.0.0.1:{small.port}", "--dir", "small")
    refused(ended, "start this node with a higher --max-value")
    needed = re.search(r"a record has (\d+) bytes", ended.stderr.decode())[1]
    large = sandbox.node("large", "--max-value", needed)
    sandbox.do("restore", "backup", f"http://127.0.0.1:{large.port}", "--dir", "large")
    with closing(Redis(large)) as redis:
        assert redis.pipeline(("LLEN", "list")) == [1000]


def test_a_node_starts_in_a_repaired_directory_although_a_list_that_it_extended_is_lost(sandbox):
    node = sandbox.node("data", shards=1)
    with closing(Redis(node)) as redis:
        redis("RPUSH", "lost", random.Random(SEED).randbytes(50_000))
        assert node.request("POST", "/admin/snapshot", None, log_in(node)).status == 200
        redis.pipeline(("RPUSH", "lost", "a"), ("RPUSH", "kept", "a"), ("RPUSH", "kept", "b"))
    node.kill()
    with open(sandbox.path("data/storage.db"), "r+b") as file:
        file.seek(25_000)
        file.write(bytes(100))
    said = sandbox.do("check", "data", "--repair", "repaired")
    with closing(Redis(sandbox.node("repaired"))) as redis:
        assert [redis("LRANGE", key, 0, -1) for key in ("lost", "kept")] == [[], ["a", "b"]]
    assert b"1 changes are left out" in said


def test_after_a_clean_stop_storage_db_has_the_last_write(sandbox):
    for value in "first", "second":
        node = sandbox.node("old")
        node.request("PUT", "/t/key/k", {"value": value}, log_in(node))
        node.drain()
    os.mkdir(sandbox.path("kept"))
    os.link(sandbox.path("old/storage.db"), sandbox.path("kept/storage.db"))
    sandbox.do("check", "kept", "--repair", "new")
    assert sandbox.node("new").request("GET", "/t/key/k").json["value"] == "second"


def test_only_the_admin_gets_a_backup_and_only_on_loopback_or_over_tls(sandbox):
    assert sandbox.run("cert").returncode == 0
    node = sandbox.node("old", "--tls-cert", sandbox.path("tls/cert.pem"), "--tls-key", sandbox.path("tls/key.pem"))
    assert node.request("GET", "/admin/backup").status == 401
    assert node.request("GET", "/admin/backup", None, log_in(node, "alice", "her own secret")).status == 403
    assert node.request("GET", "/admin/backup", None, log_in(node), ["X-Forwarded-For: 192.0.2.1"]).status == 403
    refused(sandbox.run("backup", "http://192.0.2.1:6660", "backup", "--dir", "old"), "https://")
    arguments = ["backup", f"https://localhost:{node.port}", "backup", "--dir", "old"]
    refused(sandbox.run(*arguments), "certificate is refused")
    sandbox.do(*arguments, env={"SSL_CERT_FILE": sandbox.path("tls/ca.pem")})
    sandbox.do("restore", "backup", "new")


def test_a_slow_reader_gets_its_backup_whole_and_a_vanished_one_frees_the_node(sandbox):
    node = sandbox.node("old")
    fill(node, 16)
    admin = log_in(node)

    def begin():
        connection = Connection(node, 120)
        connection.send(encode_request("GET", "/admin/backup", None, admin))
        head = connection.head()
        assert head.status == 200
        return connection, int(head.headers["content-length"])

    slow, length = begin()
    assert node.request("GET", "/admin/backup", None, admin).status == 409
    with closing(Redis(node)) as redis, closing(slow):
        redis("FLUSHALL")
        until(lambda: node.request("POST", "/admin/snapshot", b"", admin).status == 200, "no snapshot", node)
        sandbox.do("restore", "-", "new", input=slow.read_exactly(length))
    node = sandbox.node("new")
    with closing(Redis(node)) as redis:
        assert redis("DBSIZE") == 16 * 256
    admin = log_in(node)
    begin()[0].close()
    until(lambda: node.request("GET", "/admin/backup", None, admin).status == 200, "the backup stays in progress", node)


def test_a_backup_outlasts_any_number_of_wake_ups_of_its_shard(sandbox):
    node = sandbox.node("old")
    fill(node, 16)
    with closing(Connection(node, 120)) as download:
        download.send(encode_request("GET", "/admin/backup", None, log_in(node)))
        head = download.head()
        assert head.status == 200
        length, read_at = int(head.headers["content-length"]), time.monotonic()
        # Half of these requests go to the other shard, which wakes both shards once.
        with closing(Redis(node)) as redis:
            for number in range(WAKING_REQUESTS):
                assert redis("EXISTS", number) == 0
                # On a busy machine this loop takes longer than the node waits for a client that reads nothing.
                if time.monotonic() > read_at + 1 and len(download.unread) < length:
                    download.read_more()
                    read_at = time.monotonic()
        sandbox.do("restore", "-", "new", input=download.read_exactly(length))
    assert node.request("GET", "/health").status == 200
    with closing(Redis(sandbox.node("new"))) as redis:
        assert redis("DBSIZE") == 16 * 256


def test_a_terminal_shows_the_progress_and_gets_no_backup(sandbox):
    node = sandbox.node("old")
    screen, terminal = pty.openpty()
    sandbox.callback(os.close, screen)
    sandbox.callback(os.close, terminal)
    arguments = ["backup", f"http://127.0.0.1:{node.port}", "-", "--dir", "old"]
    refused(sandbox.run(*arguments, stdout=terminal), "stdout is a terminal")
    assert sandbox.run(*arguments, stderr=terminal).returncode == 0
    shown = bytearray()
    until(lambda: shown.extend(os.read(screen, 4096)) or shown.endswith(b"\n"), "the bar does not end its line")
    assert b"#] 100% of " in shown


def test_a_cluster_of_three_comes_back_from_one_backup(sandbox):
    nodes = one, two, three = [Member(n, [binary(), "--engine", engine()], sandbox.folder) for n in (1, 2, 3)]
    for node in nodes:
        sandbox.callback(node.kill)

    def grow(first):
        for node in nodes:
            if node is not first:
                node.start(first).wait_ready()
        eventually(lambda: all(node.alive_count() == 3 for node in nodes), "the nodes do not hear each other")

    grow(one.start(None, "--table-read", "admin").wait_ready())
    admin = log_in(one)
    log_in(one, "alice", "her own secret")
    eventually(
        lambda: one.request("PUT", "/bank", {"consistency": "strong"}, admin).status == 200, "the table is not strong"
    )
    one.expect(201, "PUT", "/bank/key/balance", {"value": 1}, admin)
    writer = Writer(one, "writer")
    until(lambda: writer.acknowledged > 20, "the writer does not write", one)
    three.expect(201, "PUT", "/bank/key/balance", {"value": 2}, admin)
    acknowledged = writer.acknowledged
    sandbox.back_up(two)
    writer.stop()

    parallel_map(Member.wipe, nodes)
    sandbox.do("restore", "backup", three.directory)
    grow(three.start().wait_ready())
    admin = log_in(one)
    for value, node in enumerate(nodes, 2):
        writer.check_acknowledged(node, acknowledged)
        node.expect(401, "GET", "/bank/key/balance")
        node.expect(401, "POST", "/auth/alice", {"secret": "not her secret"})
        assert node.expect(200, "GET", "/bank/key/balance", None, admin).json["value"] == value
        node.expect(201, "PUT", "/bank/key/balance", {"value": value + 1}, admin)
    assert two.expect(200, "GET", "/bank", None, admin).json["consistency"] == "strong"


def with_checksum(body):
    """Appends the CRC-32C with which the file `cluster` ends."""
    crc = 0xFFFFFFFF
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return body + (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


def test_a_member_that_lacks_records_gives_no_backup_and_a_refused_one_warns(sandbox):
    one, two = [Member(n, [binary(), "--engine", engine()], sandbox.folder) for n in (1, 2)]
    sandbox.callback(one.kill)
    sandbox.callback(two.kill)
    two.start(one.start().wait_ready()).wait_ready()
    one.drain()
    path = os.path.join(one.directory, "cluster")
    saved = sandbox.read(path)[:-4]

    def back_up_with(contents):
        with open(path, "wb") as file:
            file.write(with_checksum(contents))
        return sandbox.run("backup", one.directory, "backup")

    # ClusterFile.packed has the layout: three fields with a length, each followed by fixed ones, and then isNew.
    at = 8
    for fixed in [1, 0, 12]:
        at += 4 + int.from_bytes(saved[at : at + 4], "little") + fixed
    refused(back_up_with(saved[:at] + b"\1" + saved[at + 1 :]), "has not received all records")
    # The reason of a refusal precedes isAlone, formerEngines, a hash, an epoch, and the ends of the journals.
    # Before its first sync, a node has no such ends.
    has_ends = saved[-20:-16] == (2).to_bytes(4, "little")
    end = -25 - (16 if has_ends else 0)
    refused(back_up_with(saved[: end - 4] + b"\3\0\0\0why" + saved[end:]), "may be out of date", 0)


@pytest.mark.manual
def test_a_backup_takes_little_memory(sandbox, pytestconfig):
    """Compares the peak of resident memory during a backup with the memory before it."""
    mib = pytestconfig.getoption("size") or 1024
    node = sandbox.node(
        "old", "--max-memory", f"{2 * mib}MiB", "--test-limit", f"snapshot-after={2 * mib}MiB", "--fsync", "no"
    )
    fill(node, mib)

    def resident(pid, field):
        with open(f"/proc/{pid}/status") as status:
            return int(re.search(field + r":\s+(\d+) kB", status.read())[1]) * 1024

    def peak_of(*arguments):
        peak = 0
        with subprocess.Popen([binary(), *arguments], cwd=sandbox.folder, stdout=subprocess.DEVNULL) as command:
            while command.poll() is None:
                with suppress(OSError, TypeError):
                    peak = resident(command.pid, "VmHWM")
                time.sleep(0.02)
        assert command.returncode == 0
        return peak

    # The node gives the buffers of the filling back within seconds. They would hide what the backup takes.
    time.sleep(5)
    with open(f"/proc/{node.process.pid}/clear_refs", "w") as peaks:
        peaks.write("5")
    before, began = resident(node.process.pid, "VmRSS"), time.monotonic()
    client = peak_of("backup", f"http://127.0.0.1:{node.port}", "backup", "--dir", "old")
    further, seconds = resident(node.process.pid, "VmHWM") - before, time.monotonic() - began
    node.kill()
    restore = peak_of("restore", "backup", "new")
    print(
        f"a backup of {os.path.getsize(sandbox.path('backup')) / 1e6:.0f} MB in {seconds:.1f} s: the node took "
        f"{further / 1e6:.1f} MB more; in all, backup took {client / 1e6:.1f} MB and restore {restore / 1e6:.1f} MB"
    )
    if max(further, client) >= FURTHER_MEMORY_MAX:
        raise AssertionError(f"a backup may take {FURTHER_MEMORY_MAX / 1e6:.0f} MB")
