"""What docs/reference/cluster-guarantees.md promises of strong tables, and the clients that use one while nodes fail."""

import os
import pty
import random
import subprocess
import time
from contextlib import closing
from functools import partial

import pytest

from cluster.linearizable import NEVER, Operation, unexplained
from cluster.promises import BRIEF, LONG, log_in, refused
from harness.http1 import Connection, request
from harness.listeners import Socket, Stream
from harness.members import ADMIN, PATIENCE_S, Redis, eventually, together
from harness.resp import Refusal

STRONG, EVENTUAL = ["X-Consistency: strong"], ["X-Consistency: eventual"]


def make_strong(node):
    """Makes database 9 a strong table, and returns the admin's token."""
    admin = log_in(node, "admin", ADMIN)
    rules = {"consistency": "strong", "read": "public"}
    eventually(lambda: node.ask("PUT", "/db9", rules, admin).status == 200, "the table does not become strong")
    return admin


def await_majority(nodes):
    for node in nodes:
        eventually(lambda: node.ask("GET", "/db9/key/none").status == 404, f"{node.name} finds no majority")


class Strong(Redis):
    def __init__(self, node):
        super().__init__(node)
        self("SELECT", 9)

    def error(self, *commands):
        """The first word of the error that the last command gets."""
        try:
            self.pipeline(*commands)
        except Refusal as refusal:
            return str(refusal).split()[0]


class Histories:
    """What clients of all nodes did to the strong table. Each round has new keys."""

    def __init__(self, nodes, seed):
        self.nodes, self.admin = nodes, make_strong(nodes[0])
        self.random = random.Random(seed)
        self.keys, self.final = {}, {}
        self.answered = {node: 0 for node in nodes}
        self.unanswered = 0

    def begin(self):
        self.keys = {f"history{len(self.final) + number}": [] for number in range(3)}

    def step(self, node, redis):
        key = self.random.choice(list(self.keys))
        verb = self.random.choices(["GET", "INCRBY", "SET", "GETSET", "DEL", "SETNX"], [8, 8, 2, 1, 1, 1])[0]
        argument = None if verb in ["GET", "DEL"] else str(self.random.randrange(1 << 40))
        began = time.monotonic()
        try:
            if verb in ["GET", "SET"] and self.random.random() < 0.5:
                result = self.over_http(node, key, argument)
            else:
                result = redis(verb, key, *filter(None, [argument]))
        except (OSError, Refusal) as error:
            # A write whose error says so must have no effect.
            if verb != "GET" and "nothing was changed" not in str(error) and "loading" not in str(error):
                self.keys[key].append(Operation(began, NEVER, verb, argument, None))
                self.unanswered += 1
            raise
        self.keys[key].append(Operation(began, time.monotonic(), verb, argument, result))
        self.answered[node] += 1

    def over_http(self, node, key, value):
        answer = node.ask("PUT" if value else "GET", f"/db9/key/{key}", value and {"value": int(value)}, self.admin)
        if answer.status not in [200, 201, 404]:
            raise Refusal(answer.json["error"])
        return "OK" if value else None if answer.status == 404 else str(answer.json["value"])

    def check(self):
        await_majority(self.nodes)
        for node in self.nodes:
            with closing(Strong(node)) as redis:
                for key, history in self.keys.items():
                    began, value = time.monotonic(), redis("GET", key)
                    history.append(Operation(began, time.monotonic(), "GET", None, value))
                    self.final[key] = value
                assert redis.pipeline(*[("GET", key) for key in self.final]) == list(self.final.values())
        for key, history in self.keys.items():
            if wrong := unexplained(history):
                raise AssertionError(f"{key} is not linearizable:\n" + "\n".join(map(str, wrong)))


