"""What only Chromium lets a test do to <needletail-inbox>: Web Push, a touch screen, and a middle click. The last test times all engines. push_device.py says what is imitated."""

import asyncio
import contextlib
import statistics

import pytest

from clients.bell import IS_OPEN, NODE_OPTIONS, SECRET, Site, sample, token_of
from clients.engines import ENGINES, axe_violations, devices
from clients.node import Node
from clients.push_device import PushService, eventually, push_device
from harness.receiver import Receiver

pytestmark = pytest.mark.needs("chromium")
needs_desktop = pytest.mark.needs("dbus-daemon")

PUSH_OPTIONS = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
WITH_PUSH = "token-url='/me' push"
#: With Trusted Types, a page must allow the worker's address.
TRUST_THE_WORKER = sample("reference/inbox-element.md", "js", "trustedTypes")
SWITCH = "one('[role=switch]')"


@pytest.fixture(scope="module")
def node():
    with Node(*NODE_OPTIONS, *PUSH_OPTIONS, JWT_SECRET=SECRET) as started:
        yield started


@pytest.fixture
def site(node):
    with contextlib.ExitStack() as stack:
        yield Site(stack, node)


@pytest.fixture
async def page():
    async with devices("chromium", 1) as [page]:
        yield page


@pytest.fixture
async def phone(site):
    with Receiver() as receiver:
        service = PushService(receiver)
        site.files["/first.js"] += service.script + TRUST_THE_WORKER
        site.files["/service-worker.js"] = service.script + site.files["/service-worker.js"]
        async with push_device("phone", site.url, service) as device:
            yield device


async def visit(site, phone, attributes=WITH_PUSH):
    user = await (await site.visit(await phone.open("/blank"), attributes)).open()
    await user.until("one('.empty').textContent !== 'Loading…'")
    return user


async def has_hooks(site, count, user=None):
    async def look():
        return len(site.node.request("GET", "/hooks", None, token_of(user or site.user))[1]["hooks"])

    await eventually(look, count)


async def turn_on(site, phone):
    user = await visit(site, phone)
    assert await user.run(f"{SWITCH}.ariaChecked") == "false"
    await user.click(SWITCH)
    await user.until(f"{SWITCH}.ariaChecked === 'true' && 'needletailInbox' in localStorage")
    await has_hooks(site, 1)
    return user


@pytest.mark.all
@needs_desktop
async def test_the_switch_turns_pushes_on_and_off_and_remembers_the_choice(site, phone):
    user = await turn_on(site, phone)
    await user.shoot("push-on")
    # What the open panel has shown does not ring. Pushes keep their order, so it would come first.
    site.send("seen")
    await user.shows(1, "*seen")
    await user.until("performance.getEntries().filter(({ name }) => name.includes('/hooks/')).length >= 2")
    await user.page.close()
    site.send("missed")
    await phone.deliver()
    await phone.shows("missed")

    user = await visit(site, phone)
    assert await user.run(f"{SWITCH}.ariaChecked") == "true"
    await user.choose("Mark all read")
    await phone.shows()
    await user.click(SWITCH)
    await has_hooks(site, 0)
    await user.until("!localStorage.subscription && !localStorage.needletailInbox")
    user = await visit(site, phone)
    assert await user.run(f"[{SWITCH}.ariaChecked, localStorage.subscription ?? null]") == ["false", None]


@pytest.mark.all
@needs_desktop
async def test_stopPush_ends_the_pushes_also_if_the_bell_connects_again(site, phone):
    user = await turn_on(site, phone)
    await user.run("bell().stopPush().then(() => document.body.append(bell()))")
    await has_hooks(site, 0)
    await user.open()
    await user.says("No notifications yet")
    assert await user.run(f"[{SWITCH}.ariaChecked, localStorage.subscription ?? null]") == ["false", None]


@pytest.mark.all
@needs_desktop
async def test_stopPush_in_a_tab_of_the_former_user_ends_the_pushes_of_the_present_one(site, phone):
    former = await turn_on(site, phone)
    site.user += "-next"
    await turn_on(site, phone)
    await former.run("bell().stopPush()")
    await former.until("!localStorage.subscription")


@pytest.mark.all
@needs_desktop
async def test_a_sign_out_waits_neither_for_a_silent_node_nor_for_a_worker_that_never_starts(site, phone):
    user = await turn_on(site, phone)
    user.relay.delay_s = 600
    await user.run("bell().stopPush()")
    await user.until("!localStorage.subscription")
    await user.page.close()

    user = await visit(site, phone)
    await user.run("navigator.serviceWorker.register = () => new Promise(() => {}); null")
    await user.click(SWITCH)
    await user.run("bell().stopPush()")
    assert await user.run("localStorage.needletailInbox !== bell().topic")


