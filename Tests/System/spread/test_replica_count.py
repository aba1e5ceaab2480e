"""Clients take `connected_slaves` from INFO, and give that number to WAIT."""

import re

from harness import until
from harness.node import binary
from harness.resp import Redis
from harness.spread import ADMIN, LONG_TIMEOUT_S, Spread


def connect(node, table):
    redis = Redis(node, LONG_TIMEOUT_S)
    redis.pipeline(("AUTH", ADMIN), ("SELECT", table))
    return redis


def replica_counts(redis):
    """INFO takes another way through the node if it has to ask all shards."""
    return {int(re.search(r"connected_slaves:(\d+)", redis("INFO", section))[1]) for section in ["replication", "all"]}


def test_info_counts_the_living_replicas_that_wait_counts(home):
    with Spread(binary(), home, 3, replicas=2) as cluster:
        node, _, last = cluster.nodes
        whole, spread = connect(node, 0), connect(node, "shop")
        for redis, count in (whole, 2), (spread, 1):
            until(lambda: replica_counts(redis) == {count}, "INFO has another count than WAIT", node)
            assert redis.pipeline(("SET", "lock", 1), ("WAIT", 2, 0)) == ["OK", count]
        # A client would send its reads to such an address.
        assert ["slave0" in whole("INFO", "replication"), whole("ROLE")[2]] == [False, []]

        last.kill()
        until(lambda: replica_counts(whole) == {1}, "INFO counts a dead node", node, LONG_TIMEOUT_S)
        # Some keys have only one replica left.
        assert replica_counts(spread) == {0}
