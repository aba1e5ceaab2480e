"""The guides for notifications and AI answers, and Examples/notifications, in Chromium. The example also runs in WebKitGTK."""

import asyncio
import contextlib
import json
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time

import pytest

from clients.bell import FIRST_SCRIPT, IS_OPEN, Visitor, sample
from clients.console import Console
from clients.engines import MOUSE
from clients.node import ADMIN, Node
from clients.origin import Origin
from clients.relay import Relay
from clients.webkit import needs_webkit, webkit
from harness import spread
from harness.browser import ROOT, chromium
from harness.http1 import Connection, encode_request
from harness.machine import engine
from harness.members import Member, eventually
from harness.node import binary
from harness.ports import free_port
from harness.receiver import PUSH_KEYS, Receiver
from harness.subscribers import Stream
from needletail import Client, sign_token

pytestmark = pytest.mark.all

SECRET = "0123456789abcdef" * 2
js = json.dumps


@pytest.fixture
async def browser():
    """Tabs that are not private share their cookies and their storage, so each test has a browser of its own."""
    async with chromium(MOUSE) as started:
        yield started


async def reload(page):
    await page.run("window.isOld = true; location.reload()")
    await page.until("!window.isOld && document.readyState === 'complete'")


async def test_each_of_5000_notifications_arrives_once_and_in_order_through_a_kill_and_a_change_of_node(browser, home):
    command = [binary(), "--engine", engine()]
    members = [Member(number, command, home) for number in (1, 2, 3)]
    sent, repeated, is_over = 0, 0, False

    def produce():
        """Ten a request. Without an answer it sends the same request to the next node."""
        nonlocal sent, repeated
        while sent < 5000 and not is_over:
            member = members[repeated % 3]
            fields = ["Producer-Id: backend", "Producer-Epoch: 0", f"Producer-Seq: {sent // 10}"]
            with contextlib.suppress(OSError):
                if member.request("POST", "/inbox/log/alice", list(range(sent, sent + 10)), token, fields).status in (
                    200,
                    204,
                ):
                    sent += 10
                    while sent >= allowed and sent < 5000 and not is_over:
                        time.sleep(0.01)
                    continue
            repeated += 1
            time.sleep(0.2)

    def page_through(relay):
        # The page stores what it has shown, and where it is, when it is closed.
        return f"""<script type="module">
            import {{ follow }} from 'http://127.0.0.1:{relay.port}/needletail.js'
            window.inbox = JSON.parse(localStorage.inbox ?? '{{"from":"start","shown":[]}}')
            follow('/inbox/subscribe/alice', ({{ value, offset }}) => {{ inbox.shown.push(value); inbox.from = offset }}, {{ from: inbox.from }})
            addEventListener('pagehide', () => {{ localStorage.inbox = JSON.stringify(inbox) }})
            </script>"""

    async def until_sent(count):
        while sent < count:
            await asyncio.sleep(0.01)

    try:
        for member in members:
            await asyncio.to_thread(member.start(None if member is members[0] else members[0]).wait_ready)
        token = members[0].expect(200, "POST", "/auth/admin", {"secret": spread.ADMIN}).json["token"]
        eventually(
            lambda: members[0].request("PUT", "/inbox", {"consistency": "strong"}, token).status == 200,
            "no strong table",
        )
        members[0].expect(201, "PUT", "/inbox/log/alice", [], token)
        allowed = 2000
        threading.Thread(target=produce, daemon=True).start()
        with Relay(members[0].port) as relay, Origin({"/": page_through(relay)}) as site:
            page = await browser.open(site.url, is_private=False)
            await page.until("window.inbox?.shown.length >= 1000")
            await page.run("location = 'about:blank'")
            await page.until("location.href === 'about:blank'")
            await page.close()
            allowed = 2500
            await until_sent(2500)
            page = await browser.open(site.url, is_private=False)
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


