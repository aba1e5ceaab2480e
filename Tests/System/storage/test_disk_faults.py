"""A node on disks that fill up, fail, go read-only, vanish, or lose their power.

Real file systems on small loop mounts and tmpfs, where root runs this. Failing calls come from a preloaded library,
harness/disk_faults.c.
"""

import errno
import os
import select
import shutil
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from functools import cache, partial

import pytest

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.machine import need
from harness.members import ADMIN
from harness.node import Node, binary
from harness.resp import Redis, encoded
from harness.small_disk import Mount, shell
from harness.strong import STRONG, Strong, make_strong

pytestmark = pytest.mark.root

FULL = "The disk is full: writes are refused until there is space"
FAILED = "The disk failed: writes are refused until the node is restarted"
PAD = "x" * 8000
# How late the sync of each second may be on a machine that does nothing else.
SYNC_LATE_S = 0.6


class Client:
    """One user's writes, and what became of them: `acknowledged` is key → value."""

    def __init__(self, node, name="alice"):
        self.name = name
        self.acknowledged = {}
        self.count = 0
        self.move_to(node)

    def move_to(self, node):
        self.node = node
        self.connection = Connection(node)
        self.token = self.connection.token(self.name, "the secret of " + self.name)

    def reconnect(self):
        self.connection.close()
        self.connection = Connection(self.node)

    def put(self, value=None):
        """The answer, or None where the connection was closed instead of one."""
        self.count += 1
        key = f"{self.name}-{self.count}"
        value = PAD if value is None else value
        try:
            answer = self.connection.request("PUT", f"/t/key/{key}", {"value": value}, self.token)
        except ConnectionError:
            self.reconnect()
            return None
        if answer.status == 201:
            self.acknowledged[key] = value
        return answer

    def put_until_refused(self, value=None, seconds=60):
        """Writes until one is not acknowledged; answers what it was told (None: nothing)."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            answer = self.put(value)
            if answer is None or answer.status != 201:
                return answer
        raise AssertionError("no write was refused")

    def expect_refused(self, sentence):
        answer = self.put()
        if answer is None or answer.status != 503 or answer.json["error"] != sentence:
            raise AssertionError(f"a write was answered {answer}, not 503 {sentence!r}")

    def until_accepted(self):
        until(
            lambda: (answer := self.put()) and answer.status == 201,
            "writes are not accepted again",
            self.node,
            seconds=10,
            pause=0.05,
        )

    def verify(self, node=None):
        """Everything acknowledged is there."""
        if node:
            self.move_to(node)
        answer = self.connection.request("GET", "/t/store")
        found = answer.json if answer.status == 200 else {}
        for key, value in self.acknowledged.items():
            if key not in found:
                raise AssertionError(
                    f"{key} was acknowledged, and is gone ({len(self.acknowledged)} acknowledged, {len(found)} there)"
                )
            if found[key]["value"] != value:
                raise AssertionError(f"{key} is not what was acknowledged")


def ask(client, *arguments):
    """The first line of the reply to a Redis command."""
    client.send(encoded(*arguments))
    return client.line().decode()


def expect_ready(node, status, text=""):
    connection = Connection(node)
    until(
        lambda: (answer := connection.request("GET", "/ready")).status == status and text in answer.body.decode(),
        f"/ready is not {status} {text}",
        node,
        seconds=10,
    )
    connection.close()


def expect_log(node, event, shards=1):
    """Once for each shard that it concerns, and no more."""
    found = node.log().count(event)
    if not 1 <= found <= shards:
        raise AssertionError(f"the log says {event!r} {found} times:\n{node.log()}")


class Scene(ExitStack):
    def __init__(self, work):
        super().__init__()
        self.work = work

    def mount(self, kind, megabytes):
        mount = Mount(self.work, kind, megabytes)
        self.callback(mount.unmount)
        return mount

    def node(self, directory, *options, env=None, shards=1):
        return self.enter_context(
            Node(binary(), directory, *options, env=env, shards=shards, log=self.work + "/node.log")
        ).wait_ready()

    def restarted(self, directory, *clients, shards=1, **other):
        """The directory after a kill: everything acknowledged is there, and writes are taken."""
        node = self.node(directory, shards=shards, **other)
        for client in clients:
            client.verify(node)
            client.until_accepted()
        return node


@pytest.fixture
def scene(home):
    need(can_mount(), "a machine that lets root mount")
    with Scene(home) as made:
        yield made


# Full.


def fills_up(scene, kind, level):
    mount = scene.mount(kind, 24)
    directory = mount.path + "/data"
    node = scene.node(directory, "--fsync", level)
    alice = Client(node)
    for _ in range(20):
        if alice.put().status != 201:
            raise AssertionError("a write was refused on an empty disk")
    mount.fill()
    answer = alice.put_until_refused()
    if answer is None or answer.status != 503 or answer.json["error"] != FULL:
        raise AssertionError(f"on a full disk a write is answered {answer}")
    alice.expect_refused(FULL)
    alice.verify()
    expect_ready(node, 503, "full")
    expect_log(node, " disk full ")
    mount.free()
    alice.until_accepted()
    expect_ready(node, 200)
    expect_log(node, " disk takes writes again")
    for _ in range(300):
        alice.put()
    node.kill()
    node = scene.restarted(directory, alice)
    # Once more, and killed while it is full.
    mount.fill()
    alice.put_until_refused()
    node.kill()
    mount.fill()

    def start_without_space():
        node = scene.enter_context(
            Node(binary(), directory, "--fsync", level, shards=2, log=scene.work + "/node.log")
        ).wait_listening()
        expect_ready(node, 503, "full")
        alice.verify(node)
        alice.expect_refused(FULL)
        return node

    node = start_without_space()
    node.drain()
    node.forbid_log_lines("cut short", "the stop waited for space")
    node = start_without_space()
    mount.free()
    alice.until_accepted()
    node.kill()
    scene.restarted(directory, alice).drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_full_tmpfs_refuses_writes_until_there_is_space(scene):
    fills_up(scene, "tmpfs", "everysec")


@pytest.mark.all
@pytest.mark.soak
def test_a_full_ext4_refuses_writes_until_there_is_space(scene):
    fills_up(scene, "ext4", "everysec")


@pytest.mark.all
@pytest.mark.soak
def test_a_full_ext4_refuses_writes_until_there_is_space_with_fsync_always(scene):
    fills_up(scene, "ext4", "always")


@pytest.mark.all
@pytest.mark.soak
def test_a_full_disk_leaves_no_key_under_two_names(scene):
    """RENAME to another shard: that one's log may have space when the key's own has none."""
    mount = scene.mount("ext4", 48)
    node = scene.node(os.path.join(mount.path, "data"), shards=2)
    clients = [Connection(node) for _ in range(4)]
    tags = "abcdefgh"
    for number in range(len(tags) * len(clients)):
        for tag in tags:
            ask(clients[0], "SET", f"{{{tag}}}{number}", "v")
    mount.fill()
    for size in (100_000, 1_000, 1):
        while ask(clients[0], "SET", "{a}pad", "x" * size) == "+OK":
            pass
    refused = 0
    for index, tag in enumerate(tags):
        for number, client in enumerate(clients, index * len(clients)):
            old, new = f"{{a}}{number}", f"{{{tag}}}new{number}"
            answer = ask(client, "RENAME", old, new)
            there = [ask(client, "EXISTS", key) for key in (old, new)]
            if there != ([":0", ":1"] if answer == "+OK" else [":1", ":0"]):
                raise AssertionError(f"RENAME is answered {answer}; old and new: {there}")
            refused += answer != "+OK"
    if refused == 0:
        raise AssertionError("the disk was not full")


@pytest.mark.all
@pytest.mark.soak
def test_a_disk_that_fills_during_a_copy_keeps_no_part_of_it(scene):
    """Another client's EXEC takes the last bytes of the log between two steps of the copy."""
    mount = scene.mount("tmpfs", 64)
    node = scene.node(os.path.join(mount.path, "data"), "--test-limit", "snapshot-after=1GiB")
    copier, other = Connection(node), Connection(node)
    for _ in range(24):
        ask(copier, "RPUSH", "list", *["e" * 1000] * 500)
    ask(other, "MULTI")
    for size in [1 << 20] * 56 + [1 << bits for bits in range(19, 0, -1) for _ in range(4)]:
        ask(other, "SET", "pad", "x" * size)
    target = "t" * 200
    copier.send(encoded("COPY", "list", target))
    time.sleep(0.002)
    other.send(encoded("EXEC"))
    answer, length = copier.line().decode(), ask(copier, "LLEN", target)
    if length != (":12000" if answer == ":1" else ":0"):
        raise AssertionError(f"COPY is answered {answer}, and LLEN of its target {length}")


