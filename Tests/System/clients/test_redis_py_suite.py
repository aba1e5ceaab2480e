"""redis-py's own tests of commands against a node. Those of streams, of ACL users and of other servers are left out.

    ./dev pytest Tests/System/clients/test_redis_py_suite.py -m manual --sources=DIR

DIR is redis-py's unpacked source package: `pip download --no-deps --no-binary redis redis`.
docs/reference/differences-from-redis.md names the tests that fail.
"""

import subprocess
import sys

import pytest

from clients.node import Node
from harness.machine import need

FILES = ["commands", "pipeline", "scripting", "function", "lock", "encoding", "monitor"]


@pytest.mark.manual
def test_the_suite_of_redis_py(pytestconfig):
    sources = need(pytestconfig.getoption("sources"), "--sources, with redis-py's source package")
    with Node("--shards", "2", ADMIN_PASSWORD="") as node:
        command = [sys.executable, "-m", "pytest", "-q", "--tb=line", "--timeout=10"]
        command += [f"--redis-url=redis://{node.address}/0"]
        command += ["-m", "not onlycluster and not redismod and not replica", "-k", "not test_x and not test_acl"]
        status = subprocess.call([*command, *(f"tests/test_{name}.py" for name in FILES)], cwd=sources)
    assert status == 0
