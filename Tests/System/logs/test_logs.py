"""Appending to logs and following them, over HTTP, Server-Sent Events and WebSocket."""

import re
import socket
import subprocess
import threading
from contextlib import ExitStack
from urllib.parse import quote

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.machine import engine
from harness.members import ADMIN, LONG_TIMEOUT_S, Member, Redis, eventually
from harness.node import Node, binary
from harness.subscribers import EventReader, Socket, Stream

ZERO = "0" * 16 + "_" + "0" * 16


def start(home, *options, shards=2):
    return Node(binary(), home + "/data", *options, env={"ADMIN_PASSWORD": ADMIN}, shards=shards).wait_ready()


class Writer(Connection):
    def __init__(self, node, user="alice"):
        super().__init__(node, LONG_TIMEOUT_S)
        self.own = self.token(user, ADMIN)

    def do(self, status, method, path, body=None, headers=()):
        return self.expect(status, method, path, body, self.own, headers).json

    def append(self, path, *values):
        """Returns the offsets. `path` is table/key, perhaps with a query."""
        return self.spread([(path, value) for value in values])

    def append_once(self, path, value, key, status=201, headers=()):
        """Returns the offset, and whether the answer is a replay."""
        answer = self.expect(
            status,
            "POST",
            "/" + path.replace("/", "/append/", 1),
            {"value": value},
            self.own,
            [f"Idempotency-Key: {key}", *headers],
        )
        return answer.json.get("offset"), answer.headers.get("idempotent-replayed") == "true"

    def spread(self, entries):
        offsets = []
        for first in range(0, len(entries), 100):
            batch = entries[first : first + 100]
            self.send(
                b"".join(
                    encode_request("POST", "/" + path.replace("/", "/append/", 1), {"value": value}, self.own)
                    for path, value in batch
                )
            )
            for _ in batch:
                answer = self.read()
                assert answer.status == 201, answer
                offsets.append(answer.json["offset"])
        return offsets


class Reader:
    def __init__(self, link):
        self.link, self.next = link, link.event

    def values(self, count):
        events = [self.next() for _ in range(count)]
        assert [event for event in events if event["event"] != "Appended"] == []
        return [event["value"] for event in events]

    def expect(self, kind, **members):
        event = self.next()
        assert {name: event.get(name) for name in ["event", *members]} == {"event": kind, **members}
        return event

    def backlog(self):
        """The values before `following`."""
        values = []
        while (event := self.next())["event"] == "Appended":
            values.append(event["value"])
        assert event["event"] == "following"
        return values

    def by_key(self, count, ignored=("following",)):
        found = {}
        while count:
            event = self.next()
            if event["event"] not in ignored:
                assert event["event"] == "Appended"
                found.setdefault(event["key"], []).append(event["value"])
                count -= 1
        return found


class Events(Reader):
    """Over Server-Sent Events."""

    def __init__(self, node, path, last_id=None, token=None):
        super().__init__(Stream(node, path, token, last_id=last_id))
        self.link.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)


class Talk(Reader):
    """Over WebSocket."""

    def __init__(self, node, path="/ws", token=None):
        super().__init__(Socket(node, token, path))

    def request(self, op, **members):
        return self.link.reply(op, table="t", **members)


def grouped(entries):
    found = {}
    for path, value in entries:
        found.setdefault(path.partition("/")[2], []).append(value)
    return found


def test_a_client_that_accepts_gzip_gets_the_description_of_a_large_public_log(home):
    with start(home) as node:
        writer = Writer(node)
        for key in "abcdefgh":
            # Around the size at which entries go to pages, and on both shards.
            for count in range(1, 13):
                writer.append(f"t/{key}", "x" * 3000)
                assert (
                    writer.do(200, "GET", f"/t/key/{key}", None, ["Accept-Encoding: gzip"])["value"]["count"] == count
                )


