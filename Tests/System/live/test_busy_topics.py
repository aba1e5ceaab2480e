"""Busy topics: a flood loses no message in silence, ends at a record's last value, and leaves other topics alone."""

import itertools
import re
import selectors
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.subscribers import Socket, Stream, make_token
from live.scene import listening, refusal

#: With this, no subscriber lags, however long the machine keeps it from reading.
LARGE_BUFFER = ("--stream-buffer", "64MiB")
PAD = "x" * 200


def write(scene, method, path, values, token=None, node=None):
    """Sends the values 64 at a time, and returns those that the node has accepted."""
    http, accepted, values = Connection(node or scene.node), [], iter(values)
    while some := list(itertools.islice(values, 64)):
        http.send(b"".join(encode_request(method, path, {"value": value}, token or scene.alice) for value in some))
        for value in some:
            answer = http.read()
            if answer.status == 429 and "/publish/" in path:
                assert answer.headers["retry-after"] == "1"
            else:
                assert answer.status in (201, 202), answer
                accepted.append(value)
    return accepted


def subscribers(node, key):
    """Some that share their bytes, and some that have ids of their own."""
    path = f"/t/subscribe/{key}"
    all_ = [
        *(Stream(node, path) for _ in range(3)),
        *(Socket(node, path=path) for _ in range(3)),
        Stream(node, f"/t/subscribe?prefix={key}"),
        Stream(node, f"/t/subscribe?key={key}&key=other"),
    ]
    listening(node, f"/t/subscribers/{key}", len(all_))
    return all_


def begin(scene, all_, key):
    """A subscriber is live once it has received a record."""
    scene.put(f"/t/key/{key}", "first")
    for subscriber in all_:
        assert subscriber.event()["value"]["value"] == "first"


def every_accepted_message_arrives(scene, shards):
    node = scene.start(*LARGE_BUFFER, shards=shards)
    all_, quiet = subscribers(node, "busy"), Stream(node, "/t/subscribe/quiet")
    both = Stream(node, "/subscribe?topic=t/busy&topic=t/quiet&topic=t/*")
    begin(scene, [*all_, both], "busy")
    begin(scene, [quiet, both], "quiet")
    redis = scene.redis("alice")

    def by_redis():
        return [
            value
            for value in (f"r {number} {PAD}" for number in range(300))
            if refusal(redis, "PUBLISH", "__topic__:t/busy", value) != "TRYAGAIN"
        ]

    with ThreadPoolExecutor(6) as pool:
        floods = [
            pool.submit(write, scene, "POST", "/t/publish/busy", [f"{name} {number} {PAD}" for number in range(500)])
            for name in "abcd"
        ] + [pool.submit(by_redis)]
        few = [value for number in range(20) for value in write(scene, "POST", "/t/publish/quiet", [f"q {number}"])]
        accepted = [flood.result() for flood in floods]
    assert len(few) == 20
    for subscriber, due in [*((one, accepted) for one in all_), (quiet, [few]), (both, [*accepted, few])]:
        got = [subscriber.event()["value"]["value"] for _ in range(sum(map(len, due)))]
        for values in filter(None, due):
            assert [value for value in got if value[0] == values[0][0]] == values


def test_every_accepted_message_arrives_in_order_on_one_shard(scene):
    every_accepted_message_arrives(scene, 1)


def test_every_accepted_message_arrives_in_order_on_three_shards(scene):
    every_accepted_message_arrives(scene, 3)


def test_each_subscriber_of_a_flooded_record_ends_at_its_last_value_and_knows_what_it_missed(scene):
    node = scene.start(*LARGE_BUFFER, shards=1)
    all_ = subscribers(node, "busy")
    crowd = [Stream(node, "/t/subscribe/busy") for _ in range(100)]
    begin(scene, all_ + crowd, "busy")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: write(scene, "PUT", "/t/key/busy", [PAD] * 1000), range(4)))
    for subscriber in all_:
        version = 1
        while version < 4001:
            event = subscriber.event()
            version += event.get("skipped", 1)
            if event["event"] != "lagged":
                assert event["value"]["version"] == version


