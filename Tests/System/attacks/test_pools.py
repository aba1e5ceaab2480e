"""One user or address fills each pool that clients share, and nobody else notices.

A case takes from a pool until the node counts a refusal there. Then a second client must still get something from that
pool, the bystander (harness/bystander.py) must have been served all the time, and the node must report no problem.

The node lists its pools in /metrics, and a pool without a case fails. To add one, mark a test with `@fills`.
"""

import ftplib
import itertools
import os
import re
import resource
import selectors
import signal
import socket
import ssl
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property

import pytest

from harness import channels, ftp, until
from harness.bystander import SETTINGS, Bystander, expect_event
from harness.http1 import Connection, Origin, encode_request
from harness.http2 import DATA, END_STREAM, GOAWAY, RST_STREAM, head, preface
from harness.limits import limited
from harness.machine import need
from harness.node import Node, binary
from harness.ports import free_ports
from harness.receiver import Receiver
from harness.resp import Redis
from harness.subscribers import Socket, Stream, make_token

SECRET = "the secret of everybody"
ADMIN = make_token("operator", 86400, needletail="admin")
#: No timeout empties a pool, however slow the machine is.
PATIENT = (
    "--test-limit",
    "idle-timeout=1h",
    "--test-limit",
    "header-timeout=1h",
    "--test-limit",
    "body-timeout=1h",
    "--heartbeat",
    "1h",
)
FEW_CONNECTIONS = ("--max-connections", "400")
LITTLE_MEMORY = ("--client-memory", "8MiB", "--max-value", "256KiB")
LONG_VALUE = "v" * 100_000
#: What a client sees when it is refused or disconnected.
REFUSALS = (AssertionError, OSError, EOFError, ftplib.Error)
POOLS_WITH_A_CASE = set()
serial_numbers = itertools.count()


class Client(Origin):
    """An address, and a user who logs in where a case asks for it. Its connections stay until the case ends."""

    def __init__(self, scene, is_slow=False):
        number = next(scene.client_numbers)
        super().__init__(scene.node, f"127.2.{number // 250}.{number % 250 + 1}", scene.tls, is_slow)
        self.name, self.keep = f"user{number}", scene.keep

    @cached_property
    def token(self):
        return self.request("POST", f"/auth/{self.name}", {"secret": SECRET}).json["token"]

    def redis(self):
        # The first login makes the account.
        if not self.token:
            # An AssertionError would pass for a refusal.
            pytest.fail("the login has returned no token")
        redis = self.keep(Redis(self))
        redis("AUTH", self.name, SECRET)
        return redis

    def say(self, data):
        """Sends it on a new connection, and reads nothing."""
        connection = self.keep(Connection(self))
        connection.send(data)
        return connection


class Scene(ExitStack):
    """A node with the record `t/k`, and the pool that the case is about."""

    def __init__(self, node, pool, tls, receiver):
        super().__init__()
        self.node, self.pool, self.tls, self.receiver = node, pool, tls, receiver
        self.client_numbers = itertools.count()
        self.admin = self.keep(Connection(Origin(node, node.host, tls)))
        until(lambda: self.admin.request("GET", "/ready").status == 200, "the node is not ready", node)
        self.put("/t/key/k", "first")
        self.mallory, self.alice = Client(self, is_slow=True), Client(self)

    def keep(self, link):
        return self.enter_context(closing(link))

    def put(self, path, value):
        self.admin.expect(201, "PUT", path, {"value": value}, ADMIN)

    def refusals(self):
        """The count of each pool."""
        text = self.admin.expect(200, "GET", "/metrics", token=ADMIN, headers=["Accept: text/plain"]).body.decode()
        return {
            pool: int(count)
            for pool, count in re.findall(r'^needletail_pool_refusals_total\{pool="(\w+)"\} (\d+)', text, re.M)
        }

    def problems(self):
        problems = self.admin.expect(200, "GET", "/admin/problems", token=ADMIN).json["problems"]
        return [(problem["name"], problem["message"]) for problem in problems]

    def fill(self, step, most, batch=1, further=10):
        """Repeats a step until the pool refuses somebody, and `further` times more. It looks at the count after each batch."""
        before, last = self.refusals()[self.pool], None

        def is_full():
            self.bystander.raise_failure()
            return self.refusals()[self.pool] > before

        for number in range(most):
            last = refusal_of(step) or last
            if number % batch == 0 and is_full():
                break
        until(is_full, f"{most} steps do not fill {self.pool}; the last error is {last!r}", pause=0.05)
        for _ in range(further):
            refusal_of(step)
        self.bystander.check()


