#!/usr/bin/env python3
"""Measures three nodes on this machine, beside a single node and the bare engine.

    bench-scripts/cluster.py [--smoke] [heard] [eventual] [home] [strong] [appends] [small] [rolling] [join] [start] [failover]
        [revocations]

NEEDLETAIL names the binary (default: .build/release/needletail). needletail-bench lies beside it, and
./dev engine has fetched the engine. --smoke only tries the script, with small numbers.
`strong` needs etcd and h2load, `failover` needs etcd, and `small` needs the right to make control groups.

`failover` harms the leader of the strong log, ROUNDS times (default: 10) for each fault. A pause is the longest time for
which one of the two other nodes acknowledged no write. The appends go to a log of an ordered table.

`appends` compares appends to an ordered table with strong PUTs, and on a single node appends with and without an
Idempotency-Key. This script sends all appends that have a key, because needletail-bench can't vary a header.

`revocations` times appends for PHASE_SECONDS (default: 60) without revocations, and as long with 10,000 a minute.

REALTIME=1 (as root) gives the shards and the generator of `eventual` and `join` real-time priority. Six servers share
this machine, and without it those figures include the wait for a core.

Rates of nodes and times of eventual writes come from needletail-bench. This script takes the other figures,
so they include Python's own time.
"""

import base64
import itertools
import json
import os
import re
import resource
import secrets
import select
import selectors
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from statistics import median
from types import SimpleNamespace

from harness import TOP
from harness.file_damage import NATS, size_of
from harness.http1 import Connection, encode_request
from harness.limits import limited
from harness.members import ADMIN, ENVIRONMENT, Member, Redis, await_replication, eventually, log_in, parallel_map
from harness.node import Node, Server
from harness.pauses import FAULTS, StrongCluster, Writers
from harness.ports import ENGINE_OFFSET, free_port
from harness.strong import Strong, await_majority, make_strong
from harness.subscribers import SIGNING_KEY, make_token

BINARY = os.environ.get("NEEDLETAIL", os.path.join(TOP, ".build/release/needletail"))
ENGINE = os.path.join(TOP, ".build/engine/nats-server")
IS_SMOKE = "--smoke" in sys.argv
SECONDS, SHARE, DRAIN_SECONDS = (1, 50, 4) if IS_SMOKE else (3, 1, 40)
IS_REALTIME = os.environ.get("REALTIME") == "1"
ROUNDS = 1 if IS_SMOKE else int(os.environ.get("ROUNDS", 10))
PHASE_SECONDS = 2 if IS_SMOKE else int(os.environ.get("PHASE_SECONDS", 60))
VALUE = "x" * 500
INBOXES = 10_000
#: A node remembers an Idempotency-Key for this long.
KEY_LIFE_S = 300
now = time.perf_counter


def report(what, figure, bar=""):
    print(f"{what:64}{round(figure, 3):>12}  {bar}", flush=True)


@contextmanager
def cluster(started=3, launchers=([], [], []), options=(), environment=()):
    """Three members with one shard each, of which some run."""
    with tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder, ExitStack() as stack:
        command = [BINARY, "--engine", ENGINE, "--drain-timeout", str(DRAIN_SECONDS), *options]
        nodes = [Member(number, [*launcher, *command], folder) for number, launcher in zip([3, 6, 9], launchers)]
        for node in nodes:
            node.environment.update(environment)
            stack.callback(node.kill)
        for node in nodes[:started]:
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        if started > 1:
            await_replication(nodes[:started])
            make_strong(nodes[0])
            await_majority(nodes[:started])
        yield nodes


def favour_shards(nodes):
    for node in nodes if IS_REALTIME else []:
        for thread in Path(f"/proc/{node.process.pid}/task").iterdir():
            if (thread / "comm").read_text().startswith("shard"):
                os.sched_setscheduler(int(thread.name), os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(5))


def load(kind, node, *options, launcher=()):
    command = [*launcher, BINARY + "-bench", kind, f"{node.host}:{node.port}", "--user", "admin", "--quiet", "--json"]
    if "--requests" not in options:
        command += ["--duration", f"{SECONDS}s", "--warmup", "500ms", "--size", len(VALUE)]
    found = json.loads(
        subprocess.check_output(
            [str(argument) for argument in [*command, *options]], env={"NEEDLETAIL_BENCH_SECRET": ADMIN}
        )
    )
    assert found["metrics"].keys() & {"replies_4xx", "replies_5xx"} == set()
    return found


