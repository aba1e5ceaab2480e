"""A request in each protocol, in a form that can be sent piece by piece.

Words such as KEY and OFFSET in a request are placeholders. `fill` replaces them with the names of one attempt.
"""

import json
import re
import select
import socket
from urllib.parse import quote

from harness import channels, ftp, http2
from harness.http1 import Connection, Link, encode_request
from harness.resp import Redis, encoded
from harness.subscribers import UPGRADE, Socket
from harness.websocket import frame


def fill(text, names):
    for placeholder, name in names.items():
        # Scripts have a word of their own, KEYS.
        text = re.sub(rf"\b{placeholder}\b", name, text)
    return text


class Request:
    """What a client sends. A subclass for each protocol says how."""

    #: What a user needs to speak the protocol: see `User.has`.
    needs = "token"

    def connect(self, node, user, names):
        """Returns a connection on which only the request itself remains to be sent."""
        raise NotImplementedError

    def encode(self, link, user, names):
        raise NotImplementedError

    def ping(self, names):
        """It is sent in one packet with the request, before it. Its reply shows that the node has received both."""
        raise NotImplementedError

    def read_pong(self, link):
        raise NotImplementedError

    def is_answered(self, received):
        """Whether the reply is complete. A stream's is not while it is open."""
        raise NotImplementedError


class HTTP(Request):
    def __init__(self, line, body=None, headers=()):
        self.method, self.path = line.split()
        self.body, self.headers = body, headers

    def __str__(self):
        return f"{self.method} {self.path}" + (" as a WebSocket" if self.headers is UPGRADE else "")

    def connect(self, node, user, names):
        return Connection(node)

    def filled_path(self, names):
        return fill(self.path, {placeholder: quote(name, safe=":/") for placeholder, name in names.items()})

    def filled_body(self, names):
        return None if self.body is None else fill(json.dumps(self.body), names).encode()

    def encode(self, link, user, names):
        headers = [fill(header, names) for header in self.headers]
        return encode_request(self.method, self.filled_path(names), self.filled_body(names), user.token, headers)

    def ping(self, names):
        return encode_request("GET", "/health")

    def read_pong(self, link):
        link.read()

    def is_answered(self, received):
        head, is_complete, body = received.partition(b"\r\n\r\n")
        if not is_complete:
            return False
        if length := re.search(rb"(?i)content-length: (\d+)", head):
            return len(body) >= int(length[1])
        if head.startswith(b"HTTP/1.1 101"):
            return has_close_frame(body)
        return head.startswith(b"HTTP/1.1 204") or body.endswith(b"0\r\n\r\n")


class HTTP2(HTTP):
    """The same request as the only stream of an HTTP/2 connection."""

    def __init__(self, request):
        super().__init__(f"{request.method} {request.path}", request.body, request.headers)

    def __str__(self):
        return super().__str__() + " over HTTP/2"

    def connect(self, node, user, names):
        link = Connection(node)
        link.send(http2.preface())
        return link

    def encode(self, link, user, names):
        headers = [f"Authorization: Bearer {user.token}", "Content-Type: application/json", *self.headers]
        pairs = [fill(header, names).encode().split(b": ") for header in headers]
        start = 1, self.method.encode(), self.filled_path(names).encode(), [(a.lower(), b) for a, b in pairs]
        if self.body is None:
            return http2.head(*start)
        body = http2.frame(http2.DATA, http2.END_STREAM, 1, self.filled_body(names))
        return http2.head(*start, flags=http2.END_HEADERS) + body

    def ping(self, names):
        return http2.frame(http2.PING, 0, 0, b"arrived?")

    def read_pong(self, link):
        while not any(kind == http2.PING for kind, _ in frames(link.unread)):
            link.read_more()

    def is_answered(self, received):
        return any(
            kind == http2.RST_STREAM or (kind in (http2.DATA, http2.HEADERS) and flags & http2.END_STREAM)
            for kind, flags in frames(received)
        )


def frames(received):
    """The kind and the flags of each complete frame of HTTP/2."""
    start = 0
    while (end := start + 9 + int.from_bytes(received[start : start + 3], "big")) <= len(received):
        yield received[start + 3], received[start + 4]
        start = end


def has_close_frame(received):
    """A WebSocket's Close frame, with a code from 1000 to 1013."""
    return re.search(rb"\x88[\x02-\x7d]\x03[\xe8-\xf5]", received) is not None


