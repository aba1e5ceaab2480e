"""What a hostile receiver can make libcurl keep, and who pays for it."""

import socket
import socketserver
import ssl
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from harness import TIMEOUT_S, until
from harness.ftp import make_certificate
from harness.http1 import Connection
from harness.node import Node, binary
from harness.receiver import Receiver
from harness.scarcity import metric
from live.test_hooks import PUSH, Scene

STATUS, END = b"HTTP/1.1 201 Created\r\n", b"Content-Length: 0\r\n\r\n"
CHUNKED = STATUS + b"Transfer-Encoding: chunked\r\n\r\n"
MANY, LONG = "The reply's head has more than 100 fields", "The reply's head is longer than 16 KiB"


def head_of(size):
    return STATUS + b"a: " + b"x" * (size - len(STATUS + b"a: \r\n" + END)) + b"\r\n" + END


#: Each reply, and why it is a failed attempt.
REPLIES = {
    "100-fields": (STATUS + b"a:\r\n" * 99 + END, None),
    "101-fields": (STATUS + b"a:\r\n" * 100 + END, MANY),
    "70000-fields": (STATUS + b"a:\r\n" * 70_000, MANY),
    "16-kib": (head_of(16_384), None),
    "one-byte-more": (head_of(16_385), LONG),
    "endless-line": (STATUS + b"a: " + b"x" * 200_000, LONG),
    "early-hints": (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + STATUS + END, None),
    "interim-heads": (b"HTTP/1.1 103 Early Hints\r\n\r\n" * 200 + STATUS + END, MANY),
    "trailer": (CHUNKED + b"1\r\na\r\n0\r\na: b\r\n\r\n", None),
    "trailers": (CHUNKED + b"0\r\n" + b"a: b\r\n" * 200 + b"\r\n", MANY),
    "chunk-extension": (CHUNKED + b"1;" + b"x" * 1_000_000 + b"\r\na\r\n0\r\n\r\n", None),
    "long-body": (STATUS + b"Content-Length: 100000\r\n\r\n" + b"x" * 100_000, None),
    # The frame asks for a window of 128 MiB. Newer versions of libcurl refuse it in their own words.
    "zstd": (STATUS + b"Transfer-Encoding: zstd\r\n\r\n\x28\xb5\x2f\xfd\x00\x88", "Transfer-Encoding"),
}

#: The start of a reply, which libcurl keeps while it waits for the end of the line.
UNFINISHED = STATUS + b"a: " + b"x" * 90_000


class RawReceiver(socketserver.ThreadingTCPServer):
    """Sends the reply that a request's path names, and keeps the connection open."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, certificate=None, key=None):
        super().__init__(("127.0.0.1", 0), None)
        self.context, self.protocols = None, set()
        if certificate:
            self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.context.load_cert_chain(certificate, key)
            self.context.set_alpn_protocols(["h2", "http/1.1"])
        self.url = f"http{'s' * bool(certificate)}://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, link, _):
        with suppress(OSError):
            if self.context:
                link = self.context.wrap_socket(link, server_side=True)
                self.protocols.add(link.selected_alpn_protocol())
            with link:
                while request := link.recv(65_536):
                    if request.startswith((b"POST /", b"GET /")):
                        name = request.split()[1][1:].decode()
                        link.sendall(UNFINISHED if name == "unfinished" else REPLIES[name][0])

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


@pytest.fixture
def tls(home):
    """A receiver's certificate and key. Their authority is ca.pem in `home`."""
    return make_certificate(binary(), home)[1::2]


def outcome(scene, name):
    """Why the hook's only change was not delivered, or None."""
    return scene.wait_hook(name, lambda hook: hook["last_error"] or not hook["owed"])["last_error"]


def send_to(scene, urls):
    for name, url in urls.items():
        scene.push(name, "t/*", endpoint=url)
    scene.put("/t/key/k", 1)
    until(
        lambda: scene.metric("hook_deliveries_total") + scene.metric("hook_failures_total") >= len(urls),
        "the attempts do not end",
        scene.node,
    )
    return {name: outcome(scene, name) for name in urls}


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_reply_with_a_huge_head_is_a_failed_attempt(scene, tls, scheme):
    receiver = scene.enter_context(RawReceiver(*tls if scheme == "https" else ()))
    scene.start(*PUSH, SSL_CERT_FILE=scene.home + "/ca.pem")
    errors = send_to(scene, {name: f"{receiver.url}/{name}" for name in REPLIES})
    for name, (_, reason) in REPLIES.items():
        assert reason in (errors[name] or "") if reason else errors[name] is None, (name, errors[name])
    assert "h2" not in receiver.protocols


