"""Needletail's own clients, in node, an imitation of React Native, Chromium, Firefox, WebKitGTK, Python and Swift,
against a node that restarts, drops its connections and goes silent.

The page and node's script run the same tests, `own_client.mjs`, and ask this program for the trouble.
"""

import contextlib
import json
import os
import pathlib
import queue
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import urllib.request
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from clients import own_client
from clients.node import Node
from clients.relay import Relay
from clients.webkit import webkit
from harness.machine import need
from harness.receiver import Receiver

HERE = pathlib.Path(__file__).resolve().parent
LIMIT = 240

os.environ["JWT_EXPIRATION"] = "3s"
node = Node("--shards", "2", "--heartbeat", "0.5s")
relay = Relay(node.port)
through = f"http://127.0.0.1:{relay.port}"
reports = queue.Queue()


def close_table(name):
    """Only who has logged in may read it."""
    admin = node.ask("POST", "/auth/admin", {"secret": "the operator's"})[1]["token"]
    status, answer = node.ask("PUT", f"/{name}", {"read": "authenticated"}, admin)
    assert status == 200, answer


def trouble(words):
    if words[0] == "close":
        close_table(words[1])
    elif words[0] == "put":
        admin = node.ask("POST", "/auth/admin", {"secret": "the operator's"})[1]["token"]
        assert node.ask("PUT", f"/{words[1]}/key/{words[2]}", {"value": int(words[3])}, admin)[0] < 300
    else:
        {
            "drain": node.restart,
            "kill": lambda: node.restart(signal.SIGKILL),
            "cut": relay.cut,
            "silence": relay.silence,
        }[words[0]]()


class Control(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        words = self.path.strip("/").split("/")
        status, answer = 200, b"{}"
        if words[0] == "report":
            reports.put(json.loads(body))
        elif words[0] == "done":
            reports.put(None)
        else:
            try:
                trouble(words)
            except Exception as error:
                status, answer = 500, repr(error).encode()
        self.answer(status, "application/json", answer)

    def do_GET(self):
        if self.path.startswith("/own_client.mjs"):
            return self.answer(200, "text/javascript", (HERE / "own_client.mjs").read_bytes())
        self.answer(200, "text/html", page().encode())

    def answer(self, status, kind, body):
        self.send_response(status)
        for name, value in [
            ("Content-Type", kind),
            ("Content-Length", len(body)),
            ("Access-Control-Allow-Origin", "*"),
        ]:
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Control)
control = f"http://127.0.0.1:{server.server_port}"
threading.Thread(target=server.serve_forever, daemon=True).start()


def script(load_client, tests):
    return f"""{load_client}
import {{ run }} from "{tests}"
await run({{ client, node: "{through}", direct: "http://{node.address}", control: "{control}" }})
"""


def page():
    """A page of another origin than the node's, as an application's page is."""
    load_client = f"import * as client from '{through}/needletail.js'"
    return f'<!doctype html><title>tests</title><script type="module">{script(load_client, "/own_client.mjs")}</script>'


@contextlib.contextmanager
def started(command, **more):
    need(shutil.which(command[0]), command[0])
    directory = tempfile.mkdtemp(prefix="needletail-own-")
    process = subprocess.Popen(
        [word.replace("DIRECTORY", directory) for word in command],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        **more,
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        shutil.rmtree(directory, ignore_errors=True)


def play_in_node(where, load_client):
    """`load_client` is JavaScript that defines `client`."""
    with tempfile.TemporaryDirectory() as directory:
        place = pathlib.Path(directory)
        with urllib.request.urlopen(f"{through}/needletail.js") as answer:
            (place / "needletail.mjs").write_bytes(answer.read())
        (place / "main.mjs").write_text(script(load_client, (HERE / "own_client.mjs").as_uri()))
        with started(["node", "main.mjs"], cwd=place):
            yield from collect(where)


def test_in_node():
    return play_in_node("node", "import * as client from './needletail.mjs'")


def test_in_react_native():
    return play_in_node(
        "an imitation of React Native",
        f"""
        import {{ readFileSync }} from 'node:fs'
        import {{ loadInReactNative }} from '{(HERE / "react_native.mjs").as_uri()}'
        const app = loadInReactNative(readFileSync('needletail.mjs', 'utf8'))
        const client = app.client.createClient('{through}', {{ fetch: app.streamingFetch }})""",
    )


def test_in_chromium():
    with started(
        [
            "chromium",
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--no-first-run",
            "--disable-dev-shm-usage",
            "--user-data-dir=DIRECTORY",
            control,
        ]
    ):
        yield from collect("Chromium")


def test_in_firefox():
    with started(["firefox-esr", "--headless", "--no-remote", "--profile", "DIRECTORY", control]):
        yield from collect("Firefox")


def test_in_webkit():
    with webkit(control):
        yield from collect("WebKitGTK")


def collect(where):
    while True:
        try:
            said = reports.get(timeout=LIMIT)
        except queue.Empty:
            raise AssertionError(f"{where} says nothing") from None
        if said is None:
            return
        yield f"needletail.js in {where} {said['name']}", AssertionError(said["error"]) if said["error"] else None


for name, kind in own_client.KINDS.items():
    for test in own_client.tests(kind, through, trouble):
        case(test, name=f"Python's {name} {test.__name__.replace('_', ' ')}")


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
    stand_in.answers["/t/append/k"] = lambda post: next(answers, refuse)(post)
    all_but_b = partial(accept_batch, unknown=["b"])
    batch_answers = iter([lambda _: (413, {}), stand_in.hang_up, all_but_b, accept_batch, accept_batch, all_but_b])
    stand_in.answers["/t/append"] = lambda post: next(batch_answers, refuse)(post)
    return stand_in


def test_in_swift():
    need(shutil.which("swift"), "swift")
    top = HERE.parents[2]
    with unsteady_node() as unsteady:
        done = subprocess.run(
            ["swift", "test", "--package-path", top / "clients/swift", "--scratch-path", top / ".build/swift-client"],
            env={**os.environ, "NODE": through, "CONTROL": control, "UNSTEADY": unsteady.url, "NO_COLOR": "1"},
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    passed = re.findall(r'Test "(.*)" passed', done.stdout)
    for name in passed:
        yield f"the Swift client {name}", None
    if done.returncode or not passed:
        raise AssertionError(done.stdout[-5000:])


with node:
    main()
