"""A feature's mistake does not compile, or gives an error to its own client alone."""

import json
import os
import socket
import subprocess
from contextlib import closing

import pytest

from harness import TOP, until
from harness.http1 import Connection, Origin, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.node import Node, binary
from harness.subscribers import make_token

from .servers import ROOT, SECRETS, Follower, Lines, expect, revoke, server

ALICE, BOB = make_token("alice"), make_token("bob")

PLAIN = """import FeatureKit
func declare(in server: inout Declarations) {
    var kept: [[UInt8]] = []
    kept.append([])
    server.route(.post, "/a", summary: "") { call in MISTAKE }
}"""
#: All that a feature can import without the mark.
CURIOUS = "import Keyspace\nimport ShardRuntime\nimport Storage\n" + PLAIN
MARKED = """@_spi(Runtime) import FeatureKit
import Keyspace
import ShardRuntime
import Storage
func misuse(_ shard: inout Shard, _ command: borrowing Command, _ other: consuming Keyspace) { MISTAKE }"""


def compile_feature(source, folder):
    """Compiles as the build has compiled the example. Returns the compiler's errors."""
    with open(os.path.join(os.path.dirname(binary()), "description.json")) as file:
        commands = json.load(file)["swiftCommands"].values()
    command = next(command for command in commands if command["moduleName"] == "FeatureKit")
    given = command["otherArguments"]
    valued = "-Xcc", "-module-cache-path", "-swift-version", "-enable-upcoming-feature", "-enable-experimental-feature"
    flags = [word for name, value in zip(given, given[1:], strict=False) if name in valued for word in (name, value)]
    path = folder / "Mistake.swift"
    path.write_text(source)
    argv = [command["executable"], "-emit-sil", "-parse-as-library", "-o", os.devnull, "-I", command["importPath"]]
    result = subprocess.run([*argv, *flags, path], capture_output=True, text=True, check=False, cwd=TOP)
    return result.stderr if result.returncode else ""


@pytest.mark.parametrize(
    ("template", "mistake", "error"),
    [
        (PLAIN, "call.reply(body: call.body)", None),
        (MARKED, "_ = shard.store.keyspace.position", None),
        (PLAIN, "kept.append(call.body)", "mutation of captured var 'kept'"),
        (PLAIN, "Task { call.reply() }", "risks causing data races"),
        (PLAIN, 'call.log("t", "k").append(call.body) { _ in }', "to expected argument type 'JSON'"),
        (CURIOUS, "_ = call.connection", "'connection' is inaccessible due to '@_spi'"),
        (CURIOUS, "call.resume(on: &shard) { _ in }", "'resume' is inaccessible due to '@_spi'"),
        (MARKED, "_ = LogStep.self", "cannot find 'LogStep'"),
        (MARKED, "shard.store.journal = nil", "'journal' is inaccessible"),
        (MARKED, "_ = shard.store.keyspace.execute(command, at: 0)", "'keyspace' setter is inaccessible"),
        (MARKED, "shard.store.keyspace = other", "'keyspace' setter is inaccessible"),
    ],
    ids=[
        "a correct feature",
        "a correct feature with the marked import",
        "keep bodies in an array",
        "take a call to another thread",
        "append bytes that may not be JSON",
        "keep a connection",
        "reach the shard",
        "run a step that checks no rule",
        "drop the journal",
        "run a command on the keyspace",
        "replace the keyspace",
    ],
)
def test_the_compiler_refuses(template, mistake, error, tmp_path):
    errors = compile_feature(template.replace("MISTAKE", mistake), tmp_path)
    assert error in errors if error else errors == ""


@pytest.fixture
def node(home):
    """After each mistake the node still serves, and has lost no memory."""
    options = "--wrong-listen", "127.0.0.1:0", "--client-memory", "16m", "--test-routes"
    with Node(server("mistakes-server"), home + "/data", *options, env=SECRETS, shards=1) as started:
        yield started.wait_ready()
        expect(started, 200, "POST", "/wrong/haunt")
        started.drain()


@pytest.mark.parametrize("count", [0, 4_000, 16_000, 1_000_000])
def test_a_reply_may_have_any_size(node, count):
    body = os.urandom(count)
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        for _ in range(2):
            assert http.expect(200, "POST", "/wrong/echo", body).body == body


def test_a_reply_that_does_not_fit_client_memory_is_refused(node):
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        assert http.expect(503, "GET", "/wrong/bytes/20000000").headers["retry-after"] == "1"
        assert http.expect(200, "GET", "/wrong/bytes/3").body == b"xxx"


