"""The rule `eventual` and a table's first log exclude each other, also when they come at once."""

from contextlib import closing

from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.node import Node, binary
from harness.subscribers import SIGNING_KEY, make_token


def test_one_node_accepts_only_one_of_them(home):
    admin = make_token("admin", needletail="admin")
    with (
        Node(binary(), home + "/data", env={"JWT_SECRET": SIGNING_KEY}, shards=2) as node,
        closing(Connection(node.wait_ready(), LONG_TIMEOUT_S)) as ruler,
        closing(Connection(node, LONG_TIMEOUT_S)) as writer,
    ):
        for table in (f"/t{number}" for number in range(100)):
            ruler.send(encode_request("PUT", table, {"consistency": "eventual"}, admin))
            writer.send(encode_request("POST", f"{table}/append/k", {"value": 1}, admin))
            statuses = ruler.read().status, writer.read().status
            consistency = ruler.expect(200, "GET", table, token=admin).json["consistency"]
            assert (*statuses, consistency) in [(200, 409, "eventual"), (409, 201, "ordered")]
