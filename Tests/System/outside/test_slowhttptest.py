"""slowhttptest holds connections open with slow headers, slow bodies and slow reads. The node has its default timeouts.

./dev pytest Tests/System/outside/test_slowhttptest.py -m manual -s
"""

import csv
import signal
import subprocess
import time

import pytest

from harness.node import Node, binary
from harness.scarcity import metric

pytestmark = [pytest.mark.manual, pytest.mark.needs("slowhttptest")]

CONNECTIONS = 1000
#: slowhttptest's probe and this test have connections of their own.
OTHER_CONNECTIONS_MAX = 5
SECONDS_MAX = 150
ATTACKS = {
    "headers": ("/health", ["-H", "-i", "3"]),
    # Everybody may send a body to this path.
    "bodies": ("/slow/keys", ["-B", "-i", "3", "-s", "8192", "-f", "application/json"]),
    "reads": ("/slow/key/large", ["-X", "-k", "3", "-w", "512", "-y", "1024", "-n", "5", "-z", "32"]),
}


def watch_connections(node, attacker):
    """Returns the peak of the node's connections, and the seconds until it has closed them, or None.

    The node's metric decides, because a slow reader sees the end of a connection only after all data before it.
    """
    start, peak = time.monotonic(), 0
    while True:
        has_ended = attacker.poll() is not None
        count = int(metric(node, "connections_open"))
        peak = max(peak, count)
        seconds = round(time.monotonic() - start)
        if seconds >= SECONDS_MAX:
            return peak, None
        if peak >= CONNECTIONS and count <= OTHER_CONNECTIONS_MAX:
            return peak, seconds
        if has_ended:
            return peak, None
        time.sleep(0.5)


@pytest.mark.parametrize("attack", ATTACKS)
def test_the_node_serves_others_and_closes_the_slow_connections(attack, home):
    path, options = ATTACKS[attack]
    with Node(binary(), home + "/data") as node:
        token = node.wait_ready().request("POST", "/auth/alice", {"secret": "a long secret"}).json["token"]
        assert node.request("PUT", "/slow/key/large", {"value": "x" * 100_000}, token).status == 201
        command = ["slowhttptest", "-u", f"http://{node.host}:{node.port}{path}", *options, "-g", "-o", "report"]
        command += ["-c", str(CONNECTIONS), "-r", "200", "-l", str(SECONDS_MAX + 10), "-p", "3"]
        with subprocess.Popen(command, cwd=home, stdout=subprocess.DEVNULL) as attacker:
            try:
                peak, closed_after_s = watch_connections(node, attacker)
            finally:
                attacker.send_signal(signal.SIGINT)
    with open(home + "/report.csv") as file:
        is_available = [row["Service Available"] != "0" for row in csv.DictReader(file)]
    print(f"\nslow {attack}: {peak} connections at once, all closed after {closed_after_s} s.")
    print(f"The service was available in {sum(is_available)} of {len(is_available)} seconds.")
    assert is_available and all(is_available)
    assert closed_after_s is not None
