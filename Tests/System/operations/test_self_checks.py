"""The node's checks of its memory, of the time of its turns, and of rest. Test routes plant the faults."""

import ftplib
import re
import select
import signal
import socket
import subprocess
import threading
import time

import pytest

from harness import MEASURING, TIMEOUT_S, ftp, until
from harness.http1 import Connection, encode_request
from harness.limits import limited
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

SECRET = "a long secret"
#: In the gate, no ordinary request reaches this limit of a turn.
TURN = "100ms" if MEASURING else "1s"
#: It takes more processor time than that on any machine.
SLOW = "/_test/compute?ms=1200"
#: This step is long enough for the longest rest.
EARNS_A_SECOND = "/_test/compute?ms=500"


def start(home, *options, shards=2, launcher=(), **env):
    return Node(
        binary(),
        home + "/data",
        "--test-routes",
        "--test-turn",
        TURN,
        "--max-memory",
        "64MiB",
        "--client-memory",
        "32MiB",
        *options,
        shards=shards,
        launcher=launcher,
        env={"ADMIN_PASSWORD": SECRET, **env},
    ).wait_ready()


def logged_in(node, user):
    redis = Redis(node)
    redis("AUTH", user, SECRET)
    return redis


def error_of(call, *arguments):
    try:
        return call(*arguments)
    except (Refusal, ftplib.Error) as error:
        return str(error)


def problems(node, admin):
    return [problem["name"] for problem in node.request("GET", "/admin/problems", token=admin).json["problems"]]


def unexplained_bytes(node):
    return node.request("GET", "/metrics").json["memory"]["unexplained_bytes"]


def stranger(node, address):
    link = Connection(node)
    link.socket.close()
    link.socket = socket.create_connection((node.host, node.port), 30, (address, 0))
    return link


def slow_turns(node):
    return re.findall(r" warn slow turn ms=\d+ request=(.*) principal=(\S+)", node.log())


def seconds_of(call):
    began = time.monotonic()
    call()
    return time.monotonic() - began


@pytest.mark.gate
@pytest.mark.measure
@pytest.mark.root
def test_a_leak_is_reported_and_at_the_limit_refuses_users_but_no_backend_or_admin_until_it_ends(home):
    with (
        limited("leak", 2) as (launcher, _),
        start(home, "--ftp", "127.0.0.1:0", launcher=launcher, JWT_SECRET=SIGNING_KEY) as node,
    ):
        http = Connection(node)
        admin, ann = http.token("admin", SECRET), http.token("ann", SECRET)
        redis, operator, socket_, files = (
            logged_in(node, "ann"),
            logged_in(node, "admin"),
            Socket(node, ann),
            ftp.connect(node, "ann", SECRET),
        )
        subscriber = Stream(node, "/t/subscribe/k")
        assert redis("MULTI") == "OK"
        http.expect(200, "GET", f"/_test/leak?n={100 << 20}", token=admin)
        # Nobody asks meanwhile: the node wakes by itself while the memory is above the margin.
        until(lambda: unexplained_bytes(node) > 64 << 20, "the leak is not in the metrics", node, pause=0.1)
        until(lambda: "unexplained_memory" in node.log(), "the leak is not logged", node)
        assert problems(node, admin) == ["unexplained_memory"]
        http.expect(201, "PUT", "/t/key/a", {"value": 1}, ann)

        while (reply := http.request("PUT", "/t/key/a", {"value": 1}, ann)).status == 201:
            http.expect(200, "GET", f"/_test/leak?more={256 << 10}", token=admin)
        assert (reply.status, reply.headers["retry-after"]) == (503, "1")
        assert problems(node, admin) == ["memory_low", "unexplained_memory"]
        # The kernel's figure wavers, so the leak ends well beyond the threshold.
        http.expect(200, "GET", f"/_test/leak?more={2 << 20}", token=admin)
        http.expect(503, "PUT", "/t/key/a", {"value": 1}, ann)
        http.expect(503, "GET", "/t/count")
        assert "OOM" in error_of(redis, "SET", "a", 1)
        assert "EXECABORT" in error_of(redis, "EXEC")
        assert [redis("PING"), socket_("put", table="t", key="a", value=1), socket_("ping")] == ["PONG", 503, 200]
        assert error_of(files.mkd, "folder")[:3] == "451"
        # A browser gives up after any other status than 200.
        assert [message for message in iter(Stream(node, "/t/subscribe/k").message, None) if message[0] != "bye"] == []
        assert [node.request("GET", path).status for path in ["/health", "/ready", "/membership"]] == [200] * 3
        assert operator("SET", "b", 1) == "OK"
        http.expect(
            201, "POST", "/inbox/append/7", {"value": 1}, make_token("backend", needletail="backend", write=["*"])
        )
        http.expect(201, "PUT", "/t/key/k", {"value": 1}, http.token("admin", SECRET))
        assert subscriber.next() == ("Updated", "k")

        http.expect(200, "GET", "/_test/leak?n=0", token=admin)
        until(
            lambda: http.request("PUT", "/t/key/a", {"value": 1}, ann).status == 201,
            "users are still refused",
            node,
            seconds=10 if MEASURING else TIMEOUT_S,
            pause=0.1,
        )
        until(lambda: problems(node, admin) == ["memory_low"], "the leak is still reported", node, pause=0.1)
        assert redis("SET", "a", 1) == "OK"
        # The other shard may have taken its sample while a part of the leak was not freed yet.
        until(lambda: unexplained_bytes(node) < 8 << 20, "the leak is still in the metrics", node, pause=0.1)
        node.drain()


