"""Subscribers as browsers come: each on a socket of its own, with TLS and HTTP/2."""

import os
import ssl
import struct
import subprocess
from contextlib import ExitStack, suppress

import pytest

from harness import MEASURING, until
from harness.http1 import Connection, Link
from harness.http2 import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame, literal, preface
from harness.node import Node, binary
from harness.resp import Redis

MIB = 1 << 20
FIELDS = {
    ":method": "GET",
    ":scheme": "https",
    ":authority": "live.example.com",
    ":path": "/default/subscribe/k",
    "accept": "text/event-stream",
    "accept-language": "en-GB,en;q=0.9",
    "cache-control": "no-cache",
    "user-agent": "Mozilla/5.0 " + "x" * 100,
    "referer": "https://app.example.com/",
    "sec-fetch-mode": "cors",
    "sec-fetch-site": "same-site",
    "sec-fetch-dest": "empty",
    "cookie": "session=" + "s" * 200,
}
#: SETTINGS_HEADER_TABLE_SIZE, as Chromium announces it, and as the node answers.
LARGE_TABLE, NO_TABLE = struct.pack(">HI", 1, 65_536), struct.pack(">HI", 1, 0)


class Browser(Link):
    """It asks the node to remember its fields, as browsers do before they have read its settings."""

    def __init__(self, node, context, settings=LARGE_TABLE):
        super().__init__(node)
        self.received_settings = []
        self.socket = context.wrap_socket(self.socket, server_hostname="localhost")
        fields = b"".join(b"\x40" + literal(name.encode()) + literal(value.encode()) for name, value in FIELDS.items())
        self.send(preface() + frame(SETTINGS, 0, 0, settings) + frame(HEADERS, END_HEADERS | END_STREAM, 1, fields))

    def receives(self, text):
        """False: the stream has ended first."""
        while True:
            head = self.read_exactly(9)
            payload = self.read_exactly(int.from_bytes(head[:3], "big"))
            if head[3:5] == bytes([SETTINGS, 0]):
                self.received_settings += [payload[start : start + 6] for start in range(0, len(payload), 6)]
                self.send(frame(SETTINGS, 1, 0))
            if head[3] == DATA and (text in payload or head[4] & END_STREAM):
                return text in payload


class Scene(ExitStack):
    def __init__(self, home, *options, launcher=()):
        super().__init__()
        subprocess.run([binary(), "cert", "--out", home], check=True, stdout=subprocess.DEVNULL)
        self.node = self.enter_context(
            Node(
                binary(),
                home + "/data",
                "--tls-cert",
                home + "/cert.pem",
                "--tls-key",
                home + "/key.pem",
                *options,
                shards=2,
                launcher=launcher,
            )
        ).wait_ready()
        self.context = ssl.create_default_context(cafile=home + "/ca.pem")
        self.context.set_alpn_protocols(["h2"])
        self.context.set_ecdh_curve("X25519")
        self.redis = Redis(self.node)
        # A connection that has not chosen its protocol yet is closed after a while.
        self.redis("PING")
        self.write("first")

    def write(self, value):
        assert self.node.request("PUT", "/default/key/k", {"value": value}, self.token()).status == 201

    def token(self):
        return self.node.request("POST", "/auth/alice", {"secret": "the secret of alice"}).json["token"]

    def listen(self):
        """A browser that listens; None if the node refuses it."""
        browser = Browser(self.node, self.context)
        self.callback(browser.close)
        return browser if browser.receives(b"first") else None

    def anonymous_bytes(self):
        with open(f"/proc/{self.node.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) << 10


def test_a_browser_gives_up_its_header_table_and_a_proxy_in_go_keeps_it(home):
    """Go 1.19 ignores SETTINGS_HEADER_TABLE_SIZE. As a proxy, it sends a browser's fields."""
    with Scene(home) as s:
        assert NO_TABLE in s.listen().received_settings
        proxy = Browser(s.node, s.context, settings=b"")
        s.callback(proxy.close)
        assert proxy.receives(b"first") is True
        # The newest entry of the dynamic table has the index 62.
        indexed_fields = bytes(0x80 | index for index in reversed(range(62, 62 + len(FIELDS))))
        for stream in 3, 5:
            proxy.send(frame(HEADERS, END_HEADERS | END_STREAM, stream, indexed_fields))
            assert proxy.receives(b"first") is True


@pytest.mark.gate
@pytest.mark.measure
def test_a_browser_takes_about_25000_bytes(home):
    with Scene(home) as s:
        for _ in range(200):
            s.listen()
        before = s.anonymous_bytes()
        for _ in range(1000):
            s.listen()
        each = (s.anonymous_bytes() - before) // 1000
        print(f"{each} bytes each")
        most = 26_500 if MEASURING else 50_000
        assert each <= most


@pytest.mark.gate
@pytest.mark.measure
def test_browsers_that_do_not_fit_are_refused_and_give_way_to_records(home):
    with open(home + "/meminfo", "w") as meminfo:
        meminfo.write(f"MemTotal: {96 << 10} kB\n")
    small_machine = [
        "unshare",
        "-rm" if os.geteuid() else "-m",
        "sh",
        "-c",
        f'mount --bind {home}/meminfo /proc/meminfo && exec "$@"',
        "sh",
    ]
    with Scene(home, "--max-memory", "56MiB", launcher=small_machine) as s:
        browsers = []
        while browser := s.listen():
            browsers.append(browser)
            assert len(browsers) <= 3000, "none is refused"
        assert len(browsers) >= 1500

        writer = Connection(s.node)
        writer.socket = ssl.create_default_context(cafile=home + "/ca.pem").wrap_socket(
            writer.socket, server_hostname="localhost"
        )
        assert writer.request("PUT", "/default/key/k", {"value": "second"}, s.token()).status == 201
        assert all(browser.receives(b"second") for browser in browsers)

        for number in range(700):
            s.redis("SET", f"filler{number}", "x" * 50_000)
            # Until the browsers are closed, they must not keep out a request of their own address.
            # The closing itself may hit its connection.
            with suppress(ConnectionError):
                assert s.node.request("GET", "/default/key/k").status == 200
        until(lambda: s.redis("PING") and "subscribers closed" in s.node.log(), "no listener gives way", s.node)
        s.write("third")
        assert browsers[0].receives(b"third") is True
        most = (84 if MEASURING else 96) * MIB
        until(lambda: s.redis("PING") and s.anonymous_bytes() < most, "their memory is not given back", s.node)