async def stream_1500_tokens_with_two_reloads(browser, page_index):
    """Plays one of the guide's two pages, and returns the bytes that it got."""
    dice = random.Random(1)
    tokens = [
        dice.choice([" the", " swift", "ly", ".\n\n", " flies", "\n", " ünder", " ", ' "it"', "1234567"])
        for _ in range(1500)
    ]
    guide = re.findall(r"```html\n(.*?)```", (ROOT / "docs/guides/ai-answer.md").read_text(), re.S)[page_index]
    with Node() as node, Relay(node.port) as relay:
        token = node.token("assistant")
        with Origin({"/": guide.replace("127.0.0.1:6660", f"127.0.0.1:{relay.port}")}) as site:
            page = await browser.open(site.url)
            assert node.request("PUT", "/answers/log/42", [], token)[0] == 201
            for count, text in enumerate(tokens, start=1):
                assert node.request("POST", "/answers/append/42", {"value": {"text": text}}, token)[0] == 201
                if count % 100 == 0:
                    await page.until(f"answer.textContent === {js(''.join(tokens[:count]))}")
                if count in (500, 1000):
                    await reload(page)
                if count == 1250:
                    relay.cut()
            print(f"  {sum(len(text.encode()) for text in tokens)} bytes of text cost {relay.received} bytes")
            assert node.request("POST", "/answers/append/42", {"value": {"error": "It broke off."}}, token)[0] == 201
            await page.until("problem.textContent === 'It broke off.'")
            # The stop button.
            assert node.request("POST", "/answers/log/42", None, token, ["Stream-Closed: true"])[0] == 204
            assert node.request("POST", "/answers/append/42", {"value": "more"}, token)[0] == 409
            await page.close()
            return relay.received


async def test_an_answer_of_1500_tokens_with_two_reloads_is_exact_with_follow(browser):
    await stream_1500_tokens_with_two_reloads(browser, page_index=0)


async def test_an_answer_of_1500_tokens_with_two_reloads_is_exact_and_costs_under_300_kb_with_EventSource(browser):
    received = await stream_1500_tokens_with_two_reloads(browser, page_index=1)
    assert received < 300_000, received


def test_the_guide_closes_an_answer_whose_model_fails():
    guide = re.search(r"```python\n(.*?)```", (ROOT / "docs/guides/ai-answer.md").read_text(), re.S)[1]
    with Node(JWT_SECRET=SECRET) as node:
        program = guide.replace("127.0.0.1:6660", node.address).replace('yield word + " "', "yield word; 1 / 0")
        ended = subprocess.run(
            [sys.executable, "-c", program],
            capture_output=True,
            text=True,
            env={"JWT_SECRET": SECRET, "PYTHONPATH": ROOT / "clients/python"},
        )
        assert "ZeroDivisionError" in ended.stderr, ended.stderr
        assert node.request("GET", "/answers/log/42")[1] == [{"text": "A"}, {"error": "The answer broke off."}]
        assert node.request("GET", "/answers/key/42")[1]["value"]["closed"] is True


async def test_the_WebSocket_of_the_guide_gets_each_entry_once_through_a_kill_and_a_new_token(browser):
    samples = re.findall(r"```js\n(.*?)```", (ROOT / "docs/guides/notifications.md").read_text(), re.S)
    [sample] = [sample for sample in samples if "new WebSocket(" in sample]
    with (
        Node("--table-read", "granted", JWT_SECRET=SECRET) as node,
        Client(f"http://{node.address}", sign_token(SECRET, "test", role="admin")) as admin,
    ):

        def new_token(sid):
            return f"window.token = '{sign_token(SECRET, 17, sid=sid, read=['inbox/17'])}'"

        admin.append("inbox", "17", 0)
        html = f"""<script type="module">{new_token("first")}
                window.shown = []
                const show = (value) => shown.push(value), tokenFromYourBackend = async () => window.token
                {sample.replace("127.0.0.1:6660", node.address)}</script>"""
        with Origin({"/": html}) as site:
            page = await browser.open(site.url)
            await page.until("window.shown?.length === 1")
            await asyncio.to_thread(node.restart, signal.SIGKILL)
            admin.append("inbox", "17", 1)
            await page.until("shown.includes(1)")
            admin.revoke(17, sid="first")
            admin.append("inbox", "17", 2)
            await page.run(new_token("second"))
            await page.until("shown.includes(2)")
            assert await page.run("shown") == [0, 1, 2]
            await page.close()