def refusal_of(step):
    try:
        step()
    except REFUSALS as refusal:
        return refusal
    return None


@contextmanager
def start(home, pool, *options, has_tls=False, has_pusher_webhook=False, passive_ports=0, shards=2, launcher=()):
    if passive_ports:
        ports = free_ports(passive_ports)
        options += ("--ftp-passive", f"{ports[0]}-{ports[-1]}")
    tls = None
    if has_tls:
        options += ftp.make_certificate(binary(), home)
        tls = ssl.create_default_context(cafile=home + "/ca.pem")
    with slow_receiver() as receiver:
        env = {"ADMIN_PASSWORD": SECRET, **SETTINGS}
        if has_pusher_webhook:
            env["PUSHER_WEBHOOK_URL"] = receiver.url + "/"
        with Node(binary(), home + "/data", *PATIENT, *options, env=env, shards=shards, launcher=launcher) as node:
            with Scene(node.wait_listening(), pool, tls, receiver) as scene:
                yield scene


@contextmanager
def watched(*arguments, **more):
    with start(*arguments, **more) as scene:
        try:
            with Bystander(scene.node, scene.tls) as scene.bystander:
                yield scene
        except REFUSALS as error:
            with suppress(*REFUSALS):
                refusals = {pool: count for pool, count in scene.refusals().items() if count}
                error.add_note(f"The refusals are {refusals}, and the problems {scene.problems()}")
            raise
        assert scene.problems() == []


def fills(pool, *options, mounts=None, **more):
    """Gives the test a scene for this pool. `mounts` is a shell command that changes what the node sees of the machine.

    A fixture could not do it: the checks of `watched` are the test's verdict, and they depend on how the test has ended.
    """
    POOLS_WITH_A_CASE.add(pool)

    def decorate(function):
        @pytest.mark.parametrize("pool", [pool])
        def test(home, pool):
            with watched(home, pool, *options, launcher=mounting(home, mounts), **more) as scene:
                function(scene)

        return test

    return decorate


def mounting(home, command):
    if not command:
        return ()
    return ["unshare", "-rm" if os.geteuid() else "-m", "sh", "-c", f'cd "$0" && {command} && exec "$@"', home]


def new_names(count, length=0):
    return [f"n{next(serial_numbers)}".ljust(length, "x") for _ in range(count)]


def test_every_pool_has_a_case(home):
    with start(home, None) as scene:
        pools = set(scene.refusals())
    assert pools - POOLS_WITH_A_CASE == set(), "these pools have no case"
    assert POOLS_WITH_A_CASE - pools == set(), "the node does not know these pools"


# Connections, streams and sessions.


def listen(client, token=None):
    stream = client.keep(Stream(client, "/t/subscribe/k", token))
    expect_event(stream, "Updated", "first")


def greet_in_http2(client):
    """Opens a session, and sends no request."""
    client.say(preface()).read_exactly(9)


def listen_in_http2(client, count=1, token=None):
    fields = [(b"authorization", b"Bearer " + token.encode())] if token else []
    link = client.say(preface() + b"".join(head(2 * n + 1, b"GET", b"/t/subscribe/k", fields) for n in range(count)))
    for _ in range(count):
        receive_in_http2(link, b"first")
    return link


def receive_in_http2(link, text):
    while True:
        front = link.read_exactly(9)
        kind, flags, payload = front[3], front[4], link.read_exactly(int.from_bytes(front[:3], "big"))
        if kind in (GOAWAY, RST_STREAM) or kind == DATA and flags & END_STREAM:
            raise AssertionError(f"a stream has ended with {payload!r}")
        if kind == DATA and text in payload:
            return


@fills("connections", *FEW_CONNECTIONS)
def test_silent_sockets(scene):
    scene.fill(lambda: scene.mallory.say(b""), 500, batch=10)
    listen(scene.alice)


