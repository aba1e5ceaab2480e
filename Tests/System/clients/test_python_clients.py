"""Python's `websockets` and `httpx-sse` against a node."""

import asyncio
import json
import struct

import httpx
import pytest
import websockets

from clients.node import Node

pytestmark = pytest.mark.all

LIMIT = 10


@pytest.fixture(scope="module")
def node():
    with Node("--test-routes", "--shards", "2", "--heartbeat", "2s") as started:
        yield started


@pytest.fixture
def alice(node):
    return node.token("alice")


@pytest.fixture
def bob(node):
    return node.token("bob")


@pytest.fixture
def connect(node):
    return lambda path: websockets.connect(f"ws://{node.address}{path}", max_size=None)


async def receive(socket):
    return json.loads(await asyncio.wait_for(socket.recv(), LIMIT))


# --- websockets -------------------------------------------------------------------------------


async def test_websockets_echoes_text_and_bytes_of_every_length(connect):
    async with connect("/_test/ws") as socket:
        for size in [0, 1, 125, 126, 127, 65535, 65536, 1_000_000, 5_000_000]:
            await socket.send("x" * size)
            assert await socket.recv() == "x" * size, size
            await socket.send(b"\xff" * size)
            assert await socket.recv() == b"\xff" * size, size
    assert socket.close_code == 1000


async def test_websockets_sends_fragments_and_pings_between(connect):
    async with connect("/_test/ws") as socket:

        async def pieces():
            for part in ["κό", "σμε ", "😀"] * 100:
                yield part
                await (await socket.ping())

        await socket.send(pieces())
        assert await socket.recv() == "κόσμε 😀" * 100


async def test_websockets_is_pinged_and_stays(connect):
    async with connect("/_test/ws") as socket:
        # Past the ping with which a silent client would be let go.
        await asyncio.sleep(7)
        await socket.send("still here")
        assert await socket.recv() == "still here"


async def test_websockets_receives_the_right_close_code(connect):
    # Under a mask of zeros; the library itself would send none of them.
    for frame, code in [
        (b"\x81\x81\0\0\0\0\xff", 1007),
        (b"\xc1\x81\0\0\0\0a", 1002),
        (b"\x80\x81\0\0\0\0a", 1002),
        (b"\x88\x82\0\0\0\0" + struct.pack("!H", 1005), 1002),
        (b"\x82\xff" + struct.pack("!Q", 9 << 20), 1009),
    ]:
        socket = await connect("/_test/ws")
        socket.transport.write(frame)
        with pytest.raises(websockets.ConnectionClosed) as closed:
            await asyncio.wait_for(socket.recv(), LIMIT)
        assert closed.value.rcvd and closed.value.rcvd.code == code


async def test_websockets_offers_deflate_and_is_declined(connect):
    async with connect("/_test/ws") as socket:
        assert socket.protocol.extensions == []
        await socket.send("plain")
        assert await socket.recv() == "plain"


async def test_websockets_carries_out_operations(node, connect, alice, bob):
    async with connect(f"/ws?access_token={alice}") as socket:

        async def ask(op, **members):
            await socket.send(json.dumps({"id": op, "op": op, **members}))
            answer = await receive(socket)
            assert answer["id"] == op
            return answer

        assert (await ask("put", table="ops", key="k", value=[1]))["record"]["version"] == 1
        assert (await ask("put", table="ops", key="k", value=2, ifMatch=7))["status"] == 412
        assert (await ask("get", table="ops", key="k"))["record"]["value"] == [1]
        assert (await ask("keys", table="ops"))["keys"] == ["k"]
        assert (await ask("delete", table="ops", key="k"))["status"] == 200
        assert (await ask("get", table="ops", key="k"))["status"] == 404
    async with connect(f"/ws?access_token={bob}") as socket:
        node.put("/ops/key/hers", 1, alice)
        await socket.send(json.dumps({"id": 1, "op": "put", "table": "ops", "key": "hers", "value": 2}))
        assert (await receive(socket))["status"] == 401


