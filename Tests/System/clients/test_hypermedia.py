"""The pages of the guides for htmx and presence, in Chromium, served from another origin than the node's."""

import importlib.util
import json
import os
import pathlib
import re
import subprocess

import pytest

from clients.node import ADMIN, Node
from clients.origin import Origin
from harness.browser import ROOT
from harness.node import binary

pytestmark = [pytest.mark.all, pytest.mark.needs("chromium")]


@pytest.fixture
def site():
    with Origin() as origin:
        yield origin


@pytest.fixture
def node(site):
    with Node("--shards", "2", "--cors-origin", f"https://app.example,{site.url}") as started:
        yield started


@pytest.fixture
def admin(node):
    return node.request("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]


def serve_page(site, node, guide, marker, **scripts):
    """Serves the guide's page that contains `marker`, with its scripts."""
    for name, path in scripts.items():
        if not path or not os.path.exists(path):
            pytest.skip(f"{name}.js is not here: see README.md")
        site.files[f"/{name}.js"] = pathlib.Path(path).read_text()
    pages = re.findall(r"```html\n(.*?)```", (ROOT / "docs/guides" / guide).read_text(), re.S)
    site.files["/"] = "<!doctype html><body>" + next(page for page in pages if marker in page).replace(
        "127.0.0.1:6660", node.address
    )


async def shows_each_value(browser, site, node, admin, key, value):
    node.put(f"/html/key/{key}", value.format("<b>first</b>"), admin)
    page = await browser.open(site.url)
    await page.until("document.querySelector('p b')?.textContent === 'first'")
    node.put(f"/html/key/{key}", value.format("<i>second</i>"), admin)
    await page.until("document.querySelector('p').innerHTML === '<i>second</i>'")
    assert not list(browser.errors(page)), list(browser.errors(page))
    return page


async def test_htmx_swaps_a_raw_event_from_another_origin(browser, site, node, admin):
    package = importlib.util.find_spec("django_htmx")
    files = package and os.path.dirname(package.origin) + "/static/django_htmx"
    serve_page(
        site, node, "htmx.md", "hx-ext", htmx=files and files + "/htmx-2.js", sse=files and files + "/ext/hx-sse-2.js"
    )
    page = await shows_each_value(browser, site, node, admin, "gate", "{}")
    node.put("/html/key/other", "not for this element", admin)
    assert node.request("POST", "/html/publish/gate", {"value": "two\n\nlines"}, admin)[0] == 202
    await page.until(r"document.querySelector('p').textContent === 'two\n\nlines'")
    node.request("DELETE", "/html/key/gate", None, admin)
    await page.until("document.querySelector('p').innerHTML === ''")


async def test_Turbo_applies_a_raw_event(browser, site, node, admin):
    serve_page(site, node, "htmx.md", "turbo-stream-source", turbo=os.environ.get("TURBO_JS"))
    await shows_each_value(
        browser,
        site,
        node,
        admin,
        "turbo",
        '<turbo-stream action="update" target="gate"><template>{}</template></turbo-stream>',
    )


async def test_Datastar_applies_a_raw_event(browser, site, node, admin):
    serve_page(site, node, "htmx.md", "@get", datastar=os.environ.get("DATASTAR_JS"))
    await shows_each_value(browser, site, node, admin, "datastar", 'elements <p id="gate">{}</p>')


async def test_EventSource_shows_who_is_online_and_a_reload_makes_no_event(browser, site, node, admin):
    serve_page(site, node, "presence.md", "people")
    node.request("PUT", "/online", {"read": "granted", "write": "granted"}, admin)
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
        site.files["/me"] = json.dumps({"id": name, "token": token})
        pages[name] = await browser.open(site.url)
        await pages[name].until(f"people.textContent === '{''.join(pages)}'")
    await pages["bob"].run("window.isOld = true; location.reload()")
    await pages["bob"].until("!window.isOld && people.textContent === 'alicebob'")
    assert node.request("GET", "/online/key/bob", None, admin)[1]["version"] == 1
    await pages["alice"].until("people.textContent === 'alicebob'")
    await pages["bob"].close()
    await pages["alice"].until("people.textContent === 'alice'")