#: A script that defines `setOffline`.
NETWORK_SWITCH = """{
    const realFetch = fetch
    window.setOffline = (isOffline) => {
        window.fetch = isOffline ? () => Promise.reject(new TypeError('Offline')) : realFetch
        dispatchEvent(new Event(isOffline ? 'offline' : 'online'))
    }
}"""


async def test_the_page_of_the_guide_is_a_whole_inbox_with_one_topic_and_one_token(browser):
    html = sample("guides/notifications.md", "html", "function draw")
    beside_drawing = html[html.index("import ") : html.index("function draw")]
    assert len(beside_drawing.strip().splitlines()) <= 15

    async def shows(unread, *rows):
        shown = "[...list.children].map((row) => `${row.textContent} ${row.className}`).join()"
        await page.until(f"bell.textContent === '{unread}' && {shown} === {js(','.join(rows))}")

    def send(title, **options):
        admin.append("inbox", "17", {"title": title}, keep=50, **options)

    me = js({"token": sign_token(SECRET, 17, read=["inbox/17"], mark=["inbox/17"])})
    with (
        Node("--table-read", "granted", "--table-write", "granted", JWT_SECRET=SECRET) as node,
        Client(f"http://{node.address}", sign_token(SECRET, "test", role="admin")) as admin,
        Origin({"/": html.replace("127.0.0.1:6660", node.address), "/me": me}) as site,
    ):
        page = await browser.open(site.url)
        await shows(0)
        send("1 like", id="likes")
        await shows(1, "1 like unread")
        await page.run(NETWORK_SWITCH)
        await page.run("setOffline(true); list.firstChild.click()")
        await page.until("problem.textContent === 'That failed. Are you offline?'")
        await page.run("setOffline(false); list.firstChild.click()")
        await shows(0, "1 like read")
        assert await page.run("problem.textContent") == ""
        send("2 likes", id="likes", quiet=True)
        await shows(0, "2 likes read")
        admin.withdraw("inbox", "17", "likes")
        await shows(0)
        for number in range(21):
            send(number)
        await shows(21, *(f"{number} unread" for number in range(20, 0, -1)))
        await page.run("older.click(); readAll.click()")
        await shows(0, *(f"{number} read" for number in range(20, -1, -1)))
        await page.close()


async def test_a_switch_of_tabs_or_a_reload_makes_no_presence_event_and_the_last_tab_ends_the_presence(browser):
    with Node(JWT_SECRET=SECRET) as node:
        token = sign_token(SECRET, "test", role="admin")
        html = f"""<script type="module">
            import {{ hold }} from 'http://{node.address}/needletail.js'
            hold('/online/key/1', {{ token: '{token}', onState: (state) => {{ window.state = state }} }})</script>"""
        with (
            Origin({"/": html}) as site,
            contextlib.closing(Stream(node, "/online/subscribe?initial=false", token, timeout=60)) as presence,
        ):
            tabs = []
            for _ in range(3):
                tabs.append(await browser.open(site.url, is_private=False))
                await tabs[-1].until("window.state === 'live'")
            await reload(tabs[-1])
            await tabs.pop(0).close()
            for page in tabs:
                await page.show()
                await page.until("window.state === 'live'")
            began = time.time()
            for page in tabs:
                await page.close()
            events = (event["event"] for event in iter(presence.event, None) if event.get("key") == "1")
            assert await asyncio.to_thread(lambda: [next(events), next(events)]) == ["Updated", "Expired"]
            assert time.time() - began > 9, "a held key lingers for 10 s"


