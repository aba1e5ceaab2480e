"""testssl.sh checks a node's TLS: protocols, ciphers, the certificate, HTTP headers and known attacks.

./dev pytest Tests/System/outside/test_testssl.py -m manual -s
"""

import collections
import json
import subprocess

import pytest

pytestmark = [pytest.mark.manual, pytest.mark.needs("testssl")]

KNOWN_FINDINGS = {
    # The private authority of `needletail cert` publishes no revocation list.
    ("cert_revocation", "HIGH"),
    ("HSTS", "LOW"),
}
#: This warning is about the OpenSSL that testssl.sh uses, not about the node.
OWN_WARNING = ("engine_problem", "WARN")


def test_testssl(tls_node, home):
    report = home + "/testssl.json"
    command = ["testssl", "--quiet", "--color", "0", "--warnings", "off", "--nodns", "none", "--ip", tls_node.host]
    command += ["--add-ca", home + "/ca.pem", "--jsonfile", report, f"localhost:{tls_node.port}"]
    subprocess.run(command, stdin=subprocess.DEVNULL)
    with open(report) as file:
        findings = json.load(file)
    print("severities:", dict(collections.Counter(finding["severity"] for finding in findings)))
    found = {(finding["id"], finding["severity"]) for finding in findings if finding["severity"] not in ("OK", "INFO")}
    assert found - {OWN_WARNING} == KNOWN_FINDINGS
