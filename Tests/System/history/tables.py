"""What a history tells of one table's consistency: when it became ordered, and which nodes knew that. Pure."""

from collections import defaultdict

from history.linearizable import NEVER
from history.records import ADMIN_USER, Append, Change, is_redis_database, table_of


class Table:
    """`appends` includes those that were refused."""

    def __init__(self, name, keys, appends, settings, history):
        self.name, self._keys, self._appends, self._history = name, keys, appends, history
        self._entries = [entry for key in keys for entry in key.entries.values() if entry.stored_by < NEVER]
        #: The changes of the rule that were not refused.
        self._rules = [period for period in settings.periods(name, "consistency") if period.call]
        self._can_be_ordered = not is_redis_database(name)
        self.may_be_strong = bool(self._calls_for("strong"))
        self._orderings_by_node = defaultdict(list)
        for call in [*(one.call for one in appends if not one.is_deferred), *self._calls_for("ordered")]:
            if call.is_acknowledged:
                self._orderings_by_node[call.node].append(call)

    def is_known_as_ordered(self, call):
        """Whether the call's node has acknowledged an append or the rule, and can't have forgotten that."""
        return any(self._is_remembered(one, call) for one in self._orderings_by_node[call.node])

    def may_show(self, value, possible, at):
        """`possible` has the values that the admin may have set last."""
        if value == "ordered":
            return self._can_be_ordered and bool(possible & {"ordered", None})
        if value == "eventual":
            has_held_log = self._can_be_ordered and any(entry.stored_by < at for entry in self._entries)
            return bool(possible & {"eventual", None}) and not has_held_log
        return value in possible

    def contradictions(self):
        """A text and the calls, for each reply that no order of the requests explains."""
        for append in self._appends:
            if append.is_against_rule and not self._may_refuse(append.call):
                yield "an append is refused because of a rule that nobody has set", [append.call]
        orderings = [call for call in self._calls_for("ordered") if call.is_acknowledged]
        if not self._can_be_ordered:
            yield from (("a Redis database has become ordered", [call]) for call in orderings)
            return
        for eventual in [call for call in self._calls_for("eventual") if call.is_acknowledged]:
            for ordered in orderings:
                if ordered.precedes(eventual) and not self.may_be_strong:
                    yield "an ordered table has become eventual", [ordered, eventual]
            # A log that came first forbids the rule, and the rule forbids a later log until it is lifted.
            lifts = [call for call in self._calls_for("ordered", "strong") if not call.precedes(eventual)]
            lifted_at = max(eventual.began, min((call.began for call in lifts), default=NEVER))
            for entry in [entry for entry in self._entries if entry.stored_by < lifted_at][:1]:
                yield f"the table has both the rule eventual and the entry #{entry.number}", [eventual, *entry.calls]
        yield from self._first_logs_of_users()

    def _first_logs_of_users(self):
        calls = [one.call for one in self._appends if one.call.is_acknowledged and one.call.user != ADMIN_USER]
        first = min(calls, key=lambda call: call.ended, default=None)
        if not first or self._history.size == 1:
            return
        # An append that was refused may have ordered the table before that.
        openings = [one.call for one in self._appends if one.call.user == ADMIN_USER]
        openings += self._calls_for("ordered", "strong")
        first_began = min(one.call.began for one in self._appends)
        if first_began < self._history.grown_at or any(call.began < first.ended for call in openings):
            return
        for key in self._keys:
            if key.writes and all(one.number and self._is_remembered(one.call, first) for one in key.writes):
                yield "a user has made the first log of a table that holds values", [key.writes[0].call, first]

    def _may_refuse(self, append):
        """A node that is behind may refuse by an earlier rule."""
        is_eventual = any(call.began < append.ended for call in self._calls_for("eventual"))
        is_by_user = append.user != ADMIN_USER and self._history.size > 1
        return self._can_be_ordered and (is_eventual or is_by_user and any(key.writes for key in self._keys))

    def _is_remembered(self, earlier, call):
        strikes = [one for one in self._history.strikes if call.node in one.forgetful and one.began < call.ended]
        is_forgotten = any(earlier.began < strike.ended for strike in strikes)
        return earlier.node == call.node and earlier.precedes(call) and not is_forgotten

    def _calls_for(self, *values):
        return [rule.call for rule in self._rules if rule.value in values]


def tables_of(history, settings, keys):
    keys_by_table, appends = defaultdict(list), defaultdict(list)
    for key in keys.values():
        keys_by_table[key.table].append(key)
    for effect in history.effects:
        if isinstance(effect, Append):
            appends[table_of(effect.topic)].append(effect)
    names = {one.subject for one in history.effects if isinstance(one, Change) and one.name == "consistency"}
    names |= {*keys_by_table, *map(table_of, history.registers)}
    # The history of a backup lacks the later changes, but its copies are asked for their tables too.
    names |= {subject for copy in history.copies for subject, name in copy.settings if name == "consistency"}
    return {name: Table(name, keys_by_table[name], appends[name], settings, history) for name in sorted(names)}
