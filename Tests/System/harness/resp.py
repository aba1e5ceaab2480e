"""A client of Redis' protocol."""

from .http1 import Link

#: Runs for as many seconds as its first argument says.
SPIN_SCRIPT = """local began = redis.call('TIME')
    repeat local now = redis.call('TIME') until now[1] - began[1] + (now[2] - began[2]) / 1e6 > ARGV[1] + 0"""


class Refusal(AssertionError):
    """An error reply."""


def encoded(*arguments):
    """The bytes of a command. An argument is bytes, or is sent as its text."""
    parts = [b"*%d\r\n" % len(arguments)]
    for argument in arguments:
        if not isinstance(argument, bytes):
            argument = str(argument).encode()
        parts.append(b"$%d\r\n%b\r\n" % (len(argument), argument))
    return b"".join(parts)


class Redis(Link):
    """Replies become text, numbers, lists and None, and an error is raised. Subclasses choose other forms."""

    #: The first bytes that a reply may have. Set it to RESP3 before HELLO 3.
    kinds = b"+-:$*"
    RESP3 = b"+-:$*_=~>%,#("

    def __call__(self, *arguments):
        self.send(encoded(*arguments))
        return self.reply()

    def send_only(self, *commands):
        self.send(b"".join([encoded(*arguments) for arguments in commands]))

    def pipeline(self, *commands):
        self.send_only(*commands)
        return [self.reply() for _ in commands]

    def reply(self):
        line = self.line()
        kind, rest = line[:1], line[1:]
        if kind == b"+":
            return self.simple(kind, rest)
        if not line or line[0] not in self.kinds:
            raise AssertionError(f"no reply begins like this: {line[:200]!r}")
        if line[0] not in b"$*_=~>%":
            return self.simple(kind, rest)
        if line in (b"$-1", b"*-1", b"_"):
            return None
        if line[0] in b"$=":
            return self.string(self.read_exactly(int(rest) + 2)[4 if kind == b"=" else 0 : -2])
        return self.aggregate(kind, [self.reply() for _ in range(int(rest) * (2 if kind == b"%" else 1))])

    def simple(self, kind, text):
        if kind == b"-":
            raise Refusal(text.decode())
        return int(text) if kind == b":" else text.decode()

    def string(self, data):
        return data.decode(errors="surrogateescape")

    def aggregate(self, kind, items):
        return dict(zip(items[::2], items[1::2])) if kind == b"%" else items


def hold_key(redis, key, seconds, reads=False):
    """Begins a script that keeps the key locked. Its reply is left unread.

    On a node with several shards, other nodes' changes of the key wait only for a script that `reads` it.
    """
    script = "redis.call('EXISTS', KEYS[1]) " + SPIN_SCRIPT if reads else SPIN_SCRIPT
    redis.send_only(("PING",), ("EVAL_RO", script, 1, key, seconds))
    assert redis.reply() == "PONG"
