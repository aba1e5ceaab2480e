"""Redis clients that send every command of the node's own table, with odd arguments.

The node says what its commands look like (COMMAND DOCS), so a new command is attacked from its first day on.
"""

from itertools import starmap

from attacks.peer import Closed
from harness.resp import encoded

# Names that strangers may write, that belong to another user, and that no key may have or that are odd.
FREE = [b"a", b"b", b"c", b"list", b"l2", b"{t}x", b"{t}y"]
OWNED = [b"owned1", b"owned2", b"owned-list", b"mark-1"]
ODD = [b"", b"k" * 1024, b"k" * 1025, b"\0\xff", b"gone"]
KEYS = FREE * 6 + OWNED * 7 + ODD * 3
INTEGERS = [
    b"0",
    b"1",
    b"-1",
    b"2",
    b"3",
    b"100",
    b"-100",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"9223372036854775808",
    b"99999999999999999999",
    b"01",
    b"+1",
    b" 1",
    b"1.5",
    b"abc",
    b"",
    b"1e3",
]
STRINGS = [
    b"",
    b"x",
    b"hello",
    b"10",
    b"\r\n",
    b"\x00\xff\xfe",
    b"y" * 300,
    b"z" * 20_000,
    b"*1\r\n$4\r\nPING\r\n",
    b'{"a":1}',
    b"owned1",
    b"inf",
    b"default",
    b"*",
    b"+OK",
    b"all",
]
PATTERNS = [b"*", b"?", b"[a-c]", b"[", b"\\", b"*a*a*a*b", b"", b"owned*", b"__key*__:*"]
# Scripts that loop, allocate, fail after a write, and look for what is closed to their sender.
SCRIPTS = [
    b"for _ = 1, 300000 do end",
    b"local text = 'x' while true do text = text .. text end",
    b"local function deeper() return 1 + deeper() end return deeper()",
    b"local t = {} t[1] = t return cjson.encode(t)",
    b"redis.call('HSET', KEYS[1], 'x', 1) error({})",
    b"redis.call('SADD', KEYS[1], 1) return redis.call('INCR', KEYS[1])",
    b"return redis.call('GET', KEYS[1])",
    b"redis.call('SELECT', 1) return redis.call('MGET', 'owned1', 'owned2')",
    b"return redis.call('KEYS', '*')",
    b"return redis.call('FLUSHALL')",
    b"return loadstring('\\27Lua')()",
]
# Commands that make a collection with pages, whose members other commands name.
FILLERS = [
    [b"HSET", b"c", *(argument for name in STRINGS for argument in (name, b"1"))],
    [b"SADD", b"{t}x", *STRINGS],
    [b"ZADD", b"{t}y", *(argument for name in STRINGS for argument in (b"1", name))],
    [b"HPEXPIRE", b"c", b"3", b"FIELDS", b"8", *STRINGS[:8]],
]

MESSAGES = (b"message", b"pmessage", b"smessage", b"invalidate", b"tracking-redir-broken")
CONFIRMED = {
    b"subscribe": "channels",
    b"unsubscribe": "channels",
    b"psubscribe": "patterns",
    b"punsubscribe": "patterns",
    b"ssubscribe": "shard_channels",
    b"sunsubscribe": "shard_channels",
}
# They hash a password for a tenth of a second, each time, or wait for something that does not come.
COSTLY = {b"auth"}


class Error(bytes):
    """A reply that begins with a minus sign."""


def shown(arguments):
    """The command as a person would type it."""

    def one(argument):
        text = repr(argument)[2:-1]
        text = text if len(text) < 40 else f"{text[:12]}…({len(argument)} bytes)"
        return text if text and " " not in text else f'"{text}"'

    return " ".join(map(one, arguments))


