"""Real nodes keep their promises under a mix of requests and faults. It needs root. README.md has the commands."""

import itertools
import random

import pytest

from harness import SEED
from history.checker import PROMISES, check
from history.mutations import MUTATIONS, Mutator
from history.plan import OPERATIONS, plan_of, plan_with
from history.report import explain, summary
from history.run import record
from history.schedule import LAG_AND_DAMAGE, MEETING_S, Fault
from history.shortening import TRIES, broken_promises, needless
from plugins.reports import repeat_command

#: A cluster breaks promises with these. The gate leaves them out, and so does `--without=known`.
KNOWN_TO_FAIL = [
    # Guards travel apart from the entries, and a node acts on its own view of them and of the time.
    *["read-rule", "write-rule", "keep-rule", "keep-for-rule", "consistency-rule", "spread-rule", "table-options"],
    *["revocation", "accounts", "hook-change", "wrong-clock"],
    # A log can be written in two orders.
    *["strong-header", "logs-rule", "minority-writes", "put", "delete", "two-nodes", "force", "grow"],
]
FILE = "Tests/System/history/test_history.py"
ONE_SEED = f"{FILE}::test_a_random_seed"


def dropped_names(config):
    names = (config.getoption("without") or "").split(",")
    return [name for given in filter(None, names) for name in (KNOWN_TO_FAIL if given == "known" else [given])]


def command(test, seed, without, *options):
    options = [*options, *([f"--without={','.join(without)}"] if without else [])]
    return repeat_command(["pytest", test, "-s", *options], {"NEEDLETAIL_SEED": str(seed)})


def judge(plan, home, mutation_count, repeat=None, shorten=None):
    """A good history then tests the checker."""
    __tracebackhide__ = True
    history = record(plan, home)
    print(summary(history))
    if violations := check(history):
        failure = AssertionError(explain(history, violations) + (f"\nto shorten it: {shorten}" if shorten else ""))
        failure.repeat = repeat
        raise failure
    mutator, rejected = Mutator(history, random.Random(SEED)), dict.fromkeys(MUTATIONS, 0)
    for how in itertools.islice(itertools.cycle(MUTATIONS), mutation_count):
        # In some plans nobody is excluded.
        if planted := mutator.mutate(how):
            found = {(one.promise, one.subject) for one in check(planted[0])}
            assert (MUTATIONS[how], planted[1]) in found, f"the checker accepts an entry that was {how}"
            rejected[how] += 1
    print(f"the checker has rejected {sum(rejected.values())} copies with an entry that was:", rejected)
    return rejected


@pytest.mark.early
@pytest.mark.seeded
def test_three_nodes_with_overlapping_faults(home):
    bursts = [
        [Fault("kill", [0, 1, 2], delay_s=2, seconds=2), Fault("half-cut", [1, 0, 2], delay_s=3, seconds=3)],
        [Fault(LAG_AND_DAMAGE, [1, 2, 0], seconds=MEETING_S, damage="older", files="engine", lag="partition")],
    ]
    kinds = [kind for kind in OPERATIONS if kind not in KNOWN_TO_FAIL]
    assert all(judge(plan_with(SEED, 3, kinds, bursts), home, 12).values())


@pytest.mark.seeded
def test_one_node_with_all_operations(home):
    bursts = [[Fault("kill", [0], delay_s=3, seconds=0.2)], [Fault("restart", [0], delay_s=3, seconds=0.2)]]
    assert all(judge(plan_with(SEED, 1, list(OPERATIONS), bursts), home, 12).values())


@pytest.mark.soak
def test_a_random_seed(home, seed, pytestconfig):
    without = dropped_names(pytestconfig)
    plan = plan_of(seed).without(without)
    print(f"\nseed {seed}:", *plan.names())
    repeat = command(ONE_SEED, seed, without, "--seeds=1")
    judge(plan, home, 100, repeat, shorten=command(f"{FILE}::test_shorten", seed, without))


@pytest.mark.manual
def test_shorten(home, pytestconfig):
    """It prints the command for the shortest plan that still breaks the promise."""
    given = dropped_names(pytestconfig)
    plan = plan_of(SEED).without(given)
    runs = broken_promises(plan, home)
    worst = next((name for name in PROMISES if any(name in broken for broken in runs)), None)
    promise = pytestconfig.getoption("promise") or worst
    first_count = sum(promise in broken for broken in runs)
    assert first_count, f"{TRIES} runs have broken only these promises: {runs}"
    print(f"\n{first_count} of {TRIES} runs end in '{promise}' with:", *plan.names())

    def still_fails(names):
        count = sum(promise in broken for broken in broken_promises(plan.without(names), home))
        print(f"{count} of {TRIES} with:", *plan.without(names).names(), flush=True)
        # A plan that fails rarely would be short, and of little use.
        return count >= min(first_count, 2)

    dropped = needless(plan.names(), still_fails)
    print("it needs:", *plan.without(dropped).names())
    print("to repeat it:", command(ONE_SEED, SEED, given + dropped, "--seeds=1"))
