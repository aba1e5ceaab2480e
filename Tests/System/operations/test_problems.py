"""Causes each kind of problem, and sees it end.

A single node's clock is moved. A cluster has the real clock, so its tests mostly wait.
"""

import errno
import itertools
import os
import random
import re
import select
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import pytest

from harness import SEED, TOP, until
from harness.faults import HANG, Faults
from harness.http1 import Connection, encode_request
from harness.machine import need
from harness.node import Node, binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.resp import Redis, Refusal
from harness.spread import ADMIN, Spread

LONG_TIMEOUT_S = 150
#: Enough to reach both shards.
KEYS = [f"k{number}" for number in range(8)]


def start(home, *options, env=None, shards=2):
    node = Node(
        binary(), home + "/data", "--test-routes", *options, env={"ADMIN_PASSWORD": ADMIN, **(env or {})}, shards=shards
    )
    node.timeout_s = LONG_TIMEOUT_S
    return node


def log_in(node, user="admin"):
    """A signed token costs no password hash, which takes long on a busy machine."""
    who = ["--admin"] if user == "admin" else ["--sub", user]
    return subprocess.check_output([binary(), "token", "--dir", node.directory, *who], text=True).strip()


def admin_redis(node):
    redis = Redis(node, LONG_TIMEOUT_S)
    redis("AUTH", ADMIN)
    return redis


def wait(condition, what, node):
    return until(condition, what, node, LONG_TIMEOUT_S, pause=0.2)


def hurry(condition, what, node):
    """Waits while the node's clock runs about twenty times as fast."""

    def holds():
        node.advance_clock(1)
        return condition()

    return until(holds, what, node, pause=0.05)


def logged(node):
    """The problems that have begun and not ended. It reads only the log, so the node stays idle."""
    names = []
    for verb, name in re.findall(r" problem (began|ended) name=(\w+)", node.log()):
        assert (name in names) == (verb == "ended"), name
        names.append(name) if verb == "began" else names.remove(name)
    return set(names)


def status(node):
    ran = subprocess.run([binary(), "status", f"{node.host}:{node.port}"], capture_output=True, text=True)
    return ran.returncode, ran.stdout


def metrics(node):
    return node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()


def begins(node, *names):
    """Returns what the status prints."""
    wait(lambda: logged(node) >= set(names), f"{names} should begin", node)
    code, text = status(node)
    assert code == 1
    for name in names:
        assert f"({name}, for " in text
        assert f'needletail_problem{{name="{name}"}} 1\n' in metrics(node)
    return text


def ends(node, *names):
    wait(lambda: not logged(node) & set(names), f"{names} should end", node)
    assert [name for name in names if f'name="{name}"' in metrics(node)] == []


def ends_a_minute_after(caused, node, name):
    """The last seconds are real, so the node must wake by itself."""
    node.advance_clock(max(0, caused + 57 - node.now()))
    ends(node, name)
    assert node.now() - caused > 59.9


def is_well(node):
    code, text = status(node)
    assert (code, text.split("\n")[0]) == (0, "All is well.")


def listed(node, token):
    return node.request("GET", "/admin/problems", token=token).json["problems"]


def test_the_reference_has_a_row_for_each_problem():
    with (
        open(TOP + "/Sources/Platform/Machine/Problem.swift") as code,
        open(TOP + "/docs/reference/operations.md") as page,
    ):
        names = re.findall(r'case \w+ = "(\w+)"', code.read())
        rows = re.findall(r"^\| `(\w+)` \|", page.read().split("## Problems")[1].split("\n## ")[0], re.M)
    assert sorted(rows) == sorted(names)


def test_writes_refused_for_memory_are_a_problem_for_a_minute(home):
    with start(home, "--max-memory", "16MiB", shards=1).wait_ready() as node:
        redis, token, before_ms = admin_redis(node), log_in(node), time.time() * 1000
        assert listed(node, token) == []
        with suppress(Refusal):
            for number in range(1000):
                refused = node.now()
                redis("SET", number, "x" * 100_000)
        begins(node, "memory_full")
        [problem] = listed(node, token)
        assert list(problem) == ["name", "since", "message", "remedy", "node"]
        assert problem["node"] == f"{node.host}:{node.port}"
        assert before_ms - 1 <= problem["since"] <= time.time() * 1000
        assert (node.request("GET", "/ready").status, node.request("GET", "/admin/problems").status) == (200, 401)
        redis("FLUSHALL")
        ends_a_minute_after(refused, node, "memory_full")
        is_well(node)


