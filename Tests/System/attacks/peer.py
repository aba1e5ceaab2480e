"""Many connections driven by one thread.

What a client does is a generator: it says bytes, and yields where it waits for more to come. One thread drives all
of them, so that the order in which a node sees them follows from the seed as closely as a network allows.
"""

import os
import selectors
import socket
import ssl
import struct
import time
from contextlib import suppress

# Nothing a node answers takes this long, on whatever machine; a wait that does is a finding.
SILENCE_S_MAX = 60
PIECE_BYTES = 1 << 18


class Closed(AssertionError):
    """The node ended a connection whose client was waiting for more."""


class Peer:
    """One connection. Every byte that comes is searched for the texts nobody but their owner may see."""

    # Set for a battle that is fought over TLS.
    tls = None

    def __init__(
        self,
        port,
        name,
        secrets,
        address="127.0.0.2",
        receive_buffer=None,
        application=None,
        is_slow=False,
        is_plain=False,
        may_lose_handshake=False,
    ):
        self.name = name
        self.secrets = secrets
        self.unsent = bytearray()
        self.unread = bytearray()
        self.is_open = True
        self.heartbeats = 0
        self.socket = socket.socket()
        if is_slow:
            # The kernel's buffers stay small, so what the client does not read stays in the node.
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            receive_buffer = 4096
        if receive_buffer:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.socket.bind((address, 0))
        self.socket.settimeout(SILENCE_S_MAX)
        self.socket.connect(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if is_plain:
            self.tls = None
        if self.tls:
            self.tls.set_alpn_protocols([application] if application else [])
            try:
                self.socket = self.tls.wrap_socket(self.socket)
            except (ConnectionError, ssl.SSLEOFError):
                if not may_lose_handshake:
                    raise
                self.close()
                return
        self.socket.setblocking(False)

    def say(self, data):
        self.unsent += data

    # What the generators are made of.

    def more(self):
        if not self.is_open:
            raise Closed(f"{self.name}: the connection was closed; unread: {bytes(self.unread[:300])!r}")
        yield self

    def line(self):
        while (end := self.unread.find(b"\r\n")) < 0:
            yield from self.more()
        return (yield from self.read_exactly(end + 2))[:-2]

    def read_exactly(self, count):
        while len(self.unread) < count:
            yield from self.more()
        taken = bytes(self.unread[:count])
        del self.unread[:count]
        return taken

    def end(self):
        """Waits until the node closes, and takes nothing before."""
        while self.is_open:
            yield self
        if self.unread:
            raise AssertionError(f"{self.name}: more than was asked for: {bytes(self.unread[:300])!r}")

    # What the driver and those who do not wait use.

    def send_some(self):
        """Gives the kernel what it takes."""
        try:
            while self.unsent:
                del self.unsent[: self.socket.send(self.unsent[:PIECE_BYTES])]
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            pass
        except OSError:
            self.unsent.clear()

    def receive_some(self):
        piece = b""
        try:
            # What was decrypted already does not show at the socket, so all of it is taken. More is left to the
            # next look: a node that answers much may never let the socket run dry.
            while received := self.socket.recv(PIECE_BYTES):
                piece += received
                if not self.tls or not self.socket.pending():
                    break
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            if not piece:
                return False
        except OSError:
            pass
        if not piece:
            self.is_open = False
            return False
        # A text may come in two pieces.
        start = max(0, len(self.unread) - 64)
        self.unread += piece
        for secret in self.secrets:
            offset = self.unread.find(secret, start)
            if offset >= 0:
                around = bytes(self.unread[max(0, offset - 200) : offset + 60])
                raise AssertionError(f"{self.name} sees what is private: {around!r}")
        return True

    def close(self, abruptly=False):
        if abruptly and self.socket.fileno() >= 0:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()
        self.is_open = False


def unless_disconnected(talk):
    """The same talk, for a client that the node may disconnect."""
    with suppress(Closed):
        yield from talk


def run_talks(node, talks):
    """Drives all of them until each has ended. `talks` are generators that yield the peer they wait for."""
    waiting = {}
    with selectors.DefaultSelector() as selector:

        def go_on(talk):
            try:
                peer = next(talk)
            except StopIteration:
                return
            peer.send_some()
            events = selectors.EVENT_READ | (selectors.EVENT_WRITE if peer.unsent else 0)
            if peer not in waiting:
                selector.register(peer.socket, events, peer)
            else:
                selector.modify(peer.socket, events, peer)
            waiting[peer] = talk

        for talk in talks:
            go_on(talk)
        received_at = time.monotonic()
        while waiting:
            for key, events in selector.select(1):
                peer = key.data
                received_at = time.monotonic()
                if events & selectors.EVENT_READ:
                    peer.receive_some()
                talk = waiting.pop(peer)
                selector.unregister(peer.socket)
                go_on(talk)
            if node.process.poll() is not None:
                raise AssertionError(f"the node ended with {node.process.returncode}")
            if time.monotonic() - received_at > SILENCE_S_MAX:
                names = ", ".join(peer.name for peer in waiting)
                raise AssertionError(f"no answer for {SILENCE_S_MAX} s: {names}")


def resident_bytes(process):
    """The memory a process holds now."""
    with open(f"/proc/{process.pid}/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE")
