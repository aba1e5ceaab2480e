#!/usr/bin/env python3
"""Sends the same random commands to redis-server and to a node, and compares every reply.

With a redis-server 7.4 first in PATH it compares HEXPIRE and its like.
"""
import os
import random
import shutil
import sys

sys.path.append(sys.path[0] + "/..")
from differential import compare
from harness.node import Node, RedisServer
from harness.run import binary, case, main, need, option, options


@case
def every_reply_is_that_of_redis_server(home):
    need(shutil.which("redis-server"), "redis-server")
    with RedisServer(home, "--hz", "500", "--enable-debug-command", "local") as redis, \
            Node(binary(), home + "/data", shards=options.shards) as node:
        compare([redis.wait_ready(), node.wait_ready()], options.commands, options.seed)


option("--commands", type=int, default=100_000 if os.environ.get("NEEDLETAIL_SOAK") else 5000)
option("--shards", type=int, default=2)
option("--seed", type=int, default=random.randrange(1 << 32))
main()
