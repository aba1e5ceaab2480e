"""Pusher's WebSocket protocol, with a raw client."""

import json
import os
import random
import re
import select
import ssl
import subprocess
import threading
import time
from contextlib import ExitStack

import pytest

from harness import MEASURING, SEED, TIMEOUT_S, until
from harness.channels import APP, KEY, PATH, SUCCEEDED, Client, call, message, signin, subscription, trigger
from harness.http1 import Origin
from harness.limits import limited
from harness.machine import engine
from harness.members import ADMIN, LONG_TIMEOUT_S, Member
from harness.node import Node, binary
from harness.receiver import Receiver
from harness.resp import Redis, Refusal
from harness.spread import Spread
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token
from harness.websocket import frame

ENVIRONMENT = {**APP, "ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
ROOM = "presence-room"
ADDED, REMOVED = "pusher_internal:member_added", "pusher_internal:member_removed"


class Scene(ExitStack):
    def __init__(self, home):
        super().__init__()
        self.home = home

    def start(self, *flags, env=ENVIRONMENT, name="data", **more):
        self.node = self.enter_context(
            Node(binary(), f"{self.home}/{name}", *flags, env=env, shards=2, **more)
        ).wait_ready()
        self.admin = self.node.request("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
        return self.node

    def metric(self, name):
        text = self.node.request("GET", "/metrics", token=self.admin, headers=["Accept: text/plain"]).body.decode()
        return sum(map(int, re.findall(rf"^needletail_{name}\b\S* (\d+)", text, re.M)))

    def cluster(self, count, replicas):
        return self.enter_context(
            Spread(binary(), self.home, count, "--pusher-client-events", "--ttl", "4000", replicas=replicas, env=APP)
        )


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def users(node, channel=ROOM):
    answer = call(node, f"channels/{channel}/users")
    return answer.status == 200 and sorted(user["id"] for user in answer.json["users"])


def publish(node, token, key, value):
    return node.request("POST", f"/pusher/publish/{key}", {"value": value}, token).status


# Channels


def test_events_reach_every_kind_of_channel_but_not_the_socket_that_is_left_out(scene):
    node = scene.start()
    channels = ["news", "private-orders", "private-encrypted-mail", "a-b_c=d@e,f.g;h", "x" * 164]
    clients = [Client(node) for _ in range(4)]
    for channel in channels:
        for client in clients:
            client.join(channel)
        trigger(node, channel, "first", '{"a":"é\\n"}', socket_id=clients[0].id)
        trigger(node, channel, "second", "text")
        for client in clients[1:]:
            assert client.next() == ("first", channel, '{"a":"é\\n"}')
        assert [client.next() for client in clients] == [("second", channel, "text")] * 4
    clients[0].send_event("pusher:unsubscribe", {"channel": "news"})
    assert clients[0].drain_events() == []
    trigger(node, "news")
    trigger(node, "private-orders")
    assert clients[1].next()[1] == "news"
    assert clients[0].next()[1] == "private-orders"
    for client in clients[1:]:
        client.close()
    node.process.terminate()
    assert clients[0].next() == 4100
    node.drain()


def test_a_crowd_gets_the_last_event_of_each_of_its_cache_channels(scene):
    node = scene.start()
    names = [f"cache-{number}" for number in range(10)]
    for name in names:
        trigger(node, name, "last", name)
    clients = [Client(node) for _ in range(20)]
    for client in clients:
        client.send(b"".join(message("pusher:subscribe", {"channel": name}) for name in names))
    for client in clients[::2]:
        client.close()
    expected = [(SUCCEEDED, name, {}) for name in names] + [("last", name, name) for name in names]
    for client in clients[1::2]:
        assert sorted(client.next() for _ in expected) == sorted(expected)
        assert client.drain_events() == []


def test_a_member_with_two_tabs_is_one_member_and_leaves_with_the_last(scene):
    node = scene.start()
    alice = Client(node).join(ROOM, "alice", {"name": "Alice"})
    first = Client(node).join(ROOM, 7, {"name": "Bob"})
    assert alice.next() == (ADDED, ROOM, {"user_id": "7", "user_info": {"name": "Bob"}})
    second = Client(node).join(ROOM, "7", {"name": "Bob"})
    for client in alice, first, second:
        assert client.members[ROOM] == {"alice": {"name": "Alice"}, "7": {"name": "Bob"}}
    first.close()
    Client(node).join(ROOM, "a/b {c}").close()
    assert [alice.next()[0], alice.next()] == [ADDED, (REMOVED, ROOM, {"user_id": "a/b {c}"})]
    assert users(node) == ["7", "alice"]
    second.send_event("pusher:unsubscribe", {"channel": ROOM})
    assert alice.next() == (REMOVED, ROOM, {"user_id": "7"})
    assert users(node) == ["alice"]
    node.kill()
    node = scene.start()
    until(lambda: users(node) == [], "a member outlives a crash")


def test_a_client_that_joins_and_leaves_without_waiting_ends_as_it_asked(scene):
    node = scene.start()
    watcher, client = Client(node).join(ROOM, "watcher"), Client(node)
    join, leave = (
        message("pusher:subscribe", subscription(client.id, ROOM, "bob")),
        message("pusher:unsubscribe", {"channel": ROOM}),
    )
    for pause in range(30):
        client.send(join)
        time.sleep(pause / 10_000)
        client.send(leave)
    client.drain_events()
    until(lambda: users(node) == ["watcher"], "the member stays")
    client.join(ROOM, "bob", "back")
    while watcher.members[ROOM].get("bob") != "back":
        watcher.next()
    assert sorted(client.members[ROOM]) == ["bob", "watcher"]


def test_client_events_reach_the_others_ten_times_a_second(scene):
    node = scene.start("--pusher-client-events")
    sender, subscriber = (Client(node).join("private-a").join(ROOM, name) for name in ("alice", "bob"))
    assert sender.next()[0] == ADDED
    sender.send_event("client-typing", {"is": True}, channel=ROOM)
    assert (subscriber.next(), subscriber.last["user_id"]) == (("client-typing", ROOM, '{"is": true}'), "alice")
    subscriber.send_event("client-text", "plain", channel="private-a")
    assert (sender.next(), "user_id" in sender.last) == (("client-text", "private-a", "plain"), False)
    began = time.monotonic()
    sender.send(b"".join(message("client-count", number, channel="private-a") for number in range(100)))
    refused = sender.drain_events()
    assert {(event, data["code"]) for event, _, data in refused} == {("pusher:error", 4301)}
    counts = [int(subscriber.next()[2]) for _ in range(100 - len(refused))]
    assert counts == sorted(counts)
    assert 9 <= len(counts) <= 11 + 10 * (time.monotonic() - began)


def test_a_cache_channel_begins_with_its_last_event(scene):
    node = scene.start("--pusher-client-events")
    for channel, user in ("cache-a", None), ("private-cache-a", None), ("presence-cache-a", "alice"):
        early = Client(node).join(channel, user)
        assert early.next()[:2] == ("pusher:cache_miss", channel)
        for data in "old", "new":
            trigger(node, channel, data=data)
            assert early.next() == ("news", channel, data)
        assert Client(node).join(channel, user).next() == ("news", channel, "new")


def test_a_user_gets_messages_and_is_terminated(scene):
    node = scene.start()
    tabs, bob = [Client(node).sign_in("alice", user_info={"a": 1}) for _ in range(3)], Client(node).sign_in("bob")
    assert bob.refusal({"channel": "#server-to-user-alice"}) == 401
    assert Client(node).refusal(subscription("1.1", "#server-to-user-alice")) == 401
    bob.send_event("pusher:signin", signin(bob.id, "alice"))
    assert bob.error()[0] == 4009
    tabs[0].join("#server-to-user-alice")
    trigger(node, "#server-to-user-alice")
    assert tabs[0].next() == ("news", "#server-to-user-alice", "")
    assert tabs[1].join(ROOM).members[ROOM] == {"alice": {"a": 1}}
    assert call(node, "users/alice/terminate_connections", {}).status == 200
    assert [(tab.error()[0], tab.next()) for tab in tabs] == [(4009, 4009)] * 3
    assert bob.drain_events() == []
    until(lambda: users(node) == [], "a terminated member stays")


def test_a_restore_into_a_running_node_leaves_its_webhook_url(scene):
    receiver = scene.enter_context(Receiver())
    old, new = (
        scene.start(env=ENVIRONMENT | {"PUSHER_WEBHOOK_URL": f"{receiver.url}/{name}"}, name=name)
        for name in ("old", "new")
    )
    stayer = Client(old).join("before")
    receiver.wait("/old", 1)
    for arguments in (
        ["backup", f"http://127.0.0.1:{old.port}", "backup"],
        ["restore", "backup", f"http://127.0.0.1:{new.port}"],
    ):
        subprocess.run([binary(), *arguments], cwd=scene.home, env=ENVIRONMENT, check=True, capture_output=True)
    client = Client(new).join("after")
    paths = until(lambda: {post.path for post in receiver.posts[:] if b'"after"' in post.body}, "no webhook comes")
    assert (paths, stayer.drain_events(), client.drain_events()) == ({"/new"}, [], [])


# Refusals and limits


def test_what_pusher_refuses_is_refused(scene):
    node = scene.start("--pusher-client-events")
    for path, code in ("/app/other?protocol=7", 4001), (f"/app/{KEY}?protocol=4", 4007):
        socket = Socket(node, path=path)
        assert (socket.receive()["data"]["code"], socket.receive()) == (code, code)
    assert [node.request("GET", path).status for path in (PATH, "/app/other")] == [426, 404]
    client, other = Client(node), Client(node).join("news").join("private-a").join("private-encrypted-a")
    good = subscription(client.id, ROOM, "alice")
    for data in [
        {"channel": "private-a"},
        {"channel": "private-encrypted-a", "auth": KEY + ":" + "0" * 64},
        subscription(other.id, "private-a"),
        subscription(other.id, ROOM, "alice"),
        subscription(client.id, "private-b") | {"channel": "private-a"},
        good | {"channel_data": '{"user_id":"admin"}'},
        good | {"auth": "other" + good["auth"][len(KEY) :]},
    ]:
        assert (data, client.refusal(data)) == (data, 401)
    for name in "a/b", "a*", "*", "", "x" * 165, "a b", "#a", "member/{presence-room}/", "../default/a", "é":
        assert (name, client.refusal(subscription(client.id, name))) == (name, 400)
    for user, info, status in (None, None, 400), ("", None, 400), ("u" * 129, None, 400), ("a", "i" * 1025, 413):
        assert client.refusal(subscription(client.id, ROOM, user, info)) == status
    for data in signin(other.id, "alice"), signin(client.id, ""), {}:
        client.send_event("pusher:signin", data)
        assert client.error()[0] == 4009
    client.join("news").join("private-encrypted-a")
    for channel in "news", "private-encrypted-a", "private-a", None:
        client.send_event("client-a", 1, channel=channel)
        assert client.error()[1][:21] == "Client event rejected"
    client.join("private-a")
    for name, data in ("client-a", "x" * 10_241), ("client-" + "a" * 194, 1), ("news", 1), (SUCCEEDED, 1):
        client.send_event(name, data, channel="private-a")
        client.error()
    client.send(frame(b"{"))
    client.error()
    client.send_event("client-longest", "\0" * 10_240, channel="private-a")
    assert other.next() == ("client-longest", "private-a", "\0" * 10_240)
    client.send_event("client-a", "x" * 70_000, channel="private-a")
    assert client.next() == 1009
    client = Client(scene.start(name="without")).join("private-a")
    client.send_event("client-a", 1, channel="private-a")
    assert "--pusher-client-events" in client.error()[1]


def test_a_connection_has_100_channels_and_a_channel_100_members(scene):
    node = scene.start()
    client = Client(node)
    client.send(
        b"".join(message("pusher:subscribe", subscription(client.id, f"presence-{n}", "a")) for n in range(100))
    )
    assert {client.next()[0] for _ in range(100)} == {SUCCEEDED}
    assert client.refusal({"channel": "one-more"}) == 403
    client.send_event("pusher:unsubscribe", {"channel": "presence-0"})
    client.join("one-more")
    statuses = set()
    while 429 not in statuses:
        statuses.add(client.refusal({"channel": "more"}))
    members = [Client(node).join(ROOM, number) for number in range(100)]
    late = Client(node)
    assert late.refusal(subscription(late.id, ROOM, 100)) == 403
    assert len(late.join(ROOM, 99).members[ROOM]) == len(members)


def test_subscriptions_count_as_client_memory_and_write_nothing(scene):
    node = scene.start("--client-memory", "4MiB", "--max-value", "64KiB")
    first, greedy, written = Client(node).join("news"), [], scene.metric("journal_written_bytes_total")
    while len(greedy) < 200:
        greedy.append(client := Client(node))
        client.send(b"".join(message("pusher:subscribe", {"channel": f"{len(greedy)}-{n:0150}"}) for n in range(100)))
        if any(client.next() == 4100 for _ in range(100)):
            break
    else:
        raise AssertionError("4 MiB hold 20,000 subscriptions")
    assert scene.metric("journal_written_bytes_total") == written
    trigger(node, "news")
    assert first.next()[0] == "news"
    for client in [first, *greedy]:
        client.close()
    node.drain()


def test_strangers_who_do_not_read_a_long_cached_event_delay_nobody(scene):
    node = scene.start("--client-memory", "16MiB")
    honest, data = Client(node).join("news"), "x" * 102_400
    caches = [f"cache-{number}" for number in range(10)]
    for channel in caches:
        trigger(node, channel, "long", data)
    for _ in range(60):
        stranger = Client(Origin(node, "127.1.0.1"))
        scene.callback(stranger.close)
        stranger.send(b"".join(message("pusher:subscribe", {"channel": channel}) for channel in caches))
        trigger(node, "news", "long", data)
        assert honest.next() == ("long", "news", data)


def test_a_slow_client_is_told_to_reconnect_and_misses_nothing_before(scene):
    node = scene.start("--stream-buffer", "64KiB")
    slow, quick, count = Client(node).join("news"), Client(node).join("news"), 0
    while node.request("GET", "/pusher/subscribers/news", token=scene.admin).json["count"] == 2:
        trigger(node, "news", str(count), "x" * 10_000)
        assert quick.next()[0] == str(count)
        count += 1
    received = [event[0] for event in iter(slow.next, 4100)]
    assert received == [str(number) for number in range(len(received))]
    assert 0 < len(received) < count


def test_the_many_clients_of_one_address_are_closed_when_they_make_a_channel_late(scene):
    node = scene.start("--bandwidth", "4Mbit")
    many, other = [Client(node).join("news") for _ in range(100)], Client(Origin(node, "127.0.0.2")).join("news")
    trigger(node, "news", data="x" * 10_000)
    assert other.next()[0] == "news"
    assert {said if said == 4100 else said[0] for said in (client.next() for client in many)} == {"news", 4100}


@pytest.mark.gate
@pytest.mark.measure
def test_signed_members_in_rooms_of_100_join_and_stay(scene):
    """Measured: 8,000 over TLS, with the production guide's settings for 512 MiB. The control group needs root."""
    if MEASURING:
        subprocess.run([binary(), "cert"], cwd=scene.home, check=True, capture_output=True)
        count, tls = 8000, ssl.create_default_context(cafile=f"{scene.home}/tls/ca.pem")
        node = scene.start(
            "--max-memory",
            "300MiB",
            "--client-memory",
            "106MiB",
            "--quota-bytes",
            "16MiB",
            "--rate",
            "100/s,200",
            "--table-read",
            "granted",
            "--table-write",
            "granted",
            "--tls-cert",
            f"{scene.home}/tls/cert.pem",
            "--tls-key",
            f"{scene.home}/tls/key.pem",
            launcher=scene.enter_context(limited("members", 2))[0] if os.geteuid() == 0 else (),
        )
    else:
        count, tls, node = 200, None, scene.start("--client-memory", "2MiB", "--max-value", "64KiB")
    members = []

    def beat(number):
        """These clients answer no ping, so they must show that they live."""
        if number % 200 == 0:
            for one in members:
                one.send_event("pusher:pong")

    for number in range(count):
        origin = Origin(node, f"127.1.{number // 250}.{number % 250 + 1}", tls)
        members.append(Client(origin).join(f"presence-{number // 100}", f"user{number}", {"name": f"User {number}"}))
        beat(number)
    for number, member in enumerate(members):
        room, first = member.members[f"presence-{number // 100}"], number - number % 100
        while len(room) < 100:
            assert member.next()[0] == ADDED
        assert room == {f"user{n}": {"name": f"User {n}"} for n in range(first, first + 100)}
        room.clear()
        beat(number)
    assert (
        scene.metric("subscribers"),
        node.request("GET", "/admin/problems", token=scene.admin).json["problems"],
    ) == (
        count,
        [],
    )


def test_a_signed_user_has_one_share_on_all_sockets_and_leaves_that_of_the_address(scene):
    node = scene.start("--client-memory", "2MiB", "--max-value", "64KiB")
    kept = []

    def fill(connect):
        """How many sockets get 50 channels."""
        for count in range(100):
            kept.append(client := connect(count))
            client.send(b"".join(message("pusher:subscribe", {"channel": f"{n:0150}"}) for n in range(50)))
            if any(client.next() == 4100 for _ in range(50)):
                return count
        raise AssertionError("the share has no end")

    # A socket takes about 50 KB, and one user gets a quarter of the memory.
    count = fill(lambda number: Client(Origin(node, f"127.1.0.{number + 1}")).join(f"presence-{number}", "mallory"))
    assert 5 <= count <= 14
    fill(lambda _: Client(node))
    assert fill(lambda _: Client(node).join("private-a")) > 0


def test_a_flood_of_public_channels_does_not_delay_the_webhook_of_a_member(scene):
    receiver, permits = scene.enter_context(Receiver()), threading.Semaphore(0)
    receiver.replies["/w"] = lambda _: (permits.acquire(timeout=TIMEOUT_S), (204, {}))[1]
    node = scene.start(env=ENVIRONMENT | {"PUSHER_WEBHOOK_URL": receiver.url + "/w"})
    strangers = [Client(node) for _ in range(4)]
    for client in strangers:
        client.send(b"".join(message("pusher:subscribe", {"channel": f"{client.id}-{n}"}) for n in range(100)))
    until(lambda: scene.metric("hooks_pending") == 400, "the channels are not occupied")
    member = Client(node).join(ROOM, "alice")
    until(lambda: scene.metric("hooks_pending") == 402, "the member is not noted")
    permits.release(50)
    until(
        lambda: sum(ROOM.encode() in post.body for post in receiver.at("/w")) >= 2, "the member waits behind the flood"
    )
    permits.release(1000)
    until(lambda: len({str(post.json["events"]) for post in receiver.at("/w")}) == 402, "a webhook is lost", pause=0.05)
    member.close()


def test_a_client_that_does_not_read_is_not_read_from_and_later_gets_every_answer(scene):
    node = scene.start()
    slow = Origin(node, "127.0.0.2", is_slow=True)
    pings = [
        (Client, message("pusher:ping"), {"event": "pusher:pong", "data": "{}"}),
        (Socket, frame(b'{"id":1,"op":"ping"}'), {"id": 1, "status": 200}),
    ]
    for connect, ping, pong in pings:
        client, sent = connect(slow), 0
        while select.select([], [client.socket], [], 0.5)[1]:
            client.send(ping * 100)
            sent += 100
            assert sent < 2_000_000
        used = scene.metric("client_memory_used_bytes")
        assert used < 1200 << 10
        for _ in range(sent):
            assert client.receive() == pong


def test_a_client_that_is_half_a_mebibyte_behind_still_learns_of_a_new_member(scene):
    node = scene.start()
    client = Client(Origin(node, "127.0.0.2", is_slow=True)).join(ROOM, "alice")
    witness = Client(node).join(ROOM, "alice")
    for _ in range(60):
        trigger(node, ROOM, data="x" * 9000)
        witness.next()
    bob = Client(node).join(ROOM, "bob")
    added = witness.next()
    assert [client.next() for _ in range(61)][-1] == added
    bob.close()


# One world


def test_http_and_redis_share_the_channels(scene):
    node = scene.start()
    client, backend = Client(node).join("private-a"), make_token("app", needletail="backend")
    stream, redis, subscriber = Stream(node, "/pusher/subscribe/private-a?raw=true", backend), Redis(node), Redis(node)
    for link in redis, subscriber:
        link("AUTH", "admin", ADMIN)
    subscriber("SUBSCRIBE", "__topic__:pusher/private-a")
    trigger(node, "private-a", "sold", "7")
    assert client.next() == ("sold", "private-a", "7")
    assert [json.loads(stream.message()[1]), json.loads(subscriber.reply()[2])] == [{"event": "sold", "data": "7"}] * 2
    for value, event in [
        ({"event": "a", "data": {"b": [1]}}, ("a", '{"b":[1]}')),
        ("text", ("message", "text")),
        ({"event": "pusher:error"}, ("message", '{"event":"pusher:error"}')),
    ]:
        assert publish(node, backend, "private-a", value) == 202
        assert client.next()[::2] == event
    redis("PUBLISH", "__topic__:pusher/private-a", '{"event":"c","data":"d"}')
    assert client.next() == ("c", "private-a", "d")


def test_a_log_with_the_name_of_a_channel_does_not_disturb_its_clients(scene):
    node = scene.start()
    client = Client(node).join("news")
    for _ in range(8):
        assert node.request("POST", "/pusher/append/news", {"value": "x" * 200_000}, scene.admin).status == 201
        trigger(node, "news")
        assert client.next() == ("news", "news", "")


def test_a_read_rule_opens_only_public_channels(scene):
    node = scene.start()
    user, guest = make_token("alice"), make_token("bob", read=["pusher/private-a"], write=["pusher/private-a"])
    member = Client(node).join(ROOM, "alice", "a secret")
    trigger(node, "private-cache-a", data="a secret")
    hidden = [
        "private-a",
        "private-encrypted-a",
        ROOM,
        "%23server-to-user-alice",
        "member%2F%7Bpresence-room%7D%2Falice",
    ]
    for key in ["news", *hidden]:
        for token, status in (None, 401), (user, 403), (guest, 403):
            Stream(node, f"/pusher/subscribe/{key}", token, status=status)
    for rule in "authenticated", "public":
        assert node.request("PUT", "/pusher", {"read": rule, "write": "authenticated"}, scene.admin).status == 200
        assert node.request("GET", "/pusher", token=scene.admin).json["read"] == rule
        stranger = None if rule == "public" else user
        for key in hidden:
            Stream(node, f"/pusher/subscribe/{key}", user, status=403)
        everything, own = (
            Stream(node, "/subscribe?topic=pusher/*", stranger),
            Stream(node, "/pusher/subscribe/private-a", guest),
        )
        assert node.request("PUT", f"/{rule}", {"read": "owner"}, scene.admin).status == 200
        assert b"secret" not in node.request("GET", "/pusher/store", token=stranger).body
        assert [publish(node, token, "news", 1) for token in (None, user, guest)] == [401, 403, 403]
        assert node.request("PUT", "/pusher/key/news", {"value": 1}, user).status == 403
        assert publish(node, guest, "private-a", 1) == 202
        assert own.next() == ("Published", "private-a")

        def receives():
            trigger(node, ROOM)
            trigger(node, "news")
            return select.select([everything.socket], [], [], 0.2)[0]

        until(receives, "a public channel is not heard")
        assert everything.next() == ("Published", "news")
    redis = Redis(node)
    redis("PSUBSCRIBE", "__topic__:*")
    trigger(node, "private-a")
    trigger(node, "news")
    assert redis.reply()[2] == "__topic__:pusher/news"
    with pytest.raises(Refusal):
        Redis(node)("PUBLISH", "__topic__:pusher/news", 1)
    assert member.next()[0] == "news"


def test_no_other_table_is_reached(scene):
    node = scene.start()
    client = Client(node).join("default").join("a")
    for op in "get", "subscribe":
        client.send(frame(json.dumps({"id": 1, "op": op, "table": "default", "key": "a"}).encode()))
        client.error()
    client.send_event("pusher:subscribe", {"channel": "b", "table": "default", "prefix": ""})
    assert client.next()[0] == SUCCEEDED
    for table in "default", "app", "pusher":
        for key in "a", "b":
            assert node.request("PUT", f"/{table}/key/{key}", {"value": {"event": "x"}}, scene.admin).status == 201
    assert node.request("POST", "/default/publish/a", {"value": 1}, scene.admin).status == 202
    trigger(node, "a")
    assert [client.next()[:2], client.drain_events()] == [("news", "a"), []]


def test_without_the_variables_the_paths_are_ordinary_and_private_channels_stay_closed(scene):
    node = scene.start()
    trigger(node, "private-cache-a", data="a secret")
    assert node.request("PUT", "/pusher", {"read": "public"}, scene.admin).status == 200
    node.drain()
    node = scene.start(env={"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY})
    Socket(node, path=PATH, status=404)
    user = make_token("alice")
    assert [node.request("PUT", f"/{table}/key/a", {"value": 1}, user).status for table in ("app", "apps")] == [
        201,
        201,
    ]
    assert [
        b"a secret" in node.request("GET", "/pusher/store", token=token).body for token in (scene.admin, user, None)
    ] == [True, False, False]
    assert node.request("PUT", "/pusher/key/member%2F%7Bpresence-room%7D%2Fbob", {"value": 1}, user).status == 403


# Several nodes


def agree(clients, nodes, expected):
    """Waits until every client's list, and that of each node, is `expected`."""
    for client in clients:

        def has_all():
            client.drain_events()
            return client.members[ROOM] == {user: {"name": user} for user in expected}

        until(has_all, "a client's list stays wrong", seconds=LONG_TIMEOUT_S, pause=0.05)
    for node in nodes:
        until(
            lambda: users(node) == sorted(expected),
            f"the list of {node.name} stays wrong",
            seconds=LONG_TIMEOUT_S,
            pause=0.05,
        )


def members_come_and_go(cluster, victim):
    chance, tabs = random.Random(SEED), []

    def join(user, node):
        tabs.append((str(user), node, Client(node, timeout=LONG_TIMEOUT_S).join(ROOM, user, {"name": str(user)})))

    def check():
        agree([client for _, _, client in tabs], cluster.living, {user for user, _, _ in tabs})

    for user in [*range(100), *range(20)]:
        join(user, chance.choice(cluster.nodes))
    check()
    chance.shuffle(tabs)
    for _ in range(30):
        tabs.pop()[2].close()
    check()
    for user in range(100, 110):
        tabs.pop()[2].close()
        join(user, chance.choice(cluster.nodes))
    victim.kill()
    tabs[:] = [tab for tab in tabs if tab[1] is not victim]
    check()
    join(200, cluster.living[0])
    check()


@pytest.mark.all
def test_a_hundred_members_on_three_nodes_agree_after_one_is_killed(scene):
    cluster = scene.cluster(3, None)
    members_come_and_go(cluster, cluster.nodes[0])


@pytest.mark.all
def test_members_agree_after_the_node_with_their_records_is_killed(scene):
    cluster = scene.cluster(4, 2)
    members_come_and_go(cluster, cluster.holders(ROOM, "pusher")[0])


@pytest.mark.all
def test_events_cross_the_nodes_of_a_spread_cluster_also_while_it_grows(scene):
    cluster = scene.cluster(4, 2)
    channels = [f"private-cache-{number}" for number in range(16)]
    clients = [Client(node).sign_in("alice") for node in cluster.nodes]
    for client in clients:
        for channel in channels:
            assert client.join(channel).next()[0] == "pusher:cache_miss"
    for sender, node in zip(clients, reversed(cluster.nodes)):
        sender.send_event("client-a", "b", channel=channels[0])
        others = [client for client in clients if client is not sender]
        assert [client.next() for client in others] == [("client-a", channels[0], "b")] * 3
        trigger(node, channels[0], "c", socket_id=sender.id)
        assert [client.next()[0] for client in others] == ["c"] * 3
    newcomer = cluster.add()

    def all_receive():
        for channel in channels:
            trigger(newcomer, channel, data=(data := str(time.monotonic())))
            assert [client.next() for client in clients] == [("news", channel, data)] * 4
        return data

    until(
        lambda: (
            all_receive()
            and any(newcomer.address in group for group in newcomer.map()["groups"])
            and not newcomer.map()["moving"]
        ),
        "no group moves",
        seconds=LONG_TIMEOUT_S,
    )
    data = all_receive()
    until(
        lambda: Client(cluster.non_holders(channels[-1], "pusher")[0]).join(channels[-1]).next()[2] == data,
        "the cache is old",
    )
    assert call(newcomer, "users/alice/terminate_connections", {}).status == 200
    assert [(client.error()[0], client.next()) for client in clients] == [(4009, 4009)] * 4


@pytest.mark.all
def test_nodes_that_disagree_about_the_app_refuse_to_join(scene):
    def start(number, environment, *flags, member=None):
        node = Member(number, [binary(), "--engine", engine(), *flags], scene.home)
        node.environment = environment
        scene.callback(node.kill)
        return node.start(member)

    first, plain = start(1, APP).wait_ready(), start(2, {}).wait_ready()
    for number, (environment, flags, member) in enumerate(
        [
            ({}, [], first),
            (APP | {"PUSHER_APP_SECRET": "another"}, [], first),
            (APP, ["--pusher-client-events"], first),
            (APP, [], plain),
        ],
        3,
    ):
        start(number, environment, *flags, member=member).expect_exit("disagree about Pusher's app")
    start(7, APP, member=first).wait_ready()


@pytest.mark.manual
def test_a_client_takes_at_most_a_kilobyte_more_than_a_native_subscriber(scene, pytestconfig):
    """--size sets the number of clients."""
    count = pytestconfig.getoption("size") or 5000

    def bytes_each(name, connect):
        node = scene.start(name=name)

        def resident():
            with open(f"/proc/{node.process.pid}/statm") as file:
                return int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE")

        clients = [connect(node, number) for number in range(200)]
        before = resident()
        clients += [connect(node, number) for number in range(200, 200 + count)]
        return (resident() - before) // count

    native = bytes_each("native", lambda node, number: Socket(node, path=f"/default/subscribe/private-user.{number}"))
    pusher = bytes_each("pusher", lambda node, number: Client(node).join(f"private-user.{number}"))
    print(f"a native listener takes {native} bytes, and a Pusher client {pusher}")
    assert pusher - native <= 1000
