#!/usr/bin/env python3
"""bench-scripts/inboxes.py [--smoke] [sizes]: the memory of full inboxes, for docs/guides/capacity.md.

First it fills inboxes with random notifications of 200 bytes, and prints the most memory that they took: without ids,
with ids, and while one id is replaced 10,000 times. With `sizes` it ends there.

Then nodes with the settings of the production guide, each in 1 GB, get 300 notifications a second for 330 s. Their
10,000 inboxes are full. They must refuse none, and their memory must be within a fifth of what the first part predicts.
That part needs root. Both take about twelve minutes together.

NEEDLETAIL_BINARY names another binary than the release build. Exits with 3 if a figure misses its bar.
"""

import os
import random
import re
import secrets
import sys
import tempfile
import time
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
#: By `keep`, the most that an inbox may take. One whose entries are replaced may take twice as much.
INBOX_BYTES_MAX = {20: 7_000, 100: 28_000}
REPLACEMENTS = 300 if IS_SMOKE else 10_000
#: These get the same requests, so they all peak together. The node's half-empty slabs add 1 to 2 KB to each.
REPLACED_USERS = USERS // 10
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
#: A log frees whole pages, so its memory rises and falls. This many notifications fill two of the largest pages.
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


def data_bytes(node):
    return node.request("GET", "/metrics").json["data_bytes"]


def retention(keep):
    return f"?keep={keep}&keep_for=30d"


def notification():
    """Its JSON has 200 bytes. They are random, so that no compression can hide their size."""
    return {"title": secrets.token_urlsafe(188)[:188]}


def notify_all(node, users, keep, headers=(), entry_id=None):
    path = "/inbox/append" + retention(keep) + (f"&id={entry_id}" if entry_id else "")
    with closing(Connection(node)) as http:
        for first in range(0, users, BATCH_KEYS_MAX):
            keys = [str(user) for user in range(first, min(users, first + BATCH_KEYS_MAX))]
            reply = http.expect(200, "POST", path, {"keys": keys, "value": notification()}, BACKEND, headers)
            if b'"errors":{}' not in reply.body:
                raise AssertionError(f"the node refused a notification: {next(iter(reply.json['errors'].values()))}")


def send_and_measure(node, users, keep, entry_ids):
    """Sends one notification for each id, or for each None. Returns the most memory that the records took."""
    peak_bytes = 0
    for entry_id in entry_ids:
        notify_all(node, users, keep, entry_id=entry_id)
        peak_bytes = max(peak_bytes, data_bytes(node))
    return peak_bytes


def fill(node, users, keep, has_ids=False):
    """Pushes all entries out several times. Returns the most memory that the records took."""
    numbers = range(max(3 * keep, keep + CYCLE_ENTRIES))
    return send_and_measure(node, users, keep, [f"post-{number:07}" if has_ids else None for number in numbers])


def measure_inboxes(users, keep, has_ids=False):
    with fresh_node("--max-memory", "2GiB") as node:
        peak_bytes = fill(node, users, keep, has_ids)
    ids = " and an id of 12 bytes in each entry" if has_ids else ""
    bar = f" (bar: {INBOX_BYTES_MAX[keep] / 1e3:.0f})" if keep in INBOX_BYTES_MAX and not has_ids else ""
    print(
        f"{users:,} inboxes with keep={keep}{ids}: {peak_bytes / 1e6:.0f} MB, {peak_bytes / users / 1e3:.1f} KB each{bar}"
    )
    return peak_bytes


def read_inboxes(node, users):
    """The entries of each inbox, the newest first."""
    with closing(Connection(node)) as http:
        return [http.expect(200, "GET", f"/inbox/entries/{user}?limit=1000").json["entries"] for user in range(users)]


