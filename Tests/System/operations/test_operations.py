"""`needletail status`, refusals in the log, and the listener of --operations."""

import collections
import json
import os
import re
import resource
import shutil
import subprocess
import types
from contextlib import suppress

import pytest

from harness import TOP, until
from harness.http1 import Connection, encode_request
from harness.node import Node, binary
from harness.ports import free_port
from harness.resp import Redis, Refusal
from harness.subscribers import Socket

#: Every secret of these tests contains it.
SECRET = "hunter2-hunter2"
#: Enough to reach both shards.
KEYS = [f"k{number}" for number in range(8)]


def start(home, *options):
    return Node(binary(), home + "/data", *options, env={"ADMIN_PASSWORD": SECRET}, shards=2)


def start_logging(home, *options):
    node = start(home, "--log-level", "debug", "--log-format", "json", *options)
    node.listening = r'"event":"listening","addr":"127\.0\.0\.1:(\d+)'
    return node.wait_listening()


def refusals(node):
    events = [json.loads(line) for line in node.log().split("\n")[:-1]]
    return [event for event in events if event["event"] == "refused"]


def logged(node):
    assert SECRET not in node.log()
    return sorted(
        (event["method"], event["path"], event["principal"], str(event["status"])) for event in refusals(node)
    )


def with_records_of_alice(node):
    """A connection, and the token of bob."""
    http = Connection(node)
    alice = http.token("alice", SECRET)
    for key in KEYS:
        http.expect(201, "PUT", f"/default/key/{key}", {"value": SECRET}, alice)
    return http, http.token("bob", SECRET)


def status(*arguments, **environment):
    ran = subprocess.run([binary(), "status", *arguments], env=environment, capture_output=True, text=True, timeout=60)
    return ran.returncode, (ran.stdout + ran.stderr).splitlines()


def test_the_metrics_tell_how_full_the_disk_is(home):
    def agrees():
        text = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode()
        gauges = dict(re.findall(r"^needletail_disk_(\w+) (\d+)", text, re.M))
        fields = node.request("GET", "/metrics").json["disk"]
        disk = shutil.disk_usage(home)
        # Other programs write to this disk meanwhile.
        return all(
            abs(int(found[name]) - expected) < 16 << 20
            for found in (gauges, fields)
            for name, expected in [("used_bytes", disk.used), ("free_bytes", disk.free)]
        )

    with start(home).wait_ready() as node:
        until(agrees, "the metrics differ from df")


def test_pipelined_refusals_are_logged_with_their_own_request(home):
    for fsync in ["everysec", "always"]:
        os.mkdir(f"{home}/{fsync}")
        with start_logging(f"{home}/{fsync}", "--fsync", fsync) as node:
            http, bob = with_records_of_alice(node)
            requests, expected = [], []
            for key in KEYS:
                requests += [
                    encode_request("PUT", f"/default/key/{key}", {"value": SECRET}, bob),
                    encode_request("PUT", f"/default/key/own-{key}", {"value": 1}, bob),
                    encode_request("GET", f"/default/key/absent-{key}"),
                    encode_request("GET", f"/default/key/{key}?{SECRET}=1"),
                    encode_request("PUT", f"/default/key/own-{key}", {"value": 2}, bob, ['If-Match: "9"']),
                ]
                expected += [
                    ("PUT", f"/default/key/{key}", "bob", "401"),
                    ("GET", f"/default/key/{key}", "-", "400"),
                    ("PUT", f"/default/key/own-{key}", "bob", "412"),
                ]
            http.send(b"".join(requests))
            assert [http.read().status for _ in requests] == [401, 201, 404, 400, 412] * len(KEYS)
            assert logged(node) == sorted(expected)


