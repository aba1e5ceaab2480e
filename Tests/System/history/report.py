"""A history and its violations, in a few lines. Pure."""

from collections import Counter

from history.backups import history_of_backup
from history.checker import PROMISES, protected_deliveries, protected_entries
from history.plan import WIDE_TOPICS
from history.records import ADMIN_USER, Append, table_of

#: A fault this long before or after the last of the requests may have been the cause.
AFTERMATH_S = 10


def explain(history, violations):
    """One example for each broken promise."""
    lines = []
    for promise in dict.fromkeys(one.promise for one in violations):
        first, *others = [one for one in violations if one.promise == promise]
        lines.append(f"{promise}: {PROMISES[promise]}")
        lines.append(f"  {first.subject}: {first.text}")
        lines += timeline(history, first.calls)
        if more := sorted({one.subject for one in others} - {first.subject}):
            lines.append(f"  also: {', '.join(more[:5])}" + (f" and {len(more) - 5} more" if more[5:] else ""))
    return "\n".join(lines)


def timeline(history, calls):
    if not calls:
        return []
    last = max(call.began for call in calls)
    return lines_of(calls, [one for one in history.strikes if one.began - AFTERMATH_S < last < one.ended + AFTERMATH_S])


def lines_of(calls, strikes):
    events = [(call.began, call.ended, line_of(call)) for call in dict.fromkeys(calls)]
    events += [(strike.began, strike.ended, f"FAULT {strike.kind} {strike.text}") for strike in strikes]
    return [
        f"  {began:7.3f} to {ended:7.3f} s  {text}" for began, ended, text in sorted(events, key=lambda one: one[0])
    ]


def line_of(call):
    user = "" if call.user == ADMIN_USER else f" as {call.user}"
    return f"{call.node}{user}: {call.request} -> {call.reply}"


def summary(history):
    """It tells how much the checker could judge: a removal that may have hit an entry excuses its loss."""
    # Nothing removes their many entries, which would hide how well the others are protected.
    history = history.without_topics(WIDE_TOPICS)
    acknowledged = acknowledged_entries(history)
    count = sum(entry.is_acknowledged for _, entry in protected_entries(history)) if history.copies else 0
    text = f"{history.size} nodes; {share_of(count, len(acknowledged))}"
    faults = ", ".join(f"{count} {kind}" for kind, count in Counter(one.kind for one in history.strikes).items())
    text += f"; readers got {sum(len(view.seen) for view in history.views)}; faults: {faults or 'none'}"
    if history.hooks and history.hooks_awaited_at is not None:
        text += "\n" + summary_of_hooks(history, acknowledged)
    text += "".join("\n" + summary_of_backup(history, backup) for backup in history.backups if backup.copies)
    return text + "".join(f"\nalways refused: {' over '.join(what)}: {why}" for what, why in history.useless.items())


def summary_of_hooks(history, acknowledged):
    hooked = {(topic, number) for topic, number in acknowledged if table_of(topic) in history.hooks.values()}
    hooked -= {(one.topic, one.number) for one in history.effects if isinstance(one, Append) and one.is_muted}
    count = len(hooked & {(one.topic, one.number) for one in protected_deliveries(history)})
    return f"tables with hooks: {share_of(count, len(hooked))}"


def summary_of_backup(history, backup):
    then = history_of_backup(history, backup)
    count = sum(entry.is_acknowledged for _, entry in protected_entries(then))
    share = share_of(count, len(acknowledged_entries(then)))
    return f"before {backup.name}: {share}; its upload had {backup.pause_count} pauses"


def acknowledged_entries(history):
    return {(one.topic, one.number) for one in history.effects if isinstance(one, Append) and one.call.is_acknowledged}


def share_of(count, total):
    return f"{total} acknowledged entries, of which {count} ({count / max(1, total):.0%}) are protected"


def transcript(history):
    """All requests that can change something, all backups and all faults."""
    calls = [one.call for one in [*history.effects, *history.backups]]
    return "".join(line + "\n" for line in lines_of(calls, history.strikes))
