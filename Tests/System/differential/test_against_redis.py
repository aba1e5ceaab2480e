"""Sends the same random commands to redis-server and to a node, and compares every reply.

With a redis-server 7.4 first in PATH it compares HEXPIRE and its like.
"""

from contextlib import contextmanager

import pytest

from differential import large
from differential.differential import compare
from harness import SEED
from harness.node import Node, RedisServer, binary

pytestmark = pytest.mark.needs("redis-server")


@contextmanager
def both_servers(home, shards):
    with (
        RedisServer(home, "--hz", "500", "--enable-debug-command", "local") as redis,
        Node(binary(), home + "/data", shards=shards) as node,
    ):
        yield [redis.wait_ready(), node.wait_ready()]


def sizes(brief, long):
    return [
        pytest.param(brief, id="brief", marks=pytest.mark.seeded),
        pytest.param(long, id="long", marks=pytest.mark.soak),
    ]


@pytest.mark.parametrize("commands", sizes(5000, 100_000))
def test_every_reply_is_that_of_redis_server(home, commands):
    with both_servers(home, 2) as servers:
        compare(servers, commands, SEED)


@pytest.mark.parametrize("rounds", sizes(9, 90))
@pytest.mark.parametrize("shards", [1, 3], ids=["one-shard", "three-shards"])
def test_transactions_on_large_collections_keep_their_order(home, shards, rounds, pytestconfig):
    with both_servers(home, shards) as servers:
        large.compare(servers, pytestconfig.getoption("rounds") or rounds, SEED)
