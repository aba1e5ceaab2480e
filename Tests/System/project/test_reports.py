"""Green means tested: how a run counts and explains tests that fail, hang, die or cannot run. Each test plants one."""

import json
import os
import re
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness import TOP

pytestmark = pytest.mark.basic

LACKING = 'echo "skipped browsers: needs Chromium"; echo "2 passed, 0 failed"'
SWIFT_ID = "SaveTests.Saves/`a key stays`()/SaveTests.swift:12:6"


@dataclass
class Outcome:
    status: int
    output: str

    def last_lines(self, count):
        return self.output.splitlines()[-count:]

    def has_counts(self, passed, failed, skipped):
        is_green = self.status == 0
        return self.last_lines(1) == [f"{passed} passed, {failed} failed, {skipped} skipped"] and is_green == (
            not failed
        )


@pytest.fixture
def run_pytest(tmp_path):
    """Runs pytest with our settings and fixtures, in an empty folder."""

    def run(*arguments, **variables):
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name == "NEEDLETAIL_BINARY" or not name.startswith(("NEEDLETAIL_", "PYTEST_"))
        }
        settings = ["-c", f"{TOP}/pyproject.toml", f"--basetemp={tmp_path}/temp", "-o", f"cache_dir={tmp_path}/cache"]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *settings, *arguments],
            cwd=tmp_path,
            env={**inherited, **variables},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return Outcome(done.returncode, done.stdout)

    return run


@pytest.fixture
def plant(tmp_path, run_pytest):
    """Runs these tests before one that passes."""

    def run(source, *arguments, **variables):
        source = f"import contextlib, os, pytest, signal, threading, time\n{textwrap.dedent(source)}\ndef test_good(): pass\n"
        (tmp_path / "test_planted.py").write_text(source)
        fixtures = ["-p", "conftest", "-p", "project.conftest"]
        return run_pytest(*fixtures, "--rootdir=.", "test_planted.py", *arguments, **variables)

    return run


def test_a_red_run_goes_on_and_ends_with_each_failure_and_its_command(plant):
    outcome = plant(
        """
        def test_first(): assert 1 + 1 == 3
        def test_second(): raise OSError("no file")
        """,
        "--rounds=2",
        NEEDLETAIL_SEED="7",
    )
    assert outcome.has_counts(passed=1, failed=2, skipped=0)
    assert outcome.last_lines(5)[:4] == [
        "FAILED test_planted.py::test_first: assert (1 + 1) == 3",
        "repeat: NEEDLETAIL_SEED=7 ./dev pytest test_planted.py::test_first --rounds=2",
        "FAILED test_planted.py::test_second: OSError: no file",
        "repeat: NEEDLETAIL_SEED=7 ./dev pytest test_planted.py::test_second --rounds=2",
    ]


def test_a_hang_fails_and_shows_its_step_the_seed_and_the_nodes_log(plant):
    outcome = plant("""
        @pytest.mark.timeout(2, func_only=True)
        def test_hang(node):
            time.sleep(1000)
        """)
    assert outcome.has_counts(passed=1, failed=1, skipped=0)
    for part in "Timeout", "time.sleep(1000)", "with seed 1", " info listening ":
        assert part in outcome.output


def test_the_timeout_holds_after_a_failed_subtest(plant):
    outcome = plant("""
        @pytest.mark.timeout(timeout=2)
        def test_hang(subtests):
            with subtests.test("first"):
                pytest.fail("no", pytrace=False)
            time.sleep(1000)
        """)
    assert outcome.status == 1
    assert "Timeout" in outcome.last_lines(3)[0]


def test_a_test_that_goes_wrong_in_silence_has_failed(plant):
    outcome = plant("""
        @pytest.mark.timeout(2, func_only=True)
        def test_that_swallows_its_timeout():
            with contextlib.suppress(BaseException):
                time.sleep(1000)

        def test_with_a_failed_thread():
            thread = threading.Thread(target=lambda: 1 / 0)
            thread.start()
            thread.join()

        def test_that_returns_its_verdict():
            return False

        def test_with_a_crashed_node(node):
            node.process.send_signal(signal.SIGABRT)
            node.process.wait()
        """)
    assert outcome.status == 1
    assert outcome.output.count("\nFAILED test_planted.py::") == 4


def test_a_test_that_ends_its_worker_has_failed_and_the_rest_is_named(plant):
    outcome = plant("@pytest.mark.early\ndef test_crash(): os._exit(0)", "-n1")
    assert outcome.has_counts(passed=0, failed=1, skipped=0)
    assert outcome.last_lines(3)[:2] == [
        "repeat: ./dev pytest test_planted.py::test_crash",
        "FAILED the run itself: it ended early, and 1 tests did not run",
    ]


def test_a_file_that_skips_itself_fails_in_ci(plant):
    outcome = plant('pytest.importorskip("no_such_module")', "-n1", CI="1")
    assert outcome.has_counts(passed=0, failed=1, skipped=0)
    assert "FAILED test_planted.py: CI skips no test, but could not import" in outcome.output


def test_an_expected_failure_fails_in_ci(plant):
    outcome = plant("@pytest.mark.xfail\ndef test_it(): assert False", CI="1")
    assert outcome.has_counts(passed=1, failed=1, skipped=0)


def test_pytest_finds_each_file_with_tests():
    files = Path(TOP, "Tests/System").rglob("*.py")
    with_tests = [file for file in files if re.search(r"^ *(async )?def test_\w+\((?!self\))", file.read_text(), re.M)]
    assert [file for file in with_tests if not file.name.startswith("test_")] == []


