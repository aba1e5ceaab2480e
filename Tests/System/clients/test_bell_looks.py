"""Each state of <needletail-inbox>, in light and dark: axe-core finds no violation, and a screenshot is left to be looked at."""

import contextlib

import pytest

from clients.bell import NODE_OPTIONS, SECRET, Site, sample
from clients.engines import ENGINES, axe_violations, devices
from clients.node import Node

pytestmark = pytest.mark.all

SERIF_SITE = """:root { font-family: 'Noto Serif', serif } body { background: #f7f1e6 } header { color: #fff; background: #24402f }"""


@pytest.fixture(scope="module")
def node():
    with Node(*NODE_OPTIONS, JWT_SECRET=SECRET) as started:
        yield started


@pytest.fixture(scope="module", params=ENGINES)
async def engine(request):
    async with devices(request.param, 1) as [page]:
        yield request.param, page


@pytest.fixture
def site(node):
    with contextlib.ExitStack() as stack:
        yield Site(stack, node)


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1280])
async def test_axe_finds_no_violation_in_any_state(engine, site, width, scheme):
    name, page = engine

    async def check(state):
        await user.shoot(f"{name}-{width}-{scheme}-{state}")
        assert (state, await axe_violations(page), await user.run("problems")) == (state, [], [])

    await page.resize(width, 720)
    site.files["/site.css"] += f":root {{ color-scheme: {scheme} }}"
    user = await site.visit(page, "token-url='/me' push")
    await user.open()
    await user.says("No notifications yet")
    await check("empty")
    await user.press("Escape")
    site.send_a_morning()
    await user.shows(2)
    await check("closed")
    await user.open()
    await check("open")
    await user.click("named('More actions', row('Your export is ready'))")
    await check("actions")
    await user.choose("Archived")
    await user.shows(2, "Welcome to Orchard")
    await check("archived")
    await user.choose("All")
    user.go_offline()
    await user.says("No connection. Trying again…")
    await check("offline")
    await user.choose("Mark all read")
    await user.says("That change could not be saved")
    await check("failed")

    await user.run("bell().token = () => new Promise(() => {}); null")
    await user.says("Loading…")
    await check("loading")
    user.go_online()
    await user.run("bell().token = () => null; null")
    await user.says("Sign in to see your notifications")
    await check("signed-out")


async def test_the_bell_takes_the_font_and_the_theme_of_its_page(engine, site):
    name, page = engine
    await page.resize(1280, 720)
    site.files["/site.css"] += ":root { color-scheme: light }" + SERIF_SITE + sample("guides/bell.md", "css")
    site.send_a_morning()
    user = await (await site.visit(page, "token-url='/me' push")).open()
    await user.until("all('li').length === 5")
    look = "(({ fontFamily, color }) => [fontFamily.includes('Noto Serif'), color])(getComputedStyle(one('%s')))"
    assert await user.run(look % "[part=bell]") == [True, "rgb(255, 255, 255)"]
    assert await user.run(look % "[part=title]") == [True, "rgb(43, 36, 24)"]
    assert await user.run("getComputedStyle(one('li')).backgroundColor") == "rgb(243, 234, 211)"
    # Many sites have variables with the names that one would choose inside the element.
    await user.run("""document.body.style.cssText = '--accent: rgb(36, 104, 63)'
        bell().style.cssText = '--needletail-accent: var(--accent)'""")
    assert await user.run("getComputedStyle(named('Mark all read')).color") == "rgb(36, 104, 63)"
    await user.shoot(f"{name}-theme")
    assert await axe_violations(page) == []
