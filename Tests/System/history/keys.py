"""What a history tells of one key: which entries it must have had, and what may have removed them. Pure."""

from bisect import bisect_right
from collections import defaultdict
from functools import cached_property

from history.linearizable import NEVER
from history.records import (
    Append,
    Change,
    EntryDeletion,
    Expiry,
    Mark,
    Outcome,
    Read,
    Trim,
    Withdrawal,
    Write,
    is_redis_database,
    table_of,
)


class Entry:
    """`appends` has its first attempt and its retries, without those that were refused. `sightings` are of type Seen."""

    def __init__(self, appends, sightings):
        self.number, self.calls = appends[0].number, [one.call for one in appends]
        self.offsets = {one.offset for one in [*appends, *sightings] if one.offset}
        self.offset, self.id, self.is_quiet = min(self.offsets, default=None), appends[0].id, appends[0].is_quiet
        self.is_muted, self.given_state, self.given_time_ms = appends[0].is_muted, appends[0].state, appends[0].time_ms
        #: What its append and the readers say. Only the readers of an inbox get its time.
        self.times_ms = {one.time_ms for one in [*appends, *sightings] if one.time_ms is not None}
        self.time_ms = min(self.times_ms, default=None)
        self.began = min(call.began for call in self.calls)
        #: It was in its log by then. What a node has shown counts like an acknowledgement.
        replies = [one.call.done_at for one in appends if not one.is_deferred]
        self.stored_by = min([*replies, *(seen.at for seen in sightings)], default=NEVER)
        self.is_acknowledged = any(call.is_acknowledged for call in self.calls)

    def precedes(self, call):
        return self.stored_by < call.began or all(one.precedes_on_connection(call) for one in self.calls)