@BRIEF.append
def the_check_finds_a_stale_read_and_a_lost_or_doubled_write(nodes, spare):
    def holds(*history):
        return not unexplained([Operation(*one) for one in history])

    write, unsure = (0, 2, "INCRBY", "1", 1), (0, NEVER, "INCRBY", "1", None)
    assert holds(write, (1, 4, "GET", None, None)) is True
    assert holds(write, (3, 4, "GET", None, None)) is False
    assert holds(write, write) is False
    assert holds(unsure, (1, 2, "GET", None, None), (3, 4, "GET", None, "1")) is True
    assert holds(unsure, (1, 2, "GET", None, "1"), (3, 4, "GET", None, None)) is False
    assert holds(unsure, (1, 2, "GET", None, "2")) is False


@BRIEF.append
def every_node_reads_a_strong_write_at_once(nodes, spare):
    admin = make_strong(nodes[0])
    events = Stream(nodes[2], "/db9/subscribe/heard", timeout=PATIENCE_S).events()
    for turn, writer in enumerate(nodes):
        reader, key, value = nodes[turn - 1], f"now{turn}", "x" * 300**turn
        writer.expect(201, "PUT", f"/db9/key/{key}", {"value": {"a": value}}, admin)
        assert reader.expect(200, "GET", f"/db9/keys?prefix={key}").json == [key]
        assert reader.expect(200, "PATCH", f"/db9/key/{key}", {"b": 1}, admin).json["value"] == {"a": value, "b": 1}
        token = writer.expect(200, "DELETE", f"/db9/key/{key}", None, admin).headers["x-needletail-token"]
        reader.expect(404, "GET", f"/db9/key/{key}", headers=[*EVENTUAL, f"X-Needletail-Token: {token}"])
        assert writer.expect(200, "POST", "/db9/store", {"p": turn, "q": turn}, admin).json == {"stored": 2}
        assert [one["value"] for one in reader.ask("POST", "/db9/keys", ["p", "q", "r"]).json.values()] == [turn] * 2
    answers = together(lambda node: node.ask("PUT", "/db9/key/heard", {"value": 1}, admin, ["If-None-Match: *"]), nodes)
    assert sorted(answer.status for answer in answers) == [201, 412, 412]
    assert next(events)["value"]["value"] == 1
    together(lambda node: Strong(node).pipeline(*[("INCR", "heard")] * 5), nodes)
    assert [next(events)["value"]["value"] for _ in range(15)] == list(range(2, 17))
    nodes[1].expect(401, "PUT", "/db9/key/heard", {"value": 0}, log_in(nodes[1], "mallory"))
    nodes[1].expect(409, "PUT", "/db9", {"consistency": "eventual"}, admin)

    operate = partial(Socket(nodes[1], admin, timeout=PATIENCE_S).reply, table="db9")
    assert operate(op="put", key="ws", value=1)["status"] == 201
    assert Strong(nodes[0]).pipeline(("GET", "ws"), ("SET", "ws2", 1)) == ["1", "OK"]
    assert operate(op="keys", prefix="ws")["keys"] == ["ws", "ws2"]


@BRIEF.append
def a_request_can_ask_for_strong_consistency(nodes, spare):
    admin = make_strong(nodes[0])
    assert nodes[0].expect(200, "PUT", "/v1/kv/k", b"1", admin).json["replicas"] == 0
    assert nodes[0].expect(200, "PUT", "/v1/kv/k", b"2", admin, STRONG).json["replicas"] == 1
    assert nodes[1].expect(200, "GET", "/v1/kv/k", None, admin, STRONG).body == b"2"
    nodes[1].expect(404, "GET", "/raised/key/k", headers=STRONG)
    nodes[1].expect(400, "GET", "/raised/key/k", headers=["X-Consistency: some"])
    for node in nodes:
        http, path = Connection(node, PATIENCE_S), f"/raised/key/{node.name}"
        http.send(
            request("PUT", path, {"value": {}}, admin)
            + request("PATCH", path, {"a": 1}, admin, STRONG)
            + request("GET", path)
        )
        assert [http.read().json["value"] for _ in range(3)] == [{}, {"a": 1}, {"a": 1}]
    nodes[2].expect(409, "PUT", "/raised", {"consistency": "strong"}, admin)


