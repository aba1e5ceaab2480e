"""Servers as child processes. Their output goes to a file."""

import os
import pathlib
import re
import signal
import subprocess
import time
from contextlib import closing, suppress

from . import MEASURING, TIMEOUT_S, TOP, until
from .http1 import Connection
from .ports import free_port

#: Variables for every node. Benchmarks get none, so they measure a real node.
test_settings = {}
#: The servers that this process has started. The report of a failure shows their logs.
launched = []


def use_test_settings():
    """Logins are cheap, and a busy machine causes no slow turns."""
    test_settings["NEEDLETAIL_TEST_CHEAP_HASH"] = "1"
    if not MEASURING:
        test_settings["NEEDLETAIL_TEST_TURN"] = "1s"


def kill_launched():
    while launched:
        server = launched.pop()
        if server.process.poll() is None:
            server.kill()


def freeze(pid):
    """Returns when all threads have stopped. Until one of them has taken the signal, the others go on."""

    def has_stopped():
        # A short thread may end between the listing and the reading.
        with suppress(FileNotFoundError, ProcessLookupError):
            return all("State:\tT" in path.read_text() for path in pathlib.Path(f"/proc/{pid}/task").glob("*/status"))

    os.kill(pid, signal.SIGSTOP)
    until(has_stopped, f"the process {pid} does not stop")


class Server:
    """A program that listens on `port`. Without a port, it is read from the node's log."""

    host = "127.0.0.1"
    #: A connection would prove less: the socket of a killed node accepts for a moment longer.
    listening = r" listening .*?addr=127\.0\.0\.1:(\d+)"
    log_start = 0
    timeout_s = TIMEOUT_S

    def __init__(self, argv, log_path, port=None, env=None, cwd=None):
        self.argv, self.log_path, self.port, self.env, self.cwd = argv, log_path, port, env, cwd
        self.start()

    def start(self):
        """Starts it, or starts it again. `log` then begins here."""
        self.log_start = os.path.getsize(self.log_path) if os.path.exists(self.log_path) else 0
        self.launch(self.argv, self.env, self.cwd)

    def launch(self, argv, env=None, cwd=None):
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, cwd=cwd)
        if self not in launched:
            launched.append(self)

    def log(self):
        with suppress(FileNotFoundError), open(self.log_path, "rb") as file:
            file.seek(self.log_start)
            return file.read().decode(errors="replace")
        return ""

    def wait_listening(self):
        def listens():
            if self.process.poll() is not None:
                raise AssertionError(f"the node ended with {self.process.returncode}:\n{self.log()}")
            return re.search(self.listening, self.log())

        match = until(listens, "the node does not listen", self)
        self.port = self.port or int(match[1])
        return self

    def wait_ready(self):
        """Waits until the files are read and /ready answers 200."""
        with closing(Connection(self.wait_listening())) as connection:
            until(lambda: connection.request("GET", "/ready").status == 200, "the node is not ready", self)
        return self

    def request(self, *arguments, **more):
        """One request on a connection of its own."""
        with closing(Connection(self, self.timeout_s)) as connection:
            return connection.request(*arguments, **more)

    def freeze(self):
        freeze(self.process.pid)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def drain(self):
        self.process.terminate()
        try:
            code = self.process.wait(self.timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            raise AssertionError(f"SIGTERM did not end the node:\n{self.log()}") from None
        if code != 0:
            raise AssertionError(f"SIGTERM ended the node with {code}:\n{self.log()}")
        self.forbid_log_lines(r" error not at rest |\"event\":\"not at rest\"", "the node did not come to rest")

    def assert_self_checks(self, excused_turn=None):
        """The node has found no memory that it can't explain, and no slow turn but the admin's.

        `excused_turn` is a pattern for the details of a slow turn that may happen.
        """
        slow_turn = " warn slow turn " + (f"(?!{excused_turn})" if excused_turn else "")
        self.forbid_log_lines(slow_turn + "|unexplained.memory", "the node's own checks have failed")

    def forbid_log_lines(self, pattern, what):
        if found := [line for line in self.log().splitlines() if re.search(pattern, line)]:
            raise AssertionError(f"{what}:\n" + "\n".join(found[:10]))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


class Node(Server):
    """One run of the binary. The kernel chooses its port, unless one is given."""

    #: How far its clock is ahead of the machine's.
    ahead_s = 0

    def __init__(self, binary, directory, *options, env=None, log=None, shards=None, launcher=(), port=None):
        self.directory = directory
        super().__init__(
            [
                *launcher,
                binary,
                f"127.0.0.1:{port or 0}",
                "--dir",
                directory,
                *options,
                *(["--shards", str(shards)] if shards else []),
            ],
            log or directory.rstrip("/") + ".log",
            port,
            # A node does not free its memory when it ends. A sanitizer would report that as a leak.
            {
                "PATH": os.environ["PATH"],
                "NEEDLETAIL_SIGNUP": "open",
                "ASAN_OPTIONS": "detect_leaks=0",
                **test_settings,
                **(env or {}),
            },
        )

    def advance_clock(self, seconds):
        """Moves the node's deadlines and its date, also for later starts. A node that runs needs --test-routes."""
        if self.process.poll() is None:
            self.request_test_route(f"clock?ms={round(seconds * 1000)}")
        self.ahead_s += seconds
        self.env["NEEDLETAIL_TEST_CLOCK"] = f"{round(self.ahead_s * 1000)}ms"

    def now(self):
        """The node's date, in seconds."""
        return time.time() + self.ahead_s

    def test_counts(self):
        """It needs --test-routes."""
        return self.request_test_route("counts")

    def request_test_route(self, route):
        with closing(Connection(self, self.timeout_s)) as connection:
            return connection.expect(200, "GET", "/_test/" + route).json


class RedisServer(Server):
    listening = "Ready to accept connections"

    def __init__(self, directory, *options, binary="redis-server"):
        port = free_port()
        super().__init__(
            [binary, "--port", str(port), "--bind", self.host, "--save", "", "--dir", directory, *options],
            directory + "/redis.log",
            port,
        )

    wait_ready = Server.wait_listening


def find_binary(given):
    """The binary to test: the given one, or the release build of this tree."""
    path = given or f"{TOP}/.build/release/needletail"
    if not os.access(path, os.X_OK):
        raise SystemExit(f"{path} is missing; run ./dev build")
    return os.path.abspath(path)


def binary():
    """NEEDLETAIL_BINARY, or the release build."""
    return find_binary(os.environ.get("NEEDLETAIL_BINARY"))


def has_uring(binary, directory):
    """Whether --io uring starts here: container runtimes refuse it."""
    with Node(binary, directory, "--io", "uring", shards=1) as node, suppress(AssertionError):
        return bool(node.wait_listening())
    return False
