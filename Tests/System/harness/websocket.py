"""The frames of a WebSocket client, byte by byte."""

import struct


def frame(payload, opcode=1, first=0x80):
    """A client's frame; the mask is zero, which changes nothing and is allowed."""
    count = len(payload)
    if count < 126:
        length = bytes([0x80 | count])
    elif count < 65536:
        length = struct.pack("!BH", 0xFE, count)
    else:
        length = struct.pack("!BQ", 0xFF, count)
    return bytes([first | opcode]) + length + bytes(4) + payload
