"""Drives the console in Chromium."""

import contextlib
import json
import urllib.parse

from clients.node import ADMIN

PASSWORD = "correct horse"
CONTROLS = "button, a, [role=option] b"
js = json.dumps


class Console:
    """A page, used as a person would: by what it shows, with real clicks and keys."""

    def __init__(self, page):
        self.page, self.run, self.until = page, page.run, page.until

    def call(self, method, **parameters):
        return self.page.browser.call(method, self.page.session, **parameters)

    async def sees(self, text, where="body"):
        await self.until(f"document.querySelector({js(where)})?.innerText.includes({js(text)})")

    async def misses(self, text, where):
        await self.until(f"document.querySelector({js(where)})?.innerText.includes({js(text)}) === false")

    async def click(self, label, kind=CONTROLS):
        spot = await self.find(label, kind)
        for event in ["mousePressed", "mouseReleased"]:
            await self.mouse(event, spot)

    async def mouse(self, event, spot):
        await self.call("Input.dispatchMouseEvent", type=event, button="left", clickCount=1, **spot)

    async def find(self, label, kind=CONTROLS):
        """The middle of the element, once nothing lies over it."""
        await self.until(f"""{{
            const found = [...document.querySelectorAll({js(kind)})].find((e) => e.checkVisibility() && !e.disabled
                && [e.ariaLabel, e.textContent, e.firstChild?.textContent].includes({js(label)}))
            found?.scrollIntoView({{ block: 'nearest', inline: 'nearest' }})
            const box = found?.getBoundingClientRect()
            window.spot = box && {{ x: box.x + box.width / 2, y: box.y + box.height / 2 }}
            Boolean(found?.contains(document.elementFromPoint(spot.x, spot.y))) }}""")
        return await self.run("spot")

    async def fill(self, field, text):
        await self.until(f"""{{ const e = document.querySelector({js(field)})
            e?.focus()
            e?.select()
            document.readyState === 'complete' && e && e === document.activeElement }}""")
        await self.call("Input.insertText", text=text)

    async def pick(self, field, value):
        await self.until(f"""{{ const e = document.querySelector({js(field)})
            if (e) e.value = {js(value)}
            e?.dispatchEvent(new Event('change')) }}""")

    async def press(self, key):
        for kind in ["keyDown", "keyUp"]:
            await self.call("Input.dispatchKeyEvent", type=kind, key=key)

    async def go(self, route):
        await self.run(f"location.hash = {js(route)}")

    async def sign_up(self, name, email):
        for field, text in {"email": email, "username": name, "password": PASSWORD}.items():
            await self.fill(f"[name={field}]", text)
        await self.click("Create account")

    async def look(self, width, scheme="light"):
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=800, deviceScaleFactor=1, mobile=False
        )
        await self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        # The page may be on its way to the login.
        await self.page.until("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")

    async def shoot(self, name):
        """At each size the page fits its window, and each control has a name for screen readers."""
        for width, scheme in [(390, "light"), (1280, "dark"), (1280, "light")]:
            await self.look(width, scheme)
            assert await self.run("document.documentElement.scrollWidth <= innerWidth"), (
                f"{name} is wider than {width} px"
            )
            await self.page.shoot(f"console-{name}-{width}-{scheme}")
        controls = {"button", "link", "textbox", "searchbox", "combobox", "listbox", "image"}
        unnamed = [
            part["role"]
            for part in (await self.call("Accessibility.getFullAXTree"))["nodes"]
            if not part["ignored"] and part["role"]["value"] in controls and not part["name"]["value"]
        ]
        assert not unnamed, (name, unnamed)


@contextlib.asynccontextmanager
async def visit(browser, node, path, refusals=()):
    """The page logs no error but the expected `refusals`, and asks no other host."""
    page = await browser.open(f"http://{node.address}{path}", first=[("Network.enable", {})])
    try:
        console = Console(page)
        await console.look(1280)
        yield console
        errors = [
            error for error in browser.errors(page) if not any(f"status of {status} " in error for status in refusals)
        ]
        assert not errors, errors
        asked = {
            urllib.parse.urlsplit(event["params"]["request"]["url"]).netloc
            for event in browser.events
            if event["method"] == "Network.requestWillBeSent" and event["sessionId"] == page.session
        }
        # The browser draws some controls with pictures that have no host.
        assert asked - {""} == {node.address}, asked
    except AssertionError as failure:
        raise AssertionError(f"{failure}\nthe page logged: {list(browser.errors(page))}") from failure
    finally:
        await page.close()


@contextlib.asynccontextmanager
async def as_admin(browser, node, route, password=ADMIN, **more):
    async with visit(browser, node, f"/login#{route}", **more) as console:
        await console.fill("[name=who]", "admin")
        await console.fill("[name=password]", password)
        await console.click("Sign in")
        await console.sees("Signed in as admin")
        yield console


def admin_token(node):
    return node.request("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]


def fill_table(node, table, count):
    token = admin_token(node)
    for start in range(0, count, 1000):
        batch = {
            f"key-{n:06}": {"to": "Lisbon", "gate": "B42", "bags": n} for n in range(start, min(count, start + 1000))
        }
        assert node.request("POST", f"/{table}/store", batch, token)[0] == 200
