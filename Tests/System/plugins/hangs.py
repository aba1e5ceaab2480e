"""Closes the gaps of pytest-timeout, which interrupts a test only once, and not at all after its first failure."""

import faulthandler
import os
import signal
import threading
import time

import pytest

from harness.node import kill_launched

#: A loop of subtests or a task of asyncio can swallow the interrupt, and a cleanup can hang too. So it comes again.
INTERRUPT_AGAIN_S = 40
#: No interrupt reaches a call into C. So long after its timeout, a test ends with its process.
GIVE_UP_S = 200
#: Python waits for all threads before it exits.
EXIT_S = 30


def pytest_configure(config):
    if not config.option.usepdb:
        config.pluginmanager.register(Watchdog())


class Watchdog:
    def __init__(self):
        #: The time at which the running test has its timeout.
        self.deadline = None
        self.last_resort = None

    @pytest.hookimpl(wrapper=True)
    def pytest_timeout_set_timer(self, item, settings):
        # A busy machine starts a thread slowly, so that comes before the test's time begins.
        self.last_resort = threading.Timer(settings.timeout + GIVE_UP_S, give_up, [item])
        self.last_resort.daemon = True
        self.last_resort.start()
        result = yield
        self.deadline = time.monotonic() + settings.timeout
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, INTERRUPT_AGAIN_S)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_exception_interact(self):
        """Here pytest-timeout stops its timer, for a debugger. The test goes on with other subtests and its teardown."""
        handler, timer = signal.getsignal(signal.SIGALRM), signal.getitimer(signal.ITIMER_REAL)
        result = yield
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *timer)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        result = yield
        if self.deadline and time.monotonic() > self.deadline:
            pytest.fail("Timeout: the test has gone on after it was interrupted", pytrace=False)
        return result

    def pytest_runtest_logfinish(self):
        if self.last_resort:
            self.last_resort.cancel()
        self.deadline = self.last_resort = None

    @pytest.hookimpl(trylast=True)
    def pytest_unconfigure(self, config):
        # A worker waits for the others, and xdist ends it.
        if not hasattr(config, "workerinput"):
            faulthandler.dump_traceback_later(EXIT_S, exit=True)


def give_up(item):
    """xdist reports the end of a worker as a failure."""
    item.config.pluginmanager.getplugin("capturemanager").suspend_global_capture()
    os.write(2, f"\n{item.nodeid} hangs, and does not end after its timeout:\n".encode())
    faulthandler.dump_traceback(2)
    kill_launched()
    os._exit(1)
