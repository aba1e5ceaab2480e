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
from .suites import LEFT_OUT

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
        choice = [item.parent.nodeid, "-m", f"in_order and ({item.config.option.markexpr or 'gate'})"]
    return repeat_command(["pytest", *choice, *given_options(item.config), *options])


def ends_of_logs():
    for server in list({server.log_path: server for server in launched}.values())[-LOGS_MAX:]:
        if lines := server.log().splitlines()[-LOG_LINES:]:
            yield f"the end of {server.log_path}", "\n".join(line[:600] for line in lines)


def reason_of(report):
    crash = getattr(report.longrepr, "reprcrash", None)
    text = crash.message if crash else str(report.longrepr)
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
        config.pluginmanager.register(Summary())


class Summary:
    """A test with subtests counts once for each of them."""

    def __init__(self):
        self.counts = Counter()
        self.lines = []
        self.tests_with_subtests = set()
        self.exit_status = None

    def is_counted(self, report):
        if report.when != "call":
            return not report.passed
        if report.nodeid in self.tests_with_subtests:
            return not report.passed and not SUBTESTS_FAILED.fullmatch(str(report.longrepr))
        return True

    def pytest_runtest_logreport(self, report):
        # If a worker crashes, xdist adds the test's group to its name.
        test = name = re.sub(r"@(alone|\S+\.py\b.*)$", "", report.nodeid)
        if isinstance(report, pytest.SubtestReport):
            self.tests_with_subtests.add(name)
            name += f" ({report.context.msg})"
        elif not self.is_counted(report):
            return
        self.counts[report.outcome] += 1
        if report.failed:
            repeat = getattr(report, "repeat", repeat_command(["pytest", test]))
            self.lines += [f"FAILED {name}: {reason_of(report)}", f"repeat: {repeat}"]
        elif report.skipped and LEFT_OUT not in report.longrepr[2]:
            self.lines.append(f"skipped {name}: {report.longrepr[2].removeprefix('Skipped: ')}")

    def pytest_sessionfinish(self, exitstatus):
        self.exit_status = exitstatus

    def pytest_unconfigure(self):
        if self.exit_status is None:
            return
        if self.exit_status != pytest.ExitCode.OK and not self.counts["failed"]:
            self.counts["failed"] = 1
            self.lines.append(f"FAILED the run itself: {pytest.ExitCode(self.exit_status).name}; see above")
        totals = ", ".join(f"{self.counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
        print(*self.lines, totals, sep="\n")
