"""WebKitGTK on a virtual screen, driven by WebDriver. It has Safari's engine, but another network stack."""

import asyncio
import contextlib
import os
import pathlib
import re
import signal
import subprocess
import tempfile
import uuid

import httpx
import pytest

from harness import until
from harness.browser import LIMIT, WebDriverPage
from harness.ports import free_port

needs_webkit = pytest.mark.needs("WebKitWebDriver", "xvfb-run", "xauth")
#: WebDriver runs the body of a function. This one reports the value that a script has left in `$value`.
EVALUATE = """const $done = arguments[0]
    new Promise(($resolve) => { let $value; %s
        ;$resolve($value) }).then((value) => $done({ value }), (error) => $done({ thrown: String(error) }))"""
#: The window can't be narrower than its toolbar, which needs 447 pixels unless its address field shrinks.
NARROW_TOOLBAR = "entry { margin: 0 -100px; }"


def with_value(script):
    """Guesses where the script's last statement begins, and yields for each guess a script that keeps its value.

    `eval` would return that value, but a strict Content-Security-Policy refuses `eval` to WebDriver too.
    A wrong guess is a syntax error, so nothing of it runs.
    """
    statements = script.strip()
    if statements.startswith("{") and statements.endswith("}"):
        statements = statements[1:-1]
    statements = statements.rstrip("; \n")
    for boundary in re.finditer(r"^|[;\n]", statements):
        yield f"{statements[: boundary.end()]} $value = ({statements[boundary.end() :]}\n)"
    # The last statement is no expression.
    yield script


class WebKitPage(WebDriverPage):
    """The only page of a browser of its own."""

    def __init__(self, driver, session):
        self.driver, self.session = driver, session

    async def request(self, method, path, **body):
        return await asyncio.to_thread(self.driver.request, method, f"/session/{self.session}{path}", json=body or None)

    async def call(self, method, path, **body):
        reply = await self.request(method, path, **body)
        assert reply.is_success, reply.text
        return reply.json()["value"]

    async def run(self, script):
        """The script's declarations are local. To keep a value for later scripts, assign it to `window`."""
        for guess in with_value(script):
            reply = await self.request("POST", "/execute/async", script=EVALUATE % guess, args=[])
            # EVALUATE catches what a script throws, so this error means that the guess was not compiled.
            if reply.is_success or reply.json()["value"]["error"] != "javascript error":
                break
        assert reply.is_success, reply.text
        # A script that leaves the page has no result.
        result = reply.json()["value"] or {}
        assert "thrown" not in result, result
        return result.get("value")

    async def screenshot(self):
        return await self.call("GET", "/screenshot")

    async def go(self, url):
        await self.call("POST", "/url", url=url)

    async def resize(self, width, height):
        # WebDriver sets the size of the window, which also holds a toolbar.
        toolbar = await self.run("outerHeight - innerHeight")
        # Without a window manager, the focus belongs to the window under X's own pointer, in the screen's middle.
        # The toolbar's corner goes there, so that this pointer never hovers over the page.
        x, y = await self.run("[screen.width / 2 - 1, screen.height / 2 - 1]")
        await self.call("POST", "/window/rect", x=x, y=y, width=width, height=height + toolbar)
        await self.until(f"innerWidth === {width} && innerHeight === {height}")

    async def click(self, x, y, button=0):
        # WebKit's `pointerUp` always releases the left button. Another one would stay down, and spoil later tests.
        assert button == 0, "WebKitWebDriver can click only the left button"
        await super().click(x, y)

    async def perform(self, actions):
        for source in actions:
            if source["type"] == "wheel":
                # WebKit subtracts a wheel's previous delta from its next one, so each turn gets a new wheel.
                source["id"] = str(uuid.uuid4())
        await self.call("POST", "/actions", actions=actions)


@contextlib.contextmanager
def webkit(url):
    """A new browser that shows this address."""
    port = free_port()
    with (
        tempfile.TemporaryDirectory(prefix="needletail-webkit-", ignore_cleanup_errors=True) as home,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=3 * LIMIT) as driver,
    ):
        style = pathlib.Path(home, "gtk-3.0", "gtk.css")
        style.parent.mkdir()
        style.write_text(NARROW_TOOLBAR)
        process = subprocess.Popen(
            ["xvfb-run", "--auto-servernum", "WebKitWebDriver", f"--port={port}"],
            env={**os.environ, "HOME": home, "TMPDIR": home, "XDG_CONFIG_HOME": home},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

        def is_listening():
            with contextlib.suppress(httpx.TransportError):
                return driver.get("/status").is_success

        try:
            until(is_listening, "WebKitWebDriver does not listen", pause=0.05)
            reply = driver.post("/session", json={"capabilities": {}})
            assert reply.is_success, reply.text
            session = reply.json()["value"]["sessionId"]
            driver.post(f"/session/{session}/url", json={"url": url}).raise_for_status()
            yield WebKitPage(driver, session)
        finally:
            # SIGTERM lets Xvfb remove its lock file.
            os.killpg(process.pid, signal.SIGTERM)
            process.wait()
