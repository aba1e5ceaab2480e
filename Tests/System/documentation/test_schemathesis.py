"""Sends what docs/reference/openapi.json allows, and what it does not, to a node.

Schemathesis makes the requests and holds every answer to the description. pyproject.toml pins it in the group
`schemathesis`. Streams are left out: they never end, so nothing can be said of the whole answer. What ends the
login of all the other requests has a short run of its own at the end.

    ./dev pytest Tests/System/documentation/test_schemathesis.py -m manual -s --seconds=60
"""

import os
import shutil
import subprocess
import sysconfig

import pytest

from documentation.sandbox import ADDRESS, ADMIN, Sandbox
from harness import TOP
from harness.machine import need

ENDS_LOGIN = "^/logout$|^/password$"
# Without a contact, Web Push is off and its paths answer 501.
SETTINGS = {**ADMIN, "NEEDLETAIL_RATE": "1000000/s,1000000", "NEEDLETAIL_PUSH_CONTACT": "mailto:admin@example.com"}


@pytest.mark.manual
@pytest.mark.usefixtures("default_port")
def test_every_answer_is_as_described(home, pytestconfig):
    folders = f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}"
    program = need(shutil.which("schemathesis", path=folders), "the group schemathesis")
    seconds = pytestconfig.getoption("seconds") or 60
    with Sandbox(home) as sandbox:
        sandbox.start_node(SETTINGS)
        token = sandbox.node.request("POST", "/auth/admin", {"secret": ADMIN["ADMIN_PASSWORD"]}).json["token"]
        command = [
            program,
            f"--config-file={TOP}/Tests/System/documentation/schemathesis.toml",
            "run",
            TOP + "/docs/reference/openapi.json",
            f"--url=http://{ADDRESS}",
            f"--header=Authorization: Bearer {token}",
        ]
        runs = [
            [
                f"--max-time={seconds}",
                f"--exclude-path-regex=subscribe$|subscribe/|^/ws$|{ENDS_LOGIN}",
                # With `live`, it is a stream too.
                "--exclude-operation-id=readLog",
            ],
            ["--max-time=15", f"--include-path-regex={ENDS_LOGIN}"],
        ]
        assert [subprocess.call([*command, *arguments], cwd=sandbox.folder) for arguments in runs] == [0, 0]
