"""Pusher's HTTP API and webhooks, with PyPI's unchanged `pusher` as the backend and `pysher` as its clients.

`-m all` runs the tests over TLS, and on a spread cluster of four, where each client takes the next node.
"""

import base64
import hashlib
import hmac
import itertools
import json
import logging
import os
import random
import subprocess
import time
from contextlib import ExitStack, closing

import nacl.secret
import pusher
import pysher
import pytest

from harness import MEASURING, SEED, TIMEOUT_S, TOP, until
from harness.machine import need
from harness.members import ADMIN
from harness.node import Node, binary
from harness.ports import free_port
from harness.receiver import Receiver
from harness.spread import Spread
from harness.subscribers import Socket, Stream
from harness.websocket import frame

ID, KEY, SECRET = "7", "app-key", "the-secret-of-the-app-for-the-tests"
#: As PHP's json_encode writes it, with six bytes for a letter. That makes exactly 100 KiB.
LONGEST = json.dumps({"text": "ж" * 17_064 + "....."}, separators=(",", ":"))
#: The parameters of the fixture `app`.
PLAIN = pytest.param("plain", marks=[pytest.mark.gate, pytest.mark.measure])
OTHER_SETUPS = [pytest.param(name, marks=pytest.mark.all) for name in ("tls", "spread")]


def environment(receiver):
    return {
        "PUSHER_APP_ID": ID,
        "PUSHER_APP_KEY": KEY,
        "PUSHER_APP_SECRET": SECRET,
        "ADMIN_PASSWORD": ADMIN,
        "PUSHER_WEBHOOK_URL": receiver.url + "/pusher",
    }


class App:
    """The nodes, and a backend that takes their webhooks."""

    def __init__(self, nodes, receiver, authority=None):
        self.nodes, self.receiver, self.authority, self.turns = nodes, receiver, authority, itertools.cycle(nodes)

    @property
    def sdk(self):
        sdk = pusher.Pusher(
            ID,
            KEY,
            SECRET,
            host="localhost",
            port=next(self.turns).port,
            ssl=bool(self.authority),
            timeout=TIMEOUT_S,
            encryption_master_key_base64=base64.b64encode(bytes(range(32))).decode(),
        )
        # The SDK has no setting for another authority than its own list.
        sdk._pusher_client.http.options["verify"] = self.authority
        return sdk

    def webhooks(self, channel):
        """The events about a channel that the backend has accepted."""
        found, sdk = [], self.sdk
        for post in self.receiver.at("/pusher", accepted=True):
            body = sdk.validate_webhook(post.headers["x-pusher-key"], post.headers["x-pusher-signature"], post.body)
            assert body, f"the SDK refuses {post}"
            found += [event for event in body["events"] if event["channel"] == channel]
        return found

    def awaits_webhook(self, name, channel, **more):
        until(
            lambda: {"name": name, "channel": channel, **more} in self.webhooks(channel),
            f"no {name} of {channel}",
            pause=0.05,
        )


class Client:
    """`received` has the name and the data of each event on its channels."""

    def __init__(self, app):
        self.app, self.received = app, []
        self.pysher = pysher.Pusher(
            KEY,
            secure=bool(app.authority),
            custom_host="localhost",
            port=next(app.turns).port,
            log_level=logging.CRITICAL,
        )
        self.connection = self.pysher.connection
        # With this, pysher's thread ends with its socket. It would otherwise reconnect for ever, to other tests' ports.
        self.connection.disconnect_called = True
        self.connection.event_handler = lambda name, data, channel: self.received.append((channel, name, data))
        self.pysher.connect()
        self.id = until(lambda: self.connection.socket_id, "pysher does not connect")

    def join(self, channel, user=None):
        auth = {}
        if user:
            self.pysher.secret, self.pysher.user_data = SECRET, {"user_id": user}
        elif channel.startswith("private-"):
            auth = self.app.sdk.authenticate(channel, self.id)
        self.pysher.subscribe(channel, auth.get("auth"))
        self.wait_for(channel, "pusher_internal:subscription_succeeded")
        return auth

    def wait_for(self, channel, name, count=1):
        def found():
            return [data for *about, data in self.received[:] if about == [channel, name]]

        until(lambda: len(found()) >= count, f"no {name} on {channel}", pause=0.01)
        return found()


