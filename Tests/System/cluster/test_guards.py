"""Rules, revocations and hooks come before the data that they guard, also on a node that was away."""

import glob
import itertools
import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from cluster.guards import LARGE_VALUE, Cluster, damage_memory, next_entry, run_command
from cluster.probes import audit, await_minority, await_warning, is_down, make_key, option
from harness import until
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.machine import need
from harness.members import LONG_TIMEOUT_S, await_replication, eventually, log_in, parallel_map
from harness.network import HUB_HOST, has_network
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis, Refusal, hold_key
from harness.spread import group_of
from harness.strong import Strong
from harness.subscribers import Stream, make_token

pytestmark = pytest.mark.usefixtures("network")

#: Enough to meet both shards of a node.
KEYS = "abcdef"
FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"
HOOKS_PER_USER_MAX = 32
#: The sender of hooks stores a checkpoint four times a second.
CHECKPOINTS_S = 2
#: The strong log is trimmed after 32 MiB.
TRIMMING_APPENDS = 360


@pytest.fixture(scope="module")
def three_nodes(network, tmp_path_factory):
    with Cluster(str(tmp_path_factory.mktemp("guards")), "--push-contact", "mailto:admin@example.com") as cluster:
        yield cluster.start()


@pytest.fixture
def cluster(three_nodes):
    three_nodes.await_stable()
    return three_nodes


@pytest.fixture
def receiver():
    with Receiver(host=HUB_HOST if has_network() else "127.0.0.1") as receiver:
        yield receiver


def token_for(table):
    """The token of a user who has the table's name. It outlasts a wrong clock."""
    return make_token(table, seconds=86400, read=[f"{table}/*"], write=[f"{table}/*"])


def read_status(node, topic, token=None):
    return node.request("GET", "/" + topic.replace("/", "/entries/"), None, token).status


def revoke(cluster, node, table):
    cluster.change(node, "POST", "/token/revoke", {"sub": table, "keep": "1h"})


def close_table(cluster, node, table):
    cluster.change(node, "PUT", "/" + table, {"read": "admin", "write": "admin"})


#: Both take the table away from the user of `token_for`.
each_guard = pytest.mark.parametrize("exclude", [revoke, close_table])


class TestRetention:
    def test_a_returning_node_does_not_sweep_by_an_old_keep_for(self, cluster):
        def await_sweep(node, keep_for):
            cluster.append(node, f"swept/log?keep_for={keep_for}", 1)
            eventually(lambda: not cluster.entries(node, "swept/log"), "keep_for drops nothing")

        one, _, late = cluster.nodes
        table = cluster.new_table(keep_for="4s")
        # The node that wrote a log last is the first to sweep it.
        for key in KEYS:
            cluster.append(late, f"{table}/{key}", "kept")
        with cluster.stopped(late):
            cluster.write_backlog(one)
            cluster.change(one, "PUT", "/" + table, {"keep_for": "30d"})
            # On a busy machine the new rule may come too late for some entries.
            kept = {key: cluster.entries(one, f"{table}/{key}") or [] for key in KEYS}
            await_sweep(one, "4s")
        cluster.await_stable()
        await_sweep(late, "1s")
        for key in KEYS:
            cluster.check_entries(f"{table}/{key}", kept[key])

    def test_a_returning_node_does_not_send_a_log_that_has_ended(self, cluster):
        one, _, late = cluster.nodes
        topic = cluster.new_table(read="granted") + "/log"
        cluster.append(late, topic, "deleted")
        late.drain()
        cluster.change(one, "DELETE", "/" + topic.replace("/", "/key/"))
        with cluster.cut_off(late):
            late.start()
            eventually(lambda: cluster.entries(late, topic) == ["deleted"], "the node does not load its copy")
            path = "/" + topic.replace("/", "/subscribe/") + "?from=start"
            with closing(Stream(late, path, cluster.admin, timeout=LONG_TIMEOUT_S)) as stream:
                assert next_entry(stream) is None


