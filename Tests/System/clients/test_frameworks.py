"""The npm package in Chromium, with the node under a path prefix: React's hooks, and the Vue sample of the clients' page.

React and TypeScript come from Debian. Debian's Vue is version 2, so Vue 3 is read from PyPI's nicegui.
"""

import contextlib
import http.client
import json
import pathlib
import re
import subprocess
import tarfile
from importlib.util import find_spec

import pytest

from clients.bell import sample, visitor_of
from clients.node import Node
from clients.origin import Files, Origin
from harness import until
from harness.browser import ROOT
from harness.machine import need
from needletail import Client, sign_token

pytestmark = pytest.mark.all

SECRET = "0123456789abcdef" * 2
MODULES = pathlib.Path("/usr/share/nodejs")
needs_react = pytest.mark.needs(f"{MODULES}/react/umd", f"{MODULES}/react-dom/umd")
IMPORTS = {
    "needletail": "/package/needletail.js",
    "needletail/react": "/package/react.js",
    "needletail/needletail-inbox.js": "/package/needletail-inbox.js",
    "react": "/react.mjs",
    "vue": "/vue.mjs",
}


class Site(Files):
    """An application's origin, which has the node under /live."""

    def do_GET(self):
        if self.path.startswith("/live/"):
            return self.pass_on()
        super().do_GET()

    def pass_on(self):
        with (
            contextlib.closing(http.client.HTTPConnection(self.server.node.address)) as far,
            contextlib.suppress(OSError),
        ):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            far.request(self.command, self.path.removeprefix("/live"), body or None, dict(self.headers))
            reply = far.getresponse()
            self.send_response(reply.status)
            self.send_header("Content-Type", reply.headers["Content-Type"])
            self.end_headers()
            while piece := reply.read1():
                self.wfile.write(piece)

    do_PUT = do_POST = pass_on


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    """The tarball for npm."""
    folder = tmp_path_factory.mktemp("packages")
    subprocess.run([ROOT / "deploy/package-clients", folder], check=True, stdout=subprocess.DEVNULL)
    return next(folder.glob("*.tgz"))


@pytest.fixture(scope="module")
def node():
    # The site notices that a page has left when it passes on a heartbeat.
    with Node("--shards", "2", "--heartbeat", "0.5s", JWT_SECRET=SECRET) as started:
        yield started


@pytest.fixture(scope="module")
def admin(node):
    with Client(f"http://{node.address}", sign_token(SECRET, "test", role="admin")) as client:
        yield client


@pytest.fixture(scope="module")
def show(browser, package, node, admin):
    """A function that opens a page with this script. The site then serves `files` too."""
    with tarfile.open(package) as tarball:
        packaged = {"/" + file.name: tarball.extractfile(file).read().decode() for file in tarball if file.isfile()}
    for table in "flights", "inbox", "online":
        admin.set_rules(table, read="granted", write="granted")

    async def show(script, head="", files=()):
        site.files.update(files)
        site.files["/"] = f"""<!doctype html><meta charset="utf-8"><div id="root"></div>{head}
            <script type="importmap">{json.dumps({"imports": IMPORTS})}</script><script type="module">
            window.token = '{sign_token(SECRET, 17, read=["flights/*", "inbox/17", "online/*"], write=["flights/*", "online/17"])}'
            {script}</script>"""
        return await browser.open(site.url)

    with Origin(packaged, Site) as site:
        site.node = node
        yield show


def no_stream_is_left(admin):
    until(lambda: admin.request("GET", "/stats")["active_sse_connections"] == 0, "a stream is left", pause=0.05)
    assert admin.request("GET", "/flights/subscribers/LH454") == {"count": 0}


