"""A user's RESTORE can't hide much work in a few compressed bytes."""

import struct

import pytest

from harness.http1 import Connection
from harness.node import Node, binary
from harness.resp import Redis, Refusal

SECRET = "a secret of the tests"
# The version, and the checksum of a server that makes none.
FOOTER = b"\x0b\x00" + bytes(8)
STRING, LIST = b"\x00", b"\x12"


@pytest.fixture
def alice(home):
    with Node(binary(), home + "/data", shards=1).wait_ready() as node:
        Connection(node).token("alice", SECRET)
        redis = Redis(node)
        redis("AUTH", "alice", SECRET)
        yield redis


def compressed(packed, length):
    return struct.pack(">BBIBI", 0xC3, 0x80, len(packed), 0x80, length) + packed


def ones(repeats):
    """A list in one listpack. Each repeat takes three bytes, and adds 132 elements."""
    length = 9 + 264 * repeats
    start = struct.pack("<IH", length, 0xFFFF) + b"\x01\x01"
    return b"\x01\x02" + compressed(b"\x07" + start + b"\xe0\xff\x01" * repeats + b"\x00\xff", length)


def test_a_user_cannot_restore_a_million_elements_from_a_short_payload(alice):
    assert alice("RESTORE", "short", 0, LIST + ones(100) + FOOTER) == "OK"
    assert alice("LLEN", "short") == 13_201
    with pytest.raises(Refusal, match="at most 70 ms"):
        alice("RESTORE", "long", 0, LIST + ones(7000) + FOOTER)


def test_a_transaction_counts_compressed_strings_at_their_full_length(alice):
    repeats = 30_000
    payload = STRING + compressed(b"\x00x" + b"\xe0\xff\x00" * repeats, 1 + 264 * repeats) + FOOTER
    assert alice("RESTORE", "key", 0, payload) == "OK"
    alice.pipeline(("MULTI",), *[("RESTORE", "key", 0, payload, "REPLACE")] * 10)
    with pytest.raises(Refusal, match="at most 500 ms"):
        alice("EXEC")


def test_a_payload_that_begins_as_a_string_brings_no_other_value(alice):
    too_long = STRING + compressed(b"", (8 << 20) + 1)
    with pytest.raises(Refusal, match="Bad data format"):
        alice("RESTORE", "key", 0, too_long + LIST + b"\x01k" + ones(100) + FOOTER)
