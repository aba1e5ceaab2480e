"""Attacks a node over every protocol at once, and looks whether it holds.

    Tests/System/attacks/attack.py [--rounds N] [--seconds N] [--seed N] [--scarce] [--sanitize]
    Tests/System/attacks/attack.py --seed N --battle M [--only PLACES]      the same battle again, or the parts of it that matter

A battle is a node with small limits. Strangers send it every Redis command with odd arguments, requests about
anything, streams, WebSockets, HTTP/2, halves of everything, and ask for more than they read, while an honest user writes.
The node has to live, to give each command one answer, to show nobody what is closed to them, to stay within its
memory, to pass its own checks of memory, time and rest, and to have every acknowledged write after a kill. It also has
to serve the bystander (harness/bystander.py), until trusted local clients turn greedy too.

With --scarce every pool is tiny (harness/scarcity.py), on one shard and on four in turn, and crowds of Redis subscribers and
long polls fill them (attacks/crowds.py). The node may then refuse requests and disconnect strangers. It must serve the
bystander when they have left, and keep nothing of them.

What a client does follows from the seed. A failure is brought down to the steps it takes, and the line that repeats
them is printed. --sanitize builds the node with AddressSanitizer and attacks that, unless NEEDLETAIL_BINARY names such a build.
"""

import itertools
import os
import re
import subprocess
import sys
import tempfile
import time
import traceback

import pytest

from attacks.battle import Battle, Cast, ScarceBattle, fight
from harness import SEED, TOP
from harness.node import binary

# How long a failure may be made smaller.
SHRINK_S = 60
# The accounts' tokens expire after an hour, so a long attack makes new ones.
CAST_S = 1800


def sanitized():
    """A node built with AddressSanitizer."""
    if os.environ.get("NEEDLETAIL_BINARY"):
        return binary()
    build = [
        "swift",
        "build",
        "--sanitize=address",
        "--scratch-path",
        ".build/sanitize-address",
        "--product",
        "needletail",
    ]
    subprocess.run(build, cwd=TOP, check=True, stdout=sys.stderr)
    return os.path.join(TOP, ".build/sanitize-address/debug/needletail")


def kind(failure):
    """What a failure is about, without the names and bytes of this one."""
    return re.sub(r"[b(]?['\"(].*|[0-9]+", "", str(failure).split(": ", 1)[-1])[:40]


class Attack:
    def __init__(self, home):
        self.home, self.binary = home, sanitized() if options.sanitize else binary()
        self.make_cast()

    def make_cast(self):
        self.cast = Cast(self.binary, tempfile.mkdtemp(dir=self.home) + "/cast")
        self.cast_ends = time.monotonic() + CAST_S

    def fight(self, number, places=None, verifies=True):
        """(the battle, its failure or None)"""
        if time.monotonic() > self.cast_ends:
            self.make_cast()
        with tempfile.TemporaryDirectory(dir=self.home, ignore_cleanup_errors=True) as place:
            battle = (ScarceBattle if options.scarce else Battle)(
                self.binary, place + "/data", self.cast, options.seed, number, options.sanitize
            )
            failure = fight(battle, places, verifies)
            if failure and battle.node:
                # The frames of a crash would push out its message. Its last line has their addresses.
                said = [line for line in battle.node.log().splitlines() if not re.search(r" info |^ +#\d", line)]
                battle.log += ["the node's log ends with:"] + [line[:600] for line in said[-12:]]
            return battle, failure

    def shrink(self, battle, failure):
        """The fewest parts found that still fail in the same way: first steps, then their talks, then commands."""
        end = time.monotonic() + SHRINK_S
        verifies = battle.is_verifying
        places = sorted({place[:1] for place in battle.done})
        for _ in range(3):
            # Mostly it is the last one alone.
            size = len(places) - 1
            while size >= 1 and time.monotonic() < end:
                start = 0
                while start < len(places) and time.monotonic() < end:
                    rest = places[:start] + places[start + size :]
                    found = self.fight(battle.number, rest, verifies=verifies) if rest else (battle, None)
                    if found[1] and kind(found[1]) == kind(failure):
                        places, (battle, failure) = rest, found
                    else:
                        start += size
                size = min(size, len(places)) // 2
            places = [inner for place in places for inner in parts(place, battle.done)]
        return places, battle, failure


def parts(place, done):
    """What a step or a talk was made of."""
    inner = {one[: len(place) + 1] for one in done if len(one) > len(place) and one[: len(place)] == place}
    return sorted(inner) or [place]


@pytest.mark.gate
@pytest.mark.measure
def test_battles(home):
    attack = Attack(home)
    if options.battle is not None:
        places = [tuple(map(int, place.split("."))) for place in options.only.split(",")] if options.only else None
        yield result(*attack.fight(options.battle, places))
        return
    end = time.monotonic() + options.seconds
    for number in itertools.count():
        battle, failure = attack.fight(number)
        places = None
        if failure:
            print(f"battle {number} has failed, and is made smaller: {failure}", flush=True)
            places, battle, failure = attack.shrink(battle, failure)
        yield result(battle, failure, places)
        if number + 1 >= options.rounds and time.monotonic() > end:
            return


def result(battle, failure, places=None):
    name = f"battle {battle.number}: {len(battle.done)} talks and commands, at most {battle.bytes_most >> 20} MiB"
    if battle.refusals is not None:
        name += f", {battle.refusals} refusals by full pools"
    if not failure:
        return name, None
    lines = [str(failure), " ".join(["node", *map(str, battle.options)]), *(line[:2000] for line in battle.log[-40:])]
    if not isinstance(failure, AssertionError):
        lines.insert(1, "in " + ", ".join(frame.name for frame in traceback.extract_tb(failure.__traceback__)))
    error = AssertionError("\n  ".join(lines))
    error.repeat_with = ["--battle", str(battle.number)]
    if places:
        error.repeat_with += ["--only", ",".join(".".join(map(str, place)) for place in places)]
    return name, error


option("--rounds", type=int, default=4, help="the number of battles")
option("--seconds", type=float, default=0, help="more battles follow until this time is over")
option("--seed", type=int, default=SEED)
option("--scarce", action="store_true")
option("--sanitize", action="store_true")
option("--battle", type=int)
option("--only")