def test_a_log_shows_its_size_and_offsets_but_no_entries(home):
    with start(home) as node:
        alice = Writer(node)
        offsets = alice.append("t/a/b?ttl=1h", 1, "two", {"n": 3})
        assert (offsets, all(re.fullmatch(r"\d{16}_\d{16}", offset) for offset in offsets)) == (
            sorted(set(offsets)),
            True,
        )
        expiry = alice.do(200, "GET", "/t/key/a/b")["expires_at"]
        offsets += alice.append("t/a/b", None)
        record = alice.do(200, "GET", "/t/key/a/b")
        assert (record["type"], record["owner"], record["expires_at"]) == ("log", "alice", expiry)
        assert record["value"] == {"count": 4, "bytes": 17, "first": ZERO, "last": offsets[3], "closed": False}
        assert alice.do(200, "GET", "/t/store") == {"a/b": record}
        assert alice.do(200, "POST", "/t/keys", ["a/b"]) == {"a/b": record}
        for position, offset in [("start", ZERO), ("end", offsets[3]), ("-1", offsets[2]), ("-9", ZERO)]:
            assert alice.do(200, "GET", f"/t/key/a/b?from={position}") == record | {"offset": offset}


def test_a_wrong_append_is_refused_and_adds_nothing(home):
    with start(home, "--max-value", "1KiB") as node:
        alice, bob, one = Writer(node), Writer(node, "bob"), {"value": 1}
        alice.do(201, "POST", "/t/append/log", one, ["If-None-Match: *"])
        alice.do(201, "PUT", "/t/key/plain", one)
        alice.expect(401, "POST", "/t/append/log", one)
        bob.do(401, "POST", "/t/append/log", one)
        alice.do(409, "POST", "/t/append/plain", one)
        alice.do(409, "PATCH", "/t/key/log", {"a": 1})
        alice.do(413, "POST", "/t/append/log", {"value": "x" * 1100})
        alice.do(400, "POST", "/t/append/log", {"values": 1})
        alice.do(405, "PUT", "/t/append/log", one)
        for condition in ["If-None-Match: *", 'If-Match: "7"']:
            alice.do(412, "POST", "/t/append/log", one, [condition])
        for query in ["keep=-1", "keep=1&keep=2", "keep_for=soon", "keep_bytes=", "kept=1", "ttl=0"]:
            alice.do(400, "POST", f"/t/append/log?{query}", one)
        for target in [
            "subscribe/log?from=now",
            "subscribe/log?from=-10001",
            "subscribe?from=start",
            "key/log?from=1",
            f"subscribe?key=a&key=b&from={ZERO}",
            "subscribe/log?from=t/other:start",
        ]:
            alice.do(400, "GET", "/t/" + target)
        assert alice.do(200, "GET", "/t/key/log")["value"]["count"] == 1
        alice.do(201, "POST", "/t/append/log", one, ['If-Match: "1"'])


def test_a_reader_begins_where_it_asks_and_goes_on_live(home):
    with start(home) as node:
        alice = Writer(node)
        for key in "abcd":
            offsets = alice.append(f"t/{key}", *range(600))
            firsts = {
                "": 600,
                "?from=end": 600,
                "?from=start": 0,
                "?from=-20": 580,
                "?from=-0": 600,
                f"?from={offsets[99]}": 100,
                "?from=-2&initial=false": 598,
            }
            readers = [
                (kind(node, f"/t/subscribe/{key}{query}"), first)
                for query, first in firsts.items()
                for kind in [Events, Talk]
            ]
            for reader, first in readers:
                assert reader.backlog() == list(range(first, 600))
            body = b'{"value":{\n"a":\r\n1}}'
            offset = alice.do(201, "POST", f"/t/append/{key}", body)["offset"]
            for reader, _ in readers:
                reader.expect("Appended", table="t", key=key, offset=offset, value={"a": 1})


