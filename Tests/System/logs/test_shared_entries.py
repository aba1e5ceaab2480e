"""Readers of one log share their bytes, yet each gets every entry once, in order, and with its own id."""

import itertools
import re
import ssl
import subprocess

import pytest

from harness import until
from harness.http1 import Connection, Origin, encode_request
from harness.node import binary
from harness.subscribers import Socket, Stream
from live.scene import Scene

LOG = "/t/subscribe/log?from=end"
WHOLE = "/t/subscribe/log?from=start"
#: Of three equal readers, at least one gets the bytes that were made for another.
COPIES = 3
numbers = itertools.count()


@pytest.fixture
def scene(home):
    with Scene(home) as scene:
        yield scene


def fresh(count, length=200):
    return [f"{next(numbers)} {'x' * length}" for _ in range(count)]


def appends(values, key="log"):
    return [("POST", f"/t/append/{key}", {"value": value}) for value in values]


def send(scene, requests, token=None):
    """As one pipeline, so that their events meet in a round."""
    http = Connection(scene.node)
    http.send(b"".join(encode_request(*one, token or scene.alice) for one in requests))
    assert {http.read().status for _ in requests} - {200, 201, 202} == set()
    http.close()


def append(scene, count, length=200):
    values = fresh(count, length)
    send(scene, appends(values))
    return values


def following(reader, logs=1):
    for _ in range(logs):
        while reader.event()["event"] != "following":
            pass
    return reader


def entries(reader, count):
    """The next entries of `log`, each with the id that the client then has."""
    found = []
    while len(found) < count:
        event = reader.event()
        if (event["event"], event.get("key")) == ("Appended", "log"):
            found.append({"id": getattr(reader, "id", None), **event})
    return found


def expect_values(readers, values):
    for reader in readers:
        assert [entry["value"] for entry in entries(reader, len(values))] == values


def subscribed(node):
    socket = Socket(node)
    assert socket("subscribe", table="t", key="log", **{"from": "end"}) == 200
    return following(socket)


def memory(scene):
    metrics = scene.node.request("GET", "/metrics", None, scene.admin, ["Accept: text/plain"]).body
    return int(re.search(rb"^needletail_client_memory_used_bytes\S* (\d+)", metrics, re.M)[1])


def stalled(node, path=WHOLE, token=None):
    """Readers whose pages stay in the node until the test reads them."""
    return [kind(Origin(node, "127.0.0.1", is_slow=True), path=path, token=token) for kind in (Stream, Socket)]


