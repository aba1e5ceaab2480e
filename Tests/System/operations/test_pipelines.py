"""Pipelines whose requests travel between shards together, beside those that have to travel alone."""

import random
import re
import socket
import struct
from binascii import crc_hqx
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from select import select

from harness import SEED, until
from harness.ftp import make_certificate
from harness.http1 import Connection, Origin, encode_request
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import Stream
from harness.threads import stopped_thread

SECRET = "a secret of the tests"
SHARDS = 3
#: Short values, and those around the sizes of a slot's buffer and of a block.
LENGTHS = [0, 5, 50, 300, 300, 300, 700, 1700, 2100, 9000, 15_900, 16_300, 70_000]


@contextmanager
def start(home, *options):
    """The drain at its end finds slots and memory that were not given back."""
    with Node(
        binary(), home + "/data", "--test-routes", *options, shards=SHARDS, env={"ADMIN_PASSWORD": SECRET}
    ) as node:
        node.token = Connection(node.wait_ready()).token("alice", SECRET)
        yield node
        node.drain()


def log_in(node, user="admin"):
    redis = Redis(node)
    redis("AUTH", user, SECRET)
    return redis


def key_on(shard, stem):
    names = (f"{stem}{number}" for number in count())
    return next(name for name in names if crc_hqx(name.encode(), 0) % 16384 // 128 % SHARDS == shard % SHARDS)


def get(key, token=None):
    return encode_request("GET", f"/default/key/{key}", token=token)


def put(node, key, value):
    return encode_request("PUT", f"/default/key/{key}", {"value": value}, node.token)


def store(node, values):
    http = Connection(node)
    for key, value in values.items():
        http.send(put(node, key, value))
        assert http.read().status == 201


def connect(node):
    """A connection and its shard. The shard has seen the table and the header fields, as plain reads need."""
    http = Connection(node)
    shard = http.request("GET", "/_test/shard").json["shard"]
    http.request("GET", "/default/key/none")
    return http, shard


def connect_to(node, shard):
    """A new connection goes to the shard with the fewest, so the others stay open meanwhile."""
    tried = [connect(node)]
    while tried[-1][1] != shard:
        tried.append(connect(node))
    return tried[-1][0]


def read(http):
    """The value of the next reply, or its status if that is not 200."""
    answer = http.read()
    return answer.json["value"] if answer.status == 200 else answer.status


def metric(node, name):
    text = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
    return sum(map(int, re.findall(rf"^needletail_{name}\S* (\d+)$", text, re.M)))


@contextmanager
def locked(node, key):
    """A script holds the key. Once it is overdue, -BUSY shows that, while requests over HTTP wait."""
    holder, admin = log_in(node), log_in(node)
    admin("CONFIG", "SET", "lua-time-limit", 1)
    holder.send_only(["EVAL", "while true do end", 1, key])
    probes = []

    def is_busy():
        # A probe that comes before the script is overdue gets no reply.
        probes.append(log_in(node))
        probes[-1].send_only(["EXISTS", key])
        answered, _, _ = select([probe.socket for probe in probes], [], [], 0.1)
        return any(one.recv(1024).startswith(b"-BUSY") for one in answered)

    until(is_busy, "the script does not hold its key", node)
    yield
    admin("SCRIPT", "KILL")
    with suppress(Refusal):
        holder.reply()


def mix_reads_and_writes(node):
    dice = random.Random(SEED)
    keys = [f"k{number}" for number in range(40)]
    values = {key: key for key in keys[3:]}
    store(node, values)
    requests, expected = [], []
    for number in range(3000):
        key = dice.choice(keys)
        if key in values and dice.random() < 0.04:
            values[key] = str(number) + "v" * dice.choice(LENGTHS)
            requests.append(put(node, key, values[key]))
            expected.append(201)
        requests.append(get(key))
        expected.append(values.get(key, 404))
    http, _ = connect(node)
    with ThreadPoolExecutor() as pool:
        pool.submit(http.send, b"".join(requests))
        for number, value in enumerate(expected):
            assert read(http) == value, number
    http.close()


def test_reads_see_the_writes_before_them_and_no_later_one(home):
    with start(home) as node:
        mix_reads_and_writes(node)


def test_reads_keep_their_order_while_some_wait_for_the_disk(home):
    with start(home, "--fsync", "always") as node:
        mix_reads_and_writes(node)


def test_reads_keep_their_order_when_few_may_be_in_flight(home):
    with start(home, "--test-limit", "pipeline-depth=1", "--test-limit", "turn-requests=21") as node:
        mix_reads_and_writes(node)


def test_a_locked_key_delays_no_earlier_reply_and_no_later_write_overtakes_its_read(home):
    with start(home) as node:
        store(node, {key_on(shard, stem): stem for shard in range(SHARDS) for stem in ("near", "far", "held")})
        http, shard = connect(node)
        near, far, held = key_on(shard, "near"), key_on(shard + 1, "far"), key_on(shard + 1, "held")
        with locked(node, held):
            # The reply before the locked key follows a plain reply, or one of the general path.
            other = connect_to(node, shard)
            other.send(get(key_on(shard + 1, "none")) + get(near) + get(held))
            assert [read(other), read(other)] == [404, "near"]
            http.send(b"".join(map(get, [near, far, near, held, far, near])) + put(node, held, "new") + get(held))
            assert [read(http) for _ in range(3)] == ["near", "far", "near"]
            assert bytes(http.unread) == b""
        assert [read(http) for _ in range(5)] == ["held", "far", "near", 201, "new"]
        assert read(other) == "held"


def test_clients_that_leave_with_reads_in_flight_leave_nothing_to_the_next_ones(home):
    with start(home) as node:
        keys = [f"k{number}" for number in range(20)]
        store(node, {key: key for key in [*keys, "held"]})
        with locked(node, "held"):
            for _ in range(12):
                http, _ = connect(node)
                http.send(b"".join(map(get, [*keys, "held"] * 3)))
                assert read(http) == "k0"
                http.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                http.close()
            later = [connect(node)[0] for _ in range(12)]
        for http in later:
            http.send(b"".join(map(get, keys)))
            http.socket.shutdown(socket.SHUT_WR)
            assert [read(http) for _ in keys] == keys


def test_each_read_of_a_pipeline_has_the_rights_of_its_own_token(home):
    with start(home) as node:
        keys = [key_on(shard, "k") for shard in range(SHARDS)]
        store(node, {key: key for key in keys})
        hidden = [key_on(shard, "hidden") for shard in range(SHARDS)]
        redis = log_in(node)
        for key in hidden:
            redis("SET", key, "secret")
        admin = Connection(node).token("admin", SECRET)
        # A shard remembers the last header fields, and those of each connection.
        http, shard = connect(node)
        other = connect_to(node, shard)
        for key in hidden:
            other.send(get(key, admin))
            assert read(other) == "secret"
            http.send(get(key, admin) + get(key) + b"".join(map(get, keys)))
            assert [read(http) for _ in range(2 + SHARDS)] == ["secret", 401, *keys]
        http.expect(200, "PUT", "/default", {"read": "admin"}, admin)
        http.send(b"".join(map(get, keys * 6)))
        assert {read(http) for _ in keys * 6} == {401}


def test_the_longest_keys_and_replies_pass_full_mailboxes(home):
    with start(home) as node:
        values = {key_on(0, str(number) * 1020): str(number) * 1500 * number for number in range(10)}
        store(node, values)
        clients = [connect(node) for _ in range(24)]
        # The keys' shard reads no mail meanwhile.
        busy = next(http for http, shard in clients if shard == 0)
        busy.send(encode_request("GET", "/_test/compute?ms=100"))
        for http, _ in clients:
            http.send(b"".join(map(get, values)) * 5)
        busy.read()
        for http, _ in clients:
            for value in [*values.values()] * 5:
                assert read(http) == value


def test_a_client_that_reads_nothing_is_served_only_up_to_its_bounds(home):
    with start(home, "--client-memory", "16MiB") as node:
        values = {f"k{number}": str(number) * 1500 * (1 + number % 2 * 9) for number in range(10)}
        store(node, values)
        slow, _ = connect(Origin(node, "127.0.0.1", is_slow=True))
        http, _ = connect(node)
        reads = b"".join(map(get, values))
        with ThreadPoolExecutor() as pool:
            pool.submit(slow.send, reads * 300)
            for _ in range(100):
                http.send(reads)
                assert [read(http) for _ in values] == [*values.values()]
            assert metric(node, "client_memory_used_bytes") <= metric(node, "client_memory_limit_bytes")
            assert metric(node, "block_pool_used_bytes") < 1 << 20
            for value in [*values.values()] * 300:
                assert read(slow) == value


def test_redis_replies_pass_a_muted_command_and_do_not_wait_for_a_blocked_one(home):
    with start(home) as node:
        redis, pusher = log_in(node), log_in(node)
        keys = [key_on(shard, "k") for shard in range(SHARDS)]
        redis.pipeline(*(["SET", key, key] for key in keys))
        for key in keys:
            for queue in (key_on(shard, "queue") for shard in range(SHARDS)):
                redis.send_only(
                    ["GET", key],
                    ["ECHO", "a"],
                    ["CLIENT", "REPLY", "SKIP"],
                    ["GET", key],
                    ["ECHO", "b"],
                    ["GET", key],
                    ["ECHO", "c"],
                    ["BLPOP", queue, 0],
                    ["GET", key],
                )
                assert [redis.reply() for _ in range(5)] == [key, "a", "b", key, "c"]
                pusher("RPUSH", queue, "job")
                assert [redis.reply(), redis.reply()] == [[queue, "job"], key]


def test_a_drain_waits_for_accepted_messages_that_have_not_reached_their_shard(home):
    with start(home, "--stream-buffer", "64MiB") as node:
        publisher, key = connect_to(node, 0), key_on(0, "busy")
        store(node, {key: "first"})
        path = f"/default/subscribe/{key}"
        subscribers = [Stream(node, path) for _ in range(SHARDS)]
        for subscriber in subscribers:
            assert subscriber.event()["value"]["value"] == "first"
        # A shard takes fewer than these from its mailbox in one turn.
        numbers = list(range(100))
        with stopped_thread(node, "shard-1"):
            for number in numbers:
                publisher.expect(202, "POST", f"/default/publish/{key}", {"value": [number, "x" * 60_000]}, node.token)
            node.process.terminate()
            until(lambda: " draining " in node.log(), "the node does not drain", node)
        for subscriber in subscribers:
            assert [event["value"]["value"][0] for event in iter(subscriber.event, {"event": "bye"})] == numbers
            subscriber.close()
        node.process.wait(node.timeout_s)


def test_a_plain_read_that_is_too_long_for_a_redirect_is_refused(home):
    origin = "https://" + "o" * 255
    longest_head = "--cors-origin", origin, "--quota-keys", "10"
    with Node(binary(), home + "/data", "--tls-only", *make_certificate(binary(), home), *longest_head) as node:
        http = Connection(node.wait_listening())
        longest = "/".ljust(1024 - len("node"), "a")
        for path, status in ("/" + "a" * 3000, 403), (longest + "a", 403), (longest, 308):
            # The earlier replies leave less and less of the block.
            for earlier in range(20):
                http.send(
                    b"".join(
                        encode_request("GET", one, headers=[f"Origin: {origin}"]) for one in ["/"] * earlier + [path]
                    )
                )
                replies = [http.read() for _ in range(earlier + 1)]
                assert [reply.status for reply in replies] == [308] * earlier + [status]
        assert replies[-1].headers["location"] == "https://node" + longest
        http.send(b"GET / HTTP/1.1\r\nHost: " + b"h" * 16_300 + b"\r\n\r\n")
        assert http.read().status == 403
