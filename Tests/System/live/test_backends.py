"""An application's backend, and how it signs its users out."""

import base64
import json
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from harness import ftp, until
from harness.http1 import Connection, encode_request
from harness.members import ADMIN
from harness.node import Node, binary
from harness.ports import free_port
from harness.receiver import PUSH_KEYS, Receiver
from harness.spread import Spread
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

SECRETS = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
CLOSED = ["--table-read", "granted", "--table-write", "granted"]
PUSH = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
PRODUCTION = [*CLOSED, *PUSH, "--quota-bytes", "16MiB", "--rate", "100/s,200", "--max-memory", "300MiB"]
BACKEND = make_token("backend", needletail="backend", read=["*"], write=["*"])
ROOT = make_token("admin", needletail="admin")


def user(name, **claims):
    lists = {"read": [f"inbox/{name}", "online/*"], "write": [f"online/{name}"]}
    return make_token(name, **{"iat": int(time.time()), **lists, **claims})


def ask(node, status, method, path, body=None, token=BACKEND):
    with closing(Connection(node)) as http:
        return http.expect(status, method, path, body, token)


def revoke(node, sub, **more):
    return ask(node, 200, "POST", "/token/revoke", {"sub": sub, **more}).json


def is_accepted(node, token):
    return {200: True, 401: False}[node.request("GET", "/hooks", None, token).status]


def statuses(node, requests):
    with closing(Connection(node)) as http:
        http.send(b"".join(requests))
        return Counter(http.read().status for _ in requests)


def restart(node):
    node.kill()
    node.start()
    node.wait_ready()


class Scene(ExitStack):
    def __init__(self, home):
        super().__init__()
        self.home, self.receiver = home, self.enter_context(Receiver())

    def start(self, *arguments, name="data", shards=3):
        node = Node(binary(), f"{self.home}/{name}", *arguments, env=SECRETS, shards=shards, port=free_port())
        return self.enter_context(node).wait_ready()

    def cluster(self, count, replicas):
        return self.enter_context(
            Spread(binary(), self.home, count, *CLOSED, *PUSH, replicas=replicas, env=SECRETS)
        ).nodes

    def push(self, node, token, browser, topic, auth=PUSH_KEYS["auth"], name=None):
        body = {
            "topics": [topic],
            "push": {"endpoint": f"{self.receiver.url}/{browser}", "keys": {**PUSH_KEYS, "auth": auth}},
        }
        ask(node, 201, "PUT", f"/hooks/{name or browser}", body, token)


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def hooks(node, query=""):
    return sorted(
        (hook["owner"], hook["name"])
        for hook in ask(node, 200, "GET", "/admin/hooks" + query, token=ROOT).json["hooks"]
    )


def entry_of(stream):
    return next(event for event in iter(stream.event, None) if event["event"] != "following")["value"]


def ends(stream):
    assert [name for name, _ in iter(stream.message, None)][-1:] == ["expired"]