class TestWrongClock:
    """A node starts before its network, two hours ahead. The logs and the revocation last for one hour."""

    @pytest.fixture
    def cluster(self, home):
        with Cluster(home) as cluster:
            cluster.start()
            self.table = cluster.new_table(read="granted")
            revoke(cluster, cluster.nodes[0], self.table)
            for key in KEYS:
                cluster.append(cluster.nodes[0], f"{self.table}/{key}?ttl=1h", "before")
            cluster.await_stable()
            yield cluster

    def check_nothing_has_expired(self, cluster, corrected):
        for key in KEYS:
            cluster.await_entry(corrected, f"{self.table}/{key}", "before")
        corrected.wait_ready()
        assert read_status(corrected, f"{self.table}/a", token_for(self.table)) == 401
        for key in KEYS:
            offset = cluster.append(corrected, f"{self.table}/{key}?ttl=1h", "after")
            # An offset begins with the time of its append, in milliseconds.
            assert int(offset.split("_")[0]) / 1000 == pytest.approx(time.time(), abs=600)
            cluster.check_entries(f"{self.table}/{key}", ["before", "after"])

    def test_a_snapshot_and_a_restart_under_it_lose_no_entry(self, cluster):
        wrong = cluster.nodes[2]
        wrong.drain()
        with cluster.cut_off(wrong):
            await_warning(wrong.start(None, "--test-clock", "2h"), "no majority", wrong.run_start)
            # A clean stop writes a snapshot.
            wrong.drain()
        self.check_nothing_has_expired(cluster, wrong.start())

    def test_a_read_under_it_drops_no_field_of_a_strong_hash(self, cluster):
        def run(node, *commands):
            with closing(Strong(node)) as redis:
                return redis.pipeline(*commands)

        def local_fields():
            return run(wrong, ["READONLY"], ("HKEYS", "hash"))[1]

        one, _, wrong = cluster.nodes
        cluster.change(one, "PUT", "/db9", {"consistency": "strong"})
        cluster.await_rules("db9", {"consistency": "strong"})
        run(one, ("HSET", "hash", "field", 1), ("HEXPIRE", "hash", 3600, "FIELDS", 1, "field"))
        run(one, ("HSET", "hash", "lasting", 1))
        eventually(lambda: len(local_fields()) == 2, "the hash does not arrive")
        wrong.drain()
        with cluster.cut_off(wrong):
            await_warning(wrong.start(None, "--test-clock", "2h"), "no majority", wrong.run_start)
            assert sorted(local_fields()) == ["field", "lasting"]
            assert run(wrong, ["READONLY"], ("HTTL", "hash", "FIELDS", 1, "field"))[1] == [0]

    @pytest.mark.soak
    @pytest.mark.needs(FAKETIME)
    def test_a_node_that_is_corrected_while_it_runs_has_every_entry(self, cluster, home):
        wrong, clock = cluster.nodes[2], Path(home, "clock")
        wrong.drain()
        clock.write_text("+7200\n")
        wrong.environment |= {
            "LD_PRELOAD": glob.glob(FAKETIME)[0],
            "FAKETIME_TIMESTAMP_FILE": str(clock),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }
        with cluster.cut_off(wrong):
            await_warning(wrong.start(), "no majority", wrong.run_start)
            Path(home, "corrected").write_text("+0\n")
            os.replace(Path(home, "corrected"), clock)
        self.check_nothing_has_expired(cluster, wrong)


