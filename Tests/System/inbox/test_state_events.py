"""What subscribers get of ids, marks and removals, with `states=true` and without it."""

import json
from contextlib import closing

import pytest

from harness.http1 import Origin
from harness.producers import START
from harness.subscribers import Socket, Stream

from .sites import BACKEND, INBOX_ENTRIES_MAX, KEEP, time_of
from .test_entries import AFTER_ALL, padded

STATES = "?states=true"
#: A mark of more offsets makes no event.
EVENT_OFFSETS_MAX = 250


def event_of(site, key, name, **fields):
    return {"event": name, "table": site.table, "key": key, **fields}


def until_following(reader):
    events = [reader.event()]
    while events[-1]["event"] != "following":
        events.append(reader.event())
    return events


def named(reader):
    event = reader.event()
    return event["event"], event["key"]


def counts(event):
    return event["unread"], event["first"], event["revision"]


def stored_counts(site, key):
    page = site.page(key)
    return page["unread"], site.summary(key)["first"], page["revision"]


def await_counts(reader, expected):
    """Returns the events up to the first that has these counts."""
    events = [reader.event()]
    while "revision" not in events[-1] or counts(events[-1]) != expected:
        events.append(reader.event())
    return events


def socket_of(site, **members):
    socket = site.enter_context(closing(Socket(site.node, BACKEND)))
    assert socket("subscribe", table=site.table, **members) == 200
    return socket


class StateEvents:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_device_learns_of_each_change_and_other_subscribers_only_of_entries(self, site):
        key = site.key()
        oldest, old = site.notify(key, 0), site.notify(key, 1, "a")
        device, plain = site.follow(key, STATES), site.follow(key)
        revision = site.revision(key)

        def expect(name, unread, step, **fields):
            """In a cluster, `following` may stand in for a control message."""
            events = await_counts(device, (unread, START, revision + step))
            expected = event_of(site, key, name, **fields, unread=unread, first=START, revision=revision + step)
            others = [event for event in events if event["event"] != "following"]
            if others or name == "Appended":
                assert others == [expected]

        site.mark(key, [old], "archived")
        expect("marked", 1, 1, offsets=[old], state="archived")
        new = {"offset": site.notify(key, 2, "a", is_quiet=True), "id": "a", "replaces": old, "value": 2}
        expect("Appended", 1, 2, **new, state="archived", time=time_of(new["offset"]))
        assert plain.event() == event_of(site, key, "Appended", **new)
        site.mark_up_to(key, oldest)
        expect("marked", 0, 3, up_to=oldest, state="read")
        site.withdraw(key, "a")
        expect("removed", 0, 4, offset=new["offset"])
        last = site.notify(key, 3)
        assert plain.event() == event_of(site, key, "Appended", offset=last, value=3)


@pytest.mark.parametrize("transport", ["events", "socket-url", "socket"])
def test_each_message_has_exactly_its_fields(site, transport):
    key, redis = site.key(), site.redis()
    zero, one, two = [site.notify(key, number, name, keep=3) for number, name in enumerate([None, "a", "b"])]
    site.mark(key, [one])
    revision, path = site.revision(key), site.path("subscribe", key) + STATES + "&from=-2"
    if transport == "socket":
        reader = socket_of(site, key=key, states=True, **{"from": -2})
    else:
        kind = Stream if transport == "events" else Socket
        reader = site.enter_context(closing(kind(site.node, path=path, token=BACKEND)))

    def expect(name, now=None, **fields):
        """`now` has the unread entries, the first offset, and how far the revision has risen."""
        if now:
            fields |= {"unread": now[0], "first": now[1], "revision": revision + now[2]}
        if name == "Appended":
            fields["time"] = time_of(fields["offset"])
        event = reader.event()
        if transport != "events" and name in ("Appended", "following") and "id" not in fields:
            # This is the resume id. An entry's id takes its place.
            event.pop("id", None)
        assert event == event_of(site, key, name, **fields)

    expect("Appended", offset=one, id="a", state="read", value=1)
    expect("Appended", offset=two, id="b", state="unread", value=2)
    expect("following", (2, START, 0), offset=two)
    three = site.notify(key, 3, keep=3)
    expect("Appended", (2, zero, 0), offset=three, state="unread", value=3)
    for step in 1, 2:
        site.mark(key, [zero, two, AFTER_ALL], "archived")
        expect("marked", (1, zero, step), offsets=[two], state="archived")
    four = site.notify(key, 4, "b", is_quiet=True)
    expect("Appended", (1, zero, 3), offset=four, id="b", replaces=two, state="archived", value=4)
    site.mark_up_to(key, three)
    expect("marked", (0, zero, 4), up_to=three, state="read")
    site.delete_entry(key, three)
    expect("removed", (0, zero, 5), offset=three)
    redis("XDEL", key, redis("XRANGE", key, "-", "+")[-1][0])
    expect("removed", (0, zero, 6), offset=four)
    five = site.notify(key, 5)
    expect("Appended", (1, zero, 6), offset=five, state="unread", value=5)
    redis("XTRIM", key, "MAXLEN", 1)
    expect("following", (1, site.summary(key)["first"], 7), offset=five)
    site.request(200, "DELETE", site.path("key", key))
    assert reader.event()["event"] == "Deleted"
    again = site.notify(key, 6)
    expect("Appended", (1, START, site.revision(key) - revision), offset=again, state="unread", value=6)


