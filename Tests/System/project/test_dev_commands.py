"""Starts each command of ./dev for its shortest run. A command that `./dev help` lists and this file does not know fails."""

import os
import re
import shutil
from contextlib import suppress

import pytest

from harness import TOP, until
from harness.node import Server

# They change the builds that other tests use.
pytestmark = [pytest.mark.all, pytest.mark.alone]

# The engines listen 10,000 higher, which must stay below the ports that the kernel gives to clients.
PORT = 21000 + os.getpid() % 200 * 8
SCRIPTS = {
    "test": "./dev test TreeTests && ./dev test --release TreeTests && ! ./dev test 'TreeTests.*no such test'",
    "pytest": "./dev pytest Tests/System/resp/test_info.py",
    "commands": "./dev commands strings",
    "build": "./dev build && ./dev build --debug",
    "docs": "./dev docs && ./dev docs --run docs/guides/cache.md",
    "verify": "./dev verify --smoke",
    "vps": "./dev vps --list",
    "bench": "KEYS=100 SUBSCRIBERS=10 ./dev bench",
    **{command: f"./dev {command}" for command in ("engine", "package", "help")},
}
#: `check` runs this file, `measure` needs a quiet machine, `sanitize` and `soak` take hours, and `clean` would remove what the others need.
LEFT_OUT = ("check", "measure", "sanitize", "soak", "clean")


def serves(home, port, *arguments):
    """The command brings up a node that is ready on that port, and ends cleanly at SIGTERM."""
    server = Server(["./dev", *arguments], home + "/dev.log", port)

    def is_ready():
        assert server.process.poll() is None
        with suppress(OSError):
            return server.request("GET", "/ready").status == 200

    try:
        until(is_ready, "no node becomes ready", seconds=600, pause=0.2)
    finally:
        server.process.terminate()
        code = server.process.wait()
        shutil.rmtree(f".build/cluster-{PORT}", ignore_errors=True)
    assert code == 0


def commands():
    """Those that `./dev help` lists."""
    with open(f"{TOP}/dev") as script:
        listed = dict.fromkeys(re.findall(r"^\./dev ([a-z]+)", script.read(), re.MULTILINE))
    return [command for command in listed if command not in LEFT_OUT]


@pytest.fixture(autouse=True)
def as_a_developer(monkeypatch):
    monkeypatch.chdir(TOP)
    monkeypatch.delenv("NEEDLETAIL_BINARY", raising=False)


@pytest.mark.parametrize("command", commands())
def test_a_command_works(command, home):
    if command == "run":
        for build in [], ["--debug"]:
            serves(home, PORT, "run", *build, str(PORT), "--dir", home + "/data")
    elif command == "cluster":
        serves(home, PORT + 2, "cluster", str(PORT))
    else:
        assert command in SCRIPTS, "this file does not know how to try the command"
        assert Server(["bash", "-c", SCRIPTS[command]], home + "/dev.log").process.wait() == 0


def test_swifts_own_commands_work_and_leave_the_build_of_dev_alone(home):
    script = """./dev build && before=$(stat -c %y .build/release/needletail) &&
        swift build && swift test --filter 'StartTests|TreeTests' && swift run needletail --version &&
        ./dev build && [ "$before" = "$(stat -c %y .build/release/needletail)" ]"""
    assert Server(["bash", "-c", script], home + "/swift.log").process.wait() == 0