def test_entries_of_any_length_keep_their_order(home):
    with start(home) as node:
        alice = Writer(node)
        values = ["é" * size for size in [1, 200, 300, 3000, 1, 150_000, 1, 2, 5000, 5000]] * 2
        for key in "ab":
            readers = [kind(node, f"/t/subscribe/{key}?from=start") for kind in [Events, Talk]]
            for reader in readers:
                reader.expect("following", offset=ZERO)
            alice.append(f"t/{key}", *values)
            for reader in readers + [Events(node, f"/t/subscribe/{key}?from=start")]:
                assert reader.values(len(values)) == values


def test_the_id_of_any_event_resumes_64_logs_after_a_kill(home):
    path = "/t/subscribe?from=start&" + "&".join(f"key=k{number}" for number in range(64))
    entries = [(f"t/k{number % 64}", number) for number in range(1280)]
    found, last_id = {}, None

    def read(node, count):
        reader = Events(node, path, last_id)
        for key, values in reader.by_key(count).items():
            found.setdefault(key, []).extend(values)
        reader.link.close()
        return reader.link.id

    with start(home) as node:
        Writer(node).spread(entries[:640])
        for count in [1, 7, 300]:
            last_id = read(node, count)
    with start(home, shards=3) as node:
        Writer(node).spread(entries[640:])
        for count in [500, 1, 471]:
            last_id = read(node, count)
    assert found == grouped(entries)


def test_a_reader_that_has_got_no_entry_yet_misses_none(home):
    with start(home) as node:
        alice = Writer(node)
        alice.append("t/old", "before")
        paths = ["/t/subscribe/old", "/t/subscribe/new?from=end"]
        readers = [Events(node, path) for path in paths]
        assert [reader.backlog() for reader in readers] == [[], []]
    with start(home) as node:
        Writer(node).spread([("t/old", 1), ("t/new", 1)])
        for path, reader in zip(paths, readers):
            assert Events(node, path, reader.link.id).backlog() == [1]
            assert Talk(node, f"{path}{'&' if '?' in path else '?'}lastEventId={quote(reader.link.id)}").backlog() == [
                1
            ]


def test_logs_and_keys_share_a_stream_and_each_resumes_in_its_way(home):
    path = "/subscribe?topic=t/log&topic=t/state&topic=u/log&topic=u/*&from=t/log:-1&from=u/log:start"
    with start(home) as node:
        alice = Writer(node)
        alice.append("t/log", 1, 2)
        alice.do(201, "PUT", "/t/key/state", {"value": "old"})
        reader = Events(node, path)
        assert sorted(reader.next()["event"] for _ in range(4)) == ["Appended", "Updated", "following", "following"]
        for _ in range(2):
            alice.append("u/log", 3)
            reader.expect("Appended", table="u")
        alice.do(201, "PUT", "/t/key/state", {"value": "new"})
        reader.expect("Updated")
        alice.append("t/log", 4)
        reader = Events(node, path, reader.link.id)
        assert sorted(reader.next()["event"] for _ in range(3)) == ["Appended", "following", "following"]
    with start(home) as node:
        Writer(node).append("t/log", 5)
        reader = Events(node, path, reader.link.id)
        reader.expect("reset", key=None)
        events = [reader.next() for _ in range(5)]
        assert [event["value"] for event in events if event["event"] == "Appended"] == [5]
        assert sorted(event["key"] for event in events if event.get("initial")) == ["log", "state"]


def test_a_slow_reader_gets_every_entry_and_costs_little_memory(home):
    with start(home, "--client-memory", "16MiB", "--max-value", "64KiB") as node:
        alice = Writer(node)
        entries = [(f"t/k{number % 3}", f"{number:1000}") for number in range(3000)]
        named = "/t/subscribe?key=k0&key=k1&key=k2&from=end"
        idle = [Events(node, named) for _ in range(20)]
        readers = [Events(node, named), Talk(node, named), Events(node, "/t/subscribe?prefix=k")]
        alice.append("t/kk", "ready")
        until(lambda: alice.do(200, "GET", "/t/subscribers/k0")["count"] == 23, "the readers have not subscribed")
        for reader in idle + readers[:2]:
            assert [reader.next()["event"] for _ in range(3)] == ["following"] * 3
        readers[2].next()
        alice.spread(entries)
        # Together they are 75 MB behind. With its memory for clients full, the node would close them.
        for reader in readers + idle[:2]:
            assert reader.by_key(3000) == grouped(entries)


