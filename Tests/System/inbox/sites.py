"""A test's own table, and the requests that the tests of inboxes make."""

import itertools
import subprocess
import time
from contextlib import ExitStack, closing
from urllib.parse import quote

from harness import until
from harness.http1 import Connection, encode_request
from harness.members import ADMIN, LONG_TIMEOUT_S, Redis
from harness.node import Node, binary
from harness.ports import free_port
from harness.subscribers import SIGNING_KEY, Stream, make_token

QUOTA_BYTES = 1 << 20
OPTIONS = ["--table-read", "granted", "--table-write", "granted", "--quota-bytes", str(QUOTA_BYTES)]
SECRETS = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
DAY_S = 86400
#: A test may move its node's clock by weeks.
TOKEN_S = 365 * DAY_S
BACKEND = make_token("backend", TOKEN_S, needletail="backend", read=["*"], write=["*"])
ROOT = make_token("admin", TOKEN_S, needletail="admin")
#: Enough keys to meet every shard, and every holder of a spread table.
KEY_COUNT = 12
PAGE_ENTRIES_MAX = 1000
#: A log that keeps at most this many entries is an inbox.
INBOX_ENTRIES_MAX = 1000
KEEP = 50


def user(name, read=(), write=()):
    return make_token(name, TOKEN_S, read=read, write=write)


def time_of(offset):
    """The time of an entry that was not imported: that of its append, with which its offset begins."""
    return int(offset.partition("_")[0])


def days_ago(days):
    """In Unix milliseconds."""
    return int((time.time() - days * DAY_S) * 1000)


