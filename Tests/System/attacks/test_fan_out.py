"""One event needs more blocks or pending slots than a shard has. Every client that reads is served all the same.

Most cases use a scarce node (harness/scarcity.py), so that a few hundred clients are enough.
"""

import os
import resource
from contextlib import ExitStack, closing

import pytest

from attacks.crowds import CHANNEL, DATABASE, ENDINGS, TABLE, TOPIC, Crowds, LongPolls, exchange
from attacks.peer import run_talks
from harness import scarcity, until
from harness.limits import limited
from harness.machine import need
from harness.node import Node, binary
from harness.resp import Redis, encoded
from harness.subscribers import SIGNING_KEY, Socket

PASSWORD = "the operator's secret"
SETTINGS = {"ADMIN_PASSWORD": PASSWORD, "JWT_SECRET": SIGNING_KEY}
SUBSCRIBERS = 200


@pytest.fixture(params=scarcity.SHARD_COUNTS, ids="shards={}".format)
def crowds(home, request):
    """The clients of a scarce node, which must come to rest after the test."""
    options = [*scarcity.options(bandwidth=None), "--notify-keyspace-events", "KEA"]
    with Node(binary(), home + "/data", *options, env=SETTINGS, shards=request.param) as node:
        crowds = Crowds(node.wait_ready(), PASSWORD)
        yield crowds
        crowds.leave()
        node.drain()


def subscribe(crowds, channel):
    return [crowds.redis("reader", channel, [("SUBSCRIBE", channel)]) for _ in range(SUBSCRIBERS)]


def receive(redis, channel, messages):
    """Gets exactly these messages, and is still connected afterwards."""
    for message in messages:
        assert (yield from redis.reply()) == [b"message", channel.encode(), message]
    redis.peer.say(encoded("PING"))
    assert (yield from redis.reply()) == [b"pong", b""]


def check_publish(crowds, messages):
    def publish(redis):
        replies = yield from exchange(redis, [("PUBLISH", CHANNEL, message) for message in messages])
        assert replies == [b"%d" % SUBSCRIBERS] * len(messages)

    readers = [receive(redis, CHANNEL, messages) for redis in subscribe(crowds, CHANNEL)]
    run_talks(crowds.node, [*readers, publish(crowds.redis("writer", "publisher"))])


def test_publishes_over_http_and_websocket_reach_all_redis_subscribers(crowds):
    subscribers, token = subscribe(crowds, TOPIC), crowds.tokens["writer"]
    assert crowds.node.request("POST", f"/{TABLE}/publish/a", {"value": 1}, token).status == 202
    run_talks(crowds.node, [receive(redis, TOPIC, [b"1"]) for redis in subscribers])
    with closing(Socket(crowds.node, token)) as socket:
        assert socket("publish", table=TABLE, key="a", value=2) == 202
    run_talks(crowds.node, [receive(redis, TOPIC, [b"2"]) for redis in subscribers])


def test_a_put_reaches_all_subscribers_of_keyspace_notifications(crowds):
    channel = f"__keyevent@{DATABASE}__:set"
    subscribers = subscribe(crowds, channel)
    for key in "abcd":
        assert crowds.node.request("PUT", f"/{TABLE}/key/{key}", {"value": 1}, crowds.tokens["writer"]).status == 201
        run_talks(crowds.node, [receive(redis, channel, [key.encode()]) for redis in subscribers])


def test_a_short_publish_reaches_all_subscribers(crowds):
    check_publish(crowds, [b"hello"])


def test_a_publish_of_100_kb_reaches_all_subscribers(crowds):
    check_publish(crowds, [b"0123456789" * 10_000])


def test_pipelined_publishes_reach_all_subscribers_in_order(crowds):
    check_publish(crowds, [b"%d," % number * (1000 if number % 10 == 5 else 1) for number in range(100)])


