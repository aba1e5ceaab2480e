#!/usr/bin/env python3
"""A million subscribers: event streams on keys of their own over HTTP/2, 100 on each socket.

  bench-scripts/million.py          1,000,000 subscribers; about a minute, 1 GB and 10,000 descriptors
  bench-scripts/million.py 50000    fewer; the bars for memory, time to open and idle load shrink with the count

It opens the streams, lets them idle for one period of heartbeats, writes 1,000 random keys a second, and then sends
SIGTERM. Memory is the node's resident set, without program text and sockets. The delay runs from the send of a write to
the arrival of its event, and includes this script's own time. Exits 3 when a figure missed its bar.

  NEEDLETAIL      the binary                       (.build/release/needletail)
  SHARDS          the node's shards                (1)
  SERVER_CPUS     as for taskset                   (0)
  CLIENT_CPUS     likewise                         (1)
  HEARTBEAT       seconds; also the idle time      (15)
  SECONDS_EACH    how long keys are written        (20)
  OUT             a file for the figures as JSON
"""

import gc
import json
import os
import random
import re
import resource
import select
import socket
import struct
import subprocess
import sys
import tempfile
import time

from harness.http2 import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame, literal, preface
from harness.node import Node, find_binary
from harness.resp import encoded

STREAMS_PER_SOCKET = 100
SOCKETS = -(-int(sys.argv[1] if sys.argv[1:] else 1_000_000) // STREAMS_PER_SOCKET)
COUNT = SOCKETS * STREAMS_PER_SOCKET
HEARTBEAT_S = int(os.environ.get("HEARTBEAT", 15))
WRITING_S = int(os.environ.get("SECONDS_EACH", 20))
WRITES_PER_S = 1000
#: Sockets whose streams are not all open yet.
OPENING_MAX = 8
#: The bars, for a million streams.
MEGABYTES_MAX, OPEN_S_MAX, IDLE_CORES_MAX, P99_MS_MAX, DRAIN_S_MAX = 800, 120, 0.1, 5, 10
#: The last bytes of a read, in which the start of a pattern may hide.
TAIL_BYTES = 32
PASSWORD = "a million subscribers"
now = time.perf_counter


def key(number):
    return b"device:%09d" % number


def requests(first):
    """The first request puts its fields into the table of HPACK, and the others refer to them."""
    fields = b"\x41" + literal(b"node") + b"\x53" + literal(b"text/event-stream") + b"\x58" + literal(b"no-cache")
    frames = []
    for index in range(STREAMS_PER_SOCKET):
        path = literal(b"/default/subscribe/" + key(first + index))
        frames.append(frame(HEADERS, END_HEADERS | END_STREAM, 2 * index + 1, b"\x82\x86\x04" + path + fields))
        fields = b"\xc0\xbf\xbe"
    return b"".join(frames)


class Sockets:
    def __init__(self, node):
        self.node, self.poll, self.open, self.tails = node, select.epoll(), {}, {}

    def connect(self, data):
        line = socket.create_connection((self.node.host, self.node.port))
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        line.sendall(data)
        self.open[line.fileno()], self.tails[line.fileno()] = line, b""
        self.poll.register(line, select.EPOLLIN)
        return line

    def find(self, pattern, wait_s):
        """Reads what has arrived, and yields (descriptor, match) for each new match of the pattern."""
        # epoll alone would round the time up to a millisecond.
        select.select([self.poll], [], [], max(0, wait_s))
        for fd, _ in self.poll.poll(0):
            try:
                data = self.open[fd].recv(65536)
            except ConnectionError:
                data = b""
            if not data:
                self.open.pop(fd).close()
                continue
            old = len(self.tails[fd])
            data = self.tails[fd] + data
            self.tails[fd] = data[-TAIL_BYTES:]
            yield from ((fd, match) for match in pattern.finditer(data) if match.end() > old)


def resident_megabytes(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"RssAnon:\s+(\d+)", status.read())[1]) * 1024 / 1e6


def processor_s(node):
    with open(f"/proc/{node.process.pid}/stat") as stat:
        return sum(map(int, stat.read().split(")")[1].split()[11:13])) / os.sysconf("SC_CLK_TCK")


def open_streams(sockets):
    """A stream is open when its reply has begun. Its heartbeat later shows that it is live."""
    pattern, missing, began = re.compile(rb"retry: "), {}, now()
    while missing or len(sockets.open) < SOCKETS:
        while len(missing) < OPENING_MAX and len(sockets.open) < SOCKETS:
            line = sockets.connect(preface() + requests(len(sockets.open) * STREAMS_PER_SOCKET))
            missing[line.fileno()] = STREAMS_PER_SOCKET
        for fd, _ in sockets.find(pattern, 1):
            missing[fd] -= 1
            if not missing[fd]:
                del missing[fd]
                sockets.open[fd].sendall(frame(SETTINGS, 1, 0))
        if now() - began > OPEN_S_MAX + 10:
            sys.exit(
                f"only {len(sockets.open) - len(missing)} of {SOCKETS} sockets have their streams\n{sockets.node.log()}"
            )
    return now() - began