def measure_replacements(keep):
    """Returns whether full inboxes stay small, and keep their other entries, while one id is replaced."""
    with fresh_node() as node:
        fill(node, REPLACED_USERS, keep)
        notify_all(node, REPLACED_USERS, keep, entry_id="likes")
        before = read_inboxes(node, REPLACED_USERS)
        peak_bytes = send_and_measure(node, REPLACED_USERS, keep, ["likes"] * REPLACEMENTS)
        after = read_inboxes(node, REPLACED_USERS)
    inbox_bytes, bytes_max = peak_bytes / REPLACED_USERS, 2 * INBOX_BYTES_MAX[keep]
    damaged = sum(len(new) != keep or new[1:] != old[1:] or new[0] == old[0] for old, new in zip(before, after))
    print(
        f"{REPLACED_USERS:,} inboxes with keep={keep}, during {REPLACEMENTS:,} replacements of one id:"
        f" at most {inbox_bytes / 1e3:.1f} KB each (bar: {bytes_max / 1e3:.0f}); {damaged} have wrong entries (bar: 0)"
    )
    return inbox_bytes <= bytes_max and damaged == 0


def measure_idempotency_key():
    notices = 30
    with fresh_node() as node:
        fill(node, USERS, keep=1)
        before = data_bytes(node)
        for number in range(notices):
            notify_all(node, USERS, 1, [f"Idempotency-Key: {number:016x}"])
        key_bytes = (data_bytes(node) - before) / (notices * USERS)
    print(
        f"{notices} batches to {USERS:,} inboxes, each with an idempotency key: {key_bytes:.0f} bytes for each batch and inbox"
    )
    return key_bytes


def send_steadily(node, keep):
    """Each notification has an idempotency key, and its user marks it as read. Returns the refusals, the peak memory and the rate."""
    refused, peak_bytes, dice, began = 0, 0, random.Random(1), time.monotonic()
    with closing(Connection(node)) as http:
        for number in range(RATE * SECONDS):
            time.sleep(max(0, began + number / RATE - time.monotonic()))
            user = dice.randrange(USERS)
            headers = [f"Idempotency-Key: {number:016x}"]
            appended = http.request(
                "POST", f"/inbox/append/{user}{retention(keep)}", {"value": notification()}, BACKEND, headers
            )
            token = make_token(str(user), mark=[f"inbox/{user}"], exp=2**32)
            mark = {"offsets": [appended.json.get("offset")], "state": "read"}
            marked = http.request("POST", f"/inbox/mark/{user}", mark, token)
            refused += (appended.status != 201) + (marked.status != 200)
            if number % RATE == 0:
                peak_bytes = max(peak_bytes, data_bytes(node))
    return refused, peak_bytes, RATE * SECONDS / (time.monotonic() - began)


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
        for node, (max_memory, keep), (refused, peak_bytes, rate) in zip(nodes, SETTINGS, results):
            predicted_bytes = inbox_bytes[USERS, keep] + RATE * IDEMPOTENCY_S * key_bytes
            print(
                f"1 GB, --max-memory {max_memory}, {USERS:,} full inboxes with keep={keep}, {rate:.0f} notifications a second"
                f" (bar: {RATE_MIN}): {refused} of {2 * RATE * SECONDS:,} writes were refused (bar: 0); records took {peak_bytes / 1e6:.0f} MB"
                f" (bar: within a fifth of {predicted_bytes / 1e6:.0f} MB), and the process {peak_resident_bytes(node) / 1e6:.0f} MB"
            )
            verdicts.append(refused == 0 and rate >= RATE_MIN and abs(peak_bytes / predicted_bytes - 1) <= ERROR_MAX)
        return all(verdicts)


if set(sys.argv[1:]) - {"--smoke", "sizes"}:
    sys.exit(__doc__)
table = {row: measure_inboxes(*row) for row in ROWS}
verdicts = [table[users, keep] <= users * INBOX_BYTES_MAX[keep] for users, keep in ROWS if keep in INBOX_BYTES_MAX]
for keep in INBOX_BYTES_MAX:
    measure_inboxes(USERS, keep, has_ids=True)
verdicts += [measure_replacements(keep) for keep in INBOX_BYTES_MAX]
if "sizes" not in sys.argv:
    verdicts.append(run_small_machines(table, measure_idempotency_key()))
sys.exit(0 if all(verdicts) else 3)
