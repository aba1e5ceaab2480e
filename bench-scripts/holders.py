#!/usr/bin/env python3
"""bench-scripts/holders.py [KEYS]: what held keys cost one shard while they stay, and how soon they all expire.

Each connection holds 16 keys; the default is 100,000 keys. NEEDLETAIL_BINARY names another binary than the release build.
"""

import os
import resource
import sys
import tempfile
import time

from harness import until
from harness.http1 import Connection, encode_request
from harness.node import Node, find_binary

REST_S = 10
count = int(sys.argv[1]) if sys.argv[1:] else 100_000
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def usage(node):
    """Resident bytes, processor seconds, and bytes written to files."""
    with open(f"/proc/{node.process.pid}/stat") as stat, open(f"/proc/{node.process.pid}/io") as io:
        fields = stat.read().rpartition(")")[2].split()
        written = dict(line.split(": ") for line in io)["write_bytes"]
    return (
        int(fields[21]) * resource.getpagesize(),
        (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
        int(written),
    )


with (
    tempfile.TemporaryDirectory() as home,
    Node(find_binary(os.environ.get("NEEDLETAIL_BINARY")), home + "/data", shards=1).wait_ready() as node,
):
    token = Connection(node).token("alice", "her long secret")
    time.sleep(3)
    empty, began, streams = usage(node), time.monotonic(), []
    for first in range(0, count, 16):
        holds = "&".join(f"hold=online/user-{number}" for number in range(first, min(first + 16, count)))
        streams.append(Connection(node))
        streams[-1].send(encode_request("GET", f"/subscribe?linger=1s&{holds}", token=token))
        assert streams[-1].head().status == 200
    print(f"{count} keys held by {len(streams)} streams in {time.monotonic() - began:.1f} s")
    assert node.request("GET", "/online/count").json == {"count": count}
    time.sleep(5)
    before = usage(node)
    time.sleep(REST_S)
    after = usage(node)
    print(
        f"{(after[0] - empty[0]) / count:.0f} bytes of memory for each key, with its record and its share of a stream"
    )
    print(
        f"at rest: {(after[1] - before[1]) / REST_S:.1%} of a core, {after[2] - before[2]} bytes written in {REST_S} s"
    )
    began = time.monotonic()
    for stream in streams:
        stream.close()
    until(lambda: node.request("GET", "/online/count").json == {"count": 0}, "the keys stay", seconds=300, pause=0.1)
    print(f"all expired {time.monotonic() - began:.1f} s after their streams closed, with a linger of 1 s")
