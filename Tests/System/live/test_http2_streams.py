"""Many event streams on one HTTP/2 connection, frame by frame."""

import collections
import re
import ssl
import struct
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from harness import TIMEOUT_S, until
from harness.ftp import make_certificate
from harness.http1 import Link, Origin
from harness.http2 import DATA, END_STREAM, RST_STREAM, WINDOW_UPDATE, frame, head, preface
from harness.limits import limited
from harness.node import Node, binary
from harness.resp import Redis
from harness.subscribers import Socket, Stream

PASSWORD = "the admin's secret"
ENV = {"ADMIN_PASSWORD": PASSWORD, "JWT_SECRET": "the secret of an application, which is long"}
WINDOW_PROBE_TIMER = 4  # In the column `tr` of /proc/net/tcp.


class Streams(Link):
    """One connection with the streams 1, 3, 5 and so on. Each listens to `path`, or to the key `k` and its number."""

    def __init__(self, node, count, window=1 << 30, path=None, fields=()):
        super().__init__(node)
        self.ids, self.bodies, self.ended = range(1, 2 * count, 2), collections.defaultdict(bytes), set()
        self.send(
            preface(window)
            + b"".join(head(id, b"GET", path or b"/default/subscribe/k%d" % id, fields) for id in self.ids)
        )

    def read_until(self, is_so, ids=None):
        """Reads frames until `is_so` holds for the body of each stream."""
        end = time.monotonic() + TIMEOUT_S
        for id in ids or self.ids:
            while not is_so(self.bodies[id]):
                assert time.monotonic() < end, f"stream {id} has only {self.bodies[id][-200:]}"
                self.read_frame()
        return self

    def read_frame(self):
        start = self.read_exactly(9)
        kind, flags, id = struct.unpack(">BBI", start[3:])
        payload = self.read_exactly(int.from_bytes(start[:3], "big"))
        if kind == DATA:
            assert payload or flags & END_STREAM, "an empty frame, which proxies take for an attack"
            self.bodies[id] += payload
            if flags & END_STREAM:
                self.ended.add(id)


def start(home, *options, heartbeat="100ms"):
    node = Node(binary(), home + "/data", "--heartbeat", heartbeat, *options, shards=2, env=ENV)
    token = node.wait_ready().request("POST", "/auth/admin", {"secret": PASSWORD}).json["token"]
    node.request("PUT", "/default", {"read": "public"}, token)
    node.request("PUT", "/private", {"read": "granted"}, token)
    node.admin = token
    return node


def test_every_quiet_stream_gets_heartbeats_and_then_its_own_event(home):
    with start(home, "--max-connections", "20") as node:
        links = [Streams(node, 100) for _ in range(4)]
        for link in links:
            link.read_until(lambda body: body.count(b"\n:\n:\n:\n"))
        Redis(node).pipeline(*[("SET", f"k{id}", f"value-{id}-") for id in links[0].ids])
        for link in links:
            link.read_until(lambda body: b"value-" in body and body.endswith(b"\n\n:\n"))
            assert all(b"value-%d-" % id in body and body.count(b"data:") == 1 for id, body in link.bodies.items())


def test_a_busy_stream_does_not_keep_heartbeats_from_the_others(home):
    with start(home) as node:
        link, writer = Streams(node, 2).read_until(lambda body: b"retry:" in body), Redis(node)
        end, number = time.monotonic() + TIMEOUT_S, 0
        while link.bodies[3].count(b":\n") < 5:
            assert time.monotonic() < end, "no heartbeats"
            number += 1
            writer("SET", "k1", f"value-{number}-")
            link.read_until(lambda body: b"value-%d-" % number in body[-400:], [1])


def test_a_heartbeat_never_cuts_an_event_that_waits_for_its_window(home):
    with start(home) as node:
        link = Streams(node, 1, window=1)
        Redis(node)("SET", "k1", "a" * 50)
        while not link.bodies[1].endswith(b"}\n\n"):
            count = len(link.bodies[1])
            link.read_until(lambda body: len(body) > count)
            # Several heartbeats fall due while the event is half sent.
            time.sleep(0.003)
            link.send(frame(WINDOW_UPDATE, 0, 1, struct.pack(">I", 1)))
        event = link.bodies[1][link.bodies[1].index(b"data:") :]
        assert b"a" * 50 in event and event.count(b"\n") == 2, event


def test_streams_that_stay_get_heartbeats_after_others_were_cancelled(home):
    with start(home) as node:
        link = Streams(node, 100).read_until(lambda body: b"retry:" in body)
        link.send(b"".join(frame(RST_STREAM, 0, id, struct.pack(">I", 8)) for id in link.ids[:-1]))
        link.send(head(201, b"GET", b"/default/subscribe/k201"))
        link.read_until(lambda body: body.count(b":\n") > 5, [199, 201])


