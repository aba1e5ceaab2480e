"""<needletail-inbox> in three engines, as a panel at 1,280 pixels and as a sheet at 360. bell.py has the site and its user."""

import asyncio
import contextlib
import signal
import threading
from datetime import UTC, datetime, timedelta

import pytest

from clients.bell import IS_OPEN, NODE_OPTIONS, SECRET, SHOWN, Site, js, token_of
from clients.engines import ENGINES, axe_violations, devices
from clients.node import Node
from clients.push_device import eventually
from harness import until

pytestmark = pytest.mark.all

SCROLLER = "one('[role=tabpanel]')"
#: All that the element holds, whether or not it is on the screen.
EVERYTHING = "bell().shadowRoot.innerHTML + bell().innerHTML"
HEARD = "all('.spoken[role=status]').map(({ textContent }) => textContent)"
#: After this, each mark waits in `held` until the test lets it pass or fail.
HOLD_MARKS = """{
    const realFetch = fetch
    window.held = []
    window.fetch = (url, init) => !url.includes('/mark/') ? realFetch(url, init) : new Promise((resolve) => held.push({
        pass: () => resolve(realFetch(url, init)), fail: () => resolve(new Response('{}', { status: 503 })) }))
}; null"""


@pytest.fixture(scope="module")
def node():
    # A relay notices that a page has left when it passes on a heartbeat.
    with Node(*NODE_OPTIONS, "--heartbeat", "0.5s", JWT_SECRET=SECRET) as started:
        yield started


@pytest.fixture(scope="module", params=ENGINES)
async def engine(request):
    async with devices(request.param, 2) as pages:
        yield pages


@pytest.fixture(params=[360, 1280])
async def pages(request, engine):
    for page in engine:
        await page.resize(request.param, 720)
    yield engine
    for page in engine:
        problems = await page.run("window.problems ?? []")
        await page.go("about:blank")
        assert problems == []


@pytest.fixture
def page(pages):
    return pages[0]


@pytest.fixture
def site(node):
    with contextlib.ExitStack() as stack:
        yield Site(stack, node)


async def wait(condition, message):
    await asyncio.to_thread(until, condition, message)


async def test_two_devices_stay_equal_through_marks_replacements_and_withdrawals(site, pages):
    desk, phone = [await (await site.visit(page)).open() for page in pages]

    async def both_show(*expected):
        for user in desk, phone:
            await user.shows(*expected)

    site.send({"title": "1 like"}, id="likes")
    for title in "lunch", "slides":
        site.send(title, id=title)
    await both_show(3, "*slides", "*lunch", "*1 like")
    await desk.act("1 like", "Mark read")
    await both_show(2, "*slides", "*lunch", "1 like")
    site.send({"title": "2 likes"}, id="likes")
    await both_show(3, "*2 likes", "*slides", "*lunch")
    await phone.click("row('lunch')")
    await both_show(2, "*2 likes", "*slides", "lunch")
    site.backend.withdraw("inbox", site.user, "slides")
    await both_show(1, "*2 likes", "lunch")

    await phone.choose("Archived")
    await phone.says("No archived notifications")
    await desk.act("2 likes", "Archive")
    await desk.shows(0, "lunch")
    await phone.shows(0, "2 likes")
    await phone.act("2 likes", "Restore")
    await desk.shows(0, "2 likes", "lunch")
    await phone.choose("Unread")
    await phone.says("No unread notifications")
    await desk.act("lunch", "Mark unread")
    await phone.shows(1, "*lunch")
    await phone.choose("Mark all read")
    await phone.shows(0)
    await desk.shows(0, "2 likes", "lunch")
    assert site.states() == ["read", "read"]