def many_flooded_topics(scene, path, keys_each):
    """If waiting events took all client memory, the node would close the writers' connections."""
    node, count = scene.start("--client-memory", "32MiB", shards=1), 1500
    streams = [Stream(node, path.format(topic), scene.admin) for topic in range(count)]
    writers = [scene.redis() for _ in range(100)]
    laps = [
        [
            b"".join(
                b"*3\r\n$3\r\nSET\r\n$7\r\n%04d:%02d\r\n$1\r\nx\r\n" % (topic, lap % keys_each)
                for topic in range(first, first + 100)
            )
            for first in range(0, count, 100)
        ]
        for lap in range(40)
    ]
    for lap in laps:
        for writer, commands in zip(writers, itertools.cycle(lap)):
            writer.socket.sendall(commands)
    for writer in writers:
        with writer.socket.makefile("rb") as replies:
            assert replies.read(5 * 4000) == b"+OK\r\n" * 4000
    for stream in streams:
        stream.close()


def test_the_events_of_many_flooded_keys_fit_into_client_memory(scene):
    many_flooded_topics(scene, "/default/subscribe/{:04}:00", 1)


@pytest.mark.soak
def test_the_events_of_many_flooded_prefixes_fit_into_client_memory(scene):
    many_flooded_topics(scene, "/default/subscribe?prefix={:04}:", 40)


def test_each_reader_of_a_flooded_log_gets_each_entry_once(scene):
    node = scene.start(shards=1)
    all_ = subscribers(node, "log")
    crowd = [Stream(node, "/t/subscribe/log") for _ in range(100)]
    listening(node, "/t/subscribers/log", len(all_ + crowd))
    values = write(scene, "POST", "/t/append/log", [f"{number} {PAD}" for number in range(1500)])
    for subscriber in all_:
        entries = (event for event in iter(subscriber.event, None) if event["event"] not in ("following", "lagged"))
        assert [event["value"] for event in itertools.islice(entries, len(values))] == values


def test_subscribers_share_a_batch_only_if_they_may_read_all_of_it(scene):
    node = scene.start(*LARGE_BUFFER, shards=1)
    scene.rules("t", read="owner")
    tokens = (scene.admin, scene.alice, scene.bob)
    streams = [Stream(node, "/t/subscribe", token) for token in tokens * 2]
    for name, token in ("alice", scene.alice), ("bob", scene.bob):
        scene.put(f"/t/key/{name}", 0, token)
    expected = [("alice", "bob"), ("alice",), ("bob",)] * 2
    for stream, names in zip(streams, expected):
        assert {stream.next()[1] for _ in names} == set(names)
    for name, token in ("alice", scene.alice), ("bob", scene.bob), ("alice", scene.alice):
        write(scene, "POST", f"/t/publish/{name}", range(64), token)
    for stream, names in zip(streams, expected):
        due = [name for name in ("alice", "bob", "alice") if name in names for _ in range(64)]
        assert [stream.next()[1] for _ in due] == due


def one_publisher_floods(scene, flooder, others):
    """The subscriber's topic is the whole table. The clock jumps, so a message that waits at all is refused."""
    node = scene.node
    stream, flooded, refused, quiet = Stream(node, "/t/subscribe", scene.admin), [], [], []
    links = [(token, key, Connection(node)) for token in others for key in ("busy", "quiet")]
    statuses = set()
    begin(scene, [stream], "first")

    def flood_until_refused(name):
        for lap in range(20):
            values = [f"{name} {lap} {number} {PAD * 25}" for number in range(64)]
            accepted = write(scene, "POST", "/t/publish/busy", values, flooder)
            flooded.extend(accepted)
            refused.extend(set(values) - set(accepted))
            if refused and len(quiet) > 20:
                return

    with ThreadPoolExecutor(7) as pool:
        received = pool.submit(lambda: list(iter(lambda: stream.event()["value"]["value"], "last")))
        floods = [pool.submit(flood_until_refused, name) for name in "abcdef"]
        while not all(flood.done() for flood in floods):
            for token, key, http in links:
                quiet.append(f"q {len(quiet)}")
                http.send(encode_request("POST", f"/t/publish/{key}", {"value": quiet[-1]}, token))
            node.request("GET", "/health")
            if flooded and node.ahead_s < 8:
                node.advance_clock(1)
            statuses.update(http.read().status for _, _, http in links)
        for flood in floods:
            flood.result()
        scene.put("/t/key/busy", "last")
        assert statuses == {202}
        assert sorted(received.result()) == sorted(flooded + quiet)
    assert len(refused) > 0
    assert "pool_full" not in str(node.request("GET", "/admin/problems", None, scene.admin).json)


def test_a_user_who_floods_is_refused_alone_and_a_refused_message_is_not_sent(scene):
    scene.start(*LARGE_BUFFER, "--test-routes", shards=1)
    one_publisher_floods(scene, scene.alice, [scene.bob, make_token("app", needletail="backend")])