@pytest.fixture(scope="module", params=[PLAIN, *OTHER_SETUPS])
def app(request, tmp_path_factory):
    """Its tests also run in `./dev measure`, where a turn of 100 ms fails the books."""
    home = str(tmp_path_factory.mktemp("app"))
    with ExitStack() as stack:
        receiver, flags, authority = stack.enter_context(Receiver()), ["--pusher-client-events"], None
        if request.param == "tls":
            subprocess.run([binary(), "cert"], cwd=home, check=True, capture_output=True)
            flags += ["--tls-cert", home + "/tls/cert.pem", "--tls-key", home + "/tls/key.pem"]
            authority = home + "/tls/ca.pem"
            stack.enter_context(pytest.MonkeyPatch.context()).setenv("WEBSOCKET_CLIENT_CA_BUNDLE", authority)
        if request.param == "spread":
            nodes = stack.enter_context(Spread(binary(), home, 4, *flags, env=environment(receiver))).nodes
        else:
            nodes = [
                stack.enter_context(
                    Node(binary(), home + "/data", *flags, env=environment(receiver), shards=2)
                ).wait_ready()
            ]
        yield App(nodes, receiver, authority)
        for node in nodes:
            node.assert_self_checks()
        if request.param != "spread":
            nodes[0].drain()


@pytest.fixture
def start_app(home):
    """Starts a node with the given flags, for this test alone."""

    def start(*flags):
        node = stack.enter_context(Node(binary(), home + "/data", *flags, env=environment(receiver), shards=2))
        return App([node.wait_ready()], receiver)

    with Receiver() as receiver, ExitStack() as stack:
        yield start


def signed(method, path, body=None, secret=SECRET, age_s=0, **query):
    """The arguments of `request`, signed without the SDK, which refuses to send what is wrong."""
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
    query = {
        "auth_key": KEY,
        "auth_timestamp": int(time.time()) - age_s,
        "auth_version": "1.0",
        **({"body_md5": hashlib.md5(body).hexdigest()} if body else {}),
        **query,
    }
    path, text = f"/apps/{ID}/{path}", "&".join(f"{name}={value}" for name, value in sorted(query.items()) if value)
    signature = hmac.digest(secret.encode(), f"{method}\n{path}\n{text}".encode(), "sha256").hex()
    return method, f"{path}?{text}&auth_signature={signature}", body


def event(**fields):
    return {"name": "n", "channel": "refusals", "data": "d", **fields}


def test_events_reach_their_channels_in_order_but_not_their_sender(app):
    one, two, text = Client(app), Client(app), 'ü "/\\\n🙂'
    one.join("news")
    one.join("private-orders")
    two.join("private-orders")
    assert app.sdk.trigger(["news", "private-orders", "news"], "text", text, two.id) == {}
    assert (one.wait_for("news", "text"), one.wait_for("private-orders", "text")) == ([text], [text])
    assert (
        app.sdk.trigger_batch([{"channel": "private-orders", "name": "text", "data": str(n)} for n in range(10)]) == {}
    )
    assert two.wait_for("private-orders", "text", 10) == list("0123456789")
    assert one.wait_for("news", "text") == [text]


def test_an_encrypted_channel_carries_what_only_its_clients_can_read(app):
    client = Client(app)
    key = client.join("private-encrypted-chart")["shared_secret"]
    app.sdk.trigger("private-encrypted-chart", "result", {"pulse": 61})
    box = {
        name: base64.b64decode(value)
        for name, value in json.loads(client.wait_for("private-encrypted-chart", "result")[0]).items()
    }
    assert json.loads(nacl.secret.SecretBox(base64.b64decode(key)).decrypt(box["ciphertext"], box["nonce"])) == {
        "pulse": 61
    }


