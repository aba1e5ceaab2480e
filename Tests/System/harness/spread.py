"""A cluster on loopback with more nodes than copies."""

import binascii
import os

from . import until
from .machine import engine
from .members import ADMIN, ENVIRONMENT, Member

# An election of the engine takes up to 9 s, and a busy machine more.
LONG_TIMEOUT_S = 90
MASK_64 = (1 << 64) - 1


def group_of(key, table="default"):
    """The group of a key in a shared table."""
    key = key.encode() if isinstance(key, str) else key
    tag = key.partition(b"{")[2].partition(b"}")
    offset = 0
    if table != "default":
        offset = 0xCBF29CE484222325
        for byte in bytes(8) + table.encode():
            offset = (offset ^ byte) * 0x100000001B3 & MASK_64
        offset = ((offset ^ offset >> 32) * 0xD6E8FEB86659FD93 & MASK_64) >> 40
    return (binascii.crc_hqx(tag[0] if tag[0] and tag[1] else key, 0) + offset) % 16384 // 128


def stable_map(nodes):
    """The map, if all these nodes have the same one, in which nothing moves, they have even shares, and each is a primary."""
    maps = [node.map() for node in nodes]
    held = [sum(node.address in group for group in maps[0]["groups"]) for node in nodes]
    return (
        all(one == maps[0] for one in maps)
        and not maps[0]["moving"]
        and max(held) - min(held) <= 1
        and sum(held) == 128 * min(maps[0]["replicas"], len(held))
        and (not maps[0]["number"] or len({group[0] for group in maps[0]["groups"]}) == len(held))
        and maps[0]
    )


class Spread:
    """`options` go to every node. `nodes` has all that were ever added, and `token` is the admin's."""

    def __init__(self, binary, folder, count, *options, replicas=2, shards=2, env=None):
        self.binary, self.folder, self.options, self.shards, self.nodes = binary, folder, options, shards, []
        self.env = {**ENVIRONMENT, "PATH": f"{os.path.dirname(engine())}:{os.environ['PATH']}", **(env or {})}
        try:
            self.add(*(["--replicas", str(replicas)] if replicas else []))
            for _ in range(count - 1):
                self.add()
            self.token = self.nodes[0].request("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
            # A cluster without a map looks settled too.
            if count > {None: 3, "all": count}.get(replicas, replicas):
                until(lambda: self.nodes[0].map()["number"], "no map is made", self.nodes[0], LONG_TIMEOUT_S, 0.05)
            self.await_stable()
        except BaseException:
            self.close()
            raise

    @property
    def living(self):
        return [node for node in self.nodes if node.is_running]

    def add(self, *options):
        """Starts one more node, and waits until it is ready. Its groups come later."""
        node = Member(len(self.nodes) + 1, [self.binary, *self.options, *options], self.folder, shards=self.shards)
        node.seeds, node.environment, node.timeout_s = self.living[:1], dict(self.env), LONG_TIMEOUT_S
        self.nodes.append(node.start())
        return node.wait_ready()

    def await_stable(self, seconds=LONG_TIMEOUT_S):
        self.map = until(lambda: stable_map(self.living), "the map does not settle", self.living[0], seconds, 0.2)

    def holders(self, key, table="default"):
        """The nodes that hold a key of a spread table, the primary first, as of the last `await_stable`."""
        return [
            node
            for address in self.map["groups"][group_of(key, table)]
            for node in self.nodes
            if node.address == address
        ]

    def non_holders(self, key, table="default"):
        return [node for node in self.living if node not in self.holders(key, table)]

    def close(self):
        for node in self.living:
            node.kill()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
