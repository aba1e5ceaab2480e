"""Headless Firefox, driven by WebDriver BiDi. Firefox speaks that protocol itself, so it needs no geckodriver."""

import asyncio
import contextlib
import itertools
import json
import os
import pathlib
import signal
import subprocess
import tempfile

import pytest
import websockets

from harness.browser import LIMIT, WebDriverPage
from harness.ports import free_port

needs_firefox = pytest.mark.needs("firefox-esr")
PREFERENCES = {
    # Headless Firefox finds no mouse. These bits mean a fine pointer (2) that can hover (4).
    "ui.primaryPointerCapabilities": 6,
    "ui.allPointerCapabilities": 6,
}


def plain(remote, seen):
    """BiDi sends each value with its type. This returns the value as JSON would have it."""
    if "internalId" in remote:
        # An object that occurs twice has its contents only the first time.
        remote = seen.setdefault(remote["internalId"], remote)
    value = remote.get("value")
    match remote["type"]:
        case "array":
            return [plain(item, seen) for item in value or ()]
        case "object":
            return {key: plain(item, seen) for key, item in value or ()}
        case "number" if isinstance(value, str):
            # These are NaN, -0 and the infinities.
            return float(value)
        case "string" | "number" | "boolean" | "null" | "undefined":
            return value
    return {}


class FirefoxPage(WebDriverPage):
    """The only page of a browser of its own."""

    def __init__(self, socket):
        self.socket, self.context = socket, None
        self.ids = itertools.count(1)
        # Each call reads the socket itself, so calls take turns.
        self.turn = asyncio.Lock()

    async def call(self, method, **parameters):
        number = next(self.ids)
        async with self.turn, asyncio.timeout(3 * LIMIT):
            await self.socket.send(json.dumps({"id": number, "method": method, "params": parameters}))
            reply = {}
            while reply.get("id") != number:
                reply = json.loads(await self.socket.recv())
        assert reply["type"] == "success", reply
        return reply["result"]

    async def run(self, script):
        result = await self.call(
            "script.evaluate", expression=script, target={"context": self.context}, awaitPromise=True
        )
        assert result["type"] == "success", result["exceptionDetails"]["text"]
        return plain(result["result"], {})

    async def screenshot(self):
        return (await self.call("browsingContext.captureScreenshot", context=self.context))["data"]

    async def go(self, url):
        await self.call("browsingContext.navigate", context=self.context, url=url, wait="complete")

    async def resize(self, width, height):
        viewport = {"width": width, "height": height}
        await self.call("browsingContext.setViewport", context=self.context, viewport=viewport)
        await self.until(f"innerWidth === {width} && innerHeight === {height}")

    async def perform(self, actions):
        await self.call("input.performActions", context=self.context, actions=actions)


async def connect(port):
    for _ in range(3 * LIMIT * 10):
        # Firefox listens a moment before it knows this path.
        with contextlib.suppress(OSError, websockets.InvalidHandshake):
            return await websockets.connect(f"ws://127.0.0.1:{port}/session", max_size=None, ping_interval=None)
        await asyncio.sleep(0.1)
    raise AssertionError("Firefox does not listen")


@contextlib.asynccontextmanager
async def firefox(url):
    """A new browser that shows this address."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="needletail-firefox-", ignore_cleanup_errors=True) as home:
        lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in PREFERENCES.items()]
        pathlib.Path(home, "user.js").write_text("".join(lines))
        process = subprocess.Popen(
            ["firefox-esr", "--headless", "--no-remote", "--profile", home, f"--remote-debugging-port={port}"],
            env={**os.environ, "HOME": home, "TMPDIR": home},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            async with await connect(port) as socket:
                page = FirefoxPage(socket)
                await page.call("session.new", capabilities={})
                # In the first tab, the address bar has the focus.
                page.context = (await page.call("browsingContext.create", type="tab"))["context"]
                await page.go(url)
                yield page
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