async def test_two_devices_are_equal_again_after_an_outage(node, site, pages):
    for title in "one", "two", "three":
        site.send(title, id=title)
    desk, phone = [await (await site.visit(page)).open() for page in pages]
    await phone.shows(3, "*three", "*two", "*one")
    phone.go_offline()
    await phone.says("No connection. Trying again…")
    await desk.act("one", "Archive")
    await desk.act("two", "Mark read")
    site.backend.withdraw("inbox", site.user, "three")
    site.send("four")
    await desk.shows(1, "*four", "two")
    await phone.shows(3, "*three", "*two", "*one")
    phone.go_online()
    await phone.shows(1, "*four", "two")
    await phone.until("one('.notice').textContent === ''")

    await asyncio.to_thread(node.restart, signal.SIGKILL)
    site.send("five")
    for user in desk, phone:
        await user.shows(2, "*five", "*four", "two")


async def test_two_devices_go_on_when_their_tokens_expire(node, site, pages):
    site.send("one")
    site.answer_me = lambda: (200, js({"token": token_of(site.user, seconds=4)}))
    desk, phone = [await (await site.visit(page)).open() for page in pages]
    await phone.shows(1, "*one")
    await desk.run(f"bell().token = '{token_of(site.user, seconds=6)}'")
    await desk.shows(1, "*one")

    # A fixed token can't be renewed, so that bell ends, and forgets what it has shown.
    await desk.says("Sign in to see your notifications")
    await desk.shows(0)
    await desk.run("bell().token = async () => (await (await fetch('/me')).json()).token; null")
    await desk.shows(1, "*one")
    latest = token_of(site.user, seconds=4)
    await wait(lambda: node.request("GET", f"/inbox/entries/{site.user}", None, latest)[0] == 401, "it does not expire")
    await phone.click("row('one')")
    site.send("two")
    for user in desk, phone:
        await user.shows(1, "*two", "one")
    await wait(lambda: site.states() == ["unread", "read"], "the click is not stored")


async def test_an_action_shows_at_once_and_is_undone_if_it_fails(site, page):
    site.send_many(["one", "two"])
    user = await (await site.visit(page)).open()
    await user.shows(2, "*two", "*one")
    await user.run(HOLD_MARKS)
    await user.act("one", "Archive")
    await user.shows(1, "*two")
    await user.run("held.shift().fail()")
    await user.shows(2, "*two", "*one")
    await user.says("That change could not be saved")

    await user.choose("Mark all read")
    await user.shows(0, "two", "one")
    site.send("three")
    await user.shows(1, "*three", "two", "one")
    # This one waits for the first, and must win.
    await user.act("one", "Mark unread")
    await user.shows(2, "*three", "two", "*one")
    assert await user.run("[held.length, one('.notice').textContent]") == [1, ""]
    for _ in range(2):
        await user.until("held.length === 1")
        await user.run("held.shift().pass()")
    await wait(lambda: site.states() == ["unread", "read", "unread"], "the marks are not stored in order")
    await user.shows(2, "*three", "two", "*one")


async def test_marking_all_spares_what_arrives_while_it_waits_for_an_earlier_mark(site, page):
    site.send_many(["one", "two"])
    user = await (await site.visit(page)).open()
    await user.run(HOLD_MARKS)
    await user.act("one", "Archive")
    await user.choose("Mark all read")
    site.send("three")
    await user.shows(1, "*three", "two")
    for _ in range(2):
        await user.until("held.length === 1")
        await user.run("held.shift().pass()")
    await wait(lambda: site.states() == ["unread", "read", "archived"], "the marks are wrong")


async def test_a_click_follows_the_link_and_marks_the_entry_although_the_page_leaves(site, page):
    site.send({"title": "order", "navigate": "/orders/9"})
    user = await (await site.visit(page)).open()
    await user.choose("Unread")
    await user.shows(1, "*order")
    # The row's corner is part of the link too.
    left, top = await user.run("(({ x, y }) => [x, y])(row('order').getBoundingClientRect())")
    await page.click(left + 8, top + 8)
    await user.until("location.pathname === '/orders/9'")
    await wait(lambda: site.states() == ["read"], "the click is not stored")


