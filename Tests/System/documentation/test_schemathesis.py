"""Sends what docs/reference/openapi.json allows, and what it does not, to a node.

Schemathesis makes the requests and holds every answer to the description. It is installed into .build/clients
if it can be had. Streams are left out: they never end, so nothing can be said of the whole answer. What ends the
login of all the other requests has a short run of its own at the end.
"""

import os
import shlex
import subprocess
import sys

from documentation.place import ADDRESS, ADMIN, Place
from harness import TOP

PROGRAM = TOP + "/.build/clients/bin/schemathesis"


def test_every_answer_is_as_described():
    place = Place(TOP, {**ADMIN, "NEEDLETAIL_RATE": "1000000/s,1000000"})
    try:
        token = place.node.ask("POST", "/auth/admin", {"secret": ADMIN["ADMIN_PASSWORD"]}).json["token"]
        paths = "^/logout$|^/password$"
        runs = [
            [options.seconds, "--exclude-path-regex", f"subscribe$|subscribe/|^/ws$|{paths}"],
            ["15", "--include-path-regex", paths],
        ]
        assert [
            subprocess.call(
                [
                    PROGRAM,
                    "--config-file",
                    TOP + "/Tests/System/documentation/schemathesis.toml",
                    "run",
                    TOP + "/docs/reference/openapi.json",
                    "--url",
                    f"http://{ADDRESS}",
                    "--checks",
                    "all",
                    "--header",
                    f"Authorization: Bearer {token}",
                    "--max-time",
                    *words,
                    *shlex.split(options.more),
                ],
                cwd=place.folder,
            )
            for words in runs
        ] == [0, 0]
    finally:
        place.end()


if os.geteuid() == 0 and "IN_OWN_NETWORK" not in os.environ and "--list" not in sys.argv:
    if not os.path.exists(PROGRAM):
        subprocess.run([TOP + "/.build/clients/bin/python", "-m", "pip", "install", "-q", "schemathesis"], check=True)
    os.environ["IN_OWN_NETWORK"] = "1"
    os.execvp(
        "unshare", ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$0" "$@"', sys.executable, *sys.argv]
    )
option("--seconds", default="60")
option("--more", default="", help="options of Schemathesis")
