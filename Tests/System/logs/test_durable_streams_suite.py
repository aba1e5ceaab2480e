"""The conformance suite of the Durable Streams protocol against a node.

    Tests/System/logs/durable-streams-suite.py SOURCES [--cluster eventual|strong|spread] [--pattern PATTERN]

SOURCES is a checkout of github.com/durable-streams/durable-streams: it is fetched for the run and never part of this
repository. PATTERN chooses tests by name. The suite's subscriptions, which a node does not have, are left out.
--cluster sends all requests to the last of three nodes, or with spread to one of four that hold half each.

It needs node and esbuild (apt-get install nodejs esbuild), and no npm: the files in stand-ins take the place of three packages.
"""

import json
import os
import subprocess
from contextlib import ExitStack

from harness.machine import engine
from harness.members import ADMIN, Member, eventually
from harness.node import Node, binary
from harness.spread import Spread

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


def bundle(sources, home):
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
    return node.ask("POST", f"/auth/{user}", {"secret": ADMIN}).json["token"]


def play(suite, node):
    token = log_in(node, "alice")
    return results_of(["node", suite, f"http://{node.host}:{node.port}/suite/log", token, options.pattern])


def test_the_conformance_suite(home):
    suite = bundle(os.path.realpath(options.sources), home)
    if not options.cluster:
        with Node(binary(), home + "/data", shards=2).wait_ready() as node:
            yield from play(suite, node)
    elif options.cluster == "spread":
        with Spread(binary(), home, 4) as cluster:
            yield from play(suite, cluster.nodes[-1])
    else:
        with ExitStack() as stack:
            nodes = [
                stack.enter_context(Member(number, [binary(), "--engine", engine()], home)) for number in (2, 3, 1)
            ]
            for node in nodes:
                node.start(None if node is nodes[0] else nodes[0]).wait_ready()
            admin, rules = log_in(node, "admin"), {"consistency": options.cluster}
            eventually(lambda: node.ask("PUT", "/suite", rules, admin).status == 200, "the table is not made")
            yield from play(suite, node)


option("sources")
option("--pattern", default="")
option("--cluster", choices=["eventual", "strong", "spread"])