@pytest.mark.all
@pytest.mark.soak
def test_a_first_start_on_a_full_disk_says_so(scene):
    """A full ext4 still has space for the node's id and keys."""
    mount = scene.mount("tmpfs", 8)
    mount.fill()
    node = scene.enter_context(Node(binary(), mount.path + "/data", log=scene.work + "/node.log"))
    code = node.process.wait(30)
    line = node.log().strip().split("\n")[-1]
    if code != 1 or "No space left" not in line:
        raise AssertionError(f"ended with {code}: {line}")


@pytest.mark.all
@pytest.mark.soak
def test_a_used_up_quota_is_like_a_full_disk(scene):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    node = scene.node(directory, env=faults.environment)
    alice = Client(node)
    faults.arm("allocate", errno.EDQUOT)
    answer = alice.put_until_refused()
    if answer is None or answer.status != 503 or answer.json["error"] != FULL:
        raise AssertionError(f"over quota a write is answered {answer}")
    expect_ready(node, 503, "full")
    faults.disarm("allocate")
    alice.until_accepted()
    node.kill()
    scene.restarted(directory, alice).drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_write_that_finds_no_space_is_not_acknowledged_and_lost_nothing(scene):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    node = scene.node(directory, env=faults.environment, shards=2)
    alice = Client(node)
    for _ in range(10):
        alice.put()
    faults.arm("pwrite", errno.ENOSPC)
    answer = alice.put_until_refused()
    if answer is not None and answer.status != 503:
        raise AssertionError(f"a write without space was answered {answer}")
    until(
        lambda: "full" in Connection(node).request("GET", "/ready").body.decode(),
        "/ready does not say that the disk is full",
        node,
    )
    alice.verify()
    faults.disarm("pwrite")
    alice.until_accepted()
    for _ in range(20):
        alice.put()
    node.kill()
    scene.restarted(directory, alice, shards=2).drain()