def test_each_node_counts_the_channels_and_members_of_all(app):
    for user in ["ann", "ann", "b/ö b"]:
        client = Client(app)
        client.join("presence-count.a", user)
        client.join("count;b")
    for _ in app.nodes:
        sdk = app.sdk
        assert sdk.channels_info("count") == {"channels": {"count;b": {}}}
        assert sdk.channels_info("presence-count", ["user_count"]) == {
            "channels": {"presence-count.a": {"user_count": 2}}
        }
        assert sdk.channel_info("presence-count.a", ["user_count", "subscription_count"]) == {
            "occupied": True,
            "user_count": 2,
            "subscription_count": 3,
        }
        assert (sdk.channel_info("count;b"), sdk.channel_info("count")) == ({"occupied": True}, {"occupied": False})
        assert sdk.users_info("presence-count.a") == {"users": [{"id": "ann"}, {"id": "b/ö b"}]}
        assert sdk.users_info("presence-count") == {"users": []}
    node, info = app.nodes[-1], "user_count,subscription_count"
    assert node.request(
        *signed("POST", "events", {"name": "n", "data": "", "channels": ["count;b", "presence-count.a"], "info": info})
    ).json == {
        "channels": {
            "count;b": {"subscription_count": 3},
            "presence-count.a": {"user_count": 2, "subscription_count": 3},
        }
    }
    assert node.request(
        *signed("POST", "batch_events", {"batch": [event(), event(channel="count;b", info="subscription_count")]})
    ).json == {"batch": [{}, {"subscription_count": 3}]}
    token = node.request("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
    assert node.request("GET", "/admin/channels", token=token).json["channels"]["presence-count.a"] == {
        "user_count": 2,
        "subscription_count": 3,
    }


def test_the_backend_gets_all_six_webhooks(app):
    one, two, room = Client(app), Client(app), "presence-hooks"
    one.join(room, "ann")
    app.awaits_webhook("channel_occupied", room)
    app.awaits_webhook("member_added", room, user_id="ann")
    two.join(room, "bob")
    app.awaits_webhook("member_added", room, user_id="bob")
    two.pysher.channel(room).trigger("client-typing", {"is": True})
    app.awaits_webhook(
        "client_event", room, event="client-typing", data='{"is": true}', socket_id=two.id, user_id="bob"
    )
    two.pysher.unsubscribe(room)
    app.awaits_webhook("member_removed", room, user_id="bob")
    one.pysher.unsubscribe(room)
    app.awaits_webhook("member_removed", room, user_id="ann")
    app.awaits_webhook("channel_vacated", room)
    one.join("cache-price")
    app.awaits_webhook("cache_miss", "cache-price")
    app.sdk.trigger("cache-price", "price", "12", two.id)
    two.join("cache-price")
    assert two.wait_for("cache-price", "price")[0] == "12"


def test_a_user_gets_a_message_and_is_disconnected(app):
    client, user, said = Client(app), '{"id":"ann"}', []
    client.connection.bind("pusher:signin_success", said.append)
    client.connection.bind("pusher:error", said.append)
    code = hmac.digest(SECRET.encode(), f"{client.id}::user::{user}".encode(), "sha256").hex()
    client.connection.send_event("pusher:signin", {"auth": f"{KEY}:{code}", "user_data": user})
    until(lambda: said, "the client is not signed in")
    client.join("#server-to-user-ann")
    app.sdk.trigger("#server-to-user-ann", "hello", "you")
    assert client.wait_for("#server-to-user-ann", "hello") == ["you"]
    # This SDK leaves /apps/ID out of the path.
    assert app.nodes[0].request(*signed("POST", "users/ann/terminate_connections", {})).json == {}
    until(lambda: client.connection.state != "connected", "the client stays")


def test_wrong_requests_are_refused_and_send_nothing(app):
    client, node = Client(app), app.nodes[0]
    client.join("refusals")
    for status, arguments in [
        (401, signed("POST", "events", event(), secret="another")),
        (401, signed("POST", "events", event(), age_s=601)),
        (401, signed("POST", "events", event(), age_s=-700)),
        (401, signed("POST", "events", event(), auth_key="another")),
        (401, signed("POST", "events", event(), auth_version="2.0")),
        (401, signed("POST", "events", event(), body_md5=None)),
        (401, (*signed("POST", "events", event())[:2], event(data="forged"))),
        (401, ("GET", signed("GET", "channels")[1] + "&filter_by_prefix=a")),
        (401, ("GET", f"/apps/{ID}/channels")),
        (413, signed("POST", "events", event(data=LONGEST + " "))),
        (413, signed("POST", "batch_events", {"batch": [event(), event(data=LONGEST + " ")]})),
        *[
            (400, signed("POST", "events", event(channel=name)))
            for name in ["a/b", "a*", "*", "", "x" * 201, "member/{a}/b", 7]
        ],
        (400, signed("POST", "events", {"name": "n", "data": "d", "channels": ["refusals", "a/b"]})),
        (400, signed("POST", "events", {"name": "n", "data": "d", "channels": [f"c{n}" for n in range(101)]})),
        (400, signed("POST", "events", {"name": "n", "data": "d", "channels": ["refusals", "private-encrypted-a"]})),
        (400, signed("POST", "events", {"name": "n", "channel": "refusals"})),
        (400, signed("POST", "events", event(name="n" * 201))),
        (400, signed("POST", "events", event(name="pusher_internal:member_added"))),
        (400, signed("POST", "events", event(socket_id="1.2:3"))),
        (400, signed("POST", "events", b'{"name":')),
        (400, signed("POST", "batch_events", {"batch": [event()] * 11})),
        (400, signed("GET", "channels", info="user_count")),
        (400, signed("GET", "channels/news", info="user_count")),
        (400, signed("GET", "channels/news", info="colour")),
        (400, signed("GET", "channels/news/users")),
        (400, signed("GET", "channels/a*")),
        (404, signed("GET", "nothing")),
        (404, signed("GET", "events")),
    ]:
        assert (node.request(*arguments).status, arguments) == (status, arguments)
    assert node.request(*signed("POST", "events", event(data="x" * 10240), age_s=500)).status == 200
    assert client.wait_for("refusals", "n") == ["x" * 10240]


def joined(node, *channels):
    """A client that reads only when it is asked to."""
    socket = Socket(node, path=f"/app/{KEY}?protocol=7")
    socket.receive()
    for channel in channels:
        socket.send(frame(json.dumps({"event": "pusher:subscribe", "data": {"channel": channel}}).encode()))
        assert socket.receive()["event"] == "pusher_internal:subscription_succeeded"
    return closing(socket)


def test_the_longest_events_arrive_in_a_batch_on_100_channels_and_from_a_cache(app):
    def post(path, body):
        assert app.nodes[0].request(*signed("POST", path, body)).json == {}

    assert len(LONGEST) == 100 * 1024
    with joined(app.nodes[-1], "long99") as socket:
        for data in LONGEST, '"' * len(LONGEST):
            post("batch_events", {"batch": [event(channel="long99", name=str(n), data=data) for n in range(10)]})
            for n in range(10):
                assert socket.receive() == {"event": str(n), "channel": "long99", "data": data}
        post("events", {"name": "n", "channels": [f"long{n}" for n in range(100)], "data": LONGEST})
        assert socket.receive()["data"] == LONGEST
    post("events", event(channel="cache-long", data=LONGEST))
    with joined(app.nodes[0], "cache-long") as socket:
        assert socket.receive()["data"] == LONGEST
    client = Client(app)
    client.join("private-encrypted-long")
    post("events", event(channel="private-encrypted-long", data=LONGEST))
    assert client.wait_for("private-encrypted-long", "n") == [LONGEST]


@pytest.mark.parametrize(
    "app", [pytest.param("plain", marks=[*PLAIN.marks, pytest.mark.seeded]), *OTHER_SETUPS], indirect=True
)
def test_damaged_requests_get_an_answer(app):
    def damaged(text, pieces):
        at = dice.randrange(len(text))
        return text[:at] + dice.choice(pieces) + text[at + dice.randrange(4) :]

    dice, one = random.Random(SEED), event(channel="cache-damaged", socket_id="1.2", info="user_count")
    bodies = {"events": {**one, "channels": ["a", "presence-b"]}, "batch_events": {"batch": [one, one]}}
    for _ in range(200):
        path = dice.choice(list(bodies))
        body = damaged(
            json.dumps(bodies[path]).encode(),
            [b"", b'"', b"[", b"{}", b",", b"\\ud800", b"\xff", b"\\u0000", b"9" * 30],
        )
        method, target, _ = signed("GET", "channels/presence-a/users")
        for arguments in [
            signed("POST", path, body),
            (method, "/" + damaged(target[1:], ["", "%", "%00", "%ff", "&", "=", "/", "?"])),
        ]:
            assert app.nodes[0].request(*arguments).status in (200, 400, 401, 404), arguments


def test_an_event_stream_receives_from_the_sdk_and_pysher_receives_a_publish(app):
    client, node = Client(app), app.nodes[-1]
    client.join("world")
    token = node.request("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
    with closing(Stream(node, "/pusher/subscribe/world?raw=true&initial=false", token)) as stream:
        until(
            lambda: node.request("GET", "/pusher/subscribers/world", token=token).json["count"] >= 2,
            "the stream does not begin",
        )
        app.sdk.trigger("world", "first", "a")
        assert next(stream.events()) == {"event": "first", "data": "a"}
    assert (
        node.request("POST", "/pusher/publish/world", {"value": {"event": "second", "data": "b"}}, token).status == 202
    )
    assert client.wait_for("world", "second") == ["b"]


def test_webhooks_are_tried_again_and_those_of_members_survive_a_kill(start_app):
    app = start_app()
    node, posts = app.nodes[0], app.receiver.replies
    posts["/pusher"] = 410
    client = Client(app)
    client.join("cache-late")
    until(
        lambda: any(b"cache_miss" in post.body and post.status for post in app.receiver.at("/pusher")),
        "no cache_miss is tried",
    )
    del posts["/pusher"]
    app.awaits_webhook("cache_miss", "cache-late")
    client.join("presence-late", "ann")
    app.awaits_webhook("member_added", "presence-late", user_id="ann")
    node.kill()
    node.port = None
    node.start()
    app.awaits_webhook("member_removed", "presence-late", user_id="ann")
    app.awaits_webhook("channel_vacated", "presence-late")
    node.wait_ready().drain()
    del node.env["PUSHER_WEBHOOK_URL"]
    node.port = None
    node.start()
    token = node.wait_ready().request("POST", "/auth/admin", {"secret": ADMIN}).json["token"]
    until(
        lambda: node.request("GET", "/admin/hooks", token=token).json["hooks"] == [], "the hook outlives its variable"
    )


def test_clients_cannot_fill_the_node_with_webhooks(start_app):
    app = start_app("--pusher-client-events", "--client-memory", "16MiB")

    def metric(name):
        text = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
        return int(text.split(f"\nneedletail_{name} ")[1].split()[0])

    node, app.receiver.replies["/pusher"] = app.nodes[0], app.receiver.never
    for _ in range(15):
        client = Client(app)
        client.join("private-flood")
        for _ in range(10):
            client.pysher.channel("private-flood").trigger("client-long", "x" * 10000)
        client.join("done")
        client.pysher.unsubscribe("private-flood")
    # A hundred fit into 1 MiB.
    dropped = metric("hook_drops_total")
    assert 40 <= dropped < 60
    # An eighth of the memory is about 5,000 keys.
    for turn in range(60):
        with closing(Socket(node, path=f"/app/{KEY}?protocol=7")) as socket:
            socket.send(
                b"".join(
                    frame(json.dumps({"event": "pusher:subscribe", "data": {"channel": f"{turn}.{n}"}}).encode())
                    for n in range(100)
                )
            )
            assert [socket.receive()["event"] for _ in range(101)][1:] == [
                "pusher_internal:subscription_succeeded"
            ] * 100
    until(lambda: "hooks fall behind" in node.log(), "the hook takes every channel_occupied")
    assert (metric("hooks_pending") < 5700, metric("hooks_stopped"), metric("hook_drops_total")) == (True, 0, dropped)


def test_the_rate_limits_strangers_but_not_the_backend(start_app):
    app = start_app("--rate", "1/s,5")
    node = app.nodes[0]
    until(lambda: node.request(*signed("GET", "channels", secret="another")).status == 429, "a stranger has no limit")
    assert {node.request(*signed("POST", "events", event())).status for _ in range(20)} == {200}


def test_a_refusal_for_size_names_its_limit(start_app):
    app = start_app("--pusher-max-event", "20KiB", "--max-value", "16KiB")
    for path, body, text in [
        (
            "events",
            event(data="x" * 20_481),
            "content of this event has 20481 bytes, and --pusher-max-event allows 20480",
        ),
        ("events", event(channel="cache-a", data="x" * 20_480), "--max-value allows 16384"),
        ("batch_events", {"batch": [event()] * 11}, "Batch too large"),
    ]:
        error = app.nodes[0].request(*signed("POST", path, body)).json["error"]
        assert text in error


@pytest.fixture
def pusher_js(home, pytestconfig):
    """A node that keeps its port, and the file in which the client reports."""
    package = need(pytestconfig.getoption("sources"), "--sources with the folder of npm's package pusher-js")
    library = os.path.abspath(package + "/dist/node/pusher.js")
    port, path = free_port(), home + "/reports"
    app = {"PUSHER_APP_ID": ID, "PUSHER_APP_KEY": KEY, "PUSHER_APP_SECRET": SECRET}
    command = ["node", f"{TOP}/Tests/System/live/pusher_js.cjs", library, KEY, str(port)]
    with Node(binary(), home + "/data", "--max-memory", "32MiB", env=app, shards=2, port=port).wait_ready() as node:
        with open(path, "w") as reports, subprocess.Popen(command, stdout=reports) as client:
            try:
                yield node, path
            finally:
                client.kill()


@pytest.mark.manual
@pytest.mark.needs("node")
def test_pusher_js_is_back_soon_after_a_restart_and_gets_the_longest_event(pusher_js):
    """Only npm has this client. NEEDLETAIL_MEASURE=1 adds a bound on its absence."""
    node, path = pusher_js

    def reports(name):
        with open(path) as lines:
            whole = [json.loads(line) for line in lines if line.endswith("\n")]
        return [report for report in whole if report["name"] == name]

    until(lambda: reports("pusher:subscription_succeeded"), "pusher-js does not subscribe")
    # These clients never answer or close, like phones that have lost their network.
    with joined(node, "news"), closing(Socket(node)), closing(Stream(node, "/default/subscribe")):
        node.drain()
    node.start()
    back = until(lambda: reports("pusher:subscription_succeeded")[1:], "pusher-js does not come back")[0]
    away_ms = back["ms"] - reports("closed")[0]["ms"]
    print(f"pusher-js was away for {away_ms:.0f} ms")
    if MEASURING:
        assert away_ms < 3000
    assert node.request(*signed("POST", "events", event(channel="news", data=LONGEST))).status == 200
    assert until(lambda: reports("n"), "no event arrives")[0]["data"] == json.loads(LONGEST)
