"""What a history tells of the times of one log's entries. Pure.

Each check yields a text and the calls, for the first case that it finds. No log whose times are known is ever deleted.
"""

from itertools import pairwise

from history.linearizable import NEVER
from history.records import IN_THE_FUTURE, TOO_EARLY


def wrong_times(key):
    for entry in key.entries.values():
        if len(entry.times_ms) > 1:
            times = " and ".join(map(str, sorted(entry.times_ms)))
            yield f"#{entry.number} has had the times {times}", entry.calls
            return
    # These include the entries that are gone, because a `time` must be later than theirs too.
    timed = [entry for entry in key.entries.values() if entry.offset and entry.time_ms is not None]
    for older, newer in pairwise(sorted(timed, key=lambda entry: entry.offset)):
        # Entries that get their time from the node may share a millisecond.
        earliest_ms = older.time_ms if newer.given_time_ms is None else older.time_ms + 1
        if newer.time_ms < earliest_ms:
            text = f"#{newer.number} with the time {newer.time_ms} follows #{older.number} with {older.time_ms}"
            yield text, [*older.calls, *newer.calls]
            return


def wrong_refusals(key, history):
    """It finds both a time that is refused without a reason, and one in the future that is accepted."""
    for append in key.attempts:
        if append.time_ms is not None and (text := fault_of(append, key, history)):
            entry = key.entries.get(append.number)
            yield (
                f"#{append.number} with the time {append.time_ms} {text}",
                [append.call, *(entry.calls if entry else [])],
            )
            return


def fault_of(append, key, history):
    entry, slack_s = key.entries.get(append.number), history.clock_slack_s
    stored_by = entry.stored_by if entry else NEVER
    if append.time_ms > history.time_ms_at(stored_by + slack_s):
        return "is stored, although that lies in the future"
    if append.time_error == IN_THE_FUTURE and append.time_ms < history.time_ms_at(append.call.began - slack_s):
        return "is refused, although that does not lie in the future"
    if append.time_error == TOO_EARLY:
        # After an earlier success, a retry gets the first answer. A later success would need the times to go back.
        if stored_by < NEVER:
            return "is both stored and refused as too early"
        if not any(may_forbid(other, append) for other in key.entries.values()):
            return "is refused as too early, although the log has had no entry of that time or later"
    return None


def may_forbid(entry, append):
    """An entry whose time nobody has seen may have any."""
    is_late_enough = entry.time_ms is None or entry.time_ms >= append.time_ms
    return entry.number != append.number and entry.began < append.call.ended and is_late_enough
