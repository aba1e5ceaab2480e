"""Which promises a history breaks. It is a pure function of the history.

It knows what the README promises, and no exception that depends on a rule, a header, an option or the number of nodes.
It judges only what is certain: overlapping requests may have taken effect in any order, and a node's reply may be stale.
"""

from bisect import bisect
from collections import Counter
from dataclasses import dataclass, replace

from history.backups import disagreements, history_of_backup
from history.batches import batch_contradictions
from history.deliveries import due_deliveries, made_deliveries, muted_deliveries
from history.inboxes import Inbox
from history.keys import keys_of
from history.linearizable import NEVER, unexplained
from history.records import A_LOG, A_VALUE, ADMIN_USER, ANONYMOUS, OPTIONS, Append, View, is_inbox
from history.schedule import DEAF, SKEWED_CLOCK
from history.settings import Settings
from history.tables import tables_of
from history.times import wrong_refusals, wrong_times

PROMISES = {
    "breakdown": "no node may crash, the cluster must heal, and its status must be true",
    "loss": "an acknowledged entry must stay until a deletion, a PUT or the retention in force removes it",
    "leak": "nobody may get an entry that was appended after the change that excludes them",
    "trespass": "nobody may append after the change that excludes them",
    "admission": "a node that has acknowledged the end of a credential must open no stream for it",
    "rule": "an acknowledged rule must hold",
    "consistency": "only an ordered table may get a log, it must never go back, and a refusal must have its reason",
    "repetition": "an entry must come only once",
    "order": "entries must keep their order and their offsets",
    "batch": "a batch must append a key's entries in their order, and none after one that got 503",
    "time": "an entry must keep its time, a log's times must rise, and a refusal of a time must have its reason",
    "gap": "a reader must miss no entry without being told",
    "overwrite": "an acknowledged deletion, replacement or PUT must hold until a later one",
    "state": "an entry must have the state that its last mark or its append has left",
    "count": "`unread` must be the number of unread entries",
    "revision": "an inbox's revision must change with its entries and states, and never go back",
    "device": "a device must end with the node's entries, states and count",
    "connection": "a request must find what the earlier writes of its connection have left",
    "phantom": "a key may hold only what was sent to it and not refused",
    "linearizability": "each key of a strong table must be linearizable",
    "divergence": "the replicas must end equal",
    "delivery": "a hook must get each entry that nothing has removed",
    "mute": "no hook may get an entry with `hooks=false` or a `time`, or a quiet replacement of one",
    "restore": "a backup must restore both into a folder and by URL, and with the same result",
    "backup": "a restored backup must hold what was acknowledged before it began, and nothing false",
}
#: Whom each rule admits, besides the admin. Users who read own nothing.
READERS = {"public": {ANONYMOUS, "account", "granted"}, "authenticated": {"account", "granted"}, "granted": {"granted"}}
WRITERS = {"owner": {"granted"}, "authenticated": {"account", "granted"}, "granted": {"granted"}}
#: A node may choose their value, as long as nobody has set them.
CHOSEN_RULES = ["spread"]
RULES_OF_LOGS = ["keep", "keep_for", "consistency"]
#: No node loses a write in these, so even a plain one must stay.
GENTLE_FAULTS = {"partition", "half-cut", "freeze", "stall", "busy", "restart", "backlog", DEAF, SKEWED_CLOCK}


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


def protected_deliveries(history):
    """Each Delivery that a hook must make."""
    checker = Checker(history)
    return due_deliveries(history, checker.keys, checker.settings)


def protected_in(copy, key):
    oldest_time = key.oldest_time(copy.log(key.topic))
    return [entry for entry in key.entries.values() if key.is_protected(entry, oldest_time, copy)]


def describe(record):
    if isinstance(record, list):
        return f"{len(record)} entries" + (f" up to #{record[-1].number}" if record else "")
    return "nothing" if record is None else f"the value #{record}"


def contents(record):
    return [(seen.number, seen.offset) for seen in record] if isinstance(record, list) else record


def differences(copies):
    """The subject, the setting's name if it is no record, and what each copy has."""
    for topic in copies[0].records:
        first, *others = [contents(copy.records[topic]) for copy in copies]
        if any(other != first for other in others):
            yield topic, None, [describe(copy.records[topic]) for copy in copies]
    for topic in sorted({topic for copy in copies for topic in copy.inboxes}):
        pages = [copy.inboxes.get(topic) for copy in copies]
        if not all(pages) or any(page.contents != pages[0].contents for page in pages):
            yield topic, None, [str(page or "no inbox") for page in pages]
    for subject, name in copies[0].settings:
        if len({copy.settings[subject, name] for copy in copies}) > 1:
            yield subject, name, [f"{name} {copy.settings[subject, name]}" for copy in copies]