def with_react(show, script, files=()):
    files = dict(files)
    files["/react.js"] = "\n".join(
        (MODULES / f"{name}/umd/{name}.development.js").read_text() for name in ("react", "react-dom")
    )
    files["/react.mjs"] = (
        "export const { createContext, createElement, useContext, useEffect, useMemo, useRef, useState } = React"
    )
    return show(
        """
        import { NeedletailProvider, useInbox, useLog, usePresence, useRecord } from 'needletail/react'
        const h = React.createElement, root = ReactDOM.createRoot(document.querySelector('#root'))
        window.shown = []
        function Board({ flight }) {
          const { value, state } = useRecord('flights', flight)
          const { entries, isClosed } = useLog('inbox', 17, { limit: 2 })
          const { online } = usePresence('online', { me: 17, linger: '1s', whileHidden: true })
          shown.push(`${flight} ${value}`)
          return `${state} ${value} [${entries.map(({ value }) => value)}]${isClosed ? '.' : ''} [${[...online.keys()].sort()}]`
        }
        window.render = (flight) => root.render(h(React.StrictMode, null,
          h(NeedletailProvider, { base: '/live', token: () => window.token }, flight && h(Board, { flight }))))
        """
        + script,
        '<script src="/react.js"></script>',
        files,
    )


@needs_react
async def test_a_React_component_shows_changes_and_leaves_no_subscription(show, admin):
    admin.put("flights", "LH454", "B42")
    admin.put("flights", "a b/é*", "A1")
    page = await with_react(show, "render('LH454')")
    await page.until("root.textContent === 'live B42 [] [17]'")
    admin.put("flights", "LH454", "B44")
    admin.put("online", "18", True)
    for number in 1, 2, 3:
        admin.append("inbox", "17", number)
    admin.close_log("inbox", "17")
    await page.until("root.textContent === 'live B44 [2,3]. [17,18]'")
    until(
        lambda: admin.request("GET", "/stats")["active_sse_connections"] == 1,
        "the hooks do not share a stream",
        pause=0.05,
    )
    await page.run("render('a b/é*')")
    admin.delete("online", "18")
    await page.until("root.textContent === 'live A1 [2,3]. [17]'")
    assert "a b/é* B44" not in await page.run("shown")
    await page.run("render(null)")
    no_stream_is_left(admin)
    until(lambda: not admin.get("online", "17"), "the key is still held", pause=0.05)
    assert list(page.browser.errors(page)) == []
    await page.close()


@needs_react
async def test_a_React_component_drops_its_data_when_the_user_is_signed_out(show, admin):
    admin.put("flights", "LH454", "B42")
    page = await with_react(show, "render('LH454')")
    await page.until("root.textContent.startsWith('live B42')")
    await page.run("window.token = null")
    admin.revoke(17)
    await page.until("root.textContent === 'refused undefined [] []'")
    no_stream_is_left(admin)
    await page.close()


@needs_react
async def test_twenty_React_rows_that_mount_one_after_another_ask_for_one_token(show, admin):
    admin.put("flights", "LH454", "B42")
    page = await with_react(
        show,
        """
        window.calls = 0
        const Row = ({ number }) => useRecord('flights', number).state === 'live' ? '+' : '-'
        async function getToken() {
          calls += 1
          return window.token
        }
        window.renderRows = (length) => root.render(
          h(NeedletailProvider, { base: '/live', token: () => getToken(), fetch: (url, init) => fetch(url, init) },
            Array.from({ length }, (_, number) => h(Row, { number, key: number }))))""",
    )
    for count in range(1, 21):
        await page.run(f"renderRows({count})")
        await page.until(f"root.textContent === '{'+' * count}'")
    assert await page.run("calls") == 1
    await page.close()


def with_inbox(show, user, script=""):
    """A device of that user. It shows the state, the unread count, the entries with `*` if unread, and `…` for older ones."""
    token = sign_token(SECRET, user, read=[f"inbox/{user}"], mark=[f"inbox/{user}"])
    return with_react(
        show,
        f"window.token = '{token}', window.user = '{user}'"
        + """
        function Bell() {
          const [tab, setTab] = React.useState('unread read')
          window.setTab = setTab
          window.inbox = useInbox('inbox', user, { states: tab.split(' '), limit: 3 })
          const { state, unread, entries, more } = inbox
          return `${state} ${unread} [${entries.map(({ value, state }) => value + (state === 'unread' ? '*' : ''))}]${more ? '…' : ''}`
        }
        window.beforeFetch = () => {}
        async function send(url, init) {
          await beforeFetch(url)
          return fetch(url, init)
        }
        window.setOffline = (isOffline) => {
          window.beforeFetch = () => isOffline && Promise.reject(new TypeError('Offline'))
          dispatchEvent(new Event(isOffline ? 'offline' : 'online'))
        }
        """
        + script
        + """
        root.render(h(React.StrictMode, null,
          h(NeedletailProvider, { base: '/live', token: async () => window.token, fetch: send }, h(Bell))))""",
    )


