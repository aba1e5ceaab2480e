"""A client of HTTP/1.1, and the socket beneath it."""

import json
import socket
from contextlib import closing

from . import TIMEOUT_S


class Origin:
    """Give it to a client in place of the node. The client then comes from this loopback address, with TLS if there is a context.

    `is_slow` makes the kernel's buffers small, so that what the client does not read stays in the node.
    """

    def __init__(self, node, address, tls=None, is_slow=False):
        self.node, self.address, self.tls, self.is_slow = node, address, tls, is_slow

    def connect(self, timeout):
        plain = socket.socket()
        plain.settimeout(timeout)
        if self.is_slow:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        plain.bind((self.address, 0))
        plain.connect((self.node.host, self.node.port))
        return self.tls.wrap_socket(plain, server_hostname="localhost") if self.tls else plain

    def request(self, *arguments, **more):
        with closing(Connection(self)) as connection:
            return connection.request(*arguments, **more)


class Link:
    """A TCP connection to a server. A read raises ConnectionError once the server has closed it."""

    def __init__(self, node, timeout=TIMEOUT_S):
        if isinstance(node, Origin):
            self.socket = node.connect(timeout)
        else:
            self.socket = socket.create_connection((getattr(node, "host", "127.0.0.1"), node.port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unread = bytearray()

    def send(self, data):
        self.socket.sendall(data)

    def line(self):
        """The next line, without its end."""
        while (end := self.unread.find(b"\r\n")) < 0:
            self.read_more()
        line = bytes(self.unread[:end])
        del self.unread[: end + 2]
        return line

    def read_exactly(self, count):
        while len(self.unread) < count:
            self.read_more()
        data = bytes(self.unread[:count])
        del self.unread[:count]
        return data

    def close(self):
        self.socket.close()

    def read_more(self):
        piece = self.socket.recv(1 << 18)
        if not piece:
            raise ConnectionError("closed")
        self.unread += piece


class Reply:
    def __init__(self, status, headers, body):
        self.status = status
        self.headers = headers
        self.body = body

    @property
    def json(self):
        return json.loads(self.body)

    def __repr__(self):
        return f"{self.status} {self.body[:200]!r}"


def encode_request(method, path, body=None, token=None, headers=()):
    """The bytes of a request; a body that is not bytes becomes JSON."""
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body, separators=(",", ":")).encode()
    lines = [f"{method} {path} HTTP/1.1", "Host: node"]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    lines += headers
    if body is not None:
        lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + (body or b"")


class Connection(Link):
    """Requests may be pipelined: `send` any number, `read` as many."""

    def read(self):
        """The next reply."""
        reply = self.head()
        if reply.headers.get("transfer-encoding") == "chunked":
            reply.body = b"".join(self._chunks())
        else:
            reply.body = self.read_exactly(int(reply.headers.get("content-length", 0)))
        return reply

    def head(self):
        """The next reply without its body."""
        while (end := self.unread.find(b"\r\n\r\n")) < 0:
            self.read_more()
        lines = self.unread[:end].decode().split("\r\n")
        headers = {}
        for line in lines[1:]:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()
        del self.unread[: end + 4]
        return Reply(int(lines[0].split(" ")[1]), headers, b"")

    def lines(self, head):
        """The lines of an endless body."""
        chunks = self._chunks() if head.headers.get("transfer-encoding") == "chunked" else self._pieces()
        rest = b""
        for piece in chunks:
            *lines, rest = (rest + piece).split(b"\n")
            yield from lines

    def request(self, method, path, body=None, token=None, headers=()):
        self.send(encode_request(method, path, body, token, headers))
        return self.read()

    def expect(self, status, method, path, body=None, token=None, headers=()):
        reply = self.request(method, path, body, token, headers)
        if reply.status != status:
            raise AssertionError(f"{method} {path} was answered {reply}, not {status}")
        return reply

    def token(self, user, secret):
        return self.expect(200, "POST", f"/auth/{user}", {"secret": secret}).json["token"]

    def _pieces(self):
        while True:
            if not self.unread:
                self.read_more()
            yield self.read_exactly(len(self.unread))

    def _chunks(self):
        while True:
            count = int(self.line(), 16)
            piece = self.read_exactly(count)
            self.read_exactly(2)
            if count == 0:
                return
            yield piece
