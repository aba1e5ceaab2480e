"""Short requests to a member, and waits for what it reports."""

import re
from contextlib import suppress

from harness.members import eventually
from harness.resp import Refusal


def refused(node, *words):
    try:
        node.redis(*words)
    except Refusal as refusal:
        return str(refusal)
    raise AssertionError(f"{words[0]} was not refused")


def is_down(node, *words):
    return refused(node, *words).startswith("CLUSTERDOWN")


def await_minority(node):
    eventually(lambda: node.hears() == 1 and node.ask("GET", "/ready").status == 503, f"{node.name} stays ready")


def make_key(node, token):
    made = node.expect(201, "POST", "/apikeys", {"name": "program"}, token).json
    return f"/apikeys/{made['id']}", [f"X-API-Key: {made['key']}"]


def gauge(node, name):
    lines = node.ask("GET", "/metrics", headers=["Accept: text/plain"]).body.decode().splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith(f"needletail_cluster_{name} ")), None)


def option(node, name):
    return node.redis("CONFIG", "GET", name)[1]


def done(node, *words):
    """Repeats a command until the node takes it."""

    def reply():
        with suppress(Refusal):
            return node.redis(*words)

    return eventually(reply, f"{node.name} refuses {words}")


def await_warning(node, words, since=0):
    eventually(lambda: f" warn {words}" in node.log()[since:], f"{node.name} does not warn: {words}")


def peak_mib(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"VmHWM:\s+(\d+)", status.read())[1]) >> 10