def test_a_slow_turn_is_a_problem_for_a_minute(home):
    with start(home, "--test-turn", "1s").wait_ready() as node:
        node.request("GET", "/_test/compute?ms=1200", token=log_in(node, "ann"))
        assert "ann" not in begins(node, "slow_turn")
        node.advance_clock(60)
        ends(node, "slow_turn")
        is_well(node)


def test_a_full_disk_is_a_problem_until_a_minute_after_it_has_space(home):
    faults = Faults(home)
    with start(home, env=faults.environment, shards=1).wait_ready() as node:
        token = log_in(node)
        faults.arm("pwrite", errno.ENOSPC)
        with suppress(OSError):
            node.request("PUT", "/t/key/k", {"value": 1}, token)
        assert "no space" in begins(node, "disk_refuses_writes")
        faults.disarm("pwrite")
        node.wait_ready()
        assert "in the last minute" in begins(node, "disk_refuses_writes")
        node.advance_clock(60)
        ends(node, "disk_refuses_writes")
        is_well(node)


def test_a_disk_is_low_under_a_twentieth_or_without_space_for_the_next_snapshot(home):
    def leave_free(mebibytes):
        with open(disk + "/ballast", "wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(disk).free - (mebibytes << 20))

    os.mkdir(home + "/disk")
    launcher = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=100m tmpfs "$0" && exec "$@"', home + "/disk"]
    need(subprocess.run([*launcher, "true"], capture_output=True).returncode == 0, "a mount namespace")
    with Node(binary(), home + "/disk/data", launcher=launcher, log=home + "/log", shards=1).wait_ready() as node:
        disk = f"/proc/{node.process.pid}/root{home}/disk"
        leave_free(4)
        assert status(node)[0] == 1
        assert "under 5 %" in begins(node, "disk_low")
        os.remove(disk + "/ballast")
        ends(node, "disk_low")
        with closing(Redis(node, LONG_TIMEOUT_S)) as redis:
            for number in range(24):
                redis("SET", number, random.Random(SEED + number).randbytes(1 << 19))
        is_well(node)
        leave_free(10)
        wait(lambda: "the next snapshot" in status(node)[1], "the snapshot seems to fit", node)
        os.remove(disk + "/ballast")
        ends(node, "disk_low")


def test_an_upload_that_declares_more_than_the_disk_has_is_no_problem(home):
    with (
        start(home, "--max-file", "32TiB", "--file-quota", "32TiB").wait_ready() as node,
        closing(Connection(node)) as link,
    ):
        token = node.request("POST", "/auth/alice", {"secret": ADMIN}).json["token"]
        link.send(
            f"PUT /file/alice/a HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {token}\r\n"
            f"Content-Length: {31 << 40}\r\n\r\n".encode()
        )
        answer = link.read()
        assert (answer.status, b"disk" in answer.body) == (507, True)
        is_well(node)


def test_a_disk_that_hangs_stalls_syncs_locks_snapshots_and_backups(home):
    faults, names = Faults(home), ["sync_stalled", "lock_stalled", "snapshot_stalled", "backup_stalled"]
    with start(home, "--fsync", "always", env=faults.environment).wait_ready() as node:
        redis, token, backup = admin_redis(node), log_in(node), Connection(node, LONG_TIMEOUT_S)
        faults.arm("sync", HANG)
        armed = node.now()
        redis.send_only(["MULTI"], *(["SET", key, 1] for key in KEYS), ["EXEC"])
        until(lambda: faults.hits("sync"), "nothing is synced", node)
        backup.send(f"GET /admin/backup HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
        hurry(lambda: logged(node), "nothing stalls", node)
        assert node.now() - armed > 29
        hurry(lambda: logged(node) >= set(names), "not all stalls begin", node)
        begins(node, *names)
        faults.disarm("sync")
        assert backup.read().status == 200
        ends(node, *names)
        is_well(node)


def has_input(client):
    return bool(select.select([client.socket], [], [], 0)[0])


def test_a_request_without_a_reply_is_a_problem_and_is_cut_off_unless_it_may_wait(home):
    faults = Faults(home)
    with start(home, "--fsync", "always", env=faults.environment).wait_ready() as node:
        token, writer = log_in(node), Connection(node, LONG_TIMEOUT_S)
        locker, saver, blocked = admin_redis(node), admin_redis(node), [admin_redis(node) for _ in KEYS]
        # These wait on their own shard, on the other one, and on both.
        for count, (redis, key) in enumerate(zip(blocked, KEYS)):
            redis.send_only(["BLPOP", key, *(KEYS if count == 0 else []), 0])
        until(lambda: f"blocked_clients:{len(KEYS)}" in saver("INFO", "clients"), "not all clients block", node)
        # The dump waits until somebody opens this pipe, and a SAVE may take any time.
        pipe = node.directory + "/dump.rdb.new"
        os.mkfifo(pipe)
        saver.send_only(["SAVE"])
        faults.arm("sync", HANG)
        armed = node.now()
        locker.send_only(["MULTI"], *(["SET", "locked" + key, 1] for key in KEYS), ["EXEC"])
        until(lambda: faults.hits("sync"), "nothing is synced", node)
        writer.send(encode_request("PUT", "/shop/key/k", {"value": 1}, token))
        hurry(lambda: "request_stalled" in logged(node), "no request is a problem", node)
        assert node.now() - armed > 119
        hurry(lambda: has_input(writer), "the writer is not cut off", node)
        assert not has_input(saver)
        with pytest.raises(ConnectionError):
            writer.read()
        assert re.search(r"request stalled kind=(http|redis) .* waits=\S*syncs:1", node.log())
        # The problem outlasts the clients.
        begins(node, "request_stalled")
        faults.disarm("sync")
        ends(node, "request_stalled")
        with open(pipe, "rb"), suppress(Refusal):
            saver.reply()
        for redis, key in zip(blocked, KEYS):
            saver("RPUSH", key, "x")
            assert redis.reply() == [key, "x"]


def test_a_failed_snapshot_is_a_problem_until_one_succeeds(home):
    with start(home).wait_ready() as node:
        token = log_in(node)
        os.mkdir(node.directory + "/storage.db.new")
        assert node.request("POST", "/admin/snapshot", token=token).status == 503
        begins(node, "snapshot_failed")
        os.rmdir(node.directory + "/storage.db.new")
        node.advance_clock(60)
        wait(lambda: node.request("POST", "/admin/snapshot", token=token).status == 200, "no snapshot", node)
        ends(node, "snapshot_failed")
        is_well(node)


def test_a_backup_is_overdue_after_two_days_also_after_a_restart(home):
    with start(home).wait_ready() as node:
        mark = node.directory + "/last-backup"
        assert node.request("GET", "/admin/backup", token=log_in(node)).status == 200
        until(lambda: os.path.exists(mark), "the time is not stored", node)
        is_well(node)
        node.drain()
    os.utime(mark, (time.time() - 2 * 86400 + 5,) * 2)
    with start(home).wait_ready() as node:
        begins(node, "backup_overdue")
        assert node.request("GET", "/admin/backup", token=log_in(node)).status == 200
        ends(node, "backup_overdue")
        until(lambda: time.time() - os.path.getmtime(mark) < 3600, "the time is not stored", node)


def make_certificate(home, days_past, days_left):
    def openssl(*arguments):
        subprocess.run(["openssl", *arguments], cwd=home, check=True, capture_output=True)

    def day(offset):
        return time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + offset * 86400))

    if not os.path.exists(home + "/key.pem"):
        openssl(
            "req",
            "-new",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-subj",
            "/CN=node",
            "-keyout",
            "key.pem",
            "-out",
            "request.pem",
        )
    # Only `openssl ca` can set the first day in all versions.
    with open(home + "/ca.conf", "w") as file, open(home + "/issued", "w"):
        file.write(
            "[ca]\ndefault_ca=own\n[own]\ndatabase=issued\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\n"
            "policy=any\n[any]\ncommonName=supplied\n"
        )
    openssl(
        "ca",
        "-batch",
        "-notext",
        "-config",
        "ca.conf",
        "-selfsign",
        "-keyfile",
        "key.pem",
        "-in",
        "request.pem",
        "-startdate",
        day(-days_past),
        "-enddate",
        day(days_left),
        "-out",
        "new.pem",
    )
    os.replace(home + "/new.pem", home + "/cert.pem")