PUSH_OPTIONS = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
PASSWORDS = {"alice": "wonderland", "bob": "builder", "carol": "singer", "dave": "diver"}


#: The text of each row. The titles of two messages from one sender are equal.
TEXTS = "all('[part=text]').map((line) => line.textContent)"
SWITCH = "one('[role=switch]')"


class User(Visitor):
    """A user of the example, in one tab."""

    def __init__(self, page):
        super().__init__(page, relay=None)

    async def sign_in(self, name):
        await self.until("!login.hidden || !app.hidden")
        if not await self.run("login.hidden"):
            await self.run(
                f"login.user.value = {js(name)}; login.password.value = {js(PASSWORDS[name])}; login.requestSubmit()"
            )
        await self.until(f"who.textContent === 'Hello, {name}'")
        # Its function `bell` hides the global of the element's id, which the page does not use.
        await self.run(f"{FIRST_SCRIPT}; null")
        return self

    async def sign_out(self):
        await self.run("logout.requestSubmit()")
        await self.until("!login.hidden")

    async def say(self, text):
        await self.run(f"text.value = {js(text)}; send.requestSubmit()")
        await self.until("text.value === ''")

    async def counts(self, unread):
        await self.until(f"one('[part=badge]').textContent === '{unread}'")

    async def lists(self, *texts):
        await self.until(f"{IS_OPEN} && {TEXTS}.join() === {js(','.join(texts))}")

    async def switch_push_on(self):
        """Leaves the panel closed."""
        await self.open()
        await self.click(SWITCH)
        await self.until("localStorage.needletailInbox === bell().topic")
        # The switch shows at once, before the node has the hook. Its PUT is the last request for that.
        await self.until(
            "performance.getEntries().some(({ name, responseStatus }) => name.includes('/hooks/') && responseStatus < 300)"
        )
        await self.close_panel()

    async def close_panel(self):
        await self.press("Escape")
        await self.until(f"!{IS_OPEN}")

    async def token(self):
        return await self.run("fetch('/me').then((reply) => reply.json()).then(({ token }) => token)")


