"""A history and its violations, in a few lines. Pure."""

from collections import Counter

from history.checker import PROMISES, protected_entries
from history.records import ADMIN_USER, Append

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
    acknowledged = {
        (one.topic, one.number) for one in history.effects if isinstance(one, Append) and one.call.is_acknowledged
    }
    text = f"{history.size} nodes; {len(acknowledged)} acknowledged entries"
    if history.copies:
        count = sum(entry.is_acknowledged for _, entry in protected_entries(history))
        text += f", of which {count} ({count / max(1, len(acknowledged)):.0%}) are protected"
    faults = ", ".join(f"{count} {kind}" for kind, count in Counter(one.kind for one in history.strikes).items())
    text += f"; readers got {sum(len(view.seen) for view in history.views)}; faults: {faults or 'none'}"
    return text + "".join(f"\nalways refused: {' over '.join(what)}: {why}" for what, why in history.useless.items())


def transcript(history):
    """All requests that can change something, and all faults."""
    return "".join(line + "\n" for line in lines_of([effect.call for effect in history.effects], history.strikes))
