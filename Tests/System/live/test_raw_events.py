"""Raw and named events, CORS, messages that are not stored, and subscribers whose credentials expire."""

import json
from contextlib import suppress

from harness import until
from harness.http1 import Connection, Origin
from harness.subscribers import Socket, Stream, make_token
from live.scene import KEYS, listening, messages_cross_protocols, refusal, texts

# Raw and named events


def test_raw_data_is_the_value_and_cannot_forge_an_event(scene):
    node = scene.start()
    scene.put("/t/key/k", "<b>first</b>")
    streams = [Stream(node, f"{path}?raw=true") for path in ("/t/subscribe/k", "/t/subscribe/k", "/t/subscribe")]
    deep = json.loads("[" * 63 + "]" * 63)
    long = "a line\n" * 30_000
    cases = [
        ("a\r\n\r\nevent: bye\rid: 7\n", "a\n\nevent: bye\nid: 7\n"),
        (' é"\\', ' é"\\'),
        ("", ""),
        (7, "7"),
        ({"value": [1, "a\nb"]}, r'{"value":[1,"a\nb"]}'),
        (deep, "[" * 63 + "]" * 63),
        ("\r\r\n\n\r" * 20_000, "\n" * 80_000),
        (long, long),
    ]
    for value, data in [(None, "<b>first</b>"), *cases]:
        if value is not None:
            scene.put("/t/key/k", value)
        for stream in streams:
            while (message := stream.message())[0] == "lagged":
                pass
            assert message == (None, data)
    assert Stream(node, "/t/subscribe/k?raw=true").message() == (None, long)
    assert scene.status("DELETE", "/t/key/k") == 200
    assert [stream.message() for stream in streams] == [(None, "")] * 3


