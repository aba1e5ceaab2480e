"""Webhooks and pushes, as their receivers see them."""

import base64
import hmac
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from harness import TIMEOUT_S, until
from harness.http1 import Connection, encode_request
from harness.machine import engine
from harness.members import ADMIN, Member
from harness.node import Node, binary
from harness.ports import free_port
from harness.postgres import Session
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis

PUSH = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
#: What encryption adds to a push. These tests tell messages apart by their lengths.
SEALING = 103
#: How long all events may take to arrive. After a long failure, the node pauses longer between its tries.
ARRIVAL_S, LONG_ARRIVAL_S = 60, 150


class Scene(ExitStack):
    def __init__(self, home):
        super().__init__()
        self.home, self.receiver = home, self.enter_context(Receiver())

    def start(self, *options, shards=3, **env):
        self.node = self.enter_context(
            Node(
                binary(),
                self.home + "/data",
                "--test-routes",
                *options,
                env={"ADMIN_PASSWORD": ADMIN, **env},
                shards=shards,
                port=free_port(),
            )
        ).wait_ready()
        self.admin = self.token("admin")

    def start_three(self, environment=lambda node: {}, shards=None):
        command = [binary(), "--engine", engine(), "--ttl", "3000", *PUSH]
        self.nodes = [Member(n, command, self.home, shards=shards) for n in (1, 2, 3)]
        for node in self.nodes:
            self.callback(node.kill)
            node.environment = environment(node)
            node.start(None if node is self.nodes[0] else self.nodes[0]).wait_ready()
        for node in self.nodes:
            until(lambda: node.alive_count() == 3, "a node does not hear the others", node, pause=0.05)
            node.wait_ready()
        self.node = self.nodes[0]
        self.admin = self.token("admin")

    def restart(self):
        self.node.kill()
        self.node.start()
        self.node.wait_ready()

    def token(self, user):
        return self.request(200, "POST", f"/auth/{user}", {"secret": ADMIN}, "").json["token"]

    def signed(self, name, *options):
        return subprocess.check_output(
            [binary(), "token", "--dir", self.node.directory, "--sub", name, *options], text=True
        ).strip()

    def request(self, status, method, path, body=None, token=None, node=None):
        with closing(Connection(node or self.node)) as http:
            return http.expect(status, method, path, body, self.admin if token is None else token)

    def put(self, path, value, **more):
        self.request(201, "PUT", path, {"value": value}, **more)

    def put_many(self, table, keys, value=1):
        for start in range(0, len(keys), 1000):
            answer = self.node.request(
                "POST", f"/{table}/store", dict.fromkeys(keys[start : start + 1000], value), self.admin
            )
            assert answer.status // 100 == 2

    def append(self, path, value, **more):
        return self.request(201, "POST", path, {"value": value}, **more).json["offset"]

    def webhook(self, name, *topics, status=201, **more):
        body = {"topics": topics, "url": f"{self.receiver.url}/{name}", **more}
        return self.request(status, "PUT", f"/hooks/{name}", body).json

    def push(self, name, *topics, status=201, token=None, endpoint=None, **more):
        push = {"endpoint": endpoint or f"{self.receiver.url}/{name}", "expirationTime": None, "keys": PUSH_KEYS}
        return self.request(status, "PUT", f"/hooks/{name}", {"topics": topics, "push": push, **more}, token).json

    def wait_hook(self, name, condition, **more):
        def holds():
            hook = self.request(200, "GET", f"/hooks/{name}", **more).json
            return condition(hook) and hook

        return until(holds, f"the hook {name} does not get there", self.node, pause=0.02)

    def paid(self, name, **more):
        return self.wait_hook(name, lambda hook: hook["owed"] == 0, **more)

    def wait_checkpoint(self):
        """Moves the clock by ten seconds, after which all changes are dealt out and stored.

        That takes a few periods of 250 ms, and a few turns of each shard. A count needs a turn of each.
        """
        for _ in range(40):
            self.node.advance_clock(0.25)
            self.request(200, "GET", "/t/count?prefix=none")

    def events(self, name, count=0):
        return [(post.json["event"], post.json["key"]) for post in self.receiver.wait("/" + name, count, accepted=True)]

    def lengths(self, name, count):
        return [len(post.body) - SEALING for post in self.receiver.wait("/" + name, count)]

    def metric(self, name, node=None):
        text = (node or self.node).request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
        return int(re.search(rf"^needletail_{name} (\d+)", text, re.M)[1])


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def test_a_webhook_gets_each_later_event_of_its_topics_and_is_signed(scene):
    scene.start()
    scene.put("/orders/key/before", 0)
    secret = scene.webhook("all", "orders/*", "orders/a", "users/ada")["secret"]
    scene.put("/users/key/adam", 0)
    scene.put("/other/key/a", 0)
    scene.put("/orders/key/a", {"n": 1})
    post = scene.receiver.wait("/all", 1)[0]
    assert post.json == {
        "event": "Updated",
        "table": "orders",
        "key": "a",
        "value": scene.request(200, "GET", "/orders/key/a").json,
    }
    signed = f"{post.headers['webhook-id']}.{post.headers['webhook-timestamp']}.".encode() + post.body
    code = hmac.digest(base64.b64decode(secret.removeprefix("whsec_")), signed, "sha256")
    assert post.headers["webhook-signature"] == "v1," + base64.b64encode(code).decode()
    scene.request(200, "DELETE", "/orders/key/a")
    scene.events("all", 2)
    scene.put("/users/key/ada?ttl=1m", 1)
    scene.events("all", 3)
    scene.node.advance_clock(60)
    assert scene.events("all", 4) == [("Updated", "a"), ("Deleted", "a"), ("Updated", "ada"), ("Expired", "ada")]
    assert len({post.headers["webhook-id"] for post in scene.receiver.posts}) == 4
    scene.put("/orders/key/long", "x" * 900_000)
    assert len(scene.receiver.wait("/all", 5)[4].json["value"]["value"]) == 900_000
    scene.paid("all")
    assert [scene.metric(name) for name in ("hooks", "hooks_pending", "hook_deliveries_total")] == [1, 0, 5]
    assert "secret" not in scene.webhook("all", "default/*", status=200)
    with closing(Redis(scene.node)) as redis:
        redis("AUTH", ADMIN)
        redis("HSET", "hash", "field", "1")
    assert scene.events("all", 6)[5:] == [("Updated", "hash")]
    scene.request(204, "DELETE", "/hooks/all")
    scene.request(404, "GET", "/hooks/all")
    scene.put("/default/key/unheard", 1)
    scene.webhook("all", "default/*")
    scene.put("/default/key/heard", 1)
    assert scene.events("all", 7)[6:] == [("Updated", "heard")]


def test_all_credentials_of_the_admin_own_the_same_hooks(scene):
    def names(token, cursor=""):
        page = scene.request(200, "GET", "/hooks?limit=2" + cursor, token=token).json
        return [hook["name"] for hook in page["hooks"]] + (
            names(token, "&cursor=" + page["next"]) if page["next"] else []
        )

    scene.start()
    key = scene.request(201, "POST", "/apikeys", {"name": "k", "scopes": ["read", "write", "admin"]}).json["key"]
    admins = [scene.signed("admin", "--admin"), scene.admin, key, scene.signed("root", "--admin")]
    for scene.admin, name in zip(admins, "abcd"):
        scene.webhook(name, "t/*")
    for scene.admin in admins:
        scene.webhook("new", "t/*", status=201 if scene.admin == admins[0] else 200)
        assert [scene.webhook(name, "t/*", status=200)["owner"] for name in "abc"] == ["admin"] * 3
        assert names(scene.admin) == ["a", "b", "c", "d", "new"]
    assert len(scene.request(200, "GET", "/admin/hooks?owner=admin").json["hooks"]) == 5
    assert [names(scene.signed("admin")), names(scene.signed("root", "--admin", "--read", "t/*"))] == [[], []]
    scene.put("/t/key/k", 1)
    assert scene.events("a", 1) == [("Updated", "k")]
    for name in "a", "d", "new":
        scene.request(204, "DELETE", "/hooks/" + name)
    scene.restart()
    assert names(key) == ["b", "c"]


def test_changes_of_a_key_that_wait_are_merged_and_entries_of_a_log_are_not(scene):
    scene.start("--fsync", "always")
    gate = threading.Event()
    scene.callback(gate.set)
    scene.receiver.replies["/w"] = lambda _: (gate.wait(), (204, {}))[1]
    scene.append("/t/append/log", "before")
    scene.webhook("w", "t/*")
    scene.put("/t/key/k", 0)
    scene.receiver.wait("/w", 1)
    for number in range(1, 21):
        scene.put("/t/key/k", number)
    offsets = [scene.append("/t/append/log", number) for number in range(30)]
    scene.wait_hook("w", lambda hook: hook["owed"] == 31)
    gate.set()
    scene.paid("w")
    events = [post.json for post in scene.receiver.posts]
    assert [event["value"]["value"] for event in events if event["key"] == "k"] == [0, 20]
    assert [(event["offset"], event["value"]) for event in events if event["key"] == "log"] == list(
        zip(offsets, range(30))
    )
    with closing(Connection(scene.node)) as http:
        http.expect(204, "POST", "/t/log/log", b"", scene.admin, ["Stream-Closed: true"])
    assert scene.events("w", 33)[32:] == [("Closed", "log")]


def test_a_webhook_goes_on_at_the_oldest_entry_that_is_kept_and_counts_the_gap(scene):
    scene.start()
    scene.webhook("w", "t/log", wait="1m")
    with closing(Connection(scene.node)) as http:
        http.send(
            b"".join(encode_request("POST", "/t/append/log?keep=3", {"value": n}, scene.admin) for n in range(10))
        )
        assert {http.read().status for _ in range(10)} == {201}
    scene.wait_hook("w", lambda hook: hook["owed"] == 10)
    scene.node.advance_clock(60)
    scene.events("w", 3)
    scene.paid("w")
    assert ([post.json["value"] for post in scene.receiver.posts], scene.metric("hook_gaps_total")) == ([7, 8, 9], 1)


def test_unless_tells_nothing_of_a_key_that_another_user_owns(scene):
    scene.start(*PUSH)
    scene.request(200, "PUT", "/online", {"read": "owner"})
    scene.push("p", "t/*", unless="online/bob", token=scene.token("ada"))
    with closing(Connection(scene.node)) as page:
        page.send(encode_request("GET", "/subscribe?hold=online/bob", token=scene.token("bob")))
        assert page.head().status == 200
        scene.put("/t/key/k", 1)
        scene.receiver.wait("/p", 1)


def test_a_failure_is_tried_again_under_the_same_id_and_holds_back_no_other_key(scene):
    scene.start()
    answers = iter(
        [(500, {}), (302, {"Location": scene.receiver.url + "/elsewhere"}), (429, {"Retry-After": "1"}), (200, {})]
    )
    has_good = threading.Event()

    def answer(post):
        if post.json["key"] == "good":
            has_good.set()
            return 204, {}
        status, fields = next(answers)
        # The last try must not come before the test has written the other key.
        if status == 429:
            has_good.wait(TIMEOUT_S)
        return status, fields

    scene.receiver.replies["/w"] = answer
    scene.webhook("w", "t/*")
    scene.put("/t/key/bad", 1)
    assert scene.wait_hook("w", lambda hook: hook["last_error"])["last_error"][:22] == "The receiver answered "
    scene.put("/t/key/good", 1)
    assert scene.events("w", 2) == [("Updated", "good"), ("Updated", "bad")]
    tries = [post for post in scene.receiver.posts if post.json["key"] == "bad"]
    assert (len(tries), len({post.headers["webhook-id"] for post in tries}), scene.receiver.at("/elsewhere")) == (
        4,
        1,
        [],
    )
    assert [b.at - a.at > least for a, b, least in zip(tries, tries[1:], [0.75, 1.5, 0.95])] == [True] * 3
    assert scene.paid("w")["last_error"] is None
    scene.receiver.replies["/w"] = 410
    scene.put("/t/key/last", 1)
    until(
        lambda: scene.node.request("GET", "/hooks/w", token=scene.admin).status == 404, "410 does not delete the hook"
    )


@pytest.mark.parametrize(
    "awaits_timeout", [pytest.param(False, id="brief"), pytest.param(True, id="long", marks=pytest.mark.soak)]
)
def test_a_receiver_that_never_answers_delays_nobody(scene, awaits_timeout):
    scene.start(*PUSH)
    scene.receiver.replies["/silent"] = scene.receiver.never
    scene.webhook("silent", "t/*")
    scene.webhook("quick", "t/*")
    scene.put_many("t", [f"k{number}" for number in range(200)])
    scene.events("quick", 200)
    # Its first requests have not timed out yet.
    assert (len(scene.receiver.wait("/silent", 8)), scene.metric("hook_failures_total")) == (8, 0)
    assert scene.request(200, "GET", "/hooks/silent").json["owed"] == 200
    if awaits_timeout:
        assert scene.wait_hook("silent", lambda hook: hook["last_error"])["last_error"] == "Timeout was reached"


def test_parallel_sets_how_many_requests_a_webhook_has_in_flight(scene):
    def check(counts):
        for name, count in counts.items():
            scene.receiver.wait(f"/{name}", count)
        # Each of these hooks has had time for a request too many when another hook has sent all changes.
        scene.webhook("quick", "marker/*")
        scene.put_many("marker", [f"k{number}" for number in range(100)])
        scene.events("quick", 100)
        for name, count in counts.items():
            posts = scene.receiver.at(f"/{name}")
            # After 15 s the first requests time out, and others take their places.
            assert [post for post in posts[count:] if post.at < posts[0].at + 10] == []
        assert {name: scene.request(200, "GET", f"/hooks/{name}").json["parallel"] for name in counts} == counts
        scene.request(204, "DELETE", "/hooks/quick")

    scene.start()
    counts = {"one": 1, "many": 64}
    for name, count in counts.items():
        scene.receiver.replies[f"/{name}"] = scene.receiver.never
        scene.webhook(name, "t/*", parallel=count)
    scene.put_many("t", [f"k{number}" for number in range(100)])
    check(counts)
    scene.node.kill()
    scene.receiver.posts.clear()
    scene.restart()
    check(counts)


def test_parallel_is_only_for_webhooks_and_keeps_the_order_of_each_log(scene):
    scene.start(*PUSH)
    for count in [0, 65, -1, 1.5, "8"]:
        scene.webhook("w", "t/*", status=400, parallel=count)
    scene.push("p", "t/*", status=400, parallel=2)
    scene.webhook("w", "t/*", parallel=64)
    keys = [f"k{number}" for number in range(10)]
    for number in range(10):
        scene.request(200, "POST", "/t/append", {"keys": keys, "value": number})
    posts = [post.json for post in scene.receiver.wait("/w", 100)]
    for key in keys:
        assert [post["value"] for post in posts if post["key"] == key] == list(range(10))
    scene.webhook("w", "t/*", status=200)
    assert "parallel" not in scene.request(200, "GET", "/hooks/w").json


def check_all_arrives(scene, name, states, entries, seconds=ARRIVAL_S):
    """`states` has each key's acknowledged value, None if it is gone. A write without an answer may be there too."""

    def missing():
        last, got = {}, []
        for event in [post.json for post in scene.receiver.at("/" + name, accepted=True)]:
            if event["event"] == "Appended":
                got.append(event["value"])
            else:
                last[event["key"]] = event.get("value", {}).get("value")
        firsts = [value for value in dict.fromkeys(got) if value in entries]
        return [key for key in states if last.get(key, "nothing") != states[key]] + (
            ["the log"] if firsts != entries else []
        )

    with suppress(AssertionError):
        until(lambda: not missing(), "", seconds=seconds, pause=0.2)
    assert missing() == []


def write_until_killed(scene, node, states, entries, kill):
    """Writes, deletes and appends. After 300 of them, `kill` runs beside them."""
    killer = threading.Thread(target=kill)
    start = len(states) * 1000
    with closing(Connection(node)) as http, suppress(OSError, AssertionError):
        for number in range(start, start + 10**6):
            key = f"k{number // 2 % 500}"
            states.pop(key, None)
            http.expect(201, "PUT", f"/t/key/{key}", {"value": number}, scene.admin)
            if is_gone := number % 7 == 0:
                http.expect(200, "DELETE", f"/t/key/{key}", None, scene.admin)
            states[key] = None if is_gone else number
            if number % 3 == 0:
                http.expect(201, "POST", "/inbox/append/log", {"value": number}, scene.admin)
                entries.append(number)
            if number == start + 300:
                killer.start()
            if number > start + 400 and not killer.is_alive():
                break
    assert killer.ident, "the writes failed before the kill"
    killer.join()


@pytest.mark.parametrize(
    ("failure_s", "arrival_s"),
    [pytest.param(3, ARRIVAL_S, id="brief"), pytest.param(60, LONG_ARRIVAL_S, id="long", marks=pytest.mark.soak)],
)
def test_every_last_state_and_entry_arrives_after_kills_and_a_receiver_that_fails(scene, failure_s, arrival_s):
    scene.start()
    scene.webhook("w", "t/*", "inbox/*")
    states, entries = {}, []
    write_until_killed(scene, scene.node, states, entries, scene.node.kill)
    scene.receiver.replies["/w"] = 503
    end = time.monotonic() + failure_s
    scene.restart()
    write_until_killed(scene, scene.node, states, entries, scene.node.kill)
    scene.restart()
    time.sleep(max(0, end - time.monotonic()))
    del scene.receiver.replies["/w"]
    check_all_arrives(scene, "w", states, entries, arrival_s)


def test_a_restart_repeats_nothing_old_and_tells_what_expired_meanwhile(scene):
    scene.start()
    scene.receiver.replies["/failing"] = 500
    scene.put("/t/key/older-than-the-hook?ttl=1ms", 1)
    until(lambda: scene.node.request("GET", "/t/key/older-than-the-hook").status == 404, "no expiry")
    scene.webhook("w", "t/*")
    scene.webhook("failing", "t/*")
    scene.put("/t/key/stays", 1)
    scene.put("/t/key/short?ttl=100ms", 1)
    until(lambda: ("Expired", "short") in scene.events("w"), "no expiry")
    scene.put("/t/key/later?ttl=10m", 1)
    scene.put("/t/key/long?ttl=10m", "x" * 5000)
    until(lambda: {("Updated", key) for key in ("stays", "later", "long")} <= set(scene.events("w")), "no events")
    scene.paid("w")
    scene.wait_checkpoint()
    scene.node.kill()
    before = len(scene.events("w"))
    scene.node.advance_clock(600)
    scene.restart()
    scene.events("w", before + 2)
    scene.put("/t/key/end", 1)
    until(lambda: ("Updated", "end") in scene.events("w"), "no event")
    assert sorted(set(scene.events("w")[before:])) == [("Expired", "later"), ("Expired", "long"), ("Updated", "end")]
    scene.wait_hook("failing", lambda hook: hook["owed"] == 5)


def test_the_deletions_of_a_flush_arrive_after_a_kill(scene):
    scene.start(shards=1)
    scene.put_many("default", [f"k{number}" for number in range(15_000)])
    scene.webhook("w", "default/k99*")
    scene.wait_checkpoint()
    with closing(Redis(scene.node)) as redis:
        redis("AUTH", ADMIN)
        redis("FLUSHDB")
        scene.restart()
    check_all_arrives(scene, "w", {f"k{number}": None for number in range(10_000) if str(number)[:2] == "99"}, [])


def test_only_what_was_missed_is_pushed(scene):
    scene.start(*PUSH)
    scene.push("p", "inbox/*", wait="1m", unless="online/ada")
    start = scene.node.now()
    scene.put("/inbox/key/shown", "1")
    scene.request(200, "DELETE", "/inbox/key/shown")
    scene.append("/inbox/append/log", "22")
    scene.request(204, "POST", "/hooks/p", {"seen": "inbox/log", "offset": scene.append("/inbox/append/log", "333")})
    scene.append("/inbox/append/log", "4444")
    scene.put("/inbox/key/missed", "old")
    scene.put("/inbox/key/missed?ttl=1h", "55555")
    scene.wait_checkpoint()
    # The last second of the wait is real.
    scene.node.advance_clock(max(0, start + 59 - scene.node.now()))
    assert sorted(scene.lengths("p", 2)) == [4, 5]
    assert [post.at + scene.node.ahead_s - start >= 59.99 for post in scene.receiver.posts] == [True, True]
    assert sorted(int(post.headers["ttl"]) // 100 for post in scene.receiver.posts) == [35, 864]
    scene.push("p", "inbox/*", unless="online/ada", status=200)
    scene.webhook("online", "online/*")
    with closing(Connection(scene.node)) as page:
        page.send(encode_request("GET", "/subscribe?hold=online/ada&linger=1s", token=scene.admin))
        assert page.head().status == 200
        scene.events("online", 1)
        scene.webhook("witness", "inbox/*")
        scene.put("/inbox/key/while-online", "666666")
        scene.append("/inbox/append/log", "666666")
        scene.events("witness", 2)
        scene.paid("p")
    assert scene.events("online", 2) == [("Updated", "ada"), ("Expired", "ada")]
    scene.put("/inbox/key/offline", "7777777")
    assert scene.lengths("p", 3)[2:] == [7]
    scene.receiver.replies["/p"] = 404
    scene.put("/inbox/key/last", "1")
    until(
        lambda: scene.node.request("GET", "/hooks/p", token=scene.admin).status == 404,
        "404 does not delete a push hook",
    )


def test_a_user_may_see_any_number_of_logs_and_the_node_keeps_only_the_last(scene):
    scene.start(*PUSH, "--quota-bytes", "100000")
    ada = scene.token("ada")
    scene.push("p", "inbox/*", token=ada)
    with closing(Connection(scene.node)) as http:
        for number in range(1500):
            http.expect(204, "POST", "/hooks/p", {"seen": f"inbox/{number}", "offset": f"{1:016}_{1:016}"}, ada)


def test_a_push_hook_owes_100_changes_and_sends_one_a_second_after_ten(scene):
    scene.start(*PUSH)
    scene.push("p", "t/*")
    start = time.time()
    scene.put_many("t", [f"k{number}" for number in range(300)])
    assert scene.receiver.wait("/p", 12)[11].at - start >= 1.99
    assert 50 < scene.request(200, "GET", "/hooks/p").json["owed"] <= 100
    scene.push("log", "logs/one", wait="1m")
    with closing(Connection(scene.node)) as http:
        http.send(
            b"".join(encode_request("POST", "/logs/append/one", {"value": "x" * n}, scene.admin) for n in range(1, 151))
        )
        assert {http.read().status for _ in range(150)} == {201}
    scene.wait_checkpoint()
    scene.node.advance_clock(60)
    assert scene.lengths("log", 3)[:3] == [51, 52, 53]


def test_a_push_reaches_no_private_address(scene):
    scene.start("--push-contact", "mailto:ops@example.org")
    for host in (
        "127.0.0.1 127.1 2130706433 0x7f000001 0.0.0.0 10.1.2.3 172.16.0.1 192.168.1.1 100.64.0.1 169.254.169.254 "
        "224.0.0.1 [::1] [::] [fe80::1] [fd00::1] [::ffff:127.0.0.1] [::ffff:8.8.8.8] [64:ff9b::a00:1] "
        "[2002:a00:1::] public.example@127.0.0.1 %31%32%37.0.0.1"
    ).split():
        scene.push("p", "t/*", endpoint=f"https://{host}/", status=400)
    for url in ["http://push.example/", "http://8.8.8.8/", "file:///etc/passwd", "https://a.example/\r\nX: y"]:
        scene.push("p", "t/*", endpoint=url, status=400)
    for host in ["169.254.169.254", "[fe80::1]", "[::ffff:169.254.169.254]"]:
        scene.webhook("w", "t/*", url=f"http://{host}/", status=400)
    scene.push("public", "unused/*", endpoint="https://8.8.8.8/")
    scene.push("name", "t/*", endpoint=f"https://localhost:{scene.receiver.port}/name")
    scene.put("/t/key/k", 1)
    assert "address is not allowed" in scene.wait_hook("name", lambda hook: hook["last_error"])["last_error"]


def test_a_push_follows_no_redirect_and_uses_no_proxy_and_no_connection_of_a_webhook(scene):
    scene.start(*PUSH, http_proxy="http://127.0.0.1:1")
    scene.receiver.replies["/p"] = lambda _: (307, {"Location": scene.receiver.url + "/inside"})
    scene.push("p", "t/*")
    scene.put("/t/key/k", 1)
    assert scene.wait_hook("p", lambda hook: hook["last_error"])["last_error"] == "The receiver answered 307"
    assert scene.receiver.at("/inside") == []
    scene.node.kill()
    scene.start("--push-contact", "mailto:ops@example.org", "--push-allow", "192.0.2.0/24")
    scene.webhook("w", "u/first", url=f"http://localhost:{scene.receiver.port}/w")
    scene.push("second", "u/second", endpoint=f"http://localhost:{scene.receiver.port}/second")
    scene.put("/u/key/first", 1)
    scene.events("w", 1)
    scene.put("/u/key/second", 1)
    assert "address is not allowed" in scene.wait_hook("second", lambda hook: hook["last_error"])["last_error"]
    assert scene.receiver.at("/second") == []


def test_a_hook_keeps_to_the_rights_of_its_maker(scene):
    scene.start(*PUSH)
    scene.request(200, "PUT", "/inbox", {"read": "granted", "write": "admin"})
    ada, narrow = scene.signed("ada", "--read", "inbox/ada/*"), scene.signed("ada", "--read", "inbox/other")
    scene.request(403, "PUT", "/hooks/w", {"topics": ["open/*"], "url": scene.receiver.url}, ada)
    scene.push("p", "inbox/bob/*", token=ada, status=403)
    scene.push("p", "inbox/ada/*", unless="inbox/bob/online", token=ada, status=403)
    assert scene.push("p", "inbox/*", token=ada)["url"] == scene.receiver.url
    scene.put("/inbox/key/bob/1", "1")
    scene.put("/inbox/key/ada/1", "22")
    assert scene.lengths("p", 1) == [2]
    scene.paid("p", token=ada)
    scene.push("p", "inbox/ada/*", wait="1m", token=ada, status=200)
    assert scene.request(200, "GET", "/hooks", token=narrow).json == {"hooks": [], "next": None}
    scene.request(404, "DELETE", "/hooks/p", token=narrow)
    scene.push("p", "inbox/other", token=narrow, status=409)
    scene.request(404, "GET", "/hooks/p", token=scene.signed("bob"))
    scene.put("/inbox/key/ada/2", "333")
    scene.wait_hook("p", lambda hook: hook["owed"] == 1, token=ada)
    scene.request(200, "PUT", "/inbox", {"read": "admin"})
    scene.node.advance_clock(60)
    scene.paid("p", token=scene.signed("ada"))
    assert scene.lengths("p", 1) == [2]
    (listed,) = scene.request(200, "GET", "/admin/hooks").json["hooks"]
    assert (listed["owner"], listed["kind"]) == ("app:ada", "push")
    scene.request(204, "DELETE", "/admin/hooks/" + listed["id"])
    for number in range(32):
        scene.push(f"h{number:02}", "open/*", token=ada)
    scene.push("more", "open/*", token=ada, status=429)
    first = scene.request(200, "GET", "/hooks?limit=30", token=ada).json
    rest = scene.request(200, "GET", "/hooks?cursor=" + first["next"], token=ada).json
    assert (len(first["hooks"]), [hook["name"] for hook in rest["hooks"]], rest["next"]) == (30, ["h30", "h31"], None)


def test_a_push_hook_outlives_a_login_but_not_a_key_a_password_or_an_account(scene):
    scene.start(*PUSH)

    def names():
        return sorted(hook["name"] for hook in scene.request(200, "GET", "/admin/hooks").json["hooks"])

    tokens = {name: scene.token(name) for name in ["one", "all", "password", "deleted", "key"]}
    key = scene.request(201, "POST", "/apikeys", {"name": "k"}, tokens["key"]).json
    for name, token in {**tokens, "key": key["key"]}.items():
        scene.push(name, "t/*", token=token)
    scene.restart()
    assert names() == sorted(tokens)
    for path, body, name in [
        ("/logout", {}, "one"),
        ("/logout", {"all": True}, "all"),
        ("/password", {"secret": ADMIN, "new_secret": "another secret"}, "password"),
    ]:
        assert scene.node.request("POST", path, body, tokens[name]).status // 100 == 2
    assert scene.node.request("DELETE", "/admin/users/deleted", token=scene.admin).status // 100 == 2
    scene.request(204, "DELETE", "/apikeys/" + key["id"], token=tokens["key"])
    until(lambda: scene.metric("hooks") == 1, "ended hooks stay", pause=0.05)
    scene.put("/t/key/k", 1)
    scene.receiver.wait("/one", 1)
    assert (names(), len(scene.receiver.posts)) == (["one"], 1)


def test_the_log_names_a_webhook_that_has_ended_with_its_api_key(scene):
    scene.start()
    key = scene.request(201, "POST", "/apikeys", {"name": "k", "scopes": ["read", "write", "admin"]}).json
    scene.request(201, "PUT", "/hooks/orders", {"topics": ["t/*"], "url": scene.receiver.url}, key["key"])
    scene.request(204, "DELETE", "/apikeys/" + key["id"])
    scene.request(404, "GET", "/hooks/orders")
    until(lambda: "webhook deleted hook=orders" in scene.node.log(), "the log does not say so", scene.node)


def test_mistakes_are_refused_and_the_push_key_is_kept(scene):
    scene.start(shards=1)
    scene.request(501, "GET", "/push-key", token="")
    scene.push("p", "t/*", status=501)
    scene.request(401, "GET", "/hooks", token="")
    url = scene.receiver.url
    for body in [
        {},
        [],
        {"topics": [], "url": url},
        {"topics": ["t"], "url": url},
        {"topics": ["_hooks/*"], "url": url},
        {"topics": ["t/*"]},
        {"topics": ["t/*"], "url": 1},
        {"topics": ["t/*"], "url": url, "wait": "2d"},
        {"topics": ["t/*"], "url": url, "unless": "t/*"},
        {"topics": ["t/*"], "url": url, "other": 1},
        {"topics": ["t/*"], "push": {"endpoint": url, "keys": {**PUSH_KEYS, "p256dh": "B" + "A" * 86}}},
    ]:
        scene.request(400, "PUT", "/hooks/h", body)
    scene.webhook("a/b", "t/*", status=400)
    scene.node.kill()
    scene.start(*PUSH, shards=2)
    key = scene.request(200, "GET", "/push-key", token="").json
    scene.restart()
    assert (scene.request(200, "GET", "/push-key", token="").json, len(key["key"])) == (key, 87)


def burst(scene, count):
    """Mallory writes more keys than a webhook has space for, between the entries of her log. Returns what must arrive."""
    scene.start("--client-memory", "4MiB", "--max-value", "64KiB")
    scene.webhook("w", "t/*")
    scene.webhook("dead", "t/*", url="http://127.0.0.1:9/")
    mallory, keys = scene.token("mallory"), [str(number).ljust(1000, "k") for number in range(count)]
    for start in range(0, count, 50):
        assert (
            scene.node.request("POST", "/t/store", dict.fromkeys(keys[start : start + 50], 1), mallory).status // 100
            == 2
        )
    for entry in range(5):
        scene.append("/t/append/" + "log".ljust(1010, "g"), entry, token=mallory)
    scene.request(200, "DELETE", "/t/key/" + keys[-1], token=mallory)
    until(lambda: "hooks fall behind" in scene.node.log(), "the burst fits", scene.node)
    return dict.fromkeys(keys, 1) | {keys[-1]: None}, list(range(5))


def test_a_burst_stops_no_webhook_and_the_owners_of_the_keys_take_turns(scene):
    permits = threading.Semaphore(0)
    scene.receiver.replies["/w"] = lambda _: (permits.acquire(timeout=TIMEOUT_S), (204, {}))[1]
    states, entries = burst(scene, 1500)
    scene.webhook("witness", "t/alice")
    scene.put("/t/key/alice", 1, token=scene.token("alice"))
    scene.events("witness", 1)
    permits.release(50)
    until(lambda: any(post.json["key"] == "alice" for post in scene.receiver.at("/w")), "alice waits behind the burst")
    permits.release(100_000)
    check_all_arrives(scene, "w", states, entries)
    assert (scene.paid("w")["stopped"], scene.metric("hooks_stopped"), "pool_full" in scene.node.log()) == (
        False,
        0,
        False,
    )


def test_a_burst_of_keys_that_the_receiver_rejects_holds_up_no_other_owners_burst(scene):
    is_open = threading.Event()
    scene.receiver.replies["/w"] = lambda post: (
        400 if is_open.wait(TIMEOUT_S) and post.json["key"][0].isdigit() else 204,
        {},
    )
    burst(scene, 2500)
    keys = [f"a{number}".ljust(1000, "k") for number in range(1000)]
    # Once the scans for two owners' missed changes begin, the 4 MiB have no space for a long body.
    for key in keys:
        scene.put("/t/key/" + key, 1)
    scene.append("/t/append/orders", "order")
    is_open.set()
    check_all_arrives(scene, "w", dict.fromkeys(keys, 1), ["order"])


def test_a_user_with_many_hooks_on_her_own_keys_does_not_hold_up_an_announcement(scene):
    scene.start(*PUSH, shards=1)
    mallory, alice = scene.signed("mallory"), scene.signed("alice")
    for number in range(32):
        scene.push(f"m{number}", *[f"m/{'k' * (200 - cut)}*" for cut in range(64)], token=mallory, wait="1h")
    scene.push("all", "inbox/*", token=alice, wait="1h")
    scene.push("last", "inbox/last", token=alice)
    for turn in range(6):
        keys = [f"{'k' * 200}{turn}-{number}" for number in range(500)]
        assert scene.node.request("POST", "/m/store", dict.fromkeys(keys, 1), mallory).status // 100 == 2
    scene.put_many("inbox", [str(number) for number in range(3000)])
    scene.put("/inbox/key/last", 1)
    scene.receiver.wait("/last", 1)


def test_deletions_that_had_no_space_outlast_many_later_ones(scene):
    keys = delete_in_a_burst(scene, "256MiB")
    check_all_arrives(scene, "w", dict.fromkeys(keys), [])
    assert "missed deletions" not in scene.node.log()


def test_deletions_that_a_webhook_may_have_missed_are_a_problem(scene):
    delete_in_a_burst(scene, "16MiB")
    until(
        lambda: b"missed deletions" in scene.request(200, "GET", "/admin/problems").body,
        "no problem says so",
        scene.node,
        pause=0.1,
    )


def delete_in_a_burst(scene, memory):
    is_open = threading.Event()
    scene.receiver.replies["/w"] = lambda _: (204 if is_open.wait(TIMEOUT_S) else 500, {})
    scene.start("--client-memory", "4MiB", "--max-value", "1MiB", "--max-memory", memory, shards=1)
    keys = [str(number).ljust(900, "k") for number in range(2000)]
    scene.put_many("t", keys)
    scene.put_many("other", [str(number) for number in range(17_000)])
    scene.webhook("w", "t/*")
    for table in "t", "other":
        scene.request(200, "DELETE", f"/{table}/keys?prefix=")
    is_open.set()
    return keys


def long_keys(prefix, count):
    return [f"{prefix}-{number}".ljust(1000, "k") for number in range(count)]


def test_a_user_cannot_fill_a_shard_with_the_pending_changes_of_a_webhook(scene):
    limits = ["--max-memory", "32MiB", "--client-memory", "32MiB", "--max-value", "64KiB", "--quota-bytes", "512KiB"]
    scene.start(*limits, shards=4)
    scene.webhook("w", "t/*", wait="1h")
    mallory, alice = scene.token("mallory"), scene.token("alice")
    for turn in range(140):
        assert scene.node.request("POST", "/t/store", dict.fromkeys(long_keys(turn, 50), 1), mallory).status // 100 == 2
        scene.request(200, "DELETE", "/t/keys?prefix=", token=mallory)
    for _ in range(3):
        scene.wait_checkpoint()
    for number in range(40):
        scene.put(f"/notes/key/{number}", "x" * 1000, token=alice)


def fill_memory(scene):
    for count in 100, 1:
        for turn in range(1000):
            batch = dict.fromkeys(long_keys(f"{count}-{turn}", count), 1)
            if scene.node.request("POST", "/other/store", batch, scene.admin).status == 507:
                break


def check_admin_has_room(scene):
    for _ in range(3):
        scene.wait_checkpoint()
    for number in range(40):
        scene.request(200, "PUT", f"/table{number}", {"read": "admin"})
    scene.request(200, "POST", "/token/revoke", {"sub": "mallory"})


def test_the_pending_changes_of_a_webhook_leave_the_admins_reserve_on_a_full_node(scene):
    scene.start("--max-memory", "16MiB", "--max-value", "1MiB", shards=1)
    keys = long_keys("order", 1000)
    # A record grows when it is first replaced, and a full node would refuse that.
    for value in 1, 2:
        scene.put_many("t", keys, value)
    scene.webhook("w", "t/*", wait="1h")
    fill_memory(scene)
    scene.put_many("t", keys, 3)
    check_admin_has_room(scene)


@pytest.mark.all
def test_an_announcement_to_many_devices_leaves_the_admins_reserve_on_a_full_node(scene):
    scene.start(*PUSH, "--max-memory", "12MiB", "--max-value", "1MiB", shards=1)
    for value in 1, 2:
        scene.put_many("t", ["news"], value)
    hook = {"topics": ["t/news"], "wait": "1h", "push": {"endpoint": scene.receiver.url + "/all", "keys": PUSH_KEYS}}
    with closing(Connection(scene.node)) as http:
        for number in range(3000):
            http.expect(201, "PUT", f"/hooks/device{number}", hook, scene.admin)
    fill_memory(scene)
    scene.put_many("t", ["news"], 3)
    until(lambda: scene.metric("hooks_pending") == 3000, "not every device has a pending push", scene.node)
    check_admin_has_room(scene)


def test_what_a_full_webhook_has_missed_arrives_after_a_kill(scene):
    scene.receiver.replies["/w"] = scene.receiver.never
    states, entries = burst(scene, 1500)
    scene.wait_checkpoint()
    scene.node.kill()
    scene.receiver.replies["/w"] = lambda post: (204 if post.json["key"] == "alice" else 500, {})
    scene.restart()
    scene.append("/t/append/alice", "hers", token=scene.token("alice"))
    assert scene.events("w", 1) == [("Appended", "alice")]
    del scene.receiver.replies["/w"]
    scene.webhook("w", "t/*", status=200)
    check_all_arrives(scene, "w", states, entries)


def test_one_command_with_more_changes_than_its_shard_can_keep_arrives_whole(scene):
    scene.start("--client-memory", "4MiB", "--max-value", "1MiB", shards=1)
    scene.webhook("w", "default/*")
    keys = [str(number).ljust(500, "k") for number in range(1200)]
    with closing(Redis(scene.node)) as redis:
        redis("AUTH", ADMIN)
        redis("MSET", *[argument for key in keys for argument in (key, "x")])
    until(lambda: {key for _, key in scene.events("w")} == set(keys), "a change is lost", scene.node, pause=0.2)
    assert "hooks fall behind" in scene.node.log()


@pytest.mark.soak
def test_a_burst_of_120000_keys_arrives_whole(scene):
    scene.start("--client-memory", "106MiB")
    scene.webhook("w", "t/*")
    keys = [f"k{number}" for number in range(120_000)]
    scene.put_many("t", keys)
    until(lambda: len(scene.receiver.posts) >= len(keys), "the hook does not go on", scene.node, seconds=600, pause=0.5)
    check_all_arrives(scene, "w", dict.fromkeys(keys, 1), [], LONG_ARRIVAL_S)
    assert len(scene.receiver.posts) < 2 * len(keys)


def sender(scene, nodes):
    def one():
        sending = [node for node in nodes if scene.metric("hooks", node)]
        return len(sending) == 1 and sending[0]

    return until(one, "there is not one sender", nodes[0], pause=0.1)


@pytest.mark.all
def test_deletions_that_a_webhook_may_have_missed_are_a_problem_in_a_cluster_too(scene):
    limits = {"NEEDLETAIL_MAX_MEMORY": "12MiB", "NEEDLETAIL_CLIENT_MEMORY": "4MiB", "NEEDLETAIL_MAX_VALUE": "1MiB"}
    scene.start_three(lambda node: limits)
    scene.receiver.replies["/w"] = 503
    scene.webhook("w", "t/*")
    scene.node = sender(scene, scene.nodes)
    for turn in range(40):
        scene.put_many("t", long_keys(turn, 100))
        scene.request(200, "DELETE", "/t/keys?prefix=")
    del scene.receiver.replies["/w"]
    scene.webhook("w", "t/*", status=200)
    until(
        lambda: b"missed deletions" in scene.request(200, "GET", "/admin/problems").body,
        "no problem says so",
        scene.node,
        pause=0.1,
    )


@pytest.mark.soak
def test_deletions_that_a_full_node_could_not_store_as_pending_outlast_a_late_takeover(scene):
    scene.start_three(lambda node: {"NEEDLETAIL_MAX_MEMORY": "32MiB", "NEEDLETAIL_MAX_VALUE": "1MiB"}, shards=4)
    scene.receiver.replies["/w"] = 503
    keys = long_keys("order", 500)
    scene.put_many("t", keys)
    scene.webhook("w", "t/*")
    first = scene.node = sender(scene, scene.nodes)
    fill_memory(scene)
    scene.request(200, "DELETE", "/t/keys?prefix=")
    # A cluster keeps the real time, and usually forgets a deletion after two minutes.
    time.sleep(135)
    first.drain()
    del scene.receiver.replies["/w"]
    scene.node = sender(scene, [node for node in scene.nodes if node is not first])
    check_all_arrives(scene, "w", dict.fromkeys(keys), [])


@pytest.mark.all
def test_a_sender_without_its_database_keeps_the_hooks_of_new_keys_and_users(scene, postgres):
    database = postgres.new_database()
    subprocess.run([binary(), "migrate"], env={"DATABASE_URL": postgres.url(database)}, check=True)
    sql = scene.enter_context(closing(Session(postgres.url(database))))
    for number in 1, 2, 3:
        sql(f"CREATE ROLE node{number} LOGIN SUPERUSER")
    scene.start_three(lambda node: {"DATABASE_URL": postgres.url(database, node.name)})
    scene.webhook("w", "t/*")
    first = sender(scene, scene.nodes)
    scene.node = next(node for node in scene.nodes if node is not first)
    sql(f"ALTER ROLE {first.name} NOLOGIN")
    sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{first.name}'")
    until(lambda: "database unreachable" in first.log(), "the sender keeps its database", first)
    key = scene.request(201, "POST", "/apikeys", {"name": "k", "scopes": ["read", "write", "admin"]}).json
    scene.request(200, "PUT", "/hooks/w", {"topics": ["t/*"], "url": scene.receiver.url + "/w"}, key["key"])
    scene.push("p", "t/*", token=scene.token("ada"))
    scene.append("/t/append/log", "1")
    assert (scene.events("w", 1), scene.lengths("p", 1)) == ([("Appended", "log")], [1])
    scene.request(204, "DELETE", "/apikeys/" + key["id"])
    sql(f"ALTER ROLE {first.name} LOGIN")
    until(lambda: scene.node.request("GET", "/hooks/w", token=scene.admin).status == 404, "the hook outlives its key")


@pytest.mark.all
@pytest.mark.soak
def test_one_node_sends_and_any_node_takes_requests(scene):
    scene.start_three()
    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(lambda node: scene.request(200, "GET", "/push-key", node=node).body, scene.nodes))) == 1
    scene.node = scene.nodes[2]
    scene.webhook("w", "t/*", "strong/*")
    scene.request(200, "PUT", "/strong", {"consistency": "strong"})
    for number, node in enumerate(scene.nodes):
        scene.put(f"/t/key/k{number}", 1, node=node)
        scene.put(f"/strong/key/s{number}", 1, node=node)
        scene.append("/strong/append/log", number, node=node)
    scene.events("w", 9)
    others = [node for node in scene.nodes if node is not sender(scene, scene.nodes)]
    scene.push("p", "inbox/*", wait="3s")
    scene.request(
        204, "POST", "/hooks/p", {"seen": "inbox/log", "offset": scene.append("/inbox/append/log", "1")}, node=others[0]
    )
    scene.append("/inbox/append/log", "22")
    scene.wait_hook("p", lambda hook: hook["owed"] >= 1, node=others[1])
    assert scene.lengths("p", 1) == [2]
    scene.paid("p", node=others[1])
    assert sorted(key for _, key in scene.events("w")) == "k0 k1 k2 log log log s0 s1 s2".split()


