#!/usr/bin/env python3
"""bench-scripts/hooks.py [COUNT]: webhooks a second on one core, and what push hooks cost while they are idle.

The node has one shard, and all its threads share one processor. This script, which writes and receives, runs on
another. COUNT is the number of push hooks (100,000); half as many webhooks are sent.
NEEDLETAIL_BINARY names another binary than the release build. Exits with 3 if a figure misses its bar.
"""

import base64
import hmac
import json
import os
import resource
import selectors
import socket
import statistics
import sys
import tempfile
import time

from harness import until
from harness.http1 import Connection, encode_request
from harness.node import Node, find_binary
from harness.receiver import PUSH_KEYS
from harness.resp import Redis, encoded

COUNT = int(sys.argv[1]) if sys.argv[1:] else 100_000
SECRET = "a secret that signs the tokens of this benchmark"
CPUS = sorted(os.sched_getaffinity(0))
os.sched_setaffinity(0, CPUS[-1:])


def start(directory):
    return Node(
        find_binary(os.environ.get("NEEDLETAIL_BINARY")),
        directory,
        "--push-contact",
        "mailto:ops@example.org",
        "--test-limit",
        "snapshot-after=1TiB",
        env={"JWT_SECRET": SECRET},
        shards=1,
        launcher=["taskset", "-c", str(CPUS[0])],
    ).wait_ready()


def text(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def token(**claims):
    signed = text(b'{"alg":"HS256"}') + "." + text(json.dumps({**claims, "exp": 2**32}).encode())
    return signed + "." + text(hmac.digest(SECRET.encode(), signed.encode(), "sha256"))


def resident_mb(node):
    with open(f"/proc/{node.process.pid}/statm") as statm:
        return int(statm.read().split()[1]) * resource.getpagesize() / 1e6


def busy_s(node):
    tasks = f"/proc/{node.process.pid}/task"
    return sum(int(open(f"{tasks}/{task}/schedstat").read().split()[0]) for task in os.listdir(tasks)) / 1e9


def send_all(node, status, requests):
    """Over 64 connections, because each waits for one request about hooks at a time."""
    links = [Connection(node) for _ in range(64)]
    for first in range(0, COUNT, 64):
        for number, link in zip(range(first, COUNT), links):
            link.send(requests(number))
        for _, link in zip(range(first, COUNT), links):
            if (reply := link.read()).status != status:
                raise AssertionError(f"the node answered {reply}")
    for link in links:
        link.close()


def webhooks(node, admin):
    """Writes at most 2,000 keys ahead of the receiver, one PUT each."""
    count, received, written = COUNT // 2, 0, 0
    listener, ready, writer = socket.create_server(("127.0.0.1", 0)), selectors.DefaultSelector(), Connection(node)
    ready.register(listener, selectors.EVENT_READ)
    hook = {"topics": ["orders/*"], "url": f"http://127.0.0.1:{listener.getsockname()[1]}/"}
    writer.expect(201, "PUT", "/hooks/orders", hook, admin)
    began, busy = time.monotonic(), busy_s(node)
    while received < count:
        if written < min(count, received + 2000):
            batch = range(written, min(count, written + 50))
            writer.send(b"".join(encode_request("PUT", f"/orders/key/{n}", {"value": "x" * 200}, admin) for n in batch))
            written += sum(writer.read().status == 201 for _ in batch)
        if not (events := ready.select(30)):
            raise AssertionError(f"only {received} of {count} webhooks came")
        for key, _ in events:
            if key.fileobj is listener:
                ready.register(listener.accept()[0], selectors.EVENT_READ)
            elif not (data := key.fileobj.recv(65536)):
                ready.unregister(key.fileobj)
            elif data.endswith(b"}}"):
                key.fileobj.send(b"HTTP/1.1 204 No Content\r\n\r\n")
                received += 1
    rate = count / (time.monotonic() - began)
    print(
        f"{rate:,.0f} webhooks a second, with their writes; {(busy_s(node) - busy) / count * 1e6:.0f} µs of the node's core each"
        " (bar: 2,000 a second)"
    )
    return rate >= 2000


def write_ns(node, prefix):
    """The node's processor time for one pipelined SET."""
    redis = Redis(node)
    batch = b"".join(encoded("SET", f"{prefix}{n}/x", "value") for n in range(1000))
    rounds, busy = max(1, COUNT // 500), busy_s(node)
    for _ in range(rounds):
        redis.send(batch)
        if redis.read_exactly(5000) != b"+OK\r\n" * 1000:
            raise AssertionError("a SET was refused")
    return (busy_s(node) - busy) / rounds * 1e6


def push_hooks(node, plain):
    """Each hook has a user of its own, a token with a topic list, and an endpoint as long as Chrome's."""

    def user(number):
        return token(sub=f"user-{number}", read=[f"default/inbox/user-{number}/*"])

    def hook(number):
        push = {"endpoint": "https://fcm.googleapis.com/fcm/send/" + text(os.urandom(114)), "keys": PUSH_KEYS}
        body = {"topics": [f"default/inbox/user-{number}/*"], "push": push, "wait": "10s"}
        return encode_request("PUT", "/hooks/browser", body, user(number))

    empty = resident_mb(node)
    send_all(node, 200, lambda number: encode_request("GET", "/hooks", token=user(number)))
    known = resident_mb(node)
    send_all(node, 201, hook)
    until(
        lambda: (
            f"needletail_hooks {COUNT}\n".encode()
            in node.request("GET", "/metrics", headers=["Accept: text/plain"]).body
        ),
        "the hooks are not counted",
        pause=0.1,
    )
    taken = resident_mb(node) - known
    print(
        f"{COUNT:,} push hooks take {taken:.1f} MB (bar: 100 MB for 100,000); their users and tokens took {known - empty:.1f} MB before"
    )
    send_all(plain, 200, lambda number: encode_request("GET", "/hooks", token=user(number)))
    for prefix in ["session/", "inbox/guest-"]:
        pairs = [(write_ns(node, prefix), write_ns(plain, prefix)) for _ in range(7)]
        beside, without = (statistics.median(times) for times in zip(*pairs))
        print(
            f"SET {prefix}… in the hooks' table: {beside:.0f} ns beside them, {without:.0f} ns on a node without hooks"
        )
    return taken <= 100


with tempfile.TemporaryDirectory() as home:
    operator = token(sub="operator", needletail="admin")
    with start(home + "/webhooks") as sender:
        is_fast = webhooks(sender, operator)
    with start(home + "/push") as hooked, start(home + "/plain") as bare:
        is_small = push_hooks(hooked, bare)
sys.exit(0 if is_fast and is_small else 3)
