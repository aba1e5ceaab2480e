#!/usr/bin/env python3
"""The processor time of a start with 100,000 records of 348 bytes, from exec until /ready answers 200.

  bench-scripts/start.py                 the release build; under a minute
  bench-scripts/start.py OLD NEW         several binaries take turns, and each is compared with the first

A node starts from a journal after a kill, and from a snapshot after SIGTERM. Both are measured, with an admin's password.
Each binary writes its own files.

  RECORDS         how many records                 (100000)
  ROUNDS          starts of each kind              (15)
  SHARDS          the node's shards                (1)
  BENCH           writes the records               (.build/release/needletail-bench)
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

from harness import TOP
from harness.node import Node, find_binary

RECORDS = os.environ.get("RECORDS", "100000")
ROUNDS = int(os.environ.get("ROUNDS", 15))
SHARDS = int(os.environ.get("SHARDS", 1))
PASSWORD = "the password of the admin"
SOURCES = ["journal", "snapshot"]


def start_node(binary, directory):
    return Node(binary, directory, env={"ADMIN_PASSWORD": PASSWORD}, shards=SHARDS)


def write_records(binary, home):
    """Leaves a folder in `home` for each of SOURCES."""
    bench = find_binary(os.environ.get("BENCH") or f"{TOP}/.build/release/needletail-bench")
    load = f"--user writer --keys {RECORDS} --requests {RECORDS} --distribution sequential --size 348 --words"
    with start_node(binary, f"{home}/snapshot") as node:
        subprocess.run(
            [bench, "put", f"127.0.0.1:{node.wait_ready().port}", *load.split(), "--pipeline", "16", "--quiet"],
            env={"NEEDLETAIL_BENCH_SECRET": PASSWORD},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        node.kill()
        shutil.copytree(node.directory, f"{home}/journal")
    with start_node(binary, f"{home}/snapshot") as node:
        node.wait_ready().drain()


def processor_ms(pid):
    """The time of all threads, also of those that have ended. The number of the clock is clock_getcpuclockid's."""
    return time.clock_gettime(~pid << 3 | 2) * 1000


def start_ms(binary, directory):
    with tempfile.TemporaryDirectory() as home:
        shutil.copytree(directory, f"{home}/data")
        # Otherwise the node's first fsync would pay for writing the copy.
        os.sync()
        with start_node(binary, f"{home}/data") as node:
            return processor_ms(node.wait_ready().process.pid)


def main():
    if {"-h", "--help"} & set(sys.argv):
        return print(__doc__, end="")
    binaries = [find_binary(path) for path in sys.argv[1:] or [os.environ.get("NEEDLETAIL")]]
    with tempfile.TemporaryDirectory() as top:
        homes = [tempfile.mkdtemp(dir=top) for _ in binaries]
        for binary, home in zip(binaries, homes):
            write_records(binary, home)
        print("from      median ms  ratio  binary")
        for source in SOURCES:
            rounds = [
                [start_ms(binary, f"{home}/{source}") for binary, home in zip(binaries, homes)] for _ in range(ROUNDS)
            ]
            for number, binary in enumerate(binaries):
                median_ms = statistics.median(times[number] for times in rounds)
                ratio = statistics.median(times[number] / times[0] for times in rounds)
                print(f"{source:9} {median_ms:9.1f} {ratio:6.2f}  {binary}", flush=True)


if __name__ == "__main__":
    main()
