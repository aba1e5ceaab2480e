"""Which promises a history breaks. It is a pure function of the history.

It knows what the README promises, and no exception that depends on a rule, a header, an option or the number of nodes.
It judges only what is certain: overlapping requests may have taken effect in any order, and a node's reply may be stale.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass

from history.keys import keys_of
from history.linearizable import NEVER, unexplained
from history.records import ADMIN_USER, ANONYMOUS, OPTIONS, Append, View, is_redis_database, table_of
from history.settings import Settings

PROMISES = {
    "breakdown": "no node may crash, the cluster must heal, and its status must be true",
    "loss": "an acknowledged entry must stay until a deletion, a PUT or the retention in force removes it",
    "leak": "nobody may get an entry that was appended after the change that excludes them",
    "trespass": "nobody may append after the change that excludes them",
    "rule": "an acknowledged rule must hold",
    "repetition": "an entry must come only once",
    "order": "entries must keep their order and their offsets",
    "gap": "a reader must miss no entry without being told",
    "overwrite": "an acknowledged deletion or PUT must hold until a later one",
    "phantom": "a key may hold only what was sent to it and not refused",
    "linearizability": "each key of a strong table must be linearizable",
    "divergence": "the replicas must end equal",
}
#: Whom each rule admits, besides the admin. Users who read own nothing.
READERS = {"public": {ANONYMOUS, "account", "granted"}, "authenticated": {"account", "granted"}, "granted": {"granted"}}
WRITERS = {"owner": {"granted"}, "authenticated": {"granted"}, "granted": {"granted"}}
#: A node may choose their value, as long as nobody has set them.
CHOSEN_RULES = ["consistency", "spread", "logs"]
RULES_OF_LOGS = ["keep", "keep_for", "logs", "consistency"]


@dataclass
class Violation:
    promise: str
    #: A topic, table, user or hook.
    subject: str
    text: str
    #: The requests that matter.
    calls: tuple = ()


def check(history):
    """The violations, the worst promise first."""
    return sorted(Checker(history).violations(), key=lambda one: list(PROMISES).index(one.promise))


def protected_entries(history):
    """The topic and Entry of each entry that the last copy must have."""
    copy = history.copies[-1]
    keys = [key for key in Checker(history).keys.values() if key.topic in copy.records]
    return [(key.topic, entry) for key in keys for entry in protected_in(copy, key)]


def log_in_copy(copy, topic):
    record = copy.records.get(topic)
    return record if isinstance(record, list) else []


def protected_in(copy, key):
    oldest_time = key.oldest_time(log_in_copy(copy, key.topic))
    return [entry for entry in key.entries.values() if key.is_protected(entry, oldest_time, copy.at)]


def describe(record):
    if isinstance(record, list):
        return f"{len(record)} entries" + (f" up to #{record[-1].number}" if record else "")
    return "nothing" if record is None else f"the value #{record}"


def contents(record):
    return [(seen.number, seen.offset) for seen in record] if isinstance(record, list) else record


def differences(copies):
    """Of copies that were read at the same stage."""
    for topic in copies[0].records:
        first, *others = [contents(copy.records[topic]) for copy in copies]
        if any(other != first for other in others):
            yield topic, "; ".join(f"{copy.node} has {describe(copy.records[topic])}" for copy in copies)
    for subject, name in copies[0].settings:
        if len({copy.settings[subject, name] for copy in copies}) > 1:
            yield subject, "; ".join(f"{copy.node} has {name} {copy.settings[subject, name]}" for copy in copies)


class Checker:
    def __init__(self, history):
        self.history, self.settings = history, Settings(history)
        self.keys = keys_of(history, self.settings)
        #: By node and table: from then on the node knows that the table has held a log.
        self.ordered_since = defaultdict(lambda: NEVER)
        self.appends = [one for one in history.effects if isinstance(one, Append) and not one.is_deferred]
        for append in self.appends:
            place = append.call.node, table_of(append.topic)
            self.ordered_since[place] = min(self.ordered_since[place], append.call.done_at)

    def violations(self):
        if self.history.breakdown:
            yield Violation("breakdown", "the cluster", self.history.breakdown)
        for key in self.keys.values():
            yield from self.check_key(key)
        yield from self.check_writers()
        yield from self.check_registers()
        for copy in self.history.copies:
            yield from self.check_settings(copy)
        for stage in dict.fromkeys(copy.stage for copy in self.history.copies):
            for subject, text in differences([copy for copy in self.history.copies if copy.stage == stage]):
                yield Violation("divergence", subject, f"{stage}, {text}")

    def check_key(self, key):
        copies = [copy for copy in self.history.copies if key.topic in copy.records]
        stored = [View(key.topic, one.node, one.stage, log_in_copy(one, key.topic)) for one in copies]
        for view in [*stored, *key.views]:
            yield from self.check_origins(key, view)
        if not key.is_promised:
            return
        for copy, view in zip(copies, stored):
            yield from self.check_losses(key, copy)
            yield from self.check_order(key, view)
            yield from self.check_removals(key, copy)
            yield from self.check_value(key, copy)
        for view in key.views:
            yield from self.check_reader(key, view)
            if view.is_exact:
                yield from self.check_order(key, view)
                yield from self.check_gaps(key, view)
            if view.is_complete and copies:
                yield from self.check_completeness(key, view, copies[0])

    # Entries

    def check_origins(self, key, view):
        if strange := [seen.number for seen in view.seen if seen.number not in key.entries]:
            calls = [key.refused_calls[strange[0]]] if strange[0] in key.refused_calls else []
            yield Violation("phantom", key.topic, f"{name_of(view)} has the entry #{strange[0]}", calls)

    def check_losses(self, key, copy):
        present = {seen.number for seen in log_in_copy(copy, key.topic)}
        if lost := [entry for entry in protected_in(copy, key) if entry.number not in present]:
            # The newest one is the nearest to what took them.
            last = max(lost, key=lambda entry: entry.began)
            text = f"{copy.stage}, {copy.node} lacks {len(lost)} of {len(key.entries)} entries, last #{last.number}"
            yield Violation("loss", key.topic, text, [*last.calls, *self.surroundings(key, last)])

    def surroundings(self, key, entry):
        """The requests that may explain the fate of an entry: the last ones before it, and its nearest rival."""
        calls = [one.call for one in key.writes if one.call.began <= entry.began][-1:]
        calls += [one.call for one in key.expiries if one.call.began <= entry.began][-1:]
        for name in RULES_OF_LOGS:
            calls += self.settings.last_calls(key.table, name, entry.stored_by)
        calls += self.settings.last_calls(OPTIONS, "minority-writes", entry.stored_by)
        if rivals := [other for other in key.entries.values() if other.calls[0].node != entry.calls[0].node]:
            calls.append(min(rivals, key=lambda other: abs(other.began - entry.began)).calls[0])
        return calls

    def check_order(self, key, view):
        known = [(seen, key.entries[seen.number]) for seen in view.seen if seen.number in key.entries]
        if repeated := [number for number, count in Counter(seen.number for seen, _ in known).items() if count > 1]:
            text = f"{name_of(view)} has the entry #{repeated[0]} more than once"
            yield Violation("repetition", key.topic, text, key.entries[repeated[0]].calls)
        elif found := first_disorder(known):
            yield Violation("order", key.topic, f"{name_of(view)} has {found[0]}", found[1])

    def check_gaps(self, key, view):
        runs = []
        for seen in view.seen:
            if seen.follows_gap or not runs:
                runs.append([])
            runs[-1].append(seen)
        for run in runs:
            numbers = {seen.number for seen in run}
            newest_began = max((key.entries[number].began for number in numbers if number in key.entries), default=0)
            between = key.entries_between(key.oldest_time(run), newest_began)
            if missed := [entry for entry in between if entry.number not in numbers]:
                text = f"{name_of(view)} has skipped {len(missed)} entries, first #{missed[0].number}"
                yield Violation("gap", key.topic, text, [*missed[0].calls, *self.surroundings(key, missed[0])])
                return

    def check_completeness(self, key, view, copy):
        numbers = {seen.number for seen in view.seen}
        stored = [seen.number for seen in log_in_copy(copy, key.topic) if seen.number in key.entries]
        if missed := [number for number in stored if number not in numbers]:
            text = f"{name_of(view)} never got {len(missed)} entries that {copy.node} has, first #{missed[0]}"
            yield Violation("gap", key.topic, text, key.entries[missed[0]].calls)

    # Deletions and values

    def is_binding(self, key, write):
        """A plain write in a cluster may lose against an older one, or be lost. One to an ordered table may not."""
        if not write.call.is_acknowledged or write.may_skip:
            return False
        is_ordered = self.ordered_since[write.call.node, key.table] < write.call.began
        return self.history.size == 1 or is_ordered and not is_redis_database(key.table)

    def check_removals(self, key, copy):
        present = {seen.number: key.entries.get(seen.number) for seen in log_in_copy(copy, key.topic)}
        survivors = [
            (present[one.number], one.call)
            for one in key.entry_deletions
            if one.call.is_acknowledged and present.get(one.number)
        ]
        for write in key.writes:
            if self.is_binding(key, write):
                survivors += [(entry, write.call) for entry in present.values() if entry and entry.precedes(write.call)]
        for entry, call in survivors[:1]:
            text = f"{copy.stage}, {copy.node} still has the entry #{entry.number}"
            yield Violation("overwrite", key.topic, text, [*entry.calls, call])

    def check_value(self, key, copy):
        record = copy.records[key.topic]
        number = record if isinstance(record, int) else None
        text = f"{copy.stage}, {copy.node} has {describe(record)}"
        causes = [write for write in key.writes if write.number == number]
        if number is not None and not causes:
            yield Violation("phantom", key.topic, text, list(filter(None, [key.refused_calls.get(number)])))
            return
        if number is None and key.expiries:
            return
        binding = [write for write in key.writes if self.is_binding(key, write)]
        if number is None and all(write.number is None for write in binding):
            return
        if all(self.successor(key, cause, binding) for cause in causes):
            last = sorted(key.writes, key=lambda write: write.call.began)[-2:]
            yield Violation("overwrite", key.topic, text, [write.call for write in [*causes[-1:], *last]])

    def successor(self, key, write, binding):
        """A write that has certainly replaced this one."""
        for later in binding:
            if write.call.precedes(later.call):
                return later
        for later in [] if self.history.strikes else key.writes:
            if later.call.is_acknowledged and not later.may_skip and write.call.precedes_on_connection(later.call):
                return later
        return None

    def check_registers(self):
        for topic, operations in self.history.registers.items():
            if wrong := unexplained(operations):
                yield Violation("linearizability", topic, "\n".join(["no order explains", *map(str, wrong)]))

    # Access

    def may(self, user, rule, admitted, table, since, until):
        """Whether the user may have been allowed at some moment between these times."""
        if user == ADMIN_USER:
            return True
        is_signed_in = user != ANONYMOUS and True in self.settings.possible(user, "signed_in", since, until)
        role = self.history.roles[user] if is_signed_in else ANONYMOUS
        return any(role in admitted.get(value, ()) for value in self.settings.possible(table, rule, since, until))

    def guard_calls(self, user, rule, table, before):
        return [*self.settings.last_calls(table, rule, before), *self.settings.last_calls(user, "signed_in", before)]

    def check_reader(self, key, view):
        def is_excluded(seen):
            since = key.entries[seen.number].began
            if view.url:
                return view.url not in self.settings.possible(view.reader, "url", since, seen.at)
            return not self.may(view.reader, "read", READERS, key.table, since, seen.at)

        if leaked := [seen for seen in view.seen if seen.number in key.entries and is_excluded(seen)]:
            first = leaked[0]
            if view.url:
                guards = self.settings.last_calls(view.reader, "url", first.at)
            else:
                guards = self.guard_calls(view.reader, "read", key.table, first.at)
            text = f"{name_of(view)} got {len(leaked)} entries, first #{first.number} at {first.at:.2f} s"
            yield Violation("leak", key.topic, text, [*guards, *key.entries[first.number].calls])

    def check_writers(self):
        for append in self.appends:
            call, table = append.call, table_of(append.topic)
            if not call.is_acknowledged or not self.keys[append.topic].is_promised:
                continue
            if not self.may(call.user, "write", WRITERS, table, call.began, call.ended):
                guards = self.guard_calls(call.user, "write", table, call.ended)
                yield Violation("trespass", append.topic, f"{call.user} has appended #{append.number}", [*guards, call])

    def check_settings(self, copy):
        for (subject, name), value in copy.settings.items():
            possible = self.settings.possible(subject, name, copy.at, copy.at)
            if value in possible or name in CHOSEN_RULES and None in possible:
                continue
            # A table becomes ordered with its first log, and the logs of a strong table are strong.
            consistencies = self.settings.possible(subject, "consistency", copy.at, copy.at)
            if value == "ordered" and "eventual" in consistencies or name == "logs" and "strong" in consistencies:
                continue
            calls = self.settings.last_calls(subject, name, copy.at)
            rivals = self.settings.calls_beside(subject, calls[-1]) if calls else []
            text = f"{copy.stage}, {copy.node} has {name} {value}, not {' or '.join(sorted(map(str, possible)))}"
            yield Violation("rule", subject, text, [*calls, *rivals[:3]])


def name_of(view):
    return f"{view.reader} ({view.source})"


def first_disorder(known):
    """A phrase and the calls, for the first entry that is out of place among these pairs of Seen and Entry."""
    previous, newest, last_by_connection = None, None, {}
    for seen, entry in known:
        if entry.offsets - {seen.offset}:
            return f"the entry #{entry.number} at {seen.offset}", entry.calls
        if previous and seen.offset <= previous.offset:
            return f"#{entry.number} at {seen.offset} after #{previous.number} at {previous.offset}", entry.calls
        connection = entry.calls[0].connection
        for other in filter(None, [newest, last_by_connection.get(connection)]):
            if all(entry.precedes(call) for call in other.calls):
                return f"the entry #{entry.number} after #{other.number}", [*entry.calls, *other.calls]
        previous, last_by_connection[connection] = seen, entry
        newest = entry if not newest or entry.began > newest.began else newest
    return None
