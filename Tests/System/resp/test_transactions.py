"""Commands across shards and scripts, sent by users who lack rights or keys."""

import select
from contextlib import closing, suppress
from itertools import takewhile

import pytest

from harness import until
from harness.http1 import Connection
from harness.node import Node, binary
from harness.resp import SPIN_SCRIPT, Redis, Refusal, hold_key

SECRET = "a secret of the tests"


def start(home, *options):
    return Node(binary(), home + "/data", *options, shards=2, env={"ADMIN_PASSWORD": SECRET}).wait_ready()


def log_in(node, user):
    Connection(node).token(user, SECRET)
    redis = Redis(node)
    redis("AUTH", user, SECRET)
    return redis


def take_snapshot(node):
    http = Connection(node)
    http.expect(200, "POST", "/admin/snapshot", token=http.token("admin", SECRET))


def test_commands_across_shards_on_hidden_records_change_nothing_and_end_no_node(home):
    commands = [
        "MOVE A 1",
        "COPY A B DB 1",
        "COPY A B REPLACE",
        "COPY B A REPLACE",
        "RENAME A B",
        "RENAME B A",
        "RENAMENX A B",
        "LMOVE A B LEFT LEFT",
        "SMOVE A B 1",
        "SMOVE B A 1",
        "SUNIONSTORE A B",
        "ZUNIONSTORE B 1 A",
        "SORT A STORE B",
        "MSET A 2 B 2",
        "DEL A B",
        "LMPOP 2 A B LEFT",
        "XREAD STREAMS A B 0 0",
        "BITOP OR A B",
    ]
    with start(home, "--table-read", "owner") as node:
        mallory = log_in(node, "mallory")
        for name in "admin", "alice":
            owner = log_in(node, name)
            for number in range(12):
                keys = {"A": f"{name}{number}", "B": f"own{number}"}
                owner("SET", keys["A"], 1)
                for command in commands:
                    mallory("SET", keys["B"], 2)
                    with suppress(Refusal):
                        mallory(*(keys.get(argument, argument) for argument in command.split()))
                    assert owner("GET", keys["A"]) == "1", command
        node.drain()


def test_a_snapshot_ends_after_a_script_has_read_a_key_that_it_did_not_declare(home):
    with start(home) as node:
        assert log_in(node, "admin")("EVAL", "#!lua flags=no-writes\nreturn redis.call('GET','other')", 1, "k") is None
        take_snapshot(node)
        node.drain()


def test_a_snapshot_ends_after_a_script_has_named_a_key_that_its_user_may_not_read(home):
    with start(home, "--scripts", "everyone", "--table-read", "admin", "--table-write", "admin") as node:
        mallory = log_in(node, "mallory")
        for number in range(8):
            with suppress(Refusal):
                mallory("EVAL", "return redis.call('GET',KEYS[1])", 1, f"k{number}")
        take_snapshot(node)
        node.drain()


def test_a_script_may_have_the_flag_allow_key_locking(home):
    with start(home) as node:
        assert (
            log_in(node, "admin")("EVAL", "#!lua flags=allow-key-locking\nreturn redis.call('INCR',KEYS[1])", 1, "k")
            == 1
        )
        node.drain()


def test_a_script_in_multi_runs_after_one_that_has_read_for_too_long(home):
    with start(home, "--test-routes") as node:
        redis = log_in(node, "admin")
        write = "return redis.call('SET', KEYS[1], 1)"
        redis.pipeline(["MULTI"], ["EVAL_RO", SPIN_SCRIPT, 1, "k", 2], ["EVAL", write, 1, "k"])
        redis.send_only(["EXEC"])
        for _ in range(15):
            node.advance_clock(1)
        assert redis.reply() == [None, "OK"]


def test_a_user_watches_no_more_keys_than_exec_can_check_at_once(home):
    with start(home) as node:
        mallory = log_in(node, "mallory")
        for _ in range(2):
            mallory("WATCH", *range(4096))
        with pytest.raises(Refusal, match="at most 8192 keys"):
            mallory("WATCH", "more")
        assert mallory.pipeline(["UNWATCH"], ["WATCH", "more"]) == ["OK", "OK"]


