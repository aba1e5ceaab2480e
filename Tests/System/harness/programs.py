"""Starts a program that may have children of its own."""

import os
import signal
import subprocess
from contextlib import contextmanager, suppress

from . import TOP

#: A script gets this long to unmount and delete what it has made.
CLEANUP_S = 30


@contextmanager
def running(command, cwd=TOP, **options):
    """Neither the program nor its children outlive the test, also after a timeout."""
    process = subprocess.Popen(command, cwd=cwd, stdin=subprocess.DEVNULL, process_group=0, **options)
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_S)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