def test_connections_whose_long_frames_wait_do_not_get_each_others_bytes(home):
    with start(home) as node:
        writer, links = Redis(node), [Streams(node, count) for count in (1, 2, 3, 4, 5, 6)]
        for link in links:
            link.read_until(lambda body: b"retry:" in body)
        values = {id: bytes([0x61 + id]) * 200_000 for id in links[-1].ids}
        writer.pipeline(*[("SET", f"k{id}", value) for id, value in values.items()])
        for link in links:
            link.read_until(lambda body: b"}\n\n" in body)
            assert all(values[id] in link.bodies[id] for id in link.ids)


def test_a_drain_says_goodbye_to_thousands_of_streams(home):
    with start(home, heartbeat="1h") as node:
        links = [Streams(node, 1000).read_until(lambda body: b"retry:" in body) for _ in range(5)]
        node.process.terminate()
        for link in links:
            while len(link.ended) < 1000:
                link.read_frame()
            assert all(b"event: bye" in body for body in link.bodies.values())
            link.close()
        assert node.process.wait(TIMEOUT_S) == 0


def test_a_stream_that_is_behind_gets_nothing_written_after_its_token_expired(home):
    def write(text):
        node.request("PUT", "/private/key/k", {"value": text * 50}, node.admin)
        link.send(frame(WINDOW_UPDATE, 0, 1, struct.pack(">I", 50)))

    with start(home, "--test-routes") as node:
        # A jump of 30 seconds would end the stream for its stall.
        token = subprocess.check_output(
            [binary(), "token", "--sub", "ada", "--read", "private/k", "--for", "20s"], env=ENV
        ).strip()
        link = Streams(node, 1, 100, b"/private/subscribe/k", [(b"authorization", b"Bearer " + token)])
        link.read_until(lambda body: b"retry:" in body)
        for _ in range(20):
            write("early")
        link.read_until(lambda body: b"early" in body)
        node.advance_clock(20)
        write("late")
        link.send(frame(WINDOW_UPDATE, 0, 1, struct.pack(">I", 1 << 20)))
        link.read_until(lambda body: b"event: expired" in body)
        assert b"early" in link.bodies[1] and b"late" not in link.bodies[1], link.bodies[1][-600:]


def test_subscribers_that_do_not_read_share_an_event_when_memory_is_short(home):
    with start(home, "--client-memory", "32MiB", heartbeat="1h") as node:
        links = [
            Streams(node, 1000, 100, b"/default/subscribe").read_until(lambda body: b"retry:" in body)
            for _ in range(15)
        ]
        Redis(node)("SET", "k", "a" * 7900)
        for link in links:
            link.read_until(lambda body: len(body) == 100)
        used = node.request("GET", "/metrics", None, node.admin).json["client_memory"]["used_bytes"]
        assert used < 64 << 20, used


def test_a_stranger_who_does_not_read_cannot_end_a_proxy_with_one_slow_client(home):
    with start(home, heartbeat="1h") as node:
        writer, proxy = Redis(node), Streams(node, 2, 1000).read_until(lambda body: b"retry:" in body)
        writer("SET", "k1", "s" * 70_000)
        time.sleep(1.5)
        strangers = [Streams(node, 1000, 0) for _ in range(10)]
        time.sleep(2)
        writer("SET", "k3", "still there")
        proxy.read_until(lambda body: b"still there" in body, [3])
        for link in strangers:
            link.close()


def test_a_stranger_who_cancels_many_requests_cannot_end_the_streams_of_a_proxys_other_clients(home):
    with start(home, "--trusted-proxy", "127.0.0.1") as node:
        proxy = Streams(node, 1, window=0)
        for id in range(3, 5000, 2):
            proxy.send(head(id, b"GET", b"/health") + frame(RST_STREAM, 0, id, struct.pack(">I", 8)))
        proxy.send(frame(WINDOW_UPDATE, 0, 1, struct.pack(">I", 1 << 20)))
        proxy.read_until(lambda body: b"retry:" in body)


def kernel_row(node, link):
    """The columns of /proc/net/tcp for the node's end of a connection; None once the kernel has forgotten it."""
    ends = [f"0100007F:{port:04X}" for port in (node.port, link.socket.getsockname()[1])]
    with open("/proc/net/tcp") as rows:
        return next((row for row in map(str.split, rows) if row[1:3] == ends), None)


