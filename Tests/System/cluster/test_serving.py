"""A node that is not ready to serve lets its clients go, and no message between nodes vanishes in silence.

Each test has new nodes. Those with the marker `soak` watch for a while, or need more nodes.
"""

import itertools
import signal
import time
from contextlib import ExitStack, closing

import pytest

from cluster.probes import is_down
from harness import ftp
from harness.channels import APP, PATH, Client, call, trigger
from harness.faults import HANG, Faults
from harness.http1 import Connection, Link, encode_request
from harness.http2 import head, preface
from harness.machine import engine, need
from harness.members import LONG_TIMEOUT_S, Member, eventually
from harness.network import has_network
from harness.node import binary
from harness.pauses import StrongCluster, Writers
from harness.subscribers import SIGNING_KEY, Socket, Stream, make_token

pytestmark = pytest.mark.usefixtures("network")

ADMIN = make_token("admin", needletail="admin")
#: Longer than any node needs to find that it is not ready, and than the linger of a presence.
WATCH_S = 15


class Scene(ExitStack):
    #: A number gives a member its address, and all tests share one network.
    numbers = itertools.count(1)

    def __init__(self, home):
        super().__init__()
        self.home = home

    def add(self, member=None, flags=(), environment=()):
        node = Member(next(self.numbers), [binary(), "--engine", engine(), *flags], self.home, has_network(), shards=2)
        self.callback(node.kill)
        node.environment = dict(environment, **APP, JWT_SECRET=SIGNING_KEY)
        return node.start(member).wait_ready()

    def start(self, count=3, flags=(), first_environment=()):
        first = self.add(None, flags, first_environment)
        first.expect(201, "POST", "/chat/append/log", {"value": 0}, ADMIN)
        nodes = [first, *(self.add(first, flags) for _ in range(count - 1))]
        await_all(nodes)
        return nodes


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def await_all(nodes):
    eventually(
        lambda: all(node.alive_count() == len(nodes) and is_ready(node) for node in nodes), "the nodes do not meet"
    )


def is_ready(node):
    return node.request("GET", "/ready").status == 200


def why_not_ready(node):
    return node.request("GET", "/ready").json.get("error", "")


def publish(node, value=1, key="room"):
    return node.request("POST", f"/chat/publish/{key}", {"value": value}, ADMIN).status


def watch(is_well, what):
    for _ in range(WATCH_S * 10):
        if not is_well():
            raise AssertionError(what)
        time.sleep(0.1)


def check_closed(subscriber):
    assert subscriber.socket.recv(1) == b""


class Subscribers:
    """One subscriber of each kind."""

    def __init__(self, node):
        self.log = Stream(node, "/chat/subscribe/log?from=start", ADMIN, timeout=LONG_TIMEOUT_S)
        while self.log.event()["event"] != "following":
            pass
        self.stream = Stream(node, "/chat/subscribe/room", ADMIN, timeout=LONG_TIMEOUT_S)
        self.socket = Socket(node, ADMIN, "/chat/subscribe/room", timeout=LONG_TIMEOUT_S)
        self.pusher = Client(node, timeout=LONG_TIMEOUT_S).join("news")
        self.redis = node.connect()
        self.redis("SUBSCRIBE", "news")

    def check_event(self, name):
        for subscriber in self.stream, self.socket:
            # In a spread table, a change of the replica gives `reset`.
            while (got := subscriber.event()["event"]) == "reset":
                pass
            assert got == name

    def check_served_by(self, node):
        assert publish(node) == 202
        trigger(node, "news")
        node.redis("PUBLISH", "news", "hello")
        self.check_served()

    def check_served(self):
        self.check_event("Published")
        assert self.pusher.next()[0] == "news"
        assert self.redis.reply()[-1] == "hello"

    def check_dismissed(self):
        self.check_event("bye")
        assert self.log.event()["event"] == "bye"
        assert self.socket.receive() == 1001
        assert self.pusher.next() == 4100
        check_closed(self.redis)

    def check_told_of_gap(self):
        self.check_event("lagged")
        assert self.pusher.next() == 4100
        check_closed(self.redis)


