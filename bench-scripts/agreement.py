#!/usr/bin/env python3
"""Checks that needletail-bench agrees with wrk and k6 on a GET's p50 and p99, against a server with a known delay.

    bench-scripts/agreement.py                     wrk, and k6 if it is in PATH; ten seconds for each program
    bench-scripts/agreement.py --seconds 2 wrk

Each program keeps 16 connections busy, with one request in flight on each. BENCH names another generator than the release
build. Exits with 3 if our p50 or p99 differs by more than a fifth from another program's, or from the known delay.
"""

import argparse
import itertools
import json
import os
import shutil
import socketserver
import subprocess
import sys
import tempfile
import threading
import time

BENCH = os.environ.get("BENCH") or os.path.join(os.path.dirname(__file__), "../.build/release/needletail-bench")
CONNECTIONS = 16
# The server repeats these delays. Both percentiles lie well inside a step, so a few late replies move neither.
# For a reply that takes over twice the mean, wrk adds samples that it never measured. No delay here is that long.
DELAYS_MS = [20] * 9 + [35]
KNOWN_MS = (20, 35)
DIFFERENCE_MAX = 0.2
MISSED_BAR = 3


class DelayedReplies(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    delays_ms = itertools.cycle(DELAYS_MS)

    def handle(self):
        try:
            while request_line := self.rfile.readline():
                while self.rfile.readline().strip():
                    pass  # The headers.
                # needletail-bench times /health to learn the network's round trip.
                if b" /delayed " in request_line:
                    time.sleep(next(self.delays_ms) / 1000)
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        except ConnectionError:
            pass  # A program may end with requests in flight.


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 4 * CONNECTIONS


def output(*command, script=None):
    result = subprocess.run(list(map(str, command)), input=script, capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"agreement.py: {command[0]} failed: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


# Each of these returns the p50 and the p99 in milliseconds.


def run_ours(url, seconds):
    result = json.loads(
        output(
            BENCH, "get", url, "--connections", CONNECTIONS, "--duration", seconds, "--warmup", 0, "--quiet", "--json"
        )
    )
    for text in result["bottlenecks"] + result["cautions"]:
        print(f"needletail-bench: {text}", file=sys.stderr)
    latency = result["latencies_ns"]["latency"]
    return latency["p50"] / 1e6, latency["p99"] / 1e6


def run_wrk(url, seconds):
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        script.write("function done(_, latency) print(latency:percentile(50), latency:percentile(99)) end")
        script.flush()
        text = output(
            "wrk", "--threads", 1, "--connections", CONNECTIONS, "--duration", seconds, "--script", script.name, url
        )
    return [float(microseconds) / 1000 for microseconds in text.splitlines()[-1].split()]


def run_k6(url, seconds):
    script = f"""
        import http from "k6/http";
        export default () => {{ http.get("{url}"); }};
        export const handleSummary = (data) => ({{ stdout: JSON.stringify(data.metrics.http_req_duration.values) }});"""
    latency = json.loads(
        output(
            "k6",
            "run",
            "--quiet",
            "--no-usage-report",
            "--address",
            "127.0.0.1:0",
            "--vus",
            CONNECTIONS,
            "--duration",
            f"{seconds}s",
            "--summary-trend-stats",
            "p(50),p(99)",
            "-",
            script=script,
        )
    )
    return latency["p(50)"], latency["p(99)"]


TOOLS = {"wrk": run_wrk, "k6": run_k6}
parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--seconds", type=int, default=10)
parser.add_argument("tools", nargs="*", metavar="wrk|k6")
options = parser.parse_args()
tools = options.tools or (["wrk", "k6"] if shutil.which("k6") else ["wrk"])
for tool in tools:
    if tool not in TOOLS:
        parser.error(f"no tool is called {tool}")
    if not shutil.which(tool):
        sys.exit(f"agreement.py: {tool} is not in PATH: Debian has the package wrk, and conda-forge has k6")
if not shutil.which(BENCH):
    sys.exit(f"agreement.py: {BENCH} is missing: ./dev build needletail-bench")

server = Server(("127.0.0.1", 0), DelayedReplies)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_address[1]}/delayed"
others = {"the known delay": KNOWN_MS}
for tool in tools:
    others[tool] = TOOLS[tool](url, options.seconds)
ours = run_ours(url, options.seconds)

print(f"{'':18}{'p50':>10}{'p99':>10}   ours differ by")
agrees = True
for name, theirs in others.items():
    differences = [our / their - 1 for our, their in zip(ours, theirs)]
    print(f"{name:18}{theirs[0]:7.2f} ms{theirs[1]:7.2f} ms   {differences[0]:+.1%} and {differences[1]:+.1%}")
    if max(map(abs, differences)) > DIFFERENCE_MAX:
        agrees = False
print(f"{'needletail-bench':18}{ours[0]:7.2f} ms{ours[1]:7.2f} ms")
print("PASS: they agree within a fifth" if agrees else "FAIL: they differ by more than a fifth")
sys.exit(0 if agrees else MISSED_BAR)