async def test_a_router_takes_over_the_click(site, page):
    site.send({"title": "order", "navigate": "/orders/9"}, id="order")
    user = await (await site.visit(page)).open()
    await user.run("""document.addEventListener('needletail-click', (event) => {
        event.preventDefault()
        window.routed = [event.detail.entry.id, event.detail.url]
    })""")
    await user.click("row('order')")
    await user.shows(0)
    assert await user.run(f"[routed, location.pathname, {IS_OPEN}]") == [["order", f"{site.url}/orders/9"], "/", False]
    await wait(lambda: site.states() == ["read"], "the click is not stored")


async def test_everything_works_by_keyboard_and_focus_returns_to_the_bell(site, page):
    site.send_many(["one", {"title": "two", "navigate": "#two"}, "three"])
    user = await site.visit(page, "token-url='/me' push")
    await user.shows(3)
    name = "focused().ariaLabel ?? (focused().matches('.link') ? titleOf(focused()) : focused().textContent)"

    async def press(key, expected):
        await user.press(key)
        await eventually(lambda: user.run(name), expected)

    await user.run("document.querySelector('a').focus()")
    await press("Tab", "Notifications, 3 unread")
    await user.press("Enter")
    await user.shows(3, "*three", "*two", "*one")
    await press("Tab", "Mark all read")
    if await user.run("innerWidth === 360"):
        await press("Tab", "Close")
    await press("Tab", "All")
    await press("End", "Archived")
    await user.says("No archived notifications")
    await press("ArrowLeft", "Unread")
    await press("Tab", "Notify me on this device")
    await press("Tab", "three")
    await press("ArrowDown", "two")
    await press("Tab", "More actions")
    assert await user.run("getComputedStyle(focused()).opacity") == "1"
    await user.press("Enter")
    await press("Tab", "Mark read")
    await press("Tab", "Archive")
    # The focus moves to the row that takes the place of this one.
    await press(" ", "one")
    await user.shows(2, "*three", "*one")
    await press("Enter", "three")
    await user.shows(1, "*three")
    await press("Escape", "Notifications, 1 unread")
    await user.until(f"!{IS_OPEN} && focused().ariaExpanded === 'false'")

    await user.press(" ")
    await user.until(IS_OPEN)
    await press("Tab", "Mark all read")
    await user.press("Enter")
    await user.says("No unread notifications")
    await press("Escape", "Notifications")
    await wait(lambda: site.states() == ["read", "archived", "read"], "the marks are not stored")


async def test_the_panel_stays_in_the_window_and_closes_beside_it(site, page):
    site.send("one")
    user = await site.visit(page)
    is_inside = """(({ left, top, right, bottom, height }) => height > 400 && left >= 0 && top >= 0 && right <= innerWidth
        && bottom <= innerHeight + 1)(one('dialog').getBoundingClientRect())"""
    for corner in "0 0 auto auto", "auto auto 0 0":
        await user.run(f"Object.assign(bell().style, {{ position: 'fixed', inset: '{corner}' }}); null")
        await user.open()
        await user.middle_of("row('one')")
        assert await user.run(is_inside), corner
        assert await user.run("one('dialog').matches(':modal') === (innerWidth === 360)")
        await page.click(await user.run("innerWidth / 2"), 3)
        await user.until(f"!{IS_OPEN} && focused() === one('[part=bell]')")
    await user.open()
    await user.click("(innerWidth === 360 ? named('Close') : one('[part=bell]'))")
    await user.shows(1)
    assert not await user.run(IS_OPEN)


async def test_a_screen_reader_hears_new_entries_and_the_count(site, page):
    offset = site.send("old")
    user = await site.visit(page)
    await user.shows(1)
    assert await user.run(HEARD) == ["", ""]
    site.send("Lunch at noon?")
    await eventually(lambda: user.run(HEARD), ["", "Lunch at noon?. 2 unread"])
    await user.open()
    site.backend.mark("inbox", site.user, offset)
    # A sheet silences the region outside it.
    await eventually(lambda: user.run(HEARD), ["1 unread", ""])


