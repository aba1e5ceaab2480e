"""What clients see while systemd restarts a node, and a start on a full disk."""

import errno
import select
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, Link, Origin, encode_request
from harness.machine import engine
from harness.members import ADMIN, ENVIRONMENT, eventually
from harness.node import Node, binary
from harness.ports import free_port
from harness.resp import Redis, Refusal, encoded
from harness.subscribers import UPGRADE
from harness.systemd import Service


class Scene(ExitStack):
    def __init__(self, work):
        super().__init__()
        self.work = work
        self.faults = Faults(work)

    def service(self, *options, name="node", shards=2, port=None, **variables):
        """Only the disk of the one called "node" has faults."""
        env = {"ADMIN_PASSWORD": ADMIN, **(self.faults.environment if name == "node" else {}), **variables}
        return self.enter_context(
            Service(binary(), f"{self.work}/{name}", *options, env=env, shards=shards, port=port or free_port())
        )

    def tls_options(self):
        subprocess.run([binary(), "cert", "--out", self.work], check=True, stdout=subprocess.DEVNULL)
        return "--tls-cert", self.work + "/cert.pem", "--tls-key", self.work + "/key.pem"

    @contextmanager
    def loading(self, node):
        """Restarts the node, and keeps it in the last step of loading."""
        node.drain()
        self.faults.arm("sync", HANG)
        node.start()
        until(lambda: self.faults.hits("sync"), "the node does not load", node)
        yield
        assert not node.has_started()
        self.faults.disarm("sync")
        node.wait_started()


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def trusting():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    # Some machines prefer P-384, which is much slower.
    context.set_ecdh_curve("prime256v1")
    return context


def admin_token(node):
    with closing(Connection(node)) as connection:
        return connection.token("admin", ADMIN)


def put(node, token, key, value=1):
    return node.request("PUT", f"/t/key/{key}", {"value": value}, token)


def is_refused(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED


def queued_clients(node):
    """How many connections wait in the kernel. TCP_INFO of a listener has that in place of `tcpi_unacked`."""
    ((_, fd),) = node.store.values()
    with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as listener:
        return int.from_bytes(listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)[24:], sys.byteorder)


# Starts.


def test_a_single_node_on_all_addresses_starts_without_a_warning(scene):
    node = scene.service(*scene.tls_options(), NEEDLETAIL_SIGNUP="closed").wait_started()
    node.argv[1] = f"0.0.0.0:{node.port}"
    node.restart()
    node.forbid_log_lines(" warn ", "the start has a warning")
    assert node.request("GET", "/ready").status == 200


def test_a_node_has_started_while_it_waits_for_its_cluster(scene):
    port = free_port()
    for name, own, join in [("listed", port, f"127.0.0.1:{port},127.0.0.1:1"), ("joining", None, "127.0.0.1:1")]:
        node = scene.service("--engine", engine(), name=name, port=own, NEEDLETAIL_JOIN=join, **ENVIRONMENT)
        assert "Waiting" in node.wait_started().notices[-1]["STATUS"], node.notices


def test_a_join_without_nats_names_the_true_cause(scene):
    node = scene.service("--engine", scene.work + "/none", NEEDLETAIL_JOIN="127.0.0.1:1", **ENVIRONMENT)
    assert node.process.wait(node.timeout_s) == 1
    assert "join 127.0.0.1:1: there is no program at" in node.log(), node.log()


def test_clients_are_refused_after_a_start_that_failed(scene):
    node = scene.service().wait_started()
    node.drain()
    assert not is_refused(node.port)
    node.argv += ["--tls-cert", "/none", "--tls-key", "/none"]
    node.start()
    assert node.process.wait(node.timeout_s) == 1
    assert is_refused(node.port)
    assert not node.has_started()
    del node.argv[-4:]
    node.start()
    assert node.wait_started().request("GET", "/ready").status == 200


