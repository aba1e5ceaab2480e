"""Headless Chromium against a node: what pages do with EventSource and WebSocket, unchanged."""

import asyncio
import os
import signal
import statistics
import subprocess
import time

import pytest

from clients.bell import visitor_of
from clients.node import Node
from documentation import pages
from harness.browser import ROOT
from harness.node import binary

pytestmark = [pytest.mark.all, pytest.mark.needs("chromium")]

SECRET = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def node():
    with Node("--shards", "2") as started:
        yield started


@pytest.fixture
def alice(node):
    return node.token("alice")


async def test_chromium_EventSource_comes_back_by_itself_after_a_restart(browser, node, alice):
    node.put("/es/key/k", "one", alice)
    page = await browser.open(f"http://{node.address}/client")
    await page.run("""
        window.heard = [];
        window.source = new EventSource("/es/subscribe/k");
        source.onmessage = (e) => heard.push([e.lastEventId, JSON.parse(e.data)]);
        source.addEventListener("reset", (e) => heard.push(["", "reset"]));
        null""")
    await page.until("heard.length === 1 && heard[0][1].initial")
    await asyncio.to_thread(node.put, "/es/key/k", "two", alice)
    await page.until("heard.length === 2 && heard[1][1].value.value === 'two'")
    assert await page.run("heard[1][0]"), "the event had no id"
    for how in [signal.SIGTERM, signal.SIGKILL]:
        await page.run("heard.length = 0; null")
        await asyncio.to_thread(node.restart, how)
        # Only a client that names its last event is told that it can't be resumed from.
        await page.until("heard.some(([, e]) => e === 'reset')")
        await page.until("heard.some(([, e]) => e.value?.value === 'two')")
        await page.run("heard.length = 0; null")
        await asyncio.to_thread(node.put, "/es/key/k", "three", alice)
        await page.until("heard.some(([, e]) => e.value?.value === 'three')")
        await asyncio.to_thread(node.put, "/es/key/k", "two", alice)
        await page.until("heard.some(([, e]) => e.value?.value === 'two')")
    await page.run("source.close()")


async def test_chromium_WebSocket_carries_out_operations(browser, node, alice):
    page = await browser.open(f"http://{node.address}/client")
    answer = await page.run(f"""(async () => {{
        const socket = new WebSocket(`ws://${{location.host}}/ws?access_token={alice}`);
        const unread = [], waiting = [];
        socket.onmessage = ({{ data }}) => {{
            const message = JSON.parse(data);
            waiting.length ? waiting.shift()(message) : unread.push(message);
        }};
        const hear = () => unread.length
            ? unread.shift() : new Promise((resolve) => waiting.push(resolve));
        await new Promise((resolve, reject) => {{
            socket.onopen = resolve;
            socket.onerror = () => reject(new Error("no connection"));
        }});
        const say = (message) => socket.send(JSON.stringify(message));
        const all = [];
        say({{ id: 1, op: "subscribe", table: "page", key: "k" }});
        all.push(await hear());
        say({{ id: 2, op: "put", table: "page", key: "k", value: "from a page" }});
        all.push(await hear(), await hear());
        say({{ id: 3, op: "get", table: "page", key: "k" }});
        all.push(await hear());
        const closed = new Promise((resolve) => socket.onclose = resolve);
        socket.close(1000, "done");
        const {{ code, wasClean }} = await closed;
        return {{ all, code, wasClean, extensions: socket.extensions }};
    }})()""")
    messages = answer["all"]
    assert messages[0] == {"id": 1, "status": 200}, messages
    assert {m.get("event") for m in messages[1:3]} == {None, "Updated"}, messages
    assert messages[3]["record"]["value"] == "from a page"
    assert answer["code"] == 1000 and answer["wasClean"] and answer["extensions"] == "", answer


async def test_chromium_sees_a_WebSocket_end_with_the_node(browser, node):
    page = await browser.open(f"http://{node.address}/client")
    await page.run("""
        window.end = null;
        window.said = [];
        window.socket = new WebSocket(`ws://${location.host}/page/subscribe/k`);
        socket.onmessage = ({ data }) => said.push(JSON.parse(data).event);
        socket.onclose = ({ code, wasClean }) => { window.end = [code, wasClean]; };
        null""")
    await page.until("socket.readyState === 1")
    await asyncio.to_thread(node.restart)
    await page.until("end !== null")
    assert await page.run("end") == [1001, True], await page.run("end")
    assert (await page.run("said"))[-1] == "bye"


async def test_chromium_watches_a_key_on_the_page_in_the_binary(browser, node, alice):
    await asyncio.to_thread(node.put, "/default/key/greeting", {"hello": "<b>world</b>"}, alice)
    page = await browser.open(f"http://{node.address}/client?topic=default/greeting")
    await page.until("document.getElementById('value').textContent === 'hello<b>world</b>'")
    await asyncio.to_thread(node.put, "/default/key/greeting", {"hello": "again"}, alice)
    await page.until("document.getElementById('value').textContent === 'helloagain'")
    assert "version 2" in await page.run("document.getElementById('events').innerText")
    # What is stored can't run: the policy allows only the node's own script.
    await page.run("""
        try {
            const script = document.createElement("script");
            script.textContent = "window.ran = true";
            document.body.append(script);
        } catch {}
        null""")
    assert not await page.run("window.ran === true")
    await page.shoot("client")
    # The address carries the topic, here of a whole table.
    await page.run("document.getElementById('wider').click()")
    await page.until("document.getElementById('value')?.textContent.includes('greetingagain')")


