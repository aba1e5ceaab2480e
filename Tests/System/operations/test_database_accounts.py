"""Bans and new passwords hold with `DATABASE_URL`, also through a start, an outage and a careless UPDATE."""

import subprocess
from contextlib import closing
from types import SimpleNamespace

import pytest

from harness import until
from harness.http1 import Connection
from harness.members import ADMIN
from harness.node import Node, binary
from harness.ports import free_port
from harness.postgres import Session

SECRET = "the secret of alice"


@pytest.fixture
def database(postgres):
    name = postgres.new_database()
    url = postgres.url(name)
    subprocess.run([binary(), "migrate"], env={"DATABASE_URL": url}, check=True, capture_output=True)
    with closing(Session(url)) as sql:
        yield SimpleNamespace(name=name, url=url, sql=sql)


@pytest.fixture
def node(home, database):
    environment = {"DATABASE_URL": database.url, "ADMIN_PASSWORD": ADMIN}
    with Node(binary(), home + "/data", env=environment, shards=1, port=free_port()) as started:
        yield started.wait_ready()


def log_in(node, name="alice", secret=SECRET):
    with closing(Connection(node)) as connection:
        return connection.token(name, secret)


def make_key(node, token):
    return node.request("POST", "/apikeys", {"name": "program"}, token).json["key"]


def write(node, credential):
    return node.request("PUT", "/notes/key/a", {"value": 1}, credential).status


def test_a_token_of_the_old_password_that_was_shown_during_the_start_is_refused(node, database):
    stolen = log_in(node)
    log_in(node, "bob", "another secret")
    node.drain()
    database.sql(
        "UPDATE needletail.accounts "
        "SET password_hash = (SELECT password_hash FROM needletail.accounts WHERE name = 'bob')"
    )
    # The lock keeps the node loading.
    database.sql("BEGIN; LOCK TABLE needletail.accounts")
    node.start()
    until(lambda: " loaded " in node.log(), "the node does not read its files", node)
    assert node.request("GET", "/admin/problems", None, stolen).status in (401, 403)
    database.sql("COMMIT")
    assert write(node.wait_ready(), stolen) == 401
    assert write(node, log_in(node, secret="another secret")) == 201


@pytest.mark.parametrize("erasure", ["email = ''", "password_hash = '$scrypt$'"])
def test_a_user_who_is_deleted_and_erased_in_one_update_loses_all_access(node, database, erasure):
    token = log_in(node)
    key = make_key(node, token)
    assert [write(node, token), write(node, key)] == [201, 201]
    database.sql(f"UPDATE needletail.accounts SET state = 'deleted', {erasure}")
    until(lambda: write(node, token) == write(node, key) == 401, "the user can still write", node, pause=0.05)
    assert node.request("POST", "/auth/alice", {"secret": SECRET}).status == 401
    assert "unreadable row" in node.log()
    node.drain()
    node.start()
    assert [write(node.wait_ready(), token), write(node, key)] == [401, 401]


def test_a_user_can_log_in_again_once_an_unreadable_row_is_corrected(node, database):
    key = make_key(node, log_in(node))
    database.sql("UPDATE needletail.accounts SET email = 'no address'")
    until(lambda: write(node, key) == 401, "the user can still write", node, pause=0.05)
    database.sql("UPDATE needletail.accounts SET email = 'alice@example.org'")
    until(lambda: write(node, key) == 201, "the API key does not work again", node, pause=0.05)
    assert write(node, log_in(node)) == 201


def test_a_node_without_its_database_does_not_say_that_a_user_is_gone(node, database, postgres):
    """Another node may have created the user meanwhile, and a deletion that gets 404 counts as complete."""
    admin = log_in(node, "admin", ADMIN)
    assert node.request("DELETE", "/admin/users/alice", None, admin).status == 404
    with closing(Session(postgres.url("postgres"))) as sql:
        sql(f"ALTER DATABASE {database.name} ALLOW_CONNECTIONS false")
        sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database.name}'")
    until(lambda: "database unreachable" in node.log(), "the node does not notice the outage", node)
    assert node.request("DELETE", "/admin/users/alice", None, admin).status == 503


@pytest.mark.parametrize("enabled_by", ["SQL", "the admin"])
def test_logins_that_were_banned_while_the_node_was_down_have_ended_for_good(node, database, enabled_by):
    stolen = log_in(node)
    node.drain()
    database.sql("UPDATE needletail.accounts SET state = 'inactive'")
    node.start()
    admin = log_in(node.wait_ready(), "admin", ADMIN)
    if enabled_by == "SQL":
        database.sql("UPDATE needletail.accounts SET state = 'active'")
    else:
        assert node.request("PATCH", "/admin/users/alice", {"is_active": True}, admin).status == 200

    def can_write():
        token = node.request("POST", "/auth/alice", {"secret": SECRET}).json.get("token")
        return token and write(node, token) == 201

    until(can_write, "the user stays disabled", node, pause=0.05)
    fresh = log_in(node)
    node.drain()
    node.start()
    assert [write(node.wait_ready(), stolen), write(node, fresh)] == [401, 201]