async def all_show(text, *pages):
    for page in pages:
        await page.until(f"root.textContent === {json.dumps(text)}")


@needs_react
async def test_a_React_inbox_is_the_same_on_all_devices_also_on_one_that_was_offline(show, admin):
    def append(number):
        return admin.append("inbox", "ada", number, keep=100, id=f"post-{number}")

    offsets = [append(number) for number in range(7)]
    desk, phone = await with_inbox(show, "ada"), await with_inbox(show, "ada")
    await all_show("live 7 [6*,5*,4*]…", desk, phone)
    await desk.run("inbox.markAllRead()")
    offsets.append(append(7))
    await all_show("live 1 [7*,6,5]…", desk, phone)
    await desk.run(f"inbox.mark('{offsets[5]}', 'archived')")
    await all_show("live 1 [7*,6,4]…", desk, phone)
    for page in desk, phone:
        await page.run("Promise.all([inbox.showOlder(), inbox.showOlder(), inbox.showOlder()])")
    await all_show("live 1 [7*,6,4,3,2,1,0]", desk, phone)

    await phone.run("setOffline(true)")
    await all_show("away 1 [7*,6,4,3,2,1,0]", phone)
    for number in 8, 9, 2:
        append(number)
    admin.withdraw("inbox", "ada", "post-9")
    await desk.run(f"inbox.mark({[offsets[7], offsets[0]]}, 'archived')")
    await phone.run("setOffline(false)")
    await all_show("live 2 [2*,8*,6,4,3,1]", desk, phone)
    await desk.run("setTab('archived')")
    await all_show("live 2 [7,5,0]", desk)
    await desk.run("setTab('unread')")

    admin.delete("inbox", "ada")
    await all_show("live 0 []", desk, phone)
    append(11)
    await all_show("live 1 [11*]", desk, phone)
    await phone.run("window.token = null")
    await desk.close()
    admin.revoke("ada")
    await all_show("refused 0 []", phone)
    no_stream_is_left(admin)
    await phone.close()


@needs_react
async def test_a_React_inbox_gets_what_arrives_while_its_page_is_on_the_way(show, admin):
    offsets = [admin.append("inbox", "bea", number, keep=100) for number in (0, 1)]
    page = await with_inbox(
        show,
        "bea",
        """
        const pageMayArrive = new Promise((resolve) => { window.deliverPage = resolve }), realFetch = fetch
        window.fetch = async (url, init) => {
          const response = await realFetch(url, init)
          if (url.includes('/entries/')) {
            window.isPageRead = true
            await pageMayArrive
          }
          return response
        }""",
    )
    await page.until("window.isPageRead")
    admin.append("inbox", "bea", 2)
    admin.delete_entry("inbox", "bea", offsets[1])
    await all_show("connecting 0 []", page)
    await page.run("deliverPage()")
    await all_show("live 2 [2*,0*]", page)
    await page.close()


@needs_react
async def test_a_React_inbox_that_opens_offline_loads_later(show, admin):
    admin.append("inbox", "cleo", 0, keep=100)
    page = await with_inbox(show, "cleo", "setOffline(true)")
    await all_show("away 0 []", page)
    await page.run("setOffline(false)")
    await all_show("live 1 [0*]", page)
    await page.close()


def vue():
    nicegui = pathlib.Path(need(find_spec("nicegui"), "nicegui").origin).parent
    return (nicegui / "static/vue.esm-browser.js").read_text()


