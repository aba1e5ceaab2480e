"""What a node says, and to whom, when its records near or reach --max-memory."""

import itertools
import re
import subprocess

import pytest

from harness import until
from harness.http1 import Connection
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.subscribers import SIGNING_KEY, Socket, make_token

ADMIN = "hunter2-hunter2"
FULL = "The server is full: try again later"
#: Several of them fill a page, so most of a log is stored in `_logs`.
ENTRY = "n" * 3000
LARGE = "v" * 100_000
LIMIT_BYTES = 32 << 20


def start(home, *options, shards=1):
    options = ("--max-memory", str(LIMIT_BYTES), *options)
    return Node(binary(), home + "/data", *options, env={"ADMIN_PASSWORD": ADMIN}, shards=shards).wait_ready()


def sign(node, *who):
    return subprocess.check_output([binary(), "token", "--dir", node.directory, *who], text=True).strip()


def status(*arguments, **environment):
    ran = subprocess.run([binary(), "status", *arguments], env=environment, capture_output=True, text=True, timeout=60)
    return ran.returncode, ran.stdout


def local_status(node):
    return status(f"127.0.0.1:{node.port}")


def used_percent(node):
    return 100 * node.request("GET", "/metrics").json["data_bytes"] / LIMIT_BYTES


def fill_inboxes(node, token, percent=100, prefix="user"):
    """Returns the number of entries in each log."""
    http, counts = Connection(node), {}
    for batch in itertools.count():
        keys = [f"{prefix}{batch}-{number}" for number in range(10)]
        for _ in range(15):
            reply = http.expect(200, "POST", "/inbox/append", {"keys": keys, "value": ENTRY}, token).json
            for key in reply["offsets"]:
                counts[key] = counts.get(key, 0) + 1
            if len(reply["errors"]) == len(keys):
                return counts
        if used_percent(node) > percent:
            return counts
        assert batch < 200, "the node takes three times its limit"


def refusal(redis, *command):
    with pytest.raises(Refusal) as refused:
        redis(*command)
    return str(refused.value)


def fill_values(redis):
    with pytest.raises(Refusal) as refused:
        for number in range(1000):
            redis("SET", number, LARGE)
    return str(refused.value)


def check_advice(text, table="inbox"):
    assert int(re.search(rf"Largest tables: {table} \((\d+) %\)", text)[1]) >= 75, text
    assert "keep or keep_for" in text and "deletes entries for good" in text
    assert "_logs" not in text and "eviction lru" not in text


@pytest.mark.parametrize("shards", [1, 2])
def test_operators_learn_the_largest_table_and_users_only_that_the_node_is_full(home, shards):
    with start(home, shards=shards) as node:
        http, admin, backend = Connection(node), sign(node, "--admin"), sign(node, "--backend")
        user, as_user = http.token("alice", ADMIN), Redis(node)
        as_user("AUTH", "alice", ADMIN)
        http.expect(201, "PUT", "/notes/key/first", {"value": 1}, user)
        fill_inboxes(node, backend)

        for token in [admin, backend]:
            check_advice(http.expect(507, "PUT", "/notes/key/large", {"value": LARGE}, token).json["error"])
            check_advice(http.expect(507, "POST", "/inbox/append/late", {"value": LARGE}, token).json["error"])
        text = refusal(Redis(node), "SET", "large", LARGE)
        assert text.startswith("OOM command not allowed when used memory > 'maxmemory'. ")
        check_advice(text)
        check_advice(local_status(node)[1])
        check_advice(re.search("memory limit reached.*", node.log())[0])
        check_advice(http.expect(200, "GET", "/admin/problems", token=admin).json["problems"][0]["remedy"])

        assert http.expect(507, "PUT", "/notes/key/large", {"value": LARGE}, user).json["error"] == FULL
        assert http.expect(507, "POST", "/inbox/append/alice", {"value": LARGE}, user).json["error"] == FULL
        batch = http.expect(200, "POST", "/inbox/append", {"keys": ["alice"], "value": LARGE[:30_000]}, user)
        assert batch.json["errors"] == {"alice": {"status": 507, "error": FULL}}
        assert Socket(node, user).reply("put", table="notes", key="large", value=LARGE)["error"] == FULL
        assert refusal(as_user, "SET", "large", LARGE) == "OOM the server is full: try again later"
        assert "inbox" not in as_user("MEMORY", "DOCTOR")
        for path in ["/metrics", "/membership?detail=1", "/ready", "/stats"]:
            assert b"inbox" not in http.expect(200, "GET", path, token=user).body


def test_the_status_warns_from_80_percent_on_and_until_retention_frees_memory(home):
    with start(home) as node:
        admin = sign(node, "--admin")
        fill_inboxes(node, admin, percent=75)
        assert (used_percent(node) < 80, local_status(node)[0]) == (True, 0)
        fill_inboxes(node, admin, percent=80, prefix="more")
        code, text = local_status(node)
        assert (code, "(memory_nearly_full, " in text, "memory_full" in text) == (1, True, False)
        check_advice(text)
        check_advice(re.search("problem began name=memory_nearly_full.*", node.log())[0])
        prometheus = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body
        assert b'needletail_problem{name="memory_nearly_full"} 1\n' in prometheus

        Connection(node).expect(200, "PUT", "/inbox", {"keep": 2}, admin)
        until(lambda: local_status(node)[0] == 0, "the warning stays", node)


