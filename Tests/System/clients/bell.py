"""A site with <needletail-inbox> under a strict Content Security Policy, and a user who works it with mouse and keys."""

import itertools
import json
from datetime import UTC, datetime, timedelta

from clients.origin import Files, Origin
from clients.push_device import eventually
from clients.relay import Relay
from documentation.pages import blocks
from harness.browser import ROOT
from needletail import Client, sign_token

SECRET = "0123456789abcdef" * 2
NODE_OPTIONS = ["--table-read", "granted", "--table-write", "granted"]
CLIENT = ROOT / "clients/javascript"
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' http://127.0.0.1:*; "
    "base-uri 'none'; require-trusted-types-for 'script'; trusted-types default"
)
PAGE = """<!doctype html><html {html}><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Orchard</title><link rel="icon" href="/picture.svg"><link rel="stylesheet" href="/site.css">
<script src="/first.js"></script><script type="module" src="/needletail-inbox.js"></script>
<header><b>Orchard</b><a href="/projects">Projects</a>{tag}<a href="/account" id="account">Account</a></header>
<main><h1>Good morning</h1><p>Three projects are due this week.</p></main>"""
STYLE = """:root { color-scheme: light dark; font: 16px/1.5 Inter, sans-serif }
body { margin: 0; background: light-dark(#f6f7f9, #10141a) }
header { display: flex; align-items: center; gap: 1em; padding: .6em 1.25em; background: light-dark(#fff, #171c24) }
header b { flex: 1 } header a { color: inherit; text-decoration: none } main { padding: 1em 1.25em }"""
#: `problems` gets what a page throws, and what its policy refuses.
FIRST_SCRIPT = """window.problems = []
addEventListener('error', ({ message }) => problems.push(message))
addEventListener('unhandledrejection', ({ reason }) => problems.push(String(reason)))
addEventListener('securitypolicyviolation', ({ blockedURI, violatedDirective }) => problems.push(`${violatedDirective} ${blockedURI}`))
window.bell = () => document.querySelector('needletail-inbox')
window.all = (selector) => [...bell().shadowRoot.querySelectorAll(selector)]
window.one = (selector) => all(selector)[0]
window.titleOf = (row) => row.querySelector('[part=title]')?.textContent
window.row = (title) => all('li').find((row) => titleOf(row) === title)
window.named = (name, within = bell().shadowRoot) => [...within.querySelectorAll('button')]
    .find((button) => (button.ariaLabel ?? button.textContent) === name)
window.focused = () => bell().shadowRoot.activeElement ?? document.activeElement
"""
PICTURE = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 40 40"><rect width="40" height="40" fill="{}"/>
<text x="20" y="25.5" text-anchor="middle" font-family="Inter, sans-serif" font-size="15" font-weight="600" fill="#fff">{}</text></svg>"""
PICTURES = {"picture": ("#555", "O"), "maya": ("#c2410c", "MO"), "jonas": ("#0f766e", "JB"), "priya": ("#7e22ce", "PN")}
TYPES = {"js": "text/javascript", "css": "text/css", "svg": "image/svg+xml"}
#: An unread row's title has a star in front.
SHOWN = """({ badge: one('[part=badge]').hidden ? 0 : one('[part=badge]').textContent,
    rows: all('li').map((row) => (row.part.contains('unread') ? '*' : '') + titleOf(row)) })"""
IS_OPEN = "one('dialog').matches('[open], :popover-open')"
js = json.dumps
user_numbers = itertools.count(1)


def token_of(user, **options):
    return sign_token(SECRET, user, read=[f"inbox/{user}"], mark=[f"inbox/{user}"], **options)


class StrictFiles(Files):
    def do_GET(self):
        site = self.server.site
        site.requests.append(self.path)
        if self.path == "/me":
            status, text = site.answer_me()
        elif self.path in self.server.files:
            status, text = 200, self.server.files[self.path]
        else:
            status, text = 404, "<title>Not found</title>"
        self.send_response(status)
        if status == 302:
            self.send_header("Location", text)
        self.send_header("Content-Type", TYPES.get(self.path.rpartition(".")[2], "text/html; charset=utf-8"))
        self.send_header("Content-Security-Policy", POLICY)
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(text.encode())


class Site:
    """Each site has a new user, so that tests can share a node."""

    def __init__(self, stack, node):
        self.stack, self.node = stack, node
        self.user = f"user{next(user_numbers)}"
        self.backend = stack.enter_context(Client(f"http://{node.address}", sign_token(SECRET, "test", role="admin")))
        self.requests = []
        self.answer_me = lambda: (200, js({"token": token_of(self.user)}))
        files = {f"/{path.name}": path.read_text() for path in CLIENT.glob("*.js")}
        files |= {f"/{name}.svg": PICTURE.format(*look) for name, look in PICTURES.items()}
        self.origin = stack.enter_context(Origin({**files, "/site.css": STYLE, "/first.js": FIRST_SCRIPT}, StrictFiles))
        self.origin.site = self
        self.files, self.url = self.origin.files, self.origin.url

    def tag(self, relay, attributes="token-url='/me'"):
        node = f"http://127.0.0.1:{relay.port}"
        return f"<needletail-inbox topic='inbox/{self.user}' node='{node}' {attributes}></needletail-inbox>"

    async def visit(self, page, attributes="token-url='/me'", html="lang='en'"):
        """Each visitor reaches the node through a network of her own."""
        relay = self.stack.enter_context(Relay(self.node.port))
        self.files["/"] = PAGE.format(html=html, tag=self.tag(relay, attributes))
        await page.go(self.url)
        await page.until("Boolean(bell().shadowRoot)")
        return Visitor(page, relay)

    def send(self, value, user=None, **options):
        return self.backend.append("inbox", user or self.user, value, keep=1000, **options)

    def send_many(self, values):
        entries = [{"key": self.user, "value": value} for value in values]
        assert not self.backend.append_entries("inbox", entries, keep=1000)["errors"]

    def send_a_morning(self):
        """Entries as an application would send them."""
        for minutes, state, icon, title, body in [
            (20_000, "archived", None, "Welcome to Orchard", "Invite your team, and start your first project."),
            (14_000, "read", None, "Your invoice for December", "€48.00 was paid with the card that ends in 4242."),
            (1_700, "read", "/priya.svg", "Priya assigned you a task", "Review the onboarding emails"),
            (190, "read", None, "Your export is ready", "customers.csv has 12,480 rows."),
            (42, "unread", "/jonas.svg", "Jonas and 2 others liked your post", "Our new office has a roof garden."),
            (
                5,
                "unread",
                "/maya.svg",
                "Maya mentioned you in Launch plan",
                "Could you check the figures on page 4 before we send this to the board?",
            ),
        ]:
            value = {"title": title, "body": body, "icon": icon, "navigate": "/projects"}
            self.send(value, state=state, time=datetime.now(UTC) - timedelta(minutes=minutes))

    def states(self):
        """What the node has, newest first."""
        return [entry["state"] for entry in self.backend.entries("inbox", self.user, limit=1000)["entries"]]


async def visitor_of(page):
    """For a page that is not of `Site`."""
    await page.run(FIRST_SCRIPT + ";null")
    await page.until("Boolean(bell()?.shadowRoot)")
    return Visitor(page, relay=None)


def sample(page, language, containing=""):
    """The first block of a page of docs/ that has this language and this text."""
    found = blocks((ROOT / "docs" / page).read_text())
    return next(text for its_language, text, _, _ in found if its_language == language and containing in text)


class Visitor:
    """Elements are named by scripts, which may use the functions of `FIRST_SCRIPT`."""

    def __init__(self, page, relay):
        self.page, self.relay = page, relay
        self.run, self.until, self.press = page.run, page.until, page.press

    async def middle_of(self, element):
        await self.until(f"Boolean({element}) && one('dialog').getAnimations().length === 0")
        await self.run(f"{element}.scrollIntoView({{ block: 'nearest' }})")
        return await self.run(
            f"(({{ x, y, width, height }}) => [x + width / 2, y + height / 2])({element}.getBoundingClientRect())"
        )

    async def click(self, element, button=0):
        await self.page.click(*await self.middle_of(element), button)

    async def open(self):
        await self.click("one('[part=bell]')")
        await self.until(IS_OPEN)
        return self

    async def choose(self, name):
        await self.click(f"named({js(name)})")

    async def act(self, title, action):
        row = f"row({js(title)})"
        await self.click(f"named('More actions', {row})")
        await self.click(f"named({js(action)}, {row})")

    async def shows(self, badge, *rows):
        await eventually(lambda: self.run(SHOWN), {"badge": badge and str(badge), "rows": list(rows)})

    async def says(self, text):
        await self.until(f"all('p').some((line) => line.offsetHeight > 0 && line.textContent === {js(text)})")

    def go_offline(self):
        self.relay.is_down = True
        self.relay.cut()

    def go_online(self):
        self.relay.is_down = False

    async def shoot(self, name):
        await self.until(
            "bell().shadowRoot.getAnimations().length === 0 && all('img').every(({ complete }) => complete)"
        )
        await self.page.shoot(f"bell-{name}")
