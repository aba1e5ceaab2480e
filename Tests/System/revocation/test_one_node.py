"""Each kind of request waits on one node while its credential is revoked."""

import json
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from harness import TOP, channels, ftp, until
from harness.http1 import Connection, encode_request
from harness.members import ADMIN
from harness.node import Node, binary
from harness.subscribers import SIGNING_KEY, make_token
from revocation import table, users, waits
from revocation.protocols import HTTP, Exchange, send_all
from revocation.trial import check

OPTIONS = [
    *("--rate", "1000000/s,1000000", "--scripts", "everyone"),
    *("--push-contact", "mailto:ops@example.org", "--max-value", "256KiB", "--client-memory", "8MiB"),
    *("--test-limit", "header-timeout=10m", "--test-limit", "body-timeout=10m", *ftp.OPTIONS),
]
SETTINGS = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY, "NEEDLETAIL_SIGNUP": "closed", **channels.APP}
KINDS = [users.RevokedToken, users.Logout, users.Ban, users.DeletedKey, users.DeletedAdminKey]


@pytest.fixture
def node(home):
    with Node(binary(), home + "/data", *OPTIONS, env=SETTINGS, shards=2) as started:
        yield started.wait_ready()
        # A refused request must leave no lock and no memory behind.
        started.drain()


@pytest.fixture
def admin(node):
    return users.Admin(node)


def test_each_route_has_a_row_or_is_left_out():
    with open(TOP + "/docs/reference/openapi.json") as file:
        paths = json.load(file)["paths"]
    routes = [f"{method.upper()} {path}" for path, methods in paths.items() for method in methods]
    assert sorted(routes) == sorted([*table.ROUTES, *table.SOLITARY_ROUTES, *table.LEFT_OUT])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("wait", [waits.KeyLock, waits.ClientMemory, waits.EarlierRequest, waits.LastByte])
def test_a_waiting_request_ends_with_its_credential(wait, kind, node, admin):
    check(table.ROWS, kind, node, admin, lambda: wait(node, admin))


def test_a_waiting_subscription_of_pusher_ends_with_its_user(node, admin):
    check(table.ROWS, users.TerminatedPusherUser, node, admin, lambda: waits.LastByte(node, admin))


@pytest.mark.parametrize("route", table.SOLITARY_ROUTES)
@pytest.mark.parametrize("wait", [waits.EarlierRequest, waits.LastByte])
def test_a_solitary_request_ends_with_its_credential(wait, route, node, admin):
    row = table.SOLITARY_ROUTES[route]
    kind = next(kind for kind in KINDS if row.suits(kind))
    check([row], kind, node, admin, lambda: wait(node, admin))


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_backup_that_waits_for_a_script_ends_with_its_credential(is_revoked, node, admin):
    """A node makes one backup at a time, so the control can't wait beside the revoked request."""
    user = users.DeletedAdminKey(node, admin)
    with waits.Locks(node) as locks, closing(Exchange(node, HTTP("GET /admin/backup"), user, {})) as backup:
        locks.hold(["key"], "notes")
        send_all([backup])
        if is_revoked:
            user.revoke()
        users.call(node, admin.token, "PUT", "/notes/key/other", {"value": "written later"})
        assert b"ntl-bak" not in backup.received()
        locks.release()
        until(backup.is_over, "the backup does not end")
        assert (b"ntl-bak" in backup.received()) != is_revoked


@pytest.mark.parametrize("kind", [users.Logout, users.DeletedAdminKey])
def test_a_request_that_waits_for_a_password_hash_ends_with_its_credential(kind, home):
    rows = [*table.ROUTE_ROWS, *table.SOLITARY_ROUTES.values()]
    # A hash yields to every other thread of its session. Beside the other tests, it would take many seconds.
    env = {**SETTINGS, "NEEDLETAIL_TEST_CHEAP_HASH": "0"}
    with Node(binary(), home + "/data", env=env, launcher=["setsid"]) as node:
        admin = users.Admin(node.wait_ready())
        check(rows, kind, node, admin, lambda: waits.PasswordHashes(node, admin))


@pytest.mark.parametrize("everywhere", [False, True])
def test_a_logout_does_not_tell_a_waiting_api_key_that_it_is_revoked(everywhere, node, admin):
    """The key survives a logout. Its request may be refused, but only in a way that makes a client repeat it."""
    user = users.Logout(node, admin)
    write = Exchange(node, HTTP("PUT /notes/key/key", {"value": 1}), SimpleNamespace(token=user.spare), {})
    with waits.Locks(node) as locks, closing(write):
        locks.hold(["key"], "notes")
        send_all([write])
        users.call(node, user.token, "POST", "/logout", {"all": everywhere})
        locks.release()
        status = write.link.read().status
    stored = node.request("GET", "/notes/key/key", None, user.spare).status
    assert (status, stored) in [(201, 200), (503, 404)]


def test_a_batch_stops_and_reports_the_rest_as_errors(node, admin):
    users.call(node, admin.token, "PUT", "/chat", {"write": "granted"})
    token = make_token("alice", iat=int(time.time()), write=["chat/*"])
    keys = [f"room{number}" for number in range(1000)]
    count = lambda: users.call(node, admin.token, "GET", "/chat/count").json["count"]
    with waits.Locks(node) as locks, closing(Connection(node)) as connection:
        locks.hold(keys[100:], "chat")
        connection.send(encode_request("POST", "/chat/append", {"keys": keys, "value": "mine"}, token))
        until(lambda: count() == 100, "the batch does not reach the locked keys")
        users.call(node, admin.token, "POST", "/token/revoke", {"sub": "alice"})
        locks.release()
        reply = connection.read()
    assert count() == 100
    assert reply.status == 200
    assert set(reply.json["offsets"]) == set(keys[:100])
    assert set(reply.json["errors"]) == set(keys[100:])


def test_a_write_of_many_keys_that_a_revocation_cuts_short_does_not_answer_200(node, admin):
    token = make_token("alice", iat=int(time.time()))
    keys = [f"key{number}" for number in range(10_000)]
    users.call(node, token, "PUT", "/many/key/first", {"value": 0})
    count = lambda: users.call(node, admin.token, "GET", "/many/count").json["count"] - 1
    with closing(Connection(node)) as connection, closing(Connection(node)) as revoker:
        connection.send(encode_request("POST", "/many/store", dict.fromkeys(keys, 1), token))
        # Its keys are all checked before the first is written, so no lock can hold it in between.
        while revoker.request("GET", "/many/key/key0").status != 200:
            pass
        revoker.expect(200, "POST", "/token/revoke", {"sub": "alice"}, admin.token)
        reply = connection.read()
    assert (reply.status, count() == len(keys)) in [(200, True), (503, False)]
