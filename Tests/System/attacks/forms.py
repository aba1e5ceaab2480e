"""The costliest forms of each command and route, and the large values that they go against.

The rows come from the node's own tables, COMMAND DOCS and /openapi.json. So a new row is tested from its first day.
"""

import itertools
import re
import tempfile
from contextlib import closing
from functools import cache

import pytest

from harness.node import Node, binary
from harness.resp import Redis

MB = 1 << 20
VALUE_BYTES = 4 * MB
MEMBERS = 50_000

TYPES = ["string", "json", "list", "hash", "set", "zset", "stream"]
#: The large value, and where a command may put its result.
KEY, TARGET = "large", "target"
#: The costliest sensible values for an argument, by its keyword or its name. Any other argument is 1.
COSTLY_VALUES = {
    **dict.fromkeys(["key", "key1", "key2", "source", "sourcekey", "src"], [KEY]),
    **dict.fromkeys(["destination", "destkey", "dst", "newkey", "STORE", "STOREDIST"], [TARGET]),
    "start": [0],
    "stop": [-1],
    "end": [-1],
    "cursor": [0],
    "offset": [0],
    "index": [MEMBERS // 2],
    "count": [1_000_000, -1_000_000],
    "min": ["-inf", "-"],
    "max": ["+inf", "+"],
    "pattern": ["*x*"],
    "seconds": [100_000],
    "milliseconds": [100_000_000],
    "unix-time-seconds": [4_000_000_000],
    "unix-time-milliseconds": [4_000_000_000_000],
    "radius": [20_000],
    "width": [40_000],
    "height": [40_000],
    "pivot": ["absent"],
    "command-name": ["set"],
    "encoding": ["u8"],
    "type": ["string"],
    "protover": [3],
    "group": ["g"],
    "consumer": ["c"],
    "last-id": [MEMBERS],
}
#: For commands whose documented arguments do not make a valid command, or only a cheap one.
#: `…` repeats the two tokens before it.
EXAMPLES = {
    "replicaof": ["no one"],
    "slaveof": ["no one"],
    "xadd": [f"{KEY} * f v …", f"{KEY} MAXLEN 0 * f v", f"{KEY} MINID ~ 49000 LIMIT 0 * f v"],
    "xtrim": [f"{KEY} MAXLEN 0", f"{KEY} MINID ~ 49000 LIMIT 0"],
    "xrange": [f"{KEY} - +"],
    "xrevrange": [f"{KEY} + -"],
    "xdel": [f"{KEY} 20000 40000 …"],
    "xread": [f"STREAMS {KEY} 0", f"STREAMS {f'{KEY} ' * 1000}{'0 ' * 1000}"],
    "xreadgroup": [
        f"GROUP g c STREAMS {KEY} >",
        f"GROUP g c STREAMS {KEY} 0",
        f"GROUP g {'c' * 512} STREAMS {KEY} >",
        f"GROUP g c STREAMS {f'{KEY} ' * 1000}{'0 ' * 1000}",
    ],
    "xpending": [f"{KEY} g", f"{KEY} g - + 1000000", f"{KEY} g - + 1000000 c", f"{KEY} g IDLE 999999999 - + 1"],
    "xclaim": [f"{KEY} g d 0 100 200 …"],
    "xautoclaim": [f"{KEY} g d 0 0 COUNT 1000000"],
    "xinfo|stream": [KEY, f"{KEY} FULL COUNT 0"],
}
QUERIES = {
    ("GET", "/subscribe"): f"?topic=default/{KEY}",
    ("GET", "/{table}/store"): f"?prefix={KEY}",
    ("DELETE", "/{table}/keys"): f"?prefix={KEY}",
}
BODIES = {"PATCH": [{"b": 1}], "PUT": [{"value": 1}], "POST": [[KEY] * 100, {KEY: 1}]}


def encoded(*arguments):
    """Encodes each argument once: some are repeated 300,000 times."""
    bulks = {argument: f"${len(str(argument))}\r\n{argument}\r\n" for argument in set(arguments)}
    return (f"*{len(arguments)}\r\n" + "".join(map(bulks.get, arguments))).encode()


@cache
def stream_entries():
    return b"".join(encoded("XADD", KEY, number + 1, "f", "v" * 60) for number in range(MEMBERS))


def collections_filling():
    for start in range(0, MEMBERS, 1000):
        numbers = range(start, start + 1000)
        yield encoded("RPUSH", "kept:list", *numbers)
        yield encoded("SADD", "kept:set", *numbers)
        yield encoded("HSET", "kept:hash", *(argument for number in numbers for argument in (number, "v" * 20)))
        yield encoded(
            "GEOADD", "kept:zset", *(argument for number in numbers for argument in (number / 1e4, 1, number))
        )


@cache
def filling():
    return list(collections_filling())


def keep_large_values(redis, http, token):
    """Stores a value of each type but the stream as `kept:TYPE`, from where a test copies it."""
    redis("SETRANGE", "kept:string", VALUE_BYTES - 1, "x")
    http.expect(201, "PUT", "/key/kept:json", {"value": {"a": "x" * VALUE_BYTES}}, token)
    for command in filling():
        redis.send(command)
        redis.reply()


def renamed(text, old, new):
    """Replaces an argument in encoded commands."""

    def bulk(argument):
        return f"${len(argument)}\r\n{argument}\r\n".encode()

    return text.replace(bulk(old), bulk(new))


def fill_stream(redis, key):
    """A stream with pages cannot be copied. Half of its entries are pending."""
    redis("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    redis.send(encoded("CLIENT", "REPLY", "OFF") + renamed(stream_entries(), KEY, key))
    for _ in range(MEMBERS // 10_000):
        redis.send(encoded("XREADGROUP", "GROUP", "g", "c", "COUNT", 5000, "STREAMS", key, ">"))
    redis("CLIENT", "REPLY", "ON")


def spellings(argument, repeats):
    """Lists of tokens for one argument. The first is the plainest."""
    if argument["type"] == "oneof":
        found = [tokens for choice in argument["arguments"] for tokens in spellings(choice, repeats)]
    elif argument["type"] == "block":
        found = sequences(argument["arguments"], repeats)
    elif argument["type"] == "pure-token":
        found = [[]]
    else:
        found = [
            [value] for value in COSTLY_VALUES.get(argument.get("token")) or COSTLY_VALUES.get(argument["name"], [1])
        ]
    flags, token = argument.get("flags", []), [argument["token"]] if "token" in argument else []
    if "multiple" in flags:
        found = [
            (token + tokens) * repeats if "multiple_token" in flags else token + tokens * repeats for tokens in found
        ]
    else:
        found = [token + tokens for tokens in found]
    return [[]] + found if "optional" in flags else found


def sequences(arguments, repeats, count=None):
    """The plainest form of a list of arguments, then each form in which one argument differs from it."""
    choices = [
        [[repeats]] if argument["name"] in ("numkeys", "numfields") else spellings(argument, repeats)
        for argument in arguments
    ]
    plain = [some[0] for some in choices]
    forms = [plain] + [plain[:at] + [other] + plain[at + 1 :] for at, some in enumerate(choices) for other in some[1:]]
    # Both ends of a range are of one kind.
    forms.append(
        [some[-1] if argument["name"] in ("min", "max") else some[0] for argument, some in zip(arguments, choices)]
    )
    forms = [form for at, form in enumerate(forms) if form not in forms[:at]]
    return [list(itertools.chain(*form)) for form in forms[:count]]


def examples_of(name):
    return [example.split() for example in EXAMPLES.get(name, [])]


def short_forms(name, docs):
    """Lists of a command's arguments in which nothing is repeated. The first is the plainest."""
    examples = [[token for token in tokens if token != "…"] for tokens in examples_of(name)]
    return examples or sequences(docs.get("arguments", []), 1)


def long_forms(name, docs, counts):
    """A list of a command's arguments for each count of repeats, if any argument may repeat."""
    arguments = docs.get("arguments", [])
    short = short_forms(name, docs)
    if examples := examples_of(name):
        if examples[0][-1] != "…":
            return []
        return [short[0] + short[0][-2:] * (repeats // 2) for repeats in counts]
    # Repeating a token three times shows which forms can be long.
    for at, tokens in enumerate(sequences(arguments, 3)):
        if tokens not in short:
            return [sequences(arguments, repeats, at + 1)[at] for repeats in counts]
    return []


def route_target(method, path):
    target = re.sub(r"\{(\w+)\}", lambda part: {"table": "default", "key": KEY}.get(part[1], "x"), path)
    return target + QUERIES.get((method, path), "")


def names_records(path):
    return bool(re.search(r"\{table\}|\{key\}|^/subscribe$", path))


@cache
def read_tables():
    """Returns the commands as (group, name, docs), and the routes as (method, path, operation).

    Each row is a test, so pytest calls this while it collects. The node lives only for these two requests.
    """
    try:
        program = binary()
    except SystemExit as missing:
        # It would end pytest before it has collected the other files.
        pytest.fail(str(missing), pytrace=False)
    with tempfile.TemporaryDirectory() as home, Node(program, home + "/data", shards=1) as node:
        with closing(Redis(node.wait_ready())) as redis:
            redis.kinds = Redis.RESP3
            redis("HELLO", 3)
            documented = redis("COMMAND", "DOCS")
        paths = node.request("GET", "/openapi.json").json["paths"]
    commands = []
    for name, docs in documented.items():
        commands += [(docs.get("group"), *row) for row in docs.get("subcommands", {name: docs}).items()]
    routes = []
    for path, operations in paths.items():
        routes += [(method.upper(), path, operation) for method, operation in operations.items()]
        if "get" in operations:
            routes.append(("HEAD", path, operations["get"]))
    return commands, routes