def idle(sockets):
    """(the cores that the node used, the heartbeats that came)"""
    pattern = re.compile(re.escape(struct.pack(">HBB", 2, DATA, 0)) + rb"....:\n", re.S)
    beats, began, used = 0, now(), processor_s(sockets.node)
    while now() - began < HEARTBEAT_S + 1:
        beats += sum(1 for _ in sockets.find(pattern, 0.1))
        time.sleep(0.01)
    return (processor_s(sockets.node) - used) / (now() - began), beats


def write(sockets):
    """The delays in milliseconds, sorted. No write waits for the one before it."""
    pattern, total = re.compile(rb"write-(\d+)-"), WRITING_S * WRITES_PER_S
    writer, sent, delays, began = sockets.connect(b""), [], [], now()
    while len(delays) < total and now() - began < WRITING_S + 5:
        due = began + len(sent) / WRITES_PER_S if len(sent) < total else now() + 0.1
        if due <= now():
            command = encoded("SET", key(random.randrange(COUNT)), f"write-{len(sent)}-")
            sent.append(now())
            writer.sendall(command)
        for _, match in sockets.find(pattern, due - now()):
            delays.append((now() - sent[int(match[1])]) * 1000)
    sockets.open.pop(writer.fileno()).close()
    return sorted(delays)


def drain(sockets):
    """(the seconds until the node had ended, the goodbyes that came)"""
    pattern, process = re.compile(rb"event: bye"), sockets.node.process
    byes, began = 0, now()
    process.terminate()
    while (sockets.open or process.poll() is None) and now() - began < 3 * DRAIN_S_MAX:
        byes += sum(1 for _ in sockets.find(pattern, 0.01))
    return now() - began, byes


def measure(node):
    figures, part = {}, COUNT / 1e6

    def judge(name, value, unit, maximum=None, minimum=None):
        holds = value <= maximum if minimum is None else value >= minimum
        figures[name] = {"value": value, "unit": unit, "holds": holds}
        bar = f"at most {maximum:g}" if minimum is None else f"at least {minimum}"
        print(f"{name:24}{round(value, 3):>12} {unit:6}{bar:20}{'PASS' if holds else 'FAIL'}", flush=True)

    time.sleep(1)
    sockets, empty = Sockets(node), resident_megabytes(node)
    print(f"{COUNT} subscribers on {SOCKETS} sockets; the empty node has {empty:.0f} MB", flush=True)
    judge("time to open", open_streams(sockets), "s", OPEN_S_MAX * part)
    cores, beats = idle(sockets)
    megabytes = resident_megabytes(node)
    judge("idle load", cores, "cores", IDLE_CORES_MAX * part)
    judge("heartbeats", beats, "", minimum=COUNT)
    delays = write(sockets)
    judge("events", len(delays), "", minimum=WRITING_S * WRITES_PER_S)
    delays = delays or [float("inf")]
    judge("p99 to the subscriber", delays[len(delays) * 99 // 100], "ms", P99_MS_MAX)
    print(f"  median {delays[len(delays) // 2]:.3f} ms, longest {delays[-1]:.3f} ms")
    megabytes = max(megabytes, resident_megabytes(node)) - empty
    judge("memory above empty", megabytes, "MB", MEGABYTES_MAX * part)
    print(f"  {megabytes / part:.0f} bytes a subscriber")
    seconds, byes = drain(sockets)
    judge("drain", seconds, "s", DRAIN_S_MAX)
    judge("goodbyes", byes, "", minimum=COUNT)
    if node.process.poll() != 0:
        sys.exit(f"SIGTERM did not end the node well:\n{node.log()}")
    return figures


def main():
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if descriptors < SOCKETS * 1.1 + 500:
        sys.exit(f"ulimit -Hn is {descriptors}, which is too few for {SOCKETS} sockets")
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    gc.disable()
    server_cpus, client_cpus = os.environ.get("SERVER_CPUS", "0"), os.environ.get("CLIENT_CPUS", "1")
    if os.cpu_count() < 2:
        server_cpus = client_cpus = "0"
    subprocess.run(["taskset", "-pc", client_cpus, str(os.getpid())], check=True, stdout=subprocess.DEVNULL)
    # Each stream counts 1 KiB, and subscribers never get all of it.
    options = ["--client-memory", f"{max(256, COUNT * 3 // 2 >> 10)}MiB", "--heartbeat", str(HEARTBEAT_S)]
    with (
        tempfile.TemporaryDirectory() as home,
        Node(
            find_binary(os.environ.get("NEEDLETAIL")),
            home + "/data",
            *options,
            shards=int(os.environ.get("SHARDS", 1)),
            launcher=["taskset", "-c", server_cpus],
            env={"ADMIN_PASSWORD": PASSWORD},
        ) as node,
    ):
        token = node.wait_ready().request("POST", "/auth/admin", {"secret": PASSWORD}).json["token"]
        node.request("PUT", "/default", {"read": "public"}, token)
        figures = measure(node)
    if os.environ.get("OUT"):
        with open(os.environ["OUT"], "w") as out:
            json.dump({"subscribers": COUNT, "metrics": figures}, out, indent=1)
    sys.exit(0 if all(figure["holds"] for figure in figures.values()) else 3)


main()