def subscribe(node, key, last_id=None):
    stream = Connection(node)
    stream.send(
        encode_request("GET", f"/live/subscribe/{key}", headers=[f"Last-Event-ID: {last_id}"] if last_id else [])
    )
    return stream


def listen(node, key):
    stream = subscribe(node, key)
    stream.text = stream.lines(stream.head())
    return stream


def values(lines):
    return (json.loads(line[5:])["value"]["value"] for line in lines if b'"Updated"' in line)


def p99(times):
    return sorted(times)[len(times) * 99 // 100]


def delays_ms(nodes, admin, subscribers, rate, seconds):
    """How long events take. Each subscriber has its own key, which is written on the node before its own."""
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        writers = [stack.enter_context(closing(Connection(node))) for node in nodes]
        streams = [stack.enter_context(closing(listen(nodes[(key + 1) % 3], key))) for key in range(subscribers)]
        for peer in writers + streams:
            selector.register(peer.socket, selectors.EVENT_READ, peer)
        time.sleep(1)
        sent, received, began, count = [], 0, now(), rate * seconds
        while received < count:
            if len(sent) < count and now() >= began + len(sent) / rate:
                key = len(sent) % subscribers
                put = encode_request("PUT", f"/live/key/{key}", {"value": len(sent)}, admin)
                sent.append(now())
                writers[key % 3].send(put)
            # epoll waits for whole milliseconds, and select does not.
            select.select([selector], [], [], max(0, began + len(sent) / rate - now()) if len(sent) < count else 10)
            for ready, _ in selector.select(0):
                peer, piece, arrived = ready.data, ready.fileobj.recv(1 << 16), now()
                if peer in writers:
                    continue
                *lines, peer.unread = (peer.unread + piece).split(b"\n")
                for number in values(lines):
                    received += 1
                    yield 1000 * (arrived - sent[number])
            if now() > began + seconds + 30:
                assert received == count


def heard():
    with cluster() as nodes:
        admin = log_in(nodes[0], "admin", ADMIN)
        times = list(delays_ms(nodes, admin, 1, 1000, SECONDS))
        report("heard on another node at 1,000 writes a second, p50 ms", median(times), "<= 0.5")
        report("  p99 ms", p99(times), "<= 5")
        streams = [listen(node, "all") for node in nodes for _ in range(5000 // SHARE)]
        nodes[0].expect(201, "PUT", "/live/key/all", {"value": 1}, admin)
        report(
            "subscribers on three nodes that heard one write",
            sum(next(values(one.text)) for one in streams),
            f"= {len(streams)}",
        )
        for stream in streams:
            stream.close()


def eventual():
    with cluster(1) as single, cluster() as nodes:
        favour_shards([single[0], *nodes])
        launcher = [shutil.which("chrt"), "-f", "5"] if IS_REALTIME else []
        rounds = [
            [
                load("put", node, "--connections", 1, "--rate", 1000 // SHARE, launcher=launcher)["latencies_ns"][
                    "latency"
                ]["p50"]
                / 1e6
                for node in [single[0], nodes[0]]
            ]
            for _ in range(3)
        ]
    alone, member = map(median, zip(*rounds))
    report("write on a single node at 1,000 a second, p50 ms", alone)
    report("eventual write on one of three, p50 ms", member)
    report("  ratio", member / alone, "<= 1.2")


def home():
    """INCR brings the home to a node. The SET after it is timed, on that node or on another."""

    def set_ms(home, writer):
        home("INCR", "n")
        began = now()
        assert writer("SET", "k", VALUE) == "OK"
        return 1000 * (now() - began)

    with cluster() as nodes:
        one, two = map(Redis, nodes[:2])
        rounds = [
            [median(set_ms(one, writer) for _ in range(1000 // SHARE)) for writer in [one, two]] for _ in range(3)
        ]
    at_home, elsewhere = map(median, zip(*rounds))
    report("SET over RESP at the home, p50 ms", at_home)
    report("SET on a node that is not the home, p50 ms", elsewhere)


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
        return b'"error"' not in self.read_exactly(int(line.split()[-1]) + 2)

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
                file.write(
                    f'server_name: n{port}\nlisten: "127.0.0.1:{port}"\n'
                    f'jetstream {{ store_dir: "{folder}/{port}", sync_interval: "always" }}\n'
                    f'cluster {{ name: bare, listen: "127.0.0.1:{port + 10000}", routes: [{routes}] }}\n'
                )
            engine = subprocess.Popen(
                [ENGINE, "-c", file.name],
                stderr=subprocess.DEVNULL,
                env={"GOMEMLIMIT": "64MiB", "GOGC": "50", "GOMAXPROCS": "1"},
            )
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
            assert write(client)
            yield 1000 * (now() - began)


class Etcd(Server):
    """One member of etcd, through its JSON gateway."""

    #: etcd drops a write that it has forwarded to a dead leader, and says so only after seconds.
    #: So the client repeats it.
    put_wait_s = 0.05

    def __init__(self, port, ports, folder, options):
        peers = {one: f"http://127.0.0.1:{one + ENGINE_OFFSET}" for one in ports}
        url = f"http://127.0.0.1:{port}"
        super().__init__(
            [
                "etcd",
                "--name",
                str(port),
                "--data-dir",
                f"{folder}/{port}",
                "--listen-client-urls",
                url,
                "--advertise-client-urls",
                url,
                "--listen-peer-urls",
                peers[port],
                "--initial-advertise-peer-urls",
                peers[port],
                "--initial-cluster",
                ",".join(f"{name}={at}" for name, at in peers.items()),
                *options,
            ],
            f"{folder}/{port}.log",
            port,
        )

    def call(self, path, wait_s=5, **texts):
        fields = {name: base64.b64encode(text.encode()).decode() for name, text in texts.items()}
        with closing(Connection(self, wait_s)) as http:
            reply = http.request("POST", "/v3/" + path, fields)
        if reply.status != 200:
            raise ConnectionError(f"etcd answered {reply}")
        return reply.json

    def status(self):
        return self.call("maintenance/status")

    def put(self, key):
        return self.call("kv/put", self.put_wait_s, key=key, value="1")

    def keys(self, prefix):
        reply = eventually(lambda: self.call("kv/range", key=prefix, range_end=prefix + "~"), "etcd lists no keys")
        return [base64.b64decode(record["key"]).decode() for record in reply.get("kvs", [])]


@contextmanager
def etcd_cluster(*options):
    ports = [free_port() for _ in range(3)]
    with tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder, ExitStack() as stack:
        yield [stack.enter_context(Etcd(port, ports, folder, options)) for port in ports]


def etcd_leader(members):
    """Waits until all members follow one leader and have its log."""

    def leader():
        statuses = [member.status() for member in members]
        if len({(status.get("leader"), status.get("raftIndex")) for status in statuses}) > 1:
            return None
        by_id = {status["header"]["member_id"]: member for status, member in zip(statuses, members)}
        return by_id.get(statuses[0].get("leader"))

    return eventually(leader, "etcd elects no leader")


def etcd_rate():
    """Writes a second of three etcd members, over gRPC to the leader: 64 connections with 16 in flight."""
    with etcd_cluster() as members, tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder:
        leader = etcd_leader(members)
        # A PutRequest in protobuf: the key "k" and the value, whose length takes two bytes.
        put = b"\x0a\x01k\x12" + bytes([len(VALUE) % 128 + 128, len(VALUE) // 128]) + VALUE.encode()
        Path(folder, "put").write_bytes(len(put).to_bytes(5, "big") + put)
        subprocess.check_output(
            [
                "h2load",
                "-c64",
                "-m16",
                f"-D{SECONDS}",
                "-d",
                f"{folder}/put",
                "-H",
                "content-type: application/grpc",
                f"http://127.0.0.1:{leader.port}/etcdserverpb.KV/Put",
            ]
        )
        return int(leader.status()["header"]["revision"]) / SECONDS


def strong():
    def bare_rate(engine):
        for _ in range(63):
            engine.post()
        rate = len(list(times_ms(Engine.__call__, [engine]))) / SECONDS
        assert all(engine.is_done() for _ in range(63))
        return rate

    def own_rate(node, depth):
        return load("put", node, "--table", "db9", "--connections", 64, "--pipeline", depth)["metrics"]["rate"]

    with bare_engines() as engines, cluster() as nodes:
        clients = [Strong(node) for node in nodes]
        times = [
            [
                median(times_ms(Engine.__call__, engines)),
                median(times_ms(lambda redis: redis("SET", "k", VALUE), clients)),
            ]
            for _ in range(3)
        ]
        rates = [[bare_rate(engine), own_rate(node, 1)] for engine, node in zip(engines, nodes)]
        deep = median(own_rate(node, 16) for node in nodes)
    (bare_ms, own_ms), (bare, wide), etcd = map(median, zip(*times)), map(median, zip(*rates)), etcd_rate()
    report("bare engine: one write at a time, p50 ms", bare_ms)
    report("strong write: one at a time, p50 ms", own_ms)
    report("  ratio", own_ms / bare_ms, "<= 1.2")
    report("bare engine: 64 in flight, writes a second", bare)
    report("strong writes a second: 64 connections", wide)
    report("  ratio", wide / bare, ">= 0.8")
    report("etcd: 16 in flight on each, writes a second", etcd)
    report("strong writes a second: 16 in flight on each", deep)
    report("  ratio", deep / etcd, ">= 3")


def append_request(inbox, token, has_key=True, table="inbox", value=VALUE):
    """Its key looks like those of our clients."""
    headers = [f"Idempotency-Key: {secrets.token_hex(8)}"] if has_key else []
    return encode_request("POST", f"/{table}/append/{inbox}", {"value": value}, token, headers)


def check_written(reply):
    if reply.status not in (200, 201):
        sys.exit(f"a write was answered with {reply}")


def write_ms(http, text):
    began = now()
    http.send(text)
    check_written(http.read())
    return 1000 * (now() - began)


def report_append_times(nodes, admin):
    """The kinds of write take turns, and so do the nodes. Each inbox gets 30 entries."""
    links = [Connection(node) for node in nodes]
    puts, appended = [], []
    for number, http in zip(range(3000 // SHARE), itertools.cycle(links)):
        puts.append(write_ms(http, encode_request("PUT", f"/db9/key/{number % 100}", {"value": VALUE}, admin)))
        appended.append(write_ms(http, append_request(number % 100, admin)))
    report("strong PUT: one at a time, p50 ms", median(puts))
    report("append with a key: one at a time, p50 ms", median(appended))
    report("  ratio", median(appended) / median(puts), "<= 1.3")


def report_append_delays(nodes, admin):
    delays = []
    for inbox, (writer, reader) in enumerate(itertools.permutations(nodes, 2)):
        with closing(Connection(writer)) as http, closing(listen(reader, f"{inbox}?from=start")) as stream:
            entries = (line for line in stream.text if b'"Appended"' in line)
            for _ in range(200 // SHARE):
                text = append_request(inbox, admin, table="live")
                began = now()
                http.send(text)
                next(entries)
                delays.append(1000 * (now() - began))
                check_written(http.read())
    report("from an append to its subscriber on another node, p50 ms", median(delays), "< 5")


def report_append_rates(nodes):
    def append_rate(index):
        connections = len(range(index, 64, len(nodes)))
        # With equal seeds, all generators would choose the same inbox at the same time.
        return load(
            "put",
            nodes[index],
            "--publish-method",
            "POST",
            "--publish-path",
            "/inbox/append/{key}",
            "--keys",
            INBOXES,
            "--connections",
            connections,
            "--seed",
            next(seeds),
        )["metrics"]["rate"]

    seeds = itertools.count(1)
    puts, appended = [], []
    for node in nodes:
        puts.append(load("put", node, "--table", "db9", "--keys", INBOXES, "--connections", 64)["metrics"]["rate"])
        appended.append(sum(parallel_map(append_rate, range(len(nodes)))))
    report("strong PUTs a second: 64 connections to one node", median(puts))
    report("appends a second, without keys: 64 connections to all nodes", median(appended))
    report("  ratio", median(appended) / median(puts), ">= 0.6")


def single_node_costs(has_key):
    """What a new node needs for three short notifications in each of 100,000 inboxes."""

    def texts(inboxes):
        return [append_request(inbox, admin, has_key, value="x" * 100) for inbox in inboxes]

    def records_mib():
        text = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
        return int(re.search(r"^needletail_data_bytes\S* (\d+)", text, re.MULTILINE)[1]) / (1 << 20)

    count, batch = 100_000 // SHARE, 50
    with (
        tempfile.TemporaryDirectory(prefix="cluster-bench-") as folder,
        Node(BINARY, folder + "/data", "--test-routes", env=ENVIRONMENT, shards=1) as node,
    ):
        http = Connection(node.wait_ready())
        admin = http.token("admin", ADMIN)
        before_s = processor_s([node.process.pid])
        for first in 3 * [*range(0, count, batch)]:
            http.send(b"".join(texts(range(first, first + batch))))
            for _ in range(batch):
                check_written(http.read())
        processor_us = 1e6 * (processor_s([node.process.pid]) - before_s) / (3 * count)
        one_ms = median(write_ms(http, text) for text in texts(range(count // 20)))
        remembering_mib = records_mib()
        node.advance_clock(2 * KEY_LIFE_S)
        # The node frees the keys in the background.
        sizes = []
        while len(sizes) < 2 or sizes[-1] < sizes[-2]:
            time.sleep(SECONDS)
            sizes.append(records_mib())
        resident_pages = int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1])
    return {
        ("one append at a time, p50 ms", "<= 1.25"): one_ms,
        ("processor time of a pipelined append, µs", "<= 1.25"): processor_us,
        (f"records of {count} inboxes, MiB", ""): remembering_mib,
        ("the records ten minutes later, MiB", "<= 1.1"): sizes[-1],
        ("resident memory then, MiB", ""): resident_pages * resource.getpagesize() / (1 << 20),
    }


def report_key_costs():
    plain, keyed = zip(*((single_node_costs(False), single_node_costs(True)) for _ in range(1 if IS_SMOKE else 3)))
    for what, bar in plain[0]:
        without, with_keys = (median(costs[what, bar] for costs in rounds) for rounds in (plain, keyed))
        report(f"single node: {what}", without)
        report("  with keys", with_keys)
        report("  ratio", with_keys / without, bar)


def appends():
    with cluster() as nodes:
        admin = log_in(nodes[0], "admin", ADMIN)
        report_append_times(nodes, admin)
        report_append_delays(nodes, admin)
        report_append_rates(nodes)
    report_key_costs()


def revoke_request(user, admin):
    return encode_request("POST", "/token/revoke", {"sub": user}, admin)


def revocation_ms(node, readers, user, admin):
    """From the request until all readers are refused. The reply comes later, at the next whole second."""
    read = ("GET", "/members/key/none", None, make_token(user))
    for reader in readers:
        reader.expect(404, *read)
    with closing(Connection(node)) as http:
        began = now()
        http.send(revoke_request(user, admin))
        for reader in readers:
            while reader.request(*read).status != 401:
                if now() > began + 10:
                    sys.exit("a node still takes a revoked token")
        took_ms = 1000 * (now() - began)
        check_written(http.read())
    return took_ms


def steady_append_times_ms(nodes, admin, revocations_per_s):
    """200 appends a second. The nodes take turns. A revocation goes out just before an append, which is its worst moment."""
    rate, times, revoked = 200, [], 0
    with ExitStack() as stack:
        writers = [stack.enter_context(closing(Connection(node))) for node in nodes]
        # A connection has its next turn after more than two seconds, so nothing waits for its reply.
        revokers = [stack.enter_context(closing(Connection(node))) for node in nodes * 120]
        began = now()
        for number in range(rate * PHASE_SECONDS):
            time.sleep(max(0, began + number / rate - now()))
            while revoked < revocations_per_s * (number + 1) / rate:
                http = revokers[revoked % len(revokers)]
                if revoked >= len(revokers):
                    check_written(http.read())
                http.send(revoke_request(f"leaving{revoked}", admin))
                revoked += 1
            times.append(write_ms(writers[number % 3], append_request(number % 1000, admin)))
        seconds = now() - began
        for http in revokers[:revoked]:
            check_written(http.read())
    return times, revoked, seconds


def report_strong_log(nodes):
    folders = [Path(node.directory, NATS) for node in nodes]
    sizes = [sum(map(size_of, folder.glob("NEEDLETAIL/streams/*_S/msgs/*"))) for folder in folders]
    report("  files of the strong log, the largest of three nodes, MiB", max(sizes) / (1 << 20))


def revocations():
    with cluster(environment={"JWT_SECRET": SIGNING_KEY}) as nodes:
        admin, readers = log_in(nodes[0], "admin", ADMIN), [Connection(node) for node in nodes]
        nodes[0].expect(200, "PUT", "/members", {"read": "authenticated"}, admin)
        for node in nodes:
            eventually(lambda: node.request("GET", "/members/key/none").status == 401, "the rule does not arrive")
        tries = range(3 if IS_SMOKE else 30)
        times = [revocation_ms(nodes[number % 3], readers, f"user{number}", admin) for number in tries]
        report("from a revocation until three idle nodes refuse, p50 ms", median(times), "<= 20")
        report(f"  worst of {len(times)}, ms", max(times))
        report_strong_log(nodes)
        for revocations_per_s in 0, 10_000 / 60:
            times, revoked, seconds = steady_append_times_ms(nodes, admin, revocations_per_s)
            report(f"{len(times)} appends beside {revoked} revocations in {seconds:.0f} s, p50 ms", median(times))
            report("  p99 ms", p99(times))
            report_strong_log(nodes)


def memory_kills(folder):
    texts = [file.read_text() for file in [folder / "memory.events", folder / "memory.oom_control"] if file.exists()]
    return sum(map(int, re.findall(r"oom_kill (\d+)", "".join(texts))))


def small():
    for cpus, get_bar, event_bar in [(0.5, 1, 5), (0.25, 20, 20)]:
        with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
            launchers, groups = zip(*(stack.enter_context(limited(name, cpus)) for name in "abc"))
            nodes = stack.enter_context(cluster(3, launchers))
            delays = delays_ms(nodes, log_in(nodes[0], "admin", ADMIN), 5000 // SHARE, 300, 3 * SECONDS)
            times = [next(delays)]
            reads = pool.submit(
                load,
                "get",
                nodes[0],
                "--keys",
                10,
                "--fill",
                "--connections",
                8,
                "--rate",
                500,
                "--duration",
                f"{2 * SECONDS}s",
            )
            times += delays
            report(
                f"{cpus} CPU and 512 MB a node, 300 writes a second: GET p99 ms",
                reads.result()["latencies_ns"]["latency"]["p99"] / 1e6,
                f"<= {get_bar}",
            )
            report("  events on another node, p99 ms", p99(times), f"<= {event_bar}")
            report("  killed for memory", sum(memory_kills(folder) for group in groups for folder in group), "= 0")


class Audience:
    """One stream for each key. A stream that ends waits as its `retry:` says, and resumes on the next node.
    It counts as reconnecting until that node answers, and does not hold up the other streams meanwhile."""

    def __init__(self, nodes, count):
        self.nodes, self.selector, self.away_max = nodes, selectors.DefaultSelector(), 0
        self.all = [SimpleNamespace(key=key, node_index=key, id=None, value=None, retry=1) for key in range(count)]
        self.away, self.connecting = [], set()
        for one in self.all:
            assert self.connect(one) is True
        while self.connecting:
            self.turn()
        self.away_max = 0

    def connect(self, one):
        one.node_index, one.due = one.node_index + 1, now()
        with suppress(OSError):
            one.stream = subscribe(self.nodes[one.node_index % 3], one.key, one.id)
            self.selector.register(one.stream.socket, selectors.EVENT_READ, one)
            self.connecting.add(one.key)
            return True

    def take(self, one, piece):
        self.connecting.discard(one.key)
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
        self.away_max = max(self.away_max, len(self.away) + len(self.connecting))
        self.away = [one for one in self.away if now() < one.due or not self.connect(one)]


def rolling():
    count, acknowledged = 3000 // SHARE, {}
    with cluster() as nodes, ThreadPoolExecutor(2) as pool:
        admin, audience = log_in(nodes[0], "admin", ADMIN), Audience(nodes, count)

        def restart():
            for node in nodes:
                node.drain()
                node.start().wait_ready()
                await_replication(nodes)

        def write():
            """Each write also makes a key of its own, so that a later write cannot hide its loss."""
            node_index, began = 0, now()
            while True:
                with suppress(OSError), closing(Connection(nodes[node_index % 3])) as http:
                    while True:
                        number = len(acknowledged)
                        time.sleep(max(0, began + number / 250 - now()))
                        if (
                            http.request("POST", "/live/store", {number % count: number, f"w{number}": 1}, admin).status
                            != 200
                        ):
                            break
                        acknowledged[f"w{number}"] = number
                        if restarts.done():
                            return
                if restarts.done() and restarts.exception():
                    return
                node_index += 1

        restarts = pool.submit(restart)
        writes = pool.submit(write)
        while not writes.done():
            audience.turn()
        restarts.result(), writes.result()
        await_replication(nodes)
        last, end = {number % count: number for number in acknowledged.values()}, now() + 10
        while (behind := sum(one.value != last.get(one.key) for one in audience.all)) and now() < end:
            audience.turn()
        lost = max(len(acknowledged.keys() - node.request("GET", "/live/keys?prefix=w").json) for node in nodes)
    report(f"rolling restart at 500 writes a second: lost of {len(acknowledged)} new keys", lost, "= 0")
    report(f"  subscribers of {count} that lack their last write", behind, "= 0")
    report("  largest share of streams that reconnect", audience.away_max / count, "<= 0.1")


def turns(nodes):
    """How many turns took at most 2.1 ms, the histogram's nearest bound, and how many there were.

    A turn includes the time in which other processes had its core.
    """
    text = "".join(node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode() for node in nodes)
    rows = re.findall(r'turn_duration_seconds_bucket{le="(.*)"} (\d+)', text)
    return [sum(int(count) for bound, count in rows if bound.startswith(wanted)) for wanted in ["0.00209", "+Inf"]]


def join():
    with cluster(1) as nodes:
        for node, count, bar in [(nodes[1], 100_000 // SHARE, "<= 1"), (nodes[2], 1_000_000 // SHARE, "< 30")]:
            load(
                "put",
                nodes[0],
                "--table",
                "default",
                "--keys",
                count,
                "--requests",
                count,
                "--size",
                100,
                "--distribution",
                "sequential",
                "--connections",
                1,
                "--pipeline",
                100,
            )
            others = nodes[: nodes.index(node)]
            favour_shards(others)
            await_replication(others)
            eventually(
                lambda: nodes[0].request("GET", "/metrics").json.get("queue_size", 0) == 0, "the engine stays behind"
            )
            before, began = turns(others), now()
            node.start(nodes[0]).wait_ready()
            report(f"a node joins {count} records and is ready, s", now() - began, bar)
            short, total = (after - earlier for after, earlier in zip(turns(others), before))
            report(f"  of {total} turns of the others, longer than 2.1 ms", total - short, "= 0")
            assert node.redis("DBSIZE") == count


def start():
    def seconds_until(condition, began):
        while now() < began + 60:
            with suppress(OSError):
                if condition():
                    return now() - began
            time.sleep(0.005)
        sys.exit("the node does not start")

    def is_ready():
        return third.request("GET", "/ready").status == 200

    def join_seconds():
        # The engines' heartbeats come once a second, and a join that follows another at once would always meet the same phase.
        time.sleep(1 + len(joins) / 3)
        began = now()
        third.start(nodes[0])
        return seconds_until(is_ready, began)

    joins, reads, ready, count = [], [], [], 100_000 // SHARE
    for last in [False, False, True]:
        with cluster(2) as nodes:
            third = nodes[2]
            joins.append(join_seconds())
            if not last:
                continue
            admin = log_in(nodes[0], "admin", ADMIN)
            for first in range(0, count, 1000):
                nodes[0].expect(200, "POST", "/shop/store", dict.fromkeys(range(first, first + 1000), "x" * 100), admin)
            for _ in range(3):
                await_replication(nodes)
                third.drain()
                began = now()
                third.start()
                reads.append(
                    seconds_until(
                        lambda: third.request("GET", f"/shop/key/{count - 1}", None, admin).status == 200, began
                    )
                )
                ready.append(seconds_until(is_ready, began))
    report("an empty third node joins and is ready, median of 3, s", median(joins), "<= 1")
    report(f"a node restarts with {count} records and serves reads, s", median(reads), "<= 1")
    report("  is ready, s", median(ready))


def processor_s(pids):
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def idle_counters(nodes):
    """What all nodes have used so far. The bytes are those between the engines, with TLS but without TCP's headers."""
    routes = " or ".join(f"sport = :{node.port + ENGINE_OFFSET}" for node in nodes)
    sockets = subprocess.check_output(["ss", "-tinH", routes], text=True)
    return {
        "% of a CPU for the node": 100 * processor_s(node.process.pid for node in nodes),
        "% of a CPU for its engine": 100 * processor_s(node.engine_pid() for node in nodes),
        "bytes a second to the others": sum(map(int, re.findall(r" bytes_(?:sent|received):(\d+)", sockets))),
        "packets a second to the others": sum(map(int, re.findall(r" segs_(?:out|in):(\d+)", sockets))),
    }


def report_idle_cost(nodes):
    # For a few seconds after a join, the nodes check their streams more often.
    time.sleep(2 * SECONDS)
    before = idle_counters(nodes)
    began = now()
    time.sleep(3 * SECONDS)
    seconds = now() - began
    for name, count in idle_counters(nodes).items():
        report(f"  an idle member: {name}", (count - before[name]) / seconds / len(nodes))


def report_pauses(what, pauses_s, bar=""):
    report(f"  {what}, median s", median(pauses_s), bar)
    report(f"    worst of {len(pauses_s)}, s", max(pauses_s))


def default_heartbeat_ms():
    text = subprocess.check_output([BINARY, "--help-all"], text=True)
    return int(re.search(r"--hf MS.*?(\d+)ms", text, re.DOTALL)[1])


def etcd_pause_s(members, fault):
    leader = etcd_leader(members)
    survivors = [member for member in members if member is not leader]
    with Writers(survivors, Etcd.put) as writers:
        writers.await_more()
        leader.process.send_signal(fault)
        writers.await_more()
    if fault == signal.SIGSTOP:
        leader.process.send_signal(signal.SIGCONT)
    else:
        leader.process.wait()
        leader.start()
    writers.check_stored(etcd_leader(members).keys(writers.prefix), "etcd")
    return writers.longest_pause_s()


def rested_failover(three, fault):
    # For twice --ttl after its return, the last round's victim declares nobody dead. Appends would wait for that.
    time.sleep(0 if IS_SMOKE else 2)
    return three.fail_over(fault)


def failover():
    if not shutil.which("etcd"):
        sys.exit("etcd is missing: apt-get install etcd-server")
    default_ms = default_heartbeat_ms()
    for heartbeat_ms, bar in [(100, "<= 1"), (300, "<= 1.3")]:
        print(f"--hf {heartbeat_ms}" + (", the default" if heartbeat_ms == default_ms else ""))
        with cluster(options=["--hf", str(heartbeat_ms)]) as nodes:
            three = StrongCluster(nodes)
            three.await_stable()
            report_idle_cost(nodes)
            for name, fault in FAULTS.items():
                rounds = [rested_failover(three, fault) for _ in range(ROUNDS)]
                report_pauses(f"{name}: pause of strong writes", [one.strong_s for one in rounds], bar)
                report_pauses(f"{name}: pause of appends", [one.append_s for one in rounds], "<= 2")
    # Ten heartbeats for a timeout, as in etcd's defaults.
    for options in [[], ["--election-timeout", "150", "--heartbeat-interval", "15"]]:
        print("etcd", " ".join(options) or "with its defaults")
        with etcd_cluster(*options) as members:
            for name, fault in [("kill -9", signal.SIGKILL), ("SIGSTOP", signal.SIGSTOP)]:
                report_pauses(f"{name}: pause of writes", [etcd_pause_s(members, fault) for _ in range(ROUNDS)])
    print("No acknowledged write was lost.")


if __name__ == "__main__":
    parts = {
        part.__name__: part
        for part in [heard, eventual, home, strong, appends, small, rolling, join, start, failover, revocations]
    }
    names = [argument for argument in sys.argv[1:] if argument != "--smoke"] or list(parts)
    if set(names) - set(parts):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name in names:
        parts[name]()