@pytest.mark.needs("openssl")
def test_a_certificate_is_a_problem_in_the_last_fifth_of_its_life(home):
    make_certificate(home, 73, 17.5)
    with start(home, "--tls-cert", home + "/cert.pem", "--tls-key", home + "/key.pem").wait_ready() as node:
        assert "expires in 17 days" in begins(node, "certificate_expiring")
        make_certificate(home, 4, 2)
        node.process.send_signal(signal.SIGHUP)
        ends(node, "certificate_expiring")
        is_well(node)


def test_few_connections_are_a_problem_only_when_a_client_within_its_share_is_refused(home):
    def fill(address_of):
        for number in range(201):
            client = clients.enter_context(
                socket.create_connection(("127.0.0.1", node.port), source_address=(address_of(number), 0))
            )
            client.sendall(b"GET /health HTTP/1.1\r\nHost: node\r\n\r\n")
            if b" 503 " in client.recv(4096):
                return
        raise AssertionError("none is refused")

    with start(home, "--max-connections", "200").wait_ready() as node:
        with ExitStack() as clients:
            fill(lambda number: "127.0.1.1")
            is_well(node)
        with ExitStack() as clients:
            fill(lambda number: f"127.0.2.{number + 1}")
        until(lambda: node.request("GET", "/health").status == 200, "no connection is free", node)
        begins(node, "few_connections")
        node.advance_clock(60)
        ends(node, "few_connections")


