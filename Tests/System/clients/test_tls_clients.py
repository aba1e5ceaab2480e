"""Clients that speak TLS and HTTP/2, unchanged, against a node with a certificate of `needletail cert`."""

import asyncio
import json
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from importlib.util import find_spec

from clients.node import Node
from harness.machine import need
from harness.node import binary

LIMIT = 20
folder = tempfile.mkdtemp(prefix="needletail-tls-")


def make_certificate():
    subprocess.run([binary(), "cert", "--out", folder], check=True, stdout=subprocess.DEVNULL)


make_certificate()
authority = folder + "/ca.pem"
node = Node("--shards", "2", "--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem")
token = node.token("alice")
node.put("/t/key/a", {"n": 1}, token)


def curl(*arguments):
    return subprocess.run(
        ["curl", "-sS", "--cacert", authority, *arguments], check=True, timeout=LIMIT, capture_output=True, text=True
    ).stdout


def test_curl_over_tls_and_http2():
    need(shutil.which("curl"), "curl")
    for flags, version in (["--http1.1"], "1.1"), (["--http2"], "2"), (["--tls-max", "1.2"], "2"):
        text = curl(*flags, "-w", "\n%{http_version}", f"https://localhost:{node.port}/t/key/a")
        body, spoken = text.rsplit("\n", 1)
        assert json.loads(body)["value"] == {"n": 1} and spoken == version, text
    text = curl("--http2-prior-knowledge", "-w", "%{http_version}", f"http://localhost:{node.port}/health")
    assert text.endswith("}2"), text


def test_curl_sends_a_long_body_over_http2():
    need(shutil.which("curl"), "curl")
    value = json.dumps({"value": "x" * 3_000_000})
    text = subprocess.run(
        [
            "curl",
            "-sS",
            "--cacert",
            authority,
            "-X",
            "PUT",
            "-H",
            f"Authorization: Bearer {token}",
            "-H",
            "Content-Type: application/json",
            "--data-binary",
            "@-",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            f"https://localhost:{node.port}/t/key/long",
        ],
        input=value,
        check=True,
        timeout=LIMIT,
        capture_output=True,
        text=True,
    ).stdout
    assert text == "201", text
    assert len(curl(f"https://localhost:{node.port}/t/key/long")) > 3_000_000


def test_redis_cli_over_tls():
    need(shutil.which("redis-cli"), "redis-cli")
    text = subprocess.run(
        ["redis-cli", "--tls", "--cacert", authority, "-h", "localhost", "-p", str(node.port), "SET", "k", "v"],
        check=True,
        timeout=LIMIT,
        capture_output=True,
        text=True,
    ).stdout
    assert text == "OK\n", text


def test_redis_py_over_tls():
    need(find_spec("redis"), "redis")
    import redis

    client = redis.Redis("localhost", node.port, ssl=True, ssl_ca_certs=authority, socket_timeout=LIMIT)
    assert client.set("a", "1") and client.incr("a") == 2
    with client.pipeline() as pipeline:
        for number in range(1000):
            pipeline.set(f"p{number}", number)
        assert all(pipeline.execute())


def test_httpx_with_pythons_h2():
    need(find_spec("httpx"), "httpx")
    need(find_spec("h2"), "h2")
    import httpx

    context = ssl.create_default_context(cafile=authority)
    with httpx.Client(http2=True, http1=False, verify=context, timeout=LIMIT) as client:
        for _ in range(20):
            reply = client.get(f"https://localhost:{node.port}/t/key/a")
            assert reply.http_version == "HTTP/2" and reply.json()["value"] == {"n": 1}
        assert client.get(f"https://localhost:{node.port}/t/key/none").status_code == 404


def test_forty_tabs_of_one_host_are_all_live():
    need(shutil.which("chromium"), "chromium")
    need(find_spec("websockets"), "websockets")
    from harness.browser import Browser

    async def play():
        # One process for all tabs, to spare the machine. They share their connections in any case.
        browser = await Browser().start("--ignore-certificate-errors", "--process-per-site")
        try:
            tabs = [await browser.open(f"https://localhost:{node.port}/health", is_private=False) for _ in range(40)]
            for tab in tabs:
                await tab.run("new EventSource('/t/subscribe/tabs').onmessage = (event) => window.last = event.data")
            node.put("/t/key/tabs", "to all tabs", token)
            for tab in tabs:
                await tab.until("window.last?.includes('to all tabs')")
        finally:
            browser.stop()

    asyncio.run(play())


def test_no_request_is_lost_while_the_certificate_is_renewed():
    need(shutil.which("h2load"), "h2load")
    with subprocess.Popen(
        ["h2load", "-D", "2", "-c", "8", "-m", "4", f"https://localhost:{node.port}/t/key/a"],
        stdout=subprocess.PIPE,
        text=True,
    ) as load:
        while load.poll() is None:
            make_certificate()
            node.process.send_signal(signal.SIGHUP)
            curl_over_tls_and_http2()
            time.sleep(0.1)
        text = load.stdout.read()
    assert " 0 failed, 0 errored" in text and " 0 succeeded" not in text, text


try:
    main()
finally:
    node.remove()
    shutil.rmtree(folder, ignore_errors=True)