def test_marked_and_removed_are_named_and_move_no_resume_id(site):
    key = site.key()
    site.notify(key, 0)
    stream = site.follow(key, STATES)
    offset = site.notify(key, 1, "a")
    stream.event()
    site.mark(key, [offset])
    site.withdraw(key, "a")
    blocks = (block for block in stream.blocks if "data" in block)
    for name in "marked", "removed":
        block = next(blocks)
        assert [set(block), block["event"]] == [{"event", "data"}, name]
    site.notify(key, 2)
    *backlog, following = until_following(site.subscribe(key, STATES, last_id=stream.id))
    assert [[event["value"] for event in backlog], counts(following)] == [[2], stored_counts(site, key)]


def test_only_who_names_an_inbox_by_key_and_asks_for_states_gets_them(site):
    key = site.key()
    old = site.notify(key, 0, "a")
    paths = [f"/{site.table}/subscribe?prefix={key}&initial=false&states=true", f"/subscribe?topic={site.table}/{key}"]
    by_prefix, by_key = [site.enter_context(closing(Stream(site.node, path, BACKEND))) for path in paths]
    others = [by_key, site.subscribe(key, "?states=false"), socket_of(site, key=key)]
    device = site.enter_context(closing(Stream(site.node, paths[1] + "&states=true", BACKEND)))
    for reader in *others, device:
        assert ("revision" in until_following(reader)[-1]) == (reader is device)
    new = site.notify(key, 1, "a")
    for reader in by_prefix, *others:
        assert reader.event() == event_of(site, key, "Appended", offset=new, id="a", replaces=old, value=1)
    assert device.event()["state"] == "unread"
    site.mark(key, [new])
    site.withdraw(key, "a")
    assert [device.next(), device.next()] == [("marked", key), ("removed", key)]
    site.notify(key, 2)
    for reader in by_prefix, *others:
        event = reader.event()
        assert [event["value"], {"state", "time", "revision"} & set(event)] == [2, set()]


def test_states_change_nothing_for_other_logs_and_records(site):
    log, record = site.keys(2)
    offset = site.append(log, 0)
    stream = site.subscribe(log, STATES + "&from=start")
    assert until_following(stream) == [
        event_of(site, log, "Appended", offset=offset, value=0),
        event_of(site, log, "following", offset=offset),
    ]
    site.delete_entry(log, offset)
    offset = site.append(log, 1)
    assert stream.event() == event_of(site, log, "Appended", offset=offset, value=1)
    stored = site.request(201, "PUT", site.path("key", record), {"value": 1}).json
    assert site.subscribe(record, STATES).event()["value"] == stored
    site.request(400, "GET", site.path("subscribe", log) + "?states=yes")
    assert socket_of(site, key=log)("subscribe", table=site.table, key=log, states="yes") == 400


def test_a_device_waits_for_an_inbox_that_does_not_exist_yet(site):
    key = site.key()
    stream = site.subscribe(key, STATES + "&from=end")
    assert stream.event() == event_of(site, key, "following", offset=START, unread=0, first=START, revision=0)
    site.notify(key, 1)
    event = stream.event()
    assert [event["state"], counts(event)] == ["unread", (1, START, site.revision(key))]


def test_one_stream_follows_the_states_of_many_inboxes(site):
    keys = site.keys()
    offsets = site.batch(keys, 1, f"?keep={KEEP}")["offsets"]
    path = f"/{site.table}/subscribe?states=true&" + "&".join(f"key={key}" for key in keys)
    readers = [site.enter_context(closing(Stream(site.node, path, BACKEND))), socket_of(site, keys=keys, states=True)]
    for reader in readers:
        assert sorted(named(reader) for _ in keys) == sorted(("following", key) for key in keys)
    for key in keys:
        site.mark(key, [offsets[key]])
        assert [named(reader) for reader in readers] == [("marked", key)] * 2


