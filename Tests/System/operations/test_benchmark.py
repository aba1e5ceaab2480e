"""needletail-bench judges a node rightly over a slow link, and says so when it is the limit itself.

The gate runs a small load, and checks only what also holds on a busy machine.
`./dev measure` runs the default load, checks each verdict, and prints the latencies.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen
from xml.etree import ElementTree

import pytest

from harness import MEASURING, SEED, slow_link
from harness.limits import limited
from harness.machine import need
from harness.members import Member, run
from harness.network import has_network
from harness.node import Node, Server, binary
from harness.ports import free_port

pytestmark = pytest.mark.usefixtures("network")

SECRET = "the-secret-of-the-benchmark"
BRIEF = ["--duration", "1s", "--warmup", "0", "--timeout", "60s", "--drain", "60s"]
FEW_SUBSCRIBERS = ["--subscribers", "20"]
#: The options of `measure`.
LOAD = [] if MEASURING else [*FEW_SUBSCRIBERS, *BRIEF]
#: A busy machine can add 50 ms of jitter, so the gate needs a larger fault.
EVENT_DELAY_MS = 50 if MEASURING else 500
#: How far the median of a healthy node may be from the round trip.
MEDIAN_ERROR_MS_MAX = 3 if MEASURING else 1000
OWN_LIMIT = "The load generator was the limit"
NO_VERDICT = "NO VERDICT: the load generator was the limit"


@dataclass
class Distance:
    round_trip_ms: int
    jitter: float

    @property
    def shortest_ms(self):
        return self.round_trip_ms * (1 - self.jitter)


NEAR = Distance(25, jitter=0)
FAR = Distance(150, jitter=0.1)


@pytest.fixture(params=[NEAR, FAR], ids=lambda distance: f"{distance.round_trip_ms}ms")
def distance(request):
    return request.param


@contextmanager
def started_node(home, launcher=()):
    with Node(binary(), home + "/data", launcher=launcher) as node:
        yield node.wait_ready()


def link_to(node, distance, *faults):
    arguments = [
        0,
        node.port,
        "--round-trip",
        distance.round_trip_ms,
        "--jitter",
        distance.jitter,
        "--seed",
        SEED,
        *faults,
    ]
    return Server([sys.executable, slow_link.__file__, *map(str, arguments)], node.directory + "-link.log")


@contextmanager
def quota(name, cores):
    """Yields a command that starts another within so many cores. It needs root."""
    with ExitStack() as stack:
        try:
            launcher, _ = stack.enter_context(limited(name, cores))
        except OSError as error:
            pytest.skip(f"it needs control groups: {error}")
        yield launcher


def bench(*arguments, launcher=()):
    variables = {"PATH": os.environ["PATH"], "NEEDLETAIL_BENCH_SECRET": SECRET}
    return subprocess.run(
        [*launcher, binary() + "-bench", *arguments],
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
    )


def url(server):
    return f"http://{server.host}:{server.port}"


class Result:
    """One run with --json. A failed check shows all of it."""

    def __init__(self, *arguments, launcher=()):
        ran = bench(*arguments, "--json", "--quiet", launcher=launcher)
        if not ran.stdout:
            raise AssertionError(f"it ended with {ran.returncode}, and without a result: {ran.stderr}")
        self.code = ran.returncode
        self.text = ran.stdout
        self.json = json.loads(ran.stdout)
        self.answer = self.json["answer"]
        self.lines = {line["target"]: line for line in self.json.get("lines", [])}
        if MEASURING:
            self.print_latencies()

    def print_latencies(self):
        print(f"  {self.answer}")
        for target in ("push", "get"):
            line = self.lines.get(target)
            if line and line["measured"] is not None:
                parts = [f"{name} {line[name]}" for name in ("measured", "network_ms", "server_ms", "detectable_ms")]
                print(f"  {target}: p50 {self.median_ms(target):.2f}", *parts, sep=", ")

    def median_ms(self, target):
        row = "by the kernel" if target == "push" else "latency"
        return self.lines[target]["latencies_ns"][row]["p50"] / 1e6

    def blames(self, text):
        return any(text in sentence for sentence in self.json["bottlenecks"])

    def expect(self, holds, what):
        if not holds:
            without_buckets = re.sub(r'"buckets":[][\d,]*', "", self.text)
            raise AssertionError(f"{what}; it ended with {self.code}:\n{without_buckets}")

    def expect_answer(self, code, beginning):
        self.expect(self.answer.startswith(beginning), f"the answer does not begin with {beginning!r}")
        self.expect(self.code == code, f"the exit code is not {code}")

    def expect_verdict(self, target, verdict):
        self.expect(self.lines[target]["verdict"] == verdict, f"the verdict for {target} is not {verdict}")

    def expect_bottleneck(self, text):
        self.expect(self.blames(text), f"no bottleneck has {text!r}")

    def expect_own_limit(self, text):
        self.expect_answer(0, OWN_LIMIT)
        self.expect_bottleneck(text)

    def expect_no_verdict(self, text):
        """On a busy machine, GET may fail beside it."""
        has_failure = not MEASURING and self.lines["get"]["verdict"] == "FAIL"
        self.expect_answer(1 if has_failure else 2, NO_VERDICT)
        self.expect_verdict("push", "NONE")
        self.expect_bottleneck(text)

    def expect_push_to_fail(self):
        """A busy machine may starve the generator, which then rightly gives no verdict."""
        if not MEASURING and self.blames("processor"):
            self.expect(self.lines["push"]["verdict"] in ("FAIL", "NONE"), "push passes")
            self.expect(self.code in (1, 2), "the exit code is not 1 or 2")
        else:
            self.expect_answer(1, "FAIL:")
            self.expect_verdict("push", "FAIL")


def measure(server, *more, launcher=()):
    return Result(url(server.wait_listening()), "--user", "me", *LOAD, *more, launcher=launcher)


# Verdicts over a network.


@pytest.mark.gate
@pytest.mark.measure
def test_a_healthy_node_passes(distance, home):
    with started_node(home) as node, link_to(node, distance) as link:
        result = measure(link)
    result.expect(not result.blames("--connections"), "requests waited for a connection")
    idle_ms = result.json["network"]["round_trip_ms"]
    for what, found_ms in [
        ("the idle round trip", idle_ms),
        ("push p50", result.median_ms("push")),
        ("GET p50", result.median_ms("get")),
    ]:
        result.expect(found_ms >= distance.shortest_ms - 1, f"{what} is shorter than the link allows")
        result.expect(
            abs(found_ms - distance.round_trip_ms) <= MEDIAN_ERROR_MS_MAX, f"{what} is far from the round trip"
        )
    for target in ("push", "get"):
        line = result.lines[target]
        result.expect(
            line["server_ms"] <= line["measured"] - distance.shortest_ms / 2,
            f"the server's part of {target} includes the network",
        )
    if MEASURING:
        result.expect_answer(0, "PASS:")
        names_its_resolution = "the smallest delay that this run could have detected is" in result.answer
        result.expect(
            names_its_resolution == (distance is FAR), "only jitter above a target limits what a run can detect"
        )


@pytest.mark.gate
@pytest.mark.measure
def test_a_server_that_delays_its_events_fails(distance, home):
    with started_node(home) as node, link_to(node, distance, "--delay-events", EVENT_DELAY_MS) as link:
        result = measure(link)
    result.expect_push_to_fail()
    result.expect(result.lines["push"]["server_ms"] >= EVENT_DELAY_MS / 2, "the delay is not the server's")
    if MEASURING:
        result.expect_verdict("get", "PASS")


@pytest.mark.gate
@pytest.mark.measure
def test_a_server_that_pauses_for_75_ms_in_every_100_fails(distance, home):
    with started_node(home) as node, link_to(node, distance, "--pause", node.process.pid) as link:
        result = measure(link)
    result.expect(result.lines["push"]["measured"] >= distance.shortest_ms + 60, "the pauses do not show")
    # On a busy machine, the jitter of the idle link can be as long as a pause. The result must then say so.
    is_undetectable = (result.lines["push"]["detectable_in_few_ms"] or 0) >= 30
    if MEASURING:
        result.expect_verdict("get", "FAIL")
    if MEASURING or not is_undetectable:
        result.expect_push_to_fail()


# The generator is the limit.


@pytest.mark.gate
@pytest.mark.measure
def test_with_one_connection_the_generator_gives_no_verdict(distance, home):
    # One connection carries at most 40 requests a second, so a backlog takes long to drain.
    short_drain = [] if MEASURING else ["--drain", "1s"]
    with started_node(home) as node, link_to(node, distance) as link:
        result = measure(link, "--connections", "1", *short_drain)
    result.expect_no_verdict("--connections")
    result.expect("--connections" in result.answer or result.blames("processor"), "the answer lacks the remedy")
    result.expect(result.json["holds"] is not True, "the promises hold without a verdict")


@pytest.mark.gate
def test_a_backlog_that_is_never_sent_blames_too_few_connections(home):
    """The warm-up alone needs the connection for 12 s. The run ends first, with a reply between two timers."""
    with started_node(home) as node, link_to(node, NEAR) as link:
        link.wait_listening()
        times = ["--warmup", "1s", "--duration", "500ms", "--drain", "530ms"]
        result = Result("get", url(link) + "/health", *times, "--rate", "500", "--connections", "1")
    result.expect_bottleneck("--connections")


def test_other_commands_blame_too_few_connections(home):
    with started_node(home) as node, link_to(node, FAR) as link:
        link.wait_listening()
        get = ["get", url(link) + "/health", *BRIEF]
        push = ["push", url(link), "--user", "me", *FEW_SUBSCRIBERS, *BRIEF]
        for arguments in ([*get, "--rate", "20"], [*push, "--rate", "20"], get):
            result = Result(*arguments, "--connections", "1")
            result.expect_own_limit("--connections")


def test_the_subscribers_of_a_run_leave_no_ports_in_use(home):
    """After three runs with 5,000 subscribers, each connect would search for a port, and delay the generator."""
    subscribers = 200
    with started_node(home) as node:
        result = Result("push", url(node), "--user", "me", "--subscribers", str(subscribers), *BRIEF)
        result.expect(result.json["metrics"]["subscribers_at_end"] == subscribers, "subscribers are missing")
        remote_addresses = [line.split()[2] for line in Path("/proc/net/tcp").read_text().splitlines()]
        # The few other connections, such as the writer's, end in the usual way.
        assert sum(address.endswith(f":{node.port:04X}") for address in remote_addresses) < subscribers / 2


@pytest.mark.gate
@pytest.mark.measure
def test_a_rate_gets_the_connections_that_it_needs(home):
    rate = 600
    with started_node(home) as node, link_to(node, FAR) as link:
        link.wait_listening()
        result = Result("get", url(link) + "/health", *BRIEF, "--rate", str(rate))
    result.expect(result.json["metrics"]["network.round_trip"] >= FAR.shortest_ms, "the round trip is too short")
    connections = int(re.search(r'"(\d+) connections"', result.text)[1])
    result.expect(connections > rate * FAR.round_trip_ms / 1000, "it has fewer connections than requests in flight")
    if MEASURING:
        result.expect(not result.json["bottlenecks"], "the generator was the limit")


@pytest.mark.gate
@pytest.mark.measure
@pytest.mark.root
def test_a_generator_without_processor_time_blames_itself(home):
    # The generator must never wait for the node, even on a busy machine. So the node has priority, and many requests are in flight.
    priority = ["nice", "-n", "-20"]
    # The run is long beside the quota's period of 100 ms.
    load = ["--connections", "300", "--duration", "3s"]
    with quota("generator", 0.02) as launcher, started_node(home, priority) as node:
        result = Result("get", url(node) + "/health", *BRIEF, *load, launcher=launcher)
        result.expect_own_limit("processor")
        result = measure(node, *FEW_SUBSCRIBERS, *load, "--rate", "5000", "--drain", "1s", launcher=launcher)
        result.expect_no_verdict("processor")


def limit_link(node, limits):
    try:
        run(f"{node.inside} tc qdisc add dev eth0 root tbf {limits}")
    except subprocess.CalledProcessError:
        pytest.skip("it needs tc, and the kernel's module sch_tbf")


@pytest.mark.gate
@pytest.mark.measure
def test_a_generator_behind_a_full_link_blames_the_link(home):
    need(has_network(), "network namespaces")
    with Member(1, [binary()], home, has_network=True) as node:
        node.start().wait_ready()
        get = ["get", url(node), "--user", "me", "--keys", "4", "--size", "50000", "--fill", *BRIEF, "--duration", "3s"]
        limit_link(node, "rate 8mbit burst 16kb latency 500ms")
        result = Result(*get, "--connections", "8")
        result.expect_own_limit("link")
        if MEASURING:
            result = Result(*get, "--size", "100", "--rate", "100")
            result.expect(not result.json["bottlenecks"], "a link with room counts as full")


@pytest.mark.measure
def test_a_link_on_which_the_metrics_take_seconds_is_still_blamed(home):
    need(has_network(), "network namespaces")
    with Member(2, [binary()], home, has_network=True) as node:
        node.start().wait_ready()
        limit_link(node, "rate 400kbit burst 8kb latency 800ms")
        result = Result(
            url(node), "--user", "me", *FEW_SUBSCRIBERS, "--duration", "2s", "--drain", "1s", "--timeout", "60s"
        )
    result.expect_verdict("get", "NONE")
    result.expect_bottleneck("link")


# The machine.


@pytest.mark.gate
@pytest.mark.measure
@pytest.mark.root
def test_a_node_in_a_tiny_quota_fails_and_the_quota_is_the_cause(home):
    # Without thousands of subscribers, it takes more writes to use up the quota.
    more_writes = [] if MEASURING else ["--rate", "2000"]
    with quota("node", 0.02) as launcher, started_node(home, launcher) as node:
        result = measure(node, *more_writes)
    delays = result.json["delays"]
    result.expect(delays["quota_cores"] == 0.02, "the quota is not 0.02")
    result.expect(delays["quota_pauses"] > 0, "the pauses are missing")
    result.expect_push_to_fail()
    result.expect("CPU quota" in (result.json["cause"] or ""), "the quota is not the cause")


# Comparisons and errors.


def read_chart(page):
    """The chart that the page offers for saving."""
    address = re.search(r'href="(data:[^"]+)"', page)[1]
    with urlopen(address) as file:
        return ElementTree.parse(file).getroot()


def test_three_results_give_one_table_and_one_chart(home):
    labels = {"a.json": ["--label", "Small <VPS> & Co"], "b.json": ["--label", "laptop"], "unlabelled.json": []}
    names = ["Small <VPS> & Co", "laptop", "unlabelled"]
    with started_node(home) as node:
        for file, label in labels.items():
            result = measure(node, "--duration", "200ms", *label)
            Path(home, file).write_text(result.text)
    files = [f"{home}/{file}" for file in labels]
    ran = bench("--compare", *files, "--html", home + "/page.html")
    assert (ran.returncode, ran.stderr) == (0, "")
    for pattern in [".*".join(names), r"^push p99(.*\d){3}", r"^GET p99(.*\d){3}"]:
        assert re.search(pattern, ran.stdout, re.M), f"no line matches {pattern}:\n{ran.stdout}"
    page = Path(home, "page.html").read_text()
    assert "<VPS>" not in page
    chart_text = "".join(read_chart(page).itertext())
    assert [name for name in names if name not in chart_text] == []


def test_a_mistake_gets_one_line_and_no_crash(home):
    nobody = f"127.0.0.1:{free_port()}"
    Path(home, "cut.json").write_text('{"tool":"needletail-bench","lines":[{')
    mistakes = [
        *([command, "http://" + nobody] for command in ("measure", "get", "put", "push", "busy", "hold", "drops")),
        ["resp", nobody],
        ["https://" + nobody],
        ["get", "http://"],
        ["get", "127.0.0.1:99999"],
        ["get", nobody, "--conections", "1"],
        ["get", nobody, "--connections", "0"],
        ["get", nobody, "--rate"],
        ["push", nobody, "--peer", "nobody"],
        ["--compare"],
        ["--compare", home + "/missing.json", home + "/missing.json"],
        ["--compare", home + "/cut.json", home + "/cut.json"],
    ]
    for arguments in mistakes:
        ran = bench(*arguments, "--quiet")
        if ran.returncode not in (1, 64) or ran.stdout or ran.stderr.count("\n") != 1:
            raise AssertionError(f"{arguments} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}")
