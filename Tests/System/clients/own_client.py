"""The Python client against a node that restarts, drops and goes silent; `own_clients.py` starts it."""

import asyncio
import inspect
import queue
import random
import threading

from needletail import AsyncClient, Client, Refused  # noqa: E402

LIMIT = 30
loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()


class Awaited:
    """An AsyncClient that is called like a Client, so that both pass the same tests."""

    def __init__(self, url, token=None, **options):
        self.client = AsyncClient(url, (lambda: asyncio.to_thread(token)) if callable(token) else token, **options)

    def __getattr__(self, name):
        def wait(coroutine):
            return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

        async def next_of(events):
            return await anext(events, None)

        def call(*words, **more):
            result = getattr(self.client, name)(*words, **more)
            return iter(lambda: wait(next_of(result)), None) if inspect.isasyncgen(result) else wait(result)

        return call


KINDS = {"Client": Client, "AsyncClient": Awaited}


def refusal(call, *words, **more):
    try:
        call(*words, **more)
    except Refused as error:
        return error
    raise AssertionError("this was not refused")


def tests(kind, node, trouble):
    table = f"p{random.randrange(10**6)}"
    anybody = kind(node)

    def token():
        # A connection that the relay has silenced would wait for its timeout.
        with Client(node, verify=False) as fresh:
            return fresh.log_in(table, "a long secret")

    client = kind(node, token, timeout=5, retry_for=LIMIT)

    class Listener:
        """What a watch yields, as `key=value`, with a `+` where it was there before."""

        def __init__(self, changes):
            self.events, self.unread = [], queue.Queue()
            threading.Thread(target=self.listen, args=[changes], daemon=True).start()

        def listen(self, changes):
            try:
                for change in changes:
                    said = f"={change['value']['value']}" if "value" in change else " " + change["event"]
                    self.unread.put(("+" if "initial" in change else "") + change["key"] + said)
            except Refused as error:
                self.unread.put(f"refused {error.status}")

        def until(self, text):
            while text not in self.events:
                try:
                    self.events.append(self.unread.get(timeout=LIMIT))
                except queue.Empty:
                    raise AssertionError(f"never received {text}: {self.events}") from None

    def writes_reads_changes_and_deletes_a_record():
        assert client.put(table, "a/b", {"n": 1})["version"] == 1
        assert kind(node, token()).patch(table, "a/b", {"m": 2})["value"] == {"n": 1, "m": 2}
        assert anybody.get(table, "a/b")["value"] == {"n": 1, "m": 2}
        late = refusal(client.put, table, "a/b", 3, if_version=1)
        assert (late.status, late.record["version"]) == (412, 2)
        assert refusal(anybody.put, table, "a/b", 3).status == 401
        client.delete(table, "a/b")
        assert anybody.get(table, "a/b") is None

    def stores_for_a_while_counts_and_deletes_by_prefix_and_watches_a_key_with_slashes():
        assert client.request("POST", f"/{table}/store?ttl=1h", {"p/1/a": 1, "p/2": 2}) == {"stored": 2}
        assert "expires_at" in client.get(table, "p/1/a")
        one = Listener(anybody.watch(table, "p/1/a"))
        one.until("+p/1/a=1")
        assert client.request("GET", f"/{table}/count?prefix=p/") == {"count": 2}
        assert client.request("DELETE", f"/{table}/keys?prefix=p/") == {"deleted": 2}
        one.until("p/1/a Deleted")

    def reaches_the_present_state_after_drains_kills_and_cuts():
        for name in ["r1", "r2", "r3"]:
            client.put(table, name, 0)
        everything = Listener(anybody.watch(table, prefix="r"))
        for name in ["r1", "r2", "r3"]:
            everything.until(f"+{name}=0")
        for number, what in enumerate(["drain", "kill", "cut"], start=1):
            everything.events.clear()
            trouble([what])
            client.put(table, "r1", number)
            client.delete(table, "r3")
            everything.until(f"r1={number}")
            everything.until("r3 Deleted")
            client.put(table, "r3", number)
            everything.until(f"r3={number}")
            assert sorted(everything.events) == [f"r1={number}", "r3 Deleted", f"r3={number}"], everything.events

    def notices_a_network_that_is_gone_without_a_word():
        client.put(table, "w", 1)
        quiet = Listener(kind(node, silence=2).watch(table, "w"))
        quiet.until("+w=1")
        trouble(["silence"])
        client.put(table, "w", 2)
        quiet.until("w=2")
        assert quiet.events == ["+w=1", "w=2"], quiet.events

    def a_closed_table_needs_a_token_and_a_function_has_the_next():
        trouble(["close", table + "x"])
        Listener(kind(node).watch(table + "x")).until("refused 401")
        asked = threading.Semaphore(0)

        def next_token():
            asked.release()
            return token()

        closed = Listener(kind(node, next_token).watch(table + "x"))
        assert asked.acquire(timeout=LIMIT) and asked.acquire(timeout=LIMIT)
        client.put(table + "x", "k", 1)
        closed.events.append(closed.unread.get(timeout=LIMIT))
        assert closed.events[0].endswith("k=1")

    def follows_a_log_through_a_kill_until_it_is_closed():
        resets = []
        first, _, _ = [client.append(table, "log", value) for value in (1, 2, 3)]
        entries = anybody.follow(table, "log", -2)
        assert [next(entries)["value"] for _ in range(2)] == [2, 3]
        trouble(["kill"])
        client.append(table, "log", 4, keep=2)
        client.close_log(table, "log")
        assert [entry["value"] for entry in entries] == [4]
        assert [entry["value"] for entry in anybody.follow(table, "log", first, on_reset=lambda: resets.append(1))] == [
            3,
            4,
        ]
        assert resets == [1]

    def gets_the_bytes_of_a_file():
        client.upload(f"{table}/a.jpg", b"\xff\xd8")
        assert client.request("GET", f"/file/{table}/a.jpg") == b"\xff\xd8"

    return [
        follows_a_log_through_a_kill_until_it_is_closed,
        gets_the_bytes_of_a_file,
        writes_reads_changes_and_deletes_a_record,
        reaches_the_present_state_after_drains_kills_and_cuts,
        stores_for_a_while_counts_and_deletes_by_prefix_and_watches_a_key_with_slashes,
        notices_a_network_that_is_gone_without_a_word,
        a_closed_table_needs_a_token_and_a_function_has_the_next,
    ]
