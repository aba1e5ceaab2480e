"""A stream that resumes while its response headers wait, as they do for the owner of a record or for a held key."""

import pytest

from harness.subscribers import Stream


def leave_after_the_first_record(scene, path):
    """The id that a browser would remember."""
    scene.put("/notes/key/draft", "first")
    stream = Stream(scene.node, path, scene.alice)
    assert stream.next() == ("Updated", "draft")
    stream.close()
    return stream.id


@pytest.mark.parametrize("read, hold", [("authenticated", ""), ("owner", ""), ("public", "&hold=online/alice")])
def test_a_subscriber_that_has_missed_more_than_its_buffer_gets_its_stream(scene, read, hold):
    node = scene.start("--stream-buffer", "65536")
    scene.rules("notes", read=read)
    path = "/notes/subscribe?key=draft" + hold
    last_id = leave_after_the_first_record(scene, path)
    missed = [f"{number}" + "x" * 10_000 for number in range(12)]
    for text in missed:
        scene.put("/notes/key/draft", text)
    stream = Stream(node, path, scene.alice, last_id=last_id)
    assert [stream.event()["value"]["value"] for _ in missed] == missed


@pytest.mark.parametrize("read", ["authenticated", "owner"])
def test_a_subscriber_whose_missed_events_are_gone_gets_reset(scene, read):
    node = scene.start(shards=1)
    scene.rules("notes", read=read)
    path = "/notes/subscribe?key=draft&key=inbox&key=long"
    last_id = leave_after_the_first_record(scene, path)
    assert scene.status("DELETE", "/notes/key/draft") == 200
    assert scene.status("POST", "/notes/append/inbox", "news") == 201
    # A shard keeps 1 MiB of changes.
    for _ in range(30):
        scene.put("/notes/key/long", "x" * 50_000)
    assert Stream(node, path, scene.alice, last_id=last_id).next() == ("reset", None)
