"""What all threads of a run share."""

import threading
import time
from contextlib import contextmanager, suppress

from harness import until
from harness.members import LONG_TIMEOUT_S
from harness.resp import Refusal
from history.records import History, Strike


def unix_ms():
    return time.time_ns() // 1_000_000


class Run:
    """The clock, the history and the threads. The first failure in any thread ends the run."""

    def __init__(self, size):
        self.history, self.failure = History(size, began_ms=unix_ms()), None
        self._began, self._has_failed = time.monotonic(), threading.Event()

    def now(self):
        return time.monotonic() - self._began

    def time_of_date(self, date):
        return self.now() - (time.time() - date)

    def say(self, text):
        print(f"{self.now():6.1f} s  {text}\n", end="", flush=True)

    @contextmanager
    def recorded(self, kind, text, forgetful=()):
        """A fault, for as long as the context lasts."""
        strike = Strike(kind, text, self.now(), forgetful=tuple(node.name for node in forgetful))
        self.history.strikes.append(strike)
        self.say(f"{kind} {text}")
        yield
        strike.ended = self.now()

    def pause(self, seconds):
        if self._has_failed.wait(max(0, seconds)):
            raise self.failure

    def wait(self, condition, what, seconds=LONG_TIMEOUT_S, pause_s=0.1):
        def holds():
            self.pause(0)
            with suppress(OSError, Refusal):
                return condition()

        return until(holds, what, seconds=seconds, pause=pause_s)

    def spawn(self, work, *arguments):
        def guarded():
            try:
                work(*arguments)
            except BaseException as error:
                self.failure = self.failure or error
                self._has_failed.set()

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def join(self, threads):
        for thread in threads:
            thread.join()
        self.pause(0)

    @contextmanager
    def repeating(self, tasks, stop=lambda: None):
        """Each task is a function and the pause between its calls, and gets a thread. `stop` wakes those that block."""
        ends = threading.Event()

        def repeat(step, pause_s):
            while not ends.wait(pause_s):
                step()

        threads = [self.spawn(repeat, *task) for task in tasks]
        try:
            yield
        finally:
            ends.set()
            stop()
            for thread in threads:
                thread.join()
        self.pause(0)