def test_a_write_behind_a_long_reply_is_not_acknowledged_if_it_finds_no_space(home):
    """With epoll, the last send of the reply completes at once, and the write is served after the commit point."""
    faults = Faults(home)
    with Node(binary(), home + "/data", "--io", "epoll", env=faults.environment, shards=1) as node:
        http = Connection(node.wait_ready())
        token = http.token("alice", "the secret of alice")
        http.expect(201, "PUT", "/notes/key/long", {"value": "x" * 300_000}, token)
        faults.arm("pwrite", errno.ENOSPC)
        http.send(encode_request("GET", "/notes/key/long") + encode_request("PUT", "/notes/key/a", {"value": 1}, token))
        with suppress(ConnectionError):
            assert [http.read().status, http.read().status] == [200, 503]


@pytest.mark.parametrize(
    "request_, replies",
    [
        (("DELETE", "/default/key/a", None, []), [200, 404]),
        (("DELETE", "/v1/kv/a", None, []), [200, 200]),
        (("PUT", "/default/key/b", {"value": 1}, ["If-None-Match: *"]), [201, 412]),
        (("DEL", "a"), [1, 0]),
        (("SETNX", "b", 1), [1, 0]),
    ],
)
def test_the_repeat_of_a_write_is_not_answered_before_the_first_one_is_synced(home, request_, replies):
    faults = Faults(home)
    with Node(binary(), home + "/data", "--fsync", "always", env=faults.environment, shards=1) as node:
        http = Connection(node.wait_ready())
        token = http.token("alice", ADMIN)
        http.expect(201, "PUT", "/default/key/a", {"value": 1}, token)
        http.expect(200, "PUT", "/v1/kv/a", {"value": 1}, token)
        is_http = request_[1].startswith("/")
        clients = [Connection(node) if is_http else Redis(node) for _ in replies]
        if not is_http:
            assert [client("AUTH", "alice", ADMIN) for client in clients] == ["OK", "OK"]
        faults.arm("sync", HANG)
        for client in clients:
            client.socket.sendall(encode_request(*request_[:3], token, request_[3]) if is_http else encoded(*request_))
            # The shard has then served the request.
            for _ in range(2):
                http.expect(200, "GET", "/health")
        answered, _, _ = select.select([client.socket for client in clients], [], [], 0)
        faults.disarm("sync")
        assert answered == []
        assert [client.read().status if is_http else client.reply() for client in clients] == replies