def test_a_refusal_is_logged_with_its_reason_and_without_secrets(home):
    with start_logging(home) as node:
        http, bob = with_records_of_alice(node)
        http.expect(200, "PUT", "/closed", {"read": "admin"}, http.token("admin", SECRET))
        error = http.expect(403, "GET", f"/closed/subscribe?access_token={bob}").json["error"]
        assert refusals(node)[0]["reason"] == error
        http.expect(400, "PUT", "/t/key/k", {SECRET: 1}, bob)
        http.expect(401, "POST", "/auth/alice", {"secret": SECRET + "?"})
        http.expect(401, "POST", "/default/store", dict.fromkeys(KEYS, 1), bob)
        http.expect(413, "PUT", f"/t/key/long?ttl={SECRET}", headers=["Content-Length: 999999999"])
        assert logged(node) == [
            ("GET", "/closed/subscribe", "bob", "403"),
            ("POST", "/auth/alice", "-", "401"),
            ("POST", "/default/store", "bob", "401"),
            ("PUT", "/t/key/k", "bob", "400"),
            ("PUT", "/t/key/long", "-", "413"),
        ]
        assert bob not in node.log()


def test_refused_commands_are_logged_once(home):
    for fsync in ["everysec", "always"]:
        os.mkdir(f"{home}/{fsync}")
        with start_logging(f"{home}/{fsync}", "--fsync", fsync) as node:
            with_records_of_alice(node)
            redis = Redis(node)
            redis("AUTH", "bob", SECRET)
            commands = [
                command
                for key in KEYS
                for command in [("SET", f"own-{key}", 1), ("set", key, SECRET), ("LPUSH", f"own-{key}", 1)]
            ]
            commands += [
                ("MSET", *[argument for key in KEYS for argument in (key, SECRET)]),
                ("CONFIG", "SET", "x", SECRET),
            ]
            redis.send_only(*commands)
            for _ in commands:
                with suppress(Refusal):
                    redis.reply()
            assert logged(node) == [
                ("CONFIG", "-", "bob", "NOPERM"),
                ("MSET", "k0", "bob", "NOPERM"),
                *[("SET", key, "bob", "NOPERM") for key in KEYS],
            ]


def test_a_key_cannot_forge_a_line_of_the_log(home):
    with start_logging(home, "--resp", f":{(port := free_port())}") as node:
        with suppress(Refusal):
            Redis(types.SimpleNamespace(port=port))("GET", "a\n\x1b\x9b")
        assert logged(node) == [("GET", "a%0A%1B%C2%9B", "-", "DENIED")]


def test_refused_operations_of_a_websocket_are_logged(home):
    with start_logging(home) as node:
        _, bob = with_records_of_alice(node)
        socket = Socket(node, path=f"/ws?access_token={bob}")
        operations = [{"op": "put", "table": "default", "key": key, "value": SECRET} for key in KEYS]
        operations += [{"op": "get", "table": "default", "key": "absent"}, {"op": "auth", "token": SECRET}]
        socket.pipeline(*operations)
        until(lambda: len(refusals(node)) > len(KEYS), "refusals are missing", node)
        assert logged(node) == [
            ("ws:auth", "-", "bob", "401"),
            *[("ws:put", f"default/{key}", "bob", "401") for key in KEYS],
        ]


def test_a_flood_of_refusals_is_a_hundred_lines_a_second(home):
    with start_logging(home) as node:
        connections, sent = [Connection(node), Connection(node)], 0

        def has_skipped():
            nonlocal sent
            for http in connections:
                http.send(encode_request("GET", "/admin/users") * 100)
                sent += sum(http.read().status == 401 for _ in range(100))
            return any(event["skipped"] for event in refusals(node))

        until(has_skipped, "no line was left out", pause=0.05)
        seconds = collections.Counter(event["time"][:19] for event in refusals(node))
        # A line may be counted in one second and stamped in the next, on each shard.
        assert max(seconds.values()) <= 102
        assert sum(seconds.values()) <= 100 * (len(seconds) + 1) < sent + 300


def test_refusals_are_not_logged_at_info(home):
    with start(home).wait_ready() as node:
        assert node.request("GET", "/admin/users").status == 401
        assert " refused " not in node.log()


def test_a_node_with_two_listeners_survives_a_lack_of_open_files(home):
    port = free_port()
    with start(home, "--io", "epoll", "--operations", str(port)).wait_listening() as node:
        operations = types.SimpleNamespace(port=port)
        until(lambda: Connection(operations).request("GET", "/ready").status == 200, "it is not ready", node)
        limits = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (1, limits[1]))
        waiting = Connection(node)
        until(lambda: node.log().count("accept paused") >= 2, "it does not try again", node)
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, limits)
        waiting.expect(200, "GET", "/health")
        Connection(operations).expect(200, "GET", "/ready")


