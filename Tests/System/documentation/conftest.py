import fcntl

import pytest

from harness.network import has_network


@pytest.fixture
def default_port(network):
    """Port 6660 is the test's own. Without a private network, the tests take turns."""
    with open(__file__) as lock:
        if not has_network():
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield
