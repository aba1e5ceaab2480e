"""Webhooks and pushes, as their receivers see them.

--cluster runs the tests of three nodes instead. With --long a receiver fails for a minute, and not for
three seconds, and the limits are reached.
"""

import base64
import hmac
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

from harness import TIMEOUT_S, TOP, until
from harness.http1 import Connection, request
from harness.machine import engine
from harness.members import ADMIN, Member
from harness.node import Node, binary
from harness.ports import free_port
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis

PUSH = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
#: What encryption adds to a push. These tests tell messages apart by their lengths.
SEALING = 103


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

    def start_three(self):
        self.nodes = [Member(n, [binary(), "--engine", engine(), "--ttl", "3000", *PUSH], self.home) for n in (1, 2, 3)]
        for node in self.nodes:
            self.callback(node.kill)
            node.start(None if node is self.nodes[0] else self.nodes[0]).wait_ready()
        for node in self.nodes:
            until(lambda: node.hears() == 3, "a node does not hear the others", node, pause=0.05)
            node.wait_ready()
        self.node = self.nodes[0]
        self.admin = self.token("admin")

    def restart(self):
        self.node.kill()
        self.node.start()
        self.node.wait_ready()

    def token(self, user):
        return self.ask(200, "POST", f"/auth/{user}", {"secret": ADMIN}, "").json["token"]

    def signed(self, name, *options):
        return subprocess.check_output(
            [binary(), "token", "--dir", self.node.directory, "--sub", name, *options], text=True
        ).strip()

    def ask(self, status, method, path, body=None, token=None, node=None):
        with closing(Connection(node or self.node)) as http:
            return http.expect(status, method, path, body, self.admin if token is None else token)

    def put(self, path, value, **more):
        self.ask(201, "PUT", path, {"value": value}, **more)

    def put_many(self, table, keys, value=1):
        for start in range(0, len(keys), 1000):
            answer = self.node.ask(
                "POST", f"/{table}/store", dict.fromkeys(keys[start : start + 1000], value), self.admin
            )
            assert answer.status // 100 == 2

    def append(self, path, value, **more):
        return self.ask(201, "POST", path, {"value": value}, **more).json["offset"]

    def webhook(self, name, *topics, status=201, **more):
        body = {"topics": topics, "url": f"{self.receiver.url}/{name}", **more}
        return self.ask(status, "PUT", f"/hooks/{name}", body).json

    def push(self, name, *topics, status=201, token=None, endpoint=None, **more):
        push = {"endpoint": endpoint or f"{self.receiver.url}/{name}", "expirationTime": None, "keys": PUSH_KEYS}
        return self.ask(status, "PUT", f"/hooks/{name}", {"topics": topics, "push": push, **more}, token).json

    def wait_hook(self, name, condition, **more):
        def holds():
            hook = self.ask(200, "GET", f"/hooks/{name}", **more).json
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
            self.ask(200, "GET", "/t/count?prefix=none")

    def events(self, name, count=0):
        return [(post.json["event"], post.json["key"]) for post in self.receiver.wait("/" + name, count, accepted=True)]

    def lengths(self, name, count):
        return [len(post.body) - SEALING for post in self.receiver.wait("/" + name, count)]

    def metric(self, name, node=None):
        text = (node or self.node).ask("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
        return int(re.search(rf"^needletail_{name} (\d+)", text, re.M)[1])


def test_a_webhook_gets_each_later_event_of_its_topics_and_is_signed(s):
    s.start()
    s.put("/orders/key/before", 0)
    secret = s.webhook("all", "orders/*", "orders/a", "users/ada")["secret"]
    s.put("/users/key/adam", 0)
    s.put("/other/key/a", 0)
    s.put("/orders/key/a", {"n": 1})
    post = s.receiver.wait("/all", 1)[0]
    assert post.json == {
        "event": "Updated",
        "table": "orders",
        "key": "a",
        "value": s.ask(200, "GET", "/orders/key/a").json,
    }
    signed = f"{post.headers['webhook-id']}.{post.headers['webhook-timestamp']}.".encode() + post.body
    code = hmac.digest(base64.b64decode(secret.removeprefix("whsec_")), signed, "sha256")
    assert post.headers["webhook-signature"] == "v1," + base64.b64encode(code).decode()
    s.ask(200, "DELETE", "/orders/key/a")
    s.events("all", 2)
    s.put("/users/key/ada?ttl=1m", 1)
    s.events("all", 3)
    s.node.advance_clock(60)
    assert s.events("all", 4) == [("Updated", "a"), ("Deleted", "a"), ("Updated", "ada"), ("Expired", "ada")]
    assert len({post.headers["webhook-id"] for post in s.receiver.posts}) == 4
    s.put("/orders/key/long", "x" * 900_000)
    assert len(s.receiver.wait("/all", 5)[4].json["value"]["value"]) == 900_000
    s.paid("all")
    assert [s.metric(name) for name in ("hooks", "hooks_owed", "hook_deliveries_total")] == [1, 0, 5]
    assert "secret" not in s.webhook("all", "default/*", status=200)
    with closing(Redis(s.node)) as redis:
        redis("AUTH", ADMIN)
        redis("HSET", "hash", "field", "1")
    assert s.events("all", 6)[5:] == [("Updated", "hash")]
    s.ask(204, "DELETE", "/hooks/all")
    s.ask(404, "GET", "/hooks/all")
    s.put("/default/key/unheard", 1)
    s.webhook("all", "default/*")
    s.put("/default/key/heard", 1)
    assert s.events("all", 7)[6:] == [("Updated", "heard")]


def test_all_credentials_of_the_admin_own_the_same_hooks_also_those_of_an_older_version(s):
    """In the backup, a login has put b and twice, `token --admin` a and twice, and an admin with the sub root c."""

    def names(token, cursor=""):
        page = s.ask(200, "GET", "/hooks?limit=2" + cursor, token=token).json
        return [hook["name"] for hook in page["hooks"]] + (
            names(token, "&cursor=" + page["next"]) if page["next"] else []
        )

    backup = TOP + "/Tests/Support/Fixtures/admin-hooks-1.2.0.backup"
    subprocess.run([binary(), "restore", backup, s.home + "/data"], check=True, capture_output=True)
    s.start()
    key = s.ask(201, "POST", "/apikeys", {"name": "k", "scopes": ["read", "write", "admin"]}).json["key"]
    admins = [s.signed("admin", "--admin"), s.admin, key, s.signed("root", "--admin")]
    for s.admin in admins:
        s.webhook("new", "t/*", status=201 if s.admin == admins[0] else 200)
        assert [s.webhook(name, "t/*", status=200)["owner"] for name in "abc"] == ["admin"] * 3
        assert names(s.admin) == ["a", "b", "c", "new", "twice", "twice"]
    assert len(s.ask(200, "GET", "/admin/hooks?owner=admin").json["hooks"]) == 6
    assert [names(s.signed("admin")), names(s.signed("root", "--admin", "--read", "t/*"))] == [[], []]
    s.put("/t/key/k", 1)
    assert s.events("a", 1) == [("Updated", "k")]
    for name in "a", "new", "twice", "twice":
        s.ask(204, "DELETE", "/hooks/" + name)
    s.restart()
    assert names(key) == ["b", "c"]


def test_changes_of_a_key_that_wait_are_merged_and_entries_of_a_log_are_not(s):
    s.start("--fsync", "always")
    gate = threading.Event()
    s.receiver.answers["/w"] = lambda _: (gate.wait(), (204, {}))[1]
    s.append("/t/append/log", "before")
    s.webhook("w", "t/*")
    s.put("/t/key/k", 0)
    s.receiver.wait("/w", 1)
    for number in range(1, 21):
        s.put("/t/key/k", number)
    offsets = [s.append("/t/append/log", number) for number in range(30)]
    s.wait_hook("w", lambda hook: hook["owed"] == 31)
    gate.set()
    s.paid("w")
    events = [post.json for post in s.receiver.posts]
    assert [event["value"]["value"] for event in events if event["key"] == "k"] == [0, 20]
    assert [(event["offset"], event["value"]) for event in events if event["key"] == "log"] == list(
        zip(offsets, range(30))
    )
    with closing(Connection(s.node)) as http:
        http.expect(204, "POST", "/t/log/log", b"", s.admin, ["Stream-Closed: true"])
    assert s.events("w", 33)[32:] == [("Closed", "log")]


def test_a_webhook_goes_on_at_the_oldest_entry_that_is_kept_and_counts_the_gap(s):
    s.start()
    s.webhook("w", "t/log", wait="1m")
    with closing(Connection(s.node)) as http:
        http.send(b"".join(request("POST", "/t/append/log?keep=3", {"value": n}, s.admin) for n in range(10)))
        assert {http.read().status for _ in range(10)} == {201}
    s.wait_hook("w", lambda hook: hook["owed"] == 10)
    s.node.advance_clock(60)
    s.events("w", 3)
    s.paid("w")
    assert ([post.json["value"] for post in s.receiver.posts], s.metric("hook_gaps_total")) == ([7, 8, 9], 1)


def test_unless_tells_nothing_of_a_key_that_another_user_owns(s):
    s.start(*PUSH)
    s.ask(200, "PUT", "/online", {"read": "owner"})
    s.push("p", "t/*", unless="online/bob", token=s.token("ada"))
    with closing(Connection(s.node)) as page:
        page.send(request("GET", "/subscribe?hold=online/bob", token=s.token("bob")))
        assert page.head().status == 200
        s.put("/t/key/k", 1)
        s.receiver.wait("/p", 1)


def test_a_failure_is_tried_again_under_the_same_id_and_holds_back_no_other_key(s):
    s.start()
    answers = iter(
        [(500, {}), (302, {"Location": s.receiver.url + "/elsewhere"}), (429, {"Retry-After": "1"}), (200, {})]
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

    s.receiver.answers["/w"] = answer
    s.webhook("w", "t/*")
    s.put("/t/key/bad", 1)
    assert s.wait_hook("w", lambda hook: hook["last_error"])["last_error"][:22] == "The receiver answered "
    s.put("/t/key/good", 1)
    assert s.events("w", 2) == [("Updated", "good"), ("Updated", "bad")]
    tries = [post for post in s.receiver.posts if post.json["key"] == "bad"]
    assert (len(tries), len({post.headers["webhook-id"] for post in tries}), s.receiver.at("/elsewhere")) == (4, 1, [])
    assert [b.at - a.at > least for a, b, least in zip(tries, tries[1:], [0.75, 1.5, 0.95])] == [True] * 3
    assert s.paid("w")["last_error"] is None
    s.receiver.answers["/w"] = 410
    s.put("/t/key/last", 1)
    until(lambda: s.node.ask("GET", "/hooks/w", token=s.admin).status == 404, "410 does not delete the hook")


def test_a_receiver_that_never_answers_delays_nobody(s):
    s.start(*PUSH)
    s.receiver.answers["/silent"] = s.receiver.never
    s.webhook("silent", "t/*")
    s.webhook("quick", "t/*")
    s.put_many("t", [f"k{number}" for number in range(200)])
    s.events("quick", 200)
    # Its first requests have not timed out yet.
    assert (len(s.receiver.wait("/silent", 8)), s.metric("hook_failures_total")) == (8, 0)
    assert s.ask(200, "GET", "/hooks/silent").json["owed"] == 200
    if options.long:
        assert s.wait_hook("silent", lambda hook: hook["last_error"])["last_error"] == "Timeout was reached"


def test_parallel_sets_how_many_requests_a_webhook_has_in_flight(s):
    def check(counts):
        for name, count in counts.items():
            s.receiver.wait(f"/{name}", count)
        # Each of these hooks has had time for a request too many when another hook has sent all changes.
        s.webhook("quick", "marker/*")
        s.put_many("marker", [f"k{number}" for number in range(100)])
        s.events("quick", 100)
        for name, count in counts.items():
            posts = s.receiver.at(f"/{name}")
            # After 15 s the first requests time out, and others take their places.
            assert [post for post in posts[count:] if post.at < posts[0].at + 10] == []
        assert {name: s.ask(200, "GET", f"/hooks/{name}").json["parallel"] for name in counts} == counts
        s.ask(204, "DELETE", "/hooks/quick")

    s.start()
    counts = {"one": 1, "many": 64}
    for name, count in counts.items():
        s.receiver.answers[f"/{name}"] = s.receiver.never
        s.webhook(name, "t/*", parallel=count)
    s.put_many("t", [f"k{number}" for number in range(100)])
    check(counts)
    s.node.kill()
    s.receiver.posts.clear()
    s.restart()
    check(counts)


def test_parallel_is_only_for_webhooks_and_keeps_the_order_of_each_log(s):
    s.start(*PUSH)
    for count in [0, 65, -1, 1.5, "8"]:
        s.webhook("w", "t/*", status=400, parallel=count)
    s.push("p", "t/*", status=400, parallel=2)
    s.webhook("w", "t/*", parallel=64)
    keys = [f"k{number}" for number in range(10)]
    for number in range(10):
        s.ask(200, "POST", "/t/append", {"keys": keys, "value": number})
    posts = [post.json for post in s.receiver.wait("/w", 100)]
    for key in keys:
        assert [post["value"] for post in posts if post["key"] == key] == list(range(10))
    s.webhook("w", "t/*", status=200)
    assert "parallel" not in s.ask(200, "GET", "/hooks/w").json


def check_all_arrives(s, name, states, entries):
    """`states` has each key's acknowledged value, None if it is gone. A write without an answer may be there too."""

    def missing():
        last, got = {}, []
        for event in [post.json for post in s.receiver.at("/" + name, accepted=True)]:
            if event["event"] == "Appended":
                got.append(event["value"])
            else:
                last[event["key"]] = event.get("value", {}).get("value")
        firsts = [value for value in dict.fromkeys(got) if value in entries]
        return [key for key in states if last.get(key, "nothing") != states[key]] + (
            ["the log"] if firsts != entries else []
        )

    with suppress(AssertionError):
        until(lambda: not missing(), "", seconds=150 if options.long else 60, pause=0.2)
    assert missing() == []


def write_until_killed(s, node, states, entries, kill):
    """Writes, deletes and appends. After 300 of them, `kill` runs beside them."""
    killer = threading.Thread(target=kill)
    start = len(states) * 1000
    with closing(Connection(node)) as http, suppress(OSError, AssertionError):
        for number in range(start, start + 10**6):
            key = f"k{number // 2 % 500}"
            states.pop(key, None)
            http.expect(201, "PUT", f"/t/key/{key}", {"value": number}, s.admin)
            if is_gone := number % 7 == 0:
                http.expect(200, "DELETE", f"/t/key/{key}", None, s.admin)
            states[key] = None if is_gone else number
            if number % 3 == 0:
                http.expect(201, "POST", "/t/append/log", {"value": number}, s.admin)
                entries.append(number)
            if number == start + 300:
                killer.start()
            if number > start + 400 and not killer.is_alive():
                break
    if not killer.ident:
        raise AssertionError("the writes failed before the kill")
    killer.join()


def test_every_last_state_and_entry_arrives_after_kills_and_a_receiver_that_fails(s):
    s.start()
    s.webhook("w", "t/*")
    states, entries = {}, []
    write_until_killed(s, s.node, states, entries, s.node.kill)
    s.receiver.answers["/w"] = 503
    end = time.monotonic() + (60 if options.long else 3)
    s.restart()
    write_until_killed(s, s.node, states, entries, s.node.kill)
    s.restart()
    time.sleep(max(0, end - time.monotonic()))
    del s.receiver.answers["/w"]
    check_all_arrives(s, "w", states, entries)


def test_a_restart_repeats_nothing_old_and_tells_what_expired_meanwhile(s):
    s.start()
    s.receiver.answers["/failing"] = 500
    s.put("/t/key/older-than-the-hook?ttl=1ms", 1)
    until(lambda: s.node.ask("GET", "/t/key/older-than-the-hook").status == 404, "no expiry")
    s.webhook("w", "t/*")
    s.webhook("failing", "t/*")
    s.put("/t/key/stays", 1)
    s.put("/t/key/short?ttl=100ms", 1)
    until(lambda: ("Expired", "short") in s.events("w"), "no expiry")
    s.put("/t/key/later?ttl=10m", 1)
    s.put("/t/key/long?ttl=10m", "x" * 5000)
    until(lambda: {("Updated", key) for key in ("stays", "later", "long")} <= set(s.events("w")), "no events")
    s.paid("w")
    s.wait_checkpoint()
    s.node.kill()
    before = len(s.events("w"))
    s.node.advance_clock(600)
    s.restart()
    s.events("w", before + 2)
    s.put("/t/key/end", 1)
    until(lambda: ("Updated", "end") in s.events("w"), "no event")
    assert sorted(set(s.events("w")[before:])) == [("Expired", "later"), ("Expired", "long"), ("Updated", "end")]
    s.wait_hook("failing", lambda hook: hook["owed"] == 5)


def test_only_what_was_missed_is_pushed(s):
    s.start(*PUSH)
    s.push("p", "inbox/*", wait="1m", unless="online/ada")
    start = s.node.now()
    s.put("/inbox/key/shown", "1")
    s.ask(200, "DELETE", "/inbox/key/shown")
    s.append("/inbox/append/log", "22")
    s.ask(204, "POST", "/hooks/p", {"seen": "inbox/log", "offset": s.append("/inbox/append/log", "333")})
    s.append("/inbox/append/log", "4444")
    s.put("/inbox/key/missed", "old")
    s.put("/inbox/key/missed?ttl=1h", "55555")
    s.wait_checkpoint()
    # The last second of the wait is real.
    s.node.advance_clock(max(0, start + 59 - s.node.now()))
    assert sorted(s.lengths("p", 2)) == [4, 5]
    assert [post.at + s.node.ahead_s - start >= 59.99 for post in s.receiver.posts] == [True, True]
    assert sorted(int(post.headers["ttl"]) // 100 for post in s.receiver.posts) == [35, 864]
    s.push("p", "inbox/*", unless="online/ada", status=200)
    s.webhook("online", "online/*")
    with closing(Connection(s.node)) as page:
        page.send(request("GET", "/subscribe?hold=online/ada&linger=1s", token=s.admin))
        assert page.head().status == 200
        s.events("online", 1)
        s.webhook("witness", "inbox/*")
        s.put("/inbox/key/while-online", "666666")
        s.append("/inbox/append/log", "666666")
        s.events("witness", 2)
        s.paid("p")
    assert s.events("online", 2) == [("Updated", "ada"), ("Expired", "ada")]
    s.put("/inbox/key/offline", "7777777")
    assert s.lengths("p", 3)[2:] == [7]
    s.receiver.answers["/p"] = 404
    s.put("/inbox/key/last", "1")
    until(lambda: s.node.ask("GET", "/hooks/p", token=s.admin).status == 404, "404 does not delete a push hook")


def test_a_user_may_see_any_number_of_logs_and_the_node_keeps_only_the_last(s):
    s.start(*PUSH, "--quota-bytes", "100000")
    ada = s.token("ada")
    s.push("p", "inbox/*", token=ada)
    with closing(Connection(s.node)) as http:
        for number in range(1500):
            http.expect(204, "POST", "/hooks/p", {"seen": f"inbox/{number}", "offset": f"{1:016}_{1:016}"}, ada)


def test_a_push_hook_owes_100_changes_and_sends_one_a_second_after_ten(s):
    s.start(*PUSH)
    s.push("p", "t/*")
    start = time.time()
    s.put_many("t", [f"k{number}" for number in range(300)])
    assert s.receiver.wait("/p", 12)[11].at - start >= 1.99
    assert 50 < s.ask(200, "GET", "/hooks/p").json["owed"] <= 100
    s.push("log", "logs/one", wait="1m")
    with closing(Connection(s.node)) as http:
        http.send(b"".join(request("POST", "/logs/append/one", {"value": "x" * n}, s.admin) for n in range(1, 151)))
        assert {http.read().status for _ in range(150)} == {201}
    s.wait_checkpoint()
    s.node.advance_clock(60)
    assert s.lengths("log", 3)[:3] == [51, 52, 53]


def test_a_push_reaches_no_private_address(s):
    s.start("--push-contact", "mailto:ops@example.org")
    for host in (
        "127.0.0.1 127.1 2130706433 0x7f000001 0.0.0.0 10.1.2.3 172.16.0.1 192.168.1.1 100.64.0.1 169.254.169.254 "
        "224.0.0.1 [::1] [::] [fe80::1] [fd00::1] [::ffff:127.0.0.1] [::ffff:8.8.8.8] [64:ff9b::a00:1] "
        "[2002:a00:1::] public.example@127.0.0.1 %31%32%37.0.0.1"
    ).split():
        s.push("p", "t/*", endpoint=f"https://{host}/", status=400)
    for url in ["http://push.example/", "http://8.8.8.8/", "file:///etc/passwd", "https://a.example/\r\nX: y"]:
        s.push("p", "t/*", endpoint=url, status=400)
    for host in ["169.254.169.254", "[fe80::1]", "[::ffff:169.254.169.254]"]:
        s.webhook("w", "t/*", url=f"http://{host}/", status=400)
    s.push("public", "unused/*", endpoint="https://8.8.8.8/")
    s.push("name", "t/*", endpoint=f"https://localhost:{s.receiver.port}/name")
    s.put("/t/key/k", 1)
    assert "address is not allowed" in s.wait_hook("name", lambda hook: hook["last_error"])["last_error"]


def test_a_push_follows_no_redirect_and_uses_no_proxy_and_no_connection_of_a_webhook(s):
    s.start(*PUSH, http_proxy="http://127.0.0.1:1")
    s.receiver.answers["/p"] = lambda _: (307, {"Location": s.receiver.url + "/inside"})
    s.push("p", "t/*")
    s.put("/t/key/k", 1)
    assert s.wait_hook("p", lambda hook: hook["last_error"])["last_error"] == "The receiver answered 307"
    assert s.receiver.at("/inside") == []
    s.node.kill()
    s.start("--push-contact", "mailto:ops@example.org", "--push-allow", "192.0.2.0/24")
    s.webhook("w", "u/first", url=f"http://localhost:{s.receiver.port}/w")
    s.push("second", "u/second", endpoint=f"http://localhost:{s.receiver.port}/second")
    s.put("/u/key/first", 1)
    s.events("w", 1)
    s.put("/u/key/second", 1)
    assert "address is not allowed" in s.wait_hook("second", lambda hook: hook["last_error"])["last_error"]
    assert s.receiver.at("/second") == []


def test_a_hook_keeps_to_the_rights_of_its_maker(s):
    s.start(*PUSH)
    s.ask(200, "PUT", "/inbox", {"read": "granted", "write": "admin"})
    ada, narrow = s.signed("ada", "--read", "inbox/ada/*"), s.signed("ada", "--read", "inbox/other")
    s.ask(403, "PUT", "/hooks/w", {"topics": ["open/*"], "url": s.receiver.url}, ada)
    s.push("p", "inbox/bob/*", token=ada, status=403)
    s.push("p", "inbox/ada/*", unless="inbox/bob/online", token=ada, status=403)
    assert s.push("p", "inbox/*", token=ada)["url"] == s.receiver.url
    s.put("/inbox/key/bob/1", "1")
    s.put("/inbox/key/ada/1", "22")
    assert s.lengths("p", 1) == [2]
    s.paid("p", token=ada)
    s.push("p", "inbox/ada/*", wait="1m", token=ada, status=200)
    assert s.ask(200, "GET", "/hooks", token=narrow).json == {"hooks": [], "next": None}
    s.ask(404, "DELETE", "/hooks/p", token=narrow)
    s.push("p", "inbox/other", token=narrow, status=409)
    s.ask(404, "GET", "/hooks/p", token=s.signed("bob"))
    s.put("/inbox/key/ada/2", "333")
    s.wait_hook("p", lambda hook: hook["owed"] == 1, token=ada)
    s.ask(200, "PUT", "/inbox", {"read": "admin"})
    s.node.advance_clock(60)
    s.paid("p", token=s.signed("ada"))
    assert s.lengths("p", 1) == [2]
    (listed,) = s.ask(200, "GET", "/admin/hooks").json["hooks"]
    assert (listed["owner"], listed["kind"]) == ("app:ada", "push")
    s.ask(204, "DELETE", "/admin/hooks/" + listed["id"])
    for number in range(32):
        s.push(f"h{number:02}", "open/*", token=ada)
    s.push("more", "open/*", token=ada, status=429)
    first = s.ask(200, "GET", "/hooks?limit=30", token=ada).json
    rest = s.ask(200, "GET", "/hooks?cursor=" + first["next"], token=ada).json
    assert (len(first["hooks"]), [hook["name"] for hook in rest["hooks"]], rest["next"]) == (30, ["h30", "h31"], None)


def test_a_push_hook_outlives_a_login_but_not_a_key_a_password_or_an_account(s):
    s.start(*PUSH)

    def names():
        return sorted(hook["name"] for hook in s.ask(200, "GET", "/admin/hooks").json["hooks"])

    tokens = {name: s.token(name) for name in ["one", "all", "password", "deleted", "key"]}
    key = s.ask(201, "POST", "/apikeys", {"name": "k"}, tokens["key"]).json
    for name, token in {**tokens, "key": key["key"]}.items():
        s.push(name, "t/*", token=token)
    s.restart()
    assert names() == sorted(tokens)
    for path, body, name in [
        ("/logout", {}, "one"),
        ("/logout", {"all": True}, "all"),
        ("/password", {"secret": ADMIN, "new_secret": "another secret"}, "password"),
    ]:
        assert s.node.ask("POST", path, body, tokens[name]).status // 100 == 2
    assert s.node.ask("DELETE", "/admin/users/deleted", token=s.admin).status // 100 == 2
    s.ask(204, "DELETE", "/apikeys/" + key["id"], token=tokens["key"])
    until(lambda: s.metric("hooks") == 1, "ended hooks stay", pause=0.05)
    s.put("/t/key/k", 1)
    s.receiver.wait("/one", 1)
    assert (names(), len(s.receiver.posts)) == (["one"], 1)


def test_mistakes_are_refused_and_the_push_key_is_kept(s):
    s.start(shards=1)
    s.ask(501, "GET", "/push-key", token="")
    s.push("p", "t/*", status=501)
    s.ask(401, "GET", "/hooks", token="")
    url = s.receiver.url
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
        s.ask(400, "PUT", "/hooks/h", body)
    s.webhook("a/b", "t/*", status=400)
    s.node.kill()
    s.start(*PUSH, shards=2)
    key = s.ask(200, "GET", "/push-key", token="").json
    s.restart()
    assert (s.ask(200, "GET", "/push-key", token="").json, len(key["key"])) == (key, 87)


def burst(s, count):
    """Mallory writes more keys than a webhook has room for, between the entries of her log. Returns what must arrive."""
    s.start("--client-memory", "4MiB", "--max-value", "64KiB")
    s.webhook("w", "t/*")
    s.webhook("dead", "t/*", url="http://127.0.0.1:9/")
    mallory, keys = s.token("mallory"), [str(number).ljust(1000, "k") for number in range(count)]
    for start in range(0, count, 50):
        assert s.node.ask("POST", "/t/store", dict.fromkeys(keys[start : start + 50], 1), mallory).status // 100 == 2
    for entry in range(5):
        s.append("/t/append/" + "log".ljust(1010, "g"), entry, token=mallory)
    s.ask(200, "DELETE", "/t/key/" + keys[-1], token=mallory)
    until(lambda: "hooks fall behind" in s.node.log(), "the burst fits", s.node)
    return dict.fromkeys(keys, 1) | {keys[-1]: None}, list(range(5))


def test_a_burst_stops_no_webhook_and_the_owners_of_the_keys_take_turns(s):
    permits = threading.Semaphore(0)
    s.receiver.answers["/w"] = lambda _: (permits.acquire(timeout=TIMEOUT_S), (204, {}))[1]
    states, entries = burst(s, 1500)
    s.webhook("witness", "t/alice")
    s.put("/t/key/alice", 1, token=s.token("alice"))
    s.events("witness", 1)
    permits.release(50)
    until(lambda: any(post.json["key"] == "alice" for post in s.receiver.at("/w")), "alice waits behind the burst")
    permits.release(100_000)
    check_all_arrives(s, "w", states, entries)
    assert (s.paid("w")["stopped"], s.metric("hooks_stopped"), "pool_full" in s.node.log()) == (False, 0, False)


def test_a_burst_of_keys_that_the_receiver_rejects_holds_up_no_other_owners_burst(s):
    is_open = threading.Event()
    s.receiver.answers["/w"] = lambda post: (
        400 if is_open.wait(TIMEOUT_S) and post.json["key"][0].isdigit() else 204,
        {},
    )
    burst(s, 2500)
    keys = [f"a{number}".ljust(1000, "k") for number in range(1000)]
    for start in range(0, len(keys), 50):
        s.put_many("t", keys[start : start + 50])
    s.append("/t/append/orders", "order")
    is_open.set()
    check_all_arrives(s, "w", dict.fromkeys(keys, 1), ["order"])


def test_deletions_that_had_no_room_outlast_many_later_ones(s):
    keys = delete_in_a_burst(s, "256MiB")
    check_all_arrives(s, "w", dict.fromkeys(keys), [])
    assert "missed deletions" not in s.node.log()


def test_deletions_that_a_webhook_may_have_missed_are_a_problem(s):
    delete_in_a_burst(s, "16MiB")
    until(
        lambda: b"missed deletions" in s.ask(200, "GET", "/admin/problems").body,
        "no problem says so",
        s.node,
        pause=0.1,
    )


def delete_in_a_burst(s, memory):
    is_open = threading.Event()
    s.receiver.answers["/w"] = lambda _: (204 if is_open.wait(TIMEOUT_S) else 500, {})
    s.start("--client-memory", "4MiB", "--max-value", "1MiB", "--max-memory", memory, shards=1)
    keys = [str(number).ljust(900, "k") for number in range(2000)]
    s.put_many("t", keys)
    s.put_many("other", [str(number) for number in range(17_000)])
    s.webhook("w", "t/*")
    for table in "t", "other":
        s.ask(200, "DELETE", f"/{table}/keys?prefix=")
    is_open.set()
    return keys


def test_what_a_full_webhook_has_missed_arrives_after_a_kill(s):
    s.receiver.answers["/w"] = s.receiver.never
    states, entries = burst(s, 1500)
    s.wait_checkpoint()
    s.node.kill()
    s.receiver.answers["/w"] = lambda post: (204 if post.json["key"] == "alice" else 500, {})
    s.restart()
    s.append("/t/append/alice", "hers", token=s.token("alice"))
    assert s.events("w", 1) == [("Appended", "alice")]
    del s.receiver.answers["/w"]
    s.webhook("w", "t/*", status=200)
    check_all_arrives(s, "w", states, entries)


def test_one_command_with_more_changes_than_its_shard_can_keep_arrives_whole(s):
    s.start("--client-memory", "4MiB", "--max-value", "1MiB", shards=1)
    s.webhook("w", "default/*")
    keys = [str(number).ljust(500, "k") for number in range(1200)]
    with closing(Redis(s.node)) as redis:
        redis("AUTH", ADMIN)
        redis("MSET", *[word for key in keys for word in (key, "x")])
    until(lambda: {key for _, key in s.events("w")} == set(keys), "a change is lost", s.node, pause=0.2)
    assert "hooks fall behind" in s.node.log()


@case(added_by="long")
def test_a_burst_of_120000_keys_arrives_whole(s):
    s.start("--client-memory", "106MiB")
    s.webhook("w", "t/*")
    keys = [f"k{number}" for number in range(120_000)]
    s.put_many("t", keys)
    until(lambda: len(s.receiver.posts) >= len(keys), "the hook does not go on", s.node, seconds=600, pause=0.5)
    check_all_arrives(s, "w", dict.fromkeys(keys, 1), [])
    assert len(s.receiver.posts) < 2 * len(keys)


def sender(s, nodes):
    def one():
        sending = [node for node in nodes if s.metric("hooks", node)]
        return len(sending) == 1 and sending[0]

    return until(one, "there is not one sender", nodes[0], pause=0.1)


@case(mode="cluster")
def test_one_node_sends_and_any_node_takes_requests(s):
    s.start_three()
    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(lambda node: s.ask(200, "GET", "/push-key", node=node).body, s.nodes))) == 1
    s.node = s.nodes[2]
    s.webhook("w", "t/*", "strong/*")
    s.ask(200, "PUT", "/strong", {"consistency": "strong"})
    for number, node in enumerate(s.nodes):
        s.put(f"/t/key/k{number}", 1, node=node)
        s.put(f"/strong/key/s{number}", 1, node=node)
        s.append("/strong/append/log", number, node=node)
    s.events("w", 9)
    others = [node for node in s.nodes if node is not sender(s, s.nodes)]
    s.push("p", "inbox/*", wait="3s")
    s.ask(204, "POST", "/hooks/p", {"seen": "inbox/log", "offset": s.append("/inbox/append/log", "1")}, node=others[0])
    s.append("/inbox/append/log", "22")
    s.wait_hook("p", lambda hook: hook["owed"] >= 1, node=others[1])
    assert s.lengths("p", 1) == [2]
    s.paid("p", node=others[1])
    assert sorted(key for _, key in s.events("w")) == "k0 k1 k2 log log log s0 s1 s2".split()


@case(mode="cluster")
def test_another_node_takes_over_and_every_last_state_and_entry_arrives(s):
    s.start_three()
    s.webhook("w", "t/*")
    s.put("/t/key/old", 1)
    s.events("w", 1)
    time.sleep(2)
    first = sender(s, s.nodes)
    others = [node for node in s.nodes if node is not first]
    s.node = others[1]
    states, entries = {"brief": None}, []
    s.put("/t/key/brief?ttl=3s", 1)
    write_until_killed(s, s.node, states, entries, first.kill)
    check_all_arrives(s, "w", states, entries)
    second = sender(s, others)
    first.start().wait_ready()
    assert sender(s, s.nodes).name == second.name
    s.receiver.answers["/w"] = 503
    end = time.monotonic() + (60 if options.long else 3)
    s.node = first
    write_until_killed(s, s.node, states, entries, second.kill)
    time.sleep(max(0, end - time.monotonic()))
    del s.receiver.answers["/w"]
    check_all_arrives(s, "w", states, entries)
    assert s.events("w").count(("Updated", "old")) == 1


main(Scene, at_once=1 if "--cluster" in sys.argv else 4)
