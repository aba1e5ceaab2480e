#!/usr/bin/env python3
"""Looks for Redis commands that get slow when their value grows. It runs each write command 20,000 times on one key,
and prints the node's processor time as a multiple of Valkey's. Both servers sync their journal each second.

  bench-scripts/cliffs.py              every command, about two minutes
  bench-scripts/cliffs.py sadd pfadd   some of them

  NEEDLETAIL    the binary                                   (.build/release/needletail)
  VALKEY        valkey-server                                (in PATH, or from conda-forge)
  COUNT         runs of a command                            (20000)
  BATCH         commands in one script, and in one MULTI     (1000)

A command that removes something begins with a full value. One that copies a value, such as ZUNIONSTORE, runs a
hundredth as often, on 1,000 elements.
Exits with 3 if a command takes more than three times Valkey's time, unless performance.md names it.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from dataclasses import dataclass

from harness import TOP
from harness.node import Node, Server
from harness.ports import free_port
from harness.resp import Redis, encoded


def count_from_environment(name, default):
    text = os.environ.get(name, str(default))
    if not text.isdecimal() or int(text) == 0:
        sys.exit(f"cliffs.py: {name} is {text}, but must be a whole number above 0")
    return int(text)


BINARY = os.environ.get("NEEDLETAIL", os.path.join(TOP, ".build/release/needletail"))
COUNT = count_from_environment("COUNT", default=20_000)
BATCH = count_from_environment("BATCH", default=1000)
#: A cliff is ten times or more. A dozen commands lie around 2, on one side or the other by the kind of processor.
RATIO_MAX = 3
#: A first ratio between these two is measured in more rounds.
RATIO_SUSPECT = 2
RATIO_CERTAIN = 10
ROUNDS = 7
COPIED_ELEMENTS = 1000
MISSED_BAR = 3
#: Runs the commands in ARGV, which all have as many arguments as ARGV[1] says.
SCRIPT = "local n = tonumber(ARGV[1]) for at = 2, #ARGV, n do redis.call(unpack(ARGV, at, at + n - 1)) end return 0"


@dataclass
class Case:
    """In `command` and `fill`, {n} counts up from 1, {m} is a member, and {r} a number in no order."""

    command: str
    #: Runs once for each element of the value that the command needs.
    fill: str = ""
    #: Runs before the fill, and after it.
    first: str = ""
    last: str = ""
    #: Its time grows with the value, in Valkey too.
    is_linear: bool = False

    def commands(self):
        return expand(self.command, max(1, COUNT // 100) if self.is_linear else COUNT)

    def preparation(self):
        elements = COPIED_ELEMENTS if self.is_linear else COUNT
        return expand(self.first, 1) + expand(self.fill, elements) + expand(self.last, 1)


def expand(text, count):
    """`count` times the commands of a text, which has them between semicolons."""
    return [
        command.format(
            n=n, m=f"member:{n * 7919 % 1_000_003}", r=n * 104_729 % 85_009, d=n * 104_729 % 85_009 / 1000
        ).split()
        for n in range(1, count + 1)
        for command in text.split(";")
        if command
    ]


def linear(command, fill):
    return Case(command, fill, is_linear=True)


STRINGS = "SET {m} value"
LIST = "RPUSH a {m}"
HASH = "HSET a {m} {r}"
SET = "SADD a {m}"
SETS = "SADD a {m}; SADD b {m}; SADD b {n}"
RANKING = "ZADD a {r} {m}"
RANKINGS = "ZADD a {r} {m}; ZADD b {n} {m}; ZADD b {r} {n}"
POINTS = "GEOADD a {d} {d} {m}"
STREAM = "XADD a {n}-0 field {m}"
GROUP = "XGROUP CREATE a group 0 MKSTREAM"
DELIVER = "XREADGROUP GROUP group one STREAMS a >"
LATER = 4_000_000_000

CASES = [
    Case("SET a {m}"),
    Case("SETNX {m} value"),
    Case("SETEX a 1000 {m}"),
    Case("PSETEX a 1000000 {m}"),
    Case("GETSET a {m}"),
    Case("GETDEL {m}", STRINGS),
    Case("GETEX a EX 1000", first="SET a value"),
    Case("MSET a {m} b {m}"),
    Case("MSETNX {m} value {n} value"),
    Case("APPEND a {m}"),
    Case("SETRANGE a {n}0 {m}"),
    Case("INCR a"),
    Case("DECR a"),
    Case("INCRBY a {n}"),
    Case("DECRBY a {n}"),
    Case("INCRBYFLOAT a 0.5"),
    Case("SETBIT a {n}0 1"),
    Case("BITFIELD a INCRBY u8 {n}0 1"),
    linear("BITOP XOR c a b", "APPEND a {m}; APPEND b {n}"),
    Case("PFADD a {m}"),
    linear("PFMERGE c a b", "PFADD a {m}; PFADD b {n}"),
    Case("DEL {m}", STRINGS),
    Case("UNLINK {m}", STRINGS),
    Case("RENAME {m} a", STRINGS),
    Case("RENAMENX {m} {n}", STRINGS),
    Case("MOVE {m} 1", STRINGS),
    linear("COPY a c REPLACE", HASH),
    linear("SORT a ALPHA STORE c", LIST),
    Case("EXPIRE a 1000{n}", HASH),
    Case("PEXPIRE a 1000000{n}", HASH),
    Case(f"EXPIREAT a {LATER}{{n}}", HASH),
    Case(f"PEXPIREAT a {LATER}000", HASH),
    Case("PERSIST {m}", "SET {m} value EX 1000"),
    Case("LPUSH a {m}"),
    Case("RPUSH a {m}"),
    Case("LPUSHX a {m}", first="RPUSH a first"),
    Case("RPUSHX a {m}", first="RPUSH a first"),
    Case("LPOP a", LIST),
    Case("RPOP a", LIST),
    Case("BLPOP a 1", LIST),
    Case("BRPOP a 1", LIST),
    Case("LMPOP 1 a LEFT", LIST),
    Case("BLMPOP 1 1 a LEFT", LIST),
    Case("LMOVE a b LEFT RIGHT", LIST),
    Case("BLMOVE a b LEFT RIGHT 1", LIST),
    Case("RPOPLPUSH a b", LIST),
    Case("BRPOPLPUSH a b 1", LIST),
    Case("LTRIM a 1 -1", LIST),
    Case("LSET a -1 {m}", LIST),
    Case("LREM a 1 {m}", LIST),
    linear("LINSERT a AFTER member:3959500 {n}", LIST),
    Case("HSET a {m} {r}"),
    Case("HSETNX a {m} {r}"),
    Case("HMSET a {m} {r} {n} {r}"),
    Case("HINCRBY a {m} 1"),
    Case("HINCRBYFLOAT a {m} 0.5"),
    Case("HDEL a {m}", HASH),
    Case("HEXPIRE a 1000 FIELDS 1 {m}", HASH),
    Case("HPEXPIRE a 1000000 FIELDS 1 {m}", HASH),
    Case(f"HEXPIREAT a {LATER} FIELDS 1 {{m}}", HASH),
    Case(f"HPEXPIREAT a {LATER}000 FIELDS 1 {{m}}", HASH),
    Case("HPERSIST a FIELDS 1 {m}", HASH + "; HEXPIRE a 1000 FIELDS 1 {m}"),
    Case("SADD a {m}"),
    Case("SREM a {m}", SET),
    Case("SPOP a", SET),
    Case("SMOVE a b {m}", SET),
    linear("SINTERSTORE c a b", SETS),
    linear("SUNIONSTORE c a b", SETS),
    linear("SDIFFSTORE c b a", SETS),
    Case("ZADD a {r} {m}"),
    Case("ZINCRBY a {r} {m}", RANKING),
    Case("ZREM a {m}", RANKING),
    Case("ZPOPMIN a", RANKING),
    Case("ZPOPMAX a", RANKING),
    Case("BZPOPMIN a 1", RANKING),
    Case("BZPOPMAX a 1", RANKING),
    Case("ZMPOP 1 a MIN", RANKING),
    Case("BZMPOP 1 1 a MIN", RANKING),
    Case("ZREMRANGEBYRANK a 0 0", RANKING),
    Case("ZREMRANGEBYSCORE a {r} {r}", RANKING),
    Case("ZREMRANGEBYLEX a [{m} [{m}", "ZADD a 0 {m}"),
    linear("ZRANGESTORE c a 0 -1", RANKING),
    linear("ZUNIONSTORE c 2 a b", RANKINGS),
    linear("ZINTERSTORE c 2 a b", RANKINGS),
    linear("ZDIFFSTORE c 2 b a", RANKINGS),
    Case("GEOADD a {d} {d} {m}"),
    linear("GEOSEARCHSTORE c a FROMLONLAT 40 40 BYRADIUS 2000 km", POINTS),
    linear("GEORADIUS a 40 40 2000 km STORE c", POINTS),
    linear("GEORADIUSBYMEMBER a member:7919 2000 km STORE c", POINTS),
    Case("XADD a * field {m}"),
    Case("XTRIM a MINID {n}", STREAM),
    Case("XDEL a {n}-0", STREAM),
    Case(f"XSETID a {LATER}-{{n}}", STREAM),
    Case("XGROUP CREATECONSUMER a group {m}", first=GROUP),
    Case("XREADGROUP GROUP group one COUNT 1 STREAMS a >", STREAM, first=GROUP),
    Case("XACK a group {n}-0", STREAM, first=GROUP, last=DELIVER),
    Case("XCLAIM a group two 0 {n}-0", STREAM, first=GROUP, last=DELIVER),
    Case("XAUTOCLAIM a group two 0 {n}-0 COUNT 1", STREAM, first=GROUP, last=DELIVER),
]
#: The write commands that change no single value.
LEFT_OUT = {"flushall", "flushdb", "function", "pfdebug", "restore"}


def in_batches(commands):
    return [commands[start : start + BATCH] for start in range(0, len(commands), BATCH)]


def in_scripts(commands):
    scripts = []
    for batch in in_batches(commands):
        arguments = [argument for command in batch for argument in command]
        keys = sorted({key for command in batch for key in keys_of(command)})
        scripts.append(["EVAL", SCRIPT, len(keys), *keys, len(batch[0]), *arguments])
    return scripts


def keys_of(command):
    if command[0] in ("RENAME", "RENAMENX"):
        return command[1:3]
    if command[0] == "MSETNX":
        return command[1::2]
    return [argument for argument in command if argument in ("a", "b", "c")] or [command[1]]


def in_transactions(commands):
    return [command for batch in in_batches(commands) for command in [["MULTI"], *batch, ["EXEC"]]]


MODES: dict[str, Callable] = {"in a pipeline": list, "in a script": in_scripts, "in MULTI": in_transactions}


class Contender:
    def __init__(self, server):
        self.server = server
        self.client = Redis(server, 120)

    def processor_ns(self):
        threads = pathlib.Path(f"/proc/{self.server.process.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    def run(self, pipeline):
        """Sends it, and reads the replies without parsing them."""
        sender = threading.Thread(target=self.client.socket.sendall, args=(pipeline + encoded("ECHO", "the end"),))
        sender.start()
        replies = bytearray(b"\r\n")
        while not replies.endswith(b"the end\r\n"):
            received = self.client.socket.recv(1 << 20)
            if not received:
                raise EOFError(f"the server has closed the connection:\n{self.server.log()}")
            replies += received
        sender.join()
        if error := re.search(rb"\r\n-([A-Z]+ .*)\r", replies):
            raise RuntimeError(f"{self.server.argv[0]}: {error[1].decode()}")

    def time_ns(self, preparation, pipeline):
        self.run(encoded("FLUSHALL") + preparation)
        before = self.processor_ns()
        self.run(pipeline)
        return self.processor_ns() - before


def packed(commands):
    return b"".join(encoded(*command) for command in commands)


def compare(node, valkey, preparation, pipeline):
    """The times of both, in the round with the median ratio. The host's speed changes between rounds."""

    def measure():
        return node.time_ns(preparation, pipeline), valkey.time_ns(preparation, pipeline)

    def ratio(times):
        return times[0] / times[1]

    rounds = [measure()]
    if RATIO_SUSPECT < ratio(rounds[0]) < RATIO_CERTAIN:
        rounds += [measure() for _ in range(ROUNDS - 1)]
    return sorted(rounds, key=ratio)[len(rounds) // 2]


def find_valkey():
    installed = pathlib.Path(TOP, ".build/peers/valkey-server")
    if named := os.environ.get("VALKEY"):
        return shutil.which(named) or sys.exit(f"cliffs.py: VALKEY is {named}, which is no program")
    path = shutil.which("valkey-server") or installed / "bin/valkey-server"
    if not os.access(path, os.X_OK):
        if not shutil.which("micromamba"):
            sys.exit("cliffs.py: valkey-server is missing: name it in VALKEY, or install micromamba")
        subprocess.run(
            ["micromamba", "create", "-qy", "-p", installed, "-c", "conda-forge", "valkey-server"], check=True
        )
    return str(path)


class Valkey(Server):
    listening = "Ready to accept connections"

    def __init__(self, folder):
        port = free_port()
        options = f"--port {port} --bind 127.0.0.1 --appendonly yes --auto-aof-rewrite-percentage 0".split()
        super().__init__([find_valkey(), *options, "--save", "", "--dir", folder], folder + "/valkey.log", port)


def name_of(case):
    return case.command.split()[0]


def check_that_all_have_a_case(client):
    writes = {name.split("|")[0] for name in client("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")}
    if missing := writes - LEFT_OUT - {name_of(case).lower() for case in CASES}:
        sys.exit(f"cliffs.py: add a case for {', '.join(sorted(missing))}")


def explained_commands():
    """The commands in the first column of the page's table."""
    page = pathlib.Path(TOP, "docs/reference/performance.md").read_text()
    section = page.partition("## Slower Redis commands")[2].partition("\n## ")[0]
    return {
        name for cell in re.findall(r"^\|([^|]*)\|", section, re.MULTILINE) for name in re.findall("[A-Z]{3,}", cell)
    }


def main():
    if {"-h", "--help"} & set(sys.argv):
        print(__doc__)
        return
    if not os.access(BINARY, os.X_OK):
        sys.exit(f"cliffs.py: {BINARY} is missing: ./dev build")
    chosen = [name.upper() for name in sys.argv[1:]]
    if unknown := set(chosen) - set(map(name_of, CASES)):
        sys.exit(f"cliffs.py: it measures write commands, and has no case for {', '.join(sorted(unknown))}")
    cliffs = set()
    with (
        tempfile.TemporaryDirectory() as folder,
        Node(
            BINARY, folder + "/data", "--test-limit", "snapshot-after=64GiB", "--scripts", "everyone", shards=1
        ) as ours,
        Valkey(folder) as theirs,
    ):
        node, valkey = Contender(ours.wait_ready()), Contender(theirs.wait_listening())
        check_that_all_have_a_case(node.client)
        forbidden_in_scripts = {row[0].upper() for row in node.client("COMMAND") if "noscript" in row[2]}
        print("| command | " + " | ".join(f"ratio {mode} | µs, ours and Valkey's" for mode in MODES) + " |")
        print("|---|" + "--:|--:|" * len(MODES))
        for case in CASES:
            if chosen and name_of(case) not in chosen:
                continue
            commands, preparation, cells = case.commands(), packed(case.preparation()), []
            for wrap in MODES.values():
                if wrap is in_scripts and name_of(case) in forbidden_in_scripts:
                    cells += ["", ""]
                    continue
                ours_ns, theirs_ns = compare(node, valkey, preparation, packed(wrap(commands)))
                ratio = f"{ours_ns / theirs_ns:.1f}"
                if float(ratio) > RATIO_MAX:
                    cliffs.add(name_of(case))
                    ratio = f"**{ratio}**"
                cells += [ratio, f"{ours_ns / len(commands) / 1000:.1f}, {theirs_ns / len(commands) / 1000:.1f}"]
            print(f"| {name_of(case)} | " + " | ".join(cells) + " |", flush=True)
    if unexplained := cliffs - explained_commands():
        print(f"cliffs.py: over {RATIO_MAX} times Valkey's time: {', '.join(sorted(unexplained))}", file=sys.stderr)
        sys.exit(MISSED_BAR)


if __name__ == "__main__":
    main()
