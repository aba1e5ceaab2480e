"""POST /TABLE/append"""

import itertools
from contextlib import closing

from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, request
from harness.members import PATIENCE_S
from harness.node import Node, binary
from harness.receiver import Receiver

from .sites import BACKEND, OPTIONS, QUOTA_BYTES, ROOT, SECRETS, Site, alone, everywhere, user, without_node

KEYS_MAX = 10_000
BYTES_MAX = 16 << 20
ONCE = ["Idempotency-Key: notice 1"]
#: The node remembers an idempotency key for five minutes.
IDEMPOTENCY_S = 300


def statuses(result):
    assert all(error["error"] for error in result["errors"].values())
    return {key: error["status"] for key, error in result["errors"].items()}


def has_no_log(s, keys):
    assert [s.count(key) for key in keys] == [None] * len(keys)


@everywhere
def a_batch_appends_to_old_and_new_logs_and_names_their_offsets(s):
    keys = s.keys()
    old_keys, new_keys = keys[::2], keys[1::2]
    first = s.batch(old_keys, "first")
    second = s.batch(keys, {"title": "second"})
    assert [first["errors"], second["errors"], sorted(second["offsets"])] == [{}, {}, sorted(keys)]
    for key in old_keys:
        assert s.entries(key) == [
            {"offset": first["offsets"][key], "value": "first"},
            {"offset": second["offsets"][key], "value": {"title": "second"}},
        ]
    for key in new_keys:
        assert s.entries(key) == [{"offset": second["offsets"][key], "value": {"title": "second"}}]


@everywhere
def a_batch_takes_the_parameters_of_a_single_append(s):
    keys = s.keys()
    for number in range(3):
        s.batch(keys, number, "?keep=2&keep_bytes=1000&keep_for=1d&ttl=1h")
    for key in keys:
        record = s.ask(200, "GET", s.path("key", key)).json
        assert [record["value"][name] for name in ("keep", "keep_bytes", "keep_for_ms")] == [2, 1000, 86_400_000]
        assert ["expires_at" in record, s.values(key)] == [True, [1, 2]]


@everywhere
def keys_that_need_escapes_come_back_as_they_were_sent(s):
    keys = ['quote"', "back\\slash", "line\nbreak\t\x01", "é/日本 😀", "{tag}a", "{tag}b", "%2F?#", "\u2028"]
    result = s.batch(keys, 'a "value"\n')
    assert [sorted(result["offsets"]), result["errors"]] == [sorted(keys), {}]
    for key in keys:
        assert s.entries(key) == [{"offset": result["offsets"][key], "value": 'a "value"\n'}]
    assert statuses(s.batch(keys, 1, headers=["If-None-Match: *"])) == dict.fromkeys(keys, 412)


@everywhere
def one_key_without_the_right_refuses_the_whole_batch(s):
    *allowed, forbidden = keys = s.keys()
    token = user("writer", write=[f"{s.table}/{key}" for key in allowed])
    s.batch(keys, 1, status=403, token=token)
    s.batch([forbidden, *allowed], 1, status=403, token=token)
    s.batch(allowed, 1, status=401, token=None)
    has_no_log(s, keys)
    assert len(s.batch(allowed, 1, token=token)["offsets"]) == len(allowed)


@everywhere
def one_log_of_another_owner_refuses_the_whole_batch(s):
    s.set_rules(write="owner")
    *free, taken = keys = s.keys()
    s.append(taken, "hers", token=user("owner", write=["*"]))
    s.batch(keys, "his", status=401, token=user("intruder", write=["*"]))
    has_no_log(s, free)
    assert s.values(taken) == ["hers"]


