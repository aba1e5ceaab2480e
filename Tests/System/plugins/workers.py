"""Keeps tests apart: those that pytest-xdist runs side by side, and those that follow each other in one process."""

import fcntl
import gc
import resource
import signal
import zlib
from collections import Counter
from pathlib import Path

import pytest

from harness.node import kill_launched, launched, use_test_settings

from .suites import row_of


def pytest_configure(config):
    use_test_settings()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    # The fixtures must end their nodes too.
    for number in signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    config.pluginmanager.register(Cleaner())
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(Schedule(Path(config.option.basetemp).parent / "processors.lock"))


def is_alone(item):
    return item.get_closest_marker("alone") is not None


def group_of(item):
    return "alone" if is_alone(item) else row_of(item)


class Schedule:
    """The order in which xdist hands out tests. Each worker has one, and all compute the same."""

    def __init__(self, lock_path):
        #: A worker holds it shared while it runs a group, and exclusively for the tests with the marker `alone`.
        self.lock = open(lock_path, "w")

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        sizes = Counter(map(group_of, items))

        def rank(item):
            group = group_of(item)
            if is_alone(item):
                return 2, 0, 0
            # The checksum mixes the files, so tests that wait run beside tests that compute.
            return 0 if item.get_closest_marker("early") else 1, -sizes[group], zlib.crc32(group.encode())

        items.sort(key=rank)
        for item in items:
            item.add_marker(pytest.mark.xdist_group(group_of(item)))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        fcntl.flock(self.lock, fcntl.LOCK_EX if is_alone(item) else fcntl.LOCK_SH)
        try:
            return (yield)
        finally:
            if nextitem is None or group_of(nextitem) != group_of(item):
                fcntl.flock(self.lock, fcntl.LOCK_UN)


class Cleaner:
    """Ends the servers that a file's tests have left running."""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        launched[:] = [server for server in launched if server.process.poll() is None]
        result = yield
        if nextitem is None or nextitem.path != item.path:
            kill_launched()
            # This closes forgotten sockets.
            gc.collect()
        return result

    def pytest_collection_finish(self):
        # The collected tests live for ever, so the collector need not look at them again.
        gc.freeze()

    def pytest_unconfigure(self):
        kill_launched()
