"""Files and records whose copies are counted on the nodes' disks, and compared with what the status says."""

import ctypes
import random
import re
import struct
import subprocess
import threading
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

from cluster.spread import map_of
from harness import until
from harness.members import eventually, parallel_map
from harness.spread import group_of

COPIES = 3
# A new write is on its way to its other nodes for this long, while all is well.
GRACE_S = 10
# The status remembers refused writes for a minute.
RECOVERY_S = 75
KEY = re.compile(rb"counted-\d{6}")
ZSTD = ctypes.CDLL("libzstd.so.1")


def unpacked_blocks(snapshot):
    """See docs/internals/formats.md."""
    for block in re.finditer(rb"(?s)nblk(.{8}).{12}(?=\x28\xb5\x2f\xfd)", snapshot):
        size, unpacked_size = struct.unpack("<II", block[1])
        unpacked = ctypes.create_string_buffer(unpacked_size)
        frame = snapshot[block.end() : block.end() + size]
        frame_size = ZSTD.ZSTD_findFrameCompressedSize(frame, ctypes.c_size_t(len(frame)))
        ZSTD.ZSTD_decompress(unpacked, ctypes.c_size_t(unpacked_size), frame, ctypes.c_size_t(frame_size))
        yield unpacked.raw


def read(path):
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


def keys_on_disk(node):
    """A journal goes only after a snapshot has its records, so the snapshot is read last."""
    keys = {key for path in Path(node.directory).glob("journal/*.log") for key in KEY.findall(read(path))}
    for block in unpacked_blocks(read(Path(node.directory, "storage.db"))):
        keys.update(KEY.findall(block))
    return {key.decode() for key in keys}


class Copies:
    """Clients of all nodes add records and files, and delete some of the files."""

    def __init__(self, nodes, token, seed, binary):
        self.nodes, self.token, self.binary = nodes, token, binary
        self.random, self.numbers = random.Random(seed), count()
        # What was acknowledged, and when.
        self.records, self.files, self.deleted = {}, {}, []
        self.failure, self.well_count = None, 0
        self.ends = threading.Event()

    # The load

    def put(self, node):
        key = f"counted-{next(self.numbers):06}"
        if node.request("PUT", f"/counted/key/{key}", {"value": 1}, self.token).status != 201:
            return None
        self.records[key] = time.monotonic()
        return key

    def step(self, client):
        self.put(client.node)
        path = f"/file/admin/{next(self.numbers)}"
        content = self.random.randbytes(self.random.choices([0, 3000, 100_000, 1_200_000], [1, 14, 4, 1])[0])
        answer = client.node.request("PUT", path, content, self.token)
        if answer.status == 201 and self.random.random() < 0.8:
            self.files[path] = (answer.json["id"], content, time.monotonic())
        elif answer.status == 201 and client.node.request("DELETE", path, None, self.token).status < 300:
            self.deleted.append(path)
        time.sleep(1)

    # The disks

    def short(self, until_s):
        """The records and files from before that time that have too few copies."""
        short = [key for key, at in self.records.copy().items() if at < until_s]
        short += [path for path, (*_, at) in self.files.copy().items() if at < until_s]
        # A copy can move from a disk that is read late to one that was read early.
        for _ in range(2):
            groups, keys = map_of(self.nodes[0])["groups"], {node: keys_on_disk(node) for node in self.nodes}

            def has(node, name):
                if name in self.files:
                    id, content, _ = self.files[name]
                    path = Path(node.directory, "files", id)
                    return path.exists() and read(path) == content
                # A journal also has the records that its node has given away since.
                return name in keys[node] and node.address in groups[group_of(name, "counted")]

            if not (short := [name for name in short if sum(has(node, name) for node in self.nodes) < COPIES]):
                break
        return short

    def await_all(self):
        with suppress(AssertionError):
            return eventually(lambda: not self.short(time.monotonic()) or time.sleep(1), "")
        raise AssertionError(f"these have fewer than {COPIES} copies: {self.short(time.monotonic())[:10]}")

    # The status

    def is_well(self):
        def says_so(node):
            with suppress(subprocess.TimeoutExpired):
                done = subprocess.run(
                    [self.binary, "status", f"http://{node.address}"], capture_output=True, text=True, timeout=10
                )
                return done.stdout.startswith("All is well.")

        return all(parallel_map(says_so, self.nodes))

    def compare(self):
        """True: all is well, by the status and by the disks."""
        began = time.monotonic()
        if not self.is_well():
            return False
        short = self.short(began - GRACE_S)
        # A fault may have struck while the disks were read.
        if short and not (
            self.is_well() and (short := set(short) & set(self.short(began - GRACE_S))) and self.is_well()
        ):
            return False
        if short:
            raise AssertionError(
                f"all nodes say 'All is well.', but {len(short)} records and files have fewer than {COPIES} copies:"
                f" {sorted(short)[:10]}"
            )
        self.well_count += 1
        return True

    def begin(self):
        self.ends, self.well_count = threading.Event(), 0

        def watch():
            while not self.ends.wait(2):
                try:
                    self.compare()
                except OSError:
                    pass
                except Exception as failure:
                    self.failure = self.failure or failure

        self.watcher = threading.Thread(target=watch, daemon=True)
        self.watcher.start()

    def close(self):
        self.ends.set()

    def check(self, awaits_status):
        self.ends.set()
        self.watcher.join()
        if self.failure:
            raise self.failure
        if not self.compare() and awaits_status:
            end = time.monotonic() + RECOVERY_S
            until(lambda: self.compare() or time.monotonic() > end, "", seconds=2 * RECOVERY_S, pause=2)
        self.await_all()
        for path, (_, content, _) in self.files.items():
            node = self.random.choice(self.nodes)
            if node.expect(200, "GET", path, None, self.token).body != content:
                raise AssertionError(f"{node.name} serves other bytes for {path}")
        for path in self.deleted:
            self.random.choice(self.nodes).expect(404, "GET", path, None, self.token)

    def __str__(self):
        return f"{len(self.records)} records and {len(self.files)} files have their copies, all was well {self.well_count} times"
