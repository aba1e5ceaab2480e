"""Megabytes in the place of a command's name take no more time than a value of that size."""

import pytest

from attacks.floods import Shards
from harness.resp import Redis

pytestmark = pytest.mark.all

NAME = b"\xff" * 4_000_000


class Tolerant(Redis):
    """Errors quote the name, which is not UTF-8."""

    def simple(self, kind, text):
        return text


@pytest.mark.parametrize(
    "command", ["CLIENT NAME", "COMMAND INFO NAME", "COMMAND GETKEYS NAME key", "ACL CAT NAME", "INFO NAME"]
)
def test_a_long_name_does_not_hold_up_its_shard(node, command):
    redis, shards = Tolerant(node), Shards(node)

    def cost_s(text):
        before = shards.total_s()
        redis(*(NAME if word == "NAME" else word for word in text.split()))
        shards.await_idle()
        return shards.total_s() - before

    assert cost_s(command) < 3 * cost_s("GET NAME") + 0.05