def test_raw_and_named_entries_keep_their_form_beside_the_control_messages(site):
    key = site.key()
    site.notify(key, "old", "a")
    raw, renamed = site.follow(key, STATES + "&raw=true"), site.follow(key, STATES + "&event=entry")
    offset = site.notify(key, "new", "a")
    assert raw.message() == (None, "new")
    name, data = renamed.message()
    assert [name, json.loads(data)["value"], json.loads(data)["state"]] == ["entry", "new", "unread"]
    site.mark(key, [offset])
    site.withdraw(key, "a")
    for stream in raw, renamed:
        for expected in "marked", "removed":
            name, data = stream.message()
            assert [name, json.loads(data)["unread"]] == [expected, 0]
    for name in "marked", "removed":
        site.request(400, "GET", site.path("subscribe", key) + f"{STATES}&event={name}")


@pytest.mark.parametrize("has_pinned_entry", [False, True])
def test_a_late_reader_skips_replaced_and_removed_entries_without_a_reset(site, has_pinned_entry):
    key = site.key()
    if has_pinned_entry:
        site.notify(key, "pinned")
    # So many replacements make the node rewrite the log.
    offsets = [site.notify(key, value, "a") for value in padded(200)]
    offsets.insert(0, site.notify(key, "removed", "b"))
    site.withdraw(key, "b")
    site.notify(key, "last", "a")
    for offset in offsets[:3] + offsets[100::50]:
        events = until_following(site.subscribe(key, f"?from={offset}"))
        assert [(event["event"], event.get("replaces")) for event in events[:-1]] == [("Appended", offsets[-1])]
        assert site.request(200, "GET", site.path("log", key) + f"?offset={offset}").json == ["last"]


def test_a_device_gets_following_again_after_the_tables_keep_has_trimmed(site):
    key = site.key()
    offsets = [site.notify(key, number) for number in range(5)]
    device, plain, revision = site.follow(key, STATES), site.follow(key), site.revision(key)
    site.set_rules(keep=2)
    expected = event_of(site, key, "following", offset=offsets[4], unread=2, first=offsets[2], revision=revision + 1)
    assert device.event() == expected
    site.notify(key, 5)
    assert plain.event()["value"] == 5


def test_a_device_gets_following_again_in_place_of_a_long_mark(site):
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    key = site.key()
    site.fill(key, range(300))
    offsets, device = [entry["offset"] for entry in site.entries(key)], site.follow(key, STATES)
    site.mark(key, offsets[:EVENT_OFFSETS_MAX])
    assert device.event()["offsets"] == offsets[:EVENT_OFFSETS_MAX]
    site.mark(key, offsets[: EVENT_OFFSETS_MAX + 1], "archived")
    event = device.event()
    assert [event["event"], counts(event)] == ["following", stored_counts(site, key)]


@pytest.mark.parametrize("kind", [Stream, Socket])
@pytest.mark.parametrize("flood", ["entries", "marks"])
def test_a_slow_device_gets_following_again_with_what_it_has_missed(start_site, kind, flood):
    site = start_site("--stream-buffer", "64KiB")
    site.set_rules(keep=INBOX_ENTRIES_MAX)
    key = site.key()
    site.fill(key, range(200))
    offsets = [entry["offset"] for entry in site.entries(key)]
    slow = Origin(site.node, "127.0.0.1", is_slow=True)
    device = site.enter_context(closing(kind(slow, path=site.path("subscribe", key) + STATES, token=BACKEND)))
    until_following(device)
    values = [f"{number:1500}" for number in range(700)] if flood == "entries" else []
    for value in values:
        site.append(key, value)
    for _ in range(0 if values else 300):
        site.mark(key, offsets)
    site.mark(key, offsets[:1], "archived")
    site.delete_entry(key, offsets[1])
    events = until_following(device)
    assert {event["event"] for event in events} == {"Appended" if values else "marked", "following"}
    assert [event["value"] for event in events if "value" in event] == values
    assert counts(events[-1]) == stored_counts(site, key)
    site.mark(key, offsets[:1], "unread")
    assert await_counts(device, stored_counts(site, key))[-1]["event"] == "marked"


def test_on_a_websocket_an_entrys_id_takes_the_place_of_the_resume_id(site):
    key = site.key()
    site.notify(key, 0)
    by_url = site.enter_context(closing(Socket(site.node, BACKEND, site.path("subscribe", key))))
    sockets = [by_url, socket_of(site, key=key)]
    for socket in sockets:
        until_following(socket)
    site.notify(key, 1, "a")
    site.notify(key, 2)
    for socket in sockets:
        with_id, without_id = socket.event(), socket.event()
        assert [next(iter(with_id)), with_id["id"], next(iter(without_id))] == ["event", "a", "id"]
