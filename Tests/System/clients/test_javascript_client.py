"""The logic of needletail.js, in Node.js with a fake page, network and clock. The cases are in javascript_client.mjs."""

from pathlib import Path

import pytest

from clients.programs import report_results


@pytest.mark.needs("node")
def test_the_logic_of_the_client(subtests):
    report_results(subtests, ["node", Path(__file__).with_name("javascript_client.mjs")], timeout_s=120)
