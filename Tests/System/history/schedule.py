"""The faults of a plan. They depend on nothing but the dice, so a slow machine gets the same faults later."""

from dataclasses import dataclass

DAMAGES = ["flip", "cut", "older"]
#: Only one member at a time gets one of these, until its copy is whole again.
LOSSES = ["wipe", "forget", "wrong-clock", *DAMAGES]
#: These begin a round and end it, and outages strike in between.
RESHAPINGS = ["grow", "force"]
#: A burst of its own: a damaged member meets one that lags, while the one with all writes is cut off.
LAG_AND_DAMAGE = "lag-and-damage"
#: It lasts for the whole run: each pool and queue of each node is tiny.
SCARCITY = "scarcity"

#: Of each fault, how often a seed turns it on, and the smallest cluster that it can strike.
FAULTS = {
    "kill": (3, 1),
    "restart": (3, 1),
    "kill-all": (2, 2),
    "freeze": (4, 1),
    "stall": (3, 1),
    "busy": (2, 1),
    "full-disk": (1, 1),
    "power": (1, 3),
    "power-all": (1, 3),
    "partition": (8, 2),
    "half-cut": (4, 3),
    "backlog": (6, 3),
    "reshard": (6, 5),
    "wrong-clock": (6, 3),
    "wipe": (1, 3),
    "forget": (1, 3),
    "flip": (1, 3),
    "cut": (1, 3),
    "older": (1, 3),
    LAG_AND_DAMAGE: (1, 3),
    "grow": (2, 2),
    "force": (5, 3),
    SCARCITY: (3, 1),
}
#: A node hears a sign-out late, a node dies within one, and a node's clock is a little off for the whole run.
#: They have dice of their own, so a seed keeps its other faults.
DEAF, CRASH, SKEWED_CLOCK = "deaf", "crash", "skewed-clock"
#: Of each, the share of the seeds with other faults that turn it on, and the smallest cluster that it can strike.
ADDED_FAULTS = {DEAF: (0.9, 3), CRASH: (0.5, 3), SKEWED_CLOCK: (0.4, 1)}
#: Clocks may differ by a minute, so no node may complain about this.
SKEW_S = 20
OUTAGES = [kind for kind in FAULTS if kind not in [*LOSSES, *RESHAPINGS, LAG_AND_DAMAGE, SCARCITY]]
#: They need a disk whose power can be cut. A node that has just lost power can't vouch for a damaged one.
POWER_CUTS = {"power", "power-all"}
NOT_BESIDE_POWER_CUTS = {"full-disk", LAG_AND_DAMAGE, *DAMAGES}

OWN_FILES = ["journal", "snapshot", "manifest", "cluster", "position"]
#: `engine` is the whole folder, of which there can only be an older copy.
NATS_FILES = ["stream", "raft-log", "raft-snapshot", "nats-index", "engine"]
#: A damaged and a lagging member get this long together. It outlasts an election of NATS.
MEETING_S = 10


@dataclass
class Fault:
    """`order` has the indexes of all nodes: first the victim, then those that the fault needs besides."""

    kind: str
    order: list
    delay_s: float = 0
    seconds: float = 0
    #: One of DAMAGES, and the kind of file.
    damage: str = None
    files: str = None
    #: Which file of that kind is damaged, from 0 for the largest to 1, and where.
    file_rank: float = 0
    fraction: float = 0.5
    #: The outage by which a member comes to lag.
    lag: str = None
    #: The thread that stalls.
    thread: str = None
    #: Whether clients reach a node while its clock is wrong.
    has_clients: bool = False


class Schedule:
    def __init__(self, dice, size, given=None):
        """Unless the kinds of faults are given, the dice choose a few."""
        self.dice, self.size = dice, size
        weights = {kind: weight for kind, (weight, size_min) in FAULTS.items() if size >= size_min}
        kinds = set(dice.choices(list(weights), list(weights.values()), k=dice.choice([0, 1, 2, 3, 3, 4, 5])))
        kinds = set(kinds if given is None else given)
        if kinds & POWER_CUTS and kinds & NOT_BESIDE_POWER_CUTS:
            kinds -= dice.choice([POWER_CUTS, POWER_CUTS, NOT_BESIDE_POWER_CUTS])
        self.kinds = sorted(kinds)

    def burst(self, is_first):
        """The faults of one round."""
        if is_first and "grow" in self.kinds:
            return self.beside_outages(self.fault("grow"))
        rare = [kind for kind in self.kinds if kind in [*LOSSES, LAG_AND_DAMAGE, "force"]]
        if not rare or self.outages() and self.dice.random() < 0.4:
            return self.beside_outages(None)
        kind = self.dice.choice(rare)
        return [self.lag_and_damage()] if kind == LAG_AND_DAMAGE else self.beside_outages(self.fault(kind))

    def outages(self):
        return [kind for kind in self.kinds if kind in OUTAGES]

    def beside_outages(self, first):
        burst = [first] if first else []
        for _ in range(self.dice.choice([1, 1, 2, 3]) - (bool(first) and first.kind not in RESHAPINGS)):
            if not self.outages():
                break
            fault = self.fault(self.dice.choice(self.outages()))
            if first and first.kind == "force":
                fault.order.sort(key=lambda index: index == first.order[0])
            if not any(clash(fault, other) for other in burst):
                burst.append(fault)
        return burst

    def fault(self, kind):
        fault = Fault(kind, self.dice.sample(range(self.size), self.size))
        fault.delay_s = round(self.dice.uniform(1.5, 4), 1)
        fault.seconds = self.dice.choice([0.2, 1, 2, 3, 4, 6, 8])
        if kind in DAMAGES:
            # NATS' files get more damage beside a lagging member.
            self.choose_damage(fault, kind, NATS_FILES + 2 * OWN_FILES)
        elif kind == "backlog":
            fault.seconds, fault.lag = self.dice.choice([4, 6]), self.dice.choice(["restart", "kill", "partition"])
        elif kind == "wrong-clock":
            fault.seconds, fault.has_clients = self.dice.choice([3, 5]), self.dice.random() < 0.25
        elif kind == "stall":
            # Some waits of a node end after 5 or 30 s.
            fault.seconds = self.dice.choices([1, 3, 7, 32], [3, 3, 5, 1])[0]
            fault.thread = self.dice.choice(["shard-0", "cluster"] if self.size > 1 else ["shard-0"])
        return fault

    def lag_and_damage(self):
        fault = self.fault(LAG_AND_DAMAGE)
        fault.seconds, fault.lag = MEETING_S, self.dice.choice(["partition", "kill"])
        # These hold the writes that the lagging member has missed.
        self.choose_damage(fault, self.dice.choice(DAMAGES), [*NATS_FILES, "stream", "raft-log", "engine"])
        fault.file_rank = 0
        return fault

    def choose_damage(self, fault, damage, files):
        fault.files = self.dice.choice(files)
        fault.damage = "older" if fault.files == "engine" else damage
        fault.file_rank = self.dice.choice([0, self.dice.random()])
        fault.fraction = round(self.dice.uniform(0.05, 0.95), 2)


def clash(fault, other):
    """A node's network can fail beside anything, and its disk can be full beside a kill or a restart."""
    kinds = {fault.kind, other.kind}
    # A single node may lose its last second with its power.
    if "grow" in kinds and kinds & POWER_CUTS:
        return True
    if fault.order[0] != other.order[0] or kinds & {"partition", "half-cut", "kill-all", "grow"}:
        return False
    return kinds not in [{"full-disk", "kill"}, {"full-disk", "restart"}]
