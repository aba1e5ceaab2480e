"""A user sends batches to the largest inboxes that the node rewrites, and each of their keys asks for a rewrite.

The node has 512 MiB. It must live, and a bystander must not wait for a tenth of a second of a shard's processor time.
The bound is for a release build.
"""

import pathlib
import re
from contextlib import ExitStack, closing

import pytest

from attacks.floods import SHARDS, TOKEN_S, WAIT_S_MAX, Bystander, Flood, Shards, Watch, connect_to, received
from harness import MEASURING, until
from harness.bystander import SETTINGS
from harness.http1 import Connection, Origin, encode_request
from harness.limits import limited
from harness.node import Node, binary
from harness.subscribers import make_token

pytestmark = [pytest.mark.gate, pytest.mark.measure, pytest.mark.root]

MIB = 1 << 20
#: Sixteen such entries are just under the 2 MiB that a write may rewrite.
ENTRY = "m" * 130_000
#: With their holes, they take 200 MiB.
ROOMS = [f"room{number}" for number in range(64)]
#: A rewrite is in memory three times, in each shard: as a plan, as new pages, and in the journal's buffer.
GROWTH_BYTES_MAX = 64 * MIB
OPTIONS = (
    "--test-routes --max-memory 300MiB --max-value 256KiB --quota-bytes 1MiB --fsync no"
    " --test-limit snapshot-after=512MiB --test-limit idle-timeout=1h"
).split()
BACKEND = make_token("backend", TOKEN_S, needletail="backend", read=["chat/*"], write=["chat/*"])
MALLORY = make_token("mallory", TOKEN_S, read=["chat/*"], write=["chat/*"])
ADMIN = make_token("admin", TOKEN_S, needletail="admin")


class Batches(Flood):
    """The same batch on connections of both shards. Their replies are kept."""

    def __init__(self, links):
        super().__init__()
        self.links = links

    def release(self):
        for link in self.links:
            link.send(encode_request("POST", "/chat/append?id=x", {"keys": ROOMS, "value": "y" * 4000}, MALLORY))

    def are_answered(self):
        return all(received(link) for link in self.links)


class WatchToTheEnd(Watch):
    def has_seen_enough(self):
        return super().has_seen_enough() and self.flood.are_answered()


def memory_bytes(node, name):
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(name + r":\s+(\d+) kB", status)[1]) * 1024


def fill_rooms(backend):
    """Once the entry `x` is replaced by a short one, the holes of a room are just over half of its entries."""
    for query in [""] * 16 + ["?id=x"] * 9:
        reply = backend.expect(200, "POST", "/chat/append" + query, {"keys": ROOMS, "value": ENTRY}, BACKEND)
        assert reply.json["errors"] == {}


def fill_quota(mallory):
    paths = []
    for size in 250_000, 30_000, 1000:
        while mallory.request("PUT", f"/chat/key/own{len(paths)}", {"value": "x" * size}, MALLORY).status == 201:
            paths.append(f"/chat/key/own{len(paths)}")
    return paths


def attack(node, shards, bystander, links):
    """Returns the statuses of the keys that the batches were refused."""
    shards.calibrate()
    # This resets the peak to what the process has now.
    pathlib.Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    before_bytes = memory_bytes(node, "VmRSS")
    with Batches(links) as batches:
        waits = WatchToTheEnd(shards, batches, bystander.steps()).run(0)
    errors = [error["status"] for link in links for error in link.read().json["errors"].values()]
    wait_s = max(wait.processor_s for wait in waits.values())
    growth_bytes = memory_bytes(node, "VmHWM") - before_bytes
    print(f"{len(errors)} keys refused: a wait of {wait_s:.3f} s, and {growth_bytes // MIB} MiB more")
    assert wait_s < WAIT_S_MAX, f"the bystander waited while a shard computed for {wait_s:.3f} s"
    assert growth_bytes < GROWTH_BYTES_MAX
    return errors


def test_batches_to_the_largest_inboxes_delay_nobody_whether_they_are_refused_or_accepted(home):
    with ExitStack() as stack:
        launcher, _ = stack.enter_context(limited("large-inboxes", 2))
        node = Node(binary(), home + "/data", *OPTIONS, env=SETTINGS, shards=len(SHARDS), launcher=launcher)
        stack.enter_context(node).wait_ready()
        shards = Shards(node)
        bystander = Bystander(node, shards)
        backend = stack.enter_context(closing(Connection(node, 120)))
        backend.expect(200, "PUT", "/chat", {"read": "granted", "write": "granted", "keep": 1000}, ADMIN)
        fill_rooms(backend)
        if not MEASURING:
            shards.share_one_processor()
        origin = Origin(node, "127.2.0.1")
        links = [stack.enter_context(closing(connect_to(shard, origin))) for shard in SHARDS * 4]

        def journal_bytes():
            text = backend.expect(200, "GET", "/metrics", token=ADMIN, headers=["Accept: text/plain"]).body
            return sum(map(int, re.findall(rb"\nneedletail_journal_written_bytes_total\S* (\d+)", text)))

        ballast = fill_quota(links[0])
        assert attack(node, shards, bystander, links) == [507] * len(ROOMS) * len(links)

        for path in ballast:
            links[0].expect(200, "DELETE", path, token=MALLORY)
        before_bytes = journal_bytes()
        assert attack(node, shards, bystander, links[: len(SHARDS)]) == []
        until(
            lambda: journal_bytes() - before_bytes > len(ROOMS) * 16 * len(ENTRY),
            "the batches have not rewritten the rooms",
        )
        counts = {
            backend.expect(200, "GET", f"/chat/key/{room}", token=BACKEND).json["value"]["count"] for room in ROOMS
        }
        assert counts == {17}
