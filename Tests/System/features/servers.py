"""Servers with features that we do not ship, and the clients that their tests share."""

import os
import re
from contextlib import closing

from harness import until
from harness.http1 import Connection, Link, encode_request
from harness.members import ADMIN, LONG_TIMEOUT_S
from harness.node import binary, find_binary
from harness.subscribers import SIGNING_KEY, make_token

SECRETS = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
ROOT = make_token("admin", needletail="admin")


def server(name):
    """It is built beside the binary under test."""
    return find_binary(os.path.join(os.path.dirname(binary()), name))


def expect(node, status, method, path, body=None, token=None, headers=()):
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        return http.expect(status, method, path, body, token, headers)


def revoke(node, user):
    expect(node, 200, "POST", "/token/revoke", {"sub": user}, ROOT)


class Follower(Connection):
    """A request whose reply is a stream of lines."""

    def __init__(self, node, path, token=None):
        super().__init__(node, LONG_TIMEOUT_S)
        self.send(encode_request("GET", path, token=token))
        self.reply = self.head()
        assert self.reply.status == 200, self.reply
        self.rows = self.lines(self.reply)


class Lines(Link):
    """A connection to a feature's port."""

    def __init__(self, node, name):
        self.host = node.host
        pattern = rf"listening for {name}.*?addr=\S+:(\d+)"
        self.port = int(until(lambda: re.search(pattern, node.log()), f"no listener for {name}", node)[1])
        super().__init__(self, LONG_TIMEOUT_S)

    def line(self):
        while (end := self.unread.find(b"\n")) < 0:
            self.read_more()
        return self.read_exactly(end + 1)[:-1].decode()

    def ask(self, line):
        self.send(line.encode() + b"\n")
        return self.line()

    def rest(self):
        """All that arrives until the node closes the connection."""
        while piece := self.socket.recv(1 << 16):
            self.unread += piece
        return bytes(self.unread).decode()