@contextlib.contextmanager
def example_backend(node):
    """Yields its address."""
    port = free_port()
    with subprocess.Popen(
        [sys.executable, ROOT / "Examples/notifications/backend.py", str(port), f"http://{node.address}"],
        env={**os.environ, "JWT_SECRET": SECRET},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as backend:
        try:
            assert backend.stdout.readline().startswith(b"Open ")
            yield f"http://127.0.0.1:{port}"
        finally:
            backend.kill()


@contextlib.asynccontextmanager
async def example(browser, node=None, expected="404.*/inbox/"):
    """The node, a function that opens a tab and returns its `User`, and the push service.

    Tabs of the device "shared" are in one browser, and any other device is a browser of its own. Its pushes go to /DEVICE.
    A new user has no inbox: that error is `expected`.
    """
    with (
        contextlib.nullcontext(node) if node else Node(*PUSH_OPTIONS, JWT_SECRET=SECRET) as node,
        Receiver() as pushes,
        example_backend(node) as address,
    ):
        pages = []

        async def tab(name="alice", device="shared"):
            subscription = js({"endpoint": f"{pushes.url}/{device}", "keys": PUSH_KEYS})
            page = await browser.open(
                address,
                is_private=device != "shared",
                first=[
                    ("Page.enable", {}),
                    (
                        "Page.addScriptToEvaluateOnNewDocument",
                        {
                            "source": f"""
                    PushManager.prototype.subscribe = async () => ({subscription})
                    Notification.requestPermission = async () => 'granted'"""
                        },
                    ),
                ],
            )
            pages.append(page)
            return await User(page).sign_in(name)

        try:
            await browser.call("Browser.grantPermissions", origin=address, permissions=["notifications"])
            yield node, tab, pushes
            errors = [error for page in pages for error in browser.errors(page) if not re.search(expected, error)]
            assert not errors, errors
        finally:
            for page in pages:
                with contextlib.suppress(AssertionError):
                    await page.close()


async def test_the_example_pushes_only_what_no_tab_has_shown(browser):
    async with example(browser) as (_, tab, pushes):
        bob, alice = await tab("bob", "desk"), await tab()
        await alice.switch_push_on()
        await alice.open()
        await bob.say("Lunch at noon?")
        await alice.shows(1, "*From bob")
        # A push would leave after five seconds.
        await asyncio.sleep(8)
        assert not pushes.posts

        await alice.close_panel()
        await bob.say("Are you there?")
        await alice.counts(2)
        await asyncio.to_thread(pushes.wait, "/shared", 1)
        await alice.page.close()
        await bob.say("Where are you?")
        await asyncio.to_thread(pushes.wait, "/shared", 2)
        await asyncio.sleep(3)
        assert len(pushes.posts) == 2

        alice = await tab()
        await alice.open()
        await alice.lists("Where are you?", "Are you there?", "Lunch at noon?")
        await alice.counts(3)
        await alice.until(f"{SWITCH}.ariaChecked === 'true'")


async def test_ten_tabs_need_one_connection_and_all_show_each_change(browser):
    async with example(browser) as (node, tab, _):
        admin = node.request("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]
        bob = await tab("bob", "desk")
        tabs = [await tab() for _ in range(10)]
        await bob.say("one")
        for alice in tabs:
            await alice.page.show()
            await alice.open()
            await alice.lists("one")
        # Alice's and Bob's.
        await asyncio.to_thread(
            eventually,
            lambda: node.request("GET", "/stats", None, admin)[1]["active_sse_connections"] == 2,
            "hidden tabs keep their connections",
        )
        await reload(tabs[-1].page)
        await tabs[-1].sign_in("alice")
        await tabs[-1].open()
        await tabs.pop(0).page.close()
        await bob.say("two")
        for alice in tabs:
            await alice.page.show()
            await alice.lists("two", "one")
        await tabs[3].page.show()
        await tabs[3].choose("Mark all read")
        for alice in tabs:
            await alice.page.show()
            await alice.shows(0, "From bob", "From bob")


async def use_the_example(node, *pages):
    """Each page is a browser of its own. Bob has one, and Alice has two."""
    bob, desk, phone = map(User, pages)
    await bob.sign_in("bob")
    await bob.say("Lunch at noon?")
    for alice in desk, phone:
        await alice.sign_in("alice")
        await alice.open()
        await alice.shows(1, "*From bob")
    await desk.act("From bob", "Mark read")
    await phone.shows(0, "From bob")

    await asyncio.to_thread(node.restart, signal.SIGKILL)
    await bob.run("send.elements.to.value = 'everybody'")
    await bob.say("The office is closed on Friday.")
    for alice in desk, phone:
        await alice.shows(1, "*To everybody", "From bob")
    await bob.open()
    await bob.shows(1, "*To everybody")

    await desk.sign_out()
    await phone.act("To everybody", "Archive")
    await phone.shows(0, "From bob")
    await bob.say("And on Monday.")
    await phone.lists("And on Monday.", "Lunch at noon?")
    await bob.shows(2, "*To everybody", "*To everybody")


async def test_the_example_goes_on_after_a_kill_and_notifies_everybody_in_Chromium(browser):
    with Node(JWT_SECRET=SECRET) as node, example_backend(node) as address:
        pages = [await browser.open(address) for _ in range(3)]
        await use_the_example(node, *pages)
        for page in pages:
            assert [error for error in browser.errors(page) if not error.startswith("Failed to load resource")] == []
            await page.close()


@needs_webkit
async def test_the_example_goes_on_after_a_kill_and_notifies_everybody_in_WebKitGTK():
    with (
        Node(JWT_SECRET=SECRET) as node,
        example_backend(node) as address,
        webkit(address) as bob,
        webkit(address) as desk,
        webkit(address) as phone,
    ):
        await use_the_example(node, bob, desk, phone)
        await phone.shoot("example-webkit")


async def test_the_likes_of_a_post_share_one_entry_until_the_last_is_taken_back(browser):
    async def toggle(user, label):
        await user.run("window.isOld = true; like.requestSubmit()")
        await user.until(
            f"!window.isOld && !app.hidden && document.querySelector('#like button').textContent === '{label}'"
        )

    async with example(browser) as (_, tab, _):
        bob, carol, dave = [await tab(name, name) for name in ("bob", "carol", "dave")]
        alice = await tab()
        await alice.open()
        await toggle(bob, "Unlike")
        await alice.shows(1, "*bob liked your post")
        await carol.say("The slides for Thursday are ready. Could you check the figures on page 4?")
        await bob.say("Lunch at noon?")
        await alice.shows(3, "*From bob", "*From carol", "*bob liked your post")
        await alice.choose("Mark all read")
        await alice.shows(0, "From bob", "From carol", "bob liked your post")
        await asyncio.gather(toggle(carol, "Unlike"), toggle(dave, "Unlike"))
        await alice.shows(1, "*3 people liked your post", "From bob", "From carol")
        await alice.until("bell().shadowRoot.getAnimations().length === 0")
        await Console(alice.page).shoot("example-bell")
        await Console(bob.page).shoot("example-page")

        await alice.click("row('3 people liked your post')")
        await alice.until(f"like.matches(':target') && !{IS_OPEN}")
        await alice.open()
        await alice.shows(0, "3 people liked your post", "From bob", "From carol")
        await toggle(dave, "Like")
        await alice.shows(0, "2 people liked your post", "From bob", "From carol")
        await asyncio.gather(toggle(bob, "Like"), toggle(carol, "Like"))
        await alice.shows(0, "From bob", "From carol")


async def test_a_user_of_the_example_cannot_forge_or_remove_an_entry_or_notify_everybody(browser):
    async with example(browser, expected="40[34]") as (node, tab, _):
        alice = await tab()
        token = await alice.token()
        await alice.say("for bob")
        for method, path, body in [
            ("POST", "/inbox/append/1", {"value": 1}),
            ("PUT", "/other/key/1", {"value": 1}),
            ("DELETE", "/inbox/entries/1?id=likes/9", None),
            ("GET", "/inbox/entries/2", None),
            ("POST", "/inbox/mark/2", {"offsets": [], "state": "read"}),
        ]:
            assert node.request(method, path, body, token)[0] == 403, path
        for path, body in ("/send", {"to": "everybody", "text": "hi"}), ("/like", {"isLiked": True}):
            posted = f"fetch('{path}', {{ method: 'POST', body: {js(js(body))} }})"
            assert await alice.run(f"{posted}.then((reply) => reply.status)") == 403


async def test_notifications_cost_the_example_no_requests_for_a_token(browser):
    async with example(browser) as (_, tab, _):
        bob, alice = await tab("bob", "desk"), await tab()
        for number in range(15):
            await bob.say(str(number))
            await alice.counts(number + 1)
        # One request asks who she is, and one gets her token.
        assert await alice.run("performance.getEntriesByName(`${origin}/me`).length") == 2


@pytest.fixture
def members(home):
    members = [Member(number, [binary(), "--engine", engine(), *PUSH_OPTIONS], home) for number in (1, 2, 3)]
    try:
        for member in members:
            member.environment["JWT_SECRET"] = SECRET
            member.start(None if member is members[0] else members[0]).wait_ready()
        token = members[0].expect(200, "POST", "/auth/admin", {"secret": spread.ADMIN}).json["token"]
        eventually(
            lambda: members[0].request("PUT", "/inbox", {"read": "granted"}, token).status == 200, "no rule can be set"
        )
        yield members
    finally:
        for member in members:
            member.kill()


#: A script after which the page neither reports entries as seen nor deletes its hook. So only a revocation ends its pushes.
REPORT_NOTHING = """{
    const realFetch = fetch
    window.fetch = async (url, init) => String(url).includes('/hooks/') ? new Response() : realFetch(url, init)
}"""
#: True once the page has put its hook on the node.
HAS_HOOK = "performance.getEntriesByType('resource').some(({ name }) => name.includes('/hooks/'))"


def time_of_end(member, token):
    """Opens a stream. The future has the time at which the node ends it."""
    link = Connection(member, 120)
    link.send(encode_request("GET", "/inbox/subscribe/1", token=token))
    assert (head := link.head()).status == 200

    def wait():
        with contextlib.closing(link):
            assert b"event: expired" in list(link.lines(head))
        return time.time()

    return asyncio.get_running_loop().run_in_executor(None, wait)


async def test_alice_signs_out_and_bob_signs_in_on_three_nodes(browser, members):
    """It prints the times. A busy machine can't promise them."""

    def statuses(token):
        return [member.request("GET", "/inbox/key/1", None, token).status for member in members]

    async with example(browser, members[0], expected="40[14].*/(subscribe|inbox/|hooks/)|ERR_") as (
        _,
        tab,
        pushes,
    ):
        bob, phone = await tab("bob", "desk"), await tab("alice", "phone")
        await phone.switch_push_on()
        await phone.run(REPORT_NOTHING)
        other_tab = await tab()
        await other_tab.switch_push_on()
        shared = await tab()
        await shared.until(HAS_HOOK)
        # No page reports an entry as seen, so each is pushed.
        for alice in other_tab, shared:
            await alice.run(REPORT_NOTHING)
        await bob.say("before")
        for device in "/shared", "/phone":
            await asyncio.to_thread(pushes.wait, device, 1)
        old = await shared.token()
        eventually(lambda: statuses(old) == [200] * 3, "her token does not work")

        ends = [time_of_end(member, old) for member in members]
        # The visible tab has a stream, and the hidden one signs out.
        await other_tab.page.show()
        await other_tab.open()
        await other_tab.lists("before")
        await other_tab.run("""new PerformanceObserver((list) => list.getEntries().forEach(({ name }) => {
            if (name.includes('/subscribe')) sessionStorage.ended ??= Date.now() / 1000 })).observe({ type: 'resource' })""")
        began = time.time()
        await shared.sign_out()
        await other_tab.says("Sign in to see your notifications")
        await other_tab.shows(0)
        ends = [float(await other_tab.run("sessionStorage.ended")), *await asyncio.gather(*ends)]
        print("  the browser's stream, and one on each node, ended after", *(f"{end - began:.2f} s" for end in ends))
        assert statuses(old) == [401] * 3
        await shared.page.show()

        # Her other device goes on. Nothing goes to the shared browser, with or without Bob's hook there.
        await bob.say("after")
        await asyncio.to_thread(pushes.wait, "/phone", 2)
        await shared.sign_in("bob")
        # His bell forgets her choice, so he has to make his own.
        await shared.until("!localStorage.needletailInbox")
        await shared.switch_push_on()
        await bob.say("later")
        await asyncio.to_thread(pushes.wait, "/phone", 3)
        await phone.open()
        await phone.lists("later", "after", "before")
        await asyncio.sleep(2)
        assert len(pushes.at("/shared")) == 1
        await shared.open()
        await shared.says("No notifications yet")
        await phone.page.close()

        for member in members:
            await asyncio.to_thread(member.drain)
        for member in members:
            member.start()
        for member in members:
            await asyncio.to_thread(member.wait_ready)
        assert statuses(old) == [401] * 3
        await bob.say("after the restart")
        await asyncio.to_thread(eventually, lambda: len(pushes.at("/phone")) >= 4, "her phone gets no push")
        await asyncio.sleep(2)
        assert len(pushes.at("/shared")) == 1

        # She signs in, out, and in again at once.
        for _ in range(2):
            await shared.sign_out()
            await shared.sign_in("alice")
            await shared.open()
            await shared.lists("after the restart", "later", "after", "before")
            assert statuses(await shared.token()) == [200] * 3