def test_a_receiver_needs_a_trusted_certificate_and_a_chain_of_a_usual_size(scene, tls):
    certificate, key = tls
    chain = Path(scene.home, "chain.pem")
    text = Path(certificate).read_text()
    # Just under the 100 KiB that OpenSSL accepts, without the Base64.
    chain.write_text(text * (135_000 // len(text)))
    receivers = {
        "usual": Receiver(certificate, key),
        "long": Receiver(chain, key),
        "untrusted": Receiver(*make_certificate(binary(), scene.home + "/other")[1::2]),
    }
    scene.start(*PUSH, SSL_CERT_FILE=scene.home + "/ca.pem")
    errors = send_to(scene, {name: scene.enter_context(receiver).url + "/" for name, receiver in receivers.items()})
    assert errors["usual"] is None
    assert errors["long"] == "The receiver's certificates and reply take more than 512 KiB of memory"
    assert "certificate" in errors["untrusted"] and receivers["untrusted"].posts == []


def test_the_pushes_of_all_users_reuse_a_connection(scene, tls):
    receiver = scene.enter_context(Receiver(*tls))
    scene.start(*PUSH, SSL_CERT_FILE=scene.home + "/ca.pem")
    for count, name in enumerate(["alice", "bob", "carol"], 1):
        token = scene.signed(name)
        scene.push("p", f"t/{name}", token=token, endpoint=receiver.url + "/")
        scene.put(f"/t/key/{name}", 1)
        receiver.wait("/", count)
        scene.paid("p", token=token)
    assert len({post.port for post in receiver.posts}) == 1


def test_pushes_in_flight_count_against_their_user_who_alone_is_delayed(scene):
    scene.start(*PUSH, "--client-memory", "16MiB", "--max-value", "256KiB")
    gate = threading.Event()
    scene.callback(gate.set)
    scene.receiver.replies["/slow"] = lambda _: (gate.wait(), (204, {}))[1]
    mallory, alice = scene.signed("mallory"), scene.signed("alice")
    for number in range(8):
        scene.push(f"slow{number}", "t/*", token=mallory, endpoint=scene.receiver.url + "/slow")
    scene.push("alice", "u/*", token=alice)
    scene.webhook("backend", "u/*")
    scene.put_many("t", [f"k{number}" for number in range(8)])
    # One user gets just under a quarter of the memory, and each push takes 256 KiB.
    count = (scene.metric("client_memory_limit_bytes") // 4 - 1) >> 18
    posts = scene.receiver.wait("/slow", count)
    until(lambda: scene.metric("client_memory_used_bytes") > count << 18, "the pushes are not counted", scene.node)
    until(lambda: metric(scene.node, "pool_refusals_total"), "no push is delayed", scene.node)
    scene.put("/u/key/k", 1)
    scene.receiver.wait("/alice", 1)
    scene.receiver.wait("/backend", 1)
    # After 15 s the first requests time out, and others take their places.
    assert [post for post in scene.receiver.at("/slow")[count:] if post.at < posts[0].at + 10] == []
    gate.set()
    scene.receiver.wait("/slow", 64, accepted=True)
    until(lambda: scene.metric("client_memory_used_bytes") < 1 << 20, "the memory is not returned", scene.node)
    scene.node.drain()


def test_a_webhook_is_charged_what_its_receiver_makes_libcurl_keep(scene):
    receiver = scene.enter_context(RawReceiver())
    scene.start()
    scene.webhook("w", "t/*", url=receiver.url + "/unfinished", parallel=32)
    scene.put_many("t", [f"k{number}" for number in range(32)])
    # A request takes under 80 KB until its reply comes.
    until(lambda: scene.metric("client_memory_used_bytes") > 32 * 140_000, "the replies are not counted", scene.node)
    scene.node.drain()


@pytest.mark.parametrize("kind", ["key", "append"])
def test_a_long_value_for_many_slow_webhooks_leaves_memory_for_other_users(scene, kind):
    scene.start(*PUSH, "--client-memory", "16MiB", "--max-value", "1MiB")
    gate = threading.Event()
    scene.callback(gate.set)
    scene.receiver.replies["/slow"] = lambda _: (gate.wait(), (204, {}))[1]
    for number in range(24):
        scene.webhook(f"slow{number}", "t/*", url=scene.receiver.url + "/slow")
    scene.webhook("quick", "u/*")
    mallory, alice = scene.signed("mallory"), scene.signed("alice")
    scene.push("alice", "u/*", token=alice)
    scene.request(201, "PUT" if kind == "key" else "POST", f"/t/{kind}/k", {"value": "x" * 1_000_000}, mallory)
    scene.receiver.wait("/slow", 1)
    assert scene.metric("client_memory_used_bytes") < 8 << 20
    scene.put("/u/key/k", "x" * 500_000, token=alice)
    scene.receiver.wait("/alice", 1)
    scene.receiver.wait("/quick", 1)
    gate.set()
    scene.receiver.wait("/slow", 24, accepted=True)
    until(lambda: scene.metric("client_memory_used_bytes") < 4 << 20, "the memory is not returned", scene.node)


def test_a_key_set_with_a_huge_head_is_refused(home, tls):
    with RawReceiver(*tls) as provider:
        command = [binary(), "127.0.0.1:0", "--dir", home + "/data", "--token-audience", "app"]
        command += ["--token-keys", provider.url + "/70000-fields"]
        env = {"SSL_CERT_FILE": home + "/ca.pem"}
        ended = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert ended.returncode != 0 and MANY in ended.stderr


def test_silent_receivers_leave_most_descriptors_to_the_clients(home):
    launcher = ["sh", "-c", 'ulimit -n 600 && exec "$@"', "sh"]
    with (
        socket.create_server(("127.0.0.1", 0), backlog=1024) as silent,
        Node(binary(), home + "/data", env={"ADMIN_PASSWORD": "a long secret"}, shards=1, launcher=launcher) as node,
    ):
        admin = Connection(node.wait_ready())
        token = admin.token("admin", "a long secret")
        hook = {"topics": ["t/*"], "url": f"http://127.0.0.1:{silent.getsockname()[1]}/", "parallel": 64}
        for number in range(4):
            admin.expect(201, "PUT", f"/hooks/h{number}", hook, token)
        for number in range(64):
            admin.expect(201, "PUT", f"/t/key/{number}", {"value": 1}, token)
        silent.settimeout(TIMEOUT_S)
        requests = [silent.accept()[0] for _ in range(600 // 12)]
        links = [Connection(node) for _ in range(300)]
        assert {link.request("GET", "/health").status for link in links} == {200}
        assert "accept paused" not in node.log()
        for link in requests + links:
            link.close()


def test_one_users_silent_receiver_leaves_descriptors_for_the_pushes_of_others(scene):
    launcher = ["sh", "-c", 'ulimit -n 1024 && exec "$@"', "sh"]
    node = Node(binary(), scene.home + "/data", *PUSH, shards=1, launcher=launcher)
    scene.node = scene.enter_context(node).wait_ready()
    mallory, alice = scene.signed("mallory"), scene.signed("alice")
    scene.receiver.replies["/silent"] = scene.receiver.never
    for number in range(16):
        scene.push(f"silent{number}", "t/*", token=mallory, endpoint=scene.receiver.url + "/silent")
    scene.push("alice", "u/*", token=alice)
    for number in range(16):
        scene.put(f"/t/key/{number}", 1, token=mallory)
    scene.receiver.wait("/silent", 1024 // 64)
    scene.put("/u/key/k", 1, token=alice)
    arrived = scene.receiver.wait("/alice", 1)[0].at
    # Pushes may have a 24th as many connections as there are descriptors. Silent ones end after 15 s.
    assert sum(arrived - 10 < post.at < arrived for post in scene.receiver.at("/silent")) < 1024 // 24 - 10