def test_a_long_message_reaches_the_subscribers_of_many_patterns(home):
    """A copy for each pattern would not fit client memory."""
    channel, message = "c" * 200, "0123456789" * 100_000
    patterns = ["?" * count + "*" for count in range(len(channel))]
    with Node(binary(), home + "/data", "--client-memory", "64MiB", shards=1) as node, ExitStack() as stack:
        node.wait_ready()
        publisher, *subscribers = (stack.enter_context(closing(Redis(node))) for _ in range(1 + len(patterns)))
        for redis, pattern in zip(subscribers, patterns):
            redis("PSUBSCRIBE", pattern)
        assert publisher.pipeline(("PUBLISH", channel, message), ("PUBLISH", channel, "end")) == [len(patterns)] * 2
        for redis, pattern in zip(subscribers, patterns):
            assert redis.reply() == ["pmessage", pattern, channel, message]
            assert redis.reply() == ["pmessage", pattern, channel, "end"]


def test_blocked_subscribers_get_all_messages_after_their_reply(crowds):
    """A copy for each would not fit client memory, and a part for each message not the long parts."""
    subscribers = [crowds.redis("reader", "blocked", [("HELLO", 3)]) for _ in range(16)]
    for redis in subscribers:
        run_talks(crowds.node, [exchange(redis, [("SUBSCRIBE", CHANNEL)])])
        redis.peer.say(encoded("BLPOP", "queue", 0))
        redis.peer.send_some()
    with closing(Redis(crowds.node)) as admin:
        admin.pipeline(("AUTH", "admin", PASSWORD), ("SELECT", DATABASE))
        until(lambda: "blocked_clients:16" in admin("INFO", "clients"), "the subscribers do not block")
        messages = [b"l" * 20_000] + [b"%03d," % number * 100 for number in range(200)]
        assert {admin("PUBLISH", CHANNEL, message) for message in messages} == {16}

    def read(redis):
        assert (yield from redis.reply()) == [b"queue", b"go"]
        for message in messages:
            assert (yield from redis.reply()) == [b"message", CHANNEL.encode(), message]

    push = exchange(crowds.redis("reader", "pusher"), [("RPUSH", "queue", *["go"] * 16)])
    run_talks(crowds.node, [*map(read, subscribers), push])


@pytest.mark.parametrize("ending", ENDINGS)
def test_long_polls_that_end_together_all_get_an_answer(crowds, ending):
    polls = LongPolls(crowds, ending)
    polls.open_streams(100)
    polls.open_sockets(100)
    until(lambda: scarcity.metric(crowds.node, "subscribers") == 200, "not all polls wait", pause=0.01)
    run_talks(crowds.node, polls.talks(lockers=2, appends=False))
    assert polls.resets == 0
    expected = {"append": {200}, "timeout": {204}}.get(ending, {401})
    assert set(polls.statuses) - expected - {503} == set()


def test_in_512_mib_one_publish_reaches_10000_subscribers(home):
    need(resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= 16_000, "16,000 open files")
    with ExitStack() as stack:
        # Only root can make a control group. The options give the node the same pools without one.
        launcher = stack.enter_context(limited("fan-out", 2))[0] if os.geteuid() == 0 else ()
        options = ["--max-memory", "300MiB", "--client-memory", "106MiB"]
        node = stack.enter_context(Node(binary(), home + "/data", *options, shards=2, launcher=launcher)).wait_ready()
        subscribers = []
        for _ in range(100):
            group = [stack.enter_context(closing(Redis(node))) for _ in range(100)]
            for redis in group:
                redis.send_only(("SUBSCRIBE", "news"))
            for redis in group:
                assert redis.reply() == ["subscribe", "news", 1]
            subscribers += group
        publisher = stack.enter_context(closing(Redis(node)))
        assert publisher("PUBLISH", "news", "hello") == 10_000
        for redis in subscribers:
            assert redis.reply() == ["message", "news", "hello"]
        assert publisher("PUBSUB", "NUMSUB", "news") == ["news", 10_000]
