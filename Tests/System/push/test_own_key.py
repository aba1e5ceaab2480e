"""VAPID_PRIVATE_KEY, with which an application brings the key that its users have subscribed with."""

import base64
import os
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from harness import TIMEOUT_S, until
from harness.members import ADMIN, Redis
from harness.node import binary
from push.scene import CONTACT, SETTINGS
from push.services import from_base64url, new_vapid_keys, to_base64url

PRIVATE_KEY, PUBLIC_KEY = new_vapid_keys()
#: The order of the curve P-256. A private key is smaller.
ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


def forms_of(key):
    """The ways in which a program might write a key."""
    raw = from_base64url(key)
    return [key.encode(), base64.b64encode(raw).rstrip(b"="), raw, raw.hex().encode()]


def test_the_given_key_takes_the_place_of_the_nodes_own_and_is_not_kept(scene):
    scene.start()
    service, own_key = scene.service(), scene.push_key()
    ours, brought = scene.subscribe(service, "42"), scene.subscribe(service, "42", PUBLIC_KEY, name="old")

    def statuses_of_push(count):
        scene.notify("42", "Hello")
        statuses = [device.wait(count)[count - 1].status for device in (ours, brought)]
        scene.wait_metric("hooks_pending", 0)
        scene.pass_time(10)
        return statuses

    assert statuses_of_push(1) == [201, 400]
    scene.node.env["VAPID_PRIVATE_KEY"] = PRIVATE_KEY
    scene.restart()
    assert (scene.push_key(), statuses_of_push(2)) == (PUBLIC_KEY, [400, 201])
    del scene.node.env["VAPID_PRIVATE_KEY"]
    scene.restart()
    assert (scene.push_key(), statuses_of_push(3)) == (own_key, [201, 400])


def test_a_visit_to_a_node_that_lacks_the_given_key_makes_no_new_one(scene):
    scene.start(VAPID_PRIVATE_KEY=PRIVATE_KEY)
    device = scene.subscribe(scene.service(), "42")
    del scene.node.env["VAPID_PRIVATE_KEY"]
    scene.restart()
    assert b"VAPID_PRIVATE_KEY" in scene.request(503, "GET", "/push-key", token=None).body
    scene.put_hook(503, device, "42")
    assert "VAPID_PRIVATE_KEY" in until(lambda: scene.problems().get("push_refused"), "there is no problem")["message"]
    scene.notify("42", "Hello")
    assert scene.wait_hook("42", lambda hook: hook["last_push"])["owed"] == 1
    scene.node.env["VAPID_PRIVATE_KEY"] = PRIVATE_KEY
    scene.restart()
    assert (scene.push_key(), device.wait(1)[0].status) == (PUBLIC_KEY, 201)


def outputs_of(scene, node):
    """By name, all that a node shows or stores."""
    paths = ["/metrics", "/stats", "/membership?detail=1", "/push-key", "/admin/problems", "/admin/activity"]
    paths += ["/admin/hooks", "/admin/backup"]
    outputs = {path: scene.request(200, "GET", path, node=node).body for path in paths}
    outputs["Prometheus"] = node.request("GET", "/metrics", headers=["Accept: text/plain"]).body
    with closing(Redis(node)) as redis:
        for command in ["CONFIG", "GET", "*"], ["INFO", "everything"]:
            outputs[command[0]] = repr(redis(*command)).encode()
    environment = {"ADMIN_PASSWORD": ADMIN, "VAPID_PRIVATE_KEY": PRIVATE_KEY}
    for command in ["status", f"{node.host}:{node.port}"], ["--help"]:
        ran = subprocess.run([binary(), *command], env=environment, capture_output=True, timeout=TIMEOUT_S)
        outputs[command[0]] = ran.stdout + ran.stderr
    node.drain()
    outputs["log"] = node.log().encode()
    return outputs | {str(path): path.read_bytes() for path in Path(node.directory).rglob("*") if path.is_file()}


def places_with_key(outputs):
    return [name for name, output in outputs.items() if any(form in output for form in forms_of(PRIVATE_KEY))]


def test_the_key_is_in_no_output_and_no_file(scene):
    scene.start("--log-level", "debug", VAPID_PRIVATE_KEY=PRIVATE_KEY)
    scene.subscribe(scene.service(), "42", PUBLIC_KEY)
    scene.notify("42", "Hello")
    scene.wait_last_push("42", 201)
    assert places_with_key(outputs_of(scene, scene.node)) == []


def test_three_nodes_sign_with_the_key_and_keep_it_from_nats(scene):
    scene.start_three(replicas=2, VAPID_PRIVATE_KEY=PRIVATE_KEY)
    assert [scene.push_key(node) for node in scene.nodes] == [PUBLIC_KEY] * 3
    service = scene.service()
    # With so many inboxes, every node sends some.
    devices = {user: scene.subscribe(service, user, PUBLIC_KEY) for user in range(30)}
    for user in devices:
        scene.notify(user, "Hello")
    assert {device.wait(1)[0].status for device in devices.values()} == {201}
    for node in scene.nodes:
        engine = {part: Path(f"/proc/{node.engine_pid()}/{part}").read_bytes() for part in ("environ", "cmdline")}
        assert places_with_key(engine) == []
    assert places_with_key(outputs_of(scene, scene.node)) == []


@pytest.mark.parametrize(
    "key",
    [
        pytest.param(PRIVATE_KEY[:-4], id="short"),
        pytest.param(PRIVATE_KEY + "AAAA", id="long"),
        pytest.param(PRIVATE_KEY[:20] + "!" + PRIVATE_KEY[21:], id="no-base64"),
        pytest.param(PUBLIC_KEY, id="public"),
        pytest.param(from_base64url(PRIVATE_KEY).hex(), id="hex"),
        pytest.param(f"-----BEGIN PRIVATE KEY-----\n{PRIVATE_KEY}\n-----END PRIVATE KEY-----", id="pem"),
        pytest.param(to_base64url(bytes(32)), id="zero"),
        pytest.param(to_base64url(ORDER.to_bytes(32)), id="too-large"),
    ],
)
def test_a_malformed_key_stops_the_start_and_is_not_shown(home, key):
    command = [binary(), "127.0.0.1:0", "--dir", home + "/data"]
    environment = SETTINGS | {"PATH": os.environ["PATH"], "VAPID_PRIVATE_KEY": key}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = ended.stdout + ended.stderr
    assert ended.returncode > 0 and "VAPID_PRIVATE_KEY" in output and "base64url" in output
    assert key[:16] not in output and PRIVATE_KEY[:16] not in output


@pytest.mark.parametrize(
    ("contact", "is_doubtful"),
    [
        (CONTACT, False),
        ("https://example.org/contact", False),
        ("mailto:ops@localhost", True),
        ("https://localhost:8080", True),
        ("mailto:ops@server", True),
        ("mailto: ops@example.org", True),
        ("mailto:<ops@example.org>", True),
    ],
)
def test_a_contact_that_services_refuse_gets_a_warning(scene, contact, is_doubtful):
    scene.start(NEEDLETAIL_PUSH_CONTACT=contact, shards=1)
    assert (" warn push contact" in scene.node.log()) == is_doubtful