class Site(ExitStack):
    """A table that belongs to one test, and the node that the test asks."""

    table_numbers = itertools.count(1)

    def __init__(self, node, cluster=None, table=None, **rules):
        """Tests may take turns with a `table`. Each then has its own keys there."""
        super().__init__()
        self.node, self.cluster = node, cluster
        number = next(self.table_numbers)
        self.table = table or f"inbox{number}"
        self.key_prefix = f"site{number}-u" if table else "u"
        #: In a cluster, this header makes a read wait for the last write.
        self.last_write = []
        self.set_rules(**rules)

    def keys(self, count=KEY_COUNT):
        """If the table is spread, the node holds none of them."""
        names = (f"{self.key_prefix}{number}" for number in itertools.count())
        if self.cluster:
            names = (name for name in names if self.node in self.cluster.non_holders(name, self.table))
        return list(itertools.islice(names, count))

    def key(self):
        return self.keys(1)[0]

    def path(self, route, key):
        return f"/{self.table}/{route}/{quote(key, safe='')}"

    def request(self, status, method, path, body=None, token=BACKEND, headers=()):
        if method == "GET":
            headers = [*headers, *self.last_write]
        with closing(Connection(self.node, LONG_TIMEOUT_S)) as http:
            answer = http.expect(status, method, path, body, token, headers)
        if position := answer.headers.get("x-needletail-token"):
            self.last_write = [f"X-Needletail-Token: {position}"]
        return answer

    def set_rules(self, status=200, **rules):
        return self.request(status, "PUT", f"/{self.table}", rules, ROOT).json

    def append(self, key, value, query="", status=201, **more):
        return self.request(status, "POST", self.path("append", key) + query, {"value": value}, **more).json.get(
            "offset"
        )

    def batch(self, keys, value, query="", status=200, **more):
        return self.request(status, "POST", f"/{self.table}/append{query}", {"keys": keys, "value": value}, **more).json

    def entry_batch(self, entries, query="", status=200, **more):
        return self.request(status, "POST", f"/{self.table}/append{query}", {"entries": entries}, **more).json

    def store_entries(self, entries, query="", **more):
        """A batch in which no entry may fail. Returns the offsets."""
        result = self.entry_batch(entries, query, **more)
        assert result["errors"] == {}
        return result["offsets"]

    def fill(self, key, values):
        """Makes a log with one request."""
        self.request(201, "PUT", self.path("log", key), list(values))

    def append_bytes(self, key, data):
        """The harness would send a body as JSON."""
        headers = ["Content-Type: application/octet-stream", f"Content-Length: {len(data)}"]
        with closing(Connection(self.node, LONG_TIMEOUT_S)) as http:
            http.send(encode_request("POST", self.path("log", key), None, BACKEND, headers) + data)
            assert http.read().status == 204

    def page(self, key, query="", status=200, **more):
        return self.request(status, "GET", self.path("entries", key) + query, **more).json

    def pages(self, key, limit=PAGE_ENTRIES_MAX):
        pages = [self.page(key, f"?limit={limit}")]
        while pages[-1]["more"]:
            before = pages[-1]["entries"][-1]["offset"]
            pages.append(self.page(key, f"?limit={limit}&before={before}"))
        return [page["entries"] for page in pages]

    def entries(self, key):
        """All entries, oldest first."""
        return [entry for page in self.pages(key) for entry in page][::-1]

    def values(self, key):
        return [entry["value"] for entry in self.entries(key)]

    def delete_entry(self, key, offset, status=200, **more):
        return self.request(status, "DELETE", self.path("entries", key) + f"?offset={offset}", **more).json

    def notify(self, key, value, entry_id=None, is_quiet=False, keep=KEEP, **more):
        """An append that makes the log an inbox."""
        query = f"?keep={keep}" + (f"&id={quote(entry_id, safe='')}" if entry_id else "") + "&quiet=true" * is_quiet
        return self.append(key, value, query, **more)

    def withdraw(self, key, entry_id, status=200, **more):
        path = self.path("entries", key) + f"?id={quote(entry_id, safe='')}"
        return self.request(status, "DELETE", path, **more).json

    def mark(self, key, offsets, state="read", status=200, **more):
        return self.request(status, "POST", self.path("mark", key), {"offsets": offsets, "state": state}, **more).json

    def mark_up_to(self, key, offset, status=200, **more):
        return self.request(status, "POST", self.path("mark", key), {"up_to": offset, "state": "read"}, **more).json

    def states(self, key):
        return [entry["state"] for entry in self.entries(key)]

    def revision(self, key):
        return self.page(key, "?limit=1")["revision"]

    def await_revision(self, key, revision):
        what = f"the revision of {key} does not become {revision}"
        until(lambda: self.revision(key) == revision, what, self.node, LONG_TIMEOUT_S, 0.02)

    def summary(self, key):
        return self.request(200, "GET", self.path("key", key)).json["value"]

    def count(self, key):
        """None if there is no log."""
        answer = self.node.request("GET", self.path("key", key), None, BACKEND, self.last_write)
        return None if answer.status == 404 else answer.json["value"]["count"]

    def await_count(self, key, count):
        until(
            lambda: self.count(key) == count,
            f"the count of {key} does not become {count}",
            self.node,
            LONG_TIMEOUT_S,
            0.02,
        )

    def subscribe(self, key, query="", **more):
        path = self.path("subscribe", key) + query
        return self.enter_context(closing(Stream(self.node, path, BACKEND, self.last_write, **more)))

    def follow(self, key, query=""):
        """A stream that gets each later event of the log."""
        stream = self.subscribe(key, query)
        next(event for event in iter(stream.event, None) if event["event"] == "following")
        return stream

    def redis(self):
        redis = self.enter_context(closing(Redis(self.node)))
        redis("SELECT", self.table)
        return redis

    def await_hook_checkpoint(self):
        """Moves the clock by ten seconds, in which the node stores what its hooks have sent and what is pending."""
        for _ in range(40):
            self.node.advance_clock(0.25)
            self.request(200, "GET", f"/{self.table}/count?prefix=none")

    def restart(self):
        self.node.kill()
        self.node.start()
        self.node.wait_ready()

    def move_to_backup(self, *options):
        """From now on the test asks a new node, which has a backup of this one."""
        backup = self.request(200, "GET", "/admin/backup", token=ROOT).body
        restored = self.node.directory + "-restored"
        subprocess.run([binary(), "restore", "-", restored], input=backup, check=True, capture_output=True)
        self.node.kill()
        self.node = self.enter_context(start_node(restored, *options)).wait_ready()


def start_node(directory, *options, shards=3):
    return Node(binary(), directory, "--test-routes", *OPTIONS, *options, env=SECRETS, shards=shards, port=free_port())
