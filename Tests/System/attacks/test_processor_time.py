"""The attack on time: no user and no address makes others wait for more than a tenth of a second.

For each command of COMMAND DOCS and each route of /openapi.json, the forms of forms.py are timed alone. Then one user
sends the dearest on many connections at once, against large values on both shards. Where a route needs no login, an
anonymous address sends it. Meanwhile another user reads, and a backend's appends must reach a subscriber.

The gate judges a wait by the processor time of the shards, and allows for a slow processor.
NEEDLETAIL_MEASURE=1 makes no such allowance, and also judges the wait by the clock.
`-k sort` or `-k patch` chooses cases. The bound is for a release build.
"""

import itertools
import json
import math
import resource
import shutil
import ssl
import string
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from socket import SHUT_WR
from typing import NamedTuple

import pytest

from attacks.floods import (
    SHARDS,
    WAIT_S_MAX,
    Bystander,
    Flood,
    HTTP2Session,
    ReplayedHellos,
    Shards,
    SharedSessions,
    Watch,
    connect_to,
    has_shaken_hands,
    key_on,
)
from attacks.forms import (
    BODIES,
    KEY,
    MB,
    MEMBERS,
    TARGET,
    TYPES,
    VALUE_BYTES,
    encoded,
    fill_stream,
    keep_large_values,
    long_forms,
    names_records,
    read_tables,
    renamed,
    route_target,
    short_forms,
)
from harness import MEASURING, channels, until
from harness.bystander import SETTINGS
from harness.ftp import make_certificate
from harness.http1 import Connection, Origin, encode_request
from harness.machine import need
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import UPGRADE, Socket
from harness.websocket import frame

pytestmark = pytest.mark.early

#: For a new TLS connection and its first read, by the clock.
CONNECT_S_MAX = 0.2
#: A journal on a busy disk can delay an append while the shards compute, but not every time.
TRIES = 3

#: The work of a flood for each shard. A node that served it in the order of arrival would be beyond the bound.
FLOOD_S = 0.2
#: The gate first sends this part of a flood. A wait grows at most as the flood does. So the whole flood
#: follows only if the wait is beyond the same part of the bound.
TRIAL_PART = 1 / 5
#: A request that is timed alone is dropped after this time. Some replies would go on for seconds.
ALONE_S_MAX = 0.05
CONNECTIONS_MAX = 256
#: A form is cheap if this many on each connection are less than a flood. It then gets a brief one.
PIPELINE_MAX = 3
BRIEF_CONNECTIONS, BRIEF_PIPELINE, BRIEF_BYTES = 4, 16, 64 * 1024
#: One user's unfinished requests may take half of the body budget.
FLOOD_BYTES_MAX = 28 * MB
#: How often the arguments that may repeat are repeated. Both counts are within limits on arguments.
REPEATS = [1000, 30_000]
SMALL_KEYS = 20_000

SECRET = "a secret of the tests"
ATTACKER_ADDRESS, PROXY_ADDRESS = "127.2.0.1", "127.8.0.1"
FORWARDED_ATTACKER, FORWARDED_BYSTANDER = "203.0.113.66", "198.51.100.7"
#: No request is refused for its rate, which /v1 has by default, and no timeout ends a connection on a slow machine.
OPTIONS = [
    "--test-routes",
    "--max-memory",
    "512MiB",
    "--client-memory",
    "256MiB",
    "--quota-bytes",
    "256MiB",
    "--fsync",
    "no",
    "--test-limit",
    "snapshot-after=512MiB",
    "--cors-origin",
    "https://app.example",
    "--trusted-proxy",
    PROXY_ADDRESS,
    "--rate",
    "1000000/s",
    "--test-limit",
    "idle-timeout=1h",
    "--test-limit",
    "header-timeout=1h",
    "--test-limit",
    "body-timeout=1h",
]

#: The kinds of value for the commands of a group. Beside TYPES, `keys` are many small records with one prefix,
#: `fields` is JSON of tiny fields, `empty` is JSON without any, `private` is a value below /v1, and `file` is a file.
KINDS = {
    "string": ["string"],
    "bitmap": ["string"],
    "hyperloglog": ["string"],
    "list": ["list"],
    "hash": ["hash"],
    "set": ["set"],
    "sorted-set": ["zset"],
    "geo": ["zset"],
    "stream": ["stream"],
    "generic": TYPES[:-1],
}
#: The command that measures a value, and its reply for a whole one.
SIZES = {
    "string": ("STRLEN", VALUE_BYTES),
    "json": ("STRLEN", VALUE_BYTES),
    "list": ("LLEN", MEMBERS),
    "hash": ("HLEN", MEMBERS),
    "set": ("SCARD", MEMBERS),
    "zset": ("ZCARD", MEMBERS),
    "stream": ("XLEN", MEMBERS),
}
PATHS = {"private": "/v1/kv/", "file": "/file/mallory/"}


