"""What a test needs from this machine. A test that lacks it is skipped, and with CI=1 it fails."""

import os
import shutil

import pytest

from . import TOP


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