async def test_older_entries_come_as_one_scrolls_and_new_ones_move_no_row(site, page):
    site.send_many(str(number) for number in range(100))
    user = await (await site.visit(page)).open()
    await user.until("Boolean(row('99'))")
    assert await user.run("[one('[part=badge]').textContent, all('li').length < 50]") == ["99+", True]
    await page.wheel(*await user.middle_of("row('97')"), 400)
    await user.until(f"{SCROLLER}.scrollTop > 0")
    await user.until(f"{SCROLLER}.scrollTop = {SCROLLER}.scrollHeight, Boolean(row('0'))")

    await user.until(f"""{SCROLLER}.scrollTop = {SCROLLER}.scrollHeight, new Promise((resolve) => {{
        const {{ scrollHeight }} = {SCROLLER}
        requestAnimationFrame(() => requestAnimationFrame(() => resolve(scrollHeight === {SCROLLER}.scrollHeight))) }})""")
    # This notes where a row is in every frame.
    await user.run("""window.places = new Set()
        window.look = () => { places.add(Math.round(row('2')?.getBoundingClientRect().top)); requestAnimationFrame(look) }
        look()""")
    site.send("new", id="new")
    await user.until("Boolean(row('new'))")
    site.send_many(f"burst {number}" for number in range(70))
    site.backend.withdraw("inbox", site.user, "new")
    await user.until("all('li').length === 170 && !row('new')")
    user.go_offline()
    site.send_many(f"missed {number}" for number in range(70))
    user.go_online()
    await user.until("all('li').length === 240")
    places = await user.run("[...places]")
    assert None not in places and max(places) - min(places) <= 2, places
    titles = [f"*missed {n}" for n in range(70)][::-1] + [f"*burst {n}" for n in range(70)][::-1]
    await user.shows("99+", *titles, *[f"*{number}" for number in range(100)][::-1])


async def test_hostile_titles_links_and_icons_do_nothing(site, page):
    attack = "window.problems.push('ran')"
    markup = f'<img src=x onerror="{attack}"><script>{attack}</script></span><style>*{{display:none}}</style>'
    addresses = [f"javascript:{attack}", f" \tjAva\nScript:{attack}", f"data:text/html,<script>{attack}</script>"]
    addresses += ["vbscript:x", "blob:http://a/b", "file:///etc/passwd", "http://[", ["javascript:1"], {"href": "/x"}]
    values = [{"title": markup, "body": markup, "navigate": address, "icon": address} for address in addresses]
    values += [markup, None, True, [], {"title": {"toString": 1}, "notification": 7}, {"title": "W" * 50_000}]
    site.send_many(values)
    user = await (await site.visit(page)).open()
    await user.until(f"all('li').length === {len(values)}")
    assert await user.run("all('a, img, script, style').length") == 0
    assert await user.run("all('li').map(titleOf)") == ["W" * 2000, *["You have news"] * 4, *[markup] * 10]
    assert await user.run(f"{SCROLLER}.scrollWidth === {SCROLLER}.clientWidth")
    await user.click("all('li').at(-1)")
    await user.until(f"one('[part=badge]').textContent === '{len(values) - 1}'")
    assert await user.run("location.href") == f"{site.url}/"
    assert "/x" not in site.requests


async def test_removing_the_element_closes_its_connection(site, page):
    site.send("one")
    user = await (await site.visit(page)).open()
    for tab in "Unread", "Archived", "All":
        await user.choose(tab)
    await user.shows(1, "*one")

    def count():
        return site.backend.request("GET", f"/inbox/subscribers/{site.user}")["count"]

    await wait(lambda: count() == 1, "the tabs do not share one connection")
    await user.run("window.removed = bell(); removed.remove()")
    await wait(lambda: count() == 0, "the connection stays")
    # No sheet is left that would block the page.
    await page.click(*await page.run("(({ x, y }) => [x + 5, y + 5])(account.getBoundingClientRect())"))
    await user.until("location.pathname === '/account'")


