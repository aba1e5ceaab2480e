"""What each inbox must hold. It does no I/O.

Every notification has an id, and none is withdrawn. So an inbox holds the last entry of each of its newest `keep` ids,
in the order of their offsets.
"""

import functools
import itertools
import math
import random
from collections import defaultdict
from typing import NamedTuple

KEEP = 50
#: This number of neighbours get the same notifications when the inboxes are filled, in one request.
GROUP_USERS = 100
VALUE_BYTES = 200
SYLLABLES = [consonant + vowel for consonant in "bcdfghklmnprstvw" for vowel in ("a", "e", "i", "o", "u", "er", "in")]
_dice = random.Random(1)
WORDS = ["".join(_dice.choices(SYLLABLES, k=_dice.randint(1, 3))) for _ in range(5000)]
#: As in a language, the word of rank n has 1/n of the first one's frequency.
WORD_WEIGHTS = list(itertools.accumulate(1 / rank for rank in range(1, len(WORDS) + 1)))


def notification(seed):
    """Its JSON has 200 bytes: words, and a random link. So it compresses about as well as a real one."""
    dice = random.Random(seed)
    text = " ".join(dice.choices(WORDS, cum_weights=WORD_WEIGHTS, k=60))
    return {"title": text[:40], "body": text[40:144], "url": f"/posts/{dice.getrandbits(72):018x}"}


def fill_rounds(group):
    """A log frees whole pages, so its size rises and falls. These numbers leave the groups at all points of that cycle."""
    return KEEP + 10 + group % 16


def fill_entry(group, number):
    """The id and the value of a group's nth notification."""
    return f"post-{number:07}", notification(f"{group}/{number}")


@functools.lru_cache(4)
def filled(group):
    rounds = fill_rounds(group)
    return [fill_entry(group, number) for number in range(rounds - KEEP, rounds)]


class Append(NamedTuple):
    #: When it was first sent, and when it was acknowledged.
    began: float
    ended: float
    offset: str
    id: str
    #: The seed of its notification.
    seed: str


class Mark(NamedTuple):
    began: float
    ended: float
    offset: str
    #: The id of the entry at that offset. None means that all up to the offset are read.
    id: str | None
    state: str


class Model:
    def __init__(self):
        self.writes = defaultdict(list)
        self.keep = KEEP
        self.erased = set()

    def add(self, writes):
        """`writes` are pairs of a user and an acknowledged write."""
        for user, write in writes:
            self.writes[user].append(write)

    def inbox(self, user):
        """The (id, state, value, offset) of each entry, the newest first. The fill's offsets are None."""
        return [] if user in self.erased else replay(user, self.writes.get(user, ()))[: self.keep]

    def backed_up(self, user, began, ended):
        """Each inbox that a backup may have, if it ran during that time and before any erasure or lower `keep`."""
        writes = sorted(self.writes.get(user, ()))
        first = sum(write.ended < began for write in writes)
        last = sum(write.began < ended for write in writes)
        return (replay(user, writes[:count])[:KEEP] for count in range(first, last + 1))

    def new_entries(self, user, since=-math.inf):
        """The (offset, state) of the entries that were sent from then on, and are still in the inbox."""
        writes = self.writes.get(user, ())
        sent = {write.offset for write in writes if isinstance(write, Append) and write.began >= since}
        return [(offset, state) for _, state, _, offset in self.inbox(user) if offset in sent] if sent else []


def replay(user, writes):
    entries = {name: (name, "unread", value, None) for name, value in filled(user // GROUP_USERS)}
    for append in sorted((write for write in writes if isinstance(write, Append)), key=lambda write: write.offset):
        entries.pop(append.id, None)
        entries[append.id] = append.id, "unread", _cached_notification(append.seed), append.offset
    for mark in sorted(write for write in writes if isinstance(write, Mark)):
        for name, state, value, offset in list(entries.values()):
            if mark.id is None:
                is_marked = state == "unread" and (offset or "") <= mark.offset
            else:
                is_marked = name == mark.id and offset in (None, mark.offset)
            if is_marked:
                entries[name] = name, mark.state, value, offset
    return list(entries.values())[::-1]


_cached_notification = functools.lru_cache(16)(notification)


def difference(page, expected):
    """What is wrong with a page of a whole inbox, or None."""
    entries = page["entries"]
    if len(entries) != len(expected):
        return f"it has {len(entries)} entries, not {len(expected)}"
    newer = "~"
    for entry, (name, state, value, offset) in zip(entries, expected):
        if (entry["id"], entry["state"], entry["value"]) != (name, state, value) or offset not in (
            None,
            entry["offset"],
        ):
            return f"it has {entry}, not {(name, state, value, offset)}"
        if entry["offset"] >= newer:
            return f"{entry['offset']} is out of order"
        newer = entry["offset"]
    unread = sum(state == "unread" for _, state, _, _ in expected)
    return None if page["unread"] == unread else f"it counts {page['unread']} unread entries, not {unread}"
