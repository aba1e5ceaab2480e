"""What a history tells of one inbox: which entries a page must show, and in which states. Pure.

A page may be stale, but it shows the log as it was at one moment. That moment is after its newest entry was sent.
"""

from collections import Counter, namedtuple
from itertools import pairwise

from history.deliveries import muted_deliveries
from history.linearizable import NEVER
from history.records import READ, STATES, UNREAD, Page

#: The entry can't have the state outside of this period.
Period = namedtuple("Period", "state since until")
#: By then the entry was certainly gone.
Removal = namedtuple("Removal", "at call")


class Inbox:
    """Each check yields the promise, a text and the calls."""

    def __init__(self, key, history):
        self._key, self._history = key, history
        self._keep = key.smallest_keep()
        self._copies = [copy.inboxes[key.topic] for copy in history.copies if key.topic in copy.inboxes]
        self._pages = [view for view in key.views if isinstance(view, Page)]
        #: Nobody knows the offsets of the others: they had no reply, and no reader got them.
        self._placed = sorted((one for one in key.entries.values() if one.offset), key=lambda entry: entry.offset)
        self._removals = {entry: self._removal_of(entry) for entry in self._placed}
        self._safe_until = {entry: self._first_threat_to(entry) for entry in self._placed}
        self._periods, self._muted_by_inheritance = {}, set()
        # What a quiet entry inherits depends on the older ones.
        for entry in self._placed:
            self._periods[entry] = self._periods_of(entry)
            if self._inherits_mute(entry):
                self._muted_by_inheritance.add(entry)

    def contradictions(self):
        for check in [self._check_ids, self._check_count, self._check_removals, self._check_losses, self._check_states]:
            # One defect shows in many pages.
            found = ((page, one) for page in [*self._copies, *self._pages] for one in check(page))
            if first := next(found, None):
                page, (promise, text, calls) = first
                yield promise, f"{name_of(page)} {text}", calls
        yield from self._check_revisions()
        yield from self._check_device()
        yield from (("mute", *one) for one in muted_deliveries(self._key, self._muted_by_inheritance))

    # One page

    def _check_ids(self, page):
        for seen, entry in self._shown(page):
            if seen.id != entry.id:
                yield "phantom", f"has #{entry.number} with the id {seen.id}", entry.calls
            elif page.id and seen.id != page.id:
                yield "phantom", f"has #{entry.number}, although it was read for the id {page.id}", entry.calls
        for name, count in Counter(seen.id for seen in page.seen if seen.id).items():
            if count > 1:
                calls = [call for _, entry in self._shown(page) if entry.id == name for call in entry.calls]
                yield "repetition", f"has {count} entries with the id {name}", calls

    def _check_count(self, page):
        count = sum(seen.state == UNREAD for seen in page.seen)
        if UNREAD in page.states and not page.id and count != page.unread:
            yield "count", f"has {count} unread entries, and says {page.unread}", []
        if page.summary_unread not in [None, page.unread]:
            yield "count", f"says {page.unread} unread, and the summary with its ETag says {page.summary_unread}", []

    def _check_removals(self, page):
        since = self._time_of(page)
        for _, entry in self._shown(page):
            if (removal := self._removals[entry]).at < since:
                yield "overwrite", f"still has #{entry.number}", [*entry.calls, removal.call]

    def _check_losses(self, page):
        since, offsets = self._time_of(page), {slot_of(entry): seen.offset for seen, entry in self._shown(page)}
        wanted = [entry for entry in self._placed if not page.id or entry.id == page.id]
        for entry in reversed(wanted) if page.states == STATES else []:
            is_missing = offsets.get(slot_of(entry), "") < entry.offset
            if is_missing and entry.stored_by < since and page.at < self._safe_until[entry]:
                yield "loss", f"lacks #{entry.number}", entry.calls

    def _check_states(self, page):
        since = self._time_of(page)
        for seen, entry in self._shown(page):
            if seen.state not in self._states(entry, since, page.at) or seen.state not in page.states:
                marks = [mark.call for mark in self._marks_of(entry) if mark.call.began < page.at]
                yield "state", f"has #{entry.number} as {seen.state}", [*entry.calls, *marks[-4:]]

    def _shown(self, page):
        return [(seen, self._key.entries[seen.number]) for seen in page.seen if seen.number in self._key.entries]

    def _time_of(self, page):
        """The page shows all that was acknowledged before this time."""
        if self._history.size == 1 or any(page is copy for copy in self._copies):
            return page.began
        return max((entry.began for _, entry in self._shown(page)), default=-NEVER)

    # Several pages

    def _check_revisions(self):
        pages = [*self._pages, *self._copies]
        whole = sorted((page for page in pages if page.is_exact), key=lambda page: (page.revision, page.last_offset))
        for older, newer in pairwise(whole):
            if older.revision == newer.revision and not self._has_only_grown(older, newer):
                yield "revision", f"{name_of(older)} and {name_of(newer)} differ, and have one revision", []
                return
        for copy in self._copies:
            if higher := [page for page in pages if page.at < copy.began and page.revision > copy.revision]:
                yield "revision", f"{name_of(copy)} has a lower revision than {name_of(higher[0])}", []
                return

    def _has_only_grown(self, older, newer):
        """An append that replaces nothing leaves the revision, even if it pushes the oldest entry out."""
        common = [row for row, seen in zip(newer.rows, newer.seen) if seen.offset <= older.last_offset]
        dropped = len(older.rows) - len(common) if len(newer.seen) >= self._keep else 0
        return common == older.rows[dropped:]

    def _check_device(self):
        device = self._history.devices.get(self._key.topic)
        if device and self._copies and not self._history.breakdown and device.contents != self._copies[0].contents:
            copy = self._copies[0]
            extra, missing = sorted({*device.rows} - {*copy.rows}), sorted({*copy.rows} - {*device.rows})
            text = f"a device ends with {device}, and {copy.reader} with {copy}"
            yield "device", f"{text}. Only on the device: {extra[:3]}. Only on the node: {missing[:3]}", []

    # One entry

    def _newer_than(self, entry):
        """With those that may be newer."""
        return [other for other in self._key.entries.values() if not other.offset or other.offset > entry.offset]

    def _withdrawals_of(self, entry):
        return [one for one in self._key.withdrawals if one.id == entry.id]

    def _removal_of(self, entry):
        calls = [one.call for one in self._withdrawals_of(entry) if entry.precedes(one.call)]
        calls += [one.call for one in self._key.entry_deletions if one.number == entry.number]
        removals = [Removal(call.done_at, call) for call in calls]
        removals += [
            Removal(other.stored_by, other.calls[0])
            for other in self._newer_than(entry)
            if slot_of(other) == slot_of(entry)
        ]
        return min(removals, key=lambda removal: removal.at, default=Removal(NEVER, None))

    def _first_threat_to(self, entry):
        """Until then the log has this entry, or a newer one with its id."""
        newer = self._newer_than(entry)
        heirs = {entry.number, *(other.number for other in newer if slot_of(other) == slot_of(entry))}
        calls = [one.call for one in self._key.entry_deletions if one.number in heirs]
        calls += [
            one.call for one in self._withdrawals_of(entry) if not one.has_missed and one.call.done_at > entry.began
        ]
        # Entries with one id take one place, so a replacement pushes nothing out.
        rivals = {}
        for other in sorted(newer, key=lambda other: other.began):
            if other.number not in heirs:
                rivals.setdefault(slot_of(other), other.began)
        return min([NEVER, *(call.began for call in calls), *list(rivals.values())[self._keep - 1 :]])

    def _marks_of(self, entry):
        return [mark for mark in self._key.marks if entry.offset in mark.offsets or entry.offset <= mark.up_to]

    def _periods_of(self, entry):
        """Each mark comes after the append, because it names this offset or a later one."""
        marks = self._marks_of(entry)

        def period(state, call):
            later = [mark for mark in marks if not call or call.precedes(mark.call)]
            until = min((mark.call.done_at for mark in later if mark.offsets or state == UNREAD), default=NEVER)
            return Period(state, call.began if call else entry.began, until)

        periods = [period(state, None) for state in self._first_states(entry)]
        periods += [period(mark.state, mark.call) for mark in marks if mark.offsets]
        sweeps = [mark.call for mark in marks if mark.up_to]
        return periods + [period(READ, one) for one in sweeps if UNREAD in states_in(periods, one.began, one.done_at)]

    def _first_states(self, entry):
        if not entry.is_quiet:
            return {entry.given_state or UNREAD}
        states = set()
        for older in self._replaced_by(entry):
            if older is None:
                states.add(UNREAD)
            elif older.offset:
                states |= self._states(older, entry.began, entry.stored_by)
            else:
                states |= set(STATES)
        return states

    def _inherits_mute(self, entry):
        def is_muted(older):
            return older and (older.is_muted or older in self._muted_by_inheritance)

        return entry.is_quiet and not entry.is_muted and all(map(is_muted, self._replaced_by(entry)))

    def _replaced_by(self, entry):
        """The entries that it may have replaced. None stands for the case that it has found no older one."""
        since, until = entry.began, entry.stored_by
        namesakes = [other for other in self._key.entries.values() if other.id == entry.id and other.began < until]
        unplaced = [other for other in namesakes if not other.offset]
        older = [other for other in namesakes if other.offset and other.offset < entry.offset]
        # The newest of these has replaced all the others.
        previous = max(older, key=lambda other: other.offset, default=None)
        if not previous or self._removals[previous].at < since:
            return [*unplaced, None]
        return [*unplaced, previous] if until < self._safe_until[previous] else [*unplaced, previous, None]

    def _states(self, entry, since, until):
        return states_in(self._periods[entry], since, until)


def states_in(periods, since, until):
    return {period.state for period in periods if period.since < until and since < period.until}


def slot_of(entry):
    return entry.id or entry.number


def name_of(page):
    return f"{page.reader} ({page.source}, at {page.at:.2f} s)"
