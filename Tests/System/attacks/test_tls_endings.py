"""A TLS connection may end at any moment of a send."""

import os
import signal
import socket
import ssl
import time
from contextlib import closing, suppress

from harness import until
from harness.ftp import make_certificate
from harness.http1 import Connection, Link, Origin, encode_request
from harness.node import Node, binary
from harness.resp import encoded
from harness.scarcity import metric

# A record of application data that cannot be decrypted.
FORGED_RECORD = b"\x17\x03\x03\x00\x20" + bytes(32)


def is_stalled(node):
    """Whether the node sends little more than its metrics."""
    before = metric(node, "sent_bytes_total")
    time.sleep(0.05)
    return before > 100_000 and metric(node, "sent_bytes_total") - before < 64_000


def test_a_key_is_revoked_in_the_turn_in_which_a_send_to_its_client_completes(home):
    """The node stopped if more encrypted output waited behind that send. Here that is an alert."""
    options = make_certificate(binary(), home + "/tls")
    context = ssl.create_default_context(cafile=home + "/tls/ca.pem")
    with Node(binary(), home + "/data", *options, shards=1) as node, closing(Connection(node.wait_ready())) as http:
        token = http.token("ann", "her own secret")
        key = http.request("POST", "/apikeys", {"name": "reader"}, token).json
        reader = Link(Origin(node, "127.0.0.1", tls=context))
        reader.send(encoded("AUTH", key["key"]) + encoded("SET", "k", "x" * 500_000) + encoded("GET", "k") * 100)
        with closing(reader), socket.socket(fileno=os.dup(reader.socket.fileno())) as raw:
            until(lambda: is_stalled(node), "the reader's buffers are full", node)
            raw.sendall(FORGED_RECORD)
            until(lambda: metric(node, "tls_failures_total") == 1, "the node has an alert to send", node)

            # One turn revokes the key and repeats the send. The next closes the connection, and learns of the send.
            node.freeze()
            http.send(encode_request("DELETE", f"/apikeys/{key['id']}", token=token))
            raw.settimeout(0.3)
            # A slow node may only have seemed stalled. Then it has sent its alert, and closed.
            with suppress(TimeoutError, ConnectionResetError):
                while raw.recv(1 << 20):
                    pass
            node.process.send_signal(signal.SIGCONT)

            assert http.read().status == 204
            assert node.request("GET", "/health").status == 200