class Key:
    def __init__(self, topic, effects, views, settings, history):
        self.topic, self.table, self.views, self._settings = topic, table_of(topic), views, settings
        self._slack_s = history.clock_slack_s
        self.refused_calls = {one.number: one.call for one in effects if is_refused_value(one)}
        self.has_unknown_outcome = any(one.call.outcome is Outcome.UNKNOWN for one in effects)
        by_kind = defaultdict(list)
        for effect in effects:
            if not effect.call.is_refused:
                by_kind[type(effect)].append(effect)
        self.writes, self.trims, self.expiries = by_kind[Write], by_kind[Trim], by_kind[Expiry]
        self.appends, self.entry_deletions = by_kind[Append], by_kind[EntryDeletion]
        #: These include the appends that were refused.
        self.attempts = [one for one in effects if isinstance(one, Append)]
        self.marks, self.withdrawals = by_kind[Mark], by_kind[Withdrawal]
        self.reads = [one for one in effects if isinstance(one, Read)]
        self._deleted_numbers = {one.number for one in self.entry_deletions}
        # Inbox judges the entries that have an id.
        self._deleted_numbers |= {one.number for one in self.appends if one.id}
        shown = [*(view.seen for view in views), *(copy.log(topic) for copy in history.copies)]
        shown += [copy.inboxes[topic].seen for copy in history.copies if topic in copy.inboxes]
        self.entries = entries_by_number(self.appends, shown)
        self._by_start = sorted(self.entries.values(), key=lambda entry: entry.began)

        first_began = min((effect.call.began for effect in effects), default=0)
        is_strong = settings.possible(self.table, "consistency", first_began, NEVER) == {"strong"}
        #: Its writes and its rules reach the other nodes a moment later.
        self.is_eventual = history.size > 1 and is_redis_database(self.table) and not is_strong
        #: A fault may cost it its newest writes.
        self.is_promised = not self.is_eventual or not history.strikes
        #: The writes that no majority has seen. They must not replace what a majority has agreed.
        self.plain_writes = [one for one in self.writes if not self.is_eventual and is_plain(one.call, history)]
        harmless = [*self.plain_writes, *(one for one in self.writes if one.has_missed and not self.is_eventual)]
        self._replacing = [one.call for one in self.writes if one not in harmless]

    def entries_between(self, since, until):
        """Those that were certainly appended between these times, and that nobody has asked to delete."""
        for entry in self._by_start[bisect_right(self._by_start, since, key=lambda entry: entry.began) :]:
            if entry.began > until:
                return
            if entry.stored_by < until and entry.number not in self._deleted_numbers:
                yield entry

    def offset_of(self, seen):
        """If the reader was not told, another one or the writer may have been."""
        return seen.offset or seen.number in self.entries and self.entries[seen.number].offset

    def oldest_time(self, seen):
        """By then, one of these entries was in the log."""
        return min((self.entries[one.number].stored_by for one in seen if one.number in self.entries), default=NEVER)

    def is_protected(self, entry, oldest_time, copy):
        """Whether a copy must have the entry. All removals but that of a single entry take the older entries too."""
        is_certain = entry.is_acknowledged or entry.stored_by < copy.began
        if not self.is_promised or not is_certain or entry.number in self._deleted_numbers:
            return False
        if oldest_time < entry.began:
            return True
        return not (self._may_be_replaced(entry) or self._may_be_trimmed(entry) or self._may_be_too_old(entry, copy.at))

    def smallest_keep(self):
        limits = [*(period.value for period in self._limits("keep")), *(trim.keep for trim in self.trims)]
        return min(limits, default=len(self.entries) + 1)

    def may_expire(self, by):
        return any(expiry.call.began + expiry.ttl_s - self._slack_s < by for expiry in self.expiries)

    def may_age(self, since, until):
        """Whether a `ttl` or a `keep_for` may remove anything between these times."""
        # No entry is older than the run, so a longer `keep_for` removes none.
        limits = [period for period in self._limits("keep_for") if period.value - self._slack_s < until]
        return self.may_expire(until) or any(period.until > since for period in limits)

    def keep_in_force(self, since):
        """The smallest `keep` that may hold at this time or later, if there is one."""
        return min((period.value for period in self._limits("keep") if period.until > since), default=None)

    def may_change(self, since, until):
        """Whether it may change between these times, although no request is sent."""
        limits = [*self._limits("keep"), *self._limits("keep_for")]
        return self.has_unknown_outcome or self.may_expire(until) or any(period.until > since for period in limits)

    def _may_be_replaced(self, entry):
        def is_before(write, append):
            return write.precedes(append) and (write.node == append.node or not self.is_eventual)

        return any(not is_before(write, append) for write in self._replacing for append in entry.calls)

    def _may_be_trimmed(self, entry):
        for keep, until, by_end in self._count_limits:
            # It counts the other entries that were there in time, and are not certainly older.
            if entry.began < until and len(by_end) - bisect_right(by_end, entry.began) - 1 >= keep:
                return True
        return False

    def _may_be_too_old(self, entry, at):
        for period in self._limits("keep_for"):
            if entry.began + period.value - self._slack_s < min(period.until, at):
                return True
        for expiry in self.expiries:
            latest = NEVER if expiry.is_sliding else expiry.call.done_at + expiry.ttl_s + self._slack_s
            if expiry.call.began + expiry.ttl_s - self._slack_s < at and entry.began < latest:
                return True
        return False

    @cached_property
    def _count_limits(self):
        """Each `keep`, when it ended, and the sorted `stored_by` of the entries that began before that."""
        limits = [(period.value, period.until) for period in self._limits("keep")]
        limits += [(trim.keep, trim.call.done_at) for trim in self.trims]
        return [
            (keep, until, sorted(entry.stored_by for entry in self._by_start if entry.began < until))
            for keep, until in limits
        ]

    def _limits(self, name):
        """The table's and the log's own."""
        periods = [*self._settings.periods(self.table, name), *self._settings.periods(self.topic, name)]
        return [period._replace(until=NEVER) if self.is_eventual else period for period in periods if period.value]


def is_refused_value(effect):
    return isinstance(effect, Append | Write) and effect.call.is_refused


def is_plain(call, history):
    says_so = call.is_agreed is False and history.size > 1 and call.began > history.grown_at
    return says_so or was_isolated(call, history.isolations)


def was_isolated(call, isolations):
    return any(one.node == call.node and one.since < call.began and call.done_at < one.until for one in isolations)


def entries_by_number(appends, shown):
    sightings, attempts = defaultdict(list), defaultdict(list)
    for some in shown:
        for seen in some:
            sightings[seen.number].append(seen)
    for append in appends:
        attempts[append.number].append(append)
    return {number: Entry(some, sightings[number]) for number, some in attempts.items()}


def keys_of(history, settings):
    effects, views = defaultdict(list), defaultdict(list)
    for effect in history.effects:
        if not isinstance(effect, Change):
            effects[effect.topic].append(effect)
    for view in history.views:
        views[view.topic].append(view)
    topics = {*effects, *views, *(topic for copy in history.copies for topic in copy.records)} - {*history.registers}
    return {topic: Key(topic, effects[topic], views[topic], settings, history) for topic in sorted(topics)}
