"""What the suite of the Durable Streams protocol can't know of a node.

Access rules, quotas, kills, the other ways to the same log, and a cluster.
"""

import http.client
import json
import random
import shutil
import subprocess
import threading
import time
from contextlib import closing

import pytest

from harness import SEED, until
from harness.http1 import Connection, Reply, encode_request
from harness.machine import engine
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, eventually
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.small_disk import Mount
from harness.subscribers import SIGNING_KEY, EventReader, make_token

JSON, TEXT, BYTES = ({"Content-Type": name} for name in ("application/json", "text/plain", "application/octet-stream"))


def start(home, *options):
    return Node(
        binary(), home + "/data", *options, shards=2, env={"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
    ).wait_ready()


def log_in(node, user):
    return node.request("POST", f"/auth/{user}", {"secret": ADMIN}).json["token"]


def producer(sequence, name="p"):
    return {**JSON, "Producer-Id": name, "Producer-Epoch": "0", "Producer-Seq": str(sequence)}


class Client:
    def __init__(self, node, token=None):
        self.node, self.fields = node, {"Authorization": "Bearer " + token} if token else {}

    def open(self, method, path, fields=None, body=None):
        link = http.client.HTTPConnection(self.node.host, self.node.port, timeout=LONG_TIMEOUT_S)
        link.request(method, path, body, {**self.fields, **(fields or {}), "Connection": "close"})
        return link.getresponse()

    def request(self, *request):
        with closing(self.open(*request)) as reply:
            return Reply(reply.status, reply.headers, reply.read())

    def __call__(self, status, *request):
        answer = self.request(*request)
        assert answer.status == status, f"{request[:3]} was answered {answer}"
        return answer

    def fork(self, status, path, source, fields=None):
        return self(status, "PUT", path, {"Stream-Forked-From": source, **(fields or {})})

    def chunks(self, path, offset="-1"):
        while True:
            answer = self(200, "GET", f"{path}?offset={offset}")
            yield answer
            offset = answer.headers["Stream-Next-Offset"]
            if answer.headers["Stream-Up-To-Date"]:
                return

    def messages(self, path, offset="-1"):
        return [message for chunk in self.chunks(path, offset) for message in chunk.json]


def events(reply):
    """Name and data of each event, until the reply ends."""
    reader = EventReader((line.rstrip(b"\n") for line in reply), timeout=LONG_TIMEOUT_S)
    return ((name, data.encode()) for name, data in iter(reader.message, None))


def test_rules_owners_and_topic_lists_hold(home):
    with start(home) as node:
        nobody, alice, bob = Client(node), Client(node, log_in(node, "alice")), Client(node, log_in(node, "bob"))
        nobody(401, "PUT", "/t/log/a")
        alice(201, "PUT", "/t/log/a", {**TEXT, "Stream-Closed": "true"}, "secret")
        shown = nobody(200, "GET", "/t/log/a").headers
        assert (shown["Cache-Control"][:7], shown["Content-Security-Policy"][:7]) == ("public,", "sandbox")
        for method in "PUT", "POST", "DELETE":
            bob(401, method, "/t/log/a", TEXT, "x")
        assert node.request("PUT", "/t", {"read": "owner"}, log_in(node, "admin")).status == 200
        assert alice(200, "GET", "/t/log/a").headers["Cache-Control"][:8] == "private,"
        for method, query in (
            ("HEAD", ""),
            ("GET", ""),
            ("GET", "?offset=-1&live=sse"),
            ("GET", "?offset=now&live=long-poll"),
        ):
            nobody(401, method, "/t/log/a" + query)
            bob(403, method, "/t/log/a" + query)
        assert nobody(200, "GET", "/t/log/a?access_token=" + log_in(node, "alice")).body == b"secret"
        bob.fork(403, "/open/log/stolen", "/t/log/a")
        bob(404, "GET", "/open/log/stolen")

        assert node.request("PUT", "/g", {"read": "granted", "write": "granted"}, log_in(node, "admin")).status == 200
        writer = Client(node, make_token("carol", read=["g/mine*"], write=["g/mine*", "g/other"]))
        for key in "mine", "other":
            writer(201, "PUT", "/g/log/" + key, TEXT, "x")
        writer(403, "PUT", "/g/log/third")
        writer(403, "GET", "/g/log/other")
        writer.fork(403, "/g/log/mine2", "/g/log/other")
        writer.fork(403, "/g/log/third", "/g/log/mine")
        writer.fork(201, "/g/log/mine2", "/g/log/mine")


def test_a_delete_that_names_entries_leaves_the_log(home):
    with start(home) as node:
        alice = Client(node, log_in(node, "alice"))
        offset = alice(201, "PUT", "/t/log/a", TEXT, "kept").headers["Stream-Next-Offset"]
        for query in f"offset={offset}", f"before={offset}", "other=1&limit=1", "offset=", "offset", "%6fffset=1":
            alice(400, "DELETE", "/t/log/a?" + query)
        assert alice(200, "GET", "/t/log/a").body == b"kept"
        alice(204, "DELETE", "/t/log/a?other=1")


def test_a_live_reader_gets_nothing_after_its_table_is_closed(home):
    with start(home) as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/a", TEXT)
        stream = events(Client(node).open("GET", "/t/log/a?offset=-1&live=sse"))
        assert next(stream)[0] == "control"
        assert node.request("PUT", "/t", {"read": "owner"}, log_in(node, "admin")).status == 200
        alice(204, "POST", "/t/log/a", {**TEXT, "Stream-Closed": "true"}, "secret")
        assert [event for event in stream if event[0] == "data"] == []


def test_pages_of_other_origins_may_send_and_see_the_fields(home):
    with start(home) as node:
        page = {"Origin": "https://example.com"}
        allowed = Client(node)(204, "OPTIONS", "/t/log/a", {**page, "Access-Control-Request-Method": "POST"}).headers
        exposed = Client(node)(404, "GET", "/t/log/a", page).headers
        assert {"Authorization", "Producer-Id"} - set(
            ", ".join(allowed.get_all("Access-Control-Allow-Headers")).split(", ")
        ) == set()
        assert {"ETag", "Stream-Next-Offset"} - set(
            ", ".join(exposed.get_all("Access-Control-Expose-Headers")).split(", ")
        ) == set()


def test_the_three_ways_reach_one_log_and_retention_gives_410(home):
    with start(home) as node, closing(Redis(node)) as redis:
        token = log_in(node, "alice")
        alice = Client(node, token)
        first = node.request("POST", "/default/append/a", {"value": 1}, token).json["offset"]
        redis("AUTH", ADMIN)
        redis("XADD", "a", "*", "name", "value")
        alice(204, "POST", "/default/log/a", JSON, " [3, [4]] ")
        assert alice.messages("/default/log/a") == [1, {"name": "value"}, 3, [4]]
        assert (redis("XLEN", "a"), alice(200, "GET", f"/default/log/a?offset={first}").json[1:]) == (4, [3, [4]])
        alice(204, "POST", "/default/log/a?keep=2", JSON, "5")
        alice(410, "GET", f"/default/log/a?offset={first}")
        alice.fork(201, "/default/log/b", "/default/log/a")
        assert (alice.messages("/default/log/a"), alice.messages("/default/log/b")) == ([[4], 5], [[4], 5])
        assert node.request("PUT", "/default/key/plain", {"value": 1}, token).status == 201
        for method in "GET", "PUT", "POST", "DELETE":
            alice(409, method, "/default/log/plain", JSON, "1")


def test_a_slow_reader_gets_every_byte_and_then_the_end(home):
    with start(home) as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/a", TEXT)
        stream = events(alice.open("GET", "/t/log/a?offset=-1&live=sse"))
        texts = [
            f" {number}\n\n ".encode() + b"x" * (1_000_000 if number % 50 == 7 else 20_000) for number in range(120)
        ]
        for text in texts:
            alice(204, "POST", "/t/log/a", TEXT, text)
        alice(204, "POST", "/t/log/a", {"Stream-Closed": "true"})
        found = list(stream)
        assert b"".join(data for name, data in found if name == "data") == b"".join(texts)
        assert json.loads(found[-1][1])["streamClosed"] is True


def test_pipelined_requests_keep_their_order_around_a_long_poll(home):
    with start(home) as node, closing(Connection(node)) as link:
        token = log_in(node, "alice")
        for key in "abcd":
            path = "/t/log/" + key
            link.send(
                encode_request("PUT", path, [0], token)
                + encode_request("POST", path, 1, token)
                + encode_request("GET", path)
                + encode_request("GET", path + "?offset=now&live=long-poll")
                + encode_request("DELETE", path, None, token)
            )
            assert (link.read().status, link.read().status, link.read().json) == (201, 204, [0, 1])
            until(lambda: node.request("GET", "/t/subscribers/" + key).json["count"] == 1, "the poll does not wait")
            Client(node, token)(204, "POST", path, JSON, "2")
            assert (link.read().json, link.read().status) == ([2], 204)


def test_a_drain_answers_a_long_poll_and_ends_events(home):
    with start(home) as node, closing(Connection(node)) as link:
        Client(node, log_in(node, "alice"))(201, "PUT", "/t/log/a", TEXT)
        link.send(encode_request("GET", "/t/log/a?offset=now&live=long-poll"))
        stream = events(Client(node).open("GET", "/t/log/a?offset=now&live=sse"))
        until(lambda: node.request("GET", "/t/subscribers/a").json["count"] == 2, "the readers do not wait")
        node.drain()
        assert link.read().status == 204
        assert [data for _, data in stream if b"streamClosed" in data] == []


def test_a_long_fork_is_exact_and_counts_against_its_maker(home):
    with start(home, "--quota-bytes", "3MiB", "--quota-keys", "3") as node:
        alice, bob = Client(node, log_in(node, "alice")), Client(node, log_in(node, "bob"))
        chance = random.Random(SEED)
        parts = [chance.randbytes(100_000) for _ in range(20)]
        alice(201, "PUT", "/t/log/source", BYTES)
        offsets = [alice(204, "POST", "/t/log/source", BYTES, part).headers["Stream-Next-Offset"] for part in parts]
        alice.fork(507, "/t/log/hers", "/t/log/source")
        alice(404, "GET", "/t/log/hers")
        bob.fork(201, "/t/log/his", "/t/log/source", {"Stream-Fork-Offset": offsets[17], "Stream-Fork-Sub-Offset": "5"})
        assert (
            b"".join(chunk.body for chunk in bob.chunks("/t/log/his", offsets[2]))
            == b"".join(parts[3:18]) + parts[18][:5]
        )
        bob.fork(507, "/t/log/second", "/t/log/his")
        for status, key in (201, "second"), (201, "third"), (507, "fourth"):
            bob.fork(status, "/t/log/" + key, "/t/log/his", {"Stream-Fork-Offset": offsets[0]})
        # A stranger's fork does not keep her from using the name again.
        alice(204, "DELETE", "/t/log/source")
        alice(201, "PUT", "/t/log/source")


def test_a_deleted_source_is_free_however_its_last_fork_has_ended(home):
    with start(home) as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/source", JSON, '"secret"')
        alice.fork(201, "/u/log/fork", "/t/log/source")
        alice(204, "DELETE", "/t/log/source")
        assert alice(200, "GET", "/t/key/source").json["value"]["count"] == 0
        alice(409, "PUT", "/t/log/source")
        alice(200, "DELETE", "/u/key/fork")
        alice(201, "PUT", "/u/log/fork")
        alice(201, "PUT", "/t/log/source")


def test_new_producers_end_at_the_quota(home):
    with start(home, "--quota-bytes", "16KiB") as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/a?keep=1", JSON)
        statuses = [
            alice.request("POST", "/t/log/a", producer(0, f"{number:0200}"), "1").status for number in range(100)
        ]
        assert (statuses[0], statuses[-1]) == (200, 507)


class Producing(threading.Thread):
    """Appends 0, 1, 2… and repeats a request, at the next node, until it is acknowledged."""

    def __init__(self, clients, path):
        super().__init__(daemon=True)
        self.clients, self.path, self.count, self.is_running, self.refusal = clients, path, 0, True, None
        self.is_abandoned = False

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        """After a failure, no node may be left to acknowledge the last request."""
        self.is_abandoned = True
        self.join(LONG_TIMEOUT_S)

    def run(self):
        turn, is_open = 0, False
        while (self.is_running or is_open) and not self.refusal and not self.is_abandoned:
            try:
                answer = self.clients[turn % len(self.clients)].request(
                    "POST", self.path, producer(self.count), str(self.count)
                )
            except (OSError, http.client.HTTPException):
                answer = Reply(503, {}, b"")
            is_open = answer.status == 503
            if is_open:
                turn += 1
                time.sleep(0.05)
            elif answer.status in (200, 204):
                self.count += 1
            else:
                self.refusal = answer

    def go_on(self, more):
        goal = self.count + more
        eventually(lambda: self.count >= goal or self.refusal, "the producer gets nowhere")
        assert self.refusal is None

    def end(self):
        self.is_running = False
        self.join(LONG_TIMEOUT_S)
        return list(range(self.count))


def test_an_append_that_a_full_node_refuses_is_not_stored(home):
    with start(home, "--max-memory", "8MiB") as node:
        alice, admin = Client(node, log_in(node, "alice")), Redis(node)
        admin("AUTH", "admin", ADMIN)
        # These leave space in the log's own record, so only what remembers the append needs memory.
        alice(201, "PUT", "/t/log/a", JSON, json.dumps("x" * 2000))
        for number in range(10):
            alice(200, "POST", "/t/log/a", producer(number), "0")
        for size in 4000, 200, 0:
            refused, names = 0, iter(range(1 << 30))
            while refused < 20:
                try:
                    admin("SET", f"{size}.{next(names)}", bytes(size))
                    refused = 0
                except Refusal:
                    refused += 1
        for value, fields in enumerate(
            [
                {**JSON, "Stream-Seq": "1"},
                {**producer(0), "Producer-Epoch": "9" * 15},
                producer(0, "new"),
                {**JSON, "Stream-Seq": "2" * 200, "Stream-Closed": "true"},
            ],
            1,
        ):
            statuses = [alice.request("POST", "/t/log/a", fields, str(value)).status for _ in range(3)]
            assert (statuses, alice.messages("/t/log/a").count(value)) == (statuses, int(min(statuses) < 300))
        assert 507 in statuses


@pytest.mark.root
def test_an_append_that_a_full_disk_refuses_is_not_stored(home):
    try:
        disk = Mount(home, "tmpfs", 64)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("it needs the right to mount a small disk")
    try:
        # Where the journal's last page ends depends on the length of the entries.
        for size in 3000, 3333, 3777:
            with Node(binary(), f"{disk.path}/{size}", shards=1, log=home + "/log").wait_ready() as node:
                alice, count = Client(node, log_in(node, "alice")), 0
                alice(201, "PUT", "/t/log/a", JSON)
                disk.fill()
                for value in "x" * 100_000, "x" * size, 1:
                    while (
                        alice.request(
                            "POST", "/t/log/a", {**producer(count), "Stream-Seq": f"{count:0200}"}, json.dumps(value)
                        ).status
                        == 200
                    ):
                        count += 1
                assert alice(200, "GET", "/t/key/a").json["value"]["count"] == count
            disk.free()
            shutil.rmtree(f"{disk.path}/{size}")
    finally:
        disk.unmount()


def test_the_description_of_the_api_says_that_a_read_may_give_events(home):
    with start(home) as node:
        read = node.request("GET", "/openapi.json").json["paths"]["/{table}/log/{key}"]["get"]
        assert list(read["responses"]["200"]["content"]) == ["application/json", "text/event-stream"]


def test_an_admin_by_the_application_s_token_has_no_quota(home):
    with start(home, "--quota-keys", "1", "--quota-bytes", "10KB") as node:
        admin, user = Client(node, make_token("boss", needletail="admin")), Client(node, make_token("boss"))
        value = json.dumps({"value": "x" * 20_000})
        for key in "ab":
            admin(201, "PUT", "/t/key/" + key, JSON, value)
            admin(201, "PUT", "/t/log/log-" + key, JSON, value)
            admin(200, "POST", "/t/log/log-" + key, producer(0), value)
            user(507, "PUT", "/t/key/c", JSON, value)
            user(507, "POST", "/t/log/log-" + key, JSON, value)


def test_an_entry_that_is_too_long_as_json_gets_304_or_413_and_can_be_skipped(home):
    with start(home, "--max-value", "1536KiB", "--client-memory", "8MiB") as node:
        nobody, redis = Client(node), Redis(node)
        log_in(node, "alice")
        redis("AUTH", "alice", ADMIN)
        for value in "before", bytes(1_500_000), "after":
            redis("XADD", "s", "*", "f", value)
        first = nobody(200, "GET", "/default/log/s")
        assert first.json == [{"f": "before"}]
        path = "/default/log/s?offset=" + first.headers["Stream-Next-Offset"]
        nobody(304, "GET", path, {"If-None-Match": "*"})
        assert nobody.messages("/default/log/s", nobody(413, "GET", path).headers["Stream-Next-Offset"]) == [
            {"f": "after"}
        ]


def test_events_end_at_an_entry_that_can_never_be_sent(home):
    with start(home, "--max-value", "1536KiB", "--client-memory", "8MiB") as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/a", TEXT)
        with closing(alice.open("GET", "/t/log/a?offset=now&live=sse")) as reply:
            alice(204, "POST", "/t/log/a", TEXT, "\n" * 1_500_000)
            assert [name for name, _ in events(reply)] == ["control"]
        alice(413, "GET", "/t/log/a?offset=-1&live=sse")
        assert len(alice(200, "GET", "/t/log/a").body) == 1_500_000


def test_many_readers_of_long_entries_each_get_their_own(home):
    with start(home, "--max-value", "1536KiB", "--client-memory", "8MiB") as node:
        alice = Client(node, log_in(node, "alice"))
        offsets = [alice(201, "PUT", "/t/log/a", TEXT).headers["Stream-Next-Offset"]]
        offsets += [
            alice(204, "POST", "/t/log/a", TEXT, str(n) * 1_200_000).headers["Stream-Next-Offset"] for n in range(3)
        ]
        readers = [Connection(node) for _ in range(24)]
        for number, reader in enumerate(readers):
            reader.send(encode_request("GET", "/t/log/a?offset=" + offsets[number % 3]))
        for number, reader in enumerate(readers):
            assert reader.read().body == b"%d" % (number % 3) * 1_200_000


def test_a_producer_doubles_and_loses_nothing_over_kills(home):
    with start(home) as node:
        alice = Client(node, log_in(node, "alice"))
        alice(201, "PUT", "/t/log/a", JSON)
        alice(204, "POST", "/t/log/a", {**JSON, "Stream-Seq": "b"}, "-1")
        with Producing([alice], "/t/log/a") as producing:
            for _ in range(4):
                producing.go_on(50)
                node.kill()
                node.argv[1] = f"{node.host}:{node.port}"
                node.start()
            producing.go_on(5)
            wanted = producing.end()
        alice(204, "POST", "/t/log/a", producer(wanted[-1]), "0")
        alice(409, "POST", "/t/log/a", {**JSON, "Stream-Seq": "a"}, "0")
        assert alice.messages("/t/log/a") == [-1] + wanted


def test_producers_readers_and_forks_change_nodes_in_a_cluster(home):
    nodes = [Member(number, [binary(), "--engine", engine()], home) for number in (1, 2, 3)]
    try:
        for node in nodes:
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        admin, token = log_in(nodes[0], "admin"), log_in(nodes[0], "alice")
        eventually(
            lambda: nodes[0].request("PUT", "/strong", {"consistency": "strong"}, admin).status == 200,
            "no strong table",
        )
        clients = [Client(node, token) for node in nodes]
        for node in nodes:
            eventually(
                lambda: (
                    node.request("GET", "/strong").json.get("consistency") == "strong"
                    and node.request("GET", "/apikeys", token=token).status == 200
                ),
                "a node lacks the rule or the user",
            )
        for table in "ordered", "strong":
            path = f"/{table}/log/a"
            offset = clients[0](201, "PUT", path, JSON, "-1").headers["Stream-Next-Offset"]
            stream = events(clients[1].open("GET", f"{path}?offset={offset}&live=sse"))
            for number in range(3):
                offset = clients[number](200, "POST", path, producer(number), str(number)).headers["Stream-Next-Offset"]
                assert clients[number - 1](200, "GET", f"{path}?offset={offset}").json == []
                clients[number - 1](204, "POST", path, producer(number), str(number))
            clients[2](204, "POST", path, {"Stream-Closed": "true"})
            assert [message for name, data in stream if name == "data" for message in json.loads(data)] == [0, 1, 2]
            clients[2].fork(201, f"/{table}/log/fork", path)
            clients[0](204, "DELETE", path)
            clients[1](409, "PUT", path)
            clients[1](204, "POST", f"/{table}/log/fork", JSON, "3")
            assert clients[1].messages(f"/{table}/log/fork") == [-1, 0, 1, 2, 3]
            clients[2](204, "DELETE", f"/{table}/log/fork")
            clients[0](201, "PUT", path, JSON)

        with Producing(clients, "/strong/log/a") as producing:
            producing.go_on(30)
            nodes[0].kill()
            producing.go_on(30)
            wanted = producing.end()
        assert clients[2].messages("/strong/log/a") == wanted
    finally:
        for node in nodes:
            node.kill()


def test_an_odd_content_type_lets_nobody_forge_an_event(home):
    with start(home) as node:
        alice, odd = Client(node, log_in(node, "alice")), {"Content-Type": "application/json;\u0301".encode()}
        alice(201, "PUT", "/t/log/a", odd)
        alice(400, "POST", "/t/log/a", odd, '1,"key":"other"')


def test_a_renewed_log_keeps_its_entries_although_it_expired_on_a_member_that_was_alone(home):
    one, other = nodes = [Member(number, [binary(), "--engine", engine()], home) for number in (1, 2)]
    try:
        one.start().wait_ready()
        other.start(one).wait_ready()
        for _ in range(20):
            one.redis("XADD", "log", "*", "n", "x" * 5000)
        one.redis("EXPIRE", "log", 10)
        eventually(lambda: other.redis("TTL", "log") > 0, "the expiry does not arrive")
        # Each node has a second to write its journal.
        time.sleep(1.5)
        other.kill()
        assert one.redis("PERSIST", "log") == 1
        time.sleep(1.5)
        one.kill()
        other.start()
        # The log expires, and the sweep takes up what another node wrote in one of eight rounds.
        time.sleep(20)
        one.start()
        for node in nodes:
            node.wait_ready()
            eventually(lambda: node.redis("XLEN", "log") == 20, "the renewal does not arrive")
            assert len(node.redis("XRANGE", "log", "-", "+")) == 20
    finally:
        for node in nodes:
            node.kill()
