"""--bandwidth: the queue forms inside the node, short things pass it, and nothing in it is lost.

Where something must pass a queue, that queue lasts far longer than a client of the tests waits. bench-scripts/link.sh has the times.
"""

import re
import socket
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from harness import until
from harness.http1 import Connection, Origin, encode_request
from harness.http2 import DATA, head, preface
from harness.subscribers import Socket, Stream, make_token
from live.scene import Scene, listening, texts

SLOWEST = ("--bandwidth", "1Mbit")
SHOP = make_token("shop", needletail="backend", write=["t/*"])


def text(length):
    """No part of it is like another."""
    return "".join(f"{number:07} " for number in range(length // 8))


def metrics(scene, node=None):
    return (node or scene.node).request("GET", "/metrics", token=scene.admin).json


def subscribers(scene, key, count):
    path = f"/t/subscribe/{key}"
    scene.put(f"/t/key/{key}", "first")
    all_ = [Socket(scene.node, path=path) if number % 2 else Stream(scene.node, path) for number in range(count)]
    for subscriber in all_:
        assert value(subscriber) == "first"
    return all_


def value(subscriber):
    event = subscriber.event()
    return event["value"]["value"] if "value" in event else event


def publish(scene, key, message, token=None):
    until(lambda: scene.status("POST", f"/t/publish/{key}", message, token) == 202, "the message is not accepted")


def put_long(scene, content):
    """It does not wait for the reply's body, which has the value."""
    with closing(Connection(scene.node)) as connection:
        connection.send(encode_request("PUT", "/t/key/long", {"value": content}, scene.alice))
        assert connection.head().status == 201


def downloads(origin, count):
    all_ = [Connection(origin) for _ in range(count)]
    for connection in all_:
        connection.send(encode_request("GET", "/t/key/long"))
    return all_


@pytest.mark.parametrize(
    ("length", "count", "options"),
    [
        pytest.param(300_000, 1, [], id="long-replies"),
        pytest.param(300_000, 1, ["--io", "epoll"], id="long-replies-on-epoll"),
        pytest.param(3000, 100, [], id="short-replies"),
    ],
)
def test_all_shards_together_keep_the_rate(scene, length, count, options):
    node, content = scene.start("--bandwidth", "16Mbit", *options), text(length)
    scene.put("/t/key/k", content)

    def read(connection):
        return all(connection.request("GET", "/t/key/k").json["value"] == content for _ in range(count))

    before = metrics(scene)
    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(read, [Connection(node) for _ in range(6)]))
    after = metrics(scene)
    assert after["bandwidth"]["limit_bytes"] == 2_000_000
    assert after["bandwidth"]["sent_bytes"] >= 6 * count * length
    assert (after["timestamp"] - before["timestamp"]) * 2000 >= 6 * count * length


def test_short_replies_and_quiet_topics_pass_the_downloads_and_the_busy_topic_of_their_own_client(scene):
    node = scene.start(*SLOWEST)
    quiet, crowd = subscribers(scene, "quiet", 2), subscribers(scene, "busy", 100)
    put_long(scene, text(1_000_000))
    crowd += downloads(node, 100)
    publish(scene, "busy", text(60_000))
    for number in range(20):
        scene.put("/t/key/quiet", number)
        assert [value(subscriber) for subscriber in quiet] == [number] * 2
        assert node.request("GET", "/t/key/quiet").json["value"] == number
    for connection in crowd:
        connection.close()
    node.drain()


def test_a_short_reply_passes_the_downloads_on_its_own_http2_connection(scene):
    node = scene.start(*SLOWEST)
    put_long(scene, text(1_000_000))
    scene.put("/t/key/short", "here")
    link, passed = Connection(node), 0
    link.send(preface() + b"".join(head(2 * n + 1, b"GET", b"/t/key/long") for n in range(50)))
    # The heads of the downloads are short too.
    while frame(link)[0] != DATA:
        pass
    link.send(head(101, b"GET", b"/t/key/short"))
    while b"here" not in (payload := frame(link)[1]):
        passed += len(payload)
    assert passed <= 1_000_000


def frame(link):
    front = link.read_exactly(9)
    return front[3], link.read_exactly(int.from_bytes(front[:3], "big"))


@pytest.mark.parametrize("length", [1000, 20_000])
def test_a_publisher_waits_for_the_link_and_all_its_messages_arrive(scene, length):
    scene.start("--bandwidth", "8Mbit", shards=1)
    crowd = subscribers(scene, "busy", 8)
    messages = [f"{number} {text(length)}" for number in range(160_000 // length)]
    for message in messages:
        publish(scene, "busy", message)
    assert metrics(scene)["bandwidth"]["sent_bytes"] >= len(crowd) * 50_000
    for subscriber in crowd:
        assert [value(subscriber) for _ in messages] == messages


def test_no_publisher_waits_for_a_subscriber_that_does_not_read(scene):
    node = scene.start("--bandwidth", "8Mbit")
    stuck = Stream(Origin(node, "127.0.0.2", is_slow=True), "/t/subscribe/busy")
    listening(node, "/t/subscribers/busy")
    for _ in range(100):
        publish(scene, "busy", text(20_000))
    assert node.request("GET", "/t/subscribers/busy").json == {"count": 1}
    stuck.close()


def test_a_busy_record_is_conflated(scene):
    node = scene.start(*SLOWEST)
    crowd, writer, pad = subscribers(scene, "busy", 8), Connection(node), text(1000)
    writer.send(
        b"".join(encode_request("PUT", "/t/key/busy", {"value": [number, pad]}, scene.alice) for number in range(200))
    )
    for subscriber in crowd:
        assert len(list(iter(lambda: value(subscriber), [199, pad]))) <= 100


def test_a_busy_log_reaches_each_reader_whole(scene):
    node = scene.start("--bandwidth", "16Mbit")
    entries, writer = [f"{number} {text(400)}" for number in range(400)], Connection(node)
    writer.expect(201, "POST", "/t/append/log", {"value": "first"}, scene.alice)
    readers = [Stream(node, "/t/subscribe/log") for _ in range(8)]
    for reader in readers:
        assert reader.event()["event"] == "following"
    writer.send(b"".join(encode_request("POST", "/t/append/log", {"value": entry}, scene.alice) for entry in entries))
    for reader in readers:
        assert [reader.event().get("value") for _ in entries] == entries


def test_a_client_that_waits_for_the_link_is_not_taken_for_a_slow_one(scene):
    node, content = scene.start("--bandwidth", "4Mbit", "--test-routes", "--heartbeat", "1h"), text(30_000)
    put_long(scene, content)
    streams, replies = [Stream(node, "/t/subscribe/long") for _ in range(12)], downloads(node, 12)
    heads = [connection.head() for connection in replies]
    node.advance_clock(40)
    assert {value(stream) for stream in streams} == {content}
    for connection, answer in zip(replies, heads):
        assert content.encode() in connection.read_exactly(int(answer.headers["content-length"]))


def test_a_drain_sends_the_messages_that_the_link_has_time_for_and_reports_the_others(scene):
    node = scene.start(*SLOWEST, "--drain-timeout", "10s")
    crowd, whole = subscribers(scene, "busy", 60), 0
    for _ in range(20):
        publish(scene, "busy", text(2000))
    node.process.terminate()
    for subscriber in crowd:
        events = list(iter(subscriber.event, {"event": "bye"}))
        assert sum(event.get("skipped", 1) for event in events) == 20
        whole += events[-1]["event"] == "Published"
    assert whole >= 10


def busy_topics(scene, tokens):
    """One for each token. Each stays busy after a short first round."""
    crowd = []
    for number, token in enumerate(tokens):
        crowd += [Stream(scene.node, f"/t/subscribe/busy{number}") for _ in range(10)]
        listening(scene.node, f"/t/subscribers/busy{number}", 10)
        with closing(Connection(scene.node)) as writer:
            writer.send(
                b"".join(
                    encode_request("POST", f"/t/publish/busy{number}", {"value": text(size)}, token)
                    for size in (1000, 60_000)
                )
            )
            assert [writer.read().status, writer.read().status] == [202, 202]
    return crowd


def passes_most_of_the_busy_topics(scene, tokens, token, sizes):
    """With equal turns, the link would carry 30 times the messages' bytes before they have arrived."""
    few = [Stream(scene.node, "/t/subscribe/few") for _ in range(5)]
    crowd, writer = busy_topics(scene, tokens), Connection(scene.node)
    before = metrics(scene)["bandwidth"]["sent_bytes"]
    writer.send(b"".join(encode_request("POST", "/t/publish/few", {"value": text(size)}, token) for size in sizes))
    assert [len(value(subscriber)) for subscriber in few for _ in sizes] == sizes * len(few)
    assert metrics(scene)["bandwidth"]["sent_bytes"] - before <= 15 * len(few) * sum(sizes)
    for subscriber in crowd:
        subscriber.close()


def test_a_lone_event_passes_the_busy_topics_of_its_own_writer(scene):
    scene.start("--bandwidth", "4Mbit", shards=1)
    passes_most_of_the_busy_topics(scene, [scene.alice] * 30, scene.alice, [40_000])


def test_a_busy_topic_of_a_backend_passes_those_of_users(scene):
    scene.start("--bandwidth", "4Mbit", shards=1)
    users = [make_token(f"user{number}", write=["t/*"]) for number in range(30)]
    passes_most_of_the_busy_topics(scene, users, SHOP, [1000, 40_000])


def streams_of(scene, token, count, path="/t/subscribe/busy"):
    return [
        Socket(scene.node, token, path) if number % 2 else Stream(scene.node, path, token) for number in range(count)
    ]


def publish_at_once(scene, messages, token=SHOP):
    """Returns those that were accepted. On a busy machine, the last ones may wait too long."""
    with closing(Connection(scene.node)) as writer:
        writer.send(
            b"".join(encode_request("POST", "/t/publish/busy", {"value": message}, token) for message in messages)
        )
        return [message for message in messages if writer.read().status == 202]


def count_delivered(subscriber, messages):
    """Each of the others must be counted by `lagged`, in its place."""
    index, count = 0, 0
    while index < len(messages):
        event = subscriber.event()
        if event["event"] != "lagged":
            assert event["value"]["value"] == messages[index]
            count += 1
        index += event.get("skipped", 1)
    assert index == len(messages)
    return count


def is_pool_full(scene):
    return "pool_full" in str(scene.node.request("GET", "/admin/problems", None, scene.admin).json)


@pytest.mark.parametrize("path", ["/t/subscribe/busy", "/t/subscribe?prefix=bu"], ids=["key", "own-prefix"])
def test_the_many_streams_of_one_user_lose_the_messages_of_a_late_topic(scene, path):
    """Two of the three shards have only the many streams."""
    node = scene.start("--bandwidth", "16Mbit")
    many, other = streams_of(scene, scene.bob, 200, path), Stream(node, "/t/subscribe/busy", scene.alice)
    listening(node, "/t/subscribers/busy", 201)
    messages = publish_at_once(scene, [f"{number} {text(5000)}" for number in range(20)])
    assert [value(other) for _ in messages] == messages
    assert sum(count_delivered(subscriber, messages) for subscriber in many) <= len(many) * len(messages) // 3


def test_the_many_http2_streams_of_one_address_lose_the_messages_of_a_late_topic(scene):
    node = scene.start("--bandwidth", "16Mbit")
    link, other = Connection(node), Stream(node, "/t/subscribe/busy", scene.alice)
    link.send(preface() + b"".join(head(2 * n + 1, b"GET", b"/t/subscribe/busy") for n in range(100)))
    listening(node, "/t/subscribers/busy", 101)
    messages = publish_at_once(scene, [text(5000) + "~"] * 12)
    assert [value(other) for _ in messages] == messages
    delivered, skipped = 0, 0
    while delivered + skipped < 100 * len(messages):
        kind, payload = frame(link)
        if kind == DATA:
            delivered += payload.count(b"~")
            skipped += sum(map(int, re.findall(rb'"skipped":(\d+)', payload)))
    assert delivered + skipped == 100 * len(messages)
    assert skipped >= delivered


def test_the_many_streams_of_one_user_get_a_late_record_after_lagged(scene):
    node, content = scene.start("--bandwidth", "16Mbit", shards=1), text(12_000)
    scene.put("/t/key/busy", "first")
    many, other = streams_of(scene, scene.bob, 100), Stream(node, "/t/subscribe/busy", scene.alice)
    assert {value(subscriber) for subscriber in (*many, other)} == {"first"}
    scene.put("/t/key/busy", content)
    assert value(other) == content
    lagging = [subscriber for subscriber in many if value(subscriber) != content]
    assert len(lagging) >= 30
    assert {value(subscriber) for subscriber in lagging} == {content}


def test_the_many_streams_of_one_user_get_each_entry_of_a_late_log(scene):
    node, entries = scene.start("--bandwidth", "16Mbit", shards=1), [f"{number} {text(4000)}" for number in range(4)]
    assert scene.status("POST", "/t/append/busy", "first") == 201
    readers = [*streams_of(scene, scene.bob, 100), Stream(node, "/t/subscribe/busy", scene.alice)]
    assert {reader.event()["event"] for reader in readers} == {"following"}
    with closing(Connection(node)) as writer:
        writer.send(
            b"".join(encode_request("POST", "/t/append/busy", {"value": entry}, scene.alice) for entry in entries)
        )
        assert {writer.read().status for _ in entries} == {201}
    for reader in readers:
        assert [reader.event().get("value") for _ in entries] == entries
    samples = node.request("GET", "/metrics", None, scene.admin, ["Accept: text/plain"]).body
    assert int(re.search(rb'pool_refusals_total{pool="bandwidth"} (\d+)', samples)[1]) >= 30


def test_a_drain_reports_the_messages_that_were_withheld(scene):
    node = scene.start("--bandwidth", "4Mbit", shards=1)
    many, other = streams_of(scene, scene.bob, 60), Stream(node, "/t/subscribe/busy", scene.alice)
    listening(node, "/t/subscribers/busy", 61)
    messages = publish_at_once(scene, [text(20_000)])
    assert [value(other)] == messages
    node.process.terminate()
    assert sum(count_delivered(subscriber, messages) for subscriber in many) <= 30


def test_a_user_who_listens_alone_loses_nothing_and_causes_no_problem(scene):
    node = scene.start("--bandwidth", "8Mbit")
    many = streams_of(scene, scene.bob, 100)
    listening(node, "/t/subscribers/busy", 100)
    messages = publish_at_once(scene, [text(8000)] * 2)
    assert {count_delivered(subscriber, messages) for subscriber in many} == {2}
    assert is_pool_full(scene) is False


def test_a_user_loses_nothing_because_the_admin_watches(scene):
    node = scene.start("--bandwidth", "8Mbit")
    many = [*streams_of(scene, scene.bob, 100), Stream(node, "/t/subscribe/busy", scene.admin)]
    listening(node, "/t/subscribers/busy", 101)
    messages = publish_at_once(scene, [text(8000)] * 2)
    assert {count_delivered(subscriber, messages) for subscriber in many} == {2}


def is_pool_full_after_a_long_message_to_a_crowd(home, is_from_backend):
    """The message takes 1.5 s on the link, and must reach everybody."""
    with Scene(tempfile.mkdtemp(dir=home)) as scene:
        node = scene.start("--bandwidth", "8Mbit")
        crowd = [
            subscriber
            for number in range(15)
            for subscriber in streams_of(scene, make_token(f"user{number}", read=["t/*"]), 6)
        ]
        listening(node, "/t/subscribers/busy", len(crowd))
        messages = publish_at_once(scene, [text(16_000)], SHOP if is_from_backend else scene.alice)
        assert {count_delivered(subscriber, messages) for subscriber in crowd} == {1}
        return is_pool_full(scene)


def test_a_crowd_loses_nothing_and_its_late_topic_is_a_problem(home):
    assert is_pool_full_after_a_long_message_to_a_crowd(home, is_from_backend=True)


def test_a_late_topic_is_no_problem_if_a_user_floods_it(home):
    """A busy machine may stop a shard for a second. The node then rightly reports a problem, so the test tries again."""
    assert not all(is_pool_full_after_a_long_message_to_a_crowd(home, is_from_backend=False) for _ in range(3))


def test_a_stream_of_many_topics_does_not_lag_for_what_waits_for_the_link(scene):
    node, keys = scene.start("--bandwidth", "4Mbit", "--stream-buffer", "32KiB"), [f"k{number}" for number in range(20)]
    socket = Socket(node)
    assert socket("subscribe", table="t", keys=keys) == 200
    for key in keys:
        listening(node, f"/t/subscribers/{key}")
    with ThreadPoolExecutor(1) as pool:
        events = pool.submit(lambda: [socket.event()["event"] for _ in keys])
        for key in keys:
            publish(scene, key, text(60_000))
        assert set(events.result()) == {"Published"}


def test_a_publisher_waits_for_what_goes_to_subscribers_of_redis(scene):
    scene.start("--bandwidth", "4Mbit", shards=1)
    for command, channel in ("SUBSCRIBE", "t/busy"), ("PSUBSCRIBE", "t/*"):
        with closing(scene.redis()) as redis:
            redis(command, "__topic__:" + channel)
            before, message = metrics(scene)["bandwidth"]["sent_bytes"], text(20_000)
            for _ in range(8):
                publish(scene, "busy", message)
            assert metrics(scene)["bandwidth"]["sent_bytes"] - before >= 50_000
            assert {texts(redis.reply())[-1] for _ in range(8)} == {f'"{message}"'}


def test_an_ordinary_channel_slows_nobody_while_memory_lasts(scene):
    scene.start(*SLOWEST, shards=1)
    subscribers, publisher = [scene.redis("bob") for _ in range(20)], scene.redis()
    for redis in subscribers:
        redis("PSUBSCRIBE", "*")
    # Each pause would take ten seconds.
    assert [publisher("PUBLISH", "news", text(70_000)) for _ in range(40)] == [20] * 40
    assert metrics(scene)["bandwidth"]["sent_bytes"] <= 20 << 20


def test_a_reader_gets_more_messages_than_memory_holds(scene):
    scene.start("--bandwidth", "100Mbit", "--test-scarcity", "--max-value", "1MiB", shards=1)
    subscriber, publisher, message = scene.redis(), scene.redis(), text(100_000)
    subscriber("SUBSCRIBE", "news")
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(lambda: {texts(subscriber.reply())[-1] for _ in range(150)})
        assert {publisher("PUBLISH", "news", message) for _ in range(150)} == {1}
        assert received.result() == {message}


def test_a_half_closed_publisher_keeps_the_commands_that_wait(scene):
    scene.start("--bandwidth", "8Mbit", shards=1)
    subscriber, publisher = scene.redis(), scene.redis("alice")
    subscriber("SUBSCRIBE", "__topic__:t/busy")
    publisher.send_only(*[("PUBLISH", "__topic__:t/busy", text(1000))] * 90)
    publisher.socket.shutdown(socket.SHUT_WR)
    assert [publisher.reply() for _ in range(90)] == [1] * 90


def test_a_publisher_goes_on_as_soon_as_its_pause_ends(scene):
    """If only the time limit woke a message, those behind it would be refused."""
    node = scene.start("--bandwidth", "32Mbit", shards=1)
    publication = encode_request("POST", "/t/publish/busy", {"value": text(40_000)}, scene.alice)

    def all_are_accepted():
        with closing(scene.redis()) as redis, closing(Connection(node)) as publisher:
            redis("SUBSCRIBE", "__topic__:t/busy")
            publisher.send(publication * 6)
            return [publisher.read().status for _ in range(6)] == [202] * 6

    until(all_are_accepted, "some messages are always refused")


def test_a_topic_that_overflows_counts_the_messages_that_it_drops(scene):
    node = scene.start(*SLOWEST, "--test-scarcity", shards=1)
    scene.put("/t/key/first", 1)
    stream, writer = Stream(node, "/t/subscribe"), Connection(node)
    assert stream.next() == ("Updated", "first")

    def store(numbers):
        return encode_request("POST", "/t/store", {f"k{number}": 1 for number in numbers}, scene.alice)

    # The messages wait for the link behind the first records, until the others overflow the queue.
    writer.send(
        store(range(200))
        + encode_request("POST", "/t/publish/m", {"value": 1}, scene.alice) * 5
        + store(range(200, 2000))
    )
    assert [writer.read().status for _ in range(7)] == [200] + [202] * 5 + [200]
    count = 0
    while (event := stream.event())["event"] != "reset":
        count += 1 if event["event"] == "Published" else event.get("skipped", 0)
    assert count >= 5


def test_prometheus_sees_the_link(scene):
    lines = (
        scene.start(*SLOWEST)
        .request("GET", "/metrics", None, scene.admin, ["Accept: text/plain"])
        .body.decode()
        .splitlines()
    )
    samples = dict(line.split() for line in lines if line.startswith("needletail_bandwidth"))
    assert samples["needletail_bandwidth_limit_bytes"] == "125000"
    assert int(samples["needletail_bandwidth_sent_bytes_total"]) >= 1


@pytest.mark.all
def test_files_go_to_other_nodes_at_full_speed(scene):
    first, *others = scene.start_three(*SLOWEST)
    assert first.request("PUT", "/file/alice/film", bytes(30 << 20), scene.alice).status == 201

    def has_it(node):
        files = metrics(scene, node)["files"]
        return files["stored_bytes"] >= 30 << 20 and not files["missing"]

    until(lambda: all(map(has_it, others)), "the file does not arrive", pause=0.1)
    assert metrics(scene, first)["bandwidth"]["sent_bytes"] <= 1 << 20
