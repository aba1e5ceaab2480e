#!/usr/bin/env python3
"""Measures three nodes on this machine, beside a single node and the bare engine.

    bench-scripts/cluster.py [--smoke] [heard] [eventual] [strong] [rolling] [join]

NEEDLETAIL names the binary (default: .build/release/needletail). needletail-bench lies beside it, and
./dev engine has fetched the engine. --smoke only tries the script, with small numbers.

Rates of nodes and times of eventual writes come from needletail-bench. This script takes the other figures,
so they include Python's own time.
"""
import json
import os
import resource
import select
import selectors
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from statistics import median
from types import SimpleNamespace

top = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
sys.path.insert(0, os.path.join(top, "Tests/Support"))
from cluster_nodes import ADMIN, Member, Redis, eventually, free_port  # noqa: E402
from cluster_promises import log_in, same, settle  # noqa: E402
from cluster_strong import Strong, await_majority, make_strong  # noqa: E402
from durable_node import Connection, request  # noqa: E402

BINARY = os.environ.get("NEEDLETAIL", os.path.join(top, ".build/release/needletail"))
ENGINE = os.path.join(top, ".build/engine/nats-server")
IS_SMOKE = "--smoke" in sys.argv
SECONDS, SHARE = (1, 50) if IS_SMOKE else (5, 1)
VALUE = "x" * 500
now = time.perf_counter


def report(what, figure, bar=""):
    print(f"{what:64}{round(figure, 3):>12}  {bar}", flush=True)


@contextmanager
def cluster(started=3):
    """Three members with one shard each, of which some run."""
    with tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder, ExitStack() as stack:
        nodes = [Member(number, [BINARY, "--engine", ENGINE, "--drain-timeout", "25"], folder, False)
                 for number in [3, 6, 9]]
        for node in nodes:
            stack.callback(node.kill)
        for node in nodes[:started]:
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        if started > 1:
            settle(nodes[:started])
            make_strong(nodes[0])
            await_majority(nodes[:started])
        yield nodes


def puts(node, *options):
    command = [BINARY + "-bench", "put", f"{node.host}:{node.port}", "--user", "admin", "--quiet", "--json"]
    if "--requests" not in options:
        command += ["--duration", f"{SECONDS}s", "--warmup", "500ms", "--size", len(VALUE)]
    found = json.loads(subprocess.check_output(
        [str(word) for word in [*command, *options]], env={"NEEDLETAIL_BENCH_SECRET": ADMIN}))
    same(found["figures"].keys() & {"replies_4xx", "replies_5xx"}, set())
    return found


def listen(node, key, last_id=None):
    stream = Connection(node)
    stream.send(request("GET", f"/live/subscribe/{key}", headers=[f"Last-Event-ID: {last_id}"] if last_id else []))
    stream.text = stream.lines(stream.head())
    return stream


def next_value(stream):
    return next(json.loads(line[5:])["value"]["value"] for line in stream.text if b'"Updated"' in line)