class TestRules:
    @pytest.mark.root
    def test_a_power_cut_leaves_no_later_entry_without_its_rule(self, home):
        with Cluster(home, disk_kind="ext4") as cluster:
            one, _, victim = cluster.start().nodes
            need(victim.disk, "loop devices")
            for shard in 0, 1:
                # The rules of these tables live on both shards, and so do their logs.
                tables = [cluster.new_table(read="public") for _ in KEYS]
                topics = [f"{table}/{key}" for table, key in zip(tables, KEYS)]
                cluster.await_stable()
                for table, topic in zip(tables, topics):
                    close_table(cluster, one, table)
                    cluster.append(one, topic, "private")
                cluster.await_entry(victim, topics[-1], "private")
                victim.freeze_machine()
                # The kernel may write one journal back, and not the other.
                subprocess.run(["sync", *glob.glob(f"{victim.directory}/journal/*-{shard}-*.log")], check=True)
                victim.cut_power()
                with cluster.cut_off(victim):
                    await_warning(victim.start(), "no majority", victim.run_start)
                    assert 200 not in [read_status(victim, topic) for topic in topics]
                cluster.await_stable()

    def test_a_rule_survives_the_node_that_acknowledged_it(self, cluster):
        one, two, late = cluster.nodes
        table = cluster.new_table(read="public")
        with cluster.cut_off(late):
            eventually(lambda: one.alive_count() == 2, "the node still counts as alive")
            cluster.append(one, "warm/up", 0)
            # After this write, a node holds its next plain writes back for a moment.
            cluster.change(one, "PUT", "/notes/key/plain", {"value": 0})
            close_table(cluster, one, table)
            one.process.kill()
            one.kill()
        try:
            cluster.append(two, f"{table}/log", "private")
            cluster.await_entry(late, f"{table}/log", "private")
            assert [read_status(node, f"{table}/log") for node in (two, late)] == [401, 401]
        finally:
            one.start()

    def test_different_rules_that_are_set_at_once_on_different_nodes_all_hold(self, cluster):
        rules = {"read": "granted", "write": "admin", "keep": 50}
        changes = [(node, dict([rule])) for node, rule in zip(cluster.nodes, rules.items())]
        tables = [f"together{number}" for number in range(20)]
        for table in tables:
            parallel_map(lambda change: cluster.change(change[0], "PUT", "/" + table, change[1]), changes)
        # A node that starts again has only what it has stored.
        cluster.nodes[2].drain()
        cluster.nodes[2].start()
        for table in tables:
            cluster.await_rules(table, rules)

    @pytest.mark.parametrize(
        "needs_copy", [pytest.param(False, id="replay"), pytest.param(True, id="copy", marks=pytest.mark.all)]
    )
    def test_a_returning_node_shows_nobody_a_table_that_became_private(self, cluster, needs_copy):
        def trim_count():
            return sum(node.log().count("strong log trimmed") for node in (one, two))

        def has_caught_up():
            shown.update(path for path in paths if late.request("GET", path).status == 200)
            return all(late.request("GET", path, None, cluster.admin).status == 200 for path in [*paths, "/ready"])

        one, two, late = cluster.nodes
        ordered, eventual, shown = cluster.new_table(read="public"), cluster.new_table(read="public"), set()
        paths = [f"/{route}/{key}" for key in KEYS for route in (f"{ordered}/entries", f"{eventual}/key")]
        with cluster.stopped(late):
            cluster.write_backlog(one)
            close_table(cluster, one, ordered)
            close_table(cluster, one, eventual)
            for key in KEYS:
                cluster.append(one, f"{ordered}/{key}", "private")
                cluster.change(two, "PUT", f"/{eventual}/key/{key}", {"value": "private"})
            if needs_copy:
                before = trim_count()
                for _ in range(TRIMMING_APPENDS):
                    cluster.append(one, "large/log?keep=1", LARGE_VALUE)
                eventually(lambda: trim_count() > before, "the strong log is not trimmed")
        eventually(has_caught_up, "the node does not catch up")
        assert sorted(shown) == []

    @pytest.mark.parametrize("target", ["directory", "running-cluster"])
    def test_restored_rules_and_revocations_hold_on_all_nodes(self, cluster, home, target):
        source, backup = cluster.nodes[0], home + "/backup"
        table = cluster.new_table(read="granted")
        cluster.append(source, f"{table}/log", "private")
        revoke(cluster, source, table)
        # These have no log that would make them ordered again.
        emptied, chosen = cluster.new_table(), cluster.new_table(consistency="ordered")
        cluster.append(source, f"{emptied}/log", 1)
        cluster.change(source, "DELETE", f"/{emptied}/key/log")
        cluster.change(source, "PUT", f"/{chosen}/key/k", {"value": 1})
        without_logs = cluster.new_table(consistency="eventual")
        cluster.change(source, "DELETE", "/backlog/keys?prefix=")
        eventually(lambda: run_command(source, "backup", backup) == 0, "no backup")
        with Cluster(home) as restored:
            first = restored.nodes[0]
            if target == "directory":
                assert run_command(first, "restore", backup, first.directory) == 0
                restored.start()
            else:
                restored.form()
                assert run_command(first, "restore", backup, f"http://{first.address}", "--dir", first.directory) == 0
                restored.log_in()
                restored.await_stable()
            for name in table, emptied, chosen:
                restored.await_rules(name, {"consistency": "ordered"})
            restored.check_entries(f"{table}/log", ["private"])
            for node in restored.nodes:
                tokens = [None, token_for(table), make_token("reader", read=[f"{table}/*"])]
                assert [read_status(node, f"{table}/log", token) for token in tokens] == [401, 401, 200]
                assert node.expect(200, "GET", f"/{chosen}/key/k", None, restored.admin).json["value"] == 1
                node.expect(409, "POST", f"/{without_logs}/append/log", {"value": 1}, restored.admin)


