#!/usr/bin/env python3
"""bench-scripts/inboxes.py [--smoke]: the memory of full inboxes, for docs/guides/capacity.md. About eight minutes, as root.

First it fills inboxes with notifications of 200 bytes, and prints the most memory that they took. Then nodes with the
settings of the production guide, each in 1 GB, get 300 notifications a second for 330 s. Their 10,000 inboxes are full.
They must refuse none, and their memory must be within a fifth of what the first part predicts.

NEEDLETAIL_BINARY names another binary than the release build. Exits with 3 if a figure misses its bar.
"""

import os
import random
import re
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from harness.http1 import Connection
from harness.limits import limited
from harness.node import Node, find_binary
from harness.subscribers import SIGNING_KEY, make_token

IS_SMOKE = "--smoke" in sys.argv
USERS = 100 if IS_SMOKE else 10_000
#: The rows of the table: users, and the `keep` of their inboxes.
ROWS = [(USERS, 20), (USERS, 50), (USERS, 100), (USERS // 10, 1000), (USERS * 5, 20)]
#: The guides' own settings, and then 60 % of 1 GB: --max-memory, and `keep`.
SETTINGS = [("300MiB", 50), ("600MiB", 50), ("600MiB", 100)]
PRODUCTION = [
    "--table-read",
    "granted",
    "--table-write",
    "granted",
    "--quota-bytes",
    "16MiB",
    "--rate",
    "100/s,200",
    "--bandwidth",
    "100Mbit",
]
MACHINE_BYTES = 10**9
RATE = 300
#: On a busy machine this script falls behind, and the run then proves less.
RATE_MIN = 295
#: The node remembers an idempotency key for five minutes, so their number is steady after that.
IDEMPOTENCY_S = 300
SECONDS = 1 if IS_SMOKE else IDEMPOTENCY_S + 30
#: Its JSON has 200 bytes.
NOTIFICATION = {"title": "x" * 188}
#: A log frees whole pages of 16 KiB, so its memory rises and falls. This many notifications fill two pages.
CYCLE_ENTRIES = 160
BATCH_KEYS_MAX = 10_000
ERROR_MAX = 0.2
BACKEND = make_token("backend", needletail="backend", write=["inbox/*"])


@contextmanager
def fresh_node(*options, launcher=()):
    binary = find_binary(os.environ.get("NEEDLETAIL_BINARY"))
    with tempfile.TemporaryDirectory() as home:
        with Node(binary, home + "/data", *options, env={"JWT_SECRET": SIGNING_KEY}, launcher=launcher) as node:
            yield node.wait_ready()


def keyspace_bytes(node):
    return node.request("GET", "/metrics").json["keyspace_bytes"]


def retention(keep):
    return f"?keep={keep}&keep_for=30d"


def notify_all(node, users, keep, headers=()):
    with closing(Connection(node)) as http:
        for first in range(0, users, BATCH_KEYS_MAX):
            keys = [str(user) for user in range(first, min(users, first + BATCH_KEYS_MAX))]
            reply = http.expect(
                200, "POST", "/inbox/append" + retention(keep), {"keys": keys, "value": NOTIFICATION}, BACKEND, headers
            )
            if b'"errors":{}' not in reply.body:
                raise AssertionError(f"the node refused a notification: {next(iter(reply.json['errors'].values()))}")


def fill(node, users, keep):
    """Replaces all entries several times. Returns the most memory that the records took."""
    peak_bytes = 0
    for _ in range(max(3 * keep, keep + CYCLE_ENTRIES)):
        notify_all(node, users, keep)
        peak_bytes = max(peak_bytes, keyspace_bytes(node))
    return peak_bytes


def measure_inboxes(users, keep):
    with fresh_node("--max-memory", "2GiB") as node:
        peak_bytes = fill(node, users, keep)
    print(f"{users:,} inboxes with keep={keep}: {peak_bytes / 1e6:.0f} MB, {peak_bytes / users / 1e3:.0f} KB each")
    return peak_bytes


def measure_idempotency_key():
    notices = 30
    with fresh_node() as node:
        fill(node, USERS, keep=1)
        before = keyspace_bytes(node)
        for number in range(notices):
            notify_all(node, USERS, 1, [f"Idempotency-Key: {number:016x}"])
        key_bytes = (keyspace_bytes(node) - before) / (notices * USERS)
    print(
        f"{notices} batches to {USERS:,} inboxes, each with an idempotency key: {key_bytes:.0f} bytes for each batch and inbox"
    )
    return key_bytes


def send_steadily(node, keep):
    """Each notification has an idempotency key, and its user marks it as read. Returns the statuses, the peak memory and the rate."""
    statuses, peak_bytes, dice, began = Counter(), 0, random.Random(1), time.monotonic()
    with closing(Connection(node)) as http:
        for number in range(RATE * SECONDS):
            time.sleep(max(0, began + number / RATE - time.monotonic()))
            user = dice.randrange(USERS)
            headers = [f"Idempotency-Key: {number:016x}"]
            appended = http.request(
                "POST", f"/inbox/append/{user}{retention(keep)}", {"value": NOTIFICATION}, BACKEND, headers
            )
            token = make_token(str(user), write=[f"read/{user}"], exp=2**32)
            marked = http.request("PUT", f"/read/key/{user}", {"value": appended.json.get("offset")}, token)
            statuses.update([appended.status, marked.status])
            if number % RATE == 0:
                peak_bytes = max(peak_bytes, keyspace_bytes(node))
    return statuses, peak_bytes, RATE * SECONDS / (time.monotonic() - began)


def peak_resident_bytes(node):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1])


def run_small_machines(inbox_bytes, key_bytes):
    """The nodes run side by side, because each is nearly idle. Returns whether all have met their bars."""
    with ExitStack() as stack:
        nodes = []
        for max_memory, keep in SETTINGS:
            launcher = () if IS_SMOKE else stack.enter_context(limited(f"inboxes-{len(nodes)}", 2, MACHINE_BYTES))[0]
            nodes.append(stack.enter_context(fresh_node(*PRODUCTION, "--max-memory", max_memory, launcher=launcher)))
            fill(nodes[-1], USERS, keep)
        with ThreadPoolExecutor(len(nodes)) as threads:
            results = list(threads.map(send_steadily, nodes, [keep for _, keep in SETTINGS]))
        verdicts = []
        for node, (max_memory, keep), (statuses, peak_bytes, rate) in zip(nodes, SETTINGS, results):
            predicted_bytes = inbox_bytes[USERS, keep] + RATE * IDEMPOTENCY_S * key_bytes
            refused = statuses.total() - statuses[201]
            print(
                f"1 GB, --max-memory {max_memory}, {USERS:,} full inboxes with keep={keep}, {rate:.0f} notifications a second"
                f" (bar: {RATE_MIN}): {refused} of {statuses.total():,} writes were refused (bar: 0); records took {peak_bytes / 1e6:.0f} MB"
                f" (bar: within a fifth of {predicted_bytes / 1e6:.0f} MB), and the process {peak_resident_bytes(node) / 1e6:.0f} MB"
            )
            verdicts.append(refused == 0 and rate >= RATE_MIN and abs(peak_bytes / predicted_bytes - 1) <= ERROR_MAX)
        return all(verdicts)


table = {row: measure_inboxes(*row) for row in ROWS}
sys.exit(0 if run_small_machines(table, measure_idempotency_key()) else 3)