@pytest.mark.parametrize(
    ("failure_s", "arrival_s"),
    [
        pytest.param(3, ARRIVAL_S, id="brief", marks=pytest.mark.all),
        pytest.param(60, LONG_ARRIVAL_S, id="long", marks=pytest.mark.soak),
    ],
)
def test_another_node_takes_over_and_every_last_state_and_entry_arrives(scene, failure_s, arrival_s):
    scene.start_three()
    scene.webhook("w", "t/*", "inbox/*")
    scene.put("/t/key/old", 1)
    scene.events("w", 1)
    time.sleep(2)
    first = sender(scene, scene.nodes)
    others = [node for node in scene.nodes if node is not first]
    scene.node = others[1]
    states, entries = {"brief": None}, []
    scene.put("/t/key/brief?ttl=3s", 1)
    write_until_killed(scene, scene.node, states, entries, first.kill)
    check_all_arrives(scene, "w", states, entries, arrival_s)
    second = sender(scene, others)
    first.start().wait_ready()
    assert sender(scene, scene.nodes).name == second.name
    scene.receiver.replies["/w"] = 503
    end = time.monotonic() + failure_s
    scene.node = first
    write_until_killed(scene, scene.node, states, entries, second.kill)
    time.sleep(max(0, end - time.monotonic()))
    del scene.receiver.replies["/w"]
    check_all_arrives(scene, "w", states, entries, arrival_s)
    assert scene.events("w").count(("Updated", "old")) == 1


