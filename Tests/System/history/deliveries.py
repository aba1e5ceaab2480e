"""What a history tells of its hooks: which entries each of them must get, and which none may get. Pure.

A hook may skip an entry that is replaced, removed or trimmed before its turn, and nobody knows when that turn was.
But an entry that all nodes still have at the end was there at any turn, so the hook must have got it.
"""

from collections import namedtuple

from history.linearizable import NEVER

#: After the clients have stopped, the hooks get this long to send the rest. It outlasts the pauses between retries.
DRAIN_S = 120

Delivery = namedtuple("Delivery", "hook topic number")


def due_deliveries(history, keys, settings):
    """Each Delivery that must be made, the oldest of a log first."""
    due = []
    for hook, table in history.hooks.items():
        for key in [key for key in keys.values() if key.table == table and not key.is_eventual]:
            for entry in lasting_entries(key, history.copies):
                # Another PUT keeps what is pending, so only a deletion of the hook excuses anything.
                has_hook = None not in settings.possible(hook, "url", entry.began, NEVER)
                # A quiet entry is sent only if the one that it replaces was still pending.
                if has_hook and not entry.is_quiet and not entry.is_muted:
                    due.append(Delivery(hook, key.topic, entry.number))
    return due


def lasting_entries(key, copies):
    if not copies or key.may_age(copies[0].began, copies[0].at + DRAIN_S):
        return []
    first, *others = [[seen.number for seen in copy.log(key.topic)] for copy in copies]
    everywhere = set(key.entries).intersection(*others)
    return [key.entries[number] for number in first if number in everywhere]


def muted_deliveries(key, muted_entries):
    """A text and the calls, for the first of these entries that a hook has got."""
    muted = {entry.number: entry for entry in muted_entries}
    if wrong := sorted(one for one in made_deliveries(key.views) if one.number in muted):
        hook, _, number = wrong[0]
        yield f"{hook} got #{number}. Others too: {len(wrong) - 1}", muted[number].calls


def made_deliveries(views, until=NEVER):
    return {
        Delivery(view.reader, view.topic, seen.number)
        for view in views
        if view.url
        for seen in view.seen
        if seen.at <= until
    }