def test_many_readers_of_one_busy_log_miss_nothing(home):
    with start(home) as node:
        readers = [Events(node, "/t/subscribe/busy?from=start") for _ in range(300)]
        for reader in readers:
            reader.expect("following")
        writer = threading.Thread(target=Writer(node).append, args=["t/busy", *range(1500)])
        writer.start()
        for reader in readers[::60] + [Events(node, "/t/subscribe/busy?from=start")]:
            assert reader.by_key(1500) == {"busy": list(range(1500))}
        writer.join()


def test_under_a_prefix_logs_are_listed_followed_and_replayed(home):
    with start(home) as node:
        alice = Writer(node)
        last = alice.append("t/room/1", 0)[0]
        reader = Events(node, "/t/subscribe?prefix=room/")
        assert reader.expect("Updated", initial=True)["value"]["value"]["last"] == last
        entries = [(f"t/room/{number % 5}", "x" * 3000 * (number == 7) + str(number)) for number in range(50)]
        alice.spread(entries)
        assert reader.by_key(50) == grouped(entries)
        alice.append("t/room/1", "seen")
        assert reader.values(1) == ["seen"]
        alice.append("t/room/9", "missed", "too")
        assert Events(node, "/t/subscribe?prefix=room/", reader.link.id).values(2) == ["missed", "too"]


def test_retention_drops_old_entries_and_a_reader_of_them_is_told(home):
    with start(home) as node:
        alice = Writer(node)
        offsets = alice.append("t/count?keep=3", *range(5)) + alice.append("t/count?keep_for=1d", 5)
        shown = alice.do(200, "GET", "/t/key/count")["value"]
        assert (shown["count"], shown["first"], shown["keep"], shown["keep_for_ms"]) == (3, offsets[2], 3, 86_400_000)
        assert Events(node, "/t/subscribe/count?from=start").backlog() == [3, 4, 5]
        assert Events(node, f"/t/subscribe/count?from={offsets[2]}").backlog() == [3, 4, 5]
        reader = Events(node, f"/t/subscribe/count?from={offsets[1]}")
        reader.expect("reset", table="t", key="count", offset=offsets[2])
        assert reader.backlog() == [3, 4, 5]
        alice.append("t/count?keep=0", 6)
        assert reader.values(1) == [6]
        assert alice.do(200, "GET", "/t/key/count")["value"]["count"] == 4
        alice.append("t/bytes?keep_bytes=25", *["12345678"] * 5)
        assert alice.do(200, "GET", "/t/key/bytes")["value"]["bytes"] == 20
        alice.append("t/age?keep_for=100ms", 1)
        until(lambda: alice.do(200, "GET", "/t/key/age")["value"]["count"] == 0, "an old entry stays", pause=0.05)


def test_a_reader_learns_that_its_log_is_gone_and_follows_the_next(home):
    with start(home, "--test-routes") as node:
        alice = Writer(node)
        alice.append("t/k", 1)
        reader = Events(node, "/t/subscribe/k")
        reader.expect("following")
        old_id = reader.link.id
        alice.do(200, "DELETE", "/t/key/k")
        reader.expect("Deleted")
        Events(node, "/t/subscribe/k", old_id).expect("Deleted")
        alice.append("t/k", 2)
        assert reader.values(1) == [2]
        late = Events(node, "/t/subscribe/k", old_id)
        late.expect("reset", key="k")
        assert late.backlog() == [2]
        alice.do(201, "PUT", "/t/key/k", {"value": "plain"})
        reader.expect("Updated")
        alice.do(200, "DELETE", "/t/key/k")
        alice.append("t/k?ttl=1m", 3)
        reader.expect("Deleted")
        reader.expect("Appended")
        node.advance_clock(60)
        reader.expect("Expired")