def http2_streams(node, count):
    link = Link(node, LONG_TIMEOUT_S)
    link.send(
        preface(1 << 30) + b"".join(head(id, b"GET", b"/chat/subscribe/many", ()) for id in range(1, 2 * count, 2))
    )
    return link


def read_to_end(link):
    return b"".join(iter(lambda: link.socket.recv(1 << 16), b""))


def check_turns_clients_away(node, reason):
    eventually(lambda: reason in why_not_ready(node), f"/ready does not say '{reason}'")
    assert is_down(node, "SUBSCRIBE", "news") is True
    assert publish(node) == 503
    assert call(node, "events", {"channel": "news", "name": "news", "data": ""}).status == 503
    assert is_down(node, "PUBLISH", "news", "hello") is True
    assert Stream(node, "/chat/subscribe/room", ADMIN).message() is None
    assert b"retry:" in read_to_end(http2_streams(node, 1))
    assert Socket(node, ADMIN).receive() == 1001
    assert Socket(node, path=PATH).receive() == 4100
    node.expect(503, "GET", "/chat/log/log?offset=now&live=long-poll", None, ADMIN)


def test_a_node_that_is_cut_off_lets_its_clients_go_and_confirms_no_revocation(scene):
    need(has_network(), "network namespaces")
    alone, *others = nodes = scene.start()
    alice = make_token("alice")
    subscribers = Subscribers(alone)
    alone.cut(others)
    alone.expect(503, "POST", "/token/revoke", {"sub": "alice"}, ADMIN)
    alone.expect(401, "GET", "/hooks", None, alice)
    others[0].expect(200, "GET", "/hooks", None, alice)
    subscribers.check_dismissed()
    check_turns_clients_away(alone, "fewer than half")
    assert alone.expect(503, "POST", "/chat/append/log", {"value": 1}, ADMIN).headers.get("connection") == "close"
    alone.expect(201, "PUT", "/notes/key/plain", {"value": 1}, ADMIN)
    alone.expect(200, "GET", "/notes/key/plain", None, ADMIN)
    alone.cut(others, "del")
    await_all(nodes)
    eventually(lambda: others[0].request("GET", "/hooks", None, alice).status == 401, "the revocation does not spread")
    others[0].expect(200, "POST", "/token/revoke", {"sub": "alice"}, ADMIN)
    Subscribers(alone).check_served_by(others[0])


def await_choice(*ends):
    """Returns the end of a broken link that was chosen, and then the other one."""
    (chosen,) = eventually(lambda: [node for node in ends if "link" in why_not_ready(node)], "both ends stay ready")
    return chosen, next(node for node in ends if node is not chosen)


def test_one_end_of_a_broken_link_lets_its_clients_go(scene):
    need(has_network(), "network namespaces")
    one, two, witness = scene.start()
    subscribers = {node: Subscribers(node) for node in (one, two)}
    one.cut([two])
    for node in one, two:
        assert publish(node, key="other") == 202
    chosen, other = await_choice(one, two)
    subscribers[chosen].check_dismissed()
    check_turns_clients_away(chosen, "link")
    subscribers[other].check_told_of_gap()
    Subscribers(other.wait_ready()).check_served_by(witness)
    other.kill()
    chosen.wait_ready()


@pytest.mark.soak
def test_the_choice_at_a_broken_link_lasts_and_removes_no_client_of_the_ready_nodes(scene):
    need(has_network(), "network namespaces")
    nodes = scene.start()
    leader, follower, witness = StrongCluster(nodes).await_stable()
    clients = [Client(node).join("presence-room", node.name) for node in (leader, follower, witness)]
    watcher = clients[-1]
    eventually(
        lambda: watcher.drain_events() == [] and len(watcher.members["presence-room"]) == 3, "a member is missing"
    )
    leader.cut([follower])
    chosen, other = await_choice(leader, follower)
    print("the leader was chosen" if chosen is leader else "the follower was chosen")
    watch(lambda: is_ready(other) and is_ready(witness) and not is_ready(chosen), "the choice changes")
    assert watcher.drain_events() == [("pusher_internal:member_removed", "presence-room", {"user_id": chosen.name})]
    leader.cut([follower], "del")
    await_all(nodes)