def test_many_raw_or_named_streams_of_a_long_record_share_its_memory(scene):
    node = scene.start("--client-memory", "64MB")
    long = "x" * 1_000_000
    scene.put("/t/key/k", long)

    def peak_mb():
        with open(f"/proc/{node.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) >> 10

    before = peak_mb()
    for query in ("event=news", "raw=true"):
        streams = [Stream(node, f"/t/subscribe/k?{query}") for _ in range(100)]
        assert long in streams[-1].message()[1]
        for stream in streams:
            stream.close()
    assert peak_mb() - before <= 40


def test_named_events_keep_their_names_after_a_reconnect(scene):
    node = scene.start()
    each, all_one = (
        Stream(node, "/subscribe?topic=t/*&event=*&raw=true"),
        Stream(node, "/t/subscribe?event=news&datastar=%7B%7D"),
    )
    listening(node, "/t/subscribers/k", 2)
    scene.put("/t/key/a%0Ab/c", "x")
    assert each.message() == ("t/a%0Ab/c", "x")
    name, data = all_one.message()
    assert (name, json.loads(data)["key"]) == ("news", "a\nb/c")

    def gets_an_id():
        """Events carry none until every shard has answered the subscription."""
        scene.put("/t/key/k", "y")
        assert each.message() == ("t/k", "y")
        return each.id

    until(gets_an_id, "no event has an id")
    each.close()
    scene.put("/t/key/missed", "z")
    again = Stream(node, "/subscribe?topic=t/*&event=*&raw=true", headers=[f"Last-Event-ID: {each.id}"])
    assert again.message() == ("t/missed", "z")
    for query in ["event=reset", "event=lagged", "event=bye", "event=", "event=a%0Ab", "event=" + "n" * 129, "raw=yes"]:
        Stream(node, f"/t/subscribe?{query}", status=400)
    Socket(node, path="/t/subscribe?raw=true", status=400)


def test_a_holder_reads_the_entries_of_a_log_raw(scene):
    node = scene.start()
    assert scene.status("POST", "/t/append/log", "<li>1</li>") == 201
    stream = Stream(node, "/t/subscribe/log?from=start&raw=true&event=*&hold=online/alice", scene.alice)
    assert [stream.message(), stream.message()[0]] == [("t/log", "<li>1</li>"), "following"]
    assert [scene.status("POST", "/t/append/log", {"value": 2}), scene.status("POST", "/t/publish/log", "typing")] == [
        201,
        202,
    ]
    assert [stream.message(), stream.message()] == [("t/log", '{"value":2}'), ("t/log", "typing")]
    assert scene.status("POST", "/t/append/log", "missed") == 201
    again = Stream(
        node, "/t/subscribe/log?raw=true&hold=t/log&linger=1ms", scene.alice, [f"Last-Event-ID: {stream.id}"]
    )
    assert again.message() == (None, "missed")
    again.close()
    assert [stream.message(), stream.message()] == [("t/log", "missed"), ("t/log", "")]


def test_each_named_origin_may_send_credentials_also_when_refused(scene):
    node = scene.start("--cors-origin", "https://a.example,http://b.example:8080")

    def allowed(answer):
        assert answer.headers["vary"] == "Origin"
        return answer.headers.get("access-control-allow-origin"), answer.headers.get("access-control-allow-credentials")

    scene.rules("own", read="owner")
    for origin, expected in [
        ("https://a.example", "true"),
        ("http://b.example:8080", "true"),
        ("https://c.example", None),
    ]:
        header = [f"Origin: {origin}"]
        answers = [node.request("PUT", f"/t/key/{key}", {"value": 1}, scene.alice, header) for key in KEYS]
        answers += [
            node.request(method, path, headers=more + header)
            for method, path, more in [
                ("GET", "/t/key/k1", []),
                ("OPTIONS", "/t/key/k", []),
                ("GET", "/t/key/%zz", []),
                ("PUT", "/t/key/k", ["Content-Length: 99999999999"]),
            ]
        ]
        answers += [Stream(node, path, scene.alice, header).reply for path in ("/t/subscribe", "/own/subscribe/k")]
        assert {allowed(answer) for answer in answers} == {(expected and origin, expected)}


def test_a_star_among_the_origins_lets_all_others_read_without_credentials(scene):
    node = scene.start("--cors-origin", "*,https://a.example")
    for origin, expected in [("https://a.example", ("https://a.example", "true")), ("https://c.example", ("*", None))]:
        headers = node.request("GET", "/health", headers=[f"Origin: {origin}"]).headers
        assert (headers["access-control-allow-origin"], headers.get("access-control-allow-credentials")) == expected


# Messages that are not stored


def fill(scene, count, value):
    assert (
        scene.node.request("POST", "/t/store", {f"k{number}": value for number in range(count)}, scene.alice).status
        == 200
    )


def stalled(node):
    """A client whose events stay in the node until the test reads them."""
    return Origin(node, "127.0.0.1", is_slow=True)


def test_messages_reach_a_subscriber_that_still_gets_its_records(scene):
    node = scene.start()
    fill(scene, 800, "x" * 1000)
    paths = "/t/subscribe", "/subscribe?topic=t/*&topic=t/z*&topic=t/z0"
    subscribers = [kind(stalled(node), path=path) for kind in (Stream, Socket) for path in paths]
    keys = [f"z{number}" for number in range(8)]
    assert {scene.status("POST", f"/t/publish/{key}", 1) for key in keys} == {202}
    for subscriber in subscribers:
        events = [subscriber.event() for _ in range(800 + len(keys))]
        assert sorted(event["key"] for event in events if event["event"] == "Published") == keys


def test_a_message_during_a_replay_arrives_and_moves_no_id(scene):
    node = scene.start("--stream-buffer", "64KiB", shards=1)
    scene.put("/t/key/first", 1)
    first = Stream(node, "/t/subscribe")
    first.event()
    first.close()
    fill(scene, 500, "x" * 1000)
    stream = Stream(stalled(node), "/t/subscribe", last_id=first.id)
    assert scene.status("POST", "/t/publish/z", 1) == 202
    events = [(stream.next()[0], stream.id) for _ in range(501)]
    assert [name for name, _ in events if name != "Updated"] == ["Published"]
    assert len({event_id for name, event_id in events if name == "Updated"}) == 500


def test_a_message_right_after_the_head_reaches_the_stream(scene):
    node = scene.start()
    publisher = Connection(node)
    for number in range(300):
        stream = Stream(node, f"/t/subscribe/k{number}")
        publisher.expect(202, "POST", f"/t/publish/k{number}", {"value": 1}, scene.alice)
        assert stream.next() == ("Published", f"k{number}")
        stream.close()


def test_lost_messages_are_counted_before_a_listing_begins_again(scene):
    node = scene.start("--stream-buffer", "64KiB", shards=1)
    fill(scene, 800, "x" * 1000)
    stream = Stream(stalled(node), "/t/subscribe")
    assert stream.next() == ("Updated", "k0")
    assert {scene.status("POST", "/t/publish/z", "x" * 30_000) for _ in range(30)} == {202}
    # This change finds the buffer full, and is counted too.
    scene.put("/t/key/k0", 1)
    count = 0
    while count < 31:
        event = stream.event()
        count += (
            1 if event["event"] == "Published" or event.get("value", {}).get("value") == 1 else event.get("skipped", 0)
        )
    assert count == 31


def test_a_message_reaches_every_protocol_from_every_protocol(scene):
    node = scene.start()
    messages_cross_protocols(scene, node, node)
    stream, redis = Stream(node, "/u/subscribe/k?raw=true"), scene.redis("alice")
    listening(node, "/u/subscribers/k")
    for channel in "u/k", "k", "__keyspace@0__:k":
        redis("PUBLISH", channel, "not for browsers")
    redis("PUBLISH", "__topic__:u/k", b"\xff\x00")
    assert stream.message() == (None, "/wA=")
    assert scene.status("POST", "/t/publish/k", "x" * 70_000) == 413
    assert [
        refusal(redis, "PUBLISH", *arguments)
        for arguments in [("__topic__:t", 1), ("__topic__:_accounts/a", 1), ("__topic__:t/k", "x" * 70_000)]
    ] == ["ERR"] * 3


def test_a_message_needs_the_rights_that_a_record_would(scene):
    node = scene.start()
    scene.rules("own", read="owner")
    scene.rules("rooms", read="granted", write="granted")
    scene.put("/own/key/hers", 1)
    guest = make_token("guest", read=["rooms/7"], write=["rooms/7"])
    assert [
        node.request("POST", "/own/publish/k", {"value": 1}).status,
        scene.status("POST", "/own/publish/hers", 1, scene.bob),
        scene.status("POST", "/rooms/publish/7", 1),
        scene.status("POST", "/rooms/publish/8", 1, guest),
        Socket(node)("publish", table="own", key="k", value=1),
        Socket(node, guest)("publish", table="rooms", key="8", value=1),
    ] == [401, 401, 403, 403, 401, 403]
    for command in [("PUBLISH", "__topic__:own/hers", 1), ("PUBLISH", "__topic__:rooms/7", 1)]:
        assert refusal(scene.redis("bob"), *command) == "NOPERM"
    bobs, guests, redis = (
        Stream(node, "/own/subscribe", scene.bob),
        Stream(node, "/rooms/subscribe/7", guest),
        scene.redis("bob"),
    )
    redis("PSUBSCRIBE", "*")
    redis("SUBSCRIBE", "__topic__:rooms/7")
    until(
        lambda: node.request("GET", "/rooms/subscribers/7", token=scene.admin).json == {"count": 1},
        "the guest does not listen",
    )
    assert scene.status("POST", "/rooms/publish/7", "secret", guest) == 202
    assert guests.event()["value"]["owner"] == "app:guest"
    assert scene.redis("alice")("PUBLISH", "__topic__:own/k", "secret") == 0
    assert scene.status("POST", "/own/publish/k", "his", scene.bob) == 202
    assert bobs.event()["value"]["value"] == "his"
    assert texts(redis.reply())[2:] == ["__topic__:own/k", '"his"']


def test_a_message_is_not_replayed(scene):
    node = scene.start()
    scene.put("/t/key/k", 1)
    stream, other = Stream(node, "/t/subscribe/k"), Stream(node, "/t/subscribe/k")
    stream.event(), other.event()
    stream.close()
    assert scene.status("POST", "/t/publish/k", "typing") == 202
    scene.put("/t/key/k", 2)
    event = Stream(node, "/t/subscribe/k", headers=[f"Last-Event-ID: {stream.id}"]).event()
    assert (event["event"], event["value"]["value"], other.next()) == ("Updated", 2, ("Published", "k"))


def test_a_slow_subscriber_is_told_how_many_messages_it_lost_and_still_gets_the_record(scene):
    node = scene.start()
    scene.put("/t/key/k", 0)
    streams, http = [Stream(node, "/t/subscribe/k"), Stream(node, "/t/subscribe")], Connection(node)
    for stream in streams:
        stream.event()
    count = 400
    for _ in range(count):
        http.expect(202, "POST", "/t/publish/k", {"value": "x" * 60_000}, scene.alice)
    for stream in streams:
        received = lost = 0
        while received + lost < count:
            event = stream.event()
            assert event["event"] in ("Published", "lagged")
            received, lost = received + (event["event"] == "Published"), lost + event.get("skipped", 0)
        assert (received + lost, lost > 0) == (count, True)
    scene.put("/t/key/k", 1)
    assert [stream.next() for stream in streams] == [("Updated", "k")] * 2


# Credentials that expire


def test_a_stream_that_outlives_its_token_shows_only_public_records(scene):
    node, short = (
        scene.start("--test-routes", "--heartbeat", "1h", "--test-limit", "idle-timeout=1h", shards=1),
        make_token("root", 600, needletail="admin"),
    )
    redis = scene.redis()
    redis("SET", "hidden", 1)
    assert node.request("GET", "/default/key/hidden").status != 200
    streams, idle = (
        [Stream(node, "/default/subscribe", short), Socket(node, short, "/default/subscribe")],
        Socket(node, short),
    )
    assert [stream.event()["key"] for stream in streams] == ["hidden"] * 2
    node.advance_clock(601)
    redis("SET", "hidden", 2)
    assert idle("subscribe") == 200
    scene.put("/default/key/public", 1)
    assert [stream.event()["key"] for stream in [*streams, idle]] == ["public"] * 3


def test_a_stream_ends_when_a_new_rule_denies_one_of_its_topics(scene):
    node = scene.start()
    carol = make_token("carol", read=["for-granted/other"])
    for rule, token in ("admin", scene.bob), ("granted", carol), ("owner", scene.bob):
        table = "for-" + rule
        for key in KEYS:
            scene.put(f"/{table}/key/{key}", 1)
        paths = [f"/subscribe?topic=open/k&topic={table}/{key}" for key in KEYS]
        streams = [Stream(node, path, token) for path in paths]
        sockets = [Socket(node, token, paths[0]), Socket(node, token)]
        assert sockets[1]("subscribe", table=table, key="k0") == 200
        allowed = Stream(node, paths[0], scene.alice if rule == "owner" else scene.admin)
        assert {subscriber.event()["event"] for subscriber in [*streams, *sockets, allowed]} == {"Updated"}
        scene.rules(table, read=rule)
        assert [stream.message() for stream in streams] == [None] * len(KEYS)
        assert [socket_.receive() for socket_ in sockets] == [1008, 1008]
        scene.put(f"/{table}/key/k0", 2)
        assert allowed.next() == ("Updated", "k0")


def test_a_new_rule_ends_a_listing_and_the_readers_of_a_log(scene):
    node = scene.start()
    fill(scene, 800, "x" * 1000)
    assert scene.status("POST", "/t/append/log", 1) == 201
    paths = "/t/subscribe", "/t/subscribe/log", "/t/log/log?offset=now&live=sse"
    streams = [Stream(stalled(node), path, scene.bob) for path in paths]
    assert all(stream.message() for stream in streams)
    scene.rules("t", read="admin")
    for stream in streams:
        # The node cuts off a client that takes long to read its last events.
        with suppress(ConnectionError):
            assert len(list(stream.events())) < 799


def test_a_redis_subscriber_ends_with_its_api_key(scene):
    node = scene.start("--test-routes", shards=1)
    # A key can't subscribe, but it can take over a connection that has.
    subscriber = scene.redis("bob")
    key = node.request("POST", "/apikeys", {"name": "a day", "expires_in_days": 1}, scene.alice).json["key"]
    for command, argument in ("HELLO", "3"), ("SUBSCRIBE", "__topic__:t/k"), ("AUTH", key):
        subscriber.socket.sendall(f"*2\r\n${len(command)}\r\n{command}\r\n${len(argument)}\r\n{argument}\r\n".encode())
    until(lambda: subscriber.line() == b"+OK", "the key is refused")
    assert scene.status("POST", "/t/publish/k", 77) == 202
    until(lambda: subscriber.line() == b"77", "no message comes")
    node.advance_clock(86_401)
    scene.log_in()
    assert scene.status("POST", "/t/publish/k", 2) == 202
    assert subscriber.socket.recv(100) == b""
