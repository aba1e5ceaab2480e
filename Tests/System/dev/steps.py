#!/usr/bin/env python3
"""Green means tested: how ./dev counts steps that fail, die or cannot run, and what it says while it builds."""
import os
import subprocess
import sys
from functools import partial

sys.path[0] += "/.."
from harness import TOP
from harness.run import case, main, same

LACKING = 'echo "skipped browsers: needs Chromium"; echo "2 passed, 0 failed"'


def check(script, ci, counts):
    """Runs the script as a step beside one that passes."""
    said = subprocess.run(["bash", "-c", '. ./dev; beside good true; step other bash -c "$0"; summary', script], cwd=TOP,
                          env={**os.environ, "CI": ci}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    same(said.splitlines()[-1], "%d passed, %d failed, %d skipped" % counts)


for name, *row in [
    ("a step that fails is counted", "exit 1", "", (1, 1, 0)),
    ("thousands of failures are not green", 'seq -f "FAIL test %0100g" 5000; echo "0 passed, 5000 failed"; exit 1', "", (1, 5000, 0)),
    ("a step that is killed has failed", "kill -9 $PPID", "", (1, 1, 0)),
    ("a step that counts no failure but exits with 1 has failed", 'echo "2 passed, 0 failed"; exit 1', "", (3, 1, 0)),
    ("a part that cannot run is skipped", LACKING, "", (3, 0, 1)),
    ("a part that cannot run fails in CI", LACKING, "1", (3, 1, 0)),
]:
    case(partial(check, *row), name=name)


def build(folder, prelude):
    """Builds with a stand-in for SwiftPM. Returns the exit code and what ./dev said."""
    script = f"""
        . ./dev; cd "$0"; {prelude}
        swift_build() {{
            echo "compiling $7" >&2; command sleep ${{slow:-0.2}}
            [ "$7" != "${{broken:-}}" ] && mkdir -p "$4/release" && touch "$4/release/$7"
        }}
        build needletail needletail-cli"""
    done = subprocess.run(["bash", "-c", script, folder], cwd=TOP, stderr=subprocess.PIPE, text=True)
    return done.returncode, done.stderr.splitlines()


@case
def a_build_leaves_all_its_products_in_one_folder(folder):
    same(build(folder, "build_memory_mib=1"), (0, ["compiling needletail"]))
    same(sorted(os.listdir(folder + "/.build/release")), ["needletail", "needletail-cli"])


@case
def a_tool_that_does_not_build_fails_the_build_and_says_why(folder):
    same(build(folder, "build_memory_mib=1 broken=needletail-cli"), (1, ["compiling needletail", "compiling needletail-cli"]))


@case
def a_lack_of_memory_is_said_before_the_build_begins(folder):
    assert "needs 999999999 MiB of memory" in build(folder, "build_memory_mib=999999999")[1][0]


@case
def a_long_build_shows_the_elapsed_time(folder):
    assert build(folder, "slow=2; sleep() { :; }")[1][-1].startswith("dev: still building after 0:")


main()
