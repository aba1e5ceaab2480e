"""Gives our markers their meaning: which suite has a test, what it needs, and how long it may take."""

import glob
import os
import re
import shutil

import pytest

from harness import MEASURING

#: A limit only detects a hang, so it is far above what a test takes on a busy machine.
TIMEOUT_S_BY_SUITE = {"gate": 600, "all": 3600, "measure": 3600, "soak": 6 * 3600, "manual": 6 * 3600}
#: The reason of a skip begins with this if the machine lacks nothing. In CI, any other skip is a failure.
LEFT_OUT = "left out: "
OTHER_SUITE = LEFT_OUT + "choose it with -m "
#: During the run, it stands for the variable CI.
CI_VARIABLE = "NEEDLETAIL_CI"

#: For each row of tests with the marker `in_order`, the one that has failed.
first_failures = {}


def suites_of(item):
    return [suite for suite in TIMEOUT_S_BY_SUITE if item.get_closest_marker(suite)]


def function_of(item):
    return item.nodeid.partition("[")[0]


def parameter_of(item, fixture):
    """A word for the fixture's parameter. Equal words in a table of cases share the fixture, but not their index."""
    if not hasattr(item, "callspec") or fixture not in item.callspec.params:
        return ""
    value = item.callspec.params[fixture]
    return f"={value}" if isinstance(value, str) and re.fullmatch(r"[\w-]+", value) else item.callspec.indices[fixture]


def shared_fixtures(item):
    """The fixtures that this test shares with others of its file, with their parameters."""
    return sorted(
        f"{name}{parameter_of(item, name)}"
        for name, definitions in item._fixtureinfo.name2fixturedefs.items()
        # A private network costs so little that each worker can make its own.
        if definitions[-1].scope in ("module", "class") and name != "network"
    )


def row_of(item):
    """A name that is the same for all tests that must run in one process, one after the other."""
    if fixtures := shared_fixtures(item):
        return " ".join([item.parent.nodeid, *fixtures])
    return item.parent.nodeid if item.get_closest_marker("in_order") else item.nodeid


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """It runs before `-m` chooses among the tests."""
    for item in items:
        if not suites_of(item):
            item.add_marker("gate")
    gate_functions = {function_of(item) for item in items if item.get_closest_marker("gate")}
    # The name of a function means its forms in the gate, if it has any.
    named = set(config.args) - gate_functions
    for item in items:
        suites = suites_of(item)
        if config.option.timeout is None and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(max(TIMEOUT_S_BY_SUITE[suite] for suite in suites)))
        is_chosen = config.option.markexpr or item.nodeid in named or function_of(item) in named
        if "gate" not in suites and not is_chosen:
            item.add_marker(pytest.mark.skip(reason=OTHER_SUITE + suites[0]))


def missing_for(item):
    if item.get_closest_marker("root") and os.geteuid() != 0:
        yield "root"
    if suites_of(item) == ["measure"] and not MEASURING:
        yield "NEEDLETAIL_MEASURE=1 and a quiet machine"
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            if not (glob.glob(name) if name.startswith("/") else shutil.which(name)):
                yield name


def pytest_runtest_setup(item):
    if missing := list(missing_for(item)):
        pytest.skip(f"it needs {', '.join(missing)}")
    if item.get_closest_marker("in_order") and (failed := first_failures.get(row_of(item))):
        pytest.skip(f"{LEFT_OUT}it builds on {failed}, which has failed")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and item.get_closest_marker("in_order"):
        first_failures.setdefault(row_of(item), item.name)
    return refuse_skip_in_ci(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    """A whole file can skip itself."""
    return refuse_skip_in_ci((yield))


def skip_reason(report):
    if hasattr(report, "wasxfail"):
        return "it is expected to fail"
    return report.longrepr[2].removeprefix("Skipped: ")


def refuse_skip_in_ci(report):
    if report.skipped and os.environ.get(CI_VARIABLE) and not skip_reason(report).startswith(LEFT_OUT):
        report.longrepr = f"CI skips no test, but {skip_reason(report)}"
        report.outcome = "failed"
        vars(report).pop("wasxfail", None)
    return report


def pytest_configure(config):
    # With CI set, pytest prints a full diff of unequal values, which takes hours for some of ours.
    if os.environ.pop("CI", None):
        os.environ[CI_VARIABLE] = "1"
