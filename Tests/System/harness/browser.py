"""Headless Chromium, driven by its DevTools protocol, a WebSocket of its own."""

import asyncio
import base64
import contextlib
import itertools
import json
import pathlib
import shutil
import subprocess
import tempfile

import websockets

from . import TOP
from .machine import need

ROOT = pathlib.Path(TOP)
#: Screenshots are left here, to be looked at.
SHOTS = ROOT / ".build" / "clients"
LIMIT = 20
#: The keys that `press` knows. Each has a virtual key code for Chromium, and a character for WebDriver.
KEYS = {
    "Tab": (9, "\ue004"),
    "Enter": (13, "\ue006"),
    "Shift": (16, "\ue008"),
    "Escape": (27, "\ue00c"),
    " ": (32, "\ue00d"),
    "End": (35, "\ue010"),
    "Home": (36, "\ue011"),
    "ArrowLeft": (37, "\ue012"),
    "ArrowUp": (38, "\ue013"),
    "ArrowRight": (39, "\ue014"),
    "ArrowDown": (40, "\ue015"),
}


class Browser:
    """One Chromium, its pages as sessions of one DevTools connection."""

    async def start(self, *flags):
        self.directory = tempfile.mkdtemp(prefix="needletail-chromium-")
        self.process = subprocess.Popen(
            [
                "chromium",
                "--headless=new",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--no-first-run",
                "--window-size=900,700",
                "--remote-debugging-port=0",
                f"--user-data-dir={self.directory}",
                *flags,
                "about:blank",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            await self.connect()
        except BaseException:
            self.kill()
            raise
        return self

    async def connect(self):
        port_file = pathlib.Path(self.directory) / "DevToolsActivePort"
        for _ in range(600):
            if port_file.exists() and len(port_file.read_text().split()) == 2:
                break
            await asyncio.sleep(0.05)
        port, path = port_file.read_text().split()
        self.socket = await websockets.connect(f"ws://127.0.0.1:{port}{path}", max_size=None)
        self.ids = itertools.count(1)
        self.waiting = {}
        #: What pages reported by themselves: errors, and lines on their consoles.
        self.events = []
        self.reader = asyncio.create_task(self.read())

    async def read(self):
        async for text in self.socket:
            message = json.loads(text)
            if "method" in message:
                self.events.append(message)
            waiting = self.waiting.pop(message.get("id"), None)
            if waiting and not waiting.done():
                waiting.set_result(message)

    async def call(self, method, session=None, **parameters):
        number = next(self.ids)
        message = {"id": number, "method": method, "params": parameters}
        if session:
            message["sessionId"] = session
        self.waiting[number] = asyncio.get_running_loop().create_future()
        await self.socket.send(json.dumps(message))
        reply = await asyncio.wait_for(self.waiting[number], LIMIT)
        assert "error" not in reply, reply
        return reply["result"]

    async def open(self, url, is_private=True, first=()):
        """A page in a window that shares nothing with the others, or in another tab of the first window.

        `first` are calls of the protocol, each a name and parameters, that come before the page loads.
        """
        context = await self.call("Target.createBrowserContext") if is_private else {}
        target = (await self.call("Target.createTarget", url="about:blank", **context))["targetId"]
        session = (await self.call("Target.attachToTarget", targetId=target, flatten=True))["sessionId"]
        page = Page(self, session, target)
        await self.call("Runtime.enable", session)
        await self.call("Log.enable", session)
        for method, parameters in first:
            await self.call(method, session, **parameters)
        await self.call("Page.navigate", session, url=url)
        await page.until("document.readyState === 'complete'")
        return page

    def errors(self, page=None):
        """What went wrong in pages: thrown and not caught, refused by a policy, or not loaded."""
        for event in self.events:
            if page and event.get("sessionId") != page.session:
                continue
            parameters = event.get("params", {})
            if event["method"] == "Runtime.exceptionThrown":
                details = parameters["exceptionDetails"]
                yield details.get("exception", {}).get("description", details["text"])
            elif event["method"] == "Log.entryAdded" and parameters["entry"]["level"] == "error":
                yield f"{parameters['entry']['text']} {parameters['entry'].get('url', '')}"

    def stop(self):
        self.reader.cancel()
        self.kill()

    def kill(self):
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


@contextlib.asynccontextmanager
async def chromium(*flags):
    need(shutil.which("chromium"), "chromium")
    browser = await Browser().start(*flags)
    try:
        yield browser
    finally:
        browser.stop()
        # The cancelled reader ends in the loop's next turn.
        await asyncio.sleep(0)


class Page:
    def __init__(self, browser, session, target):
        self.browser, self.session, self.target = browser, session, target

    async def close(self):
        await self.browser.call("Target.closeTarget", targetId=self.target)

    async def show(self):
        """Makes it the visible tab of its window."""
        await self.browser.call("Page.bringToFront", self.session)

    async def run(self, script):
        result = await self.browser.call(
            "Runtime.evaluate", self.session, expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in result, result["exceptionDetails"]
        return result["result"].get("value")

    async def until(self, script):
        """Waits until the page says that it is so."""
        for _ in range(LIMIT * 20):
            # A page that is being replaced by another runs no script.
            with contextlib.suppress(AssertionError):
                if await self.run(script):
                    return
            await asyncio.sleep(0.05)
        raise AssertionError(f"never so: {script}; {await self.run('document.body.innerText')}")

    async def shoot(self, name):
        SHOTS.mkdir(parents=True, exist_ok=True)
        (SHOTS / f"{name}.png").write_bytes(base64.b64decode(await self.screenshot()))

    async def screenshot(self):
        """A PNG of the viewport, in Base64."""
        return (await self.call("Page.captureScreenshot", format="png"))["data"]

    async def call(self, method, **parameters):
        return await self.browser.call(method, self.session, **parameters)

    async def go(self, url):
        """Shows this address, and waits until it has loaded."""
        reply = await self.call("Page.navigate", url=url)
        assert "errorText" not in reply, reply
        await self.until("document.readyState === 'complete'")

    async def resize(self, width, height):
        """Sets the size of the viewport."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )
        await self.until(f"innerWidth === {width} && innerHeight === {height}")

    async def point(self, x, y):
        """Moves the mouse to this point of the viewport."""
        await self.call("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)

    async def click(self, x, y, button=0):
        """The buttons have the numbers of `MouseEvent.button`."""
        await self.point(x, y)
        name = ("left", "middle", "right")[button]
        for kind in ("mousePressed", "mouseReleased"):
            await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button=name, clickCount=1)

    async def wheel(self, x, y, delta_y):
        """The page may still scroll when this returns."""
        await self.point(x, y)
        await self.call("Input.dispatchMouseEvent", type="mouseWheel", x=x, y=y, deltaX=0, deltaY=delta_y)

    async def press(self, key):
        """Presses and releases one of `KEYS`. Its name may follow "Shift+"."""
        name = key.removeprefix("Shift+")
        event = {
            "key": name,
            "code": "Space" if name == " " else name,
            "windowsVirtualKeyCode": KEYS[name][0],
            "modifiers": 0 if name == key else 8,
        }
        # Without its text, a key fires no `keypress`, and Enter activates no button.
        text = {"Enter": "\r", " ": " "}.get(name, "")
        await self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **event)

    async def emulate_touch(self):
        """Replaces the mouse with a touch screen, also for media queries. Only Chromium can do this."""
        await self.call("Emulation.setTouchEmulationEnabled", enabled=True)

    async def tap(self, x, y):
        """Call `emulate_touch` first."""
        await self.call("Input.dispatchTouchEvent", type="touchStart", touchPoints=[{"x": x, "y": y}])
        await self.call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])


class WebDriverPage(Page):
    """Input as the actions of W3C WebDriver, which its successor BiDi has too. A subclass sends them in `perform`."""

    async def act(self, device, *actions):
        await self.perform([{"type": device, "id": device, "actions": actions}])

    async def point(self, x, y):
        await self.act("pointer", {"type": "pointerMove", "x": round(x), "y": round(y)})

    async def click(self, x, y, button=0):
        await self.point(x, y)
        await self.act("pointer", {"type": "pointerDown", "button": button}, {"type": "pointerUp", "button": button})

    async def wheel(self, x, y, delta_y):
        await self.point(x, y)
        await self.act("wheel", {"type": "scroll", "x": round(x), "y": round(y), "deltaX": 0, "deltaY": delta_y})

    async def press(self, key):
        values = [KEYS[name][1] for name in key.split("+")]
        downs = [{"type": "keyDown", "value": value} for value in values]
        ups = [{"type": "keyUp", "value": value} for value in reversed(values)]
        await self.act("key", *downs, *ups)
