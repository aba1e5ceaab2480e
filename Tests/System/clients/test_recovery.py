"""The orders page in Chromium is never stale: it prints how soon the visible tab shows a change after each trouble.

It asserts the promised times, so it runs alone. Add -s to see them.
"""

import asyncio
import contextlib
import time

import pytest

from clients.node import ADMIN
from clients.shop import ROWS, STATE, Shop, shows
from harness import until
from harness.browser import chromium
from harness.ftp import make_certificate
from harness.node import binary

pytestmark = [pytest.mark.all, pytest.mark.alone, pytest.mark.needs("chromium")]

AFTER_EVENT_S = 2
AFTER_READY_S = 6


class Window:
    """Alice's browser, with the orders page in `first`."""

    def __init__(self, shop, browser, first):
        self.shop, self.browser, self.first = shop, browser, first
        self.changes = 0

    async def open_tab(self):
        tab = await self.browser.open(self.shop.url, is_private=False)
        await tab.until(f"{STATE} === 'live'")
        return tab

    async def call(self, tab, method, **parameters):
        await self.browser.call(method, tab.session, **parameters)

    async def set_offline(self, is_offline):
        await self.call(self.first, "Network.enable")
        await self.call(
            self.first,
            "Network.emulateNetworkConditions",
            offline=is_offline,
            latency=0,
            downloadThroughput=-1,
            uploadThroughput=-1,
        )

    def change(self):
        self.changes += 1
        self.shop.change(f"step {self.changes}")

    @contextlib.asynccontextmanager
    async def catches_up(self, tab, what, seconds=AFTER_EVENT_S, is_current=None):
        """The time runs from the start of the block until the tab shows the latest change, or the script `is_current` holds."""
        began = time.monotonic()
        yield
        is_current = is_current or shows(f"step {self.changes}")
        await tab.until(f"!document.hidden && {STATE} === 'live' && {is_current}")
        took = time.monotonic() - began
        print(f"  {what}: {took:.2f} s", flush=True)
        assert took < seconds, f"{what} took {took:.2f} s, and the limit is {seconds} s"

    async def has_streams(self, count):
        await self.node_reports("/stats", "active_sse_connections", count)

    async def node_reports(self, path, field, value):
        node = self.shop.node
        admin = node.request("POST", "/auth/admin", {"secret": ADMIN})[1]["token"]
        await asyncio.to_thread(
            until,
            lambda: node.request("GET", path, None, admin)[1][field] == value,
            f"{field} of {path} is not {value}",
            pause=0.05,
        )


@pytest.fixture(scope="module", params=["http1", "http2"])
def shop(request, tmp_path_factory):
    options, scheme = [], "http"
    if request.param == "http2":
        options, scheme = make_certificate(binary(), str(tmp_path_factory.mktemp("keys"))), "https"
    with Shop("--shards", "2", *options, scheme=scheme) as started:
        yield started


def only_over(protocol):
    return pytest.mark.parametrize("shop", [protocol], indirect=True)


@pytest.fixture
async def window(shop):
    shop.change("new")
    async with chromium("--ignore-certificate-errors") as browser:
        yield Window(shop, browser, await shop.sign_in(browser, is_private=False))
        assert [event for event in browser.events if event["method"] == "Runtime.exceptionThrown"] == []


async def follow_link(tab):
    await tab.run("document.querySelector('#help').click()")
    await tab.until("location.pathname === '/help' && document.readyState === 'complete'")


async def test_a_link_is_followed_in_another_tab(window):
    second = await window.open_tab()
    await window.first.show()
    await follow_link(window.first)
    window.change()
    async with window.catches_up(second, "the other tab"):
        await second.show()


async def test_back_and_forward(window):
    tab = window.first
    await tab.run("window.isCached = true")
    await follow_link(tab)
    for _ in range(2):
        window.change()
        async with window.catches_up(tab, "back"):
            await tab.run("history.back()")
        assert await tab.run("window.isCached"), "the page did not come from the back/forward cache"
        await tab.run("history.forward()")
        await tab.until("location.pathname === '/help'")
        await window.has_streams(0)


