"""Searches of many keys and many places, with patterns and shapes that are drawn to be hard.

Each generator asks both servers, and yields (arguments, the reply of redis-server, ours).
"""

LATITUDE_MAX = 85.05112878
PIECES = [
    b"a",
    b"a",
    b"b",
    b"b",
    b"c",
    b"*",
    b"*",
    b"*",
    b"?",
    b"[",
    b"]",
    b"^",
    b"-",
    b"\\",
    b"[a-c]",
    b"[^a]",
    b"[b-a",
    b"[\\]",
    b"\\*",
    b"A",
    b"\x00",
    b"[\x80-\xf0]",
]


def patterns(r, redis, ours, count):
    """KEYS with patterns that are often malformed. A long prefix takes the node to its other matcher."""
    prefixes = [b"", b"", b"x" * 120]
    letters = [b"a"] * 6 + [b"b"] * 4 + [bytes([byte]) for byte in b"c*?[]^-\\A\x00\x80\xff"]
    for prefix in prefixes:
        keys = [prefix + b"".join(r.choices(letters, k=r.choice([1, 1, 2, 2, 3, 4, 6, 12]))) for _ in range(150)]
        for server in (redis, ours):
            server.execute([b"MSET"] + [argument for key in keys for argument in (key, b"1")])
    for _ in range(count):
        pattern = r.choice(prefixes) + b"".join(r.choices(PIECES, k=r.randint(1, 7)))
        # Whether a range from ASCII to a higher byte is reversed depends on the processor of Redis.
        pattern = pattern.replace(b"-[\x80", b"[\x80")
        arguments = [b"KEYS", pattern]
        yield arguments, sorted(redis.execute(arguments)), sorted(ours.execute(arguments))


def point(r):
    """Anywhere, or near the date line, a pole, or the lines where the largest cells meet."""
    near = lambda: 10 ** r.uniform(-6, 1)
    side = lambda: r.choice([-1, 1])
    return (
        side() * r.choice([r.uniform(0, 179), 180 - near(), near()]),
        side() * r.choice([r.uniform(0, 85), LATITUDE_MAX - near(), near()]),
    )


def places(r, redis, ours, count):
    """GEOSEARCH with circles and boxes from a meter to more than the earth."""
    number = lambda value: b"%.9f" % value
    added = [b"GEOADD", b"world"] + [argument for n in range(400) for argument in (*map(number, point(r)), b"%d" % n)]
    yield added, redis.execute(added), ours.execute(added)
    size = lambda: 10 ** r.choice([r.uniform(0, 8), r.uniform(5, 7.5)])
    for _ in range(count):
        longitude, latitude = point(r)
        center = [b"GEOSEARCH", b"world", b"FROMLONLAT", number(longitude), number(latitude)]
        box = lambda width, height: center + [b"BYBOX", number(width), number(height), b"m"]
        is_box, width, reach = r.random() < 0.5, size(), size()
        arguments = box(width, 2 * reach) if is_box else center + [b"BYRADIUS", number(reach), b"m"]
        expected, found = redis.execute(arguments), ours.execute(arguments)
        # Redis misses places of large shapes near a pole. It misses none if the shape is larger than the earth.
        if len(found) > len(expected):
            if is_box:
                missed = set(redis.execute(box(width, 1e9))) & set(redis.execute(box(1e9, 2 * reach)))
            else:
                measured = redis.execute(center + [b"BYRADIUS", b"1e9", b"m", b"WITHDIST"])
                missed = {name for name, distance in measured if float(distance) <= reach}
            expected = missed.union(expected)
        yield arguments, sorted(expected), sorted(found)


def compare(r, redis, ours, count):
    """Returns how many searches differ."""
    different = 0
    for search in (patterns, places):
        found = 0
        for arguments, one, other in search(r, redis, ours, count):
            found += bool(one)
            if one != other:
                different += 1
                if different <= 20:
                    print(
                        f"{b' '.join(arguments)[:200]!r}\n   only redis: {set(one) - set(other)!r:.300}"
                        f"\n   only ours:  {set(other) - set(one)!r:.300}"
                    )
        print(f"{count} searches of {search.__name__}, {found} of them found something")
    return different