def test_on_a_public_node_the_status_names_tables_only_if_it_can_sign_as_the_admin(home):
    with start(home) as node:
        fill_inboxes(node, sign(node, "--admin"), percent=80)
        node.kill()
        node.port = None
        node.argv[1], node.listening = "0.0.0.0:0", r"listening.*0\.0\.0\.0:(\d+)"
        node.start()
        node.wait_listening().wait_ready()
        code, text = local_status(node)
        assert (code, "keep_for" in text, "inbox" in text) == (1, True, False)
        check_advice(status(NEEDLETAIL_LISTEN=f"127.0.0.1:{node.port}", NEEDLETAIL_DIR=node.directory)[1])


def test_eviction_is_suggested_only_for_a_cache_and_a_cache_that_evicts_is_well(home):
    with start(home) as node:
        redis = Redis(node)
        for text in [fill_values(redis), local_status(node)[1], node.log()]:
            assert "Largest tables: default (100 %)" in text and "Only for a cache: CONFIG SET eviction lru" in text
        node.kill()
        node.port = None
        node.argv += ["--eviction", "lru"]
        node.start()
        redis = Redis(node.wait_ready())
        for number in range(100):
            redis("SET", f"new{number}", LARGE)
        assert (used_percent(node) > 80, local_status(node)[0]) == (True, 0)


def test_no_advice_names_a_table_of_a_private_space(home):
    with start(home) as node:
        http = Connection(node)
        key = http.expect(201, "POST", "/apikeys", {"name": "app"}, http.token("alice", ADMIN)).json["key"]
        redis = Redis(node)
        redis("AUTH", key)
        redis("SELECT", 7)
        assert fill_values(redis) == "OOM the server is full: try again later"
        text = fill_values(Redis(node))
        check_advice(text, table="users' private spaces")
        said = text + node.log() + local_status(node)[1]
        # The node's id is random and hexadecimal, so it can spell "db7" too.
        assert "db7" not in re.sub(r"\b[0-9a-f]{16}\b", "", said)


def test_a_key_that_was_evicted_after_a_start_does_not_return_after_its_deletion(home):
    def restart(limit):
        node.kill()
        node.port = None
        node.argv[node.argv.index("--max-memory") + 1] = limit
        node.start()
        return Redis(node.wait_ready())

    with start(home, "--eviction", "lru") as node:
        Redis(node).pipeline(*[("SET", number, LARGE) for number in range(200)])
        redis = restart("16MiB")
        until(lambda: node.request("GET", "/metrics").json["data_bytes"] < 16 << 20, "the node does not evict", node)
        assert redis("DEL", *range(200)) < 200
        assert restart("32MiB")("DBSIZE") == 0
        assert "snapshot records=" not in node.log(), "the journal alone must have the evictions"


def test_eviction_takes_values_but_no_inbox_and_then_the_node_says_that_it_refuses(home):
    with start(home, "--eviction", "lru") as node:
        redis, admin = Redis(node), sign(node, "--admin")
        for number in range(400):
            redis("SET", number, LARGE)
        counts = fill_inboxes(node, admin)
        assert redis("DBSIZE") == 0
        check_advice(
            Connection(node).expect(507, "PUT", "/notes/key/large", {"value": LARGE * 10}, admin).json["error"]
        )
        assert node.request("GET", "/ready").json["memory"].endswith("writes are refused")
        code, text = local_status(node)
        assert (code, text.startswith("Memory is full"), "Eviction spares logs" in text) == (1, True, True)
        assert node.log().count("Writes are refused") == 1

        def turns():
            return node.request("GET", "/metrics").json["turns"]

        def is_idle():
            before = turns()
            local_status(node)
            return turns() - before < 100

        until(is_idle, "the shard keeps looking for something to evict", node)

        # Loading does not evict them either, even under a lower limit.
        node.kill()
        node.port = None
        node.argv[node.argv.index("--max-memory") + 1] = "16MiB"
        node.start()
        redis = Redis(node.wait_ready())
        redis("AUTH", ADMIN)
        redis("SELECT", "inbox")
        assert dict(zip(counts, redis.pipeline(*[("XLEN", key) for key in counts]), strict=True)) == counts


@pytest.mark.all
def test_the_status_warns_before_the_node_runs_out_of_tables_and_the_last_ones_are_the_admins(home):
    """Each user of /v1 takes a table, and SELECT is only the quickest way to make so many."""
    environment = {"ADMIN_PASSWORD": ADMIN, "JWT_SECRET": SIGNING_KEY}
    with Node(binary(), home + "/data", env=environment, shards=1).wait_ready() as node:
        redis = Redis(node)
        redis("AUTH", ADMIN)

        def make_tables(numbers):
            for first in numbers[::10_000]:
                redis.pipeline(*[("SELECT", f"t{number}") for number in range(first, first + 10_000)])

        make_tables(range(900_000))
        assert "pool_full" not in local_status(node)[1]
        make_tables(range(900_000, 950_000))
        code, text = local_status(node)
        assert (code, "pool_full" in text, "1,048,576 tables" in text) == (1, True, True)

        ada, bob = make_token("ada"), make_token("bob")
        assert node.request("PUT", "/v1/kv/k", "v", ada).status == 200
        make_tables(range(950_000, 990_000))
        assert node.request("PUT", "/v1/kv/k", "v", bob).status == 507
        assert node.request("PUT", "/new/key/k", {"value": 1}, bob).status == 507
        assert node.request("PUT", "/v1/kv/other", "v", ada).status == 200
        assert redis("SELECT", "new") == "OK"
