"""Memory that lies outside the node's heap, or is needed only briefly: input in the kernel, and password hashes."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from attacks.test_peer_memory import MIB, UNFINISHED_HEAD, activity
from attacks.test_pools import (
    SECRET,
    Client,
    listen,
    machine_of,
    mounting,
    refusal_of,
    send_until_stuck,
    start,
    watched,
)
from harness import ftp, until, websocket
from harness.http1 import Connection, Link, Origin, encode_request
from harness.http2 import frame, head, preface
from harness.limits import limited
from harness.node import binary, has_uring, test_settings
from harness.resp import encoded
from harness.subscribers import Socket

#: On a machine of 96 MiB, the pool `unread_input` has 3 MiB.
SMALL = ("--max-memory", "8MiB", "--client-memory", "64MiB", "--max-value", "256KiB")
POOL_BYTES = 3 * MIB


def unread_bytes(*ports):
    """What waits in the kernel for the node's sockets."""
    with open("/proc/net/tcp") as table:
        rows = [row.split() for row in table][1:]
    return sum(int(row[4].split(":")[1], 16) for row in rows if int(row[1].split(":")[1], 16) in ports)


# Each of these opens a connection, and returns it with the bytes that it then repeats.


def anonymous_http(client):
    return client.say(b""), encode_request("GET", "/default/key/long")


def http(client):
    return client.say(b""), encode_request("GET", "/default/key/long", token=client.token)


def http2(client):
    # With many more streams, the pool `reply_blocks` would close the connections first.
    requests = b"".join(head(2 * number + 1, b"GET", b"/default/key/long") for number in range(12))
    unknown_kind = 0x77
    return client.say(preface() + requests), frame(unknown_kind, 0, 0, bytes(1000))


def web_socket(client):
    request = json.dumps({"id": 1, "op": "get", "table": "default", "key": "long"})
    return client.keep(Socket(client, client.token)), websocket.frame(request.encode())


def redis(client):
    return client.redis(), encoded("GET", "long")


def ftp_control(client):
    port = SimpleNamespace(host=client.node.host, port=ftp.port_of(client.node))
    return client.keep(Link(Origin(port, client.address, is_slow=True))), b"FEAT\r\n"


@pytest.mark.parametrize(
    ("begin", "has_tls", "io"),
    [
        (anonymous_http, False, "epoll"),
        (http, True, "uring"),
        (http2, False, "uring"),
        (web_socket, False, "epoll"),
        (redis, False, "uring"),
        (ftp_control, False, "epoll"),
    ],
)
def test_clients_that_read_no_replies_leave_little_in_the_kernel(home, begin, has_tls, io):
    options = (*SMALL, *ftp.OPTIONS, "--io", io if has_uring(binary(), home + "/probe") else "epoll")
    with watched(home, None, *options, has_tls=has_tls, shards=1, launcher=mounting(home, machine_of(96))) as scene:
        # Longer replies would fill the client memory first.
        scene.put("/default/key/long", "v" * 20_000)
        ports = scene.node.port, ftp.port_of(scene.node)
        # Even with the buffers of new sockets, these hold more than the pool.
        send_until_stuck([begin(scene.mallory) for _ in range(48)])
        until(lambda: "pool=unread_input" in scene.node.log(), "the pool has closed nobody", scene.node)
        # After 30 s, the node would close all of them for reading nothing.
        until(lambda: unread_bytes(*ports) <= POOL_BYTES, "the kernel holds too much", seconds=20, pause=0.05)
        assert {pool for pool, count in scene.refusals().items() if count} == {"unread_input"}


def receive_buffer_of(link):
    """The size of the buffer at the node's end."""
    (address, port) = link.socket.getsockname()
    text = subprocess.check_output(["ss", "-tmnH", "dst", f"{address}:{port}"], text=True)
    return int(text.partition(",rb")[2].partition(",")[0])


@pytest.mark.needs("ss")
def test_a_receive_buffer_grows_only_once_its_client_has_signed_in(home):
    with start(home, None) as scene:
        link = scene.keep(Connection(scene.alice))

        def buffer_after_long_requests(token):
            link.send(encode_request("POST", "/health", b"x" * 250_000, token) * 8)
            for _ in range(8):
                link.read()
            return receive_buffer_of(link)

        assert [buffer_after_long_requests(None) for _ in range(3)] == [128 << 10] * 3
        until(lambda: buffer_after_long_requests(scene.alice.token) > 128 << 10, "the buffer stays small")


def test_uploads_that_outrun_the_node_are_not_closed(home):
    with start(home, None, *SMALL, launcher=mounting(home, machine_of(96))) as scene:
        alice, content = scene.alice, bytes(24 * MIB)
        token = alice.token

        def upload(number):
            return alice.request("PUT", f"/file/{alice.name}/{number}", content, token).status

        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(upload, range(4))) == [201] * 4


def test_one_address_leaves_room_for_a_password_hash(home, monkeypatch):
    monkeypatch.delitem(test_settings, "NEEDLETAIL_TEST_CHEAP_HASH")
    with start(home, None, *SMALL, "--test-routes", shards=1, launcher=mounting(home, machine_of(128))) as scene:

        def fills_pool():
            for _ in range(50):
                refusal_of(lambda: scene.mallory.say(UNFINISHED_HEAD).read_exactly(9))
            return scene.refusals()["sessions"]

        until(fills_pool, "the pool does not fill", scene.node)
        # An eighth of the machine is for the node itself and for the kernel.
        assert 32 * MIB < scene.node.test_counts()["charged_bytes"] <= (128 - 16 - 32) * MIB
        assert scene.alice.request("POST", "/auth/alice", {"secret": SECRET}).status == 200


#: Takes as many MiB as each line says, and answers when it has them.
NEIGHBOUR = "import sys\nheld = []\nfor line in sys.stdin: held.append(b'x' * (int(line) << 20)); print(flush=True)"


@pytest.mark.root
def test_low_memory_spares_an_office_that_holds_little_of_it(home):
    with limited("office", 2) as (launcher, _), start(home, None, *SMALL, launcher=launcher) as scene:
        office = Client(scene)
        for _ in range(300):
            listen(office)
        for _ in range(600):
            scene.mallory.say(UNFINISHED_HEAD).read_exactly(9)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([*launcher, sys.executable, "-c", NEIGHBOUR], bufsize=0, **pipes) as neighbour:

            def take(mebibytes):
                neighbour.stdin.write(b"%d\n" % mebibytes)
                assert neighbour.stdout.readline()
                assert office.request("GET", "/health").status == 200

            def is_low():
                take(1)
                return "memory_low" in dict(scene.problems())

            take(300)
            until(is_low, "the memory does not get low", scene.node)
            for _ in range(10):
                take(1)
        assert office.address not in {event["address"] for event in activity(scene)}
        assert f"pool=sessions client={scene.mallory.address} " in scene.node.log()
