"""What a history tells of one backup: what it must hold, and where its two restores must agree. Pure.

A backup is a copy of the cluster at some moment between the start and the end of its command.
So the checker judges it like any other copy, against the history as it was known when the backup began.
"""

from dataclasses import replace

from history.records import Append, Outcome, View

#: A restore by URL leaves this option out, as the guide to clusters says.
OMITTED_SETTINGS = ["minority-writes"]


def history_of_backup(history, backup):
    """The history that ends with the restores of this backup."""
    began, ended = backup.call.began, backup.call.ended
    effects = [as_known_at(began, effect) for effect in history.effects if effect.call.began < ended]
    views = [
        View(view.topic, view.reader, view.source, [seen for seen in view.seen if seen.at < began])
        for view in history.views
    ]
    # The backup need not know a credential that was made after it began.
    strangers = [user for user, at in history.issued_at.items() if at > began]
    copies = [replace(copy, settings=restored_settings(copy, strangers)) for copy in backup.copies]
    return replace(history, effects=effects, views=views, copies=copies, devices={}, backups=[])


def as_known_at(time, effect):
    """A backup may have a write that was still under way when it began, or may lack it."""
    is_deferred = isinstance(effect, Append) and effect.is_deferred
    if effect.call.is_acknowledged and (effect.call.ended > time or is_deferred):
        return replace(effect, call=replace(effect.call, outcome=Outcome.UNKNOWN))
    return effect


def restored_settings(copy, strangers=()):
    return {
        (subject, name): value
        for (subject, name), value in copy.settings.items()
        if name not in OMITTED_SETTINGS and subject not in strangers
    }


def disagreements(backup, keys):
    """The subject and a text for each difference between the two restores. `keys` are those of the backup's history."""
    first, second = backup.copies
    since, until = backup.call.began, max(first.at, second.at)
    for topic in first.records:
        # The keys of a strong table have no Key, and no retention.
        key = keys.get(topic)
        if key and key.may_age(since, until):
            continue
        keep = key and key.keep_in_force(since)
        ours, theirs = facts_of(first, topic, keep), facts_of(second, topic, keep)
        if ours != theirs:
            texts = [*only_in(first, ours, theirs), *only_in(second, theirs, ours)]
            yield topic, ", and ".join(texts) or "they have the same entries in another order or number"
    for (subject, name), value in restored_settings(first).items():
        if (other := second.settings[subject, name]) != value:
            yield subject, f"{first.node} has {name} {value}, and {second.node} has {other}"


def facts_of(copy, topic, keep):
    """What a copy holds at a key, as a list of phrases."""
    record = copy.records[topic]
    if not isinstance(record, list):
        return [] if record is None else [f"the value #{record}"]
    # A node applies a new `keep` a moment later, so only one of the two may have dropped the older entries yet.
    facts = ["a log", *(f"#{seen.number} at {seen.offset}" for seen in record[-keep if keep else 0 :])]
    if page := copy.inboxes.get(topic):
        facts += [f"#{number} of {time} with the id {name} as {state}" for number, name, state, time in page.rows]
        facts.append(f"{page.unread} unread")
    return facts


def only_in(copy, facts, others):
    if extra := [fact for fact in facts if fact not in others]:
        yield f"only {copy.node} has {extra[0]}" + (f" and {len(extra) - 1} more" if extra[1:] else "")
