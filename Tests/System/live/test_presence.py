"""Keys that live while a client is connected."""

import json
import os
import signal
import time

import pytest

from harness import until
from harness.machine import engine
from harness.members import Member
from harness.node import Node, binary
from harness.subscribers import Socket, Stream, make_token
from harness.websocket import frame
from live.scene import KEYS, messages_cross_protocols


def hold(node, token, key="alice", linger="300ms", table="online"):
    return Stream(node, f"/subscribe?hold={table}/{key}&linger={linger}", token)


def watch(node, table="online"):
    stream = Stream(node, f"/{table}/subscribe")
    until(lambda: node.request("GET", f"/{table}/subscribers/k").json["count"] > 0, "the watcher does not listen")
    return stream


def test_a_key_lives_while_its_stream_is_open_and_then_expires_once(scene):
    node = scene.start()
    watcher = watch(node)
    holder = Stream(
        node, "/online/subscribe?linger=300ms&" + "&".join(f"hold=online/{key}" for key in KEYS), scene.alice
    )
    for stream in holder, watcher:
        events = [stream.event() for _ in KEYS]
        assert sorted((event["key"], event["value"]["value"], event["value"]["owner"]) for event in events) == [
            (key, True, "alice") for key in KEYS
        ]
    scene.is_quiet(watcher, "online", seconds=0.7)
    left = time.monotonic()
    holder.close()
    assert sorted(watcher.next() for _ in KEYS) == [("Expired", key) for key in KEYS]
    assert time.monotonic() - left >= 0.29
    scene.is_quiet(watcher, "online")
    assert node.request("GET", "/online/count").json == {"count": 1}


def test_a_second_tab_and_a_reload_make_no_event(scene):
    node = scene.start()
    watcher, tab = watch(node), hold(node, scene.alice)
    assert watcher.next() == ("Updated", "alice")
    second = Socket(node, scene.alice, "/online/subscribe/none?hold=online/alice&linger=300ms")
    # The WebSocket's own hold is known to be counted once a later one is.
    third = Socket(node, scene.alice)
    assert third("hold", table="online", key="alice", linger="300ms") == 200
    tab.close()
    third.close()
    scene.is_quiet(watcher, "online", seconds=0.7)
    tab = hold(node, scene.alice, linger="1m")
    second.close()
    for _ in range(3):
        tab.close()
        time.sleep(0.1)
        tab = hold(node, scene.alice, linger="1m")
    scene.is_quiet(watcher, "online")
    assert node.request("GET", "/online/key/alice").json["version"] == 1


def test_a_write_keeps_the_hold_and_a_ttl_does_not_end_it(scene):
    node = scene.start()
    scene.put("/online/key/alice?ttl=1h", "was there")
    tab = hold(node, scene.alice)
    record = node.request("GET", "/online/key/alice").json
    assert (record["value"], "expires_at" in record) == ("was there", False)
    scene.put("/online/key/alice?ttl=1h", "away")
    until(lambda: "expires_at" not in node.request("GET", "/online/key/alice").json, "the record keeps its TTL")
    watcher = watch(node)
    assert watcher.event()["value"]["value"] == "away"
    assert scene.status("DELETE", "/online/key/alice") == 200
    assert watcher.next() == ("Deleted", "alice")
    scene.put("/online/key/alice", "back")
    tab.close()
    assert [watcher.next(), watcher.next()] == [("Updated", "alice"), ("Expired", "alice")]


def test_a_hold_needs_the_right_to_write_and_never_ends_the_record_of_another(scene):
    node = scene.start()
    scene.rules("rooms", write="granted")
    guest = make_token("guest", write=["rooms/guest"])
    for key in KEYS:
        scene.put(f"/online/key/{key}", "hers")
        Stream(node, f"/online/subscribe?hold=online/mine&hold=online/{key}&linger=1ms", scene.bob, status=401)
    for path, token, status in [
        ("hold=online/a", None, 401),
        ("hold=rooms/guest", scene.alice, 403),
        ("hold=rooms/alice", guest, 403),
        ("hold=rooms/guest", guest, 200),
        ("hold=online", scene.alice, 400),
        ("hold=_accounts/a", scene.admin, 400),
        ("hold=online/a&linger=2h", scene.alice, 400),
        ("&".join(f"hold=t/{n}" for n in range(17)), scene.alice, 400),
    ]:
        Stream(node, f"/subscribe?{path}", token, status=status)
    assert Socket(node, scene.bob, "/subscribe?hold=online/k0").receive() == 1008
    assert [
        Socket(node, token)("hold", table=table, key="k0")
        for token, table in [(None, "online"), (scene.bob, "online"), (guest, "rooms")]
    ] == [401, 401, 403]
    trap = hold(node, scene.bob, "bait", "1ms")
    assert scene.status("DELETE", "/online/key/bait", token=scene.bob) == 200
    scene.put("/online/key/bait", "hers")
    trap.close()
    until(lambda: scene.status("GET", "/online/key/mine") == 404, "the hold of a refused stream stays")
    time.sleep(0.5)
    assert node.request("GET", "/online/count").json == {"count": len(KEYS) + 1}


