"""WebSocket clients: operations on /ws, each answered once, and frames that are wrong."""

import base64
import json

from attacks import http_talk
from attacks.peer import Closed
from harness.websocket import frame

# Those of a minute.
HEARTBEATS_MAX = 4
MEMBERS = {
    "table": ["open", "closed", "default", "db1", "_accounts", "", 7],
    "key": ["a", "owned1", "owned-list", "", "k" * 1025],
    "value": [1, "x", None, {"a": [1]}, "v" * 30_000],
    "prefix": ["", "o"],
    "keys": [["a", "owned1"], []],
    "ifMatch": [1, "*", '"1-0"'],
    "ttl": ["1h", "soon", -1],
    "limit": [1, 0, 10_000],
    "initial": [True, False],
    "token": ["a.b.c"],
    "lastEventId": ["0-0.0", "x"],
}
FITTING = {
    "get": ["table", "key"],
    "put": ["table", "key", "value"],
    "delete": ["table", "key"],
    "keys": ["table"],
    "subscribe": ["table", "key"],
    "unsubscribe": ["table", "key"],
    "ping": [],
    "auth": ["token"],
    "brew": [],
}


def opening(random, tokens, path="/ws"):
    token = random.choice([None, *tokens])
    lines = [
        f"GET {path} HTTP/1.1",
        "Host: node",
        "Connection: Upgrade",
        "Upgrade: websocket",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: " + base64.b64encode(bytes(16)).decode(),
    ]
    return "\r\n".join(lines + ([f"Authorization: Bearer {token}"] if token else []) + ["", ""]).encode()


def message(peer):
    """(opcode, payload) of the next frame; ours come whole."""
    first, second = yield from peer.read_exactly(2)
    count = second & 127
    if count > 125:
        count = int.from_bytes((yield from peer.read_exactly(2 if count == 126 else 8)), "big")
    opcode, payload = first & 15, (yield from peer.read_exactly(count))
    if opcode == 9:
        # Without a pong the node would close the socket, and that would hide a reply that never comes.
        peer.say(frame(payload, opcode=10))
        peer.heartbeats += 1
        if peer.heartbeats > HEARTBEATS_MAX:
            raise AssertionError(f"{peer.name}: heartbeats come, but no answer")
    return opcode, payload


def operations(peer, random, tokens):
    """Operations in one go; answers come in any order, but one for each."""
    peer.say(opening(random, tokens))
    status, _ = yield from http_talk.head(peer)
    if status != 101:
        return
    open_ids = {}
    for number in range(random.choice([1, 5, 25])):
        op = random.choice(list(FITTING))
        asked = {"id": number, "op": op} | {name: random.choice(MEMBERS[name]) for name in FITTING[op]}
        if random.random() < 0.3:
            name = random.choice(list(MEMBERS))
            asked[name] = random.choice(MEMBERS[name])
        open_ids[number] = json.dumps(asked)
        peer.say(frame(open_ids[number].encode()))
    while open_ids:
        try:
            opcode, payload = yield from message(peer)
        except Closed as closed:
            raise Closed(f"{closed}; no answer to: {str(open_ids)[:300]}") from None
        # 1013, "try again later", is what 503 is to a request: the memory for long messages is used up.
        if opcode == 8 and payload[:2] == (1013).to_bytes(2, "big"):
            return peer.close()
        if opcode == 8:
            raise AssertionError(f"{peer.name}: closed with {payload!r}; no answer to {str(open_ids)[:300]}")
        if opcode != 1:
            continue
        said = json.loads(payload)
        # An event may have an id too, a text to come back with.
        if "status" in said and open_ids.pop(said["id"], None) is None:
            raise AssertionError(f"{peer.name}: an answer that nobody waits for: {payload[:300]!r}")


def rude(random, tokens):
    """An opening, and after it frames as no client should send them."""
    return opening(
        random, tokens, random.choice(["/ws", "/open/subscribe", "/closed/subscribe?prefix=o"])
    ) + random.choice(
        [
            b"\x81\x05hello",
            frame(b"x", opcode=3),
            frame(b"x", first=0xC0),
            frame(b"p" * 126, opcode=9),
            frame(b"{", first=0),
            frame(b"\xff\xfe"),
            frame(b"", opcode=8),
            frame(b"\x03", opcode=8),
            frame(b"", opcode=0),
            b"\x81\xff" + b"\xff" * 8,
            b"\x81\xfe\x00",
            frame(b"[" * 60_000),
            frame(b"bytes", opcode=2),
            frame(b'{"id":1,"op":"subscribe","table":"open"}') * 300,
        ]
    )