def alice_signs_out_of_one_browser_and_then_of_all(scene, nodes):
    first, second, last = nodes[0], nodes[len(nodes) // 2], nodes[-1]
    laptop, phone = user("alice", sid="laptop"), user("alice", sid="phone")
    scene.push(second, laptop, "laptop", "inbox/alice")
    scene.push(last, phone, "phone", "inbox/alice")
    watcher = Stream(first, "/online/subscribe/alice", user("bob"))
    path = "/inbox/subscribe/alice?from=start&hold=online/alice&linger=300ms"
    on_laptop, on_phone = Stream(second, path, laptop), Stream(last, path, phone)
    socket_ = Socket(last, laptop)
    assert socket_("subscribe", table="inbox", key="alice") == 200
    assert watcher.next() == ("Updated", "alice")

    with ThreadPoolExecutor(1) as pool:
        began, answer = time.monotonic(), pool.submit(revoke, first, "alice", sid="laptop")
        ends(on_laptop)
        print(f"the stream ended after {(time.monotonic() - began) * 1000:.0f} ms")
        assert answer.result() == {"message": "Revoked", "known": True}
    again = user("alice", sid="laptop")
    while not isinstance(socket_.receive(), int):
        pass
    for node in nodes:
        until(lambda: not is_accepted(node, laptop), "a node accepts the revoked token")
        assert [is_accepted(node, phone), is_accepted(node, again)] == [True, True]
        until(lambda: hooks(node) == [("app:alice", "phone")], "the laptop keeps its hook", pause=0.05)
    ask(first, 201, "POST", "/inbox/append/alice", {"value": "hers"})
    assert entry_of(on_phone) == "hers"
    scene.receiver.wait("/phone", 1)
    assert scene.receiver.at("/laptop") == []
    ask(first, 200, "GET", "/online/key/alice")

    revoke(last, "alice")
    ends(on_phone)
    # Two nodes may each have created the record.
    assert next(event for event in iter(watcher.next, None) if event[0] != "Updated") == ("Expired", "alice")
    anew = user("alice", sid="phone")
    scene.push(second, anew, "tablet", "inbox/alice")
    restart(last)
    for node in nodes:
        assert [is_accepted(node, token) for token in (laptop, phone, again, anew)] == [False, False, False, True]
        assert hooks(node) == [("app:alice", "tablet")]

    scene.push(last, user("bob"), "tablet", "inbox/bob")
    for node in nodes:
        until(lambda: hooks(node) == [("app:bob", "tablet")], "alice keeps her hook in bob's browser", pause=0.05)


def log_in_as_admin(node, password):
    return ask(node, 200, "POST", "/login", {"username": "admin", "password": password}, None).json


def refresh(node, login, status):
    return ask(node, status, "POST", "/token/refresh", {"refresh_token": login["refresh_token"]}, None).json


def check_ended(node, login):
    assert is_accepted(node, login["access_token"]) is False
    refresh(node, login, 401)


def test_another_admin_password_ends_the_admins_logins_for_good(scene):
    node = scene.start()
    stolen = log_in_as_admin(node, ADMIN)
    node.env.update(JWT_SECRET=SIGNING_KEY[::-1], JWT_SECRET_OLD=SIGNING_KEY)
    restart(node)
    stolen = refresh(node, stolen, 200)
    assert is_accepted(node, stolen["access_token"]) is True
    for password in "another password", ADMIN:
        node.env["ADMIN_PASSWORD"] = password
        restart(node)
        check_ended(node, stolen)
        token = log_in_as_admin(node, password)["access_token"]
        assert [is_accepted(node, token), is_accepted(node, ROOT)] == [True, True]
    restart(node)
    check_ended(node, stolen)
    refusal = ask(node, 403, "POST", "/password", {"secret": ADMIN, "new_secret": "x"}, token)
    assert "another ADMIN_PASSWORD" in refusal.json["error"]
    node.drain()


def test_another_admin_password_counts_even_if_the_node_is_killed_as_soon_as_it_is_ready(scene):
    node = scene.start()
    # The real hash takes long enough for the kill to overtake it.
    del node.env["NEEDLETAIL_TEST_CHEAP_HASH"]
    restart(node)
    stolen = log_in_as_admin(node, ADMIN)
    for password in "another password", ADMIN:
        node.env["ADMIN_PASSWORD"] = password
        restart(node)
    check_ended(node, stolen)


def test_another_admin_password_ends_logins_that_the_directory_knows_nothing_of(scene):
    """So it is after a restore."""
    stolen = log_in_as_admin(scene.start(), ADMIN)
    with Node(binary(), scene.home + "/new", env={**SECRETS, "ADMIN_PASSWORD": "another password"}, shards=1) as node:
        check_ended(node.wait_ready(), stolen)


def test_a_user_signs_out_of_three_nodes(scene):
    alice_signs_out_of_one_browser_and_then_of_all(scene, scene.cluster(3, None))


@pytest.mark.all
def test_a_user_signs_out_of_a_spread_cluster(scene):
    alice_signs_out_of_one_browser_and_then_of_all(scene, scene.cluster(4, 2))


def test_a_user_signs_out_of_one_node(scene):
    alice_signs_out_of_one_browser_and_then_of_all(scene, [scene.start(*CLOSED, *PUSH)])


def test_only_a_backend_or_the_admin_revokes_and_only_the_tokens_that_it_names(scene):
    node = scene.start()
    ask(node, 401, "POST", "/token/revoke", {"sub": "ann"}, None)
    ask(node, 403, "POST", "/token/revoke", {"sub": "ann"}, user("ann"))
    ask(node, 403, "GET", "/admin/users")
    for body in [
        {},
        [],
        {"sub": ""},
        {"sub": "ann", "sid": ""},
        {"sub": "ann", "sid": None},
        {"sub": "ann", "iss": 1},
        {"sub": "ann", "keep": "soon"},
        {"sub": "ann", "before": "now"},
        {"sub": "ann", "before": -1},
        {"sub": "ann", "device": "a"},
    ]:
        ask(node, 400, "POST", "/token/revoke", body)
    account = ask(node, 200, "POST", "/auth/ann", {"secret": "hers alone"}, None).json["token"]
    # A long token has a cache of its own.
    tokens = {
        "plain": user("ann"),
        "long": user("ann", roles="r" * 2000),
        "timeless": make_token("ann"),
        "number": user(7),
        "issued": user("ann", iss="https://id.example"),
        "other": user("anna"),
        "account": account,
    }

    def refused():
        return [name for name, token in tokens.items() if not is_accepted(node, token)]

    assert refused() == []
    revoke(node, "ann")
    assert refused() == ["plain", "long", "timeless"]
    assert "add the claim iat" in ask(node, 401, "GET", "/hooks", token=make_token("ann")).json["error"]
    assert statuses(
        node,
        [
            encode_request("POST", "/token/revoke", body, ROOT)
            for body in [{"sub": "7"}, {"sub": "ann", "iss": "https://id.example"}, {"sub": "ann", "keep": "1s"}]
        ],
    ) == {200: 3}
    assert refused() == ["plain", "long", "timeless", "number", "issued"]
    assert revoke(node, "anna", keep="1s")["known"] is True
    until(lambda: is_accepted(node, tokens["other"]), "a revocation outlives its keep", pause=0.1)
    assert is_accepted(node, tokens["plain"]) is False
    assert revoke(node, "nobody")["known"] is False
    assert is_accepted(node, user("ann", iat=(int(time.time()) - 3600) * 1000)) is False


def test_a_revocation_ends_the_tokens_of_a_clock_that_is_ahead(scene):
    def signed(name, ahead_s):
        return user(name, iat=int(time.time()) + ahead_s)

    def revoke_then_sign(name, ahead_s, **more):
        revoke(node, name, **more)
        return signed(name, ahead_s)

    node = scene.start()
    seen, unseen, far = signed("seen", 20), signed("unseen", 20), signed("far", 3600)
    assert [is_accepted(node, seen), is_accepted(node, far)] == [True, True]
    with ThreadPoolExecutor(4) as pool:
        fresh = [
            pool.submit(revoke_then_sign, "seen", 20),
            pool.submit(revoke_then_sign, "unseen", 20, before=int(time.time()) + 20),
            # Both times count as a minute ahead.
            pool.submit(revoke_then_sign, "far", 60),
            pool.submit(revoke_then_sign, "milliseconds", 60, before=int(time.time() * 1000)),
        ]
    assert [is_accepted(node, token.result()) for token in fresh] == [True] * 4
    ended = [seen, unseen, signed("far", 30), signed("milliseconds", 30)]
    assert [is_accepted(node, token) for token in ended] == [False] * 4
    restart(node)
    assert [is_accepted(node, token) for token in ended] == [False] * 4


def test_a_logout_ends_a_login_from_before_the_clock_was_set_back(scene):
    def log_in():
        return ask(node, 200, "POST", "/auth/ann", {"secret": "hers alone"}, None).json["token"]

    node = scene.start("--test-clock", "30m")
    early = log_in()
    node.drain()
    node = scene.start("--test-routes")
    ask(node, 200, "POST", "/logout", {"all": True}, log_in())
    later = log_in()
    node.advance_clock(30 * 60)
    assert [is_accepted(node, early), is_accepted(node, later)] == [False, True]


def test_the_token_from_a_change_of_password_is_dated_after_the_logins_that_it_ends(scene):
    """A node of 2.0.0, as during an upgrade, tells them apart only by `iat`."""

    def issued_at(reply):
        claims = reply.json["token"].split(".")[1]
        return json.loads(base64.urlsafe_b64decode(claims + "=="))["iat"]

    node = scene.start()
    login = ask(node, 200, "POST", "/auth/ann", {"secret": "hers alone"}, None)
    secrets = {"secret": "hers alone", "new_secret": "hers once more"}
    change = ask(node, 200, "POST", "/password", secrets, login.json["token"])
    assert issued_at(login) < issued_at(change) <= time.time() + 1


def a_backend_revokes_only_users(scene, nodes):
    first, last = nodes[0], nodes[-1]
    ask(
        first,
        403,
        "POST",
        "/token/revoke",
        {"sub": "ann"},
        make_token("report", needletail="backend", read=["stats/a"]),
    )
    tokens = [
        user("ann", sid="a"),
        user("ann", sid="a", needletail="backend"),
        user("ann", sid="a", needletail="admin"),
    ]
    streams = [Stream(last, "/inbox/subscribe/ann?from=start", token) for token in tokens]
    scene.push(last, tokens[1], "pager", "inbox/ann")
    revoke(first, "ann", sid="a")
    revoke(first, "ann")
    until(lambda: "tokens revoked user=app:ann devices=all by=app:backend" in first.log(), "the log lacks it", first)
    ends(streams[0])
    ask(first, 201, "POST", "/inbox/append/ann", {"value": "still"})
    assert [entry_of(stream) for stream in streams[1:]] == ["still"] * 2

    def accepted_after_restart():
        restart(last)
        return {tuple(is_accepted(node, token) for token in tokens) for node in nodes}

    assert accepted_after_restart() == {(False, True, True)}
    assert hooks(last) == [("app:ann", "pager")]
    ask(last, 200, "POST", "/token/revoke", {"sub": "ann"}, ROOT)
    revoke(last, "ann")
    assert accepted_after_restart() == {(False, False, False)}


def test_a_backend_revokes_no_backend_and_no_admin_on_one_node(scene):
    a_backend_revokes_only_users(scene, [scene.start(*CLOSED, *PUSH)])


def test_a_backend_revokes_no_backend_and_no_admin_on_three_nodes(scene):
    a_backend_revokes_only_users(scene, scene.cluster(3, None))


def test_a_revocation_ends_a_session_of_ftp_and_is_in_a_backup(scene):
    node, token = scene.start(*ftp.OPTIONS), make_token("camera", sid="door")
    client = ftp.connect(node, "camera", token)
    revoke(node, "camera", sid="door")
    assert client.getline()[:3] == "421"
    for arguments in [["backup", f"http://127.0.0.1:{node.port}", "backup"], ["restore", "backup", "restored"]]:
        subprocess.run([binary(), *arguments], cwd=scene.home, env=SECRETS, check=True, capture_output=True)
    restored = scene.start(name="restored")
    assert [is_accepted(restored, token), is_accepted(restored, make_token("camera"))] == [False, True]


def test_a_push_subscription_belongs_to_the_last_user_who_knows_its_secret(scene):
    node = scene.start(*PUSH)
    for name in "inbox", "chat":
        scene.push(node, make_token("alice"), "shared", "t/*", name=name)
    scene.push(node, make_token("alice"), "phone", "t/*")
    scene.push(node, make_token("mallory"), "shared", "t/*", auth="A" * 22)
    assert len(hooks(node)) == 4
    scene.push(node, make_token("bob"), "shared", "t/*")
    rest = [("app:alice", "phone"), ("app:bob", "shared"), ("app:mallory", "shared")]
    until(lambda: hooks(node) == rest, "alice keeps her hooks in bob's browser")
    for owner, name in rest:
        assert hooks(node, f"?limit=1&owner={owner.replace(':', '%3A')}") == [(owner, name)]
    assert hooks(node, "?owner=alice") == []


def test_a_read_says_why_its_token_is_refused(scene):
    node, token = scene.start(*CLOSED), user("alice")
    keys = [f"/inbox/key/{name}" for name in ["alice", *range(8)]]
    for key in keys:
        ask(node, 201, "PUT", key, {"value": 1})
    ask(node, 200, "GET", keys[0], token=token)
    revoke(node, "alice")
    with closing(Connection(node)) as http:
        assert [key for key in keys * 2 if b"revoked" not in http.expect(401, "GET", key, None, token).body] == []


def test_no_hook_that_is_put_during_a_revocation_outlives_it(scene):
    node, backends = scene.start(*PUSH), []
    for name in range(300):
        body = {"topics": ["t/*"], "push": {"endpoint": f"{scene.receiver.url}/{name}", "keys": PUSH_KEYS}}
        backends.append(scene.enter_context(closing(Connection(node))))
        with closing(Connection(node)) as http:
            http.send(encode_request("PUT", "/hooks/h", body, user(name)) * 40)
            backends[-1].send(encode_request("POST", "/token/revoke", {"sub": name}, BACKEND))
            assert {http.read().status for _ in range(40)} <= {200, 201, 401, 503}
    assert {backend.read().status for backend in backends} == {200}
    assert hooks(node) == []


def test_a_full_node_revokes_and_says_when_it_can_store_no_more(scene):
    node, token = scene.start("--test-routes", "--max-memory", "4MiB", shards=1), user("ann")
    assert 507 in statuses(
        node, [encode_request("PUT", f"/t/key/{n}", {"value": "x" * 5000}, BACKEND) for n in range(1000)]
    )
    revoke(node, "ann")

    def revoke_more():
        for backend in backends:
            backend.send(encode_request("POST", "/token/revoke", {"sub": next(names)}, BACKEND))
        # A revocation is answered in the next second.
        node.advance_clock(1)
        return {backend.read().status for backend in backends} - {200}

    names, backends = iter(range(10**9)), [scene.enter_context(closing(Connection(node))) for _ in range(100)]
    assert until(revoke_more, "the node takes any number of revocations") == {507}
    restart(node)
    assert is_accepted(node, token) is False


def test_a_backend_still_writes_when_users_have_filled_the_memory(scene):
    node, ann, entry = scene.start("--max-memory", "4MiB", shards=1), make_token("ann"), {"value": "x" * 5000}
    assert 507 in statuses(node, [encode_request("PUT", f"/t/key/{n}", entry, ann) for n in range(1000)])
    assert statuses(node, [encode_request("POST", f"/inbox/append/{n}", entry, BACKEND) for n in range(15)]) == {
        201: 15
    }
    ask(node, 507, "PUT", "/t/key/more", entry, ann)
    ask(node, 200, "DELETE", "/t/key/0", token=ann)


def test_users_who_have_gone_count_against_the_memory_limit(scene):
    def free_bytes_after(users):
        node = scene.start("--max-memory", "4MiB", name=str(users), shards=1)
        for first in range(0, users, 100):
            statuses(node, [encode_request("GET", "/hooks", None, make_token(n)) for n in range(first, first + 100)])
        return (
            5000
            * statuses(
                node, [encode_request("PUT", f"/t/key/{n}", {"value": "x" * 5000}, BACKEND) for n in range(1000)]
            )[201]
        )

    bytes_of_user = (free_bytes_after(0) - free_bytes_after(2000)) // 2000
    assert 180 < bytes_of_user < 300, bytes_of_user


def test_the_rate_binds_users_but_no_backend_and_no_admin(scene):
    node = scene.start("--rate", "1/h,20")
    admin = ask(node, 200, "POST", "/auth/admin", {"secret": ADMIN}, None).json["token"]
    ann = ask(node, 200, "POST", "/auth/ann", {"secret": "hers alone"}, None).json["token"]
    wanted = {"name": "worker", "scopes": ["read", "write", "backend"]}
    ask(node, 403, "POST", "/apikeys", wanted, ann)
    key = ask(node, 201, "POST", "/apikeys", wanted, admin).json["key"]
    made = subprocess.check_output([binary(), "token", "--backend"], env=SECRETS, text=True).strip()
    for token in made, key, admin, ROOT:
        assert statuses(node, [encode_request("POST", "/t/publish/k", {"value": 1}, token)] * 50) == {202: 50}
        assert statuses(node, [encode_request("GET", "/v1/kv/k", None, token)] * 50) == {404: 50}
        socket_ = Socket(node, token)
        assert {socket_("get", table="t", key="k") for _ in range(30)} == {404}
    assert statuses(node, [encode_request("POST", "/t/publish/k", {"value": 1}, make_token("backend"))] * 50) == {
        202: 20,
        429: 30,
    }
    ask(node, 403, "GET", "/admin/users", token=key)
    ask(node, 200, "POST", "/token/revoke", {"sub": "ann"}, key)
    reader = ask(node, 201, "POST", "/apikeys", {"name": "reader", "scopes": ["read", "backend"]}, admin).json["key"]
    ask(node, 403, "POST", "/token/revoke", {"sub": "ann"}, reader)


def test_quotas_bind_users_and_name_them_but_bind_no_backend(scene):
    node = scene.start(*CLOSED, *PUSH, "--quota-bytes", "16KiB", "--quota-keys", "20", "--file-quota", "1KiB")
    ann, entry = make_token("ann", write=["rooms/*"]), {"value": "x" * 1000}
    assert statuses(node, [encode_request("POST", f"/t{n}/append/k", entry, BACKEND) for n in range(50)]) == {201: 50}
    assert "quota-bytes-limit" not in ask(node, 201, "POST", "/rooms/append/all", entry).headers
    ask(node, 201, "PUT", "/file/app:backend/big", b"x" * 5000)
    for number in range(40):
        scene.push(node, BACKEND, f"h{number}", "rooms/*")
    assert 507 in statuses(node, [encode_request("POST", "/rooms/append/ann", entry, ann)] * 30)
    assert "'app:ann'" in ask(node, 507, "POST", "/rooms/append/ann", entry, ann).json["error"]
    assert "'app:ann'" in ask(node, 507, "PUT", "/rooms/key/more", {"value": "x" * 20_000}, ann).json["error"]
    until(lambda: "user over quota user=app:ann" in node.log(), "the log does not name the owner", node)
    metrics = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
    assert [
        int(line.split()[1]) > 2
        for line in metrics.splitlines()
        if line.startswith("needletail_writes_refused_for_quota")
    ] == [True]
    ask(node, 507, "PUT", "/rooms/key/named", entry, make_token("backend", write=["rooms/*"]))
    ask(node, 507, "POST", "/rooms/append/all", entry, ann)
    ask(node, 201, "POST", "/rooms/append/all?keep_bytes=100000", entry)
    # The backend owns this log, and more than a quota.
    for _ in range(2):
        ask(node, 201, "POST", "/rooms/append/all", entry, ann)
        restart(node)


def test_a_user_cannot_loosen_the_retention_of_anothers_log(scene):
    node, ann, entry = scene.start(*CLOSED), make_token("ann", read=["*"], write=["*"]), {"value": 1}
    ask(node, 200, "PUT", "/strong", {"consistency": "strong"}, ROOT)
    for table in "chat", "strong":
        ask(node, 201, "POST", f"/{table}/append/7?keep=100&keep_bytes=9000&keep_for=1h", entry)
        for query in "keep=0", "keep=101", "keep_bytes=0", "keep_bytes=9001", "keep_for=0", "keep=5&keep_for=2h":
            for way in "append", "log":
                ask(node, 403, "POST", f"/{table}/{way}/7?{query}", entry, ann)
        assert Socket(node, ann)("append", table=table, key="7", value=1, keep=0) == 403
        for keep, token in (100, ann), (50, ann), (0, make_token("other", needletail="backend", write=["*"])):
            ask(node, 201, "POST", f"/{table}/append/7?keep={keep}", entry, token)
        for keep in 5, 0:
            ask(node, 201, "POST", f"/{table}/append/hers?keep={keep}", entry, ann)


def test_what_a_user_appends_to_anothers_logs_counts_against_that_users_quota(scene):
    node, entry = scene.start(*CLOSED, "--quota-bytes", "100KiB"), {"value": "x" * 20_000}
    ann, bob = (make_token(name, write=["chat/*"]) for name in ["ann", "bob"])
    for path in "7", "8?keep=1000", "9?keep_bytes=300000":
        ask(node, 201, "POST", f"/chat/append/{path}", {"value": "welcome"})
    assert statuses(node, [encode_request("POST", "/chat/append/7?keep_bytes=99999999", entry, ann)] * 20) == {
        201: 5,
        507: 15,
    }
    restart(node)
    for path in "append/7", "append/8", "log/8":
        assert "'app:ann'" in ask(node, 507, "POST", f"/chat/{path}", entry, ann).json["error"]
        ask(node, 201 if "append" in path else 204, "POST", f"/chat/{path}", entry, bob)
    assert statuses(node, [encode_request("POST", "/chat/append/9", entry, ann)] * 20) == {201: 20}
    ask(node, 201, "POST", "/chat/append/7?keep=1", entry)
    ask(node, 201, "POST", "/chat/append/8", entry, ann)


def test_a_user_cannot_make_another_pay_for_her_entries(scene):
    node = scene.start(*CLOSED, "--quota-bytes", "1MiB")
    mallory, bob = (make_token(name, write=["chat/7"]) for name in ["mallory", "bob"])
    ask(node, 201, "POST", "/chat/append/7", {"value": "welcome"})
    for _ in range(100):
        last = node.request("POST", "/chat/append/7", {"value": "x" * 15_800}, mallory)
        ask(node, 201, "POST", "/chat/append/7", {"value": "x" * 600}, bob)
    assert last.status == 507


def test_a_user_pays_for_the_entries_that_she_appends_and_deletes_under_anothers_byte_limit(scene):
    node, mallory = scene.start(*CLOSED, "--quota-bytes", "1MiB"), make_token("mallory", write=["chat/7"])
    ask(node, 201, "POST", "/chat/append/7?keep_bytes=100000", {"value": "welcome"})
    for _ in range(30):
        last = node.request("POST", "/chat/append/7", {"value": "x" * 90_000}, mallory)
        if last.status != 201:
            break
        ask(node, 200, "DELETE", f"/chat/entries/7?offset={last.json['offset']}", None, mallory)
    assert last.status == 507
    assert "'app:mallory'" in last.json["error"]


def test_the_producers_that_a_user_adds_to_a_backends_log_end_at_the_quota(scene):
    node, ann = scene.start(*CLOSED, "--quota-bytes", "16KiB"), make_token("ann", write=["chat/7"])
    ask(node, 201, "POST", "/chat/append/7?keep_bytes=100", {"value": 1})
    appends = [
        encode_request(
            "POST", "/chat/log/7", {"n": n}, ann, [f"Producer-Id: {n:0200}", "Producer-Epoch: 0", "Producer-Seq: 0"]
        )
        for n in range(100)
    ]
    assert sorted(statuses(node, appends)) == [200, 507]


def test_a_log_counts_the_entries_after_an_offset(scene):
    node = scene.start()
    offsets = [
        ask(node, 201, "POST", "/inbox/append/ann?keep=50", {"value": "x" * 500}).json["offset"] for _ in range(60)
    ]
    counts = [
        ask(node, 200, "GET", f"/inbox/key/ann?after={offset}").json["after"]
        for offset in ["start", offsets[0], offsets[10], offsets[24], offsets[59], "0003" + offsets[59][4:]]
    ]
    assert counts == [50, 50, 49, 35, 0, 0]
    for query in "after", "after=", "after=-3", "after=start&from=end":
        ask(node, 400, "GET", f"/inbox/key/ann?{query}")
    ask(node, 201, "PUT", "/inbox/key/plain", {"value": 1})
    assert "after" not in ask(node, 200, "GET", "/inbox/key/plain?after=start").json


def test_uploads_that_name_no_ttl_get_that_of_the_node(scene):
    node, token = scene.start(*ftp.OPTIONS, "--file-ttl", "1s"), make_token("camera")
    ask(node, 201, "PUT", "/file/app:camera/kept?ttl=1h", b"picture", token)
    ask(node, 201, "PUT", "/file/app:camera/http", b"picture", token)
    client = ftp.connect(node, "camera", token)
    ftp.store(client, "ftp", b"picture")
    until(lambda: client.nlst() == ["kept"], "the uploads do not expire", pause=0.1)


@pytest.mark.all
@pytest.mark.measure
def test_a_backend_notifies_and_streams_answers_while_a_user_floods(scene):
    """200,000 notifications and twenty AI answers, with the settings of docs/guides/production.md."""
    node, is_over = scene.start(*PRODUCTION, shards=1), threading.Event()
    scene.callback(is_over.set)
    users, each, answer_tokens = 1000, 200, 500

    def flood():
        found, token = Counter(), user("mallory")
        while not is_over.wait(0.02):
            found += statuses(node, [encode_request("PUT", "/online/key/mallory", {"value": 1}, token)] * 50)
        return found

    def notify():
        return sum(
            (
                statuses(
                    node,
                    [encode_request("POST", f"/inbox/append/{n}", {"value": "n" * 253}, BACKEND) for n in range(users)],
                )
                for _ in range(each)
            ),
            Counter(),
        )

    def answer(number):
        reader = Stream(
            node, f"/answers/subscribe/{number}?from=start", make_token(f"reader{number}", read=[f"answers/{number}"])
        )
        began = time.monotonic()
        with closing(Connection(node)) as http:
            for token in range(answer_tokens):
                time.sleep(max(0, began + token / 50 - time.monotonic()))
                http.expect(201, "POST", f"/answers/append/{number}", {"value": token}, BACKEND)
                assert entry_of(reader) == token
        return answer_tokens / (time.monotonic() - began)

    with ThreadPoolExecutor(22) as pool:
        flooded, notified = pool.submit(flood), pool.submit(notify)
        try:
            rates = list(pool.map(answer, range(20)))
            assert notified.result() == {201: users * each}
        finally:
            is_over.set()
    assert sorted(flooded.result()) == [201, 429]
    assert {
        ask(node, 200, "GET", f"/inbox/key/{n}?after=start", token=user(n)).json["after"] for n in range(users)
    } == {each}
    print(
        f"{users * each} notifications and 20 answers at {min(rates):.0f} tokens/s, no refusal; the flood got {dict(flooded.result())}"
    )
    node.assert_self_checks()
