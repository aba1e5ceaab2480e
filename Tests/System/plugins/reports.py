"""A failure explains itself: pytest shows the step, and we add the servers' logs, the seed and a command that repeats it.

A run ends with one line for each failure, and then with "N passed, N failed, N skipped".
"""

import os
import re
import shlex
from collections import Counter

import pytest

from harness import SEED
from harness.node import launched

from .options import given_options
from .suites import LEFT_OUT, OTHER_SUITE, skip_reason, suites_of

#: The variables that choose what a test does.
VARIABLES = [f"NEEDLETAIL_{name}" for name in ("MEASURE", "SEED", "BINARY", "IO", "SOAK", "VIA")]
VARIABLES += ["ASAN_OPTIONS", "TSAN_OPTIONS"]
LOG_LINES = 15
#: Enough for the largest cluster.
LOGS_MAX = 8
#: What pytest reports for a test that has no failure of its own.
SUBTESTS_FAILED = re.compile(r"contains \d+ failed subtests?")


def repeat_command(arguments, variables=None):
    """A call of ./dev with this run's variables, for a shell in the project's root."""
    settings = {name: os.environ[name] for name in VARIABLES if os.environ.get(name)} | (variables or {})
    assignments = [f"{name}={shlex.quote(value)}" for name, value in settings.items()]
    return " ".join([*assignments, shlex.join(["./dev", *arguments])])


def repeat_test(item, *options):
    """The command that runs this test again, with those that it builds on."""
    choice = [item.nodeid]
    if item.get_closest_marker("in_order"):
        choice = [item.parent.nodeid, "-m", f"in_order and ({item.config.option.markexpr or suites_of(item)[0]})"]
    return repeat_command(["pytest", *choice, *given_options(item.config), *options])


def ends_of_logs():
    for server in list({server.log_path: server for server in launched}.values())[-LOGS_MAX:]:
        if lines := server.log().splitlines()[-LOG_LINES:]:
            yield f"the end of {server.log_path}", "\n".join(line[:600] for line in lines)


def reason_of(report):
    crash = getattr(report.longrepr, "reprcrash", None)
    text = crash.message if crash else str(report.longrepr)
    if report.when == "collect":
        text = text.strip().rpartition("\n")[2].removeprefix("E ")
    return text.strip().removeprefix("Failed: ").partition("\n")[0][:400]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item, call):
    """An error that knows a shorter way to repeat itself has that command as its attribute `repeat`."""
    report = yield
    if report.failed:
        report.repeat = getattr(call.excinfo and call.excinfo.value, "repeat", None) or repeat_test(item)
        report.sections.extend(ends_of_logs())
        report.sections.append((f"to repeat it, with seed {SEED}", report.repeat))
    return report


def pytest_configure(config):
    if not hasattr(config, "workerinput") and not config.option.collectonly and not config.option.help:
        config.pluginmanager.register(Summary(config))


class Summary:
    """A test with subtests counts once for each of them. A run is green only if each chosen test has ended."""

    def __init__(self, config):
        self.config = config
        self.counts = Counter()
        self.lines = []
        self.left_out_by_suite = Counter()
        self.tests_with_subtests = set()
        self.chosen_count = self.ended_count = 0
        self.has_run = False

    def pytest_collection_finish(self, session):
        self.chosen_count = len(session.items)

    def pytest_xdist_node_collection_finished(self, ids):
        self.chosen_count = len(ids)

    def pytest_collectreport(self, report):
        if not report.passed:
            self.count(report, test=report.nodeid, name=report.nodeid)

    def pytest_runtest_logreport(self, report):
        test = report.nodeid
        if isinstance(report, pytest.SubtestReport):
            self.tests_with_subtests.add(test)
            self.count(report, test=test, name=f"{test} ({report.context.msg})")
            return
        # This is xdist's report of a worker that has crashed. The name has the test's group at its end.
        if report.when == "???":
            test = re.sub(r"@(alone|\S+\.py\b.*)$", "", test)
        if report.when in ("teardown", "???"):
            self.ended_count += 1
        if self.is_counted(report):
            self.count(report, test=test, name=test)

    def is_counted(self, report):
        if report.when != "call":
            return not report.passed
        if report.nodeid in self.tests_with_subtests:
            return not report.passed and not SUBTESTS_FAILED.fullmatch(str(report.longrepr))
        return True

    def count(self, report, test, name):
        self.counts[report.outcome] += 1
        if report.failed:
            repeat = getattr(report, "repeat", repeat_command(["pytest", test]))
            self.lines += [f"FAILED {name}: {reason_of(report)}", f"repeat: {repeat}"]
            # The end of the run may be an hour away.
            self.config.get_terminal_writer().line(f"\nfailed: {name}: {reason_of(report)}")
        elif report.skipped:
            reason = skip_reason(report)
            if reason.startswith(OTHER_SUITE):
                self.left_out_by_suite[reason.removeprefix(OTHER_SUITE)] += 1
            elif not reason.startswith(LEFT_OUT):
                self.lines.append(f"skipped {name}: {reason}")

    def pytest_sessionfinish(self, session):
        self.has_run = True
        for suite, count in self.left_out_by_suite.items():
            self.lines.append(f"{count} of these tests run only with -m {suite}")
        if missing_count := self.chosen_count - self.ended_count:
            self.lines.append(f"FAILED the run itself: it ended early, and {missing_count} tests did not run")
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
        elif session.exitstatus and not self.counts["failed"]:
            self.lines.append(f"FAILED the run itself: {pytest.ExitCode(session.exitstatus).name}; see above")
        if session.exitstatus:
            self.counts["failed"] = max(1, self.counts["failed"])

    def pytest_unconfigure(self):
        if self.has_run:
            totals = ", ".join(f"{self.counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
            print(*self.lines, totals, sep="\n", flush=True)
