"""Prefixes, slashes in keys, and the admin's routes, on one shard and on three."""

import os
import select
import subprocess
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from harness import until
from harness.http1 import Connection, Link, encode_request
from harness.node import Node, binary
from harness.resp import Redis
from harness.subscribers import Stream


def ask_for_admin(node, *fields, host=None, body=b"{}"):
    """The harness names another host, so its requests are not local."""
    text = encode_request("POST", "/auth/admin", body, headers=fields)
    with closing(Connection(node)) as http:
        http.send(text.replace(b"Host: node", f"Host: {host or f'127.0.0.1:{node.port}'}".encode()))
        return http.read()


def signed(node, name, *options):
    return subprocess.check_output(
        [binary(), "token", "--dir", node.directory, "--sub", name, *options], text=True
    ).strip()


class Scene:
    """A node in local mode, with the admin's token and those of two users."""

    def __init__(self, node):
        self.node, self.http = node, Connection(node)
        self.admin = ask_for_admin(node).json["token"]
        self.alice, self.bob = signed(node, "alice"), signed(node, "bob")

    def ok(self, method, path, body=None, token=None):
        return self.http.expect(200, method, path, body, token).json

    def store(self, table, keys, token):
        self.ok("POST", f"/{table}/store", dict.fromkeys(keys, 1), token)

    def count(self, table, prefix="", token=None):
        return self.ok("GET", f"/{table}/count?prefix={prefix}", token=token)["count"]

    def delete(self, table, prefix, token):
        return self.ok("DELETE", f"/{table}/keys?prefix={prefix}", token=token)["deleted"]

    def restart(self, **env):
        self.node.kill()
        self.node.port, plain = None, self.node.env
        self.node.env = {**plain, **env}
        self.node.start()
        self.node.env = plain
        self.http = Connection(self.node.wait_ready())


@pytest.fixture(scope="module", params=[(1, "everysec"), (3, "always")], ids=["one-shard", "three-shards"])
def shared_scene(request, tmp_path_factory):
    shards, fsync = request.param
    directory = str(tmp_path_factory.mktemp("routes") / "data")
    # On a busy machine these tests are slow subscribers.
    with Node(binary(), directory, "--fsync", fsync, "--stream-buffer", "8MiB", shards=shards) as node:
        yield Scene(node.wait_ready())


@pytest.fixture
def scene(shared_scene):
    """Each test has a new connection, because one that fails may leave replies unread."""
    shared_scene.http.close()
    shared_scene.http = Connection(shared_scene.node)
    return shared_scene


def test_a_slash_is_part_of_the_key_on_every_route(scene):
    events = Stream(scene.node, "/inbox/subscribe/zoe/1").events()
    until(lambda: scene.ok("GET", "/inbox/subscribers/zoe/1") == {"count": 1}, "the subscriber is not counted")
    keys = ["zoe/1", "zoe", "zoe/", "/", "a/key/that/is/longer/than/sixteen/bytes"]
    for key in keys:
        scene.http.expect(201, "PUT", f"/inbox/key/{key}", {"value": key}, scene.alice)
    assert next(events)["key"] == "zoe/1"
    # Repeated reads take the shortcut for plain reads.
    scene.http.send(b"".join(encode_request("GET", f"/inbox/key/{key}") for key in keys * 40))
    assert [scene.http.read().json["value"] for _ in keys * 40] == keys * 40
    assert scene.ok("GET", "/inbox/key/zoe%2F1")["value"] == "zoe/1"
    scene.ok("DELETE", "/inbox/key/zo%65/1", token=scene.alice)
    scene.http.expect(201, "PUT", "/key/key/a%20b/c", {"value": 1}, scene.alice)
    assert scene.ok("GET", "/default/keys?prefix=key") == ["key/a b/c"]


def test_every_key_of_a_batch_gets_its_ttl(scene):
    for path, table in [("/brief/store", "brief"), ("/", "default")]:
        scene.ok("POST", path + "?ttl=1h", {f"b{n}": n for n in range(20)}, scene.alice)
        records = scene.ok("GET", f"/{table}/store?prefix=b").values()
        assert [round((record["expires_at"] - record["timestamp"]) / 60_000) for record in records] == [60] * 20
    scene.http.expect(400, "POST", "/brief/store?ttl=soon", {"never": 1}, scene.alice)
    scene.ok("POST", "/brief/store?ttl=1ms", {"gone": 1}, scene.alice)
    until(lambda: scene.count("brief") == 20, "an expired key is counted")


