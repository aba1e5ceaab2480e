"""Under a cgroup's CPU quota, the node paces its bulk work, so that the kernel does not pause it. It needs root.

A test repeats one kind of bulk work in a quarter of a core, and reads the kernel's own count of pauses.
`./dev measure` adds a tight bound on that count, and a quiet client whose latencies are judged.
"""

import itertools
import os
import re
import signal
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from harness import MEASURING, until
from harness.http1 import Connection, encode_request
from harness.limits import limited
from harness.machine import engine, need
from harness.members import ADMIN, Member, eventually
from harness.node import Node, binary
from harness.quiet import QuietClient
from harness.resp import Redis
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

pytestmark = pytest.mark.root

CORES = 0.25
PERIOD_US = 100_000
#: Each kind of work lasts for so many periods.
PERIODS = 50 if MEASURING else 12
#: The kernel may pause the node in this part of them. Without pacing, it does so in nearly all.
PAUSED_PART_MAX = 0.1 if MEASURING else 0.5
#: A snapshot's worker packs the two blocks that it has without pausing. That can use up the end of a period.
SNAPSHOT_PAUSED_PART_MAX = 0.25 if MEASURING else 0.5
#: The promises for the 99th percentile.
QUIET_TOPIC_MS_MAX = 5
GET_MS_MAX = 20
#: Short bursts of short values cost the node more than the test, which could not use up the quota otherwise.
BURST = 10
ALICE, BOB = make_token("alice", write=["*"]), make_token("bob", write=["*"])


