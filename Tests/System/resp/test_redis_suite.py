"""Redis' own tests against a node.

    ./dev pytest Tests/System/resp/test_redis_suite.py -m manual --sources=DIR [-k unit/sort]

DIR has Redis' source text, of which `tests` is used: it is fetched for the run and never part of this repository.
Each unit gets a fresh server. `--with=redis-server` tests that server in place of a node, and so says how many tests
pass there. Units about what an outside server can't show are skipped by the suite itself.

--keep=DIR writes each unit's output there; a unit whose output is there already is not run again. --beside=DIR
takes such a directory of a run with redis-server: only tests that passed there count, and each of them that does not
pass here is named, also if its unit ended before it. A `?` marks those that docs/reference/differences-from-redis.md
does not name.

OBJECT ENCODING answers as in Redis 7.0, so the suites of later versions run with their option --ignore-encoding.
"""

import collections
import glob
import html
import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress

import pytest

from harness import TOP
from harness.machine import need
from harness.node import Node, RedisServer, binary
from harness.ports import free_port
from plugins.suites import LEFT_OUT

pytestmark = [pytest.mark.manual, pytest.mark.needs("tclsh")]

UNIT_S_MAX = 600
# A test that waits for what never comes ends its unit after this time.
SILENCE_S_MAX = 90
# These fail on a node, and leave a MULTI, a pause or a limit behind, so that later tests fail too. They are not run there;
# with --beside they count as failed.
DERAILING = [
    "Consistent eval error reporting",
    "exec with read commands and stale replica state change",
    "MULTI with SHUTDOWN",
    "Test both active and passive expires are skipped during client pause",
    "/^SWAPDB",
    "/ and script timeout$",
    "Verify Lua performs GC correctly after script loading",
    "Blocking XREADGROUP for stream key that has clients blocked on list",
    # It hangs if the second of two clients is faster than the first.
    "BRPOPLPUSH with multiple blocked clients",
    # These wait for a notification that a node does not send, or leave one unread.
    "/^Tracking gets notification on",
    "Clients can enable the BCAST mode with prefixes",
    "Adding prefixes to BCAST mode works",
    "/^Tracking only occurs for scripts",
    "/^Tracking invalidation message (of eviction|is not interleaved with multiple)",
    "/^Server is able to evacuate",
    "Regression test for #11715",
]
# A unit ends where it fails to set a parameter that a node takes only at its start.
OPTIONS = {"unit/type/stream-cgroups": ["--fsync", "always"]}
DIFFERENCES = os.path.join(TOP, "docs/reference/differences-from-redis.md")


def start(binary, folder, unit):
    """The server, and its port for Redis' protocol."""
    if os.path.basename(binary) == "redis-server":
        server = RedisServer(folder, "--enable-debug-command", "yes", binary=binary)
        return server.wait_ready(), server.port
    # Inline commands are read on a listener of RESP's own; some tests send long values.
    port = free_port()
    return Node(
        binary,
        folder + "/data",
        "--resp",
        f"127.0.0.1:{port}",
        "--max-value",
        "48MiB",
        *OPTIONS.get(unit, []),
        port=free_port(),
    ).wait_ready(), port


def run_suite(unit, tests, binary, port):
    skipped = [] if os.path.basename(binary) == "redis-server" else DERAILING
    suite = subprocess.Popen(
        [
            "tclsh",
            "tests/test_helper.tcl",
            "--host",
            "127.0.0.1",
            "--port",
            str(port),
            "--single",
            unit,
            "--durable",
            "--timeout",
            str(SILENCE_S_MAX),
            "--baseport",
            str(11000 + port % 9000),
            *([] if listed_units(tests) else ["--ignore-encoding"]),
            *(argument for name in skipped for argument in ("--skiptest", name)),
        ],
        cwd=tests,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        text = suite.communicate(timeout=UNIT_S_MAX)[0]
    except subprocess.TimeoutExpired:
        os.killpg(suite.pid, signal.SIGKILL)
        text = suite.communicate()[0]
    finally:
        if suite.poll() is None:
            os.killpg(suite.pid, signal.SIGKILL)
            suite.wait()
    return re.sub(r"\x1b\[[0-9;]*m", "", text.decode("utf8", "replace"))


def run(unit, tests, binary, home):
    server, port = start(binary, home, unit)
    with server:
        return run_suite(unit, tests, binary, port)


def passed_in(text):
    return collections.Counter(re.findall(r"^\[ok\]: (.*) \(\d+ ms\)$", text, re.M))


def kept(directory, unit):
    return os.path.join(directory, unit.replace("/", "-") + ".txt")


def listed_units(tests):
    """Redis 7.0 lists its units; later versions take all files."""
    listed = re.search(r"set ::all_tests \{(.*?)\}", open(tests + "/tests/test_helper.tcl").read(), re.S)
    return listed and listed.group(1).split()


def units_of(tests):
    if listed := listed_units(tests):
        return listed
    return [
        path[: -len(".tcl")]
        for folder in ("unit", "unit/type", "integration")
        for path in sorted(glob.glob(folder + "/*.tcl", root_dir=tests + "/tests"))
    ]


def output_of(unit, tests, binary, home, directory):
    if not directory:
        return run(unit, tests, binary, home)
    if not os.path.exists(kept(directory, unit)):
        text = run(unit, tests, binary, home)
        os.makedirs(directory, exist_ok=True)
        with open(kept(directory, unit), "w") as file:
            file.write(text)
    return open(kept(directory, unit)).read()


def sources_of(config):
    """None if --sources does not name Redis' sources."""
    folder = config.getoption("sources")
    return os.path.realpath(folder) if folder and os.path.exists(folder + "/tests/test_helper.tcl") else None


def pytest_generate_tests(metafunc):
    sources = sources_of(metafunc.config)
    metafunc.parametrize("unit", units_of(sources) if sources else ["no-sources"])


@pytest.fixture
def sources(pytestconfig):
    need(pytestconfig.getoption("sources"), "--sources with a checkout of Redis")
    folder = sources_of(pytestconfig)
    assert folder, "--sources names a folder without tests/test_helper.tcl"
    # Tests of the command line look for the programs in `src`.
    os.makedirs(folder + "/src", exist_ok=True)
    for tool in "redis-cli", "redis-benchmark":
        if shutil.which(tool):
            with suppress(FileExistsError):
                os.symlink(shutil.which(tool), f"{folder}/src/{tool}")
    return folder


def test_a_unit_of_redis_tests_passes(unit, sources, home, pytestconfig, subtests):
    other_server, keep, beside = map(pytestconfig.getoption, ["with", "keep", "beside"])
    theirs = passed_in(open(kept(beside, unit)).read()) if beside else None
    if beside and not theirs:
        pytest.skip(f"{LEFT_OUT}none of its tests passes on redis-server")
    server = shutil.which(other_server) if other_server else binary()
    assert server, f"{other_server} is not there"
    text, explained = output_of(unit, sources, server, home, keep), html.unescape(open(DIFFERENCES).read())
    ours = passed_in(text)
    for name in (ours & theirs if theirs else ours).elements():
        with subtests.test(name):
            pass
    for name in (theirs - ours).elements() if theirs else re.findall(r"^\[err\]: (.*)$", text, re.M):
        is_explained = name in explained or f"`{unit}`" in explained
        with subtests.test(name if is_explained else f"? {name}"):
            pytest.fail("it does not pass", pytrace=False)