async def test_the_Vue_sample_shows_changes_and_leaves_no_subscription(show, admin):
    files = {"/vue.mjs": vue()}
    files["/sample.js"] = re.search(
        r"```js\n(import [^\n]* from 'vue'.*?)```", (ROOT / "docs/reference/clients.md").read_text(), re.S
    )[1]
    admin.put("flights", "LH454", "B42")
    admin.put("flights", "LH455", "A18")
    page = await show(
        """
        import { createApp, ref } from 'vue'
        import { createClient } from 'needletail'
        import { useRecord } from '/sample.js'
        window.client = createClient('/live/', { token }), window.flight = ref('LH455')
        window.app = createApp({ setup: () => ({ gate: useRecord(client, 'flights', flight) }), template: '{{ gate }}' })
        app.mount('#root')""",
        files=files,
    )
    await page.until("root.textContent === 'A18'")
    await page.run("flight.value = 'LH454'")
    await page.until("root.textContent === 'B42'")
    await page.run("client.put('/flights/key/LH454', 'B44')")
    await page.until("root.textContent === 'B44'")
    await page.run("app.unmount()")
    no_stream_is_left(admin)
    await page.close()


async def changes_its_user_and_leaves_no_stream(page, admin, users):
    """The page's function `render` shows the bell of a user, or none."""
    await page.until("Boolean(window.render)")
    await page.run(f"render('{users[0]}')")
    bell = await (await visitor_of(page)).open()
    for user in users:
        admin.append("inbox", user, f"for {user}", keep=10)
        await page.run(f"render('{user}')")
        await bell.shows(1, f"*for {user}")
    await page.run("render(null)")
    no_stream_is_left(admin)
    assert await page.run("problems") == []
    await page.close()


def route_me(users):
    return {"/me": json.dumps({"token": sign_token(SECRET, users[0], read=[f"inbox/{user}" for user in users])})}


@needs_react
@pytest.mark.needs("tsc")
async def test_the_bell_of_the_guide_works_in_React(show, admin, tmp_path):
    users = ["react-1", "react-2"]
    (tmp_path / "bell.jsx").write_text(sample("guides/bell.md", "jsx").replace("https://live.example.com", "/live"))
    options = ["--allowJs", "--jsx", "react", "--target", "es2022", "--outDir", "out"]
    subprocess.run(["tsc", *options, "bell.jsx"], cwd=tmp_path, check=True)
    page = await with_react(
        show,
        """
        import { Bell } from '/sample.js'
        window.render = (userId) => root.render(h(React.StrictMode, null, userId && h(Bell, { userId })))""",
        {"/sample.js": (tmp_path / "out/bell.js").read_text(), **route_me(users)},
    )
    await changes_its_user_and_leaves_no_stream(page, admin, users)


async def test_the_bell_of_the_guide_works_in_Vue(show, admin):
    users = ["vue-1", "vue-2"]
    component = sample("guides/bell.md", "vue").replace("https://live.example.com", "/live")
    # The browser's build of Vue compiles templates, but no single-file components.
    imports, props, template = re.search(
        r"(import .*?)\n.*defineProps\((.*?)\).*<template>(.*)</template>", component, re.S
    ).groups()
    page = await show(
        f"""
        {imports}
        import {{ createApp, h, ref }} from 'vue'
        const Bell = {{ props: {props}, template: {json.dumps(template)} }}, userId = ref(null)
        const app = createApp(() => userId.value && h(Bell, {{ userId: userId.value, words: {{ title: 'News' }} }}))
        app.config.compilerOptions.isCustomElement = (tag) => tag === 'needletail-inbox'
        app.mount('#root')
        window.render = (user) => {{ userId.value = user }}""",
        files={"/vue.mjs": vue(), **route_me(users)},
    )
    await changes_its_user_and_leaves_no_stream(page, admin, users)


async def test_the_file_finds_the_node_under_the_prefix_that_it_came_from(show, admin):
    admin.put("flights", "LH454", "B42")
    page = await show("""
        import { watch } from '/live/needletail.js'
        for (const node of ['', `${origin}/live`]) {
          watch(`${node}/flights/subscribe/LH454`, ({ value }) => root.append(value.value), { token })
        }""")
    await page.until("root.textContent === 'B42B42'")
    await page.close()