class TestExcludedUsers:
    @each_guard
    def test_an_open_stream_on_a_frozen_node_gets_no_later_message(self, cluster, exclude):
        one, _, late = cluster.nodes
        table = cluster.new_table(read="granted")
        streams = [cluster.follow(late, f"{table}/{key}", token_for(table)) for key in KEYS]
        with cluster.frozen(late):
            exclude(cluster, one, table)
            for key in KEYS:
                cluster.change(one, "POST", f"/{table}/publish/{key}", {"value": "later"})
        assert [next_entry(stream, "Published") for stream in streams] == [None] * len(KEYS)

    @pytest.mark.parametrize(
        ("fault", "exclude"), [(Cluster.frozen, revoke), (Cluster.frozen, close_table), (Cluster.cut_off, revoke)]
    )
    def test_an_append_that_waits_on_a_stale_node_does_not_commit(self, cluster, fault, exclude):
        one, _, late = cluster.nodes
        table = cluster.new_table(write="granted")
        links = {key: cluster.enter_context(closing(Connection(late, LONG_TIMEOUT_S))) for key in KEYS}
        for key, http in links.items():
            http.expect(201, "POST", f"/{table}/append/{key}", {"value": "allowed"}, token_for(table))
        with fault(cluster, late):
            for key, http in links.items():
                http.send(encode_request("POST", f"/{table}/append/{key}", {"value": "late"}, token_for(table)))
            exclude(cluster, one, table)
        for http in links.values():
            # A revocation also closes the user's connections.
            with suppress(ConnectionError):
                assert http.read().status in (401, 403, 503)
        cluster.await_stable()
        for key in KEYS:
            cluster.check_entries(f"{table}/{key}", ["allowed"])

    def test_tokens_from_a_stale_node_do_not_outlast_a_ban_or_a_logout(self, cluster):
        def open_session(node, name):
            return node.expect(
                200, "POST", "/login", {"email": f"{name}@example.com", "password": "a long secret"}
            ).json

        one, _, late = cluster.nodes
        topic = cluster.new_table(read="authenticated") + "/log"
        cluster.append(one, topic, "private")
        for name in "banned", "signed-out":
            one.expect(
                201, "POST", "/signup", {"email": f"{name}@example.com", "username": name, "password": "a long secret"}
            )
        sessions = [open_session(one, name) for name in ("banned", "signed-out")]
        cluster.await_stable()
        with cluster.cut_off(late):
            cluster.change(one, "PATCH", "/admin/users/banned", {"is_active": False})
            one.expect(200, "POST", "/logout", {"all": True}, sessions[1]["access_token"])
            # This also takes longer than the second in which those logins have ended.
            await_minority(late)
            sessions = [
                late.expect(200, "POST", "/token/refresh", {"refresh_token": old["refresh_token"]}).json
                for old in sessions
            ]
            tokens = [session["access_token"] for session in [*sessions, open_session(late, "banned")]]
            assert [read_status(one, topic, token) for token in tokens] == [401] * 3
        cluster.await_stable()
        assert [read_status(late, topic, token) for token in tokens] == [401] * 3

    def test_a_stale_node_does_not_shorten_a_revocation(self, cluster):
        one, _, late = cluster.nodes
        table = cluster.new_table(read="granted")
        cluster.append(one, f"{table}/log", "private")
        revoked, witness = token_for(table), make_token("witness" + table, read=[f"{table}/*"])
        with cluster.cut_off(late):
            revoke(cluster, one, table)
            await_minority(late)
            for user in table, "witness" + table:
                late.expect(503, "POST", "/token/revoke", {"sub": user, "keep": "2s"}, cluster.admin)
        cluster.await_stable()
        eventually(lambda: read_status(late, f"{table}/log", witness) == 200, "the short revocation does not end")
        # A node that starts again has only what it has stored.
        for node in one, late:
            node.drain()
            node.start().wait_ready()
            assert read_status(node, f"{table}/log", revoked) == 401

    def test_a_stale_node_does_not_shorten_the_end_of_all_logins(self, cluster):
        one, _, late = cluster.nodes
        first = log_in(one, "restless")
        cluster.await_stable()
        with cluster.cut_off(late):
            # Each logout reaches a second further than the last, so the stale node's reaches less far.
            for _ in range(40):
                last = log_in(one, "restless")
                assert one.request("POST", "/logout", {"all": True}, last).status in (200, 503)
            late.expect(503, "POST", "/logout", {"all": True}, first)
        cluster.await_stable()
        # A node that starts again has only what it has stored.
        one.drain()
        one.start().wait_ready()
        assert one.request("GET", "/apikeys", None, last).status == 401

    @each_guard
    def test_a_stale_node_forwards_no_later_entry_of_a_spread_table(self, spread, exclude):
        one, _, late = spread.nodes
        table = spread.new_table(read="granted")
        keys = spread.keys_missing_on(late, table)
        streams = [spread.follow(late, f"{table}/{key}", token_for(table)) for key in keys]
        links = {key: spread.enter_context(closing(Connection(late, LONG_TIMEOUT_S))) for key in keys}
        for key, http in links.items():
            http.expect(200, "GET", f"/{table}/entries/{key}", None, token_for(table))
        with spread.frozen(late):
            exclude(spread, one, table)
            for key, http in links.items():
                spread.append(one, f"{table}/{key}", "later")
                http.send(encode_request("GET", f"/{table}/entries/{key}", None, token_for(table)))
        for http in links.values():
            with suppress(ConnectionError):
                assert b'"later"' not in http.read().body
        assert [next_entry(stream) for stream in streams] == [None] * len(keys)

    def test_a_stale_node_forwards_no_deletion_by_prefix_of_a_revoked_user(self, spread):
        one, _, late = spread.nodes
        table = spread.new_table(read="granted", write="granted")
        keys = spread.keys_missing_on(late, table)
        http = spread.enter_context(closing(Connection(late, LONG_TIMEOUT_S)))
        deletion = ("DELETE", f"/{table}/keys?prefix=", None, token_for(table))
        eventually(lambda: http.request(*deletion).status == 200, "the user deletes nothing")
        with spread.frozen(late):
            http.send(encode_request(*deletion))
            revoke(spread, one, table)
            for key in keys:
                spread.append(one, f"{table}/{key}", "later")
        with suppress(ConnectionError):
            http.read()
        spread.await_stable()
        for key in keys:
            spread.check_entries(f"{table}/{key}", ["later"])

    def test_a_stale_node_counts_no_later_record_for_a_revoked_user(self, spread):
        one, _, late = spread.nodes
        table = spread.new_table(read="granted")
        keys = spread.keys_missing_on(late, table)
        http = spread.enter_context(closing(Connection(late, LONG_TIMEOUT_S)))
        count = ("GET", f"/{table}/count?prefix=", None, token_for(table))
        eventually(lambda: http.request(*count).status == 200, "the user counts nothing")
        with spread.frozen(late):
            http.send(encode_request(*count))
            revoke(spread, one, table)
            for key in keys:
                spread.append(one, f"{table}/{key}", "later")
        with suppress(ConnectionError):
            assert http.read().status in (401, 503)

    def test_a_session_that_is_forwarded_before_a_logout_is_agreed_does_not_outlast_it(self, home):
        with Cluster(home, "--replicas", "2") as spread:
            one, two, late = spread.nodes
            disks = {node: Faults(tempfile.mkdtemp(dir=home)) for node in (one, late)}
            for node, disk in disks.items():
                node.environment |= disk.environment
            table = spread.start().new_table(read="authenticated", write="authenticated")
            groups = spread.await_map()["groups"]
            key = next(key for key in range(1000) if groups[group_of(str(key), table)] == [one.address, two.address])
            spread.append(one, f"{table}/{key}", "first")
            token = log_in(one, "leaving", "a secret")
            spread.await_stable()
            redis = spread.enter_context(closing(Redis(late, LONG_TIMEOUT_S)))
            redis.pipeline(("AUTH", "leaving", "a secret"), ("SELECT", table))
            # A node merges nothing that follows a guard until it has synced that guard.
            for disk in disks.values():
                disk.arm("sync", HANG)
            spread.change(two, "PUT", "/barrier", {"read": "admin"})
            spread.await_rules("barrier", {"read": "admin"})
            http = spread.enter_context(closing(Connection(one, LONG_TIMEOUT_S)))
            http.send(encode_request("POST", "/logout", {"all": True}, token))
            eventually(lambda: one.request("GET", "/apikeys", None, token).status == 401, "the logout does not hold")
            # The session opens as soon as the first node goes on, and the logout is agreed after that.
            redis.send_only(("XLEN", key))
            spread.append(two, "warm/up", 0)
            disks[one].disarm("sync")
            if http.read().status != 200:
                # On a busy machine, the disk has hung for too long.
                spread.change(one, "PATCH", "/admin/users/leaving", {"is_active": False})
            spread.append(one, f"{table}/{key}", "later")
            with suppress(ConnectionError):
                redis.send_only(("XADD", key, "*", "value", "late"))
            spread.append(one, "warm/up", 0)
            disks[late].disarm("sync")
            spread.await_stable()
            spread.check_entries(f"{table}/{key}", ["first", "later"])

    def test_a_stale_node_forwards_no_redis_command_of_a_banned_user(self, spread):
        one, _, late = spread.nodes
        table = spread.new_table(read="authenticated", write="authenticated")
        keys = spread.keys_missing_on(late, table)
        log_in(late, "banned", "a secret")
        links = {key: spread.enter_context(closing(Redis(late, LONG_TIMEOUT_S))) for key in keys}
        for redis in links.values():
            redis.pipeline(("AUTH", "banned", "a secret"), ("SELECT", table))
        # Half of the connections have a proxied session before the ban.
        for key in keys[::2]:
            assert links[key]("XLEN", key) == 0
        with spread.frozen(late):
            for key, redis in links.items():
                redis.send_only(("XADD", key, "*", "value", "late"))
            spread.change(one, "PATCH", "/admin/users/banned", {"is_active": False})
            for key in keys:
                spread.append(one, f"{table}/{key}", "later")
        for redis in links.values():
            with pytest.raises((ConnectionError, Refusal)):
                redis.reply()
        spread.await_stable()
        for key in keys:
            spread.check_entries(f"{table}/{key}", ["later"])

    def test_a_stale_node_forwards_no_redis_command_of_a_deleted_api_key(self, home):
        def is_set(redis, key):
            with suppress(Refusal):
                return redis("SET", key, "allowed") == "OK"

        with Cluster(home, "--replicas", "2", "--consistency", "strong") as spread:
            one, _, late = spread.start().nodes
            spread.await_map()
            api_key = spread.change(late, "POST", "/apikeys", {"name": "program"}).json
            # The node forwards about a third of these keys.
            links = {key: spread.enter_context(closing(Redis(late, LONG_TIMEOUT_S))) for key in range(20)}
            for key, redis in links.items():
                redis("AUTH", api_key["key"])
                eventually(lambda: is_set(redis, key), "the API key writes nothing")
            with spread.frozen(late):
                for key, redis in links.items():
                    redis.send_only(("SET", key, "late"))
                spread.change(one, "DELETE", f"/apikeys/{api_key['id']}")
            for redis in links.values():
                with pytest.raises((ConnectionError, Refusal)):
                    redis.reply()
            spread.await_stable()
            for key in links:
                assert b"allowed" in spread.change(one, "GET", f"/v1/kv/{key}").body

    @pytest.fixture
    def spread(self, home):
        with Cluster(home, "--replicas", "2") as cluster:
            yield cluster.start()