@pytest.mark.soak
def test_the_ready_nodes_of_a_spread_cluster_publish_to_every_key_despite_a_broken_link(scene):
    need(has_network(), "network namespaces")
    nodes = scene.start(5)
    await_spread(nodes)
    nodes[0].cut([nodes[1]])
    chosen, _ = await_choice(*nodes[:2])
    check_turns_clients_away(chosen, "link")
    for node in nodes:
        wanted = {503 if node is chosen else 202}
        eventually(
            lambda: {publish(node, key=key) for key in range(50)} == wanted, f"{node.name} does not answer {wanted}"
        )


def await_spread(nodes):
    eventually(lambda: {len(group) for group in nodes[0].map().get("groups", [])} == {3}, "the tables are not spread")


@pytest.mark.soak
def test_a_node_with_a_stalled_disk_lets_its_clients_go_while_a_member_restarts(scene):
    faults = Faults(scene.home)
    stalled, other, _ = nodes = scene.start(first_environment=faults.environment)
    subscribers = Subscribers(stalled)
    for name in "sync", "cluster_sync":
        faults.arm(name, HANG)
    other.kill()
    other.start()
    subscribers.check_dismissed()
    check_turns_clients_away(stalled, "disk")
    for name in "sync", "cluster_sync":
        faults.disarm(name)
    await_all(nodes)
    Subscribers(stalled).check_served_by(other)


def test_a_wiped_node_serves_only_its_operator(scene):
    wiped, other = scene.start(2)
    wiped.wipe()
    other.freeze_machine()
    wiped.start(None, "--ftp", f"{wiped.host}:0").wait_ready()
    wiped.expect(200, "PUT", "/chat", {"read": "public"}, ADMIN)
    wiped.expect(201, "PUT", "/chat/key/early", {"value": 1}, ADMIN)
    # A repeated read takes a shorter way through the node.
    wiped.expect(200, "GET", "/chat/key/early")
    # More streams than a shard ends in one turn.
    links = [http2_streams(wiped, 100) for _ in range(12)]
    wiped.expect(201, "POST", "/chat/append/log", {"value": 0}, ADMIN)
    poll = Connection(wiped, LONG_TIMEOUT_S)
    poll.send(encode_request("GET", "/chat/log/log?offset=now&live=long-poll", None, ADMIN))
    eventually(lambda: wiped.metric("subscribers") == 1201, "the streams do not open")
    files = ftp.connect(wiped, "admin", ADMIN, host=wiped.host)
    other.signal(signal.SIGCONT)
    assert {read_to_end(link).count(b"event: bye") for link in links} == {100}
    eventually(lambda: wiped.metric("subscribers") == 0, "a stream stays open")
    assert poll.read().status == 204
    files.putcmd("MKD folder")
    assert files.getline()[:3] == "421"
    check_turns_clients_away(wiped, "runs alone")
    for path in "/chat/key/early", "/chat/keys", "/hooks", "/v1/kv/key":
        wiped.expect(503, "GET", path, None, ADMIN)
    wiped.expect(503, "GET", "/chat/key/early")
    wiped.expect(503, "POST", "/chat/append/log", {"value": 1}, ADMIN)
    # The cluster may have this user, and a deletion that gets 404 counts as complete.
    wiped.expect(503, "DELETE", "/admin/users/alice", None, ADMIN)
    assert [is_down(wiped, "GET", "key"), is_down(wiped, "SET", "key", 1)] == [True, True]
    for path in "/health", "/metrics", "/admin/problems":
        wiped.expect(200, "GET", path, None, ADMIN)
    assert "a cluster lists its address" in wiped.status()


@pytest.mark.soak
def test_a_single_node_serves_again_when_no_cluster_expects_a_member_there(scene):
    wiped, other = scene.start(2)
    wiped.wipe()
    check_turns_clients_away(wiped.start(), "runs alone")
    other.kill()
    assert publish(wiped.wait_ready()) == 202