def test_a_hold_ends_with_its_token_and_with_its_right(scene):
    node = scene.start("--test-routes")
    scene.rules("online", write="granted")
    watcher, brief = watch(node), hold(node, make_token("ann", 120, write=["online/ann"]), "ann")
    node.advance_clock(90)
    assert brief.message()[0] == "expiring"
    node.advance_clock(30)
    assert [name for name, _ in iter(brief.message, None)] == ["expired"]
    assert [watcher.next(), watcher.next()] == [("Updated", "ann"), ("Expired", "ann")]
    socket_ = Socket(node, make_token("ann", write=["online/ann"]))
    assert [
        socket_("hold", table="online", key="ann", linger="1ms"),
        socket_("auth", token=make_token("ann", write=["online/*"])),
        socket_("ping"),
        socket_("auth", token=make_token("ann", write=["online/bob"])),
        socket_.receive(),
    ] == [200] * 4 + [1008]
    assert [watcher.next(), watcher.next()] == [("Updated", "ann"), ("Expired", "ann")]
    tab = hold(node, make_token("ann", write=["online/ann"]), "ann")
    scene.rules("online", write="admin")
    assert [tab.message(), watcher.next(), watcher.next()] == [None, ("Updated", "ann"), ("Expired", "ann")]


def test_a_socket_holds_and_releases_keys(scene):
    node = scene.start()
    socket_, name = Socket(node, scene.alice), {"table": "online", "key": "alice"}
    assert [
        socket_("release", **name),
        socket_("hold", **name, linger="1ms"),
        socket_("hold", **name, linger="1ms"),
        socket_("subscribe", **name),
        socket_.event()["initial"],
    ] == [404, 200, 200, 200, True]
    assert [socket_("release", **name), socket_.event()["event"], socket_("release", **name)] == [200, "Expired", 404]
    assert [socket_("hold", table="t", key=str(number)) for number in [*range(17), 0]] == [200] * 16 + [413, 200]
    hasty = Socket(node, scene.alice)
    hasty.send(
        b"".join(
            frame(json.dumps({"id": 1, "op": op, "table": "hasty", "key": key, **more}).encode())
            for key in KEYS
            for op, more in [("hold", {"linger": "1ms"}), ("release", {})]
        )
    )
    assert [hasty.receive()["status"] for _ in KEYS * 2] == [200] * 16
    until(lambda: node.request("GET", "/hasty/count").json == {"count": 0}, "a hold that was released at once stays")


def test_after_a_restart_the_linger_begins_anew(scene):
    node = scene.start()
    for number, (stop, shards) in enumerate([(Node.kill, 2), (Node.drain, 1)]):
        table = f"online{number}"
        # A stream that has no name would be collected, and its hold would end.
        _tabs = [hold(node, scene.alice, key, "60s", table) for key in KEYS]
        stop(node)
        node.advance_clock(61)
        began = node.now()
        node = scene.start("--test-routes", shards=shards, ahead_s=node.ahead_s)
        watcher, _tabs = watch(node, table), [hold(node, scene.alice, KEYS[0], "60s", table)]
        assert sorted(watcher.next() for _ in KEYS) == [("Updated", key) for key in KEYS]
        node.advance_clock(max(0, began + 59 - node.now()))
        assert sorted(watcher.next() for _ in KEYS[1:]) == [("Expired", key) for key in KEYS[1:]]
        assert node.now() - began >= 60
        scene.is_quiet(watcher, table)
    node.kill()
    assert scene.start(ahead_s=node.ahead_s).request("GET", "/online1/keys").json == [KEYS[0], "marker"]


def written(node):
    """When each file was last written."""
    paths = sorted(
        os.path.join(folder, name)
        for folder, _, names in os.walk(node.directory)
        for name in names
        if "engine" not in folder and "cluster" not in name
    )
    return [(path, os.stat(path).st_mtime_ns) for path in paths]


def test_holders_that_stay_cause_no_write(scene):
    node = scene.start()
    tabs = [hold(node, scene.alice, number) for number in range(100)]

    def rests():
        before = written(node)
        time.sleep(2)
        return written(node) == before

    until(rests, "the node goes on writing")
    assert node.request("GET", "/online/count").json == {"count": len(tabs)}


# Three nodes


@pytest.mark.all
def test_messages_and_holds_reach_across_nodes(scene):
    nodes = scene.start_three()
    messages_cross_protocols(scene, nodes[1], nodes[2])
    scene.rules("agreed", consistency="strong")
    for table in "online", "agreed":
        watchers = [watch(node, table) for node in nodes]

        def all_get(*event):
            assert [watcher.next() for watcher in watchers] == [event] * 3

        first = hold(nodes[1], scene.alice, table=table, linger="1s")
        all_get("Updated", "alice")
        second = hold(nodes[2], scene.alice, table=table, linger="1s")
        first.close()
        time.sleep(2)
        scene.put(f"/{table}/key/alice", "away")
        all_get("Updated", "alice")
        second.close()
        all_get("Expired", "alice")
        # The other nodes would end the hold 2 and 4 seconds later.
        time.sleep(4.5)
        scene.put(f"/{table}/key/marker", 1)
        all_get("Updated", "marker")


