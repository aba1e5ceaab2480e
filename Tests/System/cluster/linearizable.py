"""Checks that the history of one key is linearizable, by the search of Wing and Gong."""
from collections import namedtuple

# An operation without a reply ends at NEVER: it may take effect at any later time, or not at all.
NEVER = float("inf")
Operation = namedtuple("Operation", "began ended verb argument result")


def apply(value, verb, argument):
    """The next value, and the reply."""
    if verb == "GET":
        return value, value
    if verb == "SET":
        return argument, "OK"
    if verb == "GETSET":
        return argument, value
    if verb == "DEL":
        return None, int(value is not None)
    if verb == "SETNX":
        return (argument, 1) if value is None else (value, 0)
    total = int(value or 0) + int(argument)
    return str(total), total


def unexplained(history):
    """The operations at which every order fails. Empty: the history is linearizable."""
    history = sorted(history, key=lambda one: one.began)
    answered = sum(1 << place for place, one in enumerate(history) if one.ended != NEVER)
    stack, seen, furthest = [(0, None)], set(), 0
    while stack:
        done, value = stack.pop()
        left = answered & ~done
        if not left:
            return []
        furthest = max(furthest, (left & -left).bit_length())
        first_end = NEVER
        for place, one in enumerate(history):
            if done >> place & 1:
                continue
            if one.began > first_end:
                break
            first_end = min(first_end, one.ended)
            after, reply = apply(value, one.verb, one.argument)
            state = (done | 1 << place, after)
            if (one.ended == NEVER or reply == one.result) and state not in seen:
                seen.add(state)
                stack.append(state)
    return history[max(0, furthest - 6):furthest + 4]
