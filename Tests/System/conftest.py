"""The fixtures that tests of any folder can use."""

import signal

import pytest

from cluster.clusters import members
from harness.browser import chromium
from harness.network import private_network
from harness.node import Node, binary
from harness.postgres import Postgres


@pytest.fixture
def home(tmp_path):
    """An empty folder, as text. It stays after a failure."""
    return str(tmp_path)


@pytest.fixture
def node(home):
    """A ready node whose clock a test can advance. For other options, start a `Node` in `home`."""
    with Node(binary(), home + "/data", "--test-routes") as started:
        yield started.wait_ready()
        assert started.process.poll() in (None, 0, -signal.SIGKILL), "the node has crashed"


@pytest.fixture
def cluster(home):
    """A list of three ready members, on loopback. For other options or more nodes, start a `Spread` in `home`."""
    with members(home, 3) as nodes:
        for member in nodes:
            member.start(None if member is nodes[0] else nodes[0]).wait_ready()
        yield nodes


@pytest.fixture(scope="module")
def network():
    """The file's tests run in a private network, if the machine allows one: see `has_network`."""
    with private_network():
        yield


@pytest.fixture(scope="module")
async def browser():
    """One Chromium for the tests of a file."""
    async with chromium() as started:
        yield started


@pytest.fixture(scope="module")
def postgres():
    """One PostgreSQL for the tests of a file. Each test should take a `new_database`."""
    with Postgres() as started:
        yield started
