"""Clients that listen over Server-Sent Events and WebSocket, and their tokens."""
import base64
import hashlib
import hmac
import json
import time

from attacks.socket_talk import frame

from . import TIMEOUT_S, Failure
from .http1 import Connection, request

SIGNING_KEY = "the signing key of these tests, long enough"


def same(found, expected):
    if found != expected:
        raise Failure(f"found {str(found)[:600]}, not {str(expected)[:600]}")


def granted(subject, seconds=3600, **lists):
    """A token as an application's backend makes it."""
    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")
    claims = {"sub": subject, "exp": int(time.time()) + seconds, **lists}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    return (signed + b"." + encoded(hmac.digest(SIGNING_KEY.encode(), signed, hashlib.sha256))).decode()


class Stream(Connection):
    """Server-Sent Events, read as a browser reads them."""

    def __init__(self, node, path, token=None, headers=(), status=200):
        super().__init__(node)
        self.send(request("GET", path, None, token, headers))
        self.answer, self.id = self.head(), None
        same((path, self.answer.status), (path, status))
        self.rest = self.lines(self.answer)

    def message(self):
        """(name, data) of the next message; None at the end of the stream."""
        name, data, end = None, [], time.monotonic() + TIMEOUT_S
        for line in self.rest:
            # Heartbeats keep the socket from timing out.
            if time.monotonic() > end:
                raise Failure("no message comes")
            field, _, value = line.decode().partition(":")
            if not line and data:
                return name, "\n".join(data)
            if field == "data":
                data.append(value.removeprefix(" "))
            elif field == "event":
                name = value.removeprefix(" ")
            elif field == "id":
                self.id = value.strip()
        return None

    def event(self):
        name, data = self.message()
        return {"event": name, **json.loads(data)}

    def next(self):
        event = self.event()
        return event["event"], event.get("key")


class Socket(Connection):
    def __init__(self, node, token=None, path="/ws", status=101):
        super().__init__(node)
        self.send(request("GET", path, None, token, [
            "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Key: " + base64.b64encode(bytes(16)).decode()]))
        same(self.head().status, status)
        self.events = []

    def receive(self):
        """The next message, or the code of a Close."""
        while True:
            opcode, count = self.take(2)
            payload = self.take(count if count < 126 else int.from_bytes(self.take(2 if count == 126 else 8), "big"))
            if opcode & 15 in (1, 8):
                return json.loads(payload) if opcode & 15 == 1 else int.from_bytes(payload[:2], "big")

    def post(self, op, **members):
        self.send(frame(json.dumps({"id": 1, "op": op, **members}).encode()))

    def __call__(self, op, **members):
        self.post(op, **members)
        while "status" not in (message := self.receive()):
            self.events.append(message)
        return message["status"]

    def event(self):
        return self.events.pop(0) if self.events else self.receive()