@BRIEF.append
def transactions_on_a_strong_table_lose_no_update(nodes, spare):
    make_strong(nodes[0])

    def count(node):
        redis, seen = Strong(node), []
        for _ in range(5):
            seen += redis.pipeline(*[("INCR", "n")] * 3)
            seen.append(redis.pipeline(["MULTI"], ("INCR", "n"), ("RPUSH", "{n}log", 1), ["EXEC"])[-1][0])
            done = None
            while not done:
                value = int(redis.pipeline(("WATCH", "n"), ("GET", "n"))[1]) + 1
                done = redis.pipeline(["MULTI"], ("SET", "n", value), ["EXEC"])[-1]
            seen.append(value)
        return seen

    assert sorted(sum(together(count, nodes), [])) == list(range(1, 76))
    assert Strong(nodes[0])("LLEN", "{n}log") == 15


@BRIEF.append
def a_strong_table_answers_commands_as_an_eventual_one_does(nodes, spare):
    make_strong(nodes[0])
    members = " ".join(f"{number} m{number}" for number in range(600))
    commands = [
        line.replace("@", "{same}").split()
        for line in f"""
        MSET @a 1 @b 2; RENAME @a @c; COPY @c @d; MGET @a @b @c @d; SETRANGE @b 300000 x; APPEND @b y; GET @b
        EXPIREAT @b 9999999999; EXPIRETIME @b; PERSIST @b; DEL @b @d; SET @e 1 PXAT 1; GET @e; SETBIT @e 7 1
        RPUSH @l 3 1 2; LMOVE @l @m LEFT LEFT; SORT @l STORE @s; LRANGE @s 0 -1; LPOP @m; EXISTS @m
        ZADD @z {members}; ZINCRBY @z 5 m1; ZUNIONSTORE @y 1 @z; ZPOPMIN @y 3; ZRANGE @y 0 -1; SADD @t a b
        SMOVE @t @u a; HSET @h {members}; HEXPIREAT @h 9999999999 FIELDS 1 7; HEXPIRETIME @h FIELDS 1 7
        HDEL @h 8; HLEN @h; PFADD @p a b; PFCOUNT @p; SET @last 1; KEYS @last; DEL @c @e @l @s @z @y @t @u @h @p @last
        """.strip()
        .replace("\n", ";")
        .split(";")
    ]
    expected, clients = Redis(nodes[0]).pipeline(*commands), [Strong(node) for node in nodes]
    for turn, command in enumerate(commands):
        assert (command[0], clients[turn % 3](*command)) == (command[0], expected[turn])
    assert clients[1].pipeline(*commands) == expected