def test_a_transaction_with_too_many_keys_is_refused_without_locking_them(home):
    with start(home, "--client-memory", "512MiB") as node:
        mallory = log_in(node, "mallory")
        mallory.pipeline(["MULTI"], *[["EXISTS", *["k"] * 130_000]] * 8, ["GET", "held"])
        hold_key(log_in(node, "admin"), "held", 25)
        mallory.send_only(["EXEC"])
        with pytest.raises(Refusal, match="at most 500 ms"):
            mallory.reply()
        admin = log_in(node, "admin")
        until(lambda: admin.send_only(["SCRIPT", "KILL"]) or admin.line() == b"+OK", "EXEC has waited", node)


def test_save_has_the_writes_that_came_before_it_in_a_pipeline(home):
    with start(home) as node:
        redis = log_in(node, "admin")
        for number in range(12):
            key = f"key{number}."
            assert redis.pipeline(["SET", key, 1], ["SAVE"]) == ["OK", "OK"]
            with open(home + "/data/dump.rdb", "rb") as dump:
                assert key.encode() in dump.read()
        node.drain()


def test_save_sleeps_while_the_write_before_it_waits(home):
    """A monitor sees each attempt."""
    with start(home, "--fsync", "always") as node:
        redis, monitor = log_in(node, "admin"), log_in(node, "admin")
        monitor("MONITOR")
        for number in range(12):
            assert redis.pipeline(["SET", number, 1], ["SAVE"]) == ["OK", "OK"]
        redis("ECHO", "the end")
        attempts = sum(
            "SAVE" in str(line)
            for line in takewhile(lambda line: "the end" not in str(line), iter(monitor.reply, None))
        )
        assert attempts <= 24, f"12 commands were tried {attempts} times"


def test_no_message_follows_the_reply_to_quit(home):
    """The replies wait for the sync of the write, and messages keep coming meanwhile."""
    with start(home, "--fsync", "always") as node:
        publisher = Redis(node)
        for number in range(50):
            with closing(Redis(node)) as leaver:
                leaver.send_only(["SET", number, 1], ["PSUBSCRIBE", "*"], ["QUIT"])
                publisher.pipeline(*[["PUBLISH", "news", "late"]] * 50)
                assert leaver.reply() == "OK"
                while leaver.reply() != "OK":
                    pass
                assert leaver.unread + leaver.socket.recv(100) == b""


def test_a_range_of_scores_in_a_large_set_or_hash_is_refused(home):
    """The estimate of the command's work comes before the check of the type."""
    names = range(8000)
    with start(home) as node:
        redis = log_in(node, "mallory")
        redis("SADD", "set", *names)
        redis("HSET", "hash", *(argument for name in names for argument in (name, name)))
        for key in "set", "hash":
            for name, *bounds in map(
                str.split,
                [
                    "ZRANGEBYSCORE -inf +inf",
                    "ZREVRANGEBYSCORE 5 1",
                    "ZRANGE 1 5 BYSCORE",
                    "ZREMRANGEBYSCORE 1 5",
                    "ZRANGEBYLEX [a [z",
                    "ZREMRANGEBYRANK 1 5",
                ],
            ):
                redis.send_only([name, key, *bounds])
                assert redis.line()[:10] == b"-WRONGTYPE", (name, key)


def test_a_client_that_waits_for_a_slow_exec_is_not_taken_for_a_slow_reader(home):
    """When client memory is full, the node closes a connection that has read nothing for a second."""
    value, reads, pause = "x" * 12_000, [["GET", "key"]] * 2000, ["DEBUG", "SLEEP", 1.1]
    # The pause comes some turns before the reply, or in the same turn.
    for io, commands in ("epoll", [pause, *reads]), ("auto", [*reads, pause]):
        options = "--client-memory", "16MiB", "--max-value", "2MiB", "--io", io
        with Node(binary(), f"{home}/{io}", *options, shards=1).wait_ready() as node:
            redis = Redis(node)
            redis.pipeline(["SET", "key", value], ["MULTI"], *commands)
            redis.send_only(["EXEC"])
            assert redis.line() == b"*%d" % len(commands)
            replies = set()
            for _ in commands:
                try:
                    replies.add(redis.reply())
                except Refusal as refusal:
                    replies.add(str(refusal).split()[0])
            assert replies - {"OK"} == {value, "OOM"}