async def test_another_topic_or_token_shows_nothing_of_the_former_user(site, page):
    user = await (await site.visit(page, f"token='{token_of(site.user)}'")).open()
    await user.says("No notifications yet")
    other = f"{site.user}-other"
    site.send("for the other", user=other)
    for change, status in [
        (f"bell().setAttribute('token', '{token_of(other)}')", "Notifications are not available"),
        (f"bell().topic = 'inbox/{other}'", "Notifications are not available"),
        ("bell().token = () => new Promise(() => {})", "Loading…"),
        ("bell().token = null", "Sign in to see your notifications"),
        ("bell().topic = 'inbox/'", "Sign in to see your notifications"),
        ("bell().removeAttribute('topic')", "Sign in to see your notifications"),
    ]:
        await user.run(f"bell().topic = 'inbox/{site.user}'; bell().token = '{token_of(site.user)}'")
        await user.until("!/Loading|Sign in|not available/.test(one('.empty').textContent)")
        site.send("secret", id="secret")
        await user.until(f"Boolean(row('secret')) && {HEARD}.join().includes('secret')")
        # The browser draws no frame before this promise is resolved.
        left, shown = await user.run(f"{change}; Promise.resolve().then(() => [{EVERYTHING}, {SHOWN}])")
        assert "secret" not in left and shown == {"badge": 0, "rows": []}, change
        await user.says(status)
    await user.run(f"bell().topic = 'inbox/{other}'; bell().token = '{token_of(other)}'")
    await user.shows(1, "*for the other")


async def test_a_late_token_of_the_former_user_is_not_used(site, page):
    site.send("secret")
    other, may_answer = f"{site.user}-other", threading.Event()
    site.send("for the other", user=other)
    site.answer_me = lambda: may_answer.wait(30) and (200, js({"token": token_of(site.user)}))
    user = await (await site.visit(page)).open()
    await user.says("Loading…")
    await user.run(f"bell().topic = 'inbox/{other}'; bell().token = '{token_of(other)}'")
    may_answer.set()
    await user.until("performance.getEntriesByName(`${origin}/me`).length > 0")
    site.send("later", user=other)
    await user.shows(2, "*later", "*for the other")
    former = f"performance.getEntries().filter(({{ name }}) => name.includes('/entries/{site.user}?')).length"
    assert (await user.run(former), site.backend.request("GET", f"/inbox/subscribers/{site.user}")) == (0, {"count": 0})


@pytest.mark.parametrize("answer", [(200, "null"), (401, ""), (302, "/login")], ids=["null", "401", "redirect"])
async def test_a_sign_out_empties_the_bell_and_a_sign_in_fills_it_again(site, page, answer):
    site.answer_me = lambda: (200, js({"token": token_of(site.user, sid="first")}))
    user = await (await site.visit(page)).open()
    await user.says("No notifications yet")
    site.send("secret")
    await user.shows(1, "*secret")
    site.answer_me = lambda: answer
    site.backend.revoke(site.user, sid="first")
    await user.says("Sign in to see your notifications")
    assert "secret" not in await user.run(EVERYTHING)
    await user.press("Escape")
    site.answer_me = lambda: (200, js({"token": token_of(site.user, sid="second")}))
    await user.open()
    await user.shows(1, "*secret")


async def test_the_entries_outlast_a_failure_of_the_backend_but_no_revocation_during_it(site, page):
    site.answer_me = lambda: (200, js({"token": token_of(site.user, sid="first")}))
    user = await (await site.visit(page)).open()
    await user.says("No notifications yet")
    site.answer_me = lambda: (500, "")
    # The client asks for a new token when the network changes.
    await user.run("dispatchEvent(new Event('online'))")
    site.send("secret")
    await user.shows(1, "*secret")
    site.backend.revoke(site.user, sid="first")
    await user.shows(0)
    assert "secret" not in await user.run(EVERYTHING)
    site.answer_me = lambda: (200, js({"token": token_of(site.user, sid="second")}))
    await user.shows(1, "*secret")


