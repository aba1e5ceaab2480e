"""Small histories with batches of `entries`, and with the fields `hooks`, `state` and `time`, written by hand."""

from dataclasses import replace

import pytest

from history.checker import check
from history.protocols import HTTPClient
from history.records import (
    ARCHIVED,
    IN_THE_FUTURE,
    READ,
    TOO_EARLY,
    UNREAD,
    Append,
    Outcome,
    Seen,
    Strike,
    View,
    Withdrawal,
)
from history.test_checker import END, HOOK, REFUSED, UNKNOWN, at, restores
from history.test_inboxes import IDS, TOPIC, appends, broken, inbox_history, mark, offset, page


def entry(number, call=None, **fields):
    """Unless it has another call, entry 1 is appended at 10 s, entry 2 at 20 s, and so on."""
    call = call or at(10 * number)
    fields = {"offset": offset(number) if call.is_acknowledged else None, "id": IDS[number], **fields}
    return Append(call, TOPIC, number, **fields)


# Batches


def batch(second, *answers):
    """One try of a batch with the entries 1 and 2. Each gets a status, or None if there is no reply."""
    outcomes = {200: Outcome.ACKNOWLEDGED, 507: REFUSED, 503: UNKNOWN, None: UNKNOWN}
    return [
        entry(
            number, at(second, outcomes[status]), offset=None, batch=9, error_status=None if status == 200 else status
        )
        for number, status in enumerate(answers, 1)
    ]


SWAPPED = replace(page(), seen=[replace(seen, offset=offset(3 - seen.number)) for seen in page(2, 1).seen], unread=2)
BATCHES = {
    "a key's entries are stored in their order": (batch(10, 200, 200), page(1, 2), []),
    "or in another": (batch(10, 200, 200), SWAPPED, ["batch"]),
    "after a 503 the later ones get 503": (batch(10, 503, 503), page(1), []),
    "one is appended instead": (batch(10, 503, 200), page(2), ["batch"]),
    "or refused for good": (batch(10, 503, 507), page(), ["batch"]),
    "another error stops nothing": (batch(10, 507, 200), page(2), []),
    "so a retry may store that entry later": ([*batch(10, 507, 200), *batch(20, 200, 200)], SWAPPED, []),
    "a retry completes a batch": ([*batch(10, 200, 503), *batch(20, 200, 200)], page(1, 2), []),
    "in another order": ([*batch(10, 503, 503), *batch(20, 200, 200)], SWAPPED, ["batch"]),
    "or does that after a lost reply": ([*batch(10, None, None), *batch(20, 200, 200)], SWAPPED, ["batch"]),
    "or takes the second entry for a repeat of the first": (
        [entry(1, batch=9), entry(2, at(10), offset=offset(1), batch=9)],
        page(1),
        ["loss", "order"],
    ),
    "or gives an entry a second offset": (
        [entry(1, batch=9), entry(1, at(15), offset=offset(2), batch=9)],
        page(1),
        ["order"],
    ),
}


@pytest.mark.parametrize(("effects", "last", "promises"), BATCHES.values(), ids=BATCHES)
def test_a_batch_with_a_repeated_key(effects, last, promises):
    assert broken(effects, last) == promises


def test_with_a_full_disk_a_lost_reply_may_hide_a_refusal():
    effects = [*batch(10, None, None), *batch(20, 200, 200)]
    assert broken(effects, SWAPPED, strikes=[Strike("full-disk", "node1", 5, 15)]) == []


@pytest.mark.parametrize(
    "body",
    [
        {"offsets": ["0001"], "errors": {}},
        {"offsets": ["0001", None], "errors": {}},
        {"offsets": ["0001", "0002"], "errors": {"1": {"status": 503, "error": "no majority"}}},
    ],
    ids=["too short", "neither", "both"],
)
def test_each_entry_of_a_batch_must_get_an_offset_or_an_error(body):
    with pytest.raises(AssertionError):
        HTTPClient.entry_answers(body, 2)


# Hooks

