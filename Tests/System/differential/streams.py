"""Random commands on streams. Ids are given, because the two servers' clocks differ."""

import itertools

KEYS = [b"x1", b"x2", b"x3", b"x4"]
#: Each run goes upwards, so that most entries are accepted.
clock = itertools.count(20)
now = 20
added_counts = itertools.count(5000, 5000)


def reset_clock():
    """The commands of a run must depend only on its seed, and not on the runs before it."""
    global clock, now, added_counts
    clock, now, added_counts = itertools.count(20), 20, itertools.count(5000, 5000)


def command(r):
    global now
    key = lambda: r.choice(KEYS[:2]) if r.random() < 0.7 else r.choice(KEYS + [b"list", b"none"])
    group = lambda: r.choice([b"g", b"g", b"g", b"h", b"\x00"])
    consumer = lambda: r.choice([b"ann", b"bob", b"a\x00", b"a", b""])
    recent = lambda: (
        b"%d" % max(0, now - r.choice([0, 1, 2, 3, 5, 8, 13, 21, 200])) + r.choice([b"", b"", b"-0", b"-1"])
    )
    id = lambda: (
        recent() if r.random() < 0.93 else r.choice([b"0", b"x", b"1-", b"-", b"+", b"$", b">", b"1-*", b"", b"1-2-3"])
    )
    bound = lambda usual: r.choice([usual, usual, id(), b"(" + id()])
    count = lambda: r.choice([b"1", b"2", b"3", b"10", b"1000"]) if r.random() < 0.9 else r.choice([b"0", b"-1", b"x"])
    # Redis 7.0 believes a count that is higher than the entries which the group can have read. So
    # ENTRIESREAD never gives one, and ENTRIESADDED never lowers the number of added entries.
    entries_added = lambda: [b"ENTRIESADDED", r.choice([b"%d" % next(added_counts), b"x", b"-1"])]
    entries_read = lambda: [b"ENTRIESREAD", r.choice([b"0", b"0", b"-1", b"-2", b"x"])]
    some = lambda *choices: [argument for choice in choices if r.random() < 0.3 for argument in choice]
    odd = lambda: [r.choice([b"X", b"COUNT", b"LIMIT"])] * (r.random() < 0.04)
    ids = lambda: [id() for _ in range(r.randint(1, 4))]
    fields = lambda: [
        r.choice([b"f", b"g", b"7", b"", b"v" * 200, b"\xff\x00"]) for _ in range(r.choice([2, 2, 2, 4, 6, 3]))
    ]
    # With `~`, what goes depends on Redis' nodes.
    trim = lambda: r.choice(
        [
            [b"MAXLEN", count()],
            [b"MAXLEN", b"=", b"20"],
            [b"MINID", id()],
            [b"MAXLEN", b"~", b"100000"],
            [b"MAXLEN", b"30", b"LIMIT", count()],
            [b"MAXLEN", b"9", b"MINID", b"1"],
        ]
    )

    def add():
        global now
        now = next(clock) // 2
        new = r.choice([b"%d-*" % now, b"%d-*" % now, b"%d" % now, id()])
        return [b"XADD", key()] + some([b"NOMKSTREAM"]) + trim() * (r.random() < 0.1) + [new] + fields()

    def later():
        """Redis 7.0 lets XSETID go below a deleted entry, so this id is above all."""
        global now
        next(clock)
        now = next(clock) // 2
        return b"%d-5" % now

    def streams(start):
        keys = r.sample(KEYS, r.randint(1, 3)) if r.random() < 0.5 else [key()]
        return (
            some([b"COUNT", count()], [b"BLOCK", r.choice([b"1", b"1", b"1", b"-1", b"x"])])
            + odd()
            + [b"STREAMS"]
            + keys
            + [start() for _ in keys]
            + odd()
        )

    return r.choice(
        [
            add,
            add,
            add,
            add,
            add,
            add,
            lambda: [b"XLEN", key()],
            lambda: [b"XTRIM", key()] + trim() + odd(),
            lambda: [b"XDEL", key()] + ids(),
            lambda: [b"XRANGE", key(), bound(b"-"), bound(b"+")] + some([b"COUNT", count()]) + odd(),
            lambda: [b"XREVRANGE", key(), bound(b"+"), bound(b"-")] + some([b"COUNT", count()]),
            # `+` came with Redis 7.4.
            lambda: [b"XREAD"] + streams(lambda: r.choice([recent(), recent(), b"$", b"0", id().replace(b"+", b"x")])),
            lambda: [b"XREADGROUP", b"GROUP", group(), consumer()] + some([b"NOACK"]) + streams(lambda: b">"),
            lambda: [b"XREADGROUP", b"GROUP", group(), consumer()] + streams(lambda: r.choice([b">", b"0", recent()])),
            lambda: (
                [b"XSETID", key(), r.choice([later, later, lambda: b"x"])()]
                + some(entries_added(), [b"MAXDELETEDID", r.choice([b"0", b"9999999"])])
                + odd()
            ),
            lambda: (
                [b"XGROUP", b"CREATE", key(), group(), r.choice([b"$", b"0", id()])]
                + some([b"MKSTREAM"], entries_read())
                + odd()
            ),
            lambda: (
                [b"XGROUP", b"SETID", key(), group(), r.choice([b"$", recent(), b"-", b"x"])] + some(entries_read())
            ),
            lambda: r.choice(
                [
                    [b"XGROUP", b"DESTROY", key(), group()],
                    [b"XGROUP", b"BOGUS"],
                    [b"XINFO", b"GROUPS"],
                    [b"DEL", key()],
                    [b"TYPE", key()],
                    [b"OBJECT", b"ENCODING", r.choice(KEYS)],
                    [b"DUMP", key()],
                    [b"DUMP", key()],
                ]
            ),
            lambda: [
                b"XGROUP",
                r.choice([b"CREATECONSUMER", b"DELCONSUMER"]),
                key(),
                group(),
                r.choice([b"ann", b"new"]),
            ],
            lambda: [b"XACK", key(), group()] + ids(),
            lambda: [b"XPENDING", key(), group()] + odd(),
            lambda: (
                [b"XPENDING", key(), group()]
                + some([b"IDLE", r.choice([b"0", b"99999999"])])
                + [bound(b"-"), bound(b"+"), count()]
                + some([consumer()])
            ),
            lambda: (
                [b"XCLAIM", key(), group(), consumer(), r.choice([b"0", b"0", b"99999999", b"x"])]
                + ids()
                + some([b"IDLE", count()], [b"RETRYCOUNT", count()], [b"FORCE"], [b"JUSTID"], [b"LASTID", id()])
                + odd()
            ),
            lambda: (
                [b"XAUTOCLAIM", key(), group(), consumer(), r.choice([b"0", b"0", b"99999999", b"x"]), bound(b"-")]
                + some([b"COUNT", count()], [b"JUSTID"])
                + odd()
            ),
            lambda: [b"XINFO", r.choice([b"STREAM", b"GROUPS"]), key()],
            lambda: [b"XINFO", b"CONSUMERS", key(), group()],
            lambda: [b"XINFO", b"STREAM", key(), b"FULL"] + some([b"COUNT", count()]) + odd(),
        ]
    )()