def test_a_webhook_that_fails_for_one_key_is_a_problem_while_it_delivers_others(home):
    with Receiver() as receiver, start(home).wait_ready() as node, closing(Connection(node)) as http:
        token = log_in(node)
        receiver.replies["/w"] = lambda post: (500, {"Retry-After": "3600"}) if post.json["key"] == "bad" else (204, {})

        def state():
            hook = node.request("GET", "/hooks/w", token=token).json
            return hook["owed"], hook["last_error"]

        http.expect(201, "PUT", "/hooks/w", {"topics": ["t/*"], "url": receiver.url + "/w"}, token)
        http.expect(201, "POST", "/t/append/bad", {"value": 1}, token)
        until(lambda: state()[1], "the hook does not fail")
        http.expect(201, "PUT", "/t/key/good", {"value": 1}, token)
        receiver.wait("/w", 2)
        until(lambda: state()[0] == 1, "the other key is not delivered")
        assert state()[1] == "The receiver answered 500"
        hurry(lambda: "webhook_stalled" in logged(node), "the webhook is no problem", node)


def test_a_webhook_that_fails_is_a_problem_until_it_delivers(home):
    with Receiver() as receiver, start(home).wait_ready() as node, closing(Connection(node)) as http:
        token, hook = log_in(node), {"topics": ["t/*"], "url": receiver.url + "/orders"}
        receiver.replies["/orders"] = 500
        http.expect(201, "PUT", "/hooks/orders", hook, token)
        http.expect(201, "PUT", "/t/key/k", {"value": 1}, token)
        first = receiver.wait("/orders", 1)[0]
        hurry(lambda: "webhook_stalled" in logged(node), "the webhook is no problem", node)
        assert node.now() - first.at > 29
        assert "orders" not in begins(node, "webhook_stalled")
        receiver.replies["/orders"] = 204
        # This makes it try at once.
        assert node.request("PUT", "/hooks/orders", hook, token).status == 200
        ends(node, "webhook_stalled")
        is_well(node)


def test_client_memory_is_a_problem_only_when_the_admin_is_refused(home):
    def refuses(token):
        with closing(Connection(node)) as http, suppress(OSError):
            return http.request("PUT", "/t/key/k", {"value": "x" * 900_000}, token).status == 503
        return True

    with start(home, "--test-limit", "body-budget=2MiB", "--max-value", "1MiB").wait_ready() as node:
        admin, alice, slow = log_in(node), log_in(node, "alice"), [Connection(node) for _ in range(2)]
        for connection in slow:
            connection.send(
                f"PUT /t/key/slow HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {alice}\r\n"
                "Content-Length: 1000000\r\n\r\n".encode()
                + b" " * 900_000
            )
        until(
            lambda: node.request("GET", "/metrics").json["body_budget"]["used_bytes"] > 1_800_000,
            "no bodies",
            node,
            pause=0.05,
        )
        assert (refuses(alice), node.request("GET", "/metrics").json["problems"]) == (True, [])
        assert refuses(admin)
        begins(node, "client_memory_full")
        for connection in slow:
            connection.close()
        node.advance_clock(60)
        ends(node, "client_memory_full")


