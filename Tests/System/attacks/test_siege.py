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
import tempfile
import time
from functools import partial

from attacks.peer import Peer, carry_out, resident_bytes
from harness.bystander import SETTINGS, Bystander
from harness.http1 import Connection, request
from harness.node import Node, binary
from harness.resp import encoded

MIB = 1 << 20
ATTACK_S = 4
P99_MS_MAX = 10
ATTACKER = ("mallory", "the attacker's secret")
LARGE = [f"large{number}" for number in range(8)]


# name: (connections, what each sends, whether it reads the replies)
ATTACKS = {
    "listeners-8MB": (60, request("GET", "/default/subscribe/large0"), False),
    "listeners-1MB": (600, request("GET", "/default/subscribe/medium"), False),
    "listeners-100kB": (6000, request("GET", "/default/subscribe/modest"), False),
    "pipelines": (6, b"".join(request("GET", f"/key/{key}") for key in LARGE) * 25, False),
    "many-keys": (40, request("POST", "/default/keys", LARGE), False),
    "listings": (60, request("GET", "/default/store"), False),
    "mget": (1, encoded("MGET", *["large0"] * 100), False),
    "exec": (1, encoded("MULTI") + encoded("GET", "large0") * 100 + encoded("EXEC"), False),
    "watch": (1, encoded("WATCH", b"w" * MIB) * 600, True),
    "subscribe": (1, encoded("SUBSCRIBE", b"s" * 4 * MIB) * 150, True),
    "names": (60, encoded("CLIENT", "SETNAME", b"n" * 8_000_000), True),
    "queues": (20, encoded("MULTI") + encoded("ECHO", b"q" * 7 * MIB) * 8, True),
    "large-reads": (20, request("GET", "/key/large1") * 5, True),
    "slow-readers": (400, request("GET", "/key/modest") * 2, False),
    "halves": (18, encoded("SET", "half", b"h" * 8_000_000)[:7_900_000], False),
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
    while writer.ask("PUT", f"/filler/key/{number}", {"value": "f" * 20_000}, token).status != 507:
        number += 1
    # Stored data is never taken away, so the bystander's records need some room.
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
    except Exception as failure:  # noqa: BLE001
        results.put(repr(failure))


def log_in(peer):
    peer.say(encoded("AUTH", *ATTACKER))
    assert (yield from peer.line() == b"+OK")


def attack(node, names, logs_in, stack):
    """Returns the most memory that the node had. The connections stay until the stack ends."""
    peers = []
    for name in names:
        count, data, reads = ATTACKS[name]
        for _ in range(count):
            peer = Peer(node.port, name, [], receive_buffer=None if reads else 4096)
            stack.callback(peer.close, abruptly=True)
            if logs_in and data.startswith(b"*"):
                carry_out(node, [log_in(peer)])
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
    is_over, results = multiprocessing.Event(), multiprocessing.Queue()
    multiprocessing.Process(target=time_reads, args=(node, is_over, results), daemon=True).start()
    with contextlib.ExitStack() as stack:
        try:
            with Bystander(node) if logs_in else contextlib.nullcontext():
                most = attack(node, names, logs_in, stack)
        finally:
            is_over.set()
        return results.get(), most


@contextlib.contextmanager
def full_node(home):
    with memory_group() as group:
        launcher = ["nice", "-n", "-10", "sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"]
        with Node(
            binary(), home + "/data", "--max-memory", "300MiB", env=SETTINGS, shards=2, launcher=launcher
        ) as node:
            fill(node.wait_ready())
            yield node


def withstand(names, node, logs_in=True):
    result, most = besiege(node, names, logs_in)
    print(
        f"at most {most // MIB} MiB,", f"GET p99 {result:.2f} ms" if isinstance(result, float) else result, flush=True
    )
    assert (node.process.poll(), isinstance(result, float) and result < P99_MS_MAX) == (None, True)


for name in [*ATTACKS, "all"]:
    case(partial(withstand, list(ATTACKS) if name == "all" else [name]), name=name)
case(partial(withstand, list(ATTACKS), logs_in=False), name="all, with local Redis clients")
main(shared=full_node)