def test_a_reader_gets_the_later_entries_of_a_log_that_is_renamed_over_its_own(home):
    with start(home, "--test-routes") as node:
        alice, redis = Writer(node), Redis(node)
        sources = ["{k}near", "a", "b", "c"]
        paths = ["default/" + quote(source) for source in sources]
        alice.spread([(path, "earlier") for path in paths])
        for value, path in [("old", "default/k"), *enumerate(paths)]:
            # Within a millisecond, the offsets of two shards have no order.
            node.advance_clock(1)
            alice.append(path, value)
        reader = Events(node, "/default/subscribe/k")
        reader.expect("following")
        for number, source in enumerate(sources):
            redis("RENAME", source, "k")
            reader.expect("reset", key="k")
            assert reader.values(1) == [number]


def test_after_reset_a_reader_gets_no_entry_before_its_offset(home):
    with start(home) as node:
        alice = Writer(node)
        values = [f"{number:1000}" for number in range(60)]
        offsets = alice.append("t/k", *values)
        for seen in [0, 20, 58, 59]:
            unknown = offsets[seen][:-1] + "7"
            reader = Events(node, f"/t/subscribe/k?from={unknown}")
            reader.expect("reset", key="k", offset=unknown)
            assert reader.backlog() == values[seen + 1 :]
            assert alice.do(200, "GET", f"/t/key/k?from={unknown}")["offset"] == unknown
        from_future = Events(node, "/t/subscribe/k?from=" + "9" * 16 + "_" + "9" * 16)
        from_future.expect("reset", offset=offsets[-1])
        from_future.expect("following")
        alice.append("t/k", "new")
        assert [reader.values(1), from_future.values(1)] == [["new"], ["new"]]


def test_one_websocket_appends_and_follows_many_logs(home):
    with start(home) as node:
        assert Talk(node).request("append", key="a", value=1)["status"] == 401
        talk = Talk(node, token=Writer(node).own)
        answers = [
            talk.request("append", key=key, value=number, keep=5, keepFor="1h", ttl="1h")
            for number in range(8)
            for key in "abcd"
        ]
        assert {answer["status"] for answer in answers} == {201}
        for members in [{"keep": "x"}, {"keepBytes": -1}, {"from": "start"}]:
            assert talk.request("append", key="a", value=1, **members)["status"] == 400
        for members in [{"prefix": "a", "from": "start"}, {"keys": ["a", "b"], "from": ZERO}, {"key": "a", "from": 1}]:
            assert talk.request("subscribe", **members)["status"] == 400
        talk.request("subscribe", key="a", **{"from": answers[-8]["offset"]})
        assert talk.backlog() == [7]
        talk.request("subscribe", keys=["b", "c"], **{"from": -2})
        assert talk.by_key(4) == {"b": [6, 7], "c": [6, 7]}
        talk.expect("following")
        talk.request("subscribe", prefix="a", initial=False)
        talk.request("unsubscribe", key="b")
        for key in "bacc":
            offset = talk.request("append", key=key, value=key)["offset"]
            if key != "b":
                talk.expect("Appended", key=key, offset=offset)


