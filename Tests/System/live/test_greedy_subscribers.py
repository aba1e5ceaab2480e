"""Subscriptions, held keys and hooks of one client leave memory and time for the others.

The bystander (harness/bystander.py) is beside each test.
A stall is measured in the node's processor time, and only `./dev measure` judges that.
"""

import json
import os
from contextlib import ExitStack, contextmanager, suppress

import pytest

from harness import MEASURING, TIMEOUT_S, until
from harness.bystander import SETTINGS, Bystander
from harness.http1 import Link, Origin
from harness.http2 import CONTINUATION, HEADERS, RST_STREAM, frame, head, literal, preface
from harness.node import Node, binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis, Refusal
from harness.subscribers import Socket, Stream, make_token
from harness.websocket import frame as websocket_frame

MIB = 1 << 20
SECRET = "the secret of everybody"
#: A quarter of it is for short replies. That leaves 3 MiB, and a share of 768 KiB.
SMALL = ("--client-memory", "4MiB", "--max-value", "64KiB")
PUSH = ("--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8")


class Scene(ExitStack):
    def __init__(self, node):
        super().__init__()
        self.node, self.tokens = node, {}

    def token(self, user):
        if user not in self.tokens:
            self.tokens[user] = self.node.request("POST", f"/auth/{user}", {"secret": SECRET}).json["token"]
        return self.tokens[user]

    def request(self, user, method, path, body=None):
        return self.node.request(method, path, body, self.token(user))

    def keep(self, link):
        """`close` ends the connection."""
        self.callback(link.close)
        return link

    def redis(self, user):
        self.token(user)
        redis = self.keep(Redis(self.node))
        redis("AUTH", user, SECRET)
        return redis

    def restart(self, stop):
        with self.bystander.away():
            stop()
            self.node.port = None
            self.node.start()
            self.node.wait_ready()

    def metrics(self):
        """Between its rounds the bystander holds next to no memory."""
        with self.bystander.pause:
            return self.request("admin", "GET", "/metrics").json

    def used(self):
        return self.metrics()["client_memory"]["used_bytes"]

    def processor_s(self):
        with open(f"/proc/{self.node.process.pid}/stat") as stat:
            fields = stat.read().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def has_stalled(self, before_s, most_s):
        """In the gate, only a hang counts."""
        return self.processor_s() - before_s > (most_s if MEASURING else TIMEOUT_S)

    def anonymous_bytes(self):
        with open(f"/proc/{self.node.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) << 10

    def listen_over_http2(self, paths):
        """Streams that never read."""
        link = self.keep(Link(self.node))
        link.send(preface(0) + b"".join(head(2 * n + 1, b"GET", path.encode(), ()) for n, path in enumerate(paths)))

    def wait_subscribers(self, key, count):
        until(
            lambda: self.request("admin", "GET", f"/default/subscribers/{key}").json["count"] == count,
            "they do not listen",
        )

    def push_hook(self, user, name, topics, url="http://127.0.0.1:9/push", wait="24h"):
        body = {"topics": topics, "push": {"endpoint": url, "keys": PUSH_KEYS}, "wait": wait}
        return self.request(user, "PUT", f"/hooks/{name}", body).status

    def webhook(self, url, *topics, **more):
        assert self.request("admin", "PUT", "/hooks/web", {"topics": topics, "url": url, **more}).status == 201

    def wait_hook(self, user, name, condition):
        until(
            lambda: condition(self.request(user, "GET", f"/hooks/{name}").json),
            f"the hook {name} does not get there",
            self.node,
            pause=0.05,
        )


@contextmanager
def start(home, *options, shards=2):
    env = {"ADMIN_PASSWORD": SECRET, **SETTINGS}
    with Node(binary(), home + "/data", *options, env=env, shards=shards) as node:
        with Scene(node.wait_ready()) as scene, Bystander(node) as scene.bystander:
            yield scene
        node.drain()


def long_key(name):
    return str(name).ljust(1000, "k")


def until_refused(step, most):
    """How many steps succeed."""
    for count in range(most):
        if not step(count):
            return count
    raise AssertionError(f"none of {most} is refused")


def succeeds(redis, *arguments):
    try:
        return bool(redis(*arguments))
    except Refusal as refusal:
        assert "OOM" in str(refusal)
        return False


@pytest.mark.gate
@pytest.mark.measure
def test_a_flood_of_messages_does_not_freeze_the_shard(home):
    with start(home, shards=1) as s:
        quiet, writer = Stream(s.node, "/default/subscribe/quiet"), s.redis("alice")
        s.listen_over_http2(["/default/subscribe/busy"] * 1000)
        s.wait_subscribers("busy", 1000)
        writer.send_only(*[("PUBLISH", "__topic__:default/busy", "m")] * 30_000, ("SET", "quiet", 1))
        # No subscriber reads, so the node refuses messages until all of them lag.
        replies = [writer.line() for _ in range(30_001)]
        assert [reply for reply in replies if not reply.startswith((b":", b"-TRYAGAIN"))] == [b"+OK"]
        before = s.processor_s()
        s.close()
        assert quiet.next() == ("Updated", "quiet")
        quiet.close()
        assert s.has_stalled(before, 1.5) is False


def test_the_subscriptions_of_a_stranger_get_an_eighth_of_the_memory_and_give_it_back(home):
    with start(home, *SMALL) as s:

        def subscribes(name, token=None):
            return (
                s.keep(Socket(s.node, token))("subscribe", table="t", keys=[long_key(f"{name}.{n}") for n in range(32)])
                == 200
            )

        assert 4 <= until_refused(subscribes, 100) <= 6
        assert MIB * 5 // 16 <= s.used() <= MIB // 2
        assert subscribes("alice", s.token("alice")) is True
        # Strangers behind one proxy still get a short key each.
        assert s.keep(Socket(s.node))("subscribe", table="t", key="short") == 200
        s.close()
        until(lambda: s.used() < MIB // 8, "the memory is not given back")


def test_strangers_with_many_addresses_do_not_stop_the_transfers_of_users(home):
    with start(home, *SMALL) as s:

        def subscribes(name):
            return (
                s.keep(Socket(origin))("subscribe", table="t", keys=[long_key(f"{name}.{n}") for n in range(8)]) == 200
            )

        for host in range(2, 14):
            origin = Origin(s.node, f"127.0.0.{host}")
            until_refused(subscribes, 300)
        assert s.request("alice", "PUT", "/file/alice/a", bytes(100_000)).status == 201
        assert len(s.request("alice", "GET", "/file/alice/a").body) == 100_000


def test_subscribed_keys_that_become_logs_do_not_take_the_shares_of_others(home):
    with start(home, *SMALL) as s:
        keys, sockets = [str(n).ljust(128, "k") for n in range(32)], []

        def subscribes(_):
            sockets.append(s.keep(Socket(s.node, s.token("mallory"))))
            return sockets[-1]("subscribe", table="default", keys=keys) == 200

        count = until_refused(subscribes, 200)
        s.redis("mallory").pipeline(*[("XADD", key, "*", "f", "v") for key in keys])
        for socket in sockets[:count]:
            # A key whose subscription becomes live after the entry gets `following` instead.
            missing = set(keys)
            while missing:
                missing.discard(socket.event().get("key"))
        assert s.keep(Socket(s.node, s.token("alice")))("subscribe", table="t", key=long_key("alice")) == 200


def test_long_keys_of_http2_subscribers_and_of_their_logs_are_counted(home):
    with start(home) as s:
        s.listen_over_http2([f"/default/subscribe/{long_key(n)}" for n in range(500)])
        until(lambda: s.metrics()["subscribers"]["open"] == 500 + Bystander.STREAMS, "they do not listen")
        socket = s.keep(Socket(s.node))
        for first in range(0, 256, 32):
            assert (
                socket(
                    "subscribe", table="t", keys=[long_key(n) for n in range(first, first + 32)], **{"from": "start"}
                )
                == 200
            )
        assert {socket.event()["event"] for _ in range(256)} == {"following"}
        # An HTTP/2 stream takes 1 KiB besides its key, and the follower of a log keeps its key twice.
        assert 500 * 2000 + 256 * 2000 <= s.used() <= 4 * MIB
        s.close()
        until(lambda: s.used() < MIB // 8, "the memory is not given back")


def test_keys_that_slow_subscribers_have_missed_are_counted(home):
    with start(home, "--stream-buffer", "16KiB") as s:
        s.listen_over_http2(["/default/subscribe?initial=false"] * 100)
        s.wait_subscribers("k", 100)
        writer = s.redis("alice")
        writer.pipeline(*[("SET", f"first{n}", "v" * 1000) for n in range(100)])
        until(lambda: s.metrics()["subscribers"]["conflated"] > 5000, "they are not behind")
        before = s.used()
        writer.pipeline(*[("SET", f"k{n}", "") for n in range(500)])
        until(lambda: s.used() - before > 100 * 500 * 80, "the keys are not counted")


def test_a_short_key_that_a_slow_subscriber_has_missed_does_not_keep_the_memory_of_a_long_one(home):
    """Events reuse the array that holds their key. A subscriber that keeps the array pays only for the key's length."""
    with start(home, "--stream-buffer", "16KiB", "--test-routes", shards=1) as s:
        s.listen_over_http2(["/default/subscribe?initial=false"])
        s.wait_subscribers("k", 1)
        writer, keys = s.redis("alice"), [f"k{n}" for n in range(500)]
        # This also brings the node's own buffers to their full size.
        writer.pipeline(*[("SET", long_key("long"), "v" * 1000)] * 10_000)
        until(lambda: s.metrics()["subscribers"]["conflated"] > 0, "it is not behind")
        with s.bystander.pause:
            before = s.node.test_counts()["heap_bytes"]
            for key in keys:
                writer("SET", long_key("long"), "")
                writer("SET", key, "")
            grown = s.node.test_counts()["heap_bytes"] - before
        assert s.metrics()["subscribers"]["conflated"] > 2 * len(keys)
        assert grown < len(keys) * 500


def test_prefixes_of_many_tables_take_little_memory(home):
    with start(home) as s:
        before = s.anonymous_bytes()
        for group in range(12):
            socket = s.keep(Socket(s.node))
            for n in range(250):
                socket.send_only("subscribe", table=f"t{group}x{n}", prefix="")
            assert {socket.receive().get("status") for _ in range(250)} == {200}
        assert 0 <= s.anonymous_bytes() - before <= 20 * MIB


def test_the_channels_and_tracking_of_one_user_leave_memory_for_others(home):
    with start(home, *SMALL) as s:
        mallory, alice = s.redis("mallory"), s.redis("alice")
        assert 600 <= until_refused(lambda n: succeeds(mallory, "SUBSCRIBE", long_key(n)), 5000) <= 786
        prefixes = [argument for n in range(500) for argument in ("PREFIX", f"{n:03}")]
        assert succeeds(s.redis("mallory"), "CLIENT", "TRACKING", "ON", "BCAST", *prefixes) is False
        assert succeeds(alice, "SUBSCRIBE", long_key("alice")) is True
        mallory.pipeline(*[("UNSUBSCRIBE", long_key(n)) for n in range(3)])
        assert succeeds(mallory, "PSUBSCRIBE", "k" * 999 + "*") is True
        s.close()
        until(lambda: s.used() < MIB // 8, "the memory is not given back")


def test_a_value_with_too_many_lines_reaches_a_raw_subscriber_as_json(home):
    with start(home) as s:
        for text in ('"' + "\\n" * 250_001 + '"', '"' + "\\u000A" * 250_001 + '"'):
            s.request("alice", "PUT", "/t/key/k", b'{"value":%s}' % text.encode())
            data = s.keep(Stream(s.node, "/t/subscribe/k?raw=true")).message()[1]
            assert json.loads(data)["value"]["value"] == "\n" * 250_001
        s.request("alice", "PUT", "/t/key/k", {"value": "\\n" * 125_000})
        assert s.keep(Stream(s.node, "/t/subscribe/k?raw=true")).message()[1] == "\\n" * 125_000


def holds(socket, key, linger="1h"):
    """The status of a hold that is released at once."""
    status = socket("hold", table="t", key=key, linger=linger)
    if status == 200:
        assert socket("release", table="t", key=key) == 200
    return status


def test_lingering_holds_count_in_the_share_of_their_holder_until_they_end(home):
    with start(home, "--client-memory", "1MiB", "--max-value", "64KiB") as s:
        mallory = s.keep(Socket(s.node, make_token("mallory")))
        count = until_refused(lambda n: holds(mallory, long_key(n)) == 200, 400)
        assert 100 <= count <= 256
        assert holds(mallory, long_key("more")) == 503
        assert holds(s.keep(Socket(s.node, make_token("alice"))), long_key("alice"), "1ms") == 200
        s.close()
        s.restart(s.node.drain)
        mallory = s.keep(Socket(s.node, make_token("mallory")))
        assert holds(mallory, long_key("more")) == 503
        assert s.request("admin", "DELETE", "/t/keys?prefix=").status == 200
        until(lambda: holds(mallory, long_key("more")) == 200, "the share is not given back")


def test_the_holds_of_an_admin_with_a_name_need_no_share(home):
    with start(home, "--client-memory", "1MiB", "--max-value", "64KiB") as s:
        admin = s.keep(Socket(s.node, make_token("boss", needletail="admin")))
        assert {holds(admin, long_key(n)) for n in range(300)} == {200}
        assert holds(s.keep(Socket(s.node, make_token("alice"))), long_key("alice")) == 200
        s.close()
        s.restart(s.node.drain)
        assert holds(s.keep(Socket(s.node, make_token("bob"))), long_key("bob")) == 200


def test_what_the_node_stores_of_a_hold_counts_for_the_quota(home):
    with start(home, "--quota-bytes", "20000") as s:
        mallory = s.keep(Socket(s.node, make_token("mallory")))
        assert 5 <= until_refused(lambda n: holds(mallory, long_key(n)) == 200, 50) <= 10
        assert holds(mallory, long_key("more")) == 507


@pytest.mark.gate
@pytest.mark.measure
def test_the_push_hooks_of_one_user_delay_neither_a_webhook_nor_the_pushes_of_another(home):
    with Receiver() as receiver, start(home, *PUSH) as s:
        s.webhook(receiver.url + "/web", "orders/*")
        assert s.push_hook("alice", "a", ["orders/*"], receiver.url + "/push", "0s") == 201
        for n in range(32):
            assert (
                s.push_hook("mallory", f"h{n}", [f"other/{n}".ljust(200, "k") for n in range(63)] + ["default/*"])
                == 201
            )
        s.redis("mallory").pipeline(*[("SET", n, "") for n in range(20_000)])
        before = s.processor_s()
        assert s.request("alice", "PUT", "/orders/key/1", {"value": 1}).status == 201
        until(lambda: receiver.at("/web") and receiver.at("/push") or s.has_stalled(before, 2), "nothing arrives")
        assert (len(receiver.at("/web")), len(receiver.at("/push"))) == (1, 1)


def test_changes_that_wait_for_push_hooks_are_bounded_and_none_is_lost(home):
    with Receiver() as receiver, start(home, *SMALL, *PUSH, shards=1) as s:
        # An idle connection would count as client memory.
        receiver.replies = dict.fromkeys(["/web", "/push"], lambda _: (204, {"Connection": "close"}))
        s.webhook(receiver.url + "/web", "default/hooked")
        assert s.push_hook("mallory", "h", ["default/x*"]) == 201
        assert s.push_hook("alice", "a", ["default/a"], receiver.url + "/push", "0s") == 201
        writer = s.redis("mallory")
        # The backlog of pushes has space for fewer of these, so only a scan finds the last keys.
        keys = [long_key(f"x{n}") for n in range(300)] + [f"x{n}" for n in range(10)] + ["a", "hooked"]
        writer("MSET", *[argument for key in keys for argument in (key, 1)])
        receiver.wait("/push", 1)
        assert (len(receiver.wait("/web", 1)), "hooks fall behind" in s.node.log()) == (1, False)
        assert s.request("mallory", "DELETE", "/hooks/h").status == 204
        for n in range(32):
            assert s.push_hook("mallory", f"h{n}", ["default/y*"]) == 201
        until(lambda: s.used() < MIB // 16, "the memory is not given back")

        def is_uncounted(batch):
            keys = [long_key(f"y{batch}.{n}") for n in range(100)]
            writer.pipeline(
                ("MULTI",), *[arguments for key in keys for arguments in (("SET", key, ""), ("DEL", key))], ("EXEC",)
            )
            return s.used() < MIB // 8

        until_refused(is_uncounted, 100)
        assert 0 <= s.used() <= MIB


def test_what_push_hooks_have_pending_counts_for_the_quota_and_holds_back_no_webhook(home):
    with start(home, "--quota-bytes", "100KB", *PUSH) as s:
        s.webhook("http://127.0.0.1:9/", "default/*", wait="1h")
        for n in range(8):
            assert s.push_hook("mallory", f"h{n}", ["default/*"]) == 201
        s.redis("mallory").pipeline(*[("SET", long_key(n), "") for n in range(50)])
        s.wait_hook("mallory", "h0", lambda hook: hook["owed"] == 50 and "quota" in (hook["last_error"] or ""))
        s.wait_hook("admin", "web", lambda hook: hook["owed"] == 50)
        s.restart(s.node.kill)
        s.wait_hook("admin", "web", lambda hook: hook["owed"] == 50)


def test_the_keys_of_one_owner_in_a_webhook_get_a_quarter_of_the_memory(home):
    with start(home, "--client-memory", "8MiB", "--max-value", "64KiB") as s:
        s.webhook("http://127.0.0.1:9/", "default/*", wait="1h")
        writer = s.redis("alice")

        def fits(step):
            writer.pipeline(*[("SET", long_key(f"{step}.{n}"), "") for n in range(200)])
            s.wait_hook(
                "admin", "web", lambda hook: hook["owed"] == 200 * (step + 1) or "hooks fall behind" in s.node.log()
            )
            return "hooks fall behind" not in s.node.log()

        until_refused(fits, 20)
        # A megabyte at once may not fit beside the pending keys, and then the writer is disconnected.
        for first in range(0, 1000, 100):
            writer.pipeline(*[("SET", long_key(first + n), "") for n in range(100)])
        # A pending key takes 384 bytes and its topic. The scan adds a few hundred keys.
        hook = s.request("admin", "GET", "/hooks/web").json
        assert 0.23 <= hook["owed"] * 1394 / s.metrics()["client_memory"]["limit_bytes"] <= 0.33
        assert hook["stopped"] is False


def test_the_log_names_a_client_whose_input_does_not_fit(home):
    with start(home, "--client-memory", "1MiB", "--max-value", "64KiB") as s:
        # Commands pile up behind one that blocks.
        with suppress(ConnectionError):
            s.redis("alice").pipeline(("BLPOP", "nothing", 0), *[("GET", long_key(n)) for n in range(1000)])
        assert "clients disconnected pool=client_memory client=alice" in s.node.log()


def test_the_topics_of_users_hooks_get_a_quarter_of_the_memory(home):
    with start(home, "--client-memory", "1MiB", "--max-value", "64KiB", *PUSH) as s:

        def makes(user, n):
            topics = [f"t/{user}.{n}.{m}" for m in range(64)]
            return s.push_hook(user, f"h{n}", topics, url=f"http://127.0.0.1:9/{user}") == 201

        # The last fifth is only for users with one such hook.
        greedy_count = until_refused(lambda n: makes("greedy", n), 64)
        modest_count = until_refused(lambda n: makes(f"user{n}", n), 64)
        assert 18 <= greedy_count <= 21
        assert 23 <= greedy_count + modest_count <= 26
        s.webhook("http://127.0.0.1:9/", "t/*")


def test_unfinished_http2_heads_and_trailers_of_many_times_the_limit_are_closed(home):
    field = b"\0" + literal(b"x" * 60_000) + literal(b"y" * 60_000)[:-1]
    pieces = [field[at : at + 16384] for at in range(0, len(field), 16384)]
    for opening, flags in [(b"", 0), (head(1, b"POST", b"/t/keys", flags=4), 1)]:
        # No timeout may close them.
        patient = (
            "--test-limit",
            "header-timeout=1h",
            "--test-limit",
            "body-timeout=1h",
            "--test-limit",
            "idle-timeout=1h",
        )
        with start(home, *SMALL, *patient, "--test-routes") as s:
            before = s.node.test_counts()["heap_bytes"]
            for _ in range(200):
                with suppress(OSError):
                    s.keep(Link(s.node)).send(
                        preface()
                        + opening
                        + frame(HEADERS, flags, 1, pieces[0])
                        + b"".join(frame(CONTINUATION, 0, 1, piece) for piece in pieces[1:])
                    )

            def are_closed(node=s.node):
                # This request has the address of the flood, so it may be closed too while the memory is full.
                with suppress(ConnectionError):
                    return node.request("GET", "/metrics").json["connections"]["open"] < 20
                return False

            until(are_closed, "they stay", s.node, pause=0.05)
            assert -16 * MIB <= s.node.test_counts()["heap_bytes"] - before <= 16 * MIB
            assert s.request("ann", "PUT", "/t/key/k", {"value": 1}).status == 201


def test_the_tables_that_ended_http2_streams_leave_are_charged(home):
    with start(home, "--test-routes") as s, s.bystander.pause:
        before = s.node.test_counts()["charged_bytes"]
        link, ids = s.keep(Link(s.node)), range(1, 1000, 2)
        link.send(preface() + b"".join(head(id, b"GET", b"/default/subscribe/k") for id in ids))
        s.wait_subscribers("k", len(ids))
        link.send(b"".join(frame(RST_STREAM, 0, id, bytes(4)) for id in ids[1:]))
        s.wait_subscribers("k", 1)
        until(
            lambda: s.node.test_counts()["charged_bytes"] > before + 25_000,
            "the session's tables are not counted",
            s.node,
        )


@pytest.mark.gate
@pytest.mark.measure
def test_a_websocket_message_with_a_million_fields_stalls_nobody(home):
    with start(home) as s:
        socket = s.keep(Socket(s.node))
        before = s.processor_s()
        for _ in range(4):
            socket.send(websocket_frame(b'{"id":1,"op":"ping",' + b'"":1,' * 1_000_000 + b'"a":1}'))
            assert socket.receive()["status"] == 400
        assert s.has_stalled(before, 0.5) is False
        s.node.assert_self_checks()