@pytest.mark.parametrize("shards", [1, 3])
def test_each_kind_of_reader_gets_ids_that_resume_it(scene, shards):
    node = scene.start(shards=shards)
    send(
        scene, appends([0]) + appends([0], "second") + appends([0], "third") + [("PUT", "/t/key/record", {"value": 0})]
    )
    position, offset = r"\w+-[\w.]+", r"~\w+\.\w+\.\w+"
    kinds = [
        (LOG, 1, offset),
        (LOG + "&event=entry", 1, offset),
        ("/t/subscribe?key=log&key=record", 1, position + offset),
        ("/t/subscribe?key=log&key=second", 2, offset * 2),
        ("/t/subscribe?key=log&key=third", 2, offset * 2),
        ("/t/subscribe?prefix=log", 0, position),
    ]
    readers, raw = [], []
    for _ in range(COPIES):
        readers += [(following(Stream(node, path), logs), path, shape) for path, logs, shape in kinds]
        readers += [(following(Socket(node, path=LOG)), LOG, offset), (subscribed(node), None, position)]
        raw.append(following(Stream(node, LOG + "&raw=true")))
    # A reader has caught up with all its topics once it has a whole id.
    for reader, _, shape in readers:
        while isinstance(reader, Stream) and not re.fullmatch(shape, reader.id or ""):
            reader.id = next(reader.blocks).get("id", reader.id)
    for count, others in (
        (1, []),
        (20, []),
        (20, appends([1], "second") + [("PUT", "/t/key/record", {"value": 1})]),
        (2, []),
    ):
        values = fresh(count)
        send(scene, appends(values[:10]) + others + appends(values[10:]))
        for reader in raw:
            assert [reader.message()[1] for _ in values] == values
        for reader, path, shape in readers:
            got = entries(reader, count)
            assert [entry["value"] for entry in got] == values
            assert [entry["id"] for entry in got if not re.fullmatch(shape, entry["id"])] == []
            if path and count > 1:
                resumed = Stream(node, path, last_id=got[count // 2 - 1]["id"])
                expect_values([resumed], values[count // 2 :])
                resumed.close()
    # Streams with different logs never get each other's ids.
    second, third = (
        {reader.id for reader, path, _ in readers if path and path.endswith(key)} for key in ("second", "third")
    )
    assert second & third == set()


def test_readers_that_are_slow_or_late_go_on_from_their_own_offsets(scene):
    node = scene.start(shards=1)
    fast, behind, values = [], [], []
    for kind in (Stream, Socket) * COPIES:
        fast.append(following(kind(node, path=LOG)))
        behind.append(following(kind(Origin(node, "127.0.0.1", is_slow=True), path=LOG)))
    for lap in range(30):
        # A long entry is no event: each reader asks for it from its offset.
        some = fresh(10, 1000) + fresh(int(lap % 10 == 9), 3000) + fresh(10, 1000)
        send(scene, appends(some))
        if lap % 7 == 0:
            behind.append(Stream(node, WHOLE))
        expect_values(fast, some)
        values += some
    expect_values(behind, values)
    for count in 20, 1, 20:
        expect_values(fast + behind, append(scene, count))


def test_messages_a_deletion_and_a_replacement_keep_their_order_among_entries(scene):
    node = scene.start(shards=1)
    readers = [following(kind(node, path=LOG)) for kind in (Stream, Socket) * COPIES]
    steps = {
        "Appended": appends([1])[0],
        "Published": ("POST", "/t/publish/log", {"value": 1}),
        "Deleted": ("DELETE", "/t/key/log", None),
        "Updated": ("PUT", "/t/key/log", {"value": 1}),
    }
    for names in map(
        str.split,
        (
            "Appended Published Appended",
            "Published",
            "Appended Deleted Appended",
            "Appended Deleted",
            "Appended Updated",
            "Deleted Appended Appended",
            "Updated Deleted Appended",
            "Appended Appended",
        ),
    ):
        send(scene, [steps[name] for name in names])
        received = [
            [{**(event := reader.event()), "id": event.get("id") or reader.id} for _ in names] for reader in readers
        ]
        assert [event["event"] for event in received[0]] == names
        assert received == [received[0]] * len(readers)


def test_a_reader_at_the_same_offset_gets_no_entry_that_it_may_not_read(scene):
    node = scene.start(shards=1)
    scene.rules("t", read="owner")
    readers = [following(Stream(node, LOG, token)) for token in (scene.alice, scene.bob) * COPIES]
    for count in 20, 1:
        expect_values(readers[::2], append(scene, count))
        send(scene, [("DELETE", "/t/key/log", None)])
    values = fresh(20)
    send(scene, appends(values), scene.bob)
    expect_values(readers[1::2], values)


def test_the_unsent_entries_of_many_readers_are_in_memory_once(scene):
    node = scene.start("--stream-buffer", "4MiB", shards=1)
    first = following(Stream(node, LOG))
    stopped = [following(kind(Origin(node, "127.0.0.1", is_slow=True), path=LOG)) for kind in (Stream, Socket) * 20]
    last, before = following(Stream(node, LOG)), memory(scene)
    for _ in range(50):
        expect_values([first, last], append(scene, 20, 1000))
    # Each of them is a megabyte behind.
    grown = memory(scene) - before
    assert grown < len(stopped) * 400_000


def test_each_kind_of_reader_gets_pages_with_its_own_ids(scene):
    node = scene.start()
    send(scene, appends([0]) + appends([0], "second"))
    kinds = (Stream, LOG + "&event=entry"), (Stream, LOG), (Socket, LOG)
    alike = [following(kind(node, path=path)) for kind, path in kinds * COPIES]
    both = following(Stream(node, "/t/subscribe?key=log&key=second"), 2)
    sockets = [subscribed(node) for _ in range(COPIES)]
    for values in fresh(1, 2000), fresh(300), fresh(20, 5000) + fresh(2, 20_000) + fresh(20):
        assert node.request("POST", "/t/log/log", values, scene.alice).status == 204
        # The first reader has a form, so its bytes are made for it alone.
        received = [entries(reader, len(values)) for reader in alike]
        assert [entry["value"] for entry in received[0]] == values
        assert received == [received[0]] * len(alike)
        assert {entry["id"].count("~") for entry in entries(both, len(values))} == {2}
        for socket in sockets:
            got = entries(socket, len(values))
            assert [entry["value"] for entry in got] == values
            assert "~" not in got[-1]["id"]


def test_pages_of_readers_at_nearby_offsets_are_in_memory_once_and_then_gone(scene):
    node = scene.start(shards=1)
    values = append(scene, 400, 1000)
    offsets = [entry["offset"] for entry in entries(Stream(node, WHOLE), len(values))]
    before = memory(scene)
    pairs = [stalled(node, f"/t/subscribe/log?from={offset}") for offset in offsets[:40]]
    expect_values([Stream(node, WHOLE)], values)
    grown = memory(scene) - before
    assert 64_000 < grown < 2 * len(pairs) * 25_000
    for index, pair in enumerate(pairs):
        expect_values(pair, values[index + 1 :])
        for reader in pair:
            reader.close()
    until(lambda: memory(scene) - before < 30_000, "pages stay in memory")


def test_unsent_pages_bring_back_no_entry_that_is_gone(scene):
    node = scene.start(shards=1)
    redis, path, holders = scene.redis(), "/default/subscribe/log?from=start", []

    def fill():
        redis.pipeline(*(("XADD", "log", number + 1, "text", value) for number, value in enumerate(fresh(400, 1000))))

    def check():
        holders.extend(stalled(node, path, scene.admin))
        values = [{"text": fields[1]} for _, fields in redis("XRANGE", "log", "-", "+")]
        expect_values([kind(node, path=path, token=scene.admin) for kind in (Stream, Socket)], values)

    fill()
    check()
    assert redis("XDEL", "log", *range(10, 401, 10)) == 40
    check()
    assert redis("XTRIM", "log", "MAXLEN", 260) == 100
    check()
    assert redis("DEL", "log") == 1
    fill()
    check()


def test_unsent_pages_do_not_reach_a_reader_that_may_not_read_them(scene):
    node = scene.start(shards=1)
    scene.rules("t", read="owner")
    readers = [following(Stream(node, LOG, token)) for token in (scene.alice, scene.bob)]
    holders = [following(reader) for reader in stalled(node, LOG, scene.alice)]
    values = append(scene, 300, 2000)
    expect_values(readers[:1], values)
    Stream(node, WHOLE, scene.bob, status=403)
    expect_values(holders, values)
    send(scene, [("DELETE", "/t/key/log", None)])
    values = fresh(20, 2000)
    send(scene, appends(values), scene.bob)
    expect_values(readers[1:], values)


def test_a_reader_that_loses_its_right_gets_no_further_pages(scene):
    node = scene.start(shards=1)
    values = append(scene, 1000, 1000)
    owner, other = (stalled(node, WHOLE, token)[1] for token in (scene.alice, scene.bob))
    expect_values([owner, other], values[:1])
    scene.rules("t", read="owner")
    expect_values([owner], values[1:100])
    # The owner's unsent pages now follow those of the other reader, which gets only what it had.
    assert any(other.receive() == 1008 for _ in range(400))
    expect_values([owner], values[100:])


def test_over_tls_a_reader_gets_its_waiting_entries_in_one_record(scene):
    folder = scene.home + "/tls"
    subprocess.run([binary(), "cert", "--out", folder], check=True, capture_output=True)
    node = scene.start("--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem", shards=1)
    secure = Origin(node, "127.0.0.1", ssl.create_default_context(cafile=folder + "/ca.pem"))
    send(scene, [("PUT", "/t/log/log", b"[]")])
    kinds = (Stream, LOG), (Socket, LOG), (Stream, LOG + "&event=entry")
    readers = [following(kind(secure, path=path)) for kind, path in kinds * COPIES]
    # The entries of one write wait together, however busy the machine is.
    assert node.request("POST", "/t/log/log", fresh(16), scene.alice).status == 204
    for reader in readers:
        # OpenSSL returns at most one record for each read.
        while b"Appended" not in (record := reader.socket.recv(1 << 16)):
            assert len(record) > 0
        assert record.count(b"Appended") == 16
