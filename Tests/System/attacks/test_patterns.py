"""A user's slow patterns can't hold up the messages that wait in a shard's queue."""

from contextlib import closing, suppress

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.resp import Redis, Refusal

SECRET = "a secret of the tests"
LONG_KEY = "k" * 900


def subscribe(node, user, patterns):
    Connection(node).token(user, SECRET)
    redis = Redis(node)
    redis("AUTH", user, SECRET)
    redis.send_only(["PSUBSCRIBE", *patterns])
    for _ in patterns:
        redis.reply()
    return redis


def is_closed(redis):
    with suppress(OSError):
        redis("PING")
        return False
    return True


@pytest.mark.parametrize("message", ["topic", "key event"])
def test_the_user_whose_patterns_take_too_long_is_disconnected_and_no_other(home, message):
    options = ["--notify-keyspace-events", "K$"] if message == "key event" else []
    with Node(binary(), home + "/data", *options, shards=2).wait_ready() as node, closing(Connection(node)) as http:
        # Both are connected to each shard.
        mallory = [subscribe(node, "mallory", [f"*{'?' * 100}z{n}*" for n in range(1000)]) for _ in range(2)]
        alice = [subscribe(node, "alice", ["*[/:]news"]) for _ in range(2)]
        writer, token = Redis(node), http.token("mallory", SECRET)

        def send(key, count=1):
            if message == "topic":
                http.send(encode_request("POST", f"/default/publish/{key}", {"value": 1}, token) * count)
                assert {http.read().status for _ in range(count)} == {202}
            else:
                writer.pipeline(*[("SET", key, 1)] * count)

        def has_lost_all():
            send(LONG_KEY, 50)
            return all(map(is_closed, mallory))

        until(has_lost_all, "the slow patterns stay")
        send("news")
        for redis in alice:
            assert redis.reply()[:2] == ["pmessage", "*[/:]news"]


def test_config_get_refuses_patterns_that_would_take_seconds(node):
    redis = Redis(node)
    assert redis("CONFIG", "GET", *["databases"] * 100) == ["databases", "16"]
    with pytest.raises(Refusal, match="at most 4096 bytes"):
        redis("CONFIG", "GET", *[f"*[{'#' * 1000}]"] * 5)