@BRIEF.append
def a_script_releases_a_lock_on_a_strong_table(nodes, spare):
    make_strong(nodes[0])
    release = (
        "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('DEL', KEYS[1]) redis.call('TIME')"
        " local turn = redis.call('INCR', KEYS[2]) redis.call('PUBLISH', 'released', turn) return turn"
    )
    listener = Redis(nodes[0])
    listener("SUBSCRIBE", "released")

    def work(node):
        redis, turns = Strong(node), []
        name = redis("SCRIPT", "LOAD", release)
        while len(turns) < 3:
            has_lock = redis("SET", "lock", node.name, "NX")
            turn = redis("EVALSHA", name, 2, "lock", "{lock}turns", node.name)
            assert bool(turn) == bool(has_lock)
            turns += [turn] * bool(turn)
        return turns

    assert sorted(sum(together(work, nodes), [])) == list(range(1, 10))
    assert sorted(int(listener.reply()[2]) for _ in range(9)) == list(range(1, 10))
    redis = Strong(nodes[1])
    redis(
        "FUNCTION",
        "LOAD",
        "#!lua name=strong\nredis.register_function('length', function(keys) return #redis.call('GET', keys[1]) end)",
    )
    assert (
        redis.pipeline(["MULTI"], ("SETRANGE", "lock", 99_999, "x"), ("FCALL", "length", 1, "lock"), ["EXEC"])[-1]
        == [100_000] * 2
    )
    for script in [
        "redis.call('DEL', '{lock}turns')",
        "redis.call('SELECT', 0) redis.call('DEL', KEYS[1])",
        "redis.call('KEYS', '*')",
        "redis.call('MOVE', KEYS[1], 0)",
        "redis.call('SORT', KEYS[1], 'BY', '*')",
        "while true do end",
        "no Lua",
        "for i = 1, 20 do redis.call('PUBLISH', 'c', redis.call('GET', KEYS[1])) end",
    ]:
        assert (script, redis.error(("EVAL", script, 1, "lock"))) == (script, "ERR")
    assert redis.error(("EVAL_RO", "redis.call('DEL', KEYS[1])", 1, "lock")) == "ERR"
    assert redis.error(("EVALSHA", "0" * 40, 1, "lock")) == "NOSCRIPT"
    assert redis.error(("EVAL", "return 1", 2, "a", "b")) == "CROSSSLOT"
    assert redis("EVAL_RO", "return redis.call('EXISTS', unpack(KEYS))", 2, "lock", "{lock}turns") == 2


@BRIEF.append
def no_command_changes_a_strong_table_without_agreement(nodes, spare):
    make_strong(nodes[0])
    redis = Strong(nodes[1])
    assert redis.error(("MSET", "a", 1, "b", 2)) == "CROSSSLOT"
    for command in [["FLUSHDB"], ("BLPOP", "l", 1), ("MOVE", "n", 0), ("EVAL", "redis.call('DEL', 'n')", 0)]:
        assert redis.error(command) == "ERR"
    for command in [
        ["FLUSHALL"],
        ("COPY", "n", "n", "DB", 9),
        ("EVAL", "redis.call('SELECT', 9) redis.call('DEL', 'n')", 0),
    ]:
        assert "strong tables" in refused(nodes[1], *command)
    assert redis.error(("SELECT", 0), ["MULTI"], ("SELECT", 9), ("DEL", "n"), ["EXEC"]) == "EXECABORT"
    assert refused(nodes[1], "PUBLISH", "__cluster__:topology", "a false map").split()[0] == "NOPERM"


@LONG.append
def a_minority_refuses_strong_requests_and_shows_no_write_of_its_own(nodes, spare):
    alone, *others = nodes
    admin, redis = make_strong(alone), Strong(alone)
    redis("SET", "few", 1)
    together(lambda node: node.kill(), others)
    error = redis.error(("SET", "unsure", 1))
    assert error in ["UNCONFIRMED", "CLUSTERDOWN"]
    assert (
        together(
            lambda ask: ask(),
            [
                lambda: Strong(alone).error(("INCR", "few")),
                lambda: Strong(alone).error(["DBSIZE"]),
                lambda: alone.ask("GET", "/db9/key/few").status,
                lambda: alone.ask("GET", "/db9/keys").status,
                lambda: alone.ask("PUT", "/db9/key/few", {"value": 5}, admin, EVENTUAL).status,
                lambda: alone.ask("POST", "/db9/store", {"few": 5}, admin).status,
                lambda: alone.ask("PUT", "/v1/kv/few", b"5", admin, STRONG).status,
            ],
        )
        == ["CLUSTERDOWN"] * 2 + [503] * 5
    )
    assert redis.pipeline(["READONLY"], ("MGET", "few", "unsure"), ["READWRITE"])[1] == ["1", None]
    alone.expect(200, "GET", "/db9/key/few", headers=EVENTUAL)
    together(lambda node: node.start().wait_ready(), others)
    await_majority(nodes)
    assert redis("GET", "few") == "1"


