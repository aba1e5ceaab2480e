"""Drops rounds, faults and kinds of operations from a plan while its failure stays."""

import multiprocessing
import shutil
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout

from harness.node import use_test_settings
from history.checker import check
from history.plan import ADDITIONS, OPERATIONS, ROUNDS, TWO_NODES
from history.run import record
from history.schedule import ADDED_FAULTS, FAULTS

#: Real nodes don't fail each time. So many runs of each plan go side by side.
TRIES = 3


def needless(names, still_fails):
    """The names that can go. `still_fails` gets a list of names, and tries the plan without them."""
    dropped = []

    def drop(group):
        if group and still_fails(dropped + group):
            dropped.extend(group)
        elif group[1:]:
            drop(group[: len(group) // 2])
            drop(group[len(group) // 2 :])

    # Each round that goes makes all later tries shorter.
    for group in [*([name] for name in reversed(ROUNDS)), FAULTS, ADDED_FAULTS, ADDITIONS, OPERATIONS, [TWO_NODES]]:
        drop([name for name in group if name in names])
    return dropped


def broken_promises(plan, home):
    """Of each of several runs. Each has a process, because it has a network of its own."""
    with ProcessPoolExecutor(TRIES, multiprocessing.get_context("spawn"), use_test_settings) as pool:
        return list(pool.map(run_quietly, [plan] * TRIES, [home] * TRIES))


def run_quietly(plan, home):
    folder = tempfile.mkdtemp(dir=home)
    with redirect_stdout(None):
        violations = check(record(plan, folder))
    shutil.rmtree(folder)
    return list(dict.fromkeys(one.promise for one in violations))