# Failing.


def fails(scene, call, code, level, shards=2):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    node = scene.node(directory, "--fsync", level, env=faults.environment, shards=shards)
    alice, bob = Client(node), Client(node, "bob")
    # Small ones: the log does not come to need another segment.
    for _ in range(30):
        alice.put("small")
        bob.put("small")
    stop = threading.Event()
    strange = []

    def write():
        while not stop.is_set():
            answer = bob.put("small")
            if answer is not None and answer.status not in (201, 503):
                strange.append(answer)

    thread = threading.Thread(target=write)
    thread.start()
    scene.callback(stop.set)
    faults.arm(call, code, nth=7)
    expect_ready(node, 503, "failed")
    until(lambda: faults.hits(call) > 0, "no call failed")
    stop.set()
    thread.join(30)
    if thread.is_alive():
        raise AssertionError("a client whose write the disk did not take was never told")
    if strange:
        raise AssertionError(f"a write was answered {strange[0]}")
    faults.disarm(call)
    # A shard whose disk has not failed goes on; the one that failed does not.
    refused = 0
    end = time.monotonic() + 2.5
    while time.monotonic() < end:
        answer = alice.put("small")
        if answer is None:
            raise AssertionError("a connection was closed instead of an answer")
        if answer.status == 503:
            refused += 1
            if answer.json["error"] != FAILED:
                raise AssertionError(f"a write was refused with {answer}")
        time.sleep(0.005)
    if refused == 0:
        raise AssertionError("writes are taken again without a restart")
    expect_ready(node, 503, "failed")
    expect_log(node, " disk failed ", shards)
    if Connection(node).request("GET", "/t/key/alice-1").status != 200:
        raise AssertionError("reads don't go on")
    node.kill()
    scene.restarted(directory, alice, bob, shards=shards).drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_failed_sync_ends_writes_until_a_restart_with_fsync_always(scene):
    fails(scene, "sync", errno.EIO, "always")


@pytest.mark.all
@pytest.mark.soak
def test_a_failed_sync_ends_writes_until_a_restart(scene):
    fails(scene, "sync", errno.EIO, "everysec")


@pytest.mark.all
@pytest.mark.soak
def test_a_failed_write_ends_writes_until_a_restart(scene):
    fails(scene, "pwrite", errno.EIO, "everysec")


@pytest.mark.all
@pytest.mark.soak
def test_a_failed_write_ends_writes_until_a_restart_with_fsync_always(scene):
    fails(scene, "pwrite", errno.EIO, "always", shards=1)


@pytest.mark.all
@pytest.mark.soak
def test_a_failed_sync_gives_no_account(scene):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    node = scene.node(directory, env=faults.environment)
    faults.arm("sync", errno.EIO)
    connection = Connection(node)
    try:
        answer = connection.request("POST", "/auth/alice", {"secret": "alice's"})
        if answer.status != 503:
            raise AssertionError(f"an account that is not on the disk was answered {answer}")
    except ConnectionError:
        pass
    node.kill()
    node = scene.node(directory)
    if Connection(node).request("POST", "/auth/alice", {"secret": "alice's"}).status != 200:
        Connection(node).expect(200, "POST", "/auth/alice", {"secret": "another's"})
    node.drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_snapshot_of_a_log_that_failed_is_not_taken(scene):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    admin = {"ADMIN_PASSWORD": "the operator's"}
    node = scene.node(directory, env={**faults.environment, **admin})
    alice = Client(node)
    token = alice.connection.token("admin", "the operator's")
    for _ in range(5):
        alice.put("small")
    faults.arm("pwrite", errno.EIO)
    alice.put("small")
    expect_ready(node, 503, "failed")
    faults.disarm("pwrite")
    answer = alice.connection.request("POST", "/admin/snapshot", b"", token)
    if answer.status != 503:
        raise AssertionError(f"a snapshot of a failed log was answered {answer}")
    node.kill()
    scene.restarted(directory, alice).drain()