def test_i_count_what_i_may_read_and_delete_what_i_may_change(scene):
    scene.store("shared", ["a/1", "a/2", "b/1"], scene.alice)
    scene.store("shared", ["a/3", "a"], scene.bob)
    assert [scene.count("shared"), scene.count("shared", "a/"), scene.count("absent")] == [5, 3, 0]
    scene.http.expect(401, "DELETE", "/shared/keys?prefix=")
    scene.http.expect(400, "DELETE", "/shared/keys", token=scene.admin)
    scene.http.expect(400, "DELETE", "/shared/keys?prefix", token=scene.admin)
    scene.ok("PUT", "/shared", {"read": "owner"}, scene.admin)
    scene.http.expect(401, "GET", "/shared/count")
    assert [scene.count("shared", "", who) for who in (scene.alice, scene.bob, scene.admin)] == [3, 2, 5]
    assert [scene.delete("shared", "a/", scene.alice), scene.delete("absent", "", scene.alice)] == [2, 0]
    assert scene.ok("GET", "/shared/keys", token=scene.admin) == ["a", "a/3", "b/1"]
    scene.ok("PUT", "/shared", {"read": "granted", "write": "granted"}, scene.admin)
    guest = signed(scene.node, "guest", "--read", "shared/a*", "--write", "shared/a/*")
    scene.http.expect(403, "DELETE", "/shared/keys?prefix=b", token=guest)
    scene.http.expect(403, "DELETE", "/shared/keys?prefix=", token=scene.alice)
    assert [scene.count("shared", "", guest), scene.delete("shared", "", guest)] == [2, 1]
    assert scene.delete("shared", "", scene.admin) == 2


def test_a_delete_by_prefix_leaves_what_i_may_not_read(scene):
    scene.store("blind", ["hers"], scene.alice)
    for read, deleted in [("admin", 0), ("owner", 1)]:
        scene.ok("PUT", "/blind", {"read": read, "write": "authenticated"}, scene.admin)
        scene.store("blind", ["his"], scene.bob)
        assert scene.delete("blind", "", scene.bob) == deleted, read
    assert scene.ok("GET", "/blind/keys", token=scene.admin) == ["hers"]


def test_a_crowd_of_counts_does_not_keep_me_from_deleting(scene):
    scene.store("crowd", [f"k{n}" for n in range(30_000)], scene.alice)
    crowd = [Connection(scene.node) for _ in range(300)]
    for http in crowd:
        http.send(encode_request("GET", "/crowd/count?prefix=k"))
    assert scene.delete("crowd", "other", scene.alice) == 0
    for http in crowd:
        with closing(http):
            answer = http.read()
            if answer.status != 503:
                assert answer.json == {"count": 30_000}


def test_a_stranger_who_asks_for_counts_and_leaves_does_not_keep_me_from_counting(scene):
    for batch in range(3):
        scene.store("left", [f"{batch}/{n}" for n in range(30_000)], scene.alice)
    scene.store("small", ["a"], scene.alice)
    crowd = [Connection(scene.node) for _ in range(900)]
    for http in crowd:
        http.send(encode_request("GET", "/left/count"))
    for http in crowd:
        http.close()
    for _ in range(3):
        with closing(Connection(scene.node)) as http:
            assert http.expect(200, "GET", "/small/count", token=scene.alice).json == {"count": 1}
    until(lambda: scene.http.request("GET", "/small/count").status == 200, "the stranger's counts do not end")


def test_a_delete_by_prefix_stops_when_its_api_key_is_revoked(scene):
    for batch in range(10):
        scene.store("revoked", [f"{batch}/{n}" for n in range(30_000)], scene.admin)
    made = scene.http.expect(
        201, "POST", "/apikeys", {"name": "r", "scopes": ["read", "write", "admin"]}, scene.admin
    ).json
    with closing(Connection(scene.node)) as http:
        http.send(encode_request("DELETE", "/revoked/keys?prefix=", token=made["key"]))
        until(lambda: scene.http.request("GET", "/revoked/key/0/0").status == 404, "the delete does not begin")
        assert scene.http.request("DELETE", f"/apikeys/{made['id']}", token=scene.admin).status // 100 == 2
        left = scene.count("revoked", "9/")
        status = http.read().status
    # On a busy machine the delete may have ended before the key did.
    if left:
        assert status == 401
    assert scene.delete("revoked", "9/", scene.admin) == left
    scene.delete("revoked", "", scene.admin)


