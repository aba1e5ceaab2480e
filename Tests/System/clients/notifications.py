#!/usr/bin/env python3
"""notifications.py [WORD…]: the guides for notifications and AI answers, and Examples/notifications, in Chromium."""
import asyncio
import base64
import contextlib
import json
import os
import queue
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import node as nodes
from browser import ROOT, Browser
from node import ADMIN, Node, name_of, report
from relay import Relay

import cluster.nodes
from harness.http1 import Link
from harness.ports import free_port

ENGINE = ROOT / ".build" / "engine" / "nats-server"
SECRET = "0123456789abcdef" * 2
js = json.dumps


@contextlib.contextmanager
def serving(page="", posts=None):
    """Another origin than the node's. It answers each GET with `page`, and puts each POST into `posts`."""
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(page.encode())

        def do_POST(self):
            posts.put(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(201)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


@contextlib.contextmanager
def running(*options, **environment):
    node = Node(*options, **environment)
    try:
        yield node
    finally:
        node.remove()


async def reload(page):
    await page.run("window.isOld = true; location.reload()")
    await page.until("!window.isOld && document.readyState === 'complete'")


async def each_of_5000_notifications_arrives_once_and_in_order_through_a_kill_and_a_change_of_node(browser):
    folder = tempfile.mkdtemp(prefix="needletail-notifications-")
    command = [os.environ["NEEDLETAIL_BINARY"], "--engine", str(ENGINE)]
    members = [cluster.nodes.Member(number, command, folder, False) for number in (1, 2, 3)]
    relay, sent, repeated, is_over = Relay(members[0].port), 0, 0, False

    def produce():
        """Ten a request. Without an answer it sends the same request to the next node."""
        nonlocal sent, repeated
        while sent < 5000 and not is_over:
            member = members[repeated % 3]
            fields = ["Producer-Id: backend", "Producer-Epoch: 0", f"Producer-Seq: {sent // 10}"]
            with contextlib.suppress(OSError):
                if member.ask("POST", "/inbox/log/alice", list(range(sent, sent + 10)), token, fields).status in (200, 204):
                    sent += 10
                    while sent >= allowed and sent < 5000 and not is_over:
                        time.sleep(0.01)
                    continue
            repeated += 1
            time.sleep(0.2)

    async def until_sent(count):
        while sent < count:
            await asyncio.sleep(0.01)

    # The page stores what it has shown, and where it is, when it is closed.
    text = f"""<script type="module">
        import {{ follow }} from 'http://127.0.0.1:{relay.port}/needletail.js'
        window.inbox = JSON.parse(localStorage.inbox ?? '{{"from":"start","shown":[]}}')
        follow('/inbox/subscribe/alice', ({{ value, offset }}) => {{ inbox.shown.push(value); inbox.from = offset }}, {{ from: inbox.from }})
        addEventListener('pagehide', () => {{ localStorage.inbox = JSON.stringify(inbox) }})
        </script>"""
    try:
        for member in members:
            await asyncio.to_thread(member.start(None if member is members[0] else members[0]).wait_ready)
        token = members[0].expect(200, "POST", "/auth/admin", {"secret": cluster.nodes.ADMIN}).json["token"]
        cluster.nodes.eventually(lambda: members[0].ask("PUT", "/inbox", {"consistency": "strong"}, token).status == 200, "no strong table")
        members[0].expect(201, "PUT", "/inbox/log/alice", [], token)
        allowed = 2000
        threading.Thread(target=produce, daemon=True).start()
        with serving(text) as address:
            page = await browser.open(address, is_private=False)
            await page.until("window.inbox?.shown.length >= 1000")
            await page.run("location = 'about:blank'")
            await page.until("location.href === 'about:blank'")
            await page.close()
            allowed = 2500
            await until_sent(2500)
            page = await browser.open(address, is_private=False)
            await page.until("window.inbox?.shown.length >= 1000")
            allowed = 5000
            await until_sent(3000)
            relay.target = members[1].port
            members[0].kill()
            await until_sent(5000)
            await page.until("inbox.shown.at(-1) === 4999")
            assert await page.run("inbox.shown") == list(range(5000))
            assert repeated > 0
            await page.close()
    finally:
        is_over = True
        for member in members:
            member.kill()
        shutil.rmtree(folder, ignore_errors=True)


async def an_answer_of_1500_tokens_with_two_reloads_is_exact_and_costs_under_300_kb(browser):
    dice = random.Random(1)
    tokens = [dice.choice([" the", " swift", "ly", ".\n\n", " flies", "\n", " ünder", " ", ' "it"', "1234567"]) for _ in range(1500)]
    guide = re.search(r"```html\n(.*?)```", (ROOT / "docs/guides/ai-answer.md").read_text(), re.S)[1]
    with running() as node:
        relay, token = Relay(node.port), node.token("assistant")
        with serving(guide.replace("127.0.0.1:6660", f"127.0.0.1:{relay.port}")) as address:
            page = await browser.open(address)
            assert node.ask("PUT", "/answers/log/42", [], token)[0] == 201
            for count, text in enumerate(tokens, start=1):
                assert node.ask("POST", "/answers/append/42", {"value": text}, token)[0] == 201
                if count % 100 == 0:
                    await page.until(f"answer.textContent === {js(''.join(tokens[:count]))}")
                if count in (500, 1000):
                    await reload(page)
                if count == 1250:
                    relay.cut()
            print(f"  {sum(len(text.encode()) for text in tokens)} bytes of text cost {relay.received} bytes")
            assert relay.received < 300_000, relay.received
            # The stop button.
            assert node.ask("POST", "/answers/log/42", None, token, ["Stream-Closed: true"])[0] == 204
            assert node.ask("POST", "/answers/append/42", {"value": "more"}, token)[0] == 409
            await page.close()


@contextlib.asynccontextmanager
async def example(browser):
    """The node, a function that opens a tab as alice, and the pushes that her browser gets."""
    pushes, port = queue.Queue(), free_port()
    address = f"http://127.0.0.1:{port}"
    options = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
    with running(*options, JWT_SECRET=SECRET) as node, serving(posts=pushes) as receiver, subprocess.Popen(
            [sys.executable, ROOT / "Examples/notifications/backend.py", str(port), f"http://{node.address}"],
            env={**os.environ, "JWT_SECRET": SECRET}, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as backend:
        # Any point of the curve will do for the browser's key: the test only counts pushes.
        keys = {"p256dh": node.ask("GET", "/push-key")[1]["key"], "auth": base64.urlsafe_b64encode(bytes(16)).decode().rstrip("=")}
        first = [("Page.enable", {}), ("Page.addScriptToEvaluateOnNewDocument", {"source":
                 f"PushManager.prototype.subscribe = async () => ({js({'endpoint': receiver, 'keys': keys})})"})]
        pages = []

        async def tab(name="alice", password="wonderland"):
            page = await browser.open(address, is_private=name != "alice", first=first)
            pages.append(page)
            await page.until("!login.hidden || !document.querySelector('main').hidden")
            if not await page.run("login.hidden"):
                await page.run(f"login.user.value = {js(name)}; login.password.value = {js(password)}; login.requestSubmit()")
            await page.until(f"online.textContent.includes({js(name)})")
            return page
        try:
            assert backend.stdout.readline().startswith(b"Open ")
            await browser.call("Browser.grantPermissions", origin=address, permissions=["notifications"])
            yield node, tab, pushes
            # A second tab asks where an inbox begins, also if it is empty.
            errors = [error for page in pages for error in browser.errors(page) if not re.search(r"404.*/inbox/key/", error)]
            assert not errors, errors
        finally:
            backend.kill()
            for page in pages:
                with contextlib.suppress(AssertionError):
                    await page.close()


async def say(page, text):
    await page.run(f"text.value = {js(text)}; send.requestSubmit()")
    await page.until("text.value === ''")


async def the_example_pushes_only_what_no_tab_has_shown(browser):
    async with example(browser) as (_, tab, pushes):
        bob, alice = await tab("bob", "builder"), await tab()
        await alice.until("push.hidden")
        await say(bob, "Lunch at noon?")
        await alice.until("inbox.innerText.includes('From bob: Lunch at noon?') && document.title === '(1) Inbox'")
        await alice.shoot("example-notifications")
        await asyncio.sleep(8)
        assert pushes.empty()
        await alice.close()
        await say(bob, "Where are you?")
        await asyncio.to_thread(pushes.get, timeout=30)
        await asyncio.sleep(3)
        assert pushes.empty()
        await bob.until("online.textContent === 'bob'")
        alice = await tab()
        await alice.until("inbox.children.length === 2 && document.title === '(2) Inbox'")


async def ten_tabs_are_live_on_one_connection_and_a_reload_makes_no_presence_event(browser):
    async with example(browser) as (node, tab, _):
        admin = node.ask("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]
        bob, tabs = await tab("bob", "builder"), [await tab()]
        presence = Link(node)
        presence.socket.sendall(f"GET /online/subscribe?initial=false HTTP/1.1\r\nHost: t\r\nAuthorization: Bearer {admin}\r\n\r\n".encode())
        for _ in range(9):
            tabs.append(await tab())
        await say(bob, "one")
        for page in tabs:
            await page.until("inbox.children.length === 1")
        # Alice's, Bob's and this test's.
        await asyncio.to_thread(cluster.nodes.eventually, lambda: node.ask("GET", "/stats", None, admin)[1]["active_sse_connections"] == 3,
                                "the tabs do not share a connection")
        await reload(tabs[-1])
        # The first tab has the connection. Another takes it over.
        await tabs.pop(0).close()
        await say(bob, "two")
        for page in tabs:
            await page.until("inbox.innerText.match(/one|two/g)?.join() === 'two,one'")
        await tabs[3].run("read.click()")
        for page in tabs:
            await page.until("document.title === 'Inbox'")
        # Longer than a held key lingers.
        await asyncio.sleep(12)
        assert b"data:" not in (heard := presence.socket.recv(65536)), heard
        presence.socket.close()


TESTS = [
    each_of_5000_notifications_arrives_once_and_in_order_through_a_kill_and_a_change_of_node,
    an_answer_of_1500_tokens_with_two_reloads_is_exact_and_costs_under_300_kb,
    the_example_pushes_only_what_no_tab_has_shown,
    ten_tabs_are_live_on_one_connection_and_a_reload_makes_no_presence_event,
]


async def main(words):
    for test in TESTS:
        if words and not any(word in test.__name__ for word in words):
            continue
        if "change_of_node" in test.__name__ and not ENGINE.exists():
            print(f"skipped {name_of(test)}: ./dev engine fetches the engine")
            continue
        browser = await Browser().start()
        try:
            await asyncio.wait_for(test(browser), 240)
            report(name_of(test))
        except Exception as error:
            report(name_of(test), error)
        finally:
            browser.stop()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
    sys.exit(nodes.failures > 0)
