"""Our Python client: requests, files, streams and retries, with Client and with AsyncClient.

test_own_clients.py has the tests with restarts and a broken network.
"""

import asyncio
import contextlib
import itertools
import json
import pathlib
import ssl
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from unittest import mock

import httpx
import pytest

import needletail
from clients.node import ADMIN, Node
from clients.own_client import KINDS, clients_of, refusal
from harness import MEASURING, TIMEOUT_S, TOP
from harness.node import binary
from harness.ports import free_port
from harness.receiver import Receiver
from needletail import Client, Refused

SECRET = "0123456789abcdef" * 2
sign = partial(needletail.sign_token, SECRET)


@pytest.fixture(params=KINDS)
def kind(request):
    with clients_of(request.param) as make:
        yield make


def address(node):
    return f"http://{node.address}"


def test_a_stream_backs_off_for_at_most_5_s():
    class Enough(Exception):
        pass

    with mock.patch.object(needletail, "time", wraps=time) as clock, mock.patch.object(needletail, "random") as dice:
        # Each backoff is as long as it can be.
        dice.random.return_value = 1
        clock.sleep.side_effect = [None] * 5 + [Enough]
        with Client(f"http://127.0.0.1:{free_port()}") as client, contextlib.suppress(Enough):
            next(client.watch("t"))
    assert [call.args[0] for call in clock.sleep.call_args_list] == [1, 2, 4, 5, 5, 5]


def test_takes_any_text_as_a_key(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        keys = ["José", "a b", "a/../b", "..", ".", "100%", "a?b#c", "a+b*", "/x//"]
        for key in keys:
            assert client.put("t", key, key, if_version=0)["owner"] == "app:17"
            assert client.get("t", key)["value"] == key
            assert next(client.watch("t", key))["key"] == key
        assert sorted(client.request("GET", "/t/keys")) == sorted(keys)
        client.put("ids", 19, 1)
        assert client.get("ids", "19")["value"] == 1
        late = refusal(client.put, "t", "a b", 1, if_version=0)
        assert (late.status, late.record["value"]) == (412, "a b")
        client.delete("t", "absent")
        assert client.get("t", "absent") is None


def test_moves_files_and_follows_a_log(kind, home):
    source, copy, data = pathlib.Path(home, "a"), pathlib.Path(home, "b"), bytes(range(256)) * 1000
    source.write_bytes(data)
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), lambda: sign(17))
        assert client.upload("app:17/my pictures/é.jpg", source)["type"] == "image/jpeg"
        client.download("app:17/my pictures/é.jpg", copy)
        assert refusal(client.download, "app:17/absent", copy).status == 404
        assert (copy.read_bytes(), len(list(copy.parent.iterdir()))) == (data, 2)
        assert refusal(client.upload, "app:17/../../t/key/k", b"{}").status == 400

        values = ["a\u2028b\x85c\r\n", "é" * 100_000, None]
        client.create_log("t", "log", idle_seconds=3600)
        for value in values:
            client.append("t", "log", value)
        client.close_log("t", "log")
        assert refusal(client.append, "t", "log", "more").status == 409
        assert [entry["value"] for entry in client.follow("t", "log", "start")] == values


