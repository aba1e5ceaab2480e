"""Runs what the documentation says, as its reader would.

    ./dev pytest -s 'Tests/System/documentation/test_pages.py::test_page[README.md]'

Each page gets a folder and a node of its own on 127.0.0.1:6660, in a network of its own where root runs
this. Blocks are run in their order, in one shell:

    ```console      `$ command`, and below it what it prints; `…` and long numbers may differ
    ```sh           commands that have to succeed
    ```js, ```python, ```html     a program, in node, Python or Chromium
    ```sql          statements for psql, in a page that says `<!-- with PostgreSQL -->`

`<!-- not run: WHY -->` before a block leaves it out. After `<!-- from: FILE -->`, it must be a quote from that file,
which another test runs. `<!-- node: SETTINGS -->` anywhere in a page starts its node
with them, `<!-- node: none -->` leaves that to the page. `-s` lists what was not run. The samples of docs/reference/openapi.json are run three times, once in each
language, and their answers compared.
"""

from contextlib import closing

import pytest

from documentation import pages, reference

pytestmark = [pytest.mark.all, pytest.mark.usefixtures("default_port")]


@pytest.mark.parametrize("name", ["docs/reference/openapi.json", *pages.all_pages()])
def test_page(name, home, subtests):
    # Samples import these packages of the group `clients`.
    pytest.importorskip("jwt")
    pytest.importorskip("standardwebhooks")
    not_run = []
    with closing((reference if name.endswith(".json") else pages).run(name, home)) as results:
        for passed, text in results:
            if passed is None:
                not_run.append(text)
            elif passed == pages.LACKING:
                block, _, why = text.partition(": ")
                with subtests.test(block):
                    pytest.skip(f"it {why}")
            else:
                with subtests.test(text.partition("\n")[0]):
                    if not passed:
                        pytest.fail(text, pytrace=False)
    for text in not_run:
        print(f"\nnot run {text}", end=" ")