@fills("connections", *FEW_CONNECTIONS)
def test_the_subscribers_of_one_user_at_many_addresses(scene):
    scene.fill(lambda: listen(Client(scene), scene.mallory.token), 500, batch=10)
    for _ in range(30):
        listen(Client(scene))
    until(
        lambda: f"pool=connections client={scene.mallory.name} " in scene.node.log(),
        "the log does not name her",
        scene.node,
    )


@fills("connections", *FEW_CONNECTIONS)
def test_a_hundred_subscribers_come_at_once_after_one_address(scene):
    scene.fill(lambda: listen(scene.mallory), 500, batch=10)
    with scene.bystander.pause:
        scene.node.freeze()
        links = [Client(scene).say(encode_request("GET", "/t/subscribe/k")) for _ in range(100)]
        scene.node.process.send_signal(signal.SIGCONT)
    assert {(answer.status, answer.headers.get("connection")) for answer in (link.head() for link in links)} == {
        (200, None)
    }


@fills("connections", *FEW_CONNECTIONS)
def test_five_addresses_in_turn(scene):
    for _ in range(5):
        client = Client(scene)
        for _ in range(400):
            refusal_of(lambda: listen(client))
        scene.fill(lambda: listen(client), 500)
    for _ in range(30):
        listen(Client(scene))


@fills("http2_streams", *LITTLE_MEMORY)
def test_the_streams_of_one_address(scene):
    streams = preface() + b"".join(head(2 * n + 1, b"GET", b"/t/subscribe/none") for n in range(100))
    # Streams take client memory too. A round of the bystander would close some for that, before their own limit.
    with scene.bystander.pause:
        scene.fill(lambda: scene.mallory.say(streams).read_exactly(9), 100)
    listen_in_http2(scene.alice, 3)


def machine_of(mebibytes):
    return f'echo "MemTotal: {mebibytes << 10} kB" >meminfo && mount --bind meminfo /proc/meminfo'


SMALL_MACHINE = machine_of(48)
FEW_SESSIONS = {"has_tls": True, "shards": 1, "mounts": SMALL_MACHINE}


@fills("sessions", *LITTLE_MEMORY, "--max-memory", "8MiB", **FEW_SESSIONS)
def test_idle_sessions_of_tls_and_http2(scene):
    scene.fill(lambda: greet_in_http2(scene.mallory), 3000, batch=50)
    for _ in range(100):
        listen_in_http2(Client(scene))


@fills("sessions", *LITTLE_MEMORY, "--max-memory", "8MiB", **FEW_SESSIONS)
def test_unfinished_handshakes(scene):
    output = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        scene.tls.wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost").do_handshake()
    hello = output.read()
    scene.mallory.tls = None
    scene.fill(lambda: scene.mallory.say(hello).read_exactly(1), 4000, batch=50)
    for _ in range(100):
        listen_in_http2(Client(scene))


