"""What ./dev does and says while it builds."""

import subprocess
from pathlib import Path

import pytest

from harness import TOP

pytestmark = pytest.mark.basic


def dev(script, folder):
    """Runs a script with the functions of ./dev in an empty folder. Returns its exit code and its lines."""
    done = subprocess.run(
        ["bash", "-c", f'. ./dev; cd "$0"; {script}', folder],
        cwd=TOP,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return done.returncode, done.stdout.splitlines()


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


def test_a_build_replaces_what_another_has_left_as_the_release(home):
    for old in "mkdir -p .build/release", "mkdir .build/other; ln -sfn other .build/release":
        assert build(home, old + "; echo old >.build/release/needletail")[0] == 0
        assert Path(home, ".build/release/needletail").read_text() == "new\n"
    assert Path(home, ".build/other/needletail").read_text() == "old\n"


def test_a_first_build_begins_with_the_modules_that_node_waits_for(home):
    assert build(home, "") == (0, ["compiling below-Node", "compiling needletail needletail-cli"])


def test_a_target_that_does_not_build_fails_the_build(home):
    assert build(home, "swift_build() { echo error; return 1; }") == (1, ["error"])


def test_a_lack_of_memory_is_said_before_the_build_begins(home):
    assert "needs 999999999 MiB of memory" in build(home, "build_memory_mib=999999999")[1][0]


def test_a_long_build_shows_the_elapsed_time(home):
    endless = "sleep() { :; }; swift_build() { until grep -q building said; do :; done; }"
    dev(endless + "; mkdir .build; build needletail 2>said", home)
    assert "dev: still building after 0:" in Path(home, "said").read_text()
