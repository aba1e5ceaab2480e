"""The map of a spread cluster, and the moves that go on during a round."""

from contextlib import suppress

from harness.members import eventually
from harness.resp import Refusal
from harness.spread import group_of
from harness.strong import make_strong


def map_of(node):
    return node.request("GET", "/membership?map=1").json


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
            # A node that has just started may not see the others yet.
            with suppress(Refusal):
                return self.nodes[0].redis("CLUSTER", "RESHARD", node.name, weight)

        eventually(is_taken, "RESHARD is refused")

    def finish(self):
        # A node with a new disk is a new member, with the usual weight.
        self.weigh(self.emptied, 0)
        await_calm(self.nodes, without=self.emptied)
        self.moved += sum(len({*now} - {*before}) for now, before in zip(map_of(self.nodes[0])["groups"], self.before))