#: Times, Redis' own structures, and what came after 7.0.
UNCOMPARED = {b"radix-tree-keys", b"radix-tree-nodes", b"idle", b"inactive", b"seen-time", b"active-time"}


def described(reply):
    """A map of XINFO, or a list of them. From Redis 7.2 on, and here, a read or a claim in vain creates its consumer."""
    if not reply or isinstance(reply[0], list):
        found = map(described, reply)
        return [one for one in found if b"lag" in one or one.get(b"pel-count", one[b"pending"]) != (b":", b"0")]
    found = {name: value for name, value in zip(reply[::2], reply[1::2]) if name not in UNCOMPARED}
    for name, value in list(found.items()):
        if name in (b"groups", b"consumers") and isinstance(value, list):
            found[name] = described(value)
        elif name == b"consumers":
            del found[name]
        elif name == b"pending" and isinstance(value, list):
            found[name] = [one[:-2] + one[-1:] for one in value]
    return found


def normal(arguments, reply):
    name = arguments[0].upper()
    if isinstance(reply, tuple) and reply[1].startswith(b"ERR Unbalanced"):
        return "unbalanced"
    if isinstance(reply, tuple) and reply[1].startswith(b"NOGROUP") and b"\x00" in arguments:
        return "no group"
    if arguments[:2] == [b"XGROUP", b"CREATECONSUMER"] and arguments[4:] == [b"ann"] and reply[0] == b":":
        return "maybe"
    if name == b"XPENDING" and len(arguments) > 3 and isinstance(reply, list):
        return [one[:2] + one[3:] for one in reply]
    return described(reply) if name == b"XINFO" and isinstance(reply, list) else reply
