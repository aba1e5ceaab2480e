"""What a data folder holds, with its snapshot unpacked. docs/internals/formats.md describes the formats."""

import ctypes
import re
import struct
from contextlib import suppress
from pathlib import Path

zstd = ctypes.CDLL("libzstd.so.1")
zstd.ZSTD_decompress.restype = ctypes.c_size_t
zstd.ZSTD_decompress.argtypes = [ctypes.c_char_p, ctypes.c_size_t, ctypes.c_char_p, ctypes.c_size_t]

BLOCK_HEAD = struct.Struct("<4sIII8x")
BLOCK_PREFIX = struct.Struct("<4H5I")
CODED_AS_WORDS = 1
SHORT_WORD_COUNT = 96


def stored_bytes(directory):
    """The bytes of all files, and of each block of the snapshot after zstd and after its word coding."""
    contents = []
    for path in Path(directory).rglob("*"):
        # A node that runs may delete a file meanwhile.
        with suppress(FileNotFoundError, IsADirectoryError):
            contents.append(path.read_bytes())
            if path.name == "storage.db":
                contents.extend(unpacked_blocks(contents[-1]))
    return b"\n".join(contents)


def unpacked_blocks(snapshot):
    (start,) = struct.unpack_from("<I", snapshot, 12)
    while snapshot.startswith(b"nblk", start):
        _, length, unpacked_length, record_count = BLOCK_HEAD.unpack_from(snapshot, start)
        frame = snapshot[start + BLOCK_HEAD.size : start + length]
        block = ctypes.create_string_buffer(unpacked_length)
        assert zstd.ZSTD_decompress(block, unpacked_length, frame, len(frame)) == unpacked_length
        yield with_plain_values(block.raw, record_count)
        start += length
    (footer_start,) = struct.unpack_from("<Q", snapshot, len(snapshot) - 24)
    assert start == footer_start, "a block was not read"


def with_plain_values(block, record_count):
    tables, types, owners, coding, key_bytes, typed, created, expiring, replicated = BLOCK_PREFIX.unpack_from(block)
    if coding != CODED_AS_WORDS:
        return block
    names = struct.unpack_from("<" + "8xB" * tables + "H" * types, block, BLOCK_PREFIX.size)
    names_bytes = 9 * tables + 2 * types + 16 * owners + sum(names)
    row_bytes = 21 + 2 * (tables > 1) + 2 * (owners > 1)
    column_bytes = row_bytes * record_count + 2 * typed + 8 * created + 8 * expiring + 16 * replicated
    values_start = BLOCK_PREFIX.size + names_bytes + column_bytes + key_bytes
    return block[:values_start] + decode_words(block[values_start:])


def decode_words(coded):
    (word_count,) = struct.unpack_from("<H", coded)
    words, start = [], 2 + word_count
    for length in coded[2 : 2 + word_count]:
        words.append(coded[start : start + length])
        start += length
    (coded_length,) = struct.unpack_from("<I", coded, start)
    assert start + 4 + coded_length == len(coded), "the dictionary is not where it should be"

    def decode(match):
        first, last = match[0][0], match[0][-1]
        if first == 0xFF:
            return bytes([last])
        if first < 0xE0:
            return words[first - 0x80]
        return words[SHORT_WORD_COUNT + (first - 0xE0) * 256 + last]

    return re.sub(rb"(?s)[\x80-\xDF]|[\xE0-\xFF].", decode, coded[start + 4 :])