def test_a_header_may_be_long_but_can_not_split_the_reply(node):
    assert expect(node, 204, "GET", "/wrong/header?name=A&value=" + "v" * 6000).headers["a"] == "v" * 6000
    for query in "name=A&value=x%0d%0aB:%20y", "name=A%0aB&value=x", "name=Content-Length&value=0", "value=x":
        assert "b" not in expect(node, 500, "GET", "/wrong/header?" + query).headers


def test_each_request_gets_one_reply_and_only_the_log_learns_of_an_error(node):
    with closing(Connection(node)) as http:
        http.send(b"".join(encode_request("GET", "/wrong/" + path) for path in ("silent", "twice", "throw", "bytes/1")))
        replies = [http.read() for _ in range(4)]
    assert [reply.status for reply in replies] == [500, 200, 500, 200]
    assert (replies[1].json, replies[3].body) == ({"reply": 1}, b"x")
    assert b"only for the log" not in replies[2].body
    assert "only for the log" in node.log() and "ended without a reply" in node.log()


def test_a_kept_client_does_nothing_to_the_next_one_on_its_connection(node):
    with closing(Lines(node, "wrong")) as session:
        assert session.ask("keep") == "OK"
        session.socket.shutdown(socket.SHUT_WR)
        assert session.rest() == ""
    with closing(Connection(node)) as same, closing(Lines(node, "wrong")) as other:
        same.expect(204, "POST", "/wrong/keep", b"x")
        assert expect(node, 200, "POST", "/wrong/haunt").json == {"kept": 2}
        assert same.expect(200, "GET", "/wrong/bytes/1").body == b"x"
        assert other.ask("echo 0") == "OK"
        assert same.unread == other.unread == b""
    expect(node, 404, "GET", "/things/key/ghost", token=ROOT)


def test_a_kept_call_has_let_go_of_its_body(node):
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        for _ in range(40):
            http.expect(204, "POST", "/wrong/keep", b"x" * 1_000_000)


@pytest.mark.parametrize("verb", ["remember", "remember-refused"])
def test_a_session_pays_for_what_it_remembers(node, verb):
    with closing(Lines(node, "wrong")) as greedy, closing(Lines(node, "wrong")) as other:
        replies = (greedy.ask(f"{verb} {number:08}" + "x" * 16_000) for number in range(2000))
        assert any("--client-memory" in reply for reply in replies)
        assert other.ask("remember me") == "OK"


def test_a_session_has_limits_for_lines_and_blocks(node):
    with closing(Lines(node, "wrong")) as session:
        block = os.urandom(300_000)
        session.send(b"echo 300000\n" + block + b"unknown\n")
        assert session.read_exactly(len(block)) == block
        assert (session.line(), session.line()[:5]) == ("OK", "ERROR")
        assert "--max-value" in session.ask("echo 999999999999")
        assert session.rest() == ""
    with closing(Lines(node, "wrong")) as session:
        assert "16 KiB" in session.ask("x" * 20_000)


def test_a_block_may_arrive_in_any_number_of_pieces(node):
    block = os.urandom(40_000)
    with closing(Lines(node, "wrong")) as session, closing(Connection(node, LONG_TIMEOUT_S)) as http:
        session.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        session.send(b"echo %d\n" % len(block))
        for index in range(len(block)):
            session.send(block[index : index + 1])
            # The node has one shard, so it has read the byte before it gets the next one.
            http.expect(200, "GET", "/health")
        assert session.read_exactly(len(block)) == block


def test_a_stranger_reads_no_private_log_and_nobody_appends_invalid_json(node):
    expect(node, 200, "PUT", "/things", {"read": "owner"}, ROOT)
    expect(node, 201, "POST", "/wrong/log/a/b", b'{"on":\n"two lines"}', ALICE)
    for text in b"{", b"", b"\xff", b"[" * 2000 + b"]" * 2000:
        expect(node, 400, "POST", "/wrong/log/a/b", text, ALICE)
    expect(node, 403, "GET", "/wrong/log/a/b", token=BOB)
    assert expect(node, 200, "GET", "/wrong/log/a/b", token=ALICE).body == b'{"on":"two lines"}\n'
    assert len(expect(node, 200, "GET", "/things/entries/a%2Fb", token=ALICE).json["entries"]) == 1


def test_only_the_call_that_says_so_acts_as_the_admin(node):
    expect(node, 200, "PUT", "/things", {"write": "admin"}, ROOT)
    expect(node, 403, "POST", "/wrong/log/a", 1, ALICE)
    expect(node, 204, "PUT", "/wrong/admin/a", b"text")
    assert expect(node, 200, "GET", "/things/key/a", token=ROOT).json["value"] == "text"
    assert expect(node, 200, "GET", "/wrong/log/audit", token=ROOT).body == b'"a"\n'
    expect(node, 409, "GET", "/wrong/log/a", token=ROOT)


