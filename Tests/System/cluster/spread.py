"""Six nodes with three copies of each key: the moves that go on during a round, and what the groups' homes promise."""

import signal
from contextlib import closing, suppress

from cluster.promises import is_down, log_in
from cluster.strong import make_strong
from harness.members import ADMIN, Redis, eventually, together
from harness.resp import Refusal
from harness.spread import group_of

SPREAD = []


def map_of(node):
    return node.ask("GET", "/membership?map=1").json


def holders(nodes, key):
    return [node for address in map_of(nodes[0])["groups"][group_of(key)] for node in nodes if node.address == address]


def await_calm(nodes, without=None):
    """Waits until all nodes have one map, in which nothing moves and all but `without` have even shares."""

    def is_calm():
        first, *others = map(map_of, nodes)
        held = [sum(node.address in group for group in first["groups"]) for node in nodes if node is not without]
        return (
            others == [first] * len(others)
            and not first["moving"]
            and sum(held) == 3 * 128
            and max(held) - min(held) <= 1
        )

    eventually(is_calm, "the map does not settle")


def spread_databases(nodes):
    admin = make_strong(nodes[0])
    await_calm(nodes)
    for table in ["db9", "default"]:
        nodes[0].expect(200, "PUT", f"/{table}", {"spread": True}, admin)
    for node in nodes:
        eventually(lambda: crosses_slots(node), f"{node.name} does not spread the table")


def crosses_slots(node):
    try:
        node.redis("SUNION", "one", "other")
    except Refusal as refusal:
        return str(refusal).startswith("CROSSSLOT")


class Mover:
    """Empties one holder of the queue in each round, and lets the node of the last round fill again."""

    def __init__(self, nodes):
        self.nodes, self.emptied, self.moved = nodes, None, 0

    def begin(self, dice):
        self.before = map_of(self.nodes[0])["groups"]
        former, self.emptied = self.emptied, dice.choice(holders(self.nodes, "queue"))
        if former:
            self.weigh(former, 1)
        self.weigh(self.emptied, 0)

    def weigh(self, node, weight):
        def is_taken():
            # A node that has just started may not hear the others yet.
            with suppress(Refusal):
                return self.nodes[0].redis("CLUSTER", "RESHARD", node.name, weight)

        eventually(is_taken, "RESHARD is refused")

    def finish(self):
        # A node with a new disk is a new member, with the usual weight.
        self.weigh(self.emptied, 0)
        await_calm(self.nodes, without=self.emptied)
        self.moved += sum(len({*now} - {*before}) for now, before in zip(map_of(self.nodes[0])["groups"], self.before))


@SPREAD.append
def no_increment_of_a_spread_key_is_lost(nodes, spare):
    script = (
        "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return tonumber(redis.call('GET', KEYS[1]))"
    )
    keys = [f"count{number}" for number in range(4)]

    def count(node):
        with closing(Redis(node)) as redis:
            return [
                (key, value)
                for _ in range(5)
                for key in keys
                for value in [
                    redis("INCR", key),
                    redis("EVAL", script, 1, key),
                    redis.pipeline(("MULTI",), ("INCR", key), ("EXEC",))[2][0],
                ]
            ]

    assert sorted(sum(together(count, nodes), [])) == [
        (key, value + 1) for key in keys for value in range(15 * len(nodes))
    ]


@SPREAD.append
def no_conditional_write_of_a_spread_key_is_lost(nodes, spare):
    admin = log_in(nodes[0], "admin", ADMIN)
    for key in range(10):
        statuses = together(
            lambda node: node.ask("PUT", f"/once/key/{key}", {"value": 1}, admin, ["If-None-Match: *"]).status, nodes
        )
        assert sorted(statuses) == [201] + [412] * (len(nodes) - 1)


@SPREAD.append
def each_job_of_a_spread_queue_goes_to_one_blocked_client(nodes, spare):
    clients = [Redis(node) for node in nodes]
    for redis in clients:
        redis.post(("BLPOP", "jobs", 60))
    for node in nodes:
        node.redis("RPUSH", "jobs", node.name)
    assert sorted(redis.reply()[1] for redis in clients) == [node.name for node in nodes]
    together(Redis.close, clients)


@SPREAD.append
def wait_counts_the_holders_and_a_group_needs_most_of_them(nodes, spare):
    first, second, third = holders(nodes, "waited")
    for node in nodes:
        with closing(Redis(node)) as redis:
            assert redis.pipeline(("INCR", "waited"), ("WAIT", 5, 30_000))[1] == 2
    others = [node for node in nodes if node not in [second, third]]
    elsewhere = next(
        key
        for key in map(str, range(1000))
        if {*holders(nodes, key)} <= {*others} | {second} and first in holders(nodes, key)
    )
    try:
        third.signal(signal.SIGSTOP)
        eventually(lambda: first.hears() == 5, "a frozen node counts as alive")
        with closing(Redis(first)) as redis:
            assert redis.pipeline(("INCR", "waited"), ("WAIT", 1, 30_000), ("WAIT", 2, 300)) == [len(nodes) + 1, 1, 1]
        second.signal(signal.SIGSTOP)
        eventually(lambda: first.hears() == 4, "a frozen node counts as alive")
        assert is_down(first, "INCR", "waited") is True
        assert (first.redis("GET", "waited"), first.redis("SET", "waited", 0), first.redis("INCR", elsewhere)) == (
            str(len(nodes) + 1),
            "OK",
            1,
        )
    finally:
        for node in [second, third]:
            node.signal(signal.SIGCONT)
