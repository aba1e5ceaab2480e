"""`needletail import --table`: old notifications arrive with their times, ids and states, and a repeat is safe."""

import http.server
import json
import random
import re
import subprocess
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.clusters import members
from harness import SEED, until
from harness.http1 import Connection, Reply
from harness.members import ADMIN, LONG_TIMEOUT_S
from harness.node import Node, binary
from harness.receiver import Receiver
from harness.subscribers import SIGNING_KEY, make_token

from .sites import BACKEND, KEEP, ROOT, SECRETS, Site

DAY_MS = 86_400_000
#: Ten days ago.
START_MS = int(time.time() * 1000) - 10 * DAY_MS
STATES = ["unread", "read", "archived"]
SIGNER = {"JWT_SECRET": SIGNING_KEY}
MEGABYTE = 1_000_000


@dataclass
class Ended:
    code: int
    output: str
    errors: str

    @property
    def counts(self):
        """The lines of the summary that are not 0."""
        return {name: int(count) for name, count in re.findall(r"(.+): (\d+)", self.output) if count != "0"}

    @property
    def named_lines(self):
        return sorted(int(number) for number in re.findall(r", line (\d+):", self.errors))


def as_text(lines):
    """A line that is a string stays as it is."""
    return "".join((line if isinstance(line, str) else json.dumps(line)) + "\n" for line in lines)


def run(home, *arguments, text="", env=SIGNER):
    ended = subprocess.run(
        [binary(), "import", *arguments], cwd=home, env=env, input=text, capture_output=True, text=True
    )
    return Ended(ended.returncode, ended.stdout, ended.stderr)


def url_of(server):
    return f"http://127.0.0.1:{server.port}"


@pytest.fixture
def import_lines(home):
    """Imports a file into the site's table, perhaps by way of a `Proxy`."""

    def import_lines(site, lines, via=None, **more):
        Path(home, "lines.jsonl").write_text(as_text(lines))
        return run(home, "--table", site.table, "lines.jsonl", url_of(via or site.node), **more)

    return import_lines


@pytest.fixture
def site(start_site):
    site = start_site()
    site.set_rules(keep=KEEP)
    return site


@contextmanager
def cluster_site(home):
    with members(home, 3) as nodes:
        for node in nodes:
            node.environment = SIGNER
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        with Site(nodes[1], read="granted", write="granted", keep=KEEP) as site:
            yield site, nodes


def history(key, count, **fields):
    """The lines of one inbox, oldest first."""
    return [
        {
            "key": key,
            "value": {"title": f"News {number} for {key}"},
            "time": START_MS + 1000 * number,
            "id": f"n{number}",
            "state": STATES[number % 3],
            **fields,
        }
        for number in range(count)
    ]


def histories(user_count, count):
    """The lines of many inboxes, in any order."""
    lines = [line for user in range(user_count) for line in history(f"u{user}", count)]
    random.Random(SEED).shuffle(lines)
    return lines


def stored(site, key):
    """An inbox in the form of its lines."""
    return [{"key": key} | {name: entry[name] for name in entry if name != "offset"} for entry in site.entries(key)]


def records(site):
    """The versions and summaries of all inboxes. Any write changes them."""
    return site.request(200, "GET", f"/{site.table}/store").json


class Proxy(http.server.HTTPServer):
    """Stands between the command and a node. `on_batch(number, entries, forward)` returns the reply, or None to hang up."""

    def __init__(self, node, on_batch):
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.node, self.on_batch, self.port = node, on_batch, self.server_address[1]
        self.batch_headers = []
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class ProxyHandler(http.server.BaseHTTPRequestHandler):
    def forward(self, body=None):
        token = self.headers["Authorization"].removeprefix("Bearer ")
        return self.server.node.request(self.command, self.path, body, token)

    def answer(self, reply):
        self.send_response(reply.status)
        self.send_header("Content-Length", str(len(reply.body)))
        self.end_headers()
        self.wfile.write(reply.body)

    def do_GET(self):
        self.answer(self.forward())

    def do_POST(self):
        entries = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["entries"]
        self.server.batch_headers.append(self.headers)
        number = len(self.server.batch_headers)
        if reply := self.server.on_batch(number, entries, lambda sent: self.forward({"entries": sent})):
            self.answer(reply)

    def log_message(self, *_):
        pass


