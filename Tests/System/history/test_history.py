"""Real nodes keep their promises under a mix of requests and faults. It needs root. README.md has the commands."""

import itertools
import random
from collections import Counter

import pytest

from harness import SEED
from history.checker import PROMISES, check, protected_deliveries
from history.machines import FAKETIME
from history.mutations import MUTATIONS, Mutator
from history.plan import BACKUP, DURABLE_WAYS, OPERATIONS, plan_of, plan_with
from history.readers import SOURCES
from history.records import IN_THE_FUTURE, TOO_EARLY, Append, Page, is_inbox
from history.report import explain, summary
from history.run import record
from history.schedule import ADDED_FAULTS, LAG_AND_DAMAGE, MEETING_S, SKEW_S, Fault
from history.shortening import TRIES, broken_promises, needless
from plugins.reports import repeat_command

#: A random seed seldom has the first ones, because they have so many forms.
DAMAGE_AND_OUTAGES = [
    *["wipe", "forget", "flip", "cut", "older", LAG_AND_DAMAGE, "full-disk", "power", "power-all"],
    *["kill", "restart", "kill-all", "freeze", "partition", "half-cut"],
]
FILE = "Tests/System/history/test_history.py"
ONE_SEED, SHORTEN = f"{FILE}::test_a_random_seed", f"{FILE}::test_shorten"


def listed(config, option):
    return list(filter(None, (config.getoption(option) or "").split(",")))


def command(test, seed, faults, without, *options):
    options += tuple(
        f"--{flag}={','.join(names)}" for flag, names in [("faults", faults), ("without", without)] if names
    )
    return repeat_command(["pytest", test, "-s", *options], {"NEEDLETAIL_SEED": str(seed)})


def judge(plan, home, repeat=None, shorten=None):
    __tracebackhide__ = True
    history = record(plan, home)
    print(summary(history))
    if violations := check(history):
        lines = [explain(history, violations), f"all requests: {home}/history.txt"]
        failure = AssertionError("\n".join([*lines, *([f"to shorten it: {shorten}"] if shorten else [])]))
        failure.repeat = repeat
        raise failure
    return history


def reject_mutations(history, count):
    """A good history tests the checker. Returns the mutations that it allowed: in some, nobody is excluded."""
    mutator, rejected = Mutator(history, random.Random(SEED)), Counter()
    for how in itertools.islice(itertools.cycle(MUTATIONS), count):
        if planted := mutator.mutate(how):
            found = {(one.promise, one.subject) for one in check(planted[0])}
            assert (MUTATIONS[how], planted[1]) in found, f"the checker accepts an entry that was {how}"
            rejected[how] += 1
    print(f"the checker has rejected {rejected.total()} copies, with an entry that was: {dict(rejected)}")
    return set(rejected)


def assert_all_actions_work(history):
    """The checker would accept a node that refuses everything."""
    # These are rare, and what they remove may be gone each time.
    unlucky = ["delete-log", "delete-entry", "delete-hook", "trim"]
    assert {what: why for what, why in history.useless.items() if what[0] not in unlucky} == {}
    assert history.devices and set(history.copies[-1].inboxes) == set(history.devices)


def assert_backups_and_hooks_are_judged(history):
    assert history.completed_backups and all(len(backup.copies) == 2 for backup in history.completed_backups)
    assert all(backup.pause_count for backup in history.completed_backups), "the proxy finds no entry in the upload"
    assert history.hooks_awaited_at and protected_deliveries(history)


def assert_sign_outs_are_judged(history):
    assert any(view.seen for view in history.views if view.reader in history.issued_at), "no new credential works"


def assert_durable_readers_are_judged(history):
    sources = [view.source for view in history.views if view.seen]
    assert any(source.startswith(SOURCES[way]) for source in sources for way in DURABLE_WAYS)


