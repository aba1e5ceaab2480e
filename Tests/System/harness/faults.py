"""Makes calls on a node's journal, cluster file or uploads fail or hang, through `disk_faults.c`."""

import mmap
import os
import struct

from . import TOP
from .small_disk import shell

#: In place of an errno: a sync waits until it is disarmed.
HANG = -2
#: In place of an errno: a sync takes 0.1 s longer.
SLOW = -3


class Faults:
    """The words that the preloaded library reads."""

    CALLS = {"pwrite": 0, "sync": 1, "allocate": 2, "cluster_sync": 3, "upload_sync": 4}

    def __init__(self, work):
        library = os.path.join(work, "disk_faults.so")
        if not os.path.exists(library):
            shell(
                "cc",
                "-shared",
                "-fPIC",
                "-O1",
                "-o",
                library,
                os.path.join(TOP, "Tests/System/harness/disk_faults.c"),
                "-ldl",
            )
        path = os.path.join(work, "faults")
        with open(path, "wb") as file:
            file.write(bytes(16 * len(Faults.CALLS)))
        file = open(path, "r+b")
        self.memory = mmap.mmap(file.fileno(), 0)
        self.environment = {"LD_PRELOAD": library, "DISK_FAULTS": path}

    def arm(self, call, code, nth=1):
        at = Faults.CALLS[call] * 16
        self.memory[at + 4 : at + 8] = struct.pack("i", code)
        self.memory[at : at + 4] = struct.pack("i", nth)

    def disarm(self, call):
        at = Faults.CALLS[call] * 16
        self.memory[at : at + 4] = struct.pack("i", 0)

    def hits(self, call):
        at = Faults.CALLS[call] * 16
        return struct.unpack("i", self.memory[at + 8 : at + 12])[0]
