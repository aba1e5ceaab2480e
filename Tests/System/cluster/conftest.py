"""For the files whose tests share one cluster. Each such file has a fixture `shared_cluster`, made with `running`."""

import pytest

from harness.members import await_replication


@pytest.fixture
def nodes(shared_cluster):
    """The running nodes, once each of them has the changes of all others."""
    nodes, _ = shared_cluster
    await_replication(nodes)
    return nodes


@pytest.fixture
def spare(shared_cluster):
    """One more node, which does not run. A test that starts it must wipe it."""
    _, spare = shared_cluster
    return spare
