"""Many event streams on one HTTP/2 connection, frame by frame."""

import collections
import struct
import subprocess
import time

from harness import TIMEOUT_S, until
from harness.http1 import Link
from harness.http2 import DATA, END_STREAM, RST_STREAM, WINDOW_UPDATE, frame, head, preface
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