async def test_websockets_subscribes_by_url_and_resumes(node, connect, alice):
    async with connect("/live/subscribe?prefix=a") as socket:
        node.put("/live/key/a1", 1, alice)
        node.put("/live/key/b1", 1, alice)
        node.put("/live/key/a2", 2, alice)
        received = [await receive(socket) for _ in range(2)]
        assert {event["key"] for event in received} == {"a1", "a2"}
        last = received[-1]["id"]
    node.put("/live/key/a3", 3, alice)
    async with connect(f"/live/subscribe?prefix=a&lastEventId={last}") as socket:
        assert (await receive(socket))["key"] == "a3"


async def test_websockets_subscribes_to_many_on_one_connection(connect, alice):
    async with connect(f"/ws?access_token={alice}") as socket:
        for count in range(100):
            await socket.send(json.dumps({"id": count, "op": "subscribe", "table": "many", "key": f"k{count}"}))
        for count in range(100):
            await socket.send(
                json.dumps({"id": 1000 + count, "op": "put", "table": "many", "key": f"k{count}", "value": 1})
            )
        answers, events = set(), set()
        while len(answers) < 200 or len(events) < 100:
            message = await receive(socket)
            if "event" in message:
                assert message["key"] not in events
                events.add(message["key"])
            else:
                assert message["status"] in (200, 201), message
                answers.add(message["id"])


async def test_websockets_sees_many_subscribers_receive_the_same(node, connect, alice):
    sockets = [await connect("/crowd/subscribe/k") for _ in range(200)]
    for value in range(20):
        await asyncio.to_thread(node.put, "/crowd/key/k", value, alice)
    for socket in sockets:
        values = [(await receive(socket))["value"]["value"] for _ in range(20)]
        assert values == list(range(20)), values
    for socket in sockets:
        await socket.close()


# --- httpx-sse --------------------------------------------------------------------------------


async def test_httpx_sse_reads_a_stream_and_resumes(node, alice):
    httpx_sse = pytest.importorskip("httpx_sse")
    async with httpx.AsyncClient(timeout=LIMIT) as client:

        async def listen(path, count, headers=()):
            url = f"http://{node.address}{path}"
            async with httpx_sse.aconnect_sse(client, "GET", url, headers=dict(headers)) as source:
                assert source.response.headers["content-type"].startswith("text/event-stream")
                received = []
                async for event in source.aiter_sse():
                    if not event.data:
                        continue
                    received.append(event)
                    if len(received) == count:
                        return received

        node.put("/sse/key/k", "first", alice)
        [first] = await listen("/sse/subscribe/k", 1)
        assert first.event == "message" and first.json()["initial"] is True
        assert first.retry or first.id

        async def until_subscribers(count):
            while node.request("GET", "/sse/subscribers/k")[1]["count"] != count:
                await asyncio.sleep(0.02)

        await until_subscribers(0)
        reader = asyncio.create_task(listen("/sse/subscribe/k?initial=false", 3))
        await until_subscribers(1)
        for value in "abc":
            node.put("/sse/key/k", value, alice)
        received = await reader
        assert [event.json()["value"]["value"] for event in received] == ["a", "b", "c"]
        again = await listen("/sse/subscribe/k", 2, {"Last-Event-ID": received[0].id})
        assert [event.json()["value"]["value"] for event in again] == ["b", "c"]
        [reset, state] = await listen("/sse/subscribe/k", 2, {"Last-Event-ID": "another's"})
        assert reset.event == "reset" and state.json()["value"]["value"] == "c"


async def test_a_restart_tells_subscribers_goodbye_and_keeps_what_was_written(node, connect, alice):
    node.put("/kept/key/k", "before", alice)
    socket = await connect("/kept/subscribe/k")
    last = (await receive(socket))["id"]
    await asyncio.to_thread(node.restart)
    assert (await receive(socket))["event"] == "bye"
    try:
        await asyncio.wait_for(socket.recv(), LIMIT)
    except websockets.ConnectionClosed as closed:
        assert closed.rcvd.code == 1001, closed
    async with connect(f"/kept/subscribe/k?lastEventId={last}") as socket:
        assert (await receive(socket))["event"] == "reset"
        assert (await receive(socket))["value"]["value"] == "before"
