"""What a history tells of one key: which entries it must have had, and what may have removed them. Pure."""

from bisect import bisect_right
from collections import defaultdict
from functools import cached_property

from history.linearizable import NEVER
from history.records import Append, Change, EntryDeletion, Expiry, Trim, Write, is_redis_database, table_of

#: A node's clock may be this far from the clients' clock, because it follows the stamps of the other nodes.
CLOCK_SLACK_S = 1


class Entry:
    """`appends` has its first attempt and its retries, without those that were refused."""

    def __init__(self, appends, first_seen_at):
        self.number, self.calls = appends[0].number, [one.call for one in appends]
        self.offsets = {one.offset for one in appends if one.offset}
        self.began = min(call.began for call in self.calls)
        #: It was in its log by then. What a reader has got counts like an acknowledgement.
        self.stored_by = min([first_seen_at, *(one.call.done_at for one in appends if not one.is_deferred)])
        self.is_acknowledged = any(call.is_acknowledged for call in self.calls)
        self.is_certain = self.is_acknowledged or self.stored_by < NEVER

    def precedes(self, call):
        return self.stored_by < call.began or all(one.precedes_on_connection(call) for one in self.calls)

    def follows(self, call):
        return all(call.precedes(one) for one in self.calls)


class Key:
    def __init__(self, topic, effects, views, settings, history):
        self.topic, self.table, self.views, self._settings = topic, table_of(topic), views, settings
        #: A fault may cost a Redis database its newest writes.
        self.is_promised = history.size == 1 or not history.strikes or not is_redis_database(self.table)
        self.refused_calls = {one.number: one.call for one in effects if is_refused_value(one)}
        by_kind = defaultdict(list)
        for effect in effects:
            if not effect.call.is_refused:
                by_kind[type(effect)].append(effect)
        self.writes, self.expiries, self._trims = by_kind[Write], by_kind[Expiry], by_kind[Trim]
        self.entry_deletions = by_kind[EntryDeletion]
        self._deleted_numbers = {one.number for one in self.entry_deletions}
        self.entries = entries_by_number(by_kind[Append], views)
        self._by_start = sorted(self.entries.values(), key=lambda entry: entry.began)

    def entries_between(self, since, until):
        """Those that were certainly appended between these times, and that nobody has asked to delete."""
        for entry in self._by_start[bisect_right(self._by_start, since, key=lambda entry: entry.began) :]:
            if entry.began > until:
                return
            if entry.stored_by < until and entry.number not in self._deleted_numbers:
                yield entry

    def oldest_time(self, seen):
        """By then, one of these entries was in the log."""
        return min((self.entries[one.number].stored_by for one in seen if one.number in self.entries), default=NEVER)

    def is_protected(self, entry, oldest_time, at):
        """Whether a copy must have the entry. All removals but that of a single entry take the older entries too."""
        if not self.is_promised or not entry.is_certain or entry.number in self._deleted_numbers:
            return False
        if oldest_time < entry.began:
            return True
        return not (self._may_be_replaced(entry) or self._may_be_trimmed(entry) or self._may_be_too_old(entry, at))

    def _may_be_replaced(self, entry):
        return any(not entry.follows(write.call) for write in self.writes)

    def _may_be_trimmed(self, entry):
        for keep, until, by_end in self._count_limits:
            # It counts the other entries that were there in time, and are not certainly older.
            if entry.began < until and len(by_end) - bisect_right(by_end, entry.began) - 1 >= keep:
                return True
        return False

    def _may_be_too_old(self, entry, at):
        for period in self._limits("keep_for"):
            if entry.began + period.value - CLOCK_SLACK_S < min(period.until, at):
                return True
        for expiry in self.expiries:
            latest = NEVER if expiry.is_sliding else expiry.call.done_at + expiry.ttl_s + CLOCK_SLACK_S
            if expiry.call.began + expiry.ttl_s - CLOCK_SLACK_S < at and entry.began < latest:
                return True
        return False

    @cached_property
    def _count_limits(self):
        """Each `keep`, when it ended, and the sorted `stored_by` of the entries that began before that."""
        limits = [(period.value, period.until) for period in self._limits("keep")]
        limits += [(trim.keep, trim.call.done_at) for trim in self._trims]
        return [
            (keep, until, sorted(entry.stored_by for entry in self._by_start if entry.began < until))
            for keep, until in limits
        ]

    def _limits(self, name):
        """The table's and the log's own."""
        periods = [*self._settings.periods(self.table, name), *self._settings.periods(self.topic, name)]
        return [period for period in periods if period.value]


def is_refused_value(effect):
    return isinstance(effect, Append | Write) and effect.call.is_refused


def entries_by_number(appends, views):
    first_seen_at, attempts = {}, defaultdict(list)
    for view in views:
        for seen in view.seen:
            first_seen_at[seen.number] = min(seen.at, first_seen_at.get(seen.number, NEVER))
    for append in appends:
        attempts[append.number].append(append)
    return {number: Entry(some, first_seen_at.get(number, NEVER)) for number, some in attempts.items()}


def keys_of(history, settings):
    effects, views = defaultdict(list), defaultdict(list)
    for effect in history.effects:
        if not isinstance(effect, Change):
            effects[effect.topic].append(effect)
    for view in history.views:
        views[view.topic].append(view)
    topics = {*effects, *views, *(topic for copy in history.copies for topic in copy.records)} - {*history.registers}
    return {topic: Key(topic, effects[topic], views[topic], settings, history) for topic in sorted(topics)}