@pytest.mark.parametrize(
    ("source", "arguments"),
    [pytest.param("import no_such_module", [], id="import"), pytest.param("", ["-k", "nothing"], id="no-match")],
)
def test_a_run_without_tests_has_failed(plant, source, arguments):
    assert plant(source, *arguments).has_counts(passed=0, failed=1, skipped=0)


def test_each_of_many_subtests_counts_once(plant):
    outcome = plant("""
        def test_many(subtests):
            for number in range(257):
                with subtests.test(str(number)):
                    if number:
                        pytest.fail("no", pytrace=False)
        """)
    assert outcome.has_counts(passed=2, failed=256, skipped=0)


def test_a_missing_program_is_a_skip_and_in_ci_a_failure(plant):
    source = """
        @pytest.mark.needs("no-such-program")
        def test_it(): pass
        """
    assert plant(source).has_counts(passed=1, failed=0, skipped=1)
    outcome = plant(source, "-n1", CI="1")
    assert outcome.has_counts(passed=1, failed=1, skipped=0)
    assert "CI skips no test, but it needs no-such-program" in outcome.output


def test_a_test_is_in_the_gate_unless_it_names_another_suite(plant):
    source = """
        @pytest.mark.soak
        def test_long(): assert False
        """
    assert plant(source, "-m", "gate").has_counts(passed=1, failed=0, skipped=0)
    assert plant(source).last_lines(2) == ["1 of these tests run only with -m soak", "1 passed, 0 failed, 1 skipped"]
    assert plant(source, "-m", "soak").has_counts(passed=0, failed=1, skipped=0)


def test_a_row_stops_at_its_first_failure_and_is_repeated_whole(plant):
    outcome = plant("""
        @pytest.mark.in_order
        @pytest.mark.parametrize("number", range(3))
        def test_row(number): assert number != 1
        """)
    assert outcome.has_counts(passed=2, failed=1, skipped=1)
    assert outcome.last_lines(2)[0] == "repeat: ./dev pytest test_planted.py -m 'in_order and (gate)'"


@pytest.mark.parametrize(
    ("script", "ci", "failed", "skipped"),
    [
        pytest.param("exit 1", "", 1, 0, id="fails"),
        pytest.param("kill -9 $$", "", 1, 0, id="is-killed"),
        pytest.param('echo "2 passed, 0 failed"; exit 1', "", 1, 0, id="counts-no-failure-but-fails"),
        pytest.param('echo "0 passed, 256 failed"', "", 1, 0, id="counts-failures-but-succeeds"),
        pytest.param(LACKING, "", 0, 1, id="skips-a-part"),
        pytest.param(LACKING, "1", 1, 0, id="skips-a-part-in-ci"),
    ],
)
def test_a_program_is_counted(plant, tmp_path, script, ci, failed, skipped):
    (tmp_path / "script").write_text(script)
    source = f"def test_script(run_program): run_program('bash {tmp_path}/script')"
    assert plant(source, CI=ci).has_counts(passed=1, failed=failed, skipped=skipped)


@pytest.fixture
def plant_swift(tmp_path, run_pytest):
    """Runs a stand-in for the Swift tests. Its one test uses a node and has these events, and then it ends."""

    def run(*events, status=1):
        location = {"fileID": "SaveTests/SaveTests.swift", "line": 12}
        test = {"kind": "function", "id": SWIFT_ID, "name": "a key stays", "sourceLocation": location}
        common = {"testID": SWIFT_ID, "instant": {"absolute": 2}}
        records = [{"kind": "test", "payload": test}]
        records += [{"kind": "event", "payload": common | event} for event in events]
        (tmp_path / "events").write_text("".join(json.dumps(record) + "\n" for record in records))
        use = {"test": SWIFT_ID, "log": "node.log", "node": "--shards 2", "at_s": 1}
        bundle = tmp_path / "needletailPackageTests.xctest"
        bundle.write_text(f"""#!/bin/sh
            echo '{json.dumps(use)}' >"$NEEDLETAIL_TEST_LOGS/index.jsonl"
            echo "the node's last line" >"$NEEDLETAIL_TEST_LOGS/node.log"
            cat {tmp_path}/events >"$6"
            exit {status}""")
        bundle.chmod(0o755)
        chosen = f"{TOP}/Tests/System/project/test_swift.py::test_chosen"
        return run_pytest(chosen, "-s", "-m", "manual", f"--swift-build={tmp_path}", "--swift-filter=SaveTests")

    return run


def test_a_swift_test_that_fails_shows_its_nodes_log_and_gets_a_command_of_its_own(plant_swift):
    issue = {"kind": "issueRecorded", "issue": {"isKnown": False}, "messages": [{"text": "the key is gone"}]}
    outcome = plant_swift({"kind": "testStarted"}, issue, {"kind": "testEnded"})
    assert outcome.has_counts(passed=0, failed=1, skipped=0)
    failure, repeat, _ = outcome.last_lines(3)
    assert failure.endswith("(a key stays): the key is gone")
    assert repeat.endswith(" --swift-filter=SaveTests.swift:12:")
    assert "the node's last line" in outcome.output


def test_swift_tests_that_crash_have_failed(plant_swift):
    outcome = plant_swift({"kind": "testStarted"})
    assert outcome.has_counts(passed=0, failed=1, skipped=0)
    assert outcome.last_lines(2)[0].endswith(" --swift-filter=SaveTests")
    assert f"unfinished: {SWIFT_ID}" in outcome.output
    assert "the node's last line" in outcome.output


def test_swift_tests_that_end_before_a_test_has_run_have_failed(plant_swift):
    outcome = plant_swift(status=0)
    assert outcome.has_counts(passed=0, failed=1, skipped=0)
    assert "the Swift tests ended with 0, after 0 of 1" in outcome.output
