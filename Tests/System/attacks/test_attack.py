"""Attacks a node over every protocol at once, and looks whether it holds.

    ./dev pytest Tests/System/attacks/test_attack.py [-m soak] [-k scarce] [--rounds=N] [--seconds=N]

There are at least --rounds battles, and more follow until --seconds are over. --battle=M fights only that one, and
--places only the parts of it that matter.

A battle is a node with small limits. Strangers send it every Redis command with odd arguments, requests about
anything, streams, WebSockets, HTTP/2, halves of everything, and ask for more than they read, while an honest user writes.
The node has to live, to give each command one answer, to show nobody what is closed to them, to stay within its
memory, to pass its own checks of memory, time and rest, and to have every acknowledged write after a kill. It also has
to serve the bystander (harness/bystander.py), until trusted local clients turn greedy too.

In a scarce battle every pool is tiny (harness/scarcity.py), on one shard and on four in turn, and crowds of Redis subscribers and
long polls fill them (attacks/crowds.py). The node may then refuse requests and disconnect strangers. It must serve the
bystander when they have left, and keep nothing of them.

What a client does follows from the seed. A failure is brought down to the steps it takes, and the line that repeats
them is printed. The sanitized tests attack a build with AddressSanitizer (attacks/sanitizer.py).
"""

import itertools
import re
import tempfile
import time
import traceback

import pytest

from attacks.battle import Battle, Cast, ScarceBattle, fight
from attacks.sanitizer import sanitized_binary
from harness import SEED
from harness.node import binary
from plugins.reports import repeat_test

# The least number of battles.
ROUNDS = 4
# How long a failure may be made smaller.
SHRINK_S = 60
# The accounts' tokens expire after an hour, so a long attack makes new ones.
CAST_S = 1800


def kind(failure):
    """What a failure is about, without the names and bytes of this one."""
    return re.sub(r"[b(]?['\"(].*|[0-9]+", "", str(failure).split(": ", 1)[-1])[:40]


class Attack:
    def __init__(self, home, battle_class, has_sanitizer):
        self.home, self.battle_class, self.has_sanitizer = home, battle_class, has_sanitizer
        self.binary = sanitized_binary() if has_sanitizer else binary()
        self.make_cast()

    def make_cast(self):
        self.cast = Cast(self.binary, tempfile.mkdtemp(dir=self.home) + "/cast")
        self.cast_ends = time.monotonic() + CAST_S

    def fight(self, number, paths=None, verifies=True):
        """(the battle, its failure or None)"""
        if time.monotonic() > self.cast_ends:
            self.make_cast()
        with tempfile.TemporaryDirectory(dir=self.home, ignore_cleanup_errors=True) as folder:
            battle = self.battle_class(self.binary, folder + "/data", self.cast, SEED, number, self.has_sanitizer)
            failure = fight(battle, paths, verifies)
            if failure and battle.node:
                # The frames of a crash would push out its message. Its last line has their addresses.
                said = [line for line in battle.node.log().splitlines() if not re.search(r" info |^ +#\d", line)]
                battle.log += ["the node's log ends with:"] + [line[:600] for line in said[-12:]]
            return battle, failure

    def shrink(self, battle, failure):
        """The fewest parts found that still fail in the same way: first steps, then their talks, then commands."""
        end = time.monotonic() + SHRINK_S
        verifies = battle.is_verifying
        paths = sorted({path[:1] for path in battle.done})
        for _ in range(3):
            # Mostly it is the last one alone.
            size = len(paths) - 1
            while size >= 1 and time.monotonic() < end:
                start = 0
                while start < len(paths) and time.monotonic() < end:
                    rest = paths[:start] + paths[start + size :]
                    found = self.fight(battle.number, rest, verifies=verifies) if rest else (battle, None)
                    if found[1] and kind(found[1]) == kind(failure):
                        paths, (battle, failure) = rest, found
                    else:
                        start += size
                size = min(size, len(paths)) // 2
            paths = [inner for path in paths for inner in parts(path, battle.done)]
        return paths, battle, failure


def parts(path, done):
    """What a step or a talk was made of."""
    inner = {one[: len(path) + 1] for one in done if len(one) > len(path) and one[: len(path)] == path}
    return sorted(inner) or [path]


def summary(battle):
    text = f"battle {battle.number}: {len(battle.done)} talks and commands, at most {battle.bytes_most >> 20} MiB"
    if battle.refusals is not None:
        text += f", {battle.refusals} refusals by full pools"
    return text


def explained(test, battle, failure, paths):
    """An error with the battle's last steps, and the command that repeats those that matter."""
    lines = [str(failure), " ".join(["node", *map(str, battle.options)]), *(line[:2000] for line in battle.log[-40:])]
    if not isinstance(failure, AssertionError):
        lines.insert(1, "in " + ", ".join(frame.name for frame in traceback.extract_tb(failure.__traceback__)))
    options = [f"--battle={battle.number}"]
    if paths:
        options.append("--places=" + ",".join(".".join(map(str, path)) for path in paths))
    error = AssertionError("\n  ".join(lines))
    error.repeat = repeat_test(test, *options)
    return error


@pytest.mark.parametrize(
    ("battle_class", "seconds", "has_sanitizer"),
    [
        pytest.param(Battle, 0, False, id="brief", marks=[pytest.mark.gate, pytest.mark.measure, pytest.mark.seeded]),
        pytest.param(ScarceBattle, 0, False, id="scarce-brief", marks=pytest.mark.seeded),
        pytest.param(Battle, 3600, False, id="long", marks=pytest.mark.soak),
        pytest.param(Battle, 600, True, id="sanitized", marks=pytest.mark.soak),
        pytest.param(ScarceBattle, 600, False, id="scarce-long", marks=pytest.mark.soak),
        pytest.param(ScarceBattle, 0, True, id="scarce-sanitized", marks=pytest.mark.manual),
    ],
)
def test_battles(battle_class, seconds, has_sanitizer, home, request, subtests):
    def report(battle, failure, paths=None):
        with subtests.test(summary(battle)):
            if failure:
                raise explained(request.node, battle, failure, paths)

    option = request.config.getoption
    attack = Attack(home, battle_class, has_sanitizer)
    if option("battle") is not None:
        paths = option("places") and [tuple(map(int, path.split("."))) for path in option("places").split(",")]
        report(*attack.fight(option("battle"), paths))
        return
    end = time.monotonic() + (option("seconds") or seconds)
    for number in itertools.count():
        battle, failure = attack.fight(number)
        paths = None
        if failure:
            print(f"battle {number} has failed, and is made smaller: {failure}", flush=True)
            paths, battle, failure = attack.shrink(battle, failure)
        report(battle, failure, paths)
        if number + 1 >= (option("rounds") or ROUNDS) and time.monotonic() > end:
            return
