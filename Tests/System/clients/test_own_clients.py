"""Needletail's own clients, in node, an imitation of React Native, Chromium, Firefox, WebKitGTK, Python and Swift,
against a node that restarts, drops its connections and goes silent.

The page and node's script run the same tests, `own_client.mjs`, and ask `Control` for the trouble.
"""

import json
import os
import pathlib
import queue
import re
import signal
import subprocess
import threading
import time
import urllib.request
from contextlib import contextmanager
from functools import partial

import pytest

from clients.node import ADMIN, Node
from clients.origin import Files, Origin
from clients.own_client import KINDS, clients_of, refusal
from clients.relay import Relay
from clients.webkit import needs_webkit, webkit
from harness.programs import running
from harness.receiver import Receiver
from needletail import Client, Refused

pytestmark = pytest.mark.all

HERE = pathlib.Path(__file__).resolve().parent
#: How long a test in JavaScript may take, and how long a test in Python waits for one thing.
REPORT_LIMIT_S = 240
LIMIT_S = 30


class Scene:
    """A node, the relay through which clients reach it at `url`, and the server at `control.url` that causes trouble."""

    def __init__(self, node, relay, control):
        self.node, self.relay, self.control = node, relay, control
        self.url = f"http://127.0.0.1:{relay.port}"
        #: The results of the tests in JavaScript. None follows the last.
        self.reports = queue.Queue()
        control.scene = self
        control.files["/own_client.mjs"] = (HERE / "own_client.mjs").read_text()
        script = self.script(f"import * as client from '{self.url}/needletail.js'", "/own_client.mjs")
        control.files["/"] = f'<!doctype html><title>tests</title><script type="module">{script}</script>'

    def script(self, load_client, tests):
        """`load_client` is JavaScript that defines `client`."""
        return f"""{load_client}
            import {{ run }} from "{tests}"
            await run({{ client, node: "{self.url}", direct: "http://{self.node.address}", control: "{self.control.url}" }})"""

    def put_as_admin(self, path, body):
        token = self.node.request("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]
        return self.node.request("PUT", path, body, token)[0]

    def trouble(self, *segments):
        match segments:
            case "close", table:
                assert self.put_as_admin(f"/{table}", {"read": "authenticated"}) == 200
            case "put", table, key, value:
                assert self.put_as_admin(f"/{table}/key/{key}", {"value": int(value)}) < 300
            case ["drain"]:
                self.node.restart()
            case ["kill"]:
                self.node.restart(signal.SIGKILL)
            case ["cut"]:
                self.relay.cut()
            case ["silence"]:
                self.relay.silence()
            case _:
                raise ValueError(segments)

    def collect(self, subtests):
        while True:
            try:
                report = self.reports.get(timeout=REPORT_LIMIT_S)
            except queue.Empty:
                raise AssertionError("the tests in JavaScript report nothing") from None
            if report is None:
                return
            with subtests.test(report["name"]):
                if report["error"]:
                    pytest.fail(report["error"], pytrace=False)


class Control(Files):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        scene, segments = self.server.scene, self.path.strip("/").split("/")
        status, answer = 200, b"{}"
        if segments[0] == "report":
            scene.reports.put(json.loads(body))
        elif segments[0] == "done":
            scene.reports.put(None)
        else:
            try:
                scene.trouble(*segments)
            except Exception as error:
                status, answer = 500, repr(error).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.send_header("Access-Control-Allow-Origin", "*")
        self.end_headers()
        self.wfile.write(answer)


@contextmanager
def new_scene():
    with (
        Node("--shards", "2", "--heartbeat", "0.5s", JWT_EXPIRATION="3s") as node,
        Relay(node.port) as relay,
        Origin(handler=Control) as control,
    ):
        yield Scene(node, relay, control)


@pytest.fixture(scope="module")
def scene():
    """The tests in Python share it."""
    with new_scene() as started:
        yield started


@pytest.fixture
def own_scene():
    """The other tests count the node's connections, so no watch of a test in Python may be open there."""
    with new_scene() as started:
        yield started


@pytest.fixture
def play(own_scene, subtests, tmp_path):
    """A function that runs a program until it has reported all its tests."""

    def play(*command):
        with running(command, cwd=tmp_path):
            own_scene.collect(subtests)

    return play


@pytest.fixture
def play_in_node(own_scene, play, tmp_path):
    def play_in_node(load_client):
        with urllib.request.urlopen(f"{own_scene.url}/needletail.js") as answer:
            (tmp_path / "needletail.mjs").write_bytes(answer.read())
        (tmp_path / "main.mjs").write_text(own_scene.script(load_client, (HERE / "own_client.mjs").as_uri()))
        play("node", "main.mjs")

    return play_in_node


@pytest.mark.needs("node")
def test_in_node(play_in_node):
    play_in_node("import * as client from './needletail.mjs'")


@pytest.mark.needs("node")
def test_in_react_native(own_scene, play_in_node):
    play_in_node(f"""
        import {{ readFileSync }} from 'node:fs'
        import {{ loadInReactNative }} from '{(HERE / "react_native.mjs").as_uri()}'
        const app = loadInReactNative(readFileSync('needletail.mjs', 'utf8'))
        const client = app.client.createClient('{own_scene.url}', {{ fetch: app.streamingFetch }})""")


@pytest.mark.needs("chromium")
def test_in_chromium(own_scene, play, home):
    flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-dev-shm-usage"]
    play("chromium", *flags, f"--user-data-dir={home}", own_scene.control.url)


@pytest.mark.needs("firefox-esr")
def test_in_firefox(own_scene, play, home):
    play("firefox-esr", "--headless", "--no-remote", "--profile", home, own_scene.control.url)


@needs_webkit
def test_in_webkit(own_scene, subtests):
    with webkit(own_scene.control.url):
        own_scene.collect(subtests)


@pytest.fixture(scope="module", params=KINDS)
def kind(request, scene):
    with clients_of(request.param) as make:
        yield make
    # A watch on a silenced connection would notice nothing.
    scene.relay.cut()
    for subscriber in [thread for thread in threading.enumerate() if isinstance(thread, Subscriber)]:
        subscriber.join(LIMIT_S)
        assert not subscriber.is_alive(), "a watch goes on after its client was closed"


@pytest.fixture(scope="module")
def table(kind):
    """A new one for each kind of client. It is also the name of the user."""
    return f"p{time.monotonic_ns()}"


@pytest.fixture(scope="module")
def token(scene, table):
    def token():
        # A connection that the relay has silenced would wait for its timeout.
        with Client(scene.url, verify=False) as fresh:
            return fresh.log_in(table, "a long secret")

    return token


@pytest.fixture(scope="module")
def client(scene, kind, token):
    """It outlives its tokens and its connections."""
    return kind(scene.url, token, timeout=5, retry_for=LIMIT_S)


@pytest.fixture
def anybody(scene, kind):
    return kind(scene.url)


class Subscriber(threading.Thread):
    """What a watch yields, as `key=value`, with a `+` where it was there before."""

    def __init__(self, changes):
        super().__init__(target=self.listen, args=[changes], daemon=True)
        self.events, self.unread = [], queue.Queue()
        self.start()

    def listen(self, changes):
        try:
            for change in changes:
                said = f"={change['value']['value']}" if "value" in change else " " + change["event"]
                self.unread.put(("+" if "initial" in change else "") + change["key"] + said)
        except Refused as error:
            self.unread.put(f"refused {error.status}")
        except Exception as error:
            # Each watch that is left ends here, when its client is closed.
            self.unread.put(repr(error))

    def until(self, text):
        while text not in self.events:
            try:
                self.events.append(self.unread.get(timeout=LIMIT_S))
            except queue.Empty:
                raise AssertionError(f"never received {text}: {self.events}") from None


def test_python_follows_a_log_through_a_kill_until_it_is_closed(scene, client, anybody, table):
    resets = []
    first, _, _ = [client.append(table, "log", value) for value in (1, 2, 3)]
    entries = anybody.follow(table, "log", -2)
    assert [next(entries)["value"] for _ in range(2)] == [2, 3]
    scene.trouble("kill")
    client.append(table, "log", 4, keep=2)
    client.close_log(table, "log")
    assert [entry["value"] for entry in entries] == [4]
    assert [entry["value"] for entry in anybody.follow(table, "log", first, on_reset=lambda: resets.append(1))] == [
        3,
        4,
    ]
    assert resets == [1]


def test_python_gets_the_bytes_of_a_file(client, table):
    client.upload(f"{table}/a.jpg", b"\xff\xd8")
    assert client.request("GET", f"/file/{table}/a.jpg") == b"\xff\xd8"


def test_python_writes_reads_changes_and_deletes_a_record(scene, kind, client, anybody, table, token):
    assert client.put(table, "a/b", {"n": 1})["version"] == 1
    assert kind(scene.url, token()).patch(table, "a/b", {"m": 2})["value"] == {"n": 1, "m": 2}
    assert anybody.get(table, "a/b")["value"] == {"n": 1, "m": 2}
    late = refusal(client.put, table, "a/b", 3, if_version=1)
    assert (late.status, late.record["version"]) == (412, 2)
    assert refusal(anybody.put, table, "a/b", 3).status == 401
    client.delete(table, "a/b")
    assert anybody.get(table, "a/b") is None


def test_python_reaches_the_present_state_after_drains_kills_and_cuts(scene, client, anybody, table):
    for name in ["r1", "r2", "r3"]:
        client.put(table, name, 0)
    everything = Subscriber(anybody.watch(table, prefix="r"))
    for name in ["r1", "r2", "r3"]:
        everything.until(f"+{name}=0")
    for number, what in enumerate(["drain", "kill", "cut"], start=1):
        everything.events.clear()
        scene.trouble(what)
        client.put(table, "r1", number)
        client.delete(table, "r3")
        everything.until(f"r1={number}")
        everything.until("r3 Deleted")
        client.put(table, "r3", number)
        everything.until(f"r3={number}")
        assert sorted(everything.events) == [f"r1={number}", "r3 Deleted", f"r3={number}"], everything.events


def test_python_stores_for_a_while_counts_and_deletes_by_prefix_and_watches_a_key_with_slashes(client, anybody, table):
    assert client.request("POST", f"/{table}/store?ttl=1h", {"p/1/a": 1, "p/2": 2}) == {"stored": 2}
    assert "expires_at" in client.get(table, "p/1/a")
    one = Subscriber(anybody.watch(table, "p/1/a"))
    one.until("+p/1/a=1")
    assert client.request("GET", f"/{table}/count?prefix=p/") == {"count": 2}
    assert client.request("DELETE", f"/{table}/keys?prefix=p/") == {"deleted": 2}
    one.until("p/1/a Deleted")


def test_python_notices_a_network_that_is_gone_without_notice(scene, kind, client, table):
    client.put(table, "w", 1)
    quiet = Subscriber(kind(scene.url, silence=2).watch(table, "w"))
    quiet.until("+w=1")
    scene.trouble("silence")
    client.put(table, "w", 2)
    quiet.until("w=2")
    assert quiet.events == ["+w=1", "w=2"], quiet.events


def test_python_a_closed_table_needs_a_token_and_a_function_has_the_next(scene, kind, client, table, token):
    scene.trouble("close", table + "x")
    Subscriber(kind(scene.url).watch(table + "x")).until("refused 401")
    asked = threading.Semaphore(0)

    def next_token():
        asked.release()
        return token()

    closed = Subscriber(kind(scene.url, next_token).watch(table + "x"))
    assert asked.acquire(timeout=LIMIT_S) and asked.acquire(timeout=LIMIT_S)
    client.put(table + "x", "k", 1)
    closed.events.append(closed.unread.get(timeout=LIMIT_S))
    assert closed.events[0].endswith("k=1")


def unsteady_node():
    """A stand-in that fails the first attempts of appends. Its offsets describe the attempts."""

    def accept(_):
        posts = stand_in.at("/t/append/k")
        ports = {post.port for post in posts}
        contents = {(post.headers["idempotency-key"], post.body) for post in posts}
        offset = f"{len(posts)} attempts, {len(ports)} connections, {len(contents)} key and body"
        return 201, {}, json.dumps({"offset": offset}).encode()

    def accept_batch(post, unknown=()):
        posts = stand_in.at("/t/append")
        attempts = " ".join("".join(each.json["keys"]) for each in posts)
        idempotency_keys = {each.headers["idempotency-key"] for each in posts}
        offsets = {key: f"{attempts}, {len(idempotency_keys)} key" for key in post.json["keys"] if key not in unknown}
        errors = {key: {"status": 503, "error": "No majority"} for key in unknown}
        return 200, {}, json.dumps({"offsets": offsets, "errors": errors}).encode()

    def refuse(_):
        return 503, {}

    stand_in = Receiver()
    answers = iter([refuse, stand_in.hang_up, stand_in.never, accept])
    stand_in.replies["/t/append/k"] = lambda post: next(answers, refuse)(post)
    stand_in.replies["/t/append/muted?hooks=false"] = lambda _: (201, {}, b'{"offset":"hooks=false"}')
    all_but_b = partial(accept_batch, unknown=["b"])
    batch_answers = iter([lambda _: (413, {}), stand_in.hang_up, all_but_b, accept_batch, accept_batch, all_but_b])
    stand_in.replies["/t/append"] = lambda post: next(batch_answers, refuse)(post)
    return stand_in


@pytest.mark.needs("swift")
def test_in_swift(own_scene, subtests):
    top = HERE.parents[2]
    with unsteady_node() as unsteady:
        done = subprocess.run(
            ["swift", "test", "--package-path", top / "clients/swift", "--scratch-path", top / ".build/swift-client"],
            env={
                **os.environ,
                "NODE": own_scene.url,
                "CONTROL": own_scene.control.url,
                "UNSTEADY": unsteady.url,
                "NO_COLOR": "1",
            },
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    passed = re.findall(r'Test "(.*)" passed', done.stdout)
    for name in passed:
        with subtests.test(name):
            pass
    assert done.returncode == 0 and passed, done.stdout[-5000:]
