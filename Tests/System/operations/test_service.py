"""`status`, `backup` and `token` find the service by its settings. /metrics has the times of backup and certificate."""

import re
import ssl
import subprocess
import time
import urllib.request

import pytest

from harness import until
from harness.node import Node, binary

SECRETS = {"ADMIN_PASSWORD": 'a "long" $ecret\\', "JWT_SECRET": "0123456789abcdef # 0123456789abcdef"}
#: The same, as systemd reads them.
SETTINGS = r"""
JWT_SECRET=an-earlier-line-does-not-count-at-all
ADMIN_PASSWORD="a \"long\" \$ecret\\"
  JWT_SECRET = '0123456789abcdef # 0123456789abcdef'
#NEEDLETAIL_OPERATIONS=1
"""


def start(home, *options, **variables):
    node = Node(binary(), home + "/service", *options, env={**SECRETS, **variables}, shards=1).wait_listening()
    variables.update(NEEDLETAIL_DIR=node.directory, NEEDLETAIL_LISTEN=f":{node.port}")
    with open(home + "/settings", "w") as file:
        file.write(SETTINGS + "".join(f"{name}={value}\n" for name, value in variables.items()))
    until(lambda: run(home, "status").returncode == 0, "the status is not good", node, pause=0.1)
    return node


def run(home, *arguments, **variables):
    return subprocess.run(
        [binary(), *arguments],
        cwd=home,
        env={"NEEDLETAIL_SETTINGS": home + "/settings", **variables},
        capture_output=True,
        text=True,
        timeout=60,
    )


def succeeds(home, *arguments):
    ran = run(home, *arguments)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


def fails(ran, text):
    assert ran.returncode != 0, ran.stderr
    assert text in ran.stderr


def get(node, path, **headers):
    request = urllib.request.Request(f"https://127.0.0.1:{node.port}{path}", headers=headers)
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
    )
    return opener.open(request, timeout=60).read().decode()


def metric(node, name):
    return int(re.search(rf"^needletail_{name} (\d+)$", get(node, "/metrics", Accept="text/plain"), re.M)[1])


@pytest.mark.needs("openssl")
def test_commands_need_no_arguments_for_a_service_that_speaks_only_tls(home):
    succeeds(home, "cert", "live.example.com")
    tls = {
        "NEEDLETAIL_TLS_CERT": home + "/tls/cert.pem",
        "NEEDLETAIL_TLS_KEY": home + "/tls/key.pem",
        "NEEDLETAIL_TLS_ONLY": "1",
    }
    with start(home, **tls) as node:
        for options in [[], ["--dir", node.directory + "/"]]:
            get(node, "/admin/users", Authorization="Bearer " + succeeds(home, "token", "--admin", *options))
        assert metric(node, "last_backup_time_seconds") == 0
        began = int(time.time())
        succeeds(home, "backup", "night.backup")
        succeeds(home, "restore", "night.backup", "restored")
        until(lambda: began <= metric(node, "last_backup_time_seconds") <= time.time(), "no time of the backup", node)
        ends = subprocess.check_output(
            ["openssl", "x509", "-noout", "-enddate", "-in", tls["NEEDLETAIL_TLS_CERT"]], text=True
        )
        assert metric(node, "certificate_expiry_time_seconds") == ssl.cert_time_to_seconds(
            ends.strip().partition("=")[2]
        )
        # A URL that somebody types must still prove its name.
        fails(run(home, "status", f"https://127.0.0.1:{node.port}"), "certificate is refused")
        node.drain()
    with start(home, **tls) as node:
        assert metric(node, "last_backup_time_seconds") >= began - 1


def test_the_secrets_of_the_service_are_not_used_for_another_node(home):
    with start(home) as service:
        succeeds(home, "backup", "night.backup")
        fails(run(home, "backup", f"http://127.0.0.1:{service.port}", "other.backup"), "jwt-key")
        fails(
            run(home, "backup", f"http://127.0.0.1:{service.port}", "other.backup", NEEDLETAIL_DIR=service.directory),
            "jwt-key",
        )
        fails(run(home, "token", "--admin", "--dir", "elsewhere"), "elsewhere/jwt-key")
        fails(run(home, "token", "--admin", NEEDLETAIL_DIR="elsewhere"), "elsewhere/jwt-key")
        fails(run(home, "token", "--admin", NEEDLETAIL_SETTINGS="unreadable"), "try sudo")
        with Node(binary(), home + "/data", shards=1).wait_ready() as own:
            ran = run(home, "token", "--admin")
            assert "not for the service" in ran.stderr
            assert [
                node.request("GET", "/admin/users", token=ran.stdout.strip()).status for node in (own, service)
            ] == [
                200,
                401,
            ]


def test_migrate_takes_the_database_of_the_service_unless_one_is_named(home):
    with open(home + "/settings", "w") as settings:
        settings.write("OUTBOX_URL=postgres://127.0.0.1:1/d\n")
    assert run(home, "migrate").returncode == 1
    fails(run(home, "migrate"), "OUTBOX_URL")
    named = run(home, "migrate", DATABASE_URL="postgres://127.0.0.1:1/d")
    assert "DATABASE_URL" in named.stderr
    assert "OUTBOX_URL" not in named.stderr
