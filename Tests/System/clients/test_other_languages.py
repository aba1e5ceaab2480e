"""Clients in JavaScript and C, unchanged. The cases are in the programs beside this file."""

import os
import subprocess
from pathlib import Path

import pytest

from clients.node import Node
from clients.programs import report_results
from harness.node import binary

pytestmark = pytest.mark.all

HERE = Path(__file__).parent
NODE_MODULES = "/usr/share/nodejs"


@pytest.fixture
def environment(home):
    """For the programs that start a node of their own."""
    return {**os.environ, "NEEDLETAIL_BINARY": binary(), "NODE_PATH": NODE_MODULES, "TMPDIR": home}


@pytest.mark.needs("node")
def test_the_fetch_and_the_WebSocket_of_node(subtests, environment):
    flag = "--experimental-websocket"
    flags = [flag] if subprocess.run(["node", flag, "-e", "0"], capture_output=True).returncode == 0 else []
    report_results(subtests, ["node", *flags, HERE / "node_clients.mjs"], timeout_s=600, env=environment)


@pytest.mark.needs("node", NODE_MODULES + "/redis")
def test_node_redis(subtests, environment):
    report_results(subtests, ["node", HERE / "node_redis.cjs"], timeout_s=600, env=environment)


@pytest.mark.needs("cc", "/usr/include/hiredis/hiredis.h")
def test_hiredis(subtests, home):
    subprocess.run(["cc", "-O1", "-Wall", "-o", home + "/client", HERE / "hiredis_client.c", "-lhiredis"], check=True)
    with Node("--shards", "2") as node:
        report_results(subtests, [home + "/client", str(node.port)], timeout_s=120)
