"""Which values a rule, or any other setting, may have had at a given time. Pure."""

from collections import defaultdict, namedtuple

from history.linearizable import NEVER
from history.records import OPTIONS, Change

#: No node may use the value outside of this period. The default has no call.
Period = namedtuple("Period", "value since until call")

#: A setting that is missing here has the default None.
DEFAULTS = {
    "table-read": "public",
    "table-write": "owner",
    "minority-writes": "no",
    "keep": 0,
    "keep_for": 0,
    "signed_in": True,
}
#: A table without such a rule follows the option.
INHERITED = {"read": "table-read", "write": "table-write"}


class Settings:
    def __init__(self, history):
        self._changes, self._periods = defaultdict(list), {}
        for effect in history.effects:
            if isinstance(effect, Change) and not effect.call.is_refused:
                self._changes[effect.subject, effect.name].append(effect)

    def periods(self, subject, name):
        """A value lasts until a change that certainly came after it has been acknowledged."""
        if (subject, name) not in self._periods:
            changes = self._changes[subject, name]

            def end_of(call):
                later = (one.call for one in changes if not call or call.precedes(one.call))
                return min((call.done_at for call in later), default=NEVER)

            self._periods[subject, name] = [
                Period(DEFAULTS.get(name), -NEVER, end_of(None), None),
                *(Period(one.value, one.call.began, end_of(one.call), one.call) for one in changes),
            ]
        return self._periods[subject, name]

    def possible(self, subject, name, since, until):
        """The values that it may have had at some moment between these times."""
        values = {one.value for one in self.periods(subject, name) if one.since < until and since < one.until}
        if name in INHERITED and None in values:
            return values - {None} | self.possible(OPTIONS, INHERITED[name], since, until)
        return values

    def sign_outs(self, user):
        """The acknowledged calls that have ended the user's credential."""
        return [one.call for one in self._changes[user, "signed_in"] if one.call.is_acknowledged and not one.value]

    def has_unknown_outcome(self, subject, name):
        changes = self._changes[subject, name] + self._changes[OPTIONS, INHERITED.get(name)]
        return not all(change.call.is_acknowledged for change in changes)

    def last_calls(self, subject, name, before):
        """The last two changes that began before this time."""
        calls = [one.call for one in self._changes[subject, name] if one.call.began < before]
        if not calls and name in INHERITED:
            return self.last_calls(OPTIONS, INHERITED[name], before)
        return sorted(calls, key=lambda call: call.began)[-2:]

    def calls_beside(self, subject, call):
        """The changes of the subject that were under way together with this one."""
        calls = [one.call for (other, _), changes in self._changes.items() if other == subject for one in changes]
        return [other for other in calls if other != call and other.began < call.ended and call.began < other.ended]
