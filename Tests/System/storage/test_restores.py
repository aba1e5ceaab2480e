"""A restore brings back every entry of every log however long it takes, or says what is missing."""

import os
import re
import signal
import socket
import socketserver
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from harness.http1 import Connection
from harness.machine import engine
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, await_replication, eventually, log_in
from harness.node import binary
from harness.spread import Spread
from harness.subscribers import Stream

# A request of a restore has room for one such entry.
LONG = "x" * 200_000


class Scene(ExitStack):
    """An old node, its backup, and the nodes that get that backup."""

    def __init__(self, home):
        super().__init__()
        self.home, self.count, self.tokens = home, 0, {}
        self.old = self.member().start(None, "--test-routes").wait_ready()

    def member(self):
        self.count += 1
        member = Member(self.count, [binary(), "--engine", engine()], self.home, shards=1)
        self.callback(member.kill)
        return member

    def cluster(self, size, first=None, options=()):
        nodes = [(first or self.member()).start(None, *options).wait_ready()]
        nodes += [self.member().start(nodes[0]).wait_ready() for _ in range(size - 1)]
        if size > 1:
            await_replication(nodes)
        return nodes

    def ask(self, node, method, path, body=None):
        if node not in self.tokens:
            self.tokens[node] = log_in(node, "admin", ADMIN)
        return node.request(method, path, body, self.tokens[node])

    def append(self, node, log, value, query=""):
        """Returns the offset. A new cluster refuses appends until it has elected a leader."""
        table, key = log.split("/")

        def try_once():
            reply = self.ask(node, "POST", f"/{table}/append/{key}?{query}", {"value": value})
            assert reply.status in (201, 503), reply
            return reply.json.get("offset")

        return eventually(try_once, f"{log} takes no entry")

    def entries(self, node, log):
        """Oldest first, with their ids and states. The status, if there are none."""
        table, key = log.split("/")
        found, more = [], True
        while more:
            before = f"?before={found[-1]['offset']}" if found else ""
            reply = self.ask(node, "GET", f"/{table}/entries/{key}{before}")
            if reply.status != 200:
                return reply.status
            found, more = found + reply.json["entries"], reply.json["more"]
        return found[::-1]

    def fill(self, log):
        """An inbox with two long pages, ids and a mark."""
        table, key = log.split("/")
        offsets = [self.append(self.old, log, value, f"keep=50&id={n}") for n, value in enumerate([LONG, LONG, 1, 2])]
        mark = {"offsets": offsets[::2], "state": "read"}
        assert self.ask(self.old, "POST", f"/{table}/mark/{key}", mark).status == 200
        return self.entries(self.old, log)

    def run(self, *arguments):
        environment = {"ADMIN_PASSWORD": ADMIN, "TMPDIR": self.home}
        return subprocess.run(
            [binary(), *arguments], cwd=self.home, env=environment, capture_output=True, text=True, timeout=600
        )

    def back_up(self):
        ended = self.run("backup", f"http://{self.old.address}", "backup")
        assert ended.returncode == 0, ended.stderr

    def restore(self, target, size=1):
        """Returns the command's result and the nodes."""
        if target == "url":
            nodes = self.cluster(size)
            return self.run("restore", "backup", f"http://{nodes[0].address}"), nodes
        first = self.member()
        return self.run("restore", "backup", first.directory), self.cluster(size, first)

    def restore_in_steps(self, node, between):
        """`between` gets each request before the node does. If it returns bytes, they are the reply instead."""
        failures = []

        class Relay(socketserver.StreamRequestHandler):
            def handle(self):
                request = b"".join(iter(self.rfile.readline, b"\r\n")) + b"\r\n"
                request += self.rfile.read(int(re.search(rb"Content-Length: (\d+)", request)[1]))
                try:
                    reply = between(request)
                except Exception as failure:
                    failures.append(failure)
                    reply = b"HTTP/1.1 500 The test has failed\r\n\r\n"
                if reply is None:
                    with socket.create_connection((node.host, node.port), LONG_TIMEOUT_S) as link:
                        link.sendall(request)
                        reply = b"".join(iter(lambda: link.recv(65536), b""))
                self.wfile.write(reply)

        with socketserver.TCPServer(("127.0.0.1", 0), Relay) as relay:
            threading.Thread(target=relay.serve_forever, args=[0.05], daemon=True).start()
            ended = self.run("restore", "backup", f"http://127.0.0.1:{relay.server_address[1]}")
            relay.shutdown()
        if failures:
            raise failures[0]
        return ended

    def await_sweep(self, node):
        """The round that trims this log has looked at all older ones."""
        self.append(node, "canary/log", 1, "keep_for=1ms")
        eventually(lambda: self.entries(node, "canary/log") == [], "no sweep comes")

    def lose_page(self, page):
        assert self.old.request("GET", f"/_test/damage?n=1&drop=1&page={page}").status == 200


