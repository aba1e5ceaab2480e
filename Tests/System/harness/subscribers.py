"""Clients that listen over Server-Sent Events and WebSocket, and their tokens."""

import base64
import hashlib
import hmac
import json
import time
from contextlib import suppress

from . import TIMEOUT_S
from .http1 import Connection, encode_request
from .websocket import frame

SIGNING_KEY = "the signing key of these tests, long enough"
UPGRADE = [
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: " + "A" * 22 + "==",
]


def make_token(subject, seconds=3600, **lists):
    """A token as an application's backend makes it."""

    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"sub": subject, "exp": int(time.time()) + seconds, **lists}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    return (signed + b"." + encoded(hmac.digest(SIGNING_KEY.encode(), signed, hashlib.sha256))).decode()


def blocks(lines):
    """The fields of each block of an event stream. A heartbeat has none."""
    fields = {}
    for line in lines:
        name, _, value = line.decode().partition(":")
        value = value.removeprefix(" ")
        if not line:
            yield fields
            fields = {}
        elif name:
            fields[name] = f"{fields[name]}\n{value}" if name == "data" and name in fields else value
        else:
            # The node sends a heartbeat as a comment, without an empty line after it.
            yield {}


class EventReader:
    """Server-Sent Events, read as a browser reads them."""

    def __init__(self, lines, last_id=None, timeout=TIMEOUT_S):
        self.blocks, self.id, self.timeout = blocks(lines), last_id, timeout

    def message(self):
        """(name, data) of the next message; None at the end of the stream."""
        end = time.monotonic() + self.timeout
        for fields in self.blocks:
            # Heartbeats keep the socket from timing out.
            if time.monotonic() > end:
                raise AssertionError("no message comes")
            self.id = fields.get("id", self.id)
            if "data" in fields:
                return fields.get("event"), fields["data"]
        return None

    def events(self):
        """The JSON of each message."""
        return (json.loads(data) for _, data in iter(self.message, None))

    def event(self):
        name, data = self.message()
        return {"event": name, **json.loads(data)}

    def next(self):
        event = self.event()
        return event["event"], event.get("key")


class Stream(Connection, EventReader):
    def __init__(self, node, path, token=None, headers=(), status=200, last_id=None, timeout=TIMEOUT_S):
        Connection.__init__(self, node, timeout)
        self.send(
            encode_request("GET", path, None, token, [*headers, *([f"Last-Event-ID: {last_id}"] if last_id else [])])
        )
        self.reply = self.head()
        assert (path, self.reply.status) == (path, status)
        EventReader.__init__(self, self.lines(self.reply), last_id, timeout)


class Socket(Connection):
    """A WebSocket. `events` has those that came before a reply."""

    def __init__(self, node, token=None, path="/ws", status=101, timeout=TIMEOUT_S):
        super().__init__(node, timeout)
        self.send(encode_request("GET", path, None, token, UPGRADE))
        assert self.head().status == status
        self.events = []

    def receive(self):
        """The next message, or the code of a Close."""
        end = time.monotonic() + (self.socket.gettimeout() or TIMEOUT_S)
        while True:
            opcode, count = self.read_exactly(2)
            payload = self.read_exactly(
                count if count < 126 else int.from_bytes(self.read_exactly(2 if count == 126 else 8), "big")
            )
            if opcode & 15 in (1, 8):
                return json.loads(payload) if opcode & 15 == 1 else int.from_bytes(payload[:2], "big")
            if opcode & 15 == 9:
                # If the node has closed the connection, its last messages are still to be read.
                with suppress(ConnectionError):
                    self.send(frame(payload, opcode=10))
                # Pings keep the socket from timing out.
                if time.monotonic() > end:
                    raise TimeoutError("no message comes")

    def send_only(self, op, **members):
        self.send(frame(json.dumps({"id": 1, "op": op, **members}).encode()))

    def reply(self, op, **members):
        self.send_only(op, **members)
        while "status" not in (message := self.receive()):
            self.events.append(message)
        return message

    def __call__(self, op, **members):
        return self.reply(op, **members)["status"]

    def pipeline(self, *operations):
        """Sends all operations at once, and returns their replies in the same order."""
        self.send(b"".join(frame(json.dumps({"id": number, **one}).encode()) for number, one in enumerate(operations)))
        return sorted((self.receive() for _ in operations), key=lambda reply: reply["id"])

    def event(self):
        return self.events.pop(0) if self.events else self.receive()
