"""The node forgets users who have left. Nobody else notices, and nobody gets what was theirs."""

import itertools
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.members import ADMIN
from harness.node import Node, binary
from harness.resp import Redis
from harness.spread import LONG_TIMEOUT_S, Spread
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

OPTIONS = ["--test-routes", "--test-limit", "forget-after=20", "--table-read", "owner", "--quota-keys", "3"]
ROOT = make_token("root", needletail="admin")
strangers = (f"stranger{number}" for number in itertools.count())


def start(home, shards=3):
    return Node(binary(), home + "/data", *OPTIONS, env={"JWT_SECRET": SIGNING_KEY}, shards=shards)


@pytest.fixture(params=[1, 3], ids="{} shards".format)
def node(home, request):
    with start(home, request.param) as started:
        create_table(started.wait_ready())
        yield started


def expect(node, status, method, path, body=None, user=None):
    with closing(Connection(node)) as http:
        return http.expect(status, method, path, body, make_token(user) if user else ROOT)


def create_table(node):
    expect(node, 200, "PUT", "/notes", {"read": "owner"})


def counts(node):
    return expect(node, 200, "GET", "/_test/counts").json


def visit(node, count=20, path="/notes/key/none"):
    """New users ask for a key, and leave. Returns the replies."""
    with closing(Connection(node)) as http:
        http.send(b"".join(encode_request("GET", path, None, make_token(next(strangers))) for _ in range(count)))
        return [http.read() for _ in range(count)]


def pass_rounds(nodes, count=6, path="/notes/key/none"):
    """Strangers visit the first node until each has begun so many rounds. None of them may read `path`.

    Returns how many have come.
    """
    statuses = []
    ends = [counts(node)["user_rounds"] + count for node in nodes]

    def have_passed():
        statuses.extend(reply.status for reply in visit(nodes[0], path=path))
        return all(counts(node)["user_rounds"] >= end for node, end in zip(nodes, ends))

    until(have_passed, "the rounds", seconds=LONG_TIMEOUT_S)
    assert set(statuses) <= {403, 404}
    return len(statuses)


def owner_of(node, key):
    return expect(node, 200, "GET", f"/notes/key/{key}").json["owner"]


def test_users_who_have_left_are_forgotten_also_on_the_disk(home):
    with start(home) as node:
        create_table(node.wait_ready())
        for _ in range(50):
            visit(node)
        pass_rounds([node])
        assert counts(node)["users"] < 500
        node.drain()
    with start(home) as node:
        assert counts(node.wait_ready())["users"] < 500


def test_quiet_connections_keep_their_users(node):
    redis = Redis(node)
    node.request("POST", "/auth/carol", {"secret": "a secret"})
    assert redis("AUTH", "carol", "a secret") == "OK"
    stream = Stream(node, "/notes/subscribe/a", make_token("ann"))
    socket = Socket(node, make_token("bob"))
    pass_rounds([node])

    expect(node, 201, "PUT", "/notes/key/a", {"value": 1}, "ann")
    assert next(event for event in stream.events() if event["event"] == "Updated")["value"]["owner"] == "app:ann"
    assert socket("put", table="notes", key="b", value=2) == 201
    assert expect(node, 200, "GET", "/notes/key/b", user="bob").json["owner"] == "app:bob"
    assert redis("SET", "c", "3") == "OK"
    assert expect(node, 200, "GET", "/default/key/c").json["owner"] == "carol"


def test_a_slow_upload_keeps_its_user_on_the_connection_of_another(node):
    with closing(Connection(node)) as http:
        http.expect(404, "GET", "/notes/key/none", None, make_token("first"))
        request = encode_request("PUT", "/file/app:slow/f", b"0123456789", make_token("slow"))
        http.send(request[:-1])
        pass_rounds([node])
        http.send(request[-1:])
        assert http.read().status == 201
    assert expect(node, 200, "GET", "/file/app:slow/f", user="slow").body == b"0123456789"


