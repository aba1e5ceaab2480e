"""redis-py's own tests of commands against a node: `redis_py_suite.py SOURCES`.

SOURCES is redis-py's unpacked source package (`pip download --no-deps --no-binary redis redis`); it needs pytest,
pytest-asyncio and pytest-timeout. Tests of streams, of ACL users and of other servers are left out.
"""

import subprocess
import sys

from clients.node import Node

FILES = ["commands", "pipeline", "scripting", "function", "lock", "encoding", "monitor"]

with Node("--shards", "2", ADMIN_PASSWORD="") as node:
    sys.exit(
        subprocess.call(
            [
                sys.executable,
                "-m",
                "pytest",
                "-q",
                "--tb=line",
                "--timeout=10",
                f"--redis-url=redis://{node.address}/0",
                "-m",
                "not onlycluster and not redismod and not replica",
                "-k",
                "not test_x and not test_acl",
                *(f"tests/test_{name}.py" for name in FILES),
            ],
            cwd=sys.argv[1],
        )
    )
