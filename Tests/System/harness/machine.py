"""What a test needs from this machine. A test that lacks it is skipped, and with CI=1 it fails."""

import os
import shutil
import statistics
import time
import zlib

import pytest

from . import TOP

SAMPLE_TEXT = b" ".join(b"%d" % (number * number) for number in range(6000))
#: The reference processor compresses SAMPLE_TEXT in this time. A shared 2 GHz Xeon has taken 6.4 ms.
REFERENCE_S = 0.0025


def need(found, what):
    """Returns `found`, or skips the test. Prefer the markers `root` and `needs`, which show before the test runs."""
    if not found:
        pytest.skip(f"it needs {what}")
    return found


def engine():
    """The path of nats-server."""
    folders = f"{TOP}/.build/engine:{os.environ['PATH']}"
    name = os.environ.get("NEEDLETAIL_ENGINE", "nats-server")
    return need(shutil.which(name, path=folders), "nats-server: ./dev engine")


def processor_slowness():
    """How many times longer this processor now takes than the reference processor. It is at least 1."""

    def compression_s():
        start = time.thread_time()
        zlib.compress(SAMPLE_TEXT)
        return time.thread_time() - start

    return max(1, statistics.median(compression_s() for _ in range(3)) / REFERENCE_S)
