"""The application of test_notifications.py: a backend numbers the entries of each inbox from 0, and a device follows each inbox."""

import asyncio
import ssl
import threading
import time
from collections import Counter, namedtuple
from contextlib import closing, contextmanager

from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S
from harness.producers import START
from harness.subscribers import SIGNING_KEY
from needletail import AsyncClient, sign_token

TOKEN_S = 86400
BACKEND = sign_token(SIGNING_KEY, "backend", role="backend", read=["inbox/*"], write=["inbox/*"], seconds=TOKEN_S)
#: Without it, each of the many clients would load all certificate authorities.
NO_AUTHORITIES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
now = time.monotonic

Sent = namedtuple("Sent", "offset began acknowledged")
Got = namedtuple("Got", "number offset at")


async def cancel_other_tasks():
    # httpx can swallow a cancellation.
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=1)


@contextmanager
def application_thread():
    """Yields a function that starts a coroutine, and returns its future.

    One thread runs all devices and senders. Hundreds of threads would starve the one that causes the faults.
    """

    def spawn(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop)

    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield spawn
        finally:
            spawn(cancel_other_tasks()).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def connect(url, token=BACKEND):
    return AsyncClient(url, token, verify=NO_AUTHORITIES)


class Inbox:
    """`spawn` comes from `application_thread`. `report` gets a sentence for each thing that must not happen."""

    def __init__(self, name, spawn, report):
        self.name, self.spawn, self.report = name, spawn, report
        self.sent, self.got = [], []
        #: It also counts an append that is in flight.
        self.begun_count = 0
        self.device = self.sender = None

    def follow(self, url):
        """The device runs until the log is closed."""

        def on_reset():
            self.report(
                f"the device of inbox {self.name} got a reset after {self.got[-1].offset if self.got else 'nothing'}"
            )

        async def run():
            async with connect(
                url, sign_token(SIGNING_KEY, self.name, read=[f"inbox/{self.name}"], seconds=TOKEN_S)
            ) as client:
                async for entry in client.follow("inbox", self.name, "start", on_reset=on_reset):
                    self.got.append(Got(entry["value"]["number"], entry["offset"], now()))

        self.device = self._start(run, "the device")

    def send(self, append, first_at, every_s, ends):
        """Each append waits for the one before it, so the order is defined. After a delay they catch up at twice the rate."""

        async def run():
            await asyncio.sleep(first_at - now())
            while not ends.is_set():
                self.begun_count += 1
                began = now()
                offset = await append("inbox", self.name, {"number": len(self.sent), "title": "Your order has shipped"})
                self.sent.append(Sent(offset, began, now()))
                await asyncio.sleep(max(first_at + len(self.sent) * every_s, began + every_s / 2) - now())

        self.sender = self._start(run, "the backend")

    def has_got(self, count):
        """Whether the device has come this far. It may have missed entries on the way."""
        return (self.got[-1].number + 1 if self.got else 0) >= count

    def wait_s(self, since):
        """From this moment until the device got a notification whose append began after it. None if there is none yet."""
        older = sum(sent.began < since for sent in self.sent)
        return next((got.at - since for got in self.got if older <= got.number < len(self.sent)), None)

    def delays_s(self, since, until):
        """From each append that began in this period to its arrival."""
        arrivals = {got.number: got.at for got in reversed(self.got)}
        return [
            arrivals[number] - sent.began
            for number, sent in enumerate(self.sent)
            if since <= sent.began < until and number in arrivals
        ]

    def flaws(self, numbers):
        """Compares what a device or a node has with what was acknowledged."""
        counts = Counter(numbers)
        firsts = list(counts)
        return {
            "lost": [number for number in range(len(self.sent)) if number not in counts],
            "repeated": list((counts - Counter(firsts)).elements()),
            "out of order": [later for earlier, later in zip(firsts, firsts[1:]) if later < earlier],
        }

    def moved(self):
        """The entries that reached the device with another offset than their acknowledgement had."""
        return [
            got.number for got in self.got if got.number < len(self.sent) and self.sent[got.number].offset != got.offset
        ]

    def story(self, number, zero):
        """What happened to one entry, with times since `zero`."""
        arrivals = [f"at {got.at - zero:.2f} s as {got.offset}" for got in self.got if got.number == number]
        append = "was never acknowledged"
        if number < len(self.sent):
            sent = self.sent[number]
            append = f"was sent at {sent.began - zero:.2f} s, acknowledged at {sent.acknowledged - zero:.2f} s as {sent.offset}"
        return f"{number} {append}, and arrived {' and '.join(arrivals) or 'never'}"

    def _start(self, work, who):
        async def run():
            try:
                await work()
            except Exception as error:
                self.report(f"{who} of inbox {self.name} gave up after {len(self.sent)} appends: {error!r}")

        return self.spawn(run())


def read_log(node, name):
    """The numbers in an inbox on this node, and whether no more can come. Raises OSError if the node can't tell now."""
    numbers, offset = [], START
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        while True:
            answer = http.request("GET", f"/inbox/log/{name}?offset={offset}", None, BACKEND)
            if answer.status == 404:
                return [], True
            if answer.status != 200:
                error = ConnectionError if answer.status == 503 else AssertionError
                raise error(f"{node.name} answered {answer} for inbox {name} at {offset}")
            numbers += [value["number"] for value in answer.json]
            offset = answer.headers["stream-next-offset"]
            if "stream-up-to-date" in answer.headers:
                return numbers, "stream-closed" in answer.headers
