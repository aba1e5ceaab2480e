"""The console stays responsive under load. It needs a quiet machine.

./dev pytest Tests/System/clients/test_console_long_tasks.py -m manual -s
"""

import asyncio
import contextlib
import time

import pytest

from clients.console import as_admin, fill_table
from clients.node import ADMIN
from harness.resp import Redis

pytestmark = [pytest.mark.manual, pytest.mark.needs("chromium")]

TASK_MS_MAX = 100


async def longest_task(console, work):
    """The browser reports tasks from 50 ms. A task of our own proves that it does."""
    await console.run("""window.tasks = []
        new PerformanceObserver((list) => tasks.push(...list.getEntries().map((task) => task.duration))).observe({ type: 'longtask' })
        setTimeout(() => { for (const end = performance.now() + 60; performance.now() < end;); })""")
    await console.until("tasks.splice(0).length")
    what = await work()
    tasks = await console.run("new Promise((done) => setTimeout(() => done(tasks), 500))")
    print(
        f"{what}: "
        + (f"{len(tasks)} tasks of 50 ms or more, the longest {max(tasks):.0f} ms" if tasks else "no task took 50 ms")
    )
    assert max(tasks, default=0) <= TASK_MS_MAX


async def test_scrolling_through_100000_keys_blocks_the_page_for_no_100_ms(browser, node):
    fill_table(node, "flights", 100_000)
    async with as_admin(browser, node, "keys/flights") as console:

        async def scroll():
            for _ in range(3000):
                if await console.run("""new Promise((done) => requestAnimationFrame(() => {
                        const grid = document.querySelector('.grid')
                        grid.scrollTop += 5000
                        done(grid.textContent.includes('bags:99999')) }))"""):
                    return "scrolling through 100,000 keys"
            raise AssertionError("the last key never came")

        await console.sees("of 100,000 keys")
        await longest_task(console, scroll)


async def test_watching_5000_changes_a_second_blocks_the_page_for_no_100_ms(browser, node):
    fill_table(node, "default", 100_000)
    rate, seconds, batch = 5000, 10, 100

    def write():
        # A third of the writes change the rows on the screen, a third others, and a third add keys among them.
        with contextlib.closing(Redis(node)) as redis:
            redis("AUTH", ADMIN)
            start = time.monotonic()
            for done in range(0, rate * seconds, batch):
                time.sleep(max(0, start + done / rate - time.monotonic()))
                redis.pipeline(
                    *[
                        ("SET", [f"key-{n % 20:06}", f"key-{n:06}", f"key-{100 + n % 4000:06}-{n}"][n % 3], n)
                        for n in range(done, done + batch)
                    ]
                )
            redis("SET", "key-000000", "the last")
            return rate * seconds / (time.monotonic() - start)

    async with as_admin(browser, node, "keys/default") as console:

        async def watch():
            reached = await asyncio.to_thread(write)
            await console.sees("the last", ".grid")
            assert reached > rate * 0.98, f"the writer reached only {reached:.0f} changes a second"
            return f"watching {reached:,.0f} changes a second"

        await console.sees("of 100,000 keys")
        await longest_task(console, watch)
