import pytest

from harness.ftp import make_certificate
from harness.node import Node, binary


@pytest.fixture
def tls_node(home):
    """A node with the certificate of `needletail cert`. Its authority is ca.pem in `home`."""
    with Node(binary(), home + "/data", *make_certificate(binary(), home)) as node:
        yield node.wait_ready()
        assert node.process.poll() is None, "the node has crashed"