class RedisPeer:
    """What a Redis client knows of its connection."""

    def __init__(self, peer):
        self.peer = peer
        self.channels = set()
        self.patterns = set()
        self.shard_channels = set()
        self.marks = 0

    def reply(self):
        """The next value, messages included."""
        line = yield from self.peer.line()
        kind, rest = line[:1], line[1:]
        if kind == b"-":
            return Error(rest)
        if kind in (b"$", b"=", b"!"):
            return None if rest == b"-1" else (yield from self.peer.read_exactly(int(rest) + 2))[:-2]
        if kind in (b"*", b"~", b">", b"%"):
            count = int(rest) * (2 if kind == b"%" else 1)
            values = []
            for _ in range(count):
                values.append((yield from self.reply()))
            return None if count < 0 else values
        if kind == b"_":
            return None
        if kind not in (b"+", b":", b",", b"#", b"("):
            raise AssertionError(f"{self.peer.name}: no reply begins like this: {line[:200]!r}")
        return rest

    def answer(self):
        """The next value that answers a command."""
        while True:
            reply = yield from self.reply()
            if isinstance(reply, list) and reply and reply[0] in MESSAGES and len(reply) in (2, 3, 4):
                continue
            return reply

    def pipeline(self, commands):
        """Sends all in one go, and takes one reply for each: not one more, not one less, and its own."""
        self.marks += 1
        mark = b"mark %d" % self.marks
        self.peer.say(b"".join(starmap(encoded, [*commands, [b"DISCARD"], [b"PING", mark]])))
        queued = None
        for arguments in commands:
            name = arguments[0].lower()
            try:
                answer = yield from self.answer()
            except Closed as closed:
                raise Closed(f"{closed}; no reply to: {shown(arguments)}") from None
            self.answered(arguments, answer)
            if isinstance(answer, Error) and not (queued is None and refuses_channel(name, answer)):
                if answer.startswith(b"ERR Protocol error"):
                    return (yield from self.peer.end())
                queued = None if name == b"exec" else queued
                continue
            if answer == b"QUEUED" and queued is not None:
                queued += 1
                continue
            if name in CONFIRMED:
                yield from self.confirm(arguments, answer)
            elif name == b"multi":
                queued = 0
            elif name == b"exec":
                if answer is not None and len(answer) != queued:
                    raise AssertionError(f"{self.peer.name}: EXEC of {queued} commands has {len(answer)} replies")
                queued = None
            elif name == b"discard":
                queued = None
            elif name == b"reset":
                queued = None
                self.channels.clear()
                self.patterns.clear()
                self.shard_channels.clear()
            elif name == b"quit":
                return (yield from self.peer.end())
            elif name == b"echo" and answer != arguments[1]:
                raise AssertionError(f"{self.peer.name}: {shown(arguments)} was answered {str(answer)[:200]}")
        yield from self.answer()
        answer = yield from self.answer()
        if answer not in (mark, [b"pong", mark]):
            raise AssertionError(
                f"{self.peer.name}: PING {mark!r} was answered {str(answer)[:200]}: a reply too many, or too few"
            )

    def answered(self, arguments, answer):
        """Subclasses see each command of a pipeline with its reply."""

    def without_replies(self, commands):
        """Between CLIENT REPLY OFF and ON nothing is answered, and ON is."""
        around = [[b"CLIENT", b"REPLY", b"OFF"], *commands, [b"DISCARD"]]
        self.peer.say(b"".join(starmap(encoded, around)))
        yield from self.pipeline([[b"CLIENT", b"REPLY", b"ON"]])

    def confirm(self, arguments, answer):
        """(UN)SUBSCRIBE has a reply for each channel; without one, for each that was subscribed to."""
        name = arguments[0].lower()
        names = getattr(self, CONFIRMED[name])
        count = len(arguments) - 1 or max(1, len(names))
        while True:
            if isinstance(answer, list) and len(answer) == 3 and answer[0] == name:
                (names.discard if name.endswith(b"unsubscribe") else names.add)(answer[1])
            elif not refuses_channel(name, answer):
                raise AssertionError(f"{self.peer.name}: {shown(arguments)} was answered {str(answer)[:200]}")
            count -= 1
            if count == 0:
                return
            answer = yield from self.answer()


def refuses_channel(name, answer):
    """A channel that finds no memory gets an error in place of its confirmation."""
    return name in CONFIRMED and isinstance(answer, Error) and answer.startswith(b"OOM") and b"arriving" not in answer


