"""Examples/orders in Chromium: each customer gets their own rows, and nobody else's."""

from contextlib import closing

import pytest

from clients.shop import ROWS, STATE, Shop, shows
from harness import until
from harness.subscribers import Stream

pytestmark = [pytest.mark.all, pytest.mark.needs("chromium")]

TOKEN = "fetch('/me').then((answer) => answer.json()).then((me) => me.token)"


@pytest.fixture
def shop():
    with Shop() as started:
        yield started


async def test_a_customer_never_gets_the_rows_of_another(browser, shop):
    alice = await shop.sign_in(browser, "alice")
    bob = await shop.sign_in(browser, "bob")
    await alice.until(shows("new", order=1))
    token = await alice.run(TOKEN)

    # She asks for the whole table.
    with closing(Stream(shop.node, "/orders/subscribe", token)) as stream:
        assert stream.event()["key"] == "1/1"
        # The id of customer 11 begins like Alice's.
        shop.sql("INSERT INTO orders (customer_id, item) VALUES (11, 'cocoa')")
        shop.change("paid", order=2)
        await bob.until(shows("paid", order=2))
        shop.change("shipped", order=1)
        assert stream.event()["key"] == "1/1"
    await alice.until(shows("shipped", order=1))
    assert await alice.run(ROWS) == [["1", "tea", "shipped"]]
    assert await bob.run(ROWS) == [["2", "coffee", "paid"]]

    for path in ["key/2%2F2", "key/11%2F3", "subscribe?prefix=2/"]:
        Stream(shop.node, "/orders/" + path, token, status=403).close()
        Stream(shop.node, "/orders/" + path, status=401).close()
    for path in ["store", "keys", "keys?prefix=1"]:
        _, found = shop.node.request("GET", "/orders/" + path, None, token)
        assert (path, list(found)) == (path, ["1/1"])
    assert shop.node.request("PUT", "/orders/key/1%2F1", {"value": "refunded"}, token)[0] == 403

    shop.sql("SELECT needletail.append('inbox/1', '1'), needletail.append('inbox/11', '1')")
    until(lambda: shop.node.request("GET", "/inbox/log/1", None, token) == (200, [1]), "she can't read her inbox")
    assert shop.node.request("GET", "/inbox/log/11", None, token)[0] == 403

    # An order that changes hands leaves the old customer's page.
    shop.sql("UPDATE orders SET customer_id = 2 WHERE id = 1")
    await alice.until(f"{ROWS}.length === 0")
    await bob.until(shows("shipped", order=1))
    assert await bob.run(ROWS) == [["1", "tea", "shipped"], ["2", "coffee", "paid"]]
    assert [*browser.errors(alice), *browser.errors(bob)] == []


async def test_a_sign_out_ends_the_token_and_empties_the_other_tab(browser, shop):
    first = await shop.sign_in(browser, is_private=False)
    second = await browser.open(shop.url, is_private=False)
    await second.until(f"{STATE} === 'live'")
    token = await second.run(TOKEN)
    await first.run("document.querySelector('#logout').requestSubmit()")
    await second.until("!document.querySelector('#login').hidden")
    assert shop.node.request("GET", "/orders/key/1%2F1", None, token)[0] == 401


async def test_a_page_that_opens_while_the_node_is_down_becomes_live(browser, shop):
    shop.node.kill()
    page = await shop.sign_in(browser, state="away")
    shop.node.start()
    await page.until(f"{STATE} === 'live' && {shows('new')}")


async def test_a_sign_out_does_not_wait_for_the_node(browser, shop):
    page = await shop.sign_in(browser)
    token = await page.run(TOKEN)
    shop.node.kill()
    await page.run("document.querySelector('#logout').requestSubmit()")
    await page.until("!document.querySelector('#login').hidden")
    shop.node.start()
    shop.node.wait_ready()
    until(
        lambda: shop.node.request("GET", "/orders/key/1%2F1", None, token)[0] == 401,
        "the token is not revoked",
        pause=0.05,
    )
