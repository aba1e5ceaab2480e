"""Runs what the documentation says, as its reader would. Words name the pages.

Each page gets a folder and a node of its own on 127.0.0.1:6660, in a network of its own where root runs
this. Blocks are run in their order, in one shell:

    ```console      `$ command`, and below it what it prints; `…` and long numbers may differ
    ```sh           commands that have to succeed
    ```js, ```python, ```html     a program, in node, Python or Chromium
    ```sql          statements for psql, in a page that says `<!-- with PostgreSQL -->`

`<!-- not run: WHY -->` before a block leaves it out. After `<!-- from: FILE -->`, it must be a quote from that file,
which another test runs. `<!-- node: SETTINGS -->` anywhere in a page starts its node
with them, `<!-- node: none -->` leaves that to the page. What was not run is listed. The samples of docs/reference/openapi.json are run three times, once in each
language, and their answers compared.
"""

import os
import shutil
import subprocess
import sys
from functools import partial

from harness.packages import installing

from documentation import pages, reference
from harness import TOP


def play(name):
    for passed, text in (reference if name.endswith(".json") else pages).run(TOP, name):
        if passed is None:
            print("not run", text, flush=True)
        elif passed == pages.LACKING:
            place, _, why = text.partition(": ")
            yield place, Skipped(why)
        else:
            yield text, None if passed else AssertionError()


# The samples and Chromium's driver need the packages that any run of the clients' tests installs.
PYTHON = TOP + "/.build/clients/bin/python"
with installing(TOP + "/.build/clients"):
    is_installed = os.path.exists(PYTHON)
if not is_installed:
    print("installing the clients' packages into .build/clients", flush=True)
    subprocess.run([TOP + "/Tests/System/clients/run.py", "token_client"], stdout=subprocess.DEVNULL, check=False)
if os.path.exists(PYTHON) and sys.prefix == sys.base_prefix:
    os.execv(PYTHON, [PYTHON, *sys.argv])
if os.geteuid() == 0 and "IN_OWN_NETWORK" not in os.environ and shutil.which("unshare"):
    os.environ["IN_OWN_NETWORK"] = "1"
    os.execvp(
        "unshare", ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$0" "$@"', sys.executable, *sys.argv]
    )
main(
    cases=lambda: [
        Case(partial(play, name), name)
        for name in options.words or ["docs/reference/openapi.json", *pages.all_pages(TOP)]
    ]
)