async def test_a_sign_out_empties_the_bell_although_the_node_is_out_of_reach(site, page):
    site.send("secret")
    user = await (await site.visit(page)).open()
    await user.shows(1, "*secret")
    user.go_offline()
    site.answer_me = lambda: (401, "")
    await user.run("named('All').focus(); dispatchEvent(new Event('online'))")
    await user.says("Sign in to see your notifications")
    await user.shows(0)
    assert await user.run("focused() === one('dialog')")


async def test_a_bell_that_the_page_hides_leaves_no_sheet_that_blocks_it(site, page):
    site.files["/site.css"] += "@media (500px < width < 1000px) { needletail-inbox { display: none } }"
    user = await (await site.visit(page)).open()
    await page.resize(720, 720)
    await user.until(f"!{IS_OPEN}")


async def test_words_and_times_follow_the_page_also_from_right_to_left(site, page):
    now = datetime.now(UTC)
    site.send({"title": "Invoice 42!", "body": "חשבונית לחודש דצמבר"}, time=now - timedelta(hours=3, minutes=1))
    site.send({"title": "מאיה הזכירה אותך", "icon": "/maya.svg"}, time=now - timedelta(minutes=5))
    # The page sets its words before the element is defined.
    site.files["/first.js"] += """document.addEventListener('readystatechange', () => {
        bell().words = { title: 'התראות', all: 'הכול', unread: 'לא נקראו', archived: 'ארכיון', markAllRead: 'סימון הכול', count: (n) => `${n} חדשות` }
    }, { once: true })"""
    user = await (await site.visit(page, html="lang='he' dir='rtl'")).open()
    await user.until("all('li').length === 2")
    assert await user.run("one('[part=bell]').ariaLabel") == "התראות, 2 חדשות"
    assert await user.run("all('time').map(({ textContent }) => textContent)") == ["לפני 5 דקות", "לפני 3 שעות"]
    assert await user.run("one('[part=icon]').offsetLeft > one('[part=title]').offsetLeft")
    await user.shoot(f"{type(page).__name__}-rtl-{await user.run('innerWidth')}")
    await user.run("named('הכול').focus()")
    await user.press("ArrowLeft")
    await user.until("named('לא נקראו').ariaSelected === 'true'")


async def test_the_page_draws_its_own_rows_with_its_own_styles_and_buttons(site, page):
    site.send("usual")
    site.send({"from": "Maya", "navigate": "#invitation"})
    site.files["/site.css"] += ".invitation { color: rgb(0, 100, 0) } .invitation button { position: relative }"
    user = await (await site.visit(page)).open()
    await user.run("""bell().renderEntry = ({ value, state }) => {
        if (!value.from) return
        const button = Object.assign(document.createElement('button'), { textContent: 'Accept', onclick: () => window.accepted = true })
        const content = Object.assign(document.createElement('p'), { className: 'invitation' })
        content.append(`${value.from} invites you (${state}) `, button)
        return content
    }; null""")
    await user.until("bell().textContent === 'Maya invites you (unread) Accept' && Boolean(row('usual'))")
    assert await user.run("getComputedStyle(bell().querySelector('p')).color") == "rgb(0, 100, 0)"
    await user.click("bell().querySelector('button')")
    assert await user.run(f"[accepted, location.hash, {IS_OPEN}]") == [True, "", True]
    await user.run("window.drawn = bell().querySelector('p'); bell().words = { title: 'News' }")
    await user.until("one('h2').textContent === 'News' && drawn.isConnected")
    assert (
        await user.run("bell().shadowRoot.getElementById(one('.link').getAttribute('aria-labelledby')).textContent")
        == "Unread"
    )
    assert await axe_violations(page) == []
    left, top = await user.run("(({ x, y }) => [x, y])(bell().querySelector('p').getBoundingClientRect())")
    await page.click(left + 5, top + 5)
    await user.until("location.hash === '#invitation' && bell().childNodes.length === 0")
    await user.open()
    await user.until("bell().textContent === 'Maya invites you (read) Accept'")