@pytest.fixture
def scene(home):
    with Scene(home) as made:
        yield made


def check_paused_restore(scene, start_nodes, logs):
    expected = {log: scene.fill(log) for log in logs}
    scene.back_up()
    nodes, long_requests = start_nodes(), []
    if len(nodes) > 1:
        # A member waits for a page until all have passed its time. Then they also drop this tombstone.
        eventually(lambda: scene.ask(nodes[0], "PUT", "/t/key/k", {"value": 1}).status == 201, "no write is taken")
        assert scene.ask(nodes[0], "DELETE", "/t/key/k").status == 200
        await_replication(nodes)
        eventually(lambda: sum(node.metric("tombstones") for node in nodes) == 0, "the tombstone stays")

    def pause(request):
        if long_requests and long_requests[-1]:
            scene.await_sweep(nodes[0])
            for node in nodes:
                for log in logs:
                    assert scene.entries(node, log) in (404, 503, expected[log]), f"{log} is not whole"
        long_requests.append(len(request) > len(LONG))

    ended = scene.restore_in_steps(nodes[0], pause)
    # The command repeats a request that gets 503.
    assert ended.returncode == 0 and sum(long_requests) >= 2 * len(logs), ended.stderr
    for node in nodes:
        for log in logs:
            eventually(lambda: scene.entries(node, log) == expected[log], f"{node.name} lacks entries of {log}")
        assert node.metric("entries_lost_total") == 0


@pytest.mark.parametrize("size", [1, 3])
def test_a_restore_that_pauses_between_its_requests_loses_no_entry(scene, size):
    check_paused_restore(scene, lambda: scene.cluster(size), ["inbox/a", "inbox/b"])


@pytest.mark.all
def test_a_restore_that_pauses_loses_no_entry_in_a_spread_cluster(scene):
    assert scene.ask(scene.old, "PUT", "/everywhere", {"spread": False}).status == 200
    os.mkdir(scene.home + "/spread")
    logs = [f"{table}/{key}" for table in ("everywhere", "inbox") for key in "abc"]
    check_paused_restore(
        scene, lambda: scene.enter_context(Spread(binary(), scene.home + "/spread", 3, shards=1)).nodes, logs
    )


def test_a_restore_repeats_a_request_that_the_node_has_given_up(scene):
    """A node does that if the command is stopped in the middle of a request."""
    expected = scene.fill("inbox/a")
    scene.back_up()
    (node,) = scene.cluster(1)
    replies = [b"", b"HTTP/1.1 408 Request Timeout\r\n\r\n", *[b"HTTP/1.1 401 Unauthorized\r\n\r\n"] * 2]
    ended = scene.restore_in_steps(
        node, lambda request: replies.pop() if replies and len(request) > len(LONG) else None
    )
    assert (ended.returncode, replies) == (0, []), ended.stderr
    assert scene.entries(node, "inbox/a") == expected


def test_a_restore_sends_smaller_requests_to_a_node_with_a_low_max_value(scene):
    for number in range(30):
        scene.append(scene.old, "chat/room", f"{number:05}" * 1000)
    scene.back_up()
    (node,) = scene.cluster(1, options=["--max-value", "64KiB"])
    ended = scene.run("restore", "backup", f"http://{node.address}")
    assert ended.returncode == 0, ended.stderr
    assert scene.entries(node, "chat/room") == scene.entries(scene.old, "chat/room")


@pytest.mark.parametrize("moment", ["while its pages arrive", "once it is whole"])
def test_a_restore_fails_and_names_a_log_that_was_deleted_meanwhile(scene, moment):
    expected = scene.fill("inbox/a")
    # Hooks are restored last, so a request follows those of the log.
    hook = {"url": "http://127.0.0.1:1/", "topics": ["orders/*"]}
    assert scene.ask(scene.old, "PUT", "/hooks/last", hook).status == 201
    scene.back_up()
    (node,) = scene.cluster(1)
    deletions = []

    def delete(_):
        if not deletions and scene.entries(node, "inbox/a") == (expected if moment == "once it is whole" else 503):
            deletions.append(scene.ask(node, "DELETE", "/inbox/key/a").status)
            scene.await_sweep(node)

    ended = scene.restore_in_steps(node, delete)
    assert (deletions, ended.returncode, scene.entries(node, "inbox/a")) == ([200], 1, 404)
    assert "inbox/a" in ended.stderr and "the restore is incomplete" in ended.stderr
    eventually(lambda: "restore_unfinished" in node.status(), "the node hides that a log is missing")


