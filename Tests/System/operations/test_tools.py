"""needletail-bench and needletail-cli with a service that has the settings of docs/guides/production.md."""

import os
import re
import signal
import socket
import subprocess
import urllib.request
from contextlib import contextmanager
from xml.etree import ElementTree

import pytest

from harness import until
from harness.node import Node, binary

pytestmark = pytest.mark.needs("openssl")

PASSWORD = "the-password-of-the-admin"
PRODUCTION = {
    "ADMIN_PASSWORD": PASSWORD,
    "JWT_SECRET": "0123456789abcdef" * 2,
    "NEEDLETAIL_RATE": "100/s,200",
    "NEEDLETAIL_TABLE_READ": "granted",
    "NEEDLETAIL_TABLE_WRITE": "granted",
    "NEEDLETAIL_QUOTA_BYTES": "16MiB",
    "NEEDLETAIL_TLS_ONLY": "1",
}
BRIEF = ["--subscribers", "10", "--duration", "200ms", "--warmup", "0", "--timeout", "60s", "--drain", "60s"]


@contextmanager
def service(home, *options, **variables):
    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost "
        "-addext subjectAltName=DNS:localhost -out cert.pem -keyout key.pem".split(),
        cwd=home,
        check=True,
        capture_output=True,
    )
    variables = {
        **PRODUCTION,
        "NEEDLETAIL_TLS_CERT": home + "/cert.pem",
        "NEEDLETAIL_TLS_KEY": home + "/key.pem",
        **variables,
    }
    with Node(binary(), home + "/service", *options, env=variables, shards=1).wait_listening() as node:
        variables.update(NEEDLETAIL_DIR=node.directory, NEEDLETAIL_LISTEN=f":{node.port}")
        with open(home + "/settings", "w") as file:
            file.writelines(f"{name}={value}\n" for name, value in variables.items())
        yield node