async def test_chromium_plays_the_demo_of_the_landing_page(browser, node):
    production = await browser.open(f"http://{node.address}/")
    await production.until(
        "document.querySelector('h1')?.textContent === 'Sign in' && !document.querySelector('button').disabled"
    )
    with await asyncio.to_thread(Node, ADMIN_PASSWORD=None) as local:
        page = await browser.open(f"http://{local.address}/")
        await page.until("!document.querySelector('#gates').disabled")
        # A subscriber that connects after a click gets that write as its initial state, without a time.
        await page.until("""document.querySelector('#gates button:last-of-type').click(),
            [...document.querySelectorAll('.took')].every((place) => parseFloat(place.textContent) > 0)""")
        await page.until("""[...document.querySelectorAll('[data-gate]')].every(
            (place) => place.textContent === 'C16')""")
        status, record = local.request("GET", "/demo/key/LH454")
        assert status == 200 and record["value"]["gate"] == "C16" and "expires_at" in record, record
        admin = await page.run(
            "import('/assets/console/session.js').then(async ({ whoAmI }) => (await whoAmI()).token)"
        )
        assert local.request("GET", "/admin/users", None, admin)[1]["users"] == []
        for width, height in (360, 640), (1280, 600):
            await page.resize(width, height)
            link = """document.querySelector('a[href="/docs/notifications"]')"""
            assert await page.run(f"{link}.getBoundingClientRect().bottom + scrollY < innerHeight")
            await page.shoot(f"landing-{width}")
        await page.close()


async def test_chromium_shows_the_status_board_in_two_windows(browser, node):
    board = (ROOT / "Examples" / "status-board" / "index.html").as_uri()
    ann, ben = [await browser.open(f"{board}#http://{node.address}") for _ in range(2)]

    async def join(page, name):
        await page.until("document.getElementById('link').textContent === 'live'")
        await page.run(f"""
            document.getElementById("user").value = "{name}";
            document.getElementById("secret").value = "{name}'s secret";
            document.getElementById("login").requestSubmit();
            null""")

    def shows(name, state, note):
        return f"""[...document.querySelectorAll("#board li")].some((row) =>
            row.dataset.name === "{name}" && row.classList.contains("{state}")
            && row.querySelector(".note").textContent === "{note}")"""

    await join(ann, "ann")
    await ben.until(shows("ann", "in", ""))
    await join(ben, "ben")
    await ann.until(shows("ben", "in", ""))
    assert not await ann.run("document.getElementById('login').offsetParent"), "still to join"
    await ben.run("""
        document.getElementById("state").value = "busy";
        document.getElementById("note").value = "reading <i>mail</i>";
        document.getElementById("status").requestSubmit();
        null""")
    await ann.until(shows("ben", "busy", "reading <i>mail</i>"))
    await ann.shoot("board")
    await asyncio.to_thread(node.restart)
    await ann.until(shows("ben", "busy", "reading <i>mail</i>"))
    await ben.run("document.getElementById('leave').click()")
    await ann.until("document.querySelectorAll('#board li').length === 1")


@pytest.mark.needs("curl")
async def test_the_bell_of_the_readme_counts_the_same_in_two_windows(browser, tmp_path):
    # The first block builds the server.
    _, *blocks = pages.blocks((ROOT / "README.md").read_text())
    commands = []
    for language, text, _, _ in blocks:
        commands += [command for command, _ in pages.steps(text)] if language == "console" else [text]
    with await asyncio.to_thread(Node, ADMIN_PASSWORD=None, JWT_SECRET=SECRET) as node:

        def run(commands):
            script = "\n".join(commands).replace("127.0.0.1:6660", node.address)
            environment = {"PATH": f"{os.path.dirname(binary())}:{os.environ['PATH']}", "JWT_SECRET": SECRET}
            subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, check=True)

        async def both_show(count, *stars):
            for window in windows:
                await window.shows(count, *(f"{star}Your order has shipped" for star in stars))

        run(commands)
        windows = [await visitor_of(await browser.open((tmp_path / "bell.html").as_uri())) for _ in range(2)]
        for window in windows:
            await window.open()
        await both_show(1, "*")
        run(command for command in commands if "BACKEND" in command)
        await both_show(2, "*", "*")
        await windows[1].click("one('li')")
        await both_show(1, "", "*")
        assert node.request("GET", "/inbox/entries/17")[0] == 401


@pytest.mark.needs("redis-cli")
async def test_chromium_shows_each_change_of_the_leaderboard_in_the_docs(browser, node, tmp_path):
    recipe = (ROOT / "docs/guides/recipes.md").read_text().split("## Show a live leaderboard")[1]
    text = recipe.split("```html\n")[1].split("```")[0]
    (tmp_path / "leaderboard.html").write_text(text.replace("127.0.0.1:6660", node.address))
    node.request("POST", "/auth/game", {"secret": "open sesame"})
    page = await browser.open((tmp_path / "leaderboard.html").as_uri())
    await page.run("""
        const list = document.querySelector('#top');
        window.shown = {};
        new MutationObserver(() => shown[list.firstChild?.textContent] = performance.timeOrigin + performance.now())
            .observe(list, { childList: true });""")
    took = []
    with subprocess.Popen(
        ["redis-cli", "-p", str(node.port)], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0
    ) as cli:
        cli.stdin.write(b"AUTH game 'open sesame'\n")
        for score in range(51):
            began = time.time()
            cli.stdin.write(b"ZADD leaderboard %d player%d\n" % (score, score))
            # A question to the page would compete with the change.
            await asyncio.sleep(0.02)
            seen = f"shown['player{score}: {score}']"
            await page.until(seen)
            took.append(await page.run(seen) - began * 1000)
    # The first change waits for the login.
    print(
        f"leaderboard: from redis-cli into the page in {statistics.median(took[1:]):.1f} ms, at most {max(took[1:]):.1f}"
    )
