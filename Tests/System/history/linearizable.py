"""Checks that the history of one key is linearizable, by the search of Wing and Gong."""

import heapq
import itertools
from collections import namedtuple

# An operation without a reply ends at NEVER: it may take effect at any later time, or not at all.
NEVER = float("inf")
Operation = namedtuple("Operation", "began ended verb argument result")
# The search goes back this many operations before it tries one more operation without a reply in a row.
# That only orders the search, which would otherwise try every subset of them at each dead end.
GUESS_COST = 20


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
    answered = sorted((one for one in history if one.ended != NEVER), key=lambda one: one.began)
    unsure = [one for one in history if one.ended == NEVER]
    states, seen, furthest, order = [(0, 0, 0, 0, 0, None)], {}, 0, itertools.count()

    def add(done, used, guesses, value):
        # A state that has used fewer operations without a reply can do all that this one can.
        others = seen.setdefault((done, value), [])
        if all(other & ~used for other in others):
            others.append(used)
            heapq.heappush(states, (guesses * GUESS_COST - done.bit_count(), next(order), done, used, guesses, value))

    while states:
        *_, done, used, guesses, value = heapq.heappop(states)
        first = (~done & done + 1).bit_length() - 1
        if first == len(answered):
            return []
        furthest, first_end = max(furthest, first), NEVER
        for index in range(first, len(answered)):
            one = answered[index]
            if done >> index & 1:
                continue
            if one.began > first_end:
                break
            first_end = min(first_end, one.ended)
            after, reply = apply(value, one.verb, one.argument)
            if reply == one.result:
                add(done | 1 << index, used, 0, after)
        for index, one in enumerate(unsure):
            if not used >> index & 1 and one.began <= first_end:
                add(done, used | 1 << index, guesses + 1, apply(value, one.verb, one.argument)[0])
    return answered[max(0, furthest - 5) : furthest + 5]
