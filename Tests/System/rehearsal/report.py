"""The table that a rehearsal prints."""

from dataclasses import dataclass, field


@dataclass
class Row:
    chore: str
    #: Whether every node runs and serves throughout.
    leaves_nodes_running: bool
    #: The memory of the records when it began.
    data_bytes: int
    began: float
    #: Traffic is measured up to here, which is a little later than the end of a very short chore.
    ended: float = 0
    seconds: float = 0
    #: The most on any one machine.
    peak_bytes: int = 0
    #: The time that the host has given to other machines. Above 1 %, its pauses alone can make a p99.
    steal_percent: float = 0
    note: str = ""
    #: The longest that a node needed from its start until it was ready.
    start_s: float = 0
    #: The sorted milliseconds of the bystander's pushes, and of the appends and marks.
    push_ms: list = field(default_factory=list)
    write_ms: list = field(default_factory=list)
    #: The (node, reason) of each failed attempt.
    failures: list = field(default_factory=list)

    def take(self, push_times, write_times, failures):
        def sorted_ms(times):
            return sorted(1000 * seconds for due, seconds in times if self.began <= due < self.ended)

        self.push_ms, self.write_ms = sorted_ms(push_times), sorted_ms(write_times)
        self.failures = [(node, reason) for at, node, reason in failures if self.began <= at < self.ended]


def p99(sorted_ms):
    return sorted_ms[len(sorted_ms) * 99 // 100] if sorted_ms else float("nan")


def table(rows):
    layout = "{:<32}{:>8}{:>9}{:>9}{:>10}{:>9}{:>11}{:>10}{:>8}{:>7}  {}"
    lines = [
        layout.format("", "", "data", "peak", "push p99", "slowest", "write p99", "writes", "failed", "steal", ""),
        layout.format("chore", "s", "MB", "MB", "ms", "ms", "ms", "a second", "tries", "%", ""),
    ]
    for row in rows:
        times_ms = p99(row.push_ms), max(row.push_ms, default=float("nan")), p99(row.write_ms)
        lines.append(
            layout.format(
                row.chore,
                f"{row.seconds:.1f}",
                f"{row.data_bytes / 1e6:,.0f}",
                f"{row.peak_bytes / 1e6:,.0f}",
                *(f"{ms:,.1f}" for ms in times_ms),
                f"{len(row.write_ms) / (row.ended - row.began):,.0f}",
                len(row.failures),
                f"{row.steal_percent:.1f}",
                row.note,
            )
        )
    return "\n".join(line.rstrip() for line in lines)