def test_a_new_port_closes_the_old_one(scene):
    node = scene.service().wait_started()
    old, node.port = node.port, free_port()
    node.argv[1] = f"127.0.0.1:{node.port}"
    node.restart()
    assert is_refused(old)
    assert node.request("GET", "/ready").status == 200


# Restarts.


def test_every_new_connection_is_served_through_restarts(scene):
    node = scene.service(*scene.tls_options()).wait_started()
    token, ends, written = admin_token(node), threading.Event(), []

    def write(origin):
        while not ends.wait(0.002):
            written.append(put(origin, token, "k").status)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, Origin(node, "127.0.0.1", tls)) for tls in (None, trusting(), trusting())]
        try:
            for io in ("epoll", "auto", "auto"):
                node.env["NEEDLETAIL_IO"] = io
                node.restart()
                count = len(written)
                until(lambda: len(written) > count + 30 or writers[0].done(), "no write is answered", node)
        finally:
            ends.set()
    for writer in writers:
        writer.result()
    assert set(written) == {201}


def test_a_client_that_connects_just_before_the_stop_is_answered(scene):
    node = scene.service().wait_started()
    with closing(Connection(node)) as client:
        until(lambda: queued_clients(node) == 0, "the client is not accepted", node)
        node.process.terminate()
        until(lambda: " draining " in node.log(), "the node does not stop", node)
        client.expect(200, "GET", "/health")


def test_clients_wait_while_the_node_loads_and_get_no_error(scene):
    node = scene.service().wait_started()
    token = admin_token(node)
    put(node, token, "k", "kept")
    with scene.loading(node):
        http, redis = Connection(node), Link(node)
        http.send(encode_request("GET", "/t/key/k", token=token))
        redis.send(encoded("AUTH", ADMIN) + encoded("SET", "k", "v"))
        until(lambda: queued_clients(node) == 0, "the kernel's queue fills up", node)
    assert http.read().json["value"] == "kept"
    assert [redis.line(), redis.line()] == [b"+OK", b"+OK"]


def test_a_transaction_with_a_command_refused_during_loading_is_not_committed(scene):
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=scene.faults.environment, port=free_port()))
    node.wait_ready().drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    redis = Redis(node)
    assert redis("MULTI") == "OK"
    with pytest.raises(Refusal, match="^LOADING"):
        redis("SET", "debit", 1)
    scene.faults.disarm("sync")
    node.wait_ready()
    assert redis("SET", "credit", 1) == "QUEUED"
    with pytest.raises(Refusal, match="^EXECABORT"):
        redis("EXEC")
    assert redis("GET", "credit") is None


def test_a_logout_that_is_refused_during_loading_changes_nothing(scene):
    """It used to hold in the node's memory alone, so other nodes and the next start did not know it."""
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=scene.faults.environment, port=free_port()))
    with closing(Connection(node.wait_ready())) as connection:
        token = connection.token("alice", "the secret of alice")
    node.drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    reply = node.request("POST", "/logout", {"all": True}, token)
    assert (reply.status, reply.json) == (503, {"error": "The node is still loading"})
    scene.faults.disarm("sync")
    assert put(node.wait_ready(), token, "k").status == 201


def test_a_loading_node_does_not_say_that_a_user_is_gone(scene):
    """A deletion that gets 404 counts as complete, so the admin would not repeat it."""
    environment = {"ADMIN_PASSWORD": ADMIN, **scene.faults.environment}
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=environment, port=free_port()))
    admin = admin_token(node.wait_ready())
    assert node.request("POST", "/auth/alice", {"secret": "the secret of alice"}).status == 200
    node.drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    assert node.request("DELETE", "/admin/users/alice", None, admin).status == 503
    assert node.request("PATCH", "/admin/users/alice", {"is_active": False}, admin).status == 503
    assert node.request("GET", "/admin/users", None, admin).status == 503
    scene.faults.disarm("sync")
    assert node.wait_ready().request("DELETE", "/admin/users/alice", None, admin).status == 200