def test_a_user_cannot_turn_the_status_red_by_quota_rate_or_push_hook(home):
    options = [
        "--quota-keys",
        "2",
        "--file-quota",
        "1MiB",
        "--rate",
        "1/s,30",
        "--push-contact",
        "mailto:ops@example.org",
        "--push-allow",
        "127.0.0.0/8",
    ]
    with (
        Receiver() as receiver,
        start(home, *options).wait_ready() as node,
        closing(Connection(node, LONG_TIMEOUT_S)) as http,
    ):
        alice, bob = http.token("alice", ADMIN), log_in(node, "bob")
        receiver.replies["/phone"] = 500
        push = {"endpoint": receiver.url + "/phone", "keys": PUSH_KEYS}
        # What a push hook owes counts against its maker's quota.
        http.expect(201, "PUT", "/hooks/phone", {"topics": ["t/k0"], "push": push}, log_in(node, "carol"))
        over_quota = [http.request("PUT", f"/t/key/{key}", {"value": 1}, alice).status for key in KEYS].count(507)
        with closing(Connection(node)) as upload:
            upload.send(
                f"PUT /file/alice/big HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {alice}\r\n"
                "Content-Length: 2000000\r\n\r\n".encode()
            )
            assert upload.read().status == 507
        over_rate = 0
        while over_rate < 5:
            over_rate += http.request("GET", "/t/key/k0", token=bob).status == 429
        assert over_quota > 1
        assert node.request("GET", "/metrics").json["over_limit"] == {"quota": over_quota + 1, "rate": 5}
        assert "needletail_requests_refused_for_rate_total 5\n" in metrics(node)
        assert re.findall(r"warn (user over .*)", node.log()) == [
            "user over quota user=alice",
            "user over rate user=app:bob",
        ]
        # After the second try, the node knows since when the hook fails.
        tries = len(receiver.wait("/phone", 2))
        node.advance_clock(35)
        receiver.wait("/phone", tries + 1)
        assert set(re.findall(r"problem began name=(\w+)", node.log())) - {"not_ready"} == set()
        is_well(node)


def test_the_keys_of_tenants_are_counted(home):
    with start(home).wait_ready() as node, closing(Connection(node, LONG_TIMEOUT_S)) as http:
        token = http.token("alice", ADMIN)
        for key in KEYS:
            assert http.request("PUT", f"/v1/kv/{key}", b"1", token).status // 100 == 2
        assert (
            http.request("GET", "/metrics").json["key_count"],
            http.request("GET", "/stats").json["total_keys"],
        ) == (8, 0)


def skip_start(node):
    """After a start, the main thread wakes ten times to release pages, at growing intervals."""
    for _ in range(20):
        node.advance_clock(120)


def test_an_idle_node_plans_no_look_for_problems(home):
    def plans_a_long_sleep():
        node.test_counts()
        # A request makes the main thread look for a second or two.
        time.sleep(next(pauses_s))
        return node.test_counts()["main_sleep_ms"] >= 10_000

    pauses_s = itertools.count(3)
    with start(home).wait_ready() as node:
        is_well(node)
        skip_start(node)
        until(plans_a_long_sleep, "the main thread plans to wake again and again", node)


@pytest.mark.measure
def test_an_idle_node_does_not_wake_to_look_for_problems(home):
    def wakeups():
        with open(f"/proc/{node.process.pid}/status") as file:
            return int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", file.read(), re.M)[1])

    def sleeps():
        before = wakeups()
        time.sleep(10)
        return wakeups() == before

    with start(home).wait_ready() as node:
        is_well(node)
        skip_start(node)
        wait(sleeps, "the main thread wakes again and again", node)


