"""The Durable Streams protocol's own Python client, `durable-streams` from PyPI."""

import asyncio
import itertools

import pytest

pytestmark = pytest.mark.all


@pytest.fixture
def ds():
    return pytest.importorskip("durable_streams")


@pytest.fixture
def headers(node):
    return {"Authorization": "Bearer " + node.token("alice")}


@pytest.fixture
def url(node):
    return lambda key: f"http://{node.address}/chat/log/{key}"


@pytest.fixture
def create(ds, url, headers):
    def create(key, content_type="application/json", **more):
        return ds.DurableStream.create(url(key), content_type=content_type, headers=headers, **more)

    return create


def test_it_creates_appends_resumes_and_deletes(ds, url, create):
    log = create("a", ttl_seconds=60)
    offset = log.append({"n": 1}).next_offset
    log.append([2, 3], seq="b")
    with pytest.raises(ds.SeqConflictError):
        log.append(4, seq="a")
    with pytest.raises(ds.StreamExistsError):
        create("a", "text/plain")
    with ds.stream(url("a"), live=False) as reply:
        assert reply.read_json() == [{"n": 1}, [2, 3]]
    with ds.stream(url("a"), offset=offset, live=False) as reply:
        assert reply.read_json() == [[2, 3]]
        assert reply.offset == log.head().offset
    log.delete()
    with pytest.raises(ds.StreamNotFoundError):
        log.head()


def test_it_reads_bytes_in_several_replies(ds, url, create):
    log = create("bytes", "application/octet-stream")
    parts = [bytes([number]) * 200_000 for number in range(5)]
    for part in parts:
        log.append(part)
    # With live=False, read_bytes() of version 0.1.0 stops after one reply, even if that is not up to date.
    with ds.stream(url("bytes")) as reply:
        assert reply.read_bytes() == b"".join(parts)
    with ds.stream(url("bytes"), live=False) as reply:
        assert b"".join(reply) == b"".join(parts)


def test_it_follows_by_long_poll_and_by_events(ds, url, create):
    for live in "auto", "long-poll", "sse":
        log = create(live, body=[0])
        with ds.stream(url(live), offset="-1", live=live) as reply:
            for wanted, found in enumerate(itertools.islice(reply.iter_json(), 4)):
                assert found == wanted
                log.append(wanted + 1)
        assert wanted == 3


def test_it_follows_text_with_its_spaces_and_lines(ds, url, create):
    log = create("text", "text/plain", body="one")
    with ds.stream(url("text"), offset="-1", live="sse") as reply:
        texts = reply.iter_text()
        assert next(texts) == "one"
        log.append(" two\nthree")
        assert next(texts) == " two\nthree"


async def test_it_batches_appends_with_asyncio(ds, url, headers):
    log = await ds.AsyncDurableStream.create(url("batch"), content_type="application/json", headers=headers)
    await asyncio.gather(*(log.append(number) for number in range(100)))
    async with ds.astream(url("batch"), live=False) as reply:
        assert sorted(await reply.read_json()) == list(range(100))


def test_it_is_told_of_an_offset_that_retention_has_dropped(ds, url, create):
    log = create("short", params={"keep": "1"})
    offset = log.append(1).next_offset
    log.append(2)
    log.append(3)
    with pytest.raises(ds.RetentionGoneError):
        ds.stream(url("short"), offset=offset, live=False)