@pytest.mark.parametrize("path", ["/ws", "/%77s"])
def test_a_websocket_waits_until_the_rules_are_loaded(scene, path):
    """It used to be served by the default rules, so anybody could hear a private table's messages."""
    environment = {"ADMIN_PASSWORD": ADMIN, **scene.faults.environment}
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=environment, port=free_port()))
    token = admin_token(node.wait_ready())
    assert node.request("PUT", "/private", {"read": "admin", "write": "admin"}, token).status == 200
    node.drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    client = scene.enter_context(closing(Connection(node)))
    client.send(encode_request("GET", path, None, None, UPGRADE))
    # Both shards have had later turns, and answered other clients.
    assert [node.request("GET", "/ready").status for _ in range(4)] == [503] * 4
    assert not select.select([client.socket], [], [], 0)[0]
    scene.faults.disarm("sync")
    assert client.head().status == 101


def test_a_redis_login_during_loading_is_no_wrong_password(scene):
    """Each one used to count as failed, so clients that reconnected locked their account."""
    environment = {"ADMIN_PASSWORD": ADMIN, **scene.faults.environment}
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=environment, port=free_port()))
    with closing(Connection(node.wait_ready())) as connection:
        token = connection.token("alice", "the secret of alice")
    key = node.request("POST", "/apikeys", {"name": "app"}, token).json["key"]
    node.drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    redis = Redis(node)
    logins = [
        ("AUTH", "alice", "the secret of alice"),
        ("HELLO", 2, "AUTH", "alice", "the secret of alice"),
        ("AUTH", key),
    ]
    for login in logins * 10:
        with pytest.raises(Refusal, match="^LOADING"):
            redis(*login)
    assert redis("AUTH", ADMIN) == "OK"
    scene.faults.disarm("sync")
    node.wait_ready()
    assert redis("PING") == "PONG", "the admin's session outlasts the loading"
    for login in logins:
        assert redis(*login)


def test_an_old_login_is_refused_during_loading_and_after_the_password_has_returned(scene):
    environment = {"ADMIN_PASSWORD": ADMIN, **scene.faults.environment}
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=environment, port=free_port()))
    stolen = admin_token(node.wait_ready())
    node.drain()
    scene.faults.arm("sync", HANG)
    node.env["ADMIN_PASSWORD"] = "another password"
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    assert node.request("GET", "/admin/users", None, stolen).status == 401
    scene.faults.disarm("sync")
    node.wait_ready().drain()
    node.env["ADMIN_PASSWORD"] = ADMIN
    node.start()
    assert node.wait_ready().request("GET", "/admin/users", None, stolen).status == 401


def test_a_login_of_the_admin_that_has_ended_learns_nothing_about_clients_during_loading(scene):
    environment = {"ADMIN_PASSWORD": ADMIN, **scene.faults.environment}
    node = scene.enter_context(Node(binary(), scene.work + "/node", env=environment, port=free_port()))
    stolen = admin_token(node.wait_ready())
    assert node.request("POST", "/logout", {"all": True}, stolen).status == 200
    node.drain()
    scene.faults.arm("sync", HANG)
    node.start()
    until(lambda: scene.faults.hits("sync"), "the node does not load", node)
    requests = [("GET", "/admin/connections"), ("GET", "/admin/activity"), ("DELETE", "/admin/connections/[::1]:1")]
    assert [node.request(method, path, None, stolen).status for method, path in requests] == [503] * 3
    scene.faults.disarm("sync")
    node.wait_ready()
    assert [node.request(method, path, None, stolen).status for method, path in requests] == [401] * 3


def test_a_flood_of_connections_drops_no_waiting_client(scene):
    node = scene.service("--max-connections", "100").wait_started()
    with scene.loading(node):
        client = Connection(node)
        client.send(encode_request("GET", "/health"))
        for _ in range(200):
            scene.enter_context(Origin(node, "127.0.0.2").connect(node.timeout_s))
        until(lambda: queued_clients(node) == 0, "the flood is not accepted", node)
    assert client.read().status == 200