class TestHooks:
    @pytest.mark.parametrize("fault", [Cluster.frozen, Cluster.cut_off])
    def test_a_deleted_hook_gets_no_later_entry(self, cluster, receiver, fault):
        def put_hook(node, name):
            cluster.change(node, "PUT", f"/hooks/{name}", {"topics": [f"{table}/*"], "url": f"{receiver.url}/{name}"})

        def values_at(name):
            return [post.json["value"] for post in receiver.at("/" + name)]

        table = cluster.new_table(read="granted")
        for name in "deleted", "witness":
            put_hook(cluster.nodes[0], name)
        cluster.append(cluster.nodes[0], f"{table}/a", "first")
        eventually(lambda: values_at("deleted"), "the hook sends nothing")
        sender = eventually(lambda: next((node for node in cluster.nodes if node.metric("hooks")), None), "none sends")
        other = cluster.others(sender)[0]
        with fault(cluster, sender):
            eventually(lambda: other.alive_count() == 2, "the sender still counts as alive")
            cluster.write_backlog(other)
            cluster.change(other, "DELETE", "/hooks/deleted")
            for key in KEYS:
                cluster.append(other, f"{table}/{key}", "later")
        cluster.await_stable()
        cluster.append(sender, f"{table}/a", "last")
        eventually(lambda: "last" in values_at("witness"), "the other hook stops too")
        cluster.change(other, "DELETE", "/hooks/witness")
        assert set(values_at("deleted")) == {"first"}

    def test_a_failover_loses_nothing_that_one_shard_of_the_sender_had_not_merged(self, cluster, receiver):
        def received():
            """An entry's event has the value, and a record's event has the record."""
            values = [post.json["value"] for post in receiver.at("/all")]
            return [value["value"] if isinstance(value, dict) else value for value in values]

        def write_for_many_checkpoints(topics):
            """Returns once the hook has been sending for that long."""
            posts_before, paths = len(receiver.posts), itertools.cycle(topics)

            def has_sent_for_long():
                topic, value = next(paths), f"value {len(written)}"
                if topic.startswith(table):
                    cluster.append(other, topic, value)
                else:
                    cluster.change(other, "PUT", f"/default/key/{topic}.{len(written)}", {"value": value})
                written.append(value)
                posts = receiver.posts[posts_before:]
                return posts and posts[-1].at - posts[0].at > CHECKPOINTS_S

            eventually(has_sent_for_long, "the hook sends nothing more")

        table, name, written = cluster.new_table(read="granted"), "lagging", []
        hook = {"topics": [f"{table}/*", f"default/{name}*"], "url": f"{receiver.url}/all"}
        cluster.change(cluster.nodes[0], "PUT", f"/hooks/{name}", hook)
        cluster.append(cluster.nodes[0], f"{table}/a", "first")
        eventually(received, "the hook sends nothing")
        sender = eventually(lambda: next((node for node in cluster.nodes if node.metric("hooks")), None), "none sends")
        other = cluster.others(sender)[0]
        write_for_many_checkpoints([f"{table}/a"])
        held = next(key for number in range(100) if group_of(key := f"{name}-{number}") % 2 == 1)
        with closing(sender.connect()) as script:
            # The sender parks the change of this key while a script holds it, and sends the later ones.
            hold_key(script, held, seconds=4.5, reads=True)
            cluster.change(other, "PUT", f"/default/key/{held}", {"value": "held"})
            write_for_many_checkpoints([topic for key in KEYS for topic in (f"{table}/{key}", name)])
            sender.kill()
        try:
            eventually(lambda: {"held", *written} <= set(received()), "the next sender skips changes")
        finally:
            sender.start().wait_ready()
            cluster.change(other, "DELETE", f"/hooks/{name}")
        # The checkpoint passed the first entry, although one shard had nothing to merge then.
        assert received().count("first") == 1

    @pytest.mark.all
    def test_a_hook_gets_an_entry_of_a_strong_database_whose_commit_was_slow(self, home, receiver):
        def has_got(value):
            return any(post.json["value"] == value for post in receiver.at("/all"))

        with Cluster(home, "--replicas", "all", size=4) as cluster, ThreadPoolExecutor(1) as pool:
            first = cluster.start().nodes[0]
            cluster.change(first, "PUT", "/db1", {"consistency": "strong"})
            cluster.change(first, "PUT", "/hooks/all", {"topics": ["db1/*", "notes/*"], "url": f"{receiver.url}/all"})
            cluster.append(first, "db1/a", "first")
            eventually(lambda: has_got("first"), "the hook sends nothing")
            sender = eventually(lambda: next((n for n in cluster.nodes if n.metric("hooks")), None), "none sends")
            writer, *slow = cluster.others(sender)
            cluster.append(writer, "db1/a", "second")
            with cluster.frozen(slow[0]), cluster.frozen(slow[1]):
                append = pool.submit(cluster.append, writer, "db1/b", "slow")
                # These pass the append for some periods of the checkpoint, before any node counts as dead.
                for key in range(12):
                    time.sleep(0.1)
                    cluster.change(writer, "PUT", f"/notes/key/{key}", {"value": key})
                sender.kill()
            append.result()
            eventually(lambda: has_got("slow"), "the next sender skips the entry")

    def test_a_browser_keeps_only_the_hooks_of_its_last_user(self, cluster):
        hook = {"topics": ["news/*"], "push": {"endpoint": "https://push.example/shared", "keys": PUSH_KEYS}}
        first, second = make_token("first-user"), make_token("second-user")
        for node, token in zip(cluster.nodes, (first, second)):
            node.expect(201, "PUT", "/hooks/browser", hook, token)
        for node in cluster.nodes:
            eventually(lambda: node.request("GET", "/hooks/browser", None, first).status == 404, "the hook stays")
            node.expect(200, "GET", "/hooks/browser", None, second)

    def test_parallel_requests_give_a_user_no_more_hooks_than_the_limit(self, cluster):
        def put_hook(number):
            hook = {"topics": ["news/*"], "push": {"endpoint": f"https://push.example/{number}", "keys": PUSH_KEYS}}
            return cluster.nodes[number % 3].request("PUT", f"/hooks/device{number}", hook, token).status

        token = make_token("collector")
        statuses = parallel_map(put_hook, range(2 * HOOKS_PER_USER_MAX))
        assert 0 < statuses.count(201) <= HOOKS_PER_USER_MAX
        cluster.await_stable()
        for node in cluster.nodes:
            hooks = node.expect(200, "GET", "/hooks", None, token).json["hooks"]
            assert statuses.count(201) <= len(hooks) <= HOOKS_PER_USER_MAX