def test_stops_watching_when_its_user_is_signed_out(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        kind(address(node), sign("setup", role="admin")).set_rules("inbox", read="granted", write="granted")
        backend = kind(address(node), sign("backend", role="backend", write=["inbox/*"]))
        tokens = {sid: sign(17, sid=sid, read=["inbox/17"]) for sid in ("laptop", "phone")}
        backend.put("inbox", "17", "hello")
        changes = kind(address(node), lambda: tokens.get("laptop")).watch("inbox", "17")
        assert next(changes)["value"]["value"] == "hello"
        old = tokens.pop("laptop")
        assert backend.revoke(17, sid="laptop")["known"] is True
        assert backend.revoke("nobody")["known"] is False
        assert refusal(next, changes).status == 401
        assert refusal(kind(address(node), old).get, "inbox", "17").status == 401
        assert kind(address(node), tokens["phone"]).get("inbox", "17")["value"] == "hello"


def test_appends_once_under_its_callers_key(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        append = partial(client.append, "t", "log", idempotency_key="invoice 7")
        assert append("ready") == append("ready")
        assert refusal(append, "paid").status == 409
        client.append("t", "log", "ready")
        client.append("t", "log", "ready")
        assert client.get("t", "log")["value"]["count"] == 3


def test_repeats_an_append_with_the_same_key_on_new_connections(kind):
    def accept(_):
        return 201, {"Content-Type": "application/json"}, b'{"offset":"7"}'

    with Receiver() as node:
        answers = iter(
            [lambda _: (503, {}, b'{"error":"No majority"}'), lambda _: (502, {}), node.hang_up, lambda _: (504, {})]
        )
        node.replies["/t/append/k"] = lambda post: next(answers, accept)(post)
        client = kind(node.url)
        assert client.append("t", "k", 1) == "7"
        assert len({(post.headers["idempotency-key"], post.body) for post in node.posts}) == 1
        # The next call does not return to the node that answered 503.
        client.append("t", "k", 1)
        assert len({post.port for post in node.posts}) == 6


def test_pages_through_a_log_and_deletes_an_entry(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        assert client.entries("t", "a/é?") == {"entries": [], "more": False, "version": 0, "unread": 0, "revision": 0}
        entries = [{"offset": client.append("t", "a/é?", number), "value": number} for number in range(23)]
        entries.reverse()
        assert client.entries("t", "a/é?") == {"entries": entries[:20], "more": True, "version": 23}
        assert client.delete_entry("t", "a/é?", entries[21]["offset"]) is True
        assert client.delete_entry("t", "a/é?", entries[21]["offset"]) is False
        assert client.entries("t", "a/é?", before=entries[19]["offset"], limit=2) == {
            "entries": [entries[20], entries[22]],
            "more": False,
            "version": client.get("t", "a/é?")["version"],
        }
        assert refusal(kind(address(node)).delete_entry, "t", "a/é?", entries[0]["offset"]).status == 401


def rows(page):
    return [(entry.get("id"), entry["state"], entry["value"]) for entry in page["entries"]]


def test_replaces_and_withdraws_an_entry_by_its_id(kind):
    like = "like/é &id=7+%"
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        assert refusal(client.append, "t", "k", 1, id=like).status == 409
        first = client.append("t", "k", 1, id=like, keep=50)
        events = client.follow("t", "k", "start")
        assert next(events)["id"] == like
        client.mark("t", "k", up_to=first)
        client.append("t", "k", 2, id=like, quiet=True)
        replacement = next(events)
        assert (replacement["id"], replacement["replaces"], replacement["value"]) == (like, first, 2)
        assert rows(client.entries("t", "k")) == [(like, "read", 2)]
        client.append("t", "k", 3, id=like)
        assert rows(client.entries("t", "k")) == [(like, "unread", 3)]
        assert [client.withdraw("t", key, like) for key in ("k", "k", "absent")] == [True, False, False]
        assert rows(client.entries("t", "k")) == []


def test_replaces_an_entry_in_many_inboxes(kind):
    with Node("--shards", "2", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        announce = partial(client.append_many, "t", ["a", "b"], id="news", keep=50)
        client.mark("t", "a", up_to=announce("tpyo")["offsets"]["a"])
        assert announce("typo", quiet=True)["errors"] == {}
        assert rows(client.entries("t", "a")) == [("news", "read", "typo")]
        assert rows(client.entries("t", "b")) == [("news", "unread", "typo")]


def test_signs_a_token_that_only_marks_and_reads_pages_by_state(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        kind(address(node), sign("setup", role="admin")).set_rules("inbox", read="granted", write="granted")
        backend = kind(address(node), sign("backend", role="backend", write=["inbox/*"]))
        user = kind(address(node), sign(17, read=["inbox/17"], mark=["inbox/17"]))
        for state in "unread", "read", "archived":
            offset = backend.append("inbox", "17", state, keep=50)
            assert user.mark("inbox", "17", offset, state) == 1
        assert refusal(user.append, "inbox", "17", "forged").status == 403
        assert rows(user.entries("inbox", "17", state="archived")) == [(None, "archived", "archived")]
        page = user.entries("inbox", "17", state=["unread", "read"])
        assert (rows(page), page["unread"]) == ([(None, "read", "read"), (None, "unread", "unread")], 1)


def test_marks_several_entries_or_all_up_to_one(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        offsets = [client.append("t", "k", number, keep=50) for number in range(5)]
        assert client.mark("t", "k", iter(offsets[:2]), "archived") == 3
        assert client.mark("t", "k", up_to=offsets[3]) == 1
        assert [state for _, state, _ in rows(client.entries("t", "k"))] == ["unread"] + ["read"] * 2 + ["archived"] * 2
        assert refusal(client.mark, "t", "k").status == 400
        assert refusal(client.mark, "t", "absent", offsets).status == 404


def test_reads_an_entry_by_its_id_and_appends_only_if_the_log_is_unchanged(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        append = partial(client.append, "t", "k", id="a&b", keep=50)
        absent = client.entries("t", "k", id="a&b")
        offset = append(1, if_version=absent["version"])
        assert refusal(append, 2, if_version=absent["version"]).status == 412
        client.append("t", "k", "another entry")
        page = client.entries("t", "k", id="a&b")
        assert (rows(page), rows(client.entries("t", "k", id="absent"))) == ([("a&b", "unread", 1)], [])
        client.mark("t", "k", offset)
        assert refusal(append, 2, if_version=page["version"]).status == 412
        # After a lost reply, the repeat must not fail on the version that its first attempt has changed.
        once = partial(append, 2, if_version=client.entries("t", "k")["version"], idempotency_key="second")
        assert once() == once()


def test_writes_and_reads_a_time_as_a_datetime(kind):
    noon = datetime(2024, 2, 29, 12, 0, 0, 123_000, timezone(timedelta(hours=9)))
    times = [noon + timedelta(milliseconds=number) for number in range(3)]
    with Node("--shards", "1", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        client.append("t", "k", 0, time=times[0], state="archived", keep=50)
        client.append_many("t", ["k"], 1, time=times[1], state="read")
        client.append_entries("t", [{"key": "k", "value": 2, "time": times[2]}])
        expected = list(zip(times, ["archived", "read", "unread"]))
        entries = client.entries("t", "k")["entries"][::-1]
        assert [(entry["time"], entry["state"]) for entry in entries] == expected
        assert entries[0]["time"].tzinfo == UTC
        events = client.subscribe("/t/subscribe/k?from=start&states=true")
        assert [next(events)["time"] for _ in times] == times
        assert refusal(client.append, "t", "k", 3, time=noon).status == 409
        with pytest.raises(ValueError, match="time zone"):
            client.append("t", "k", 3, time=datetime(2025, 1, 1))
        with pytest.raises(ValueError, match="needs a key"):
            client.append_entries("t", [{"key": None, "value": 1}])


def test_no_entry_is_sent_behind_one_that_got_507(kind):
    with Node("--shards", "1", "--quota-bytes", "20000", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign("alice"))
        # The last entry goes into a request of its own, and would fit the quota.
        values = ["x" * 30_000, *[1] * 100]
        result = client.append_entries("t", [{"key": "k", "value": value} for value in values])
        assert [error["status"] for error in result["errors"].values()] == [507] * 101


def test_appends_without_hooks(kind):
    with Node("--shards", "1", JWT_SECRET=SECRET) as node, Receiver() as receiver:
        client = kind(address(node), sign("setup", role="admin"))
        client.request("PUT", "/hooks/all", {"topics": ["t/*"], "url": receiver.url + "/hook"})
        client.append("t", "k", "muted", hooks=False)
        client.append_many("t", ["k"], "muted", hooks=False)
        client.append_entries("t", [{"key": "k", "value": "muted", "hooks": False}, {"key": "k", "value": "sent"}])
        # A log's entries arrive in order.
        assert receiver.wait("/hook", 1)[0].json["value"] == "sent"
        assert client.get("t", "k")["value"]["count"] == 4


def test_appends_to_many_logs_and_names_those_that_refuse(kind):
    with Node("--shards", "2", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        client.put("t", "record", 1)
        client.append("t", "7", "old")
        notify = partial(client.append_many, "t", [7, "7", 'é"/..', "record"], None, keep=1, idempotency_key="notice 1")
        result = notify()
        assert notify() == result
        assert {key: error["status"] for key, error in result["errors"].items()} == {"record": 409}
        for key in "7", 'é"/..':
            assert client.entries("t", key)["entries"] == [
                {"offset": result["offsets"][key], "state": "unread", "time": mock.ANY, "value": None}
            ]
        assert client.append_many("t", [], 1) == {"offsets": {}, "errors": {}}
        assert refusal(kind(address(node)).append_many, "t", ["7"], 1).status == 401


def test_splits_a_batch_that_is_too_long_for_its_node(kind):
    with Node("--shards", "1", "--max-value", "1KiB", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        keys = [f"{number:0500}" for number in range(500)]
        assert sorted(client.append_many("t", keys, 1)["offsets"]) == keys
        assert refusal(client.append_many, "t", ["a", "b"], "x" * 2000).status == 413


def batch_reply(post, **statuses):
    """A stand-in's reply, in which the named keys fail."""
    offsets = {key: "7" for key in post.json["keys"] if key not in statuses}
    errors = {key: {"status": status, "error": "No"} for key, status in statuses.items()}
    return 200, {"Content-Type": "application/json"}, json.dumps({"offsets": offsets, "errors": errors}).encode()


def test_keeps_each_request_of_a_batch_within_the_limits(kind):
    def request_sizes(key_count, value):
        with Receiver() as node:
            node.replies["/t/append"] = batch_reply
            assert len(kind(node.url).append_many("t", range(key_count), value)["offsets"]) == key_count
            assert len({post.headers["idempotency-key"] for post in node.posts}) == 1
            return [len(post.json["keys"]) for post in node.posts]

    assert request_sizes(2001, 1) == [1000, 1000, 1]
    # With its quotes, this value takes exactly 1 MiB.
    assert request_sizes(17, "é" * (2**19 - 1)) == [16, 1]


def test_repeats_a_batch_after_a_lost_reply_and_then_only_its_keys_with_503(kind):
    with Receiver() as node:
        answers = iter(
            [
                node.hang_up,
                partial(batch_reply, b=503, c=503, d=507),
                partial(batch_reply, c=503),
                node.hang_up,
                batch_reply,
            ]
        )
        node.replies["/t/append"] = lambda post: next(answers)(post)
        result = kind(node.url).append_many("t", ["a", "b", "c", "d"], 1)
        assert result == {"offsets": {"a": "7", "b": "7", "c": "7"}, "errors": {"d": {"status": 507, "error": "No"}}}
        assert ["".join(post.json["keys"]) for post in node.posts] == ["abcd", "abcd", "bc", "c", "c"]
        assert len({post.headers["idempotency-key"] for post in node.posts}) == 1
        assert len({post.port for post in node.posts}) == 5


def test_reports_a_batch_whose_retry_time_has_ended(kind):
    with Receiver() as node:
        client = kind(node.url, retry_for=0)
        node.replies["/t/append"] = partial(batch_reply, b=503)
        assert client.append_many("t", ["a", "b"], 1) == {
            "offsets": {"a": "7"},
            "errors": {"b": {"status": 503, "error": "No"}},
        }
        node.replies["/t/append"] = 503
        assert refusal(client.append_many, "t", ["a", "b"], 1).status == 503


def test_a_string_is_not_taken_for_a_list_of_keys():
    with pytest.raises(TypeError):
        Client(retry_for=0).append_many("inbox", "17", "for user 17, not for users 1 and 7")


def stored(client, key):
    """The offset and value of each entry of a log, oldest first."""
    page = client.entries("t", key, limit=1000)
    assert not page["more"]
    return [(entry["offset"], entry["value"]) for entry in reversed(page["entries"])]


def check_stored_once_and_in_order(client, entries, result):
    logs = {}
    for entry, offset in zip(entries, result["offsets"], strict=True):
        if offset:
            logs.setdefault(entry["key"], []).append((offset, entry["value"]))
    assert {key: stored(client, key) for key in logs} == logs


def test_appends_different_entries_and_names_the_positions_of_those_that_fail(kind):
    with Node("--shards", "2", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        client.put("t", "record", 1)
        entries = [
            {"key": 7, "value": None, "id": "first", "state": "read", "time": None},
            {"key": "record", "value": 1},
            {"key": 'é"/..', "value": 2},
            {"key": "7", "value": 3},
        ]
        result = client.append_entries("t", iter(entries), keep=50)
        assert [offset is None for offset in result["offsets"]] == [False, True, False, False]
        assert {position: error["status"] for position, error in result["errors"].items()} == {1: 409}
        assert rows(client.entries("t", "7")) == [(None, "unread", 3), ("first", "read", None)]
        assert stored(client, 'é"/..') == [(result["offsets"][2], 2)]
        assert client.append_entries("t", []) == {"offsets": [], "errors": {}}
        # In the request, the malformed entry is the second one.
        malformed = refusal(client.append_entries, "t", [*entries[:3], {"key": 7, "value": 1, "state": "lost"}])
        assert (malformed.status, str(malformed).startswith("entries[3]")) == (400, True)


def test_splits_entries_that_are_too_long_for_their_node_and_can_repeat_them(kind):
    # Every second entry goes to one log, whose entries need several requests.
    entries = [{"key": "long" if n % 2 else f"short {n % 100}", "value": f"{n:0800}"} for n in range(600)]
    entries[301] = {"key": "long", "value": "x" * 100_000}
    with Node("--shards", "2", "--max-value", "1KiB", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign(17))
        # The node takes no longer idempotency key.
        send = partial(client.append_entries, "t", idempotency_key="k" * 255)
        result = send(entries)
        assert {position: error["status"] for position, error in result["errors"].items()} == {301: 413}
        assert send(entries) == result
        # Without the other logs the requests differ, but the node still knows each entry.
        assert send(entries[1::2])["offsets"] == result["offsets"][1::2]
        check_stored_once_and_in_order(client, entries, result)


def entries_reply(post, failures=()):
    """A stand-in's reply. An entry's offset is its value, and the entries whose values are in `failures` get 503."""
    values = [entry["value"] for entry in post.json["entries"]]
    offsets = [None if value in failures else str(value) for value in values]
    errors = {index: {"status": 503, "error": "No"} for index, value in enumerate(values) if value in failures}
    return 200, {"Content-Type": "application/json"}, json.dumps({"offsets": offsets, "errors": errors}).encode()


def test_keeps_each_request_of_entries_within_the_limits(kind):
    def requests(keys, value=1):
        """The number of entries in each request, and the number of idempotency keys."""
        with Receiver() as node:
            node.replies["/t/append"] = entries_reply
            assert kind(node.url).append_entries("t", [{"key": key, "value": value} for key in keys])["errors"] == {}
            headers = {post.headers["idempotency-key"] for post in node.posts}
            return [len(post.json["entries"]) for post in node.posts], len(headers)

    assert requests(range(2001)) == ([1000, 1000, 1], 1)
    assert requests(range(5), "x" * 400_000) == ([2, 2, 1], 1)
    assert requests("abcdefghijk" * 100) == ([1000, 100], 1)
    assert requests("ab" * 120) == ([120, 120], 2)
    assert requests("a" * 240) == ([60] * 4, 4)
    assert requests("a" * 4, "x" * 400_000) == ([2, 2], 2)


def test_stores_entries_once_and_in_order_despite_lost_replies_and_503(kind):
    """A proxy passes each request to a real node, and spoils two of three replies."""

    def forward(post):
        headers = {name: post.headers[name] for name in ("authorization", "content-type", "idempotency-key")}
        reply = httpx.post(address(node) + post.path, content=post.body, headers=headers, timeout=TIMEOUT_S)
        fields = reply.json()
        if reply.is_success:
            fault = next(faults)
            if fault == "lost":
                raise ConnectionError
            if fault == "503":
                fields["offsets"][-1] = None
                fields["errors"][len(fields["offsets"]) - 1] = {"status": 503, "error": "it may still take effect"}
        return reply.status_code, {"Content-Type": "application/json"}, json.dumps(fields).encode()

    faults = itertools.cycle(["lost", "503", None])
    entries = [{"key": "long" if n % 2 else f"short {n % 10}", "value": n} for n in range(60)]
    with (
        mock.patch.object(needletail, "_BATCH_ENTRIES_MAX", 20),
        Node("--shards", "2", JWT_SECRET=SECRET) as node,
        Receiver() as proxy,
    ):
        proxy.replies["/t/append"] = forward
        result = kind(proxy.url, sign(17)).append_entries("t", entries)
        assert (result["errors"], len(proxy.posts) >= 9) == ({}, True)
        check_stored_once_and_in_order(kind(address(node), sign(17)), entries, result)


def test_repeats_all_entries_of_a_log_with_503_and_keeps_the_offsets_that_it_has(kind):
    entries = [{"key": key, "value": number} for number, key in enumerate("abab")]
    with Receiver() as node:
        answers = iter([partial(entries_reply, failures=[3]), partial(entries_reply, failures=[1, 3])])
        node.replies["/t/append"] = lambda post: next(answers, lambda _: (403, {}))(post)
        result = kind(node.url).append_entries("t", entries)
        assert result == {"offsets": ["0", "1", "2", None], "errors": {3: {"status": 503, "error": "No"}}}
        sent = [[entry["value"] for entry in post.json["entries"]] for post in node.posts]
        assert sent == [[0, 2, 1, 3], [1, 3], [1, 3]]


def test_sends_no_entry_that_could_overtake_an_unconfirmed_one(kind):
    entries = [{"key": key, "value": number} for number, key in enumerate("aaaab")]
    limits = mock.patch.multiple(needletail, _BATCH_ENTRIES_MAX=2, _RUN_ENTRIES_MAX=2)
    with limits, Receiver() as node:
        node.replies["/t/append"] = partial(entries_reply, failures=[1])
        result = kind(node.url, retry_for=0).append_entries("t", entries)
        assert result["offsets"] == ["0", None, None, None, "4"]
        assert {position: error["status"] for position, error in result["errors"].items()} == {1: 503, 2: 503, 3: 503}
        assert len(node.posts) == 2


def test_does_not_split_entries_that_another_node_may_have_stored(kind):
    with Receiver() as node:
        answers = iter([node.hang_up, lambda _: (413, {})])
        node.replies["/t/append"] = lambda post: next(answers, entries_reply)(post)
        assert refusal(kind(node.url).append_entries, "t", [{"key": "a", "value": 1}] * 2).status == 413


def processor_seconds(work):
    began = time.process_time()
    work()
    return time.process_time() - began


@pytest.mark.gate
@pytest.mark.measure
def test_a_notification_to_50000_inboxes_takes_under_1_s_of_processor_time():
    def notify():
        result = client.append_many("inbox", range(50_000), {"title": "x" * 200}, keep=50)
        assert (len(result["offsets"]), result["errors"]) == (50_000, {})

    for name in KINDS:
        with Node("--shards", "2", JWT_SECRET=SECRET) as node, clients_of(name) as kind:
            client = kind(address(node), sign("backend", role="backend", write=["inbox/*"]))
            seconds = processor_seconds(notify)
            assert [client.get("inbox", key)["value"]["count"] for key in ("0", "10000", "49999")] == [1, 1, 1]
        if MEASURING:
            print(f"{seconds:.2f} s of processor time")
            assert seconds < 1


@pytest.mark.measure
def test_100000_different_notifications_take_at_most_5_s_of_processor_time(kind):
    def notify():
        entries = (
            {"key": number % 60_000, "value": {"title": f"Order {number}", "body": "x" * 170}, "id": f"order/{number}"}
            for number in range(100_000)
        )
        result = client.append_entries("inbox", entries, keep=50)
        assert (len(result["offsets"]), result["errors"]) == (100_000, {})

    with Node("--shards", "2", JWT_SECRET=SECRET) as node:
        client = kind(address(node), sign("backend", role="backend", write=["inbox/*"]))
        seconds = processor_seconds(notify)
        assert [client.get("inbox", key)["value"]["count"] for key in ("0", "39999", "59999")] == [2, 2, 1]
    print(f"{seconds:.2f} s of processor time")
    assert seconds <= 5


async def test_gathered_requests_share_8_connections_beside_any_number_of_streams():
    # On a busy machine, a request would otherwise count as slow.
    with (
        mock.patch.object(needletail, "_SLOT_SECONDS_MAX", 3600),
        Node("--shards", "1", JWT_SECRET=SECRET) as node,
        Receiver() as stand_in,
    ):
        async with needletail.AsyncClient(stand_in.url) as client:
            await asyncio.gather(*(client.publish("t", "k", number) for number in range(100)))
        assert (len(stand_in.posts), len({post.port for post in stand_in.posts}) <= 8) == (100, True)

        async with needletail.AsyncClient(address(node), sign(17)) as client:
            await client.append("t", "log", 1)
            streams = [client.follow("t", "log", "start") for _ in range(20)]
            await asyncio.gather(*map(anext, streams))
            await client.append("t", "log", 2)
            assert [entry["value"] for entry in await asyncio.gather(*map(anext, streams))] == [2] * 20
            await asyncio.gather(*(stream.aclose() for stream in streams))


async def test_requests_that_hang_do_not_block_the_others():
    with Receiver() as node:
        node.replies["/t/publish/frozen"] = node.never
        async with needletail.AsyncClient(node.url, timeout=3600) as client:
            frozen = [asyncio.create_task(client.publish("t", "frozen", 1)) for _ in range(10)]
            await asyncio.to_thread(node.wait, "/t/publish/frozen", 10)
            await asyncio.wait_for(client.publish("t", "k", 1), TIMEOUT_S)
            for task in frozen:
                task.cancel()
            await asyncio.wait(frozen)


def test_an_append_leaves_a_frozen_node_after_5_s_and_gives_up_after_a_minute():
    def attempts(**settings):
        def wait(seconds):
            clock.monotonic.return_value += seconds

        def time_out(request, **_):
            timeouts.append(request.extensions["timeout"]["read"])
            wait(timeouts[-1])
            raise httpx.ReadTimeout("frozen")

        timeouts = []
        with (
            mock.patch.object(needletail, "time") as clock,
            mock.patch.object(httpx.Client, "send", side_effect=time_out),
        ):
            clock.monotonic.return_value = 0
            clock.sleep.side_effect = wait
            with Client(**settings) as client, contextlib.suppress(httpx.ReadTimeout):
                client.append("t", "k", 1)
        return [round(seconds) for seconds in timeouts], round(clock.monotonic())

    timeouts, seconds = attempts()
    assert (timeouts[:5], seconds) == ([5, 5, 10, 15, 15], 60)
    assert attempts(retry_for=0) == ([5], 5)
    # The node forgets the key after 300 s.
    assert attempts(retry_for=3600)[1] <= 240


def test_a_follower_goes_on_at_its_offset_and_returns_within_a_second_of_a_crash():
    def crash():
        yield b'retry: 2000\n\nevent: reset\ndata: {"table":"t","key":"k","offset":"05"}\n\n'
        raise httpx.ReadError("killed")

    bodies = [crash(), b"retry: 300\nevent: bye\ndata: {}\n\n", b'data: {"event":"Closed"}\n\n']
    replies = [httpx.Response(200, content=body) for body in bodies]
    with (
        mock.patch.object(needletail, "time", wraps=time) as clock,
        mock.patch.object(httpx.Client, "send", side_effect=replies) as send,
    ):
        clock.sleep.return_value = None
        assert list(Client().follow("t", "k", "05")) == []
    after_crash, after_bye = [call.args[0] for call in clock.sleep.call_args_list]
    assert (after_crash <= 1, after_bye) == (True, 0.3)
    assert [call.args[0].url.params["from"] for call in send.call_args_list] == ["05"] * 3


def test_a_stream_keeps_its_place_in_a_crowd_after_a_refusal_or_a_crash_and_while_the_node_is_down():
    def crash(retry_ms):
        yield b"retry: %d\n" % retry_ms
        raise httpx.ReadError("killed")

    down = httpx.ConnectError("refused")
    bodies = [b"retry: 9000\n", down, crash(20_000), down, crash(2000), b'data: {"event":"Closed"}\n\n']
    replies = [body if body is down else httpx.Response(200, content=body) for body in bodies]
    with (
        mock.patch.object(needletail, "time", wraps=time) as clock,
        mock.patch.object(httpx.Client, "send", side_effect=replies),
    ):
        clock.sleep.return_value = None
        assert list(Client().follow("t", "k", "05")) == []
    *in_crowd, alone = [call.args[0] for call in clock.sleep.call_args_list]
    assert (in_crowd, alone <= 5) == ([9, 9, 20, 20], True)


def test_repeats_a_message_only_if_it_was_not_sent(kind):
    """A stand-in for the node, below a path prefix."""

    def posts(call, path, first):
        answers = iter([first, lambda _: (204, {})])
        with Receiver() as node:
            node.replies["/live" + path] = lambda post: next(answers)(post)
            try:
                call(kind(node.url + "/live", retry_for=60))
            except (Refused, httpx.TransportError):
                pass
            return node.at("/live" + path)

    publish = partial(posts, lambda client: client.publish("t", "k", 1), "/t/publish/k")
    refused, accepted = publish(lambda _: (429, {"Retry-After": "1"}))
    assert accepted.at - refused.at >= 1
    assert len(publish(lambda _: (503, {"Retry-After": "0"}))) == 2
    unconfirmed = b'{"error":"The node that holds this key did not confirm the change: it may still take effect"}'
    for unknown in [
        Receiver.hang_up,
        lambda _: (502, {}),
        lambda _: (503, {}),
        lambda _: (504, {}),
        lambda _: (503, {"Retry-After": "0"}, unconfirmed),
    ]:
        assert len(publish(unknown)) == 1
        assert len(posts(lambda client: client.revoke(17), "/token/revoke", unknown)) == 2
    began = int(time.time())
    (revocation,) = posts(lambda client: client.revoke(17), "/token/revoke", lambda _: (204, {}))
    assert began <= json.loads(revocation.body)["before"] <= time.time()
    assert len(publish(lambda _: (429, {"Retry-After": "3600"}))) == 1
    assert (
        len(
            posts(
                lambda client: client.request("POST", "/t/log/k", [1]),
                "/t/log/k",
                lambda _: (503, {"Retry-After": "0"}),
            )
        )
        == 1
    )


def test_no_token_is_signed_for_a_user_whose_topics_would_open_others():
    with pytest.raises(ValueError):
        sign("*", read=["inbox/*"])


def secure_node(home):
    subprocess.run([binary(), "cert", "--out", home], check=True, stdout=subprocess.DEVNULL)
    node = Node("--shards", "1", "--tls-cert", home + "/cert.pem", "--tls-key", home + "/key.pem", JWT_SECRET=SECRET)
    return node, {
        "url": f"https://{node.address}",
        "token": lambda: sign("backend", role="backend", write=["answers/*"]),
        "verify": ssl.create_default_context(cafile=home + "/ca.pem"),
    }


def test_keeps_its_connection_over_HTTPS(kind, home):
    node, settings = secure_node(home)
    with node:
        wraps, context = [], settings["verify"]
        for name in "wrap_socket", "wrap_bio":
            wraps.append(mock.Mock(wraps=getattr(context, name)))
            setattr(context, name, wraps[-1])
        client = kind(**settings)
        for number in range(20):
            client.append("answers", "42", number)
        assert sum(wrap.call_count for wrap in wraps) == 1


@pytest.mark.all
def test_the_wheel_installs_and_a_typed_program_passes_mypy_strict(home):
    pytest.importorskip("mypy")
    subprocess.run([TOP + "/deploy/package-clients", home], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=home, check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home + "/venv"], check=True)
    python = home + "/venv/bin/python"
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", python]
    subprocess.run([*pip, "install", "--no-compile", *pathlib.Path(home).glob("*.whl")], check=True)
    pathlib.Path(home, "program.py").write_text("""import sys, needletail
with needletail.Client(sys.argv[1]) as client:
    client.log_in("admin", sys.argv[2])
    version: int = client.put("t", "k", 1)["version"]
    wrong: int = client.append("t", "log", 1)  # type: ignore[assignment]
    print(version, "venv" in needletail.__file__)
""")
    with Node("--shards", "1") as node:
        assert subprocess.check_output([python, "-I", "program.py", address(node), ADMIN], cwd=home) == b"1 True\n"
    for target in "program.py", needletail.__file__:
        subprocess.run(
            [sys.executable, "-m", "mypy", "--strict", "--python-executable", python, target], cwd=home, check=True
        )


@pytest.mark.manual
def test_processor_time_of_an_append_over_HTTPS(home):
    async def gather_all():
        async with needletail.AsyncClient(**settings) as client:
            await asyncio.gather(*(client.append("answers", "42", " token") for _ in range(count)))

    async def append_all():
        async with needletail.AsyncClient(**settings) as client:
            for _ in range(count):
                await client.append("answers", "42", " token")

    def measure(name, work):
        print(f"{name}: {processor_seconds(work) / count * 1000:.2f} ms of processor time for each of {count} appends")

    node, settings = secure_node(home)
    with node, Client(**settings) as client:
        count = 2000
        measure("Client", lambda: [client.append("answers", "42", " token") for _ in range(count)])
        measure("AsyncClient", lambda: asyncio.run(append_all()))
        measure("AsyncClient under gather", lambda: asyncio.run(gather_all()))
        assert client.get("answers", "42")["value"]["count"] == 3 * count
