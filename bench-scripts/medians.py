#!/usr/bin/env python3
"""bench-scripts/medians.py RUNS COMMAND…: runs a measurement several times, and prints its output with the medians.

A line that differs between the runs only in its numbers appears once. Any other line appears for each run that has it,
so a FAIL in one run stays visible. The exit status is the highest of the runs.

It refuses a run in which the host gave over 2 % of the processors' time to other machines (steal time).
Then it prints no figures, and exits with 75.

  STEAL_PERCENT_MAX   another limit, for figures that nobody will publish    (2)
"""

import collections
import os
import re
import subprocess
import sys

HOST_WAS_BUSY = 75
#: A number, with its unit if tools choose that by the size of the number.
FIGURE = re.compile(r"(\d+(?:,\d{3})*(?:\.\d+)?)(?: ?(ns|µs|ms|s)\b)?")
SECONDS = {"ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1, None: 1}


def read_ticks():
    """All processors' time since the boot: what was stolen, and the total."""
    with open("/proc/stat") as file:
        ticks = [int(field) for field in file.readline().split()[1:9]]
    return ticks[7], sum(ticks)


def steal_percent(before, after):
    return 100 * (after[0] - before[0]) / max(1, after[1] - before[1])


def lines_by_shape(output):
    """A line's shape is its words without the numbers, and how many lines with those words came before it."""
    lines, seen = {}, collections.Counter()
    # Only some runs have a note at the end of a line.
    for line in re.sub(r"[; ]+note: ", "\n    note: ", output).splitlines():
        words = " ".join(FIGURE.sub("#", line).split())
        lines[words, seen[words]] = line
        seen[words] += 1
    return lines


def median_line(lines):
    def value(figure):
        return float(figure[1].replace(",", "")) * SECONDS[figure[2]]

    columns = zip(*(FIGURE.finditer(line) for line in lines))
    medians = iter([sorted(column, key=value)[len(lines) // 2][0] for column in columns])
    return FIGURE.sub(lambda _: next(medians), lines[0])


def merge(outputs):
    runs = [lines_by_shape(output) for output in outputs]
    shared = [shape for shape in runs[0] if all(shape in run for run in runs)]
    merged = [median_line([run[shape] for run in runs]) for shape in shared]
    for number, run in enumerate(runs, 1):
        merged += [f"run {number}: {line}" for shape, line in run.items() if shape not in shared]
    return merged


def measure(count, command):
    percent_max = float(os.environ.get("STEAL_PERCENT_MAX", 2))
    runs, percents = [], []
    for _ in range(count):
        before = read_ticks()
        runs.append(subprocess.run(command, stdout=subprocess.PIPE, text=True))
        percents.append(steal_percent(before, read_ticks()))
        if percents[-1] > percent_max:
            print(f"medians.py: {percents[-1]:.1f} % steal time, which is over {percent_max:g} %", file=sys.stderr)
            return HOST_WAS_BUSY
    print(f"{'One run' if count == 1 else f'Medians of {count} runs'}, with at most {max(percents):.2f} % steal time")
    print(*merge([run.stdout for run in runs]), sep="\n")
    statuses = [abs(run.returncode) for run in runs]
    if any(statuses):
        print("Exit status of each run:", *statuses)
    return max(statuses)


if __name__ == "__main__":
    if len(sys.argv) < 3 or not re.fullmatch(r"\d*[13579]", sys.argv[1]):
        sys.exit(__doc__ + "\nRUNS is an odd number.")
    sys.exit(measure(int(sys.argv[1]), sys.argv[2:]))