@pytest.mark.gate
@pytest.mark.measure
def test_records_and_password_hashes_are_no_leak(home):
    with start(home, NEEDLETAIL_TEST_CHEAP_HASH="0") as node:
        operator = logged_in(node, "admin")
        for number in range(40):
            operator("SET", number, bytes(1 << 20))
        most = 0
        # Together they outlast several samples of the memory.
        for number in range(20):
            node.request("POST", f"/auth/user{number}", {"secret": SECRET})
            most = max(most, unexplained_bytes(node))
        assert most < 16 << 20
        node.assert_self_checks()
        node.drain()


def test_a_slow_turn_is_logged_with_its_request_and_its_user_or_address(home):
    with start(home) as node:
        http = Connection(node)
        admin, ann = http.token("admin", SECRET), http.token("ann", SECRET)
        http.expect(200, "GET", SLOW, token=ann)
        stranger(node, "127.0.0.2").expect(200, "GET", SLOW)
        until(lambda: len(slow_turns(node)) == 2, "the turns are not logged", node)
        assert slow_turns(node) == [('"GET /_test/compute"', "ann"), ('"GET /_test/compute"', "127.0.0.2")]
        assert problems(node, admin) == ["slow_turn"]
        node.drain()


def test_after_a_long_step_a_user_rests_twice_as_long_on_every_protocol(home):
    with start(home, shards=1) as node:
        ann = Connection(node).token("ann", SECRET)
        http, redis, socket_ = Connection(node), logged_in(node, "ann"), Socket(node, ann)
        other = stranger(node, "127.0.0.3")
        for next_request in [
            lambda: http.request("GET", "/t/count", token=ann),
            lambda: redis("PING"),
            lambda: socket_("ping"),
        ]:
            began = time.monotonic()
            http.expect(200, "GET", "/_test/compute?ms=200", token=ann)
            other.expect(200, "GET", "/stats")
            next_request()
            # The step takes 0.2 s, and the rest 0.4 s. The first moment of a turn is free.
            assert time.monotonic() - began > 0.58
        node.drain()


def test_a_rest_takes_at_most_a_second(home):
    with start(home, shards=1) as node:
        slow, other = stranger(node, "127.0.0.2"), stranger(node, "127.0.0.3")

        def rest_s():
            slow.expect(200, "GET", "/_test/compute?ms=900")
            other.expect(200, "GET", "/stats")
            return seconds_of(lambda: slow.expect(200, "GET", "/stats"))

        # A busy machine may spoil a try.
        until(lambda: 0.8 < rest_s() < 1.2, "no rest takes about a second", node)
        node.drain()


