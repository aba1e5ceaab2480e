"""Short requests to a member, and waits for what it reports."""

import re
import time
from contextlib import suppress

from harness import TIMEOUT_S, until
from harness.members import LONG_TIMEOUT_S, eventually
from harness.resp import Refusal


def refused(node, *arguments):
    try:
        node.redis(*arguments)
    except Refusal as refusal:
        return str(refusal)
    raise AssertionError(f"{arguments[0]} was not refused")


def is_down(node, *arguments):
    return refused(node, *arguments).startswith("CLUSTERDOWN")


def await_minority(node):
    eventually(
        lambda: node.alive_count() == 1 and node.request("GET", "/ready").status == 503, f"{node.name} stays ready"
    )


def make_key(node, token):
    made = node.expect(201, "POST", "/apikeys", {"name": "program"}, token).json
    return f"/apikeys/{made['id']}", [f"X-API-Key: {made['key']}"]


def gauge(node, name):
    lines = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode().splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith(f"needletail_cluster_{name} ")), None)


def option(node, name):
    return node.redis("CONFIG", "GET", name)[1]


def set_option(node, name, value, others):
    """The other nodes may get the change after its reply, so this waits for them."""
    assert node.redis("CONFIG", "SET", name, value) == "OK"
    for other in others:
        eventually(lambda: option(other, name) == value, f"{other.name} lacks the new {name}")


def done(node, *arguments):
    """Repeats a command until the node takes it."""

    def reply():
        with suppress(Refusal):
            return node.redis(*arguments)

    return eventually(reply, f"{node.name} refuses {arguments}")


def await_warning(node, text, since=0):
    eventually(lambda: f" warn {text}" in node.log()[since:], f"{node.name} does not warn: {text}")


def peak_mib(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"VmHWM:\s+(\d+)", status.read())[1]) >> 10


def audit(node):
    """Waits for the end of an audit. A node that has not caught up ignores the command, so it is repeated.

    But each repeat begins anew, and on a busy machine an audit takes seconds.
    """
    before, repeat_at = node.metric("cluster_audits_total"), 0

    def has_audited():
        nonlocal repeat_at
        if time.monotonic() >= repeat_at:
            node.redis("CLUSTER", "AUDIT")
            repeat_at = time.monotonic() + TIMEOUT_S
        return node.metric("cluster_audits_total") > before

    until(has_audited, "no audit ends", seconds=LONG_TIMEOUT_S, pause=0.1)
