"""What a peer makes OpenSSL and nghttp2 keep is charged to it, or refused. Memory that no pool sees kills no node."""

import collections
import itertools
import multiprocessing
import os
import resource
import secrets
import socket
import ssl
import struct
import threading
import time
from contextlib import closing, suppress

import pytest

from attacks.test_pools import (
    ADMIN,
    PRODUCTION,
    Client,
    listen_in_http2,
    receive_in_http2,
    refusal_of,
    start,
)
from harness import TOP, until
from harness.bystander import Bystander
from harness.http1 import Connection, Origin, encode_request
from harness.http2 import (
    CONTINUATION,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PRIORITY,
    frame,
    head,
    literal,
    preface,
)
from harness.limits import limited
from harness.machine import need
from harness.node import Node, binary
from harness.small_disk import shell
from harness.subscribers import make_token

MIB = 1 << 20
MALLORY = "127.0.0.66"
HEALTH = b"\x82\x86\x01\x01x\x04\x07/health"
#: Sixty fields of one byte, which HPACK remembers.
SMALL_FIELDS = b"".join(b"\x40\x01" + bytes([97 + number % 26]) + b"\x01a" for number in range(60))
FULL_TABLE = b"".join(frame(HEADERS, END_HEADERS | END_STREAM, stream, HEALTH + SMALL_FIELDS) for stream in (1, 3))
UNFINISHED_GOAWAY = frame(GOAWAY, 0, 0, bytes(16384))[:-1]
UNFINISHED_FIELD = HEALTH + b"\0" + literal(b"n" * 60_000) + literal(b"v" * 30_000)[:-1]
UNFINISHED_HEAD = preface() + b"".join(
    frame(CONTINUATION if at else HEADERS, 0, 1, UNFINISHED_FIELD[at : at + 16384])
    for at in range(0, len(UNFINISHED_FIELD), 16384)
)
WITH_PRIORITY = 0x20


def priorities(count):
    return b"".join(frame(PRIORITY, 0, 101 + 2 * number, struct.pack(">IB", 0, 5)) for number in range(count))


def requests_that_depend_on_idle_streams(count):
    flags = END_HEADERS | END_STREAM | WITH_PRIORITY
    return b"".join(
        frame(HEADERS, flags, 2 * n + 1, struct.pack(">IB", 1001 + 2 * n, 5) + HEALTH) for n in range(count)
    )