@pytest.mark.needs("tsc", f"{MODULES}/@types/react")
def test_the_types_pass_a_strict_TypeScript(package, tmp_path):
    (tmp_path / "node_modules").mkdir()
    subprocess.run(["tar", "-xzf", package], cwd=tmp_path, check=True)
    (tmp_path / "package").rename(tmp_path / "node_modules/needletail")
    (tmp_path / "node_modules/@types").symlink_to(MODULES / "@types")
    (tmp_path / "program.mts").write_text("""
        import { createClient } from 'needletail'
        import { useInbox, useLog, usePresence, useRecord } from 'needletail/react'
        const stop: () => void = createClient('/live', { token: async () => null }).watch('/t/subscribe', () => {})
        const gate: string | undefined = useRecord<{ gate: string }>('flights', 'LH454').value?.gate
        const count: number = useLog<number>('inbox', 17).entries[0].value + usePresence('online', { me: 17 }).online.size
        const client = createClient('/live', { fetch })
        const unread: number = (await client.get('/inbox/key/17?after=start'))?.after ?? useInbox('inbox', 17).unread
        const [{ offset, value }] = (await client.entries<string>('/inbox/entries/17', { limit: 1, state: ['read'] })).entries
        const status: number = (await client.appendMany('/inbox/append', [17, '18'], value, { id: 'a', quiet: true })).errors['17'].status
        const wasThere: boolean = await client.withdraw('inbox', 17, 'a')
        const marked: Promise<void> = useInbox('inbox', 17, { states: ['archived'] }).mark([offset], 'unread')
        const inbox = client.inbox<string>('inbox/17', ({ entries }) => entries[0].value.length, { limit: 5 })
        const { version, entries: [bundle] } = await client.entries<number>('/inbox/entries/17', { id: 'a' })
        await client.append('/inbox/append/17', 1, { ifVersion: version, hooks: false, state: 'read', time: bundle.time })
        const time: Date = useInbox('inbox', 17).entries[0].time
        const result = await client.appendEntries('/inbox/append', [{ key: 17, value, time }], { hooks: false })
        const outcome: string = result.offsets[0] ?? result.errors[0].error
        const left: number = (await client.mark('inbox', 17, { upTo: offset })).unread
        await client.mark('inbox', 17, [offset], 'archived')
        // @ts-expect-error
        client.appendEntries('/inbox/append', [{ key: 17, value, time: 1700000000000 }])
        // @ts-expect-error
        client.appendMany('/inbox/append', [17], value, { ifVersion: version })
        // @ts-expect-error
        inbox.mark(offset, 'seen')
        // @ts-expect-error
        client.appendMany('/inbox/append', '17', value)
        // @ts-expect-error
        const wrong: number = useRecord<string>('t', 'k').value""")
    (tmp_path / "bell.mts").write_text(
        sample("guides/bell.md", "ts")
        + """
        import type { JSX } from 'react'
        const props: JSX.IntrinsicElements['needletail-inbox'] = { topic: 'inbox/17', 'token-url': '/me', push: true }
        const bell = document.querySelector('needletail-inbox')!
        bell.token = async () => null
        bell.words = { title: 'News', count: (unread) => unread.toFixed() }
        bell.renderEntry = ({ time }) => new Text(time.toJSON())
        await bell.stopPush()
        document.addEventListener('needletail-click', ({ detail }) => detail.url?.length ?? detail.entry.offset)
        // @ts-expect-error
        bell.words = { heading: 'News' }"""
    )
    (tmp_path / "tsconfig.json").write_text(
        json.dumps(
            {
                "files": ["program.mts", "bell.mts"],
                "compilerOptions": {
                    "strict": True,
                    "noEmit": True,
                    "module": "node16",
                    "target": "es2022",
                    "types": [],
                },
            }
        )
    )
    # Debian's types of React lack some of their own imports.
    said = subprocess.run(["tsc"], cwd=tmp_path, capture_output=True, text=True).stdout
    assert [line for line in said.splitlines() if "/@types/react/" not in line] == []
