"""The Swift tests. Each is a subtest here, so that one run and one report have the tests of both languages."""

import os
import re
from pathlib import Path

import pytest

from harness import MEASURING, TOP
from plugins.reports import repeat_command, repeat_test
from plugins.suites import LEFT_OUT
from project import swift_bundle
from project.outputs import log_path, tail

#: Tests that wait block the threads of their process, so the longest targets get a process each.
LONG_TARGETS = [
    "RedisEndToEnd",
    "NodeEndToEnd",
    "HTTPEndToEnd",
    "LiveEndToEnd",
    "Keyspace",
    "Bench",
    "Engine",
    "Embedded",
]
GATE_FILTERS = {
    "others": rf"^(?!({'|'.join(LONG_TARGETS)})Tests\.)",
    **{f"{name}Tests": rf"^{name}Tests\." for name in LONG_TARGETS},
}
END_TO_END_TESTS = r"EndToEndTests\."
#: The end-to-end tests that hold for every version of HTTP.
API_TESTS = (
    "EndToEndTests.*(Table(Bulk|Condition|Listing|Name|Patch|ReadRule|Record|Refusal)|AccessMatrix|RouteAccess"
    "|RecordSight|Service|Tenant|Quota|LoginLife|AccountToken|Console|Compression)Tests"
)
#: Those that have a long form, which NEEDLETAIL_SOAK=1 runs.
LONG_TESTS = (
    "Many connections|Clients under pressure|Much at once|A table is a dictionary|Races for a key"
    "|Pipelines over shards|Accounts|AccountServiceTests|ModelTests|DumpTests|SavedInRedisTests"
    "|a read that finds no memory|an upload gets the memory|The service|JSONMergePatchTests"
)


def sources():
    return sorted(Path(TOP, "Tests").glob("*Tests/*.swift"))


@pytest.fixture
def run_swift(request, subtests, tmp_path):
    """Runs the Swift tests whose ids match a regular expression, with more variables in their environment."""
    build = request.config.getoption("swift_build") or ".build/release"

    def fail(text, test_filter, variables):
        __tracebackhide__ = True
        failure = pytest.fail.Exception(text, pytrace=False)
        flags = {".build/release": ["--release"], ".build/debug": []}.get(build)
        if flags is None:
            failure.repeat = repeat_test(request.node, f"--swift-filter={test_filter}")
        else:
            failure.repeat = repeat_command(["test", *flags, test_filter], variables)
        raise failure

    def report(result, variables):
        with subtests.test(result.name):
            if result.failure:
                fail(result.failure, result.filter, variables)
            if reason := result.skip_reason:
                pytest.skip(f"it {reason}" if reason.startswith("needs ") else LEFT_OUT + reason)

    def run(test_filter, **variables):
        log = None if request.config.option.capture == "no" else log_path(request.node)
        swift = swift_bundle.Run(
            os.path.join(TOP, build, "needletailPackageTests.xctest"),
            test_filter,
            options=["--no-parallel"] if MEASURING else [],
            variables=variables,
            log=log,
            folder=tmp_path,
        )
        results = []
        try:
            for result in swift:
                results.append(result)
                report(result, variables)
        finally:
            # After a crash or a timeout, one of these is the cause.
            for test_id in sorted(swift.unfinished):
                print(f"unfinished: {test_id}", *swift.node_logs(test_id), sep="\n")
        if not swift.tests and swift.status >= 0:
            fail(f"no Swift test matches {test_filter}\n{tail(log) if log else ''}", test_filter, variables)
        expected_status = 1 if any(result.failure for result in results) else 0
        if swift.status != expected_status or len(results) < len(swift.tests):
            ending = f"the Swift tests ended with {swift.status}, after {len(results)} of {len(swift.tests)}"
            fail(f"{ending}\n{tail(log) if log else ''}", test_filter, variables)

    return run


@pytest.mark.basic
@pytest.mark.early
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("targets", GATE_FILTERS)
def test_targets(run_swift, targets):
    run_swift(GATE_FILTERS[targets])


@pytest.mark.manual
def test_chosen(run_swift, pytestconfig):
    """`./dev test FILTER` and `./dev sanitize` call it."""
    run_swift(pytestconfig.getoption("swift_filter") or ".")


@pytest.mark.measure
def test_bounds(run_swift):
    """The tests with the trait `.measures` or `.alsoMeasures`. A test's id ends with its file and line."""
    filters = []
    for source in sources():
        for number, line in enumerate(source.read_text().splitlines(), 1):
            if "@Test" in line:
                test_line = number
            if re.search(r"\.(measures|alsoMeasures)([,)]|$)", line):
                filters.append(f"/{source.name}:{test_line}:")
    run_swift("|".join(filters))


@pytest.mark.soak
@pytest.mark.seeded
def test_random_input(run_swift):
    run_swift("|".join(source.name for source in sources() if re.search("testSeed|SeededRandom", source.read_text())))


@pytest.mark.soak
def test_long_forms(run_swift):
    run_swift(LONG_TESTS, NEEDLETAIL_SOAK="1")


@pytest.mark.soak
def test_over_tls(run_swift):
    run_swift(END_TO_END_TESTS, NEEDLETAIL_VIA="tls")


@pytest.mark.soak
def test_over_http2(run_swift):
    run_swift(API_TESTS, NEEDLETAIL_VIA="h2")