def test_a_new_read_rule_does_not_cut_the_reply_of_a_long_read(home):
    with start(home) as node:
        alice, bob, http = log_in(node, "alice"), log_in(node, "bob"), Connection(node)
        token = http.token("admin", SECRET)
        for first in range(0, 100_000, 10_000):
            alice("SADD", "set", *range(first, first + 10_000))
        bob.send_only(*[["SMEMBERS", "set"]] * 20)
        assert bob.line() == b"*100000"
        http.expect(200, "PUT", "/default", {"read": "owner"}, token)
        bob.send_only(["ECHO", "end"])
        text = bytearray(b"*100000\r\n" + bob.unread)
        while not text.endswith(b"end\r\n"):
            text += bob.socket.recv(1 << 20) or pytest.fail("the node has closed the connection")
        assert text.count(b"$") - 1 == 100_000 * text.count(b"*")
        assert text.count(b"*") + text.count(b"-NOPERM") == 20


def test_the_stacks_of_running_scripts_count_as_client_memory(home):
    # Each call of gsub keeps a buffer of 8 KiB on the stack.
    script = """
        local text = string.rep('x', 8000) .. 'y'
        local function descend(depth)
            while depth == 0 do end
            string.gsub(text, 'y', function() descend(depth - 1) end)
        end
        descend(150)
    """
    with start(home, "--scripts", "everyone", "--client-memory", "32MiB") as node:
        clients = [log_in(node, "mallory") for _ in range(40)]
        for number, redis in enumerate(clients):
            redis.send_only(("EVAL_RO", script, 1, f"key{number}"))
        sockets = {redis.socket: redis for redis in clients}
        answered = until(lambda: select.select(sockets, [], [], 0)[0], "all scripts still run", node)
        with pytest.raises(Refusal, match="OOM"):
            sockets[answered[0]].reply()


@pytest.mark.parametrize(
    ("count", "between", "command"),
    [
        (5000, "PING", "SORT copy LIMIT 0 1"),
        (100_000, "PING", "LSET copy 50000 x"),
        (2500, "PING", "GEORADIUS copy 13 52 1 m COUNT 1"),
        (5000, "COPY none copy", "SORT_RO copy LIMIT 0 1"),
    ],
)
def test_a_transaction_cannot_hide_its_work_in_a_copy_that_it_makes(home, count, between, command):
    with start(home) as node:
        mallory = log_in(node, "mallory")
        if command.startswith("GEO"):
            mallory("GEOADD", "source", *(part for name in range(count) for part in (13, 52, name)))
        else:
            mallory("RPUSH", "source", *range(count))
        opening = [("MULTI",), ("COPY", "source", "copy"), between.split()]
        mallory.pipeline(*opening, *[command.split()] * 400)
        with pytest.raises(Refusal, match="at most 500 ms"):
            mallory("EXEC")
        assert mallory.pipeline(*opening, command.split(), ("EXEC",))[-1][0] == 1


def test_the_limit_on_work_does_not_reveal_where_the_members_of_a_hidden_record_are(home):
    with start(home, "--table-read", "owner") as node:
        alice = log_in(node, "alice")
        alice("GEOADD", "friends", *(part for name in range(100) for part in (13, 52, name)))
        for longitude in 13, 14:
            search = ("GEOSEARCH", "friends", "FROMLONLAT", longitude, 52, "BYRADIUS", 10, "m", "WITHDIST")
            mallory = log_in(node, "mallory")
            mallory.pipeline(("MULTI",), *[search] * 1000)
            with pytest.raises(Refusal, match=r"^NOPERM"):
                mallory("EXEC")


def test_a_geo_search_locks_its_target_whatever_its_other_arguments_are(home):
    with start(home) as node:
        keys = log_in(node, "alice")(
            "COMMAND", "GETKEYS", "GEORADIUSBYMEMBER", "none", "x", 1, "get", "STORE", "target"
        )
        assert sorted(keys) == ["none", "target"]


def test_a_bit_field_beyond_the_largest_value_gets_one_reply(home):
    with start(home, "--max-value", "64KiB") as node:
        alice = log_in(node, "alice")
        with pytest.raises(Refusal, match="exceeds maximum allowed size"):
            alice("BITFIELD", "bits", "SET", "u16", 8 * 65535, 1)
        assert alice("PING") == "PONG"