@everywhere
def a_log_that_refuses_does_not_stop_the_others(s):
    record, closed, over_quota, *others = keys = s.keys()
    s.ask(201, "PUT", s.path("key", record), {"value": "no log"})
    s.ask(201, "PUT", s.path("log", closed), [], headers=["Stream-Closed: true"])
    value = "x" * (QUOTA_BYTES * 2 // 3)
    s.append(over_quota, value, token=user(f"owner in {s.table}", write=["*"]))
    result = s.batch(keys, value)
    assert [statuses(result), sorted(result["offsets"])] == [
        {record: 409, closed: 409, over_quota: 507},
        sorted(others),
    ]
    assert [s.count(key) for key in keys[1:]] == [0, 1] + [1] * len(others)
    assert s.ask(200, "GET", s.path("key", record)).json["value"] == "no log"


@everywhere
def if_none_match_holds_for_each_log(s):
    old, *new = keys = s.keys()
    s.append(old, "old")
    result = s.batch(keys, "welcome", headers=["If-None-Match: *"])
    assert [statuses(result), sorted(result["offsets"])] == [{old: 412}, sorted(new)]
    assert s.values(old) == ["old"]


@everywhere
def a_repeated_batch_appends_only_what_is_missing(s):
    keys = s.keys()
    single_offset = s.append(keys[0], "notice", headers=ONCE)
    half = s.batch(keys[:6], "notice", headers=ONCE)["offsets"]
    whole = s.batch(keys, "notice", headers=ONCE)
    assert half[keys[0]] == single_offset
    assert {key: whole["offsets"][key] for key in half} == half
    assert s.batch(keys[::-1], "notice", headers=ONCE) == whole
    assert s.append(keys[-1], "notice", headers=ONCE) == whole["offsets"][keys[-1]]
    assert statuses(s.batch(keys, "another value", headers=ONCE)) == dict.fromkeys(keys, 409)
    for key in keys:
        assert s.entries(key) == [{"offset": whole["offsets"][key], "value": "notice"}]


@everywhere
def subscribers_and_webhooks_get_each_entry_of_a_batch_once(s):
    keys = s.keys()
    receiver = s.enter_context(Receiver())
    s.ask(201, "PUT", f"/hooks/{s.table}", {"topics": [f"{s.table}/*"], "url": receiver.url + "/hook"}, ROOT)
    s.callback(s.ask, 204, "DELETE", f"/hooks/{s.table}", token=ROOT)
    s.batch(keys, "before")
    streams = {key: s.follow(key) for key in keys}
    notice = s.batch(keys, "notice", headers=ONCE)["offsets"]
    s.batch(keys, "notice", headers=ONCE)
    end = s.batch(keys, "end")["offsets"]
    for key, stream in streams.items():
        events = [stream.event(), stream.event()]
        assert [(event["offset"], event["value"]) for event in events] == [(notice[key], "notice"), (end[key], "end")]
    posts = [post.json for post in receiver.wait("/hook", 3 * len(keys))]
    for key in keys:
        assert [post["value"] for post in posts if post["key"] == key] == ["before", "notice", "end"]


@alone()
def a_malformed_batch_stores_nothing(s):
    path = f"/{s.table}/append"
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
        s.ask(400, "POST", path, body)
    for query in ["?keep=many", "?keep_for=soon", "?unknown=1"]:
        s.batch(["a"], 1, query, status=400)
    s.batch(["a"], 1, status=400, headers=['If-Match: "1"'])
    assert s.batch([], 1) == {"offsets": {}, "errors": {}}
    assert s.ask(200, "GET", f"/{s.table}/count").json == {"count": 0}


@alone()
def a_batch_has_at_most_10000_keys_and_16_MiB(s):
    s.batch(s.keys(KEYS_MAX + 1), 1, status=413)
    # The quotes count too.
    largest = "x" * (BYTES_MAX // 16 - 2)
    s.batch(s.keys(16), largest + "x", status=413)
    assert s.ask(200, "GET", f"/{s.table}/count").json == {"count": 0}
    assert len(s.batch(s.keys(16), largest)["offsets"]) == 16
    assert len(s.batch(s.keys(KEYS_MAX), 1)["offsets"]) == KEYS_MAX
    assert s.ask(200, "GET", f"/{s.table}/count").json == {"count": KEYS_MAX}


@alone()
def a_batch_outlasts_a_kill_and_its_idempotency_key_lasts_five_minutes(s):
    keys = s.keys()
    first = s.batch(keys, "notice", headers=ONCE)
    s.restart()
    assert s.batch(keys, "notice", headers=ONCE) == first
    assert {s.count(key) for key in keys} == {1}
    s.node.advance_clock(IDEMPOTENCY_S + 1)
    s.batch(keys, "notice", headers=ONCE)
    assert {s.count(key) for key in keys} == {2}


@alone("--rate", "1/h,20")
def each_key_of_a_batch_counts_against_a_users_rate(s):
    token = user("writer", write=["*"])
    s.batch(s.keys(21), 1, status=413, token=token)
    s.batch(s.keys(12), 1, token=token)
    s.batch(s.keys(12), 2, status=429, token=token)
    assert {s.count(key) for key in s.keys(12)} == {1}
    other = user("other", write=["*"])
    s.batch(s.keys(20), 3, token=other)
    s.append(s.key(), 4, status=429, token=other)
    assert len(s.batch(s.keys(100), 5, token=BACKEND)["offsets"]) == 100


@alone("--quota-keys", "5")
def each_log_of_a_batch_counts_against_a_users_quota(s):
    keys = s.keys()
    result = s.batch(keys, 1, token=user("writer", write=["*"]))
    assert [len(result["offsets"]), list(statuses(result).values())] == [5, [507] * (len(keys) - 5)]
    has_no_log(s, list(result["errors"]))


@alone("--max-memory", "48MiB")
def a_full_node_names_the_logs_that_it_refused_and_a_repeat_completes_them(s):
    keys, value = s.keys(100), "x" * 100_000
    for number in itertools.count():
        headers = [f"Idempotency-Key: {number}"]
        result = s.batch(keys, value, headers=headers)
        if result["errors"]:
            break
    assert set(statuses(result).values()) == {507}
    counts = {key: s.count(key) for key in keys}
    assert counts == {key: number + (key in result["offsets"]) for key in keys}
    s.node.words[s.node.words.index("48MiB")] = "256MiB"
    s.restart()
    assert s.batch(keys, value, headers=headers)["errors"] == {}
    assert {s.count(key) for key in keys} == {number + 1}


@without_node
def batches_that_wait_for_the_disk_leave_reply_slots_to_other_clients(home):
    faults = Faults(home)
    with (
        Node(binary(), home + "/data", *OPTIONS, env={**SECRETS, **faults.environment}, shards=1) as node,
        Site(node.wait_ready()) as s,
    ):
        # A shard has 16,384 slots, and each batch would like 512.
        connections = [s.enter_context(closing(Connection(node, PATIENCE_S))) for _ in range(40)]
        faults.arm("sync", HANG)
        s.callback(faults.disarm, "sync")
        for number, connection in enumerate(connections):
            body = {"keys": [f"{number}/{key}" for key in range(600)], "value": 1}
            connection.send(request("POST", f"/{s.table}/append", body, BACKEND, ["X-Consistency: strong"]))

        key_counts = [0]

        def have_stopped():
            key_counts.append(s.ask(200, "GET", "/stats", token=ROOT).json["total_keys"])
            return key_counts[-1] == key_counts[-2] > 4000

        until(have_stopped, "the batches do not wait", node, PATIENCE_S, 0.1)
        s.append("bystander", 1)
        faults.disarm("sync")
        assert {len(connection.read().json["offsets"]) for connection in connections} == {600}
