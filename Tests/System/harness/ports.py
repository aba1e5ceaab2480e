#!/usr/bin/env python3
"""ports.py [COUNT]: prints free ports, for shell scripts."""
import random
import socket
import sys
from contextlib import suppress

given = set()


def free_port():
    """A port that is free, as is its engine's.

    Both lie below the ports that the kernel gives to clients. Otherwise a client that reconnects while
    the node is away could get the node's own port.
    """
    while True:
        port = random.SystemRandom().randrange(11000, 21000)
        with suppress(OSError), socket.socket() as own, socket.socket() as engine:
            own.bind(("127.0.0.1", port))
            engine.bind(("127.0.0.1", port + 10000))
            if port not in given:
                given.add(port)
                return port


if __name__ == "__main__":
    print(*(free_port() for _ in range(int(sys.argv[1]) if sys.argv[1:] else 1)))
