"""What INFO tells a monitor about errors, channels and memory; and ACL GENPASS."""

from harness import until
from harness.node import Node, binary
from harness.resp import Redis

#: Enough to reach both shards.
KEYS = [f"k{number}" for number in range(8)]


class Monitor(Redis):
    def simple(self, kind, text):
        """Returns errors too."""
        return (kind + text).decode()

    def info(self):
        return dict(line.split(":", 1) for line in self("INFO", "all").splitlines() if ":" in line)

    def errors(self):
        """The counts of errors that are not 0."""
        found = {}
        for name, value in self.info().items():
            if name == "total_error_replies":
                found["total"] = int(value)
            elif name.startswith("cmdstat_"):
                counts = dict(pair.split("=") for pair in value.split(","))
                for kind in "failed", "rejected":
                    found[f"{name.removeprefix('cmdstat_')} {kind}"] = int(counts[f"{kind}_calls"])
        return {name: count for name, count in found.items() if count}


def test_each_error_counts_once_for_its_own_command(home):
    mixed = [(name, key) for key in KEYS for name in ("INCR", "GET", "LLEN")]
    examples = [
        (mixed, {"total": 16, "incr failed": 8, "llen failed": 8}),
        ([("INCR", "k0"), ("SET", "k0", "text"), ("INCR", "k0")], {"total": 2, "incr failed": 2}),
        ([("MULTI",), *mixed, ("EXEC",)], {"total": 16, "incr failed": 8, "llen failed": 8}),
        (
            [("CLIENT", "REPLY", "OFF"), *[("INCR", key) for key in KEYS], ("CLIENT", "REPLY", "ON")],
            {"total": 8, "incr failed": 8},
        ),
        ([("PING",), ("NONSENSE",), ("GET",)], {"total": 2, "get rejected": 1}),
        ([("MULTI",), ("GET",), ("EXEC",)], {"total": 2, "get rejected": 1, "exec failed": 1}),
        ([("SUNION", *KEYS), ("BLPOP", *KEYS, 0)], {"total": 2, "sunion failed": 1, "blpop failed": 1}),
        ([("EVAL", "return redis.call('INCR', KEYS[1])", 1, key) for key in KEYS], {"total": 8, "eval failed": 8}),
        ([("EVAL", "redis.pcall('INCR', KEYS[1]) return -1", 1, key) for key in KEYS], {}),
        ([("AUTH", "nobody", "wrong secret")], {"total": 1, "auth failed": 1}),
    ]
    for shards, fsync in [(1, "everysec"), (1, "always"), (2, "everysec")]:
        with Node(binary(), f"{home}/{shards}-{fsync}", "--fsync", fsync, shards=shards).wait_ready() as node:
            redis = Monitor(node)
            redis.pipeline(*[("SET", key, "text") for key in KEYS])
            for commands, expected in examples:
                redis("CONFIG", "RESETSTAT")
                redis.send_only(*commands, ("ECHO", "done"))
                until(lambda: redis.reply() == "done", "the replies do not end", pause=0)
                assert redis.errors() == expected, (shards, fsync, commands)


def test_a_channel_counts_once_however_many_listen(home):
    def counts():
        info = redis.info()
        return info["pubsub_channels"], info["pubsub_patterns"]

    with Node(binary(), home + "/data", shards=2).wait_ready() as node:
        redis = Monitor(node)
        subscribers = [Redis(node) for _ in KEYS]
        for subscriber, key in zip(subscribers, KEYS):
            subscriber.pipeline(
                ("SUBSCRIBE", "all"), ("SUBSCRIBE", key), ("PSUBSCRIBE", "a*"), ("SSUBSCRIBE", "sharded")
            )
        assert counts() == ("9", "1")
        for subscriber in subscribers[1:]:
            subscriber.close()
        until(lambda: counts() == ("2", "1"), "closed connections still count")
        subscribers[0].close()
        until(lambda: counts() == ("0", "0"), "the last connection still counts")


def test_the_peak_of_memory_outlasts_a_value_that_no_monitor_saw(home):
    with Node(binary(), home + "/data", shards=2).wait_ready() as node:
        redis = Monitor(node)
        redis("SET", "long", "x" * 4_000_000)
        redis("DEL", "long")
        until(lambda: int(redis.info()["used_memory"]) < 4_000_000, "the memory stays in use")
        info = redis.info()
        assert int(info["used_memory_peak"]) >= 4_000_000
        assert info["used_memory_peak_human"].endswith("M")


def test_a_generated_password_has_a_digit_for_every_four_bits(node):
    redis = Redis(node)
    assert [len(redis("ACL", "GENPASS", bits)) for bits in (1, 28, 256, 555, 4096)] == [1, 7, 64, 139, 1024]
