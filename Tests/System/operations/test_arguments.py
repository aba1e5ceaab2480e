"""What the three programs say about wrong arguments and variables."""

import re
import shlex
import subprocess

import pytest

from harness.node import Node, binary

SECRET = "hunter2"
URL = f"https://ada:{SECRET}@127.0.0.1:1"
#: Each line is the ending of a program's name, and its arguments.
MISTAKES = [
    *(f"-cli {flag}{SECRET} ping" for flag in ["-a", "-a=", "-p", "-p ", "--pass", "--pass=", "--password:", "-n -a"]),
    *(f"-cli {flag} {URL} ping" for flag in ["-h", "-p", "-u", "-n", "-r", "-i"]),
    f"-cli -h ada:{SECRET}@localhost ping",
    f"-cli -h ada:{SECRET} ping",
    f"-cli -u redis://localhost?password={SECRET} ping",
    f"-cli -u{URL} ping",
    f"-cli doctor {URL}/t/subscribe/k",
    *(f"-bench {words} {URL}" for words in ["", "get", "get h:1", "get --rate", "--compare", "get --publish-path"]),
    f"-bench get http://{SECRET}@127.0.0.1:1",
    f"-bench get -a{SECRET}",
    f"-bench -a{SECRET}",
    f"-bench get 127.0.0.1:1 --token={SECRET}",
    f"-bench get 127.0.0.1:1 --user ada:{SECRET}",
    f"-bench get --header Authorization: Bearer {SECRET}",
    f"-bench get -H 'Authorization: Bearer {SECRET}'",
    f"-bench get '127.0.0.1:0/t/key/k?access_token={SECRET}'",
    *(f" {command} --secret={SECRET}" for command in ["", "token", "cert", "check", "backup", "restore", "status"]),
    *(f" {words} {URL}" for words in ["", ":0", "help", "token", "cert", "check", "import", "status", "--advertise"]),
    f" backup redis://ada:{SECRET}@h out",
    f" restore {URL} restored",
    f" -a{SECRET}",
    f" JWT_SECRET={SECRET}",
    f" 127.0.0.1:0 --token-audience a --token-keys {URL}/keys?key={SECRET}",
    f" 127.0.0.1:0 --token-keys http://ada:{SECRET}@h",
    f" 127.0.0.1:0 --engine nats://ada:{SECRET}@h",
]


def fails_without_the_secret(home, program, *arguments):
    ended = subprocess.run(
        [binary() + program, *arguments], cwd=home, env={}, input="", capture_output=True, text=True, timeout=100
    )
    output = ended.stdout + ended.stderr
    assert ended.returncode > 0 and output and SECRET not in output, output


@pytest.mark.parametrize("line", MISTAKES)
def test_no_error_repeats_a_secret(home, line):
    program, _, arguments = line.partition(" ")
    fails_without_the_secret(home, program, *shlex.split(arguments))


def test_a_password_that_is_taken_for_a_command_does_not_come_back(home):
    with Node(binary(), home + "/data", shards=1).wait_ready() as node:
        for words in (
            [URL, "ping"],
            ["localhost", "-a", SECRET],
            ["localhost", "auth", SECRET],
            ["config", f"-a{SECRET}"],
        ):
            fails_without_the_secret(home, "-cli", "-p", str(node.port), *words)


def test_the_start_warns_of_each_variable_that_it_ignores(home):
    variables = {
        "NEEDLETAIL_HEADER_BYTES": "64KiB",
        "NEEDLETAIL_MAX_MEMROY": "1GiB",
        "NEEDLETAIL_PASSWORD": SECRET,
        "NEEDLETAIL_IDLE_TIMEOUT": "",
        "NEEDLETAIL_BACKUP_KEEP": "3",
        "NEEDLETAIL_FTP_PASSIVE": "50000-50099",
        "NEEDLETAIL_SERVICE_HOST": "10.0.0.1",
        "NEEDLETAIL_PORT": "tcp://10.0.0.1:6660",
    }
    with Node(binary(), home + "/data", env=variables, shards=1).wait_ready() as node:
        assert re.findall(r'variable ignored.* name=(\w+) hint="(.*)"', node.log()) == [
            ("NEEDLETAIL_HEADER_BYTES", "was removed in 2.0.0, and its default is now fixed; leave it out"),
            ("NEEDLETAIL_MAX_MEMROY", "no such variable; did you mean NEEDLETAIL_MAX_MEMORY?"),
            ("NEEDLETAIL_PASSWORD", "no such variable; see needletail --help-all"),
        ]
        assert SECRET not in node.log()


@pytest.mark.parametrize(("connections", "warns"), [("100", False), ("5000", True)])
def test_the_start_warns_if_the_open_file_limit_lowers_max_connections(home, connections, warns):
    options, limit = ["--max-connections", connections], ["prlimit", "--nofile=1024"]
    with Node(binary(), home + "/data", *options, launcher=limit, shards=1).wait_ready() as node:
        assert ("above the open file limit" in node.log()) == warns
