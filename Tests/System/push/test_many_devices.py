"""What many devices cost. The gate has a small form of each test. The large forms print their figures:

NEEDLETAIL_MEASURE=1 ./dev pytest -s -m measure Tests/System/push/test_many_devices.py
"""

import statistics
import time
from contextlib import closing
from pathlib import Path

import pytest

from cluster.strong_counts import counting
from harness import MEASURING, until
from harness.http1 import Connection
from harness.members import parallel_map
from harness.quiet import QuietClient
from harness.receiver import PUSH_KEYS
from push.crowd import DEVICES_PER_USER, CountingService, hook_request, register
from push.scene import BACKEND, OPERATOR, user_token
from rehearsal.traffic import in_own_process

#: The most devices of any node, and the client memory that a device with one topic takes.
DEVICES_MAX, INDEX_BYTES = 1 << 20, 256
#: The most logs in one request.
BATCH_USERS = 10_000
#: So many renew at the same time, so that one slow reply does not lower the rate.
BROWSERS = 30
LONG_TIMEOUT_S = 900
MEMORY = ["--max-memory", "1GiB", "--client-memory", "512MiB"]


def sizes(name, small, large):
    return pytest.mark.parametrize(
        name, [pytest.param(small, id="small"), pytest.param(large, id="large", marks=pytest.mark.measure)]
    )


@pytest.fixture
def service():
    with in_own_process(CountingService) as service:
        yield service


def prepare(scene, service, device_count, **options):
    scene.request(200, "PUT", "/inbox", {"read": "granted", "write": "granted", "keep": 100})
    scene.request(200, "PUT", "/quiet", {"read": "public"})
    began = time.monotonic()
    assert register(scene.node, service.origin(), range(device_count), **options) == {201: device_count}
    print(f"\n{device_count:,} devices have subscribed in {time.monotonic() - began:.1f} s")


