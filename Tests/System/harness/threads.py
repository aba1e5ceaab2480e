"""Stops one thread of a node, as a busy machine does."""

import ctypes
import os
from contextlib import contextmanager
from pathlib import Path

from .machine import need
from .members import eventually

PTRACE_CONT = 7
PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
#: __WALL of waitpid(2).
WAIT_FOR_THREADS = 0x40000000


@contextmanager
def stopped_thread(node, name):
    """SIGSTOP would stop all threads. A debugger can stop one."""

    def only_thread():
        # Short threads come and go, and each begins with its parent's name.
        tasks = Path(f"/proc/{node.process.pid}/task").iterdir()
        found = [int(task.name) for task in tasks if (task / "comm").read_text().strip() == name]
        return len(found) == 1 and found[0]

    thread = eventually(only_thread, f"the node has no thread {name}")
    ptrace = ctypes.CDLL(None).ptrace
    need(ptrace(PTRACE_SEIZE, thread, None, None) == 0, "ptrace")

    def stops_in_a_system_call():
        # Elsewhere the thread may hold a lock that the shards need.
        assert ptrace(PTRACE_INTERRUPT, thread, None, None) == 0
        os.waitpid(thread, WAIT_FOR_THREADS)
        if not Path(f"/proc/{thread}/syscall").read_text().startswith("-1"):
            return True
        assert ptrace(PTRACE_CONT, thread, None, None) == 0
        return False

    eventually(stops_in_a_system_call, f"the thread {name} never waits")
    try:
        yield
    finally:
        ptrace(PTRACE_DETACH, thread, None, None)
