"""The nodes, users and checks that several files about subscribers share."""

import time
from contextlib import ExitStack

from harness import until
from harness.http1 import Connection
from harness.machine import engine
from harness.members import ADMIN, Member
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import SIGNING_KEY, Socket, Stream

#: Enough to reach every shard.
KEYS = [f"k{number}" for number in range(8)]


class Scene(ExitStack):
    """Nodes, and the tokens of the admin and of two users."""

    def __init__(self, home):
        super().__init__()
        self.home, self.admin = home, None

    def start(self, *options, shards=3, ahead_s=0):
        """`ahead_s` is how far the node's clock begins ahead."""
        env = {
            "ADMIN_PASSWORD": ADMIN,
            "JWT_SECRET": SIGNING_KEY,
            "NEEDLETAIL_TEST_CLOCK": f"{round(ahead_s * 1000)}ms",
        }
        self.node = self.enter_context(
            Node(binary(), self.home + "/data", *options, env=env, shards=shards)
        ).wait_ready()
        self.node.ahead_s = ahead_s
        # Tokens outlive a restart.
        return self.node if self.admin else self.log_in()

    def start_three(self, *options):
        self.nodes = [
            Member(number, [binary(), "--engine", engine(), "--ttl", "3000", *options], self.home)
            for number in (1, 2, 3)
        ]
        for node in self.nodes:
            self.callback(node.kill)
            node.start(None if node is self.nodes[0] else self.nodes[0]).wait_ready()
        for node in self.nodes:
            until(lambda: node.alive_count() == 3, "a node does not hear the others", node, pause=0.05)
            node.wait_ready()
        self.node = self.nodes[0]
        self.log_in()
        return self.nodes

    def log_in(self):
        http = Connection(self.node)
        self.admin, self.alice, self.bob = (http.token(name, ADMIN) for name in ("admin", "alice", "bob"))
        return self.node

    def status(self, method, path, value=None, token=None, node=None):
        body = None if value is None else {"value": value}
        return (node or self.node).request(method, path, body, token or self.alice).status

    def put(self, path, value, token=None, node=None):
        assert self.status("PUT", path, value, token, node) == 201

    def rules(self, table, **rules):
        assert self.node.request("PUT", f"/{table}", rules, self.admin).status == 200

    def is_quiet(self, stream, table, node=None, seconds=0):
        """No event comes before a write that is made after so many seconds."""
        time.sleep(seconds)
        self.put(f"/{table}/key/marker", 1, self.admin, node)
        assert stream.next() == ("Updated", "marker")

    def redis(self, user=None, node=None):
        redis = Redis(node or self.node)
        redis("AUTH", user or "admin", ADMIN)
        return redis


def refusal(redis, *arguments):
    try:
        return redis(*arguments)
    except Refusal as error:
        return str(error).split()[0]


def texts(reply):
    return [part.decode() if isinstance(part, bytes) else part for part in reply]


def listening(node, path, count=1):
    until(lambda: node.request("GET", path).json == {"count": count}, f"{path} does not count {count}")


def messages_cross_protocols(scene, sender, receiver):
    stream, socket_, redis = Stream(receiver, "/t/subscribe"), Socket(receiver), scene.redis(node=receiver)
    assert socket_("subscribe", table="t") == 200
    redis("PSUBSCRIBE", "__topic__:t/*")
    listening(receiver, "/t/subscribers/k", 2)
    speaker, publisher = Socket(sender, scene.alice), scene.redis("alice", sender)
    for key in KEYS:
        assert scene.status("POST", f"/t/publish/{key}", {"by": "http"}, node=sender) == 202
        assert speaker("publish", table="t", key=key, value="socket") == 202
        assert publisher("PUBLISH", f"__topic__:t/{key}", "redis") == int(sender is receiver)
        for value, text in [({"by": "http"}, '{"by":"http"}'), ("socket", '"socket"'), ("redis", "redis")]:
            for event in stream.event(), socket_.event():
                event.pop("id", None)
                assert abs(event["value"].pop("timestamp") / 1000 - time.time()) < 60
                assert event == {
                    "event": "Published",
                    "table": "t",
                    "key": key,
                    "value": {"value": value, "owner": "alice"},
                }
            assert texts(redis.reply()) == ["pmessage", "__topic__:t/*", f"__topic__:t/{key}", text]
    assert receiver.request("GET", "/t/count").json == {"count": 0}
    scene.is_quiet(stream, "t", sender)