@pytest.mark.all
@needs_desktop
async def test_an_entry_that_arrives_behind_the_archive_is_pushed(site, phone):
    user = await turn_on(site, phone)
    await user.choose("Archived")
    await user.says("No archived notifications")
    site.send("not shown")
    await user.shows(1)
    await phone.deliver()
    await phone.shows("not shown")


@pytest.mark.all
@needs_desktop
async def test_stopPush_also_works_in_a_page_that_has_never_reached_the_node(site, phone):
    await (await turn_on(site, phone)).page.close()
    site.send("secret")
    await phone.deliver()
    await phone.shows("secret")
    site.answer_me = lambda: (500, "")
    user = await visit(site, phone)
    await user.run("bell().stopPush()")
    assert not await user.run("localStorage.subscription")
    await phone.shows()
    await phone.has_badge(0)


@pytest.mark.all
@needs_desktop
@pytest.mark.parametrize("how", ["another topic", "no token", "another page"])
async def test_the_next_user_gets_no_push_of_the_former_one(site, phone, how):
    user = await turn_on(site, phone)
    await user.press("Escape")
    site.send("secret")
    await phone.deliver()
    await phone.shows("secret")
    site.user += "-next"
    if how == "another page":
        await user.page.close()
        user = await visit(site, phone)
    elif how == "another topic":
        await user.run(f"bell().topic = 'inbox/{site.user}'")
    else:
        await user.run("bell().removeAttribute('token-url')")
    await phone.shows()
    await user.until("!localStorage.subscription && !localStorage.needletailInbox")


@pytest.mark.all
@needs_desktop
@pytest.mark.parametrize(
    "mishap",
    [
        pytest.param("new Promise(() => {})", id="the page leaves"),
        pytest.param("Promise.resolve()", id="the page is outside the scope"),
    ],
)
async def test_the_next_bell_ends_the_pushes_that_a_sign_out_has_left(site, phone, mishap):
    await (await turn_on(site, phone)).page.close()
    site.answer_me, answer_me = lambda: (401, ""), site.answer_me
    user = await visit(site, phone)
    await user.run(f"navigator.serviceWorker.getRegistration = () => {mishap}; bell().stopPush(); null")
    assert await user.run("Boolean(localStorage.subscription)")
    await user.page.close()

    site.user += "-next"
    site.answer_me = answer_me
    user = await visit(site, phone)
    assert await user.run(f"{SWITCH}.ariaChecked") == "false"
    await user.until("!localStorage.subscription && !localStorage.needletailInbox")


@pytest.mark.all
@needs_desktop
async def test_the_switch_goes_back_if_it_fails(site, phone):
    del site.files["/service-worker.js"]
    user = await visit(site, phone)
    await user.click(SWITCH)
    await user.says("That change could not be saved")
    assert await user.run(f"{SWITCH}.ariaChecked") == "false"
    await has_hooks(site, 0)


@pytest.mark.all
@pytest.mark.parametrize("obstacle", ["denied", "unsupported"])
async def test_the_switch_explains_why_it_cannot_be_turned_on(site, page, obstacle):
    await page.resize(360, 720)
    if obstacle == "denied":
        site.files["/first.js"] += """Notification.requestPermission = async () => {
            Object.defineProperty(Notification, 'permission', { value: 'denied' }); return 'denied' }
            Object.defineProperty(Notification, 'permission', { value: 'default', configurable: true })"""
        hint = "Allow notifications for this site in your browser’s settings."
    else:
        site.files["/first.js"] += "delete window.PushManager; delete window.Notification"
        hint = "Not available in this browser. On an iPhone, add this site to your home screen."
    user = await (await site.visit(page, WITH_PUSH)).open()
    await user.says("No notifications yet")
    await user.click(SWITCH)
    await user.says(hint)
    state = f"[{SWITCH}.ariaChecked, {SWITCH}.ariaDisabled, one('.notice').textContent, problems]"
    assert await user.run(state) == ["false", "true", "", []]
    assert await axe_violations(page) == []
    await user.shoot(f"push-{obstacle}")


@pytest.mark.all
@pytest.mark.parametrize("width", [360, 1280])
async def test_a_finger_reaches_the_actions_only_when_it_asks_for_them(site, page, width):
    await page.resize(width, 720)
    await page.emulate_touch()
    site.send_many(["one", "two"])
    user = await site.visit(page)

    async def tap(element):
        await page.tap(*await user.middle_of(element))

    await tap("one('[part=bell]')")
    await user.shows(2, "*two", "*one")
    assert await user.run("all('.more').map((more) => getComputedStyle(more).opacity)") == ["1", "1"]
    assert await user.run("named('Archive').offsetHeight") == 0
    await tap("row('two')")
    await user.shows(1, "two", "*one")
    await tap("named('More actions', row('one'))")
    await tap("named('Archive', row('one'))")
    await user.shows(0, "two")