MUTED = entry(3, allows_hooks=False)
#: The appends, the entries at the end, and those that the hook gets.
DELIVERIES = {
    "a hook skips a muted entry": ([*appends(1), MUTED, *appends(6)], [1, 3, 6], [1, 6], []),
    "or gets it": ([MUTED], [3], [3], ["mute"]),
    "or skips the next one too": ([MUTED, *appends(6)], [3, 6], [], ["delivery"]),
    "it skips an entry with a time": ([entry(1, time_ms=5)], [1], [], []),
    "or gets that": ([entry(1, time_ms=5)], [1], [1], ["mute"]),
    "it gets a quiet replacement of a muted entry": ([MUTED, *appends(4, is_quiet=True)], [4], [4], ["mute"]),
    "or the next quiet replacement": ([MUTED, *appends(4, 5, is_quiet=True)], [5], [5], ["mute"]),
    "or one from the same batch": (
        [*appends(3), entry(4, allows_hooks=False, batch=9), entry(5, at(40), is_quiet=True, batch=9)],
        [5],
        [5],
        ["mute"],
    ),
    "it gets a normal replacement": ([MUTED, *appends(4)], [4], [4], []),
    "and must": ([MUTED, *appends(4)], [4], [], ["delivery"]),
    "that one leaves nothing to inherit": ([MUTED, *appends(4), *appends(5, is_quiet=True)], [5], [5], []),
    "even if it had no reply": ([MUTED, entry(4, at(40, UNKNOWN)), *appends(5, is_quiet=True)], [5], [5], []),
    "nor does a removal": ([MUTED, Withdrawal(at(35, UNKNOWN), TOPIC, "c"), *appends(4, is_quiet=True)], [4], [4], []),
}


@pytest.mark.parametrize(("effects", "stored", "sent", "promises"), DELIVERIES.values(), ids=DELIVERIES)
def test_what_a_hook_may_get(effects, stored, sent, promises):
    seen = [Seen(number, offset(number), END) for number in sent]
    view = View(TOPIC, "hook", "a webhook", seen, url="old", is_exact=False)
    hooks = {"hooks": {"hook": "t-inbox"}, "hooks_awaited_at": END + 1}
    assert broken([HOOK, *effects], page(*stored), [view], **hooks) == promises


# States

FIRST_STATES = {
    "an entry begins with its state": ([entry(3, state=READ)], page((3, READ)), []),
    "or without it": ([entry(3, state=READ)], page(3), ["state"]),
    "or counts as unread": ([entry(3, state=ARCHIVED)], page((3, ARCHIVED), unread=1), ["count"]),
    "a mark changes it": ([entry(3, state=READ), mark(at(32), UNREAD, 3)], page(3), []),
    "a quiet replacement takes it": ([entry(3, state=READ), *appends(4, is_quiet=True)], page((4, READ)), []),
    "or one from the same batch loses it": (
        [entry(3, state=READ), entry(4, at(30), is_quiet=True)],
        page(4),
        ["state"],
    ),
}


@pytest.mark.parametrize(("effects", "last", "promises"), FIRST_STATES.values(), ids=FIRST_STATES)
def test_the_first_state_of_an_entry(effects, last, promises):
    assert broken(effects, last) == promises


# Times. These runs begin at the Unix time 0, so entry 1 is sent at 10,000 ms.


def timed_page(times_ms, **more):
    """It has these entries with these times."""
    plain = page(*times_ms, **more)
    return replace(plain, seen=[replace(seen, time_ms=times_ms[seen.number]) for seen in plain.seen])


def refused(number, time_ms, error=TOO_EARLY, second=None):
    return entry(number, at(second or 10 * number, REFUSED), time_ms=time_ms, error_status=409, time_error=error)


