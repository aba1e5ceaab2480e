"""Plants one defect in a copy of a good history, to test the checker. Pure."""

from dataclasses import replace

from history.backups import history_of_backup
from history.checker import protected_deliveries, protected_entries
from history.linearizable import NEVER
from history.plan import ARCHIVE, WIDE_TOPICS
from history.records import ANONYMOUS, ARCHIVED, READ, Change, Seen, View, is_redis_database, table_of

#: The promise that each mutation breaks.
OF_LOGS = {"dropped": "loss", "repeated": "repetition", "moved": "order", "shown": "leak"}
OF_HOOKS = {"unsent": "delivery"}
OF_BACKUPS = {"unsaved": "backup", "unrestored": "restore", "remarked": "restore"}
MUTATIONS = OF_LOGS | OF_HOOKS | OF_BACKUPS


class Mutator:
    def __init__(self, history, dice):
        # These logs are all alike, and would get most of the mutations.
        history = history.without_topics(WIDE_TOPICS)
        # Each backup takes the checker about as long as the rest, so a history gets one only for its own mutations.
        self.history, self.dice = replace(history, backups=[]), dice
        self.saved = [(one, protected_entries(history_of_backup(history, one))) for one in history.completed_backups]
        self.deliveries = protected_deliveries(history)
        self.entries = [(topic, entry) for topic, entry in protected_entries(history) if entry.is_acknowledged]
        self.by_number = {(topic, entry.number): entry for topic, entry in self.entries}
        self.changes = [one for one in history.effects if isinstance(one, Change) and not one.call.is_refused]

    def mutate(self, how):
        """Returns the history, and the topic of the entry. None if no entry allows that mutation."""
        if how in OF_HOOKS:
            return self.unsent(self.dice.choice(self.deliveries)) if self.deliveries else None
        if how in OF_BACKUPS:
            return getattr(self, how)(*self.dice.choice(self.saved)) if self.saved else None
        for topic, entry in self.dice.sample(self.entries, len(self.entries)):
            log = self.history.copies[-1].log(topic)
            index = [seen.number for seen in log].index(entry.number)
            if history := getattr(self, how)(topic, log, index, entry):
                return history, topic
        return None

    # Hooks and backups

    def unsent(self, delivery):
        def kept(view):
            if (view.reader, view.topic) != (delivery.hook, delivery.topic):
                return view
            return replace(view, seen=[seen for seen in view.seen if seen.number != delivery.number])

        return replace(self.history, views=list(map(kept, self.history.views))), delivery.topic

    def with_restores(self, backup, copies):
        return replace(self.history, backups=[replace(backup, copies=copies)])

    def unsaved(self, backup, entries):
        """Both restores lack the entry, so that no comparison finds it."""
        topic, entry = self.dice.choice([(topic, entry) for topic, entry in entries if entry.is_acknowledged])
        return self.with_restores(backup, [without_entry(copy, topic, entry.number) for copy in backup.copies]), topic

    def unrestored(self, backup, _):
        """The restore by URL loses the start of a long log."""
        first, second = backup.copies
        topic = self.dice.choice(
            [topic for topic in second.records if table_of(topic) == ARCHIVE and second.log(topic)]
        )
        return self.with_restores(backup, [first, without_entry(second, topic, second.log(topic)[0].number)]), topic

    def remarked(self, backup, _):
        """The restore by URL gives an entry of an inbox another state."""
        first, second = backup.copies
        if not (pages := [page for page in second.inboxes.values() if page.seen]):
            return None
        page = self.dice.choice(pages)
        oldest, *others = page.seen
        changed = replace(page, seen=[replace(oldest, state=ARCHIVED if oldest.state == READ else READ), *others])
        second = replace(second, inboxes=second.inboxes | {page.topic: changed})
        return self.with_restores(backup, [first, second]), page.topic

    # Logs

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
            yield from ((change.subject, None) for change in done if change.name == "signed_in" and not change.value)


def without_entry(copy, topic, number):
    return replace(copy, records=copy.records | {topic: [seen for seen in copy.log(topic) if seen.number != number]})