@pytest.mark.all
def test_a_node_that_takes_over_sends_the_entries_of_the_gap_before_newer_ones(scene):
    scene.start_three()
    logs, keys = [f"log{number}" for number in range(10)], [f"k{number}" for number in range(200)]
    scene.webhook("w", "t/*")
    # The new sender needs a while to scan these records, to restore what these hooks owe, and to give them a change.
    scene.put_many("other", [f"k{number}" for number in range(50_000)])
    for number in range(90):
        scene.webhook(f"idle{number}", "busy/*", wait="1h")
    scene.put_many("busy", keys)
    first = sender(scene, scene.nodes)
    scene.node = next(node for node in scene.nodes if node is not first)
    scene.wait_hook("idle89", lambda hook: hook["owed"] == len(keys))
    first.kill()
    scene.put_many("busy", keys, value=2)

    def append_until_sent():
        scene.node.request("POST", "/t/append", {"keys": logs, "value": 1}, scene.admin)
        return scene.receiver.posts

    def arrived(log):
        return list(dict.fromkeys(post.json["offset"] for post in scene.receiver.at("/w") if post.json["key"] == log))

    until(append_until_sent, "no node takes over", seconds=ARRIVAL_S, pause=0.02)
    for log in logs:
        entries = scene.request(200, "GET", f"/t/entries/{log}?limit=1000").json["entries"]
        offsets = sorted(entry["offset"] for entry in entries)
        until(lambda: offsets[-1] in arrived(log), "the last entry does not arrive", seconds=LONG_ARRIVAL_S, pause=0.2)
        assert arrived(log) == offsets