@pytest.mark.all
@pytest.mark.soak
def test_short_writes_are_gone_on_with(scene):
    faults = Faults(scene.work)
    directory = scene.work + "/data"
    node = scene.node(directory, env=faults.environment)
    faults.arm("pwrite", 0)
    alice = Client(node)
    for _ in range(200):
        if alice.put().status != 201:
            raise AssertionError("a write was refused")
    if faults.hits("pwrite") == 0:
        raise AssertionError("no write was short")
    node.kill()
    scene.restarted(directory, alice).drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_file_system_that_goes_read_only_ends_writes(scene):
    mount = scene.mount("ext4", 24)
    directory = mount.path + "/data"
    node = scene.node(directory)
    alice = Client(node)
    for _ in range(20):
        alice.put()
    device = os.path.basename(subprocess.check_output(["findmnt", "-n", "-o", "SOURCE", mount.path], text=True).strip())
    with open(f"/sys/fs/ext4/{device}/trigger_fs_error", "w") as file:
        file.write("a test")
    answer = alice.put_until_refused()
    if answer is not None and answer.status != 503:
        raise AssertionError(f"on a read-only disk a write is answered {answer}")
    expect_ready(node, 503)
    alice.verify()
    node.kill()
    mount.unmount()
    subprocess.run(["e2fsck", "-fy", mount.image], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    mount.mount()
    # Nothing before the last sync is gone; what the error took after it may be.
    node = scene.node(directory)
    if Connection(node).request("GET", "/t/key/alice-1").status == 500:
        raise AssertionError("reads fail")
    node.drain()


@pytest.mark.all
@pytest.mark.soak
def test_a_read_only_directory_refuses_the_start(scene):
    mount = scene.mount("ext4", 24)
    directory = mount.path + "/data"
    scene.node(directory).drain()
    shell("mount", "-o", "remount,ro", mount.path)
    node = scene.enter_context(Node(binary(), directory, log=scene.work + "/node.log"))
    code = node.process.wait(30)
    line = node.log().strip().split("\n")[-1]
    if code != 1 or "Read-only file system" not in line:
        raise AssertionError(f"ended with {code}: {line}")


# Gone.


def deleted(scene, level):
    directory = scene.work + "/data"
    node = scene.node(directory, "--fsync", level)
    alice = Client(node)
    for _ in range(20):
        alice.put("small")
    shutil.rmtree(directory)
    answer = alice.put_until_refused("small", seconds=20)
    if answer is not None and answer.status != 503:
        raise AssertionError(f"without its directory a write is answered {answer}")
    expect_ready(node, 503)
    # That a new segment can't be made may be found out first; the next sync ends it for good.
    until(
        lambda: (answer := alice.put()) and answer.status == 503 and answer.json["error"] == FAILED,
        "writes are not refused for good",
        node,
        seconds=10,
        pause=0.05,
    )
    alice.verify()
    node.kill()


@pytest.mark.all
@pytest.mark.soak
def test_a_deleted_directory_ends_writes(scene):
    deleted(scene, "everysec")


@pytest.mark.all
@pytest.mark.soak
def test_a_deleted_directory_ends_writes_with_fsync_always(scene):
    deleted(scene, "always")


@pytest.mark.all
@pytest.mark.soak
def test_a_moved_directory_goes_on(scene):
    directory = scene.work + "/data"
    node = scene.node(directory)
    alice = Client(node)
    alice.put()
    os.rename(directory, directory + "-moved")
    for _ in range(200):
        if alice.put().status != 201:
            raise AssertionError("a write was refused")
    expect_ready(node, 200)
    node.kill()
    scene.restarted(directory + "-moved", alice).drain()


# Without power.


@pytest.fixture(
    params=[pytest.param(1, id="brief", marks=pytest.mark.all), pytest.param(6, id="long", marks=pytest.mark.soak)]
)
def power_cuts(request):
    return request.param


def loses_power(scene, level, shards, power_cuts):
    mount = scene.mount("ext4", 96)
    directory = mount.path + "/data"
    lost = total = 0
    for number in range(power_cuts):
        node = scene.node(directory, "--fsync", level, shards=shards)
        clients = [Load(node, f"round{number}-{index}") for index in range(4)]
        for client in clients:
            client.start()
        until(lambda: sum(len(client.times) for client in clients) >= 300, "no writes", node, seconds=60)
        time.sleep(0.5 if level == "always" else 1.3 + 0.3 * number)
        cut = time.monotonic()
        mount.cut_power()
        node.kill()
        for client in clients:
            client.join(30)
        mount.unmount()
        mount.mount()
        node = scene.node(directory, shards=shards)
        for client in clients:
            total += len(client.times)
            lost += client.verify(node, cut, level)
        node.drain()
    print(f"    --fsync {level}, {shards} shards: {power_cuts} power cuts, {total} acknowledged, {lost} of them lost")


def test_a_power_cut_loses_nothing_acknowledged_with_fsync_always(scene, power_cuts):
    loses_power(scene, "always", 2, power_cuts)


@pytest.mark.all
@pytest.mark.soak
def test_a_power_cut_loses_no_strong_write(scene):
    mount = scene.mount("ext4", 96)

    def start():
        return scene.node(mount.path + "/data", "--fsync", "no", env={"ADMIN_PASSWORD": ADMIN}, shards=2)

    node = start()
    http = Connection(node)
    admin = make_strong(http)

    def by_sets(table, keys, value):
        Strong(node).pipeline(*[("SET", key, value) for key in keys])

    def by_mset(table, keys, value):
        Strong(node)("MSET", *[argument for key in keys for argument in [key, value]])

    def by_script(table, key, value):
        Strong(node)("EVAL", "redis.call('SET', KEYS[1], ARGV[1])", 1, key, value)

    def by_batch(table, keys, value, headers=()):
        http.expect(200, "POST", f"/{table}/store", dict.fromkeys(keys, value), admin, headers)

    writes = [
        ("db9", "ab", by_sets),
        ("db9", "abcd", by_mset),
        *[("db9", key, by_script) for key in "abcd"],
        ("db9", "abcd", by_batch),
        ("t", "abcd", partial(by_batch, headers=STRONG)),
    ]
    for value, (table, keys, write) in enumerate(writes):
        write(table, keys, value)
        mount.cut_power()
        node.kill()
        mount.unmount()
        mount.mount()
        node = start()
        http = Connection(node)
        for key in keys:
            if str(http.request("GET", f"/{table}/key/{key}").json.get("value")) != str(value):
                raise AssertionError(f"write {value} of {key} is gone")


def test_a_power_cut_loses_at_most_the_last_second(scene, power_cuts):
    loses_power(scene, "everysec", 2, power_cuts)


def test_a_power_cut_without_syncs_leaves_a_directory_that_starts(scene, power_cuts):
    loses_power(scene, "no", 2, power_cuts)


class Load(threading.Thread):
    """Counts one key up, as fast as it is acknowledged, and remembers when each was."""

    def __init__(self, node, name):
        super().__init__(daemon=True)
        self.name_of_key = name
        self.client = Client(node, "loader")
        # Sends of each number, and when its acknowledgement came.
        self.times = []
        self.sent = 0

    def run(self):
        path = f"/t/key/{self.name_of_key}"
        connection, token = self.client.connection, self.client.token
        try:
            while True:
                self.sent += 1
                connection.send(encode_request("PUT", path, {"value": [self.sent, PAD[:500]]}, token))
                if connection.read().status != 201:
                    return
                self.times.append(time.monotonic())
        except OSError:
            pass

    def verify(self, node, cut, level):
        """How many acknowledged numbers are gone; a failure where they must not be."""
        answer = Connection(node).request("GET", f"/t/key/{self.name_of_key}")
        found = answer.json["value"][0] if answer.status == 200 else 0
        if found > self.sent:
            raise AssertionError(f"{self.name_of_key} is {found}, and only {self.sent} were sent")
        lost = max(0, len(self.times) - found)
        if lost and level == "always":
            raise AssertionError(f"{lost} acknowledged writes of {self.name_of_key} are gone")
        if lost and level == "everysec":
            age = cut - self.times[found]
            # On a busy machine a sync is as late as everything else in this run.
            pause = max(after - before for before, after in zip(self.times, self.times[1:] + [cut]))
            if age > 1 + SYNC_LATE_S + 2 * pause:
                raise AssertionError(f"a write acknowledged {age:.2f} s before the cut is gone")
        return lost


@cache
def can_mount():
    with suppress(OSError, subprocess.CalledProcessError), tempfile.TemporaryDirectory() as work:
        Mount(work, "ext4", 8).unmount()
        return True
