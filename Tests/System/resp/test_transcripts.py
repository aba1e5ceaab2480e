"""Plays the transcripts of Redis commands in Tests/Commands, whose README.md has their format.

`--transcripts=sets,keys` chooses files by their stems or paths.
"""

import dataclasses
import os
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness import TOP
from harness.node import Node, RedisServer, binary
from harness.resp import Redis

pytestmark = pytest.mark.basic

FOLDER = Path(TOP, "Tests/Commands")
NOT_REDIS = "! not Redis"
ANY_ORDER = "(any order) "
TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"|(\S+)')


@dataclasses.dataclass
class Step:
    location: str
    client: str
    command: str  # Empty: only read.
    reply: str | None = None  # None: only send.


@dataclasses.dataclass
class Transcript:
    name: str
    is_for_redis: bool
    steps: list = dataclasses.field(default_factory=list)


def as_name(sentence):
    """A shell and `-k` take it without quotes."""
    return "_".join(re.findall(r"\w+", sentence))


def read_tests(path):
    tests, is_for_redis = [], True
    for number, line in enumerate(path.read_text().splitlines(), 1):
        location = f"{os.path.relpath(path)}:{number}"
        steps = tests[-1].steps if tests else None
        if not line or line.startswith("//"):
            continue
        if line.startswith("# "):
            tests.append(Transcript(f"{path.stem}-{as_name(line[2:])}", is_for_redis))
        elif line.startswith(NOT_REDIS) and tests:
            tests[-1].is_for_redis = False
        elif line.startswith(NOT_REDIS):
            is_for_redis = False
        elif tests and (match := re.fullmatch(r"([a-z]?)(?:> (.+)|<)", line)):
            steps.append(Step(location, match[1], match[2] or ""))
        elif steps and steps[-1].reply is None:
            steps[-1].reply = line
        else:
            raise ValueError(f"{location}: expected a test (# …) or a command (> …), not: {line}")
    for test in tests:
        if not test.steps or test.steps[-1].reply is None:
            raise ValueError(f"{path}: this test does not end with a reply: {test.name}")
    if not tests:
        raise ValueError(f"{path} holds no test")
    return tests


def arguments_of(command):
    return [
        match[2].encode() if match[2] else match[1].encode().decode("unicode_escape").encode("latin-1")
        for match in TOKEN.finditer(command)
    ]


def one_line(data):
    return re.sub(r"[\x00-\x1f]", lambda c: repr(c[0])[1:-1], data.decode(errors="backslashreplace"))


class Client(Redis):
    """Shows each reply on one line."""

    kinds = Redis.RESP3

    def reply(self):
        return super().reply() or "nil"

    def simple(self, kind, text):
        return "-" + one_line(text) if kind == b"-" else self.string(text)

    def string(self, data):
        return one_line(data) or '""'

    def aggregate(self, kind, items):
        if kind == b"%":
            return "{" + " ".join(map("{}:{}".format, items[::2], items[1::2])) + "}"
        return f"{'push ' if kind == b'>' else ''}[{' '.join(items)}]"


def matches(reply, expected):
    if expected.startswith(ANY_ORDER):
        wanted = expected.removeprefix(ANY_ORDER)
        return reply[0] == wanted[0] and sorted(reply[1:-1].split()) == sorted(wanted[1:-1].split())
    return re.fullmatch(".*".join(map(re.escape, expected.split("…"))), reply) is not None


def play(transcript, server):
    __tracebackhide__ = True
    clients = {}
    with ExitStack() as stack:
        for step in [Step("before the test", "reset", "FLUSHALL", "OK"), *transcript.steps]:
            try:
                if step.client not in clients:
                    clients[step.client] = stack.enter_context(closing(Client(server)))
                if step.command:
                    clients[step.client].send_only(arguments_of(step.command))
                if step.reply is None or matches(reply := clients[step.client].reply(), step.reply):
                    continue
            except (OSError, AssertionError) as error:
                reply = f"no reply: {error}"
            raise AssertionError(
                f"{step.location}: > {step.command[:200]}\nexpected: {step.reply}\ngot:      {reply[:2000]}"
            )


def chosen_paths(config):
    if not (names := config.getoption("transcripts")):
        return sorted(FOLDER.glob("*.txt"))
    paths = [
        Path(name).resolve() if os.path.isfile(name) else FOLDER / (name.removesuffix(".txt") + ".txt")
        for name in names.split(",")
    ]
    for path in paths:
        if not path.exists():
            pytest.fail(f"--transcripts: {path} does not exist", pytrace=False)
    return list(dict.fromkeys(paths))


def pytest_generate_tests(metafunc):
    transcripts = [one for path in chosen_paths(metafunc.config) for one in read_tests(path)]
    if "redis_server" in metafunc.fixturenames:
        transcripts = [one for one in transcripts if one.is_for_redis]
    metafunc.parametrize("transcript", transcripts, ids=[one.name for one in transcripts])


def serve(server):
    with server:
        yield server.wait_ready()
        assert server.process.poll() is None, f"the server has ended:\n{server.log()}"


@pytest.fixture(scope="module")
def one_shard(tmp_path_factory):
    yield from serve(Node(binary(), str(tmp_path_factory.mktemp("one_shard") / "data"), shards=1))


@pytest.fixture(scope="module")
def four_shards(tmp_path_factory):
    yield from serve(Node(binary(), str(tmp_path_factory.mktemp("four_shards") / "data"), shards=4))


@pytest.fixture(scope="module")
def redis_server(tmp_path_factory):
    yield from serve(RedisServer(str(tmp_path_factory.mktemp("redis_server"))))


def test_on_one_shard(transcript, one_shard):
    play(transcript, one_shard)


def test_on_four_shards(transcript, four_shards):
    play(transcript, four_shards)


@pytest.mark.needs("redis-server")
def test_on_redis_server(transcript, redis_server):
    play(transcript, redis_server)