def refusing_last_entry(batch_number, status):
    """For a `Proxy`: in that batch, the node stores all entries but the last."""

    def on_batch(number, entries, forward):
        if number != batch_number:
            return forward(entries)
        offsets = forward(entries[:-1]).json["offsets"]
        errors = {len(offsets): {"status": status, "error": "Not now"}}
        return Reply(200, {}, json.dumps({"offsets": [*offsets, None], "errors": errors}).encode())

    return on_batch


def test_notifications_in_any_order_keep_their_times_ids_and_states(site, import_lines):
    ended = import_lines(site, histories(20, 7))
    assert (ended.code, ended.counts) == (0, {"imported": 140}), ended
    for user in range(20):
        assert stored(site, f"u{user}") == history(f"u{user}", 7)


def test_a_pipe_is_imported_and_leaves_no_file(site, home):
    scratch = Path(home, "scratch")
    scratch.mkdir()
    # It is longer than the pieces in which the command reads.
    lines = [line for user in range(10) for line in history(f"u{user}", 5, value="x" * 30_000)]
    env = SIGNER | {"TMPDIR": str(scratch), "NEEDLETAIL_LISTEN": f"127.0.0.1:{site.node.port}"}
    ended = run(home, "--table", site.table, "-", text=as_text(lines[::-1]).rstrip(), env=env)
    assert (ended.code, ended.counts) == (0, {"imported": 50}), ended
    assert [line for user in range(10) for line in stored(site, f"u{user}")] == lines
    assert not list(scratch.iterdir())


def test_all_forms_of_a_line_are_taken_and_found_again(site, import_lines):
    odd_key = 'a/b c?"ü%+.'
    lines = [
        '{"key":42,"id":7,"value":null,"time":"2024-05-01T12:00:00.123456+02:00"}\r',
        "",
        '{ "time": "2024-05-01T10:00:01Z", "key": "42", "value": [1.0, { "a": "\\u00fc\\n" }], "id": null, "state": null }',
        '{"key":"42","value":"\\u00fc\\/","time":1714557602000}',
        {"key": odd_key, "value": 1, "time": 5},
    ]
    assert import_lines(site, lines).counts == {"imported": 4}
    assert stored(site, "42") == [
        {"key": "42", "id": "7", "value": None, "time": 1714557600123, "state": "unread"},
        {"key": "42", "value": [1, {"a": "ü\n"}], "time": 1714557601000, "state": "unread"},
        {"key": "42", "value": "ü/", "time": 1714557602000, "state": "unread"},
    ]
    assert site.values(odd_key) == [1]
    assert import_lines(site, lines).counts == {"already there": 4}


def test_entries_with_the_same_time_are_kept_a_millisecond_apart(site, import_lines):
    times = {"d": 1, "a": 0, "b": 0, "c": 0, "e": 9}
    lines = [{"key": "u", "value": value, "time": START_MS + ms} for value, ms in times.items()]
    assert import_lines(site, lines).counts == {"imported": 5}
    found = [(entry["value"], entry["time"] - START_MS) for entry in site.entries("u")]
    assert found == [("a", 0), ("b", 1), ("c", 2), ("d", 3), ("e", 9)]
    assert import_lines(site, lines).counts == {"already there": 5}


def test_a_new_line_with_the_same_time_does_not_reset_an_imported_entry(site, import_lines):
    first, second, known = history("u", 3, time=START_MS, state="unread")
    assert import_lines(site, [known]).code == 0
    site.mark("u", [site.entries("u")[0]["offset"]])
    ended = import_lines(site, [first, second, known])
    assert (ended.counts, ended.named_lines) == ({"imported": 1, "already there": 1, "not stored": 1}, [1]), ended
    assert [(entry["id"], entry["state"]) for entry in site.entries("u")] == [("n2", "read"), ("n1", "unread")]