OLD = entry(3, time_ms=500)
TIMES = {
    "an entry has its time": ([OLD], {3: 500}, []),
    "or the node's": ([OLD], {3: 30_000}, ["time"]),
    "times rise": ([OLD, entry(6, time_ms=501), *appends(7)], {3: 500, 6: 501, 7: 70_000}, []),
    "or one is repeated": ([OLD, entry(6, time_ms=500)], {3: 500, 6: 500}, ["time"]),
    "as the node's own may be": (appends(1, 2), {1: 10_000, 2: 10_000}, []),
    "but they may not fall": (appends(1, 2), {1: 10_000, 2: 9_999}, ["time"]),
    "an old entry buries a new one": ([*appends(1), OLD], {1: 10_000, 3: 500}, ["time"]),
    "or follows one that was removed": (
        [OLD, Withdrawal(at(35), TOPIC, "c"), entry(6, time_ms=400)],
        {6: 400},
        ["time"],
    ),
    "a time in the future is stored": ([entry(1, time_ms=60_000)], {1: 60_000}, ["time"]),
    "or refused": ([refused(1, 60_000, IN_THE_FUTURE)], {}, []),
    "a time in the past is taken for one": ([refused(1, 500, IN_THE_FUTURE)], {}, ["time"]),
    "an early time is refused": ([OLD, refused(4, 500)], {3: 500}, []),
    "and stored": ([OLD, refused(6, 500)], {3: 500, 6: 500}, ["phantom"]),
    "and removes the entry with its id": ([OLD, refused(4, 500)], {}, ["loss"]),
    "a later time is refused": ([OLD, refused(4, 501)], {3: 500}, ["time"]),
    "as it may be after an append without a reply": ([entry(3, at(30, UNKNOWN), time_ms=500), refused(4, 400)], {}, []),
    "but not after a refusal": ([refused(3, 60_000, IN_THE_FUTURE), refused(4, 400)], {}, ["time"]),
    "or before the later entry": ([refused(1, 400), OLD], {3: 500}, ["time"]),
    "a retry is refused in place of its first answer": (
        [OLD, entry(6, time_ms=600), refused(3, 500, second=70)],
        {3: 500, 6: 600},
        ["time"],
    ),
}


@pytest.mark.parametrize(("effects", "times_ms", "promises"), TIMES.values(), ids=TIMES)
def test_the_times_of_a_log(effects, times_ms, promises):
    assert broken(effects, timed_page(times_ms)) == promises


def test_a_clock_that_is_behind_may_take_the_present_for_the_future():
    assert broken([refused(3, 25_000, IN_THE_FUTURE)], page(), skews={"node1": -20}) == []


def test_all_readers_must_get_the_same_time():
    assert broken(appends(1), timed_page({1: 10_000}), [timed_page({1: 10_001}, second=15)]) == ["revision", "time"]


@pytest.mark.parametrize(("time_ms", "promises"), [(500, []), (90_000, ["backup"])])
def test_a_restore_must_keep_the_times(time_ms, promises):
    restored = timed_page({3: time_ms})
    (backup,) = restores([], [])
    backup.copies = [replace(copy, records={TOPIC: restored.seen}, inboxes={TOPIC: restored}) for copy in backup.copies]
    history = inbox_history([OLD], timed_page({3: 500}), backups=[backup])
    assert [one.promise for one in check(history)] == promises


# Pages for one id, and summaries

#: A single node has the entries 1 and 4, which has replaced entry 3.
LOOKUPS = {
    "the entry with an id": (page(4, id="c", unread=2), []),
    "none for an unknown id": (page(id="d", unread=2), []),
    "none for a known one": (page(id="c", unread=2), ["loss"]),
    "none in another state": (page(id="c", states=(READ,), unread=2), []),
    "or the entry in spite of its state": (page(4, id="c", states=(READ,), unread=2), ["state"]),
    "the replaced entry": (page(3, id="c", unread=2), ["loss", "overwrite"]),
    "another entry too": (page(1, 4, id="c"), ["phantom"]),
    "a summary has the count": (page(1, 4, summary_unread=2), []),
    "or another": (page(1, 4, summary_unread=0), ["count"]),
}


@pytest.mark.parametrize(("lookup", "promises"), LOOKUPS.values(), ids=LOOKUPS)
def test_a_lookup(lookup, promises):
    assert broken(appends(1, 3, 4), page(1, 4), [lookup], size=1) == promises