def test_a_backends_handshake_passes_those_of_returning_subscribers(scene):
    node = scene.service(*scene.tls_options(), shards=1).wait_started()
    backend = "127.0.0.9"
    assert put(Origin(node, backend, trusting()), admin_token(node), "k").status == 201
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        trusting().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    hello = hello.read()
    # It reports sockets in the order in which they became readable.
    replies = scene.enter_context(select.epoll())
    with scene.loading(node):
        addresses = [f"127.0.{1 + number // 200}.{1 + number % 200}" for number in range(600)] + [backend]
        clients = [scene.enter_context(Origin(node, address).connect(node.timeout_s)) for address in addresses]
        for client in clients:
            client.sendall(hello)
            replies.register(client, select.EPOLLIN | select.EPOLLONESHOT)
    order = []

    def are_all_answered():
        order.extend(fd for fd, _ in replies.poll(0))
        return len(order) == len(clients)

    until(are_all_answered, "a handshake is not answered", node)
    if (position := order.index(clients[-1].fileno())) > len(clients) // 3:
        raise AssertionError(f"the backend waited for {position} other handshakes")


# A full disk. `storage/test_disk_faults.py` has real ones.


def test_a_node_starts_on_a_full_disk_and_takes_writes_when_there_is_space(scene):
    node = scene.service().wait_started()
    token = admin_token(node)
    put(node, token, "old")
    scene.faults.arm("allocate", errno.ENOSPC)
    for _ in range(2):
        node.drain()
        node.forbid_log_lines("cut short", "the stop waited for space")
        node.start()
        assert node.wait_started().request("GET", "/t/key/old", token=admin_token(node)).status == 200
        assert b"The disk is full" in put(node, token, "refused").body
        assert node.request("GET", "/ready").status == 503
    scene.faults.disarm("allocate")
    node.wait_ready()
    keys = ["old", *"abcdefgh"]
    assert {put(node, token, key).status for key in keys[1:]} == {201}
    node.kill()
    node.start()
    assert set(node.wait_started().request("GET", "/t/store", token=token).json) == set(keys)


def test_a_backup_on_a_full_disk_fails_instead_of_waiting(scene):
    node = scene.service().wait_started()
    token = admin_token(node)
    put(node, token, "k")
    scene.faults.arm("allocate", errno.ENOSPC)
    assert node.request("POST", "/admin/snapshot", b"", token).status == 503
    for _ in range(2):
        assert b"no room for a snapshot" in node.request("GET", "/admin/backup", token=token).body
        node.restart()
    scene.faults.disarm("allocate")
    assert node.wait_ready().request("GET", "/admin/backup", token=token).status == 200


def test_a_member_starts_on_a_full_disk_and_joins_when_there_is_space(scene):
    def is_ready(node):
        return node.request("GET", "/ready").status == 200

    first = scene.service("--engine", engine(), name="first", shards=1, **ENVIRONMENT).wait_started()
    node = scene.service("--engine", engine(), NEEDLETAIL_JOIN=f"127.0.0.1:{first.port}", **ENVIRONMENT)
    eventually(lambda: is_ready(node) and is_ready(first), "no cluster forms")
    token = admin_token(node.wait_started())
    assert put(node, token, "old").status == 201
    node.drain()
    scene.faults.arm("allocate", errno.ENOSPC)
    scene.faults.arm("cluster_sync", errno.ENOSPC)
    node.start()
    assert node.wait_started().request("GET", "/t/key/old", token=token).status == 200
    assert put(node, token, "refused").status == 503
    assert put(first, token, "meanwhile").status == 201
    scene.faults.disarm("cluster_sync")
    scene.faults.disarm("allocate")
    eventually(
        lambda: is_ready(node) and node.request("GET", "/t/key/meanwhile", token=token).status == 200,
        "it does not catch up",
    )
    assert put(node, token, "new").status == 201
    eventually(lambda: first.request("GET", "/t/key/new", token=token).status == 200, "its write does not spread")