class WebSocket(Request):
    """An operation on /ws."""

    def __init__(self, op, table, **fields):
        self.message = {"id": 1, "op": op, "table": table, **fields}

    def __str__(self):
        return f"WebSocket {self.message['op']} in {self.message['table']}"

    def connect(self, node, user, names):
        return Socket(node, user.token)

    def encode(self, link, user, names):
        return frame(fill(json.dumps(self.message), names).encode())

    def ping(self, names):
        return frame(b'{"id":0,"op":"ping"}')

    def read_pong(self, link):
        assert link.receive() == {"id": 0, "status": 200}

    def is_answered(self, received):
        is_stream = self.message["op"] in ("subscribe", "hold")
        status = re.search(rb'"status":[45]' if is_stream else rb'"status":.*\}$', received)
        return status is not None or has_close_frame(received)


class Pusher(Request):
    """A user who has signed in subscribes to a channel."""

    needs = "pusher"

    def __init__(self, channel):
        self.channel = channel

    def __str__(self):
        return f"Pusher's subscription to {self.channel}"

    def connect(self, node, user, names):
        return channels.Client(node).sign_in(user.name)

    def encode(self, link, user, names):
        member = user.name if self.channel.startswith("presence-") else None
        return channels.message("pusher:subscribe", channels.subscription(link.id, fill(self.channel, names), member))

    def ping(self, names):
        return channels.message("pusher:ping")

    def read_pong(self, link):
        assert link.next()[0] == "pusher:pong"

    def is_answered(self, received):
        return b"pusher:error" in received


class RESP(Request):
    """Redis commands, of which the last one waits. A command is a list of words, or a text that has them."""

    needs = "password"

    def __init__(self, *commands, table="notes", is_stream=False):
        self.commands = [command.split() if isinstance(command, str) else command for command in commands]
        self.table, self.is_stream = table, is_stream
        if table is None:
            self.needs = "key"

    def __str__(self):
        return "; ".join(" ".join(command) for command in self.commands) + f" in {self.table or 'the private space'}"

    def connect(self, node, user, names):
        link = Redis(node)
        link.kinds = Redis.RESP3
        opening = [("AUTH", user.name, user.secret), ("SELECT", self.table)] if self.table else [("AUTH", user.token)]
        link.pipeline(*opening, *([fill(word, names) for word in command] for command in self.commands[:-1]))
        return link

    def encode(self, link, user, names):
        return encoded(*(fill(word, names) for word in self.commands[-1]))

    def ping(self, names):
        return encoded("PING")

    def read_pong(self, link):
        link.reply()

    def is_answered(self, received):
        return received.endswith(b"\r\n") and (received.startswith(b"-") or not self.is_stream)


class FTPLink(Link):
    """Takes over the control connection of Python's client."""

    def __init__(self, client):
        client.file.close()
        self.socket, self.unread = client.sock, bytearray()


class FTP(Request):
    """An FTP command. An upload's content is sent at once."""

    def __init__(self, command, after="NOOP"):
        self.command, self.previous = command, after

    def __str__(self):
        return "FTP " + self.command

    def connect(self, node, user, names):
        client = ftp.connect(node, user.name, user.token)
        if self.command.startswith("STOR"):
            with socket.create_connection(client.makepasv()) as data:
                data.sendall(b"uploaded")
        return FTPLink(client)

    def encode(self, link, user, names):
        return fill(self.command, names).encode() + b"\r\n"

    def ping(self, names):
        # RNTO must follow RNFR directly, so the command before it serves as the ping.
        return fill(self.previous, names).encode() + b"\r\n"

    def read_pong(self, link):
        link.line()

    def is_answered(self, received):
        return re.search(rb"(?m)^[245]\d\d .*\r\n", received) is not None


class Exchange:
    """One request on a connection of its own, and what the node has sent in return."""

    def __init__(self, node, request, user, names):
        self.request = request
        self.link = request.connect(node, user, names)
        self.data = request.encode(self.link, user, names)
        self.ping = request.ping(names)
        self.is_closed = False

    def received(self):
        """All that has arrived so far. It does not wait."""
        poller = select.poll()
        poller.register(self.link.socket, select.POLLIN)
        while not self.is_closed and poller.poll(0):
            try:
                self.link.read_more()
            except ConnectionError:
                self.is_closed = True
        return bytes(self.link.unread)

    def is_over(self):
        return self.request.is_answered(self.received()) or self.is_closed

    def close(self):
        self.link.close()


def send_all(exchanges, data=lambda exchange: exchange.data):
    """Returns when the node has received the requests. They travel together, because some waits have a time limit."""
    for exchange in exchanges:
        exchange.link.send(exchange.ping + data(exchange))
    for exchange in exchanges:
        exchange.request.read_pong(exchange.link)
