"""The conformance suite of the Durable Streams protocol against a node.

    ./dev pytest Tests/System/logs/test_durable_streams_suite.py -m manual --sources=SOURCES [-k single]

SOURCES is a checkout of github.com/durable-streams/durable-streams: it is fetched for the run and never part of this
repository. The suite's subscriptions, which a node does not have, are left out.

It needs node and esbuild (apt-get install nodejs esbuild), and no npm: the files in stand-ins take the place of three packages.
"""

import json
import os
import re
import subprocess
from contextlib import ExitStack

import pytest

from harness.machine import engine, need
from harness.members import ADMIN, Member, eventually
from harness.node import Node, binary
from harness.spread import Spread

pytestmark = [pytest.mark.manual, pytest.mark.needs("node", "esbuild")]

#: A regular expression that chooses the suite's tests by name. The empty one chooses all.
PATTERN = ""
STAND_INS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "stand-ins")
# The suite sends no credentials.
MAIN = """
import { run } from "vitest"
import { runConformanceTests } from %s
const [baseUrl, token, pattern] = process.argv.slice(2)
const plain = fetch
globalThis.fetch = (url, options = {}) => {
  const headers = new Headers(options.headers)
  headers.set("Authorization", "Bearer " + token)
  return plain(url, { ...options, headers })
}
runConformanceTests({ baseUrl, longPollTimeoutMs: 20_000 })
process.exit((await run(new RegExp(pattern))) ? 1 : 0)
"""


@pytest.fixture
def suite(home, pytestconfig):
    """The suite as one file for node."""
    sources = os.path.realpath(need(pytestconfig.getoption("sources"), "--sources with a checkout of durable-streams"))
    with open(home + "/main.mjs", "w") as file:
        file.write(MAIN % json.dumps(sources + "/packages/server-conformance-tests/src/index.ts"))
    paths = {name: [f"{STAND_INS}/{name}.mjs"] for name in ("vitest", "fast-check", "fastq")}
    paths["@durable-streams/client"] = [sources + "/packages/client/src/index.ts"]
    with open(home + "/tsconfig.json", "w") as file:
        json.dump({"compilerOptions": {"baseUrl": "/", "paths": paths}}, file)
    subprocess.run(
        [
            "esbuild",
            "main.mjs",
            "--bundle",
            "--platform=node",
            "--format=esm",
            "--tsconfig=tsconfig.json",
            "--outfile=suite.mjs",
            "--log-level=error",
        ],
        cwd=home,
        check=True,
    )
    return home + "/suite.mjs"


def log_in(node, user):
    return node.request("POST", f"/auth/{user}", {"secret": ADMIN}).json["token"]


@pytest.fixture(params=["single", "ordered", "strong", "spread"])
def target(request, home):
    """The node that gets all requests: a single one, the last of three, or one of four that hold half each."""
    if request.param == "single":
        with Node(binary(), home + "/data", shards=2) as node:
            yield node.wait_ready()
    elif request.param == "spread":
        with Spread(binary(), home, 4) as cluster:
            yield cluster.nodes[-1]
    else:
        with ExitStack() as stack:
            nodes = [
                stack.enter_context(Member(number, [binary(), "--engine", engine()], home)) for number in (2, 3, 1)
            ]
            for node in nodes:
                node.start(None if node is nodes[0] else nodes[0]).wait_ready()
            admin, rules = log_in(node, "admin"), {"consistency": request.param}
            eventually(lambda: node.request("PUT", "/suite", rules, admin).status == 200, "the table is not made")
            yield node


def test_the_conformance_suite(suite, target, subtests):
    command = ["node", suite, f"http://{target.host}:{target.port}/suite/log", log_in(target, "alice"), PATTERN]
    ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace")
    # stand-ins/vitest.mjs prints a line for each test, and the reason of a failure below it.
    results = re.findall(r"^(ok|FAIL) (.*)((?:\n(?!ok |FAIL ).*)*)", ran.stdout, re.M)
    for verdict, name, reason in results:
        with subtests.test(name):
            assert verdict == "ok", reason.strip()
    assert results, ran.stdout
    has_failed = any(verdict == "FAIL" for verdict, _, _ in results)
    assert ran.returncode == 0 or has_failed, ran.stdout[-3000:]
