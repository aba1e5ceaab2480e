"""The logic of needletail.js, in Node.js with a fake page, network and clock. The cases are in javascript_client.mjs."""

import shutil

from harness import TOP
from harness.machine import need


def test_the_logic_of_the_client():
    need(shutil.which("node"), "node")
    return results_of(["timeout", "120", "node", TOP + "/Tests/System/clients/javascript_client.mjs"])