def announced_field(length):
    """The start of a name in Huffman's code. nghttp2 allocates twice its length at once."""
    rest = length - 127
    return b"\0\xff" + bytes([rest % 128 + 128, rest // 128 % 128 + 128, rest // 16384])


def sized(size, data):
    return len(data).to_bytes(size, "big") + data


def client_hello(suites=1, extensions=()):
    """It has no key share, so the node asks for another one, and waits."""
    all = {43: b"\x02\x03\x04", 10: sized(2, b"\x00\x1d"), 13: sized(2, b"\x08\x04\x04\x03"), 51: sized(2, b"")}
    all.update(extensions)
    listed = b"".join(struct.pack(">H", kind) + sized(2, data) for kind, data in all.items())
    hello = b"\x03\x03" + bytes(33) + sized(2, b"\x13\x01" * suites) + b"\x01\0" + sized(2, listed)
    return b"\x16\x03\x01" + sized(2, b"\x01" + sized(3, hello))


LONGEST_LISTS = client_hello(
    512,
    {
        10: sized(2, b"\x00\x1d" * 127),
        13: sized(2, b"\x04\x03" * 127),
        50: sized(2, b"\x04\x03" * 127),
        47: sized(2, sized(2, b"\x30\0") * 255),
    },
)


def activity(scene):
    return scene.admin.expect(200, "GET", "/admin/activity", token=ADMIN).json["events"]


def read_to_end(link):
    with suppress(ConnectionError, ssl.SSLError):
        while True:
            link.read_exactly(1)


# Each connection.

#: name: (what each connection sends, whether it does so within TLS)
HOARDS = {
    "a-request": (preface() + head(1, b"GET", b"/health"), False),
    "a-subscriber": (preface() + head(1, b"GET", b"/t/subscribe/k"), True),
    "a-full-table-of-fields": (preface() + FULL_TABLE, False),
    "a-full-table-in-tls": (preface() + FULL_TABLE, True),
    "some-idle-streams": (preface() + priorities(16), False),
    "an-announced-field": (preface() + frame(HEADERS, 0, 1, HEALTH + announced_field(60_000)), False),
    "an-unfinished-head": (
        preface() + frame(HEADERS, 0, 1, HEALTH) + frame(CONTINUATION, 0, 1, b"\0\1a\1b" * 3000),
        False,
    ),
    "many-finished-streams": (preface() + b"".join(head(2 * n + 1, b"GET", b"/health") for n in range(300)), False),
    "many-open-streams": (preface() + b"".join(head(2 * n + 1, b"GET", b"/t/subscribe/k") for n in range(100)), False),
    "an-unfinished-handshake": (client_hello(), False),
    "the-longest-lists": (LONGEST_LISTS, False),
    "an-unfinished-record": (client_hello() + b"\x16\x03\x03\x40\x00\x01", False),
}


@pytest.mark.parametrize("name", HOARDS)
def test_a_connection_holds_no_more_than_it_is_charged(home, name):
    data, is_secure = HOARDS[name]
    count = 100
    with start(home, None, "--test-routes", has_tls=True, shards=1) as scene:
        mallory = Origin(scene.node, MALLORY, scene.tls if is_secure else None)

        def counts_after_more_connections():
            for _ in range(count):
                link = scene.keep(Connection(mallory))
                link.send(data)
                link.read_exactly(1)
            readings = collections.deque([None], maxlen=2)

            def has_settled():
                readings.append(scene.node.test_counts())
                return readings[0] and readings[0]["charged_bytes"] == readings[1]["charged_bytes"]

            until(has_settled, "the charge keeps changing", scene.node, pause=0.1)
            return readings[1]

        # The first ones also make the node's own tables grow, and now and then a later one does.
        rounds = [counts_after_more_connections() for _ in range(4)]
        held, charged = min(
            (
                [(after[kind] - before[kind]) // count for kind in ("heap_bytes", "charged_bytes")]
                for before, after in itertools.pairwise(rounds)
            ),
            key=lambda pair: pair[0] - pair[1],
        )
        print(f"each connection holds {held} bytes, and is charged {charged}")
        # Each socket is also charged 4 KiB for the kernel, and the node's own rows for it take under 1 KiB.
        assert 5000 < held <= charged + 1024
        assert activity(scene) == []


#: name: (what the client sends, a word of the reason)
ABUSES = {
    "priorities-for-idle-streams": (preface() + priorities(100), "priorities"),
    "requests-that-depend-on-idle-streams": (preface() + requests_that_depend_on_idle_streams(100), "priorities"),
    "a-long-goaway": (preface() + UNFINISHED_GOAWAY, "GOAWAY"),
    "references-to-a-long-field": (
        preface() + frame(HEADERS, END_HEADERS, 1, HEALTH + b"\x40\1a" + literal(b"a" * 4000) + b"\xbe" * 12_000),
        "expand",
    ),
    "cipher-suites": (client_hello(8000), "ClientHello"),
    "signature-algorithms": (client_hello(extensions={13: sized(2, b"\x04\x03" * 8000)}), "ClientHello"),
    "groups": (client_hello(extensions={10: sized(2, b"\x00\x1d" * 8000)}), "ClientHello"),
    "authorities": (client_hello(extensions={47: sized(2, sized(2, b"\x30\0") * 4000)}), "ClientHello"),
    "responders": (
        client_hello(extensions={5: b"\1" + sized(2, sized(2, b"\xa2\2\4\0") * 2000) + sized(2, b"")}),
        "ClientHello",
    ),
    "a-name-and-a-value-of-the-greatest-length": (
        preface()
        + frame(HEADERS, 0, 1, HEALTH + SMALL_FIELDS + announced_field(65_535))
        # In Huffman's code, these five bytes are eight times the letter a.
        + b"".join(frame(CONTINUATION, 0, 1, b"\x18\xc6\x31\x8c\x63" * 2000) for _ in range(6))
        + frame(CONTINUATION, 0, 1, b"\x18\xc6\x31\x8c\x63" * 1107 + announced_field(65_535)[1:]),
        "memory",
    ),
}


@pytest.mark.parametrize("name", ABUSES)
def test_what_no_real_client_sends_ends_its_connection_with_a_reason(home, name):
    data, word = ABUSES[name]
    with start(home, None, has_tls=True) as scene:
        link = scene.keep(Connection(Origin(scene.node, MALLORY)))
        with suppress(ConnectionError):
            link.send(data)
        read_to_end(link)
        assert [(event["kind"], event["address"], word in event["reason"]) for event in activity(scene)] == [
            ("ended", MALLORY, True)
        ]


def test_firefox_may_hang_all_its_requests_on_six_idle_streams(node):
    flags, link = END_HEADERS | END_STREAM | WITH_PRIORITY, Connection(node)
    link.send(preface() + b"".join(frame(PRIORITY, 0, anchor, struct.pack(">IB", 0, 5)) for anchor in range(3, 15, 2)))
    for number in range(100):
        link.send(frame(HEADERS, flags, 15 + 2 * number, struct.pack(">IB", 3 + 2 * (number % 6), 5) + HEALTH))
    link.send(head(301, b"GET", b"/t/subscribe/k"))
    node.request("PUT", "/t/key/k", {"value": "first"}, Connection(node).token("ann", "a long secret"))
    while True:
        front = link.read_exactly(9)
        assert front[3] != GOAWAY
        if b"first" in link.read_exactly(int.from_bytes(front[:3], "big")):
            break


@pytest.mark.parametrize("size", [100, 1500, 20_000])
def test_an_event_leaves_the_charge_of_its_subscribers_as_it_was(home, size):
    """Otherwise a broadcast would push the subscribers of a full node over its limit."""
    with start(home, None, "--test-routes", has_tls=True, shards=1) as scene:
        links = [listen_in_http2(Client(scene)) for _ in range(100)]
        before = scene.node.test_counts()["charged_bytes"]
        scene.put("/t/key/k", "v" * size + "end")
        for link in links:
            receive_in_http2(link, b"end")
        scene.put("/t/key/k", "short")
        until(lambda: scene.node.test_counts()["charged_bytes"] < before + 100 * 400, "the charge has risen")


# Curves.


def make_p384_certificate(home, name):
    files = [f"{home}/{name}.pem", f"{home}/{name}-key.pem"]
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes -subj /CN=localhost -days 30"
    shell(*command.split(), "-addext", "subjectAltName=DNS:localhost", "-out", files[0], "-keyout", files[1])
    return files


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
@pytest.mark.parametrize("is_mutual", [False, True])
def test_certificates_with_p384_work(home, version, is_mutual):
    certificate, key = make_p384_certificate(home, "node")
    options = ["--tls-cert", certificate, "--tls-key", key]
    tls = ssl.create_default_context(cafile=certificate)
    tls.minimum_version = tls.maximum_version = version
    if is_mutual:
        own = make_p384_certificate(home, "client")
        tls.load_cert_chain(*own)
        options += ["--tls-client-ca", own[0]]
    with Node(binary(), home + "/data", *options) as node:
        assert Origin(node.wait_listening(), node.host, tls).request("GET", "/health").status == 200


def test_a_client_cannot_choose_p384_for_the_key_exchange(home):
    with start(home, None, has_tls=True) as scene:
        scene.tls.set_ecdh_curve("secp384r1")
        with pytest.raises(ssl.SSLError, match="HANDSHAKE_FAILURE"):
            scene.alice.request("GET", "/health")


# Whole nodes.


def open_connections(origin, data, kept):
    """Yields after each attempt. The latest `kept` connections stay open, unless the node closes them."""
    links = collections.deque()
    while True:
        with suppress(OSError):
            links.append(Connection(origin, timeout=3))
            links[-1].send(data)
            if not kept:
                links[-1].read()
        if len(links) > kept:
            links.popleft().close()
        yield


def leak_in_tls(home):
    """The start of a command whose TLS connections each hold 200 KiB that no pool sees."""
    library, source = home + "/planted_leak.so", os.path.join(TOP, "Tests/System/harness/planted_leak.c")
    shell("cc", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl", "-lssl")
    return ["env", "LD_PRELOAD=" + library]


def assert_mallory_was_shed(scene):
    def losers():
        return {event["address"] for event in activity(scene) if "low on memory" in event["reason"]}

    assert until(losers, "the node sheds no load", scene.node, pause=0.1) == {MALLORY}
    assert "memory_low" in dict(scene.problems())
    assert Client(scene).request("GET", "/health").status == 200


SMALL_NODE = ("--max-memory", "16MiB", "--client-memory", "16MiB", "--max-value", "256KiB", "--test-routes")


@pytest.mark.root
@pytest.mark.needs("cc")
def test_a_leak_in_each_open_connection_closes_those_of_the_largest_address(home):
    with (
        limited("leak", 2, 256 * MIB) as (launcher, _),
        start(home, None, *SMALL_NODE, has_tls=True, launcher=launcher + leak_in_tls(home)) as scene,
        Bystander(scene.node, scene.tls),
    ):
        # They would take 600 MiB.
        attack = open_connections(Origin(scene.node, MALLORY), client_hello(), kept=3000)
        for _ in range(3000):
            next(attack)
        assert_mallory_was_shed(scene)
        # The others need more than the attacker has left.
        for _ in range(150):
            listen_in_http2(Client(scene))
            next(attack)
        attack.close()
        until(
            lambda: not refusal_of(lambda: Origin(scene.node, MALLORY).request("GET", "/health")),
            "the address stays locked out",
            pause=0.1,
        )


@pytest.mark.root
def test_a_leak_that_outlives_each_connection_keeps_the_busiest_address_out(home):
    with (
        limited("churn", 2, 256 * MIB) as (launcher, _),
        start(home, None, *SMALL_NODE, launcher=launcher) as scene,
        Bystander(scene.node),
    ):
        request = encode_request("GET", f"/_test/leak?more={32 << 10}")
        scene.admin.expect(200, "GET", f"/_test/leak?n={180 * MIB}", token=ADMIN)
        for _ in itertools.islice(open_connections(Origin(scene.node, MALLORY), request, kept=0), 5000):
            pass
        assert_mallory_was_shed(scene)
        # A backend may open as many, also before any of them has said whose it is.
        links = [scene.keep(Connection(Origin(scene.node, scene.node.host))) for _ in range(300)]
        assert {link.request("GET", "/t/key/k", token=ADMIN).status for link in links} == {200}


@pytest.mark.root
def test_sessions_give_their_memory_back_as_fast_as_records_and_replies_take_it(home):
    options = ("--max-memory", "150MiB", "--client-memory", "53MiB", "--max-value", "256KiB")
    with limited("burst", 2, 256 * MIB) as (launcher, _), start(home, None, *options, launcher=launcher) as scene:
        writers, hoarders = [Client(scene) for _ in range(5)], [Client(scene) for _ in range(4)]
        batches = []
        for writer in writers:
            batch = {"keys": [f"{writer.name}/{number}" for number in range(64)], "value": "x" * 250_000}
            batches.append((scene.keep(Connection(writer)), encode_request("POST", "/t/append", batch, writer.token)))
        readers = [scene.keep(Connection(Client(scene, is_slow=True))) for _ in range(90)]
        # These hold little, but are closed first.
        decoy = Client(scene)
        for _ in range(3000):
            decoy.say(b"")

        def fills_pool(count):
            for number in range(count):
                refusal_of(lambda: hoarders[number % 4].say(UNFINISHED_HEAD))
            return scene.refusals()["sessions"]

        fills_pool(2600)
        # Those that have outrun the node were closed for their unread input, so others take their place.
        until(lambda: fills_pool(20), "the pool does not fill", pause=0.1)
        for link, request in batches:
            link.send(request[:-1])
        for link, request in batches:
            link.send(request[-1:])
        for link in readers:
            link.send(encode_request("GET", "/openapi.json") * 3)
        for link, _ in batches:
            assert Client(scene).request("GET", "/health").status == 200
            link.read()
        assert scene.alice.request("GET", "/health").status == 200


# At the size of a small VPS.

ATTACK_S = 30


def attack_for_ever(origin, data):
    for _ in open_connections(origin, data, kept=15_000):
        pass


def answer_pushes_with_many_fields(listener):
    def answer(link):
        with closing(link), suppress(OSError):
            link.recv(9999)
            link.sendall(b"HTTP/1.1 201 Created\r\n" + b"a:\r\n" * 70_000)
            time.sleep(ATTACK_S)

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],)).start()


def push_for_ever(origin):
    listener = socket.create_server(("127.0.0.1", 0), backlog=512)
    threading.Thread(target=answer_pushes_with_many_fields, args=[listener]).start()
    token = make_token("mallory", read=["notes/mallory/*"], write=["notes/mallory/*"])
    keys = {
        "p256dh": "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
        "auth": "BTBZMqHH6r4Tts7J_aSIgg",
    }
    link = Connection(origin)
    for number in range(32):
        push = {"endpoint": f"http://127.0.0.1:{listener.getsockname()[1]}/{number}", "keys": keys}
        link.expect(201, "PUT", f"/hooks/h{number}", {"topics": ["notes/mallory/*"], "push": push}, token)
    for number in itertools.count():
        link.request("PUT", f"/notes/key/mallory/{number}", {"value": 1}, token)
        time.sleep(0.05)


#: name: (the attack, whether it has TLS, its further arguments)
ATTACKS = {
    "http2-state": (attack_for_ever, True, preface() + FULL_TABLE + priorities(100) + UNFINISHED_GOAWAY),
    "http2-state-without-tls": (attack_for_ever, False, preface() + FULL_TABLE + priorities(100) + UNFINISHED_GOAWAY),
    "http2-state-within-the-limits": (attack_for_ever, False, preface() + FULL_TABLE + priorities(16)),
    "client-hello": (attack_for_ever, False, client_hello(8000)),
    "client-hello-within-the-limits": (attack_for_ever, False, LONGEST_LISTS),
    "push-replies": (push_for_ever, True),
    "planted-leak": (attack_for_ever, False, client_hello()),
}


def need_many_files():
    need(resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= 19_000, "19,000 open files")


@pytest.mark.measure
@pytest.mark.root
@pytest.mark.parametrize("name", ATTACKS)
def test_512_mib_with_200_mb_of_records_withstand(home, name):
    need_many_files()
    attack, is_secure, *arguments = ATTACKS[name]
    options = (*PRODUCTION, "--push-allow", "127.0.0.0/8")
    preload = leak_in_tls(home) if name == "planted-leak" else []
    with (
        limited("peers", 2) as (launcher, _),
        start(home, None, *options, has_tls=True, launcher=launcher + preload) as scene,
    ):
        for number in range(1000):
            scene.put(f"/filler/key/{number}", "v" * 200_000)
        origin = Origin(scene.node, MALLORY, scene.tls if is_secure else None)
        attacker = multiprocessing.get_context("fork").Process(target=attack, args=(origin, *arguments), daemon=True)
        attacker.start()
        scene.callback(attacker.kill)
        with Bystander(scene.node, scene.tls) as bystander:
            time.sleep(ATTACK_S)
        assert attacker.is_alive()
        with open(f"/proc/{scene.node.process.pid}/status") as status:
            peak = next(line.split()[1] for line in status if line.startswith("VmHWM"))
        print(f"{name}: at most {int(peak) >> 10} MiB, and {bystander.rounds} good rounds of the bystander")
        if name == "planted-leak":
            assert_mallory_was_shed(scene)
        else:
            # A full pool and the holes of its heap can come close to the limit.
            assert set(dict(scene.problems())) <= {"memory_low"}


@pytest.mark.measure
@pytest.mark.root
def test_13_000_browsers_fit_into_512_mib_and_further_ones_are_told_to_come_back(home):
    need_many_files()
    with (
        limited("browsers", 2) as (launcher, _),
        start(home, None, *PRODUCTION, has_tls=True, launcher=launcher) as scene,
    ):
        links = []

        def add_browser():
            links.append(listen_in_http2(Client(scene), token=make_token(f"user{len(links)}", read=["t/k"])))

        while not (refusal := refusal_of(add_browser)):
            pass
        print(f"{len(links)} browsers listen, and the next one finds that {refusal}")
        assert len(links) >= 13_000
        further = [refusal_of(add_browser) for _ in range(200)]
        assert {str(error).partition(" with ")[0] for error in further if error} == {"a stream has ended"}
        scene.put("/t/key/k", "second")
        for link in links:
            receive_in_http2(link, b"second")
        assert [name for name, _ in scene.problems()] == ["pool_full"]


@pytest.mark.measure
@pytest.mark.root
@pytest.mark.parametrize(("keep", "browsers_min"), [(20, 18_000), (50, 15_000)])
def test_20_000_full_inboxes_and_their_browsers_fit_into_a_machine_of_1_gb(home, keep, browsers_min):
    """The README quotes these figures. The node gets 850 MiB, and the system would have the rest."""
    need_many_files()
    users, browsers_max = 20_000, 18_000
    backend = make_token("backend", needletail="backend", write=["inbox/*"])
    options = [option.replace("300MiB", "600MiB") for option in PRODUCTION]
    with (
        limited("inboxes", 1, 850 * MIB) as (launcher, _),
        start(home, None, *options, has_tls=True, shards=1, launcher=launcher) as scene,
    ):

        def notify_all(title):
            for first in range(0, users, 10_000):
                body = {"keys": [str(user) for user in range(first, first + 10_000)], "value": {"title": title}}
                reply = scene.admin.expect(200, "POST", f"/inbox/append?keep={keep}&keep_for=30d", body, backend)
                assert reply.json["errors"] == {}

        def add_browser():
            user = len(links)
            fields = [(b"authorization", b"Bearer " + make_token(str(user), read=[f"inbox/{user}"]).encode())]
            path = f"/inbox/subscribe/{user}?from=-1&states=true".encode()
            link = Client(scene).say(preface() + head(1, b"GET", path, fields))
            receive_in_http2(link, b"Appended")
            links.append(link)

        # Each notification has 200 bytes. An inbox reaches its full size only when it has dropped entries.
        for _ in range(4 * keep):
            notify_all(secrets.token_urlsafe(141))
        links = []
        while len(links) < browsers_max and not refusal_of(add_browser):
            pass
        data_bytes = scene.admin.expect(200, "GET", "/metrics", token=ADMIN).json["data_bytes"]
        print(f"{users} inboxes with keep={keep} take {data_bytes / 1e6:.0f} MB, beside {len(links)} browsers")
        assert len(links) >= browsers_min
        notify_all("the last one")
        for link in links:
            receive_in_http2(link, b"the last one")
