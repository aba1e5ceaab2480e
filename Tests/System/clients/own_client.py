"""Lets the same tests call our Python `Client` and our `AsyncClient`."""

import asyncio
import inspect
import threading
from contextlib import ExitStack, contextmanager

import pytest

from needletail import AsyncClient, Client, Refused

KINDS = ["Client", "AsyncClient"]


class Awaited:
    """An AsyncClient that is called like a Client. Its loop runs in another thread."""

    def __init__(self, loop, url, token=None, **options):
        self.loop = loop
        self.client = AsyncClient(url, (lambda: asyncio.to_thread(token)) if callable(token) else token, **options)

    def __getattr__(self, name):
        def wait(coroutine):
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

        async def next_of(events):
            return await anext(events, None)

        def call(*arguments, **more):
            result = getattr(self.client, name)(*arguments, **more)
            return iter(lambda: wait(next_of(result)), None) if inspect.isasyncgen(result) else wait(result)

        return call


@contextmanager
def loop_in_a_thread():
    """Afterwards the loop cancels its tasks and closes its streams."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


@contextmanager
def clients_of(kind):
    """Yields a function that makes clients of that kind. Afterwards all are closed, so none reconnects for ever."""
    with loop_in_a_thread() as loop, ExitStack() as clients:

        def make(*arguments, **options):
            if kind == "Client":
                return clients.enter_context(Client(*arguments, **options))
            client = Awaited(loop, *arguments, **options)
            clients.callback(client.aclose)
            return client

        yield make


def refusal(call, *arguments, **more):
    with pytest.raises(Refused) as refused:
        call(*arguments, **more)
    return refused.value