@contextmanager
def started(home, program, *arguments, **variables):
    with subprocess.Popen(
        [binary() + program, *arguments],
        cwd=home,
        env={"NEEDLETAIL_SETTINGS": home + "/settings", **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def run(home, program, *arguments, text="", **variables):
    """The exit code, and stdout followed by stderr."""
    with started(home, program, *arguments, **variables) as process:
        output = "".join(process.communicate(text, timeout=200))
        return process.returncode, output


def begins(ran, code, pattern):
    found_code, output = ran
    assert found_code == code, output
    assert re.match(pattern, output), output


def ask_table(home, command):
    """The lines of the reply to a Redis command on the table of the benchmark."""
    code, output = run(home, "-cli", text=f"select bench\n{command}\n")
    assert code == 0, output
    return output.split()[1:]


def test_one_command_measures_the_service_and_leaves_no_key(home):
    with service(home):
        ask_table(home, "set key00000000 mine")
        code, output = run(home, "-bench", *BRIEF, "--html", "report.html", SUDO_UID="1234", SUDO_GID="1234")
        # Speed decides between these, and lost work would give another answer.
        verdict = {0: "PASS in part", 2: "NO VERDICT"}.get(code, "(NO VERDICT.*)?FAIL: this node misses")
        begins(
            (code, output),
            code,
            verdict + r".*\nmachine .*Linux.*\nnode +Needletail \d.*, TLS.*\n"
            r"delays +steal time .*, CPU quota .*, sync .*, wake-up .*\n"
            r"push p99 +[\d.]+ ms.*10 subscribers.*\nGET p99 +[\d.]+ ms.*\nmemory +[\d.]+ MB +PASS",
        )
        assert "step 2 of 2" in output
        assert "\x1b" not in output
        begins(
            run(home, "-bench", "push", "--log", "--table", "bench", "--rate", "300", "--header", "X-A: b", *BRIEF),
            0,
            "(The load generator was the limit.*|Replies were so slow.*)?With 10 subscribers",
        )
        assert ask_table(home, "dbsize\nget key00000000") == ["1", "mine"]
    with open(home + "/report.html") as file:
        page = file.read()
    assert [secret for secret in (PASSWORD, PRODUCTION["JWT_SECRET"], "eyJ") if secret in page + output] == []
    assert (page.count("<figure>"), os.stat(home + "/report.html").st_uid) == (1, os.geteuid() or 1234)
    chart = ElementTree.parse(urllib.request.urlopen(re.search(r'href="(data:[^"]+)"', page)[1])).getroot()
    assert (chart.tag, "5 ms: promised" in "".join(chart.itertext())) == ("{http://www.w3.org/2000/svg}svg", True)


def test_an_interrupted_run_removes_its_keys_and_those_of_a_killed_run_expire(home):
    with service(home, JWT_SECRET="") as node:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL):
            assert ask_table(home, "dbsize") == ["0"]
            with started(home, "-bench", "--duration", "10m") as bench:
                until(lambda: ask_table(home, "dbsize") == ["1000"], "the keys were not written", node, pause=0.05)
                bench.send_signal(number)
                assert bench.wait(60) == (-number if number == signal.SIGKILL else 1)
        (key,) = ask_table(home, "randomkey")
        assert int(ask_table(home, f"ttl {key}")[0]) > 0


def test_refusals_come_first_with_the_reason_of_the_node(home):
    def push():
        return ["-bench", "push", f"https://localhost:{node.port}", "--cacert", "cert.pem", "--rate", "1000", *BRIEF]

    with service(home, NEEDLETAIL_RATE="1/s,15") as node:
        token = run(home, "", "token", "--sub", "me", "--read", "bench/*", "--write", "bench/*")[1].strip()
        begins(
            run(home, *push(), "--header", "Authorization: Bearer " + token), 1, r"\d+ writes were refused with 429: \w"
        )
    with service(home, NEEDLETAIL_TABLE_WRITE="admin", NEEDLETAIL_SIGNUP="closed") as node:
        begins(
            run(home, *push(), "--user", "me", NEEDLETAIL_BENCH_SECRET=PASSWORD),
            1,
            r".*login of me was refused with 401: \w",
        )
        # A target that somebody types gets no token of the service.
        for kind in ([], ["--ws"], ["--h2", "5"]):
            begins(run(home, *push(), *kind), 1, r".*10 subscribers were refused with 401: \w")
        begins(run(home, "-bench", *BRIEF, "--html", "report.html"), 1, r"FAIL: a write was refused with 403: \w")
        assert os.path.exists(home + "/report.html")


def test_a_node_with_few_connections_keeps_half_of_them(home):
    with service(home, "--max-connections", "64"):
        assert "half of the node's free connections" in run(home, "-bench", *BRIEF[2:])[1]
        begins(run(home, "-bench", "hold", *BRIEF, "--subscribers", "80"), 1, r"\d+ subscribers were refused.*full")


def test_a_run_on_the_service_neither_evicts_nor_overwrites_records(home):
    with service(home, "--eviction", "lru", "--max-memory", "16MiB"):
        begins(run(home, "-bench", "mixed", "--keys", "100000"), 1, ".*near its --max-memory")
        begins(run(home, "-bench", "resp", "--command", "set"), 1, ".*give the server's address")
        writes = "".join(f"*3\r\n$3\r\nSET\r\n$5\r\n{key:05}\r\n$1000\r\n{'v' * 1000}\r\n" for key in range(20_000))
        assert run(home, "-cli", "--pipe", text=writes)[0] == 0
        begins(run(home, "-bench", *BRIEF), 1, ".*near its --max-memory")


def test_a_target_must_prove_its_name(home):
    with service(home) as node:
        for host, trust, code in [
            ("localhost", [], 1),
            ("127.0.0.1", ["--cacert", "cert.pem"], 1),
            ("localhost", ["--cacert", "cert.pem"], 0),
            ("127.0.0.1", ["--insecure"], 0),
        ]:
            get = ["get", f"https://{host}:{node.port}/health", "--requests", "1", "--connections", "1"]
            begins(run(home, "-bench", *get, *trust), code, ".*not trusted" if code else "")
            begins(
                run(home, "-cli", "-u", f"rediss://{host}:{node.port}", *trust, "ping"),
                code,
                ".*not trusted" if code else "PONG",
            )


def test_errors_name_the_remedy(home):
    begins(run(home, "-bench"), 1, ".*try sudo")
    with open(home + "/settings", "w") as file:
        file.write("NEEDLETAIL_LISTEN=1\n")
    begins(run(home, "-bench"), 1, ".*nobody answers at 127.0.0.1:1: try sudo systemctl start")


@pytest.mark.root
def test_another_user_on_the_port_of_the_service_gets_no_secret(home):
    with service(home) as node:
        node.drain()
    os.seteuid(65534)
    try:
        stranger = socket.socket()
    finally:
        os.seteuid(0)
    with stranger:
        stranger.bind(("127.0.0.1", 0))
        stranger.listen()
        with open(home + "/settings", "a") as file:
            file.write(f"NEEDLETAIL_LISTEN={stranger.getsockname()[1]}\n")
        for command in (["-cli", "ping"], ["-bench"], ["", "backup", "copy"]):
            begins(run(home, *command), 1, ".*a program of user 65534 has the service's port")


@pytest.mark.root
def test_root_writes_no_report_through_a_link(home):
    os.symlink("victim", home + "/report.html")
    with service(home):
        begins(
            run(home, "-bench", "put", "--requests", "1", "--connections", "1", "--html", "report.html"),
            1,
            "(?s).*follows no link",
        )
    assert not os.path.exists(home + "/victim")


def test_the_cli_is_the_admin_of_the_service_and_of_no_other_server(home):
    with service(home) as node:
        value = "v" * 500_000
        assert run(home, "-cli", "-x", "set", "long", text=value) == (0, "OK\n")
        assert run(home, "-cli", "get", "long") == (0, value + "\n")
        begins(
            run(home, "-cli", "--tls", "--insecure", "-p", str(node.port), "strlen", "long"), 1, "NOAUTH|NOPERM|DENIED"
        )
        assert run(home, "-cli", "--pipe", text="*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n" * 5000) == (
            0,
            "5000 replies, 0 errors\n",
        )
        with started(home, "-cli", "watch", "default/n") as watch:
            assert "5000" in watch.stdout.readline()


def test_the_cli_shows_a_client_certificate(home):
    with service(home, NEEDLETAIL_TLS_CLIENT_CA=home + "/cert.pem") as node:
        digest = subprocess.check_output(["openssl", "x509", "-noout", "-hash", "-in", home + "/cert.pem"], text=True)
        os.symlink("cert.pem", f"{home}/{digest.strip()}.0")
        cli = ["-cli", "--tls", "-p", str(node.port), "--sni", "localhost", "--cacertdir", home]
        assert run(home, *cli, "ping")[0] == 1
        assert run(home, *cli, "--cert", "cert.pem", "--key", "key.pem", "ping") == (0, "PONG\n")
