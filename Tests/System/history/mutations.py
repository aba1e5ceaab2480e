"""Plants one defect in a copy of a good history, to test the checker. Pure."""

from dataclasses import replace

from history.checker import protected_entries
from history.linearizable import NEVER
from history.records import ANONYMOUS, Change, Seen, View, is_redis_database, table_of

#: The promise that each mutation breaks.
MUTATIONS = {"dropped": "loss", "repeated": "repetition", "moved": "order", "shown": "leak"}


class Mutator:
    def __init__(self, history, dice):
        self.history, self.dice = history, dice
        self.entries = [(topic, entry) for topic, entry in protected_entries(history) if entry.is_acknowledged]
        self.by_number = {(topic, entry.number): entry for topic, entry in self.entries}
        self.changes = [one for one in history.effects if isinstance(one, Change) and not one.call.is_refused]

    def mutate(self, how):
        """Returns the history, and the topic of the entry. None if no entry allows that mutation."""
        for topic, entry in self.dice.sample(self.entries, len(self.entries)):
            log = self.history.copies[-1].log(topic)
            index = [seen.number for seen in log].index(entry.number)
            if history := getattr(self, how)(topic, log, index, entry):
                return history, topic
        return None

    def with_log(self, topic, log):
        """All nodes get the same defect, so that no comparison finds it."""
        last_stage = self.history.copies[-1].stage
        copies = [
            replace(copy, records=copy.records | {topic: log}) if copy.stage == last_stage else copy
            for copy in self.history.copies
        ]
        return replace(self.history, copies=copies)

    def dropped(self, topic, log, index, _):
        return self.with_log(topic, log[:index] + log[index + 1 :])

    def repeated(self, topic, log, index, _):
        after = self.dice.randrange(index, len(log))
        twin = replace(log[index], offset=log[after].offset + "0")
        return self.with_log(topic, [*log[: after + 1], twin, *log[after + 1 :]])

    def moved(self, topic, log, index, entry):
        """It goes behind one of the next entries that was sent after its reply. The offsets still rise."""
        for after, seen in list(enumerate(log))[index + 1 :]:
            later = self.by_number.get((topic, seen.number))
            if later and later.began > entry.stored_by:
                moved = replace(log[index], offset=log[after].offset + "0")
                return self.with_log(topic, [*log[:index], *log[index + 1 : after + 1], moved, *log[after + 1 :]])
        return None

    def shown(self, topic, log, index, entry):
        # Their entries are plain writes, which another node may take before it has a new rule.
        if self.history.size > 1 and is_redis_database(table_of(topic)):
            return None
        if excluded := list(self.excluded_readers(table_of(topic), entry.began)):
            reader, url = self.dice.choice(excluded)
            seen = Seen(entry.number, log[index].offset, self.history.copies[0].at)
            return replace(self.history, views=[*self.history.views, View(topic, reader, "planted", [seen], url)])
        return None

    def excluded_readers(self, table, since):
        """Those who were shut out before this time, and never let in again. It does not use the checker's reasoning."""
        done = [change for change in self.changes if change.call.done_at < since]
        for old in done:
            if old.name == "url" and old.value and old.subject.endswith(table):
                if any(new.subject == old.subject and old.call.ended < new.call.began for new in done):
                    yield old.subject, old.value
        rules = [change for change in self.changes if (change.subject, change.name) == (table, "read")]
        last_public = max((rule.call.done_at for rule in rules if rule.value == "public"), default=-NEVER)
        if any(last_public < rule.call.began and rule.call.done_at < since for rule in rules):
            yield ANONYMOUS, None
            yield from ((change.subject, None) for change in done if change.name == "signed_in")