def test_a_repeated_idempotency_key_appends_nothing(home):
    with start(home) as node:
        alice, bob = Writer(node), Writer(node, "bob")
        Writer(node, "admin").do(200, "PUT", "/t", {"write": "authenticated"})
        for log in ["t/a", "t/b", "t/c", "u/a"]:
            offset, is_replay = alice.append_once(log, 1, "k", headers=["If-None-Match: *"])
            assert is_replay is False
            assert alice.append_once(log, 1, "k", headers=["If-None-Match: *"]) == (offset, True)
            alice.append_once(log, 2, "k", 409)
        assert bob.append_once("t/a", 2, "k")[1] is False
        bob.append_once("u/a", 1, "k", 401)
        alice.append_once("t/a", 3, "k" * 255)
        for key in ["", "k" * 256]:
            alice.append_once("t/a", 4, key, 400)
        alice.append_once("t/a", 4, "refused", 412, ["If-None-Match: *"])
        assert alice.append_once("t/a", 4, "refused")[1] is False
        assert Events(node, "/t/subscribe/a?from=start").backlog() == [1, 2, 3, 4]
        alice.do(200, "DELETE", "/t/key/a")
        assert alice.append_once("t/a", 1, "k")[1] is True
        alice.do(404, "GET", "/t/key/a")


def test_an_idempotency_key_lasts_five_minutes_through_a_trim_and_a_crash(home):
    with start(home) as node:
        alice = Writer(node)
        first = {
            log: alice.append_once(f"t/{log}?keep=1", "x" * size, "k")[0] for log, size in [("a", 1), ("b", 50_000)]
        }
        alice.spread([("t/a", 2), ("t/b", 2)])
        node.kill()
    with start(home, "--test-routes", shards=3) as node:
        node.advance_clock(200)
        alice = Writer(node)
        assert alice.append_once("t/a", "x", "k") == (first["a"], True)
        assert alice.append_once("t/b", "x" * 50_000, "k") == (first["b"], True)
        node.advance_clock(101)
        assert Writer(node).append_once("t/a", "other", "k")[1] is False


def test_idempotency_keys_count_against_the_quota_until_they_expire(home):
    with start(home, "--quota-bytes", "32KiB", "--test-routes") as node:

        def append(writer, key):
            return writer.request(
                "POST", "/t/append/k?keep=1", {"value": 1}, writer.own, [f"Idempotency-Key: {key}"]
            ).status

        alice = Writer(node)
        assert {append(alice, key) for key in range(400)} == {201, 507}
        assert alice.append_once("t/k", 1, 0)[1] is True
        node.advance_clock(301)
        alice = Writer(node)
        for key in range(400, 600):
            until(lambda: append(alice, key) == 201, "expired keys still count")


def test_only_those_who_may_read_a_log_get_its_entries(home):
    with start(home) as node:
        alice, bob = Writer(node), Writer(node, "bob")
        Writer(node, "admin").do(200, "PUT", "/t", {"read": "owner"})
        keys = [f"k{number}" for number in range(4)]
        early = Events(node, "/t/subscribe?from=start&key=mine&key=" + "&key=".join(keys), token=bob.own)
        assert {early.next()["event"] for _ in range(5)} == {"following"}
        under = Events(node, "/t/subscribe", token=bob.own)
        talk = Talk(node, token=bob.own)
        for key in keys:
            alice.append(f"t/{key}", "secret", "secret" * 1000)
            bob.do(403, "GET", f"/t/subscribe/{key}?from=start")
            bob.do(403, "GET", f"/t/key/{key}?from=start")
            bob.expect(401, "GET", f"/t/subscribe/{key}?from=start")
            talk.request("subscribe", key=key, **{"from": "start"})
            assert Events(node, f"/t/subscribe/{key}?from=-2", token=alice.own).values(1) == ["secret"]
        talk.request("subscribe", key="mine", **{"from": "start"})
        talk.expect("following", key="mine")
        bob.append("t/mine", "his")
        for reader in [early, under, talk]:
            assert reader.values(1) == ["his"]