@cache
def tiny_fields(count):
    """A JSON object whose names are as short as they can be."""
    letters = string.ascii_letters + string.digits
    names = ("".join(name) for length in itertools.count(1) for name in itertools.product(letters, repeat=length))
    return ('{"' + '":0,"'.join(itertools.islice(names, count)) + '":0}').encode()


def as_value(text):
    return b'{"value":' + text + b"}"


#: These fill 256 KiB, and 8 MiB.
SOME_FIELDS, MOST_FIELDS = 32_000, 950_000
LARGE_BODIES = {
    "PATCH": [tiny_fields(SOME_FIELDS)],
    "PUT": [as_value(tiny_fields(SOME_FIELDS))],
    "POST": [as_value(tiny_fields(SOME_FIELDS)), tiny_fields(SMALL_KEYS // 2), ["absent"] * SOME_FIELDS],
}


@cache
def key_of(kind, shard):
    return key_on(shard, f"large-{kind}")


class Form(NamedTuple):
    """One request. `text` makes its bytes for the large value of a shard, and `connect` opens some connections for it."""

    name: str
    kind: str
    text: Callable
    connect: Callable


class Arena:
    """A node, an attacker who owns a large value of each kind on each shard, and a bystander."""

    def __init__(self, node, tls):
        self.node, self.tls = node, tls
        self.shards = Shards(node)
        if not MEASURING:
            self.shards.share_one_processor()
        self.bystander = Bystander(node, self.shards)
        self.attacker, self.proxy = Origin(node, ATTACKER_ADDRESS), Origin(node, PROXY_ADDRESS)
        self.has_kept_values = False
        self.log_in()

    def log_in(self):
        self.http = Connection(self.attacker)
        self.token = self.http.token("mallory", SECRET)
        (self.redis,) = self.redis_links(1)

    # The attacker's connections.

    def http_links(self, count):
        return [Connection(self.attacker) for _ in range(count)]

    def redis_links(self, count):
        links = [Redis(self.attacker) for _ in range(count)]
        for link in links:
            link.send_only(("AUTH", "mallory", SECRET))
        for link in links:
            assert link.reply() == "OK"
        return links

    def websockets(self, count, path="/ws"):
        links = self.http_links(count)
        for link in links:
            link.send(encode_request("GET", path, token=self.token, headers=UPGRADE))
        for link in links:
            assert link.head().status == 101
        return links

    # Its forms. KEY stands for the large value.

    def command(self, kind, arguments, connect=None):
        text = encoded(*arguments)

        def for_shard(shard):
            return renamed(renamed(text, KEY, key_of(kind, shard)), TARGET, key_of("target", 1 - shard))

        name = " ".join(map(str, arguments[:12])) + (f" … ({len(arguments)} words)" if len(arguments) > 12 else "")
        return Form(name, kind, for_shard, connect or self.redis_links)

    def route(self, kind, method, target, body=None, is_anonymous=False, headers=()):
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()

        def for_shard(shard):
            key = key_of(kind, shard)
            content = body and body.replace(f'"{KEY}"'.encode(), f'"{key}"'.encode())
            return encode_request(
                method, target.replace(KEY, key), content, None if is_anonymous else self.token, headers
            )

        name = f"{method} {target[:60]}" + (f" with {len(body)} bytes of {body[:14].decode()}" if body else "")
        return Form(name, kind, for_shard, self.http_links)

    def operation(self, kind, op, **members):
        def for_shard(shard):
            text = json.dumps({"id": 1, "op": op, **members}, separators=(",", ":"))
            return frame(text.replace(f'"{KEY}"', f'"{key_of(kind, shard)}"').encode())

        return Form(f"{op} with {', '.join(members) or 'nothing'}", kind, for_shard, self.websockets)

    # Its values.

    def restore(self, kind, shards=SHARDS):
        """Stores the values again if an earlier request has changed them much."""

        def is_restored():
            try:
                self.redis("UNLINK", *(key_of("target", shard) for shard in SHARDS))
                for shard in shards:
                    if not self.is_whole(kind, key_of(kind, shard)):
                        self.fill(kind, key_of(kind, shard))
                return True
            except ConnectionError:
                # A full pool may close any connection of the attacker.
                self.log_in()
            except Refusal as refusal:
                if not str(refusal).startswith("TRYAGAIN writes arrive faster"):
                    raise
            return False

        until(is_restored, "the attacker can't store its values", pause=0.02)

    def is_whole(self, kind, key):
        if kind == "keys":
            return self.redis("EXISTS", f"{key}:0", f"{key}:{SMALL_KEYS // 2 - 1}") == 2
        if kind == "fields":
            return self.redis("STRLEN", key) >= len(tiny_fields(SOME_FIELDS))
        if kind == "empty":
            return self.redis("STRLEN", key) == len("{}")
        if kind in PATHS:
            self.http.send(encode_request("HEAD", PATHS[kind] + key, token=self.token))
            return self.http.head().headers.get("content-length") == str(VALUE_BYTES)
        command, size = SIZES[kind]
        try:
            if kind == "stream" and not self.is_half_pending(key):
                return False
            return is_near(self.redis(command, key), size)
        except Refusal:
            return False

    def is_half_pending(self, key):
        """A consumer with a long name would also use up the attacker's quota."""
        count, _, _, consumers = self.redis("XPENDING", key, "g")
        return is_near(count, MEMBERS // 2) and all(len(name) == 1 for name, _ in consumers)

    def fill(self, kind, key):
        self.redis("UNLINK", key)
        if kind == "keys":
            self.redis("MSET", *(argument for number in range(SMALL_KEYS // 2) for argument in (f"{key}:{number}", 1)))
        elif kind == "fields":
            self.fill_with_fields(key)
        elif kind == "empty":
            self.http.expect(201, "PUT", f"/key/{key}", {"value": {}}, self.token)
        elif kind == "string":
            self.redis("SETRANGE", key, VALUE_BYTES - 1, "x")
        elif kind in PATHS:
            answer = self.http.request("PUT", PATHS[kind] + key, bytes(VALUE_BYTES), self.token)
            if answer.status >= 300:
                raise AssertionError(f"the attacker's {kind} was answered {answer}")
        elif kind == "stream":
            fill_stream(self.redis, key)
        else:
            if not self.has_kept_values:
                keep_large_values(self.redis, self.http, self.token)
                self.has_kept_values = True
            self.redis("COPY", f"kept:{kind}", key)

    def fill_with_fields(self, key):
        """Stores as many fields as the node accepts."""
        for count in MOST_FIELDS, MOST_FIELDS // 2, MOST_FIELDS // 4, MOST_FIELDS // 8, MOST_FIELDS // 16, SOME_FIELDS:
            answer = self.attacker.request("PUT", f"/key/{key}", as_value(tiny_fields(count)), self.token)
            if answer.status != 413:
                break
        assert answer.status == 201

    # The attack.

    def cost_s(self, form):
        """The processor time of one request alone."""
        self.restore(form.kind, SHARDS[:1])
        (link,) = form.connect(1)
        text = form.text(0)
        self.shards.await_idle()
        before = self.shards.total_s()
        with Flood() as flood:
            flood.add(link, text)
            flood.finish(self.shards, end_s=before + ALONE_S_MAX)
        self.shards.await_idle()
        return self.shards.total_s() - before

    def dearest(self, forms):
        """Returns the cost and the form."""
        costs = [(self.cost_s(form), form) for form in forms]
        return max(costs, key=lambda pair: pair[0])

    def attack_with_dearest(self, forms_for, kinds):
        """`forms_for` makes the forms for a kind of value. The plainest of them finds the dearest kind."""
        kind = kinds[0]
        if len(kinds) > 1:
            kind = self.dearest(next(forms_for(kind)) for kind in kinds)[1].kind
        cost_s, form = self.dearest(forms_for(kind))
        self.attack(form, cost_s)

    def attack(self, form, cost_s=None, size=None, steps=None):
        """`size` is the number of connections, and that of the requests on each. By default the form's cost decides."""
        cost_s = cost_s or self.cost_s(form)
        texts = [form.text(shard) for shard in SHARDS]
        connections, pipeline = size or flood_size(cost_s, len(texts[0]))
        # The first request lacks its last byte until all connections are ready.
        parts = [(text[:-1], text[-1:] + text * (pipeline - 1)) for text in texts]

        def play(count):
            self.restore(form.kind)
            with Flood() as flood:
                for number, link in enumerate(form.connect(count)):
                    # New connections alternate between the shards, so half of the requests cross to the other one.
                    flood.add(link, *parts[(number + 1) // 2 % 2])
                return Watch(self.shards, flood, steps or self.bystander.steps()).run(min(cost_s, ALONE_S_MAX))

        what = (
            f"{connections} connections with {pipeline} × {form.name} on `{form.kind}` ({cost_s * 1000:.1f} ms alone)"
        )
        if not (MEASURING or size or is_cheap(cost_s)):
            count = max(math.ceil(connections * TRIAL_PART), len(SHARDS))
            waits = self.waits_beside(what, partial(play, count))
            if max(wait.processor_s for wait in waits.values()) <= WAIT_S_MAX * count / connections:
                return
        self.judge(what, partial(play, connections))

    def waits_beside(self, what, play):
        self.shards.calibrate()
        try:
            waits = play()
        except AssertionError as failure:
            # Its connections may have unread replies.
            self.bystander = Bystander(self.node, self.shards)
            raise AssertionError(f"beside {what}, {failure}") from None
        self.shards.await_idle()
        return waits

    def judge(self, what, play, wall_s_max=WAIT_S_MAX):
        """`play` returns the longest wait of each step. So does this, for the try that has passed."""
        for tries_left in reversed(range(TRIES)):
            waits = self.waits_beside(what, play)
            fault = fault_of(waits, wall_s_max)
            if not fault:
                return waits
            if tries_left:
                print(f"trying again: beside {what}, {fault}", flush=True)
        raise AssertionError(f"beside {what}, {fault}. All {TRIES} tries were beyond the bound")


def is_near(size, whole_size):
    return 0.8 * whole_size < size < 1.7 * whole_size


def is_cheap(cost_s):
    return cost_s * CONNECTIONS_MAX * PIPELINE_MAX < len(SHARDS) * FLOOD_S


def flood_size(cost_s, length):
    """The number of connections, and that of the requests on each."""
    if is_cheap(cost_s):
        return BRIEF_CONNECTIONS, min(BRIEF_PIPELINE, math.ceil(BRIEF_BYTES / length))
    count = math.ceil(len(SHARDS) * FLOOD_S / cost_s)
    count = min(max(count, 2 * len(SHARDS)), FLOOD_BYTES_MAX // length)
    return min(count, CONNECTIONS_MAX), math.ceil(count / CONNECTIONS_MAX)


def fault_of(waits, wall_s_max):
    step = max(waits, key=lambda step: waits[step].processor_s)
    if waits[step].processor_s > WAIT_S_MAX:
        return f"the bystander's {step} waited while a shard computed for {waits[step].processor_s:.3f} s"
    step = max(waits, key=lambda step: waits[step].wall_s)
    if MEASURING and waits[step].wall_s > wall_s_max:
        return f"the bystander's {step} waited for {waits[step].wall_s:.3f} s by the clock"
    return None


@contextmanager
def arena_with(options, home):
    options = [*OPTIONS, *options, *make_certificate(binary(), home)]
    tls = ssl.create_default_context(cafile=home + "/ca.pem")
    with Node(
        binary(), home + "/data", *options, shards=len(SHARDS), env={"ADMIN_PASSWORD": SECRET, **SETTINGS}
    ) as node:
        yield Arena(node.wait_ready(), tls)


@pytest.fixture(scope="module")
def arena(tmp_path_factory):
    with arena_with([], str(tmp_path_factory.mktemp("arena"))) as arena:
        yield arena
    # The journal can have 512 MiB, and pytest removes this folder only after the last test.
    shutil.rmtree(arena.node.directory)


def also_measured(test):
    return pytest.mark.gate(pytest.mark.measure(test))


# The rows of the tables.


def pytest_generate_tests(metafunc):
    commands, routes = read_tables()
    if metafunc.function is test_command:
        metafunc.parametrize(("group", "name", "docs"), commands, ids=[name for _, name, _ in commands])
    elif metafunc.function is test_route:
        ids = [f"{method} {path}" for method, path, _ in routes]
        metafunc.parametrize(("method", "path", "operation"), routes, ids=ids)


@also_measured
def test_command(arena, group, name, docs):
    short = short_forms(name, docs)

    def forms_for(kind):
        for arguments in short:
            yield arena.command(kind, [*name.split("|"), *arguments])
        for arguments in long_forms(name, docs, REPEATS):
            yield arena.command(kind, [*name.split("|"), *arguments])

    has_key = any(KEY in arguments for arguments in short)
    arena.attack_with_dearest(forms_for, KINDS.get(group, ["string"]) if has_key else ["keys"])


def kinds_of_route(method, path):
    if path.startswith("/v1/"):
        return ["private"]
    if path.startswith("/file/"):
        return ["file"]
    if "/log/" in path or "/append/" in path:
        return ["stream"]
    if not names_records(path):
        return ["keys"]
    if method in ("PUT", "PATCH"):
        return ["json"]
    if "{key}" not in path:
        return ["keys", "json", "zset"]
    # A stream takes long to fill again.
    return TYPES[:-1] if method == "DELETE" else TYPES


@also_measured
def test_route(arena, method, path, operation):
    is_public = {} in operation["security"] or not operation["security"]
    # By default only its owner may read a file.
    is_anonymous = is_public and not path.startswith("/file/")
    target = route_target("GET" if method == "HEAD" else method, path.replace("{path}", f"mallory/{KEY}"))
    bodies = BODIES.get(method, [None]) + LARGE_BODIES.get(method, [])

    def forms_for(kind):
        return (arena.route(kind, method, target, body, is_anonymous) for body in bodies)

    try:
        arena.attack_with_dearest(forms_for, kinds_of_route(method, path))
    finally:
        # The route may have ended the login.
        if arena.attacker.request("GET", "/apikeys", token=arena.token).status == 401:
            arena.log_in()


FIELDS = json.loads(tiny_fields(SOME_FIELDS))
#: The dearest form of each operation of /ws that can be dear.
OPERATIONS = [
    ("hash", "get", {"key": KEY}),
    ("keys", "put", {"key": KEY, "value": FIELDS}),
    ("keys", "publish", {"key": KEY, "value": FIELDS}),
    ("stream", "append", {"key": KEY, "value": FIELDS}),
    ("keys", "keys", {"limit": 10_000}),
    ("keys", "subscribe", {"prefix": KEY}),
    ("keys", "ping", {"unknown": FIELDS}),
]


@also_measured
@pytest.mark.parametrize(("kind", "op", "members"), OPERATIONS, ids=[op for _, op, _ in OPERATIONS])
def test_websocket_operation(arena, kind, op, members):
    arena.attack(arena.operation(kind, op, **members))


# Requests that need no login.


def attack_in_http2(arena, method, path, fields=()):
    def play():
        session = HTTP2Session(arena.attacker)
        with Flood() as flood:
            flood.add(session.link, b"", session.burst(3000, method, path, fields))
            return Watch(arena.shards, flood, arena.bystander.steps()).run(0.02)

    arena.judge(f"3000 streams of {method} {path}", play)


@also_measured
def test_metrics_on_many_streams_of_one_connection(arena):
    attack_in_http2(arena, "HEAD", "/metrics", [(b"accept", b"text/plain")])


@also_measured
def test_the_history_of_metrics_on_many_streams_of_one_connection(arena):
    # A request adds a row to the history if a second has passed.
    for _ in range(300):
        arena.node.advance_clock(1)
        arena.node.request("GET", "/metrics?history=1")
    attack_in_http2(arena, "HEAD", "/metrics?history=1")


@also_measured
def test_preflights_from_a_foreign_origin(arena):
    topics = ["t/" + "e%CC%81%CC%A7" * 40] * 8 + ["t/a"] * 240
    target = "/subscribe?" + "&".join(f"topic={topic}" for topic in topics)
    headers = ["Origin: https://foreign.example", "Access-Control-Request-Method: GET"]
    arena.attack(arena.route("keys", "OPTIONS", target, is_anonymous=True, headers=headers), size=(500, 8))


@also_measured
def test_refused_requests(arena):
    forged = "Authorization: Bearer " + arena.token[:-4] + "A" * 4
    topics = "&".join(f"topic=_accounts/{number}" for number in range(248))
    forms = [
        arena.route("keys", "GET", "/apikeys", is_anonymous=True, headers=[forged]),
        arena.route("keys", "GET", "/subscribe?" + topics, is_anonymous=True),
        arena.route("keys", "GET", "/no/such/" + "%C3%A9" * 300, is_anonymous=True),
        arena.route("keys", "PUT", "/key/absent", {"value": 1}, is_anonymous=True),
        arena.route("keys", "GET", "/admin/users"),
        arena.command("keys", ["NO-SUCH-COMMAND"]),
        arena.command("keys", ["FLUSHALL"]),
    ]
    for form in forms:
        arena.attack(form, size=(CONNECTIONS_MAX, 16))


@also_measured
def test_replayed_hellos_keep_no_tls_client_out(arena):
    need(resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= 2000, "2,000 open files")
    step = "new TLS connection"

    def play():
        steps = {step: partial(arena.bystander.connect_and_read, arena.tls), **arena.bystander.steps()}
        with ReplayedHellos(arena.attacker, arena.tls, 1000) as flood:
            return Watch(arena.shards, flood, steps).run(0.1)

    wait = arena.judge("1000 sockets that replay a ClientHello", play, CONNECT_S_MAX)[step]
    print(
        f"a TLS client has connected and read in {wait.wall_s * 1000:.0f} ms, behind {wait.processor_s * 1000:.0f} ms of a shard"
    )


# Large JSON values.


@also_measured
def test_a_hundred_patches_of_tiny_fields_complete_together(arena):
    arena.attack(arena.route("empty", "PATCH", f"/key/{KEY}", tiny_fields(SOME_FIELDS)), size=(100, 1))


@also_measured
def test_small_patches_onto_a_huge_value(arena):
    arena.attack(arena.route("fields", "PATCH", f"/key/{KEY}", {"a": 1}))


@also_measured
def test_large_patches_onto_a_huge_value(arena):
    for count in SOME_FIELDS, 4 * SOME_FIELDS:
        arena.attack(arena.route("fields", "PATCH", f"/key/{KEY}", tiny_fields(count)))


@also_measured
def test_puts_of_8_mib_of_tiny_fields(arena):
    arena.attack(arena.route("fields", "PUT", f"/key/{KEY}", as_value(tiny_fields(MOST_FIELDS))), size=(3, 1))


@also_measured
def test_patches_of_8_mib_of_tiny_fields(arena):
    arena.attack(arena.route("empty", "PATCH", f"/key/{KEY}", tiny_fields(MOST_FIELDS)), size=(3, 1))


# Other protocols and senders.


@also_measured
def test_subscriptions_of_pusher_with_many_fields(arena):
    text = frame(b'{"event":"pusher:subscribe","data":{' + b'"a":1,' * 10_000 + b'"channel":"a"}}')
    arena.attack(Form("pusher:subscribe", "keys", lambda _: text, partial(arena.websockets, path=channels.PATH)))


@also_measured
def test_subscriptions_to_a_cache_channel_with_a_long_event(arena):
    channels.trigger(arena.node, "cache-long", data='"é' * 30_000)
    text = channels.message("pusher:subscribe", {"channel": "cache-long"})
    form = Form("pusher:subscribe", "keys", lambda _: text, partial(arena.websockets, path=channels.PATH))
    arena.attack(form, size=(CONNECTIONS_MAX, 1))


@also_measured
def test_long_lists_of_keys_on_a_socket_with_many_long_topics(arena):
    def keys(numbers):
        return [f"{number:01024}" for number in numbers]

    def subscribed_sockets(count):
        sockets = [Socket(arena.attacker, arena.token) for _ in range(count)]
        for one in sockets:
            assert one("subscribe", keys=keys(range(256))) == 200
        return sockets

    for op in "subscribe", "unsubscribe":
        form = arena.operation("keys", op, keys=keys(range(256, 1280)))
        arena.attack(form._replace(connect=subscribed_sockets), size=(2, 1))


@also_measured
def test_transactions_of_dear_commands(arena):
    single = arena.command("string", ["BITCOUNT", KEY])

    def text(shard):
        return encoded("MULTI") + single.text(shard) * 20 + encoded("GET", key_of("keys", 1 - shard)) + encoded("EXEC")

    arena.attack(single._replace(name="MULTI of 20 BITCOUNT", text=text))


def patches_on_shard_1(arena, flood, count):
    """Each of 16 connections sends `count`, of several milliseconds each."""
    key = key_of("keys", 1)
    assert arena.attacker.request("PUT", f"/key/{key}", as_value(tiny_fields(SOME_FIELDS)), arena.token).status == 201
    for _ in range(16):
        flood.add(
            connect_to(0, arena.attacker), b"", encode_request("PATCH", f"/key/{key}", {"a": 1}, arena.token) * count
        )


@also_measured
def test_a_transaction_holds_no_lock_while_it_waits_behind_its_users_flood(arena):
    keys = [path.rpartition("/")[2] for path in arena.bystander.paths]

    def play():
        with Flood() as flood:
            for link in arena.redis_links(4):
                flood.add(link, b"", encoded("MGET", *keys) * 200)
            patches_on_shard_1(arena, flood, 32)
            return Watch(arena.shards, flood, arena.bystander.reads()).run(0.3)

    arena.judge("PATCHes, and MGETs of the bystander's keys", play)


@also_measured
def test_one_write_wakes_many_blocked_clients(arena):
    key = "{woken}key"

    def play(blocking, waking, count):
        arena.redis("UNLINK", key)
        with Flood() as flood:
            for link in arena.redis_links(count):
                flood.add(link, encoded(*blocking))
            until(lambda: f"blocked_clients:{count}\r" in arena.redis("INFO", "clients"), "the clients do not block")
            flood.add(*arena.redis_links(1), b"", encoded(*waking))
            waits = Watch(arena.shards, flood, arena.bystander.reads()).run(0.02)
            flood.await_answers()
            until(lambda: "blocked_clients:0\r" in arena.redis("INFO", "clients"), "some clients count as blocked")
            return waits

    arena.judge(
        "400 XREADs", partial(play, ["XREAD", "BLOCK", 0, "STREAMS", key, "$"], ["XADD", key, "*", *"fv" * 15_000], 400)
    )
    arena.judge(
        "100 BLMOVEs", partial(play, ["BLMOVE", key, key, "LEFT", "RIGHT", 0], ["RPUSH", key, "x" * 2 * MB], 100)
    )
    arena.redis("UNLINK", key)


@also_measured
def test_writes_on_one_shard_beside_tracking_clients_on_the_other(arena):
    """The writes come faster than these clients can be notified of them."""
    key = key_on(0, "tracked")

    def play():
        links = [[] for _ in SHARDS]
        for link in arena.redis_links(400):
            links[(link("CLIENT", "ID") - 1) % len(SHARDS)].append(link)
        (writer, *others), trackers = links
        for link in others:
            link.close()
        with Flood() as flood:
            for link in trackers:
                link.pipeline(*(["CLIENT", "TRACKING", "ON", "BCAST", *["PREFIX", letter] * 500] for letter in "wxyz"))
                flood.add(link, b"")
            # Each write takes a turn of its own.
            flood.add(writer, b"", (encoded("SET", key, 1) + encoded("PING") * 63) * 1000)
            return Watch(arena.shards, flood, arena.bystander.reads()).run(0.01)

    arena.judge("SETs", play)
    arena.redis("UNLINK", key)


@also_measured
def test_the_dear_commands_of_a_backend_delay_no_user(arena):
    def local_links(count):
        """A Redis client of this machine that does not log in is a backend."""
        links = [Redis(arena.node) for _ in range(count)]
        for link in links:
            assert link("EXISTS", "absent") == 0
        return links

    for kind, arguments in (
        ("string", ["BITCOUNT", KEY]),
        ("set", ["SINTERCARD", 2, KEY, KEY]),
        ("keys", ["KEYS", "*x*"]),
    ):
        arena.attack(arena.command(kind, arguments, local_links), steps=arena.bystander.reads())


def forwarded_for(address):
    return f"X-Forwarded-For: {address}"


@also_measured
def test_an_attacker_shares_the_keep_alive_connections_of_a_proxy(arena):
    """Each connection has carried a request of the other side just before."""

    def proxy_links(count):
        links = [Connection(arena.proxy) for _ in range(count)]
        for link in links:
            link.expect(200, "GET", arena.bystander.paths[0], headers=[forwarded_for(FORWARDED_BYSTANDER)])
        return links

    headers = [forwarded_for(FORWARDED_ATTACKER)]
    forms = [
        arena.route("keys", "POST", "/default/keys", ["absent"] * 8000, is_anonymous=True, headers=headers),
        arena.route("keys", "PUT", f"/key/{KEY}", as_value(tiny_fields(SOME_FIELDS)), headers=headers),
    ]
    for form, (who, token) in zip(forms, [("anonymous", None), ("user's", arena.bystander.token)]):
        with ExitStack() as stack:
            steps = {}
            for shard in SHARDS:
                link = stack.enter_context(closing(connect_to(shard, arena.proxy)))
                link.send(form.text(shard))
                assert link.read().status // 100 == 2
                read = partial(arena.bystander.read, link, shard, token, [forwarded_for(FORWARDED_BYSTANDER)])
                steps[f"{who} read through the proxy on shard {shard}"] = read
            arena.attack(form._replace(connect=proxy_links), steps=steps)


@also_measured
def test_an_attacker_shares_the_http2_connections_of_a_proxy(arena):
    def fields(address, token):
        return [(b"x-forwarded-for", address.encode())] + (
            [(b"authorization", b"Bearer " + token.encode())] if token else []
        )

    def play(method, path, body, attacker_token, bystander_token):
        arena.restore("keys")
        steps = {}
        with SharedSessions() as flood:
            for shard in SHARDS:
                session = HTTP2Session(arena.proxy)
                target = path.replace(KEY, key_of("keys", shard))
                flood.bursts[session] = session.burst(
                    200, method, target, fields(FORWARDED_ATTACKER, attacker_token), body
                )
                read = partial(
                    arena.bystander.read_in_http2, session, shard, fields(FORWARDED_BYSTANDER, bystander_token)
                )
                steps[f"read on the proxy's connection {shard}"] = read
            return Watch(arena.shards, flood, steps).run(0.02)

    for shard in SHARDS:
        arena.attacker.request("PUT", f"/key/{key_of('keys', shard)}", as_value(tiny_fields(SOME_FIELDS)), arena.token)
    arena.judge("a stranger's 400 listings", partial(play, "GET", "/default/store?limit=10000", None, None, None))
    arena.judge(
        "a user's 400 patches", partial(play, "PATCH", f"/key/{KEY}", b'{"a":1}', arena.token, arena.bystander.token)
    )


# The order of one user's requests.


@contextmanager
def kept_busy(arena):
    """The attacker always has dear commands waiting on both shards."""
    arena.restore("string")
    links = arena.redis_links(16)
    commands = [encoded("BITCOUNT", key_of("string", number // 2 % 2)) for number in range(len(links))]
    is_over = threading.Event()

    def repeat():
        while not is_over.is_set():
            for link, command in zip(links, commands):
                link.reply()
                link.send(command)

    for link, command in zip(links, commands):
        link.send(command * 8)
    with ThreadPoolExecutor(1) as pool:
        flood = pool.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
    flood.result()
    for link in links:
        link.close()


#: So many that both shards have some, in any table.
ORDERED_KEYS = [f"key{number}" for number in range(8)]


def http_script(table, token, other_token):
    """Yields each request with its status, and the fields that its reply must have."""

    def put(key, value, token, status=201):
        return encode_request("PUT", f"/{table}/key/{key}", {"value": value}, token), status, {}

    def get(key, value, token):
        return encode_request("GET", f"/{table}/key/{key}", token=token), 200, {"value": value}

    def count(number):
        return encode_request("GET", f"/{table}/count", token=token), 200, {"count": number}

    for number, key in enumerate(ORDERED_KEYS):
        yield put(key, {"a": 1}, token)
        yield get(key, {"a": 1}, token)
        yield encode_request("PATCH", f"/{table}/key/{key}", {"b": 2}, token), 200, {}
        yield get(key, {"a": 1, "b": 2}, other_token)
        yield put(key, "stolen", other_token, 401)
        yield put(key, "last", token)
        yield count(number + 1)
    for key in ORDERED_KEYS:
        yield get(key, "last", None)
        yield encode_request("DELETE", f"/{table}/key/{key}", token=token), 200, {}
        yield put(key, "another user's", other_token)
        yield get(key, "another user's", token)


def redis_script(database):
    """Yields each command with its reply. An error is given by its first word."""
    yield ("SELECT", database), "OK"
    for number, key in enumerate(ORDERED_KEYS):
        yield ("GET", key), None
        yield ("SET", key, 1), "OK"
        yield ("GET", key), "1"
        yield ("INCR", key), 2
        yield ("DBSIZE",), number + 1
    yield ("MULTI",), "OK"
    for key in ORDERED_KEYS:
        yield ("INCR", key), "QUEUED"
    yield ("EXEC",), [3] * len(ORDERED_KEYS)
    yield ("MGET", *ORDERED_KEYS), ["3"] * len(ORDERED_KEYS)
    for key in ORDERED_KEYS[:4]:
        yield ("SET", key, 4), "OK"
        yield ("AUTH", "trudy", SECRET), "OK"
        yield ("GET", key), "4"
        yield ("SET", key, "stolen"), "NOPERM"
        yield ("AUTH", "mallory", SECRET), "OK"
        yield ("INCR", key), 5
    yield ("DEL", *ORDERED_KEYS), len(ORDERED_KEYS)
    yield ("DBSIZE",), 0


def reply_or_error(redis):
    try:
        return redis.reply()
    except Refusal as refusal:
        return str(refusal).split()[0]


def test_the_pipelines_of_a_busy_user_keep_their_order(arena):
    other_token = arena.attacker.request("POST", "/auth/trudy", {"secret": SECRET}).json["token"]
    http_scripts = {
        connect_to(shard, arena.attacker): list(http_script(f"order{shard}", arena.token, other_token))
        for shard in SHARDS
    }
    redis_scripts = {link: list(redis_script(10 + number)) for number, link in enumerate(arena.redis_links(4))}
    with kept_busy(arena):
        for link, script in http_scripts.items():
            link.send(b"".join(text for text, _, _ in script))
        for link, script in redis_scripts.items():
            link.send_only(*(arguments for arguments, _ in script))
        for link, script in http_scripts.items():
            for number, (text, status, fields) in enumerate(script):
                answer, what = link.read(), (number, text.partition(b" HTTP/")[0])
                assert (what, answer.status) == (what, status)
                assert (what, {name: answer.json[name] for name in fields}) == (what, fields)
        for link, script in redis_scripts.items():
            for number, (arguments, reply) in enumerate(script):
                assert (number, arguments, reply_or_error(link)) == (number, arguments, reply)


def test_the_operations_of_a_socket_keep_their_order_when_its_user_changes(arena):
    other_token = arena.attacker.request("POST", "/auth/trudy", {"secret": SECRET}).json["token"]
    keys = [key_on(shard, "handed-over") for shard in SHARDS]
    with closing(Socket(arena.attacker, arena.token)) as socket, Flood() as flood:
        patches_on_shard_1(arena, flood, 2)
        flood.release()
        operations = [
            *({"op": "put", "key": key, "value": 1} for key in keys),
            {"op": "auth", "token": other_token},
            *({"op": "get", "key": key} for key in keys),
        ]
        socket.send(b"".join(frame(json.dumps({"id": 1, **operation}).encode()) for operation in operations))
        assert {socket.receive()["status"] // 100 for _ in operations} == {2}


def test_a_command_that_waits_for_its_turn_can_be_unblocked(arena):
    admin = Redis(arena.node)
    assert admin("AUTH", "admin", SECRET) == "OK"
    for link in arena.redis_links(4):
        with closing(link), Flood() as flood:
            number = link("CLIENT", "ID")
            patches_on_shard_1(arena, flood, 1)
            flood.release()
            link.send_only(("BLPOP", key_on(1, "never-filled"), 0))
            until(lambda: admin("CLIENT", "UNBLOCK", number) == 1, "the client does not block", pause=0)
            assert link.reply() is None


def test_a_request_between_a_waiting_handshake_and_a_half_close_is_answered(arena):
    for _ in range(20):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = arena.tls.wrap_bio(incoming, outgoing, server_hostname="localhost")
        with closing(Connection(arena.attacker)) as link, Flood() as flood:
            while not has_shaken_hands(session):
                link.send(outgoing.read())
                incoming.write(link.socket.recv(1 << 16))
            session.write(encode_request("GET", "/health", bytes(40_000)))
            patches_on_shard_1(arena, flood, 1)
            with arena.shards.stopped():
                flood.release()
                link.send(outgoing.read())
                link.socket.shutdown(SHUT_WR)
            incoming.write(b"".join(iter(lambda: link.socket.recv(1 << 16), b"")))
            assert session.read(12) == b"HTTP/1.1 200"


# Tests with a node of their own.


@pytest.mark.measure
def test_a_drain_waits_for_the_work_of_clients_that_have_left(home):
    """That work lasts longer than a shard without any waits for the others to come to rest."""
    with arena_with(["--heartbeat", "1h"], home) as arena:
        cost_s = arena.cost_s(arena.route("fields", "PATCH", f"/key/{KEY}", {"a": 1}))
        arena.restore("fields")
        with Flood() as flood:
            patch = encode_request("PATCH", f"/key/{key_of('fields', 1)}", {"a": 1}, arena.token)
            for _ in range(16):
                flood.add(connect_to(0, arena.attacker), patch * math.ceil(5 / 16 / cost_s))
            arena.attacker.request("GET", "/health")
        arena.node.drain()


@also_measured
def test_requests_over_the_rate(home):
    with arena_with(["--rate", "1000/h"], home) as arena:
        form = arena.route("keys", "GET", "/default/key/absent", is_anonymous=True)
        arena.attack(form, size=(CONNECTIONS_MAX, 64))