def test_operations_run_in_order_and_their_results_may_be_kept(node):
    assert expect(node, 200, "POST", "/wrong/chain/3000", token=ALICE).json == {
        "first": 0,
        "last": 3000,
        "deleted": True,
    }


def test_a_long_log_arrives_whole_and_a_follower_gets_only_what_is_new(node):
    values = [[number, "x" * (200_000 if number % 50 == 0 else 500)] for number in range(300)]
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        for value in values:
            http.expect(201, "POST", "/wrong/log/a", value, ALICE)
        with closing(Follower(node, "/wrong/log/a?follow=1")) as follower:
            http.expect(202, "POST", "/things/publish/a", {"value": "a message"}, ALICE)
            http.expect(201, "POST", "/wrong/log/a", "new", ALICE)
            assert next(follower.rows) == b'"new"'
        lines = http.expect(200, "GET", "/wrong/log/a").body.splitlines()
    assert [json.loads(line) for line in lines] == [*values, "new"]


def test_a_stream_that_fails_breaks_off(node):
    assert expect(node, 200, "GET", "/wrong/count/3").body == b"1\n2\n3\n"
    for value in "fine", "poison":
        expect(node, 201, "POST", "/wrong/log/a", value, ALICE)
    for path in "/wrong/count/fail", "/wrong/count/empty", "/wrong/count/reply", "/wrong/log/a":
        with pytest.raises(ConnectionError):
            expect(node, 200, "GET", path)
    assert node.log().count("feature failed") == 4


def test_an_endless_reply_ends_with_its_token(node):
    with closing(Follower(node, "/wrong/count/never", ALICE)) as endless:
        assert next(endless.rows) == b"1"
        revoke(node, "alice")
        with pytest.raises(ConnectionError):
            sum(1 for _ in endless.rows)


def test_a_filter_that_is_not_utf8_matches_nobody(node):
    assert expect(node, 200, "GET", "/admin/connections", token=ROOT).json["count"] > 0
    assert expect(node, 200, "GET", "/admin/connections?user=%ff", token=ROOT).json["count"] == 0


def fill_log(node, count, size):
    with closing(Connection(node, LONG_TIMEOUT_S)) as http:
        for number in range(count):
            http.expect(201, "POST", "/wrong/log/a", [number, "x" * size], ALICE)


def open_streams(node):
    text = expect(node, 200, "GET", "/admin/tables", token=ROOT).json
    return sum(table["listeners"] for table in text["tables"])


def test_a_follower_that_leaves_unread_input_behind_is_closed(node):
    fill_log(node, 1, 1)
    with closing(Connection(node)) as http:
        http.send(encode_request("GET", "/wrong/log/a?follow=1") + b"x" * 40_000)
        http.head()
    until(lambda: open_streams(node) == 0, "the stream stays open", node)


def test_a_finite_stream_arrives_whole_after_its_client_has_stopped_sending(node):
    fill_log(node, 200, 500)
    with closing(Connection(node)) as http, closing(Lines(node, "wrong")) as session:
        for client, request in (http, encode_request("GET", "/wrong/log/a")), (session, b"history a\n"):
            client.send(request)
            client.socket.shutdown(socket.SHUT_WR)
        assert http.read().body.count(b"\n") == session.rest().count("\n") == 200


def test_a_finite_stream_waits_for_a_reader_that_pauses_before_its_end(node):
    fill_log(node, 200, 500)
    with closing(Connection(Origin(node, "127.0.0.1", is_slow=True))) as export:
        export.send(encode_request("GET", "/wrong/log/a"))
        head = export.head()
        until(lambda: open_streams(node) == 0, "the stream has not sent its last page", node)
        node.advance_clock(5)
        assert len(list(export.lines(head))) == 200


@pytest.mark.parametrize("is_recreated", [True, False])
def test_a_finite_stream_that_misses_entries_breaks_off(node, is_recreated):
    fill_log(node, 12, 100_000)
    with closing(Connection(Origin(node, "127.0.0.1", is_slow=True))) as export:
        export.send(encode_request("GET", "/wrong/log/a"))
        rows = export.lines(export.head())
        next(rows)
        if is_recreated:
            expect(node, 200, "DELETE", "/things/key/a", token=ALICE)
        expect(node, 201, "POST", "/things/append/a?keep=2", {"value": ["new"]}, ALICE)
        with pytest.raises(ConnectionError):
            list(rows)
