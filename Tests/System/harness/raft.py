"""Asks the engines of a cluster about the Raft group of the stream S, which has the strong writes."""

import ctypes
import json
import re
import struct
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

from .http1 import Link
from .members import eventually

ACCOUNT = "NEEDLETAIL"
CLONE_NEWNET = 0x40000000
#: A group without a leader leaves some requests unanswered.
REPLY_WAIT_S = 5

Vote = namedtuple("Vote", "term voter is_granted")


def enter_network(node):
    """Moves the calling thread into the member's network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open(f"/proc/{node.network.pid}/ns/net") as namespace:
        if libc.setns(namespace.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "setns")


class EngineClient(Link):
    """A connection to one member's engine, in NATS' text protocol."""

    def __init__(self, node, user="system"):
        settings = Path(node.directory, "engine/engine.conf").read_text()
        port = re.search(r'^listen: "127\.0\.0\.1:(\d+)"', settings, re.MULTILINE)
        password = re.search(rf'users: \[ {{ user: {user}, password: "(.*?)"', settings)
        if not port or not password:
            raise ConnectionError(f"the engine.conf of {node.name} is incomplete")
        # The engine listens on its member's loopback. A socket stays in the namespace of the thread that made it.
        with ThreadPoolExecutor(1) as thread:
            if node.network:
                thread.submit(enter_network, node).result()
            thread.submit(super().__init__, SimpleNamespace(port=int(port[1])), REPLY_WAIT_S).result()
        greeting = json.loads(self.line().removeprefix(b"INFO "))
        self.server_id = greeting["server_id"]
        self.server_name = greeting["server_name"]
        self.inbox = f"tests.{self.server_id}.{greeting['client_id']}"
        login = json.dumps({"verbose": False, "user": user, "pass": password[1]})
        self.send(f"CONNECT {login}\r\nSUB {self.inbox} 1\r\n".encode())

    def publish(self, subject, body):
        self.send(f"PUB {subject} {self.inbox} {len(body)}\r\n".encode() + body + b"\r\n")

    def reply(self):
        while not (line := self.line()).startswith(b"MSG "):
            if line == b"PING":
                self.send(b"PONG\r\n")
        length = int(line.split()[-1])
        return self.read_exactly(length + 2)[:length]

    def request(self, subject, **fields):
        self.publish(subject, json.dumps(fields).encode())
        return json.loads(self.reply())


class RaftGroup:
    """The group of S. Make it while all members run, and again after a change of members."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.stream = eventually(self._find_stream, "the engines have no stream S")
        self.name = eventually(self._find_name, "the stream S does not reach all engines")

    def state(self, node):
        """What RAFTZ says on this member's engine: `id`, `state`, `term`, `leader`, `pindex`, `peers` and more."""
        with closing(EngineClient(node)) as client:
            reply = client.request(f"$SYS.REQ.SERVER.{client.server_id}.RAFTZ", account=ACCOUNT)
        with suppress(KeyError):
            return reply["data"][ACCOUNT][self.name]
        raise ConnectionError(f"the engine of {node.name} does not run the group")

    def term(self):
        return max(self.state(node)["term"] for node in self.nodes)

    def has_leader_after(self, term, nodes):
        """Whether one of these members knows a leader of a later term."""
        return any(state["term"] > term and "leader" in state for state in map(self.state, nodes))

    def await_stable(self):
        """Waits until all engines follow one leader and have its log. Returns the members, the leader first."""
        leader = eventually(self._stable_leader, "the engines do not follow one leader")
        return [leader, *(node for node in self.nodes if node is not leader)]

    def make_leader(self, node):
        def leads():
            if self.await_stable()[0] is node:
                return True
            with closing(EngineClient(node, "needletail")) as client:
                client.request(
                    f"$JS.API.STREAM.LEADER.STEPDOWN.{self.stream}", placement={"preferred": client.server_name}
                )
            return False

        eventually(leads, f"{node.name} does not become the leader")

    def request_votes(self, node, term, candidate, count):
        """Sends the vote request of an early election through this member's engine. Returns the first `count` votes."""
        with closing(EngineClient(node)) as client:
            # The two zeros are the term and the index of the candidate's last entry: its log is empty.
            client.publish(f"$NRG.V.{self.name}", struct.pack("<QQQ8s", term, 0, 0, candidate.encode()))
            replies = [struct.unpack("<Q8sB", client.reply()) for _ in range(count)]
        return [Vote(own_term, voter.decode(), bool(flags & 1)) for own_term, voter, flags in replies]

    def _find_stream(self):
        """Its full name begins with the cluster's id."""
        with closing(EngineClient(self.nodes[0], "needletail")) as client:
            names = client.request("$JS.API.STREAM.NAMES").get("streams") or []
        return next((name for name in names if name.endswith("_S")), None)

    def _find_name(self):
        with closing(EngineClient(self.nodes[0], "needletail")) as client:
            cluster = client.request(f"$JS.API.STREAM.INFO.{self.stream}").get("cluster", {})
        followers = [replica for replica in cluster.get("replicas", []) if replica["current"]]
        return cluster["raft_group"] if len(followers) == len(self.nodes) - 1 else None

    def _stable_leader(self):
        leader = next((node for node in self.nodes if self.state(node)["state"] == "LEADER"), None)
        if not leader:
            return None
        leading = self.state(leader)
        for state in map(self.state, self.nodes):
            follows = state["term"] == leading["term"] and state.get("leader") == leading["id"]
            is_current = state["pindex"] >= leading["committed"] and not state.get("catching_up")
            if not follows or not is_current:
                return None
        return leader
