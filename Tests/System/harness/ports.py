#!/usr/bin/env python3
"""ports.py [COUNT]: prints free ports, for shell scripts.

A program takes its ports from blocks that it alone has claimed. The Swift tests claim theirs in the same way.
All ports lie below those that the kernel gives to clients. Otherwise a client that reconnects while
the node is away could get the node's own port.
"""

import os
import socket
import sys
import threading
from contextlib import contextmanager

BLOCK_SIZE = 100
BLOCKS = range(11000, 21000, BLOCK_SIZE)
ENGINE_OFFSET = 10000

#: The kernel frees these sockets, and so their blocks, when the process ends.
claims = []
unused = []
lock = threading.Lock()


def claim_block():
    # A shell script uses its ports after this process has ended, so the next process begins elsewhere.
    first = os.getpid() % len(BLOCKS)
    for start in [*BLOCKS[first:], *BLOCKS[:first]]:
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0needletail-ports-{start}")
        except OSError:
            claim.close()
            continue
        claims.append(claim)
        return range(start, start + BLOCK_SIZE)
    raise OSError("all blocks of ports are claimed")


@contextmanager
def separate_claims():
    """For a stay in another network namespace. A claim holds only in the namespace in which it was made."""
    outer_count, outer_unused = len(claims), unused[:]
    unused.clear()
    try:
        yield
    finally:
        while len(claims) > outer_count:
            claims.pop().close()
        unused[:] = outer_unused


def is_free(port):
    """No other program listens on this port, or on its engine's."""
    with socket.socket() as own, socket.socket() as engine:
        try:
            own.bind(("127.0.0.1", port))
            engine.bind(("127.0.0.1", port + ENGINE_OFFSET))
        except OSError:
            return False
    return True


def free_ports(count):
    """A row of neighbours. No port is given twice."""
    if count > BLOCK_SIZE:
        raise ValueError(f"a block has only {BLOCK_SIZE} ports")
    row = []
    with lock:
        while len(row) < count:
            if not unused:
                unused.extend(claim_block())
                row = []
            port = unused.pop(0)
            if is_free(port):
                row.append(port)
            else:
                row = []
    return row


def free_port():
    return free_ports(1)[0]


if __name__ == "__main__":
    print(*free_ports(int(sys.argv[1]) if sys.argv[1:] else 1))
