"""Real clients against a real node; see README.md. NEEDLETAIL_IO chooses the I/O backend."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

from harness.packages import installing

from clients.node import Node
from harness import TOP
from harness.machine import need
from harness.node import binary

HERE, HOME, NODE_MODULES = TOP + "/Tests/System/clients", TOP + "/.build/clients", "/usr/share/nodejs"
#: The modules that show whether Python packages are there, and the words that install them.
PACKAGES = {
    "websockets, httpx, httpx_sse, h2": ["websockets", "httpx", "httpx-sse", "h2"],
    "redis, hiredis": ["redis[hiredis]"],
    "jwt, cryptography, requests": ["pyjwt[crypto]", "requests"],
    "mypy, sniffio": ["mypy", "sniffio"],
    "durable_streams": ["durable-streams"],
    "standardwebhooks, http_ece, py_vapid": ["standardwebhooks", "http-ece", "py-vapid"],
    "django, flask_caching, django_htmx": ["django", "flask-caching", "django-htmx>=1.29"],
    "bullmq, celery, faststream, huey, arq, taskiq_redis, redis_lock, limits, flask_limiter": [
        "-r",
        HERE + "/jobs.txt",
    ],
}
DEBIAN_PACKAGES = {
    NODE_MODULES + "/redis": "node-redis",
    "/usr/include/hiredis/hiredis.h": "libhiredis-dev",
    "lftp": "lftp",
    "rclone": "rclone",
    NODE_MODULES + "/react-dom": "node-react-dom",
    "tsc": "node-typescript",
    "WebKitWebDriver": "webkit2gtk-driver",
    "xvfb-run": "xvfb",
    "xauth": "xauth",
}
#: The programs in Python, and the modules without which they cannot start.
PROGRAMS = {
    "python_clients": "websockets, httpx, httpx_sse",
    "durable_client": "durable_streams",
    "tls_clients": "os",
    "ftp_clients": "os",
    "token_client": "jwt, cryptography",
    "hook_receivers": "standardwebhooks, http_ece, py_vapid",
    "redis_client": "redis, hiredis",
    "web_caches": "redis, django, flask_caching",
    "redis_jobs": "redis",
    "script_clients": "redis, redis_lock, limits, flask_limiter",
    "own_clients": "httpx, websockets",
    "python_client": "httpx, mypy",
}
IN_CHROMIUM = ["chromium_client", "hypermedia", "console", "notifications", "orders", "frameworks", "behind_caddy"]


def succeeds(*words):
    return subprocess.run(words, capture_output=True).returncode == 0


def install():
    """Returns a Python that has the packages. What cannot be had is left out, and its clients are skipped."""
    python = HOME + "/bin/python"
    if not os.path.exists(python) and not succeeds(sys.executable, "-m", "venv", HOME):
        python = sys.executable
    for modules, words in PACKAGES.items():
        if not succeeds(python, "-c", "import " + modules):
            succeeds("timeout", "300", python, "-m", "pip", "install", "-q", *words)
    for file, package in DEBIAN_PACKAGES.items():
        if os.geteuid() == 0 and not (os.path.exists(file) or shutil.which(file)):
            succeeds(
                "timeout",
                "120",
                "env",
                "DEBIAN_FRONTEND=noninteractive",
                "apt-get",
                "install",
                "-y",
                "-qq",
                "--no-install-recommends",
                package,
            )
    return python


@contextmanager
def installed(home):
    os.environ["NEEDLETAIL_BINARY"] = binary()
    with installing(HOME):
        python = install()
    yield python, home


def play(*words, **more):
    return results_of(["timeout", "600", *words], cwd=TOP, **more)


def in_python(program, python):
    if program not in PROGRAMS:
        need(shutil.which("chromium"), "chromium")
    modules = PROGRAMS.get(program, "websockets, httpx")
    need(succeeds(python, "-c", "import " + modules), f"{modules} for Python, and pip finds none")
    return play(python, f"{HERE}/{program}.py", *["--packages"] * (program == "python_client"))


for program in [*PROGRAMS, *IN_CHROMIUM]:
    case(partial(in_python, program), name=program)
# It asserts times, so it runs alone, with --recovery.
case(partial(in_python, "recovery"), name="recovery", mode="recovery")


def test_node_clients():
    need(shutil.which("node"), "node")
    flags = ["--experimental-websocket"] * succeeds("node", "--experimental-websocket", "-e", "0")
    return play("node", *flags, HERE + "/node_clients.mjs")


def test_node_redis():
    need(shutil.which("node") and os.path.isdir(NODE_MODULES + "/redis"), "node and node-redis")
    return play("node", HERE + "/node_redis.cjs", env={**os.environ, "NODE_PATH": NODE_MODULES})


def test_hiredis_client(_, home):
    need(shutil.which("cc") and os.path.exists("/usr/include/hiredis/hiredis.h"), "libhiredis-dev and a C compiler")
    subprocess.run(["cc", "-O1", "-Wall", "-o", home + "/client", HERE + "/hiredis_client.c", "-lhiredis"], check=True)
    with Node("--shards", "2") as node:
        yield from results_of(["timeout", "120", home + "/client", str(node.port)])


main(shared=installed)
