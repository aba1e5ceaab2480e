"""The frames of an HTTP/2 client, byte by byte."""

import struct

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, END_HEADERS = 1, 4
ACK = 1
INITIAL_WINDOW_SIZE = 4
FRAME_BYTES_MAX = 16384
# What a client may send before the node has given it more.
FIRST_WINDOW_BYTES = 65535


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def preface(window=1 << 30):
    return (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window))
        + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
    )


def literal(text):
    """RFC 7541 5.2, without Huffman."""
    if len(text) < 127:
        return bytes([len(text)]) + text
    length, rest = [127], len(text) - 127
    while rest >= 128:
        length.append(rest % 128 + 128)
        rest //= 128
    return bytes(length + [rest]) + text


def head(stream, method, path, fields=(), flags=END_HEADERS | END_STREAM):
    fields = [(b":method", method), (b":scheme", b"http"), (b":authority", b"node"), (b":path", path), *fields]
    return frame(HEADERS, flags, stream, b"".join(b"\0" + literal(name) + literal(value) for name, value in fields))
