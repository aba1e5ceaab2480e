"""What a history tells of the entries that a batch of `entries` has for one key. Pure.

Each check yields a text and the calls, for the first case that it finds.
"""

from collections import defaultdict
from itertools import combinations, pairwise

from history.records import Outcome
from history.schedule import SCARCITY, SKEWED_CLOCK

UNAVAILABLE = 503
#: With these, a node may refuse an entry that a retry then stores: for lack of room, or for a time in its future.
REFUSING_FAULTS = {"full-disk", SCARCITY, SKEWED_CLOCK}


def batch_contradictions(key, history):
    attempts = [append for append in key.attempts if append.batch]
    yield from wrong_replies(attempts)
    yield from wrong_orders(attempts, key, history)


def wrong_replies(attempts):
    replies = defaultdict(list)
    for append in sorted(attempts, key=lambda append: append.number):
        replies[append.batch, append.call.began].append(append)
    for appends in replies.values():
        for earlier, later in pairwise(appends):
            if earlier.error_status == UNAVAILABLE and later.error_status != UNAVAILABLE:
                yield f"#{earlier.number} got 503, but #{later.number} behind it did not", [earlier.call, later.call]
                return


def wrong_orders(attempts, key, history):
    """It holds over all tries of a batch. But other errors than 503 don't stop a key's later entries."""
    has_refusing_fault = any(strike.kind in REFUSING_FAULTS for strike in history.strikes)
    may_be_passed = {append.number for append in attempts if may_be_refused(append, has_refusing_fault)}
    batches = defaultdict(set)
    for append in attempts:
        if append.number in key.entries and key.entries[append.number].offset:
            batches[append.batch].add(append.number)
    for numbers in batches.values():
        for earlier, later in combinations([key.entries[number] for number in sorted(numbers)], 2):
            if earlier.offset > later.offset and earlier.number not in may_be_passed:
                yield f"#{earlier.number} is stored behind #{later.number}", [*earlier.calls, *later.calls]
                return


def may_be_refused(append, has_refusing_fault):
    if append.error_status:
        return append.error_status != UNAVAILABLE
    # The reply that was lost may have had a refusal.
    return has_refusing_fault and append.call.outcome is Outcome.UNKNOWN
