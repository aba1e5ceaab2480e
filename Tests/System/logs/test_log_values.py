"""A log among the other records of a real node: restarts, backups, quotas, eviction and the commands for all keys."""

import pathlib
import subprocess
import time
from contextlib import ExitStack

import pytest

from cluster.logs import fill, numbers
from harness import MEASURING, resp, until
from harness.http1 import Connection
from harness.members import ADMIN, Redis
from harness.node import Node, binary


class Sandbox(ExitStack):
    """A folder, and the nodes that run in it."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    def node(self, *options, name="data", shards=2):
        environment = {"ADMIN_PASSWORD": ADMIN, "NEEDLETAIL_RATE": "1000000/s,1000000"}
        node = Node(binary(), f"{self.folder}/{name}", *options, env=environment, shards=shards)
        return self.enter_context(node).wait_ready()


@pytest.fixture
def sandbox(home):
    with Sandbox(home) as sandbox:
        yield sandbox


class User(resp.Redis):
    def __init__(self, node):
        super().__init__(node)
        self.node, self.token = node, Connection(node).token("ada", "a secret of hers")
        self("AUTH", "ada", "a secret of hers")

    def left(self):
        """The keys and the bytes that her quota still allows."""
        headers = self.node.request("GET", "/usage", None, self.token).headers
        return int(headers["quota-keys-remaining"]), int(headers["quota-bytes-remaining"])


QUOTA = ["--quota-keys", "10", "--quota-bytes", "1MiB"]


def refusal(redis, *arguments):
    with pytest.raises(resp.Refusal) as refused:
        redis(*arguments)
    return str(refused.value)


def test_a_log_survives_a_snapshot_a_kill_another_number_of_shards_and_a_backup(sandbox):
    node = sandbox.node()
    redis, keys = Redis(node), [f"log{n}" for n in range(6)]
    for key in keys:
        fill(redis, key, 100, 1000)
        redis("XGROUP", "CREATE", key, "group", 0)
    redis("SAVE")
    for key in keys:
        redis("XADD", key, "MAXLEN", 80, "*", "n", f"{100:300000}")
        entries = redis("XRANGE", key, "-", "+")
        redis("XDEL", key, entries[5][0], entries[-2][0])
        redis("XREADGROUP", "GROUP", "group", "one", "COUNT", 3, "STREAMS", key, ">")
        redis("EXPIRE", key, 1000)
        redis("XADD", key, "*", "n", 101)

    def check(node):
        redis = Redis(node)
        for key in keys:
            assert numbers(redis, key) == [n for n in range(21, 102) if n not in (26, 99)]
            assert (redis("XPENDING", key, "group")[0], redis("TTL", key) > 0) == (3, True)
        assert (redis("DBSIZE"), sorted(redis("KEYS", "*"))) == (6, keys)

    for shards in [3, 1]:
        node.kill()
        check(node := sandbox.node(shards=shards))
    for arguments in [
        ["backup", f"http://127.0.0.1:{node.port}", "backup", "--dir", node.directory],
        ["restore", "backup", "restored"],
    ]:
        subprocess.run([binary(), *arguments], cwd=sandbox.folder, check=True, capture_output=True)
    check(sandbox.node(name="restored"))


def test_however_a_log_ends_its_owner_gets_the_quota_back(sandbox):
    node = sandbox.node(*QUOTA)
    ada, admin = User(node), Redis(node)
    whole = ada.left()
    for ending in [[("DEL", "log")], [("PEXPIRE", "log", 1)], [("SET", "log", 1), ("DEL", "log")], [("FLUSHALL",)]]:
        fill(ada, "log", 200, 1000)
        ada("XGROUP", "CREATE", "log", "group", 0)
        keys, left = ada.left()
        assert (keys, 200_000 < whole[1] - left < 230_000) == (whole[0] - 1, True)
        assert 200_000 < ada("MEMORY", "USAGE", "log") < 230_000
        admin.pipeline(*ending)
        until(lambda: ada.left() == whole, f"pages stay after {ending}", pause=0.05)


def test_pages_go_although_the_node_is_killed_right_after_the_delete(sandbox):
    node = sandbox.node(*QUOTA)
    ada = User(node)
    whole = ada.left()
    fill(ada, "log", 200, 1000)
    ada.pipeline(("SET", "log", 1), ("DEL", "log"))
    node.kill()
    ada = User(sandbox.node(*QUOTA, shards=3))
    until(lambda: ada.left() == whole, "pages stay", pause=0.05)


def test_each_record_takes_64_more_bytes_of_the_quota(sandbox):
    options = ["--quota-keys", "100", "--quota-bytes", str(10 * (2 + 1 + 64))]
    node = sandbox.node(*options)
    ada = User(node)
    eleven = [argument for letter in "abcdefghijk" for argument in ("k" + letter, "v")]
    assert ("quota" in refusal(ada, "MSET", *eleven), ada.left()) == (True, (100, 670))
    ada("MSET", *eleven[:20])
    assert "quota" in refusal(ada, "SET", "k", "")
    ada("SET", "ka", "w")
    ada("DEL", "kb")
    assert ada.left() == (91, 67)
    node.kill()
    assert User(sandbox.node(*options)).left() == (91, 67)


def test_a_quota_above_a_quarter_of_a_shard_gives_a_warning(sandbox):
    for quota, warns in ("8MiB", False), ("9MiB", True):
        node = sandbox.node("--max-memory", "64MiB", "--quota-bytes", quota, shards=2)
        assert ("warn one quota can fill" in node.log()) == warns
        node.kill()


def test_a_log_stops_at_the_quota_and_goes_on_when_it_is_trimmed(sandbox):
    ada = User(sandbox.node(*QUOTA))
    fill(ada, "log", 10, 100_000)
    assert "quota" in refusal(ada, "XADD", "log", "*", "n", f"{10:100000}")
    for n in range(10, 30):
        ada("XADD", "log", "MAXLEN", 10, "*", "n", f"{n:100000}")
    assert numbers(ada, "log") == list(range(20, 30))


def test_a_log_stops_at_the_memory_limit_and_loses_nothing(sandbox):
    redis, count = Redis(sandbox.node("--max-memory", "8MiB", shards=1)), 0
    try:
        while count < 1000:
            redis("XADD", "log", "*", "n", f"{count:10000}")
            count += 1
    except resp.Refusal as error:
        assert str(error)[:3] == "OOM"
    assert (300 < count < 1000, numbers(redis, "log")) == (True, list(range(count)))
    redis("XTRIM", "log", "MAXLEN", 10)
    assert redis("XLEN", "log") == 10
    until(lambda: accepts(redis), "the memory of trimmed entries does not come back", pause=0.05)


def test_a_log_that_is_deleted_or_overwritten_can_be_filled_again_at_once(sandbox):
    redis = Redis(sandbox.node("--max-memory", "48MiB"))
    # With keys of both shards, DEL is a transaction.
    others = [f"other{n}" for n in range(16)]
    for ending in [[("DEL", "log", *others)], [("SET", "log", 1), ("DEL", "log")]]:
        for _ in range(12):
            fill(redis, "log", 400, 10_000)
            assert redis("XLEN", "log") == 400
            for arguments in ending:
                redis(*arguments)


def accepts(redis):
    try:
        return redis("SET", "other", "x" * 1_000_000)
    except resp.Refusal:
        return False


def test_eviction_takes_whole_logs_and_never_a_part(sandbox):
    redis = Redis(sandbox.node("--max-memory", "8MiB", "--eviction", "lru", shards=1))
    keys = [f"log{n}" for n in range(60)]
    for key in keys:
        for n in range(15):
            redis("XADD", key, "*", "n", f"{n:20000}")
    left = [key for key in keys if redis("EXISTS", key)]
    assert 12 <= len(left) < 30
    for key in left:
        found = numbers(redis, key)
        assert found == list(range(15 - len(found), 15))
        assert redis("XLEN", key) == len(found)


def test_a_short_log_can_be_renamed_and_a_long_one_says_why_not(sandbox):
    redis = Redis(sandbox.node(shards=3))
    fill(redis, "short", 3, 10)
    fill(redis, "long", 30, 1000)
    for target in ["{short}1", "a", "b", "c"]:
        redis("COPY", "short", target)
        redis("RENAME", target, "moved")
        redis("XADD", "moved", "*", "n", 3)
        assert (numbers(redis, "moved"), numbers(redis, "short")) == ([0, 1, 2, 3], [0, 1, 2])
    for arguments in [("MOVE", "long", 1)] + [
        (verb, "long", to) for verb in ["COPY", "RENAME"] for to in ["{long}1", "a", "b", "c"]
    ]:
        assert "cannot be renamed" in refusal(redis, *arguments)
    assert (redis("TYPE", "long"), numbers(redis, "long"), redis("DBSIZE")) == ("stream", list(range(30)), 3)
    for arguments in [
        ("GET", "long"),
        ("LPUSH", "long", 1),
        ("HGETALL", "long"),
        ("SORT", "long"),
        ("ZUNION", 2, "a", "long"),
    ]:
        assert refusal(redis, *arguments)[:9] == "WRONGTYPE"


def test_old_entries_go_although_nobody_writes(sandbox):
    node = sandbox.node(*QUOTA)
    ada = User(node)
    whole = ada.left()
    for _ in range(50):
        assert node.request("POST", "/default/append/log?keep_for=2s", {"value": "x" * 2000}, ada.token).status == 201
    node.kill()
    ada = User(sandbox.node(*QUOTA))
    until(lambda: ada("XLEN", "log") == 0 and whole[1] - ada.left()[1] < 1000, "old entries stay", pause=0.05)


@pytest.mark.gate
@pytest.mark.measure
def test_deleted_entries_cost_only_the_reader_who_passes_them(sandbox):
    node, count = sandbox.node(), 10_500
    ada = User(node)
    for start in range(1, count, 500):
        ada.pipeline(*[("XADD", "s", n, "f", "") for n in range(start, start + 500)])
    for start in range(2, count, 5000):
        ada("XDEL", "s", *range(start, min(start + 5000, count)))
    ada("XGROUP", "CREATE", "s", "g", 0)

    def processor_s(*arguments):
        threads = list(pathlib.Path(f"/proc/{node.process.pid}/task").glob("*/schedstat"))
        used = lambda: sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9
        before = used()
        assert ada(*arguments) == []
        return used() - before

    # Both ids are equally hard to find, but only the first is deleted.
    far, near = (processor_s("XCLAIM", "s", "g", "c", 0, *[number] * 1000) for number in (2, 1))
    if MEASURING:
        assert far <= 3 * near + 0.03, "XCLAIM takes much longer for a deleted id"
    ids = lambda entries: [entry[0] for entry in entries]
    assert ids(ada("XRANGE", "s", "-", "+")) == ["1-0", f"{count}-0"]
    assert ids(ada("XREVRANGE", "s", "+", 5)) == [f"{count}-0"]
    assert ids(ada("XREAD", "STREAMS", "s", 1)[0][1]) == [f"{count}-0"]
    assert refusal(ada, "XREAD", "STREAMS", *["s"] * 1000, *[1] * 1000)[:28] == "ERR too many deleted entries"
    assert ada("XTRIM", "s", "MINID", "~", count) == 1


def test_the_unread_count_goes_on_behind_many_deleted_entries(sandbox):
    ada = User(sandbox.node())
    first = ada.node.request("POST", "/default/append/inbox", {"value": 0}, ada.token).json["offset"]
    assert ada.node.request("POST", "/default/log/inbox", [1] * 10_020, ada.token).status == 204
    deleted = [entry[0] for entry in ada("XRANGE", "inbox", "-", "+")][6:-5]
    for start in range(0, len(deleted), 1000):
        ada("XDEL", "inbox", *deleted[start : start + 1000])
    assert ada.node.request("GET", f"/default/key/inbox?after={first}", None, ada.token).json["after"] == 10


def test_a_group_that_the_quota_refuses_leaves_nothing_behind(sandbox):
    ada = User(sandbox.node(*QUOTA))
    ada("XADD", "old", "*", "f", 1)
    ada("SET", "ballast", "x" * (ada.left()[1] - 1000))
    for key in "new", "old":
        assert refusal(ada, "XGROUP", "CREATE", key, "g" * 500, 0, "MKSTREAM")[:3] == "OOM"
    info = ada("XINFO", "STREAM", "old")
    assert (ada("EXISTS", "new"), info[info.index("groups") + 1]) == (0, 0)


def test_a_restore_that_the_quota_refuses_keeps_the_old_value(sandbox):
    ada = User(sandbox.node(*QUOTA))
    ada("XADD", "s", "*", "f", "x" * 20_000)
    payload = ada("DUMP", "s").encode(errors="surrogateescape")
    ada("SET", "k", "old")
    ada("SET", "ballast", "x" * (ada.left()[1] - 1000))
    assert refusal(ada, "RESTORE", "k", 0, payload, "REPLACE")[:3] == "OOM"
    assert ada("GET", "k") == "old"
    ada("DEL", "ballast")
    assert (ada("RESTORE", "k", 0, payload, "REPLACE"), ada("XLEN", "k")) == ("OK", 1)


@pytest.mark.manual
def test_the_memory_of_an_entry(sandbox):
    """It only prints what an entry takes beyond its own bytes."""
    for size, count in [(16, 2_000_000), (256, 500_000), (1024, 200_000)]:
        node = sandbox.node("--fsync", "no", name=f"data{size}", shards=1)
        redis, before = Redis(node), node.request("GET", "/metrics").json["data_bytes"]
        # The field `n` and the two lengths take 3 bytes, or 4 from 128 bytes on.
        batch = resp.encoded("XADD", "log", "*", "n", "x" * (size - 3 - (size > 130))) * 1000
        for _ in range(count // 1000):
            redis.send(batch)
            for _ in range(1000):
                redis.reply()
        time.sleep(2)
        taken = node.request("GET", "/metrics").json["data_bytes"] - before
        print(f"{count} entries of {size} bytes: {taken / count - size:.1f} bytes more for each", flush=True)
        node.kill()