def check_keeps_its_subscribers(node, victims):
    subscribers = Subscribers(node)
    for victim in victims:
        victim.kill()
    watch(lambda: is_ready(node), "the node is not ready")
    subscribers.check_served_by(node)


@pytest.mark.soak
def test_exactly_half_of_the_nodes_keep_their_subscribers(scene):
    nodes = scene.start(4, ["--replicas", "all"])
    check_keeps_its_subscribers(nodes[0], nodes[2:])


@pytest.mark.soak
def test_a_node_with_minority_writes_keeps_its_subscribers(scene):
    nodes = scene.start(3, ["--minority-writes"])
    check_keeps_its_subscribers(nodes[0], nodes[1:])


# Gaps


def test_subscribers_learn_of_a_lost_last_message(scene):
    sender, receiver = scene.start(2)
    subscribers = Subscribers(receiver)
    subscribers.check_served_by(sender)
    # It takes the message with it, and no later one reveals the gap.
    sender.signal_engine(signal.SIGSTOP)
    eventually(lambda: sender.alive_count() == 1, "the engine does not stop")
    assert publish(sender) == 202
    sender.signal_engine(signal.SIGKILL)
    subscribers.check_told_of_gap()
    eventually(lambda: "published messages missed" in receiver.log(), "the gap is not logged")
    eventually(
        lambda: receiver.request("POST", "/chat/append/log", {"value": 1}, ADMIN).status == 201, "no append works"
    )
    assert subscribers.log.event()["event"] == "Appended"


@pytest.mark.soak
def test_subscribers_of_a_spread_cluster_learn_of_a_lost_last_message(scene):
    nodes = scene.start(5)
    await_spread(nodes)
    receiver, *others = nodes
    subscribers = Subscribers(receiver)
    subscribers.check_served_by(others[0])
    receiver.signal_engine(signal.SIGSTOP)
    eventually(lambda: all(node.alive_count() == 4 for node in others), "the engine does not stop")
    assert publish(others[0]) == 202
    receiver.signal_engine(signal.SIGKILL)
    subscribers.check_told_of_gap()


@pytest.mark.soak
def test_joins_and_clean_restarts_alarm_no_subscriber(scene):
    first, *others = nodes = scene.start(3, ["--replicas", "all"])
    subscribers = Subscribers(first)
    with Writers([first], lambda node, key: publish(node, key=key) == 202):
        for node in others * 2:
            subscribers.check_served_by(node)
            node.drain()
            Subscribers(node.start().wait_ready()).check_served_by(first)
            subscribers.check_served()
        new = scene.add(first)
        Subscribers(new).check_served_by(new)
        subscribers.check_served()
    assert [node.name for node in [*nodes, new] if "published messages missed" in node.log()] == []


@pytest.mark.all
def test_a_node_with_too_many_tables_is_not_ready_and_its_restart_loses_no_entry(scene):
    full, other, _ = nodes = scene.start()
    # Users' private spaces take the same numbers, even if they are empty.
    with closing(full.connect()) as redis:
        for start in range(0, 1 << 20, 4096):
            redis.send_only(*[("SELECT", f"t{number}") for number in range(start, start + 4096)], ("ECHO", "end"))
            while redis.line() != b"end":
                pass
    other.expect(201, "POST", "/inbox/append/ada", {"value": "first"}, ADMIN)
    eventually(lambda: "too many tables" in why_not_ready(full), "it stays ready")
    with closing(other.connect()) as redis:
        redis("SELECT", "shop")
        redis("SET", "key", "value")
        assert redis("WAIT", 2, 500) < 2
    other.expect(201, "POST", "/inbox/append/ada", {"value": "second"}, ADMIN)

    full.drain()
    full.start(other).wait_ready()
    await_all(nodes)
    full.expect(201, "POST", "/inbox/append/ada", {"value": "third"}, ADMIN)
    assert full.expect(200, "GET", "/inbox/log/ada", None, ADMIN).json == ["first", "second", "third"]