@pytest.mark.needs("curl")
def test_only_the_operations_listener_serves_metrics_and_the_admin(home):
    port = free_port()
    with start(home, "--operations", str(port)).wait_listening() as node:
        main, operations = Connection(node), Connection(types.SimpleNamespace(port=port))
        admin = operations.token("admin", SECRET)
        for path in ["/ready", "/metrics", "/m%65trics", "/stats", "/membership", "/admin/users", "/admin/connections"]:
            operations.expect(200, "GET", path, token=admin)
            main.expect(404, "GET", path, token=admin)
        for path, methods in main.expect(200, "GET", "/openapi.json").json["paths"].items():
            for method in methods if path.startswith("/admin/") else []:
                main.expect(404, method.upper(), re.sub("[{}]", "", path), token=admin)
                operations.expect(401, method.upper(), re.sub("[{}]", "", path))
        for http in [main, operations]:
            http.expect(201, "PUT", "/t/key/k", {"value": 1}, admin)
            for path in ["/t/key/k", "/health", "/"]:
                http.expect(200, "GET", path)
        for at, expected in [(port, "200"), (node.port, "404")]:
            assert (
                subprocess.check_output(
                    [
                        "curl",
                        "-so",
                        os.devnull,
                        "-w",
                        "%{http_code}",
                        "--http2-prior-knowledge",
                        f"http://127.0.0.1:{at}/stats",
                    ],
                    text=True,
                )
                == expected
            )
        listen = f"127.0.0.1:{node.port}"
        subprocess.run(
            [TOP + "/deploy/healthcheck"], env={"NEEDLETAIL_LISTEN": listen}, check=True, capture_output=True
        )
        assert status(NEEDLETAIL_LISTEN=listen, NEEDLETAIL_OPERATIONS=f":{port}")[0] == 0
        code, lines = status(f"http://{listen}")
        assert (code, "--operations" in lines[0]) == (2, True)
        node.drain()


def test_an_operations_listener_that_others_reach_ends_local_mode(home):
    with Node(binary(), home + "/data", "--operations", f":{free_port()}", env={"NEEDLETAIL_SIGNUP": ""}) as node:
        assert "made_by=nobody" in node.wait_listening().log() and "no TLS" in node.log()


def test_beside_a_public_listener_a_redis_client_of_the_operations_listener_must_log_in(home):
    port = free_port()
    with start(home, "--operations", f"127.0.0.1:{port}") as node:

        def wait_ready():
            node.wait_listening()
            http = Connection(types.SimpleNamespace(port=port))
            until(lambda: http.request("GET", "/ready").status == 200, "the node is not ready", node)

        wait_ready()
        assert Redis(types.SimpleNamespace(port=port))("SET", "k", 1) == "OK"
        node.kill()
        node.argv[1] = "0.0.0.0:0"
        node.listening = r"listening.*0\.0\.0\.0:(\d+)"
        node.start()
        wait_ready()
        redis = Redis(types.SimpleNamespace(port=port))
        try:
            answer = redis("SET", "k", 2)
        except Refusal as refusal:
            answer = str(refusal)
        assert "DENIED" in answer or "NOAUTH" in answer


def test_status_says_that_all_is_well_until_memory_is_full(home):
    with Node(binary(), home + "/data", "--max-memory", "16MiB", shards=1).wait_ready() as node:
        url, redis = f"http://127.0.0.1:{node.port}", Redis(node)
        redis("SET", "greeting", "hello")
        code, lines = status(url)
        assert (code, len(lines), lines[0], "1 key in" in lines[2]) == (0, 5, "All is well.", True)
        with suppress(Refusal):
            for number in range(1000):
                redis("SET", number, "x" * 100_000)
        code, lines = status(url)
        assert (code, len(lines), lines[0].startswith("Memory is full")) == (1, 5, True)


def test_status_fails_for_a_node_that_is_frozen_or_gone(home):
    with start(home).wait_ready() as node:
        node.freeze()
        assert status(f"127.0.0.1:{node.port}")[0] == 2
    assert status(f"127.0.0.1:{node.port}")[0] == 2
    assert status("--loud")[0] == 64