def test_the_records_of_redis_clients_are_neither_counted_nor_deleted_by_strangers(scene):
    Redis(scene.node)("SET", "session:1", "secret")
    assert [scene.count("default", "session"), scene.delete("default", "session", scene.alice)] == [0, 0]
    assert scene.count("default", "session", scene.admin) == 1


def test_a_large_delete_gives_each_key_its_event_keeps_the_order_of_a_pipeline_and_survives_a_kill(scene):
    keys = {f"old/{n}" for n in range(30_000)}
    scene.store("large", [*keys, "other"], scene.alice)
    events = Stream(scene.node, "/large/subscribe?prefix=old/&initial=false").events()
    scene.store("large", ["old/0"], scene.alice)
    assert next(events)["event"] == "Updated"
    scene.http.send(
        encode_request("PUT", "/large/key/old/last", {"value": 1}, scene.alice)
        + encode_request("GET", "/large/count")
        + encode_request("DELETE", "/large/keys?prefix=old/", token=scene.alice)
        + encode_request("GET", "/large/count")
    )
    missing = keys | {"old/last"}
    while missing:
        event = next(events)
        if "key" not in event:
            raise AssertionError(f"the stream has skipped events: {event}")
        if event["event"] == "Deleted":
            missing.remove(event["key"])
    assert [scene.http.read().json for _ in range(4)][1:] == [{"count": 30_002}, {"deleted": 30_001}, {"count": 1}]
    scene.store("large", [f"old/{n}" for n in range(1000)], scene.alice)
    assert scene.delete("large", "old/", scene.alice) == 1000
    scene.restart()
    assert scene.ok("GET", "/large/keys") == ["other"]


def test_a_delete_by_prefix_does_not_break_into_a_transaction(scene):
    keys, results, stop = [f"tx{n}" for n in range(12)], [], threading.Event()

    def transact():
        redis = Redis(scene.node)
        while not stop.is_set():
            results.append(
                redis.pipeline(["MULTI"], *(["SET", key, 1] for key in keys), ["EXISTS", *keys], ["EXEC"])[-1][-1]
            )

    thread = threading.Thread(target=transact)
    thread.start()
    try:
        for _ in range(20):
            until(lambda: scene.delete("default", "tx", scene.admin), "nothing is deleted")
    finally:
        stop.set()
        thread.join()
    assert set(results) == {len(keys)}


def test_the_admin_lists_the_tables_and_who_listens_to_what(scene):
    scene.store("list-b", ["k1", "k2"], scene.alice)
    scene.store("list-c", [f"{n:05}" for n in range(4000)], scene.alice)
    scene.ok("PUT", "/list-a", {"read": "owner", "consistency": "strong"}, scene.admin)
    scene.ok("PUT", "/v1/kv/private", b"1", scene.admin)
    stream = Stream(scene.node, "/subscribe?topic=list-b/k1&topic=list-b/%22*&topic=list-d/k", scene.bob)
    events = stream.events()
    many = Stream(scene.node, "/list-e/subscribe?" + "&".join(f"key={n}" for n in range(40)))
    next(events)
    tables = scene.ok("GET", "/admin/tables", token=scene.admin)["tables"]
    usual = {"read": "public", "write": "owner", "consistency": "eventual"}
    assert [table for table in tables if table["name"].startswith(("list", "_"))] == [
        {
            "name": "list-a",
            "keys": 0,
            "bytes": 0,
            "listeners": 0,
            **usual,
            "read": "owner",
            "consistency": "strong",
        },
        {"name": "list-b", "keys": 2, "bytes": 6, "listeners": 1, **usual},
        {"name": "list-c", "keys": 4000, "bytes": 24000, "listeners": 0, **usual},
    ]
    answer = scene.ok("GET", "/admin/connections?all=1", token=scene.admin)
    row, longest = (
        {row["address"]: row for row in answer["connections"]}["%s:%d" % http.socket.getsockname()]
        for http in (stream, many)
    )
    assert [sorted(row["topics"]), row["user"], row["node"], answer["silent"]] == [
        ['list-b/"*', "list-b/k1", "list-d/k"],
        "app:bob",
        f"127.0.0.1:{scene.node.port}",
        [],
    ]
    assert [len(longest["topics"]), longest["topic_count"]] == [16, 40]
    scene.http.expect(404, "DELETE", f"/admin/connections/{row['address']}?node=elsewhere:1", token=scene.admin)
    scene.ok("DELETE", f"/admin/connections/{row['address']}?node={row['node']}", token=scene.admin)
    with suppress(ConnectionError):
        list(events)
    for path in ["/admin/tables", "/admin/connections?all=1"]:
        scene.http.expect(403, "GET", path, token=scene.alice)


