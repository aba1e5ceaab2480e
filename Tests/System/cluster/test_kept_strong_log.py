"""While a node is down, the others keep the strong log for it, so that it need not copy all records."""

import pytest

from cluster.clusters import running
from cluster.probes import done
from cluster.strong_counts import current_counts
from harness.members import await_replication, eventually
from harness.strong import Strong, await_majority, make_strong

# It writes over a gigabyte to the disk, which would slow all other tests of the gate.
pytestmark = pytest.mark.soak

MB = 1_000_000
#: A quarter of it is well above the 32 MiB at which the log is trimmed while all nodes are up.
DATA_MB = 200


def test_the_strong_log_is_kept_for_a_dead_node_until_it_has_a_quarter_of_the_data(home):
    with running(home, 3, ["--max-memory", "1GiB"], None) as (nodes, _):
        first, second, late = nodes

        def is_trimmed():
            return any("strong log trimmed" in node.log() for node in (first, second))

        def write_mb(count):
            for _ in range(count):
                strong("SETRANGE", "filler", MB, "x")

        make_strong(first)
        for key in range(DATA_MB * 4):
            # A node refuses writes while NATS is far behind.
            done(first, "SETRANGE", key, MB // 4, "x")
        await_replication(nodes)
        late.drain()
        await_majority([first, second])
        strong = Strong(first)
        write_mb(36)
        # An idle log gets one round a second, and the nodes decide as often whether to trim it.
        rounds = current_counts(first)["rounds"]
        eventually(lambda: current_counts(first)["rounds"] >= rounds + 4, "the idle log gets no rounds")
        assert not is_trimmed()
        write_mb(36)
        eventually(is_trimmed, "the log is kept without a limit")
