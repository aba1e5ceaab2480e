"""A cluster on loopback with more nodes than copies."""
import binascii
import os
import re
import signal
import subprocess
from contextlib import closing, suppress

from . import TOP, until
from .node import Node
from .ports import free_port
from .resp import Redis

ADMIN = "the operator's secret"
# An election of the engine takes up to 9 s, and a busy machine more.
PATIENCE_S = 90
WORD = (1 << 64) - 1


def group_of(key, table="default"):
    """The group of a key in a shared table."""
    key = key.encode() if isinstance(key, str) else key
    tag = key.partition(b"{")[2].partition(b"}")
    offset = 0
    if table != "default":
        offset = 0xCBF29CE484222325
        for byte in bytes(8) + table.encode():
            offset = (offset ^ byte) * 0x100000001B3 & WORD
        offset = ((offset ^ offset >> 32) * 0xD6E8FEB86659FD93 & WORD) >> 40
    return (binascii.crc_hqx(tag[0] if tag[0] and tag[1] else key, 0) + offset) % 16384 // 128


class Member(Node):
    timeout_s = PATIENCE_S

    @property
    def address(self):
        return f"{self.host}:{self.port}"

    @property
    def is_running(self):
        return self.process.poll() is None

    def signal(self, number):
        """Sends a signal to the node and its engine, as if it hit their machine."""
        with suppress(OSError, ValueError), open(self.directory + "/engine/engine.pid") as file:
            engine = int(file.read())
            with open(f"/proc/{engine}/cmdline") as command:
                if self.directory in command.read():
                    os.kill(engine, number)
        self.process.send_signal(number)

    def kill(self):
        self.signal(signal.SIGKILL)
        self.process.wait()

    def wait_ready(self):
        self.wait_listening()
        until(lambda: self.ask("GET", "/ready").status == 200, "the node is not ready", self, PATIENCE_S, 0.05)
        return self

    def redis(self):
        """The admin's connection."""
        redis = Redis(self, PATIENCE_S)
        redis("AUTH", ADMIN)
        return redis

    def command(self, *words):
        with closing(self.redis()) as redis:
            return redis(*words)

    def peak_mib(self):
        """The most memory that the node has had since the last call."""
        with open(f"/proc/{self.process.pid}/status") as status, open(f"/proc/{self.process.pid}/clear_refs", "w") as reset:
            peak = int(status.read().split("VmHWM:")[1].split()[0]) >> 10
            reset.write("5")
        return peak

    def map(self):
        return self.ask("GET", "/membership?map=1").json

    def received(self):
        """The bytes that the node's own process has read from its open sockets."""
        text = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
        return sum(int(count) for line in text.splitlines() if f"pid={self.process.pid}," in line
                   for count in re.findall(r"bytes_received:(\d+)", line))

    def metric(self, name):
        lines = self.ask("GET", "/metrics", headers=["Accept: text/plain"]).body.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.split()[0].split("{")[0] == "needletail_" + name)


class Spread:
    """`options` go to every node. `nodes` has all that were ever added, and `token` is the admin's."""

    def __init__(self, binary, folder, count, *options, replicas=2, shards=2, env=None):
        self.binary, self.folder, self.options, self.shards, self.nodes = binary, folder, options, shards, []
        self.env = {"PATH": f"{TOP}/.build/engine:{os.environ['PATH']}", "ADMIN_PASSWORD": ADMIN,
                    "CLUSTER_SECRET": "a secret of the tests", "NEEDLETAIL_RATE": "1000000/s,1000000", **(env or {})}
        try:
            self.add(*(["--replicas", str(replicas)] if replicas else []))
            for _ in range(count - 1):
                self.add()
            self.token = self.nodes[0].ask("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
            self.settle()
        except BaseException:
            self.close()
            raise

    @property
    def living(self):
        return [node for node in self.nodes if node.is_running]

    def add(self, *options):
        """Starts one more node, and waits until it is ready. Its groups come later."""
        name = f"node{len(self.nodes) + 1}"
        join = [node.address for node in self.living[:1]]
        self.nodes.append(Member(self.binary, f"{self.folder}/{name}", *join, "--node-id", name, *self.options, *options,
                                 env=self.env, shards=self.shards, port=free_port()))
        return self.nodes[-1].wait_ready()

    def settle(self, seconds=PATIENCE_S):
        """Waits until all living nodes have one map, in which nothing moves and they have even shares."""
        def is_settled():
            maps = [node.map() for node in self.living]
            held = [sum(node.address in group for group in maps[0]["groups"]) for node in self.living]
            return (all(one == maps[0] for one in maps) and not maps[0]["moving"] and max(held) - min(held) <= 1
                    and sum(held) == 128 * min(maps[0]["replicas"], len(held)) and maps[0])
        self.map = until(is_settled, "the map does not settle", self.living[0], seconds, 0.2)

    def holders(self, key, table="default"):
        """The nodes that hold a key of a spread table, the primary first, as of the last `settle`."""
        return [node for address in self.map["groups"][group_of(key, table)]
                for node in self.nodes if node.address == address]

    def strangers(self, key, table="default"):
        return [node for node in self.living if node not in self.holders(key, table)]

    def close(self):
        for node in self.living:
            node.kill()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
