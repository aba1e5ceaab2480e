"""Sends the same random commands to redis-server and to a node, and compares every reply.

With a redis-server 7.4 first in PATH it compares HEXPIRE and its like.
"""

import os
import shutil
from contextlib import contextmanager

from differential import large
from differential.differential import compare
from harness import SEED
from harness.machine import need
from harness.node import Node, RedisServer, binary


@contextmanager
def both_servers(home, shards):
    need(shutil.which("redis-server"), "redis-server")
    with (
        RedisServer(home, "--hz", "500", "--enable-debug-command", "local") as redis,
        Node(binary(), home + "/data", shards=shards) as node,
    ):
        yield [redis.wait_ready(), node.wait_ready()]


def test_every_reply_is_that_of_redis_server(home):
    with both_servers(home, options.shards) as servers:
        compare(servers, options.commands, options.seed)


def test_transactions_on_large_collections_keep_their_order_on_one_shard(home):
    with both_servers(home, 1) as servers:
        large.compare(servers, options.rounds, options.seed)


def test_transactions_on_large_collections_keep_their_order_on_three_shards(home):
    with both_servers(home, 3) as servers:
        large.compare(servers, options.rounds, options.seed)


option("--commands", type=int, default=100_000 if os.environ.get("NEEDLETAIL_SOAK") else 5000)
option(
    "--rounds",
    type=int,
    default=90 if os.environ.get("NEEDLETAIL_SOAK") else 9,
    help="of transactions on large collections",
)
option("--shards", type=int, default=2)
option("--seed", type=int, default=SEED)