def test_owners_keep_what_they_have_and_newcomers_get_none_of_it(home):
    def check(node):
        pass_rounds([node], path="/notes/key/r0")
        assert owner_of(node, "r0") == "app:records"
        expect(node, 200, "GET", "/notes/key/r0", user="records")
        expect(node, 507, "PUT", "/notes/key/r3", {"value": 1}, "records")
        assert "secret" in expect(node, 200, "GET", "/logs/entries/l", user="log").body.decode()
        assert expect(node, 200, "GET", "/file/app:file/f", user="file").body == b"secret"
        assert len(expect(node, 200, "GET", "/admin/hooks").json["hooks"]) == 1

    with start(home) as node:
        create_table(node.wait_ready())
        expect(node, 200, "PUT", "/logs", {"read": "owner"})
        for number in range(3):
            expect(node, 201, "PUT", f"/notes/key/r{number}", {"value": "secret"}, "records")
        expect(node, 201, "POST", "/logs/append/l", {"value": "secret"}, "log")
        expect(node, 201, "PUT", "/file/app:file/f", b"secret", "file")
        hook = {"url": "http://127.0.0.1:1/", "topics": ["other/*"]}
        assert node.request("PUT", "/hooks/h", hook, make_token("hook", needletail="admin")).status == 201
        expect(node, 201, "PUT", "/notes/key/t", {"value": 1}, "tombstone")
        expect(node, 200, "DELETE", "/notes/key/t", user="tombstone")
        check(node)
        assert is_known(node, "tombstone")
        assert is_known(node, "hook")
        node.drain()
    with start(home) as node:
        check(node.wait_ready())


def is_known(node, user):
    """The reply to a revocation tells it. This one ends no token."""
    return expect(node, 200, "POST", "/token/revoke", {"sub": user, "sid": "none"}).json["known"]


def test_a_user_returns_with_a_token_that_is_still_cached(home):
    token = make_token("dan")
    with start(home, shards=1) as node, closing(Connection(node.wait_ready())) as http:
        create_table(node)
        node.request("GET", "/notes/key/none", None, token)
        assert node.request("PUT", "/notes/key/d", b"{", token).status == 400
        pass_rounds([node])
        assert not is_known(node, "dan")
        http.expect(201, "PUT", "/notes/key/d", {"value": 1}, token)
        pass_rounds([node], path="/notes/key/d")
        http.expect(200, "GET", "/notes/key/d", None, token)
        node.drain()
    with start(home) as node:
        assert owner_of(node.wait_ready(), "d") == "app:dan"


def test_members_forget_visitors_and_keep_the_names_that_any_of_them_needs(home):
    with Spread(binary(), home, 3, *OPTIONS, env={"JWT_SECRET": SIGNING_KEY}) as cluster, ExitStack() as stack:
        nodes = cluster.living
        create_table(nodes[0])
        first, second, _ = nodes
        # The first node stores both names. It has neither the record of one, nor the connection of the other.
        key = next(key for key in (f"k{n}" for n in itertools.count()) if first in cluster.non_holders(key, "notes"))
        expect(first, 201, "PUT", f"/notes/key/{key}", {"value": 1}, "eve")
        expect(first, 404, "GET", "/notes/key/none", user="fay")
        socket = stack.enter_context(closing(Socket(second, make_token("fay"))))
        visitors = pass_rounds(nodes, count=10)

        def are_few():
            nonlocal visitors
            visitors += len(visit(first, 100))
            return all(counts(node)["users"] < visitors / 2 for node in nodes)

        until(are_few, "the members forget", seconds=LONG_TIMEOUT_S)
        assert socket("put", table="notes", key="f", value=2) == 201
        for node in nodes:
            until(lambda node=node: node.request("GET", "/notes/key/f", None, ROOT).status == 200, "the record")
            assert (owner_of(node, key), owner_of(node, "f")) == ("app:eve", "app:fay")


def test_a_restore_into_a_running_node_keeps_the_names_of_owners(home):
    """The names used to come first, and were forgotten before their records arrived."""
    users = [f"user{number}" for number in range(300)]
    with start(home) as node, closing(Connection(node.wait_ready())) as http:
        # Each table is a request of the restore, so rounds pass between them.
        for number, user in enumerate(users):
            http.expect(201, "PUT", f"/notes{number % 30}/key/{user}", {"value": 1}, make_token(user))
        Path(home, "backup").write_bytes(expect(node, 200, "GET", "/admin/backup").body)
    secrets = {"JWT_SECRET": SIGNING_KEY, "ADMIN_PASSWORD": ADMIN}
    with Node(binary(), home + "/restored", *OPTIONS, env=secrets) as node:
        url = f"http://127.0.0.1:{node.wait_ready().port}"
        subprocess.run([binary(), "restore", home + "/backup", url], env=secrets, check=True)
        records = [expect(node, 200, "GET", f"/notes{number}/store").json for number in range(30)]
        owners = {key: record["owner"] for table in records for key, record in table.items()}
        assert owners == {user: f"app:{user}" for user in users}
