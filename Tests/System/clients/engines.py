"""Pages in Chromium, Firefox and WebKitGTK with one interface, which `Page` in harness/browser.py describes."""

import contextlib
import importlib.util
import pathlib
import textwrap

import pytest

from clients.firefox import firefox, needs_firefox
from clients.webkit import needs_webkit, webkit
from harness.browser import chromium

ENGINES = [
    pytest.param("chromium", marks=pytest.mark.needs("chromium")),
    pytest.param("firefox", marks=needs_firefox),
    pytest.param("webkit", marks=needs_webkit),
]
#: Headless Chromium finds no mouse. These settings mean a fine pointer (4) that can hover (2).
MOUSE = "--blink-settings=primaryPointerType=4,availablePointerTypes=4,primaryHoverType=2,availableHoverTypes=2"
#: Without this, only one of Chromium's windows has the focus.
FOCUS = ("Emulation.setFocusEmulationEnabled", {"enabled": True})
#: Preloading would fetch the page's style sheets, which a strict Content-Security-Policy refuses.
AUDIT = """axe.run(document, { preload: false, resultTypes: ['violations'] }).then(({ violations }) =>
    violations.map(({ id, help, nodes }) =>
        [id, nodes.map(({ target }) => target.flat().join(' >>> ')), help, nodes[0].failureSummary]))"""


@contextlib.asynccontextmanager
async def devices(engine, count):
    """A list of blank pages of 900 by 700 pixels. Each has the focus and a mouse, and they share no storage."""
    async with contextlib.AsyncExitStack() as stack:
        if engine == "chromium":
            browser = await stack.enter_async_context(chromium(MOUSE))
            pages = [await browser.open("about:blank", first=[FOCUS]) for _ in range(count)]
        elif engine == "firefox":
            pages = [await stack.enter_async_context(firefox("about:blank")) for _ in range(count)]
        else:
            pages = [stack.enter_context(webkit("about:blank")) for _ in range(count)]
        for page in pages:
            await page.resize(900, 700)
        yield pages


async def axe_violations(page):
    """The accessibility rules of axe-core that the document breaks, each as a line of text."""
    if not await page.run("'axe' in window"):
        package = importlib.util.find_spec("axe_playwright_python")
        assert package, "axe-playwright-python is missing: install the group `clients` of pyproject.toml"
        source = pathlib.Path(package.origin).with_name("axe.min.js").read_text()
        await page.run(f"void function () {{ {source}\n }}.call(window)")
    return [
        f"{rule} at {', '.join(targets)}: {summary}. {textwrap.shorten(details or '', 300)}"
        for rule, targets, summary, details in await page.run(AUDIT)
    ]