def send_until_stuck(floods):
    """Each link repeats its bytes and reads nothing, until all are closed or take no more."""
    texts, sent = {}, {}
    for link, unit in floods:
        link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
        link.socket.setblocking(False)
        texts[link.socket], sent[link.socket] = unit * (1 + 16384 // len(unit)), 0
    with selectors.DefaultSelector() as selector:
        for line in texts:
            selector.register(line, selectors.EVENT_WRITE)
        while ready := selector.select(0.2):
            for line in [key.fileobj for key, _ in ready]:
                try:
                    sent[line] = (sent[line] + line.send(texts[line][sent[line] :])) % len(texts[line])
                except (BlockingIOError, ssl.SSLWantWriteError):
                    pass
                except OSError:
                    selector.unregister(line)


@fills("unread_input", "--client-memory", "32MiB", "--max-memory", "8MiB", shards=1, mounts=machine_of(64))
def test_requests_behind_replies_that_nobody_reads(scene):
    scene.put("/t/key/long", LONG_VALUE)
    request = encode_request("GET", "/t/key/long")
    scene.fill(lambda: send_until_stuck([(scene.mallory.say(b""), request) for _ in range(10)]), 10, further=0)
    patient = scene.alice.say(request * 20 + encode_request("GET", "/health") * 2000)
    assert {patient.read().status for _ in range(2020)} == {200}


# Memory.


def subscribe_to_long_keys(client, token=None):
    assert client.keep(Socket(client, token))("subscribe", table="t", keys=new_names(16, 1000)) == 200


def queue_commands(client):
    assert client.redis().pipeline(["MULTI"], *[["ECHO", "q" * 10_000]] * 4) == ["OK"] + ["QUEUED"] * 4


def store_long_values(scene):
    """Readers of one value share its bytes, so each gets a value of its own."""
    keys = new_names(150)
    for key in ["long", *keys]:
        scene.put(f"/default/key/{key}", LONG_VALUE)
    return itertools.cycle(keys)


def ask_in_http(client, keys):
    return client.say(b"".join(encode_request("GET", f"/default/key/{key}") for key in itertools.islice(keys, 5)))


def ask_in_redis(client, keys):
    redis = client.redis()
    redis.send_only(*[("GET", key) for key in itertools.islice(keys, 5)])
    return redis


def use_long_values(client):
    with closing(Connection(client)) as http:
        assert http.expect(200, "GET", "/default/key/long").json["value"] == LONG_VALUE
        http.expect(201, "PUT", f"/default/key/{client.name}", {"value": LONG_VALUE}, client.token)
    assert LONG_VALUE in client.redis()("GET", "long")


@contextmanager
def trickling():
    """Reads a little from each link of the list, again and again, so that none counts as stuck."""
    links, is_over = [], threading.Event()

    def read():
        while not is_over.wait(0.2):
            for link in links[:]:
                with suppress(OSError):
                    link.socket.setblocking(False)
                    link.socket.recv(4096)

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield links
    finally:
        is_over.set()
        thread.join()


@fills("client_memory", *LITTLE_MEMORY)
def test_the_subscriptions_of_an_address(scene):
    scene.fill(lambda: subscribe_to_long_keys(scene.mallory), 300)
    subscribe_to_long_keys(scene.alice)


@fills("client_memory", *LITTLE_MEMORY)
def test_the_queued_commands_of_a_user(scene):
    scene.fill(lambda: queue_commands(scene.mallory), 300)
    queue_commands(scene.alice)


@fills("client_memory", *LITTLE_MEMORY)
def test_five_users_in_turn(scene):
    for _ in range(5):
        client = Client(scene)
        scene.fill(lambda: subscribe_to_long_keys(client, client.token), 300)
    for _ in range(10):
        client = Client(scene)
        subscribe_to_long_keys(client, client.token)


@fills("client_memory", *LITTLE_MEMORY)
def test_five_addresses_that_sign_in_after_they_have_subscribed(scene):
    def subscribe(client):
        socket = scene.keep(Socket(client))
        assert socket("subscribe", table="t", keys=new_names(16, 1000)) == 200
        assert socket("auth", token=scene.mallory.token) == 200

    for _ in range(5):
        client = Client(scene)
        scene.fill(lambda: subscribe(client), 300)
    for _ in range(10):
        subscribe_to_long_keys(Client(scene))


@fills("client_memory", *LITTLE_MEMORY)
def test_unread_replies_of_http(scene):
    keys = store_long_values(scene)
    scene.fill(lambda: ask_in_http(scene.mallory, keys), 300, further=100)
    use_long_values(scene.alice)


@fills("client_memory", *LITTLE_MEMORY)
def test_unread_replies_of_redis(scene):
    keys = store_long_values(scene)
    scene.fill(lambda: ask_in_redis(scene.mallory, keys), 300, further=100)
    use_long_values(scene.alice)


@fills("client_memory", *LITTLE_MEMORY)
def test_unread_first_records(scene):
    keys = store_long_values(scene)
    scene.fill(lambda: scene.mallory.say(encode_request("GET", f"/default/subscribe/{next(keys)}")), 300, further=100)
    use_long_values(scene.alice)


@fills("client_memory", *LITTLE_MEMORY)
def test_readers_that_trickle(scene):
    keys = store_long_values(scene)
    with trickling() as links:
        for ask in ask_in_http, ask_in_redis:
            scene.fill(lambda: links.append(ask(scene.mallory, keys)), 300, further=100)
            use_long_values(scene.alice)


@fills("client_memory", "--client-memory", "8MiB", "--max-value", "128KiB")
def test_unread_replies_of_five_addresses_in_turn(scene):
    # A share is at least the longest value. With 256 KiB, a new address's second reply is within its share, and yet must
    # leave half of the reserve. Beside the bystander's upload it may then wait, which the node rightly reports.
    keys = store_long_values(scene)
    for _ in range(5):
        client = Client(scene, is_slow=True)
        scene.fill(lambda: ask_in_http(client, keys), 300, further=30)
    use_long_values(scene.alice)


@fills("client_memory", *LITTLE_MEMORY, "--trusted-proxy", "127.2.0.1")
def test_unfinished_heads_through_a_proxy(scene):
    scene.fill(lambda: scene.mallory.say(b"GET / HTTP/1.1\r\nX: " + b"x" * 15_000), 1000, batch=10, further=200)
    subscribe_to_long_keys(scene.alice)


@fills("client_memory", *LITTLE_MEMORY, "--stream-buffer", "16KiB")
def test_a_subscriber_gets_a_burst_of_messages_beside_unread_replies(scene):
    keys, rooms = store_long_values(scene), new_names(8)
    socket = scene.keep(channels.Client(scene.alice))
    for room in rooms:
        socket.join(room)
    scene.fill(lambda: ask_in_http(scene.mallory, keys), 300, further=100)
    assert channels.call(scene.admin, "events", {"channels": rooms, "name": "news", "data": "d" * 9000}).status == 200
    assert {socket.next() for _ in rooms} == {("news", room, "d" * 9000) for room in rooms}


@fills("request_bodies", "--test-limit", "body-budget=4MiB", "--max-value", "256KiB")
def test_bodies_that_never_end(scene):
    unfinished = encode_request("PUT", "/t/key/mallory", {"value": LONG_VALUE}, scene.mallory.token)[:-1]
    scene.fill(lambda: scene.mallory.say(unfinished), 100)
    assert scene.alice.request("PUT", "/t/key/alice", {"value": LONG_VALUE}, scene.alice.token).status == 201


def read_in_a_pipeline(client, requests, count):
    connection = client.say(requests)
    assert [connection.read().status for _ in range(count)] == [200] * count


@fills("reply_blocks", *LITTLE_MEMORY, shards=1)
def test_unread_short_replies(scene):
    scene.put("/t/key/short", "v" * 4000)
    requests = encode_request("GET", "/t/key/short") * 200
    scene.fill(lambda: scene.mallory.say(requests), 100)
    read_in_a_pipeline(scene.alice, requests, 200)


@fills("pending_replies", "--client-memory", "2GiB", "--test-limit", "turn-requests=1024")
def test_unread_replies_from_another_shard(scene):
    scene.put("/t/key/s", "v" * 15_000)
    get = encode_request("GET", "/t/key/s")
    scene.fill(lambda: scene.mallory.say(get * 1000), 2000, batch=10)
    # Some of these connections are on the shard without the key.
    for _ in range(8):
        read_in_a_pipeline(scene.alice, get * 20, 20)


# Topics and work.


@fills("subscriptions", "--client-memory", "2GiB", shards=1)
def test_many_keys_on_each_stream(scene):
    path = "/t/subscribe?initial=false&" + "&".join(f"key={n}" for n in range(256))
    scene.fill(lambda: scene.keep(Stream(scene.mallory, path)), 1100, batch=10)
    stream = scene.keep(Stream(scene.alice, "/t/subscribe?key=a&key=b&key=k"))
    assert stream.next() == ("Updated", "k")


@fills("awaited_tables")
def test_tables_that_do_not_exist(scene):
    def await_tables(client, count):
        topics = "&".join(f"topic={table}/k" for table in new_names(count))
        scene.keep(Stream(client, "/subscribe?" + topics))

    scene.fill(lambda: await_tables(scene.mallory, 250), 70)
    await_tables(scene.alice, 10)


@fills("patterns", shards=1)
def test_patterns_that_are_compared(scene):
    def subscribe(client, count):
        client.redis().pipeline(*[("PSUBSCRIBE", "*" + name) for name in new_names(count)])

    scene.fill(lambda: subscribe(scene.mallory, 100), 50)
    subscribe(scene.alice, 10)


@fills("prefix_requests", shards=1)
def test_counts_of_many_keys(scene):
    scene.admin.expect(200, "POST", "/many/store", dict.fromkeys(new_names(10_000), 1), ADMIN)
    # The streams of one write arrive together, so the node can't finish one before the next.
    counts = preface() + b"".join(head(2 * n + 1, b"GET", b"/many/count?prefix=n") for n in range(300))
    scene.fill(lambda: scene.mallory.say(counts), 20)
    assert scene.alice.request("GET", "/many/count?prefix=n").json == {"count": 10_000}


#: A longer step would be followed by a rest.
SHORT_STEP = encode_request("GET", "/_test/compute?ms=4")


def compute_at_once(scene, links):
    """The node finds all requests at once, however slow this program is."""
    scene.node.freeze()
    for link in links:
        link.send(SHORT_STEP)
    scene.node.process.send_signal(signal.SIGCONT)


@fills("processor_time", "--test-routes", shards=1)
def test_short_steps_on_many_connections(scene):
    links = [scene.mallory.say(b"") for _ in range(400)]

    def compute():
        with scene.bystander.pause:
            compute_at_once(scene, links)
        scene.keep(Connection(scene.alice)).expect(200, "GET", "/t/key/k")
        assert {link.read().status for link in links} == {200}

    scene.fill(compute, 3, further=0)


@fills("ftp_ports", *ftp.OPTIONS, passive_ports=16)
def test_ports_that_nobody_connects_to(scene):
    def log_in(client):
        return scene.keep(ftp.connect(scene.node, client.name, client.token))

    scene.fill(lambda: log_in(scene.mallory).sendcmd("EPSV"), 20)
    ftp.store(log_in(scene.alice), f"/{scene.alice.name}/file", b"content")


# Queues and the disk.


@fills("waiting_messages", "--client-memory", "32MiB", shards=1)
def test_a_flood_to_many_subscribers(scene):
    messages = encode_request("POST", "/busy/publish/k", {"value": "m" * 10_000}, scene.mallory.token) * 3
    publishers = [scene.mallory.say(b"") for _ in range(300)]

    def flood():
        """The node finds all messages at once, however fast it is."""
        with scene.bystander.pause:
            scene.node.freeze()
            for publisher in publishers:
                refusal_of(lambda: publisher.send(messages))
            scene.node.process.send_signal(signal.SIGCONT)
        for publisher in publishers * 3:
            refusal_of(publisher.read)

    scene.mallory.say(preface(0) + b"".join(head(2 * n + 1, b"GET", b"/busy/subscribe/k") for n in range(500)))
    scene.fill(flood, 10, further=0)
    assert scene.alice.request("POST", "/quiet/publish/k", {"value": "m"}, scene.alice.token).status == 202


def download(client):
    client.say(encode_request("GET", "/t/key/long") * 50)


@fills("bandwidth", "--bandwidth", "4Mbit")
def test_downloads_on_many_connections(scene):
    scene.put("/t/key/long", LONG_VALUE)
    mallory = Client(scene)
    scene.fill(lambda: download(mallory), 300, batch=300)
    assert scene.alice.request("GET", "/t/key/long").json["value"] == LONG_VALUE


@contextmanager
def slow_receiver():
    """It takes a moment for each post, so a backlog lasts for minutes."""

    def answer(_):
        receiver.ended.wait(0.5)
        return 204, {}

    with Receiver() as receiver:
        receiver.replies["/"] = answer
        yield receiver


def wait_for_post(receiver, text):
    until(lambda: any(text.encode() in post.body for post in receiver.at("/")), f"no webhook has {text}", pause=0.05)


@fills("hook_queue", *LITTLE_MEMORY)
def test_a_burst_of_changes(scene):
    scene.admin.expect(201, "PUT", "/hooks/notes", {"topics": ["notes/*"], "url": scene.receiver.url + "/"}, ADMIN)
    scene.fill(
        lambda: scene.mallory.request(
            "POST", "/notes/store", dict.fromkeys(new_names(100, 500), 1), scene.mallory.token
        ),
        100,
    )
    assert scene.alice.request("PUT", "/notes/key/of-alice", {"value": 1}, scene.alice.token).status == 201
    wait_for_post(scene.receiver, "of-alice")


@fills("pusher_webhooks", "--client-memory", "16MiB", "--max-value", "256KiB", has_pusher_webhook=True)
def test_invented_channels(scene):
    def occupy():
        with closing(channels.Client(scene.mallory)) as socket:
            for name in new_names(50, 150):
                socket.join(name)

    scene.fill(occupy, 300)
    scene.keep(channels.Client(scene.alice)).join("presence-room", "member-alice")
    wait_for_post(scene.receiver, "member-alice")


#: Files leave 32 MiB for the journal.
SMALL_DISK = "mkdir data && mount -t tmpfs -o size=96m,mode=700 tmpfs data"


@fills("files", mounts=SMALL_DISK)
def test_uploads_within_the_quota(scene):
    def upload(client):
        assert (
            client.request("PUT", f"/file/{client.name}/{new_names(1)[0]}", bytes(1 << 20), client.token).status == 201
        )

    scene.fill(lambda: upload(scene.mallory), 100)
    upload(scene.alice)


# Many honest clients: nobody holds too much, so the node is too small, and must say so.


def overrun(scene, step, problem):
    """Each step is that of a new client."""
    until(lambda: refusal_of(lambda: step(Client(scene))), "nobody is refused", pause=0, seconds=120)
    wait_for_problem(scene, problem)


def wait_for_problem(scene, problem):
    until(
        lambda: any(name == problem and scene.pool in message for name, message in scene.problems()),
        f"no problem {problem} names {scene.pool}",
        scene.node,
        pause=0.05,
    )


def test_a_crowd_that_fills_the_connections_is_a_problem(home):
    with start(home, "connections", *FEW_CONNECTIONS) as scene:
        overrun(scene, listen, "few_connections")


def test_a_crowd_that_fills_the_client_memory_is_a_problem(home):
    with start(home, "client_memory", *LITTLE_MEMORY) as scene:
        overrun(scene, lambda client: subscribe_to_long_keys(client, make_token(client.name)), "client_memory_full")


def test_a_crowd_that_fills_another_pool_is_a_problem(home):
    def subscribe(client):
        client.redis().pipeline(*[("PSUBSCRIBE", "*" + name) for name in new_names(100)])

    with start(home, "patterns", shards=1) as scene:
        overrun(scene, subscribe, "pool_full")


def test_a_crowd_that_fills_the_link_is_a_problem(home):
    with start(home, "bandwidth", "--bandwidth", "1Mbit") as scene:
        scene.put("/t/key/long", LONG_VALUE)
        for _ in range(60):
            download(Client(scene))
        wait_for_problem(scene, "pool_full")


def test_a_crowd_that_fills_the_processor_is_a_problem(home):
    with start(home, "processor_time", "--test-routes", shards=1) as scene:
        clients = [Client(scene) for _ in range(400)]
        # The first request of each address is within its budget. The second one waits for its turn.
        compute_at_once(scene, [client.say(b"") for client in clients for _ in range(2)])
        wait_for_problem(scene, "pool_full")


#: The settings of docs/guides/production.md.
PRODUCTION = (
    "--table-read",
    "granted",
    "--table-write",
    "granted",
    "--quota-bytes",
    "16MiB",
    "--rate",
    "100/s,200",
    "--max-memory",
    "300MiB",
    "--cors-origin",
    "https://app.example.com",
    "--push-contact",
    "mailto:ops@example.com",
    "--bandwidth",
    "100Mbit",
    "--tls-only",
)


@pytest.mark.measure
@pytest.mark.root
def test_in_512_mib_a_thousand_users_listen_after_one_address_has_taken_all_it_can(home):
    need(resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= 16_000, "16,000 open files")
    with (
        limited("pools", 2) as (launcher, _),
        watched(home, "sessions", *PRODUCTION, has_tls=True, launcher=launcher) as scene,
    ):
        count = next(count for count in itertools.count() if refusal_of(lambda: greet_in_http2(scene.mallory)))
        print(f"one address has opened {count} sockets")
        assert scene.refusals()["sessions"] > 0
        links = [listen_in_http2(Client(scene), token=make_token(f"user{n}", read=["t/k"])) for n in range(1000)]
        scene.put("/t/key/k", "second")
        for link in links:
            receive_in_http2(link, b"second")
