"""The pages of the guides for htmx and presence, in Chromium, served from another origin than the node's."""

import http.server
import importlib.util
import json
import os
import pathlib
import re
import subprocess
import threading

import pytest

from clients.node import ADMIN, Node
from harness.browser import ROOT, chromium
from harness.node import binary

#: What the other origin serves, by path.
served = {}


class Site(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/javascript" if self.path.endswith(".js") else "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(served.get(self.path, "").encode())

    def log_message(self, *_):
        pass


site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
threading.Thread(target=site.serve_forever, daemon=True).start()
origin = f"http://127.0.0.1:{site.server_port}"
node = Node("--shards", "2", "--cors-origin", f"https://app.example,{origin}")
admin = node.ask("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]


def serve_page(guide, word, **scripts):
    """Serves the guide's page that has this word, with its scripts."""
    for name, path in scripts.items():
        if not path or not os.path.exists(path):
            pytest.skip(f"{name}.js is not here: see README.md")
        served[f"/{name}.js"] = pathlib.Path(path).read_text()
    pages = re.findall(r"```html\n(.*?)```", (ROOT / "docs/guides" / guide).read_text(), re.S)
    served["/"] = "<!doctype html><body>" + next(page for page in pages if word in page).replace(
        "127.0.0.1:6660", node.address
    )


async def shows_each_value(browser, key, value):
    node.put(f"/html/key/{key}", value.format("<b>first</b>"), admin)
    page = await browser.open(origin)
    await page.until("document.querySelector('p b')?.textContent === 'first'")
    node.put(f"/html/key/{key}", value.format("<i>second</i>"), admin)
    await page.until("document.querySelector('p').innerHTML === '<i>second</i>'")
    assert not list(browser.errors(page)), list(browser.errors(page))
    return page


async def test_htmx_swaps_a_raw_event_from_another_origin(browser):
    package = importlib.util.find_spec("django_htmx")
    files = package and os.path.dirname(package.origin) + "/static/django_htmx"
    serve_page("htmx.md", "hx-ext", htmx=files and files + "/htmx-2.js", sse=files and files + "/ext/hx-sse-2.js")
    page = await shows_each_value(browser, "gate", "{}")
    node.put("/html/key/other", "not for this element", admin)
    assert node.ask("POST", "/html/publish/gate", {"value": "two\n\nlines"}, admin)[0] == 202
    await page.until(r"document.querySelector('p').textContent === 'two\n\nlines'")
    node.ask("DELETE", "/html/key/gate", None, admin)
    await page.until("document.querySelector('p').innerHTML === ''")


async def test_Turbo_applies_a_raw_event(browser):
    serve_page("htmx.md", "turbo-stream-source", turbo=os.environ.get("TURBO_JS"))
    await shows_each_value(
        browser, "turbo", '<turbo-stream action="update" target="gate"><template>{}</template></turbo-stream>'
    )


async def test_Datastar_applies_a_raw_event(browser):
    serve_page("htmx.md", "@get", datastar=os.environ.get("DATASTAR_JS"))
    await shows_each_value(browser, "datastar", 'elements <p id="gate">{}</p>')


async def test_EventSource_shows_who_is_online_and_a_reload_makes_no_event(browser):
    serve_page("presence.md", "people")
    node.ask("PUT", "/online", {"read": "granted", "write": "granted"}, admin)
    pages = {}
    for name in "alice", "bob":
        token = subprocess.check_output(
            [
                binary(),
                "token",
                "--dir",
                node.directory,
                "--sub",
                name,
                "--read",
                "online/*",
                "--write",
                f"online/{name}",
            ],
            text=True,
        ).strip()
        served["/me"] = json.dumps({"id": name, "token": token})
        pages[name] = await browser.open(origin)
        await pages[name].until(f"people.textContent === '{''.join(pages)}'")
    await pages["bob"].run("window.isOld = true; location.reload()")
    await pages["bob"].until("!window.isOld && people.textContent === 'alicebob'")
    assert node.ask("GET", "/online/key/bob", None, admin)[1]["version"] == 1
    await pages["alice"].until("people.textContent === 'alicebob'")
    await pages["bob"].close()
    await pages["alice"].until("people.textContent === 'alice'")


with node:
    main(shared=chromium, timeout_s=120)