def heard():
    with cluster() as nodes:
        admin, writer, stream = log_in(nodes[0], "admin", ADMIN), Connection(nodes[0]), listen(nodes[1], "k")
        sent, times, began, count = [], [], now(), 1000 * SECONDS
        while len(times) < count:
            if len(sent) < count and now() >= began + len(sent) / 1000:
                put = request("PUT", "/live/key/k", {"value": len(sent)}, admin)
                sent.append(now())
                writer.send(put)
            pause = max(0, began + len(sent) / 1000 - now()) if len(sent) < count else 10
            ready = select.select([stream.socket, writer.socket], [], [], pause)[0]
            if stream.socket in ready:
                *lines, stream.unread = (stream.unread + stream.socket.recv(1 << 16)).split(b"\n")
                for _ in range(sum(b'"Updated"' in line for line in lines)):
                    times.append(1000 * (now() - sent[len(times)]))
            if writer.socket in ready:
                writer.socket.recv(1 << 16)
            if now() > began + SECONDS + 30:
                same(len(times), count)
        report("heard on another node at 1,000 writes a second, p50 ms", median(times), "<= 0.5")
        report("  p99 ms", sorted(times)[len(times) * 99 // 100], "<= 5")
        streams = [listen(node, "all") for node in nodes for _ in range(5000 // SHARE)]
        nodes[0].expect(201, "PUT", "/live/key/all", {"value": 1}, admin)
        report("listeners on three nodes that heard one write", sum(map(next_value, streams)), f"= {len(streams)}")
        for stream in streams:
            stream.close()


def eventual():
    with cluster(1) as single, cluster() as nodes:
        rounds = [[puts(node, "--connections", 1, "--rate", 1000 // SHARE)["latencies_ns"]["latency"]["p50"] / 1e6
                   for node in [single[0], nodes[0]]] for _ in range(3)]
    alone, member = map(median, zip(*rounds))
    report("write on a single node at 1,000 a second, p50 ms", alone)
    report("eventual write on one of three, p50 ms", member)
    report("  ratio", member / alone, "<= 1.2")


class Engine(Connection):
    """A client of the bare engine."""

    def __init__(self, port):
        super().__init__(SimpleNamespace(port=port), 5)
        self.send(f'CONNECT {{"verbose":false}}\r\nSUB r{port} 1\r\n'.encode())
        self.inbox = f"r{port}"

    def post(self, subject="s", body=VALUE):
        self.send(f"PUB {subject} {self.inbox} {len(body)}\r\n{body}\r\n".encode())

    def is_done(self):
        while not (line := self.line()).startswith(b"MSG"):
            if line == b"PING":
                self.send(b"PONG\r\n")
        return b'"error"' not in self.take(int(line.split()[-1]) + 2)

    def __call__(self, *message):
        self.post(*message)
        return self.is_done()


@contextmanager
def bare_engines():
    ports = [free_port() for _ in range(3)]
    routes = ",".join(f'"nats-route://127.0.0.1:{port + 10000}"' for port in ports)
    with tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder, ExitStack() as stack:
        for port in ports:
            with open(f"{folder}/{port}.conf", "w") as file:
                file.write(f'server_name: n{port}\nlisten: "127.0.0.1:{port}"\n'
                           f'jetstream {{ store_dir: "{folder}/{port}", sync_interval: "always" }}\n'
                           f'cluster {{ name: bare, listen: "127.0.0.1:{port + 10000}", routes: [{routes}] }}\n')
            engine = subprocess.Popen([ENGINE, "-c", file.name], stderr=subprocess.DEVNULL,
                                      env={"GOMEMLIMIT": "64MiB", "GOGC": "50", "GOMAXPROCS": "1"})
            stack.callback(engine.wait)
            stack.callback(engine.kill)
        stream = json.dumps({"name": "S", "subjects": ["s"], "num_replicas": 3})
        eventually(lambda: Engine(ports[0])("$JS.API.STREAM.CREATE.S", stream), "the engines make no stream")
        for port in ports:
            eventually(lambda: Engine(port)(), "the stream takes no message")
        yield [Engine(port) for port in ports]


def times_ms(write, clients):
    """The times of one write after another. Each client has its turn, because one of them is beside the leader."""
    for client in clients:
        end = now() + SECONDS / len(clients)
        while (began := now()) < end:
            same(bool(write(client)), True)
            yield 1000 * (now() - began)


def strong():
    with bare_engines() as engines:
        bare_ms = median(times_ms(Engine.__call__, engines))
        for _ in range(63):
            engines[0].post()
        bare_rate = len(list(times_ms(Engine.__call__, engines[:1]))) / SECONDS
    report("bare engine: one write at a time, p50 ms", bare_ms)
    report("bare engine: 64 in flight, writes a second", bare_rate)
    with cluster() as nodes:
        own_ms = median(times_ms(lambda redis: redis("SET", "k", VALUE), [Strong(node) for node in nodes]))
        report("strong write: one at a time, p50 ms", own_ms)
        report("  ratio", own_ms / bare_ms, "<= 1.2")
        wide, deep = [puts(nodes[0], "--table", "db9", "--connections", 64, "--pipeline", depth)["figures"]["rate"]
                      for depth in [1, 16]]
        report("strong writes a second: 64 connections", wide)
        report("  ratio", wide / bare_rate, ">= 0.8")
        report("strong writes a second: 16 in flight on each", deep, ">= 3 x etcd, which this script does not run")


class Audience:
    """One stream for each key. A stream that ends waits as its `retry:` says, and resumes on the next node."""

    def __init__(self, nodes, count):
        self.nodes, self.selector, self.away_max = nodes, selectors.DefaultSelector(), 0
        self.all = [SimpleNamespace(key=key, place=key, id=None, value=None, retry=1) for key in range(count)]
        self.away = [one for one in self.all if not self.connect(one)]

    def connect(self, one):
        one.place, one.due = one.place + 1, now()
        with suppress(OSError):
            one.stream = listen(self.nodes[one.place % 3], one.key, one.id)
            self.selector.register(one.stream.socket, selectors.EVENT_READ, one)
            self.take(one, b"")
            return True

    def take(self, one, piece):
        *lines, one.stream.unread = (one.stream.unread + piece).split(b"\n")
        for line in lines:
            name, _, text = line.decode().partition(": ")
            if name == "id":
                one.id = text
            elif name == "retry":
                one.retry = int(text) / 1000
            elif '"Updated"' in text:
                one.value = json.loads(text)["value"]["value"]

    def turn(self):
        for ready, _ in self.selector.select(0.01):
            one, piece = ready.data, b""
            with suppress(OSError):
                piece = one.stream.socket.recv(1 << 16)
            self.take(one, piece)
            if not piece:
                self.selector.unregister(one.stream.socket)
                one.stream.close()
                one.due = now() + one.retry
                self.away.append(one)
        self.away_max = max(self.away_max, len(self.away))
        self.away = [one for one in self.away if now() < one.due or not self.connect(one)]


def rolling():
    count, acknowledged = 3000 // SHARE, {}
    with cluster() as nodes, ThreadPoolExecutor(2) as pool:
        admin, audience = log_in(nodes[0], "admin", ADMIN), Audience(nodes, count)

        def restart():
            for node in nodes:
                node.drain()
                node.start().wait_ready()
                settle(nodes)

        def write():
            """Each write also makes a key of its own, so that a later write cannot hide its loss."""
            place, began = 0, now()
            while True:
                with suppress(OSError), closing(Connection(nodes[place % 3])) as http:
                    while True:
                        number = len(acknowledged)
                        time.sleep(max(0, began + number / 250 - now()))
                        if http.ask("POST", "/live/store", {number % count: number, f"w{number}": 1}, admin).status != 200:
                            break
                        acknowledged[f"w{number}"] = number
                        if restarts.done():
                            return
                if restarts.done() and restarts.exception():
                    return
                place += 1
        restarts = pool.submit(restart)
        writes = pool.submit(write)
        while not writes.done():
            audience.turn()
        restarts.result(), writes.result()
        settle(nodes)
        last, end = {number % count: number for number in acknowledged.values()}, now() + 10
        while (behind := sum(one.value != last.get(one.key) for one in audience.all)) and now() < end:
            audience.turn()
        lost = max(len(acknowledged.keys() - node.ask("GET", "/live/keys?prefix=w").json) for node in nodes)
    report(f"rolling restart at 500 writes a second: lost of {len(acknowledged)} new keys", lost, "= 0")
    report(f"  listeners of {count} that lack their last write", behind, "= 0")
    report("  largest share of streams that reconnect", audience.away_max / count, "<= 0.1")


def join():
    with cluster(1) as nodes:
        for node, count, bar in [(nodes[1], 100_000 // SHARE, "<= 1"), (nodes[2], 1_000_000 // SHARE, "< 30")]:
            puts(nodes[0], "--table", "default", "--keys", count, "--requests", count, "--size", 100,
                 "--distribution", "sequential", "--connections", 1, "--pipeline", 100)
            settle(nodes[:nodes.index(node)])
            redis, longest, began = Redis(nodes[0]), 0, now()
            with ThreadPoolExecutor(1) as pool:
                joined = pool.submit(node.start(nodes[0]).wait_ready)
                while not joined.done():
                    asked = now()
                    redis("PING")
                    longest = max(longest, now() - asked)
                    time.sleep(0.002)
                joined.result()
            report(f"a node joins {count} records and is ready, s", now() - began, bar)
            report("  longest PING on the first node, waits for a core included, ms", 1000 * longest, "<= 2 a turn")
            same(node.redis("DBSIZE"), count)


if __name__ == "__main__":
    parts = {part.__name__: part for part in [heard, eventual, strong, rolling, join]}
    names = [word for word in sys.argv[1:] if word != "--smoke"] or list(parts)
    if set(names) - set(parts):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name in names:
        parts[name]()
