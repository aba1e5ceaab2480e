"""h2spec checks a node against RFC 7540 (HTTP/2) and RFC 7541 (HPACK).

./dev pytest Tests/System/outside/test_h2spec.py -m manual -s
"""

import subprocess
from xml.etree import ElementTree

import pytest

pytestmark = [pytest.mark.manual, pytest.mark.needs("h2spec")]

KNOWN_FAILURES = {
    # The node takes it for a bad request of HTTP/1.1.
    "http2/3.5: Sends invalid connection preface",
    # nghttp2 ignores frames for a closed stream, and counts each lower identifier as closed.
    "http2/5.1: closed: Sends a DATA frame after sending RST_STREAM frame",
    "http2/5.1: closed: Sends a HEADERS frame after sending RST_STREAM frame",
    "http2/5.1: closed: Sends a DATA frame",
    "http2/5.1: closed: Sends a HEADERS frame",
    "http2/5.1.1: Sends stream identifier that is numerically smaller than previous",
}
#: These send a frame right after a whole request. If the node has replied by then, the stream is closed.
RACES = {
    "http2/5.1: half closed (remote): Sends a DATA frame",
    "http2/5.1: half closed (remote): Sends a HEADERS frame",
    'http2/6.1: Sends a DATA frame on the stream that is not in "open" or "half-closed (local)" state',
}


def run_h2spec(node, home, *options):
    """Returns the failed cases."""
    report = home + "/h2spec.xml"
    command = ["h2spec", "--strict", "--host", node.host, "--port", str(node.port), "--junit-report", report]
    output = subprocess.run([*command, *options], stdout=subprocess.PIPE, text=True).stdout
    print(output.rpartition("Failures:")[2])
    cases = list(ElementTree.parse(report).iter("testcase"))
    assert cases
    assert all(case.find("skipped") is None for case in cases)
    return {f"{case.get('package')}: {case.get('classname')}" for case in cases if len(case) > 0}


def test_h2spec_without_tls(node, home):
    assert run_h2spec(node, home) - RACES == KNOWN_FAILURES


def test_h2spec_with_tls(tls_node, home):
    assert run_h2spec(tls_node, home, "--tls", "--insecure") - RACES == KNOWN_FAILURES
