"""POST /TABLE/append"""

import itertools
import socket
from contextlib import closing, suppress

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.node import Node, binary
from harness.receiver import Receiver
from harness.subscribers import Stream

from .sites import BACKEND, OPTIONS, QUOTA_BYTES, ROOT, SECRETS, Site, user

KEYS_MAX = 10_000
BYTES_MAX = 16 << 20
ONCE = ["Idempotency-Key: notice 1"]
#: The node remembers an idempotency key for five minutes.
IDEMPOTENCY_S = 300


def statuses(result):
    assert all(error["error"] for error in result["errors"].values())
    return {key: error["status"] for key, error in result["errors"].items()}


def has_no_log(site, keys):
    assert [site.count(key) for key in keys] == [None] * len(keys)


class Batches:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_batch_appends_to_old_and_new_logs_and_names_their_offsets(self, site):
        keys = site.keys()
        old_keys, new_keys = keys[::2], keys[1::2]
        first = site.batch(old_keys, "first")
        second = site.batch(keys, {"title": "second"})
        assert [first["errors"], second["errors"], sorted(second["offsets"])] == [{}, {}, sorted(keys)]
        for key in old_keys:
            assert site.entries(key) == [
                {"offset": first["offsets"][key], "value": "first"},
                {"offset": second["offsets"][key], "value": {"title": "second"}},
            ]
        for key in new_keys:
            assert site.entries(key) == [{"offset": second["offsets"][key], "value": {"title": "second"}}]

    def test_a_batch_does_not_overtake_the_earlier_appends_of_its_connection(self, site):
        """In a cluster they need several drafts."""
        key = site.key()
        singles = [encode_request("POST", site.path("append", key), {"value": "x" * 30_000}, BACKEND)] * 60
        batch = encode_request("POST", f"/{site.table}/append", {"keys": [key], "value": "last"}, BACKEND)
        with closing(Connection(site.node, LONG_TIMEOUT_S)) as http:
            http.send(b"".join([*singles, batch]))
            offsets = [http.read().json["offset"] for _ in singles] + [http.read().json["offsets"][key]]
        assert offsets == sorted(offsets)

    def test_a_batch_takes_the_parameters_of_a_single_append(self, site):
        keys = site.keys()
        for number in range(3):
            site.batch(keys, number, "?keep=2&keep_bytes=1000&keep_for=1d&ttl=1h")
        for key in keys:
            record = site.request(200, "GET", site.path("key", key)).json
            assert [record["value"][name] for name in ("keep", "keep_bytes", "keep_for_ms")] == [2, 1000, 86_400_000]
            assert ["expires_at" in record, site.values(key)] == [True, [1, 2]]

    def test_keys_that_need_escapes_come_back_as_they_were_sent(self, site):
        keys = ['quote"', "back\\slash", "line\nbreak\t\x01", "é/日本 😀", "{tag}a", "{tag}b", "%2F?#", "\u2028"]
        result = site.batch(keys, 'a "value"\n')
        assert [sorted(result["offsets"]), result["errors"]] == [sorted(keys), {}]
        for key in keys:
            assert site.entries(key) == [{"offset": result["offsets"][key], "value": 'a "value"\n'}]
        assert statuses(site.batch(keys, 1, headers=["If-None-Match: *"])) == dict.fromkeys(keys, 412)

    def test_one_key_without_the_right_refuses_the_whole_batch(self, site):
        *allowed, forbidden = keys = site.keys()
        token = user("writer", write=[f"{site.table}/{key}" for key in allowed])
        site.batch(keys, 1, status=403, token=token)
        site.batch([forbidden, *allowed], 1, status=403, token=token)
        site.batch(allowed, 1, status=401, token=None)
        has_no_log(site, keys)
        assert len(site.batch(allowed, 1, token=token)["offsets"]) == len(allowed)

    def test_one_log_of_another_owner_refuses_the_whole_batch(self, site):
        site.set_rules(write="owner")
        *free, taken = keys = site.keys()
        site.append(taken, "hers", token=user("owner", write=["*"]))
        site.batch(keys, "his", status=401, token=user("intruder", write=["*"]))
        has_no_log(site, free)
        assert site.values(taken) == ["hers"]

    def test_a_log_that_refuses_does_not_stop_the_others(self, site):
        record, closed, over_quota, *others = keys = site.keys()
        site.request(201, "PUT", site.path("key", record), {"value": "no log"})
        site.request(201, "PUT", site.path("log", closed), [], headers=["Stream-Closed: true"])
        value = "x" * (QUOTA_BYTES * 2 // 3)
        site.append(over_quota, value, token=user(f"owner in {site.table}", write=["*"]))
        result = site.batch(keys, value)
        assert [statuses(result), sorted(result["offsets"])] == [
            {record: 409, closed: 409, over_quota: 507},
            sorted(others),
        ]
        assert [site.count(key) for key in keys[1:]] == [0, 1] + [1] * len(others)
        assert site.request(200, "GET", site.path("key", record)).json["value"] == "no log"

    def test_if_none_match_holds_for_each_log(self, site):
        old, *new = keys = site.keys()
        site.append(old, "old")
        result = site.batch(keys, "welcome", headers=["If-None-Match: *"])
        assert [statuses(result), sorted(result["offsets"])] == [{old: 412}, sorted(new)]
        assert site.values(old) == ["old"]

    def test_a_repeated_batch_appends_only_what_is_missing(self, site):
        keys = site.keys()
        single_offset = site.append(keys[0], "notice", headers=ONCE)
        half = site.batch(keys[:6], "notice", headers=ONCE)["offsets"]
        whole = site.batch(keys, "notice", headers=ONCE)
        assert half[keys[0]] == single_offset
        assert {key: whole["offsets"][key] for key in half} == half
        assert site.batch(keys[::-1], "notice", headers=ONCE) == whole
        assert site.append(keys[-1], "notice", headers=ONCE) == whole["offsets"][keys[-1]]
        assert statuses(site.batch(keys, "another value", headers=ONCE)) == dict.fromkeys(keys, 409)
        for key in keys:
            assert site.entries(key) == [{"offset": whole["offsets"][key], "value": "notice"}]

    def test_subscribers_and_webhooks_get_each_entry_of_a_batch_once(self, site):
        keys = site.keys()
        receiver = site.enter_context(Receiver())
        site.request(
            201, "PUT", f"/hooks/{site.table}", {"topics": [f"{site.table}/*"], "url": receiver.url + "/hook"}, ROOT
        )
        site.callback(site.request, 204, "DELETE", f"/hooks/{site.table}", token=ROOT)
        site.batch(keys, "before")
        streams = {key: site.follow(key) for key in keys}
        notice = site.batch(keys, "notice", headers=ONCE)["offsets"]
        site.batch(keys, "notice", headers=ONCE)
        end = site.batch(keys, "end")["offsets"]
        for key, stream in streams.items():
            events = [stream.event(), stream.event()]
            assert [(event["offset"], event["value"]) for event in events] == [
                (notice[key], "notice"),
                (end[key], "end"),
            ]
        posts = [post.json for post in receiver.wait("/hook", 3 * len(keys))]
        for key in keys:
            assert [post["value"] for post in posts if post["key"] == key] == ["before", "notice", "end"]


def test_a_malformed_batch_stores_nothing(site):
    path = f"/{site.table}/append"
    for body in [
        {"keys": ["a", "b", "a"], "value": 1},
        {"keys": ["a", ""], "value": 1},
        {"keys": ["a", "k" * 70_000], "value": 1},
        {"keys": ["a", 7], "value": 1},
        {"keys": "a", "value": 1},
        {"keys": ["a"]},
        {"value": 1},
        ["a"],
        {"keys": ["a"], "value": 1, "keep": 1},
        b'{"keys":["a","\\u0061"],"value":1}',
        b'{"keys":["a"],"value":',
    ]:
        site.request(400, "POST", path, body)
    for query in ["?keep=many", "?keep_for=soon", "?unknown=1"]:
        site.batch(["a"], 1, query, status=400)
    site.batch(["a"], 1, status=400, headers=['If-Match: "1"'])
    assert site.batch([], 1) == {"offsets": {}, "errors": {}}
    assert site.request(200, "GET", f"/{site.table}/count").json == {"count": 0}


def test_a_batch_has_at_most_10000_keys_and_16_MiB(site):
    site.batch(site.keys(KEYS_MAX + 1), 1, status=413)
    # The quotes count too.
    largest = "x" * (BYTES_MAX // 16 - 2)
    site.batch(site.keys(16), largest + "x", status=413)
    assert site.request(200, "GET", f"/{site.table}/count").json == {"count": 0}
    assert len(site.batch(site.keys(16), largest)["offsets"]) == 16
    assert len(site.batch(site.keys(KEYS_MAX), 1)["offsets"]) == KEYS_MAX
    assert site.request(200, "GET", f"/{site.table}/count").json == {"count": KEYS_MAX}


def test_a_batch_outlasts_a_kill_and_its_idempotency_key_lasts_five_minutes(site):
    keys = site.keys()
    first = site.batch(keys, "notice", headers=ONCE)
    site.restart()
    assert site.batch(keys, "notice", headers=ONCE) == first
    assert {site.count(key) for key in keys} == {1}
    site.node.advance_clock(IDEMPOTENCY_S + 1)
    site.batch(keys, "notice", headers=ONCE)
    assert {site.count(key) for key in keys} == {2}


def test_each_key_of_a_batch_counts_against_a_users_rate(start_site):
    site = start_site("--rate", "1/h,20")
    token = user("writer", write=["*"])
    site.batch(site.keys(21), 1, status=413, token=token)
    site.batch(site.keys(12), 1, token=token)
    site.batch(site.keys(12), 2, status=429, token=token)
    assert {site.count(key) for key in site.keys(12)} == {1}
    other = user("other", write=["*"])
    site.batch(site.keys(20), 3, token=other)
    site.append(site.key(), 4, status=429, token=other)
    assert len(site.batch(site.keys(100), 5, token=BACKEND)["offsets"]) == 100


def test_each_log_of_a_batch_counts_against_a_users_quota(start_site):
    site = start_site("--quota-keys", "5")
    keys = site.keys()
    result = site.batch(keys, 1, token=user("writer", write=["*"]))
    assert [len(result["offsets"]), list(statuses(result).values())] == [5, [507] * (len(keys) - 5)]
    has_no_log(site, list(result["errors"]))


def test_a_full_node_names_the_logs_that_it_refused_and_a_repeat_completes_them(start_site):
    site = start_site("--max-memory", "48MiB")
    keys, value = site.keys(100), "x" * 100_000
    for number in itertools.count():
        headers = [f"Idempotency-Key: {number}"]
        result = site.batch(keys, value, headers=headers)
        if result["errors"]:
            break
    assert set(statuses(result).values()) == {507}
    counts = {key: site.count(key) for key in keys}
    assert counts == {key: number + (key in result["offsets"]) for key in keys}
    site.node.argv[site.node.argv.index("48MiB")] = "256MiB"
    site.restart()
    assert site.batch(keys, value, headers=headers)["errors"] == {}
    assert {site.count(key) for key in keys} == {number + 1}


def test_batches_that_wait_for_the_disk_leave_reply_slots_to_other_clients(home):
    faults = Faults(home)
    with (
        Node(binary(), home + "/data", *OPTIONS, env={**SECRETS, **faults.environment}, shards=1) as node,
        Site(node.wait_ready()) as site,
    ):
        # A shard has 16,384 slots, and each batch would like 512.
        connections = [site.enter_context(closing(Connection(node, LONG_TIMEOUT_S))) for _ in range(40)]
        faults.arm("sync", HANG)
        site.callback(faults.disarm, "sync")
        for number, connection in enumerate(connections):
            body = {"keys": [f"{number}/{key}" for key in range(600)], "value": 1}
            connection.send(encode_request("POST", f"/{site.table}/append", body, BACKEND, ["X-Consistency: strong"]))

        key_counts = [0]

        def have_stopped():
            key_counts.append(site.request(200, "GET", "/stats", token=ROOT).json["total_keys"])
            return key_counts[-1] == key_counts[-2] > 4000

        until(have_stopped, "the batches do not wait", node, LONG_TIMEOUT_S, 0.1)
        site.append("bystander", 1)
        faults.disarm("sync")
        assert {len(connection.read().json["offsets"]) for connection in connections} == {600}


def test_a_push_does_not_wait_for_the_link_behind_the_events_of_a_batch(home):
    """The link needs 8 s for all of them."""
    with (
        Node(binary(), home + "/data", *OPTIONS, "--bandwidth", "1Mbit", env=SECRETS, shards=1) as node,
        Site(node.wait_ready()) as site,
    ):

        def listen(key):
            path, token = site.path("subscribe", key) + "?from=end", user(key, read=[f"{site.table}/{key}"])
            stream = site.enter_context(closing(Stream(node, path, token, timeout=LONG_TIMEOUT_S)))
            next(event for event in stream.events() if event["event"] == "following")
            return stream

        def has_event(stream):
            with suppress(BlockingIOError):
                return b"Appended" in stream.socket.recv(1 << 16, socket.MSG_PEEK)

        keys = site.keys(400)
        streams, bystander = list(map(listen, keys)), listen("bystander")
        for stream in streams:
            stream.socket.setblocking(False)
        backend = site.enter_context(closing(Connection(node, LONG_TIMEOUT_S)))
        backend.send(encode_request("POST", f"/{site.table}/append", {"keys": keys, "value": "x" * 2000}, BACKEND))
        until(lambda: has_event(streams[30]), "the batch does not begin", node, LONG_TIMEOUT_S)
        site.append("bystander", "urgent")
        assert next(bystander.events())["value"] == "urgent"
        assert not has_event(streams[-1])
        assert len(backend.read().json["offsets"]) == len(keys)