class Group:
    """The processor's control group, in version 1 or 2."""

    def __init__(self, folder):
        self.folder = folder
        self.is_version_2 = (folder / "cgroup.controllers").exists()

    def set_quota(self, cores):
        """None removes the quota."""
        quota_us = cores and round(cores * PERIOD_US)
        if self.is_version_2:
            (self.folder / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
        else:
            (self.folder / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def has_quota(self):
        file = self.folder / ("cpu.max" if self.is_version_2 else "cpu.cfs_quota_us")
        return file.exists() and file.read_text()[0].isdigit()

    def count(self, name):
        return int(re.search(rf"^{name} (\d+)", (self.folder / "cpu.stat").read_text(), re.M)[1])


class Scene(ExitStack):
    """A control group with a quota of a quarter of a core."""

    def __init__(self, home):
        super().__init__()
        self.home = home
        try:
            self.launcher, folders = self.enter_context(limited("quota", CORES))
        except OSError as error:
            pytest.skip(f"it needs control groups: {error}")
        self.group = next(Group(folder) for folder in folders if (folder / "cpu.stat").exists())

    def start(self, launcher=None):
        # With this buffer no subscriber lags, however long the machine keeps it from reading.
        node = Node(
            binary(),
            self.home + "/data",
            "--test-routes",
            "--stream-buffer",
            "64MiB",
            "--heartbeat",
            "1h",
            env={"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY},
            launcher=launcher or self.launcher,
        )
        self.node = self.enter_context(node).wait_ready()
        return self.node

    @contextmanager
    def preparing(self):
        """Starts the node, which has the whole processor until the end of the block."""
        self.start()
        self.group.set_quota(None)
        self.expect_quota(None, at_once=True)
        yield self.node
        self.group.set_quota(CORES)
        self.expect_quota(CORES, at_once=True)

    def keep(self, link):
        return self.enter_context(closing(link))

    def admin(self):
        redis = self.keep(Redis(self.node))
        redis("AUTH", ADMIN)
        return redis

    def metrics(self):
        return self.node.request("GET", "/metrics").json

    def expect_quota(self, cores, at_once=False):
        if cores is None:
            need(not Group(self.group.folder.parent).has_quota(), "a machine without a CPU quota of its own")
        if at_once:
            # This wakes the thread that reads the quota. It would take up to a second otherwise.
            self.node.process.send_signal(signal.SIGHUP)
        until(
            lambda: self.metrics().get("cpu_quota", {}).get("cores") == cores,
            f"the quota is not {cores}",
            self.node,
            pause=0.02,
        )


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def processor_s(pid):
    """By the kernel's count, which is in ticks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


# The metrics.


def test_the_metrics_show_the_quota_and_the_pauses_and_follow_a_change(scene):
    node = scene.start()
    assert scene.metrics()["cpu_quota"]["cores"] == CORES
    paused_before = scene.group.count("nr_throttled")
    # The node can't pace a single step.
    assert node.request("GET", "/_test/compute?ms=80").status == 200

    def has_counted():
        quota = scene.metrics()["cpu_quota"]
        return quota["used_seconds"] >= 0.08 and quota["throttled"] >= scene.group.count("nr_throttled")

    until(has_counted, "the step is not counted", node, pause=0.05)
    text = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
    samples = {name: float(value) for name, value in re.findall(r"^needletail_cpu_(\w+) (\S+)", text, re.M)}
    assert set(samples) == {"quota_cores", "quota_used_seconds_total", "throttled_total", "throttled_seconds_total"}
    assert samples["quota_cores"] == CORES
    assert samples["quota_used_seconds_total"] <= processor_s(node.process.pid) + 0.03, "the time used"
    assert samples["throttled_total"] <= scene.group.count("nr_throttled"), "the pauses"
    assert (samples["throttled_seconds_total"] > 0) == (samples["throttled_total"] > 0)
    if MEASURING:
        assert samples["throttled_total"] > paused_before

    scene.group.set_quota(0.5)
    scene.expect_quota(0.5)
    scene.group.set_quota(None)
    scene.expect_quota(None, at_once=True)
    assert b"needletail_cpu_" not in node.request("GET", "/metrics", headers=["Accept: text/plain"]).body


def test_the_quota_of_a_parent_group_counts(scene):
    child = scene.group.folder / "child"
    child.mkdir()
    scene.callback(eventually, lambda: child.rmdir() or True, "a group stays in use")
    scene.start(["sh", "-c", f'echo $$ >{child}/cgroup.procs && exec "$@"', "sh"])
    assert scene.metrics()["cpu_quota"]["cores"] == CORES


def test_the_time_of_nats_counts(scene):
    scene.group.set_quota(1)
    command = [binary(), "--engine", engine()]
    scene.node = Member(1, command, scene.home)
    scene.node.command[:0] = scene.launcher
    other = Member(2, command, scene.home)
    scene.callback(scene.node.kill)
    scene.callback(other.kill)
    scene.node.start().wait_ready()
    other.start(scene.node)
    nats = until(scene.node.engine_pid, "NATS does not start", scene.node, pause=0.05)
    until(lambda: processor_s(nats) >= 0.05, "NATS does not work", scene.node, pause=0.05)

    def has_counted():
        both_s = processor_s(scene.node.process.pid) + processor_s(nats)
        return scene.metrics()["cpu_quota"]["used_seconds"] >= both_s - 0.01

    until(has_counted, "the metric lacks the time of NATS", scene.node, pause=0.05)


# Bulk work.


@contextmanager
def quiet_client(node):
    if not MEASURING:
        yield
        return
    with QuietClient(node, BOB) as p99:
        yield
    print(f"  p99 of a quiet topic {p99.topic_ms:.1f} ms, of a GET {p99.get_ms:.1f} ms")
    assert p99.topic_ms <= QUIET_TOPIC_MS_MAX, "a quiet topic's p99 in ms"
    assert p99.get_ms <= GET_MS_MAX, "a GET's p99 in ms"


def stays_below_the_quota(scene, work, paused_part_max=PAUSED_PART_MAX):
    """`work` gets the number of its round, and checks that the round is complete."""
    pid = scene.node.process.pid
    with quiet_client(scene.node):
        began, paused_before, used_before_s = time.monotonic(), scene.group.count("nr_throttled"), processor_s(pid)
        for number in itertools.count():
            work(number)
            seconds = time.monotonic() - began
            periods = seconds * 1e6 / PERIOD_US
            if periods >= PERIODS:
                break
        paused = scene.group.count("nr_throttled") - paused_before
        cores = (processor_s(pid) - used_before_s) / seconds
        print(
            f"  {(number + 1) / seconds:.1f} rounds a second in {cores:.2f} cores, paused in {paused} of {periods:.0f} periods"
        )
    assert paused / periods <= paused_part_max, "the part of the periods with a pause"
    if MEASURING:
        assert cores >= CORES / 2, "the work has used too little of the quota"


def receive_more(stream):
    piece = stream.socket.recv(1 << 18)
    assert piece, "a stream has ended too soon"
    stream.unread += piece


def read_through(stream, text):
    """The bytes of a stream up to the end of this text. Parsing them would take longer than the node needs to send them."""
    pieces = []
    while text not in stream.unread:
        # The text may have begun at the end.
        pieces.append(stream.read_exactly(max(0, len(stream.unread) - len(text))))
        receive_more(stream)
    pieces.append(stream.read_exactly(stream.unread.index(text) + len(text)))
    return b"".join(pieces)


def crowd_of_subscribers(scene):
    with scene.preparing() as node:
        return [scene.keep(Stream(node, "/t/subscribe/busy")) for _ in range(500)]


def write_burst(http, status, method, path, number, count=BURST):
    """Returns the text that only its last value has."""
    last = f"the end of burst {number}."
    values = [1] * (count - 1) + [last]
    http.send(b"".join(encode_request(method, path, {"value": value}, ALICE) for value in values))
    assert {http.read().status for _ in values} == {status}
    return last.encode()


def flood_with_messages(http, crowd, number):
    last = write_burst(http, 202, "POST", "/t/publish/busy", number)
    for subscriber in crowd:
        assert read_through(subscriber, last).count(b'"Published"') == BURST


@pytest.mark.gate
@pytest.mark.measure
def test_a_flood_of_messages_reaches_every_subscriber_and_leaves_the_node_idle(scene):
    crowd = crowd_of_subscribers(scene)
    http = scene.keep(Connection(scene.node))
    stays_below_the_quota(scene, lambda number: flood_with_messages(http, crowd, number))

    def wake_ups():
        tasks = Path(f"/proc/{scene.node.process.pid}/task").glob("*/status")
        return sum(int(count) for task in tasks for count in re.findall(r"ctxt_switches:\s*(\d+)", task.read_text()))

    def is_idle():
        before = wake_ups(), processor_s(scene.node.process.pid)
        time.sleep(3 if MEASURING else 0.3)
        return (wake_ups(), processor_s(scene.node.process.pid)) == before

    eventually(is_idle, "the node wakes again and again")


@pytest.mark.gate
@pytest.mark.measure
def test_a_flood_of_writes_leaves_every_subscriber_at_the_last_value(scene):
    crowd = crowd_of_subscribers(scene)
    http = scene.keep(Connection(scene.node))

    def write(number):
        last = write_burst(http, 201, "PUT", "/t/key/busy", number)
        for subscriber in crowd:
            read_through(subscriber, last)

    stays_below_the_quota(scene, write)


@pytest.mark.gate
@pytest.mark.measure
def test_readers_catch_up_on_a_whole_log(scene):
    with scene.preparing() as node:
        http = scene.keep(Connection(node))
        for number in range(50):
            last = write_burst(http, 201, "POST", "/t/append/log", number, count=100)

    def catch_up(_):
        for reader in [Stream(node, "/t/subscribe/log?from=start") for _ in range(5)]:
            with closing(reader):
                assert read_through(reader, last).count(b'"Appended"') == 5000

    stays_below_the_quota(scene, catch_up)


@pytest.mark.gate
@pytest.mark.measure
def test_new_subscribers_get_every_record_of_a_table(scene):
    with scene.preparing() as node:
        assert node.request("POST", "/t/store", {f"k{number}": 1 for number in range(10_000)}, ALICE).status == 200

    def read_records(subscriber):
        count = 0
        while True:
            whole_lines = subscriber.read_exactly(subscriber.unread.rfind(b"\n") + 1)
            count += whole_lines.count(b'"Updated"')
            if count >= 10_000:
                return count
            receive_more(subscriber)

    def catch_up(_):
        for subscriber in [Stream(node, "/t/subscribe") for _ in range(3)]:
            with closing(subscriber):
                assert read_records(subscriber) == 10_000

    stays_below_the_quota(scene, catch_up)


@pytest.mark.gate
@pytest.mark.measure
def test_refused_subscriptions_on_open_connections_are_paced(scene):
    """Only the first request of a connection passes a pause."""
    with scene.preparing() as node:
        links = [scene.keep(Connection(node)) for _ in range(200)]
    request = encode_request("GET", "/subscribe")

    def subscribe(_):
        for link in links:
            link.send(request)
        for link in links:
            assert link.socket.recv(4096).startswith(b"HTTP/1.1 400")

    stays_below_the_quota(scene, subscribe)


def store_long_value(scene):
    value = "".join(f"{number:07} " for number in range(250_000))
    with scene.preparing() as node:
        assert node.request("PUT", "/t/key/long", {"value": value}, ALICE).status == 201
    return value


@pytest.mark.gate
@pytest.mark.measure
def test_long_replies_arrive_whole_over_http(scene):
    value = store_long_value(scene)
    links = [scene.keep(Connection(scene.node)) for _ in range(8)]
    whole = links[0].expect(200, "GET", "/t/key/long")
    assert whole.json["value"] == value

    def download(_):
        for link in links:
            link.send(encode_request("GET", "/t/key/long"))
        assert [link.read().body == whole.body for link in links] == [True] * len(links)

    stays_below_the_quota(scene, download)


@pytest.mark.gate
@pytest.mark.measure
def test_long_replies_arrive_whole_over_websocket(scene):
    value = store_long_value(scene).encode()
    sockets = [scene.keep(Socket(scene.node)) for _ in range(8)]

    def download(_):
        for socket in sockets:
            socket.send_only("get", table="t", key="long")
        for socket in sockets:
            # A long frame has its length in the last eight bytes of its header.
            length = int.from_bytes(socket.read_exactly(10)[2:], "big")
            reply = socket.read_exactly(length)
            assert reply.startswith(value, reply.index(value[:16]))

    stays_below_the_quota(scene, download)


@pytest.mark.gate
@pytest.mark.measure
def test_a_snapshot_has_every_record(scene):
    value = "x" * 200
    with scene.preparing() as node:
        redis = scene.admin()
        for first in range(0, 100_000, 1000):
            redis("MSET", *(argument for key in range(first, first + 1000) for argument in (key, value)))

    def take_snapshot(number):
        taken = scene.metrics()["snapshots"]["taken"]
        redis("SET", "round", number)
        redis("BGREWRITEAOF")
        until(lambda: scene.metrics()["snapshots"]["taken"] > taken, "the snapshot does not end", node, pause=0.02)

    stays_below_the_quota(scene, take_snapshot, SNAPSHOT_PAUSED_PART_MAX)
    node.kill()
    scene.group.set_quota(None)
    scene.start()
    assert scene.admin().pipeline(["DBSIZE"], ["GET", 99_999]) == [100_001, value]


def test_a_drain_in_a_flood_delivers_what_was_accepted(scene):
    crowd = crowd_of_subscribers(scene)
    http = scene.keep(Connection(scene.node))
    # The replies come before the deliveries, which have to wait for the quota.
    for number in range(30):
        last = write_burst(http, 202, "POST", "/t/publish/busy", number)
    scene.node.process.terminate()
    for subscriber in crowd:
        assert read_through(subscriber, last).count(b'"Published"') == 30 * BURST
        read_through(subscriber, b"bye")
        subscriber.close()
    http.close()
    assert scene.node.process.wait(scene.node.timeout_s) == 0
    scene.node.forbid_log_lines(" error not at rest ", "the node did not come to rest")