def assert_entry_fields_are_judged(history):
    """The checker accepts an entry without a time, and compares a summary only with a page that has its ETag."""
    appends = [one for one in history.effects if isinstance(one, Append)]
    assert {one.time_error for one in appends} == {None, TOO_EARLY, IN_THE_FUTURE}
    stored = [one for one in appends if one.call.is_acknowledged]
    assert any(one.time_ms for one in stored) and any(one.state for one in stored)
    assert any(not one.allows_hooks for one in stored)
    pages = [view for view in history.views if isinstance(view, Page)]
    assert any(page.id and page.seen for page in pages), "no page for an id has an entry"
    assert any(page.summary_unread for page in pages), "no summary has the ETag of a page"
    posts = [view for view in history.views if view.url and is_inbox(view.topic)]
    views = [*pages, *posts, *history.devices.values()]
    assert {view.source for view in views for seen in view.seen if seen.time_ms is None} == set()


def judge_seed(seed, faults, without, home):
    __tracebackhide__ = True
    plan = plan_of(seed, faults).without(without)
    print(f"\nseed {seed}:", *plan.names())
    repeat, shorten = command(ONE_SEED, seed, faults, without, "--seeds=1"), command(SHORTEN, seed, faults, without)
    reject_mutations(judge(plan, home, repeat, shorten), 100)


@pytest.mark.early
@pytest.mark.seeded
def test_three_nodes_with_overlapping_faults(home):
    bursts = [
        [Fault("kill", [0, 1, 2], delay_s=2, seconds=2), Fault("half-cut", [1, 0, 2], delay_s=3, seconds=3)],
        [Fault(LAG_AND_DAMAGE, [1, 2, 0], seconds=MEETING_S, damage="older", files="engine", lag="partition")],
        [Fault("partition", [2, 0, 1], delay_s=1, seconds=4)],
    ]
    history = judge(plan_with(SEED, 3, list(OPERATIONS), bursts), home)
    assert_all_actions_work(history)
    assert_backups_and_hooks_are_judged(history)
    assert_durable_readers_are_judged(history)
    assert_entry_fields_are_judged(history)
    assert reject_mutations(history, 16) == set(MUTATIONS)


@pytest.mark.seeded
def test_one_node_with_restarts(home):
    bursts = [[Fault("kill", [0], delay_s=3, seconds=0.2)], [Fault("restart", [0], delay_s=3, seconds=0.2)]]
    history = judge(plan_with(SEED, 1, list(OPERATIONS), bursts), home)
    assert_all_actions_work(history)
    assert_backups_and_hooks_are_judged(history)
    assert_durable_readers_are_judged(history)
    assert_entry_fields_are_judged(history)


@pytest.mark.all
@pytest.mark.needs(FAKETIME)
@pytest.mark.parametrize("skew_s", [-SKEW_S, SKEW_S])
def test_sign_outs_with_all_of_their_faults(home, skew_s):
    plans = (plan_with(seed, 3, [], [], added_faults=ADDED_FAULTS) for seed in itertools.count(SEED))
    history = judge(next(plan for plan in plans if skew_s in plan.skews.values()).without([BACKUP]), home)
    assert history.useless == {}
    assert_sign_outs_are_judged(history)


@pytest.mark.soak
def test_a_random_seed(home, seed, pytestconfig):
    judge_seed(seed, listed(pytestconfig, "faults"), listed(pytestconfig, "without"), home)


@pytest.mark.soak
def test_a_seed_with_damage(home, seed):
    judge_seed(seed, DAMAGE_AND_OUTAGES, [], home)


@pytest.mark.manual
def test_shorten(home, pytestconfig):
    """It prints the command for the shortest plan that still breaks the promise."""
    faults, given = listed(pytestconfig, "faults"), listed(pytestconfig, "without")
    plan = plan_of(SEED, faults).without(given)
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
    print("to repeat it:", command(ONE_SEED, SEED, faults, given + dropped, "--seeds=1"))