@LONG.append
def a_node_that_missed_more_than_the_strong_log_keeps_takes_a_copy(nodes, spare):
    make_strong(nodes[0])
    redis, late = Strong(nodes[0]), nodes[2]
    assert (
        redis.error(["MULTI"], *[("SETRANGE", f"{{big}}{key}", 8_000_000, "x") for key in "ab"], ["EXEC"])
        == "EXECABORT"
    )
    redis("SET", "deleted", 1)
    assert Strong(late).pipeline(("GET", "deleted"), ("EXISTS", "{big}a")) == ["1", 0]
    late.drain()
    await_majority(nodes[:2])
    redis.pipeline(("DEL", "deleted"), ("SET", "missed", 1))
    for _ in range(35):
        redis("SETRANGE", "filler", 1_000_000, "x")
    redis("DEL", "filler")
    eventually(lambda: "strong log trimmed" in nodes[0].log(), "the log is not trimmed")
    late.start().wait_ready()
    await_majority(nodes)
    assert Strong(late).pipeline(("GET", "deleted"), ("INCR", "missed")) == [None, 2]


@LONG.append
def clients_hear_of_each_new_map_and_the_prompt_goes_to_another_member(nodes, spare):
    program = nodes[0].command[0] + "-cli"
    if not os.path.exists(program):
        pytest.skip("needletail-cli is not built")
    first, second, third = nodes
    redis = Redis(first)
    redis("SUBSCRIBE", "__cluster__:topology")

    def await_map(state):
        eventually(lambda: f"@{third.port} {state} " in redis.reply()[2], f"no map says {state}")

    third.drain()
    await_map("slave,fail")
    terminal, inner = pty.openpty()
    prompt = subprocess.Popen(
        [program, "-h", first.host, "-p", str(first.port), "-a", ADMIN],
        stdin=inner,
        stdout=inner,
        stderr=inner,
        env={"TERM": "xterm", "NEEDLETAILCLI_HISTFILE": os.devnull},
    )
    try:
        eventually(
            lambda: first.redis("PUBSUB", "NUMSUB", "__cluster__:topology")[1] == 2, "the prompt does not subscribe"
        )
        third.start().wait_ready()
        await_map("slave")
        together(lambda node: node.drain(), [first, second])
        os.write(terminal, b"SET moved yes\r")
        eventually(lambda: third.redis("GET", "moved") == "yes", "the prompt stays with its server")
    finally:
        prompt.kill()
        prompt.wait()
    together(lambda node: node.start().wait_ready(), [first, second])


@LONG.append
def two_of_four_take_strong_writes_after_forget_with_force(nodes, spare):
    one, two, three = nodes
    make_strong(one)
    spare.start(one).wait_ready()
    await_majority([*nodes, spare])
    assert Strong(spare).pipeline(("INCR", "forced"), ("SET", "undone", 1)) == [1, "OK"]
    # One survivor misses the last writes.
    two.drain()
    await_majority([one, three, spare])
    assert Strong(one).pipeline(("INCR", "forced"), ("DEL", "undone")) == [2, 1]
    three.kill()
    spare.wipe()
    two.start().wait_ready()
    assert two.redis("SET", "meanwhile", 1) == "OK"
    assert Strong(one).pipeline(["READONLY"], ("GET", "forced"))[1] == "2"
    eventually(lambda: one.hears() == two.hears() == 2, "they are not declared dead")
    assert refused(two, "CLUSTER", "FORGET", three.name).split()[0] == "CLUSTERDOWN"
    assert two.redis("CLUSTER", "FORGET", three.name, "FORCE") == "OK"
    await_majority([two, one])
    assert Strong(two).pipeline(("INCR", "forced"), ("GET", "undone")) == [3, None]
    assert one.redis("GET", "meanwhile") == "1"
    three.start().ends_with("empty --dir")
    assert len(one.ask("GET", "/membership").json) == 2
    three.wipe()
    three.start(one).wait_ready()
    await_majority(nodes)
    assert Strong(three)("INCR", "forced") == 4