def test_a_backend_that_floods_is_refused_alone_and_that_is_no_problem(scene):
    scene.start(*LARGE_BUFFER, "--test-routes", shards=1)
    one_publisher_floods(scene, make_token("app", needletail="backend"), [scene.bob])


def test_subscribers_that_do_not_read_slow_no_publisher_and_leave_memory_to_a_quiet_topic(scene):
    node, keys = scene.start("--client-memory", "32MiB", shards=1), [f"k{number}" for number in range(100)]
    deaf, quiet = [Stream(node, f"/t/subscribe/{key}") for key in keys], Stream(node, "/t/subscribe/quiet")
    begin(scene, [quiet], "quiet")
    redis = scene.redis()
    # Full buffers would take more than all client memory.
    for key in keys:
        assert redis.pipeline(*[("PUBLISH", f"__topic__:t/{key}", PAD * 85)] * 28) == [0] * 28
        assert write(scene, "POST", "/t/publish/quiet", range(8)) == list(range(8))
        assert [quiet.event().get("value", {}).get("value") for _ in range(8)] == list(range(8))
    for stream in deaf:
        stream.close()


def test_publishers_that_wait_leave_client_memory_to_others(scene):
    node = scene.start("--client-memory", "32MiB", "--stream-buffer", "4MiB", shards=1)
    stopped = Stream(node, "/t/subscribe/busy")
    begin(scene, [stopped], "busy")
    # Together they send more than the client memory. The PUT keeps them from piling up as unread input instead.
    publishers, message = (
        [Connection(node) for _ in range(32)],
        encode_request("POST", "/t/publish/busy", {"value": PAD * 320}, scene.alice),
    )
    for _ in range(24):
        for publisher in publishers:
            publisher.send(message)
        scene.put("/t/key/other", PAD * 500)
    assert {publisher.read().status for publisher in publishers for _ in range(24)} - {429} == {202}


def test_a_subscriber_that_stops_reading_falls_a_mebibyte_behind_and_then_lags_alone(scene):
    node = scene.start(shards=1)
    all_, stopped = subscribers(node, "busy"), Stream(node, "/t/subscribe/busy")
    begin(scene, [*all_, stopped], "busy")
    count = 0
    for _ in range(30):
        values = [f"{count + number} {PAD * 15}" for number in range(24)]
        assert write(scene, "POST", "/t/publish/busy", values) == values
        count += len(values)
        for subscriber in all_:
            assert [subscriber.event()["value"]["value"] for _ in values] == values
    number, gaps = 0, []
    while number < count:
        event = stopped.event()
        if event["event"] == "lagged":
            gaps.append(number)
        else:
            assert event["value"]["value"].split()[0] == str(number)
        number += event.get("skipped", 1)
        if number == 200:
            write(scene, "POST", "/t/publish/busy", ["after the gap"])
    assert (number, gaps[0] * 3200 > 1 << 20) == (count, True)
    assert stopped.event()["value"]["value"] == "after the gap"


def test_a_stream_of_several_busy_topics_gets_more_messages_at_once_than_its_buffer_holds(scene):
    node, keys = scene.start(), [f"k{number}" for number in range(12)]
    stream = Stream(node, "/t/subscribe?" + "&".join(f"key={key}" for key in keys))
    for key in keys:
        begin(scene, [stream], key)
    http, due = Connection(node), keys * 8
    http.send(b"".join(encode_request("POST", f"/t/publish/{key}", {"value": PAD * 30}, scene.alice) for key in due))
    due = [("Published", key) for key in due if http.read().status == 202]
    for _ in range(len(due)):
        due.remove(stream.next())


def test_an_owner_learns_of_a_deletion_although_somebody_else_has_taken_the_key(scene):
    node = scene.start(*LARGE_BUFFER, "--test-routes", shards=1)
    scene.rules("t", read="owner")
    stream, crowd = (
        Stream(node, "/t/subscribe", scene.alice),
        [Stream(node, "/t/subscribe", scene.admin) for _ in range(400)],
    )
    begin(scene, [stream, *crowd], "k")
    # Each of these messages takes several turns, and the changes grow old behind them.
    requests = [
        *[encode_request("POST", "/t/publish/other", {"value": PAD * 21}, scene.admin)] * 14,
        encode_request("DELETE", "/t/key/k", None, scene.alice),
        *[encode_request("PUT", "/t/key/k", {"value": PAD * 5}, scene.bob)] * 64,
    ]
    http = Connection(node)
    http.send(b"".join(requests))
    assert [http.read().status for _ in requests] == [202] * 14 + [200] + [201] * 64
    node.advance_clock(1)
    scene.put("/t/key/marker", 1)
    assert stream.next() == ("Deleted", "k")


