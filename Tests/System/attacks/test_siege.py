"""A full node in 512 MiB, and clients that try to make it hold more.

The node has `--max-memory 300MiB` and as many records as fit. Each attack runs for a few seconds, and then all run at
once. The node has to live, and another client's small GETs have to be answered, 99 of 100 within 10 ms. Needs root, for
the memory group, and a quiet machine. The node and that client have a higher priority than the attackers, who would
run on other machines.

The attackers are one address and one user, and the bystander (harness/bystander.py) must be served beside them. Only
the last case has no bystander: its Redis clients are local and don't log in, so they rank with the backend.
"""

import contextlib
import multiprocessing
import os
import shutil
import tempfile
import time

import pytest

from attacks.peer import Peer, resident_bytes, run_talks
from harness.bystander import SETTINGS, Bystander
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.resp import encoded

pytestmark = [pytest.mark.soak, pytest.mark.root]

MIB = 1 << 20
ATTACK_S = 4
P99_MS_MAX = 10
ATTACKER = ("mallory", "the attacker's secret")
LARGE = [f"large{number}" for number in range(8)]


# name: (connections, what each sends, whether it reads the replies). Some send 600 MiB, so a function makes the bytes.
ATTACKS = {
    "listeners-8MB": (60, lambda: encode_request("GET", "/default/subscribe/large0"), False),
    "listeners-1MB": (600, lambda: encode_request("GET", "/default/subscribe/medium"), False),
    "listeners-100kB": (6000, lambda: encode_request("GET", "/default/subscribe/modest"), False),
    "pipelines": (6, lambda: b"".join(encode_request("GET", f"/key/{key}") for key in LARGE) * 25, False),
    "many-keys": (40, lambda: encode_request("POST", "/default/keys", LARGE), False),
    "listings": (60, lambda: encode_request("GET", "/default/store"), False),
    "mget": (1, lambda: encoded("MGET", *["large0"] * 100), False),
    "exec": (1, lambda: encoded("MULTI") + encoded("GET", "large0") * 100 + encoded("EXEC"), False),
    "watch": (1, lambda: encoded("WATCH", b"w" * MIB) * 600, True),
    "subscribe": (1, lambda: encoded("SUBSCRIBE", b"s" * 4 * MIB) * 150, True),
    "names": (60, lambda: encoded("CLIENT", "SETNAME", b"n" * 8_000_000), True),
    "queues": (20, lambda: encoded("MULTI") + encoded("ECHO", b"q" * 7 * MIB) * 8, True),
    "large-reads": (20, lambda: encode_request("GET", "/key/large1") * 5, True),
    "slow-readers": (400, lambda: encode_request("GET", "/key/modest") * 2, False),
    "halves": (18, lambda: encoded("SET", "half", b"h" * 8_000_000)[:7_900_000], False),
}


@contextlib.contextmanager
def memory_group():
    is_v1 = os.path.isdir("/sys/fs/cgroup/memory")
    group = tempfile.mkdtemp(prefix="needletail-", dir="/sys/fs/cgroup/memory" if is_v1 else "/sys/fs/cgroup")
    try:
        with open(group + ("/memory.limit_in_bytes" if is_v1 else "/memory.max"), "w") as limit:
            limit.write(str(512 * MIB))
        yield group
    finally:
        os.rmdir(group)


def fill(node):
    writer = Connection(node)
    token = writer.token("owner", "the owner's secret")
    for key, size in {"small": 10, "modest": 100_000, "medium": 1_000_000, **dict.fromkeys(LARGE, 8_000_000)}.items():
        writer.expect(201, "PUT", f"/key/{key}", {"value": "v" * size}, token)
    number = 0
    while writer.request("PUT", f"/filler/key/{number}", {"value": "f" * 20_000}, token).status != 507:
        number += 1
    # Stored data is never taken away, so the bystander's records need some space.
    for number in range(100):
        writer.expect(200, "DELETE", f"/filler/key/{number}", token=token)
    writer.token(*ATTACKER)


def time_reads(node, is_over, results):
    """Reports the p99 of its reads in milliseconds, or why it has none."""
    os.nice(-10)
    waits = []
    try:
        reader = Connection(node)
        while not is_over.wait(0.001):
            start = time.perf_counter()
            reader.expect(200, "GET", "/key/small")
            waits.append(time.perf_counter() - start)
        Connection(node).expect(200, "GET", "/key/small")
        results.put(1000 * sorted(waits)[len(waits) * 99 // 100])
    except Exception as failure:
        results.put(repr(failure))


def log_in(peer):
    peer.say(encoded("AUTH", *ATTACKER))
    assert (yield from peer.line()) == b"+OK"


def attack(node, attacks, logs_in, stack):
    """Returns the most memory that the node had. The connections stay until the stack ends."""
    peers = []
    for name, (count, data, reads) in attacks.items():
        for _ in range(count):
            peer = Peer(node.port, name, [], receive_buffer=None if reads else 4096)
            stack.callback(peer.close, abruptly=True)
            if logs_in and data.startswith(b"*"):
                run_talks(node, [log_in(peer)])
            peers.append([peer, memoryview(data), reads])
    most, end = 0, time.monotonic() + ATTACK_S
    while time.monotonic() < end and node.process.poll() is None:
        for state in peers:
            peer, unsent, reads = state
            if unsent:
                with contextlib.suppress(OSError):
                    state[1] = unsent[peer.socket.send(unsent[:MIB]) :]
            if reads:
                with contextlib.suppress(OSError):
                    peer.socket.recv(MIB)
        most = max(most, resident_bytes(node.process))
        time.sleep(0.002)
    return most


def besiege(node, names, logs_in):
    """(what `time_reads` reports, the most memory that the node had)"""
    attacks = {name: (count, make(), reads) for name, (count, make, reads) in ATTACKS.items() if name in names}
    forking = multiprocessing.get_context("fork")
    is_over, results = forking.Event(), forking.Queue()
    reader = forking.Process(target=time_reads, args=(node, is_over, results), daemon=True)
    reader.start()
    with contextlib.ExitStack() as stack:
        stack.callback(reader.join)
        stack.callback(reader.kill)
        try:
            with Bystander(node) if logs_in else contextlib.nullcontext():
                most = attack(node, attacks, logs_in, stack)
        finally:
            is_over.set()
        return results.get(), most


@pytest.fixture(scope="module")
def full_node(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("siege"))
    with memory_group() as group:
        launcher = ["nice", "-n", "-10", "sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"]
        with Node(
            binary(), home + "/data", "--max-memory", "300MiB", env=SETTINGS, shards=2, launcher=launcher
        ) as node:
            fill(node.wait_ready())
            yield node
    shutil.rmtree(node.directory)


@pytest.mark.parametrize(
    ("names", "logs_in"),
    [
        *(pytest.param([name], True, id=name) for name in ATTACKS),
        pytest.param(list(ATTACKS), True, id="all"),
        pytest.param(list(ATTACKS), False, id="all-with-local-redis-clients"),
    ],
)
def test_a_full_node_withstands(full_node, names, logs_in):
    p99_ms, most = besiege(full_node, names, logs_in)
    print(f"at most {most // MIB} MiB")
    assert full_node.process.poll() is None
    assert isinstance(p99_ms, float), f"a GET has failed with {p99_ms}"
    print(f"GET p99 {p99_ms:.2f} ms")
    assert p99_ms < P99_MS_MAX
