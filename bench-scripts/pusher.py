#!/usr/bin/env python3
"""bench-scripts/pusher.py [CLIENTS]: Pusher's clients on a node in 0.25 CPU and 512 MiB. About 40 seconds, as root.

Each of the CLIENTS (5,000) joins a channel of its own, and a backend triggers 300 signed events a second. A delay runs
from the moment that a trigger was due until the kernel had the event for its client. The memory of a client is
compared with that of a native WebSocket subscriber, on another node with the same settings.

  NEEDLETAIL_BINARY   the server                                   (.build/release/needletail)
  SECONDS_EACH        how long events are triggered                (10)
  CPUS                the node's quota; 0: no limits, and no root  (0.25)

Exits with 3 if a figure misses its bar.
"""

import hashlib
import hmac
import json
import os
import random
import re
import resource
import select
import socket
import struct
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager

from harness.limits import limited
from harness.node import Node, find_binary

CLIENTS = int(sys.argv[1]) if sys.argv[1:] else 5000
SECONDS = int(os.environ.get("SECONDS_EACH", 10))
QUOTA = float(os.environ.get("CPUS", 0.25))
RATE, P99_MS_MAX, MORE_BYTES_MAX = 300, 5, 1000
APP = {"PUSHER_APP_ID": "1", "PUSHER_APP_KEY": "bench-key", "PUSHER_APP_SECRET": "a secret for this benchmark"}
SO_TIMESTAMPNS = 35
# Made before the sockets, because select takes only small descriptors.
POLL = select.epoll()
CPUS = sorted(os.sched_getaffinity(0))
os.sched_setaffinity(0, CPUS[-1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


@contextmanager
def fresh_node():
    """Yields a node, and a stack that closes its clients first."""
    with ExitStack() as stack:
        launcher = ["taskset", "-c", str(CPUS[0])]
        if QUOTA:
            launcher += stack.enter_context(limited("pusher", QUOTA))[0]
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        node = Node(
            find_binary(os.environ.get("NEEDLETAIL_BINARY")), folder + "/data", env=APP, shards=1, launcher=launcher
        )
        yield stack.enter_context(node).wait_ready(), stack


def connect(node):
    link = socket.create_connection(("127.0.0.1", node.port), 30)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
    return link


def expect(link, expected):
    received = b""
    while expected not in received:
        received += link.recv(4096) or sys.exit(f"expected {expected}, but the node closed after {received}")


def upgrade(node, path, expected):
    link = connect(node)
    link.sendall(
        f"GET {path} HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
    )
    expect(link, expected)
    return link


def native_subscriber(node, number):
    return upgrade(node, f"/bench/subscribe/channel-{number}", b" 101 ")


def pusher_client(node, number):
    link = upgrade(node, f"/app/{APP['PUSHER_APP_KEY']}?protocol=7", b"pusher:connection_established")
    text = json.dumps({"event": "pusher:subscribe", "data": {"channel": f"channel-{number}"}}).encode()
    # A mask of zeroes leaves the bytes as they are.
    link.sendall(bytes([0x81, 0x80 | len(text), 0, 0, 0, 0]) + text)
    expect(link, b"subscription_succeeded")
    return link


def open_all(node, stack, open_one):
    """Returns the clients, and the bytes that each adds to the node's own memory."""

    def resident():
        time.sleep(min(SECONDS, 3))
        with open(f"/proc/{node.process.pid}/status") as status:
            return 1024 * sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", status.read())))

    stack.enter_context(open_one(node, "first"))
    before = resident()
    links = [stack.enter_context(open_one(node, number)) for number in range(CLIENTS)]
    return links, (resident() - before) / CLIENTS


def trigger(number):
    path = f"/apps/{APP['PUSHER_APP_ID']}/events"
    body = json.dumps(
        {"name": "update", "channel": f"channel-{random.randrange(CLIENTS)}", "data": f"<{number}>".ljust(200, "x")}
    )
    query = (
        f"auth_key={APP['PUSHER_APP_KEY']}&auth_timestamp={int(time.time())}&auth_version=1.0"
        f"&body_md5={hashlib.md5(body.encode()).hexdigest()}"
    )
    signature = hmac.new(APP["PUSHER_APP_SECRET"].encode(), f"POST\n{path}\n{query}".encode(), "sha256").hexdigest()
    return (
        f"POST {path}?{query}&auth_signature={signature} HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


def delays_ms(backend, clients):
    """Sends each trigger when it is due, whatever the node does. The first second is not measured."""
    triggers = [trigger(number) for number in range(RATE * (SECONDS + 1))]
    links = {link.fileno(): link for link in [backend, *clients]}
    for fd in links:
        POLL.register(fd, select.EPOLLIN)
    due, arrived, sent = [time.time() + 0.1], {}, 0
    while len(due) < len(triggers):
        due.append(due[-1] + random.expovariate(RATE))
    while len(arrived) < len(triggers):
        if time.time() > due[-1] + 30:
            sys.exit(f"only {len(arrived)} of {len(triggers)} events arrived")
        # epoll would round the time up to a millisecond.
        select.select([POLL], [], [], max(due[sent] - time.time(), 0) if sent < len(due) else 1)
        while sent < len(due) and due[sent] <= time.time():
            backend.sendall(triggers[sent])
            sent += 1
        for fd, _ in POLL.poll(0):
            data, stamps, *_ = links[fd].recvmsg(65536, 64)
            if not data or re.search(rb"HTTP/1.1 [345]", data):
                sys.exit(f"the node closed a connection or refused a trigger: {data[:300]}")
            seconds, ns = struct.unpack("qq", stamps[0][2]) if stamps else (time.time(), 0)
            arrived.update((int(number), seconds + ns / 1e9) for number in re.findall(rb"<(\d+)>", data))
    return sorted(1000 * (arrived[number] - due[number]) for number in range(RATE, len(triggers)))


with fresh_node() as (node, stack):
    native_bytes = open_all(node, stack, native_subscriber)[1]
with fresh_node() as (node, stack):
    clients, pusher_bytes = open_all(node, stack, pusher_client)
    delays = delays_ms(stack.enter_context(connect(node)), clients)
p50, p99, more = delays[len(delays) // 2], delays[len(delays) * 99 // 100], pusher_bytes - native_bytes
print(
    f"{CLIENTS:,} Pusher clients, {f'{QUOTA} CPU and 512 MiB' if QUOTA else 'no limits'}, {RATE} events a second; all arrived"
)
print(f"from trigger to client: p50 {p50:.2f} ms, p99 {p99:.2f} ms (bar {P99_MS_MAX})")
print(
    f"a client: {pusher_bytes:,.0f} bytes, a native WebSocket subscriber: {native_bytes:,.0f}, "
    f"so {more:,.0f} more (bar {MORE_BYTES_MAX:,})"
)
sys.exit(3 if p99 >= P99_MS_MAX or more > MORE_BYTES_MAX else 0)
