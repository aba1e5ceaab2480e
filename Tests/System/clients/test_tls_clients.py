"""Clients that speak TLS and HTTP/2, unchanged, against a node with a certificate of `needletail cert`."""

import json
import signal
import ssl
import subprocess
import time

import httpx
import pytest
import redis

from clients.node import Node
from harness.browser import chromium
from harness.ftp import make_certificate
from harness.node import binary

pytestmark = pytest.mark.all

LIMIT = 20


@pytest.fixture
def node(home):
    with Node("--shards", "2", *make_certificate(binary(), home)) as started:
        started.put("/t/key/a", {"n": 1}, started.token("alice"))
        yield started


@pytest.fixture
def token(node):
    return node.token("alice")


@pytest.fixture
def authority(node, home):
    """The file that clients trust."""
    return home + "/ca.pem"


@pytest.fixture
def curl(authority):
    def curl(*arguments, body=None):
        command = ["curl", "-sS", "--cacert", authority, *arguments]
        return subprocess.run(command, input=body, check=True, timeout=LIMIT, capture_output=True, text=True).stdout

    return curl


def read_with_each_protocol(node, curl):
    for flags, version in (["--http1.1"], "1.1"), (["--http2"], "2"), (["--tls-max", "1.2"], "2"):
        text = curl(*flags, "-w", "\n%{http_version}", f"https://localhost:{node.port}/t/key/a")
        body, spoken = text.rsplit("\n", 1)
        assert json.loads(body)["value"] == {"n": 1} and spoken == version, text
    text = curl("--http2-prior-knowledge", "-w", "%{http_version}", f"http://localhost:{node.port}/health")
    assert text.endswith("}2"), text


@pytest.mark.needs("curl")
def test_curl_over_tls_and_http2(node, curl):
    read_with_each_protocol(node, curl)


@pytest.mark.needs("curl")
def test_curl_sends_a_long_body_over_http2(node, token, curl):
    arguments = ["-X", "PUT", "-H", f"Authorization: Bearer {token}", "-H", "Content-Type: application/json"]
    arguments += ["--data-binary", "@-", "-o", "/dev/null", "-w", "%{http_code}"]
    text = curl(*arguments, f"https://localhost:{node.port}/t/key/long", body=json.dumps({"value": "x" * 3_000_000}))
    assert text == "201", text
    assert len(curl(f"https://localhost:{node.port}/t/key/long")) > 3_000_000


@pytest.mark.needs("redis-cli")
def test_redis_cli_over_tls(node, authority):
    text = subprocess.run(
        ["redis-cli", "--tls", "--cacert", authority, "-h", "localhost", "-p", str(node.port), "SET", "k", "v"],
        check=True,
        timeout=LIMIT,
        capture_output=True,
        text=True,
    ).stdout
    assert text == "OK\n", text


def test_redis_py_over_tls(node, authority):
    client = redis.Redis("localhost", node.port, ssl=True, ssl_ca_certs=authority, socket_timeout=LIMIT)
    assert client.set("a", "1") and client.incr("a") == 2
    with client.pipeline() as pipeline:
        for number in range(1000):
            pipeline.set(f"p{number}", number)
        assert all(pipeline.execute())


def test_httpx_with_pythons_h2(node, authority):
    pytest.importorskip("h2")
    context = ssl.create_default_context(cafile=authority)
    with httpx.Client(http2=True, http1=False, verify=context, timeout=LIMIT) as client:
        for _ in range(20):
            reply = client.get(f"https://localhost:{node.port}/t/key/a")
            assert reply.http_version == "HTTP/2" and reply.json()["value"] == {"n": 1}
        assert client.get(f"https://localhost:{node.port}/t/key/none").status_code == 404


@pytest.mark.needs("chromium")
async def test_forty_tabs_of_one_host_are_all_live(node, token):
    # One process for all tabs, to spare the machine. They share their connections in any case.
    async with chromium("--ignore-certificate-errors", "--process-per-site") as browser:
        tabs = [await browser.open(f"https://localhost:{node.port}/health", is_private=False) for _ in range(40)]
        for tab in tabs:
            await tab.run("new EventSource('/t/subscribe/tabs').onmessage = (event) => window.last = event.data")
        node.put("/t/key/tabs", "to all tabs", token)
        for tab in tabs:
            await tab.until("window.last?.includes('to all tabs')")


@pytest.mark.needs("h2load", "curl")
def test_no_request_is_lost_while_the_certificate_is_renewed(node, home, curl):
    with subprocess.Popen(
        ["h2load", "-D", "2", "-c", "8", "-m", "4", f"https://localhost:{node.port}/t/key/a"],
        stdout=subprocess.PIPE,
        text=True,
    ) as load:
        while load.poll() is None:
            make_certificate(binary(), home)
            node.process.send_signal(signal.SIGHUP)
            read_with_each_protocol(node, curl)
            time.sleep(0.1)
        text = load.stdout.read()
    assert " 0 failed, 0 errored" in text and " 0 succeeded" not in text, text