def test_a_log_that_a_restore_replaces_is_counted_and_named(scene):
    expected = scene.fill("inbox/a")
    scene.back_up()
    (node,) = scene.cluster(1)
    early = []

    def append_early(request):
        if not early and len(request) > len(LONG):
            early.extend(scene.append(node, "inbox/a", value) for value in (1, 2))

    assert scene.restore_in_steps(node, append_early).returncode == 0
    assert scene.entries(node, "inbox/a") == expected
    eventually(lambda: node.metric("entries_lost_total") == 2, "the entries are not counted")
    assert "log lost entries table=inbox key=a entries=2" in node.log()


def test_a_log_that_loses_its_oldest_page_is_counted_and_named(scene):
    expected = scene.fill("audited/1")
    scene.lose_page(1)
    eventually(lambda: scene.entries(scene.old, "audited/1") == expected[1:], "the log does not go on")
    eventually(lambda: scene.old.metric("entries_lost_total") == 1, "the entry is not counted")
    assert "log lost entries table=audited key=1 entries=1" in scene.old.log()


@pytest.mark.parametrize("target", ["directory", "url"])
def test_a_restore_names_a_log_of_which_the_backup_lacks_a_page(scene, target):
    damaged, whole = scene.fill("audited/1"), scene.fill("audited/2")
    scene.lose_page(2)
    eventually(lambda: scene.entries(scene.old, "audited/1") == 503, "the page is not lost")
    scene.back_up()
    ended, (node,) = scene.restore(target)
    assert ended.returncode == 3, ended.stderr
    assert re.findall("lacks the oldest .*", ended.stderr) == ['lacks the oldest 2 entries of the log "audited/1"']
    assert (scene.entries(node, "audited/1"), scene.entries(node, "audited/2")) == (damaged[2:], whole)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("target", ["directory", "url"])
def test_only_a_subscriber_that_is_ahead_of_the_backup_gets_reset(scene, target, size):
    def notify(node, name):
        return scene.append(node, "inbox/a", 1, f"keep=50&id={name}")

    def resume(node, offset):
        """The events before `following`.

        While NATS elects a leader, a node may not get the writes of the others in time. It then cannot tell whether the
        offset is gone, and says `bye`. A client connects again.
        """

        def try_once():
            events = []
            with closing(Stream(node, f"/inbox/subscribe/a?from={offset}", scene.tokens[node])) as stream:
                while (event := stream.event()["event"]) != "following":
                    if event == "bye" and not events:
                        return None
                    events.append(event)
            return events

        return eventually(try_once, f"{node.name} sends no events after {offset}")

    notify(scene.old, "stays")
    silent = [notify(scene.old, "likes"), notify(scene.old, "likes")]
    scene.back_up()
    ahead = notify(scene.old, "late")
    ended, nodes = scene.restore(target, size)
    assert ended.returncode == 0, ended.stderr
    # The old node may still be running after the restore.
    ahead_of_restore = notify(scene.old, "later")
    assert scene.ask(nodes[-1], "POST", "/inbox/mark/a", {"up_to": silent[-1], "state": "read"}).status == 200
    silent += [notify(nodes[-1], "likes"), notify(nodes[0], "likes")]
    newest = notify(nodes[0], "likes")
    nodes[0].kill()
    nodes[0].start().wait_ready()
    for node in nodes:

        def has_newest():
            found = scene.entries(node, "inbox/a")
            return found != 503 and found[-1]["offset"] == newest

        eventually(has_newest, f"{node.name} lacks the newest entry")
        assert [resume(node, offset) for offset in (ahead, ahead_of_restore)] == [["reset", "Appended"]] * 2
        assert [resume(node, offset) for offset in silent] == [["Appended"]] * 4