def append_to_all(scene, device_count):
    users = [str(user) for user in range(device_count // DEVICES_PER_USER)]
    value = {"title": "We have new terms", "body": "They apply from next month on.", "navigate": "/terms"}
    for start in range(0, len(users), BATCH_USERS):
        batch = {"keys": users[start : start + BATCH_USERS], "value": value}
        assert scene.request(200, "POST", "/inbox/append", batch, BACKEND).json["errors"] == {}


def wait_reached(scene, service, device_count):
    def is_done():
        return service.reached_count() == device_count and scene.metric("hooks_pending") == 0

    until(is_done, "the announcement does not reach all devices", scene.node, LONG_TIMEOUT_S, pause=0.2)


def announce(scene, service, device_count):
    """Checks that each device gets one push. Returns the client that has used a quiet topic meanwhile."""
    with QuietClient(scene.node, BACKEND) as quiet:
        began = time.monotonic()
        append_to_all(scene, device_count)
        appended = time.monotonic()
        wait_reached(scene, service, device_count)
    devices_by_pushes, first_at, last_at = service.results()
    print(
        f"an announcement with a wait of 5 s: stored after {appended - began:.1f} s,"
        f" first push after {first_at - began:.1f} s, last after {last_at - began:.1f} s"
        f" ({device_count / (last_at - first_at):,.0f} a second)\n"
        f"a quiet topic meanwhile: p99 {quiet.topic_ms:.1f} ms, longest delay {quiet.longest_ms:.0f} ms"
    )
    assert devices_by_pushes == {1: device_count}
    assert (scene.metric("hook_failures_total"), scene.metric("hook_drops_total")) == (0, 0)
    return quiet


@sizes("seconds", 2, 60)
def test_100_unchanged_renewals_a_second_cause_no_guard(scene, seconds):
    scene.start_three()
    origin, count = "http://127.0.0.1:9", 100 * seconds
    with counting(*scene.nodes) as growths:
        assert register(scene.node, origin, range(count)) == {201: count}
    assert all(growth["fences"] > 0 for growth in growths)

    def renew(browser):
        """Renews its share of the devices, each at its time."""
        with closing(Connection(scene.nodes[browser % 3], LONG_TIMEOUT_S)) as http:
            for device in range(browser, count, BROWSERS):
                request = hook_request(origin, device)
                time.sleep(max(0, began + device / 100 - time.monotonic()))
                sent = time.monotonic()
                http.send(request)
                assert http.read().status == 200
                times_ms.append(1000 * (time.monotonic() - sent))

    times_ms = []
    with counting(*scene.nodes) as growths:
        began = time.monotonic()
        parallel_map(renew, range(BROWSERS))
        rate = count / (time.monotonic() - began)
    print(
        f"\n{rate:.0f} renewals a second: median {statistics.median(times_ms):.1f} ms, longest {max(times_ms):.0f} ms,"
        f" {sum(growth['rounds'] for growth in growths)} rounds of the strong log in {seconds} s"
    )
    assert [(growth["fences"], growth["writes"]) for growth in growths] == [(0, 0)] * 3
    if MEASURING:
        assert rate > 95


@sizes("device_count", 400, 20_000)
@pytest.mark.parametrize("nodes", ["one", "three"])
def test_an_announcement_reaches_each_device_once_and_spares_a_quiet_topic(service, scene, nodes, device_count):
    if nodes == "one":
        scene.start(*MEMORY)
    else:
        scene.start_three(*MEMORY)
    prepare(scene, service, device_count)
    quiet = announce(scene, service, device_count)
    if MEASURING:
        assert quiet.topic_ms < 20


def test_an_announcement_that_overflows_the_backlog_rings_each_device_once(service, scene):
    """The node then scans for what it has missed, and also finds the entries that it has pushed."""
    scene.start("--client-memory", "8MiB", "--max-value", "256KiB")
    device_count = 6000
    prepare(scene, service, device_count, wait="1ms")
    append_to_all(scene, device_count)
    wait_reached(scene, service, device_count)
    scene.pass_time(10)
    wait_reached(scene, service, device_count)
    assert scene.metric("pool_refusals_total") > 0
    assert service.results()[0] == {1: device_count}


def memory_of(scene):
    status = Path(f"/proc/{scene.node.process.pid}/status").read_text()
    return {
        "RSS": int(status.split("VmRSS:")[1].split()[0]) << 10,
        "peak RSS": int(status.split("VmHWM:")[1].split()[0]) << 10,
        "data": scene.metric("data_bytes"),
        "client memory": scene.metric("client_memory_used_bytes"),
    }


def print_growth(scene, when, empty, device_count):
    parts = [
        f"{name} {count >> 20} MiB ({(count - empty[name]) // device_count} bytes a device)"
        for name, count in memory_of(scene).items()
    ]
    print(f"{when}: {', '.join(parts)}")


@pytest.mark.parametrize(
    "device_count",
    [
        pytest.param(400, id="small", marks=pytest.mark.all),
        pytest.param(200_000, id="large", marks=pytest.mark.measure),
    ],
)
def test_what_devices_cost_on_one_node(service, scene, device_count):
    scene.start(*MEMORY)
    scene.node.timeout_s = LONG_TIMEOUT_S
    empty = memory_of(scene)
    prepare(scene, service, device_count)
    print_growth(scene, "with their hooks", empty, device_count)
    announce(scene, service, device_count)
    print_growth(scene, "with their inboxes and last pushes too", empty, device_count)

    times_ms = []
    user_count = device_count // DEVICES_PER_USER
    for user in range(0, user_count, user_count // 100):
        began = time.monotonic()
        hooks = scene.admin_hooks(user)
        times_ms.append(1000 * (time.monotonic() - began))
        assert [hook["last_push"]["status"] for hook in hooks] == [201] * DEVICES_PER_USER
    print(f"?owner=: median {statistics.median(times_ms):.1f} ms, longest {max(times_ms):.1f} ms")

    # The node stores what it has sent, so that it repeats nothing after the restart.
    scene.pass_time(10)
    scene.node.drain()
    service.reset()
    began = time.monotonic()
    scene.node.start()
    scene.node.wait_ready()
    ready = time.monotonic()
    with QuietClient(scene.node, BACKEND) as quiet:
        scene.notify(user_count - 1, "After the restart")
        wait_reached(scene, service, DEVICES_PER_USER)
    devices_by_pushes, first_at, _ = service.results()
    print(
        f"a restart: ready after {ready - began:.1f} s, a push with a wait of 5 s after {first_at - began:.1f} s,"
        f" longest delay of a quiet topic {quiet.longest_ms:.0f} ms"
    )
    print_growth(scene, "after the restart", empty, device_count)
    assert devices_by_pushes == {1: DEVICES_PER_USER}
    assert scene.metric("hooks") == device_count
    # The index of hooks pauses its shard when it doubles. hooks.md says for how long.
    assert scene.problems().keys() <= {"slow_turn"}


@pytest.mark.parametrize(
    "client_memory",
    [
        pytest.param("4MiB", id="small"),
        pytest.param("256MiB", id="large", marks=pytest.mark.measure),
        # Here the index ends before its quarter does.
        pytest.param("2GiB", id="million", marks=pytest.mark.measure),
    ],
)
def test_the_admin_is_warned_before_users_get_429(scene, client_memory):
    def add(devices):
        return register(scene.node, "http://127.0.0.1:9", devices)

    def is_warned():
        scene.pass_time(120)
        return "hooks_nearly_full" in scene.problems()

    scene.start("--client-memory", client_memory, "--max-value", "64KiB", "--max-memory", "2GiB")
    capacity = min(DEVICES_MAX, scene.metric("client_memory_limit_bytes") // 4 // INDEX_BYTES)
    roomy, tight, too_many = (capacity * percent // 100 for percent in (78, 82, 101))
    assert add(range(roomy)).keys() == {201}
    assert not is_warned()
    assert add(range(roomy, tight)).keys() == {201}
    assert is_warned()
    statuses = add(range(tight, too_many))
    assert statuses.keys() == {201, 429}
    taken = tight + statuses[201]
    print(f"\nwith --client-memory {client_memory}: a warning at {tight:,} devices, and 429 after {taken:,}")
    assert abs(taken - capacity) < 100
    assert add(range(10)).keys() == {200}, "a full node must still take renewals"

    with closing(Connection(scene.node)) as http:
        while scene.metric("hooks") > roomy:
            for hook in scene.request(200, "GET", "/admin/hooks?limit=100").json["hooks"]:
                http.expect(204, "DELETE", "/admin/hooks/" + hook["id"], token=OPERATOR)
    assert not is_warned()


@pytest.mark.parametrize("is_cluster", [False, True], ids=["one", "three"])
def test_users_with_very_many_topics_leave_room_for_the_devices_of_others(scene, is_cluster):
    """In the cluster they come to a node that sends no pushes, and so has no index of its own."""

    def put(user, name, topic_count):
        push = {"endpoint": f"http://127.0.0.1:9/{user}/{name}", "keys": PUSH_KEYS}
        hook = {"topics": [f"news/{user}/{name}/{number}" for number in range(topic_count)], "push": push}
        return http.request("PUT", f"/hooks/{name}", hook, user_token(user, read=["news/*"])).status

    (scene.start_three if is_cluster else scene.start)("--client-memory", "16MiB", "--max-value", "64KiB")
    with closing(Connection(scene.node)) as http:
        assert put("first", "phone", 1) == 201
    if is_cluster:
        until(lambda: any("sending hooks" in node.log() for node in scene.nodes), "no node sends")
    node = next(node for node in scene.nodes if "sending hooks" not in node.log())
    # Together they ask for more than there is.
    greedy_count = (16 << 20) // 4 // (32 * 65 * 128) + 2
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        statuses = [put(f"greedy{user}", f"h{name}", 64) for user in range(greedy_count) for name in range(32)]
        assert set(statuses) == {201, 429}
        assert [put("alice", name, 3) for name in ("phone", "laptop", "tablet")] == [201] * 3
        assert put("bob", "phone", 64) == 201
        assert put("greedy0", "h0", 64) == 200, "a renewal must still work"
    until(lambda: "hooks_nearly_full" in scene.problems(), "the admin is not warned")