def test_a_drain_sends_the_accepted_messages_before_bye(scene):
    node = scene.start(*LARGE_BUFFER, shards=1)
    both = Stream(node, "/t/subscribe/busy"), Socket(node, path="/t/subscribe/busy")
    begin(scene, both, "busy")
    accepted = write(scene, "POST", "/t/publish/busy", [f"{number} {PAD * 20}" for number in range(64)])
    node.process.terminate()
    for subscriber in both:
        events = itertools.takewhile(lambda event: event["event"] != "bye", iter(subscriber.event, None))
        assert [event["value"]["value"] for event in events] == accepted


@pytest.mark.all
def test_a_message_that_another_node_drops_makes_only_its_topic_lag(scene):
    sender, receiver, _ = scene.start_three()
    busy, quiet = Stream(receiver, "/t/subscribe/busy"), Stream(receiver, "/t/subscribe/quiet")
    begin(scene, [busy], "busy")
    begin(scene, [quiet], "quiet")
    count = len(write(scene, "POST", "/t/publish/busy", [PAD * 300] * 300, node=sender))
    assert scene.status("POST", "/t/publish/quiet", 1, node=sender) == 202
    assert quiet.next() == ("Published", "quiet")
    skipped = 0
    while count > 0:
        event = busy.event()
        count -= event.get("skipped", 1)
        skipped += event.get("skipped", 0)
    assert (count, skipped > 0) == (0, True)
    scene.is_quiet(Stream(receiver, "/t/subscribe/marker"), "t")


class Crowd(threading.Thread):
    """Subscribers that only count their messages and those that `lagged` reports, and note the record's last value."""

    def __init__(self, node, count):
        super().__init__(daemon=True)
        self.streams = [Stream(node, "/t/subscribe/busy") for _ in range(count)]
        self.counts, self.tails, self.is_over = [0] * count, [b""] * count, False

    def run(self):
        with selectors.DefaultSelector() as selector:
            for number, stream in enumerate(self.streams):
                selector.register(stream.socket, selectors.EVENT_READ, number)
            while not self.is_over:
                for ready, _ in selector.select(0.1):
                    piece = ready.fileobj.recv(1 << 18)
                    self.counts[ready.data] += piece.count(b"~")
                    tail = self.tails[ready.data]
                    notices = re.finditer(rb'"skipped":(\d+)}', tail + piece)
                    self.counts[ready.data] += sum(int(notice[1]) for notice in notices if notice.end() > len(tail))
                    self.tails[ready.data] = (self.tails[ready.data] + piece[-200:])[-200:]


@pytest.mark.soak
@pytest.mark.parametrize("count", [16, 1000, 10_000])
def test_a_flood_reaches_all_subscribers(scene, count, pytestconfig):
    """The node has its usual buffers. --seconds says how long each of the two floods lasts."""
    seconds = pytestconfig.getoption("seconds") or 30
    node = scene.start("--max-connections", "11000", shards=1)
    crowd, quiet, stopped = Crowd(node, count), Stream(node, "/t/subscribe/quiet"), Stream(node, "/t/subscribe/busy")
    listening(node, "/t/subscribers/busy", count + 1)
    crowd.start()
    try:
        for method, path, value in ("POST", "/t/publish/busy", "~" + PAD), ("PUT", "/t/key/busy", PAD):
            end, delays = time.monotonic() + seconds, []
            with ThreadPoolExecutor(2) as pool:
                floods = [
                    pool.submit(
                        write,
                        scene,
                        method,
                        path,
                        itertools.takewhile(lambda _: time.monotonic() < end, itertools.repeat(value)),
                    )
                    for _ in range(2)
                ]
                while (began := time.monotonic()) < end:
                    assert scene.status("POST", "/t/publish/quiet", began) == 202
                    assert quiet.event()["value"]["value"] == began
                    delays.append(time.monotonic() - began)
                    time.sleep(0.02)
                accepted = sum(len(one.result()) for one in floods)
            print(f"{count} listeners, {method}: {accepted} accepted; quiet topic at most {max(delays) * 1000:.0f} ms")
            if method == "POST":
                try:
                    until(lambda: min(crowd.counts) >= accepted, "messages are missing")
                except AssertionError:
                    assert min(crowd.counts) == accepted
        scene.put("/t/key/busy", "the last")
        until(lambda: all(b"the last" in tail for tail in crowd.tails), "a listener lacks the last value")
    finally:
        crowd.is_over = True
        crowd.join()
        for stream in [*crowd.streams, stopped]:
            stream.close()