@pytest.mark.all
def test_the_backups_of_a_member_have_whole_logs_while_other_members_free_their_pages(scene):
    nodes = scene.cluster(3)
    token, stops = log_in(nodes[0], "admin", ADMIN), threading.Event()
    scene.append(nodes[0], "inbox/0", 0)

    def write(number):
        """Each entry fills a page, so each append frees one."""
        with closing(Connection(nodes[number % 2], LONG_TIMEOUT_S)) as http:
            while not stops.is_set():
                http.request("POST", f"/inbox/append/{number}?keep=3", {"value": "x" * 2000}, token)

    with ThreadPoolExecutor(8) as pool:
        writers = [pool.submit(write, number) for number in range(8)]
        try:
            for number in range(6):
                # A member that catches up gets the plain and the agreed writes in any order.
                scene.old = nodes[number % 3]
                scene.old.signal_engine(signal.SIGSTOP)
                threading.Timer(0.4, scene.old.signal_engine, [signal.SIGCONT]).start()
                scene.back_up()
                ended = scene.run("restore", "backup", f"restored{number}")
                assert ended.returncode == 0, ended.stderr
        finally:
            stops.set()
    assert [writer.exception() for writer in writers] == [None] * 8
    assert [len(scene.entries(nodes[number % 2], f"inbox/{number}")) for number in range(8)] == [3] * 8


def test_no_node_starts_in_the_folder_of_a_killed_restore(scene):
    expected = scene.fill("inbox/a")
    scene.back_up()
    node = scene.member()
    with subprocess.Popen([binary(), "restore", "-", node.directory], stdin=subprocess.PIPE) as restore:
        eventually(lambda: os.path.exists(node.directory + "/restore.new"), "the restore does not begin")
        restore.kill()
    node.start().expect_exit("has not finished: run it again")
    assert scene.run("restore", "backup", node.directory).returncode == 0
    assert scene.entries(node.start().wait_ready(), "inbox/a") == expected


@pytest.mark.parametrize("size", [1, 3])
def test_an_interrupted_restore_shows_in_the_status_and_in_the_next_backup(scene, size):
    def is_reported(node):
        return "restore_unfinished" in node.status()

    scene.fill("inbox/a")
    scene.back_up()
    nodes = scene.cluster(size)
    refusal = b"HTTP/1.1 500 Interrupted\r\n\r\n"
    assert (
        scene.restore_in_steps(nodes[0], lambda request: refusal if len(request) > len(LONG) else None).returncode == 1
    )
    nodes[0].drain()
    nodes[0].start().wait_ready()
    for node in nodes:
        eventually(lambda: is_reported(node), f"{node.name} hides that records are missing")
    eventually(lambda: scene.run("backup", f"http://{nodes[0].address}", "backup").returncode == 0, "no backup")
    for target in "directory", "url":
        ended, (node,) = scene.restore(target)
        assert ended.returncode == 3 and "a restore into its node had not finished" in ended.stderr
        assert is_reported(node) == (target == "directory")


def test_a_log_may_expire_while_it_is_being_restored(scene):
    def expire_after_first_page(request):
        if len(request) < len(LONG):
            return
        pages.append(request)
        if len(pages) == 2:
            assert node.request("GET", "/_test/clock?ms=1200000").status == 200
            scene.await_sweep(node)

    for value in LONG, LONG, 1:
        scene.append(scene.old, "inbox/expiring", value, "ttl=20m")
    expected = scene.fill("inbox/lasting")
    scene.back_up()
    (node,), pages = scene.cluster(1, options=["--test-routes"]), []
    ended = scene.restore_in_steps(node, expire_after_first_page)
    assert ended.returncode == 0, ended.stderr
    assert [scene.entries(node, log) for log in ("inbox/expiring", "inbox/lasting")] == [404, expected]


def test_a_repeated_head_does_not_undo_later_appends(scene):
    def lose_reply_to_head(request):
        sizes.append(len(request))
        if [size > len(LONG) for size in sizes[-3:]] != [True, True, False]:
            return None
        with closing(Connection(node)) as http:
            http.send(request)
            assert http.read().status == 200
        scene.append(node, "inbox/a", "later")
        return b""

    expected = scene.fill("inbox/a")
    scene.back_up()
    (node,), sizes = scene.cluster(1), []
    ended = scene.restore_in_steps(node, lose_reply_to_head)
    assert ended.returncode == 0, ended.stderr
    assert [entry["value"] for entry in scene.entries(node, "inbox/a")] == [*(e["value"] for e in expected), "later"]


def test_a_restore_goes_on_after_it_has_restored_the_end_of_the_admins_logins(scene):
    entries = scene.fill("chat/room")
    assert scene.ask(scene.old, "POST", "/logout", {"all": True}).status == 200
    # More ended logins than one turn restores, so that the request outlasts the revocation.
    with closing(Connection(scene.old)) as link:
        for _ in range(1000):
            token = link.expect(200, "POST", "/auth/admin", {"secret": ADMIN}).json["token"]
            link.expect(200, "POST", "/logout", {}, token)
    scene.back_up()
    ended, (node,) = scene.restore("url")
    assert ended.returncode == 0, ended.stderr
    assert scene.entries(node, "chat/room") == entries