def test_a_client_that_is_alone_does_not_rest(home):
    with start(home, shards=1) as node:
        slow = stranger(node, "127.0.0.2")

        def rest_s():
            slow.expect(200, "GET", EARNS_A_SECOND)
            return seconds_of(lambda: slow.expect(200, "GET", "/stats"))

        until(lambda: rest_s() < 0.2, "it rests after each step", node)
        node.drain()


def test_a_stranger_rests_by_address_while_others_are_served(home):
    with start(home, shards=1) as node:

        def others_pass():
            slow, same_address, other = (
                stranger(node, "127.0.0.2"),
                stranger(node, "127.0.0.2"),
                stranger(node, "127.0.0.3"),
            )
            began = time.monotonic()
            slow.expect(200, "GET", EARNS_A_SECOND)
            other.expect(200, "GET", "/stats")
            same_address.send(encode_request("GET", "/stats"))
            slow.send(encode_request("GET", "/stats"))
            # After this reply, the node has seen both requests.
            other.expect(200, "GET", "/stats")
            # A waiting client that leaves must not pass its wait on to the next one in its slot.
            slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            slow.close()
            other.expect(200, "GET", "/stats")
            newcomers = [stranger(node, "127.0.0.4") for _ in range(3)]
            for newcomer in newcomers:
                newcomer.expect(200, "GET", "/stats")
            has_rest_ended = select.select([same_address.socket], [], [], 0)[0]
            assert same_address.read().status == 200
            assert time.monotonic() - began > 1.48
            for newcomer in newcomers:
                newcomer.expect(200, "GET", "/stats")
            return not has_rest_ended

        # On a busy machine, the rest may end before the others have asked.
        until(others_pass, "the others wait for the end of each rest", node)
        node.drain()


def test_the_admin_is_no_problem_however_slow(home):
    with start(home) as node:
        admin = Connection(node).token("admin", SECRET)
        assert node.request("GET", SLOW, token=admin).status == 200
        until(lambda: "slow turn of the admin" in node.log(), "the turn is not logged", node)
        assert [slow_turns(node), problems(node, admin)] == [[], []]
        node.drain()


@pytest.mark.gate
@pytest.mark.measure
def test_time_in_which_the_process_is_stopped_counts_against_nobody(home):
    with start(home) as node:
        ann, is_over = Connection(node).token("ann", SECRET), threading.Event()

        def ask():
            while not is_over.is_set():
                node.request("GET", "/_test/compute?ms=20", token=ann)

        asking = threading.Thread(target=ask)
        asking.start()
        for _ in range(2):
            time.sleep(0.1)
            node.process.send_signal(signal.SIGSTOP)
            time.sleep(1.2)
            node.process.send_signal(signal.SIGCONT)
        is_over.set()
        asking.join()
        node.assert_self_checks()
        node.drain()


def test_the_shards_and_the_default_limits_fit_a_small_machine(home):
    def start_in(mebibytes, *options):
        pretend = (
            f'mount -t tmpfs none /sys/fs/cgroup && echo {mebibytes << 20} >/sys/fs/cgroup/memory.max && exec "$@"'
        )
        launcher = ["unshare", "-rm", "sh", "-c", pretend, "-"]
        if subprocess.run([*launcher, "true"], capture_output=True).returncode:
            pytest.skip("it needs the right to mount")
        return Node(binary(), home + "/data", *options, launcher=launcher)

    def chosen(*arguments):
        with start_in(*arguments) as node:
            log = node.wait_listening().log()
            return [int(re.search(rf" {name}=(\d+)", log)[1]) for name in ["shards", "memory", "client_memory"]]

    with start_in(512, "--shards", "64") as node:
        assert node.process.wait(TIMEOUT_S) != 0
        assert "use --shards 25 or fewer" in node.log()
    assert chosen(512, "--shards", "8") == [8, 349, 58]
    assert chosen(96) == [1, 69, 32]
    assert chosen(96, "--shards", "2", "--max-memory", "56MiB", "--client-memory", "19MiB") == [2, 56, 19]
    assert chosen(512, "--shards", "6", "--max-memory", "300MiB") == [6, 300, 90]


def test_memory_that_is_not_given_back_fails_a_clean_stop(home):
    with start(home) as node:
        node.request("GET", "/_test/unbalance")
        with pytest.raises(AssertionError, match="left=client_memory_bytes:1 "):
            node.drain()