def test_lines_that_the_inbox_would_not_keep_are_counted_apart(site, import_lines):
    site.set_rules(keep=3, keep_for="30d")
    lines = [*history("full", 5), *history("old", 1, time=START_MS - 30 * DAY_MS), *history("same", 2, id="x")]
    others = {"beyond keep or keep_for": 3, "replaced by a later line": 1}
    for outcome in ["imported", "already there"]:
        ended = import_lines(site, lines)
        assert (ended.code, ended.counts) == (0, {outcome: 4} | others), ended
    assert stored(site, "full") + stored(site, "same") == [*lines[2:5], lines[-1]]


def test_a_malformed_file_names_its_lines_and_sends_nothing(site, import_lines):
    good = history("u", 1)[0]
    faults = [
        ('{"key":"u","value":', "invalid JSON at byte 20"),
        ({"key": "u", "value": 1}, "time is missing"),
        (good | {"read_at": 1}, '"read_at" is unknown'),
        (good | {"time": "2024-05-01 10:00"}, "time must be"),
        (good | {"time": START_MS // 1000}, "time must be milliseconds, but this looks like seconds"),
        (good | {"value": json.loads("[" * 127 + "]" * 127)}, "value may be nested 126 levels"),
        (good | {"state": "seen"}, "state must be"),
        (good | {"key": ""}, "key must be"),
        (good | {"id": "x" * 129}, "id must be"),
        ('{"key":"u","key":"v","value":1,"time":1}', "key is given twice"),
    ]
    ended = import_lines(site, [good, "", *(line for line, _ in faults)])
    assert ended.code == 1 and "10 malformed lines, so nothing was imported" in ended.errors
    for number, (_, reason) in enumerate(faults, 3):
        assert f"lines.jsonl, line {number}: {reason}" in ended.errors
    assert records(site) == {}


@pytest.mark.parametrize("keep", [0, 1001])
def test_a_table_that_holds_no_inboxes_is_refused_once(site, import_lines, keep):
    site.set_rules(keep=keep)
    ended = import_lines(site, history("u", 3, id=None, state=None) + history("v", 3))
    assert ended.code == 1 and ended.errors.count("\n") == 1, ended
    assert "needs a keep of at most 1000" in ended.errors and "curl -X PUT" in ended.errors
    assert records(site) == {}


def test_each_kind_of_import_recognizes_the_other(home):
    Path(home, "dump.rdb").write_bytes(b"REDIS0011\xfa\n\xff")
    Path(home, "lines.jsonl").write_text(as_text(history("u", 1)))
    for arguments, code, advice in [
        (["--table", "inbox", "dump.rdb"], 1, "is an RDB file: import it without --table"),
        (["lines.jsonl"], 1, "needletail import --table inbox lines.jsonl"),
        (["-"], 64, "notifications need --table"),
        (["lines.jsonl", "http://127.0.0.1:1"], 64, "notifications need --table"),
    ]:
        ended = run(home, *arguments)
        assert ended.code == code and advice in ended.errors, ended
    assert not Path(home, "data").exists()


def test_no_hook_sends_an_imported_notification(site, import_lines):
    with Receiver() as receiver:
        hook = {"topics": [f"{site.table}/u"], "url": receiver.url + "/hook"}
        site.request(201, "PUT", "/hooks/email", hook, ROOT)
        assert import_lines(site, history("u", 5)).code == 0
        # A hook sends the entries of a log in order, so the old ones would come first.
        site.notify("u", "new")
        assert [post.json["value"] for post in receiver.wait("/hook", 1)] == ["new"]


def test_the_backend_and_the_user_go_on_under_the_default_rules(home, import_lines):
    with Node(binary(), home + "/node", env=SECRETS, shards=2) as node, Site(node.wait_ready(), keep=KEEP) as site:
        assert import_lines(site, history("17", 1), env=SECRETS).code == 0
        site.notify("17", "new")
        topics = [f"{site.table}/17"]
        page = make_token("17", read=topics, mark=topics)
        oldest = site.page("17", token=page)["entries"][-1]
        assert site.mark("17", [oldest["offset"]], token=page) == {"unread": 1}


def test_a_key_that_another_user_has_taken_stops_no_other(home, import_lines):
    with Node(binary(), home + "/node", env=SECRETS, shards=2) as node, Site(node.wait_ready(), keep=KEEP) as site:
        site.request(201, "POST", site.path("append", "u7"), {"value": 1}, make_token("mallory"))
        ended = import_lines(site, [line for user in range(20) for line in history(f"u{user}", 2)], env=SECRETS)
        assert (ended.code, ended.counts, ended.named_lines) == (3, {"imported": 38, "not stored": 2}, [15, 16]), ended


def test_without_a_key_it_logs_in_as_the_admin(site, import_lines):
    # The folder `data` has no key, because the node has a JWT_SECRET.
    refused = import_lines(site, history("u", 1), env={})
    assert refused.code == 1 and "JWT_SECRET, or its ADMIN_PASSWORD" in refused.errors
    wrong = import_lines(site, history("u", 1), env={"JWT_SECRET": "x" * 32})
    assert wrong.code == 1 and "401" in wrong.errors and "trying again" not in wrong.errors
    assert import_lines(site, history("u", 1), env={"ADMIN_PASSWORD": ADMIN}).counts == {"imported": 1}


def test_a_repeat_changes_nothing_whatever_has_happened_since(site, import_lines):
    site.set_rules(keep=5)
    keys = ["untouched", "marked", "notified", "updated", "removed", "emptied", "pushed out", "own keep"]
    lines = [line for key in keys for line in history(key, 4)]
    assert import_lines(site, lines).code == 0
    site.mark_up_to("marked", site.entries("marked")[-1]["offset"])
    site.notify("notified", "new")
    site.notify("updated", "new", "n1")
    site.withdraw("removed", "n1")
    site.notify("removed", "new")
    for number in range(4):
        site.withdraw("emptied", f"n{number}")
        site.notify("pushed out", "new")
    site.notify("own keep", "new", keep=1)
    before = records(site)
    ended = import_lines(site, lines)
    expected = {"already there": 20, "not stored": 5, "beyond keep or keep_for": 7}
    # An inbox does not show that it has had the entries which were withdrawn.
    assert (ended.code, ended.counts, ended.named_lines) == (3, expected, [18, 21, 22, 23, 24]), ended
    assert records(site) == before


def test_history_that_a_newer_notification_has_shut_out_is_named(site, import_lines):
    lines = history("late", 2) + history("interrupted", 3) + history("older", 3) + history("fine", 1)
    assert import_lines(site, [lines[2], lines[7]]).code == 0
    site.mark("late", [site.notify("late", "new")])
    site.notify("interrupted", "new")
    ended = import_lines(site, lines)
    assert (ended.code, ended.counts) == (3, {"imported": 1, "already there": 2, "not stored": 6}), ended
    assert ended.named_lines == [1, 2, 4, 5, 6, 7]
    assert 'line 1: not stored: the inbox "late" has had a later entry' in ended.errors


@pytest.mark.parametrize("first_import", [slice(0), slice(1, 2)], ids=["none", "a later line"])
def test_a_line_that_is_shut_out_fails_although_the_user_has_marked_entries(site, import_lines, first_import):
    lines = history("u", 2)
    assert import_lines(site, lines[first_import]).code == 0
    for _ in range(4):
        site.mark("u", [site.notify("u", "new")])
    ended = import_lines(site, lines)
    assert ended.code == 3 and 1 in ended.named_lines, ended


def test_a_line_that_the_first_export_has_missed_fails_in_a_full_inbox(site, import_lines):
    site.set_rules(keep=5)
    lines = history("u", 8)
    assert import_lines(site, lines[:4] + lines[5:7]).code == 0
    assert import_lines(site, lines[7:]).code == 0
    ended = import_lines(site, lines)
    assert (ended.code, ended.named_lines) == (3, [5]), ended


def test_an_entry_that_can_never_be_stored_stops_no_other(start_site, import_lines):
    site = start_site("--max-value", "2KiB")
    site.set_rules(keep=KEEP)
    site.request(201, "PUT", site.path("key", "record"), {"value": 1})
    large = {"key": "u0", "value": "x" * 100_000, "time": START_MS + 1}
    future = {"key": "u1", "value": 1, "time": START_MS + 20 * DAY_MS}
    ended = import_lines(site, [large, future, *history("record", 1), *histories(60, 3)])
    assert (ended.code, ended.counts, ended.named_lines) == (3, {"imported": 180, "not stored": 3}, [1, 2, 3]), ended
    assert all(stored(site, f"u{user}") == history(f"u{user}", 3) for user in range(60))


@pytest.mark.parametrize("status", [401, 429, 503])
def test_an_entry_that_is_refused_for_now_is_repeated_before_later_ones(site, import_lines, status):
    with Proxy(site.node, refusing_last_entry(2, status)) as proxy:
        ended = import_lines(site, history("u", 4) + history("v", 4), proxy)
    assert (ended.code, ended.counts) == (0, {"imported": 8}) and "Not now; trying again" in ended.errors, ended
    assert stored(site, "v") == history("v", 4)
    assert not any("Idempotency-Key" in headers for headers in proxy.batch_headers)


def test_a_full_node_stops_the_import_and_a_repeat_completes_it(site, import_lines):
    lines = history("u", 4) + history("v", 4)
    with Proxy(site.node, refusing_last_entry(2, 507)) as proxy:
        ended = import_lines(site, lines, proxy)
    assert (ended.code, ended.counts, ended.named_lines) == (1, {"imported": 3}, [6]), ended
    assert "5 notifications left: run it again" in ended.errors
    assert import_lines(site, lines).counts == {"imported": 5, "already there": 3}
    assert stored(site, "u") + stored(site, "v") == lines


def test_the_import_outlasts_a_kill_of_the_node_and_a_repeat_changes_nothing(site, import_lines):
    def lose_third_reply(number, entries, forward):
        reply = forward(entries)
        if number != 3:
            return reply
        site.restart()
        return None

    with Proxy(site.node, lose_third_reply) as proxy:
        ended = import_lines(site, histories(10, 6), proxy)
    assert (ended.code, ended.counts) == (0, {"imported": 50, "already there": 10}), ended
    assert all(stored(site, f"u{user}") == history(f"u{user}", 6) for user in range(10))
    before = records(site)
    assert import_lines(site, histories(10, 6)).counts == {"already there": 60}
    assert records(site) == before


@pytest.mark.all
def test_the_import_gives_up_on_a_node_that_stays_away(site, import_lines):
    with Proxy(site.node, lambda number, entries, forward: forward(entries) if number < 3 else None) as proxy:
        ended = import_lines(site, history("u", 5), proxy)
    assert ended.code == 1 and "3 notifications left: run it again" in ended.errors, ended
    assert "2 of 5 notifications are done" in ended.errors
    assert import_lines(site, history("u", 5)).counts == {"imported": 3, "already there": 2}


def test_three_nodes_get_the_notifications_once(home, import_lines):
    lines = histories(30, 4)
    with cluster_site(home) as (site, nodes):
        ended = import_lines(site, lines)
        assert ended.code == 0 and sum(ended.counts.values()) == 120, ended
        site.notify("u0", "new")
        site.withdraw("u1", "n1")
        site.notify("late", "new")
        # The reads wait for those writes, so this node has them when the repeat begins.
        site.node = nodes[2]
        assert all(stored(site, f"u{user}") == history(f"u{user}", 4) for user in range(2, 30))
        before = records(site)
        ended = import_lines(site, lines + history("late", 1))
        assert ended.counts == {"already there": 119, "not stored": 2}, ended
        assert records(site) == before


def measure_import(site, path):
    """Prints and returns the command's seconds and its peak of memory, with how it has ended."""
    argv = [binary(), "import", "--table", site.table, path, url_of(site.node)]
    began, peak_bytes = time.monotonic(), 0
    with subprocess.Popen(argv, env=SIGNER, stdout=subprocess.PIPE, text=True) as process:

        def has_ended():
            # The peak that `wait4` reports would include this process, from which the command was forked.
            nonlocal peak_bytes
            with suppress(OSError):
                if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                    peak_bytes = int(peak[1]) * 1024
            return process.poll() is not None

        until(has_ended, "the import does not end", seconds=1200, pause=0.05)
        ended = Ended(process.returncode, process.stdout.read(), "")
    seconds = time.monotonic() - began
    print(f"\n{ended.counts} in {seconds:.1f} s, with at most {peak_bytes / MEGABYTE:.0f} MB")
    return ended, seconds, peak_bytes


def find_users_with_unread(site):
    """Returns them, and the number of requests."""
    users, request_count, path = set(), 0, f"/{site.table}/store?limit=1000"
    with closing(Connection(site.node, LONG_TIMEOUT_S)) as connection:
        while path:
            page = connection.expect(200, "GET", path, None, BACKEND)
            request_count += 1
            users |= {key for key, record in page.json.items() if record["value"]["unread"] > 0}
            link = re.match(r"<(.*?)>", page.headers.get("link", ""))
            path = link and link[1]
    return users, request_count


@pytest.mark.measure
@pytest.mark.parametrize(("node_count", "seconds_max"), [(1, 60), (3, 300)])
def test_900_000_notifications_are_imported_in_time(home, start_site, node_count, seconds_max):
    user_count, each = 60_000, 15

    def line(user, number):
        """Every third user has unread entries."""
        return {
            "key": str(user),
            "value": {"title": f"Comment {number} on your post", "body": "Some words. " * 8, "url": f"/posts/{user}"},
            "time": START_MS + 60_000 * number + user,
            "id": f"message-{user}-{number}",
            "state": STATES[number % 3] if user % 3 == 0 else "read",
        }

    order = list(range(user_count * each))
    random.Random(SEED).shuffle(order)
    path = home + "/lines.jsonl"
    with open(path, "w") as file:
        file.writelines(json.dumps(line(*divmod(index, each))) + "\n" for index in order)

    with ExitStack() as stack:
        site = start_site() if node_count == 1 else stack.enter_context(cluster_site(home))[0]
        receiver = stack.enter_context(Receiver())
        site.set_rules(keep=KEEP)
        site.request(201, "PUT", "/hooks/email", {"topics": [f"{site.table}/*"], "url": receiver.url + "/hook"}, ROOT)
        ended, seconds, peak_bytes = measure_import(site, path)
        assert ended.code == 0 and ended.counts["imported"] + ended.counts.get("already there", 0) == len(order)
        site.notify("1", "new")
        assert [post.json["value"] for post in receiver.wait("/hook", 1)] == ["new"]
        for user in range(0, user_count, 599):
            assert stored(site, str(user)) == [line(user, number) for number in range(each)]
        users, request_count = find_users_with_unread(site)
        assert users == {"1", *map(str, range(0, user_count, 3))} and request_count <= 100

        before = records(site)
        repeat, repeat_seconds, repeat_peak_bytes = measure_import(site, path)
        assert (repeat.code, repeat.counts) == (0, {"already there": len(order)})
        assert records(site) == before and len(receiver.posts) == 1
    assert max(seconds, repeat_seconds) <= seconds_max
    assert max(peak_bytes, repeat_peak_bytes) < 300 * MEGABYTE


@pytest.mark.measure
def test_long_values_take_little_memory(home, site):
    site.set_rules(keep=1)
    path = home + "/lines.jsonl"
    with open(path, "w") as file:
        for user in range(60):
            file.write(as_text(history(f"u{user}", 1, value="x" * 7 * MEGABYTE)))
    for outcome in ["imported", "already there"]:
        ended, _, peak_bytes = measure_import(site, path)
        assert ended.counts == {outcome: 60} and peak_bytes < 300 * MEGABYTE
