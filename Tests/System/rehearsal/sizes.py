"""The three sizes of the rehearsal, and the short one of the gate."""

from dataclasses import dataclass, replace

MIB = 1 << 20


@dataclass(frozen=True)
class Size:
    inboxes: int
    browsers: int
    nodes: int
    max_memory: str
    #: Appends and marks a second, without the bystander's.
    write_rate: int
    #: The speed of the link of the slow backup, in bytes a second.
    link_rate: int
    #: The machine's own link. It also paces a backup that stays on the machine.
    bandwidth: str = "100Mbit"
    #: The rate of writes in a cluster's rush. Three nodes and their clients fill two processors with it, so the chores
    #: have the lower one.
    rush_rate: int = 0
    #: The memory of the node's cgroup, which its commands share.
    machine_bytes: int | None = None
    #: The node and its commands get one processor, and the clients the others.
    has_one_processor: bool = False
    #: How long traffic is measured without a chore.
    calm_s: int = 30
    #: The webhook's `wait`.
    email_wait_s: int = 10
    #: How many users the operator erases.
    leavers: int = 200

    @property
    def is_cluster(self):
        return self.nodes > 1

    @property
    def write_interval_s(self):
        """How often each of the clients writes. If a write took longer, the next ones would queue in the test."""
        return 0.25 if self.is_cluster else 0.05


# The system would have the rest of the machine's 1 GB.
SMALL = Size(20_000, 5_000, 1, "600MiB", 300, 2_500_000, machine_bytes=850 * MIB, has_one_processor=True)
SIZES = {
    "small": SMALL,
    "large": Size(300_000, 5_000, 1, "6GiB", 300, 12_500_000, "1Gbit"),
    "three": Size(100_000, 3_000, 3, "2400MiB", 300, 12_500_000, "1Gbit", rush_rate=1_000),
}
# Python needs minutes to connect 5,000 browsers three times.
SHORT = replace(
    SMALL,
    browsers=1_000,
    link_rate=25_000_000,
    bandwidth="1Gbit",
    has_one_processor=False,
    calm_s=1,
    email_wait_s=1,
    leavers=20,
)
