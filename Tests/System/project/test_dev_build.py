"""Green means tested: how ./dev counts and explains steps that fail, die or cannot run, and what it says while it builds."""

import os
import subprocess
from functools import partial
from pathlib import Path

from harness import TOP

LACKING = 'echo "skipped browsers: needs Chromium"; echo "2 passed, 0 failed"'


def dev(script, folder, *words, **variables):
    """Runs a script with the functions of ./dev in an empty folder. Returns its exit code and its lines."""
    others = {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith("NEEDLETAIL_")}
    done = subprocess.run(
        ["bash", "-c", f'. ./dev; cd "$0"; {script}', folder, *words],
        cwd=TOP,
        env={**others, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return done.returncode, done.stdout.splitlines()


def check(script, ci, counts, folder):
    """Runs the script as a step beside one that passes."""
    _, lines = dev('beside good true; step other bash -c "$1"; summary', folder, script, CI=ci)
    assert lines[-1] == "%d passed, %d failed, %d skipped" % counts


for name, *row in [
    ("a step that fails is counted", "exit 1", "", (1, 1, 0)),
    (
        "thousands of failures are not green",
        'seq -f "FAIL test %0100g" 5000; echo "0 passed, 5000 failed"; exit 1',
        "",
        (1, 5000, 0),
    ),
    ("a step that is killed has failed", "kill -9 $PPID", "", (1, 1, 0)),
    ("a step that counts no failure but exits with 1 has failed", 'echo "2 passed, 0 failed"; exit 1', "", (3, 1, 0)),
    ("a part that cannot run is skipped", LACKING, "", (3, 0, 1)),
    ("a part that cannot run fails in CI", LACKING, "1", (3, 1, 0)),
]:
    case(partial(check, *row), name=name)


def test_a_red_run_goes_on_and_ends_with_each_failure_and_its_command(folder):
    own = 'echo "FAILED a case"; echo "its reason"; echo "repeat: program case"; exit 1'
    code, lines = dev(
        'step First bash -c "$1"; step good echo fine; step "the last" ls "no file"; summary', folder, own
    )
    assert code == 1
    assert lines[-7:-4] == [
        "== failed: First; its output is in .build/logs/first.log",
        "FAILED a case: its reason",
        "repeat: program case",
    ]
    assert lines[-2:] == ["repeat: ls no\\ file", "1 passed, 2 failed, 0 skipped"]
    assert Path(folder, ".build/logs/good.log").read_text() == "fine\n"


def run_swift_tests(folder, output):
    bundle = Path(folder, ".build/release/needletailPackageTests.xctest")
    bundle.parent.mkdir(parents=True)
    bundle.write_text(f"#!/bin/sh\ncat <<'END'\n{output}\nEND\nexit 1\n")
    bundle.chmod(0o755)
    return dev("tests SaveTests", folder, NEEDLETAIL_SEED="7")[1]


def test_a_swift_test_that_fails_gets_a_command_of_its_own(folder):
    lines = run_swift_tests(
        folder,
        """✘ Test "a user's key (old) stays" with 2 test cases failed after 0.1 seconds with 1 issue.
✘ Test run with 3 tests in 1 suite failed after 0.2 seconds with 1 issue.""",
    )
    assert lines[-2:] == [
        "repeat: NEEDLETAIL_SEED=7 ./dev test --release 'a user.s key .old. stays'",
        "2 passed, 1 failed, 0 skipped",
    ]


def test_swift_tests_that_crash_have_failed(folder):
    lines = run_swift_tests(folder, "Fatal error: Index out of range")
    assert lines[-2:] == ["repeat: NEEDLETAIL_SEED=7 ./dev test --release 'SaveTests'", "0 passed, 1 failed, 0 skipped"]


def build(folder, prelude):
    """Builds with a stand-in for SwiftPM."""
    return dev(
        """
        swift_build() {
            echo "compiling $NEEDLETAIL_TARGETS" >&2
            mkdir -p "$4/release" && echo new >"$4/release/needletail"
        }
        build_memory_mib=1
        """
        + prelude
        + """
        build needletail needletail-cli""",
        folder,
    )


def test_a_build_replaces_what_another_has_left_as_the_release(folder):
    for old in "mkdir -p .build/release", "mkdir .build/other; ln -sfn other .build/release":
        assert build(folder, old + "; echo old >.build/release/needletail")[0] == 0
        assert Path(folder, ".build/release/needletail").read_text() == "new\n"
    assert Path(folder, ".build/other/needletail").read_text() == "old\n"


def test_a_first_build_begins_with_the_modules_that_node_waits_for(folder):
    assert build(folder, "") == (0, ["compiling below-Node", "compiling needletail needletail-cli"])


def test_a_target_that_does_not_build_fails_the_build(folder):
    assert build(folder, "swift_build() { echo error; return 1; }") == (1, ["error"])


def test_a_lack_of_memory_is_said_before_the_build_begins(folder):
    assert "needs 999999999 MiB of memory" in build(folder, "build_memory_mib=999999999")[1][0]


def test_a_long_build_shows_the_elapsed_time(folder):
    endless = "sleep() { :; }; swift_build() { until grep -q building said; do :; done; }"
    dev(endless + "; mkdir .build; build needletail 2>said", folder)
    assert "dev: still building after 0:" in Path(folder, "said").read_text()
