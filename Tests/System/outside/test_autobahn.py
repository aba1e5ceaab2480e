"""Autobahn checks a node against RFC 6455 (WebSocket). Its program is `wstest`, of the package autobahntestsuite.

    ./dev pytest Tests/System/outside/test_autobahn.py -m manual -s

Autobahn expects echoes, so it connects to /_test/ws, which exists only with --test-routes. That path shares the
handshake, the frame reader, reassembly, pings and closing with /ws. Only the handler of a whole message differs.
"""

import collections
import json
import subprocess

import pytest

from harness.node import Node, binary

pytestmark = [pytest.mark.manual, pytest.mark.needs("wstest")]

#: These sections test permessage-deflate, which a node does not offer.
COMPRESSION = ("12.", "13.")
#: RFC 6455 does not say what is right in these cases, so Autobahn gives no verdict.
INFORMATIONAL = ["7.1.6", "7.13.1", "7.13.2"]


def test_autobahn(home):
    # The longest messages have 16 MiB, and the default limit is 8 MiB.
    with Node(binary(), home + "/data", "--test-routes", "--max-value", "16MiB") as node:
        node.wait_ready()
        server = {"agent": "needletail", "url": f"ws://{node.host}:{node.port}/_test/ws"}
        with open(home + "/spec.json", "w") as file:
            json.dump({"outdir": "reports", "servers": [server], "cases": ["*"]}, file)
        command = ["wstest", "--mode", "fuzzingclient", "--spec", "spec.json"]
        subprocess.run(command, cwd=home, stdout=subprocess.DEVNULL, check=True)
        assert node.process.poll() is None, "the node has crashed"
    with open(home + "/reports/index.json") as file:
        cases = json.load(file)["needletail"]
    verdicts = {name: (case["behavior"], case["behaviorClose"]) for name, case in cases.items()}
    print("\nverdicts on (behavior, closing):", dict(collections.Counter(verdicts.values())))

    expected = {name: ("OK", "OK") for name in cases}
    expected |= {name: ("UNIMPLEMENTED", "OK") for name in cases if name.startswith(COMPRESSION)}
    expected |= {name: ("INFORMATIONAL", "INFORMATIONAL") for name in INFORMATIONAL}
    assert verdicts == expected