class TestWithoutAMajority:
    def test_no_guard_changes(self, cluster):
        def guards(node):
            paths = ["/" + table, "/hooks", "/apikeys", "/admin/users"]
            texts = [node.expect(200, "GET", path, None, cluster.admin).body.decode() for path in paths]
            return [("refused" in text, "existing" in text) for text in texts], texts[0], option(node, "table-read")

        one, _, alone = cluster.nodes
        table, hook = cluster.new_table(read="granted"), {"topics": ["silent/*"], "url": "https://example.com/"}
        cluster.change(one, "PUT", "/hooks/existing", hook)
        log_in(one, "existing")
        key_path, key_header = make_key(one, cluster.admin)
        cluster.await_stable()
        before = guards(alone)
        with cluster.cut_off(alone):
            await_minority(alone)
            requests = [
                ("PUT", "/" + table, {"read": "public"}),
                ("PUT", "/hooks/refused", hook),
                ("DELETE", "/hooks/existing", None),
                ("POST", "/apikeys", {"name": "refused"}),
                ("DELETE", key_path, None),
                ("POST", "/auth/refused", {"secret": "a secret"}),
                ("DELETE", "/admin/users/existing", None),
            ]
            statuses = {request[:2]: alone.request(*request, cluster.admin).status for request in requests}
            assert statuses == dict.fromkeys(statuses, 503)
            assert is_down(alone, "CONFIG", "SET", "table-read", "admin")
            # The others may have changed an option that is still the same here.
            with pytest.raises(Refusal, match="of its own"):
                alone.redis("CONFIG", "SET", "table-read", option(alone, "table-read"), "loglevel", "info")
            assert guards(alone) == before
        cluster.await_stable()
        for node in cluster.nodes:
            assert guards(node) == before
            node.expect(200, "GET", "/warm/entries/up", headers=key_header)

    def test_a_revocation_and_a_logout_hold_on_that_node_and_spread_later(self, cluster):
        def statuses(node):
            return [read_status(node, topic, token) for token in (signed, login)]

        one, _, alone = cluster.nodes
        topic = cluster.new_table(read="authenticated") + "/log"
        cluster.append(one, topic, 1)
        signed, login = make_token("revoked"), log_in(one, "leaving")
        cluster.await_stable()
        eventually(lambda: statuses(alone) == [200, 200], "the tokens do not work")
        with cluster.cut_off(alone):
            await_minority(alone)
            alone.expect(503, "POST", "/token/revoke", {"sub": "revoked"}, cluster.admin)
            alone.expect(503, "POST", "/logout", {}, login)
            assert (statuses(alone), statuses(one)) == ([401, 401], [200, 200])
            alone.drain()
            alone.start()
            eventually(lambda: read_status(alone, "warm/up") == 200, "the node serves no reads")
            assert statuses(alone) == [401, 401]
        for node in cluster.nodes:
            eventually(lambda: statuses(node) == [401, 401], f"{node.name} still takes a token")

    def test_one_of_two_nodes_serves_plain_reads_and_writes(self, home):
        with Cluster(home, size=2) as cluster:
            one, two = cluster.start().nodes
            table = cluster.new_table(read="granted", write="granted")
            two.kill()
            eventually(lambda: one.alive_count() == 1, "the node still counts as alive")
            for value in "before its restart", "after its restart":
                path = f"/{table}/key/{len(value)}"
                write = ("PUT", path, {"value": value}, token_for(table))
                eventually(lambda: one.request(*write).status == 201, "it takes no writes")
                assert one.expect(200, "GET", path, None, token_for(table)).json["value"] == value
                one.expect(401, "GET", path)
                one.drain()
                one.start()
                eventually(lambda: one.request("GET", path, None, cluster.admin).status == 200, "it serves no reads")


class TestAudit:
    def check_repair(self, cluster, path, text):
        def shows(wanted):
            return wanted.encode() in victim.request("GET", path, None, cluster.admin).body

        def is_repaired():
            audit(cluster.nodes[0])
            return shows(text)

        victim = cluster.nodes[2]
        await_replication(cluster.nodes)
        eventually(lambda: shows(text), "the record does not arrive")
        damage_memory(victim, text, text.upper())
        assert shows(text.upper())
        # An audit compares only what all members have confirmed, which takes some seconds.
        until(is_repaired, "the audit does not repair the record", seconds=LONG_TIMEOUT_S, pause=1)

    def test_an_old_entry_of_a_long_log_is_repaired(self, cluster):
        for value in ["an entry in a sealed page", *["x" * 3000] * 20]:
            cluster.append(cluster.nodes[0], "long/log", value)
        cluster.await_stable()
        self.check_repair(cluster, "/long/entries/log?limit=100", "an entry in a sealed page")

    def test_an_api_key_is_repaired(self, cluster):
        cluster.change(cluster.nodes[0], "POST", "/apikeys", {"name": "the key of a program"})
        cluster.await_stable()
        self.check_repair(cluster, "/apikeys", "the key of a program")