def test_only_i_and_the_pages_of_my_node_get_the_admins_token_without_a_secret(scene):
    node, port = scene.node, scene.node.port
    for host in [f"127.0.0.1:{port}", f"localhost:{port}"]:
        assert ask_for_admin(node, f"Origin: http://{host}", host=host).status == 200
    assert ask_for_admin(node, body=None).status == 200
    for field in [
        "Origin: null",
        "Origin: http://evil.example",
        "Origin: http://127.0.0.1:3000",
        "Origin: http://127.0.0.1",
        f"Origin: http://localhost:{port}",
        f"Origin: http://127.0.0.1:{port}.evil.example",
        "Origin:",
        "X-Forwarded-For: 192.0.2.1",
        "Via: 1.1 proxy",
    ]:
        assert ask_for_admin(node, field).status == 403, field
    # DNS rebinding, and the proxy of another program's development server.
    for host in [f"evil.example:{port}", f"localhost.evil.example:{port}", "localhost:3000"]:
        assert ask_for_admin(node, f"Origin: http://{host}", host=host).status == 403, host
    assert ask_for_admin(node, host=f"evil.example:{port}").status == 403
    assert ask_for_admin(node, body={"secret": "a guess"}).status == 401
    if os.getuid() == 0:
        status = subprocess.check_output(
            ["curl", "-so", os.devnull, "-w%{http_code}", "-d{}", f"127.0.0.1:{port}/auth/admin"], user=65534, text=True
        )
        assert status == "403"


def test_what_the_admin_got_in_local_mode_is_valid_only_there_and_nothing_else_is(scene):
    def with_key(token):
        made = scene.http.expect(201, "POST", "/apikeys", {"name": "k", "scopes": ["read", "admin"]}, token)
        return [token, made.json["key"]]

    def statuses(credentials):
        return [scene.http.request("GET", "/admin/tables", token=each).status for each in credentials]

    local = with_key(scene.admin)
    assert statuses(local) == [200, 200]
    scene.restart(ADMIN_PASSWORD="a long secret")
    assert ask_for_admin(scene.node).status == 400
    remote = with_key(scene.http.token("admin", "a long secret"))
    assert statuses(local + remote) == [401, 401, 200, 200]
    scene.restart()
    assert statuses(local + remote) == [200, 200, 401, 401]


def test_a_head_request_that_finds_the_body_budget_full_gets_no_body(home):
    with (
        Node(binary(), home + "/data", "--max-value", "64KiB", "--test-limit", "body-budget=256KiB") as node,
        ExitStack() as stack,
    ):
        node.wait_ready()
        # A long head counts against the budget until its body has come.
        head = f"HEAD /t/key/k HTTP/1.1\r\nHost: node\r\nX-Padding: {'x' * 7000}\r\nContent-Length: 1\r\n\r\n"
        links = [stack.enter_context(closing(Link(node))).socket for _ in range(60)]
        for link in links:
            link.sendall(head.encode())
        refused = until(lambda: select.select(links, [], [], 0)[0], "a request is refused", node)[0]
        reply = b"".join(iter(lambda: refused.recv(4096), b""))
        assert reply.startswith(b"HTTP/1.1 503")
        assert reply.endswith(b"\r\n\r\n")