@pytest.mark.all
async def test_a_middle_click_marks_the_entry_and_leaves_the_link_to_the_browser(site, page):
    site.send({"title": "order", "navigate": "/orders/9"})
    user = await (await site.visit(page)).open()
    await user.run("addEventListener('needletail-click', (event) => event.preventDefault())")
    await user.choose("Unread")
    await user.click("row('order')", button=1)
    await user.shows(0)
    await eventually(lambda: asyncio.sleep(0, "/orders/9" in site.requests), True)
    assert await user.run(IS_OPEN)


@pytest.mark.all
async def test_marks_are_stored_on_a_slow_link_although_the_page_leaves(site, page):
    site.send("old")
    site.send({"title": "order", "navigate": "/orders/9"})
    user = await (await site.visit(page)).open()
    await user.shows(2, "*order", "*old")
    # The client now finds its token too old, and the node's link holds each request back.
    await user.run("{ const { now } = Date; Date.now = () => now() + 3_590_000 * Boolean(window.event) }; null")
    user.relay.delay_s = 0.5
    await user.act("old", "Archive")
    await user.click("row('order')")
    await user.until("location.pathname === '/orders/9'")
    await eventually(lambda: asyncio.to_thread(site.states), ["read", "archived"])


#: It resolves to the milliseconds that the page's thread has worked on a change, with style and layout.
WORK_MS = """async (change) => {
    const began = performance.now()
    change()
    await new Promise((resolve) => setTimeout(resolve))
    one('ul').offsetHeight
    return performance.now() - began
}"""


async def scroll_through_a_thousand(site, page):
    await page.resize(1280, 720)
    body = "Could you check the figures on page 4 before we send this to the board?"
    site.send_many({"title": str(n), "body": body, "icon": "/maya.svg", "navigate": f"/{n}"} for n in range(1000))
    user = await (await site.visit(page)).open()
    await user.until("one('[role=tabpanel]').scrollTop += 5000, Boolean(row('0'))")
    return user


@pytest.mark.all
async def test_with_a_thousand_rows_a_change_touches_only_its_own_row(site, page):
    user = await scroll_through_a_thousand(site, page)
    await user.run("""window.touched = new Set()
        new MutationObserver((changes) => changes.forEach(({ target, addedNodes, removedNodes }) => {
            for (const node of [target, ...addedNodes, ...removedNodes]) {
                if (node.closest?.('li') && !node.matches('time')) touched.add(titleOf(node.closest('li')))
            }
        })).observe(one('ul'), { subtree: true, childList: true, attributes: true })""")
    await user.run("performance.clearResourceTimings(); named('Mark read', row('500')).click()")
    await eventually(lambda: asyncio.to_thread(lambda: site.states()[499]), "read")
    site.send("new")
    await user.until("Boolean(row('new')) && !row('0')")
    assert sorted(await user.run("[...touched]")) == ["0", "500", "new"]
    assert await user.run("performance.getEntries().filter(({ name }) => name.includes('/entries/')).length") == 0
    # The next look begins with a few rows again.
    await user.press("Escape")
    await user.open()
    assert 10 < await user.run("all('li').length") < 50


async def time_a_long_list(site, user):
    async def frames_during(action):
        await user.run("gaps.length = 0")
        await action
        return await user.run("gaps")

    async def scroll():
        await user.run("window.scrolling = setInterval(() => one('[role=tabpanel]').scrollTop -= 60, 16)")
        await user.until("gaps.length >= 100")
        await user.run("clearInterval(scrolling)")

    async def send_ten():
        for number in range(10):
            site.send(f"new {number}")
            await user.until(f"titleOf(one('li')) === 'new {number}'")

    await user.run("""window.gaps = []
        window.noteFrame = (former) => requestAnimationFrame((now) => { gaps.push(now - former); noteFrame(now) })
        noteFrame(performance.now())""")
    gaps = await frames_during(scroll())
    figures = {"median frame": statistics.median(gaps), "slowest frame": max(gaps)}
    figures["a new entry"] = max(await frames_during(send_ten()))
    await user.click("named('More actions', row('500'))")
    await user.middle_of("(window.archive = named('Archive', row('500')))")
    figures["a mark"] = await user.run(f"({WORK_MS})(() => archive.click())")
    figures["marking all"] = await user.run(f"({WORK_MS})(() => named('Mark all read').click())")
    return figures


@pytest.mark.measure
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_thousand_rows_stay_smooth(site, engine):
    async with devices(engine, 1) as [page]:
        figures = await time_a_long_list(site, await scroll_through_a_thousand(site, page))
    print(f"\n{engine}:", *(f"{name} {ms:.0f} ms," for name, ms in figures.items()))
    # A response within 100 ms feels immediate. WebKitGTK misses these bars, as the element's reference says.
    slack = 6 if engine == "webkit" else 1
    bars = {"median frame": 20, "slowest frame": 100, "a new entry": 100, "a mark": 100, "marking all": 400}
    assert {name: ms for name, ms in figures.items() if ms > bars[name] * slack} == {}
