"""The two pages of the guide for AI answers, in Chromium behind Caddy while the node is down."""

import asyncio
import json
import re

import pytest

from harness import until
from harness.browser import ROOT
from harness.node import Server
from harness.ports import free_port

pytestmark = [pytest.mark.all, pytest.mark.needs("chromium", "caddy")]

OUTAGE_S = 3
WORDS = [f"word{number} " for number in range(200)]
# The debug log names each failed attempt to reach the node.
GLOBAL_OPTIONS = "{\n  admin off\n  debug\n}\n"
PLAIN_SITE = "live.example {\n  reverse_proxy 127.0.0.1:6660\n}\n"


def guide_blocks(page, language):
    return re.findall(f"```{language}\n(.*?)```", (ROOT / "docs/guides" / page).read_text(), re.S)


class Caddy(Server):
    """It serves `site` before the node, and `html` from another origin."""

    listening = "serving initial configuration"

    def __init__(self, home, node, site, html):
        port = free_port()
        self.page_url = f"http://127.0.0.1:{free_port()}"
        site = site.replace("live.example", f"http://127.0.0.1:{port}").replace("127.0.0.1:6660", node.address)
        (home / "index.html").write_text(html.replace("127.0.0.1:6660", f"127.0.0.1:{port}"))
        (home / "Caddyfile").write_text(GLOBAL_OPTIONS + site + self.page_url + " {\n  file_server\n}\n")
        super().__init__(["caddy", "run"], home / "caddy.log", port, env={"HOME": home}, cwd=home)


async def gets_all_words_through_an_outage(browser, node, caddy):
    def append(words):
        assert node.request("POST", "/answers/log/42", [{"text": word} for word in words], token)[0] == 204

    token = node.token("assistant")
    assert node.request("PUT", "/answers/log/42", [], token)[0] == 201
    page = await browser.open(caddy.wait_listening().page_url)
    append(WORDS[:30])
    await page.until(f"answer.textContent === {json.dumps(''.join(WORDS[:30]))}")
    node.drain()
    await asyncio.sleep(OUTAGE_S)
    await asyncio.to_thread(
        until, lambda: "connection refused" in caddy.log(), "the page does not reconnect", caddy, pause=0.05
    )
    node.start()
    node.wait_ready()
    append(WORDS[30:])
    await page.until(f"answer.textContent === {json.dumps(''.join(WORDS))}")
    await page.close()


async def test_follow_gets_the_whole_answer_although_caddy_answers_502(browser, node, tmp_path):
    follow_page, _ = guide_blocks("ai-answer.md", "html")
    with Caddy(tmp_path, node, PLAIN_SITE, follow_page) as caddy:
        await gets_all_words_through_an_outage(browser, node, caddy)
        assert '"status":502' in caddy.log()


async def test_a_plain_EventSource_gets_the_whole_answer_with_lb_try_duration(browser, node, tmp_path):
    _, event_source_page = guide_blocks("ai-answer.md", "html")
    with Caddy(tmp_path, node, guide_blocks("proxy.md", "caddyfile")[0], event_source_page) as caddy:
        await gets_all_words_through_an_outage(browser, node, caddy)
