"""The samples of docs/guides/bell.md in Chromium, with the element as the node serves it. test_frameworks.py has React and Vue."""

import gzip
import re
import subprocess

import pytest

from clients.bell import CLIENT, NODE_OPTIONS, SECRET, js, sample, token_of, visitor_of
from clients.node import Node
from clients.origin import Origin
from harness.browser import ROOT
from needletail import Client, sign_token

GUIDE = "guides/bell.md"
ELEMENT = CLIENT / "needletail-inbox.js"
#: The aim is 10 KB, and we allow a tenth more.
GZIP_BYTES_MAX = 11 * 1024


@pytest.mark.all
async def test_the_page_of_the_guide_is_translated_routed_and_draws_its_own_rows(browser):
    scripts = [sample(GUIDE, "js", word) for word in ("words", "router", "renderEntry")]
    with (
        Node(*NODE_OPTIONS, JWT_SECRET=SECRET) as node,
        Client(f"http://{node.address}", sign_token(SECRET, "test", role="admin")) as backend,
        Origin({"/me": js({"token": token_of(17)})}) as site,
    ):
        site.files["/"] = sample(GUIDE, "html").replace("127.0.0.1:6660", node.address)
        site.files["/"] += "".join(f"<script>{script}</script>" for script in scripts)
        site.files["/"] += "<script>const router = []</script>"
        backend.append("inbox", "17", {"title": "Shipped", "navigate": "/orders/9?a#b"}, keep=50)
        user = await (await visitor_of(await browser.open(site.url))).open()
        await user.shows(1, "*Shipped")
        assert await user.run("one('[part=bell]').ariaLabel") == "Mitteilungen, 1 ungelesen"
        await user.click("row('Shipped')")
        await user.until("router[0] === '/orders/9?a#b'")

        await user.open()
        backend.append("inbox", "17", {"kind": "invitation", "title": "Join Design?", "code": "x7"}, keep=50)
        await user.until("bell().textContent === 'Join Design?Accept'")
        await user.click("bell().querySelector('button')")
        await user.until("performance.getEntriesByName(`${origin}/invitations/x7`).length === 1")
        assert await user.run("problems") == []


def test_the_element_stays_small():
    assert len(gzip.compress(ELEMENT.read_bytes())) <= GZIP_BYTES_MAX


def test_the_types_and_the_reference_have_every_word():
    block = re.search(r"const WORDS = \{(.*?)\n\}", ELEMENT.read_text(), re.S)[1]
    words = re.findall(r"^  (\w+): (?:'(.*)')?", block, re.M)
    types = re.search(r"interface InboxWords \{(.*?)\n\}", ELEMENT.with_suffix(".d.ts").read_text(), re.S)[1]
    assert re.findall(r"^  (\w+):", types, re.M) == [key for key, _ in words]
    reference = (ROOT / "docs/reference/inbox-element.md").read_text()
    assert [key for key, text in words if f"`{key}`" not in reference or text not in reference] == []


@pytest.mark.needs("node")
def test_a_server_that_renders_pages_can_import_it():
    subprocess.run(["node", "--input-type=module", "--eval", f"import {js(ELEMENT.as_uri())}"], check=True)
