"""Where a stream begins that asks only for what happens from now on."""

import pytest

from harness.subscribers import Stream

#: More logs than a stream requests pages for at once. It begins with the shortest keys.
HISTORIES = [f"h{number}" for number in range(5)]


def stream_behind_long_logs(scene, query):
    """The node asks for the state of `news` only when the client has read those logs."""
    batch = {"keys": HISTORIES, "value": "x" * 10_000}
    for _ in range(30):
        assert scene.node.request("POST", "/t/append", batch, scene.alice).json["errors"] == {}
    topics = "".join(f"key={key}&from=t/{key}:start&" for key in HISTORIES)
    stream = Stream(scene.node, f"/t/subscribe?{topics}key=news{query}")
    return (event for event in stream.events() if event.get("key") == "news" and "value" in event)


@pytest.mark.parametrize("query", ["", "&from=t/news:end"])
@pytest.mark.parametrize("exists", [False, True])
def test_a_subscriber_gets_the_entry_that_is_appended_right_after_the_response_headers(scene, query, exists):
    scene.start()
    if exists:
        assert scene.status("POST", "/t/append/news", "before") == 201
    events = stream_behind_long_logs(scene, query)
    assert scene.status("POST", "/t/append/news", "after") == 201
    assert next(events)["value"] == "after"


def test_a_subscriber_without_initial_records_gets_the_change_right_after_the_response_headers(scene):
    scene.start()
    scene.put("/t/key/news", "before")
    events = stream_behind_long_logs(scene, "&initial=false")
    scene.put("/t/key/news", "after")
    assert next(events)["value"]["value"] == "after"