def stalled_bytes(node, link):
    """What waits for the client's window; None until the kernel probes that window.

    The send queue also counts bytes in flight, which have no limit over HTTP/2. The kernel probes only when none are.
    """
    row = kernel_row(node, link)
    send_queue, timer = (int(column.split(":")[0], 16) for column in row[4:6])
    return send_queue if timer == WINDOW_PROBE_TIMER else None


def test_a_stalled_subscriber_holds_little_in_the_kernel_and_nothing_once_it_is_closed(home):
    with start(home, "--test-routes", heartbeat="15s") as node:
        path, writer = "/default/subscribe/k1", Redis(node)
        links = {"HTTP/2": Streams(node, 1), "HTTP/1.1": Stream(node, path), "WebSocket": Socket(node, path=path)}
        until(lambda: node.request("GET", "/default/subscribers/k1").json["count"] == 3, "they do not listen")
        for _ in range(400):
            writer("SET", "k1", "x" * 3000)
        for name, link in links.items():
            held = until(lambda: stalled_bytes(node, link), f"{name} does not stall")
            print(f"{name}: {held >> 10} KiB in the kernel")
            assert held <= (100 if name == "HTTP/2" else 128) << 10

        def are_gone():
            node.advance_clock(10)
            return all(kernel_row(node, link) is None for link in links.values())

        until(are_gone, "the kernel keeps a closed socket", seconds=20)


# --- When a crowd returns. `ReconnectDelayTests` has the rule itself. ---


@contextmanager
def start_with_tls(home, launcher=()):
    options = make_certificate(binary(), home)
    context = ssl.create_default_context(cafile=home + "/ca.pem")
    context.set_alpn_protocols(["h2"])
    with Node(binary(), home + "/data", "--heartbeat", "1h", *options, shards=1, env=ENV, launcher=launcher) as node:
        yield Origin(node.wait_ready(), "127.0.0.1", context)


@pytest.fixture
def origin(home):
    """With TLS and one processor, each stream waits 2 ms longer than the one before it."""
    with start_with_tls(home) as origin:
        yield origin


def has_head(body):
    return b"retry:" in body


def open_crowd(origin):
    return [Streams(origin, 1000).read_until(has_head) for _ in range(3)]


def delays_ms(link, ids):
    return [int(re.findall(rb"retry: (\d+)", link.bodies[id])[-1]) for id in ids]


def test_clients_that_replace_others_in_a_crowd_do_not_return_together(origin):
    *_, link = crowd = open_crowd(origin)
    new_ids = range(2001, 3001, 2)
    for old, new in zip(link.ids, new_ids):
        link.send(frame(RST_STREAM, 0, old, struct.pack(">I", 8)) + head(new, b"GET", b"/default/subscribe/k"))
        link.read_until(has_head, [new])
    delays = delays_ms(crowd[1], crowd[1].ids) + delays_ms(link, [*link.ids[len(new_ids) :], *new_ids])
    assert min(delays) > 2500
    assert len(set(delays)) == len(delays)


def test_the_last_goodbyes_of_a_drain_are_spread_as_widely_as_the_first(origin):
    crowd = open_crowd(origin)
    origin.node.process.terminate()
    for link in crowd:
        link.read_until(lambda body: b"event: bye" in body)
        delays = delays_ms(link, link.ids)
        assert min(delays) < 2000 and max(delays) > 5000
        link.close()
    assert origin.node.process.wait(TIMEOUT_S) == 0


def test_a_stream_whose_token_ends_does_not_wait_for_the_crowd(origin):
    node = origin.node
    token = node.request("POST", "/auth/admin", {"secret": PASSWORD}).json["token"]
    node.request("PUT", "/private", {"read": "granted"}, token)
    crowd = open_crowd(origin)
    fields = [(b"authorization", b"Bearer " + token.encode())]
    link = Streams(origin, 1, path=b"/private/subscribe/k", fields=fields).read_until(has_head)
    assert delays_ms(link, [1])[0] > max(delays_ms(crowd[0], crowd[0].ids))
    assert node.request("POST", "/logout", {}, token).status < 300
    while not link.ended:
        link.read_frame()
    assert b"event: expired" in link.bodies[1] and delays_ms(link, [1])[0] < 2500


@pytest.mark.root
def test_a_cpu_quota_spreads_a_smaller_crowd(home):
    with ExitStack() as stack:
        try:
            launcher, _ = stack.enter_context(limited("crowd", 0.25))
        except OSError as error:
            pytest.skip(f"it needs control groups: {error}")
        link = Streams(stack.enter_context(start_with_tls(home, launcher)), 201).read_until(has_head)
        assert max(delays_ms(link, link.ids)) == 1500 + 200 * 8
