"""WebKitGTK on a virtual screen, driven by WebDriver. It has Safari's engine, but another network stack."""

import asyncio
import base64
import contextlib
import os
import signal
import subprocess
import tempfile

import httpx
import pytest

from harness import until
from harness.browser import LIMIT, SHOTS, Page
from harness.ports import free_port

needs_webkit = pytest.mark.needs("WebKitWebDriver", "xvfb-run", "xauth")
#: WebDriver runs the body of a function. This one evaluates a script as Chromium's console does.
EVALUATE = """const [script, done] = arguments
    Promise.resolve(script).then(eval).then((value) => done({ value }), (error) => done({ thrown: String(error) }))"""


class WebKitPage(Page):
    """The only page of a browser of its own."""

    def __init__(self, driver, session):
        self.driver, self.session = driver, session

    async def call(self, method, path, **body):
        reply = await asyncio.to_thread(
            self.driver.request, method, f"/session/{self.session}{path}", json=body or None
        )
        assert reply.is_success, reply.text
        return reply.json()["value"]

    async def run(self, script):
        # A script that leaves the page has no result.
        result = await self.call("POST", "/execute/async", script=EVALUATE, args=[script]) or {}
        assert "thrown" not in result, result
        return result.get("value")

    async def shoot(self, name):
        SHOTS.mkdir(parents=True, exist_ok=True)
        (SHOTS / f"{name}.png").write_bytes(base64.b64decode(await self.call("GET", "/screenshot")))


@contextlib.contextmanager
def webkit(url):
    """A new browser that shows this address."""
    port = free_port()
    with (
        tempfile.TemporaryDirectory(prefix="needletail-webkit-", ignore_cleanup_errors=True) as home,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=3 * LIMIT) as driver,
    ):
        process = subprocess.Popen(
            ["xvfb-run", "--auto-servernum", "WebKitWebDriver", f"--port={port}"],
            env={**os.environ, "HOME": home, "TMPDIR": home},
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