@pytest.mark.all
def test_the_holders_of_a_dead_node_expire_unless_they_come_back(scene):
    nodes = scene.start_three()
    watchers = [watch(node) for node in nodes[1:]]
    tabs = [hold(nodes[0], scene.alice, key, "2s") for key in KEYS]
    for watcher in watchers:
        assert sorted(watcher.next() for _ in KEYS) == [("Updated", key) for key in KEYS]
    nodes[0].kill()
    tabs = [hold(nodes[2], scene.alice, KEYS[0], "2s")]
    for watcher in watchers:
        assert sorted(watcher.next() for _ in KEYS[1:]) == [("Expired", key) for key in KEYS[1:]]
    nodes[0].start().wait_ready()
    time.sleep(4)
    scene.put("/online/key/marker", 1)
    assert [watcher.next() for watcher in watchers] == [("Updated", "marker")] * 2
    assert nodes[0].request("GET", "/online/keys").json == [KEYS[0], "marker"]
    tabs[0].close()
    assert [watcher.next() for watcher in watchers] == [("Expired", KEYS[0])] * 2


@pytest.mark.all
def test_a_key_that_is_held_on_a_single_node_outlives_the_first_join(scene):
    first, second = (Member(number, [binary(), "--engine", engine(), "--ttl", "3000"], scene.home) for number in (1, 2))
    scene.callback(first.kill)
    scene.callback(second.kill)
    scene.node = first.start().wait_ready()
    scene.log_in()
    watcher, tab = watch(first), hold(first, scene.alice)
    assert watcher.next() == ("Updated", "alice")
    second.start(first).wait_ready()
    # The second node would end the hold after its linger and two turns of two seconds.
    scene.is_quiet(watcher, "online", seconds=6)
    tab.close()
    assert watcher.next() == ("Expired", "alice")


@pytest.mark.all
def test_a_node_that_was_frozen_brings_its_holders_back_and_ends_no_others(scene):
    nodes = scene.start_three()
    watcher = watch(nodes[1])
    tabs = [hold(node, scene.alice, node.name) for node in nodes]
    assert sorted(watcher.next() for _ in nodes) == [("Updated", node.name) for node in nodes]
    nodes[0].signal(signal.SIGSTOP)
    assert watcher.next() == ("Expired", "node1")
    nodes[0].signal(signal.SIGCONT)
    assert watcher.next() == ("Updated", "node1")
    scene.is_quiet(watcher, "online", seconds=5)
    tabs[0].close()
    assert watcher.next() == ("Expired", "node1")


@pytest.mark.all
@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_a_node_that_returns_without_its_holders_ends_no_record_that_was_written_meanwhile(scene, fault):
    nodes = scene.start_three()
    watcher = watch(nodes[0])
    tabs = [hold(nodes[2], scene.alice, key) for key in KEYS]
    assert sorted(watcher.next() for _ in KEYS) == [("Updated", key) for key in KEYS]
    if fault == "killed":
        nodes[2].kill()
    else:
        nodes[2].freeze()
    for tab in tabs:
        tab.close()
    assert sorted(watcher.next() for _ in KEYS) == [("Expired", key) for key in KEYS]
    for key in KEYS:
        scene.put(f"/online/key/{key}", "kept")
        assert watcher.next() == ("Updated", key)
    if fault == "killed":
        nodes[2].start()
    else:
        nodes[2].signal(signal.SIGCONT)
    nodes[2].wait_ready()
    # The three nodes would end a hold one after another, two seconds apart.
    scene.is_quiet(watcher, "online", seconds=9)
    for node in nodes:
        until(lambda: node.request("GET", "/online/keys").json == [*KEYS, "marker"], "a record is gone", node)


@pytest.mark.all
def test_a_hold_that_a_lone_node_has_refused_ends_no_log_when_that_node_returns(scene):
    def append(key):
        until(lambda: scene.status("POST", f"/rooms/append/{key}", "kept") == 201, "no append succeeds", nodes[0])

    nodes = scene.start_three()
    append("other")
    until(lambda: nodes[2].request("GET", "/rooms").json.get("consistency") == "ordered", "the table is not ordered")
    for node in nodes[:2]:
        node.kill()
    until(lambda: nodes[2].alive_count() == 1, "the node does not miss the others", nodes[2], pause=0.05)
    refusal = nodes[2].request("GET", "/subscribe?hold=rooms/lobby&linger=300ms", token=scene.alice)
    assert refusal.body.startswith(b"retry:")
    nodes[2].freeze_machine()
    for node in nodes[:2]:
        node.start()
    for node in nodes[:2]:
        node.wait_ready()
    append("lobby")
    nodes[2].signal(signal.SIGCONT)
    until(lambda: all(node.alive_count() == 3 for node in nodes), "the node does not return", nodes[2], pause=0.05)
    # The three nodes would end a hold one after another, two seconds apart.
    time.sleep(12)
    assert nodes[0].request("GET", "/rooms/keys").json == ["lobby", "other"]