class Checker:
    def __init__(self, history):
        self.history, self.settings = history, Settings(history)
        self.keys = keys_of(history, self.settings)
        self.appends = [one for one in history.effects if isinstance(one, Append) and not one.is_deferred]
        self.tables = tables_of(history, self.settings, self.keys)
        self.keeps_plain_writes = all(strike.kind in GENTLE_FAULTS for strike in history.strikes)

    def violations(self):
        if self.history.breakdown:
            yield Violation("breakdown", "the cluster", self.history.breakdown)
        for key in self.keys.values():
            yield from self.check_key(key)
        for table in self.tables.values():
            yield from (Violation("consistency", table.name, *one) for one in table.contradictions())
        yield from self.check_writers()
        yield from self.check_openings()
        yield from self.check_registers()
        for copy in self.history.copies:
            yield from self.check_settings(copy)
        yield from self.check_replicas()
        yield from self.check_restart()
        yield from self.check_deliveries()
        for backup in self.history.completed_backups:
            yield from self.check_backup(backup)

    def check_key(self, key):
        yield from self.check_stored(key)
        yield from self.check_shown(key)
        yield from self.check_late_writers(key)
        yield from self.check_fields(key)

    def copies_of(self, key):
        return [copy for copy in self.history.copies if key.topic in copy.records]

    def check_stored(self, key):
        copies = self.copies_of(key)
        stored = [view_of(copy, key.topic) for copy in copies]
        for view in stored:
            yield from self.check_origins(key, view)
        if not key.is_promised:
            return
        yield from self.check_offsets(key)
        yield from self.check_losses(key, copies)
        yield from (Violation("time", key.topic, *one) for one in wrong_times(key))
        if is_inbox(key.topic):
            for promise, text, calls in Inbox(key, self.history).contradictions():
                yield Violation(promise, key.topic, text, calls)
        for copy, view in zip(copies, stored):
            yield from self.check_order(key, view)
            yield from self.check_removals(key, copy)
            yield from self.check_value(key, copy)

    def check_shown(self, key):
        for view in key.views:
            yield from self.check_origins(key, view)
        if not key.is_promised:
            return
        yield from self.check_reads(key)
        copies = self.copies_of(key)
        for view in key.views:
            if not key.is_eventual:
                yield from self.check_reader(key, view)
            if view.is_exact:
                yield from self.check_order(key, view)
                yield from self.check_gaps(key, view)
            if view.is_exact and copies:
                yield from self.check_completeness(key, view, copies[0])

    def check_fields(self, key):
        """Inbox judges the rest: an entry's `state`, and what a quiet entry inherits."""
        muted = [entry for entry in key.entries.values() if entry.is_muted]
        yield from (Violation("mute", key.topic, *one) for one in muted_deliveries(key, muted))
        yield from (Violation("batch", key.topic, *one) for one in batch_contradictions(key, self.history))
        yield from (Violation("time", key.topic, *one) for one in wrong_refusals(key, self.history))

    # Copies

    def check_replicas(self):
        for stage in dict.fromkeys(copy.stage for copy in self.history.copies):
            copies = [copy for copy in self.history.copies if copy.stage == stage]
            for subject, name, texts in differences(copies):
                text = f"{stage}, " + "; ".join(f"{copy.node} has {text}" for copy, text in zip(copies, texts))
                yield Violation("divergence", subject, text, self.last_changes(subject, name))

    def check_restart(self):
        for node in dict.fromkeys(copy.node for copy in self.history.copies):
            copies = [copy for copy in self.history.copies if copy.node == node]
            for subject, name, (before, after) in differences(copies) if copies[1:] else []:
                if not self.may_change(subject, name, copies[0].began, copies[1].at):
                    text = f"{node} had {before}, and {copies[1].stage} it has {after}"
                    yield Violation("divergence", subject, text, self.last_changes(subject, name))

    def may_change(self, subject, name, since, until):
        if name:
            return self.settings.has_unknown_outcome(subject, name)
        # The reads of a strong key are a part of its own history.
        return subject in self.history.registers or self.keys[subject].may_change(since, until)

    def last_changes(self, subject, name):
        """Of a setting, with those of other settings that overlap the last one."""
        calls = self.settings.last_calls(subject, name, NEVER) if name else []
        return calls and [*calls, *self.settings.calls_beside(subject, calls[-1])[:3]]

    # Hooks and backups

    def check_deliveries(self):
        if self.history.hooks_awaited_at is None:
            return
        # A hook that only a restart of all nodes gets going again has failed too.
        made, missed = made_deliveries(self.history.views, self.history.hooks_awaited_at), {}
        for delivery in due_deliveries(self.history, self.keys, self.settings):
            if delivery not in made:
                missed.setdefault((delivery.hook, delivery.topic), []).append(delivery.number)
        for (hook, topic), (first, *later) in missed.items():
            entry = self.keys[topic].entries[first]
            calls = [*self.settings.last_calls(hook, "url", entry.began), *entry.calls]
            yield Violation("delivery", topic, f"{hook} never got #{first}. Later ones too: {len(later)}", calls)

    def check_backup(self, backup):
        if backup.failure:
            yield Violation("restore", backup.name, backup.failure, [backup.call])
        if not backup.copies:
            return
        then = Checker(history_of_backup(self.history, backup))
        for subject, text in disagreements(backup, then.keys):
            yield Violation("restore", subject, f"of {backup.name}, {text}", [backup.call])
        for one in [*then.check_restored_copies(), *self.check_holes(backup)]:
            yield Violation("backup", one.subject, f"({one.promise}) {one.text}", [*one.calls, backup.call])

    def check_restored_copies(self):
        """For the history of a backup, whose readers have been judged already."""
        # A backup has the plain writes only of those nodes that it can reach.
        if self.history.size > 1 and self.history.strikes:
            self.keeps_plain_writes = False
        for key in self.keys.values():
            # A restore by URL writes each record anew, so nothing is promised about its revision.
            yield from (one for one in self.check_stored(key) if one.promise != "revision")
        for copy in self.history.copies:
            yield from self.check_settings(copy)

    def check_holes(self, backup):
        """A backup may end anywhere among the entries that came while it ran, but may skip none of them."""
        for copy in backup.copies:
            for key in self.keys.values():
                if key.is_promised:
                    yield from self.check_gaps(key, view_of(copy, key.topic))

    # Entries

    def check_origins(self, key, view):
        if strange := [seen.number for seen in view.seen if seen.number not in key.entries]:
            calls = [key.refused_calls[strange[0]]] if strange[0] in key.refused_calls else []
            yield Violation("phantom", key.topic, f"{name_of(view)} has the entry #{strange[0]}", calls)

    def check_offsets(self, key):
        owners = {}
        for entry in key.entries.values():
            if len(entry.offsets) > 1:
                text = f"the entry #{entry.number} has had the offsets {' and '.join(sorted(entry.offsets))}"
                yield Violation("order", key.topic, text, entry.calls)
                return
            for offset in entry.offsets:
                if (owner := owners.setdefault(offset, entry)) is not entry:
                    text = f"#{owner.number} and #{entry.number} have had the same offset"
                    yield Violation("order", key.topic, text, [*owner.calls, *entry.calls])
                    return

    def check_losses(self, key, copies):
        losses = []
        for copy in copies:
            present = {seen.number for seen in copy.log(key.topic)}
            if lost := [entry for entry in protected_in(copy, key) if entry.number not in present]:
                losses.append((copy, lost))
        for first, lost in losses[:1]:
            # The newest one is the nearest to what took them.
            newest = max(lost, key=lambda entry: entry.began)
            nodes = ", ".join(copy.node for copy, some in losses if copy.stage == first.stage and newest in some)
            text = (
                f"{first.stage}, #{newest.number} is missing on {nodes}. Older ones that are lost too: {len(lost) - 1}"
            )
            yield Violation("loss", key.topic, text, [*newest.calls, *self.surroundings(key, newest)])

    def surroundings(self, key, entry):
        """The requests that may explain the fate of an entry: the last ones before it, and a rival on another node."""
        calls = [one.call for one in key.writes if one.call.began <= entry.stored_by][-1:]
        calls += [one.call for one in key.expiries if one.call.began <= entry.began][-1:]
        for name in RULES_OF_LOGS:
            calls += self.settings.last_calls(key.table, name, entry.stored_by)
        calls += self.settings.last_calls(OPTIONS, "minority-writes", entry.stored_by)
        rivals = [
            one for one in key.entries.values() if one.is_acknowledged and one.calls[0].node != entry.calls[0].node
        ]
        rival = min(rivals, key=lambda other: abs(other.began - entry.began), default=None)
        return calls + (rival.calls[-1:] if rival and abs(rival.began - entry.began) < 1 else [])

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
                text = f"{name_of(view)} has skipped #{missed[0].number}. Later ones too: {len(missed) - 1}"
                yield Violation("gap", key.topic, text, [*missed[0].calls, *self.surroundings(key, missed[0])])
                return

    def check_completeness(self, key, view, copy):
        """What is still stored at the end can't have been dropped while the reader passed it."""
        log, numbers = copy.log(key.topic), {seen.number for seen in view.seen}
        if not view.is_complete:
            offsets = list(filter(None, map(key.offset_of, view.seen)))
            places = [bisect(log, offset, key=lambda one: one.offset) for offset in offsets[:1] + offsets[-1:]]
            log = log[places[0] : places[1]] if places else []
        if missed := [seen.number for seen in log if seen.number not in numbers and seen.number in key.entries]:
            text = f"{name_of(view)} never got #{missed[0]}, which {copy.node} has. Later ones too: {len(missed) - 1}"
            yield Violation("gap", key.topic, text, key.entries[missed[0]].calls)

    # Deletions and values

    def is_binding(self, key, call):
        """A plain write in a cluster may lose against an older one, or be lost. One to an ordered table may not."""
        if not call.is_acknowledged or key.is_eventual:
            return False
        says_so = call.is_agreed and call.began > self.history.grown_at
        return self.history.size == 1 or says_so or self.tables[key.table].is_known_as_ordered(call)

    def binding_writes(self, key):
        is_alone = self.history.size == 1
        return [write for write in key.writes if self.is_binding(key, write.call) and (is_alone or not write.may_skip)]

    def check_removals(self, key, copy):
        present = {seen.number: key.entries[seen.number] for seen in copy.log(key.topic) if seen.number in key.entries}
        survivors = [
            (present[one.number], one.call)
            for one in key.entry_deletions
            if one.call.is_acknowledged and one.number in present
        ]
        limits = [(write.call, 0) for write in self.binding_writes(key)] if present else []
        limits += [(trim.call, trim.keep) for trim in key.trims if self.is_binding(key, trim.call)]
        for call, keep in limits:
            older = [entry for entry in present.values() if entry.precedes(call)]
            survivors += [(older[0], call)] if len(older) > keep else []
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
        lasting = binding = self.binding_writes(key)
        if self.keeps_plain_writes and not key.entries:
            # A plain PUT stays too, unless a later write or a log wins against it.
            lasting = [write for write in key.writes if write.call.is_acknowledged]
        if number is None and (key.may_expire(copy.at) or all(write.number is None for write in lasting)):
            return
        if all(self.successor(key, cause, binding) for cause in causes):
            last = sorted(key.writes, key=lambda write: write.call.began)[-2:]
            yield Violation("overwrite", key.topic, text, [write.call for write in [*causes[-1:], *last]])

    def successor(self, key, write, binding):
        """A write that has certainly replaced this one."""
        is_outranked = write in key.plain_writes and not self.tables[key.table].may_be_strong
        for other in binding:
            # A deletion that finds nothing leaves no tombstone, and a plain write may still be on its way.
            if other is write or other.has_missed and write not in binding:
                continue
            if write.call.precedes(other.call) or is_outranked and not other.has_missed:
                return other
        for later in key.writes if self.keeps_plain_writes else []:
            if later.call.is_acknowledged and not later.may_skip and write.call.precedes_on_connection(later.call):
                return later
        return None

    def check_reads(self, key):
        """It judges only the keys that one connection has for itself."""
        changes = sorted([*key.writes, *key.appends], key=lambda one: one.call.position)
        if not key.reads or key.is_eventual or len({one.call.connection for one in [*changes, *key.reads]}) > 1:
            return
        for read in key.reads:
            earlier = [one for one in changes if one.call.position < read.call.position]
            if not all(one.call.is_acknowledged for one in earlier):
                continue
            left = (A_LOG if isinstance(earlier[-1], Append) else earlier[-1].number) if earlier else None
            if read.found != left and not (read.found == A_VALUE and isinstance(left, int)):
                text = f"a request has found {read.found or 'nothing'} in place of {left or 'nothing'}"
                yield Violation("connection", key.topic, text, [*(one.call for one in changes), read.call])
                return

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
            text = f"{name_of(view)} got #{first.number} at {first.at:.2f} s. Later ones too: {len(leaked) - 1}"
            yield Violation("leak", key.topic, text, [*guards, *key.entries[first.number].calls])

    def check_writers(self):
        for append in self.appends:
            call, key = append.call, self.keys[append.topic]
            stored_by = NEVER if call.is_refused else key.entries[append.number].stored_by
            if stored_by == NEVER or key.is_eventual:
                continue
            if not self.may(call.user, "write", WRITERS, key.table, call.began, stored_by):
                guards = self.guard_calls(call.user, "write", key.table, stored_by)
                yield Violation("trespass", key.topic, f"{call.user} has appended #{append.number}", [*guards, call])

    def check_late_writers(self, key):
        """A request that was sent in time may still take effect too late, as the last keys of a batch do.

        No client sees when that was. But it was after each entry that is ahead of it in its log had been sent.
        """
        for copy in [] if key.is_eventual else self.copies_of(key)[:1]:
            newest = None
            for entry in [key.entries[seen.number] for seen in copy.log(key.topic) if seen.number in key.entries]:
                user = entry.calls[0].user
                for sign_out in self.settings.sign_outs(user) if newest else []:
                    if entry.began <= sign_out.ended < newest.began:
                        text = f"{user} has appended #{entry.number} behind #{newest.number}, which was sent too late"
                        yield Violation("trespass", key.topic, text, [*entry.calls, sign_out, *newest.calls])
                        return
                newest = entry if not newest or entry.began > newest.began else newest

    def check_openings(self):
        """Another node may hear of a sign-out later. It may open a stream until then, but shows no later entry."""
        for opening in self.history.openings:
            call = opening.call
            for sign_out in self.settings.sign_outs(call.user):
                is_public = "public" in self.settings.possible(opening.table, "read", sign_out.began, call.ended)
                if self.is_remembered(sign_out, call) and not is_public:
                    yield Violation("admission", call.user, f"{call.node} has opened a stream", [sign_out, call])

    def is_remembered(self, guard, call):
        """A member that has crashed or lost files may have to fetch a guard from the others again."""
        strikes = [one for one in self.history.strikes if one.began < call.ended and guard.began < one.ended]
        may_forget = self.history.size > 1 and any(one.kind not in GENTLE_FAULTS for one in strikes)
        return guard.node == call.node and guard.precedes(call) and not may_forget

    def check_settings(self, copy):
        for (subject, name), value in copy.settings.items():
            possible = self.settings.possible(subject, name, copy.began, copy.at)
            if not self.is_allowed(value, possible, subject, name, copy):
                text = f"{copy.stage}, {copy.node} has {name} {value}, and the last changes don't allow that"
                yield Violation("rule", subject, text, self.last_changes(subject, name))

    def is_allowed(self, value, possible, subject, name, copy):
        if name == "consistency":
            return self.tables[subject].may_show(value, possible, copy.began)
        # This option guards nothing, so a fault may lose its change.
        if name == "minority-writes" and self.history.strikes:
            return True
        return value in possible or name in CHOSEN_RULES and None in possible


def view_of(copy, topic):
    return View(topic, copy.node, copy.stage, copy.log(topic))


def name_of(view):
    return f"{view.reader} ({view.source})"


def first_disorder(known):
    """A phrase and the calls, for the first entry that is out of place among these pairs of Seen and Entry."""
    previous, newest, last_by_connection = None, None, {}
    for seen, entry in known:
        seen = seen if seen.offset else replace(seen, offset=entry.offset)
        if previous and seen.offset and seen.offset <= previous.offset:
            return f"#{entry.number} at {seen.offset} after #{previous.number} at {previous.offset}", entry.calls
        connection = entry.calls[0].connection
        for other in filter(None, [newest, last_by_connection.get(connection)]):
            if all(entry.precedes(call) for call in other.calls):
                return f"the entry #{entry.number} after #{other.number}", [*entry.calls, *other.calls]
        previous, last_by_connection[connection] = seen if seen.offset else previous, entry
        newest = entry if not newest or entry.began > newest.began else newest
    return None
