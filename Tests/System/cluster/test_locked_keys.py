"""A lock holds up only its own key, also when the key's changes come from another node."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from select import select

import pytest

from cluster.ordered import Cluster
from cluster.probes import done
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S, eventually, log_in
from harness.pauses import Writers
from harness.resp import SPIN_SCRIPT, Redis, Refusal, hold_key

pytestmark = pytest.mark.usefixtures("network")

#: A node ends every script after this time.
SCRIPT_S_MAX = 30
#: A node stops taking changes when 64 MiB wait.
LARGE_BYTES, LARGE_VALUES = 4_000_000, 20


@pytest.fixture(scope="module")
def three_nodes(network, tmp_path_factory):
    with Cluster(str(tmp_path_factory.mktemp("locked")), "--scripts", "everyone") as cluster:
        # The tests lock keys on the first node, where all keys share a shard.
        for shards in [1, 2, 1]:
            cluster.add(shards)
        yield cluster


@pytest.fixture
def cluster(three_nodes):
    three_nodes.await_stable()
    done(three_nodes.nodes[0], "CONFIG", "SET", "lua-time-limit", LONG_TIMEOUT_S * 1000)
    return three_nodes


@pytest.fixture
def name():
    """A name that no earlier test has given to a table or a key."""
    return f"name{next(Cluster.serials)}"


def has_reply(link):
    return bool(select([link.socket], [], [], 0)[0])


def end_script(node, holder):
    def kill():
        with suppress(Refusal):
            node.redis("SCRIPT", "KILL")
        return has_reply(holder)

    eventually(kill, "the script does not end")


@contextmanager
def locked(cluster, node, topic):
    table, key = topic.split("/")
    holder = cluster.redis(node, table)
    hold_key(holder, key, seconds=SCRIPT_S_MAX)
    try:
        yield
        assert not has_reply(holder), "the test has gone on only because the script had ended"
    finally:
        end_script(node, holder)


def send(cluster, node, method, path, body=None, headers=()):
    """The reply is left unread."""
    link = cluster.enter_context(closing(Connection(node, LONG_TIMEOUT_S)))
    link.send(encode_request(method, path, body, cluster.admin, headers))
    return link


def await_later_write(cluster, writer, node, key):
    """The node has then received the writer's earlier changes."""
    cluster.put(writer, f"default/{key}", "later")
    eventually(lambda: cluster.value(node, f"default/{key}") == "later", "a lock holds up the change of another key")


def queue(cluster, node, *commands):
    """Sends commands of which the last one waits for a lock. Its reply is left unread."""
    redis = cluster.redis(node, "default")
    redis.send_only(("PING",), *commands)
    for _ in commands:
        redis.reply()
    return redis


def queue_request(cluster, node, method, path, body):
    """Like `send`, on a connection that the node has accepted already."""
    link = send(cluster, node, "GET", "/ready")
    link.read()
    link.send(encode_request(method, path, body, cluster.admin))
    return link


def readiness(node):
    return node.request("GET", "/ready")


def test_appends_rules_and_other_keys_overtake_a_change_that_waits_for_a_lock(cluster, name):
    node, other, _ = cluster.nodes
    with locked(cluster, node, f"default/{name}"):
        for value in range(3):
            cluster.put(other, f"default/{name}", value)
        await_later_write(cluster, other, node, f"{name}-free")
        cluster.append(other, f"{name}/log", "remote")
        cluster.append(node, f"{name}/log", "local")
        cluster.await_entries(f"{name}/log", ["remote", "local"])
        cluster.set_rules(f"{name}-chosen", consistency="ordered")
        cluster.await_consistency(f"{name}-chosen", "ordered")
        assert readiness(node).status == 200
    cluster.await_value(f"default/{name}", 2)


def test_wait_tokens_and_a_new_write_leader_do_not_count_a_change_that_waits_for_a_lock(cluster, name):
    node, other, _ = cluster.nodes
    writer, follower = cluster.redis(other, "default"), cluster.redis(node, "default")
    assert writer("INCR", name) == 1
    with locked(cluster, node, f"default/{name}"):
        assert writer("INCR", name) == 2
        token = other.expect(201, "PUT", "/default/key/any", {"value": 1}, cluster.admin).headers["x-needletail-token"]
        await_later_write(cluster, other, node, f"{name}-behind")
        read = send(cluster, node, "GET", "/default/key/any", headers=[f"X-Needletail-Token: {token}"])
        assert writer("WAIT", 2, 300) < 2
        follower.send_only(("INCR", f"{name}-free"))
        cluster.append(node, "warm/up", 0)
        # A busy machine may have let the read reach its limit of 5 s.
        assert not has_reply(read) or read.read().status == 503
        assert not has_reply(follower)
    assert follower.reply() == 1
    assert follower("INCR", name) == 3


def test_writes_that_wait_for_a_lock_let_the_lease_go_and_never_run_without_it(cluster, name):
    node, other, _ = cluster.nodes
    assert done(node, "INCR", name) == 1
    with locked(cluster, node, f"default/{name}"):
        patch = queue_request(cluster, node, "PATCH", f"/default/key/{name}", {"value": {"a": 1}})
        writers = [
            queue(cluster, node, ("INCR", name)),
            queue(cluster, node, ("SET", name, 9)),
            queue(cluster, node, ("MULTI",), ("INCR", name), ("EXEC",)),
            queue(cluster, node, ("EVAL", "return redis.call('INCR', KEYS[1])", 1, name)),
        ]
        assert node.redis("INCR", f"{name}-free") == 1
        assert other.redis("INCR", name) == 2
    for writer in writers:
        with pytest.raises(Refusal, match="TRYAGAIN Another node became the write leader"):
            writer.reply()
    refusal = patch.read()
    assert (refusal.status, refusal.json["error"][:12]) == (503, "Another node")
    assert writers[0]("INCR", name) == 3


