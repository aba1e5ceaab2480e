"""What ./dev does and says while it builds."""

import os
import pty
import re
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


def test_a_first_build_begins_with_the_modules_that_the_runtime_waits_for(home):
    assert build(home, "") == (0, ["compiling below-runtime", "compiling needletail needletail-cli"])


def test_a_target_that_does_not_build_fails_the_build(home):
    assert build(home, "swift_build() { echo error; return 1; }") == (1, ["error"])


def test_a_lack_of_memory_is_said_before_the_build_begins(home):
    assert "needs 999999999 MiB of memory" in build(home, "build_memory_mib=999999999")[1][0]


def test_a_long_build_shows_the_elapsed_time_in_a_log(home):
    endless = "export BUILD_PROGRESS_PERIOD_S=1; swift_build() { until grep -q building said; do sleep 0.1; done; }"
    dev(endless + "; mkdir .build; build needletail 2>said", home)
    assert "dev: building for 0:" in Path(home, "said").read_text()


def test_a_terminal_shows_the_progress_in_one_line_and_keeps_errors(home):
    screen, terminal = pty.openpty()
    command = [f"{TOP}/.ci/build-progress", home, "needletail"]
    shown = ""

    def wait_for(pattern):
        nonlocal shown
        while not re.search(pattern, shown):
            shown += os.read(screen, 4096).decode()

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=terminal, text=True, bufsize=1) as progress:
        os.close(terminal)
        wait_for(r"dev: building for 0:\d\d, 0 % done")
        for module in "Wire", "Keyspace", "Storage":
            objects = Path(home, f"x86_64-unknown-linux-gnu/release/{module}.build")
            objects.mkdir(parents=True)
            (objects / "file.o").touch()
        progress.stdin.write("[3/9] Compiling Wire\nerror: a mistake\n")
        wait_for(r"[1-9]\d % done, (about \d+ min|less than a minute) left")
        wait_for("error: a mistake\r\n")
    os.close(screen)
    assert "Compiling" not in shown
    assert shown.count("\n") == 1