def test_entries_of_redis_are_objects(home):
    with start(home) as node:
        redis = Redis(node)
        redis("XADD", "hidden", "*", "n", "secret")
        Events(node, "/default/subscribe/hidden?from=start").expect("following", offset=ZERO)
        Writer(node, "admin").do(200, "PUT", "/default", {"read": "public"})
        reader = Events(node, "/default/subscribe/jobs?from=start")
        reader.expect("following")
        ids = [redis("XADD", "jobs", "*", "n", number, "text", 'a\n"b"') for number in range(3)]
        assert reader.values(3) == [{"n": str(number), "text": 'a\n"b"'} for number in range(3)]
        redis("XDEL", "jobs", ids[2])
        redis("EXPIRE", "jobs", 1000)
        redis("XADD", "jobs", "*", "n", "last")
        assert reader.values(1) == [{"n": "last"}]
        assert [value["n"] for value in Events(node, "/default/subscribe/jobs?from=start").backlog()] == [
            "0",
            "1",
            "last",
        ]


def test_a_closed_log_says_so_after_its_last_entry(home):
    with start(home) as node:
        alice = Writer(node)
        offset = alice.append("t/answer", "one\ntwo")[0]
        reader, raw = [Events(node, "/t/subscribe/answer?from=start" + form) for form in ["", "&raw=true&event=token"]]
        assert (reader.backlog(), raw.link.message(), raw.link.message()[0]) == (
            ["one\ntwo"],
            ("token", "one\ntwo"),
            "following",
        )
        offset = alice.append("t/answer", {"value": 3})[0]
        alice.expect(204, "POST", "/t/log/answer", None, alice.own, ["Stream-Closed: true", "Content-Length: 0"])
        assert (raw.link.message(), raw.link.message()[0]) == (("token", '{"value":3}'), "closed")
        reader.expect("Appended")
        reader.expect("Closed", offset=offset)
        Events(node, "/t/subscribe/answer", reader.link.id).expect("Closed", offset=offset)
        alice.do(409, "POST", "/t/append/answer", {"value": 1})


@pytest.mark.needs("curl")
def test_a_long_log_streams_over_http2(home):
    with start(home) as node:
        values = [f"{number:500}" for number in range(1500)]
        alice = Writer(node)
        alice.append("t/k", *values[:1000])
        with subprocess.Popen(
            [
                "curl",
                "-sN",
                "-m",
                "60",
                "--http2-prior-knowledge",
                f"http://127.0.0.1:{node.port}/t/subscribe/k?from=start",
            ],
            stdout=subprocess.PIPE,
        ) as curl:
            reader = Reader(EventReader(line[:-1] for line in curl.stdout))
            try:
                assert reader.backlog() == values[:1000]
                alice.append("t/k", *values[1000:])
                assert reader.values(500) == values[1000:]
            finally:
                curl.kill()


def test_in_a_cluster_all_nodes_append_and_an_id_resumes_on_any(home):
    with ExitStack() as stack:
        nodes = [Member(number, [binary(), "--engine", engine()], home) for number in range(1, 4)]
        for node in nodes:
            stack.callback(node.kill)
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
        admin = Writer(nodes[0], "admin")
        eventually(
            lambda: admin.request("PUT", "/strong", {"consistency": "strong"}, admin.own).status == 200,
            "the table does not become strong",
        )
        writers = [Writer(node, "admin") for node in nodes]
        for table in ["ordered", "strong"]:
            path, entries = f"/{table}/subscribe/k?from=start", []
            steady, under = Events(nodes[2], path), Events(nodes[1], f"/{table}/subscribe?initial=false")
            steady.expect("following")
            last_id = None
            for turn in range(6):
                values = [f"{turn} {number:300}" for number in range(40)]
                entries += zip(writers[turn % 3].append(f"{table}/k", *values), values)
                # The reader leaves the node that wrote before the next one can have the entries.
                for node, part in [(nodes[turn % 3], values[:30]), (nodes[(turn + 1) % 3], values[30:])]:
                    reader = Events(node, path, last_id)
                    assert reader.by_key(len(part)) == {"k": part}
                    last_id = reader.link.id
                    reader.link.close()
            assert entries == sorted(entries)
            for reader in [steady, under]:
                assert [(event["offset"], event["value"]) for event in (reader.next() for _ in entries)] == entries