@pytest.mark.early
def test_a_cluster_lists_dead_members_lost_groups_and_refused_writes(home):
    def refuses_a_write():
        for key in KEYS:
            try:
                redis("INCR", key)
            except Refusal as refusal:
                if "majority of the nodes" in str(refusal):
                    return True

    with Spread(binary(), home, 3, shards=1) as cluster:
        first, second, third = cluster.nodes
        wait(lambda: not listed(first, cluster.token), "a new cluster has problems", first)
        third.kill()
        assert f"{third.address} is unreachable" in begins(first, "node_dead")
        wait(
            lambda: (
                {one["node"] for one in listed(first, cluster.token) if one["name"] == "node_dead"}
                == {first.address, second.address}
            ),
            "not all nodes are listed",
            first,
        )
        redis = first.connect()
        second.kill()
        wait(refuses_a_write, "no write is refused", first)
        assert begins(first, "not_ready", "groups_unreachable", "no_majority").splitlines()[-1].split()[0] == "spread"
        second.start()
        third.start()
        ends(first, "not_ready", "groups_unreachable", "node_dead", "no_majority")


def test_a_cluster_lists_a_map_that_keeps_changing_and_slows_it_down(home):
    def weight_at(node):
        return node.request("GET", "/membership?detail=1").json[first.address]["weight"]

    def changes_too_often():
        weight = next(weights)
        assert second.redis("CLUSTER", "RESHARD", "node1", weight) == "OK"
        # A new number would prove less: the next weight could take this one back before it is in a map.
        until(
            lambda: weight_at(first) == weight_at(second) == weight,
            "the map does not change",
            first,
            LONG_TIMEOUT_S,
            pause=0.02,
        )
        return "map_keeps_changing" in logged(first)

    # These weights move a group or two at most.
    weights = itertools.cycle([1.01, 1])
    with Spread(binary(), home, 3, shards=1) as cluster:
        first, second, _ = cluster.nodes
        until(changes_too_often, "the problem should begin", first, LONG_TIMEOUT_S)
        began = time.monotonic()
        for _ in range(3):
            changes_too_often()
        assert time.monotonic() - began > 3
        begins(first, "map_keeps_changing")
        ends(first, "map_keeps_changing")


def test_tcp_memory_under_pressure_is_a_problem(home):
    """The real limit is the whole machine's, so the node gets a copy of the kernel's file."""

    def set_pressure(pressure):
        with open("/proc/net/protocols") as real, open(home + "/net/next", "w") as copy:
            copy.write(re.sub(r"(?m)^(TCP( +\d+){3} +)\w+", rf"\g<1>{pressure}", real.read()))
        os.rename(home + "/net/next", home + "/net/protocols")

    os.mkdir(home + "/net")
    launcher = ["unshare", "-rm", "sh", "-c", 'mount --bind "$0" /proc/$$/net && exec "$@"', home + "/net"]
    need(subprocess.run([*launcher, "true"], capture_output=True).returncode == 0, "a mount namespace")
    set_pressure("no")
    with Node(binary(), home + "/data", launcher=launcher, shards=1) as node:
        is_well(node.wait_ready())
        set_pressure("yes")
        assert status(node)[0] == 1
        begins(node, "tcp_memory_pressure")
        set_pressure("no")
        ends(node, "tcp_memory_pressure")


def test_a_cluster_lists_a_member_that_is_behind_and_an_engine_that_is_away(home):
    faults = Faults(home)
    with Spread(binary(), home, 1, shards=1) as cluster:
        cluster.env.update(faults.environment)
        first, second = cluster.nodes[0], cluster.add()
        cluster.await_stable()
        # A member has no lag until it has reported its first sync.
        wait(lambda: first.request("GET", "/membership?detail=1").json[second.address]["lag_ms"], "no sync", first)
        faults.arm("sync", HANG)
        second.request("POST", "/t/store", dict.fromkeys(KEYS, 1), cluster.token)
        assert f"{second.address} is unable to write to disk" in begins(first, "node_behind")
        faults.disarm("sync")
        ends(first, "node_behind")
        with open(first.directory + "/engine/engine.pid") as file:
            engine = int(file.read())
        os.kill(engine, signal.SIGSTOP)
        begins(first, "nats_unreachable")
        with suppress(ProcessLookupError):
            os.kill(engine, signal.SIGCONT)
        ends(first, "nats_unreachable")