class Commands:
    """Every command of the node, as it describes them itself."""

    def __init__(self, docs, infos):
        blocking = {info[0] for info in infos if b"blocking" in info[2]}
        writing = {info[0] for info in infos if b"write" in info[2]}
        self.forms = []
        for name, facts in zip(docs[::2], docs[1::2]):
            if name in blocking | COSTLY:
                continue
            facts = pairs(facts)
            inner = facts.get(b"subcommands", [])
            for form, more in zip(inner[::2], inner[1::2]):
                self.forms.append((form.split(b"|"), pairs(more).get(b"arguments", [])))
            if not inner:
                self.forms.append(([name], facts.get(b"arguments", [])))
        self.writes = [form for form in self.forms if form[0][0] in writing]

    def some(self, random, turn):
        """The next command in turn, so that each is sent, or one that writes: they can do most harm."""
        name, arguments = self.forms[turn % len(self.forms)] if random.random() < 0.5 else random.choice(self.writes)
        tokens = [*name]
        for argument in arguments:
            tokens += self.generate_tokens(random, pairs(argument))
        if b"FIELDS" in tokens:
            # A count by chance would hardly ever be right.
            index = tokens.index(b"FIELDS") + 1
            tokens[index] = b"%d" % (len(tokens) - index - 1)
        if random.random() < 0.2:
            self.spoil(random, tokens, len(name))
        if tokens[0] == b"client" and tokens[1] == b"reply":
            # Replies that are switched off can't be counted; `without_replies` does that.
            tokens = [b"client", b"reply", b"on"]
        return tokens

    def generate_tokens(self, random, argument):
        flags = argument.get(b"flags", [])
        if b"optional" in flags and random.random() < 0.6:
            return []
        tokens = []
        for _ in range(random.choice([1, 1, 2, 3, 5]) if b"multiple" in flags else 1):
            if b"token" in argument:
                tokens.append(argument[b"token"])
            kind = argument[b"type"]
            inner = argument.get(b"arguments", [])
            if kind == b"oneof":
                tokens += self.generate_tokens(random, pairs(random.choice(inner)))
            elif kind == b"block":
                for one in inner:
                    tokens += self.generate_tokens(random, pairs(one))
            elif kind != b"pure-token":
                tokens.append(
                    random.choice({b"key": KEYS, b"pattern": PATTERNS, b"string": STRINGS}.get(kind, INTEGERS))
                )
        return tokens

    @staticmethod
    def spoil(random, arguments, first):
        """Not as the table has it: a token is missing, or there twice, or another."""
        index = random.randrange(first, len(arguments) + 1)
        how = random.randrange(3)
        if how == 0:
            del arguments[index : index + 1]
        elif how == 1:
            arguments.insert(index, random.choice(STRINGS + INTEGERS))
        else:
            arguments[index : index + 1] = [random.choice(ODD + PATTERNS)]


def pairs(flat):
    """A map as RESP2 has it."""
    return dict(zip(flat[::2], flat[1::2]))


def pipeline(random, commands, turn):
    """A dozen commands, some of them between MULTI and EXEC."""
    batch = [commands.some(random, turn + index) for index in range(random.choice([1, 3, 12, 30]))]
    if random.random() < 0.2:
        batch.insert(0, random.choice(FILLERS))
    if random.random() < 0.2:
        batch.append([b"EVAL", random.choice(SCRIPTS), b"1", random.choice(KEYS)])
    for index in range(len(batch), 0, -random.choice([4, 9])):
        batch.insert(index, [b"ECHO", b"%d" % random.randrange(1000)])
    if random.random() < 0.25:
        start, end = sorted(random.randrange(len(batch) + 1) for _ in range(2))
        batch.insert(end, [b"EXEC"])
        batch.insert(start, [b"MULTI"])
    return batch


def without_replies(random, commands, turn):
    """Commands that leave the connection as it is."""
    return [
        arguments
        for arguments in pipeline(random, commands, turn)
        if arguments[0].lower() not in (b"quit", b"reset", b"client", b"hello", *CONFIRMED)
    ]


def greed(random):
    """Commands whose replies, or whose own arguments, are more than a node can hold for everybody."""
    big = [b"big%d" % random.randrange(4)]
    in_open = encoded(b"SELECT", b"2") + encoded(b"SET", *big, b"b" * 900_000)
    name, data = random.choice(
        [
            ("MGET of 200 large values", encoded(b"MGET", *big * 200)),
            ("200 times GET of a large value", encoded(b"GET", *big) * 200),
            (
                "MULTI, 200 times GET of a large value, EXEC",
                encoded(b"MULTI") + encoded(b"GET", *big) * 200 + encoded(b"EXEC"),
            ),
            ("WATCH of long names", encoded(b"WATCH", b"w" * 500_000) * 20),
            (
                "SUBSCRIBE to long names",
                b"".join(encoded(b"SUBSCRIBE", b"%d" % one + b"s" * 500_000) for one in range(20)),
            ),
            ("CLIENT SETNAME of a long name", encoded(b"CLIENT", b"SETNAME", b"n" * 900_000)),
            ("MULTI and nothing but large values", encoded(b"MULTI") + encoded(b"SET", *big, b"v" * 900_000) * 20),
            ("KEYS, 500 times", encoded(b"KEYS", b"*") * 500),
        ]
    )
    return name, in_open + data