async def test_a_frozen_tab_resumes(window):
    tab = window.first
    await tab.run("document.addEventListener('resume', () => window.hasResumed = true)")
    second = await window.open_tab()
    await window.call(tab, "Page.setWebLifecycleState", state="frozen")
    async with window.catches_up(second, "the tab beside it"):
        window.change()
    async with window.catches_up(tab, "resumed"):
        await window.call(tab, "Page.setWebLifecycleState", state="active")
        await tab.show()
    assert await tab.run("window.hasResumed")


async def count_attempts(tab):
    """An attempt fails at the backend, or at the node if the page has a token."""
    await tab.run("""{
        const realFetch = fetch
        window.attempts = 0
        window.fetch = (url, init) => {
            if (url === '/me' || url.includes('/subscribe')) attempts += 1
            return realFetch(url, init)
        }
        // Each backoff is as long as it can be.
        Math.random = () => 0.999
    }""")


async def test_offline_and_online(window):
    tab = window.first
    await count_attempts(tab)
    await window.set_offline(True)
    window.shop.relay.cut()
    await tab.until(f"attempts >= 3 && {STATE} === 'away'")
    window.change()
    async with window.catches_up(tab, "online"):
        await window.set_offline(False)


async def test_the_network_changes_and_the_browser_closes_its_sockets(window):
    """Chromium does this when the machine's address changes, and may fire no event."""
    async with window.catches_up(window.first, "no event"):
        window.shop.relay.cut()
        window.change()


@only_over("http1")
async def test_the_network_changes_and_six_sockets_die_silently(window):
    tab, relay = window.first, window.shop.relay
    for target, event in ("window", "online"), ("navigator.connection", "change"):
        await tab.run(f"""Promise.all(Array.from({{ length: 30 }}, () =>
            fetch('http://127.0.0.1:{relay.port}/health', {{ cache: 'no-store' }}).then((reply) => reply.text())))""")
        relay.silence()
        dead = [link for link in list(relay.links) if link.silent]
        window.change()
        async with window.catches_up(tab, f"{event}, with {len(dead)} dead sockets"):
            await tab.run(f"{target}.dispatchEvent(new Event('{event}'))")
        # One that the client has not used up would stall this test's own requests.
        for link in dead:
            link.end()


async def test_the_node_restarts(window):
    tab, node = window.first, window.shop.node
    await asyncio.to_thread(node.restart)
    async with window.catches_up(tab, "a quick restart", AFTER_READY_S):
        window.change()
    await count_attempts(tab)
    node.kill()
    window.change()
    await tab.until(f"attempts >= 3 && {STATE} === 'away'")
    node.start()
    await asyncio.to_thread(node.wait_ready)
    async with window.catches_up(tab, "in the longest backoff", AFTER_READY_S):
        pass


async def test_the_last_order_is_deleted_while_the_page_is_away(window):
    """The restarted node has no event for it, so the page must learn that its snapshot is empty."""
    tab, shop = window.first, window.shop
    await tab.until(shows("new"))
    await window.set_offline(True)
    await tab.until(f"{STATE} === 'away'")
    shop.sql("DELETE FROM orders WHERE customer_id = 1")
    try:
        await window.node_reports("/orders/count?prefix=1/", "count", 0)
        await asyncio.to_thread(shop.node.restart)
        assert await tab.run(shows("new"))
        async with window.catches_up(tab, "no order is left", is_current=f"{ROWS}.length === 0"):
            await window.set_offline(False)
    finally:
        shop.sql("INSERT INTO orders (id, customer_id, item) OVERRIDING SYSTEM VALUE VALUES (1, 1, 'tea')")


@only_over("http1")
async def test_eight_tabs(window):
    tabs = [window.first] + [await window.open_tab() for _ in range(7)]
    await window.has_streams(1)
    for number, tab in enumerate(tabs, 1):
        assert await tab.run(STATE) == "away"
        window.change()
        async with window.catches_up(tab, f"tab {number}"):
            await tab.show()


@only_over("http2")
async def test_a_hidden_tab_keeps_its_stream(window):
    tab = window.first
    await window.open_tab()
    await tab.until(
        "document.hidden && performance.getEntriesByType('resource').some((one) => one.nextHopProtocol === 'h2')"
    )
    # The client's timer for an unknown HTTP version fires before this one.
    await tab.run("new Promise((resolve) => setTimeout(resolve, 1500))")
    window.change()
    await tab.until(f"{STATE} === 'live' && {shows('step 1')}")
    await window.has_streams(2)
