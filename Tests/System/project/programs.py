"""Runs a program of this repository as one test. Its output stays in .build/logs."""

import os
import re
import signal
import subprocess
from contextlib import contextmanager, suppress

from harness import TOP

TAIL_LINES = 60
#: A script gets this long to unmount and delete what it has made.
CLEANUP_S = 30


def log_path(item):
    folder = item.config.rootpath / ".build/logs"
    folder.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"[^a-z0-9]+", "-", item.name.lower().removeprefix("test_")).strip("-")
    return folder / f"{name}.log"


def tail(log):
    lines = log.read_text(errors="replace").splitlines()[-TAIL_LINES:]
    return "\n".join([f"--- the end of {log}", *(line[:600] for line in lines)])


@contextmanager
def running(command, **options):
    """Neither the program nor its children outlive the test, also after a timeout."""
    process = subprocess.Popen(command, cwd=TOP, stdin=subprocess.DEVNULL, process_group=0, **options)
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
