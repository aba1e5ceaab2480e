"""HTTP/2 clients, frame by frame: the requests of http_talk as streams, each with exactly one end; and frames that no
client of good will would send."""

import struct

from attacks import http_talk
from harness.http2 import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW_BYTES,
    FRAME_BYTES_MAX,
    GOAWAY,
    HEADERS,
    PING,
    RST_STREAM,
    SETTINGS,
    frame,
    head,
    preface,
)


def translated(stream, request):
    """The frames for a request of HTTP/1.1. A body in chunks keeps its framing, and so is no JSON."""
    lines, _, body = request.partition(b"\r\n\r\n")
    first, _, *lines = lines.split(b"\r\n")
    fields = [line.split(b": ", 1) for line in lines if not line.startswith(b"Transfer-Encoding")]
    frames = head(stream, *first.split(b" ")[:2], [(name.lower(), value) for name, value in fields], END_HEADERS)
    for start in range(0, len(body), FRAME_BYTES_MAX):
        frames += frame(DATA, 0, stream, body[start : start + FRAME_BYTES_MAX])
    return frames + frame(DATA, END_STREAM, stream)


def streams(peer, batch):
    """Sends all requests at once, and waits for the end of each stream."""
    peer.say(preface())
    pending, sent = {}, 0
    for index, (_, request) in enumerate(batch):
        sent += len(request)
        if sent <= FIRST_WINDOW_BYTES:
            pending[2 * index + 1] = request
            peer.say(translated(2 * index + 1, request))
    while pending:
        start = yield from peer.read_exactly(9)
        kind, flags, stream = struct.unpack(">BBI", start[3:])
        payload = yield from peer.read_exactly(int.from_bytes(start[:3], "big"))
        if kind == GOAWAY:
            raise AssertionError(
                f"{peer.name}: GOAWAY {payload!r} instead of {[*map(http_talk.shown, pending.values())]}"
            )
        if kind in (DATA, HEADERS) and stream not in pending:
            raise AssertionError(f"{peer.name}: more on stream {stream} after its end: {payload[:200]!r}")
        if kind == RST_STREAM or kind in (DATA, HEADERS) and flags & END_STREAM:
            pending.pop(stream, None)
    peer.close()


def rude(random):
    """(a name, bytes): floods, halves, replies that are never read, and frames by chance."""

    def each(count, make):
        return b"".join(make(2 * number + 1) for number in range(count))

    def cancelled(stream):
        return head(stream, b"GET", path) + frame(RST_STREAM, 0, stream, struct.pack(">I", 8))

    def by_chance(stream):
        return head(stream, b"GET", path, flags=random.choice([END_HEADERS, END_HEADERS | END_STREAM])) + frame(
            random.randrange(11),
            random.choice([0, 1, 4, 8, 0x2D]),
            random.choice([0, 1, stream]),
            random.randbytes(random.choice([0, 4, 5, 8, 40])),
        )

    path = random.choice([b"/open/key/big0", b"/open/store", b"/open/subscribe", b"/closed/subscribe", b"/health"])
    upload = head(1, b"POST", b"/open/keys", flags=END_HEADERS)
    name, make = random.choice(
        [
            ("rapid resets", lambda: each(1500, cancelled)),
            ("replies that are not read", lambda: each(4, lambda stream: head(stream, b"GET", path))),
            ("frames by chance", lambda: each(4, by_chance)),
            (
                "a head without end",
                lambda: head(1, b"GET", path, flags=0) + frame(CONTINUATION, 0, 1, b"\0\1a\1b") * 5000,
            ),
            ("pings", lambda: frame(PING, 0, 0, bytes(8)) * 5000),
            ("settings", lambda: frame(SETTINGS, 0, 0) * 5000),
            ("empty frames", lambda: upload + frame(DATA, 0, 1) * 5000),
            ("half a frame", lambda: upload + frame(DATA, 0, 1, bytes(9000))[:4000]),
            ("a request in a field", lambda: head(1, b"GET", path, [(b"x", b"y\r\n\r\nGET /closed/store HTTP/1.1")])),
        ]
    )
    return f"{name}, {path.decode()}", preface(random.choice([0, 1, 1 << 30])) + make()