def test_no_append_is_lost_while_short_locks_come_and_go(cluster, name):
    def lock_briefly(redis, _):
        hold_key(redis, "log", seconds=0.01)
        redis.reply()
        return True

    cluster.append(cluster.nodes[0], f"{name}/other", 0)
    cluster.await_consistency(name, "ordered")
    lockers = [cluster.redis(node, name) for node in cluster.nodes[:2]]
    with Writers(lockers, lock_briefly, interval_s=0.005), cluster.appending(f"{name}/log", cluster.nodes) as writers:
        for _ in range(2):
            writers.await_more()


def test_a_change_that_waits_for_a_lock_survives_a_crash(cluster, name):
    def last_save_ns():
        return os.stat(os.path.join(other.directory, "cluster")).st_mtime_ns

    node, other, _ = cluster.nodes
    cluster.append(node, f"{name}/log", "before")
    holder = cluster.redis(node, name)
    hold_key(holder, "log", seconds=SCRIPT_S_MAX)
    cluster.append(other, f"{name}/log", "parked")
    # Each node saves its position once a second, so the first one would have saved a wrong one by then.
    for _ in range(3):
        saved_ns = last_save_ns()
        cluster.append(node, f"{name}/other", 0)
        eventually(lambda: last_save_ns() > saved_ns, "the position is not saved")
    node.kill()
    node.start().wait_ready()
    cluster.await_entries(f"{name}/log", ["before", "parked"])


def test_a_node_is_not_ready_while_a_script_holds_all_its_keys(cluster):
    node = cluster.nodes[0]
    holder = cluster.redis(node, "default")
    holder.send_only(("EVAL_RO", "redis.call('GET', 'undeclared') while true do end", 0))
    try:
        eventually(lambda: "Locks have kept" in readiness(node).json.get("error", ""), "the node stays ready")
        eventually(lambda: "not_ready" in str(node.request("GET", "/metrics").json["problems"]), "no problem is shown")
    finally:
        end_script(node, holder)
    node.wait_ready()


@pytest.mark.all
def test_a_node_with_too_many_waiting_changes_is_not_ready_and_does_not_blame_the_majority(cluster, name):
    node, other, _ = cluster.nodes
    writer = cluster.redis(other, "default")
    with locked(cluster, node, "default/large"):
        for number in range(LARGE_VALUES):
            assert writer("SET", "large", chr(ord("a") + number) * LARGE_BYTES) == "OK"
        eventually(lambda: "Locks have kept" in readiness(node).json.get("error", ""), "the node stays ready")
        cluster.append(other, f"warm/{name}", "remote")
        refusal = cluster.try_append(node, "warm/up", 0)
        assert (refusal.status, refusal.json["error"][:21]) == (503, "This node can't apply")
    node.wait_ready()
    cluster.await_entries(f"warm/{name}", ["remote"])
    last = writer("GETRANGE", "large", 0, 0)
    eventually(lambda: node.redis("GETRANGE", "large", 0, 0) == last, "the last value does not arrive")


@pytest.mark.all
def test_a_users_transaction_may_read_only_briefly_while_changes_pile_up_behind_a_lock(cluster, name):
    node, other, _ = cluster.nodes
    writer = cluster.redis(other, "default")
    log_in(node, name, "a secret")

    def late_read():
        """The value, or the error."""
        with closing(Redis(node)) as user:
            user("AUTH", name, "a secret")
            user.pipeline(("MULTI",), ("EVAL_RO", SPIN_SCRIPT, 1, name, 0.2), ("GET", name))
            try:
                return user("EXEC")[1]
            except Refusal as refusal:
                return str(refusal)

    cluster.put(node, f"default/{name}", "read")
    with locked(cluster, node, f"default/{name}-large"):
        assert late_read() == "read"
        # This is more than half of what a node lets wait.
        for number in range(LARGE_VALUES // 2):
            assert writer("SET", f"{name}-large", chr(ord("a") + number) * LARGE_BYTES) == "OK"
        eventually(lambda: "may not read more" in late_read(), "the transaction goes on reading")
    eventually(lambda: late_read() == "read", "the transaction still may not read")


@pytest.mark.all
def test_an_append_gets_a_reply_although_each_holder_of_its_key_parks_a_new_change(cluster, name):
    node, *others = cluster.nodes
    cluster.append(node, f"{name}/log", "first")
    holders = [cluster.redis(node, name) for _ in range(2)]
    is_over = threading.Event()

    def lock(holder):
        while not is_over.is_set():
            hold_key(holder, "log", seconds=1)
            holder.reply()

    def write(other):
        while not is_over.is_set():
            other.request("POST", f"/{name}/append/log", {"value": 1}, cluster.admin)

    with ThreadPoolExecutor(4) as threads:
        jobs = [threads.submit(lock, holder) for holder in holders] + [threads.submit(write, o) for o in others]
        try:
            for _ in range(3):
                link = send(cluster, node, "POST", f"/{name}/append/log", {"value": 0})
                assert select([link.socket], [], [], 25)[0], "the append has waited for more than twice its timeout"
                assert link.read().status in (201, 503)
        finally:
            is_over.set()
    for job in jobs:
        job.result()
