"""The data of version 1.3.0 opens, and each table that has a log becomes ordered. Older data is refused.

1.3.0 has written the fixtures with `fill`, and has stopped cleanly. The tests with the marker `manual` run that version:

    FORMER_BINARY=/path/to/1.3.0/needletail ./dev pytest Tests/System/storage/test_upgrade.py -m manual
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster.ordered import Backends, Cluster
from harness import TOP
from harness.machine import need
from harness.members import Member, await_replication, eventually
from harness.node import binary
from harness.producers import read_entries
from harness.spread import stable_map
from harness.subscribers import SIGNING_KEY, make_token

FIXTURE = TOP + "/Tests/Support/Fixtures/node-1.3.0"
#: A token with the sub root has put a hook of the admin.
OLDER_BACKUP = TOP + "/Tests/Support/Fixtures/admin-hooks-1.2.0.backup"
ADMIN = make_token("admin", 86400, needletail="admin")
#: Each table's rules in 1.3.0, and its consistency now. Each has a value and a log.
TABLES = {
    "plain": (None, "ordered"),
    "eventual-logs": ({"logs": "eventual", "keep": 1_000_000}, "ordered"),
    "eventual": ({"consistency": "eventual", "read": "admin"}, "ordered"),
    "strong": ({"consistency": "strong"}, "strong"),
    "db1": ({"logs": "strong"}, "eventual"),
    "default": (None, "eventual"),
}
#: These have only a value.
TABLES_WITHOUT_LOGS = {"notes": None, "notes-strong-logs": {"logs": "strong"}, "cache": {"consistency": "eventual"}}
ENTRIES = [1, {"title": "two"}, "three"]


def write(node, status, method, path, body=None):
    """Repeats a request while it gets 503."""

    def final_reply():
        reply = node.request(method, path, body, ADMIN)
        return reply.status != 503 and reply

    reply = eventually(final_reply, f"{node.name} answers {method} {path} only with 503")
    assert (method, path, reply.status) == (method, path, status)


def fill(node):
    for table, rules in ({table: rules for table, (rules, _) in TABLES.items()} | TABLES_WITHOUT_LOGS).items():
        if rules:
            write(node, 200, "PUT", "/" + table, rules)
        write(node, 201, "PUT", f"/{table}/key/value", {"value": table})
    for table in TABLES:
        for entry in ENTRIES:
            write(node, 201, "POST", f"/{table}/append/log", {"value": entry})


def check_opened(node):
    """It writes nothing, because an append would order its table anyway."""

    def rules(table):
        return node.expect(200, "GET", "/" + table, None, ADMIN).json

    expected = {table: now for table, (_, now) in TABLES.items()} | dict.fromkeys(TABLES_WITHOUT_LOGS, "eventual")
    assert {table: rules(table)["consistency"] for table in expected} == expected
    assert [table for table in expected if "logs" in rules(table)] == []
    assert [rules("eventual-logs")["keep"], rules("eventual")["read"]] == [1_000_000, "admin"]
    for table in expected:
        assert node.expect(200, "GET", f"/{table}/key/value", None, ADMIN).json["value"] == table
    for table in TABLES:
        assert (table, read_entries(node, f"{table}/log", ADMIN)) == (table, ENTRIES)


def check_goes_on(node):
    for table, (_, now) in TABLES.items():
        write(node, 201, "POST", f"/{table}/append/log", {"value": "new"})
        write(node, 201, "POST", f"/{table}/append/new", {"value": "new"})
        eventually(lambda: read_entries(node, f"{table}/log", ADMIN) == [*ENTRIES, "new"], f"{table} lacks the entry")
        write(node, 200 if now == "eventual" else 409, "PUT", "/" + table, {"consistency": "eventual"})
    write(node, 409, "POST", "/cache/append/log", {"value": 1})
    write(node, 201, "POST", "/notes/append/log", {"value": 1})


def single_node(home, program=None):
    """It does not run yet. A killed node keeps all that it has acknowledged."""
    node = Member(1, [program or binary(), "--fsync", "always"], home, shards=2)
    node.environment["JWT_SECRET"] = SIGNING_KEY
    return node


def test_the_directory_of_a_single_node_opens(home):
    with single_node(home) as node:
        shutil.copytree(FIXTURE, node.directory)
        check_opened(node.start().wait_ready())
        check_goes_on(node)


def test_its_tables_stay_ordered_without_their_logs(home):
    ordered = [table for table, (_, now) in TABLES.items() if now == "ordered"]
    with single_node(home) as node:
        shutil.copytree(FIXTURE, node.directory)
        node.start().wait_ready()
        for table in ordered:
            write(node, 200, "DELETE", f"/{table}/key/log")
        for stop in Member.kill, Member.drain:
            stop(node)
            node.start().wait_ready()
            for table in ordered:
                assert (table, node.request("GET", "/" + table, None, ADMIN).json["consistency"]) == (table, "ordered")


@pytest.mark.parametrize("target", ["directory", "running-node"])
def test_a_backup_is_restored(home, target):
    def restore(*arguments):
        command = [binary(), "restore", FIXTURE + ".backup", *arguments]
        environment = {"JWT_SECRET": SIGNING_KEY}
        ended = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert ended.returncode == 0, ended.stdout

    with single_node(home) as node:
        if target == "directory":
            restore(node.directory)
        node.start().wait_ready()
        if target == "running-node":
            restore(f"http://{node.address}", "--dir", node.directory)
        check_opened(node)
        check_goes_on(node)


def run(*arguments):
    environment = {"JWT_SECRET": SIGNING_KEY}
    return subprocess.run([binary(), *arguments], env=environment, capture_output=True, text=True, timeout=60)


def check_refused(directory, remedy):
    """Every start first takes the lock, and makes the id and the seed that a restored directory lacks."""

    def contents():
        files = [path for path in Path(directory).rglob("*") if path.is_file()]
        return {path: path.read_bytes() for path in files if path.name not in ("lock", "node-id", "hash-seed")}

    before = contents()
    ended = run("--dir", directory, "--shards", "2", "127.0.0.1:0")
    reason = ended.stderr.splitlines()[-1]
    assert ended.returncode == 1 and "a version before 1.3.0" in reason and remedy in reason, ended.stderr
    assert contents() == before


def test_a_member_of_an_older_version_is_refused(home):
    directory = shutil.copytree(FIXTURE, home + "/data")
    Path(directory, "cluster").write_bytes(b"NTLCLUS1" + bytes(200))
    check_refused(directory, "take a backup with that version")


def test_hooks_that_an_older_version_kept_for_the_admin_are_refused(home):
    assert run("restore", OLDER_BACKUP, home + "/data").returncode == 0
    check_refused(home + "/data", "delete the admin's hooks")


def test_a_running_node_is_not_filled_with_such_hooks(home):
    with single_node(home) as node:
        node.start().wait_ready()
        ended = run("restore", OLDER_BACKUP, f"http://{node.address}", "--dir", node.directory)
        assert ended.returncode == 1 and "a version before 1.3.0" in ended.stderr
        assert node.expect(200, "GET", "/admin/hooks", None, ADMIN).json["hooks"] == []


@pytest.fixture
def former():
    return need(os.environ.get("FORMER_BINARY"), "FORMER_BINARY, the binary of 1.3.0")


@pytest.mark.manual
def test_the_journal_of_a_killed_node_opens(home, former):
    with single_node(home, former) as node:
        fill(node.start().wait_ready())
        node.kill()
        node.command[0] = binary()
        check_opened(node.start().wait_ready())
        check_goes_on(node)


@pytest.mark.manual
@pytest.mark.parametrize("size", [2, 3, 5], ids=["two", "three", "spread"])
def test_a_cluster_that_was_stopped_under_appends_loses_none(home, former, size):
    topics = [f"{table}/busy" for table, (_, now) in TABLES.items() if now != "eventual"]
    with Cluster(home, program=former) as cluster:
        nodes = [cluster.add(shards=number % 3 + 1) for number in range(size)]
        cluster.await_stable()
        if size > 3:
            eventually(lambda: nodes[0].map()["number"] and stable_map(nodes), "the tables do not spread")
        fill(nodes[0])
        # No later append orders this table.
        cluster.append(nodes[0], "idle/log", 1)
        await_replication(nodes)
        with Backends(cluster, topics) as backends:
            backends.await_more()
            for node in nodes:
                node.drain()
            # The node that has missed the most starts first, and gets appends at once.
            for node in nodes:
                node.command[0] = binary()
                node.start()
            backends.await_more()
        cluster.await_stable()
        for topic in topics:
            cluster.await_entries(topic, [value for _, value in backends.expected(topic)])
        cluster.await_consistency("idle", "ordered")
        for node in nodes:
            check_opened(node)
        check_goes_on(nodes[-1])
